//! Opens the log: reads and checks the files, and makes their content durable
//! (docs/internals/log-format.md §5).
//!
//! 1. Find the *tail*, which is the last segment with a valid head. It names the oldest segment
//!    that is still needed.
//! 2. Check that no segment between the two is missing, and replay them all into the index. A
//!    closed segment is not read if its sidecar is valid.
//! 3. Write the last flush again and sync it, and erase what a torn flush has left behind it.
//! 4. Finish the cleaning up that a crash may have interrupted.
//!
//! A segment is *closed* once it has a successor, and then gets its seal. An [`Image`] is a
//! segment's file as it was loaded, and a [`Scan`] lists the records that were found in it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    path::Path,
    sync::Arc,
};

use super::{
    GroupId, LogError, Options,
    active::{ActiveSegment, FileSupply, FreeFiles, NEVER_WAIT, SegmentPlan},
    index::{Index, StoredEntry},
    patch::Damaged,
    record::{Kind, Record},
    segment::{Image, Scan, free_generation_of, free_name, generation_of, name},
    sidecar,
    writer::recycle_segment,
};
use crate::{env::Disk, limits::LOG_FLUSH_BYTES_MAX};

/// The generation of a log's first segment.
const FIRST_GENERATION: u64 = 1;

/// Maps the generation of each closed segment to the offset at which it ends.
type SegmentEnds = BTreeMap<u64, u64>;

/// A log that was opened.
pub(super) struct Recovered {
    pub(super) index: Index,
    pub(super) active: ActiveSegment,
    /// Index of the current segment's records.
    pub(super) sidecar: sidecar::Builder,
    pub(super) free: FreeFiles,
    /// The oldest generation that is still needed.
    pub(super) released: u64,
    /// Damaged entries that were found.
    pub(super) damaged: Damaged,
}

/// The last segment that has begun.
struct Tail {
    image: Image,
    scan: Scan,
    /// The oldest generation that is still needed.
    released: u64,
}

/// Opens or creates the log.
///
/// # Errors
/// `Damaged`, `Version`, or `Disk`.
pub(super) fn recover(disk: &dyn Disk, options: &Options) -> Result<Recovered, LogError> {
    let dir = &*options.dir;
    disk.create_dir(dir).map_err(|e| LogError::from_io(&dir.display().to_string(), &e))?;
    let names = disk.list(dir).map_err(|e| disk_error(dir, &e))?;
    let mut segments: BTreeSet<u64> = names.iter().filter_map(|n| generation_of(n)).collect();
    let mut free = free_files(disk, dir, &names)?;

    let Some(tail) = find_tail(disk, dir, &mut segments)? else {
        // Only a released segment becomes a free file. If there is one, this is not a new log, but
        // one that has lost its segments, and starting afresh would forget votes and entries.
        return match free.front() {
            None => create(disk, options),
            Some((path, _)) => {
                Err(damage_error(path, "a segment was in use here, but none is left"))
            }
        };
    };
    let tail_generation = tail.image.generation;
    let ends = check_sequence(disk, dir, &segments, &tail)?;
    let (index, damaged) = build_index(disk, dir, &ends, &tail)?;

    // The scan has corrected flipped bits only in memory so far.
    tail.image.store_corrected(tail.scan.end)?;
    let previous_end = ends.get(&tail_generation.wrapping_sub(1)).copied();
    let active = make_tail_durable(disk, dir, &tail, previous_end)?;

    // Segments that are no longer needed become free files.
    for &generation in segments.range(..tail.released) {
        let len = file_len(disk, &dir.join(name(generation))).map_err(|e| disk_error(dir, &e))?;
        free.extend(recycle_segment(disk, dir, generation, len)?);
    }
    // Do this after adding the segments whose rename to `.free` was lost in a power cut: they may
    // have been shortened, too.
    remove_shortened_files(disk, &mut free, options.segment_bytes);
    remove_stale_sidecars(disk, dir, &names, tail.released..tail_generation);
    let sidecar = sidecar::Builder::from_scan(&tail.scan);
    Ok(Recovered { index, active, sidecar, free, released: tail.released, damaged })
}

