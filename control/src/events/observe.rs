//! Finds events by comparing snapshots of this node and of the cluster's state.
//!
//! A background task takes a [`Snapshot`] at each change of the state, and several times a second.
//! Each difference from the previous one becomes an event. So the code that causes a change need
//! not report it, but a change that is undone between two snapshots goes unnoticed.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use ppsw_base::PartitionId;
use ppsw_proto::control::{self as pb, drain_progress::Phase};
use ppsw_spool::ticks;

use super::{EventKind, changes};
use crate::{
    context::Context,
    error::NotReady,
    state::{CONTROL_GROUP, State},
};

/// How often a node looks for changes that nothing else announces.
const INTERVAL: Duration = Duration::from_millis(250);

/// Publishes events until the control plane stops.
pub(crate) async fn run(context: Arc<Context>) {
    let mut observer = Observer::default();
    let stop = context.stop.clone();
    let mut states = context.state.subscribe();
    let mut progress = context.drain_progress.subscribe();
    let text = format!("ppswd {}", env!("CARGO_PKG_VERSION"));
    context.emit(pb::Event { text, ..EventKind::NodeStarted.of(context.node) });
    loop {
        for event in observer.compare(Snapshot::take(&context)) {
            context.emit(event);
        }
        // The senders live in `context`, so `changed` cannot fail.
        tokio::select! {
            () = stop.cancelled() => return,
            _ = states.changed() => {}
            _ = progress.changed() => {}
            () = ticks::pause(INTERVAL) => {}
        }
    }
}

/// The facts about a node at one time.
#[derive(Clone, Debug, Default)]
struct Snapshot {
    node: u64,
    now_ms: u64,
    state: Arc<State>,
    /// Partitions that this node leads, with their terms. 0 is the control group.
    led_terms: BTreeMap<PartitionId, u64>,
    /// The phase of this node's drain.
    phase: Phase,
    not_ready: Vec<NotReady>,
    /// Why the disk is low, if it is.
    disk_low_reason: Option<String>,
    /// The version and the generation that the node runs.
    running_version: (u64, u64),
    /// Why it cannot run the active version. Empty if it can.
    version_error: String,
}

impl Snapshot {
    fn take(context: &Context) -> Self {
        let partitions = context.led();
        let leads_control = context.control.leads();
        let mut led_terms = BTreeMap::new();
        for partition in &partitions {
            led_terms.insert(partition.id(), partition.group().status().term);
        }
        if leads_control {
            led_terms.insert(CONTROL_GROUP, context.control.status().term);
        }

        let running = context.store.running();
        Self {
            node: context.node,
            now_ms: context.now().0,
            state: context.state(),
            led_terms,
            phase: context.drain_progress.borrow().phase(),
            not_ready: context.not_ready().into_iter().map(without_version_error).collect(),
            disk_low_reason: context.disk_low(),
            running_version: (running.version, running.generation),
            version_error: context.store.error().unwrap_or_default(),
        }
    }

    /// Returns why the node is not ready, without numbers that change all the time.
    fn not_ready_causes(&self) -> Vec<&str> {
        let causes = self.not_ready.iter().map(|reason| match reason {
            NotReady::DiskLow(_) => "disk low",
            NotReady::Behind { difference: text, .. } | NotReady::Other(text) => text,
        });
        causes.collect()
    }
}

/// Removes the error of a version, which may quote tables. Viewers may see events, but no tables.
fn without_version_error(mut reason: NotReady) -> NotReady {
    if let NotReady::Behind { error, .. } = &mut reason {
        *error = None;
    }
    reason
}

/// Compares each snapshot with the one before.
#[derive(Debug, Default)]
struct Observer {
    before: Option<Snapshot>,
}

impl Observer {
    /// Returns the events since the previous snapshot. The first one always reports the readiness.
    fn compare(&mut self, current: Snapshot) -> Vec<pb::Event> {
        let before = self.before.take();
        let is_first = before.is_none();
        let before = before.unwrap_or_default();
        let mut events = Vec::new();
        if before.state.known() {
            events = changes::between(&before.state, &current.state, before.now_ms, current.now_ms);
        }
        for (id, term) in &current.led_terms {
            if before.led_terms.get(id) != Some(term) {
                events.push(leader_event(current.node, *id, *term));
            }
        }
        if current.phase != before.phase
            && let Some(phase) = phase_name(current.phase)
        {
            events.push(pb::Event {
                phase: phase.to_owned(),
                ..EventKind::DrainPhase.of(current.node)
            });
        }
        if is_first || current.not_ready_causes() != before.not_ready_causes() {
            let reasons: Vec<_> = current.not_ready.iter().map(ToString::to_string).collect();
            let kind = if reasons.is_empty() { EventKind::Ready } else { EventKind::NotReady };
            events.push(pb::Event { reasons, ..kind.of(current.node) });
        }
        events.extend(disk_event(&before, &current));
        events.extend(version_events(&before, &current));
        self.before = Some(current);
        events
    }
}

