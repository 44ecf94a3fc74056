//! The idempotency keys that a partition has accepted. A message whose key is known is refused,
//! even if the first one has left the queue.
//!
//! Every replica must refuse the same messages, also one that replays only the end of the log. So a
//! checkpoint contains the keys that were known at its end, and a key expires only when a later
//! entry with a key states a time that is [`KEY_LIFETIME`] away.

use std::{
    collections::{HashMap, VecDeque},
    ops::Range,
};

use ppsw_base::{FirstUse, MessageId, RequestKey, UnixMs};
use ppsw_proto::queue as pb;

use super::{entry::FormatError, index::Key};
use crate::limits::KEY_LIFETIME;

/// The keys of one partition.
#[derive(Clone, Debug, Default)]
pub(super) struct Keys {
    /// The keys that count, in the order of the log.
    live: VecDeque<KeyRecord>,
    /// The same keys, by their hashes.
    by_hash: HashMap<u128, KeyRecord>,
    /// The keys that precede `live`, each with the index of the entry that has expired it. A
    /// checkpoint that ends before that entry still needs them.
    expired: VecDeque<(KeyRecord, u64)>,
    /// The index of the entry after which the partition takes no further keys.
    closed_at: Option<u64>,
    /// The number of keys that have left `expired`. With it, the keys have consecutive numbers.
    forgotten: usize,
}

#[derive(Clone, Copy, Debug)]
struct KeyRecord {
    /// The log index of the accepting entry, or 0 if the record comes from a Raft checkpoint.
    index: u64,
    hash: u128,
    digest: u64,
    id: Key,
    at_seconds: u64,
}

impl KeyRecord {
    /// A time in the future counts too, so that one wrong clock cannot keep all later keys forever.
    const fn has_expired(&self, now: UnixMs) -> bool {
        self.at_seconds.abs_diff(now.0 / 1000) > KEY_LIFETIME.as_secs()
    }

    const fn first_use(&self) -> FirstUse {
        FirstUse { id: self.id.id(), digest: self.digest }
    }
}

impl Keys {
    /// Returns the message that has used a key, even if the next entry would expire that key.
    pub(super) fn get(&self, hash: u128) -> Option<FirstUse> {
        self.by_hash.get(&hash).map(KeyRecord::first_use)
    }

    /// Like [`Self::get`], but only for a key that has not expired at `now`.
    pub(super) fn get_at(&self, hash: u128, now: UnixMs) -> Option<FirstUse> {
        self.by_hash.get(&hash).filter(|it| !it.has_expired(now)).map(KeyRecord::first_use)
    }

    /// Lets the entry at `index` expire the oldest keys.
    pub(super) fn expire(&mut self, index: u64, now: UnixMs) {
        while let Some(record) = self.live.pop_front_if(|record| record.has_expired(now)) {
            self.by_hash.remove(&record.hash);
            self.expired.push_back((record, index));
        }
    }

    /// Notes that the entry at `index` has accepted a message with a new key.
    pub(super) fn note(&mut self, index: u64, key: RequestKey, id: MessageId, at: UnixMs) {
        let Some(id) = Key::of(id) else { return };
        let RequestKey { hash, digest } = key;
        self.add(KeyRecord { index, hash, digest, id, at_seconds: at.0 / 1000 });
    }

    fn add(&mut self, record: KeyRecord) {
        self.by_hash.insert(record.hash, record);
        self.live.push_back(record);
    }

    pub(super) fn close(&mut self, index: u64) {
        self.closed_at.get_or_insert(index);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed_at.is_some()
    }

    pub(super) fn len(&self) -> usize {
        self.live.len()
    }

    /// Whether an entry at `now` would expire a key, and so make room for its own.
    pub(super) fn has_expired_key(&self, now: UnixMs) -> bool {
        self.live.front().is_some_and(|record| record.has_expired(now))
    }

    /// Whether any key is so recent that a repetition at `now` would have to be refused.
    pub(super) fn may_be_repeated(&self, now: UnixMs) -> bool {
        self.live.iter().rev().any(|record| !record.has_expired(now))
    }