/// Replays the closed segments, whose `ends` are given by generation, and then the tail. Also
/// returns the damaged entries in them.
fn build_index(
    disk: &dyn Disk,
    dir: &Path,
    ends: &SegmentEnds,
    tail: &Tail,
) -> Result<(Index, Damaged), LogError> {
    let mut index = Index::default();
    let mut damaged = Damaged::new();
    for (&generation, &end) in ends {
        let (image, scan) = match sidecar::closed(disk, dir, generation, end) {
            Some(from_sidecar) => from_sidecar,
            None => read_closed(disk, dir, generation, end)?,
        };
        // The writer syncs the next head, then seals the old segment, and only then writes further
        // flushes. So a crash can explain a missing seal only in the segment just before the tail,
        // and only if the tail has nothing but its head. `make_tail_durable` adds that seal.
        let needs_seal = generation + 1 < tail.image.generation || tail.scan.flushes > 1;
        if needs_seal && !scan.sealed {
            return Err(image.damage(scan.end, "the segment's seal is damaged"));
        }
        replay(&mut index, &image, &scan)?;
        note_damaged(&mut damaged, &image);
    }

    replay(&mut index, &tail.image, &tail.scan)?;
    note_damaged(&mut damaged, &tail.image);
    index.finish_recovery()?;
    check_terms_of_damaged(&index, &damaged, dir)?;
    Ok((index, damaged))
}

/// Notes the damaged entries of a segment.
fn note_damaged(damaged: &mut Damaged, image: &Image) {
    for (&offset, &len) in &image.damaged {
        let file = image.path.display();
        tracing::warn!(%file, offset, "an entry is damaged; other nodes may have it");
        damaged.insert((image.generation, offset as u64), len);
    }
}

/// Checks the terms of damaged entries, which come from headers without a valid checksum. Elections
/// depend on the term of the last entry, so it must be that of a neighbour. Replaying has checked
/// groups and indexes.
fn check_terms_of_damaged(index: &Index, damaged: &Damaged, dir: &Path) -> Result<(), LogError> {
    for &(generation, offset) in damaged.keys() {
        let Some(StoredEntry { group, index: at, .. }) = index.entry_at(generation, offset) else {
            continue;
        };
        let term = term_at(index, group, at);
        let previous_term = at.checked_sub(1).and_then(|at| term_at(index, group, at));
        let next_term = at.checked_add(1).and_then(|at| term_at(index, group, at));
        if term != previous_term && term != next_term {
            let file = dir.join(name(generation)).display().to_string();
            let what = format!("the header of entry {at} of group {group} is damaged");
            return Err(LogError::Damaged { file, offset, what });
        }
    }
    Ok(())
}

fn term_at(index: &Index, group: GroupId, entry: u64) -> Option<u64> {
    index.position(group, entry).map(|position| position.term)
}

/// Reads a whole segment that has a successor. Writes its index file, so that the next start need
/// not read it.
fn read_closed(
    disk: &dyn Disk,
    dir: &Path,
    generation: u64,
    end: u64,
) -> Result<(Image, Scan), LogError> {
    let mut image = Image::load(disk, dir, generation)?;
    let scan = image.scan_closed(end)?;
    image.store_corrected(usize::MAX)?;
    // Replaying needs only the scan, so the content of the file can be freed.
    image.bytes = Vec::new();
    // The headers of damaged entries are not certain.
    if scan.sealed && image.damaged.is_empty() {
        sidecar::remove(disk, dir, generation);
        sidecar::Builder::from_scan(&scan).write(disk, dir, end);
    }
    Ok((image, scan))
}

/// Removes the index files of all but the closed segments that are still needed (`live`).
fn remove_stale_sidecars(disk: &dyn Disk, dir: &Path, names: &[String], live: Range<u64>) {
    for generation in names.iter().filter_map(|name| sidecar::generation_of(name)) {
        if !live.contains(&generation) {
            sidecar::remove(disk, dir, generation);
        }
    }
}

/// Begins the first segment of a new log.
fn create(disk: &dyn Disk, options: &Options) -> Result<Recovered, LogError> {
    let plan = SegmentPlan {
        generation: FIRST_GENERATION,
        released: FIRST_GENERATION,
        previous_end: 0,
        records: &[],
        segment_bytes: options.segment_bytes,
        first_record_bytes: 0,
    };
    let supply = FileSupply { take_file: &|| None, wait_for_space: NEVER_WAIT };
    let active = ActiveSegment::begin(disk, &options.dir, &supply, &plan)?;
    let mut index = Index::default();
    index.begin(active.stamp, Arc::clone(&active.file), active.size);
    let sidecar = sidecar::Builder::begin(active.stamp, FIRST_GENERATION, 0, &[]);
    Ok(Recovered {
        index,
        active,
        sidecar,
        free: FreeFiles::new(),
        released: FIRST_GENERATION,
        damaged: Damaged::new(),
    })
}

