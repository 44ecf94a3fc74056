//! Background task in which the leader of the control group notices silent members, completes
//! removals, and retires empty partitions without a home.
//!
//! Once a second, the leader asks every member for a report. A member that misses a few is reported
//! as *unreachable*, which is only an event. One that stays silent for much longer is marked as
//! away, so that other nodes take its votes until it has answered several times in a row.
//!
//! All decisions are commands to the control group. A new leader finds the same facts again.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use ppsw_base::{MutexExt as _, NodeId, UnixMs};
use ppsw_proto::control::{self as pb, command::Change, drain_progress::Phase};
use ppsw_spool::ticks;

use crate::{
    context::Context,
    events::EventKind,
    state::{
        State, Survival,
        busy::busy_senders,
        overview::{self, Reports},
    },
    versions::grace,
};

/// A silent node is replaced sooner if it lacks more bytes of a log than this, because it will then
/// need a fresh copy anyway. This is twice the size at which a log is rewritten.
const LAG_BYTES_MAX: u64 = 2 << 30;

/// How long a node that lacks more than [`LAG_BYTES_MAX`] may be silent. This leaves time for a
/// restart, which must not count as a loss.
const LAGGING_REPLACE_AFTER: Duration = Duration::from_secs(30);

/// Answers in a row after which a node that was away gets its votes back.
const ANSWERS_TO_RETURN: u32 = 3;

/// How often the leader of the control group asks all members for a report.
const INTERVAL: Duration = Duration::from_secs(1);

/// How often the voters are probed for the metrics on mail flow and survivable node losses. Each
/// probe costs a disk sync on every node.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Missed answers in a row after which a node is reported as unreachable: a single one may be lost.
const UNREACHABLE_MISSES: u32 = 2;

/// Missed answers in a row after which a removal no longer waits for the node's drain. A node that
/// is merely busy for a moment must not be cut off from its deliveries.
const LEAVING_MISSES: u32 = 10;

/// Runs until the control plane stops.
pub(crate) async fn run(context: Arc<Context>) {
    let mut monitor = HealthMonitor::default();
    let stop = context.stop.clone();
    let mut leaderless_rounds = 0_u64;
    // NaN means that this node gives no verdict on whether mail is flowing.
    metrics::gauge!("ppsw_mail_flow_level").set(f64::NAN);
    metrics::gauge!("ppsw_leader_flow_level").set(f64::NAN);
    metrics::gauge!("ppsw_mail_flow_problems").set(0.0);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = ticks::pause(INTERVAL) => {}
        }
        if !context.control.leads() {
            monitor = HealthMonitor::default();
            clear_leader_gauges();
            context.condition.locked().grace_alarm_until_ms = None;
            leaderless_rounds = if context.control.is_led() { 0 } else { leaderless_rounds + 1 };
            update_follower_verdict(&context, leaderless_rounds).await;
            continue;
        }

        let state = context.state();
        if !state.known() {
            continue;
        }
        lead_round(&context, &state, &mut monitor).await;
    }
}

/// Publishes or withdraws the verdict on mail flow of a node that does not lead. Without a leader,
/// the verdict matters most, so then every voter gives its own. A round takes about a second.
async fn update_follower_verdict(context: &Context, leaderless_rounds: u64) {
    if leaderless_rounds == 0 || !is_voter(context) {
        metrics::gauge!("ppsw_mail_flow_level").set(f64::NAN);
    } else if leaderless_rounds.is_multiple_of(PROBE_INTERVAL.as_secs()) {
        context.stop.run_until_cancelled(publish_flow_verdict(context)).await;
    }
}

/// Asks all members for their reports, and submits the commands that follow from them.
async fn lead_round(context: &Context, state: &State, monitor: &mut HealthMonitor) {
    let reports = context.reports(state).await;
    let now = context.now();
    let mut changes = monitor.update(context.clock.instant(), now, state, &reports);
    for event in monitor.take_events(state) {
        context.emit(event);
    }

    changes.extend(monitor.finished_removals(state, &reports, now));
    changes.extend(housekeeping_changes(state, &reports));
    for change in changes {
        if let Err(error) = context.command(change).await {
            tracing::warn!(%error, "cannot update the members");
        }
    }

    update_gauges(state, &reports);
    let alarming = grace::alarming(reports.values());
    context.condition.locked().grace_alarm_until_ms = alarming.map(|period| period.until_ms);
    let now = context.clock.instant();
    if monitor.last_probe_at.is_none_or(|at| now.saturating_duration_since(at) >= PROBE_INTERVAL) {
        monitor.last_probe_at = Some(now);
        let survival = Survival::of(&publish_flow_verdict(context).await);
        metrics::gauge!("ppsw_survivable_node_losses").set(survival.nodes as f64);
    }
}

