//! Reports peers that do not answer in the log of the process: one line when a peer is lost, one
//! when it is back, and one every ten minutes in between, however many groups it shares with this
//! node.
//!
//! openraft logs every request that fails, several times a second in each group.
//! [`is_about_a_silent_peer`] recognises these messages, so that they can be left out.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use ppsw_base::{MutexExt as _, NodeId};

use super::{GroupId, PeerChannel};

/// A peer counts as lost when requests have failed for this long. It is longer than an election,
/// after which the peer's partitions have other leaders that send to it too.
const LOST_AFTER: Duration = Duration::from_secs(3);

/// Time between two lines about a peer that stays lost.
const LOG_AGAIN_AFTER: Duration = Duration::from_secs(600);

/// A request that fails is repeated in less than three seconds, including its timeout and
/// openraft's back-off. An older failure belongs to a group that this replica no longer leads.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(5);

/// The failing requests in all groups of a node.
#[derive(Debug, Default)]
pub(super) struct Peers {
    silences: Mutex<BTreeMap<NodeId, Silence>>,
    /// Whether `silences` has entries. Makes the check after each answer cheap.
    has_silences: AtomicBool,
}

/// The failing requests to one peer.
#[derive(Debug)]
struct Silence {
    since: Instant,
    /// Failures by group and connection: a peer may refuse entries while it answers heartbeats.
    failing: BTreeMap<(GroupId, PeerChannel), FailureStreak>,
    /// When the peer was last logged as lost.
    logged_at: Option<Instant>,
}

/// A series of failed requests, without a success in between.
#[derive(Debug)]
struct FailureStreak {
    first: Instant,
    last: Instant,
}

/// An event that deserves a log line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PeerEvent {
    Lost { silent_for: Duration, groups: Vec<GroupId> },
    StillLost { silent_for: Duration, groups: Vec<GroupId> },
    Back { silent_for: Duration },
}

impl Peers {
    /// Notes that a request to a peer has failed.
    pub(super) fn failed(
        &self,
        node: NodeId,
        key: (GroupId, PeerChannel),
        now: Instant,
    ) -> Option<PeerEvent> {
        let mut silences = self.silences.locked();
        self.has_silences.store(true, Ordering::Relaxed);
        let silence = silences.entry(node).or_insert_with(|| Silence::new(now));
        silence.drop_stale_failures(now);
        if silence.failing.is_empty() && silence.logged_at.is_none() {
            silence.since = now;
        }

        let failing = silence.failing.entry(key).or_insert(FailureStreak { first: now, last: now });
        failing.last = now;
        let failing_for = now.saturating_duration_since(failing.first);
        let silent_for = now.saturating_duration_since(silence.since);

        let event = match silence.logged_at {
            None if failing_for >= LOST_AFTER => {
                PeerEvent::Lost { silent_for, groups: silence.groups() }
            }
            Some(logged_at) if now.saturating_duration_since(logged_at) >= LOG_AGAIN_AFTER => {
                PeerEvent::StillLost { silent_for, groups: silence.groups() }
            }
            _ => return None,
        };
        silence.logged_at = Some(now);
        Some(event)
    }

    /// Notes that a peer has answered a request.
    pub(super) fn answered(
        &self,
        node: NodeId,
        key: (GroupId, PeerChannel),
        now: Instant,
    ) -> Option<PeerEvent> {
        if !self.has_silences.load(Ordering::Relaxed) {
            return None;
        }
        let mut silences = self.silences.locked();
        let silence = silences.get_mut(&node)?;
        silence.failing.remove(&key);
        silence.drop_stale_failures(now);
        if !silence.failing.is_empty() {
            return None;
        }

        let silent_for = now.saturating_duration_since(silence.since);
        let was_logged = silence.logged_at.is_some();
        silences.remove(&node);
        self.has_silences.store(!silences.is_empty(), Ordering::Relaxed);
        if was_logged { Some(PeerEvent::Back { silent_for }) } else { None }
    }
}

impl Silence {
    const fn new(since: Instant) -> Self {
        Self { since, failing: BTreeMap::new(), logged_at: None }
    }

    /// The groups whose requests fail.
    fn groups(&self) -> Vec<GroupId> {
        let mut groups: Vec<GroupId> = self.failing.keys().map(|(group, _)| *group).collect();
        groups.dedup();
        groups
    }

    /// Drops the failures that have not recurred for [`FORGOTTEN_AFTER`].
    fn drop_stale_failures(&mut self, now: Instant) {
        self.failing
            .retain(|_, failing| now.saturating_duration_since(failing.last) < FORGOTTEN_AFTER);
    }
}

