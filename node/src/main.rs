//! `ppswd`: runs a node, a development cluster, and their helper processes. See `ppswd --help`.
//!
//! This file parses the command line and prints results; the node itself is in [`run`]. Three
//! commands bypass [`run_command`], because they have exit codes of their own: `container`,
//! `explode-list`, and `sendmail`, which is recognised even before clap runs.

use std::{
    io::Write,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::{CommandFactory, Parser, Subcommand};
use ppsw_base::units::duration_argument;
use ppsw_config::NodeConfig;
use ppsw_control::{Recovered, pki::Role};
use ppsw_node::{
    run, runner,
    salvage::{SalvageArgs, salvage},
};
use ppsw_policy::Configuration;
use ppsw_sendmail::explode::{self, EX_TEMPFAIL, Posting};
use ppsw_setup::{
    InitArgs, JoinArgs,
    container::{self, ContainerArgs},
};
use ppsw_smtp::Certificates;
use ppsw_sys::{Failure, contain, files, journal, owner::for_owner};

/// Exit code for usage errors.
const EXIT_USAGE: u8 = 2;

/// Run a node of a ppswitch cluster.
#[derive(Debug, Parser)]
#[command(
    name = "ppswd",
    version,
    after_help = "Exit codes: 0 success; 1 failed, with the reason on standard error; 2 usage error; 65 log damaged, missing or a copy, and \
                  the message says what to do; 74 disk failed; 77 node removed from the cluster."
)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run this node. It must have been set up with `init` or `join`.
    Run {
        /// Path of ppswd.toml.
        #[arg(long, value_name = "FILE", env = "PPSWD_CONFIG", hide_env_values = true)]
        config: PathBuf,
        /// Exit when the parent process exits.
        #[arg(long, hide = true)]
        die_with_parent: bool,
    },
    /// Create a new cluster with this machine as its first node.
    ///
    /// Writes the settings, the credentials and a starter policy, starts the service, and creates a DKIM key. Then it prints the
    /// command for the other machines and the DNS records. It can be repeated, and overwrites no file that you have changed.
    Init(Box<InitArgs>),
    /// Join this machine to an existing cluster.
    ///
    /// Writes the settings, and starts the service. It can be repeated, and overwrites no file that you have changed.
    Join(JoinArgs),
    /// Run a node in a container, with settings from the environment.
    ///
    /// This is the entry point of the image. It writes the settings, and founds or joins a cluster if the volume is empty. Then it runs
    /// the node or the given command, passes signals on, reaps orphans, and exits with the code of its child.
    #[command(version, display_name = "ppswd")]
    Container(ContainerArgs),
    /// Check that the node is running. This needs no majority, so a container engine can wait for it.
    Health {
        /// Path of ppswd.toml.
        #[arg(long, value_name = "FILE", env = "PPSWD_CONFIG", hide_env_values = true)]
        config: PathBuf,
        /// Check that the node takes mail, as a load balancer does.
        #[arg(long)]
        ready: bool,
    },
    /// Rejoin the cluster with a damaged or missing log: moves the log aside, and gets a new node number.
    Rejoin {
        /// Path of ppswd.toml.
        #[arg(long, value_name = "FILE", env = "PPSWD_CONFIG", hide_env_values = true)]
        config: PathBuf,
    },
    /// Go on with this node alone, after most others were lost for good. It must be stopped.
    ///
    /// It keeps its copy of the queue, the policy, the tables and all credentials, and becomes a cluster of its own, which
    /// new nodes can join. The lost nodes can never come back.
    Recover {
        /// Path of ppswd.toml.
        #[arg(long, value_name = "FILE", env = "PPSWD_CONFIG", hide_env_values = true)]
        config: PathBuf,
        /// Name of the cluster, as a confirmation. Without it, the command only says what to type.
        #[arg(long, value_name = "NAME")]
        cluster: Option<String>,
    },
    /// Save the waiting mail of dead nodes or a lost cluster from their data directories.
    ///
    /// Reads damaged and incomplete data as far as possible, and changes nothing in it. What is lost is named on standard
    /// error, by the id of the message or by file and offset.
    Salvage(SalvageArgs),
    /// Create a credential for ppswctl with this node's key of the CA, for example if all others are lost.
    ///
    /// Run this as root. Works without a running cluster, which lists the credential after its first use.
    Credentials {
        /// Name of the person or program; shown in logs.
        name: String,
        /// Path of ppswd.toml.
        #[arg(long, value_name = "FILE", env = "PPSWD_CONFIG", hide_env_values = true)]
        config: PathBuf,
        /// Directory for ca.pem, cert.pem and key.pem.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Role of the credential: admin, operator, viewer or pusher.
        #[arg(long, default_value = "admin", value_parser = Role::parse_operator)]
        role: Role,
        /// Lifetime, at most ten years [default: 365d].
        #[arg(long = "for", value_name = "TIME", value_parser = duration_argument)]
        lifetime: Option<Duration>,
    },
    /// Report all errors in a configuration file, its policy, tables and certificates.
    ///
    /// If ppswd.service uses this file, also names the paths that the unit forbids, and the users that pipes may not run as.
    Check {
        /// Path of ppswd.toml.
        #[arg(long, value_name = "FILE", env = "PPSWD_CONFIG", hide_env_values = true)]
        config: PathBuf,
    },
    /// Print an annotated configuration file with all settings and their defaults.
    Config,
    /// Write man pages for ppswd, its commands and ppswd.toml into a directory.
    Man { dir: PathBuf },
    /// Start a development cluster on loopback addresses, with a mail sink and a DNS server.
    Dev(ppsw_demo::DevArgs),
    /// Start one program for the node, outside its sandbox. systemd runs this.
    ///
    /// Standard input is a connection to ppswd-runner.socket. The program runs as the node's user, for whom the queue and the keys
    /// are hidden, or as a user in `pipe_users`.
    Runner {
        /// Path of the node's ppswd.toml.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Only list the transports and settings for which this node needs the runner.
        #[arg(long)]
        list: bool,
    },
    /// Minimal mailing list program, for a pipe transport.
    ///
    /// Resubmits the message on standard input to the list's -outgoing address. Reads the environment that the transport sets. Exit
    /// codes are those of sysexits.h.
    ExplodeList {
        /// Address of the local SMTP listener [default: $PPSW_SMTP].
        #[arg(long, value_name = "IP:PORT")]
        smtp: Option<SocketAddr>,
    },
    /// Send mail like sendmail, for cron, PHP and other programs.
    ///
    /// Takes the options of Postfix's sendmail, and reads /etc/ppswd/sendmail.toml. A link to ppswd with the name sendmail does the
    /// same. Exit codes are those of sysexits.h.
    Sendmail {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENT")]
        arguments: Vec<String>,
    },
    /// Run the mail sink of `ppswd dev`.
    #[command(hide = true)]
    Sink {
        #[arg(long)]
        smtp: SocketAddr,
        #[arg(long)]
        lmtp: SocketAddr,
        #[arg(long)]
        maildir: PathBuf,
        #[arg(long, hide = true)]
        die_with_parent: bool,
    },
}

