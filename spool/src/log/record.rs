//! Records on disk (docs/internals/log-format.md §2). All numbers are little-endian.
//!
//! A record is a fixed header, a payload, and zeros up to a multiple of [`ALIGN`]. Its [`Kind`]
//! decides what the fields `term` and `index` mean. Files are reused without being erased, so a
//! record is valid only with the [`Stamp`] of its segment.
//!
//! This module encodes and parses records, and uses the checksum to correct a single flipped bit.

use bytes::Bytes;

use super::{GroupId, LogError, flipped};
use crate::limits::{LOG_CORRECT_BYTES_MAX, LOG_CORRECT_SHORT_BYTES, LOG_RECORD_BYTES_MAX};

/// Version of the format, in the header of each segment.
pub(super) const VERSION: u32 = 1;

/// Length of a record without its payload.
pub(super) const HEADER: usize = 40;

/// Offsets of the fields in a record's header. Each field ends where the next one begins.
pub(super) mod field {
    pub(crate) const CRC: usize = 0;
    pub(crate) const LEN: usize = 4;
    pub(crate) const GENERATION: usize = 8;
    pub(crate) const KIND: usize = 16;
    pub(crate) const FLAGS: usize = 17;
    pub(crate) const RESERVED: usize = 18;
    pub(crate) const GROUP: usize = 20;
    pub(crate) const TERM: usize = 24;
    pub(crate) const INDEX: usize = 32;
}

/// Length of a commit marker's payload: the number of records and their checksum.
const MARKER_PAYLOAD: usize = 8;

/// Offset of the checksum over the records in a commit marker.
pub(super) const MARKER_CHECK: usize = HEADER + 4;

/// Length of a commit marker.
pub(super) const MARKER: usize = HEADER + MARKER_PAYLOAD;

/// Records begin at multiples of this.
pub(super) const ALIGN: usize = 8;

/// Set on a `Truncate` that drops all entries, and on the first `Entry` of a group from which
/// nothing was purged.
pub(super) const FLAG: u8 = 1;

/// Kind of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    /// One entry of a group. Flagged if it is the first one and nothing was purged.
    Entry = 1,
    /// The group's vote. (term, index): the last entry that is known to be committed, or zeros.
    Vote = 2,
    /// The group's checkpoint.
    Checkpoint = 3,
    /// Entries behind (term, index) are void; if flagged, all entries are.
    Truncate = 4,
    /// Entries up to (term, index) are purged.
    Purge = 5,
    /// All earlier records of the group are void.
    Forget = 6,
    /// End of a flush. `term`: number of the flush; `index`: its start; payload: number and
    /// checksum of its records.
    Commit = 7,
    /// First record of a segment. `term`: oldest generation needed; `index`: end of the previous
    /// segment.
    Head = 8,
    /// Declares older segments unneeded. `index`: oldest generation needed from now on.
    Release = 9,
    /// End of a segment. `term`: next generation; `index`: offset of this record.
    Seal = 10,
}

impl Kind {
    /// The highest number known to this program.
    pub(super) const LAST: u8 = 10;

    pub(super) const fn from_byte(number: u8) -> Option<Self> {
        Some(match number {
            1 => Self::Entry,
            2 => Self::Vote,
            3 => Self::Checkpoint,
            4 => Self::Truncate,
            5 => Self::Purge,
            6 => Self::Forget,
            7 => Self::Commit,
            8 => Self::Head,
            9 => Self::Release,
            10 => Self::Seal,
            _ => return None,
        })
    }
}

/// Ties a record to one use of one file. It consists of the segment's generation and its *salt*,
/// the random seed of its checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp {
    /// Generation of the segment, stored in each record.
    pub(super) generation: u64,
    /// Random number of the segment, from which all its checksums start. So no message from outside
    /// can contain bytes that pass for a record.
    pub(super) salt: u32,
}

/// A record: header fields and payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) kind: Kind,
    /// Whether [`FLAG`] is set. Its meaning depends on the kind.
    pub(super) flag: bool,
    pub(super) group: GroupId,
    pub(super) term: u64,
    pub(super) index: u64,
    pub(super) payload: Bytes,
}

