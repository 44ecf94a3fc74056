//! `ppswd salvage`: saves the waiting mail of dead nodes, or of a lost cluster, from their data
//! directories. It changes nothing there.

mod into;
mod maildir;

use std::{
    fmt::Display,
    fs::File,
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use clap::{ArgGroup, Args};
use ppsw_control::{identity, listing, state::ControlMachine};
use ppsw_spool::{
    NodeId,
    env::{Clock as _, SystemClock, SystemDisk},
    queue::Salvage,
};

use self::maildir::Maildir;
use crate::{run::Failure, sys::files};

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
    /// Add the waiting messages to the queue of another cluster. Any of its nodes will do.
    #[arg(long, value_name = "HOST:PORT", group = "destination", requires = "credentials")]
    into: Option<String>,
    /// Directory with the administrator's credentials of that cluster.
    #[arg(long, value_name = "DIR", requires = "into")]
    credentials: Option<PathBuf>,
}

/// A data directory.
struct Source {
    log: PathBuf,
    /// Cluster and number of the node, if they are known.
    owner: Option<(String, NodeId)>,
    _lock: Option<File>,
}

/// The data that was read.
struct Found {
    salvage: Arc<Salvage>,
    cluster: String,
    /// Number of the node of each log; 0 if it is not known.
    nodes: Vec<NodeId>,
}

/// Runs `ppswd salvage`.
///
/// # Errors
/// A directory cannot be read, or the messages cannot be written.
pub async fn salvage(args: SalvageArgs) -> Result<(), Failure> {
    let sources: Vec<Source> =
        args.data.iter().map(|data| source(data)).collect::<Result<_, _>>()?;
    let logs: Vec<PathBuf> = sources.iter().map(|source| source.log.clone()).collect();
    // Reads the whole logs, which blocks.
    let read = tokio::task::spawn_blocking(move || Salvage::read(&SystemDisk, &logs)).await?;
    let salvage = Arc::new(read?);
    salvage.damage().iter().for_each(|damage| report(damage));
    let found = Found {
        cluster: cluster(&sources, &salvage)?,
        nodes: sources.iter().map(|s| s.owner.as_ref().map_or(0, |(_, node)| *node)).collect(),
        salvage,
    };
    match (args.maildir, args.into.zip(args.credentials)) {
        (Some(dir), _) => export(&found, &dir),
        (None, Some((address, credentials))) => {
            into::add(&found.salvage, &found.cluster, &address, &credentials).await
        }
        (None, None) => {
            // Fails if standard output is closed early.
            let _ = list(&found, args.json);
            Ok(())
        }
    }
}

fn source(data: &Path) -> Result<Source, Failure> {
    let expected = |error| format!("{}: expected a node's data directory: {error}", data.display());
    data.metadata().map_err(expected)?;
    let (mut data, mut log) = (data, data.join("log"));
    if !log.is_dir() {
        // A log can be given itself, also one that was moved aside.
        data.clone_into(&mut log);
        data = data.parent().filter(|_| data.ends_with("log")).unwrap_or(data);
    }
    Ok(Source { log, owner: identity::of_data(data), _lock: files::lock_to_read(data)? })
}

/// Returns the name of the cluster to which all directories belong.
fn cluster(sources: &[Source], salvage: &Salvage) -> Result<String, Failure> {
    let mut owners = sources.iter().filter_map(|source| Some((source, source.owner.as_ref()?)));
    if let Some((first, (cluster, _))) = owners.next() {
        return match owners.find(|(_, (other, _))| other != cluster) {
            None => Ok(cluster.clone()),
            Some((second, (other, _))) => Err(format!(
                "expected directories of one cluster: {} is of {cluster}, {} of {other}. Salvage each cluster alone",
                first.log.display(),
                second.log.display()
            )
            .into()),
        };
    }
    let control = ControlMachine::default();
    salvage.replay_control(&control);
    let name = control.watch().borrow().cluster.clone();
    Ok(if name.is_empty() { UNKNOWN_CLUSTER.to_owned() } else { name })
}

/// Names something that is lost on standard error, which may be closed.
fn report(lost: &dyn Display) {
    let _ = writeln!(io::stderr(), "{lost}");
}

/// Prints a line to standard output, which may be closed.
fn say(line: &str) {
    let _ = writeln!(io::stdout(), "{line}");
}

fn list(found: &Found, json: bool) -> io::Result<()> {
    let mut out = io::BufWriter::new(io::stdout().lock());
    let now_ms = SystemClock.now().0;
    let mut separator = "[";
    for salvaged in found.salvage.messages() {
        let node = found.nodes.get(salvaged.log).copied().unwrap_or_default();
        let item = listing::item(&salvaged.message, salvaged.partition, node, None);
        if json {
            write!(out, "{separator}{}", listing::item_json(&item))?;
            separator = ",";
        } else {
            writeln!(out, "{}", listing::item_lines(&item, now_ms, None))?;
        }
    }
    if json {
        writeln!(out, "{}]", if separator == "[" { "[" } else { "" })?;
    }
    out.flush()
}

fn export(found: &Found, dir: &Path) -> Result<(), Failure> {
    let Found { salvage, cluster, .. } = found;
    let maildir = Maildir::open(dir)?;
    let (mut written, mut known) = (0, 0);
    for salvaged in salvage.messages() {
        let message = &salvaged.message;
        let name = format!("{}.{}.{cluster}", message.id.second, message.id);
        if maildir.has(&name) {
            known += 1;
            continue;
        }
        let head = maildir::head(message);
        let prepend = std::iter::once_with(|| salvage.prepend(&salvaged));
        match maildir.store(&name, &head, prepend.chain(salvage.body(&salvaged)))? {
            Ok(()) => written += 1,
            Err(damage) => report(&damage),
        }
    }
    maildir.finish()?;
    say(&format!("{written} messages written to {}, {known} were there already", dir.display()));
    Ok(())
}
