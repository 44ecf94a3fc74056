//! openraft's types as this crate uses them, and their formats on the wire and on disk.
//!
//! The payload of an entry is one byte for its kind, followed by the proposal or the membership.
//! Everything else is converted to the protobuf messages in `wire`, which serve for both the
//! network and the disk. So no format depends on openraft's own serialisation.

use std::{collections::BTreeSet, fmt};

use bytes::{BufMut, Bytes, BytesMut};
use openraft::{EntryPayload, impls::leader_id_std, raft::AppendEntriesRequest};
use ppsw_proto::raft as wire;
use prost::Message;

use super::{Position, Reply};

openraft::declare_raft_types!(
    /// The types that openraft works with here.
    pub(crate) TypeConfig:
        D = Proposal,
        R = Reply,
        Node = openraft::EmptyNode,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = openraft_rt_tokio::TokioRuntime,
);

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, openraft::EmptyNode>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, Bytes>;

/// An entry that a user of the group proposes: bytes that only the user understands. Stored as in
/// the log, after the byte for their kind, so that log and network share one buffer instead of
/// copying each body several times.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Proposal(Bytes);

impl Proposal {
    pub(crate) fn new(payload: &[u8]) -> Self {
        let mut framed = BytesMut::with_capacity(payload.len() + 1);
        framed.put_u8(NORMAL);
        framed.extend_from_slice(payload);
        Self(framed.freeze())
    }

    /// Like [`Self::new`], without a copy of the encoded message.
    pub(crate) fn of_message(message: &impl Message) -> Self {
        let mut framed = Vec::with_capacity(message.encoded_len() + 1);
        framed.push(NORMAL);
        // `encode` would compute the length again.
        message.encode_raw(&mut framed);
        Self(framed.into())
    }

    /// Length of the proposed bytes.
    pub(crate) fn payload_len(&self) -> usize {
        self.0.len().saturating_sub(1)
    }

    /// Length in the log.
    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }

    /// The proposed bytes, without the byte for their kind.
    pub(crate) fn payload(&self) -> Bytes {
        self.0.slice(1..)
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// Leaves out the bytes: the log of the process must not contain mail.
impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal({self})")
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done => f.write_str("done"),
            Self::Value(value) => write!(f, "value of {} bytes", value.len()),
            Self::Refused(why) => write!(f, "refused: {why}"),
        }
    }
}

/// Version of the protocol between nodes.
pub(super) const PROTOCOL_VERSION: u32 = 1;

/// Bytes that this version does not understand.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not understood: {0}")]
pub(crate) struct FormatError(pub(crate) String);

/// First byte of an entry's payload in the log: format version 1 in the high half, kind in the low
/// half.
const BLANK: u8 = 0x10;
const NORMAL: u8 = 0x11;
const MEMBERSHIP: u8 = 0x12;

/// An entry's payload in the format of the log.
pub(crate) fn encode_payload(payload: &EntryPayload<Proposal, Membership>) -> Bytes {
    match payload {
        EntryPayload::Blank => Bytes::from_static(&[BLANK]),
        EntryPayload::Normal(Proposal(framed)) => framed.clone(),
        EntryPayload::Membership(membership) => {
            let mut out = vec![MEMBERSHIP];
            out.extend(membership_to_wire(membership).encode_to_vec());
            Bytes::from(out)
        }
    }
}

/// Reverses [`encode_payload`].
pub(crate) fn decode_payload(
    bytes: &Bytes,
) -> Result<EntryPayload<Proposal, Membership>, FormatError> {
    match bytes.first() {
        Some(&BLANK) => Ok(EntryPayload::Blank),
        Some(&NORMAL) => Ok(EntryPayload::Normal(Proposal(bytes.clone()))),
        Some(&MEMBERSHIP) => wire::Membership::decode(bytes.slice(1..))
            .map(|m| EntryPayload::Membership(membership_from_wire(&m)))
            .map_err(|e| FormatError(format!("membership: {e}"))),
        kind => Err(FormatError(format!("entry of kind {kind:?}; a newer version wrote it"))),
    }
}

