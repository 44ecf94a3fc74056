//! Raft groups on the node's log. This is the only module that uses openraft.
//!
//! [`Groups`] runs the replicas of a node, and [`Group`] is a handle to one of them. The user of a
//! group supplies its state machine ([`Machine`]). A Raft snapshot is called a [`Checkpoint`]
//! here.
//!
//! A *local checkpoint* is something else: a copy of the state machine on this node's disk, which
//! only shortens the replay of the log at the next start.

mod background;
mod batches;
mod catch_up;
mod commit_time;
mod damage;
mod dispense;
mod divergence;
pub mod dormant;
mod ends;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod groups;
mod handle;
mod heartbeats;
mod history;
mod leadership;
mod lease;
mod links;
mod local;
mod machine;
mod membership;
mod network;
mod notifications;
mod peers;
mod promises;
mod repair;
mod service;
mod sources;
mod space;
mod stopping;
mod store;
mod supply;
mod transfer;
mod types;
mod unsynced;

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_base::NodeId;

pub(crate) use self::types::{Proposal, proposal_of};
pub use self::{
    damage::{Damage, Stage, Stake},
    groups::Groups,
    handle::Group,
    peers::is_about_a_silent_peer,
};
pub use crate::log::{GroupId, Lineage, Position};

/// The deterministic state machine of one group. It lives in memory, and is rebuilt at each start
/// from the checkpoint and the log.
pub trait Machine: Send + Sync + 'static {
    /// Applies one committed entry. Must not block and must not fail: an entry that does not fit
    /// the state is refused the same way on every replica.
    fn apply(&self, at: Position, payload: &Bytes) -> Reply;

    /// The point where the replay of a new replica must begin, given that everything up to
    /// `applied` has been applied here.
    fn checkpoint(&self, applied: Position) -> Checkpoint;

    /// Replaces all state by that of a checkpoint (at start, or when the leader sends one).
    fn restore(&self, checkpoint: &Checkpoint);

    /// Loads the local checkpoint of this node and returns true. Returns false if there is none, or
    /// if `fits` rejects the note that was stored with it ([`Group::note`]). Called once at start,
    /// after `restore`. `fits` has no effect unless this returns true.
    fn recall(&self, fits: &mut dyn FnMut(&Bytes) -> bool) -> bool {
        let _ = fits;
        false
    }

    /// The messages that would be affected if this damaged entry were lost. `is_applied` says
    /// whether the entry has already been applied.
    fn stake(&self, index: u64, is_applied: bool) -> Stake {
        let _ = (index, is_applied);
        Stake::Nothing
    }

    /// The reason why this program is too old, if a newer one wrote an entry or a checkpoint that
    /// it was given. The replica then stops before it applies any later entry, because its state
    /// would differ from that of the replicas which understand the entry.
    fn outdated(&self) -> Option<String> {
        None
    }

    /// Whether followers may learn of commits a little later than possible
    /// ([`crate::limits::NOTIFICATION_MAX_DELAY`]). False if somebody may ask another node about
    /// what this one has just confirmed.
    fn may_delay_notifications(&self) -> bool {
        false
    }

    /// Reports a change of leadership, as this replica sees it. `Leading` is reported only after an
    /// entry of the new term has been applied.
    fn leadership(&self, change: Leadership);
}

/// A starting point for replay. It contains no messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    /// The last index that a new replica does not need, or `None` if it needs all entries.
    pub upto: Option<u64>,
    /// The state as of `upto`. It is small: a partition stores only ids in it.
    pub state: Bytes,
}

/// The state machine's answer to the proposer of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Applied.
    Done,
    /// Applied, with a result.
    Value(Bytes),
    /// Not applied, with the reason. Every replica refuses the same entries.
    Refused(String),
}

/// The leader of a group, as one replica sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leadership {
    /// This replica leads in this term, and an entry of the term has been applied.
    Leading { term: u64 },
    /// This replica follows; the leader may be unknown.
    Following { leader: Option<NodeId> },
}

