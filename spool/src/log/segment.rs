//! One segment file: its names, its header, and the scan of its flushes
//! (docs/internals/log-format.md §1, §5).
//!
//! Recovery loads a file as an [`Image`], and collects its records in a [`Scan`], one whole flush
//! at a time. The meaning of an invalid record depends on whether its flush is known to be synced:
//!
//! - It is if the segment has a successor, or if a later flush follows. The record is then damaged.
//!   A single flipped bit is corrected, an entry is noted for repair, and the rest is an error.
//! - Otherwise, unless only one bit is wrong, a crash has torn the flush, and the log ends
//!   before it.
//!
//! Files are reused without being erased, so a segment's [`Stamp`] is how current records are told
//! from those that the file held before.

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    LogError,
    record::{
        ALIGN, FlushSummary, HEADER, Kind, ParseError, RecordHeader, Stamp, VERSION, correct_bit,
        damaged_entry, looks_like_marker, padded, parse, u32_at, u64_at,
    },
};
use crate::env::{Disk, DiskFile};

/// Length of a segment's header; the head flush begins behind it.
pub(super) const SEGMENT_HEADER: usize = 64;

const MAGIC: &[u8; 8] = b"ppswlog\n";

// Offsets of the fields that follow the magic number in the header.
const VERSION_AT: usize = 8;
const SALT_AT: usize = 12;
const GENERATION_AT: usize = 16;
const PADDING_AT: usize = 24;

/// Offset of the checksum over the rest of the header.
const HEADER_CRC: usize = SEGMENT_HEADER - 4;

/// Returns the file name of a segment, such as `000000000000001a.seg` for generation 26.
pub(super) fn name(generation: u64) -> String {
    format!("{generation:016x}.seg")
}

/// Name of a free file that was the segment of `generation` and waits for reuse.
pub(super) fn free_name(generation: u64) -> String {
    format!("{generation:016x}.free")
}

/// The generation in a file name, if it is the name of a segment.
pub(super) fn generation_of(name: &str) -> Option<u64> {
    parse_generation(name.strip_suffix(".seg")?)
}

/// The generation in a file name, if it is the name of a free file.
pub(super) fn free_generation_of(name: &str) -> Option<u64> {
    parse_generation(name.strip_suffix(".free")?)
}

fn parse_generation(text: &str) -> Option<u64> {
    if text.len() != 16 || !text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }
    // The highest number is invalid, because it has no successor.
    u64::from_str_radix(text, 16).ok().filter(|&generation| generation != u64::MAX)
}

/// Packs a generation and an offset into one number, which grows over the life of a log. The offset
/// fits because segments are shorter than 4 GiB.
pub(super) const fn place(generation: u64, offset: u64) -> u64 {
    (generation << 32) | offset
}

/// The header of a segment.
pub(super) fn header(stamp: Stamp) -> [u8; SEGMENT_HEADER] {
    let mut header = [0; SEGMENT_HEADER];
    header[..VERSION_AT].copy_from_slice(MAGIC);
    header[VERSION_AT..SALT_AT].copy_from_slice(&VERSION.to_le_bytes());
    header[SALT_AT..GENERATION_AT].copy_from_slice(&stamp.salt.to_le_bytes());
    header[GENERATION_AT..PADDING_AT].copy_from_slice(&stamp.generation.to_le_bytes());
    let crc = crc32c::crc32c(&header[..HEADER_CRC]);
    header[HEADER_CRC..].copy_from_slice(&crc.to_le_bytes());
    header
}

/// A segment file in memory.
pub(super) struct Image {
    pub(super) generation: u64,
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    /// Length of the file.
    pub(super) len: u64,
    /// The part of the file that has been read.
    pub(super) bytes: Vec<u8>,
    /// Parts of `bytes` that were corrected, and are still wrong in the file.
    corrected: Vec<Range<usize>>,
    /// Offsets of damaged entries, and the lengths of their payloads.
    pub(super) damaged: BTreeMap<usize, usize>,
}

/// A record that the scan found inside a committed flush.
pub(super) struct ScannedRecord {
    pub(super) parsed: RecordHeader,
    pub(super) offset: usize,
    /// Empty for entries: their payload is read from the file when it is needed.
    pub(super) payload: Bytes,
}

/// Content of a segment whose head is valid.
pub(super) struct Scan {
    pub(super) stamp: Stamp,
    pub(super) records: Vec<ScannedRecord>,
    /// Offset of the last flush.
    pub(super) last_flush: usize,
    /// Number of records in the last flush.
    pub(super) last_count: usize,
    /// Number of flushes, including the head.
    pub(super) flushes: u64,
    /// End of the last flush, where the next one may begin.
    pub(super) end: usize,
    /// A seal follows: the next generation has begun.
    pub(super) sealed: bool,
}