/// Returns the commands that retire partitions and enable newer features.
fn housekeeping_changes(state: &State, reports: &Reports) -> Vec<Change> {
    let mut changes = Vec::new();
    for partition in overview::removable_partitions(state, reports) {
        tracing::info!(partition, "partition is empty and has no home, retiring it");
        changes.push(Change::RetirePartition(pb::RetirePartition { partition }));
    }
    if let Some(feature_level) = overview::common_level(state, reports) {
        tracing::info!(feature_level, "every node supports newer features, enabling them");
        let configure = pb::Configure { feature_level, ..pb::Configure::default() };
        changes.push(Change::Configure(configure));
    }
    changes
}

/// Resets the gauges that only the leader reports.
fn clear_leader_gauges() {
    update_gauges(&State::default(), &Reports::default());
    metrics::gauge!("ppsw_survivable_node_losses").set(f64::NAN);
    metrics::gauge!("ppsw_mail_flow_problems").set(0.0);
    metrics::gauge!("ppsw_leader_flow_level").set(f64::NAN);
}

fn is_voter(context: &Context) -> bool {
    context.control.status().voters.contains(&context.node)
}

/// Surveys the cluster, and publishes the verdict as a metric.
async fn publish_flow_verdict(context: &Context) -> pb::StatusReply {
    let status = context.with_verdict(context.survey(&context.last_state()).await);
    let level = status.flow.as_ref().map_or(f64::NAN, |verdict| verdict.level.into());
    metrics::gauge!("ppsw_mail_flow_level").set(level);
    // A leader that is cut off still takes itself for one.
    let has_majority = context.control.leads() && context.control.is_led();
    metrics::gauge!("ppsw_leader_flow_level").set(if has_majority { level } else { f64::NAN });
    let problems = status.flow.as_ref().filter(|_| level > 0.0).map_or(0, |it| 1 + it.others.len());
    metrics::gauge!("ppsw_mail_flow_problems").set(problems as f64);
    status
}

fn update_gauges(state: &State, reports: &Reports) {
    metrics::gauge!("ppsw_away_nodes").set(state.away.len() as f64);
    metrics::gauge!("ppsw_leaving_nodes").set(state.removals.len() as f64);
    let busy = busy_senders(reports);
    for (kind, senders) in
        [("user", busy.users), ("sender", busy.senders), ("client", busy.clients)]
    {
        let most_recipients = senders.first().map_or(0, |sender| sender.recipients);
        metrics::gauge!("ppsw_busiest_sender_recipients", "kind" => kind)
            .set(most_recipients as f64);
    }
}

/// The answers of all members since this node became the leader.
#[derive(Debug, Default)]
struct HealthMonitor {
    members: BTreeMap<NodeId, MemberHealth>,
    /// When the voters were last probed.
    last_probe_at: Option<Instant>,
}

/// How one member has answered recently.
#[derive(Clone, Copy, Debug)]
struct MemberHealth {
    /// Time of the last answer, or of the first request.
    last_heard_at: Instant,
    /// Answers since the last miss.
    answers: u32,
    /// Misses since the last answer.
    misses: u32,
    /// The node was reported as unreachable.
    is_reported_unreachable: bool,
}

impl MemberHealth {
    const fn new(now: Instant) -> Self {
        Self { last_heard_at: now, answers: 0, misses: 0, is_reported_unreachable: false }
    }

    const fn note_answer(&mut self, now: Instant) {
        self.last_heard_at = now;
        self.answers = self.answers.saturating_add(1);
        self.misses = 0;
    }

    const fn note_miss(&mut self) {
        self.answers = 0;
        self.misses = self.misses.saturating_add(1);
    }
}