impl PeerEvent {
    /// Writes the log line.
    pub(super) fn log(&self, node: NodeId, why: &str) {
        match self {
            Self::Lost { silent_for, groups } => {
                let seconds = silent_for.as_secs();
                let groups = GroupNames(groups).to_string();
                tracing::warn!(node, seconds, groups, why, "a node does not answer");
            }
            Self::StillLost { silent_for, groups } => {
                let seconds = silent_for.as_secs();
                let groups = GroupNames(groups).to_string();
                tracing::warn!(node, seconds, groups, why, "a node still does not answer");
            }
            Self::Back { silent_for } => {
                tracing::info!(node, seconds = silent_for.as_secs(), "a node answers again");
            }
        }
    }
}

/// Formats group numbers for the log.
struct GroupNames<'a>(&'a [GroupId]);

impl fmt::Display for GroupNames<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, group) in self.0.iter().enumerate() {
            let comma = if at == 0 { "" } else { ", " };
            match group {
                0 => write!(f, "{comma}control group")?,
                partition => write!(f, "{comma}partition {partition}")?,
            }
        }
        Ok(())
    }
}

/// The messages that openraft logs for each request that a peer does not answer, with their
/// modules.
const SILENT_PEER_MESSAGES: [(&str, &str); 7] = [
    ("openraft::replication", "ReplicationCore recv RPCError: "),
    ("openraft::engine::handler::replication_handler", "update progress error: "),
    ("openraft::core::heartbeat::failure_log", " heartbeat failed; "),
    ("openraft::core::raft_core", "timeout while requesting "),
    ("openraft::core::raft_core", "while requesting "),
    ("openraft::core::raft_core", "timeout sending transfer_leader: "),
    ("openraft::core::raft_core", "error sending transfer_leader: "),
];

/// Whether a log message, given the module that wrote it and its text, only says that a peer has
/// not answered a request. The groups report this themselves, once for each peer.
#[must_use]
pub fn is_about_a_silent_peer(module: &str, text: &str) -> bool {
    SILENT_PEER_MESSAGES.iter().any(|(from, fragment)| module == *from && text.contains(fragment))
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock, SystemClock};

    use super::*;

    const HEARTBEAT: PeerChannel = PeerChannel::Control;

    #[test]
    fn lost_peer_is_reported_once_for_all_groups_and_once_when_it_is_back() {
        let (peers, start) = (Peers::default(), SystemClock.instant());
        let at = |ms: u64| start + Duration::from_millis(ms);
        let mut events = Vec::new();
        for ms in (0..1_300_000).step_by(500) {
            events.extend(peers.failed(2, (0, HEARTBEAT), at(ms)));
            // This node takes over a second group a little later.
            if ms >= 2_000 {
                events.extend(peers.failed(2, (7, HEARTBEAT), at(ms)));
                events.extend(peers.failed(2, (7, PeerChannel::Bulk), at(ms)));
            }
        }
        let silent_for = Duration::from_secs;
        let lost = |secs| (silent_for(secs), vec![0, 7]);
        let (first, second, third) = (lost(3), lost(603), lost(1_203));
        assert_eq!(
            events,
            [
                PeerEvent::Lost { silent_for: first.0, groups: first.1 },
                PeerEvent::StillLost { silent_for: second.0, groups: second.1 },
                PeerEvent::StillLost { silent_for: third.0, groups: third.1 },
            ]
        );
        let back = at(1_300_000);
        assert_eq!(peers.answered(2, (0, HEARTBEAT), back), None, "in one of two groups");
        assert_eq!(peers.answered(2, (7, HEARTBEAT), back), None);
        let event = peers.answered(2, (7, PeerChannel::Bulk), back);
        assert_eq!(event, Some(PeerEvent::Back { silent_for: silent_for(1_300) }));
        assert_eq!(peers.answered(2, (7, PeerChannel::Bulk), back), None);
        assert!(!peers.has_silences.load(Ordering::Relaxed));
    }

    #[test]
    fn short_silence_is_not_reported() {
        let (peers, start) = (Peers::default(), SystemClock.instant());
        let at = |ms: u64| start + Duration::from_millis(ms);
        for ms in (0..60_000).step_by(100) {
            let event = if ms % 2_500 == 0 {
                peers.answered(3, (1, HEARTBEAT), at(ms))
            } else {
                peers.failed(3, (1, HEARTBEAT), at(ms))
            };
            assert_eq!(event, None, "after {ms} ms");
        }
        // Another node leads the group meanwhile.
        assert_eq!(peers.failed(3, (1, HEARTBEAT), at(200_000)), None);
    }

    #[test]
    fn refused_entries_are_reported_although_heartbeats_are_answered() {
        let (peers, start) = (Peers::default(), SystemClock.instant());
        let mut events = Vec::new();
        for seconds in 0..10 {
            let now = start + Duration::from_secs(seconds);
            events.extend(peers.failed(3, (1, PeerChannel::Bulk), now));
            events.extend(peers.answered(3, (1, HEARTBEAT), now));
        }
        assert_eq!(events, [PeerEvent::Lost { silent_for: LOST_AFTER, groups: vec![1] }]);
    }

    #[test]
    fn groups_are_named() {
        assert_eq!(GroupNames(&[0, 1, 12]).to_string(), "control group, partition 1, partition 12");
    }
}