/// All builds use one allocator, so that the tests and the soak run measure the one that ships.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    contain::handle_panics();
    if let Some(code) = run_as_sendmail() {
        return code;
    }

    let args = Args::parse();
    run::prepare_process();
    if let Command::ExplodeList { smtp } = args.command {
        return run_explode_list(smtp);
    }

    let result = match args.command {
        Command::Container(args) => container::run(&args).map(ExitCode::from),
        command => run_command(command).map(|()| ExitCode::SUCCESS),
    };
    match result {
        Ok(code) => code,
        Err(error) => {
            journal::write(journal::Priority::Error, &format!("ppswd: {error}"));
            // Some reasons to stop have exit codes of their own, such as 74 for a failed disk.
            let stop = error.downcast_ref::<run::Stop>();
            stop.map_or(ExitCode::FAILURE, |stop| ExitCode::from(stop.exit_code()))
        }
    }
}

/// Runs the sendmail emulation, if the program's name or its first argument asks for it.
///
/// Returns its exit code, or `None` if this is an ordinary call of `ppswd`.
fn run_as_sendmail() -> Option<ExitCode> {
    let mut words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    let name = words.next().unwrap_or_default();
    let name = name.rsplit('/').next().unwrap_or_default();
    if ["sendmail", "mailq", "newaliases"].contains(&name) {
        return Some(ExitCode::from(ppsw_sendmail::run(name, words.collect())));
    }

    // The arguments of `ppswd sendmail` must not go through clap, which would swallow a leading
    // `--` and refuse a name that is not UTF-8. Only `ppswd sendmail --help` is left to clap.
    if let Some((command, arguments)) = words.collect::<Vec<_>>().split_first()
        && command == "sendmail"
        && arguments != ["--help"]
    {
        return Some(ExitCode::from(ppsw_sendmail::run(command, arguments.to_vec())));
    }
    None
}

