//! One segment file: its names, its header, and the scan of its flushes
//! (docs/internals/log-format.md §1, §5).

use std::{
    collections::BTreeMap,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    LogError,
    record::{
        ALIGN, Fault, HEADER, Kind, Parsed, Stamp, VERSION, add_check, correct_bit, damaged_entry,
        looks_like_marker, marker_fits, padded, parse, u32_at, u64_at,
    },
};
use crate::env::{Disk, DiskFile};

/// Length of a segment's header; the head flush begins behind it.
pub(super) const SEGMENT_HEADER: usize = 64;

const MAGIC: &[u8; 8] = b"ppswlog\n";

/// Offset of the checksum over the rest of the header.
const HEADER_CRC: usize = SEGMENT_HEADER - 4;

/// Name of the segment of a generation.
pub(super) fn name(generation: u64) -> String {
    format!("{generation:016x}.seg")
}

/// Name of a free file that was the segment of `generation` and waits for reuse.
pub(super) fn free_name(generation: u64) -> String {
    format!("{generation:016x}.free")
}

/// The generation in a file name, if it is the name of a segment.
pub(super) fn generation_of(name: &str) -> Option<u64> {
    digits(name.strip_suffix(".seg")?)
}

/// The generation in a file name, if it is the name of a free file.
pub(super) fn free_generation_of(name: &str) -> Option<u64> {
    digits(name.strip_suffix(".free")?)
}

fn digits(text: &str) -> Option<u64> {
    let ours = text.len() == 16 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    // The highest number is invalid, because it has no successor.
    ours.then(|| u64::from_str_radix(text, 16).ok()).flatten().filter(|&g| g != u64::MAX)
}

/// An offset of a segment as one number, which grows over the life of a log. Segments are shorter than
/// 4 GiB.
pub(super) const fn place(generation: u64, offset: u64) -> u64 {
    (generation << 32) | offset
}