/// The record at which the scan of a flush has failed.
struct InvalidRecord {
    at: usize,
    fault: ParseError,
}

/// Length of a segment's header and first record.
const HEAD_END: usize = SEGMENT_HEADER + HEADER;

impl Image {
    /// Reads the whole segment of a generation.
    ///
    /// # Errors
    /// `Disk`.
    pub(super) fn load(disk: &dyn Disk, dir: &Path, generation: u64) -> Result<Self, LogError> {
        Self::load_prefix(disk, dir, generation, usize::MAX)
    }

    /// Reads only the part of a segment that [`Self::previous_end`] needs.
    ///
    /// # Errors
    /// `Disk`.
    pub(super) fn load_head(
        disk: &dyn Disk,
        dir: &Path,
        generation: u64,
    ) -> Result<Self, LogError> {
        Self::load_prefix(disk, dir, generation, HEAD_END)
    }

    fn load_prefix(
        disk: &dyn Disk,
        dir: &Path,
        generation: u64,
        limit: usize,
    ) -> Result<Self, LogError> {
        let path = dir.join(name(generation));
        Self::read(disk, &path, generation, limit).map_err(|e| LogError::disk("reading", &path, &e))
    }

    fn read(disk: &dyn Disk, path: &Path, generation: u64, limit: usize) -> io::Result<Self> {
        let file = disk.open(path)?;
        let len = file.len()?;
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX).min(limit)];
        file.read_at(0, &mut bytes)?;
        Ok(Self::new(generation, path.to_owned(), file, len, bytes))
    }

    /// Returns a file of this length whose first `bytes` were read.
    pub(super) fn new(
        generation: u64,
        path: PathBuf,
        file: Arc<dyn DiskFile>,
        len: u64,
        bytes: Vec<u8>,
    ) -> Self {
        Self { generation, path, file, len, bytes, corrected: Vec::new(), damaged: BTreeMap::new() }
    }

    /// Scans a segment that has a successor, which says where this one ends. Corrects single bits,
    /// and leaves other damage in entries for later.
    ///
    /// # Errors
    /// `Damaged` for any other invalid bytes before `end`; `Version`.
    pub(super) fn scan_closed(&mut self, end: u64) -> Result<Scan, LogError> {
        let stamp = self.stamp()?.ok_or_else(|| self.damage(0, "the segment has no header"))?;
        let mut scan = Scan::new(stamp);
        while (scan.end as u64) < end {
            let start = scan.end;
            if let Err(InvalidRecord { at, fault }) = self.scan_flush(&mut scan) {
                if self.correct_or_note(stamp, at, &fault) {
                    continue;
                }
                return Err(self.parse_error(at, fault));
            }
            if scan.end as u64 > end {
                return Err(self.damage(start, "a flush reaches behind the segment's end"));
            }
        }
        // The loop has ruled out a flush that overshoots. The two can therefore differ only if it
        // never ran, because `end` lies before the first record.
        if scan.end as u64 != end {
            let what = "the next segment says that this one ends inside its header";
            return Err(self.damage(0, what));
        }
        scan.sealed = self.find_seal(&scan);
        Ok(scan)
    }

    /// Scans the last segment. Returns `None` if it has no valid flush, which means that nothing in
    /// it was ever acknowledged.
    ///
    /// # Errors
    /// `Damaged` for invalid bytes that a later flush follows, unless [`Self::scan_closed`] would
    /// accept them; `Version`.
    pub(super) fn scan_last(&mut self) -> Result<Option<Scan>, LogError> {
        let Some(stamp) = self.stamp()? else {
            // Without the salt, checksums cannot be verified. So anything that looks like the
            // marker of a later flush counts as damage.
            return match self.find_later_marker(None, SEGMENT_HEADER) {
                Some(_) => Err(self.damage(0, "the segment's header is damaged")),
                None => Ok(None),
            };
        };

        let mut scan = Scan::new(stamp);
        // Even an intact segment ends this loop with a fault, at the bytes after its last flush.
        let (at, fault) = loop {
            let Err(InvalidRecord { at, fault }) = self.scan_flush(&mut scan) else { continue };
            let can_continue = if self.find_later_marker(Some(stamp), scan.end).is_some() {
                self.correct_or_note(stamp, at, &fault)
            } else {
                // The flush may be torn. But a torn write never looks like a single wrong bit, so
                // a record that can be corrected was written completely. If it is not corrected
                // here, the flush is cut off rather than repaired from another node, so the record
                // is treated as the last copy.
                let is_last_copy = true;
                self.correct(stamp, at, is_last_copy)
            };
            if !can_continue {
                break (at, fault);
            }
        };
        // The fault is normally just the end of the log. There are two cases in which cutting the
        // log here would destroy data: the record is intact but of a kind that only a newer program
        // knows, or a later marker proves that the flush was synced, so that it may have been
        // acknowledged.
        if matches!(fault, ParseError::Unknown(_))
            || self.find_later_marker(Some(stamp), scan.end).is_some()
        {
            return Err(self.parse_error(at, fault));
        }
        scan.sealed = self.find_seal(&scan);
        Ok(if scan.flushes > 0 { Some(scan) } else { None })
    }

    /// The end of the previous segment according to the head of this one, if the head is valid.
    ///
    /// # Errors
    /// `Version`.
    pub(super) fn previous_end(&mut self) -> Result<Option<u64>, LogError> {
        let Some(stamp) = self.stamp()? else { return Ok(None) };
        let first = self.corrected_record(stamp, SEGMENT_HEADER);
        Ok(first.filter(|header| header.kind == Kind::Head).map(|header| header.index))
    }

    /// Writes what was corrected back to the file, as far as it lies before `end`.
    ///
    /// # Errors
    /// `Disk`.
    pub(super) fn store_corrected(&self, end: usize) -> Result<(), LogError> {
        self.write_corrected(end).map_err(|e| LogError::disk("correcting", &self.path, &e))
    }

    fn write_corrected(&self, end: usize) -> io::Result<()> {
        let corrected = self.corrected.iter().filter(|range| range.end <= end);
        let mut count = 0;
        for range in corrected {
            let bytes = self.bytes.get(range.clone()).unwrap_or_default();
            self.file.write_at(range.start as u64, &[bytes])?;
            let file = self.path.display();
            tracing::warn!(%file, offset = range.start, "corrected a flipped bit in the log");
            count += 1;
        }
        if count > 0 {
            self.file.sync_data()?;
            metrics::counter!("ppsw_log_repairs_total").increment(count);
        }
        Ok(())
    }

    /// Error for damage at an offset of this segment.
    pub(super) fn damage(&self, offset: usize, what: &str) -> LogError {
        LogError::Damaged {
            file: self.path.display().to_string(),
            offset: offset as u64,
            what: what.to_owned(),
        }
    }

    /// Salt and generation from the file's header. `None` if the header is not valid for this
    /// generation.
    pub(super) fn stamp(&mut self) -> Result<Option<Stamp>, LogError> {
        let Some(header) = self.bytes.first_chunk_mut::<SEGMENT_HEADER>() else { return Ok(None) };
        if !is_valid_header(header) {
            let Some(corrected) = corrected_header(header) else { return Ok(None) };
            *header = corrected;
            self.corrected.push(0..SEGMENT_HEADER);
        }
        let version = u32_at(header, VERSION_AT);
        if version != VERSION {
            let file = self.path.display().to_string();
            return Err(LogError::Version { file, found: version, supported: VERSION });
        }
        let stamp =
            Stamp { salt: u32_at(header, SALT_AT), generation: u64_at(header, GENERATION_AT) };
        // A reused file is renamed before its new header is written. After a crash in between, it
        // has an intact header of an older generation.
        Ok(if stamp.generation == self.generation { Some(stamp) } else { None })
    }

    /// Reads the flush at the end of the scan and adds it. Leaves the scan unchanged if there is no
    /// valid one, and returns the offset and the cause of the failure.
    fn scan_flush(&self, scan: &mut Scan) -> Result<(), InvalidRecord> {
        let records_before = scan.records.len();
        match self.collect_records(scan) {
            Ok(end) => {
                scan.last_flush = scan.end;
                scan.last_count = scan.records.len() - records_before;
                scan.end = end;
                scan.flushes += 1;
                Ok(())
            }
            Err(error) => {
                scan.records.truncate(records_before);
                Err(error)
            }
        }
    }

    /// Adds the records up to the next commit marker to the scan. Returns the end of the marker.
    fn collect_records(&self, scan: &mut Scan) -> Result<usize, InvalidRecord> {
        let mut at = scan.end;
        let mut flush = FlushSummary::new(scan.flushes, at as u64);
        loop {
            let bytes = self.bytes.get(at..).unwrap_or_default();
            // After `correct_or_note` has noted a damaged entry, the flush is scanned again. This
            // time the entry's header is taken without verifying its checksum, so that the entry
            // keeps its place in the log until another node supplies the payload.
            let parsed = if self.damaged.contains_key(&at)
                && let Some(entry) = damaged_entry(scan.stamp, bytes)
            {
                entry
            } else {
                parse(scan.stamp, bytes).map_err(|fault| InvalidRecord { at, fault })?
            };

            if parsed.kind == Kind::Seal {
                let fault = ParseError::bad("a seal stands in front of records");
                return Err(InvalidRecord { at, fault });
            }
            if parsed.kind == Kind::Commit {
                if flush.matches(&parsed, bytes) {
                    return Ok(at + padded(parsed.len));
                }
                let what = "the commit marker does not fit the records before it";
                return Err(InvalidRecord { at, fault: ParseError::bad(what) });
            }

            let payload = match parsed.kind {
                Kind::Entry => Bytes::new(),
                _ => Bytes::copy_from_slice(&bytes[HEADER..HEADER + parsed.len]),
            };
            flush.add(bytes);
            scan.records.push(ScannedRecord { parsed, offset: at, payload });
            at += padded(parsed.len);
        }
    }

    /// Searches for the marker of a flush that began behind `start`. It proves that the flush at
    /// `start` was synced, because the writer begins a flush only after the previous sync. Without
    /// a stamp, checksums are not verified.
    fn find_later_marker(&self, stamp: Option<Stamp>, start: usize) -> Option<usize> {
        (start..self.bytes.len()).step_by(ALIGN).find(|&at| {
            let bytes = &self.bytes[at..];
            // A marker stores the offset at which its flush began. The marker of the flush at
            // `start` itself proves nothing: disks write sectors in any order, so it may have
            // survived a power cut that tore the records before it.
            looks_like_marker(self.generation, bytes)
                // An empty flush consists of its marker alone, so `began` may equal `at`.
                .is_some_and(|began| began > start as u64 && began <= at as u64)
                && stamp.is_none_or(|stamp| parse(stamp, bytes).is_ok())
        })
    }

    /// Corrects an invalid record, or notes it as an entry to fetch from another replica. Returns
    /// whether the scan can go on.
    ///
    /// Call this only for a flush that is known to be synced. In a torn flush, an invalid entry was
    /// never acknowledged, and there may be no copy of it anywhere.
    fn correct_or_note(&mut self, stamp: Stamp, at: usize, fault: &ParseError) -> bool {
        if matches!(fault, ParseError::Unknown(_)) {
            return false;
        }
        let is_last_copy = false;
        if self.correct(stamp, at, is_last_copy) {
            return true;
        }
        let bytes = self.bytes.get(at..).unwrap_or_default();
        let Some(entry) = damaged_entry(stamp, bytes) else { return false };
        // If the entry was noted before, that has not helped, and the scan must not loop.
        self.damaged.insert(at, entry.len).is_none()
    }

    /// Corrects a record in memory if only one bit is wrong, and returns whether it did. The
    /// payload of a long entry is searched only with `is_last_copy`; see [`correct_bit`].
    fn correct(&mut self, stamp: Stamp, at: usize, is_last_copy: bool) -> bool {
        let corrected =
            self.bytes.get_mut(at..).and_then(|bytes| correct_bit(stamp, bytes, is_last_copy));
        let Some(record) = corrected else { return false };
        self.corrected.push(at..at + padded(record.len));
        true
    }

    /// The record at `at`, corrected if necessary.
    fn corrected_record(&mut self, stamp: Stamp, at: usize) -> Option<RecordHeader> {
        let found = parse(stamp, self.bytes.get(at..).unwrap_or_default()).ok();
        if found.is_some() {
            return found;
        }
        let is_last_copy = false;
        if self.correct(stamp, at, is_last_copy) {
            return parse(stamp, self.bytes.get(at..).unwrap_or_default()).ok();
        }
        None
    }

    /// Whether a seal follows the last flush.
    fn find_seal(&mut self, scan: &Scan) -> bool {
        self.corrected_record(scan.stamp, scan.end)
            .is_some_and(|header| header.kind == Kind::Seal && header.index == scan.end as u64)
    }

    fn parse_error(&self, at: usize, fault: ParseError) -> LogError {
        fault.error(&self.path.display().to_string(), at as u64)
    }
}

/// Whether the checksum of a segment's header is right.
fn is_valid_header(header: &[u8; SEGMENT_HEADER]) -> bool {
    header.starts_with(MAGIC) && u32_at(header, HEADER_CRC) == crc32c::crc32c(&header[..HEADER_CRC])
}

/// The header of a segment as it was, if only one bit is wrong.
fn corrected_header(header: &[u8; SEGMENT_HEADER]) -> Option<[u8; SEGMENT_HEADER]> {
    for bit in 0..SEGMENT_HEADER * 8 {
        let mut candidate = *header;
        candidate[bit / 8] ^= 1 << (bit % 8);
        if is_valid_header(&candidate) {
            return Some(candidate);
        }
    }
    None
}

impl Scan {
    pub(super) const fn new(stamp: Stamp) -> Self {
        Self {
            stamp,
            records: Vec::new(),
            last_flush: SEGMENT_HEADER,
            last_count: 0,
            flushes: 0,
            end: SEGMENT_HEADER,
            sealed: false,
        }
    }
}