impl Record {
    /// A record without group and payload.
    pub(super) const fn plain(kind: Kind, term: u64, index: u64) -> Self {
        Self { kind, flag: false, group: 0, term, index, payload: Bytes::new() }
    }

    /// Length on disk, padding included.
    pub(super) const fn bytes(&self) -> usize {
        padded(self.payload.len())
    }

    /// The header, checksum included.
    pub(super) fn header(&self, stamp: Stamp) -> [u8; HEADER] {
        let mut header = [0; HEADER];
        let len = u32::try_from(self.payload.len()).unwrap_or(u32::MAX);
        header[field::LEN..field::GENERATION].copy_from_slice(&len.to_le_bytes());
        header[field::GENERATION..field::KIND].copy_from_slice(&stamp.generation.to_le_bytes());
        header[field::KIND] = self.kind as u8;
        header[field::FLAGS] = if self.flag { FLAG } else { 0 };
        header[field::GROUP..field::TERM].copy_from_slice(&self.group.to_le_bytes());
        header[field::TERM..field::INDEX].copy_from_slice(&self.term.to_le_bytes());
        header[field::INDEX..].copy_from_slice(&self.index.to_le_bytes());

        let crc = checksum(stamp, &header[field::LEN..], &self.payload);
        header[..field::LEN].copy_from_slice(&crc.to_le_bytes());
        header
    }
}

/// The marker after a flush of `count` records that began at `start`. `check` is the checksum over
/// the records.
pub(super) fn marker(number: u64, start: u64, count: u32, check: u32) -> Record {
    let mut payload = Vec::with_capacity(MARKER_PAYLOAD);
    payload.extend_from_slice(&count.to_le_bytes());
    payload.extend_from_slice(&check.to_le_bytes());
    Record { payload: payload.into(), ..Record::plain(Kind::Commit, number, start) }
}

/// A summary of the records read from one flush, to compare with its commit marker.
pub(super) struct FlushSummary {
    /// Number of the flush within its segment.
    pub(super) number: u64,
    /// Offset of its first record.
    pub(super) start: u64,
    /// Number of records.
    pub(super) count: u32,
    /// Checksum over the records.
    pub(super) check: u32,
}

impl FlushSummary {
    pub(super) const fn new(number: u64, start: u64) -> Self {
        Self { number, start, count: 0, check: 0 }
    }

    /// Counts the record with this header.
    pub(super) fn add(&mut self, header: &[u8]) {
        self.count += 1;
        self.check = add_check(self.check, header);
    }

    /// Whether a commit marker describes this flush. `bytes` begins with the marker.
    pub(super) fn matches(&self, marker: &RecordHeader, bytes: &[u8]) -> bool {
        marker.term == self.number
            && marker.index == self.start
            && marker.len == MARKER_PAYLOAD
            && u32_at(bytes, HEADER) == self.count
            && u32_at(bytes, MARKER_CHECK) == self.check
    }
}

/// Extends `check`, the checksum of a flush, by the checksum field of one record's header.
pub(super) fn add_check(check: u32, header: &[u8]) -> u32 {
    crc32c::crc32c_append(check, header.get(..field::LEN).unwrap_or_default())
}

/// Length on disk of a record whose payload has this length.
pub(super) const fn padded(payload: usize) -> usize {
    (HEADER + payload).next_multiple_of(ALIGN)
}

/// Header fields of a parsed record. The payload is not copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    pub(super) kind: Kind,
    pub(super) flag: bool,
    pub(super) group: GroupId,
    pub(super) term: u64,
    pub(super) index: u64,
    /// Length of the payload.
    pub(super) len: usize,
}

/// Reason why bytes are not a record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ParseError {
    /// Never written, torn, or damaged.
    #[error("{0}")]
    Bad(String),
    /// A valid record of a kind that this program does not know.
    #[error("a record of kind {0}, which this program does not know")]
    Unknown(u8),
}

impl ParseError {
    pub(super) fn bad(what: &str) -> Self {
        Self::Bad(what.to_owned())
    }

