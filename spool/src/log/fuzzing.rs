//! Feeds arbitrary bytes to the log's decoders, for the fuzz target `log_record` and for tests.

#![allow(unreachable_pub, reason = "the fuzz targets reach it through the feature `fuzzing`")]
#![allow(clippy::panic, reason = "the fuzzer detects a bug by its panic")]

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use ppsw_base::MutexExt as _;

use super::{
    Options,
    index::Index,
    record::{
        ALIGN, FlushSummary, HEADER, Kind, Record, Stamp, field, marker, padded, parse, u32_at,
        u64_at,
    },
    recovery::recover,
    segment::{self, SEGMENT_HEADER},
    sidecar,
};
use crate::env::{Disk, DiskFile};

const DIR: &str = "/log";

/// Maximum number of segments in one input.
const SEGMENTS_MAX: usize = 3;

// These are the fields of the first input byte, which `log_record` describes.
const SEGMENT_COUNT_MASK: u8 = 0b11;
const FIRST_VALID_CHECKSUMS_BIT: u8 = 1 << 2;
const INDEX_FILE_BIT: u8 = 1 << 5;

/// Opens a log whose files are made from `data`, twice. If the first opening succeeds, the second
/// must find the same state.
///
/// The first byte says how many segments there are (lowest two bits), which of them get valid
/// checksums (bits 2 to 4; without them hardly any input would get past the first record), and
/// whether the first has an index file (bit 5). The rest is divided among the segments.
///
/// # Panics
/// If the second opening finds something else: then the log has a bug.
pub fn log_record(data: &[u8]) {
    let Some((&plan, rest)) = data.split_first() else { return };
    // Any result is acceptable, as long as the parser does not panic.
    let _ = parse(Stamp { generation: u64::from(plan), salt: 0 }, rest);

    let segments = usize::from(plan & SEGMENT_COUNT_MASK).min(SEGMENTS_MAX);
    let disk = MemoryDisk::default();
    let part_len = (rest.len() / segments.max(1)).max(1);
    for (number, part) in rest.chunks(part_len).take(segments).enumerate() {
        let stamp = Stamp { generation: number as u64 + 1, salt: u32::from(plan) };
        let mut bytes = segment::header(stamp).to_vec();
        bytes.extend_from_slice(part);
        bytes.resize(bytes.len().next_multiple_of(ALIGN) + SEGMENT_HEADER, 0);
        if plan & (FIRST_VALID_CHECKSUMS_BIT << number) != 0 {
            fix_checksums(stamp, &mut bytes);
        }
        disk.put(&segment::name(stamp.generation), bytes);
    }
    if plan & INDEX_FILE_BIT != 0 {
        let mut bytes = rest.to_vec();
        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        disk.put(&sidecar::name(1), bytes);
    }

    let options = Options { dir: PathBuf::from(DIR), segment_bytes: 4096, cache_bytes: 0 };
    let Ok(first) = recover(&disk, &options) else { return };
    match recover(&disk, &options) {
        Ok(second) => assert_eq!(describe_groups(&second.index), describe_groups(&first.index)),
        Err(error) => panic!("a log that was opened is not opened again: {error}"),
    }
}

fn describe_groups(index: &Index) -> Vec<String> {
    index.groups().into_iter().map(|id| format!("{id} {:?}", index.state(id))).collect()
}

