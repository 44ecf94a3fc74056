//! The index in memory: for each group, the state that callers see, and the durable records with
//! their places.
//!
//! The two differ by the records that wait for the writer. A caller's method, such as
//! [`Index::append`], changes the [`View`] and returns the record to write. After the sync, the
//! writer applies that record to the [`Durable`] state with [`Index::place`]. Recovery does the
//! same with the records on disk, and then derives the view from the result.
//!
//! Only the durable state decides which segments are still needed: those with a *live* entry,
//! which is one that has not been truncated, purged or forgotten.
//!
//! Entries leave a group in three ways. *Truncating* drops the newest ones, which a leader has
//! overruled. *Purging* drops the oldest ones, which a checkpoint covers. *Forgetting* drops the
//! whole group. A [`Slot`] says where in which segment an entry is stored.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;

use super::{
    Entry, GroupId, GroupState, Hold, LogError, Position,
    cache::{Recent, Ticket},
    record::{Kind, Record, Stamp},
    slots::{Dropped, Slot, Slots},
};
use crate::env::DiskFile;

/// A change that breaks a rule of the log.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidChange {
    #[error("group {group}: entry {index} where {next} comes next")]
    AppendOutOfOrder { group: GroupId, index: u64, next: u64 },
    #[error("entry {index} stands where {next} comes next")]
    RecordOutOfOrder { index: u64, next: u64 },
    #[error("an entry with the last possible index")]
    LastIndex,
    #[error("group {0}: truncation into what has been purged")]
    TruncatesPurged(GroupId),
    #[error("{bytes} bytes; at most {max} are written in one step")]
    TooLarge { bytes: usize, max: usize },
}

/// The entry that a record on disk contains.
pub(super) struct StoredEntry {
    pub(super) group: GroupId,
    pub(super) index: u64,
    pub(super) payload_len: usize,
}

/// A segment that has begun.
pub(super) struct Segment {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) stamp: Stamp,
    /// Size of the file.
    pub(super) bytes: u64,
    /// Number of its entries that are neither truncated, purged nor forgotten.
    live_entries: u64,
}

/// The place from which an entry can be read.
pub(super) enum Place {
    Memory(Entry),
    Disk { slot: Slot, file: Arc<dyn DiskFile>, stamp: Stamp },
}

/// Durable state of a group.
#[derive(Default)]
struct Durable {
    vote: Option<Bytes>,
    committed: Option<Position>,
    checkpoint: Option<Bytes>,
    purged: Option<Position>,
    /// The place of each entry on disk.
    slots: Slots,
    /// The index of the entry whose record is flagged as the group's first, if one was seen.
    ///
    /// A group may begin at any index. Until something is purged, only this flag lets recovery tell
    /// the real beginning from a log whose first entries are lost.
    begin: Option<u64>,
}

/// State of a group as callers see it.
#[derive(Default)]
struct View {
    vote: Option<Bytes>,
    /// The last entry that is known to be committed.
    committed: Option<Position>,
    /// Whether `committed` is newer than the last record that contains it.
    is_commit_unsaved: bool,
    checkpoint: Option<Bytes>,
    purged: Option<Position>,
    /// Entries have the indexes `first..next`.
    first: u64,
    next: u64,
    /// The newest entries, including all that are not on disk yet.
    recent: Recent,
}

#[derive(Default)]
struct Group {
    view: View,
    durable: Durable,
}

/// All groups and segments.
#[derive(Default)]
pub(super) struct Index {
    groups: BTreeMap<GroupId, Group>,
    /// The segments by generation.
    segments: BTreeMap<u64, Segment>,
    /// Numbers the appended entries of all groups, so that the cache can evict the oldest.
    last_ticket: Ticket,
}

impl Index {
    // State that callers see.