impl HealthMonitor {
    /// Adds a round of reports, and returns the commands that follow from it.
    fn update(
        &mut self,
        now: Instant,
        wall: UnixMs,
        state: &State,
        reports: &Reports,
    ) -> Vec<Change> {
        self.members.retain(|node, _| state.members.contains_key(node));
        let mut changes = Vec::new();
        for (node, member) in &state.members {
            let health = self.members.entry(*node).or_insert_with(|| MemberHealth::new(now));
            let away = state.away.contains_key(node);
            if reports.contains_key(node) {
                health.note_answer(now);
                if away && health.answers >= ANSWERS_TO_RETURN {
                    tracing::info!(node, "node answers again, restoring its votes");
                    changes.push(set_away(*node, false, wall));
                }
                continue;
            }

            health.note_miss();
            let silent = now.saturating_duration_since(health.last_heard_at);
            if member.started && !away && silent >= replace_after(*node, state, reports) {
                tracing::warn!(node, ?silent, "node does not answer, offering its votes to others");
                changes.push(set_away(*node, true, wall));
            }
        }
        changes
    }

    /// Returns the commands that complete the removals of nodes that have nothing left to do.
    fn finished_removals(&self, state: &State, reports: &Reports, now: UnixMs) -> Vec<Change> {
        let mut changes = Vec::new();
        for node in overview::removable_nodes(state, reports) {
            let report = reports.get(&node);
            if !state.is_lost(node) && self.is_still_leaving(node, report) {
                continue;
            }
            tracing::info!(node, "node has no replicas left, completing its removal");
            let ca_key_erased =
                report.is_some_and(|report| report.ca_key_erasure() == pb::CaKeyErasure::Done);
            let finish = pb::FinishRemoval { node, at_ms: now.0, ca_key_erased };
            changes.push(Change::FinishRemoval(finish));
        }
        changes
    }

    /// Whether a node still drains or has yet to erase the CA's key. Once it has left, it could not
    /// record the replies to its deliveries any more. A node that has died is not waited for.
    fn is_still_leaving(&self, node: NodeId, report: Option<&pb::NodeReport>) -> bool {
        let Some(report) = report else {
            return self.members.get(&node).is_some_and(|it| it.misses < LEAVING_MISSES);
        };
        let is_drained = report.drain.as_ref().is_some_and(|drain| drain.phase() == Phase::Safe);
        !is_drained || report.ca_key_erasure() == pb::CaKeyErasure::Pending
    }

    /// Returns events for nodes that stopped or started to answer, and marks them as reported.
    fn take_events(&mut self, state: &State) -> Vec<pb::Event> {
        let mut events = Vec::new();
        for (node, health) in &mut self.members {
            let started = state.members.get(node).is_some_and(|member| member.started);
            if !health.is_reported_unreachable && started && health.misses >= UNREACHABLE_MISSES {
                events.push(EventKind::NodeUnreachable.of(*node));
                health.is_reported_unreachable = true;
            } else if health.is_reported_unreachable && health.misses == 0 {
                events.push(EventKind::NodeBack.of(*node));
                health.is_reported_unreachable = false;
            }
        }
        events
    }
}

fn set_away(node: NodeId, away: bool, at: UnixMs) -> Change {
    Change::SetAway(pb::SetAway { node, away, at_ms: at.0 })
}