    /// Converts the fault to an error, for places where a valid record is required.
    pub(super) fn error(self, file: &str, offset: u64) -> LogError {
        match self {
            Self::Bad(what) => LogError::Damaged { file: file.to_owned(), offset, what },
            Self::Unknown(kind) => LogError::Version {
                file: format!("{file} (kind of the record at byte {offset})"),
                found: u32::from(kind),
                supported: u32::from(Kind::LAST),
            },
        }
    }
}

/// Reads the record at the beginning of `bytes`.
pub(super) fn parse(stamp: Stamp, bytes: &[u8]) -> Result<RecordHeader, ParseError> {
    let Some(header) = bytes.get(..HEADER) else {
        return Err(ParseError::bad("the segment ends inside a record header"));
    };
    let len = u32_at(header, field::LEN) as usize;
    if u64_at(header, field::GENERATION) != stamp.generation {
        return Err(ParseError::bad("no record of this segment's generation"));
    }
    if len > LOG_RECORD_BYTES_MAX {
        return Err(ParseError::bad("the record's length is out of bounds"));
    }

    let Some(payload) = bytes.get(HEADER..HEADER + len) else {
        return Err(ParseError::bad("the segment ends inside a record"));
    };
    if u32_at(header, field::CRC) != checksum(stamp, &header[field::LEN..], payload) {
        return Err(ParseError::bad("the record's checksum does not match"));
    }
    // No checksum covers the padding. It is always zero, so that every flipped bit is detected.
    if bytes.get(HEADER + len..padded(len)).is_none_or(|pad| pad.iter().any(|&b| b != 0)) {
        return Err(ParseError::bad("the record's padding is not zero"));
    }

    let Some(kind) = Kind::from_byte(header[field::KIND]) else {
        return Err(ParseError::Unknown(header[field::KIND]));
    };
    Ok(decode_header(kind, header))
}

/// The fields of a record's header.
fn decode_header(kind: Kind, header: &[u8]) -> RecordHeader {
    RecordHeader {
        kind,
        flag: header[field::FLAGS] & FLAG != 0,
        group: u32_at(header, field::GROUP),
        term: u64_at(header, field::TERM),
        index: u64_at(header, field::INDEX),
        len: u32_at(header, field::LEN) as usize,
    }
}

/// Reads the header of a damaged record, if it looks like that of an entry. Its checksum is wrong,
/// so the caller must check that the fields fit the records around it.
pub(super) fn damaged_entry(stamp: Stamp, bytes: &[u8]) -> Option<RecordHeader> {
    let header = bytes.get(..HEADER)?;
    let entry = decode_header(Kind::Entry, header);
    // Without a valid checksum, the only evidence is that each field has a value which the writer
    // could have produced. The generation rules out leftovers in a reused file, unused bits must be
    // zero, and the length must fit into `bytes`. Only entries are of interest, because no other
    // kind of record can be fetched from another node.
    let is_plausible = u64_at(header, field::GENERATION) == stamp.generation
        && header[field::KIND] == Kind::Entry as u8
        && header[field::FLAGS] <= FLAG
        && header[field::RESERVED..field::GROUP] == [0, 0]
        && entry.len <= LOG_RECORD_BYTES_MAX
        && bytes.len() >= padded(entry.len);
    if is_plausible { Some(entry) } else { None }
}

/// Corrects the record at the beginning of `bytes` if only one of its bits is wrong. If the record
/// is valid or has more damage, returns `None` and leaves `bytes` unchanged.
///
/// Other damage looks like one wrong bit with a probability of 2^-32 for each bit that is searched.
/// So the payload of an entry is searched only if it is short, or if this is the last copy
/// (`is_last_copy`).
pub(super) fn correct_bit(
    stamp: Stamp,
    bytes: &mut [u8],
    is_last_copy: bool,
) -> Option<RecordHeader> {
    let bit = find_flipped_bit(stamp, bytes, is_last_copy)?;
    flip_bit(bytes, bit);
    let parsed = parse(stamp, bytes).ok();
    if parsed.is_none() {
        flip_bit(bytes, bit);
    }
    parsed
}

