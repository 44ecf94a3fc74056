//! Index files: small files that list the records of sealed segments, so that a start need not read
//! message bodies (docs/internals/log-format.md §9).
//!
//! They are not synced and not part of the log. If one is missing or doubtful, the segment is read
//! instead.

use std::path::Path;

use bytes::Bytes;

use super::{
    record::{HEADER, Kind, Record, RecordHeader, Stamp, padded, parse, u32_at, u64_at},
    segment::{Image, SEGMENT_HEADER, Scan, ScannedRecord},
};
use crate::{env::Disk, limits::LOG_SIDECAR_BYTES_MAX};

const MAGIC: &[u8; 8] = b"ppswidx\n";

/// Version of the format. Files of other versions are written again.
const VERSION: u32 = 1;

/// Length of the file's header. It contains the magic number, the version, the segment's salt,
/// generation and end, and the length of the records. The rest is zero.
const FILE_HEADER_LEN: usize = 64;

// Offsets of the fields that follow the magic number in the file's header.
const VERSION_AT: usize = 8;
const SALT_AT: usize = 12;
const GENERATION_AT: usize = 16;
const END_AT: usize = 24;
const LENGTH_AT: usize = 32;
const PADDING_AT: usize = 40;

/// Length of a record's fields. The payload follows, except for entries.
const RECORD_FIELDS_LEN: usize = 32;

/// Offsets of a record's fields.
mod field {
    pub(super) const KIND: usize = 0;
    pub(super) const FLAG: usize = 1;
    pub(super) const GROUP: usize = 4;
    pub(super) const TERM: usize = 8;
    pub(super) const INDEX: usize = 16;
    pub(super) const OFFSET: usize = 24;
    pub(super) const LEN: usize = 28;
}

/// Length of the checksum at the end of the file.
const CRC_LEN: usize = 4;

/// Name of the index file of a generation.
pub(super) fn name(generation: u64) -> String {
    format!("{generation:016x}.idx")
}

/// The generation in the name of an index file.
pub(super) fn generation_of(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".idx").filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

/// Collects the records of a segment while it is written.
pub(super) struct Builder {
    stamp: Stamp,
    records: Vec<u8>,
    /// There are too many records for an index file.
    has_overflowed: bool,
}

impl Builder {
    /// Starts the index of a new segment with its first record, the head, and the `records` after
    /// it. `previous_end` is the offset at which the previous segment ends.
    pub(super) fn begin(
        stamp: Stamp,
        oldest_needed_generation: u64,
        previous_end: u64,
        records: &[Record],
    ) -> Self {
        let mut builder = Self { stamp, records: Vec::new(), has_overflowed: false };
        let mut at = SEGMENT_HEADER;
        let head = Record::plain(Kind::Head, oldest_needed_generation, previous_end);
        for record in std::iter::once(&head).chain(records) {
            builder.push(record, at as u64);
            at += record.bytes();
        }
        builder
    }

    /// Starts with the records of a segment that was read.
    pub(super) fn from_scan(scan: &Scan) -> Self {
        let mut builder = Self { stamp: scan.stamp, records: Vec::new(), has_overflowed: false };
        for found in &scan.records {
            builder.encode_record(&found.parsed, &found.payload, found.offset as u64);
        }
        builder
    }

    /// Adds a record that is durable at this offset.
    pub(super) fn push(&mut self, record: &Record, offset: u64) {
        let Record { kind, flag, group, term, index, ref payload } = *record;
        let parsed = RecordHeader { kind, flag, group, term, index, len: payload.len() };
        self.encode_record(&parsed, payload, offset);
    }

    /// Appends a record to the index, or discards the whole index if it would become too large.
    fn encode_record(&mut self, record: &RecordHeader, payload: &[u8], offset: u64) {
        let payload = if record.kind == Kind::Entry { &[] } else { payload };
        if self.has_overflowed
            || self.records.len() + RECORD_FIELDS_LEN + payload.len() > LOG_SIDECAR_BYTES_MAX
        {
            self.has_overflowed = true;
            self.records = Vec::new();
            return;
        }

        let mut fields = [0; RECORD_FIELDS_LEN];
        fields[field::KIND] = record.kind as u8;
        fields[field::FLAG] = u8::from(record.flag);
        fields[field::GROUP..field::TERM].copy_from_slice(&record.group.to_le_bytes());
        fields[field::TERM..field::INDEX].copy_from_slice(&record.term.to_le_bytes());
        fields[field::INDEX..field::OFFSET].copy_from_slice(&record.index.to_le_bytes());
        // Segments and records are far shorter than 4 GiB.
        let offset = u32::try_from(offset).unwrap_or(u32::MAX);
        let len = u32::try_from(record.len).unwrap_or(u32::MAX);
        fields[field::OFFSET..field::LEN].copy_from_slice(&offset.to_le_bytes());
        fields[field::LEN..].copy_from_slice(&len.to_le_bytes());

        self.records.extend_from_slice(&fields);
        self.records.extend_from_slice(payload);
    }