/// Why a proposal has no result.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// This node does not lead, and nothing was written. Ask the leader, if one is known.
    #[error("{}", describe_leader(*.leader))]
    NotLeader { leader: Option<NodeId> },
    /// No majority answered in time. The entry may still be committed later: unknown, not failed.
    #[error("no majority answered within {0:?}")]
    Timeout(Duration),
    /// The group has stopped (disk failure or shutdown); the process is about to end.
    #[error("the group has stopped: {0}")]
    Stopped(String),
}

fn describe_leader(leader: Option<NodeId>) -> String {
    match leader {
        Some(node) => format!("node {node} leads this group"),
        None => "this group has no known leader".to_owned(),
    }
}

/// Why a change of a group (membership, leader) did not happen.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The group cannot make this change now; try again later.
    #[error("not now: {0}")]
    NotNow(String),
    /// The change is not possible with this node.
    #[error("node {node} is not suitable: {why}")]
    Unfit { node: NodeId, why: String },
}

/// Why the leader of a group could not be asked to trim its log.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TrimError {
    #[error("group {0} does not run here")]
    NotRunning(GroupId),
    #[error("group {0} has no known leader")]
    NoLeader(GroupId),
    #[error("node {0} has no known address")]
    NoAddress(NodeId),
    #[error("node {0} does not answer")]
    Timeout(NodeId),
    #[error("{}: {}", .0.code(), .0.message())]
    Refused(tonic::Status),
}

/// The two connections to a peer. They are separate so that large entries cannot delay heartbeats
/// and votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PeerChannel {
    /// Carries entries and checkpoints.
    Bulk,
    /// Carries heartbeats, votes, leadership transfers and forwarded proposals.
    Control,
}

/// Connections to other nodes, with mutual TLS. Implemented by the control crate.
#[async_trait]
pub trait Dial: Send + Sync + 'static {
    /// A (lazily connected) channel to a node. `None` if the node is not a member, or its address
    /// is unknown.
    fn channel(&self, node: NodeId, which: PeerChannel) -> Option<tonic::transport::Channel>;

    /// All nodes with a known address. They are asked for damaged entries.
    fn nodes(&self) -> Vec<NodeId> {
        Vec::new()
    }

    /// Whether a member's log is gone for good, although its removal is not complete yet.
    fn is_lost(&self, node: NodeId) -> bool {
        let _ = node;
        false
    }
}

/// Time-outs of the protocol.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
}

impl Default for Timing {
    /// These values were measured to fail over in about 2 s, and to tolerate slow syncs.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(300),
            election_min: Duration::from_millis(600),
            election_max: Duration::from_millis(1000),
        }
    }
}

/// The state of a group for operators, as one replica sees it.
#[derive(Clone, Debug, Default)]
pub struct GroupStatus {
    pub id: GroupId,
    pub term: u64,
    pub leader: Option<NodeId>,
    /// All voters; during a change those before it and those after it.
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    /// During a change of voters: the sets before and after it, each of which needs its own
    /// majority. Otherwise empty. If it does not become empty, the change was interrupted
    /// ([`Group::finish_change`]).
    pub joint: Vec<Vec<NodeId>>,
    pub last_index: Option<u64>,
    pub applied_index: Option<u64>,
    pub purged_index: Option<u64>,
    /// The end of the last saved checkpoint. Entries up to it may be purged.
    pub checkpoint_index: Option<u64>,
    /// On the leader: the last index known to be on each other replica.
    pub matched: BTreeMap<NodeId, Option<u64>>,
    /// On the leader: milliseconds since each other replica last answered a heartbeat, if it has
    /// answered this leader at all.
    pub heard_ms: BTreeMap<NodeId, Option<u64>>,
    /// On the leader: milliseconds since a majority last answered, if one has.
    pub quorum_age_ms: Option<u64>,
}
