//! Records which messages were in flight during which crash, to find one that crashes nodes.
//! Nodes merge these records in any order, and any number of times. This module does no I/O.
//!
//! A message with such a record is a suspect, until the record expires or is *settled* (cleared).
//!
//! A message had one of these roles in a crash, in the order of their gravity:
//! * `InFlight`: it was in flight, or may have been.
//! * `Executing`: it was a suspect and its code was executing, but so was that of another suspect.
//! * `Program`: its program was running, and nothing else. Programs run for long enough that an
//!   unrelated failure may hit one, so this becomes `Alone` only if another node has survived.
//! * `Alone`: it was the only suspect that was executing.
//!
//! A message is *accused* if its role was graver than `InFlight`. It is *convicted*, and then held,
//! if it is the only one that was executing during both of two crashes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ppsw_base::{MessageId, UnixMs};
use ppsw_proto::control::{self as pb, suspicion::Role};

/// How long a crash counts against a message that was executing.
const ACCUSED_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// How long a crash counts against a message that was merely in flight. Such messages are due, so
/// they are tried again soon.
const IN_FLIGHT_LIFETIME: Duration = Duration::from_secs(15 * 60);

/// Messages to remember: all that are in flight during ten crashes. Messages that were executing
/// are remembered beyond that.
const MESSAGES_MAX: usize = 20_000;

/// The random number that identifies a crash.
type CrashId = u64;

/// The evidence about one message in one crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Suspicion {
    role: Role,
    /// It no longer counts: the message has survived an attempt, or was held or released.
    settled: bool,
    /// Time of the crash, or of the start after it.
    at: UnixMs,
    /// It comes from a takeover, and not from the node that crashed.
    is_inherited: bool,
}

impl Suspicion {
    fn expires_at(&self) -> UnixMs {
        self.at.plus(if is_accused(self.role) { ACCUSED_LIFETIME } else { IN_FLIGHT_LIFETIME })
    }
}

/// Suspicions by message and crash.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// When this process started.
    started: UnixMs,
    messages: BTreeMap<MessageId, BTreeMap<CrashId, Suspicion>>,
    /// The messages that are [accused](is_accused).
    accused: BTreeSet<MessageId>,
    /// Messages about which other nodes have to be told.
    unsent: BTreeSet<MessageId>,
    /// Whether something has changed since `take_unsaved`.
    has_unsaved_changes: bool,
}

/// Whether a crash in which a message had this role may count towards holding the message.
pub(super) fn is_accused(role: Role) -> bool {
    role >= Role::Executing
}

/// Whether the message with the history `crashes` was executing during `crash`.
fn was_executing(crashes: &BTreeMap<CrashId, Suspicion>, crash: CrashId) -> bool {
    crashes.get(&crash).is_some_and(|suspicion| is_accused(suspicion.role))
}

impl Evidence {
    pub(super) fn new(started: UnixMs) -> Self {
        Self { started, ..Self::default() }
    }

    /// Records the role that a message had in a crash of this node.
    pub(super) fn suspect(&mut self, id: MessageId, crash: CrashId, role: Role, at: UnixMs) {
        self.add_local(id, crash, Suspicion { role, settled: false, at, is_inherited: false });
    }

    /// Adds a message that was due when this node took it over.
    pub(super) fn inherit(&mut self, id: MessageId, crash: CrashId, at: UnixMs) {
        let role = Role::InFlight;
        self.add_local(id, crash, Suspicion { role, settled: false, at, is_inherited: true });
    }

    /// Adds a suspicion that arose on this node. If it is new, the other nodes will be told.
    fn add_local(&mut self, id: MessageId, crash: CrashId, suspicion: Suspicion) {
        let is_new = self.merge(id, crash, suspicion);
        if is_new {
            self.unsent.insert(id);
        }
    }

    /// Adds what another node knows, or what was saved. Returns whether there is a new suspicion.
    pub(super) fn learn(&mut self, reports: &[pb::Suspicion]) -> bool {
        let mut has_new = false;
        for report in reports {
            let Ok(id) = report.message.parse() else { continue };
            let suspicion = self.suspicion_from(report);
            let is_new = self.merge(id, report.crash, suspicion);
            if report.settled {
                continue;
            }
            has_new |= is_new;

            // The other node may have been down when an earlier crash was reported, or may not have
            // heard that this suspicion is settled. In both cases, it has to be told.
            let has_earlier_crash = is_new && self.unsettled(id).count() > 1;
            if has_earlier_crash || self.is_settled(id, report.crash) {
                self.unsent.insert(id);
            }
        }
        has_new
    }

    /// Converts a report, and raises the role `Program` if this process has survived the crash.
    fn suspicion_from(&self, report: &pb::Suspicion) -> Suspicion {
        let at = UnixMs(report.at_ms);
        let role = match report.role() {
            // A survivor proves that the crash was no failure of the whole site.
            Role::Program if self.started < at => Role::Alone,
            role => role,
        };
        Suspicion { role, settled: report.settled, at, is_inherited: report.is_inherited }
    }

