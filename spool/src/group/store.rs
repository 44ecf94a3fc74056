//! Stores a group's Raft log for openraft, in the node's log.
//!
//! Writes go straight to the [`Log`]. Reads differ in how they treat a damaged entry:
//!
//! - At the start, openraft only looks for the voters, so a stand-in will often do
//!   ([`Store::read_at_start`]).
//! - An entry that is to be applied is awaited until it is repaired, covered by the checkpoint of
//!   another node, or known to be lost ([`Store::read_committed_entries`]).
//! - A follower can be sent this node's checkpoint instead ([`Store::read_for_follower`]).
//!
//! A *stand-in* is a made-up entry that openraft gets in place of a damaged one. It is blank, or
//! names the voters. A *placeholder* has nothing to do with damage: it carries only the position of
//! an entry, whose content the machine's adapter reads when it applies the entry.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    io,
    ops::{Bound, Range, RangeBounds},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{Stream, stream};
use openraft::{
    EntryPayload, OptionalSend, RaftLogReader,
    storage::{IOFlushed, LogState, RaftLogStorage},
};
use ppsw_base::MutexExt as _;
use ppsw_proto::raft as wire;
use prost::Message;
use tokio::sync::oneshot;

use super::{
    repair::{Need, Recovered},
    sources::Sources,
    types::{self, Entry, LogId, TypeConfig, Vote, encode_payload, vote_from_wire, vote_to_wire},
    unsynced::Unsynced,
};
use crate::{
    limits,
    log::{self, Done, GroupId, Log, LogError},
};

/// One group's part of the log. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    log: Log,
    group: GroupId,
    /// Where damaged entries can be recovered from.
    sources: Arc<Sources>,
    /// The last entry that the machine contained when the group started.
    applied_at_start: Option<u64>,
    /// Tracks how long appended entries have been waiting for the disk.
    unsynced: Arc<Unsynced>,
    /// The changes of membership that were appended and are not applied yet, by index. openraft
    /// answers such a change with the entry from `entries_stream`, so it gets no placeholder.
    unapplied_memberships: Arc<Mutex<BTreeMap<u64, Entry>>>,
}

/// The first entries of a range, or what has to serve instead of them.
pub(super) enum Read<E> {
    Entries(Vec<E>),
    /// The first one is damaged, and this checkpoint of another node covers it.
    Covered(wire::StoredCheckpoint),
}

impl Store {
    /// The log of a group without other replicas.
    pub(crate) fn new(log: Log, group: GroupId) -> Self {
        Self {
            log,
            group,
            sources: Arc::default(),
            applied_at_start: None,
            unsynced: Arc::default(),
            unapplied_memberships: Arc::default(),
        }
    }

    /// Adds the nodes that may have other copies of the entries.
    pub(crate) fn with_sources(self, sources: Sources) -> Self {
        Self { sources: Arc::new(sources), ..self }
    }

    /// Notes the last entry that the machine contains from the start.
    pub(super) fn restored_upto(self, applied_at_start: Option<u64>) -> Self {
        Self { applied_at_start, ..self }
    }

    pub(crate) fn sources(&self) -> &Sources {
        &self.sources
    }

    pub(crate) fn log(&self) -> &Log {
        &self.log
    }

    pub(crate) fn group(&self) -> GroupId {
        self.group
    }

    /// How long the oldest entry that is not durable yet has waited for the disk.
    pub(super) fn unsynced_for(&self) -> Duration {
        self.unsynced.age()
    }

    /// Reads the first entries of a committed range, at least one, and repairs them if they are
    /// damaged.
    pub(super) async fn read_committed_entries(
        &self,
        range: Range<u64>,
    ) -> io::Result<Read<Entry>> {
        let read = self.read_repaired(range.start, range.end, Need::Own).await;
        match read.map_err(io::Error::other)? {
            Read::Entries(entries) => Self::decode_entries(entries).map(Read::Entries),
            Read::Covered(checkpoint) => Ok(Read::Covered(checkpoint)),
        }
    }

