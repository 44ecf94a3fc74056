//! `ppswd salvage`: saves the waiting mail of dead nodes, or of a lost cluster, from their data
//! directories. It changes nothing there.
//!
//! Each directory has the node's replicated log, and perhaps *kept copies* of earlier logs. Reading
//! them gives the messages that still wait, which are then listed, written to a Maildir, or added
//! to a running cluster. A repeated run skips the messages that are there already.
//!
//! A log has *diverged* if it may have different entries from the other logs at the same positions.
//! That is true of a log that was rolled back to a snapshot. It is also true of a kept copy
//! (`log.kept-GROUP-TIME`), which a node saves before it discards a replica whose committed entries
//! the rest of the cluster lacks.

mod maildir;

use std::{
    collections::HashSet,
    fmt::Display,
    fs::File,
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use clap::{ArgGroup, Args};
use ppsw_base::{Clock as _, NodeId, SystemClock};
use ppsw_control::{
    client::{Credentials, Operator},
    identity, kept, listing,
    requeue::{History, Tally},
    state::ControlMachine,
};
use ppsw_proto::control as pb;
use ppsw_spool::{
    env::SystemDisk,
    log::is_old_copy,
    queue::{Salvage, Salvaged},
};
use ppsw_sys::{Failure, files};

use self::maildir::Maildir;

/// Name of a cluster that neither the files nor the logs of its nodes name.
const UNKNOWN_CLUSTER: &str = "unknown";

/// The command line of `ppswd salvage`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("destination").required(true))]
pub struct SalvageArgs {
    /// Data directory of a stopped node (`data` in ppswd.toml), or a copy. Give all that are left of one cluster.
    #[arg(required = true, value_name = "DATA")]
    data: Vec<PathBuf>,
    /// List the waiting messages, like `ppswctl queue list`.
    #[arg(long, group = "destination")]
    list: bool,
    /// Print the list as JSON.
    #[arg(long, requires = "list")]
    json: bool,
    /// Write the waiting messages into this Maildir.
    #[arg(long, value_name = "DIR", group = "destination")]
    maildir: Option<PathBuf>,
    /// Add the waiting messages to the queue of a cluster. Any of its nodes will do.
    #[arg(long, value_name = "HOST:PORT", group = "destination", requires = "credentials")]
    into: Option<String>,
    /// Directory with the administrator's credentials of that cluster.
    #[arg(long, value_name = "DIR", requires = "into")]
    credentials: Option<PathBuf>,
}

/// The node that has written a log.
#[derive(Clone)]
struct Owner {
    cluster: String,
    node: NodeId,
}

/// A log in a data directory.
struct LogSource {
    log: PathBuf,
    /// This is `None` if the data directory has no readable identity.
    owner: Option<Owner>,
    /// Whether its entries may contradict those of the other logs.
    diverged: bool,
    /// The lock on the data directory, which is held for as long as its log is in use.
    _lock: Option<File>,
}

/// Logs that were read together.
struct LogSet {
    history: History,
    /// Number of the node of each log; 0 if it is not known.
    nodes: Vec<NodeId>,
}

/// Runs `ppswd salvage`.
///
/// # Errors
/// A directory cannot be read, or the messages cannot be written.
pub async fn salvage(args: SalvageArgs) -> Result<(), Failure> {
    // Reading the logs blocks. The sources are returned too, because they hold the locks.
    let (_locks, logs) = tokio::task::spawn_blocking(move || {
        let mut sources = Vec::new();
        for data in &args.data {
            sources.extend(find_sources(data)?);
        }
        read_logs(&sources).map(|logs| (sources, logs))
    })
    .await??;

    if let Some(dir) = args.maildir {
        return export(&logs, &dir);
    }
    if let Some((address, credentials)) = args.into.zip(args.credentials) {
        return requeue(&logs, &address, &credentials).await;
    }
    // The error is ignored, because standard output may be closed early.
    let _ = if args.json { list_as_json(&logs) } else { list_as_text(&logs) };
    Ok(())
}

/// Reads the logs. Those that share a history are merged, so that they fill each other's gaps. One
/// that has diverged is read alone, because merging would keep only one of two histories.
fn read_logs(sources: &[LogSource]) -> Result<Vec<LogSet>, Failure> {
    let (diverged, shared): (Vec<&LogSource>, Vec<&LogSource>) =
        sources.iter().partition(|source| source.diverged);
    let mut log_sets = Vec::new();
    if !shared.is_empty() {
        log_sets.push(read_together(&shared, sources)?);
    }
    for source in diverged {
        log_sets.push(read_together(&[source], sources)?);
    }
    Ok(log_sets)
}

/// Merges the logs of `set`, and reports their damage. Any of `all_sources` may name the cluster.
fn read_together(set: &[&LogSource], all_sources: &[LogSource]) -> Result<LogSet, Failure> {
    let logs: Vec<PathBuf> = set.iter().map(|source| source.log.clone()).collect();
    let salvage = Arc::new(Salvage::read(&SystemDisk, &logs)?);
    salvage.damage().iter().for_each(|damage| report_loss(damage));
    let history = History {
        cluster: cluster_name(all_sources, &salvage)?,
        diverged: set.iter().any(|source| source.diverged),
        salvage,
    };
    let nodes =
        set.iter().map(|source| source.owner.as_ref().map_or(0, |owner| owner.node)).collect();
    Ok(LogSet { history, nodes })
}

/// Returns each waiting message once, with the logs that contain it.
fn messages(log_sets: &[LogSet]) -> impl Iterator<Item = (&LogSet, Salvaged)> {
    let mut seen = HashSet::new();
    log_sets
        .iter()
        .flat_map(|logs| logs.history.salvage.messages().map(move |salvaged| (logs, salvaged)))
        .filter(move |(_, salvaged)| seen.insert(salvaged.message.id))
}

/// Adds the waiting messages to the queue of the cluster at `address`.
async fn requeue(log_sets: &[LogSet], address: &str, credentials: &Path) -> Result<(), Failure> {
    let admin = Operator::connect(address, &Credentials::load(credentials)?).await?.admin();
    let mut tally = Tally::default();
    for logs in log_sets {
        let added = tally.add(&logs.history, &admin, report_loss).await;
        added.map_err(|status| status.message().to_owned())?;
    }

    let added = tally.added();
    let already_present = tally.known();
    let refused = tally.refused;
    say(&format!("{added} messages added, {already_present} were there already"));
    // Duplicates are avoided by asking every partition which messages it has already. The silent
    // partitions could not be asked, which matters only if this run has added something.
    if added > 0 {
        for partition in &tally.silent {
            report_loss(&format!(
                "partition {partition} has no leader. If it has some of these messages too, they will be delivered twice"
            ));
        }
    }
    if refused > 0 {
        return Err(format!(
            "{refused} messages were not added, see above: run the same command again, which adds none twice"
        )
        .into());
    }
    Ok(())
}

/// Returns the log of a data directory, and the kept copies in it that still have mail.
fn find_sources(given_dir: &Path) -> Result<Vec<LogSource>, Failure> {
    given_dir.metadata().map_err(|error| {
        format!("{}: expected a node's data directory: {error}", given_dir.display())
    })?;

    // The operator may give `DATA`, `DATA/log` or `DATA/log.kept-1-TIME`. In each case, `log`
    // becomes the directory with the segments, and `data` becomes `DATA`, which has the node's
    // identity and its lock. Any other directory without a `log` in it is itself read as a log.
    let is_data_dir = given_dir.join("log").is_dir();
    let log = if is_data_dir { given_dir.join("log") } else { given_dir.to_owned() };
    let is_log_dir = given_dir.ends_with("log") || kept::is_copy(given_dir);
    let data = match given_dir.parent() {
        Some(parent) if is_log_dir && !is_data_dir => parent,
        _ => given_dir,
    };
    let owner = identity::of_data(data).map(|(cluster, node)| Owner { cluster, node });
    let diverged = kept::is_copy(&log) || is_old_copy(&SystemDisk, &log);
    // Locking fails while a node uses the directory. A kept copy needs no lock, because the node
    // does not change it, so it can be read while the node runs.
    let lock = if kept::is_copy(&log) { None } else { files::lock_to_read(data)? };

    let mut sources = vec![LogSource { log, owner: owner.clone(), diverged, _lock: lock }];
    for copy in kept::list(given_dir)?.into_iter().filter(|copy| copy.has_mail) {
        let log = PathBuf::from(copy.path);
        sources.push(LogSource { log, owner: owner.clone(), diverged: true, _lock: None });
    }
    Ok(sources)
}

/// Returns the name of the cluster to which all directories belong.
fn cluster_name(sources: &[LogSource], salvage: &Salvage) -> Result<String, Failure> {
    for source in sources {
        if let Some(owner) = &source.owner {
            check_same_cluster(sources, &owner.cluster, &source.log)?;
            return Ok(owner.cluster.clone());
        }
    }

    // No directory has an identity left, so take the name from the control group's log.
    let control = ControlMachine::default();
    salvage.replay_control(&control);
    let name = control.watch().borrow().cluster.clone();
    Ok(if name.is_empty() { UNKNOWN_CLUSTER.to_owned() } else { name })
}

/// Fails if a source is known to belong to another cluster than `cluster`, that of `first_log`.
fn check_same_cluster(
    sources: &[LogSource],
    cluster: &str,
    first_log: &Path,
) -> Result<(), Failure> {
    for source in sources {
        let Some(Owner { cluster: other, .. }) = &source.owner else { continue };
        if other != cluster {
            return Err(format!(
                "expected directories of one cluster: {} is of {cluster}, {} of {other}. Salvage each cluster alone",
                first_log.display(),
                source.log.display()
            )
            .into());
        }
    }
    Ok(())
}

/// Names something that is lost on standard error, which may be closed.
fn report_loss(lost: &dyn Display) {
    let _ = writeln!(io::stderr(), "{lost}");
}

/// Prints a line to standard output, which may be closed.
fn say(line: &str) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// Describes each waiting message as `ppswctl queue list` does.
fn queue_items(log_sets: &[LogSet]) -> impl Iterator<Item = pb::QueueItem> {
    messages(log_sets).map(|(logs, salvaged)| {
        // The listing normally names the leader of the message's partition. There is none now, so
        // it names the node whose log of that partition is the most advanced.
        let node = logs.nodes.get(salvaged.log).copied().unwrap_or_default();
        listing::item(&salvaged.message, salvaged.partition, node, None)
    })
}

fn list_as_text(log_sets: &[LogSet]) -> io::Result<()> {
    let mut out = io::BufWriter::new(io::stdout().lock());
    let now_ms = SystemClock.now().0;
    for item in queue_items(log_sets) {
        writeln!(out, "{}", listing::item_lines(&item, now_ms, None))?;
    }
    out.flush()
}

fn list_as_json(log_sets: &[LogSet]) -> io::Result<()> {
    let mut out = io::BufWriter::new(io::stdout().lock());
    write!(out, "[")?;
    for (index, item) in queue_items(log_sets).enumerate() {
        if index > 0 {
            write!(out, ",")?;
        }
        write!(out, "{}", listing::item_json(&item))?;
    }
    writeln!(out, "]")?;
    out.flush()
}

/// Writes the waiting messages into a Maildir, except those that are there already.
fn export(log_sets: &[LogSet], dir: &Path) -> Result<(), Failure> {
    let maildir = Maildir::open(dir)?;
    let mut written = 0;
    let mut already_present = 0;
    for (logs, salvaged) in messages(log_sets) {
        let History { salvage, cluster, .. } = &logs.history;
        let message = &salvaged.message;
        // The name depends only on the message and its cluster, so a repeated run recognises it.
        let name = format!("{}.{}.{cluster}", message.id.second, message.id);
        if maildir.contains(&name) {
            already_present += 1;
            continue;
        }
        // The file consists of the envelope in the form of header fields, then the fields that the
        // cluster has added (`prepend`), and then the stored message.
        let head = maildir::envelope_fields(message);
        let prepend = std::iter::once_with(|| salvage.prepend(&salvaged));
        // A failure to write ends the export, but a damaged message is only left out.
        let stored_or_damaged =
            maildir.store(&name, &head, prepend.chain(salvage.body(&salvaged)))?;
        match stored_or_damaged {
            Ok(()) => written += 1,
            Err(damage) => report_loss(&damage),
        }
    }
    maildir.finish()?;
    say(&format!(
        "{written} messages written to {}, {already_present} were there already",
        dir.display()
    ));
    Ok(())
}