fn leader_event(node: u64, group: PartitionId, term: u64) -> pb::Event {
    let term = Some(term);
    match group {
        CONTROL_GROUP => pb::Event { term, ..EventKind::ControlLeader.of(node) },
        _ => pb::Event { partition: Some(group), term, ..EventKind::Leader.of(node) },
    }
}

fn phase_name(phase: Phase) -> Option<&'static str> {
    match phase {
        Phase::None => None,
        Phase::Sessions => Some("sessions"),
        Phase::Partitions => Some("partitions"),
        Phase::Safe => Some("safe"),
    }
}

fn disk_event(before: &Snapshot, current: &Snapshot) -> Option<pb::Event> {
    match &current.disk_low_reason {
        Some(why) if before.disk_low_reason.is_none() => {
            Some(pb::Event { text: why.clone(), ..EventKind::DiskLow.of(current.node) })
        }
        None if before.disk_low_reason.is_some() => Some(EventKind::DiskOk.of(current.node)),
        _ => None,
    }
}

fn version_events(before: &Snapshot, current: &Snapshot) -> Vec<pb::Event> {
    let mut events = Vec::new();
    let (version, generation) = current.running_version;
    if current.running_version != before.running_version && generation > 0 {
        events.push(pb::Event {
            version: Some(version),
            generation: Some(generation),
            ..EventKind::VersionRunning.of(current.node)
        });
    }
    if current.version_error != before.version_error && !current.version_error.is_empty() {
        let active = &current.state.versions;
        events.push(pb::Event {
            version: Some(active.active),
            generation: Some(active.generation),
            ..EventKind::VersionTrouble.of(current.node)
        });
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::cluster;

    fn snapshot(change: impl FnOnce(&mut Snapshot)) -> Snapshot {
        let mut look = Snapshot { node: 2, state: Arc::new(cluster(3)), ..Snapshot::default() };
        change(&mut look);
        look
    }

    fn told(observer: &mut Observer, look: Snapshot) -> Vec<String> {
        observer.compare(look).into_iter().map(|event| event.event).collect()
    }

    #[test]
    fn changes_are_reported_once() {
        let mut observer = Observer::default();
        let unknown = Snapshot {
            not_ready: vec![NotReady::Other("nobody is heard".into())],
            ..Snapshot::default()
        };
        assert_eq!(told(&mut observer, unknown), ["not_ready"]);
        assert_eq!(
            told(&mut observer, snapshot(|_| ())),
            ["ready"],
            "no member has joined just now"
        );
        assert_eq!(told(&mut observer, snapshot(|_| ())), Vec::<String>::new());
        let leads = snapshot(|look| look.led_terms = [(0, 4), (2, 7)].into());
        assert_eq!(told(&mut observer, leads.clone()), ["control_leader", "leader"]);
        assert_eq!(told(&mut observer, leads), Vec::<String>::new());
        let again = snapshot(|look| look.led_terms = [(2, 9)].into());
        assert_eq!(observer.compare(again)[0].term, Some(9), "it was another's meanwhile");
        let drained = |phase| snapshot(|look| look.phase = phase);
        assert_eq!(told(&mut observer, drained(Phase::Sessions)), ["drain_phase"]);
        assert_eq!(observer.compare(drained(Phase::Safe))[0].phase, "safe");
        assert_eq!(told(&mut observer, drained(Phase::None)), Vec::<String>::new());
    }

    #[test]
    fn low_disk_is_reported_once() {
        let mut observer = Observer::default();
        assert_eq!(told(&mut observer, snapshot(|_| ())), ["ready"]);
        let low = |free: u32| {
            let why = format!("disk low: {free}M are free");
            snapshot(|look| {
                (look.disk_low_reason, look.not_ready) =
                    (Some(why.clone()), vec![NotReady::DiskLow(why)])
            })
        };
        assert_eq!(told(&mut observer, low(90)), ["not_ready", "disk_low"]);
        assert_eq!(told(&mut observer, low(80)), Vec::<String>::new());
        assert_eq!(told(&mut observer, snapshot(|_| ())), ["ready", "disk_ok"]);
    }

    #[test]
    fn events_for_versions_do_not_quote_tables() {
        let mut observer = Observer::default();
        assert_eq!(told(&mut observer, snapshot(|_| ())), ["ready"]);
        let runs = snapshot(|look| look.running_version = (3, 5));
        let event = observer.compare(runs.clone());
        assert_eq!((event[0].event.as_str(), event[0].version), ("version_running", Some(3)));
        let trouble = Snapshot { version_error: "policy.kdl: spy@x.example".into(), ..runs };
        let events = observer.compare(trouble.clone());
        assert_eq!(events[0].event, "version_trouble");
        assert!(!format!("{events:?}").contains("spy@"));
        assert_eq!(observer.compare(trouble), []);
    }
}
