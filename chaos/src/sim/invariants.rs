//! Raft's invariants (Ongaro and Ousterhout, "In search of an understandable consensus algorithm",
//! figure 3), checked from outside: by the status that the nodes report, and by the content of
//! their logs.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    time::Duration,
};

use ppsw_base::NodeId;
use ppsw_spool::{
    group::{GroupId, GroupStatus},
    log::{Entry, Log, LogError, Position},
};

use super::{ledger::Ledger, world::Life};

/// Number of the last committed entries that a new leader is checked for. Only these can be in
/// doubt.
const COMPLETE_BACK: u64 = 2_000;

/// Everything that is known of the groups so far.
#[derive(Default)]
pub(crate) struct Invariants {
    groups: BTreeMap<GroupId, Known>,
    seen: BTreeMap<(NodeId, GroupId), Seen>,
    /// The replicas whose divergence was reported.
    diverged: BTreeSet<(NodeId, GroupId)>,
    /// Whether a log may have damaged entries.
    allows_damage: bool,
}

/// Everything that is known of one group.
#[derive(Default)]
struct Known {
    /// Election safety: one leader per term.
    leaders: BTreeMap<u64, NodeId>,
    /// Log matching: the hash of the entry at each position, and the term of the entry before it.
    entries: HashMap<Position, (u64, Option<u64>)>,
    /// State machine safety: term and hash of the first entry that any node applied at each index.
    applied: BTreeMap<u64, (u64, u64)>,
}

/// How far a replica has been checked.
#[derive(Clone, Copy, Default)]
struct Seen {
    /// The next index to compare with what other nodes applied.
    applied: u64,
    /// The last entry of the replica's log that was compared.
    last: Option<Position>,
}

fn hash(entry: &Entry) -> u64 {
    let mut hasher = DefaultHasher::new();
    entry.payload.hash(&mut hasher);
    hasher.finish()
}

impl Invariants {
    pub(crate) fn new(allows_damage: bool) -> Self {
        Self { allows_damage, ..Self::default() }
    }

    /// Forgets how far a node was checked, because its process ends and the next one is checked
    /// from the start.
    pub(crate) fn restarted(&mut self, node: NodeId) {
        self.seen.retain(|(of, _), _| *of != node);
    }

    /// Checks who leads, according to the node itself. It is cheap, and runs in almost every step.
    pub(crate) fn look(&mut self, at: Duration, node: NodeId, life: &Life, ledger: &Ledger) {
        for partition in life.spool.partitions() {
            let group = partition.group();
            // No disk goes back in time here, so this is a bug or a false alarm.
            if group.has_diverged() && self.diverged.insert((node, group.id())) {
                let id = group.id();
                ledger.violation(at, &format!("divergence: node {node} has left group {id}"));
            }
            if group.leader() != Some(node) {
                continue;
            }
            let GroupStatus { id, term, leader, .. } = group.status();
            let known = self.groups.entry(id).or_default();
            match known.leaders.get(&term) {
                Some(other) if *other != node => ledger.violation(
                    at,
                    &format!(
                        "election safety: nodes {other} and {node} lead group {id} in term {term}"
                    ),
                ),
                Some(_) => {}
                None if leader == Some(node) => {
                    known.leaders.insert(term, node);
                    ledger.leads(at, id, term, node);
                    if let Err(what) = known.complete(id, &life.log) {
                        ledger.violation(at, &format!("leader completeness: node {node}: {what}"));
                    }
                }
                None => {}
            }
        }
    }

    /// Compares logs and applied entries with those of other nodes, as far as they are new since
    /// the last call.
    pub(crate) fn compare(&mut self, at: Duration, node: NodeId, life: &Life, ledger: &Ledger) {
        for partition in life.spool.partitions() {
            let status = partition.group().status();
            let known = self.groups.entry(status.id).or_default();
            let seen = self.seen.entry((node, status.id)).or_default();
            for found in [
                known.match_logs(status.id, &life.log, seen),
                known.match_applied(&status, &life.log, seen),
            ] {
                match found {
                    // The disk has a fault, or an entry was purged between two steps.
                    Ok(()) | Err(CheckError::Log(LogError::Disk(_) | LogError::Missing { .. })) => {
                    }
                    Err(CheckError::Log(LogError::DamagedEntry { .. })) if self.allows_damage => {}
                    Err(CheckError::Log(error)) => {
                        ledger.violation(at, &format!("the log of node {node}: {error}"));
                    }
                    Err(CheckError::Invariant(what)) => {
                        ledger.violation(at, &format!("{what} (node {node}, group {})", status.id));
                    }
                }
            }
        }
    }