    /// The state for a checkpoint that ends at `upto`. Forgets what no later checkpoint needs.
    pub(super) fn checkpoint(&mut self, upto: u64) -> Option<pb::KnownKeys> {
        while self.expired.pop_front_if(|(_, expired_by)| *expired_by <= upto).is_some() {
            self.forgotten += 1;
        }
        let mut state = write(self.records().take_while(|record| record.index <= upto));
        state.indexes.clear();
        state.closed_at = self.closed_at.filter(|index| *index <= upto);
        Some(state).filter(|state| *state != pb::KnownKeys::default())
    }

    /// Adds the keys to a round of a local checkpoint, and returns their numbers. If the round before
    /// has the numbers `written`, only newer keys are added, because there may be very many.
    pub(super) fn write_into(
        &self,
        round: &mut pb::IndexState,
        written: Option<Range<usize>>,
    ) -> Range<usize> {
        let known = written.as_ref().map_or(0, |it| it.end.saturating_sub(self.forgotten));
        let state = pb::KnownKeys {
            expired_by: self.expired.iter().map(|(_, index)| *index).collect(),
            closed_at: self.closed_at,
            ..write(self.records().skip(known))
        };
        round.keys = Some(state).filter(|state| *state != pb::KnownKeys::default());
        let written = written.filter(|written| !written.is_empty());
        round.keys_forgotten = written.map(|it| self.forgotten.saturating_sub(it.start) as u64);
        self.forgotten..self.forgotten + self.expired.len() + self.live.len()
    }

    fn records(&self) -> impl Iterator<Item = &KeyRecord> {
        self.expired.iter().map(|(record, _)| record).chain(&self.live)
    }

    /// Reads the state of a checkpoint.
    pub(super) fn read(state: Option<pb::KnownKeys>) -> Result<Self, FormatError> {
        let state = state.unwrap_or_default();
        let mut keys = Self { closed_at: state.closed_at, ..Self::default() };
        for position in 0..state.digests.len() {
            let record = read_record(&state, position)
                .ok_or(FormatError::Invalid("an incomplete idempotency key"))?;
            match state.expired_by.get(position) {
                Some(index) => keys.expired.push_back((record, *index)),
                None => keys.add(record),
            }
        }
        Ok(keys)
    }
}

/// Completes the keys of a round in a local checkpoint with those of the round before.
pub(super) fn carry_forward(round: &mut pb::IndexState, before: Option<pb::KnownKeys>) {
    fn join<T>(new: &mut Vec<T>, mut old: Vec<T>, forgotten: u64) {
        old.drain(..usize::try_from(forgotten).unwrap_or(usize::MAX).min(old.len()));
        old.append(new);
        *new = old;
    }

    let (Some(forgotten), Some(old)) = (round.keys_forgotten, before) else { return };
    let new = round.keys.get_or_insert_default();
    join(&mut new.hashes_high, old.hashes_high, forgotten);
    join(&mut new.hashes_low, old.hashes_low, forgotten);
    join(&mut new.digests, old.digests, forgotten);
    join(&mut new.at_seconds, old.at_seconds, forgotten);
    join(&mut new.seconds, old.seconds, forgotten);
    join(&mut new.counters, old.counters, forgotten);
    join(&mut new.nodes, old.nodes, forgotten);
    join(&mut new.indexes, old.indexes, forgotten);
}

/// Splits a hash into the two halves in which it is stored.
pub const fn split_hash(hash: u128) -> (u64, u64) {
    ((hash >> 64) as u64, hash as u64)
}

/// Reverses [`split_hash`].
pub const fn join_hash(high: u64, low: u64) -> u128 {
    (high as u128) << 64 | low as u128
}

fn write<'a>(records: impl Iterator<Item = &'a KeyRecord>) -> pb::KnownKeys {
    let mut state = pb::KnownKeys::default();
    for record in records {
        let (high, low) = split_hash(record.hash);
        let MessageId { second, counter, node } = record.id.id();
        state.hashes_high.push(high);
        state.hashes_low.push(low);
        state.digests.push(record.digest);
        state.at_seconds.push(record.at_seconds);
        state.seconds.push(second);
        state.counters.push(counter);
        state.nodes.push(node.into());
        state.indexes.push(record.index);
    }
    state
}

