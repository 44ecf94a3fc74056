//! Runs a node: starts its parts, waits for a reason to stop, and stops them in the right order.
//!
//! The control plane starts first, because it brings up the spool and knows which configuration to
//! run. The mail services follow ([`Node::start`]). The node stops in the reverse order, so that
//! sessions and deliveries can still record their results.

use std::{sync::Arc, time::Duration};

use ppsw_base::SystemClock;
use ppsw_config::{LogFormat, NodeConfig};
use ppsw_control::Plane;
use ppsw_deliver::Deliverer;
use ppsw_interface::{Cluster as _, Unanswered, parts::Deliveries as _};
use ppsw_observe::maillog::{Format, MailLog};
use ppsw_policy::route::own;
use ppsw_smtp::{Deleted, FrontEnd};
use ppsw_spool::log::SpaceLimits;
use ppsw_sys::{lock, net, systemd};
use tokio::signal::unix::{SignalKind, signal};

use super::{
    Failure, Stop,
    certificate_files::CertificateFiles,
    configuration::{configured, reload, warn_of_certificates},
    live::Live,
    machine,
    plane::{ask_for_restart, start_or_rejoin},
    start::{self, Node, Running, Tasks},
};

/// Time that sessions and delivery attempts have to finish when the node stops. systemd waits
/// longer.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Directory for what is known about messages and crashes, below `data`.
const CRASHES_DIR: &str = "crashes";

/// Runs a node until it has to stop.
pub(super) async fn serve_node(config: NodeConfig) -> Result<(), Failure> {
    // Without a handler, a request to reopen the logs would end a node that is still starting.
    let _hangup = signal(SignalKind::hangup())?;
    let _lock = lock::lock(&config.data).await.map_err(|e| Stop::of_lock(&config.data, &e))?;
    machine::wait_for_addresses(&config).await?;
    let dialer = start::dialer(&config);
    let metrics = ppsw_status::install_metrics()?;
    ppsw_status::describe_metrics();
    // Routing needs to know which addresses lead back to this process.
    own::listens_on(config.listener.iter().map(|listener| listener.address), net::is_of_machine);
    let dns = start::resolver(&config)?;

    let hooks = Arc::new(start::hooks(&config));
    // Suspects are messages that were in flight during a crash. Dropping this guard records a clean
    // exit, so that the next start adds no suspects.
    let _clean_end = hooks.suspects.open(&config.data.join(CRASHES_DIR), &SystemClock);
    let plane = start_or_rejoin(&config, &hooks).await?;
    let mut tasks = Tasks::default();
    // The other nodes must hear of the suspects at once. With this node's vote, one of them may be
    // elected and try the very message that has crashed this node.
    tasks.spawn(hooks.suspects.clone().share(Arc::new(plane.clone()), Arc::new(SystemClock)));
    set_spool_limits(&config, &plane);

    let configuration = configured(&config, &plane, &hooks.live).await;
    let configuration = configuration.map_err(|failure| ask_for_restart(&config, failure))?;
    tasks.spawn(hooks.live.clone().watch_for_open_relays(configuration.clone()));
    let (log, log_thread) = MailLog::open_with_stdout(
        &config.log,
        config.log_max_bytes,
        config.log_stdout.map(log_format),
        plane.node(),
        Arc::new(SystemClock),
    )?;
    let log = log.traced(start::telemetry(&config, &dialer, &plane, &metrics)?);
    let certificate_files = CertificateFiles::note(&config.certificates);
    let Running { front, deliverer, cache, rate_file, traffic } = Node {
        config: &config,
        hooks: &hooks,
        plane: &plane,
        configuration,
        dns,
        dialer,
        log: log.clone(),
        metrics,
    }
    .start(&mut tasks)?;
    tracing::info!(node = plane.node(), name = config.name, "ready to serve");
    systemd::ready();

    let outcome = tokio::select! {
        outcome = run_until_stop(
            &config, &hooks.live, &front, &plane, &log, certificate_files, &mut tasks,
        ) => outcome,
        () = systemd::watchdog() => Ok(()),
    };

    systemd::stopping();
    stop(&front, &deliverer, &plane).await;
    log.close().await;
    traffic.count_last_mail();
    // Write what remains, but do not let a hanging disk keep the process alive.
    let counters_saved = futures::future::join(cache.save(), rate_file.save());
    if tokio::time::timeout(STOP_TIMEOUT, counters_saved).await.is_err() {
        tracing::warn!("the counters were not saved in time, so their latest changes are lost");
    }
    let log_written = tokio::task::spawn_blocking(|| log_thread.join());
    let _ = tokio::time::timeout(STOP_TIMEOUT, log_written).await;
    drop(plane);
    outcome.map_err(|failure| ask_for_restart(&config, failure))
}

