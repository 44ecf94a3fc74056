//! Damaged records, and the bytes that repair them.

use std::collections::BTreeMap;

/// Places of damaged entries, as generation and offset, with the lengths of their payloads.
pub(super) type Damaged = BTreeMap<(u64, u64), usize>;

/// The right content of a damaged part of a segment.
pub(super) struct Patch {
    pub(super) generation: u64,
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
}
