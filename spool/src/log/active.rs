//! The segment that is being written: its flushes, its seal, and the beginning of the next one
//! (docs/internals/log-format.md §3, §4).
//!
//! The writer collects records in a [`Frame`]. [`ActiveSegment::write`] adds the commit marker,
//! writes the frame, and syncs. When the segment is full, its successor is made durable first, and
//! only then is it sealed. So a seal proves that there must be a next segment.
//!
//! A release is a record that declares older segments unneeded.
//!
//! A finished segment looks like this:
//!
//! ```text
//! header | head, marker | records, marker | ... | records, marker | seal | unused
//! ```

use std::{
    collections::VecDeque,
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use bytes::Bytes;
use ppsw_base::{Clock, SystemClock};

use super::{
    LogError,
    record::{ALIGN, HEADER, Kind, MARKER, Record, Stamp, add_check, marker},
    segment::{SEGMENT_HEADER, header, name},
};
use crate::{
    env::{Disk, DiskFile, is_full},
    faults::{self, Fault},
};

/// Payloads up to this size are copied next to their headers. Longer ones are written from their
/// own buffers.
const COPIED_PAYLOAD_BYTES_MAX: usize = 8 * 1024;

/// Bytes of a flush besides the callers' records: a release and the marker.
const FLUSH_OVERHEAD: usize = HEADER + MARKER;

/// Bytes at the end of a segment for the seal and a confirmation before it.
const ENDING_BYTES: usize = MARKER + HEADER;

/// Bytes that each ordinary flush leaves free: for the ending, and for a flush with only a release.
///
/// On a full disk, the next segment can begin only in the file of an old one, and that file becomes
/// free only after a release has been written. So the release must always fit into this segment.
const RESERVED_BYTES: usize = FLUSH_OVERHEAD + ENDING_BYTES;

/// The bytes of one flush. The writer reuses its frame, so that the buffer stays allocated.
#[derive(Default)]
pub(super) struct Frame {
    /// Copies of the headers, the padding and the short payloads.
    staged: Vec<u8>,
    /// What to write, in order.
    pieces: Vec<Piece>,
    /// Total length of the pieces.
    len: usize,
    /// Number of records.
    record_count: u32,
    /// Checksum over the records, for the commit marker.
    checksum: u32,
}

/// A part of a frame.
enum Piece {
    /// A range of [`Frame::staged`].
    Staged(Range<usize>),
    /// A long payload, which is not copied.
    Shared(Bytes),
}

impl Frame {
    /// Empties the frame.
    pub(super) fn clear(&mut self) {
        self.staged.clear();
        self.pieces.clear();
        self.len = 0;
        self.record_count = 0;
        self.checksum = 0;
    }

    /// Adds a record. Returns its offset in the frame.
    pub(super) fn push(&mut self, stamp: Stamp, record: &Record) -> u64 {
        let begin = self.len;
        let record_header = record.header(stamp);
        self.checksum = add_check(self.checksum, &record_header);
        self.record_count += 1;
        self.stage(&record_header);
        if record.payload.len() <= COPIED_PAYLOAD_BYTES_MAX {
            self.stage(&record.payload);
        } else {
            self.pieces.push(Piece::Shared(record.payload.clone()));
            self.len += record.payload.len();
        }
        let padding = begin + record.bytes() - self.len;
        self.stage(&[0; ALIGN][..padding]);
        begin as u64
    }

    /// Adds bytes to the last staged piece.
    fn stage(&mut self, bytes: &[u8]) {
        let begin = self.staged.len();
        self.staged.extend_from_slice(bytes);
        self.len += bytes.len();
        match self.pieces.last_mut() {
            Some(Piece::Staged(range)) => range.end = self.staged.len(),
            _ => self.pieces.push(Piece::Staged(begin..self.staged.len())),
        }
    }

    fn slices(&self) -> Vec<&[u8]> {
        let pieces = self.pieces.iter().map(|piece| match piece {
            Piece::Staged(range) => self.staged.get(range.clone()).unwrap_or_default(),
            Piece::Shared(bytes) => bytes,
        });
        pieces.collect()
    }
}

/// Free files that wait for reuse, with their sizes.
pub(super) type FreeFiles = VecDeque<(PathBuf, u64)>;

/// Called when the disk is full: waits, and returns whether to try again.
pub(super) type WaitForSpace<'a> = dyn Fn(&io::Error) -> bool + 'a;

/// For callers that do not wait for space.
pub(super) const NEVER_WAIT: &WaitForSpace<'static> = &|_| false;

/// Source of files for new segments.
pub(super) struct FileSupply<'a> {
    /// Takes a free file or the spare, if there is one.
    pub(super) take_file: &'a dyn Fn() -> Option<PathBuf>,
    pub(super) wait_for_space: &'a WaitForSpace<'a>,
}

