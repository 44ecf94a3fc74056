//! Creates message ids.
//!
//! An id consists of the time in seconds, a counter, and the number of the node. So nodes need not
//! coordinate, and ids sort roughly by the time of arrival.

use std::sync::Mutex;

use ppsw_base::{MessageId, MutexExt as _, NODE_IN_ID_MAX, NodeId, UnixMs};

/// Lowest bits of the counter: they number the ids of one second.
const NUMBER_BITS: u32 = 20;

/// Next bits of the counter: a random number for each start. The whole counter stays below 62^6.
const START_NONCE_BITS: u32 = 15;

/// A sequence of ids is abandoned if it is over this many seconds in the future. The clock must
/// have been wrong, and searches of the mail log rely on the time in an id.
const SECONDS_AHEAD_MAX: u64 = 3_600;

/// Creates the ids of one node. All partitions share it, because an id does not name its partition.
///
/// A node that starts does not know all ids that it has created: its log may lack entries that the
/// other voters have, and it may lead one partition while it still catches up in another. Its clock
/// may also have jumped back. So the upper part of the counter is random at each start, and earlier
/// ids are not continued.
#[derive(Debug)]
pub(super) struct IdGenerator {
    /// The number of this node, unless it is too large for ids.
    node: Option<u16>,
    /// The random number of this start of the process.
    start_nonce: u64,
    sequence: Mutex<Sequence>,
}

#[derive(Debug, Default)]
struct Sequence {
    /// The second in the last id that was created.
    second: u64,
    /// The number of that id within its second.
    number: u64,
    /// How often the sequence was abandoned. Each time counts as a new start, so that no id is
    /// repeated.
    resets: u64,
    /// The first second after all ids of earlier starts that were seen in a log.
    min_second: u64,
}

impl IdGenerator {
    pub(super) fn new(node: NodeId) -> Self {
        Self::with_start_nonce(node, rand::random())
    }

    fn with_start_nonce(node: NodeId, start_nonce: u16) -> Self {
        let node = u16::try_from(node).ok().filter(|node| u64::from(*node) <= NODE_IN_ID_MAX);
        let start_nonce = u64::from(start_nonce) & ((1 << START_NONCE_BITS) - 1);
        Self { node, start_nonce, sequence: Mutex::default() }
    }

    /// Returns a new id, or `None` if the node's number is too large for ids.
    ///
    /// It is greater than all earlier ids of this process, and than those of earlier starts that
    /// were seen in a log. If the clock jumps back by less than an hour, the last second continues
    /// with higher counters.
    pub(super) fn next(&self, now: UnixMs) -> Option<MessageId> {
        let node = self.node?;
        let mut sequence = self.sequence.locked();

        // Discard seconds so far ahead that they must come from a wrong clock.
        let latest_plausible = (now.0 / 1000).saturating_add(SECONDS_AHEAD_MAX);
        if sequence.min_second > latest_plausible {
            sequence.min_second = 0;
        }
        if sequence.second > latest_plausible {
            sequence.second = 0;
            sequence.number = 0;
            sequence.resets += 1;
        }

        // Advance the sequence. If a second runs out of numbers, the next one begins early.
        let second = sequence.min_second.max(now.0 / 1000);
        if second > sequence.second {
            sequence.second = second;
            sequence.number = 0;
        } else if sequence.number + 1 < 1 << NUMBER_BITS {
            sequence.number += 1;
        } else {
            sequence.second += 1;
            sequence.number = 0;
        }

        let counter = self.counter_prefix(&sequence) << NUMBER_BITS | sequence.number;
        Some(MessageId { second: sequence.second, counter, node })
    }

    /// The upper part of the counter in the current sequence.
    fn counter_prefix(&self, sequence: &Sequence) -> u64 {
        (self.start_nonce + sequence.resets) & ((1 << START_NONCE_BITS) - 1)
    }

    /// Notes an id that was found in a log. If an earlier start of this node created it, new ids
    /// will have a later second.
    pub(super) fn seen(&self, id: MessageId) {
        if Some(id.node) != self.node {
            return;
        }
        let mut sequence = self.sequence.locked();
        if id.counter >> NUMBER_BITS != self.counter_prefix(&sequence) {
            sequence.min_second = sequence.min_second.max(id.second.saturating_add(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_grow_despite_clock_jumps_and_restarts() {
        let ids = IdGenerator::with_start_nonce(7, 5);
        let first = ids.next(UnixMs(100_500)).unwrap();
        let second = ids.next(UnixMs(100_900)).unwrap();
        let stepped_back = ids.next(UnixMs(40_000)).unwrap();
        assert!(first < second && second < stepped_back);
        assert_eq!((stepped_back.second, stepped_back.counter), (100, 5 << NUMBER_BITS | 2));
        // An id of this process appears in the log.
        ids.seen(stepped_back);
        assert_eq!(ids.next(UnixMs(40_000)).unwrap().counter, 5 << NUMBER_BITS | 3);

        let restarted = IdGenerator::with_start_nonce(7, 4);
        restarted.seen(stepped_back);
        restarted.seen(MessageId { second: 900, counter: 0, node: 8 });
        assert!(restarted.next(UnixMs(50_000)).unwrap() > stepped_back);
        assert_eq!(restarted.next(UnixMs(200_000)).unwrap().second, 200);
    }

    #[test]
    fn ids_follow_a_corrected_clock() {
        let (ids, year) = (IdGenerator::with_start_nonce(7, 5), UnixMs(365 * 86_400_000));
        let first = ids.next(UnixMs(100_000)).unwrap();
        let wrong = ids.next(year).unwrap();
        let corrected = ids.next(UnixMs(100_000)).unwrap();
        assert!(corrected.second == 100 && corrected != first);
        let restarted = IdGenerator::with_start_nonce(7, 4);
        restarted.seen(wrong);
        assert_eq!(restarted.next(UnixMs(200_000)).unwrap().second, 200);
    }

    #[test]
    fn restart_does_not_repeat_unseen_ids() {
        let given: Vec<_> = {
            let ids = IdGenerator::with_start_nonce(7, 5);
            (0..10).filter_map(|_| ids.next(UnixMs(100_000))).collect()
        };
        let restarted = IdGenerator::with_start_nonce(7, 6);
        restarted.seen(given[3]);
        let again: Vec<_> = (0..20).filter_map(|_| restarted.next(UnixMs(99_000))).collect();
        assert!(again.iter().all(|id| !given.contains(id) && id.is_writable()));
        let unseen = IdGenerator::with_start_nonce(7, u16::MAX);
        assert!(!given.contains(&unseen.next(UnixMs(100_000)).unwrap()));
    }

    #[test]
    fn full_second_continues_in_the_next() {
        let ids = IdGenerator::with_start_nonce(7, u16::MAX);
        ids.sequence.lock().unwrap().second = 100;
        ids.sequence.lock().unwrap().number = (1 << NUMBER_BITS) - 2;
        let last = ids.next(UnixMs(100_000)).unwrap();
        assert_eq!((last.second, last.is_writable()), (100, true));
        let next = ids.next(UnixMs(100_000)).unwrap();
        assert_eq!((next.second, next.counter), (101, ids.start_nonce << NUMBER_BITS));
    }

    #[test]
    fn node_number_beyond_two_digits_gets_no_ids() {
        assert!(IdGenerator::new(NODE_IN_ID_MAX).next(UnixMs(0)).is_some());
        assert!(IdGenerator::new(NODE_IN_ID_MAX + 1).next(UnixMs(0)).is_none());
    }
}
