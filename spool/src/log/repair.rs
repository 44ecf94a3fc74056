//! Repairs damaged records in place (docs/internals/log-format.md §11).
//!
//! An intact copy of the entry comes from another replica or from [`Log::correct`].
//! [`Log::restore`] encodes it as a [`Patch`], which holds the bytes of the whole record, and
//! queues that for the writer thread. The writer overwrites the record, and reads it back.
//!
//! The writer makes the repair, because only the writer frees segments. Any other thread might
//! write into a file that has been reused.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    Done, Entry, GroupId, Log, LogError, Position,
    active::sync_error,
    fault::ReadFault,
    index::Place,
    patch::Patch,
    queue::Item,
    record::{FLAG, HEADER, Kind, Record, Stamp, correct_bit, field, padded, u32_at},
    segment,
    slots::Slot,
    writer::{Shared, State},
};
use crate::env::DiskFile;

impl Log {
    /// The damaged entries that were found, are not repaired yet and are still needed.
    #[must_use]
    pub fn damaged_entries(&self) -> Vec<(GroupId, u64)> {
        let mut state = self.inner.shared.lock();
        let State { damaged, index, .. } = &mut *state;
        // Damage in a segment that has been released no longer needs a repair.
        damaged.retain(|(generation, _), _| index.segment(*generation).is_some());
        let places = damaged.keys();
        let entries = places.filter_map(|&(generation, offset)| index.entry_at(generation, offset));
        entries.map(|entry| (entry.group, entry.index)).collect()
    }

    /// Reconstructs a damaged entry without other nodes, which works if it is still in memory or
    /// only one of its bits is wrong. See [`correct_bit`] for `is_last_copy`. Blocks on the disk.
    pub(crate) fn correct(
        &self,
        group: GroupId,
        index: u64,
        is_last_copy: bool,
    ) -> Result<Option<Entry>, LogError> {
        let (slot, file, stamp) = match self.locate(group, index)? {
            Place::Memory(entry) => return Ok(Some(entry)),
            Place::Disk { slot, file, stamp } => (slot, file, stamp),
        };

        // Read the record once more, because the fault may have been transient.
        let position = Position { term: slot.term, index };
        if let Ok(payload) = slot.read(group, index, &*file, stamp) {
            return Ok(Some(Entry { position, payload }));
        }

        // Try to correct one bit, and accept the result only if it is the expected entry.
        let Some(mut bytes) = read_record(slot, &*file) else { return Ok(None) };
        let corrected = correct_bit(stamp, &mut bytes, is_last_copy).filter(|record| {
            record.kind == Kind::Entry
                && record.group == group
                && record.term == slot.term
                && record.index == index
                && record.len == slot.len as usize
        });
        Ok(corrected.map(|record| Entry { position, payload: payload_of(bytes, record.len) }))
    }

    /// The payload of a damaged entry as it stands on the disk. `None` if the entry is gone, or
    /// cannot be read.
    pub(crate) fn damaged_payload(&self, group: GroupId, index: u64) -> Option<Bytes> {
        let Ok(Place::Disk { slot, file, .. }) = self.locate(group, index) else { return None };
        Some(payload_of(read_record(slot, &*file)?, slot.len as usize))
    }

    /// Writes a damaged entry again. `entry` comes from another replica, or from [`Self::correct`].
    ///
    /// Reports `Missing` if the entry is not in the log any more, and `Misuse` if these are not the
    /// bytes that were written here. The log ends if the disk does not keep the bytes.
    pub(crate) fn restore(&self, group: GroupId, entry: &Entry, done: Done) {
        match self.build_patch(group, entry) {
            Ok(patch) => self.inner.shared.repair(patch, done),
            Err(error) => done(Err(error)),
        }
    }