fn read_record(state: &pb::KnownKeys, position: usize) -> Option<KeyRecord> {
    let id = MessageId {
        second: *state.seconds.get(position)?,
        counter: *state.counters.get(position)?,
        node: u16::try_from(*state.nodes.get(position)?).ok()?,
    };
    Some(KeyRecord {
        index: state.indexes.get(position).copied().unwrap_or_default(),
        hash: join_hash(*state.hashes_high.get(position)?, *state.hashes_low.get(position)?),
        digest: *state.digests.get(position)?,
        id: Key::of(id)?,
        at_seconds: *state.at_seconds.get(position)?,
    })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::limits::KEY_BYTES;

    const NOW: UnixMs = UnixMs(1_800_000_000_000);

    fn id(number: u64) -> MessageId {
        MessageId { second: 1_800_000_000, counter: (1 << 34) + number, node: 3000 }
    }

    fn accept(keys: &mut Keys, index: u64, at: UnixMs) {
        keys.expire(index, at);
        keys.note(index, RequestKey { hash: index.into(), digest: u64::MAX }, id(index), at);
    }

    #[test]
    fn key_lasts_a_day() {
        let mut keys = Keys::default();
        accept(&mut keys, 1, NOW);
        accept(&mut keys, 2, NOW.plus(KEY_LIFETIME));
        assert_eq!(keys.get(1).map(|first| first.id), Some(id(1)));

        let later = UnixMs(NOW.plus(KEY_LIFETIME).0 + 1000);
        assert_eq!(keys.get_at(1, later), None);
        accept(&mut keys, 3, later);
        assert_eq!([1, 2, 3].map(|hash| keys.get(hash).is_some()), [false, true, true]);
    }

    #[test]
    fn checkpoint_has_the_keys_that_were_known_at_its_end() {
        let mut keys = Keys::default();
        accept(&mut keys, 1, NOW);
        accept(&mut keys, 2, NOW);
        accept(&mut keys, 3, NOW.plus(2 * KEY_LIFETIME));
        keys.close(4);

        // A restart from the local checkpoint must not change later checkpoints of the group.
        let mut round = pb::IndexState::default();
        keys.write_into(&mut round, None);
        let mut keys = Keys::read(round.keys).unwrap();
        let known = [1, 2, 3, 4].map(|upto| {
            let restored = Keys::read(keys.checkpoint(upto)).unwrap();
            (Vec::from_iter((1..4).filter(|it| restored.get(*it).is_some())), restored.is_closed())
        });
        assert_eq!(
            known,
            [(vec![1], false), (vec![1, 2], false), (vec![3], false), (vec![3], true)]
        );
    }

    #[test]
    fn key_from_a_clock_that_was_far_ahead_does_not_block_the_expiry_of_others() {
        let mut keys = Keys::default();
        accept(&mut keys, 1, NOW.plus(400 * KEY_LIFETIME));
        accept(&mut keys, 2, NOW);
        accept(&mut keys, 3, NOW.plus(2 * KEY_LIFETIME));
        assert_eq!(keys.len(), 1);
    }

    #[test]
    fn local_checkpoint_writes_each_key_once() {
        let mut keys = Keys::default();
        let (mut written, mut before) = (None, None);
        for index in 1..=40 {
            accept(&mut keys, index, NOW.plus(KEY_LIFETIME / 5 * index as u32));
            keys.checkpoint(index - index % 7);
            let mut round = pb::IndexState::default();
            written = Some(keys.write_into(&mut round, written));
            assert_eq!(round.keys.as_ref().unwrap().digests.len(), 1);

            carry_forward(&mut round, before);
            let mut whole = pb::IndexState::default();
            keys.write_into(&mut whole, None);
            assert_eq!(round.keys, whole.keys);
            before = round.keys;
        }
    }

    #[test]
    fn keys_fit_into_their_share_of_a_checkpoint() {
        let mut keys = Keys::default();
        (1..=1000).for_each(|index| accept(&mut keys, index, NOW));
        assert!(keys.checkpoint(1000).unwrap().encoded_len() <= 1000 * KEY_BYTES);
    }
}