fn run_command(command: Command) -> Result<(), Failure> {
    match command {
        Command::Run { config, die_with_parent } => {
            run::die_with_parent(die_with_parent);
            read_config(&config).and_then(run::node)
        }
        Command::Init(args) => run::blocking(ppsw_setup::init(*args)),
        Command::Join(args) => run::blocking(ppsw_setup::join(args)),
        Command::Rejoin { config } => run::blocking(rejoin(&config)),
        Command::Recover { config, cluster } => run::blocking(recover(&config, cluster.as_deref())),
        Command::Salvage(args) => run::blocking(salvage(args)),
        Command::Credentials { name, config, out, role, lifetime } => {
            create_credential(&config, &name, role, lifetime, &out)
        }
        // These have their own exit codes, so `main` runs them.
        Command::Container(_) | Command::ExplodeList { .. } | Command::Sendmail { .. } => Ok(()),
        Command::Health { config, ready } => {
            run::blocking(container::health(read_config(&config)?.http, ready))
        }
        Command::Runner { config, list: true } => list_programs(&config),
        Command::Runner { config, list: false } => runner::serve(&config).map_err(Into::into),
        Command::Check { config } => check(&config),
        Command::Config => {
            let text = ppsw_config::annotated()?;
            // Fails if standard output is closed early.
            let _ = std::io::stdout().lock().write_all(text.as_bytes());
            Ok(())
        }
        Command::Man { dir } => write_man_pages(&dir),
        Command::Dev(args) => run::blocking(async { ppsw_demo::dev(args).await }),
        Command::Sink { smtp, lmtp, maildir, die_with_parent } => {
            run::die_with_parent(die_with_parent);
            run::blocking(async { ppsw_demo::sink(smtp, lmtp, &maildir).await })
        }
    }
}

/// Runs `ppswd rejoin`. [`for_owner`] gives the files that it writes to the node's user.
async fn rejoin(path: &Path) -> Result<(), Failure> {
    let config = read_config(path)?;
    let node = for_owner(&config.data, run::rejoin(&config)).await?;
    println!("rejoined as node {node}; start it with `ppswd run`");
    Ok(())
}

async fn recover(path: &Path, cluster: Option<&str>) -> Result<(), Failure> {
    let config = read_config(path)?;
    let recovered = for_owner(&config.data, run::recover(&config, cluster)).await?;
    print!("{}", describe_recovery(&recovered));
    Ok(())
}

/// Runs `explode-list`. The transport copies its output into a bounce, and derives the result of the
/// delivery from its exit code.
fn run_explode_list(smtp: Option<SocketAddr>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let Ok(runtime) = runtime else { return ExitCode::from(EX_TEMPFAIL) };
    let posting = match Posting::from_environment() {
        Ok(posting) => posting,
        Err(outcome) => return report_result(&outcome),
    };

    let posting = Posting { smtp: smtp.or(posting.smtp), ..posting };
    let Ok(input) = explode::standard_input() else { return ExitCode::from(EX_TEMPFAIL) };
    let outcome = runtime.block_on(posting.resubmit(input));
    // Do not wait for the thread that reads standard input.
    runtime.shutdown_background();
    report_result(&outcome)
}

/// Prints the text of an `explode-list` run, and returns its exit code.
fn report_result(outcome: &explode::Ended) -> ExitCode {
    if !outcome.text.is_empty() {
        let _ = writeln!(std::io::stdout(), "{}", outcome.text);
    }
    ExitCode::from(outcome.code)
}