    /// Reads entries without blocking the other tasks of this thread while the disk works.
    ///
    /// `end` is exclusive. The result may stop short of it because of `bytes_max`, but the first
    /// entry is returned whatever its size, so a limit of 0 or 1 reads a single entry.
    pub(crate) async fn read(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<log::Entry>, LogError> {
        let group = self.group;
        if self.log.is_cached(group, start..end, bytes_max) {
            return self.log.read(group, start..end, bytes_max);
        }
        self.blocking(move |log| log.read(group, start..end, bytes_max)).await
    }

    /// Reads a single entry.
    async fn read_one(&self, index: u64) -> Result<Vec<log::Entry>, LogError> {
        self.read(index, index.saturating_add(1), 1).await
    }

    /// Runs a call that blocks on the disk.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Log) -> Result<T, LogError> + Send + 'static,
    ) -> Result<T, LogError> {
        // A log that is run by an external driver must be read on the caller's thread.
        if self.log.is_driven() {
            return call(&self.log);
        }
        let log = self.log.clone();
        tokio::task::spawn_blocking(move || call(&log))
            .await
            .unwrap_or_else(|e| Err(LogError::Disk(format!("reading was cancelled: {e}"))))
    }

    /// Reads the first entries of a range, and repairs them if they are damaged. Returns at least
    /// one, unless it is withheld from a follower.
    async fn read_repaired(
        &self,
        start: u64,
        mut end: u64,
        need: Need,
    ) -> Result<Read<log::Entry>, LogError> {
        loop {
            match self.read(start, end, limits::APPEND_BYTES_MAX).await {
                // Return the intact entries before the damaged one first.
                Err(LogError::DamagedEntry { index, .. }) if index > start => end = index,
                Err(LogError::DamagedEntry { .. }) => match self.recover(start, need).await? {
                    Recovered::Repaired => {}
                    Recovered::Withheld => return Ok(Read::Entries(Vec::new())),
                    Recovered::Covered(checkpoint) => return Ok(Read::Covered(checkpoint)),
                    Recovered::Skipped(entry) => return Ok(Read::Entries(vec![entry])),
                },
                read => return read.map(Read::Entries),
            }
        }
    }

    /// Reads an entry while the group starts.
    ///
    /// At this stage openraft only looks for the members of the group, and applies nothing. So a
    /// blank entry can stand in for a damaged proposal, or for any entry that the machine already
    /// contains. Waiting for a copy could deadlock: its holder may be waiting for this node.
    pub(super) async fn read_at_start(&self, index: u64) -> Result<Vec<log::Entry>, LogError> {
        let read = self.read_one(index).await;
        if !matches!(read, Err(LogError::DamagedEntry { .. })) {
            return read;
        }
        let payload = self.log.damaged_payload(self.group, index).unwrap_or_default();
        if let Some(position) = self.log.position(self.group, index)
            && (Some(index) <= self.applied_at_start || types::is_proposal(&payload))
        {
            return Ok(vec![log::Entry { position, payload: types::blank() }]);
        }
        match self.recover_voters(index).await? {
            Some(stand_in) => Ok(vec![stand_in]),
            // The entry was repaired.
            None => self.read_one(index).await,
        }
    }

    /// Reads for a follower, up to the first missing entry. The replication tasks of a deposed
    /// leader stop only after one more read. By then the new leader may have had the entries
    /// truncated, or replaced by a checkpoint.
    async fn read_for_follower(
        &self,
        start: u64,
        mut end: u64,
    ) -> Result<Vec<log::Entry>, LogError> {
        loop {
            match self.read_repaired(start, end, Need::Follower).await {
                Err(LogError::Missing { index, .. }) if index > start => end = index,
                Err(LogError::Missing { .. }) | Ok(Read::Covered(_)) => return Ok(Vec::new()),
                Ok(Read::Entries(entries)) => return Ok(entries),
                Err(error) => return Err(error),
            }
        }
    }