    /// Appends an entry that has passed [`Self::check_append`]. Returns the record to write, and
    /// the ticket to pass to [`Self::placed`] once it is durable.
    pub(super) fn append(&mut self, group: GroupId, entry: &Entry) -> (Record, Ticket) {
        self.last_ticket += 1;
        let Position { term, index } = entry.position;
        let view = &mut self.groups.entry(group).or_default().view;
        let is_first_of_group = view.is_empty() && view.purged.is_none();
        if view.is_empty() {
            view.first = index;
        }
        view.next = index + 1;
        view.recent.push(self.last_ticket, entry.clone());
        let payload = entry.payload.clone();
        (
            Record { kind: Kind::Entry, flag: is_first_of_group, group, term, index, payload },
            self.last_ticket,
        )
    }

    /// Checks that entries may be appended: they must be consecutive and follow the last one. A
    /// group that has neither entries nor a purge may begin at any index.
    pub(super) fn check_append(
        &self,
        group: GroupId,
        entries: &[Entry],
    ) -> Result<(), InvalidChange> {
        let mut next = self.groups.get(&group).and_then(|g| g.view.required_next_index());
        for entry in entries {
            let index = entry.position.index;
            if next.is_some_and(|next| next != index) || index == u64::MAX {
                let next = next.unwrap_or_default();
                return Err(InvalidChange::AppendOutOfOrder { group, index, next });
            }
            next = Some(index + 1);
        }
        Ok(())
    }

    pub(super) fn save_vote(&mut self, group: GroupId, vote: Bytes) -> Record {
        let view = &mut self.groups.entry(group).or_default().view;
        view.vote = Some(vote.clone());
        view.is_commit_unsaved = false;
        vote_record(group, vote, view.committed)
    }

    /// Notes that an entry is committed. Older entries, which Raft commits again after a start, are
    /// ignored.
    ///
    /// The position has no kind of record of its own. It is written later, as part of a vote record
    /// (see [`Self::save_commits`]).
    pub(super) fn commit(&mut self, group: GroupId, entry: Position) {
        let Some(Group { view, .. }) = self.groups.get_mut(&group) else { return };
        if view.committed < Some(entry) {
            view.committed = Some(entry);
            view.is_commit_unsaved = true;
        }
    }

    /// Returns a vote record for each group whose commit position has not been saved yet. Advancing
    /// the iterator marks the positions as saved.
    pub(super) fn save_commits(&mut self) -> impl Iterator<Item = Record> {
        self.groups.iter_mut().filter_map(|(group, Group { view, .. })| {
            if !std::mem::take(&mut view.is_commit_unsaved) {
                return None;
            }
            let vote = view.vote.as_ref()?;
            Some(vote_record(*group, vote.clone(), view.committed))
        })
    }

    /// Returns a record that changes nothing. `None` if no group has a vote.
    pub(super) fn repeat_vote(&mut self) -> Option<Record> {
        for (&id, group) in &self.groups {
            if let Some(vote) = group.view.vote.clone() {
                return Some(self.save_vote(id, vote));
            }
        }
        None
    }

    pub(super) fn save_checkpoint(&mut self, group: GroupId, checkpoint: Bytes) -> Record {
        self.groups.entry(group).or_default().view.checkpoint = Some(checkpoint.clone());
        Record { group, payload: checkpoint, ..Record::plain(Kind::Checkpoint, 0, 0) }
    }

    /// Drops the entries after `last`. Returns the record to write, unless nothing was dropped.
    pub(super) fn truncate(
        &mut self,
        group: GroupId,
        last: Option<Position>,
    ) -> Result<Option<Record>, InvalidChange> {
        let Some(view) = self.groups.get_mut(&group).map(|g| &mut g.view) else { return Ok(None) };
        let first_dropped = last.map_or(0, |last| last.index.saturating_add(1));
        if view.purged.is_some_and(|purged| first_dropped <= purged.index) {
            return Err(InvalidChange::TruncatesPurged(group));
        }
        if first_dropped >= view.next {
            return Ok(None);
        }

        view.recent.drop_from(first_dropped);
        // Even committed entries can be dropped here, when a checkpoint from the leader replaces
        // them. The commit position must not name an entry that is gone.
        view.committed = view.committed.min(last);
        view.next = first_dropped.max(view.first);
        let Position { term, index } = last.unwrap_or_default();
        // The flag of a truncation means that all entries are dropped.
        let flag = last.is_none();
        Ok(Some(Record { group, flag, ..Record::plain(Kind::Truncate, term, index) }))
    }