fn flip_bit(bytes: &mut [u8], bit: usize) {
    if let Some(byte) = bytes.get_mut(bit / 8) {
        *byte ^= 1 << (bit % 8);
    }
}

/// Returns the number of the wrong bit, counted from the beginning of the record.
///
/// CRC32C is linear, so the XOR of the stored and the computed checksum depends only on which bit
/// was flipped, not on the data. This locates a bit in the checksum, the header or the payload. The
/// padding and the length field need searches of their own. The result is only a candidate, which
/// the caller verifies by parsing the record again.
fn find_flipped_bit(stamp: Stamp, bytes: &[u8], is_last_copy: bool) -> Option<usize> {
    let header = bytes.get(..HEADER)?;
    // More than one wrong bit in the generation rules out a correction, without any search.
    if (u64_at(header, field::GENERATION) ^ stamp.generation).count_ones() > 1 {
        return None;
    }

    let stored_crc = u32_at(header, field::CRC);
    let len = u32_at(header, field::LEN) as usize;
    if len <= LOG_RECORD_BYTES_MAX
        && let Some(payload) = bytes.get(HEADER..HEADER + len)
    {
        let difference = stored_crc ^ checksum(stamp, &header[field::LEN..], payload);
        if difference == 0 {
            // The checksum is right, so the bit can only be in the padding, which is not covered
            // and should be all zeros.
            let padding = bytes.get(HEADER + len..padded(len))?;
            let (at, byte) = padding.iter().enumerate().find(|(_, byte)| **byte != 0)?;
            return Some((HEADER + len + at) * 8 + byte.trailing_zeros() as usize);
        }
        if difference.is_power_of_two() {
            // The wrong bit is in the stored checksum itself.
            return Some(difference.trailing_zeros() as usize);
        }

        let has_copies = header[field::KIND] == Kind::Entry as u8 && !is_last_copy;
        let searched_bytes_max =
            if has_copies { LOG_CORRECT_SHORT_BYTES } else { LOG_CORRECT_BYTES_MAX };
        // A long payload is not searched, because each of its bits adds to the risk of a false
        // correction. The header always is, since a copy can be fetched only for a known group and
        // index. Bits are counted from the end, so skipping those of the payload leaves the header.
        let skipped_bits = if len <= searched_bytes_max { 0 } else { len * 8 };
        let record_bits = (HEADER + len) * 8;
        let covered_bits = record_bits - field::LEN * 8;
        if let Some(from_end) = flipped::find(difference, skipped_bits..covered_bits) {
            // In a record of 320 bits, for example, bit 0 from the end is bit 319.
            return Some(record_bits - 1 - from_end);
        }
    }
    find_flipped_length_bit(stamp, bytes, stored_crc)
}

/// Looks for a wrong bit in the length field. The length decides which bytes the checksum covers,
/// so each bit has to be tried. `bytes` must contain at least a header.
fn find_flipped_length_bit(stamp: Stamp, bytes: &[u8], stored_crc: u32) -> Option<usize> {
    for bit in 0..u32::BITS as usize {
        let mut header = [0; HEADER - field::LEN];
        header.copy_from_slice(&bytes[field::LEN..HEADER]);
        flip_bit(&mut header, bit);

        let len = u32_at(&header, 0) as usize;
        if len <= LOG_RECORD_BYTES_MAX
            && let Some(payload) = bytes.get(HEADER..HEADER + len)
            && checksum(stamp, &header, payload) == stored_crc
        {
            return Some(field::LEN * 8 + bit);
        }
    }
    None
}

/// If the bytes look like a marker of this generation, returns the start of its flush. Checks no
/// checksum.
///
/// Recovery looks for markers behind invalid bytes. A later flush proves that those bytes had been
/// synced, so that they are damage and not a torn write.
pub(super) fn looks_like_marker(generation: u64, bytes: &[u8]) -> Option<u64> {
    let header = bytes.get(..HEADER)?;
    let is_marker = u64_at(header, field::GENERATION) == generation
        && header[field::KIND] == Kind::Commit as u8
        && u32_at(header, field::LEN) as usize == MARKER_PAYLOAD;
    if is_marker { Some(u64_at(header, field::INDEX)) } else { None }
}

