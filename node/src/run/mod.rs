//! Sets up the process for `ppswd run`, and implements the commands that repair a stopped node.

use std::{future::Future, time::Duration};

use ppsw_base::NodeId;
use ppsw_config::NodeConfig;
use ppsw_control::Recovered;
use ppsw_spool::env::descriptors;
use ppsw_sys::{Failure, contain, lock};
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::runtime::Builder;

mod certificate_files;
mod configuration;
mod entrance;
pub mod explain;
mod healing;
mod hooks;
mod https;
mod impact;
mod live;
mod load_metrics;
mod logging;
mod machine;
mod pages;
mod plane;
mod secrets;
mod serve;
mod start;
mod stop;
mod web;

pub use configuration::{programs, service_warnings};
pub use https::{HttpsSettingsError, check_https};
pub use machine::obstacles;
pub use stop::Stop;

/// With fewer file descriptors, the node cannot reach its connection limits.
const FEW_DESCRIPTORS: u64 = 4_096;

/// How long an idle blocking thread stays. tokio gives work to these threads in turn, so with its
/// default of 10 s a trickle of mail keeps all threads of a burst alive, and the allocator keeps
/// megabytes for each.
const BLOCKING_THREAD_IDLE_MAX: Duration = Duration::from_millis(200);

/// Installs the crypto provider and starts logging. A process calls this first.
pub fn prepare_process() {
    // Fails only if another provider is installed. No dependency has one (deny.toml).
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    logging::start();
}

/// Asks the kernel to end this process when its parent ends, if `wanted` is set.
pub fn die_with_parent(wanted: bool) {
    if wanted && let Err(error) = set_parent_process_death_signal(Some(Signal::TERM)) {
        tracing::warn!(%error, "cannot set the parent death signal");
    }
}

/// Runs a future on a runtime of its own.
///
/// # Errors
/// The error of the future, or that the runtime cannot be created.
pub fn blocking(work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    Builder::new_multi_thread().enable_all().build()?.block_on(work)
}

/// Runs a node until it is told to stop (SIGTERM, SIGINT) or a fatal error occurs.
///
/// # Errors
/// Something cannot be read, opened or bound, or the node had to stop.
pub fn node(config: NodeConfig) -> Result<(), Failure> {
    reserve_descriptors();
    contain::start_watchdog()?;
    let mut runtime = Builder::new_multi_thread();
    runtime.thread_keep_alive(BLOCKING_THREAD_IDLE_MAX);
    if let Some(threads) = config.threads {
        runtime.worker_threads(threads);
    }
    runtime.enable_all().build()?.block_on(serve::serve_node(config))
}

/// Raises the limit of open files as far as possible. Reserves a share for the Raft log, which
/// connections cannot use up.
fn reserve_descriptors() {
    match descriptors::reserve() {
        Ok(descriptors) => {
            let descriptors::Descriptors { before, all, reserved } = descriptors;
            tracing::info!(all, reserved, before, "file descriptors");
            if all < FEW_DESCRIPTORS {
                tracing::warn!(
                    all,
                    "few file descriptors, so connections may have to wait; raise the hard limit to {FEW_DESCRIPTORS} or more \
                     (LimitNOFILE= of the service, `ulimit -Hn`)"
                );
            }
        }
        Err(error) => tracing::warn!(%error, "cannot raise the limit of open files"),
    }
}

/// Rejoins the cluster under a new node number, and returns that number.
///
/// # Errors
/// The node is running, or the cluster refuses it.
pub async fn rejoin(config: &NodeConfig) -> Result<NodeId, Failure> {
    let _lock = lock::lock(&config.data).await?;
    Ok(ppsw_control::rejoin(&config.data, config.control, &config.peers).await?)
}

/// Makes this node a cluster of its own, after most others were lost for good.
///
/// # Errors
/// The node is running, a majority answers, or the name of the cluster is wrong.
pub async fn recover(config: &NodeConfig, cluster: Option<&str>) -> Result<Recovered, Failure> {
    let _lock = lock::lock(&config.data).await?;
    match ppsw_control::recover(&config.data, config.segment_bytes, cluster).await {
        Ok(recovered) => Ok(recovered),
        Err(error) if error.is_damage() => Err(format!(
            "{error}\nRun `ppswd recover` on a node with an intact log and the newest data. If \
             there is none, create a new cluster with `ppswd init`. In both cases, add the mail of \
             this node with `ppswd salvage`"
        )
        .into()),
        Err(error) => Err(error.into()),
    }
}
