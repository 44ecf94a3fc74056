//! Tracks the damaged entries that a node has not repaired yet, and describes them to operators.
//!
//! The log knows only which entries are damaged. Each attempt at a repair ([`super::repair`]) adds
//! how an entry affects its replica ([`Stage`]), which nodes may still help ([`Holders`]), and
//! which messages depend on it ([`Stake`]).

use std::{collections::BTreeMap, fmt, sync::Mutex};

use ppsw_base::{MessageId, MutexExt as _, NodeId, units::counted};

use crate::log::{GroupId, Log};

/// The control group, whose entries are never skipped: its state must be the same on all nodes.
pub(super) const CONTROL: GroupId = 0;

/// A damaged entry in this node's log.
///
/// Its `Display` text is meant to follow the name of the node: "node 2 has a damaged copy of ...".
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Damage {
    pub group: GroupId,
    pub index: u64,
    pub stage: Stage,
    /// `None` until the other nodes have been asked.
    pub holders: Option<Holders>,
    /// Whether this replica's state contains the effect of the entry, so that a checkpoint can
    /// replace it.
    pub is_contained: bool,
    /// Whether this replica leads, and a follower is stuck because it can be sent neither the entry
    /// nor a checkpoint that covers it.
    pub blocks_follower: bool,
    pub(super) stake: Stake,
}

/// How a damaged entry affects its replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// The replica works without it.
    #[default]
    Latent,
    /// The replica cannot start, or apply anything further.
    Awaited,
    /// The entry was given up.
    Skipped,
}

/// The other nodes that have sent no copy of an entry, but may still make up for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Holders {
    /// These have not answered.
    pub silent: Vec<NodeId>,
    /// These have applied the entry, so they have or will have a checkpoint beyond it.
    pub complete: Vec<NodeId>,
    /// These run a version that does not say whether it has such a checkpoint.
    pub old: Vec<NodeId>,
}

/// The messages that are at stake if a damaged entry is lost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Stake {
    /// No queued message depends on the entry.
    #[default]
    Nothing,
    /// The entry was applied, and has bytes of these queued messages.
    Bytes(Vec<MessageId>),
    /// The queue just before the entry is not known here, so it may concern any message.
    Any,
    /// The entry is the next to be applied. It may add a message, or change a queued one.
    Next {
        /// The ids of the first few queued messages.
        first: Vec<MessageId>,
        /// The number of all queued messages.
        queued: usize,
        /// The newest message so far.
        newest: Option<MessageId>,
    },
}

impl Damage {
    /// Returns the silent nodes, if recovering the entry depends on them alone. An empty list means
    /// that the entry is lost, and `None` that another way to recover it may exist.
    #[must_use]
    pub fn last_hope(&self) -> Option<&[NodeId]> {
        let Holders { silent, complete, old } = self.holders.as_ref()?;
        if self.stage == Stage::Skipped {
            return Some(&[]);
        }
        let expects_checkpoint = self.will_replace_by_checkpoint() || !complete.is_empty();
        let awaits_old_node = silent.is_empty() && !old.is_empty();
        if expects_checkpoint || awaits_old_node { None } else { Some(silent) }
    }

    /// The messages that would be affected on some node if the entry were given up.
    #[must_use]
    pub const fn at_stake(&self) -> &Stake {
        // This replica has the effect of the entry, but the queue of a node that lacks it is
        // unknown.
        if self.is_contained { &Stake::Any } else { &self.stake }
    }

    /// Whether this replica can do without the entry once it has taken a checkpoint.
    const fn will_replace_by_checkpoint(&self) -> bool {
        self.is_contained && !self.blocks_follower
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let index = self.index;
        let stake = self.at_stake();
        let entry = match self.group {
            CONTROL => format!("entry {index} of the control group"),
            partition => format!("entry {index} of partition {partition}"),
        };
        if self.stage == Stage::Skipped {
            return write!(f, "has skipped {entry}, of which no node had an intact copy: {stake}");
        }

        write!(f, "has a damaged copy of {entry}, and ")?;
        let Some(Holders { silent, complete, old }) = &self.holders else {
            return f.write_str("is asking the other nodes for it");
        };
        if self.will_replace_by_checkpoint() {
            f.write_str("will replace it by a checkpoint")
        } else if !complete.is_empty() {
            write!(f, "waits for a checkpoint from {}", format_alternatives(complete))
        } else if !silent.is_empty() {
            write!(
                f,
                "waits for {}, which may have an intact one: start that node",
                format_alternatives(silent)
            )
        } else if !old.is_empty() {
            write!(
                f,
                "waits for a checkpoint from {}, which runs an older version",
                format_alternatives(old)
            )
        } else {
            write!(f, "no node has an intact one: {stake}")
        }
    }
}

