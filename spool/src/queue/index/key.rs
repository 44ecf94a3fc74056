//! The sort keys of the queue index, packed into 16 bytes each. With a million messages, keys three
//! times as long would need noticeably more memory.

use ppsw_base::{MessageId, UnixMs};

use crate::queue::message::Turn;

/// Bits of an id.
const ID_BITS: u32 = MessageId::PACKED_BITS;

/// Bits for a due time. The remaining bit distinguishes the turns.
const DUE_BITS: u32 = u128::BITS - ID_BITS - 1;

/// The latest time that can be stored, in the year 2248. Later ones are treated as equal to it.
const DUE_MAX: u64 = (1 << DUE_BITS) - 1;

/// A message id. Sorts like the id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::queue) struct Key(u128);

/// A key in the delivery schedule. From the highest bit down, it holds the [`Turn`] (0 for a first
/// attempt, 1 for a retry), the due time and the message id, so it sorts in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Due(u128);

/// Records that a message belongs to a class of similar messages. The number of the class is in the
/// bits above the message id, so the members of a class sort together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Member(u128);

impl Member {
    /// `class` has at most 44 bits.
    pub(super) fn new(class: u64, key: Key) -> Self {
        Self(u128::from(class) << ID_BITS | key.0)
    }

    pub(super) const fn key(self) -> Key {
        Key(self.0 & Key::MAX.0)
    }
}

impl Key {
    pub(super) const MIN: Self = Self(0);

    /// Greater than all keys of ids.
    pub(super) const MAX: Self = Self((1 << ID_BITS) - 1);

    /// `None` if the id has no text form. The log contains no such id.
    pub(in crate::queue) fn of(id: MessageId) -> Option<Self> {
        if id.is_writable() { Some(Self(id.pack())) } else { None }
    }

    pub(in crate::queue) const fn id(self) -> MessageId {
        MessageId::unpack(self.0)
    }

    /// Reads the key from a checkpoint. `None` if it is invalid.
    pub(super) fn read(bytes: [u8; 16]) -> Option<Self> {
        let key = Self(u128::from_be_bytes(bytes));
        if key <= Self::MAX && key.id().is_writable() { Some(key) } else { None }
    }

    pub(super) fn write(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }
}

impl Due {
    pub(super) fn new(turn: Turn, due: UnixMs, key: Key) -> Self {
        let turn = u128::from(turn == Turn::Again);
        Self((turn << DUE_BITS | u128::from(due.0.min(DUE_MAX))) << ID_BITS | key.0)
    }

    /// Returns the lower bound for a range over the entries of a turn.
    pub(super) fn first_of(turn: Turn) -> Self {
        Self::new(turn, UnixMs(0), Key::MIN)
    }

    /// Returns the upper bound for a range over the entries of a turn that are due at `now`.
    pub(super) fn last_at(turn: Turn, now: UnixMs) -> Self {
        Self::new(turn, now, Key::MAX)
    }

    pub(super) const fn due(self) -> UnixMs {
        UnixMs((self.0 >> ID_BITS) as u64 & DUE_MAX)
    }

    pub(super) const fn key(self) -> Key {
        Key(self.0 & Key::MAX.0)
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::NODE_IN_ID_MAX;

    use super::*;

    const LAST: MessageId = MessageId {
        second: 62_u64.pow(6) - 1,
        counter: 62_u64.pow(6) - 1,
        node: NODE_IN_ID_MAX as u16,
    };

    #[test]
    fn keys_preserve_ids_and_their_order() {
        let first = MessageId { second: 0, counter: 0, node: 0 };
        let ids = [
            first,
            MessageId { node: 3843, ..first },
            MessageId { counter: 1, ..first },
            MessageId { counter: LAST.counter, ..LAST },
        ];
        for pair in ids.windows(2) {
            assert!(Key::of(pair[0]) < Key::of(pair[1]));
        }
        for id in ids {
            let key = Key::of(id).unwrap();
            assert_eq!(key.id(), id);
        }
        assert!(Key::of(LAST).unwrap() < Key::MAX);
        assert_eq!(Key::of(MessageId { second: LAST.second + 1, ..LAST }), None);
        assert_eq!(Key::of(MessageId { node: LAST.node + 1, ..LAST }), None);
    }

    #[test]
    fn entries_sort_by_turn_then_due_time() {
        let key = Key::of(LAST).unwrap();
        for turn in [Turn::First, Turn::Again] {
            let due = Due::new(turn, UnixMs(1_900_000_000_123), key);
            assert_eq!((due.due(), due.key()), (UnixMs(1_900_000_000_123), key));
            assert!(due < Due::last_at(turn, UnixMs(1_900_000_000_123)));
            assert!(due > Due::last_at(turn, UnixMs(1_900_000_000_122)));
            assert!(due > Due::first_of(turn));
            assert_eq!(Due::new(turn, UnixMs(u64::MAX), key).due(), UnixMs(DUE_MAX));
        }
        assert!(Due::last_at(Turn::First, UnixMs(u64::MAX)) < Due::first_of(Turn::Again));
    }
}
