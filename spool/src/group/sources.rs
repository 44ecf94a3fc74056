//! The sources from which a replica can recover a damaged entry: other nodes, a checkpoint from its
//! leader, and its own state machine. [`super::repair`] decides which of them to use.

use std::{
    fmt,
    future::pending,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures::{Stream, future::BoxFuture, stream::FuturesUnordered};
use ppsw_base::{MutexExt as _, NodeId, levels::FEATURE_LEVEL};
use ppsw_proto::raft::{self as wire, raft_client::RaftClient, read_reply::Kind};
use tokio::{sync::watch, time::timeout};
use tonic::Code;

use super::{
    Dial, GroupId, Machine, PeerChannel, Position,
    damage::{DamageRegistry, Stage, Stake},
    types::{PROTOCOL_VERSION, position_to_wire},
};
use crate::{
    faults::{self, Fault},
    limits,
};

/// The sources of one replica.
#[derive(Default)]
pub(crate) struct Sources {
    /// `None` for the records of a group that does not run.
    replica: Option<ReplicaParts>,
    pub(super) damage_registry: Arc<DamageRegistry>,
    /// The index after the last entry whose effect the machine contains.
    applied_end: AtomicU64,
    /// The index after the last damaged entry that a checkpoint has replaced for followers.
    pub(super) replaced_end: AtomicU64,
    /// The last checkpoint from a leader. It is stored here because openraft installs it only after
    /// the entries before it are applied.
    leader_checkpoint: Mutex<Option<wire::StoredCheckpoint>>,
    /// Whether the replica was stopped. Then nobody waits for an entry any longer.
    stopped: watch::Sender<bool>,
}

/// The parts of a replica that a repair needs.
pub(super) struct ReplicaParts {
    pub(super) node: NodeId,
    pub(super) dial: Arc<dyn Dial>,
    pub(super) machine: Arc<dyn Machine>,
    pub(super) dispenser: Dispenser,
}

/// Whether a leader can serve its followers without an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dispensable {
    /// A checkpoint has replaced the entry.
    Replaced,
    /// The replica does not lead.
    NoFollowers,
    /// Not now, but this may change in a moment, when the replica has caught up with its log.
    NotYet,
    /// A checkpoint is going to replace it.
    Soon,
    /// The followers need the entry.
    No,
}

/// Asks the running replica to replace the entry with this index by a checkpoint.
pub(super) type Dispenser = Box<dyn Fn(u64) -> BoxFuture<'static, Dispensable> + Send + Sync>;

/// The answer of a node that was asked for an entry.
pub(super) enum PeerAnswer {
    /// It has sent the entry's payload.
    Found(Bytes),
    /// It has sent a checkpoint that covers the entry.
    Checkpoint(wire::StoredCheckpoint),
    /// Its copy is damaged too, but it may have applied the entry before.
    MayHaveApplied,
    /// It has neither the entry nor its effect.
    Lacking,
    /// It has no copy, and runs a release that does not say why.
    OlderRelease,
    /// It has given no usable answer.
    Silent,
}

impl Sources {
    pub(super) fn new(replica: ReplicaParts, damage_registry: Arc<DamageRegistry>) -> Self {
        Self { replica: Some(replica), damage_registry, ..Self::default() }
    }

    /// Marks the replica as stopped, which cancels the repairs that wait for an entry.
    pub(crate) fn stop(&self) {
        self.stopped.send_replace(true);
    }

    /// Waits until [`Self::stop`] has been called.
    pub(super) async fn stopped(&self) {
        if self.stopped.subscribe().wait_for(|stopped| *stopped).await.is_err() {
            // The sender lives in `self`, so this does not happen.
            pending::<()>().await;
        }
    }

