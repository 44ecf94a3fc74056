//! `ppswd dev`: a cluster of real node processes on loopback addresses, with a mail sink and a DNS
//! server, so that nothing leaves the machine.
//!
//! As part of a program, it must not know anything below `tests`.
//!
//! The DNS server runs in this process. The nodes and the sink are processes of their own, which
//! end with this one. A node that ends stays down unless `--restart` is given, because `dev` is
//! there to try out such failures.
//!
//! | in DIR | what |
//! | --- | --- |
//! | `cluster.json` | endpoints, process ids, passwords; exists only while the cluster is ready |
//! | `config/` | policy and tables that the nodes run |
//! | `dns/NAME.zone` | zones, read again when they change |
//! | `certs/` | certificates of the services, and the CA that signed those for other servers |
//! | `sink/` | the Maildir of the sink |
//! | `node-N/` | `ppswd.toml`, `data/`, `log/` (what the process prints is in `log/process.log`) |
//! | `admin`, `viewer` | credentials for `ppswctl` |
//! | `dev.json` | what `--resume` needs |
//! | `application.json` | the key and the signing secret of the application that `--traffic` adds |
//! | `traffic.log` | ids of the messages that `--traffic` has handed over |

mod accounts;
mod application;
mod balancer;
mod children;
mod cluster;
pub mod configuration;
mod files;
mod listen;
mod nameserver;
mod operator;
mod plan;
mod screen;
mod sink;
mod site;
mod traffic;
mod zones;

use std::{io, path::PathBuf};

use ppsw_sys::Failure;
use tokio::signal::unix::{SignalKind, signal};

pub use sink::sink;

use cluster::Cluster;
use ppsw_policy::check_server;

/// Maximum number of nodes in a `dev` cluster. Node N has the addresses 127.10.N.x, and 127.10.0.x
/// belongs to the services.
const DEV_NODES_MAX: u16 = 250;

/// The command line of `ppswd dev`.
#[derive(Clone, Debug, clap::Args)]
pub struct DevArgs {
    /// Run a copy of this policy directory, with the sink in place of every destination. Ignored with --resume.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["clamd", "rspamd", "spamd", "milter"])]
    pub policy: Option<PathBuf>,
    /// Send about two messages a second, and count those that are accepted, delivered and waiting. Also add an example application.
    #[arg(long)]
    pub traffic: bool,
    /// Number of nodes; ignored with --resume.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=i64::from(DEV_NODES_MAX)))]
    pub nodes: u16,
    /// Directory for all data. Created if missing; must be empty without --resume.
    #[arg(long, default_value = "dev-cluster")]
    pub dir: PathBuf,
    /// Base of all port numbers: SMTP uses this + 25, submission + 87, control + 90, HTTP + 80. Ignored with --resume.
    #[arg(long, default_value_t = plan::BASE_PORT)]
    pub base_port: u16,
    /// Restart nodes that exit.
    #[arg(long)]
    pub restart: bool,
    /// Restart the existing cluster in DIR with its data.
    #[arg(long)]
    pub resume: bool,
    /// Do not offer SMTPUTF8 in the mail sink, like Cyrus and many other servers.
    #[arg(long)]
    pub no_smtputf8: bool,
    /// Refuse viruses that this clamd finds. This and the next three need HOST:PORT or the path of a socket; ignored with
    /// --resume.
    #[arg(long, value_name = "SERVER", value_parser = check_server)]
    pub clamd: Option<String>,
    /// Filter mail with rspamd at this address.
    #[arg(long, value_name = "SERVER", value_parser = check_server)]
    pub rspamd: Option<String>,
    /// Mark spam that this spamd of SpamAssassin finds.
    #[arg(long, value_name = "SERVER", value_parser = check_server)]
    pub spamd: Option<String>,
    /// Filter mail with the milter at this address.
    #[arg(long, value_name = "SERVER", value_parser = check_server)]
    pub milter: Option<String>,
}

impl DevArgs {
    /// Content filters and their servers, in the order in which they decide.
    fn filters(&self) -> Vec<(&str, &str)> {
        let all = [
            ("clamd", &self.clamd),
            ("milter", &self.milter),
            ("rspamd", &self.rspamd),
            ("spamd", &self.spamd),
        ];
        all.into_iter().filter_map(|(kind, server)| Some((kind, server.as_deref()?))).collect()
    }
}

/// Reasons why a `dev` cluster could not start, or had to end.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DevError {
    #[error("{dir} is not empty: use --resume to start the cluster in it again, or another --dir")]
    Occupied { dir: PathBuf },
    #[error("{dir} holds no cluster that can be resumed ({source}): omit --resume to create one")]
    NothingToResume { dir: PathBuf, source: io::Error },
    #[error("--policy {dir} cannot be used:\n{errors}")]
    Policy { dir: PathBuf, errors: String },
    #[error(
        "--traffic needs a relay host, or a postmaster who gets mail from the Internet, but the \
         policy has neither: omit --traffic"
    )]
    NoTraffic,
    #[error("--base-port {0}: expected a number from 1100 to 64000")]
    BasePort(u16),
    #[error("{what}: {source}")]
    File { what: String, source: io::Error },
    #[error("{what} ended while the cluster was starting ({status}); the end of {log}:\n{tail}")]
    ChildEnded { what: String, status: String, log: PathBuf, tail: String },
    #[error("the control plane refused to {what}: {reason}")]
    Control { what: &'static str, reason: String },
    #[error("the cluster was not ready after {seconds} s:\n{reasons}")]
    NotReady { seconds: u64, reasons: String },
}

impl DevError {
    /// Returns a function for `map_err` that labels any I/O error with the thing that has failed.
    fn file(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::File { what, source }
    }
}

/// Runs a cluster until SIGINT or SIGTERM, and then stops all of it.
///
/// Call this on the main thread or a worker of the runtime, because the child processes end with
/// the thread that started them.
///
/// # Errors
/// The cluster could not be created, or did not become ready. All processes are stopped then.
pub async fn dev(args: DevArgs) -> Result<(), Failure> {
    let mut interrupt = signal(SignalKind::interrupt()).map_err(DevError::file("signals"))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(DevError::file("signals"))?;
    let mut cluster = Cluster::prepare(&args).await?;
    let result = tokio::select! {
        result = cluster.run(&args) => result,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    };
    cluster.stop().await;
    Ok(result?)
}
