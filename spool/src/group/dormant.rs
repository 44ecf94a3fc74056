//! Offline access to the groups in a log, while no replica runs on it.
//!
//! Disaster recovery uses this to inspect the groups, and to make one replica the only voter after
//! the others were lost for good.
//!
//! Such a rebuild has two steps. [`continued`] adds a new term to the group's lineage.
//! [`go_on_alone`] then writes a vote and a membership for that term directly to the log, as if the
//! node had won an election.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::EntryPayload;
use ppsw_base::NodeId;
use ppsw_proto::raft as wire;
use prost::Message as _;

use super::{
    Checkpoint, GroupId, Lineage, Machine, Position, history,
    store::Store,
    types::{
        self, Membership, SnapshotMeta, StoredMembership, checkpoint_from_wire, decode_payload,
        encode_payload, log_id,
    },
};
use crate::{
    limits::APPEND_BYTES_MAX,
    log::{Entry, Log, LogError, Succession},
};

/// A rebuilt group skips this many terms, which is more than any group reaches by elections.
pub(super) const TERMS_SKIPPED: u64 = 1 << 32;

/// Why a stored checkpoint cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckpointError {
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    #[error(transparent)]
    Format(#[from] types::FormatError),
}

/// Returns the metadata of a stored checkpoint, and the encoded state of its machine.
fn decode_checkpoint(stored: Bytes) -> Result<(SnapshotMeta, Bytes), CheckpointError> {
    let stored = wire::StoredCheckpoint::decode(stored)?;
    Ok(checkpoint_from_wire(stored)?)
}

/// Reads a checkpoint as the log stores it.
pub(crate) fn read_checkpoint(stored: Bytes) -> Result<Checkpoint, CheckpointError> {
    let (meta, state) = decode_checkpoint(stored)?;
    Ok(Checkpoint { upto: meta.last_log_id.map(|id| id.index), state })
}

/// Restores a group's checkpoint into a state machine, and applies all its entries, committed or
/// not.
///
/// # Errors
/// An error of the log; `Misuse` if the checkpoint cannot be read.
pub fn replay(log: &Log, group: GroupId, machine: &dyn Machine) -> Result<(), LogError> {
    if let Some(stored) = log.state(group).checkpoint {
        let checkpoint = read_checkpoint(stored).map_err(|e| LogError::Misuse(e.to_string()))?;
        machine.restore(&checkpoint);
    }
    for_each_entry(log, group, |entry| {
        if let Some(proposal) = types::proposal_of(&entry.payload) {
            machine.apply(entry.position, &proposal);
        }
    })
}

/// The state of a group, as a log describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dormant {
    /// The last voters. During a change these are two sets, each of which needs a majority of its
    /// own. Empty if the log has nothing of the group.
    pub voters: Vec<Vec<NodeId>>,
}

/// Reads a group's latest voters from its checkpoint and its entries.
///
/// # Errors
/// An error of the log; `Misuse` if the checkpoint cannot be read.
pub fn describe(log: &Log, group: GroupId) -> Result<Dormant, LogError> {
    let state = log.state(group);
    let mut last_membership = None;
    if let Some(stored) = state.checkpoint {
        let (meta, _) = decode_checkpoint(stored).map_err(|e| LogError::Misuse(e.to_string()))?;
        last_membership = Some(meta.last_membership.membership().clone());
    }
    for_each_entry(log, group, |entry| {
        if let Ok(EntryPayload::Membership(membership)) = decode_payload(&entry.payload) {
            last_membership = Some(membership);
        }
    })?;

    let sets = last_membership.iter().flat_map(Membership::get_joint_config);
    let voters = sets.map(|voters| voters.iter().copied().collect()).collect();
    Ok(Dormant { voters })
}

/// Returns the lineage with which [`go_on_alone`] continues a group.
///
/// Its last term is higher than any that the lost voters can have reached, so that no two entries
/// have the same position. `highest_peer_term` is the highest term that other replicas are known to
/// have had.
///
/// # Errors
/// `Misuse` if the vote cannot be read.
pub fn continued(log: &Log, group: GroupId, highest_peer_term: u64) -> Result<Lineage, LogError> {
    let ballot = Store::new(log.clone(), group).ballot();
    let ballot =
        ballot.map_err(|error| LogError::Misuse(format!("vote of group {group}: {error}")))?;
    let last = log.state(group).last;

    let voted_term = ballot.map_or(0, |vote| vote.term);
    let last_term = last.map_or(0, |last| last.term);
    let term = voted_term.max(last_term).max(highest_peer_term);
    let index = last.map_or(0, |last| last.index + 1);
    let next = Lineage::new(vec![Position { term: term + TERMS_SKIPPED, index }]);
    Ok(history::lineage(log, group).then(&next))
}

/// How a group goes on with one voter.
#[derive(Clone, Debug)]
pub struct Continuation {
    /// The result of [`continued`].
    pub lineage: Lineage,
    /// A state that replaces the group's entries.
    pub state: Option<Bytes>,
}

/// Makes `node` the only voter of these groups, in a new term. The change is atomic, even if the
/// power fails.
///
/// # Errors
/// An error of the log.
pub async fn go_on_alone(
    log: &Log,
    node: NodeId,
    groups: BTreeMap<GroupId, Continuation>,
) -> Result<(), LogError> {
    let changes = groups
        .into_iter()
        .map(|(group, continuation)| sole_voter_change(node, group, continuation));
    let changes = changes.collect::<Result<Vec<_>, _>>()?;
    Store::written(|done| log.apply_atomically(changes, done)).await
}

/// Builds the writes that make `node` the elected leader and only voter of a group. The membership
/// is appended as an entry, or becomes part of a checkpoint if the continuation has a state.
fn sole_voter_change(
    node: NodeId,
    group: GroupId,
    continuation: Continuation,
) -> Result<Succession, LogError> {
    let Some(&position) = continuation.lineage.terms().last() else {
        return Err(LogError::Misuse(format!("group {group} has no term to go on with")));
    };
    let vote = wire::Ballot { term: position.term, node, committed: true }.encode_to_vec().into();
    let voters = Membership::new_with_defaults(vec![BTreeSet::from([node])], [node]);
    let change = Succession { group, forgets: false, vote, entries: vec![], checkpoint: None };

    let Some(state) = continuation.state else {
        let payload = encode_payload(&EntryPayload::Membership(voters));
        return Ok(Succession { entries: vec![Entry { position, payload }], ..change });
    };

    let last = Some(log_id(position));
    let meta =
        SnapshotMeta { last_log_id: last, last_membership: StoredMembership::new(last, voters) };
    let checkpoint = types::checkpoint_to_wire(&meta, state).encode_to_vec().into();
    Ok(Succession { checkpoint: Some((position, checkpoint)), ..change })
}

fn for_each_entry(
    log: &Log,
    group: GroupId,
    mut visit: impl FnMut(&Entry),
) -> Result<(), LogError> {
    let state = log.state(group);
    let Some((mut next, last)) = state.first.zip(state.last) else { return Ok(()) };
    while next <= last.index {
        let entries = log.read(group, next..last.index + 1, APPEND_BYTES_MAX)?;
        entries.iter().for_each(&mut visit);
        next += entries.len() as u64;
    }
    Ok(())
}