/// Repairs the records: gives each a length inside the segment, the right generation and a valid
/// checksum, and makes half of the markers match.
fn fix_checksums(stamp: Stamp, bytes: &mut [u8]) {
    let mut at = SEGMENT_HEADER;
    let mut flush = FlushSummary::new(0, at as u64);
    while let Some(rest) = bytes.get_mut(at..).filter(|rest| rest.len() >= HEADER) {
        // Read the input as a header, and reduce kind, group and length to plausible values.
        let mut record = Record {
            kind: Kind::from_byte(rest[field::KIND] % (Kind::LAST + 1)).unwrap_or(Kind::Entry),
            flag: rest[field::FLAGS] & 1 != 0,
            group: u32_at(rest, field::GROUP) % 4,
            term: u64_at(rest, field::TERM),
            index: u64_at(rest, field::INDEX),
            payload: bytes::Bytes::new(),
        };
        let mut len = u32_at(rest, field::LEN) as usize % (rest.len() - HEADER + 1).min(200);

        // Commit markers, seals and heads refer to offsets or generations, which random input
        // hardly ever matches. One input bit decides whether these fields get valid values.
        let gets_valid_fields = rest[field::RESERVED] & 1 == 0;
        if record.kind == Kind::Commit && gets_valid_fields && rest.len() >= HEADER + 8 {
            record = marker(flush.number, flush.start, flush.count, flush.check);
            rest[HEADER..HEADER + 8].copy_from_slice(&record.payload);
            len = 8;
        } else if record.kind == Kind::Seal && gets_valid_fields {
            record.term = stamp.generation + 1;
            record.index = at as u64;
        } else if record.kind == Kind::Head && gets_valid_fields {
            record.term = record.term % stamp.generation.max(1) + 1;
        }

        // Write the record back with a valid checksum, and track the flush for the next marker.
        let Some(record_bytes) = rest.get_mut(..padded(len)) else { return };
        record.payload = bytes::Bytes::copy_from_slice(&record_bytes[HEADER..HEADER + len]);
        let header = record.header(stamp);
        record_bytes[..HEADER].copy_from_slice(&header);
        record_bytes[HEADER + len..].fill(0);
        at += padded(len);
        if record.kind == Kind::Commit {
            flush = FlushSummary::new(flush.number + 1, at as u64);
        } else {
            flush.add(&header);
        }
    }
}

type Content = Arc<Mutex<Vec<u8>>>;

/// A disk in memory without faults.
#[derive(Default)]
struct MemoryDisk(Mutex<BTreeMap<PathBuf, Content>>);

struct MemoryFile(Content);

impl MemoryDisk {
    fn put(&self, name: &str, bytes: Vec<u8>) {
        self.0.locked().insert(Path::new(DIR).join(name), Arc::new(Mutex::new(bytes)));
    }
}

impl DiskFile for MemoryFile {
    fn write_at(&self, offset: u64, bufs: &[&[u8]]) -> io::Result<()> {
        let mut file = self.0.locked();
        let new = bufs.concat();
        let at = usize::try_from(offset).map_err(io::Error::other)?;
        let len = file.len().max(at + new.len());
        file.resize(len, 0);
        file[at..at + new.len()].copy_from_slice(&new);
        Ok(())
    }
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let file = self.0.locked();
        let from = usize::try_from(offset).ok().and_then(|at| file.get(at..)?.get(..buf.len()));
        buf.copy_from_slice(from.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.locked().len() as u64)
    }
    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let mut file = self.0.locked();
        let len = file.len().max(usize::try_from(bytes).map_err(io::Error::other)?);
        file.resize(len, 0);
        Ok(())
    }
    fn shorten(&self, bytes: u64) -> io::Result<()> {
        self.0.locked().truncate(usize::try_from(bytes).map_err(io::Error::other)?);
        Ok(())
    }
}

impl Disk for MemoryDisk {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.0.locked().get(path).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(MemoryFile(file)))
    }
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut files = self.0.locked();
        if files.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let file = files.entry(path.to_owned()).or_default();
        Ok(Arc::new(MemoryFile(Arc::clone(file))))
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut files = self.0.locked();
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.to_owned(), file);
        Ok(())
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.locked().remove(path).map(drop).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
    fn list(&self, _: &Path) -> io::Result<Vec<String>> {
        let files = self.0.locked();
        let names = files.keys().filter_map(|path| path.file_name());
        Ok(names.map(|name| name.to_string_lossy().into_owned()).collect())
    }
    fn create_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 2000, failure_persistence: None, ..ProptestConfig::default()
        })]

        #[test]
        fn arbitrary_bytes_are_opened_or_refused(data in prop::collection::vec(any::<u8>(), 0..600)) {
            log_record(&data);
        }

        /// Bytes that are often zero, as in real headers: records with plausible lengths and small
        /// numbers.
        #[test]
        fn plausible_records_are_opened_or_refused(
            plan in any::<u8>(),
            records in prop::collection::vec((0..11_u8, 0..3_u8, 0..4_u8, 0..4_u8, 0..4_u8, any::<bool>()), 0..20),
        ) {
            let mut data = vec![plan];
            for (kind, group, term, index, len, marker) in records {
                let mut header = [0; HEADER];
                (header[4], header[16], header[20], header[24], header[32]) = (len, kind, group, term, index);
                data.extend(header);
                data.extend([7; 8]);
                if marker {
                    let mut header = [0; HEADER + 8];
                    header[16] = Kind::Commit as u8;
                    data.extend(header);
                }
            }
            log_record(&data);
        }
    }
}
