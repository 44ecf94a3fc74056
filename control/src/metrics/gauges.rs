//! Background task that updates the gauges about groups, standing rules and certificates.
//!
//! Only the leader of a group knows how far its replicas are behind, and reports the age of its
//! oldest message. Other nodes report 0, so the maximum over all nodes is the value of the cluster.
//! While a partition has no leader, its replicas report its queue.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use metrics::gauge;
use ppsw_base::{MutexExt as _, NodeId, levels::FEATURE_LEVEL};
use ppsw_interface::deferrals;
use ppsw_spool::{
    group::{Group, GroupStatus},
    queue::{MessageState, Partition},
    ticks,
};
use tokio::task::spawn_blocking;

use crate::{context::Context, flow::entrances::refused_balancers, state::CONTROL_GROUP};

/// The pause between two rounds. Each round updates the gauges that are cheap to compute.
const INTERVAL: Duration = Duration::from_secs(1);

/// The expensive gauges are updated once in this many rounds, which is about as often as Prometheus
/// reads them.
const ROUNDS_PER_FULL_UPDATE: u32 = 15;

/// Kinds of certificates.
const CERTIFICATE_KINDS: [&str; 7] =
    ["node", "ca", "credential", "smtp", "acme", "clients", "domain"];

/// Updates the gauges until the control plane stops.
pub(crate) async fn run(context: Arc<Context>) {
    gauge!("ppsw_build_info", "version" => env!("CARGO_PKG_VERSION"), "feature_level" => FEATURE_LEVEL.to_string())
        .set(1);
    let mut published_lags = BTreeSet::new();
    let stop = context.stop.clone();
    for round in 0_u32.. {
        update_leaderless(&context);
        update_soft_bounce(&context);
        update_push_grace(&context);
        update_refused_balancers(&context);
        gauge!("ppsw_cluster_feature_level").set(context.last_state().settings.feature_level);
        gauge!("ppsw_backup_timestamp_seconds").set(context.last_state().backup_ms as f64 / 1000.0);
        if round % ROUNDS_PER_FULL_UPDATE == 0 {
            update_lags(&context, &mut published_lags);
            update_certificates(&context);
            let task_context = Arc::clone(&context);
            // Finding the oldest messages decodes them, which is too slow for an async task.
            if spawn_blocking(move || update_ages(&task_context)).await.is_err() {
                return;
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = ticks::pause(INTERVAL) => {}
        }
    }
}

/// Sets the remaining time of soft bounce, during which rejections and bounces become deferrals.
fn update_soft_bounce(context: &Context) {
    let now = context.now();
    let until = context.rules.compile(&context.last_state()).soft_bounce_until(now);
    let left = until.map(|until| until.since(now)).unwrap_or_default();
    gauge!("ppsw_soft_bounce_remaining_seconds").set(left.as_secs_f64());
}

/// Sets the time until the mail that a change seems to refuse by mistake begins to bounce.
fn update_push_grace(context: &Context) {
    let own = context.store.baselines.deferrals();
    let in_cluster = context.condition.locked().grace_alarm_until_ms;
    let until_ms = in_cluster.or_else(|| Some(deferrals::alarming(&own)?.until_ms));
    let left_ms = until_ms.unwrap_or_default().saturating_sub(context.now().0);
    gauge!("ppsw_push_grace_remaining_seconds").set(left_ms as f64 / 1000.0);
}

fn update_refused_balancers(context: &Context) {
    let entrance = context.parts.entrance.report().unwrap_or_default();
    gauge!("ppsw_refused_balancers").set(refused_balancers(&entrance).count() as f64);
}

/// Sets the earliest expiry for each kind of certificate, or infinity if none needs replacing.
fn update_certificates(context: &Context) {
    let certificates = [context.certificates(), context.shared_certificates()].concat();
    for kind in CERTIFICATE_KINDS {
        let to_replace = certificates
            .iter()
            .filter(|info| info.kind == kind && crate::expiry::needs_replacing(info));
        let earliest_expiry_ms = to_replace.map(|info| info.expires_ms).min();
        let seconds = earliest_expiry_ms.map_or(f64::INFINITY, |ms| ms as f64 / 1000.0);
        gauge!("ppsw_certificate_expiry_timestamp_seconds", "kind" => kind).set(seconds);
    }
}

fn update_leaderless(context: &Context) {
    let partitions = context.spool.partitions().into_iter().map(|partition| partition.group());
    for group in partitions.chain([context.control.clone()]) {
        gauge!("ppsw_raft_leaderless", "group" => group.id().to_string())
            .set(u8::from(!group.is_led()));
    }
}

/// The replica of a group on one node, which has its own gauges for its lag.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Replica {
    group: u32,
    node: NodeId,
}

