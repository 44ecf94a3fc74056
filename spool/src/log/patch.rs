//! Damaged records, and the bytes that repair them.

use std::collections::BTreeMap;

/// Maps the place of each damaged entry to the length of its payload. A place is the generation
/// (the number) of a segment and the offset in it.
pub(super) type Damaged = BTreeMap<(u64, u64), usize>;

/// The right content of a damaged part of a segment.
pub(super) struct Patch {
    pub(super) generation: u64,
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
}
