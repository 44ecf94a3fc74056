//! Reads the files of a log that no node uses, to save what is in them.
//!
//! Unlike `recovery`, this changes nothing, and continues past damage. A record counts if its own
//! checksum is valid, even if its flush is incomplete.
//!
//! The segments are scanned from the oldest to the newest. After an invalid record, the scan tries
//! every aligned offset until it finds a valid one, and reports the bytes in between as [`Damage`].
//! Only the places of entries are kept in memory; their payloads are read again on demand.
//!
//! No record can be verified without the [`Stamp`] of its segment (docs/internals/log-format.md §1,
//! §12).

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    GroupId, LogError, Position,
    record::{
        ALIGN, HEADER, Kind, ParseError, RecordHeader, Stamp, field, padded, parse, u32_at, u64_at,
    },
    segment::{Image, SEGMENT_HEADER, generation_of, name},
    slots::{Slot, Slots},
};
use crate::{
    env::{Disk, DiskFile},
    limits::LOG_RECORD_BYTES_MAX,
};

/// A file is read in pieces of this size.
const PIECE_BYTES: usize = 1024 * 1024;

/// An unreadable piece is read again in blocks of this size, so that a bad sector loses little.
const BLOCK_BYTES: usize = 4096;

/// The readable part of a log.
pub(crate) struct SalvageReader {
    dir: PathBuf,
    /// The segments by generation, which is the sequence number in the name of their file.
    segments: BTreeMap<u64, Segment>,
    groups: BTreeMap<GroupId, Group>,
    damage: Vec<Damage>,
    /// The oldest segment that the node still needed, or 0 until a record names it. Older segments
    /// had been freed, so their absence is not damage.
    oldest_needed_generation: u64,
}

struct Segment {
    file: Arc<dyn DiskFile>,
    stamp: Stamp,
    /// End of its last record.
    end: usize,
    /// Whether it ends with a seal, the record that says that the next segment has begun.
    sealed: bool,
}

/// The readable part of a group.
#[derive(Default)]
struct Group {
    checkpoint: Option<Bytes>,
    purged: Option<Position>,
    entries: Runs,
}

/// The entries of a group, as runs of consecutive entries. Damage leaves gaps between the runs.
#[derive(Default)]
struct Runs(Vec<Slots>);

/// A part of a log that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Damage {
    pub(crate) generation: u64,
    pub(crate) file: PathBuf,
    pub(crate) offset: u64,
    /// The length of the damaged part. It is 0 if the extent is unknown, as for a missing file.
    pub(crate) bytes: u64,
    pub(crate) what: String,
    /// The damaged entry, if its header can be read.
    pub(crate) entry: Option<(GroupId, Position)>,
}