/// Returns how long a node may be silent. This is shorter if it has missed much.
fn replace_after(node: NodeId, state: &State, reports: &Reports) -> Duration {
    let lags = reports.values().flat_map(|report| &report.groups).flat_map(|group| &group.lags);
    let lag_bytes = lags.filter(|lag| lag.node == node).map(|lag| lag.bytes).max().unwrap_or(0);
    if lag_bytes > LAG_BYTES_MAX {
        state.replace_after().min(LAGGING_REPLACE_AFTER)
    } else {
        state.replace_after()
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};

    use super::*;
    use crate::{limits, state::tests::cluster};

    const WALL: UnixMs = UnixMs(7);

    fn reports(nodes: &[NodeId], lag: Option<(NodeId, u64)>) -> Reports {
        let lags = lag.map(|(node, bytes)| pb::Lag { node, bytes }).into_iter().collect();
        let group = pb::GroupReport { id: 1, lags, ..pb::GroupReport::default() };
        let report = pb::NodeReport { groups: vec![group], ..pb::NodeReport::default() };
        nodes.iter().map(|node| (*node, report.clone())).collect()
    }

    fn away(change: &[Change]) -> Vec<(NodeId, bool)> {
        let told = change.iter().map(|change| match change {
            Change::SetAway(set) => (set.node, set.away),
            other => panic!("{other:?}"),
        });
        told.collect()
    }

    #[test]
    fn silent_node_is_away_until_it_answers() {
        let mut state = cluster(3);
        let (mut monitor, start) = (HealthMonitor::default(), SystemClock.instant());
        let limit = state.replace_after();
        let second = Duration::from_secs(1);
        let mut look = |state: &State, after: Duration, up: &[NodeId]| {
            away(&monitor.update(start + after, WALL, state, &reports(up, None)))
        };
        assert_eq!(look(&state, Duration::ZERO, &[1, 2, 3]), []);
        assert_eq!(look(&state, limit - second, &[1, 2]), []);
        assert_eq!(look(&state, limit, &[1, 2]), [(3, true)]);
        state.away.insert(3, pb::Away { node: 3, since_ms: 1 });
        assert_eq!(look(&state, limit + second, &[1, 2]), []);
        assert_eq!(look(&state, limit + 2 * second, &[1, 2, 3]), []);
        assert_eq!(look(&state, limit + 3 * second, &[1, 2]), []);
        for _ in 1..ANSWERS_TO_RETURN {
            assert_eq!(look(&state, limit + 4 * second, &[1, 2, 3]), []);
        }
        assert_eq!(look(&state, limit + 5 * second, &[1, 2, 3]), [(3, false)]);
    }

    #[test]
    fn removal_waits_for_the_drain_and_the_key_of_a_node_that_lives() {
        let state = cluster(3);
        let (mut monitor, now) = (HealthMonitor::default(), SystemClock.instant());
        for (phase, erasure, waits) in [
            (Phase::Partitions, pb::CaKeyErasure::None, true),
            (Phase::Safe, pb::CaKeyErasure::Pending, true),
            (Phase::Safe, pb::CaKeyErasure::Done, false),
            (Phase::Safe, pb::CaKeyErasure::None, false),
        ] {
            let drain = Some(pb::DrainProgress { phase: phase.into(), ..Default::default() });
            let ca_key_erasure = erasure.into();
            let report = pb::NodeReport { drain, ca_key_erasure, ..Default::default() };
            assert_eq!(monitor.is_still_leaving(3, Some(&report)), waits, "{phase:?} {erasure:?}");
        }
        for misses in 1..=LEAVING_MISSES {
            monitor.update(now, WALL, &state, &reports(&[1, 2], None));
            assert_eq!(monitor.is_still_leaving(3, None), misses < LEAVING_MISSES);
        }
    }

    #[test]
    fn unreachable_nodes_are_reported_once() {
        let state = cluster(3);
        let (mut monitor, now) = (HealthMonitor::default(), SystemClock.instant());
        let mut round = |up: &[NodeId]| {
            monitor.update(now, WALL, &state, &reports(up, None));
            let told = monitor.take_events(&state);
            told.into_iter().map(|event| (event.event, event.node)).collect::<Vec<_>>()
        };
        assert_eq!(round(&[1, 2]), [], "one miss is nothing");
        assert_eq!(round(&[1, 2]), [("node_unreachable".to_owned(), 3)]);
        assert_eq!(round(&[1, 2]), []);
        assert_eq!(round(&[1, 2, 3]), [("node_back".to_owned(), 3)]);
        assert_eq!(round(&[1, 2, 3]), []);
    }

    #[test]
    fn node_that_pins_much_log_is_replaced_sooner() {
        let state = cluster(3);
        let start = SystemClock.instant();
        let much = Some((3, LAG_BYTES_MAX + 1));
        let mut monitor = HealthMonitor::default();
        let mut look =
            |after, lag| monitor.update(start + after, WALL, &state, &reports(&[1, 2], lag));
        assert!(look(Duration::ZERO, much).is_empty());
        assert!(look(LAGGING_REPLACE_AFTER, Some((3, LAG_BYTES_MAX))).is_empty());
        assert_eq!(away(&look(LAGGING_REPLACE_AFTER, much)), [(3, true)]);
        let mut next = HealthMonitor::default();
        let later = start + 10 * limits::REPLACE_AFTER;
        assert!(next.update(later, WALL, &state, &reports(&[1, 2], None)).is_empty());
    }
}