    /// Builds the bytes that replace the record of `entry`.
    fn build_patch(&self, group: GroupId, entry: &Entry) -> Result<Patch, LogError> {
        let Position { term, index } = entry.position;
        let state = self.inner.shared.lock();
        let Some((slot, is_first)) = state.index.locate_record(group, index) else {
            return Err(LogError::Missing { group, index });
        };
        let Some(segment) = state.index.segment(slot.generation) else {
            return Err(LogError::Missing { group, index });
        };
        let file = Arc::clone(&segment.file);
        let stamp = segment.stamp;
        drop(state);

        if slot.term != term || slot.len as usize != entry.payload.len() {
            return Err(mismatch_error(group, index));
        }

        let payload = entry.payload.clone();
        let mut record = Record { kind: Kind::Entry, flag: is_first, group, term, index, payload };
        let mut header = record.header(stamp);

        // If the header on the disk still describes this entry, verify the copy against it.
        let mut stored_header = [0; HEADER];
        if file.read_at(slot.offset.into(), &mut stored_header).is_ok()
            && has_same_fields(&stored_header, &record, stamp)
        {
            // The old checksum shows whether these are the bytes that were written.
            record.flag = stored_header[field::FLAGS] != 0;
            header = record.header(stamp);
            // One differing bit is taken for damage in the stored checksum. So is a larger
            // difference if the payloads are equal. Otherwise `entry` is not the original.
            let crc_difference = u32_at(&stored_header, field::CRC) ^ u32_at(&header, field::CRC);
            if crc_difference.count_ones() > 1
                && self.damaged_payload(group, index).as_ref() != Some(&record.payload)
            {
                return Err(mismatch_error(group, index));
            }
        }

        let mut bytes = header.to_vec();
        bytes.extend_from_slice(&record.payload);
        bytes.resize(record.bytes(), 0);
        Ok(Patch { generation: slot.generation, offset: slot.offset.into(), bytes })
    }

    /// Marks the whole log as damaged because no node can restore an entry, and returns the error.
    pub(crate) fn give_up(&self, group: GroupId, index: u64) -> LogError {
        match self.locate(group, index) {
            Ok(Place::Disk { slot, .. }) => {
                let what = format!("no node has entry {index} of group {group}");
                let name = segment::name(slot.generation);
                self.inner.shared.fail_as_damaged(&name, slot.offset.into(), ReadFault::Wrong(what))
            }
            Ok(Place::Memory(_)) => LogError::Missing { group, index },
            Err(error) => error,
        }
    }
}

/// Whether a header has the fields of this record, whatever its flag and its checksum.
fn has_same_fields(header: &[u8; HEADER], record: &Record, stamp: Stamp) -> bool {
    let expected = record.header(stamp);
    header[field::LEN..field::FLAGS] == expected[field::LEN..field::FLAGS]
        && header[field::FLAGS] <= FLAG
        && header[field::RESERVED..] == expected[field::RESERVED..]
}

fn mismatch_error(group: GroupId, index: u64) -> LogError {
    LogError::Misuse(format!("another entry {index} of group {group}"))
}

/// Reads the header, payload and padding of a record without verifying them.
fn read_record(slot: Slot, file: &dyn DiskFile) -> Option<Vec<u8>> {
    let mut bytes = vec![0; padded(slot.len as usize)];
    file.read_at(slot.offset.into(), &mut bytes).ok()?;
    Some(bytes)
}

fn payload_of(record: Vec<u8>, len: usize) -> Bytes {
    Bytes::from(record).slice(HEADER..HEADER + len)
}

impl Shared {
    /// Queues a repair for the writer.
    pub(super) fn repair(&self, patch: Patch, done: Done) {
        let mut state = self.lock();
        if let Some(error) = state.failed.clone() {
            drop(state);
            return done(Err(error));
        }
        if state.closed {
            drop(state);
            return done(Err(LogError::Disk("the log is closed".to_owned())));
        }

        state.queue.push(Item {
            record: None,
            ticket: None,
            patch: Some(patch),
            done: Some(done),
            joined: false,
        });
        self.wake(state);
    }

    /// Writes a patch, syncs it, and reads it back from the medium. Only the writer calls this.
    ///
    /// # Errors
    /// The log must end: the disk does not keep what is written.
    pub(super) fn write_patch(&self, patch: &Patch) -> Result<(), LogError> {
        let Patch { generation, offset, bytes } = patch;
        let file = match self.lock().index.segment(*generation) {
            Some(segment) => Arc::clone(&segment.file),
            // Nobody needs the segment any more.
            None => return Ok(()),
        };
        let name = segment::name(*generation);
        file.write_at(*offset, &[bytes])
            .map_err(|e| self.fail_as_damaged(&name, *offset, e.into()))?;
        file.sync_data().map_err(|e| sync_error(&self.dir.join(&name), &e))?;

        let mut written = vec![0; bytes.len()];
        file.uncache(*offset, bytes.len() as u64);
        file.read_at(*offset, &mut written)
            .map_err(|e| self.fail_as_damaged(&name, *offset, e.into()))?;
        if written != *bytes {
            let what = "it was written again, and is still wrong".to_owned();
            return Err(self.fail_as_damaged(&name, *offset, ReadFault::Wrong(what)));
        }

        self.lock().damaged.remove(&(*generation, *offset));
        metrics::counter!("ppsw_log_repairs_total").increment(1);
        tracing::warn!(file = name, offset, "a damaged record of the log was repaired");
        Ok(())
    }
}