/// Whether an entry's payload is a proposal.
pub(crate) fn is_proposal(bytes: &Bytes) -> bool {
    bytes.first() == Some(&NORMAL)
}

/// The payload of an entry that changes nothing.
pub(crate) fn blank() -> Bytes {
    encode_payload(&EntryPayload::Blank)
}

/// Returns a payload to stand in for the damaged entry `index`, which may have changed the voters.
///
/// `checkpoint` comes from another node and covers the entry. Suppose that entry 40 is damaged. If
/// the checkpoint's voters date from entry 30, then entry 40 did not change them, and a blank
/// payload will do. If they date from entry 40 or later, the payload names them. That is safe,
/// because a majority has committed them.
pub(super) fn voters_since(checkpoint: &wire::StoredCheckpoint, index: u64) -> Bytes {
    let stored = stored_membership_from_wire(&checkpoint.membership.clone().unwrap_or_default());
    match stored.log_id() {
        Some(last_change) if last_change.index >= index => {
            encode_payload(&EntryPayload::Membership(stored.membership().clone()))
        }
        _ => blank(),
    }
}

/// The proposal in an entry's payload.
pub(crate) fn proposal_of(bytes: &Bytes) -> Option<Bytes> {
    if is_proposal(bytes) { Some(bytes.slice(1..)) } else { None }
}

pub(crate) fn log_id(position: Position) -> LogId {
    // A log id keeps only the term, so the node does not matter.
    let leader_id = leader_id_std::LeaderId { term: position.term, voted_for: 0_u64 };
    let leader_id = openraft::vote::RaftLeaderId::to_committed(&leader_id);
    LogId { leader_id, index: position.index }
}

pub(crate) fn position(log_id: &LogId) -> Position {
    Position { term: *log_id.leader_id, index: log_id.index }
}

/// Decodes an entry of the log into openraft's type.
pub(crate) fn entry(position: Position, payload: &Bytes) -> Result<Entry, FormatError> {
    Ok(Entry { log_id: log_id(position), payload: decode_payload(payload)? })
}

/// Returns an entry without content that stands for the one at this position in the log. It is
/// recognised by its empty buffer: that of a real proposal has at least the byte for its kind.
pub(crate) fn placeholder(position: Position) -> Entry {
    Entry { log_id: log_id(position), payload: EntryPayload::Normal(Proposal(Bytes::new())) }
}

pub(crate) const fn is_placeholder(entry: &Entry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(Proposal(framed)) if framed.is_empty())
}

pub(crate) const fn position_to_wire(Position { term, index }: Position) -> wire::LogId {
    wire::LogId { term, index }
}

pub(crate) const fn position_from_wire(wire::LogId { term, index }: wire::LogId) -> Position {
    Position { term, index }
}

pub(crate) fn log_id_to_wire(id: &LogId) -> wire::LogId {
    position_to_wire(position(id))
}

pub(crate) fn log_id_from_wire(id: &wire::LogId) -> LogId {
    log_id(position_from_wire(*id))
}

/// Converts a vote. In openraft, a vote is *committed* once its candidate has won the election,
/// which has nothing to do with committed entries.
pub(crate) fn vote_to_wire(vote: &Vote) -> wire::Ballot {
    let leader = &vote.leader_id;
    wire::Ballot { term: leader.term, node: leader.voted_for, committed: vote.committed }
}

pub(crate) fn vote_from_wire(vote: &wire::Ballot) -> Vote {
    if vote.committed {
        Vote::new_committed(vote.term, vote.node)
    } else {
        Vote::new(vote.term, vote.node)
    }
}

/// Converts an append request, leaving `terms` and `previous_checksum` empty. `ends` says how far
/// the logs of the nodes reach, which reveals a log that was restored from a backup.
pub(crate) fn append_to_wire(
    target: Option<wire::Target>,
    request: AppendEntriesRequest<TypeConfig>,
    ends: Option<wire::LogEnds>,
) -> wire::AppendRequest {
    wire::AppendRequest {
        target,
        vote: Some(vote_to_wire(&request.vote)),
        previous: request.prev_log_id.as_ref().map(log_id_to_wire),
        entries: request
            .entries
            .iter()
            .map(|e| wire::Entry {
                log_id: Some(log_id_to_wire(&e.log_id)),
                payload: encode_payload(&e.payload),
            })
            .collect(),
        leader_commit: request.leader_commit.as_ref().map(log_id_to_wire),
        ends,
        terms: Vec::new(),
        previous_checksum: None,
    }
}

