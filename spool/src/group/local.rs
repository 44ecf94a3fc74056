//! The note that a group stores with a local checkpoint of its machine. At the next start, it shows
//! whether that state belongs to the group's log.
//!
//! A local checkpoint is a copy of the state machine on this node's disk, which saves replaying the
//! log. The note holds the Raft metadata that the replay would have produced: the last applied
//! entry, and the terms and memberships up to it.

use std::collections::BTreeMap;

use bytes::Bytes;
use ppsw_proto::raft as wire;
use prost::Message;

use super::{
    GroupId, Position,
    store::Store,
    types::{
        StoredMembership, log_id, log_id_to_wire, stored_membership_from_wire,
        stored_membership_to_wire,
    },
};

/// Version of the format: the one that is written, and the only one that is read.
const VERSION: u32 = 1;

/// Why a local checkpoint must not be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoteError {
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    #[error("its note has format {0}, this program reads format {VERSION}")]
    Version(u32),
    #[error("it is of group {found}, not {expected}")]
    OtherGroup { found: GroupId, expected: GroupId },
    #[error("it does not say what it contains")]
    NoPosition,
    #[error("it ends at entry {0}, before the log's checkpoint")]
    TooOld(u64),
    #[error("it ends at {applied:?}, the log has {found:?} there")]
    NotInLog { applied: Position, found: Option<Position> },
}

/// A decoded note.
pub(crate) struct LocalNote {
    /// The last entry that the machine's state contains.
    pub(crate) applied: Position,
    /// The terms since the replica's checkpoint, keyed by the first applied index of each.
    pub(crate) terms: BTreeMap<u64, u64>,
    /// Memberships by the index of their entry; the first may be that of the checkpoint.
    pub(crate) memberships: BTreeMap<u64, StoredMembership>,
}

impl LocalNote {
    /// Encodes a note for the state after the entry `at`. `terms` and `memberships` are keyed by
    /// log index, like the fields. Returns `None` if the membership at `at` is no longer known.
    pub(crate) fn encode(
        group: GroupId,
        at: Position,
        terms: &BTreeMap<u64, u64>,
        memberships: &BTreeMap<u64, StoredMembership>,
    ) -> Option<Bytes> {
        let mut terms: Vec<wire::LogId> =
            terms.range(..=at.index).map(|(&index, &term)| wire::LogId { term, index }).collect();
        // The machine may be one entry ahead of `terms`.
        if terms.last().is_none_or(|last| last.term != at.term) {
            terms.push(wire::LogId { term: at.term, index: at.index });
        }

        let applied_memberships: Vec<_> = memberships.range(..=at.index).collect();
        if applied_memberships.is_empty() && !memberships.is_empty() {
            return None;
        }
        let memberships = applied_memberships.into_iter().map(|(index, membership)| {
            let membership = Some(stored_membership_to_wire(membership));
            wire::LocalMembership { from: *index, membership }
        });
        let note = wire::LocalState {
            version: VERSION,
            group,
            applied: Some(log_id_to_wire(&log_id(at))),
            terms,
            memberships: memberships.collect(),
        };
        Some(note.encode_to_vec().into())
    }

    /// Decodes a note and checks that the log contains the last entry of the state. Raft then
    /// guarantees that all earlier entries match too. The state must also reach `checkpoint_end`,
    /// the last index of the Raft checkpoint, because entries up to there may have been purged.
    pub(crate) fn decode_and_check(
        note: &Bytes,
        checkpoint_end: Option<u64>,
        store: &Store,
    ) -> Result<Self, NoteError> {
        let note = wire::LocalState::decode(note.clone())?;
        if note.version != VERSION {
            return Err(NoteError::Version(note.version));
        }
        if note.group != store.group() {
            return Err(NoteError::OtherGroup { found: note.group, expected: store.group() });
        }

        let applied = note.applied.ok_or(NoteError::NoPosition)?;
        let applied = Position { term: applied.term, index: applied.index };
        if checkpoint_end.is_some_and(|checkpoint_end| applied.index < checkpoint_end) {
            return Err(NoteError::TooOld(applied.index));
        }
        let found = store.log().position(store.group(), applied.index);
        if found != Some(applied) {
            return Err(NoteError::NotInLog { applied, found });
        }

        let terms = note.terms.iter().map(|id| (id.index, id.term)).collect();
        let memberships = note.memberships.iter().map(|record| {
            let stored = record.membership.clone().unwrap_or_default();
            (record.from, stored_membership_from_wire(&stored))
        });
        Ok(Self { applied, terms, memberships: memberships.collect() })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        env::SystemDisk,
        log::{Entry, Log, Options},
    };

