//! The damage that disks do to a log, and what else goes wrong at the same time. The simulation and
//! the rounds with real processes share this module. It has its own parser for segments, which
//! follows docs/internals/log-format.md. Section numbers refer to that page.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Range,
    path::PathBuf,
};

use rand::{
    Rng, RngExt as _,
    seq::{IndexedRandom as _, SliceRandom as _},
};

const SEGMENT_HEADER: usize = 64;
const RECORD_HEADER: usize = 40;
const ENTRY: u8 = 1;
const COMMIT: u8 = 7;
const SECTOR: usize = 4096;

// The positions of the fields in a record's header.
const LENGTH: Range<usize> = 4..8;
const GENERATION: Range<usize> = 8..16;
const KIND: usize = 16;
const GROUP: Range<usize> = 20..24;
const TERM: Range<usize> = 24..32;
const INDEX: Range<usize> = 32..40;

/// The position of the generation in a segment's header.
const SEGMENT_GENERATION: Range<usize> = 16..24;

/// The number of bytes to damage in an entry. A node would correct one wrong bit by itself.
const WRONG_BYTES: usize = 8;

/// The number of entries to damage in each group, among those that other nodes have purged.
const PURGED_ENTRIES: usize = 12;
/// The number of entries to damage in each group, among the rest.
const OTHER_ENTRIES: usize = 2;

/// The segments of a log, by their paths.
pub(crate) type Segments = BTreeMap<PathBuf, Vec<u8>>;

/// Identifies an entry on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct EntryId {
    pub(crate) group: u32,
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// An entry in a segment.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) id: EntryId,
    pub(crate) path: PathBuf,
    pub(crate) payload: Range<usize>,
}

/// The kind of damage to one disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Harm {
    /// Some entries have wrong bytes, in their payloads or their checksums.
    Bytes,
    /// The wrong bytes include the first one, which says whether an entry changes the voters.
    Kinds,
    /// One sector is filled with zeros.
    Sector,
    /// One segment file disappears.
    LostSegment,
}

/// The event at another node that coincides with the damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Company {
    Nothing,
    /// It is down for a while.
    Dead,
    /// It dies, and the operator removes it, unless the cluster asks for it.
    Removed,
    Joining,
}

/// Returns the faults of a round. Each 24 consecutive numbers have all combinations.
pub(crate) fn combination(number: u64) -> (Harm, Company) {
    use Harm::{Bytes, Kinds, LostSegment, Sector};
    let harms = [Bytes, Sector, Kinds, Bytes, LostSegment, Kinds];
    let companies = [Company::Removed, Company::Nothing, Company::Dead, Company::Joining];
    let number = usize::try_from(number % 24).unwrap_or_default();
    (harms[number % 6], companies[(number + number / 12) % 4])
}

impl fmt::Display for Harm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Bytes => "wrong-bytes",
            Self::Kinds => "wrong-kinds",
            Self::Sector => "zeroed-sector",
            Self::LostSegment => "lost-segment",
        })
    }
}

impl fmt::Display for Company {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing => "all-up",
            Self::Dead => "dead-node",
            Self::Removed => "removed-node",
            Self::Joining => "joining-node",
        })
    }
}

impl Harm {
    /// Damages a log, above all in the entries that other nodes have purged. Returns false if the
    /// log has no suitable place, in which case the round would prove nothing.
    pub(crate) fn inflict(
        self,
        segments: &mut Segments,
        is_purged: impl Fn(EntryId) -> bool,
        rng: &mut impl Rng,
    ) -> bool {
        let mut places = damageable(segments);
        places.shuffle(rng);
        let (purged, others): (Vec<_>, Vec<_>) =
            places.into_iter().partition(|it| is_purged(it.id));
        let Some(old) = purged.first() else { return false };
        match self {
            Self::Bytes | Self::Kinds => {
                let victims = first_per_group(&purged, PURGED_ENTRIES)
                    .chain(first_per_group(&others, OTHER_ENTRIES));
                for place in victims {
                    self.invert(segments, place, rng);
                }
            }
            Self::Sector => {
                // Sealed segments are opened without being read, so the age of the sector matters.
                let place = others.first().filter(|_| rng.random()).unwrap_or(old);
                let start = place.payload.start / SECTOR * SECTOR;
                let sector =
                    segments.get_mut(&place.path).and_then(|it| it.get_mut(start..start + SECTOR));
                sector.unwrap_or_default().fill(0);
            }
            Self::LostSegment => {
                let paths: Vec<PathBuf> = segments.keys().cloned().collect();
                let Some(path) = paths.choose(rng).filter(|_| paths.len() > 1) else {
                    return false;
                };
                segments.remove(path);
            }
        }
        true
    }