    fn is_settled(&self, id: MessageId, crash: CrashId) -> bool {
        let Some(crashes) = self.messages.get(&id) else { return false };
        crashes.get(&crash).is_some_and(|suspicion| suspicion.settled)
    }

    /// Raises every role `Program` of an accused message to `Alone`. This is for a cluster of one
    /// node, where no other node can survive a crash.
    pub(super) fn blame_programs_without_survivor(&mut self) {
        for id in &self.accused {
            let Some(crashes) = self.messages.get_mut(id) else { continue };
            for suspicion in crashes.values_mut() {
                if suspicion.role == Role::Program {
                    suspicion.role = Role::Alone;
                }
            }
        }
    }

    /// Merges a suspicion, and returns whether it is new. A role only gets graver, and a settled
    /// suspicion stays settled, so the order of the reports does not matter.
    fn merge(&mut self, id: MessageId, crash: CrashId, new: Suspicion) -> bool {
        let is_full = self.messages.len() >= MESSAGES_MAX && !self.messages.contains_key(&id);
        if is_full && !is_accused(new.role) {
            return false;
        }

        let crashes = self.messages.entry(id).or_default();
        let before = crashes.get(&crash).copied();
        let stored = crashes.entry(crash).or_insert(new);
        stored.role = stored.role.max(new.role);
        stored.settled |= new.settled;
        self.has_unsaved_changes |= before != Some(*stored);
        self.update_accused(id);
        before.is_none()
    }

    /// Clears all suspicions against a message. They stay stored, so that an outdated report cannot
    /// revive them.
    pub(super) fn settle(&mut self, id: MessageId) {
        let Some(crashes) = self.messages.get_mut(&id) else { return };
        for suspicion in crashes.values_mut() {
            suspicion.settled = true;
        }
        self.accused.remove(&id);
        self.unsent.insert(id);
        self.has_unsaved_changes = true;
    }

    pub(super) fn expire(&mut self, now: UnixMs) {
        self.messages.retain(|_, crashes| {
            crashes.retain(|_, suspicion| now < suspicion.expires_at());
            !crashes.is_empty()
        });
        for id in self.accused.clone() {
            self.update_accused(id);
        }
    }

    /// Updates whether a message is among the accused.
    fn update_accused(&mut self, id: MessageId) {
        match self.role(id) {
            Some(role) if is_accused(role) => self.accused.insert(id),
            _ => self.accused.remove(&id),
        };
    }

    /// The suspicions that count, each with its crash.
    fn unsettled(&self, id: MessageId) -> impl Iterator<Item = (&CrashId, &Suspicion)> {
        self.messages.get(&id).into_iter().flatten().filter(|(_, suspicion)| !suspicion.settled)
    }

    /// The gravest role that a message has had, or `None` if it is no suspect.
    pub(super) fn role(&self, id: MessageId) -> Option<Role> {
        if self.messages.is_empty() {
            None
        } else {
            self.unsettled(id).map(|(_, suspicion)| suspicion.role).max()
        }
    }

    /// Whether a message has been through two crashes since its last attempt. The node that crashed
    /// and the one that took over report the same crash, so their reports are counted separately.
    pub(super) fn was_in_two_crashes(&self, id: MessageId) -> bool {
        let inherited = self.unsettled(id).filter(|(_, suspicion)| suspicion.is_inherited).count();
        let reported = self.unsettled(id).count() - inherited;
        inherited.max(reported) >= 2
    }

    /// Whether a message is the only one that was executing during both of two crashes.
    pub(super) fn is_convicted(&self, id: MessageId) -> bool {
        let counted =
            self.unsettled(id).filter(|(_, it)| matches!(it.role, Role::Executing | Role::Alone));
        let crashes: Vec<CrashId> = counted.map(|(crash, _)| *crash).collect();

        for (position, first) in crashes.iter().enumerate() {
            for second in &crashes[position + 1..] {
                if self.count_executing_in_both(*first, *second) == 1 {
                    return true;
                }
            }
        }
        false
    }

    /// Counts the messages that were executing during both crashes, even those cleared since.
    fn count_executing_in_both(&self, first: CrashId, second: CrashId) -> usize {
        self.messages
            .values()
            .filter(|crashes| was_executing(crashes, first) && was_executing(crashes, second))
            .count()
    }

    /// The messages that must be held.
    pub(super) fn convicted(&self) -> Vec<MessageId> {
        self.accused.iter().copied().filter(|id| self.is_convicted(*id)).collect()
    }

    /// Returns the news for other nodes. Crashes that count towards a hold are told again and
    /// again, so that nodes learn of them as soon as they are back.
    pub(super) fn take_update(&mut self) -> Vec<pb::Suspicion> {
        let unsent = std::mem::take(&mut self.unsent);
        self.reports(unsent.union(&self.accused))
    }