impl SalvageReader {
    /// Reads the log in `dir`.
    ///
    /// # Errors
    /// `Disk` if the directory cannot be read, `NoLog` if it has no segment, `Version` if a newer
    /// program wrote the log.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> Result<Self, LogError> {
        let names = disk
            .list(dir)
            .map_err(|error| LogError::Disk(format!("reading {}: {error}", dir.display())))?;
        let generations: BTreeSet<u64> = names.iter().filter_map(|n| generation_of(n)).collect();
        if generations.is_empty() {
            return Err(LogError::NoLog(dir.display().to_string()));
        }
        let mut reader = Self {
            dir: dir.to_owned(),
            segments: BTreeMap::new(),
            groups: BTreeMap::new(),
            damage: Vec::new(),
            oldest_needed_generation: 0,
        };
        for generation in &generations {
            reader.read_segment(disk, *generation)?;
        }
        reader.report_missing_segments(&generations);
        Ok(reader)
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.groups.keys().copied()
    }

    pub(crate) fn damage(&self) -> &[Damage] {
        &self.damage
    }

    /// The last saved checkpoint of a group.
    pub(crate) fn checkpoint(&self, group: GroupId) -> Option<Bytes> {
        self.groups.get(&group)?.checkpoint.clone()
    }

    /// The last entry of a group, or the end of what was purged.
    pub(crate) fn last(&self, group: GroupId) -> Option<Position> {
        let group = self.groups.get(&group)?;
        group.entries.last().max(group.purged)
    }

    /// The term of an entry, if it is there.
    pub(crate) fn term(&self, group: GroupId, index: u64) -> Option<u64> {
        self.groups.get(&group)?.entries.get(index).map(|slot| slot.term)
    }

    /// The first entry of a group from `index` on.
    pub(crate) fn next(&self, group: GroupId, index: u64) -> Option<u64> {
        self.groups.get(&group)?.entries.next(index)
    }

    /// Reads and verifies the payload of an entry. Returns `None` if the log lacks the entry.
    pub(crate) fn entry(&self, group: GroupId, index: u64) -> Option<Result<Bytes, Damage>> {
        let slot = self.groups.get(&group)?.entries.get(index)?;
        let segment = self.segments.get(&slot.generation)?;
        let read = slot.read(group, index, &*segment.file, segment.stamp);
        Some(read.map_err(|fault| Damage {
            generation: slot.generation,
            file: self.dir.join(name(slot.generation)),
            offset: slot.offset.into(),
            bytes: padded(slot.len as usize) as u64,
            what: fault.to_string(),
            entry: Some((group, Position { term: slot.term, index })),
        }))
    }

    /// Returns the payload of a damaged entry without verifying it. The bytes are only good for
    /// telling the operator which message was probably affected.
    pub(crate) fn damaged_payload(&self, damage: &Damage) -> Option<Bytes> {
        // There is a payload only if the damaged record was identified as an entry.
        damage.entry?;
        let segment = self.segments.get(&damage.generation)?;
        let mut header = [0; HEADER];
        segment.file.read_at(damage.offset, &mut header).ok()?;
        let mut payload = vec![0; bounded_len(&header)];
        segment.file.read_at(damage.offset + HEADER as u64, &mut payload).ok()?;
        Some(payload.into())
    }

    fn read_segment(&mut self, disk: &dyn Disk, generation: u64) -> Result<(), LogError> {
        let path = self.dir.join(name(generation));
        let opened = disk.open_to_read(&path).and_then(|file| Ok((file.len()?, file)));
        let (len, file) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                self.report_damage(generation, 0..0, format!("it cannot be opened: {error}"));
                return Ok(());
            }
        };
        let (bytes, unreadable) = read_file(&*file, usize::try_from(len).unwrap_or(usize::MAX));
        if let Some((offset, error)) = unreadable {
            self.report_damage(generation, offset..offset, format!("it cannot be read: {error}"));
        }

        let mut image = Image::new(generation, path, Arc::clone(&file), len, bytes);
        let Some(stamp) = recover_stamp(&mut image)? else {
            // A crash while a segment is being created leaves a file without a valid header, but
            // loses nothing. So this counts as damage only if the file shows traces of records.
            if looks_used(generation, &image.bytes) {
                let what = "the segment's header and records are damaged";
                self.report_damage(generation, 0..image.bytes.len(), what.to_owned());
            }
            return Ok(());
        };
        let segment = Segment { file, stamp, end: SEGMENT_HEADER, sealed: false };
        self.segments.insert(generation, segment);
        self.scan(&image, stamp)
    }

    /// Applies all valid records of a segment, and reports the damage between them.
    fn scan(&mut self, image: &Image, stamp: Stamp) -> Result<(), LogError> {
        let mut at = SEGMENT_HEADER;
        let mut sealed = false;
        while !sealed {
            let rest = image.bytes.get(at..).unwrap_or_default();
            match parse(stamp, rest) {
                Ok(found) => {
                    self.apply(image, at, &found);
                    sealed = found.kind == Kind::Seal;
                    at += padded(found.len);
                }
                Err(ParseError::Bad(what)) => {
                    let next = next_record_offset(stamp, &image.bytes, at + ALIGN);
                    if next.is_none() && u64_at(rest, field::GENERATION) != stamp.generation {
                        // This is the regular end. Only zeros follow, or records from before the
                        // file was reused.
                        break;
                    }
                    // The length in a damaged header may itself be wrong. It is used only if there
                    // is no later record to show where the damage ends.
                    let claimed_len = padded(bounded_len(rest));
                    let end = next.unwrap_or_else(|| (at + claimed_len).min(image.bytes.len()));
                    self.report_damage(stamp.generation, at..end, what);
                    self.identify_entry(rest, end - at);
                    at = end;
                    if next.is_none() {
                        break;
                    }
                }
                Err(newer @ ParseError::Unknown(_)) => {
                    return Err(newer.error(&image.path.display().to_string(), at as u64));
                }
            }
        }
        if let Some(segment) = self.segments.get_mut(&stamp.generation) {
            segment.end = at;
            segment.sealed = sealed;
        }
        Ok(())
    }

    /// Updates the known entries, checkpoints and needed segments with one valid record.
    ///
    /// This mirrors `index::Index::place`, except that it tolerates gaps between entries and
    /// ignores votes.
    fn apply(&mut self, image: &Image, offset: usize, record: &RecordHeader) {
        let position = Position { term: record.term, index: record.index };
        let next_index = record.index.saturating_add(1);
        match record.kind {
            Kind::Commit | Kind::Vote | Kind::Seal => return,
            Kind::Release => {
                self.oldest_needed_generation = record.index;
                return;
            }
            Kind::Head => {
                // The first record of a segment uses `term` for the oldest needed generation, and
                // `index` for the end of the previous segment.
                self.oldest_needed_generation = record.term;
                return self.report_lost_tail(image.generation.wrapping_sub(1), record.index);
            }
            _ => {}
        }

        let group = self.groups.entry(record.group).or_default();
        match record.kind {
            Kind::Entry => {
                let slot = Slot {
                    generation: image.generation,
                    term: record.term,
                    offset: u32::try_from(offset).unwrap_or(u32::MAX),
                    len: u32::try_from(record.len).unwrap_or(u32::MAX),
                };
                group.entries.push(record.index, slot);
            }
            Kind::Checkpoint => {
                let begin = offset + HEADER;
                let payload = image.bytes.get(begin..begin + record.len).unwrap_or_default();
                group.checkpoint = Some(Bytes::copy_from_slice(payload));
            }
            // The flag means that all entries are void.
            Kind::Truncate if record.flag => group.entries.drop_from(0),
            Kind::Truncate => group.entries.drop_from(next_index),
            Kind::Purge => {
                group.purged = Some(position);
                group.entries.drop_before(next_index);
            }
            Kind::Forget => *group = Group::default(),
            Kind::Vote | Kind::Commit | Kind::Head | Kind::Release | Kind::Seal => {}
        }
    }

    /// Reports damage if the scan of a segment stopped before `end`, which is where the next
    /// segment says that it ends.
    ///
    /// The scan cannot notice such a loss by itself: if the last records were replaced by zeros,
    /// they look like the unused space at the end of any segment.
    fn report_lost_tail(&mut self, generation: u64, end: u64) {
        let end = usize::try_from(end).unwrap_or(usize::MAX);
        if let Some(segment) = self.segments.get(&generation)
            && !segment.sealed
            && segment.end < end
        {
            let lost = segment.end..end;
            self.report_damage(generation, lost, "the records at its end are damaged".to_owned());
        }
    }

    /// Reports the segments that should exist, but are not among `generations`.
    fn report_missing_segments(&mut self, generations: &BTreeSet<u64>) {
        let Some((&first, &last)) = generations.first().zip(generations.last()) else { return };
        let needed =
            if self.oldest_needed_generation == 0 { first } else { self.oldest_needed_generation };
        // A sealed segment has a successor.
        let sealed = self.segments.get(&last).is_some_and(|segment| segment.sealed);
        for generation in needed..=last + u64::from(sealed) {
            if !generations.contains(&generation) {
                self.report_damage(generation, 0..0, "the segment is missing".to_owned());
            }
        }
    }

    fn report_damage(&mut self, generation: u64, part: std::ops::Range<usize>, what: String) {
        self.damage.push(Damage {
            generation,
            file: self.dir.join(name(generation)),
            offset: part.start as u64,
            bytes: part.len() as u64,
            what,
            entry: None,
        });
    }

    /// Records which entry the last reported damage affects, if `header` is plausible as the header
    /// of an entry. `damaged_len` is the distance to the next record.
    ///
    /// The checksum has failed, so the header is believed only if its length accounts for exactly
    /// the damaged bytes. Otherwise the damage may span several records, and finding this one entry
    /// in another node's log would wrongly suggest that nothing is lost.
    fn identify_entry(&mut self, header: &[u8], damaged_len: usize) {
        let is_entry = header.get(field::KIND) == Some(&(Kind::Entry as u8));
        if is_entry
            && padded(bounded_len(header)) == damaged_len
            && let Some(damage) = self.damage.last_mut()
        {
            let position =
                Position { term: u64_at(header, field::TERM), index: u64_at(header, field::INDEX) };
            damage.entry = Some((u32_at(header, field::GROUP), position));
        }
    }
}