impl fmt::Display for Stake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nothing => f.write_str("no queued message depends on it"),
            Self::Bytes(ids) => {
                write!(f, "{} cannot be delivered without it", format_ids(ids, ids.len()))
            }
            Self::Any => write!(
                f,
                "without it, a new message may be lost, or an earlier one may be delivered again"
            ),
            Self::Next { first, queued, newest } => {
                f.write_str("without it, a new message may be lost")?;
                if let Some(newest) = newest {
                    write!(f, " (the next one after {newest})")?;
                }
                if *queued == 0 {
                    return Ok(());
                }
                write!(
                    f,
                    ", or one of these may be delivered again: {}",
                    format_ids(first, *queued)
                )
            }
        }
    }
}

/// Formats nodes as `node 2` or `node 2 or 3`.
fn format_alternatives(nodes: &[NodeId]) -> String {
    let numbers: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    format!("node {}", numbers.join(" or "))
}

/// Names the first of `total` messages.
fn format_ids(first: &[MessageId], total: usize) -> String {
    let ids: Vec<String> = first.iter().map(MessageId::to_string).collect();
    match total - first.len() {
        0 => ids.join(", "),
        more => format!("{} and {}", ids.join(", "), counted(more as u64, "other message")),
    }
}

/// The damaged entries of all groups of a node, by group and log index. They are kept outside the
/// replicas, because damage can keep a replica from starting.
#[derive(Debug, Default)]
pub(super) struct DamageRegistry(Mutex<BTreeMap<(GroupId, u64), Damage>>);

impl DamageRegistry {
    /// Returns the damaged entries that the log still has, and forgets the others.
    pub(super) fn list(&self, log: &Log) -> Vec<Damage> {
        let mut entries = self.0.locked();
        let mut previous_entries = std::mem::take(&mut *entries);
        for key @ (group, index) in log.damaged_entries() {
            let unexamined = Damage { group, index, ..Damage::default() };
            entries.insert(key, previous_entries.remove(&key).unwrap_or(unexamined));
        }
        entries.values().cloned().collect()
    }

    pub(super) fn stage(&self, group: GroupId, index: u64) -> Stage {
        self.0.locked().get(&(group, index)).map(|damage| damage.stage).unwrap_or_default()
    }

    /// Returns the entry that a replica waits for.
    pub(super) fn awaited(&self, group: GroupId) -> Option<Damage> {
        let entries = self.0.locked();
        let mut group_entries =
            entries.range((group, 0)..=(group, u64::MAX)).map(|(_, damage)| damage);
        group_entries.find(|damage| damage.stage == Stage::Awaited).cloned()
    }

    /// Changes what is known about an entry. Returns the result if it differs from before.
    pub(super) fn update(
        &self,
        group: GroupId,
        index: u64,
        change: impl FnOnce(&mut Damage),
    ) -> Option<Damage> {
        let mut entries = self.0.locked();
        let unexamined = Damage { group, index, ..Damage::default() };
        let damage = entries.entry((group, index)).or_insert(unexamined);
        let before = damage.clone();
        change(damage);
        if *damage == before { None } else { Some(damage.clone()) }
    }

    /// Notes that no follower waits for an entry any more, unless the entry is forgotten already.
    pub(super) fn unblock(&self, group: GroupId, index: u64) {
        if let Some(damage) = self.0.locked().get_mut(&(group, index)) {
            damage.blocks_follower = false;
        }
    }

    /// Forgets an entry that was repaired.
    pub(super) fn forget(&self, group: GroupId, index: u64) {
        self.0.locked().remove(&(group, index));
    }

    /// Forgets the entries of a replica that stops. They are examined again when it restarts.
    pub(super) fn forget_group(&self, group: GroupId) {
        self.0.locked().retain(|(id, _), _| *id != group);
    }
}