    fn decode_entries(read: Vec<log::Entry>) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::with_capacity(read.len());
        for entry in read {
            entries.push(types::entry(entry.position, &entry.payload).map_err(io::Error::other)?);
        }
        Ok(entries)
    }

    /// The last saved vote.
    pub(super) fn ballot(&self) -> io::Result<Option<wire::Ballot>> {
        let vote = self.log.state(self.group).vote;
        vote.map(wire::Ballot::decode).transpose().map_err(io::Error::other)
    }

    /// Waits until a write is durable, and converts its error to the type that openraft expects.
    async fn write_durably(write: impl FnOnce(Done)) -> io::Result<()> {
        Self::written(write).await.map_err(io::Error::other)
    }

    /// Calls `write` with a completion callback for the log, and waits until the write is durable.
    pub(crate) async fn written(write: impl FnOnce(Done)) -> Result<(), LogError> {
        let (sender, receiver) = oneshot::channel();
        write(Box::new(move |result| {
            // Fails if nobody waits any longer, because the group was stopped.
            let _ = sender.send(result);
        }));
        receiver.await.unwrap_or_else(|_| Err(LogError::Disk("the log has stopped".to_owned())))
    }

    /// Passes a write to the log and does not wait for the disk. Otherwise openraft's core would
    /// stand still for a sync that nothing depends on. The log keeps its order, so later writes
    /// become durable only together with this one. If the disk fails later, the process ends.
    fn write_without_waiting(&self, write: impl FnOnce(Done)) -> io::Result<()> {
        let (sender, mut receiver) = oneshot::channel();
        write(Box::new(move |result| {
            // Usually fails, because nobody waits for the result.
            let _ = sender.send(result);
        }));
        // Only an error that the log has reported at once can be returned.
        match receiver.try_recv() {
            Ok(Err(refused)) => Err(io::Error::other(refused)),
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }

    /// Drops the entries up to a position, unless they were dropped already.
    pub(super) fn purge_upto(&self, upto: log::Position) -> io::Result<()> {
        self.write_without_waiting(|done| self.log.purge(self.group, upto, done))
    }

    /// Saves a checkpoint; it is durable when this returns.
    pub(crate) async fn save_checkpoint(
        &self,
        checkpoint: &wire::StoredCheckpoint,
    ) -> io::Result<()> {
        let bytes = checkpoint.encode_to_vec().into();
        Self::write_durably(|done| self.log.save_checkpoint(self.group, bytes, done)).await
    }

    /// Whether this replica has ever voted or followed.
    pub(crate) fn has_vote(&self) -> bool {
        self.log.state(self.group).vote.is_some()
    }

    /// The part of a range that the log contains now.
    fn clamp_to_log(&self, range: &impl RangeBounds<u64>) -> Range<u64> {
        let state = self.log.state(self.group);
        let Some(first) = state.first else { return 0..0 };
        let next = state.last.map_or(0, |p| p.index + 1);
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start.saturating_add(1),
            Bound::Unbounded => first,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => next,
        };
        start.max(first)..end.min(next)
    }

    /// The failure of the log, if it is the reason why an entry is missing. The log does not store
    /// what it is given after it has failed. If such an entry is committed on other nodes, this
    /// replica would otherwise skip it.
    async fn failure_at(&self, index: u64) -> Option<io::Error> {
        match self.read_one(index).await {
            Ok(_) | Err(LogError::Missing { .. }) => None,
            Err(error) => Some(io::Error::other(error)),
        }
    }

    /// The checksum of an entry, if it is an intact proposal in this log. Other entries are not
    /// compared, because a blank one may stand in for a damaged one.
    pub(super) async fn checksum(&self, id: wire::LogId) -> Option<u32> {
        let position = types::position_from_wire(id);
        if self.log().position(self.group(), id.index) != Some(position) {
            return None;
        }
        let entry = self.read(id.index, id.index.saturating_add(1), 0).await.ok()?.pop()?;
        let is_comparable = entry.position == position && types::is_proposal(&entry.payload);
        if is_comparable { Some(crc32c::crc32c(&entry.payload)) } else { None }
    }
}