fn comma_separated(numbers: &[impl ToString]) -> String {
    numbers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Says what became of the cluster, and what may be missing.
///
/// The text always has the following lines, unless the node was alone already. Further lines name
/// outdated or missing partitions, removed nodes that still answer, and a missing CA key.
///
/// ```text
/// node 1 is now the only member of cluster NAME. Start it, and let new machines join.
/// Never start the nodes 2, 3 again: they are refused. Keep their disks.
/// …
/// - in partitions 1, 2, 3: messages that only lost nodes had on disk
/// `ppswd salvage DATA… --into` adds what is left on other disks.
/// Those disks have the CA's key. If others can read them, run `ppswctl ca rotate`.
/// ```
fn describe_recovery(recovered: &Recovered) -> String {
    let Recovered { node, cluster, lost, answering, kept, missing, outdated, can_admit } =
        recovered;
    if lost.is_empty() {
        return format!("node {node} is the only member of cluster {cluster} already: start it\n");
    }

    let mut text = format!(
        "node {node} is now the only member of cluster {cluster}. Start it, and let new machines join.\n\
         Never start the nodes {} again: they are refused. Keep their disks.\n\
         What may be missing:\n\
         - in partitions {}: messages that only lost nodes had on disk\n",
        comma_separated(lost),
        comma_separated(kept),
    );
    if !outdated.is_empty() {
        text += &format!(
            "- in partitions {}: everything since this node lost its vote there. Mail that was delivered since may be sent again\n",
            comma_separated(outdated)
        );
    }
    if !missing.is_empty() {
        text += &format!("- partitions {}: this node has no copy\n", comma_separated(missing));
    }
    text += "`ppswd salvage DATA… --into` adds what is left on other disks.\n";
    text += "Those disks have the CA's key. If others can read them, run `ppswctl ca rotate`.\n";
    if !answering.is_empty() {
        text += &format!(
            "The nodes {} still answer: stop them first, and save their mail.\n",
            comma_separated(answering)
        );
    }
    if !can_admit {
        text += "No machine can join: copy ca-key.pem from a backup into `identity` of the data directory.\n";
    }
    text
}

fn read_config(path: &Path) -> Result<NodeConfig, Failure> {
    Ok(NodeConfig::read(path)?)
}

fn create_credential(
    config: &Path,
    name: &str,
    role: Role,
    lifetime: Option<Duration>,
    out: &Path,
) -> Result<(), Failure> {
    let config = read_config(config)?;
    ppsw_control::make_credential(&config.data, name, role, lifetime, out)?;
    println!("credential {name} ({}) is in {}", role.as_str(), out.display());
    Ok(())
}

fn list_programs(path: &Path) -> Result<(), Failure> {
    for program in run::programs(&read_config(path)?)? {
        writeln!(std::io::stdout(), "{program}")?;
    }
    Ok(())
}

/// Runs `ppswd check`: prints all errors and warnings, and fails if there are any errors.
fn check(path: &Path) -> Result<(), Failure> {
    let config = read_config(path)?;
    let loaded = ppsw_policy_dir::load(&config.config);
    let problems = futures::executor::block_on(Configuration::problems_of(&loaded));
    let mut stderr = std::io::stderr();
    for problem in &problems {
        writeln!(stderr, "{}", problem.report)?;
    }
    // A "problem" keeps the configuration from loading, while a "fault" is an entry that loads but
    // does not work for mail. A push refuses faults, but a node starts with them, so we only warn.
    for fault in ppsw_policy_dir::faults(&config.config) {
        writeln!(stderr, "warning: {fault}")?;
    }

    let certificates = Certificates::load(&config.certificates);
    if let Err(errors) = &certificates {
        writeln!(stderr, "{errors}")?;
    }
    let certificates = certificates.ok();
    // Obstacles would keep a valid configuration from running under this machine's systemd unit,
    // such as a path that the unit forbids. They change the last line, but not the exit code.
    let systemd_obstacles = run::obstacles(&config, path);
    let warnings = run::service_warnings(&config, path, certificates.as_ref());
    for warning in systemd_obstacles.iter().chain(&warnings) {
        writeln!(stderr, "warning: {warning}")?;
    }

    if !problems.is_empty() {
        return Err(format!("{} errors in {}", problems.len(), config.config.display()).into());
    }
    if certificates.is_none() {
        return Err(format!("errors in {}", config.certificates.display()).into());
    }
    run::check_https(&config).map_err(|error| format!("{}: {error}", path.display()))?;

    if systemd_obstacles.is_empty() {
        println!("{}: good", path.display());
    } else {
        println!("{}: valid, but this machine is not ready for it", path.display());
    }
    Ok(())
}

fn write_man_pages(dir: &Path) -> Result<(), Failure> {
    // This also creates the directory.
    files::write(&dir.join("ppswd.toml.5"), &ppsw_config::page()?)?;
    clap_mangen::generate_to(Args::command().name("ppswd"), dir)?;
    Ok(())
}

const _: () = assert!(EXIT_USAGE == 2, "clap's exit code for usage errors");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_names_the_program() {
        assert!(Args::command().render_version().starts_with("ppswd "));
    }
}