/// The segment being written.
pub(super) struct ActiveSegment {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) path: PathBuf,
    pub(super) stamp: Stamp,
    /// Offset of the next flush.
    pub(super) offset: u64,
    /// Size of the file.
    pub(super) size: u64,
    /// Number of flushes so far, including the head: the number of the next one.
    pub(super) flushes: u64,
    /// The last flush has records, and nothing behind it proves yet that it was synced.
    ///
    /// If such a flush were damaged, recovery would take it for a torn write and drop it, although
    /// it was acknowledged. So the writer adds a confirmation when it is idle.
    pub(super) unconfirmed: bool,
}

/// Content and size of a new segment.
pub(super) struct SegmentPlan<'a> {
    pub(super) generation: u64,
    /// The oldest generation that is needed; this one if no earlier one is.
    pub(super) released: u64,
    /// Offset at which the previous segment ends, or 0 for the first segment of a log.
    pub(super) previous_end: u64,
    /// Records with the state of all groups.
    pub(super) records: &'a [Record],
    /// Size of the file, unless the records need more.
    pub(super) segment_bytes: u64,
    /// Length of the first record after the head.
    pub(super) first_record_bytes: usize,
}

impl ActiveSegment {
    /// Begins a segment, in a free file if there is one. When this returns, the segment is valid:
    /// its name was durable before anything was written into it, and its head is synced.
    ///
    /// # Errors
    /// `Disk`; `NoSpace` if the disk is full and `supply` does not wait.
    pub(super) fn begin(
        disk: &dyn Disk,
        dir: &Path,
        supply: &FileSupply<'_>,
        plan: &SegmentPlan<'_>,
    ) -> Result<Self, LogError> {
        let path = dir.join(name(plan.generation));
        let stamp = Stamp { generation: plan.generation, salt: rand::random() };
        let mut frame = Frame::default();
        frame.push(stamp, &Record::plain(Kind::Head, plan.released, plan.previous_end));
        for record in plan.records {
            frame.push(stamp, record);
        }
        // The file must hold the head and a flush with the record that is waiting for this segment.
        // Otherwise a record that is larger than a usual segment could never be written.
        let head_bytes = SEGMENT_HEADER + frame.len + MARKER;
        let min_size =
            (head_bytes + FLUSH_OVERHEAD + plan.first_record_bytes + RESERVED_BYTES) as u64;
        let size = plan.segment_bytes.max(min_size);

        let file = supply.allocated_file(disk, &path, size).map_err(|e| begin_error(&path, &e))?;
        // A reused file may be longer than was asked for.
        let size = file.len().map_err(|e| begin_error(&path, &e))?;

        // Sync the name before writing. Otherwise a power cut could undo the rename, and the free
        // file would contain records of this generation, whose number will be used again.
        disk.sync_dir(dir).map_err(|e| sync_error(dir, &e))?;
        retry_while_full(supply.wait_for_space, || file.write_at(0, &[&header(stamp)]))
            .map_err(|e| begin_error(&path, &e))?;

        let offset = SEGMENT_HEADER as u64;
        let mut active = Self { file, path, stamp, offset, size, flushes: 0, unconfirmed: false };
        active.write(&mut frame, supply.wait_for_space)?;
        // The seal of the previous segment confirms the head, as a later flush does for other
        // flushes.
        active.unconfirmed = false;
        Ok(active)
    }

    /// How many bytes of records fit into the next flush. `None` if even a flush without any would
    /// cut into [`RESERVED_BYTES`].
    pub(super) fn space(&self) -> Option<usize> {
        let left = self.size.checked_sub(self.offset)?;
        usize::try_from(left).ok()?.checked_sub(FLUSH_OVERHEAD + RESERVED_BYTES)
    }

    /// Whether a confirmation still fits in front of the seal.
    pub(super) const fn confirmable(&self) -> bool {
        self.offset + ENDING_BYTES as u64 <= self.size
    }

    /// Whether a release without any other record still fits in front of the seal.
    ///
    /// Unlike [`Self::space`], this may use the reserve. The seal takes [`HEADER`] bytes.
    pub(super) const fn releasable(&self) -> bool {
        self.offset + (FLUSH_OVERHEAD + HEADER) as u64 <= self.size
    }

    /// Writes and syncs a flush with its marker. Returns its offset.
    ///
    /// # Errors
    /// `Disk`, `NoSpace`. Then the log has ended, and nothing more may be written.
    pub(super) fn write(
        &mut self,
        frame: &mut Frame,
        wait_for_space: &WaitForSpace<'_>,
    ) -> Result<u64, LogError> {
        let start = self.offset;
        self.unconfirmed = frame.record_count > 0;
        let commit_marker = marker(self.flushes, start, frame.record_count, frame.checksum);
        frame.push(self.stamp, &commit_marker);
        self.write_synced(start, &frame.slices(), wait_for_space)?;
        metrics::counter!("ppsw_log_bytes_total").increment(frame.len as u64);
        self.offset += frame.len as u64;
        self.flushes += 1;
        Ok(start)
    }