    /// Number of entries in all groups that are known to be committed.
    pub(crate) fn committed(&self) -> u64 {
        self.groups.values().map(|known| known.applied.len() as u64).sum()
    }
}

enum CheckError {
    Log(LogError),
    Invariant(String),
}

impl From<LogError> for CheckError {
    fn from(error: LogError) -> Self {
        Self::Log(error)
    }
}

impl Known {
    /// Leader completeness: all committed entries are in the log of a new leader.
    fn complete(&self, group: GroupId, log: &Log) -> Result<(), String> {
        let Some((&end, _)) = self.applied.last_key_value() else { return Ok(()) };
        let state = log.state(group);
        let purged = state.purged.map_or(0, |purged| purged.index + 1);
        for (&index, &(term, _)) in
            self.applied.range(purged.max(end.saturating_sub(COMPLETE_BACK))..)
        {
            let found = match log.read(group, index..index + 1, 1) {
                Ok(entries) => entries.first().map(|entry| entry.position.term),
                Err(LogError::Disk(_)) => return Ok(()),
                Err(LogError::DamagedEntry { .. }) => log.position(group, index).map(|it| it.term),
                Err(error) => {
                    return Err(format!("entry {index} of group {group} was committed: {error}"));
                }
            };
            if found != Some(term) {
                return Err(format!(
                    "entry {index} of group {group} was committed in term {term}, found {found:?}"
                ));
            }
        }
        Ok(())
    }

    /// Whether the log has an entry with this index and term.
    fn has_entry(log: &Log, group: GroupId, position: Position) -> bool {
        let Ok(entries) = log.read(group, position.index..position.index + 1, 1) else {
            return false;
        };
        entries.first().is_some_and(|entry| entry.position == position)
    }

    /// Log matching: entries with the same index and term are equal, and so is everything before
    /// them.
    fn match_logs(&mut self, group: GroupId, log: &Log, seen: &mut Seen) -> Result<(), CheckError> {
        let state = log.state(group);
        let Some(first) = state.first else { return Ok(()) };
        let Some(last) = state.last else { return Ok(()) };

        // If the end of the log was truncated and overwritten, check all of it again.
        let old = seen.last.filter(|old| {
            (first..=last.index).contains(&old.index) && Self::has_entry(log, group, *old)
        });
        let (start, mut before) = match old {
            Some(old) => (old.index + 1, Some(old.term)),
            None => {
                (first, state.purged.filter(|purged| purged.index + 1 == first).map(|p| p.term))
            }
        };
        for index in start..last.index + 1 {
            let Some(entry) = log.read(group, index..index + 1, 1)?.pop() else { break };
            let new = (hash(&entry), before);
            let known = *self.entries.entry(entry.position).or_insert(new);
            let contradicts = known.1.is_some() && before.is_some() && known.1 != before;
            if known.0 != new.0 || contradicts {
                return Err(CheckError::Invariant(format!(
                    "log matching: entry {index} of term {} differs from another node's",
                    entry.position.term
                )));
            }
            before = Some(entry.position.term);
            seen.last = Some(entry.position);
        }
        Ok(())
    }

    /// State machine safety: all replicas apply the same entry at an index.
    fn match_applied(
        &mut self,
        status: &GroupStatus,
        log: &Log,
        seen: &mut Seen,
    ) -> Result<(), CheckError> {
        let Some(applied) = status.applied_index else { return Ok(()) };
        let state = log.state(status.id);
        let start = seen.applied.max(state.first.unwrap_or(u64::MAX));
        for index in start..applied.saturating_add(1) {
            let Some(entry) = log.read(status.id, index..index + 1, 1)?.pop() else { break };
            let new = (entry.position.term, hash(&entry));
            let known = *self.applied.entry(index).or_insert(new);
            seen.applied = index + 1;
            if known != new {
                return Err(CheckError::Invariant(format!(
                    "state machine safety: entry {index} is applied with term {}, another node's has term {}",
                    new.0, known.0
                )));
            }
        }
        Ok(())
    }
}