    /// Whether a node's log is gone for good, although the node is still a member.
    pub(super) fn is_lost(&self, node: NodeId) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.dial.is_lost(node))
    }

    /// Asks the replica to replace an entry by a checkpoint, so that its followers do not need it.
    pub(super) async fn dispense_with(&self, index: u64) -> Dispensable {
        match &self.replica {
            Some(replica) => (replica.dispenser)(index).await,
            None => Dispensable::No,
        }
    }

    /// Notes the last entry whose effect the machine contains.
    pub(super) fn set_applied(&self, index: Option<u64>) {
        self.applied_end.store(index.map_or(0, |index| index + 1), Ordering::Release);
    }

    /// Whether the machine is past an entry.
    pub(super) fn has_applied(&self, index: u64) -> bool {
        index < self.applied_end.load(Ordering::Acquire)
    }

    /// The messages that would be affected if an entry were lost.
    pub(super) fn stake(&self, index: u64) -> Stake {
        let Some(replica) = &self.replica else { return Stake::Nothing };
        let applied_end = self.applied_end.load(Ordering::Acquire);
        match replica.machine.stake(index, index < applied_end) {
            // Earlier entries are still unapplied, so the queue just before this one is not known.
            Stake::Next { .. } if applied_end < index => Stake::Any,
            stake => stake,
        }
    }

    /// Whether the machine contains the whole effect of an entry, so that a checkpoint can replace
    /// the entry.
    pub(super) fn contains(&self, group: GroupId, index: u64) -> bool {
        self.has_applied(index)
            && self.damage_registry.stage(group, index) != Stage::Skipped
            && self.stake(index) == Stake::Nothing
    }

    /// Keeps a checkpoint that the leader has sent.
    pub(super) fn keep_leader_checkpoint(&self, checkpoint: wire::StoredCheckpoint) {
        *self.leader_checkpoint.locked() = Some(checkpoint);
    }

    /// Returns the leader's checkpoint if it covers an entry.
    pub(super) fn leader_checkpoint_covering(&self, index: u64) -> Option<wire::StoredCheckpoint> {
        self.leader_checkpoint.locked().clone().filter(|checkpoint| covers(checkpoint, index))
    }

    /// Asks all other nodes for an entry, and yields their answers as they arrive.
    pub(super) fn ask_all(
        &self,
        group: GroupId,
        position: Position,
    ) -> impl Stream<Item = (NodeId, PeerAnswer)> + Unpin {
        let requests = FuturesUnordered::new();
        let Some(ReplicaParts { node: this_node, dial, .. }) = &self.replica else {
            return requests;
        };
        for node in dial.nodes().into_iter().filter(|node| node != this_node) {
            requests
                .push(async move { (node, ask_for_entry(&**dial, node, group, position).await) });
        }
        requests
    }
}

impl fmt::Debug for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sources").finish_non_exhaustive()
    }
}

/// Whether a checkpoint makes the entry with this index unnecessary.
pub(super) fn covers(checkpoint: &wire::StoredCheckpoint, index: u64) -> bool {
    checkpoint.last.is_some_and(|last| last.index >= index)
}

/// Asks one node for its copy of the entry at `position`.
async fn ask_for_entry(
    dial: &dyn Dial,
    node: NodeId,
    group: GroupId,
    position: Position,
) -> PeerAnswer {
    // A node that was removed meanwhile has no address.
    let Some(channel) = dial.channel(node, PeerChannel::Bulk) else { return PeerAnswer::Lacking };
    let mut client = RaftClient::new(channel).max_decoding_message_size(limits::RPC_BYTES_MAX);
    let request = wire::ReadRequest {
        target: Some(wire::Target { version: PROTOCOL_VERSION, node, group }),
        log_id: Some(position_to_wire(position)),
        feature_level: FEATURE_LEVEL,
    };

    let reply = match timeout(limits::REPAIR_ANSWER_MAX, client.read(request)).await {
        Ok(Ok(reply)) => reply.into_inner(),
        // The first release cannot send entries, but may have this one.
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            return PeerAnswer::MayHaveApplied;
        }
        Ok(Err(_)) | Err(_) => return PeerAnswer::Silent,
    };
    match reply.kind() {
        Kind::Found => PeerAnswer::Found(reply.payload),
        // This is a deliberate bug, which is injected to check that the tests detect it.
        Kind::Checkpoint if faults::active(Fault::SkipPurged) => PeerAnswer::Lacking,
        Kind::Checkpoint => reply.checkpoint.map_or(PeerAnswer::Silent, PeerAnswer::Checkpoint),
        Kind::Damaged => PeerAnswer::MayHaveApplied,
        Kind::Lacking => PeerAnswer::Lacking,
        Kind::Absent => PeerAnswer::OlderRelease,
        Kind::Unknown => PeerAnswer::Silent,
    }
}