    /// Inverts some bytes of an entry's payload, or occasionally its checksum.
    fn invert(self, segments: &mut Segments, place: &Place, rng: &mut impl Rng) {
        let Some(segment) = segments.get_mut(&place.path) else { return };
        if self == Self::Bytes && rng.random_ratio(1, 12) {
            let checksum = &mut segment[place.payload.start - RECORD_HEADER..][..4];
            return checksum.iter_mut().for_each(|byte| *byte = !*byte);
        }
        let payload = &mut segment[place.payload.clone()];
        let start = if self == Self::Kinds { 0 } else { rng.random_range(0..payload.len()) };
        payload[start..].iter_mut().take(WRONG_BYTES).for_each(|byte| *byte = !*byte);
    }
}

/// Takes the first places of each group.
fn first_per_group(places: &[Place], most: usize) -> impl Iterator<Item = &Place> {
    let mut counts = BTreeMap::<u32, usize>::new();
    places.iter().filter(move |place| {
        let count = counts.entry(place.id.group).or_default();
        *count += 1;
        *count <= most
    })
}

/// Returns the entries whose damage a log can notice and locate (§5 and §11), oldest first.
pub(crate) fn damageable(segments: &Segments) -> Vec<Place> {
    let mut places = entries(segments);
    // The end of a log cannot be told from a torn write.
    if let Some((newest, bytes)) = segments.last_key_value() {
        let markers = records(bytes).filter(|(header, _)| header[KIND] == COMMIT);
        let ends: Vec<usize> = markers.map(|(_, payload)| payload.start).collect();
        let confirmed = ends.iter().rev().nth(2).copied().unwrap_or_default();
        places.retain(|place| place.path != *newest || place.payload.end + SECTOR < confirmed);
    }
    // Only a neighbour confirms the term of a damaged entry.
    let known: BTreeSet<EntryId> = places.iter().map(|place| place.id).collect();
    places.retain(|Place { id, .. }| {
        let neighbours = [id.index.wrapping_sub(1), id.index + 1];
        neighbours.iter().all(|index| known.contains(&EntryId { index: *index, ..*id }))
    });
    places
}

/// Returns all entries of a log, oldest first.
pub(crate) fn entries(segments: &Segments) -> Vec<Place> {
    let mut places = Vec::new();
    for (path, bytes) in segments {
        for (header, payload) in records(bytes).filter(|(header, _)| header[KIND] == ENTRY) {
            let group = u32::try_from(number(&header[GROUP])).unwrap_or_default();
            let id = EntryId { group, term: number(&header[TERM]), index: number(&header[INDEX]) };
            places.push(Place { id, path: path.clone(), payload });
        }
    }
    places
}

/// Yields the header of each record of a segment, and where its payload is (§2).
fn records(segment: &[u8]) -> impl Iterator<Item = (&[u8], Range<usize>)> {
    let mut at = SEGMENT_HEADER;
    std::iter::from_fn(move || {
        let header = segment.get(at..at + RECORD_HEADER)?;
        let start = at + RECORD_HEADER;
        let payload = start..start + usize::try_from(number(&header[LENGTH])).ok()?;
        at = payload.end.next_multiple_of(8);
        // Records of an earlier use of the file have another generation.
        let generation = &header[GENERATION];
        let is_current = generation == &segment[SEGMENT_GENERATION] && number(generation) != 0;
        if !is_current || payload.end > segment.len() {
            return None;
        }
        Some((header, payload))
    })
}

/// Decodes a little-endian field.
fn number(field: &[u8]) -> u64 {
    field.iter().rev().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}