/// Returns the free files that wait for reuse.
fn free_files(disk: &dyn Disk, dir: &Path, names: &[String]) -> Result<FreeFiles, LogError> {
    let mut free = FreeFiles::new();
    for generation in names.iter().filter_map(|n| free_generation_of(n)) {
        let path = dir.join(free_name(generation));
        let len = file_len(disk, &path).map_err(|e| disk_error(&path, &e))?;
        free.push_back((path, len));
    }
    Ok(free)
}

/// Removes free files that an earlier process began to delete (`space::Deletion`). They have too
/// little space allocated to help on a full disk.
fn remove_shortened_files(disk: &dyn Disk, free: &mut FreeFiles, segment_bytes: u64) {
    free.retain(|(path, bytes)| {
        if *bytes >= segment_bytes {
            return true;
        }
        let removal = disk.remove(path);
        // A file that cannot be removed stays available for reuse.
        removal.is_err()
    });
}

/// Finds the last segment that has begun. Removes a newer file without a valid head: the process
/// ended while it started that segment. Returns `None` if the log is new.
fn find_tail(
    disk: &dyn Disk,
    dir: &Path,
    segments: &mut BTreeSet<u64>,
) -> Result<Option<Tail>, LogError> {
    let Some(&newest) = segments.last() else { return Ok(None) };
    let mut image = Image::load(disk, dir, newest)?;
    let (image, scan) = match image.scan_last()? {
        Some(scan) => (image, scan),
        None => {
            segments.remove(&newest);
            let predecessor = find_predecessor(disk, dir, segments, &image)?;
            disk.remove(&image.path)
                .and_then(|()| disk.sync_dir(dir))
                .map_err(|e| LogError::Disk(format!("removing {}: {e}", image.path.display())))?;
            let Some(predecessor) = predecessor else { return Ok(None) };
            predecessor
        }
    };
    if scan.sealed {
        let next = dir.join(name(image.generation + 1));
        return Err(damage_error(
            &next,
            "the segment is missing, the one before says it was begun",
        ));
    }
    let released = oldest_needed(&image, &scan)?;
    Ok(Some(Tail { image, scan, released }))
}

/// Returns the oldest generation that is still needed, according to the last segment.
fn oldest_needed(image: &Image, scan: &Scan) -> Result<u64, LogError> {
    // The two kinds of record keep the oldest needed generation in different fields.
    let released = scan.records.iter().rev().find_map(|found| match found.parsed.kind {
        Kind::Release => Some(found.parsed.index),
        Kind::Head => Some(found.parsed.term),
        _ => None,
    });
    let released = released.ok_or_else(|| image.damage(0, "the segment has no head"))?;
    if released > image.generation {
        return Err(image.damage(0, "it releases itself, or segments that were never begun"));
    }
    Ok(released)
}

/// Finds the segment before a file without a valid head, unless that file is the log's first.
///
/// Such a file is harmless only if a crash has interrupted a *rotation*, the change to a new
/// segment. It must then directly follow a valid segment that is not sealed yet. In any other case
/// it may have held acknowledged records, so the log counts as damaged.
fn find_predecessor(
    disk: &dyn Disk,
    dir: &Path,
    segments: &BTreeSet<u64>,
    newest: &Image,
) -> Result<Option<(Image, Scan)>, LogError> {
    const INVALID: &str = "the segment is not valid, and it is no interrupted rotation";

    let Some(&last) = segments.last() else {
        return if newest.generation == FIRST_GENERATION {
            Ok(None)
        } else {
            Err(newest.damage(0, INVALID))
        };
    };
    if last + 1 != newest.generation {
        return Err(newest.damage(0, INVALID));
    }
    let mut image = Image::load(disk, dir, last)?;
    match image.scan_last()? {
        // A seal would mean that the successor was durable.
        Some(scan) if !scan.sealed => Ok(Some((image, scan))),
        _ => Err(newest.damage(0, INVALID)),
    }
}

