//! Starts the control plane, and rejoins the cluster if the log is damaged.
//!
//! The log here is the node's Raft log on disk. To *rejoin*, the node moves that log aside and
//! enters the cluster under a new node number, with data from the other nodes.

use std::sync::Arc;

use ppsw_base::{NodeId, SystemClock};
use ppsw_config::{NodeConfig, OnDamage};
use ppsw_control::{Plane, PlaneError, PlaneOptions};
use ppsw_spool::{env::SystemDisk, group::Timing};

use super::{Failure, Stop, hooks::Hooks};

/// Starts the control plane. If the log is damaged or missing, rejoins under a new node number
/// first, if `on_damage` allows it.
pub(super) async fn start_or_rejoin(
    config: &NodeConfig,
    hooks: &Arc<Hooks>,
) -> Result<Plane, Failure> {
    // An interrupted rejoin has already given up the old number, so finish it.
    ppsw_control::finish_rejoin(&config.data)?;

    let started = match start_plane(config, hooks.clone()).await {
        Err(error) if error.is_damage() => {
            let node = rejoin(config, error.to_string()).await?;
            tracing::warn!(node, "rejoined the cluster; the old log is set aside");
            start_plane(config, hooks.clone()).await
        }
        other => other,
    };
    started.map_err(|error| Stop::of_start(config, error))
}

/// Turns a stop for damage into an ordinary failure if the next start is going to rejoin, so that a
/// service manager starts the node again.
pub(super) fn ask_for_restart(config: &NodeConfig, failure: Failure) -> Failure {
    let Some(Stop::Damaged { why }) = failure.downcast_ref() else { return failure };
    match check_rejoin_allowed(config, why) {
        Ok(()) => format!("{why}\nStart this node again, so that it rejoins the cluster").into(),
        Err(stop) => stop,
    }
}

/// Rejoins under a new node number after damage to the log.
async fn rejoin(config: &NodeConfig, why: String) -> Result<NodeId, Failure> {
    check_rejoin_allowed(config, &why)?;
    tracing::error!(why, "the log cannot be used; rejoining the cluster under a new node number");
    let rejoined =
        ppsw_control::rejoin_when_possible(&config.data, config.control, &config.peers).await;
    rejoined.map_err(|error| match error {
        PlaneError::Copy(why) => Stop::Copy(why).into(),
        error @ PlaneError::Listen { .. } => error.into(),
        error => Stop::NotReadmitted { why, refusal: error.to_string() }.into(),
    })
}

/// Checks that `on_damage` lets the node rejoin. A node rejoins by itself only once, because a disk
/// that damages logs repeatedly needs an administrator.
fn check_rejoin_allowed(config: &NodeConfig, why: &str) -> Result<(), Failure> {
    if config.on_damage == OnDamage::Stop {
        return Err(Stop::Damaged { why: why.to_owned() }.into());
    }
    let quarantined_logs = ppsw_control::set_aside(&config.data)?.0;
    let Some(earlier_log) = quarantined_logs.into_iter().next() else {
        // There is no sign of an earlier rejoin, so the node only needs other nodes to join.
        return ppsw_control::require_peers(&config.data).map_err(|refusal| {
            Stop::NotReadmitted { why: why.to_owned(), refusal: refusal.to_string() }.into()
        });
    };
    let why = format!(
        "{why}\nA damaged log was already set aside in {}. Check the disk for errors, and delete that directory when you no \
         longer need it",
        earlier_log.display()
    );
    Err(Stop::Damaged { why }.into())
}

/// Starts the control plane, and the background checks of its log unless they are disabled.
async fn start_plane(config: &NodeConfig, hooks: Arc<Hooks>) -> Result<Plane, PlaneError> {
    let options = PlaneOptions {
        name: config.name.clone(),
        location: config.location(),
        data: config.data.clone(),
        listen: config.control,
        peers: config.peers.clone(),
        http: Some(config.http),
        timing: Timing::default(),
        takeover_grace: config.takeover_grace,
        drain_notice: config.drain_notice,
        self_healing: config.self_healing,
        lend_address: config.lend_address,
        segment_bytes: config.segment_bytes,
        cache_bytes: config.cache_bytes,
    };
    let plane = Plane::start(options, Arc::new(SystemDisk), Arc::new(SystemClock), hooks).await?;
    match config.scrub_period() {
        Some(period) => plane.start_scrub(period)?,
        None => tracing::warn!(
            "scrub_period = \"0s\": background checks of the log are disabled, so damage may be found only when no other \
             node has an intact copy"
        ),
    }
    Ok(plane)
}