    /// Everything that is known, if something has changed since the last call.
    pub(super) fn take_unsaved(&mut self) -> Option<Vec<pb::Suspicion>> {
        if !std::mem::take(&mut self.has_unsaved_changes) {
            return None;
        }
        Some(self.reports(self.messages.keys()))
    }

    /// Returns the suspicions about these messages, in the form in which they are sent and saved.
    fn reports<'a>(&self, ids: impl Iterator<Item = &'a MessageId>) -> Vec<pb::Suspicion> {
        let mut reports = Vec::new();
        for id in ids {
            let Some(crashes) = self.messages.get(id) else { continue };
            reports.extend(crashes.iter().map(|(crash, suspicion)| pb::Suspicion {
                message: id.to_string(),
                crash: *crash,
                role: suspicion.role.into(),
                settled: suspicion.settled,
                at_ms: suspicion.at.0,
                is_inherited: suspicion.is_inherited,
            }));
        }
        reports
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: MessageId = MessageId { second: 1, counter: 2, node: 3 };

    #[test]
    fn crashes_of_different_nodes_add_up_and_count_once() {
        let (mut one, mut other) = (Evidence::default(), Evidence::default());
        one.suspect(ID, 1, Role::InFlight, UnixMs(0));
        one.suspect(ID, 2, Role::Alone, UnixMs(0));
        assert!(other.learn(&one.take_update()));
        assert!(!other.learn(&one.take_update()) && !one.learn(&other.take_update()));
        assert_eq!((other.role(ID), other.convicted()), (Some(Role::Alone), vec![]));
        other.suspect(ID, 3, Role::Alone, UnixMs(0));
        one.learn(&other.take_update());
        assert_eq!(one.convicted(), [ID]);
        one.expire(UnixMs(0).plus(ACCUSED_LIFETIME));
        assert_eq!((one.role(ID), one.take_update()), (None, vec![]));
    }

    #[test]
    fn only_message_that_was_executing_in_two_crashes_is_convicted() {
        let [first, second] = [3, 4].map(|counter| MessageId { counter, ..ID });
        let mut evidence = Evidence::default();
        for (id, crash) in [(ID, 1), (first, 1), (ID, 2), (first, 2)] {
            evidence.suspect(id, crash, Role::Executing, UnixMs(0));
        }
        assert_eq!(evidence.convicted(), []);
        evidence.settle(first);
        assert_eq!(evidence.convicted(), [], "the other one may have been dropped as the culprit");
        evidence.suspect(ID, 3, Role::Executing, UnixMs(0));
        evidence.suspect(second, 3, Role::Executing, UnixMs(0));
        assert_eq!(evidence.convicted(), [ID]);
    }

    #[test]
    fn takeover_and_report_of_the_same_crash_count_once() {
        let (mut crashed, mut successor) = (Evidence::default(), Evidence::default());
        successor.inherit(ID, 1, UnixMs(0));
        crashed.suspect(ID, 2, Role::InFlight, UnixMs(0));
        crashed.learn(&successor.take_update());
        assert!(!crashed.was_in_two_crashes(ID));
        crashed.inherit(ID, 3, UnixMs(0));
        assert!(crashed.was_in_two_crashes(ID));
    }

    #[test]
    fn node_that_was_down_hears_of_the_first_takeover() {
        let (mut witness, mut returned) = (Evidence::default(), Evidence::default());
        witness.inherit(ID, 1, UnixMs(0));
        witness.take_update();
        returned.inherit(ID, 2, UnixMs(0));
        witness.learn(&returned.take_update());
        returned.learn(&witness.take_update());
        assert!(returned.was_in_two_crashes(ID));
    }

    #[test]
    fn program_counts_only_if_another_node_has_survived() {
        let [mut crashed, mut also_crashed, mut survivor] =
            [30, 31, 5].map(|started| Evidence::new(UnixMs(started)));
        crashed.suspect(ID, 1, Role::Program, UnixMs(10));
        crashed.suspect(ID, 2, Role::Program, UnixMs(20));
        also_crashed.learn(&crashed.take_update());
        crashed.learn(&also_crashed.take_update());
        assert_eq!(crashed.convicted(), []);
        also_crashed.blame_programs_without_survivor();
        assert_eq!(also_crashed.convicted(), [ID]);
        survivor.learn(&crashed.take_update());
        crashed.learn(&survivor.take_update());
        assert_eq!(crashed.convicted(), [ID]);
    }

    #[test]
    fn node_that_was_down_cannot_undo_a_fresh_start() {
        let (mut up, mut down) = (Evidence::default(), Evidence::default());
        down.suspect(ID, 1, Role::Alone, UnixMs(0));
        down.suspect(ID, 2, Role::Alone, UnixMs(0));
        up.learn(&down.take_update());
        up.settle(ID);
        up.take_update();
        up.learn(&down.take_update());
        down.learn(&up.take_update());
        assert_eq!((up.role(ID), down.role(ID)), (None, None));
    }
}