/// The header of a segment.
pub(super) fn header(stamp: Stamp) -> [u8; SEGMENT_HEADER] {
    let mut head = [0; SEGMENT_HEADER];
    head[..8].copy_from_slice(MAGIC);
    head[8..12].copy_from_slice(&VERSION.to_le_bytes());
    head[12..16].copy_from_slice(&stamp.salt.to_le_bytes());
    head[16..24].copy_from_slice(&stamp.generation.to_le_bytes());
    let crc = crc32c::crc32c(&head[..HEADER_CRC]);
    head[HEADER_CRC..].copy_from_slice(&crc.to_le_bytes());
    head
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
pub(super) struct Found {
    pub(super) parsed: Parsed,
    pub(super) offset: usize,
    /// Empty for entries: their payload is read from the file when it is needed.
    pub(super) payload: Bytes,
}

/// Content of a segment whose head is valid.
pub(super) struct Scan {
    pub(super) stamp: Stamp,
    pub(super) records: Vec<Found>,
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

/// Length of a segment's header and first record.
const HEAD_END: usize = SEGMENT_HEADER + HEADER;

impl Image {
    /// Reads the whole segment of a generation.
    ///
    /// # Errors
    /// `Disk`.
    pub(super) fn load(disk: &dyn Disk, dir: &Path, generation: u64) -> Result<Self, LogError> {
        Self::load_first(disk, dir, generation, usize::MAX)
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
        Self::load_first(disk, dir, generation, HEAD_END)
    }

    fn load_first(
        disk: &dyn Disk,
        dir: &Path,
        generation: u64,
        most: usize,
    ) -> Result<Self, LogError> {
        let path = dir.join(name(generation));
        let failed = |e| LogError::Disk(format!("reading {}: {e}", path.display()));
        let file = disk.open(&path).map_err(failed)?;
        let len = file.len().map_err(failed)?;
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX).min(most)];
        file.read_at(0, &mut bytes).map_err(failed)?;
        Ok(Self::new(generation, path, file, len, bytes))
    }

    /// Returns a file of this length whose first `bytes` were read.
    pub(super) fn new(
        generation: u64,
        path: PathBuf,
        file: Arc<dyn DiskFile>,
        len: u64,
        bytes: Vec<u8>,
    ) -> Self {
        let (corrected, damaged) = (Vec::new(), BTreeMap::new());
        Self { generation, path, file, len, bytes, corrected, damaged }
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
            if let Err((at, fault)) = self.flush(&mut scan) {
                if self.can_skip(stamp, at, &fault) {
                    continue;
                }
                return Err(self.fault(at, fault));
            }
            if scan.end as u64 > end {
                return Err(self.damage(start, "a flush reaches behind the segment's end"));
            }
        }
        if scan.end as u64 != end {
            let what = "the next segment says that this one ends inside its header";
            return Err(self.damage(0, what));
        }
        scan.sealed = self.sealed(&scan);
        Ok(scan)
    }

    /// Scans the last segment. `None`: it has no valid flush, so nothing in it ever counted.
    ///
    /// # Errors
    /// `Damaged` for invalid bytes that a later flush follows, unless [`Self::scan_closed`] would
    /// accept them; `Version`.
    pub(super) fn scan_last(&mut self) -> Result<Option<Scan>, LogError> {
        let Some(stamp) = self.stamp()? else {
            // Without the salt, checksums cannot be verified. So anything that looks like the
            // marker of a later flush counts as damage.
            return match self.later_marker(None, SEGMENT_HEADER) {
                Some(_) => Err(self.damage(0, "the segment's header is damaged")),
                None => Ok(None),
            };
        };
        let mut scan = Scan::new(stamp);
        let (at, fault) = loop {
            let Err((at, fault)) = self.flush(&mut scan) else { continue };
            // A torn write never looks like a single wrong bit, so this flush was complete.
            let goes_on = match self.later_marker(Some(stamp), scan.end) {
                Some(_) => self.can_skip(stamp, at, &fault),
                None => self.correct(stamp, at, true),
            };
            if !goes_on {
                break (at, fault);
            }
        };
        if matches!(fault, Fault::Unknown(_)) || self.later_marker(Some(stamp), scan.end).is_some()
        {
            return Err(self.fault(at, fault));
        }
        scan.sealed = self.sealed(&scan);
        Ok((scan.flushes > 0).then_some(scan))
    }

    /// The end of the previous segment, according to the first record of this one. `None`: there is
    /// no valid head.
    ///
    /// # Errors
    /// `Version`.
    pub(super) fn previous_end(&mut self) -> Result<Option<u64>, LogError> {
        let Some(stamp) = self.stamp()? else { return Ok(None) };
        let first = self.record(stamp, SEGMENT_HEADER);
        Ok(first.filter(|p| p.kind == Kind::Head).map(|p| p.index))
    }

    /// Writes what was corrected back to the file, as far as it lies before `end`.
    ///
    /// # Errors
    /// `Disk`.
    pub(super) fn store_corrected(&self, end: usize) -> Result<(), LogError> {
        let failed = |e| LogError::Disk(format!("correcting {}: {e}", self.path.display()));
        let corrected = self.corrected.iter().filter(|range| range.end <= end);
        let mut count = 0;
        for range in corrected {
            let bytes = self.bytes.get(range.clone()).unwrap_or_default();
            self.file.write_at(range.start as u64, &[bytes]).map_err(failed)?;
            let (file, offset) = (self.path.display(), range.start);
            tracing::warn!(%file, offset, "corrected a flipped bit in the log");
            count += 1;
        }
        if count > 0 {
            self.file.sync_data().map_err(failed)?;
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
        let Some(head) = self.bytes.first_chunk_mut::<SEGMENT_HEADER>() else { return Ok(None) };
        if !is_valid(head) {
            let Some(right) = corrected(head) else { return Ok(None) };
            *head = right;
            self.corrected.push(0..SEGMENT_HEADER);
        }
        let version = u32_at(head, 8);
        if version != VERSION {
            let file = self.path.display().to_string();
            return Err(LogError::Version { file, found: version, supported: VERSION });
        }
        let stamp = Stamp { salt: u32_at(head, 12), generation: u64_at(head, 16) };
        Ok((stamp.generation == self.generation).then_some(stamp))
    }

    /// Reads the flush at the end of the scan and adds it. Leaves the scan unchanged if there is no
    /// valid one.
    fn flush(&self, scan: &mut Scan) -> Result<(), (usize, Fault)> {
        let (start, before) = (scan.end, scan.records.len());
        let mut at = start;
        let mut check = 0;
        let outcome = loop {
            let bytes = self.bytes.get(at..).unwrap_or_default();
            let known = self.damaged.contains_key(&at).then(|| damaged_entry(scan.stamp, bytes));
            let parsed = match known.flatten().map_or_else(|| parse(scan.stamp, bytes), Ok) {
                Ok(parsed) => parsed,
                Err(fault) => break Err((at, fault)),
            };
            let count = scan.records.len() - before;
            if parsed.kind == Kind::Seal {
                break Err((at, Fault::Bad("a seal stands in front of records".to_owned())));
            }
            if parsed.kind == Kind::Commit {
                let records = u32::try_from(count).unwrap_or(u32::MAX);
                if marker_fits(&parsed, bytes, (scan.flushes, start as u64, records, check)) {
                    break Ok((at + padded(parsed.len), count));
                }
                let what = "the commit marker does not fit the records before it";
                break Err((at, Fault::Bad(what.to_owned())));
            }
            let payload = match parsed.kind {
                Kind::Entry => Bytes::new(),
                _ => Bytes::copy_from_slice(&bytes[HEADER..HEADER + parsed.len]),
            };
            check = add_check(check, bytes);
            scan.records.push(Found { parsed, offset: at, payload });
            at += padded(parsed.len);
        };
        match outcome {
            Ok((end, count)) => {
                (scan.last_flush, scan.last_count, scan.end) = (start, count, end);
                scan.flushes += 1;
                Ok(())
            }
            Err(error) => {
                scan.records.truncate(before);
                Err(error)
            }
        }
    }

    /// Searches for the marker of a flush that began behind `start`. It proves that the flush at
    /// `start` was synced, because the writer begins a flush only after the previous sync. Without
    /// a stamp, checksums are not verified.
    fn later_marker(&self, stamp: Option<Stamp>, start: usize) -> Option<usize> {
        (start..self.bytes.len()).step_by(ALIGN).find(|&at| {
            let bytes = &self.bytes[at..];
            looks_like_marker(self.generation, bytes)
                // A confirmation is only a marker, so it begins at its marker.
                .is_some_and(|began| began > start as u64 && began <= at as u64)
                && stamp.is_none_or(|stamp| parse(stamp, bytes).is_ok())
        })
    }

    /// Corrects an invalid record, or marks it as an entry that other replicas may have. Returns
    /// whether the scan can go on. Only for flushes that were synced: a torn one has no such entry.
    fn can_skip(&mut self, stamp: Stamp, at: usize, fault: &Fault) -> bool {
        if matches!(fault, Fault::Unknown(_)) {
            return false;
        }
        if self.correct(stamp, at, false) {
            return true;
        }
        let bytes = self.bytes.get(at..).unwrap_or_default();
        damaged_entry(stamp, bytes).is_some_and(|e| self.damaged.insert(at, e.len).is_none())
    }

    /// Corrects a record if only one bit is wrong; see [`correct_bit`].
    fn correct(&mut self, stamp: Stamp, at: usize, alone: bool) -> bool {
        let corrected = self.bytes.get_mut(at..).and_then(|bytes| correct_bit(stamp, bytes, alone));
        self.corrected.extend(corrected.map(|record| at..at + padded(record.len)));
        corrected.is_some()
    }

    /// The record at `at`, corrected if necessary.
    fn record(&mut self, stamp: Stamp, at: usize) -> Option<Parsed> {
        let found = parse(stamp, self.bytes.get(at..).unwrap_or_default()).ok();
        if found.is_none() && self.correct(stamp, at, false) {
            return parse(stamp, self.bytes.get(at..).unwrap_or_default()).ok();
        }
        found
    }

    /// Whether a seal follows the last flush.
    fn sealed(&mut self, scan: &Scan) -> bool {
        self.record(scan.stamp, scan.end)
            .is_some_and(|p| p.kind == Kind::Seal && p.index == scan.end as u64)
    }

    fn fault(&self, at: usize, fault: Fault) -> LogError {
        fault.error(&self.path.display().to_string(), at as u64)
    }
}

/// Whether the checksum of a segment's header is right.
fn is_valid(head: &[u8; SEGMENT_HEADER]) -> bool {
    head.starts_with(MAGIC) && u32_at(head, HEADER_CRC) == crc32c::crc32c(&head[..HEADER_CRC])
}

/// The header of a segment as it was, if only one bit is wrong.
fn corrected(head: &[u8; SEGMENT_HEADER]) -> Option<[u8; SEGMENT_HEADER]> {
    (0..SEGMENT_HEADER * 8).find_map(|bit| {
        let mut head = *head;
        head[bit / 8] ^= 1 << (bit % 8);
        is_valid(&head).then_some(head)
    })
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