/// The salted checksum over payload and header, except the header's first field.
fn checksum(stamp: Stamp, header: &[u8], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(stamp.salt, header), payload)
}

/// The number at `at`; 0 if the bytes end first.
pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(|b| b.first_chunk()).map_or(0, |b| u32::from_le_bytes(*b))
}

/// The number at `at`; 0 if the bytes end first.
pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..).and_then(|b| b.first_chunk()).map_or(0, |b| u64::from_le_bytes(*b))
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAMP: Stamp = Stamp { generation: 7, salt: 99 };

    fn encoded(record: &Record) -> Vec<u8> {
        let mut bytes = record.header(STAMP).to_vec();
        bytes.extend_from_slice(&record.payload);
        bytes.resize(record.bytes(), 0);
        bytes
    }

    fn entry(payload: &'static [u8]) -> Record {
        Record {
            group: 3,
            payload: Bytes::from_static(payload),
            ..Record::plain(Kind::Entry, 5, 6)
        }
    }

    #[test]
    fn parses_an_encoded_record() {
        let bytes = encoded(&entry(b"hello"));
        assert_eq!(bytes.len(), 48);
        let parsed = parse(STAMP, &bytes).unwrap();
        assert_eq!((parsed.kind, parsed.group, parsed.term, parsed.index), (Kind::Entry, 3, 5, 6));
        assert_eq!(parsed.len, 5);
    }

    #[test]
    fn detects_every_flipped_bit() {
        let bytes = encoded(&entry(b"hello"));
        for bit in 0..bytes.len() * 8 {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(parse(STAMP, &bytes), Err(ParseError::Bad(_))), "bit {bit}");
        }
    }

    #[test]
    fn corrects_every_single_bit_but_not_two() {
        let mut right = encoded(&entry(b"hello"));
        assert_eq!(correct_bit(STAMP, &mut right, true), None, "nothing is wrong");
        for bit in 0..right.len() * 8 {
            let mut bytes = right.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(correct_bit(STAMP, &mut bytes, false).unwrap().len, 5, "bit {bit}");
            assert_eq!(bytes, right, "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
            bytes[(bit / 8 + 9) % 45] ^= 0x10;
            let before = bytes.clone();
            assert_eq!(correct_bit(STAMP, &mut bytes, true), None, "bit {bit}");
            assert_eq!(bytes, before);
        }
    }

    #[test]
    fn long_entry_is_left_to_the_other_replicas() {
        let payload = vec![7; LOG_CORRECT_SHORT_BYTES + 1];
        let record = Record { payload: payload.into(), ..entry(b"") };
        let right = encoded(&record);
        let damaged = |byte: usize| {
            let mut bytes = right.clone();
            bytes[byte] ^= 4;
            bytes
        };
        assert!(
            correct_bit(STAMP, &mut damaged(25), false).is_some(),
            "the header has no other copy"
        );
        assert_eq!(correct_bit(STAMP, &mut damaged(100), false), None);
        assert_eq!(damaged_entry(STAMP, &damaged(100)).unwrap().len, record.payload.len());
        let mut bytes = damaged(100);
        assert!(correct_bit(STAMP, &mut bytes, true).is_some());
        assert_eq!(bytes, right);
    }

    #[test]
    fn refuses_records_of_another_generation_or_salt() {
        let bytes = encoded(&entry(b"hello"));
        assert!(parse(Stamp { generation: 8, ..STAMP }, &bytes).is_err());
        assert!(parse(Stamp { salt: 1, ..STAMP }, &bytes).is_err());
        assert!(parse(STAMP, &bytes[..47]).is_err());
    }

    #[test]
    fn unknown_kind_is_reported_as_newer_version() {
        let mut bytes = encoded(&entry(b"hello"));
        bytes[16] = Kind::LAST + 1;
        let crc = checksum(STAMP, &bytes[4..HEADER], b"hello");
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        let fault = parse(STAMP, &bytes).unwrap_err();
        assert!(matches!(fault.error("x", 0), LogError::Version { found: 11, .. }));
    }
}