    /// Drops the entries up to `upto`. Returns the record to write, unless they are already purged.
    pub(super) fn purge(&mut self, group: GroupId, upto: Position) -> Option<Record> {
        let view = &mut self.groups.entry(group).or_default().view;
        if view.purged.is_some_and(|purged| purged.index >= upto.index) {
            return None;
        }
        view.recent.drop_through(upto.index);
        view.purged = Some(upto);
        view.first = upto.index.saturating_add(1);
        view.next = view.next.max(view.first);
        Some(Record { group, ..Record::plain(Kind::Purge, upto.term, upto.index) })
    }

    /// Forgets a group. Returns the record to write, unless the group is unknown.
    pub(super) fn forget(&mut self, group: GroupId) -> Option<Record> {
        self.groups.get_mut(&group)?.view = View::default();
        Some(Record { group, ..Record::plain(Kind::Forget, 0, 0) })
    }

    pub(super) fn state(&self, group: GroupId) -> GroupState {
        let Some(group) = self.groups.get(&group) else { return GroupState::default() };
        let view = &group.view;
        GroupState {
            vote: view.vote.clone(),
            purged: view.purged,
            first: if view.first < view.next { Some(view.first) } else { None },
            last: group.last(),
            checkpoint: view.checkpoint.clone(),
        }
    }

    /// The last entry that is known to be committed. Purged entries count as committed.
    pub(super) fn committed(&self, group: GroupId) -> Option<Position> {
        let view = &self.groups.get(&group)?.view;
        view.committed.max(view.purged)
    }

    /// The first known entry of each of the last `limit` terms, oldest first.
    ///
    /// For example, if entries 5 to 7 have term 2, and 8 and 9 have term 4, these are entries 5 and
    /// 8. The oldest term may really have begun earlier, among the purged entries.
    pub(super) fn terms(&self, group: GroupId, limit: usize) -> Vec<Position> {
        let Some(stored_group) = self.groups.get(&group) else { return Vec::new() };
        let oldest =
            stored_group.view.purged.map_or(stored_group.view.first, |purged| purged.index);
        let mut terms = Vec::new();
        let mut end = stored_group.last();
        while let Some(Position { term, index }) = end
            && terms.len() < limit
        {
            let first = self.first_of_term(group, term, oldest..index);
            terms.push(Position { term, index: first });
            end = first.checked_sub(1).and_then(|before| self.position(group, before));
        }
        terms.reverse();
        terms
    }