const fn log_format(setting: LogFormat) -> Format {
    match setting {
        LogFormat::Text => Format::Text,
        LogFormat::Json => Format::Json,
    }
}

fn set_spool_limits(config: &NodeConfig, plane: &Plane) {
    plane.limit_space(SpaceLimits {
        bytes: config.check_spool_space,
        inodes: config.check_spool_inodes,
    });
    plane.spool().set_log_floor(config.log_floor);
}

/// Waits for a reason to stop. On SIGHUP, reopens the log files, and reloads the configuration and
/// the certificates. The certificates are also reloaded when their files change.
async fn run_until_stop(
    config: &NodeConfig,
    live: &Live,
    front: &FrontEnd,
    plane: &Plane,
    log: &MailLog,
    mut certificate_files: CertificateFiles,
    tasks: &mut Tasks,
) -> Result<(), Failure> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    loop {
        tokio::select! {
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
            _ = hangup.recv() => {
                log.reopen();
                reload(config, plane, live).await;
                certificate_files = reload_certificates(config, live, front, plane, Deleted::Remove);
            }
            () = certificate_files.changed() => {
                certificate_files = reload_certificates(config, live, front, plane, Deleted::Keep);
            }
            why = plane.removed() => return Err(Stop::Removed(why).into()),
            why = plane.failed() => return Err(Stop::of_plane(config, plane, &why)),
            Some(task_result) = tasks.0.join_next() => {
                task_result.map_err(|e| format!("a task of the node failed: {e}"))??;
            }
        }
    }
}

/// Reloads the certificates and reports the outcome to the control plane. Returns the state of
/// their files, against which later changes are detected.
fn reload_certificates(
    config: &NodeConfig,
    live: &Live,
    front: &FrontEnd,
    plane: &Plane,
    deleted: Deleted,
) -> CertificateFiles {
    let certificate_files = CertificateFiles::note(&config.certificates);
    let reloaded = front.certificates.reload(&config.certificates, deleted);
    match &reloaded {
        Ok(()) => tracing::info!("certificates reloaded"),
        Err(error) => tracing::error!(%error, "cannot reload certificates; keeping the old ones"),
    }
    plane.certificates_read(reloaded.map_err(|error| error.to_string()));
    if let Some(configuration) = live.running() {
        warn_of_certificates(&configuration, &front.certificates);
    }
    certificate_files
}

/// Stops accepting work, gives running work time to finish, and then stops the Raft groups.
async fn stop(front: &FrontEnd, deliverer: &Deliverer, plane: &Plane) {
    // From now on, new connections and idle sessions get a 421 reply.
    front.activity.drain(true);
    let (sessions_finished, attempts_finished) =
        tokio::join!(front.activity.finish(STOP_TIMEOUT), deliverer.finish(STOP_TIMEOUT));
    if !(sessions_finished && attempts_finished) {
        tracing::info!("stopping with open sessions or delivery attempts");
    }
    for Unanswered { message, destination, .. } in deliverer.unanswered(None) {
        tracing::warn!(id = %message, destination, "stopping without the answer to a delivery, which may be repeated");
    }
    plane.shutdown().await;
}

#[cfg(test)]
mod tests {
    #[test]
    fn systemd_waits_longer_than_a_stop_takes() {
        let unit = include_str!("../../../deploy/systemd/ppswd.service");
        let value = unit.lines().find_map(|line| line.strip_prefix("TimeoutStopSec=")).unwrap();
        let seconds = value.parse().map(std::time::Duration::from_secs);
        let timeout = seconds.or_else(|_| ppsw_base::units::parse_duration(value)).unwrap();
        // Sessions, the state cache and the mail log each get this time.
        assert!(3 * super::STOP_TIMEOUT <= timeout);
    }
}
