//! The queue between callers and the writer thread.
//!
//! Callers are tasks of an async runtime, so an append must not wait for the disk. It adds records
//! to this queue under a mutex, which the writer never holds during a system call. Callers await
//! `Log::room` first, which bounds the queue. A caller that does not is blocked at the hard bound
//! by a condition variable. This cannot deadlock the runtime, because the writer has its own thread
//! and always makes progress or fails.

use std::collections::VecDeque;

use super::{
    Done,
    cache::Ticket,
    patch::Patch,
    record::{HEADER, Record},
};
use crate::limits::{
    LOG_FLUSH_BYTES_MAX, LOG_QUEUE_BYTES_HARD, LOG_QUEUE_BYTES_SOFT, LOG_QUEUE_RECORDS_HARD,
    LOG_QUEUE_RECORDS_SOFT, LOG_RECORD_OVERHEAD,
};

/// Bytes of the records in one flush. Leaves room for the release and the marker that the writer
/// adds.
pub(super) const FLUSH_RECORDS_BYTES_MAX: usize = LOG_FLUSH_BYTES_MAX - 4 * HEADER;

/// One queued record, a repair, or only a request to report when everything before it is durable.
pub(super) struct Item {
    pub(super) record: Option<Record>,
    /// The number that identifies the entry in the cache, if the record is an entry.
    pub(super) ticket: Option<Ticket>,
    /// Bytes that repair a damaged part of a segment.
    pub(super) patch: Option<Patch>,
    /// The caller's callback. Of the items that one call queues, only the last has it.
    pub(super) done: Option<Done>,
    /// Whether it must be in the same flush as the item before it.
    pub(super) joined: bool,
}

impl Item {
    fn disk_bytes(&self) -> usize {
        self.record.as_ref().map_or(0, Record::bytes)
    }

    fn memory_bytes(&self) -> usize {
        let payload = self.record.as_ref().map_or(0, |record| record.payload.len());
        LOG_RECORD_OVERHEAD + payload + self.patch.as_ref().map_or(0, |patch| patch.bytes.len())
    }
}

/// Result of [`Queue::take`].
pub(super) enum NextBatch {
    /// Records for one flush.
    Batch(Vec<Item>),
    /// The first record needs this many bytes; the segment has less left.
    NoRoom(usize),
    /// The queue is empty.
    Empty,
}

/// Records that wait for the writer.
#[derive(Default)]
pub(super) struct Queue {
    items: VecDeque<Item>,
    memory_bytes: usize,
}

impl Queue {
    pub(super) fn push(&mut self, item: Item) {
        self.memory_bytes += item.memory_bytes();
        self.items.push_back(item);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Whether callers that await `Log::room` may append.
    pub(super) fn has_room(&self) -> bool {
        self.memory_bytes < LOG_QUEUE_BYTES_SOFT && self.items.len() < LOG_QUEUE_RECORDS_SOFT
    }

    /// Whether an append must block.
    pub(super) fn is_full(&self) -> bool {
        self.memory_bytes >= LOG_QUEUE_BYTES_HARD || self.items.len() >= LOG_QUEUE_RECORDS_HARD
    }

    /// Takes all records that fit into one flush and into `space` bytes of the segment.
    /// `None` means that the segment has no room for any further flush.
    pub(super) fn take(&mut self, space: Option<usize>) -> NextBatch {
        // The smallest possible batch is the first item with all items that are joined to it.
        let Some(first_bytes) = self.items.front().map(Item::disk_bytes) else {
            return NextBatch::Empty;
        };
        let joined = self.items.iter().skip(1).take_while(|item| item.joined);
        let smallest_batch_bytes = first_bytes + joined.map(Item::disk_bytes).sum::<usize>();
        let limit = space.map_or(0, |space| space.min(FLUSH_RECORDS_BYTES_MAX));
        if smallest_batch_bytes > limit || space.is_none() {
            return NextBatch::NoRoom(smallest_batch_bytes);
        }

        // The batch may end only before an item that is not joined to its predecessor.
        let mut bytes = 0;
        let mut batch_len = 0;
        for (at, item) in self.items.iter().enumerate() {
            bytes += item.disk_bytes();
            if bytes > limit {
                break;
            }
            if self.items.get(at + 1).is_none_or(|next| !next.joined) {
                batch_len = at + 1;
            }
        }

        let batch: Vec<Item> = self.items.drain(..batch_len).collect();
        self.memory_bytes -= batch.iter().map(Item::memory_bytes).sum::<usize>();
        NextBatch::Batch(batch)
    }

    /// Takes everything, after a failure.
    pub(super) fn drain(&mut self) -> Vec<Item> {
        self.memory_bytes = 0;
        self.items.drain(..).collect()
    }
}
