//! Creates message ids.
//!
//! An id consists of the time in seconds, a counter, and the number of the node. So nodes need not
//! coordinate, and ids sort roughly by the time of arrival.

use std::sync::Mutex;

use ppsw_base::{MessageId, MutexExt as _, NODE_IN_ID_MAX, NodeId, UnixMs};

/// Lowest bits of the counter: they number the ids of one second.
const NUMBER_BITS: u32 = 20;

/// Next bits of the counter: a random number for each start. The whole counter stays below 62^6.
const START_BITS: u32 = 15;

/// A sequence of ids is abandoned if it is over this many seconds in the future. The clock must
/// have been wrong, and searches of the mail log rely on the time in an id.
const AHEAD_MAX: u64 = 3_600;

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
    start: u64,
    last: Mutex<Sequence>,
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
    floor: u64,
}

impl IdGenerator {
    pub(super) fn new(node: NodeId) -> Self {
        Self::of_start(node, rand::random())
    }

    fn of_start(node: NodeId, start: u16) -> Self {
        let node = u16::try_from(node).ok().filter(|node| u64::from(*node) <= NODE_IN_ID_MAX);
        let start = u64::from(start) & ((1 << START_BITS) - 1);
        Self { node, start, last: Mutex::default() }
    }

    /// Returns a new id, or `None` if the node's number is too large for ids.
    ///
    /// It is greater than all earlier ids of this process, and than those of earlier starts that
    /// were seen in a log. If the clock jumps back by less than an hour, the last second continues
    /// with higher counters.
    pub(super) fn next(&self, now: UnixMs) -> Option<MessageId> {
        let node = self.node?;
        let mut last = self.last.locked();

        let latest = (now.0 / 1000).saturating_add(AHEAD_MAX);
        if last.floor > latest {
            last.floor = 0;
        }
        if last.second > latest {
            last.second = 0;
            last.number = 0;
            last.resets += 1;
        }

        let second = last.floor.max(now.0 / 1000);
        if second > last.second {
            last.second = second;
            last.number = 0;
        } else if last.number + 1 < 1 << NUMBER_BITS {
            last.number += 1;
        } else {
            last.second += 1;
            last.number = 0;
        }

        let counter = self.counter_prefix(&last) << NUMBER_BITS | last.number;
        Some(MessageId { second: last.second, counter, node })
    }

    /// The upper part of the counter in the current sequence.
    fn counter_prefix(&self, last: &Sequence) -> u64 {
        (self.start + last.resets) & ((1 << START_BITS) - 1)
    }

    /// Notes an id that was found in a log.
    pub(super) fn seen(&self, id: MessageId) {
        if Some(id.node) != self.node {
            return;
        }
        let mut last = self.last.locked();
        if id.counter >> NUMBER_BITS != self.counter_prefix(&last) {
            last.floor = last.floor.max(id.second.saturating_add(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_grow_despite_clock_jumps_and_restarts() {
        let ids = IdGenerator::of_start(7, 5);
        let first = ids.next(UnixMs(100_500)).unwrap();
        let second = ids.next(UnixMs(100_900)).unwrap();
        let stepped_back = ids.next(UnixMs(40_000)).unwrap();
        assert!(first < second && second < stepped_back);
        assert_eq!((stepped_back.second, stepped_back.counter), (100, 5 << NUMBER_BITS | 2));
        // An id of this process appears in the log.
        ids.seen(stepped_back);
        assert_eq!(ids.next(UnixMs(40_000)).unwrap().counter, 5 << NUMBER_BITS | 3);

        let restarted = IdGenerator::of_start(7, 4);
        restarted.seen(stepped_back);
        restarted.seen(MessageId { second: 900, counter: 0, node: 8 });
        assert!(restarted.next(UnixMs(50_000)).unwrap() > stepped_back);
        assert_eq!(restarted.next(UnixMs(200_000)).unwrap().second, 200);
    }

    #[test]
    fn ids_follow_a_corrected_clock() {
        let (ids, year) = (IdGenerator::of_start(7, 5), UnixMs(365 * 86_400_000));
        let first = ids.next(UnixMs(100_000)).unwrap();
        let wrong = ids.next(year).unwrap();
        let corrected = ids.next(UnixMs(100_000)).unwrap();
        assert!(corrected.second == 100 && corrected != first);
        let restarted = IdGenerator::of_start(7, 4);
        restarted.seen(wrong);
        assert_eq!(restarted.next(UnixMs(200_000)).unwrap().second, 200);
    }

    #[test]
    fn restart_does_not_repeat_unseen_ids() {
        let given: Vec<_> = {
            let ids = IdGenerator::of_start(7, 5);
            (0..10).filter_map(|_| ids.next(UnixMs(100_000))).collect()
        };
        let restarted = IdGenerator::of_start(7, 6);
        restarted.seen(given[3]);
        let again: Vec<_> = (0..20).filter_map(|_| restarted.next(UnixMs(99_000))).collect();
        assert!(again.iter().all(|id| !given.contains(id) && id.is_writable()));
        let unseen = IdGenerator::of_start(7, u16::MAX);
        assert!(!given.contains(&unseen.next(UnixMs(100_000)).unwrap()));
    }

    #[test]
    fn full_second_continues_in_the_next() {
        let ids = IdGenerator::of_start(7, u16::MAX);
        ids.last.lock().unwrap().second = 100;
        ids.last.lock().unwrap().number = (1 << NUMBER_BITS) - 2;
        let last = ids.next(UnixMs(100_000)).unwrap();
        assert_eq!((last.second, last.is_writable()), (100, true));
        let next = ids.next(UnixMs(100_000)).unwrap();
        assert_eq!((next.second, next.counter), (101, ids.start << NUMBER_BITS));
    }

    #[test]
    fn node_number_beyond_two_digits_gets_no_ids() {
        assert!(IdGenerator::new(NODE_IN_ID_MAX).next(UnixMs(0)).is_some());
        assert!(IdGenerator::new(NODE_IN_ID_MAX + 1).next(UnixMs(0)).is_none());
    }
}
