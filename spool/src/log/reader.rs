//! Reads entries from their segments, and handles damage (docs/internals/log-format.md §6).
//!
//! Files are read on the caller's thread, without the log's lock. A failed read is repeated a few
//! times. If the bytes are still wrong, only that entry counts as damaged, and awaits repair. If
//! the file cannot be read at all, the whole log ends.

use std::{ops::Range, sync::atomic::Ordering};

use bytes::Bytes;

use super::{
    Entry, GroupId, Log, LogError, Position,
    fault::ReadFault,
    index::Place,
    mark,
    record::{HEADER, Kind, Stamp, padded, parse},
    segment,
    slots::Slot,
    writer::Shared,
};
use crate::{env::DiskFile, limits::LOG_READ_TRIES};

impl Log {
    /// Reads the entries of an index range, until `bytes_max` payload bytes are reached; at least
    /// one entry. Blocks on the disk if they are not in the cache. Verifies the checksum of every
    /// record.
    ///
    /// # Errors
    /// `Missing` for the first index that is not in the log. `DamagedEntry` if an entry is damaged,
    /// and other replicas may have it. `Damaged` or `Disk` if the disk does not return what it
    /// stores: then the log has ended, and the process must exit.
    pub fn read(
        &self,
        group: GroupId,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, LogError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in range {
            if bytes >= bytes_max && !entries.is_empty() {
                break;
            }
            let entry = match self.locate(group, index)? {
                Place::Memory(entry) => entry,
                Place::Disk { slot, file, stamp } => {
                    self.read_disk(group, index, slot, &*file, stamp)?
                }
            };
            bytes += entry.payload.len();
            entries.push(entry);
        }
        Ok(entries)
    }

    /// Returns the place of an entry.
    pub(super) fn locate(&self, group: GroupId, index: u64) -> Result<Place, LogError> {
        let state = self.inner.shared.lock();
        match &state.failed {
            Some(error) => Err(error.clone()),
            None => state.index.locate(group, index).ok_or(LogError::Missing { group, index }),
        }
    }

    /// Reads an entry from its segment and verifies it. After a failure it drops the cached pages
    /// and tries again, because the fault may be in memory, or the disk may be briefly unreachable.
    fn read_disk(
        &self,
        group: GroupId,
        index: u64,
        slot: Slot,
        file: &dyn DiskFile,
        stamp: Stamp,
    ) -> Result<Entry, LogError> {
        let mut tries = 1;
        loop {
            let fault = match slot.read(group, index, file, stamp) {
                Ok(payload) => {
                    let position = Position { term: slot.term, index };
                    return Ok(Entry { position, payload });
                }
                Err(fault) => fault,
            };
            // The segment may have been reused during the read. Then the entry is gone, not
            // damaged.
            match self.locate(group, index)? {
                Place::Disk { slot: current_slot, .. } if current_slot == slot => {}
                _ => return Err(LogError::Missing { group, index }),
            }
            if tries == LOG_READ_TRIES {
                return Err(self.report_damage(group, index, slot, fault));
            }

            metrics::counter!("ppsw_log_read_retries_total").increment(1);
            tries += 1;
            file.uncache(slot.offset.into(), padded(slot.len as usize) as u64);
            std::thread::sleep(fault.pause());
        }
    }

    /// Handles an entry that could not be read. Wrong bytes are noted for repair, and any other
    /// fault ends the log. Returns the error for the reader.
    fn report_damage(&self, group: GroupId, index: u64, slot: Slot, fault: ReadFault) -> LogError {
        let shared = &*self.inner.shared;
        let name = segment::name(slot.generation);
        let offset = slot.offset.into();
        let ReadFault::Wrong(what) = fault else {
            return shared.fail_as_damaged(&name, offset, fault);
        };

        shared.lock().damaged.insert((slot.generation, offset), slot.len as usize);
        let file = shared.dir.join(name).display().to_string();
        LogError::DamagedEntry { group, index, file, offset, what }
    }
}

impl Slot {
    /// Reads the payload of the entry in this slot.
    pub(super) fn read(
        self,
        group: GroupId,
        index: u64,
        file: &dyn DiskFile,
        stamp: Stamp,
    ) -> Result<Bytes, ReadFault> {
        let len = self.len as usize;
        let mut bytes = vec![0; padded(len)];
        file.read_at(self.offset.into(), &mut bytes)?;
        let parsed = parse(stamp, &bytes).map_err(|fault| ReadFault::Wrong(fault.to_string()))?;
        let found = (parsed.kind, parsed.group, parsed.term, parsed.index, parsed.len);
        if found != (Kind::Entry, group, self.term, index, len) {
            return Err(ReadFault::Wrong(format!(
                "entry {index} of group {group} expected, found {found:?}"
            )));
        }
        Ok(Bytes::from(bytes).slice(HEADER..HEADER + len))
    }
}

impl Shared {
    /// Ends the log because required bytes could not be read. Marks it as damaged, so that no later
    /// start uses it. Returns the error that ended the log.
    ///
    /// If the disk reports read errors but accepts the mark, it works and has lost data: this is
    /// damage. If it does not accept the mark either, the whole disk may be unreachable, and intact
    /// when it comes back.
    pub(super) fn fail_as_damaged(&self, file: &str, offset: u64, fault: ReadFault) -> LogError {
        let (what, metric_label) = match &fault {
            ReadFault::Wrong(what) => (what.clone(), "wrong"),
            ReadFault::Short => ("the file ends too early".to_owned(), "wrong"),
            ReadFault::Unreadable(error) => (format!("it cannot be read: {error}"), "unreadable"),
        };
        let damage =
            LogError::Damaged { file: self.dir.join(file).display().to_string(), offset, what };

        let mark_result = mark::set(&*self.disk, &self.dir, &damage);
        if let Err(error) = &mark_result {
            tracing::error!(%error, "cannot write the marker file for a damaged log");
        }

        let error = match fault {
            ReadFault::Unreadable(error) if mark_result.is_err() => LogError::Disk(format!(
                "{} cannot be read at byte {offset}: {error}",
                self.dir.join(file).display()
            )),
            _ => damage,
        };
        metrics::counter!("ppsw_log_damaged_total", "how" => metric_label).increment(1);
        self.fail(&error)
    }

    /// Ends the log and notifies everyone who waits. Only the first error counts; returns it.
    pub(super) fn fail(&self, error: &LogError) -> LogError {
        let mut state = self.lock();
        if let Some(first_error) = &state.failed {
            return first_error.clone();
        }
        tracing::error!(%error, "the log has failed; the process must exit");
        state.failed = Some(error.clone());
        self.ended.store(true, Ordering::Release);
        let waiting = state.queue.drain();
        let callbacks = std::mem::take(&mut state.on_failure);
        drop(state);

        self.work.notify_all();
        self.room.notify_waiters();
        self.space.notify_all();
        self.scrubs.notify_all();
        for done in waiting.into_iter().filter_map(|item| item.done) {
            done(Err(error.clone()));
        }
        for callback in callbacks {
            callback(error.to_string());
        }
        error.clone()
    }
}