    /// Writes the index file of a sealed segment that ends at `end`. A failure is only logged,
    /// because it only makes the next start slower.
    pub(super) fn write(&self, disk: &dyn Disk, dir: &Path, end: u64) {
        if self.has_overflowed {
            return;
        }
        let path = dir.join(name(self.stamp.generation));
        let head = self.file_header(end);
        let crc = crc32c::crc32c_append(crc32c::crc32c(&head), &self.records).to_le_bytes();

        let written =
            disk.create(&path).and_then(|file| file.write_at(0, &[&head, &self.records, &crc]));
        if let Err(error) = written {
            tracing::warn!(
                file = %path.display(),
                "no index of a log segment, the next start reads the segment instead: {error}"
            );
            remove(disk, dir, self.stamp.generation);
        }
    }

    fn file_header(&self, end: u64) -> [u8; FILE_HEADER_LEN] {
        let mut head = [0; FILE_HEADER_LEN];
        head[..VERSION_AT].copy_from_slice(MAGIC);
        head[VERSION_AT..SALT_AT].copy_from_slice(&VERSION.to_le_bytes());
        head[SALT_AT..GENERATION_AT].copy_from_slice(&self.stamp.salt.to_le_bytes());
        head[GENERATION_AT..END_AT].copy_from_slice(&self.stamp.generation.to_le_bytes());
        head[END_AT..LENGTH_AT].copy_from_slice(&end.to_le_bytes());
        head[LENGTH_AT..PADDING_AT].copy_from_slice(&(self.records.len() as u64).to_le_bytes());
        head
    }
}

/// Removes the index file of a generation, if it exists.
pub(super) fn remove(disk: &dyn Disk, dir: &Path, generation: u64) {
    // If this fails, the next start removes the file. Nobody uses a file that does not match its
    // segment.
    let _ = disk.remove(&dir.join(name(generation)));
}

/// Loads a closed segment from its index file, without reading the segment. `None` if the segment's
/// header or seal is invalid, or if the index file is invalid or does not match the segment.
pub(super) fn closed(
    disk: &dyn Disk,
    dir: &Path,
    generation: u64,
    end: u64,
) -> Option<(Image, Scan)> {
    let mut image = Image::load_head(disk, dir, generation).ok()?;
    let stamp = image.stamp().ok()??;
    // A closed segment has a seal at `end`, which is a record that contains its own offset.
    let mut seal = [0; HEADER];
    image.file.read_at(end, &mut seal).ok()?;
    let seal = parse(stamp, &seal).ok()?;
    if seal.kind != Kind::Seal || seal.index != end {
        return None;
    }

    let mut scan = Scan::new(stamp);
    scan.end = usize::try_from(end).ok()?;
    scan.sealed = true;
    scan.records = read(disk, &dir.join(name(generation)), stamp, end)?;
    Some((image, scan))
}

/// Reads the records of an index file. `None` if it is invalid or belongs to another segment.
fn read(disk: &dyn Disk, path: &Path, stamp: Stamp, end: u64) -> Option<Vec<ScannedRecord>> {
    let file = disk.open(path).ok()?;
    let len = usize::try_from(file.len().ok()?).ok()?;
    if !(FILE_HEADER_LEN + CRC_LEN..=FILE_HEADER_LEN + CRC_LEN + LOG_SIDECAR_BYTES_MAX)
        .contains(&len)
    {
        return None;
    }
    let mut bytes = vec![0; len];
    file.read_at(0, &mut bytes).ok()?;

    let (content, crc) = bytes.split_last_chunk::<CRC_LEN>()?;
    let (head, records) = content.split_at_checked(FILE_HEADER_LEN)?;
    let is_valid = u32::from_le_bytes(*crc) == crc32c::crc32c(content)
        && head.starts_with(MAGIC)
        && u32_at(head, VERSION_AT) == VERSION
        && u32_at(head, SALT_AT) == stamp.salt
        && u64_at(head, GENERATION_AT) == stamp.generation
        && u64_at(head, END_AT) == end
        && u64_at(head, LENGTH_AT) == records.len() as u64;
    if is_valid { parse_records(records, end) } else { None }
}

/// Decodes the records of an index file. Returns `None` if one is invalid, or reaches beyond the
/// offset `end` of the segment.
fn parse_records(mut bytes: &[u8], end: u64) -> Option<Vec<ScannedRecord>> {
    let mut records = Vec::new();
    while !bytes.is_empty() {
        let (fields, rest) = bytes.split_at_checked(RECORD_FIELDS_LEN)?;
        let parsed = RecordHeader {
            kind: Kind::from_byte(fields[field::KIND])?,
            flag: fields[field::FLAG] != 0,
            group: u32_at(fields, field::GROUP),
            term: u64_at(fields, field::TERM),
            index: u64_at(fields, field::INDEX),
            len: u32_at(fields, field::LEN) as usize,
        };
        let offset = u32_at(fields, field::OFFSET) as usize;
        if (offset + padded(parsed.len)) as u64 > end {
            return None;
        }
        let stored_len = if parsed.kind == Kind::Entry { 0 } else { parsed.len };
        let (payload, rest) = rest.split_at_checked(stored_len)?;
        records.push(ScannedRecord { parsed, offset, payload: Bytes::copy_from_slice(payload) });
        bytes = rest;
    }
    Some(records)
}