impl Runs {
    /// Adds an entry, and drops any that have the same or a higher index.
    ///
    /// An index is written twice only after the group's log was truncated. If entry 8 follows entry
    /// 10, the old entries 8 to 10 are therefore void, even if the `Truncate` record is lost.
    fn push(&mut self, index: u64, slot: Slot) {
        if self.last().is_some_and(|last| last.index >= index) {
            self.drop_from(index);
        }
        if let Some(last_run) = self.0.last_mut() {
            let appended = last_run.push(index, slot);
            if appended.is_ok() {
                return;
            }
        }

        // The entry is the first one or follows a gap, so it begins a new run. This push cannot
        // fail, because an empty run accepts any index.
        let mut run = Slots::default();
        let _ = run.push(index, slot);
        self.0.push(run);
    }

    fn get(&self, index: u64) -> Option<Slot> {
        let at = self.0.partition_point(|run| run.first() <= index).checked_sub(1)?;
        self.0.get(at)?.get(index)
    }

    /// Returns the lowest index from `index` on at which there is an entry.
    fn next(&self, index: u64) -> Option<u64> {
        let run = self.0.iter().find(|run| run.first() + run.len() > index)?;
        Some(run.first().max(index))
    }

    fn last(&self) -> Option<Position> {
        let run = self.0.last()?;
        let index = (run.first() + run.len()).checked_sub(1)?;
        run.get(index).map(|slot| Position { term: slot.term, index })
    }