    /// Marks this segment as complete, after its successor has become valid.
    ///
    /// # Errors
    /// `Disk`, `NoSpace`.
    pub(super) fn seal(&self, wait_for_space: &WaitForSpace<'_>) -> Result<(), LogError> {
        let seal = Record::plain(Kind::Seal, self.stamp.generation + 1, self.offset);
        self.write_synced(self.offset, &[&seal.header(self.stamp)], wait_for_space)
    }

    /// Writes the bytes of `range` again, then zeros up to `zero_to`, and syncs. Recovery may have
    /// read the bytes from the page cache only, and bytes behind the end must never be read.
    ///
    /// # Errors
    /// `Disk`.
    pub(super) fn rewrite(
        &self,
        image: &[u8],
        range: Range<usize>,
        zero_to: usize,
    ) -> Result<(), LogError> {
        let zeros = vec![0; zero_to.saturating_sub(range.end)];
        let bytes = image.get(range.clone()).unwrap_or_default();
        self.write_synced(range.start as u64, &[bytes, &zeros], NEVER_WAIT)
    }

    /// Writes `bufs` at `offset` and syncs the file.
    ///
    /// A write that failed on a full disk may be repeated: nothing was written behind it, and
    /// nobody was told that it succeeded. A failed sync must not be repeated, because the kernel
    /// may treat pages as clean that never reached the disk.
    fn write_synced(
        &self,
        offset: u64,
        bufs: &[&[u8]],
        wait_for_space: &WaitForSpace<'_>,
    ) -> Result<(), LogError> {
        if let Err(error) = retry_while_full(wait_for_space, || self.file.write_at(offset, bufs)) {
            let operation = format!("writing {} at {offset}", self.path.display());
            return Err(LogError::from_io(&operation, &error));
        }

        let sync_start: Instant = SystemClock.instant();
        if !faults::active(Fault::SkipSync) {
            self.file.sync_data().map_err(|e| sync_error(&self.path, &e))?;
        }
        let sync_time = SystemClock.instant().saturating_duration_since(sync_start);
        metrics::histogram!("ppsw_log_sync_seconds").record(sync_time.as_secs_f64());
        metrics::counter!("ppsw_log_syncs_total").increment(1);
        Ok(())
    }
}

impl FileSupply<'_> {
    /// Like [`Self::reuse_or_create`], but extends a reused file that is shorter than `bytes`.
    fn allocated_file(
        &self,
        disk: &dyn Disk,
        path: &Path,
        bytes: u64,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.reuse_or_create(disk, path, bytes)?;
        if file.len()? < bytes {
            retry_while_full(self.wait_for_space, || file.allocate(bytes))?;
        }
        Ok(file)
    }

    /// Returns a file under its new name: a free file, the spare, or a new file of `bytes`. After
    /// each wait for space it looks for a free file again.
    fn reuse_or_create(
        &self,
        disk: &dyn Disk,
        path: &Path,
        bytes: u64,
    ) -> io::Result<Arc<dyn DiskFile>> {
        loop {
            if let Some(reusable_path) = (self.take_file)() {
                retry_while_full(self.wait_for_space, || disk.rename(&reusable_path, path))?;
                return disk.open(path);
            }
            match create(disk, path, bytes) {
                Err(error) if is_full(&error) && (self.wait_for_space)(&error) => {}
                done => return done,
            }
        }
    }
}

/// Creates and allocates a file. Leaves nothing behind if that fails.
pub(super) fn create(disk: &dyn Disk, path: &Path, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
    let file = disk.create(path)?;
    match file.allocate(bytes) {
        Ok(()) => Ok(file),
        Err(error) => {
            // If this fails, the name stays taken and the next try reports that.
            let _ = disk.remove(path);
            Err(error)
        }
    }
}

/// Repeats `work` while the disk is full and `wait_for_space` agrees.
fn retry_while_full<T>(
    wait_for_space: &WaitForSpace<'_>,
    mut work: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    loop {
        match work() {
            Err(error) if is_full(&error) && wait_for_space(&error) => {}
            done => return done,
        }
    }
}

fn begin_error(path: &Path, error: &io::Error) -> LogError {
    LogError::from_io(&format!("beginning {}", path.display()), error)
}

/// Error for a failed sync. Whatever the reason, the page cache cannot be trusted any more.
pub(super) fn sync_error(path: &Path, error: &io::Error) -> LogError {
    LogError::Disk(format!("syncing {}: {error}", path.display()))
}

impl LogError {
    /// A failed operation on a file. It is never retried, even if the disk is only full.
    pub(super) fn disk(operation: &str, path: &Path, error: &io::Error) -> Self {
        Self::Disk(format!("{operation} {}: {error}", path.display()))
    }

    /// A failed disk operation other than a sync. A full disk is reported as `NoSpace`.
    pub(super) fn from_io(operation: &str, error: &io::Error) -> Self {
        let text = format!("{operation}: {error}");
        if is_full(error) { Self::NoSpace(text) } else { Self::Disk(text) }
    }
}