/// Converts a membership. `configurations` has one set of voters, or both the old and the new set
/// during a joint change. `nodes` also includes the learners.
pub(crate) fn membership_to_wire(membership: &Membership) -> wire::Membership {
    wire::Membership {
        configurations: membership
            .get_joint_config()
            .iter()
            .map(|nodes| wire::Voters { nodes: nodes.iter().copied().collect() })
            .collect(),
        nodes: membership.nodes().map(|(id, _)| *id).collect(),
    }
}

fn membership_from_wire(membership: &wire::Membership) -> Membership {
    let configurations: Vec<BTreeSet<u64>> = membership
        .configurations
        .iter()
        .map(|voters| voters.nodes.iter().copied().collect())
        .collect();
    // openraft adds voters that the list of nodes lacks, so this cannot fail.
    Membership::new_with_defaults(configurations, membership.nodes.iter().copied())
}

/// Version of the checkpoint format: the one that this program writes, and the only one that it
/// reads.
pub(crate) const CHECKPOINT_VERSION: u32 = 1;

/// A checkpoint as it is stored and sent.
///
/// `terms` is left empty, because openraft's metadata does not say where each term began. Callers
/// fill it in from the log (see [`super::history`]).
pub(crate) fn checkpoint_to_wire(meta: &SnapshotMeta, state: Bytes) -> wire::StoredCheckpoint {
    wire::StoredCheckpoint {
        version: CHECKPOINT_VERSION,
        last: meta.last_log_id.as_ref().map(log_id_to_wire),
        membership: Some(stored_membership_to_wire(&meta.last_membership)),
        state,
        terms: Vec::new(),
    }
}

pub(crate) fn stored_membership_to_wire(membership: &StoredMembership) -> wire::StoredMembership {
    wire::StoredMembership {
        log_id: membership.log_id().as_ref().map(log_id_to_wire),
        membership: Some(membership_to_wire(membership.membership())),
    }
}

pub(crate) fn stored_membership_from_wire(stored: &wire::StoredMembership) -> StoredMembership {
    StoredMembership::new(
        stored.log_id.as_ref().map(log_id_from_wire),
        membership_from_wire(&stored.membership.clone().unwrap_or_default()),
    )
}

/// Returns the metadata of a checkpoint and the encoded state machine. Fails if the checkpoint has
/// another version than [`CHECKPOINT_VERSION`].
pub(crate) fn checkpoint_from_wire(
    stored: wire::StoredCheckpoint,
) -> Result<(SnapshotMeta, Bytes), FormatError> {
    if stored.version != CHECKPOINT_VERSION {
        return Err(FormatError(format!(
            "checkpoint of version {}; use a newer ppswd",
            stored.version
        )));
    }
    let membership = stored.membership.unwrap_or_default();
    let meta = SnapshotMeta {
        last_log_id: stored.last.as_ref().map(log_id_from_wire),
        last_membership: stored_membership_from_wire(&membership),
    };
    Ok((meta, stored.state))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_round_trip_and_unknown_ones_are_refused() {
        let joint = vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])];
        let membership = Membership::new_with_defaults(joint, [1, 2, 3]);
        for payload in [
            EntryPayload::Blank,
            EntryPayload::Normal(Proposal::new(b"x")),
            EntryPayload::Membership(membership),
        ] {
            assert_eq!(decode_payload(&encode_payload(&payload)), Ok(payload));
        }
        assert_eq!(
            proposal_of(&encode_payload(&EntryPayload::Normal(Proposal::new(b"x")))).unwrap(),
            "x"
        );
        assert_eq!(Proposal::new(b"x").payload(), "x");
        assert!(decode_payload(&Bytes::from_static(&[0x21])).is_err());
        assert!(decode_payload(&Bytes::new()).is_err());
    }
}