    /// The first index in `range` with this term, or else `range.end`, which must have the term.
    fn first_of_term(&self, group: GroupId, term: u64, mut range: Range<u64>) -> u64 {
        // Terms never decrease, so a binary search works.
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            if self.position(group, middle).is_some_and(|entry| entry.term == term) {
                range.end = middle;
            } else {
                range.start = middle + 1;
            }
        }
        range.end
    }

    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.groups.iter().filter(|(_, g)| g.view.exists()).map(|(id, _)| *id).collect()
    }

    /// Returns the place of an entry, if it is in the log.
    pub(super) fn locate(&self, group: GroupId, index: u64) -> Option<Place> {
        let group = self.groups.get(&group)?;
        if !(group.view.first..group.view.next).contains(&index) {
            return None;
        }
        if let Some(entry) = group.view.recent.get(index) {
            return Some(Place::Memory(entry.clone()));
        }
        let slot = group.durable.slots.get(index)?;
        let segment = self.segments.get(&slot.generation)?;
        Some(Place::Disk { slot, file: Arc::clone(&segment.file), stamp: segment.stamp })
    }

    /// Returns the place of an entry's record on disk, even if the entry is in memory too, and
    /// whether the record is flagged as the group's first.
    pub(super) fn locate_record(&self, group: GroupId, index: u64) -> Option<(Slot, bool)> {
        let Group { view, durable } = self.groups.get(&group)?;
        let slot = durable.slots.get(index)?;
        if !(view.first..view.next).contains(&index) {
            return None;
        }
        Some((slot, durable.begin == Some(index)))
    }

    /// The entry whose record begins at this place.
    pub(super) fn entry_at(&self, generation: u64, offset: u64) -> Option<StoredEntry> {
        let offset = u32::try_from(offset).ok()?;
        self.groups.iter().find_map(|(&group, Group { durable, .. })| {
            let (index, len) = durable.slots.find(generation, offset)?;
            Some(StoredEntry { group, index, payload_len: len as usize })
        })
    }

    /// Position of an entry, if it is in the log or was the last to be purged.
    pub(super) fn position(&self, group: GroupId, index: u64) -> Option<Position> {
        let Group { view, durable } = self.groups.get(&group)?;
        if !(view.first..view.next).contains(&index) {
            return view.purged.filter(|purged| purged.index == index);
        }
        let recent = view.recent.get(index).map(|entry| entry.position);
        recent.or_else(|| durable.slots.get(index).map(|slot| Position { term: slot.term, index }))
    }

    // Durable state.

    /// Adds a segment that has begun.
    pub(super) fn begin(&mut self, stamp: Stamp, file: Arc<dyn DiskFile>, bytes: u64) {
        self.segments.insert(stamp.generation, Segment { file, stamp, bytes, live_entries: 0 });
    }

    /// Applies a record that is durable at `offset` in the segment `generation`.
    ///
    /// # Errors
    /// The record does not fit the durable records before it. This can only happen during recovery.
    pub(super) fn place(
        &mut self,
        record: &Record,
        payload_len: usize,
        generation: u64,
        offset: u64,
    ) -> Result<(), InvalidChange> {
        // These records describe the log itself, and belong to no group. In particular, `Commit` is
        // the marker at the end of a flush, not a Raft commit.
        if matches!(record.kind, Kind::Commit | Kind::Head | Kind::Release | Kind::Seal) {
            return Ok(());
        }
        let durable = &mut self.groups.entry(record.group).or_default().durable;
        let dropped = match record.kind {
            // No entry could follow it. `check_append` refuses such entries, so they are never
            // written.
            Kind::Entry if record.index == u64::MAX => {
                return Err(InvalidChange::LastIndex);
            }
            Kind::Entry => {
                let slot = Slot {
                    generation,
                    term: record.term,
                    offset: u32::try_from(offset).unwrap_or(u32::MAX),
                    len: u32::try_from(payload_len).unwrap_or(u32::MAX),
                };
                durable.push(record.index, record.flag, slot)?;
                if let Some(segment) = self.segments.get_mut(&generation) {
                    segment.live_entries += 1;
                }
                Dropped::new()
            }
            Kind::Vote => {
                durable.set_vote(record);
                Dropped::new()
            }
            Kind::Checkpoint => {
                durable.checkpoint = Some(record.payload.clone());
                Dropped::new()
            }
            Kind::Truncate if record.flag => durable.slots.drop_from(0),
            Kind::Truncate => durable.slots.drop_from(record.index.saturating_add(1)),
            Kind::Purge => durable.purge(Position { term: record.term, index: record.index }),
            Kind::Forget => std::mem::take(durable).slots.drop_from(0),
            Kind::Commit | Kind::Head | Kind::Release | Kind::Seal => Dropped::new(),
        };
        self.subtract_live(&dropped);
        if record.kind == Kind::Forget {
            // The group stays if a caller has written to it again since it was forgotten.
            self.groups.retain(|id, g| *id != record.group || g.view.exists());
        }
        Ok(())
    }

    /// Marks the entry with this ticket as on disk: it may be evicted from memory.
    pub(super) fn placed(&mut self, group: GroupId, ticket: Ticket) {
        if let Some(group) = self.groups.get_mut(&group) {
            group.view.recent.mark_durable(ticket);
        }
    }

    /// Evicts the oldest cached entries until at most `bytes_max` are left.
    pub(super) fn evict(&mut self, bytes_max: usize) {
        let mut bytes: usize = self.groups.values().map(|g| g.view.recent.evictable_bytes()).sum();
        while bytes > bytes_max {
            let oldest = self
                .groups
                .values_mut()
                .map(|g| &mut g.view.recent)
                .filter(|recent| recent.oldest_evictable().is_some())
                .min_by_key(|recent| recent.oldest_evictable());
            let Some(recent) = oldest else { return };
            bytes -= recent.evictable_bytes();
            recent.evict();
            bytes += recent.evictable_bytes();
        }
    }

    /// Records at the head of a new segment: the state of all groups, so that no older segment is
    /// needed for it.
    pub(super) fn head_records(&self) -> Vec<Record> {
        let mut records = Vec::new();
        for (&group, Group { durable, .. }) in &self.groups {
            if let Some(vote) = durable.vote.clone() {
                records.push(vote_record(group, vote, durable.committed));
            }
            if let Some(payload) = durable.checkpoint.clone() {
                records.push(Record { group, payload, ..Record::plain(Kind::Checkpoint, 0, 0) });
            }
            if let Some(Position { term, index }) = durable.purged {
                records.push(Record { group, ..Record::plain(Kind::Purge, term, index) });
            }
        }
        records
    }

    /// The oldest generation with a live entry.
    pub(super) fn oldest_live(&self) -> Option<u64> {
        self.segments
            .iter()
            .find(|(_, segment)| segment.live_entries > 0)
            .map(|(&generation, _)| generation)
    }

    /// Returns a segment, unless it was released.
    pub(super) fn segment(&self, generation: u64) -> Option<&Segment> {
        self.segments.get(&generation)
    }

    /// The first existing generation from `generation` on.
    pub(super) fn segment_from(&self, generation: u64) -> Option<u64> {
        self.segments.range(generation..).next().map(|(&generation, _)| generation)
    }

    /// The generation of the segment that is being written.
    pub(super) fn newest(&self) -> u64 {
        self.segments.last_key_value().map_or(0, |(&generation, _)| generation)
    }

    /// Removes and returns the segments before `generation`.
    pub(super) fn take_before(&mut self, generation: u64) -> BTreeMap<u64, Segment> {
        let remaining = self.segments.split_off(&generation);
        std::mem::replace(&mut self.segments, remaining)
    }

    /// Number and total size of the segments.
    pub(super) fn usage(&self) -> (u64, u64) {
        (self.segments.len() as u64, self.segments.values().map(|s| s.bytes).sum())
    }

    /// The oldest entry of each group on disk.
    pub(super) fn holds(&self) -> Vec<Hold> {
        let mut holds = Vec::new();
        for (&group, Group { durable, .. }) in &self.groups {
            let first = durable.slots.first();
            if let Some(slot) = durable.slots.get(first) {
                holds.push(Hold { group, first, generation: slot.generation });
            }
        }
        holds
    }

    /// Generation and size of each segment, oldest first.
    pub(super) fn segments(&self) -> Vec<(u64, u64)> {
        self.segments.iter().map(|(&generation, segment)| (generation, segment.bytes)).collect()
    }

    /// The last entry of a group in the segments before `generation`.
    pub(super) fn last_before(&self, group: GroupId, generation: u64) -> Option<u64> {
        let durable = &self.groups.get(&group)?.durable;
        let first = durable.slots.first();

        // Entries are written in index order, so their generations are sorted.
        let mut low = 0;
        let mut high = durable.slots.len();
        while low < high {
            let middle = low.midpoint(high);
            if durable.slots.get(first + middle)?.generation < generation {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        // `low` is now the number of entries in the older segments.
        first.checked_add(low.checked_sub(1)?)
    }

    /// Ends recovery: callers now see the durable state.
    ///
    /// # Errors
    /// `Damaged` if entries are missing.
    pub(super) fn finish_recovery(&mut self) -> Result<(), LogError> {
        for (&id, Group { view, durable }) in &mut self.groups {
            // Replaying has checked that the entries are consecutive, but not that the oldest ones
            // are there. They must start right after the last purge, or else at the flagged entry.
            let begin = durable.purged.map_or(durable.begin, |p| Some(p.index.saturating_add(1)));
            if !durable.slots.is_empty() && begin != Some(durable.slots.first()) {
                return Err(LogError::Damaged {
                    file: format!("group {id}"),
                    offset: 0,
                    what: format!(
                        "entries begin at {}, expected {}",
                        durable.slots.first(),
                        begin.unwrap_or_default()
                    ),
                });
            }

            // The saved commit position may name an entry that was dropped afterwards. If it was
            // purged, `Self::committed` falls back on the position of the purge.
            view.committed = durable.committed.filter(|entry| durable.contains(*entry));
            view.vote.clone_from(&durable.vote);
            view.checkpoint.clone_from(&durable.checkpoint);
            view.purged = durable.purged;
            view.first = begin.unwrap_or_default();
            view.next = view.first + durable.slots.len();
        }
        self.groups.retain(|_, g| g.view.exists());
        Ok(())
    }

    /// Takes dropped entries out of the live counts of their segments.
    fn subtract_live(&mut self, dropped: &Dropped) {
        for (generation, entries) in dropped {
            if let Some(segment) = self.segments.get_mut(generation) {
                segment.live_entries = segment.live_entries.saturating_sub(*entries);
            }
        }
    }
}

/// Builds the record of a vote. It also carries the commit position, in fields that older versions
/// ignore.
fn vote_record(group: GroupId, vote: Bytes, committed: Option<Position>) -> Record {
    let Position { term, index } = committed.unwrap_or_default();
    Record { group, payload: vote, ..Record::plain(Kind::Vote, term, index) }
}

impl Group {
    /// The last entry that callers see, or `purged` if there is none.
    fn last(&self) -> Option<Position> {
        let View { recent, purged, first, next, .. } = &self.view;
        if first == next {
            return *purged;
        }
        let index = next - 1;
        recent.last().or_else(|| {
            self.durable.slots.get(index).map(|slot| Position { term: slot.term, index })
        })
    }
}

impl View {
    const fn is_empty(&self) -> bool {
        self.first == self.next
    }

    /// The index that the next entry must have, or `None` if it may have any.
    fn required_next_index(&self) -> Option<u64> {
        if self.is_empty() && self.purged.is_none() { None } else { Some(self.next) }
    }

    /// Whether anything is stored for the group.
    const fn exists(&self) -> bool {
        self.vote.is_some()
            || self.checkpoint.is_some()
            || self.purged.is_some()
            || !self.is_empty()
    }
}

impl Durable {
    fn contains(&self, entry: Position) -> bool {
        self.slots.get(entry.index).is_some_and(|slot| slot.term == entry.term)
    }

    /// Reverses [`vote_record`].
    fn set_vote(&mut self, record: &Record) {
        let committed = Position { term: record.term, index: record.index };
        self.vote = Some(record.payload.clone());
        // Zeros mean that no commit was known, or that an older version wrote the record.
        self.committed = if committed == Position::default() { None } else { Some(committed) };
    }

    fn push(
        &mut self,
        index: u64,
        is_first_of_group: bool,
        slot: Slot,
    ) -> Result<(), InvalidChange> {
        self.slots
            .push(index, slot)
            .map_err(|next| InvalidChange::RecordOutOfOrder { index, next })?;
        if is_first_of_group {
            self.begin = Some(index);
        }
        Ok(())
    }

    /// Drops the entries up to a position and stores it.
    fn purge(&mut self, upto: Position) -> Dropped {
        self.purged = Some(upto);
        self.slots.drop_before(upto.index.saturating_add(1))
    }
}