    fn drop_from(&mut self, index: u64) {
        for run in &mut self.0 {
            run.drop_from(index);
        }
        self.0.retain(|run| !run.is_empty());
    }

    fn drop_before(&mut self, index: u64) {
        for run in &mut self.0 {
            run.drop_before(index);
        }
        self.0.retain(|run| !run.is_empty());
    }
}

/// The payload length in a header that may be damaged, limited to that of the longest record.
fn bounded_len(header: &[u8]) -> usize {
    LOG_RECORD_BYTES_MAX.min(u32_at(header, field::LEN) as usize)
}

/// Reads a whole file, with zeros in place of unreadable blocks. Also returns the offset and the
/// error of the first such block.
fn read_file(file: &dyn DiskFile, len: usize) -> (Vec<u8>, Option<(usize, io::Error)>) {
    let mut bytes = vec![0; len];
    let mut unreadable = None;
    for (number, piece) in bytes.chunks_mut(PIECE_BYTES).enumerate() {
        let begin = number * PIECE_BYTES;
        if file.read_at(begin as u64, piece).is_ok() {
            continue;
        }
        for (number, block) in piece.chunks_mut(BLOCK_BYTES).enumerate() {
            let at = begin + number * BLOCK_BYTES;
            if let Err(error) = file.read_at(at as u64, block) {
                block.fill(0);
                unreadable.get_or_insert((at, error));
            }
        }
    }
    (bytes, unreadable)
}

/// The next valid record from `from` on.
fn next_record_offset(stamp: Stamp, bytes: &[u8], from: usize) -> Option<usize> {
    (from..bytes.len()).step_by(ALIGN).find(|&at| {
        let rest = &bytes[at..];
        u64_at(rest, field::GENERATION) == stamp.generation
            && !matches!(parse(stamp, rest), Err(ParseError::Bad(_)))
    })
}

/// Whether anything in a segment may be a record of this generation.
fn looks_used(generation: u64, bytes: &[u8]) -> bool {
    let mut offsets = (SEGMENT_HEADER..bytes.len()).step_by(ALIGN);
    offsets.any(|at| u64_at(&bytes[at..], field::GENERATION) == generation)
}

/// Returns the generation of a segment and its salt, the random seed of its checksums. The salt
/// comes from the header or, if that is damaged, from the records.
fn recover_stamp(image: &mut Image) -> Result<Option<Stamp>, LogError> {
    if let Some(stamp) = image.stamp()? {
        return Ok(Some(stamp));
    }
    let generation = image.generation;
    Ok(find_salt(generation, &image.bytes).map(|salt| Stamp { generation, salt }))
}

/// Finds the salt of a segment whose header is damaged. Derives a candidate from each record, and
/// accepts it if the following record is valid with it.
///
/// The second record is essential, because [`salt_of`] finds a matching salt for any bytes,
/// including damaged ones.
fn find_salt(generation: u64, bytes: &[u8]) -> Option<u32> {
    (SEGMENT_HEADER..bytes.len()).step_by(ALIGN).find_map(|at| {
        let rest = &bytes[at..];
        let len = u32_at(rest, field::LEN) as usize;
        if u64_at(rest, field::GENERATION) != generation || len > LOG_RECORD_BYTES_MAX {
            return None;
        }
        let salt = salt_of(rest.get(..HEADER + len)?);
        let next = rest.get(padded(len)..)?;
        parse(Stamp { generation, salt }, next).ok()?;
        Some(salt)
    })
}

/// Computes the salt of an intact record by running its checksum (CRC32C) backwards.
fn salt_of(record: &[u8]) -> u32 {
    /// The polynomial, reflected.
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut state = !u32_at(record, field::CRC);
    for byte in record.get(field::LEN..).unwrap_or_default().iter().rev() {
        for _ in 0..8 {
            // A forward step shifts right, and XORs the polynomial if a 1 has dropped out. Only
            // that XOR can set the top bit, so the top bit shows which case to undo.
            state = match state >> 31 {
                0 => state << 1,
                _ => (state ^ POLYNOMIAL) << 1 | 1,
            };
        }
        state ^= u32::from(*byte);
    }
    !state
}