/// Sets the lag of each replica of the groups that this node leads. `published` has the replicas
/// whose gauges the last call has set, so that those no longer led can be reset to 0.
fn update_lags(context: &Context, published: &mut BTreeSet<Replica>) {
    let mut still_published = BTreeSet::new();
    update_group_lags(&context.control, None, &mut still_published);
    for partition in context.spool.partitions() {
        update_group_lags(&partition.group(), Some(&partition), &mut still_published);
    }

    for replica in published.difference(&still_published) {
        entries_gauge(*replica).set(0.0);
        if replica.group != CONTROL_GROUP {
            bytes_gauge(*replica).set(0.0);
        }
    }
    *published = still_published;
}

/// Sets the gauges of a group's replicas if this node leads it, and adds them to `published`.
fn update_group_lags(
    group: &Group,
    partition: Option<&Partition>,
    published: &mut BTreeSet<Replica>,
) {
    if !group.leads() {
        return;
    }
    let status = group.status();
    for (node, matched) in &status.matched {
        let replica = Replica { group: status.id, node: *node };
        published.insert(replica);
        entries_gauge(replica).set(entries_behind(&status, *matched) as f64);
        if let Some(partition) = partition {
            bytes_gauge(replica).set(partition.bytes_behind(*matched) as f64);
        }
    }
}

/// Returns how many entries a replica has not confirmed. `matched` is its last confirmed index.
fn entries_behind(status: &GroupStatus, matched: Option<u64>) -> u64 {
    log_length(status.last_index).saturating_sub(log_length(matched))
}

/// Returns the number of entries up to an index. The first entry has index 0.
fn log_length(last_index: Option<u64>) -> u64 {
    last_index.map_or(0, |index| index.saturating_add(1))
}

fn entries_gauge(Replica { group, node }: Replica) -> metrics::Gauge {
    gauge!("ppsw_raft_replica_lag_entries", "group" => group.to_string(), "node" => node.to_string())
}

fn bytes_gauge(Replica { group, node }: Replica) -> metrics::Gauge {
    gauge!("ppsw_raft_replica_lag_bytes", "group" => group.to_string(), "node" => node.to_string())
}

/// Sets the age of the oldest queued and the oldest held message of each partition. For a partition
/// without a leader, it also sets the numbers of these messages.
fn update_ages(context: &Context) {
    let now_ms = context.now().0;
    for partition in context.spool.partitions() {
        let leads = partition.group().leads();
        let is_leaderless = !partition.group().is_led();
        let summary = partition.summary();
        for (state, label, count) in [
            (MessageState::Queued, "queued", summary.queued),
            (MessageState::Held, "held", summary.held),
        ] {
            let is_needed = (leads || is_leaderless) && count > 0;
            let age_seconds =
                if is_needed { oldest_age_seconds(&partition, state, now_ms) } else { 0.0 };

            gauge!("ppsw_queue_oldest_age_seconds", "state" => label, "partition" => partition.id().to_string())
                .set(if leads { age_seconds } else { 0.0 });
            // Without these, mail would vanish from the dashboard just when it is stuck.
            gauge!("ppsw_leaderless_messages", "state" => label, "partition" => partition.id().to_string())
                .set(if is_leaderless { count as f64 } else { 0.0 });
            gauge!("ppsw_leaderless_oldest_age_seconds", "state" => label, "partition" => partition.id().to_string())
                .set(if is_leaderless { age_seconds } else { 0.0 });
        }
    }
}

/// Returns the age of the oldest message of a state, or 0 if there is no such message.
fn oldest_age_seconds(partition: &Partition, state: MessageState, now_ms: u64) -> f64 {
    let received_ms = match state {
        MessageState::Held => partition.held().next().map(|message| message.envelope.received.0),
        MessageState::Queued => partition.oldest_queued().map(|received| received.0),
    };
    let Some(received_ms) = received_ms else { return 0.0 };
    now_ms.saturating_sub(received_ms) as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_counts_from_the_first_entry() {
        let status = GroupStatus { last_index: Some(9), ..GroupStatus::default() };
        assert_eq!(entries_behind(&status, Some(9)), 0);
        assert_eq!(entries_behind(&status, Some(4)), 5);
        assert_eq!(entries_behind(&status, None), 10);
        assert_eq!(entries_behind(&GroupStatus::default(), None), 0);
    }
}