    fn store(dir: &std::path::Path) -> Store {
        let options =
            Options { dir: dir.join("log"), segment_bytes: 1 << 20, cache_bytes: 1 << 20 };
        let log = Log::open(Arc::new(SystemDisk), options).unwrap();
        let entries = (0..10)
            .map(|index| Entry {
                position: Position { term: 1 + index / 5, index },
                payload: Bytes::from_static(b"x"),
            })
            .collect();
        log.append(7, entries, Box::new(|result| assert!(result.is_ok())));
        Store::new(log, 7)
    }

    fn membership(index: u64, voters: u64) -> StoredMembership {
        let membership = openraft::Membership::new_with_defaults(
            vec![(1..=voters).collect()],
            Vec::<u64>::new(),
        );
        StoredMembership::new(Some(log_id(Position { term: 1, index })), membership)
    }

    #[test]
    fn note_fits_only_a_log_that_contains_its_entry() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        let terms = BTreeMap::from([(0, 1), (5, 2)]);
        let memberships = BTreeMap::from([(0, membership(0, 1)), (6, membership(6, 3))]);
        let at = |term, index| Position { term, index };
        let write = |at| LocalNote::encode(7, at, &terms, &memberships).unwrap();

        let note = LocalNote::decode_and_check(&write(at(2, 5)), Some(3), &store).ok().unwrap();
        assert_eq!((note.applied, note.terms.len()), (at(2, 5), 2));
        assert_eq!(note.memberships, BTreeMap::from([(0, membership(0, 1))]));
        let note = LocalNote::decode_and_check(&write(at(2, 6)), None, &store).ok().unwrap();
        assert_eq!(note.memberships, memberships);

        let refused = |note: &Bytes, checkpoint_end| {
            LocalNote::decode_and_check(note, checkpoint_end, &store).err().unwrap().to_string()
        };
        assert!(refused(&write(at(2, 5)), Some(6)).contains("before the log's checkpoint"));
        assert!(refused(&write(at(1, 5)), None).contains("the log has Some"), "another term");
        assert!(refused(&write(at(2, 10)), None).contains("the log has None"), "ahead of the log");
        let other = LocalNote::encode(8, at(2, 5), &terms, &memberships).unwrap();
        assert!(refused(&other, None).contains("of group 8"));
        let mut newer = wire::LocalState::decode(write(at(2, 5))).unwrap();
        newer.version = 2;
        assert!(refused(&newer.encode_to_vec().into(), None).contains("format 2"));
        assert!(
            LocalNote::decode_and_check(&Bytes::from_static(b"\xff\xff"), None, &store).is_err()
        );

        let later = BTreeMap::from([(6, membership(6, 3))]);
        assert_eq!(LocalNote::encode(7, at(2, 5), &terms, &later), None, "forgotten");
    }

    #[test]
    fn machine_may_be_one_entry_ahead() {
        let terms = BTreeMap::from([(0, 1)]);
        let note = LocalNote::encode(7, Position { term: 2, index: 5 }, &terms, &BTreeMap::new());
        let note = wire::LocalState::decode(note.unwrap()).unwrap();
        assert_eq!(note.terms.last(), Some(&wire::LogId { term: 2, index: 5 }));
    }
}