/// Checks that every segment from the oldest needed one to the last exists. Returns the end of each
/// but the last, according to its successor.
fn check_sequence(
    disk: &dyn Disk,
    dir: &Path,
    segments: &BTreeSet<u64>,
    tail: &Tail,
) -> Result<SegmentEnds, LogError> {
    let mut ends = BTreeMap::new();
    for generation in tail.released..tail.image.generation {
        let next = generation + 1;
        for needed in [generation, next] {
            if !segments.contains(&needed) {
                return Err(damage_error(&dir.join(name(needed)), "the segment is missing"));
            }
        }
        let end = Image::load_head(disk, dir, next)?.previous_end()?;
        let end = end
            .ok_or_else(|| damage_error(&dir.join(name(next)), "the segment's head is damaged"))?;
        ends.insert(generation, end);
    }
    Ok(ends)
}

/// Adds the records of a segment to the index.
fn replay(index: &mut Index, image: &Image, scan: &Scan) -> Result<(), LogError> {
    index.begin(scan.stamp, Arc::clone(&image.file), image.len);
    for found in &scan.records {
        let header = found.parsed;
        let record = Record {
            kind: header.kind,
            flag: header.flag,
            group: header.group,
            term: header.term,
            index: header.index,
            payload: found.payload.clone(),
        };
        index
            .place(&record, header.len, image.generation, found.offset as u64)
            .map_err(|error| image.damage(found.offset, &error.to_string()))?;
    }
    Ok(())
}

/// Makes the last flush durable by writing it again. It may have been in the page cache only,
/// because the process ended between write and sync, or because the sync failed. All earlier
/// flushes are known to be synced. The bytes behind it are zeroed, so that no part of a torn flush
/// is ever read.
fn make_tail_durable(
    disk: &dyn Disk,
    dir: &Path,
    tail: &Tail,
    previous_end: Option<u64>,
) -> Result<ActiveSegment, LogError> {
    let Tail { image, scan, .. } = tail;
    let active = ActiveSegment {
        file: Arc::clone(&image.file),
        path: image.path.clone(),
        stamp: scan.stamp,
        offset: scan.end as u64,
        size: image.len,
        flushes: scan.flushes,
        // The writer follows the last flush with an empty one, to prove that it was synced. That is
        // not needed if the last flush is itself empty, or is the head.
        unconfirmed: scan.last_count > 0 && scan.flushes > 1,
    };

    // Only one flush is written at a time, so the remains of a torn one lie within the maximum
    // length of a flush. Anything further on is from an earlier use of the file, and is invalid
    // because of its generation.
    let after_end = image.bytes.get(scan.end..).unwrap_or_default();
    let last_nonzero = after_end.iter().take(LOG_FLUSH_BYTES_MAX).rposition(|&b| b != 0);
    let zero_to = last_nonzero.map_or(scan.end, |at| scan.end + at + 1);
    // The head flush was written together with the segment's header.
    let from = if scan.flushes == 1 { 0 } else { scan.last_flush };
    active.rewrite(&image.bytes, from..scan.end, zero_to)?;
    disk.sync_dir(dir).map_err(|e| LogError::Disk(format!("syncing {}: {e}", dir.display())))?;

    if scan.flushes == 1
        && let Some(end) = previous_end
    {
        seal_predecessor(disk, dir, image.generation - 1, end)?;
    }
    Ok(active)
}

/// Seals the segment before the last one, in case the process ended before it did that.
fn seal_predecessor(
    disk: &dyn Disk,
    dir: &Path,
    generation: u64,
    end: u64,
) -> Result<(), LogError> {
    let mut image = Image::load(disk, dir, generation)?;
    let scan = image.scan_closed(end)?;
    let sealed = ActiveSegment {
        file: Arc::clone(&image.file),
        path: image.path.clone(),
        stamp: scan.stamp,
        offset: end,
        size: image.len,
        flushes: scan.flushes,
        unconfirmed: false,
    };
    sealed.seal(NEVER_WAIT)
}

fn file_len(disk: &dyn Disk, path: &Path) -> io::Result<u64> {
    disk.open(path)?.len()
}

fn disk_error(path: &Path, error: &io::Error) -> LogError {
    LogError::Disk(format!("{}: {error}", path.display()))
}

fn damage_error(path: &Path, what: &str) -> LogError {
    LogError::Damaged { file: path.display().to_string(), offset: 0, what: what.to_owned() }
}