/// The first requested index after the entries that are present.
///
/// For example, if `5..10` is requested and `5..8` is present, this is 8. It is `None` if the log
/// reaches the end of the request.
fn first_missing(present: &Range<u64>, requested: &impl RangeBounds<u64>) -> Option<u64> {
    let start = match requested.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let next = start.max(present.end);
    // A range without an end asks only for the entries that exist.
    let is_bounded = !matches!(requested.end_bound(), Bound::Unbounded);
    if is_bounded && requested.contains(&next) { Some(next) } else { None }
}

impl RaftLogReader<TypeConfig> for Store {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let Range { start, end } = self.clamp_to_log(&range);
        if start >= end {
            return Ok(Vec::new());
        }
        match self.read(start, end, usize::MAX).await {
            Err(LogError::DamagedEntry { .. }) => {}
            read => return Self::decode_entries(read.map_err(io::Error::other)?),
        }
        // The range has a damaged entry. Read one at a time, so that it can get a stand-in.
        let mut entries = Vec::new();
        for index in start..end {
            entries.extend(self.read_at_start(index).await.map_err(io::Error::other)?);
        }
        Self::decode_entries(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.ballot()?.as_ref().map(vote_from_wire))
    }

    /// Yields placeholders, and leaves it to the machine's adapter to read the real entries in
    /// pieces. openraft collects the whole stream before it applies anything, and
    /// after a start that is the whole log, which may be larger than the memory.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let present = self.clamp_to_log(&range);
        let missing = first_missing(&present, &range);
        let log_failure = match missing {
            Some(index) => self.failure_at(index).await,
            None => None,
        };

        let store = self.clone();
        // Take out the membership changes up to the end of the range, which are passed in full.
        let mut unapplied_memberships: BTreeMap<u64, Entry> =
            self.unapplied_memberships.locked().extract_if(..present.end, |_, _| true).collect();
        let placeholders = present.map(move |index| {
            let Some(position) = store.log.position(store.group, index) else {
                return Err(io::Error::other(LogError::Missing { group: store.group, index }));
            };
            let membership = unapplied_memberships.remove(&index);
            // The remembered change may have been truncated since, and another leader's entry may
            // now have its index. Comparing the terms rules that out.
            let membership = membership.filter(|entry| types::position(&entry.log_id) == position);
            Ok(membership.unwrap_or_else(|| types::placeholder(position)))
        });
        stream::iter(placeholders.chain(log_failure.map(Err)))
    }

    /// Reads the entries that a leader sends to a follower.
    ///
    /// The result is empty if the first entry is gone, or is damaged and withheld. openraft's
    /// contract forbids that, but version 0.10.2 only warns. Check this before updating openraft.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let read = self.read_for_follower(start, end).await;
        Self::decode_entries(read.map_err(io::Error::other)?)
    }
}

impl RaftLogStorage<TypeConfig> for Store {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.log.state(self.group);
        Ok(LogState {
            last_purged_log_id: state.purged.map(types::log_id),
            last_log_id: state.last.map(types::log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let bytes = vote_to_wire(vote).encode_to_vec().into();
        Self::write_durably(|done| self.log.save_vote(self.group, bytes, done)).await
    }

    /// Notes the commit position, by which this replica detects a leader that lacks committed
    /// entries.
    ///
    /// The counterpart `read_committed` is left out on purpose. With it, openraft would apply
    /// entries while it starts, and could not wait for the repair of a damaged one.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            self.log.commit(self.group, types::position(&committed));
        }
        Ok(())
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter();
        let mut encoded = Vec::with_capacity(entries.size_hint().0);
        for entry in entries {
            let position = types::position(&entry.log_id);
            encoded.push(log::Entry { position, payload: encode_payload(&entry.payload) });
            if matches!(entry.payload, EntryPayload::Membership(_)) {
                self.unapplied_memberships.locked().insert(position.index, entry);
            }
        }

        let unsynced = Arc::clone(&self.unsynced);
        unsynced.begin();
        let done: Done = Box::new(move |result| {
            unsynced.end();
            callback.io_completed(result.map_err(io::Error::other));
        });
        self.log.append(self.group, encoded, done);
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let last = last_log_id.as_ref().map(types::position);
        self.write_without_waiting(|done| self.log.truncate_after(self.group, last, done))
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.purge_upto(types::position(&log_id))
    }
}
