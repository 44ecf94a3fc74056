//! The node's log: append-only segments with the records of all Raft groups of the node.
//!
//! docs/internals/log-format.md describes the bytes on disk. We have our own log because it writes
//! entries of up to some megabytes only once, syncs once for all groups, and frees whole files. No
//! existing store that we know does all three.
//!
//! Each segment is a file with a number, its *generation*. A *flush* is a batch of records that is
//! synced at once and ends with a commit *marker*. A segment begins with a *head*, a flush that
//! repeats the state of all groups. A full segment ends with a record called the *seal*. A segment
//! is *released* when no group needs its entries.
//!
//! A write has two steps. The caller updates the index in memory and queues the records, so the
//! change is visible at once. The writer thread then flushes the queue and calls each [`Done`].
//! Writes become durable in the order in which they were queued.
//!
//! The log *ends* when a write fails or it finds damage that cannot be repaired. Every later write
//! then fails too, and the process must exit. A full disk does not end it: it waits for space.
//!
//! This file has the public types and the calls that queue writes. From there, a record passes
//! through `index`, `queue`, `writer` and `active`. `recovery` opens the log, `reader` reads
//! entries back, and `scrub` and `repair` find and mend damage.

mod active;
mod cache;
mod copy;
#[cfg(any(test, feature = "simulation"))]
mod driver;
mod end;
mod fault;
mod flipped;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod identity;
mod index;
mod lineage;
mod mark;
mod patch;
mod peers;
mod queue;
mod reader;
mod record;
mod recovery;
mod repair;
pub(crate) mod salvage_reader;
mod scrub;
mod scrub_date;
mod segment;
mod sidecar;
mod slots;
mod space;
#[cfg(test)]
mod tests;
mod writer;

use std::{
    ops::Range,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering},
    thread::JoinHandle,
};

pub use self::space::{Space, SpaceLimits};

use bytes::Bytes;
use ppsw_base::MutexExt as _;

#[cfg(any(test, feature = "simulation"))]
pub use self::driver::Driver;
pub(crate) use self::end::{LogEnd, LogReach};
use self::{
    active::Frame,
    cache::Ticket,
    index::{InvalidChange, Place},
    queue::{FLUSH_RECORDS_BYTES_MAX, Item},
    record::{Record, padded},
    recovery::{Recovered, recover},
    writer::{Shared, State, Writer},
};
pub use self::{lineage::Lineage, mark::is_old_copy, scrub::ScrubStatus};
use crate::{
    env::Disk,
    limits::{LINEAGE_TERMS_MAX, LOG_RECORD_BYTES_MAX, LOG_SEGMENT_BYTES_MAX},
};

/// Number of a Raft group. 0 is the control group; the group of a partition has the partition's
/// number.
pub type GroupId = u32;

/// Position of an entry in its group's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// Raft term of the leader that made the entry.
    pub term: u64,
    /// Index in the group's log; the first entry has index 0.
    pub index: u64,
}

/// One entry of a group's log. [`crate::group`] defines the payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub position: Position,
    pub payload: Bytes,
}

/// State of a group that the log stores.
#[derive(Clone, Debug, Default)]
pub struct GroupState {
    /// The last saved vote, in the encoding of [`crate::group`].
    pub vote: Option<Bytes>,
    /// Index of the first entry, or `None` if the log has no entries of the group.
    pub first: Option<u64>,
    /// The last entry that was purged. The remaining entries begin behind it.
    pub purged: Option<Position>,
    /// The last entry, or `purged` if there is none.
    pub last: Option<Position>,
    /// The last saved checkpoint, in the encoding of [`crate::group`]. It is small: the content of
    /// a Raft snapshot.
    pub checkpoint: Option<Bytes>,
}

/// New state of a group, for [`Log::apply_atomically`].
#[derive(Clone, Debug)]
pub struct Succession {
    pub group: GroupId,
    /// Whether all earlier records of the group become void.
    pub forgets: bool,
    pub vote: Bytes,
    /// Appended behind the last entry.
    pub entries: Vec<Entry>,
    /// Replaces all entries up to its position.
    pub checkpoint: Option<(Position, Bytes)>,
}

impl Succession {
    /// The payload length of each record that this change may need.
    fn payload_lengths(&self) -> impl Iterator<Item = usize> {
        let checkpoint = self.checkpoint.iter().map(|(_, checkpoint)| checkpoint.len());
        let entries = self.entries.iter().map(|entry| entry.payload.len());
        // The two zeros stand for the records that forget and purge, which have no payload.
        entries.chain(checkpoint).chain([self.vote.len(), 0, 0])
    }

    /// Makes this change visible to callers, and adds the records that make it durable.
    fn apply(self, state: &mut State, records: &mut Records) {
        let Self { group, forgets, vote, entries, checkpoint } = self;
        if forgets {
            records.extend(state.index.forget(group).map(|record| (record, None)));
        }
        records.push((state.index.save_vote(group, vote), None));
        for entry in &entries {
            let (record, ticket) = state.index.append(group, entry);
            records.push((record, Some(ticket)));
        }
        if let Some((upto, checkpoint)) = checkpoint {
            records.push((state.index.save_checkpoint(group, checkpoint), None));
            records.extend(state.index.purge(group, upto).map(|record| (record, None)));
        }
    }
}

/// Settings of the log.
#[derive(Clone, Debug)]
pub struct Options {
    /// Directory of the segment files; created if missing.
    pub dir: PathBuf,
    /// Size of a segment file, preallocated; at most 1 GiB. A segment is larger if its head records
    /// or the first record after them need it.
    pub segment_bytes: u64,
    /// Memory for recently appended entries, over all groups.
    pub cache_bytes: usize,
}

/// Called once, with the result of a write. Must not block.
///
/// It runs on the writer thread when the write is durable or has failed. A failed write ends the
/// log: all later calls fail, and the process should exit. `Misuse`, and calls to a log that has
/// ended, are reported on the caller's thread before the call returns. If a reader finds damage,
/// pending writes fail on the reader's thread.
pub type Done = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// Reason why the log could not do something.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// A write or sync failed. Nothing after it can be trusted.
    #[error("the log's disk failed: {0}")]
    Disk(String),
    /// The disk is full. The log waits for space by itself, so callers see this only if it is
    /// closed during such a wait, or in a simulation.
    #[error("the log's disk is full: {0}")]
    NoSpace(String),
    /// A record before the last commit marker is damaged, or the log was marked as damaged earlier.
    #[error("damaged log: {file} at byte {offset}: {what}")]
    Damaged { file: String, offset: u64, what: String },
    /// An entry on this node's disk is damaged. The log goes on: other replicas may have the entry
    /// ([`Log::restore`]).
    #[error("entry {index} of group {group} is damaged: {file} at byte {offset}: {what}")]
    DamagedEntry { group: GroupId, index: u64, file: String, offset: u64, what: String },
    /// A replica cannot start until another node supplies the damaged entry that the text names.
    #[error("this node {0}")]
    AwaitsEntry(String),
    /// Another node has seen a later end of this log, so the log lacks votes and entries that this
    /// node has acknowledged.
    #[error("{dir} is an old copy of this node's log: node {node} has seen later parts of it")]
    OldCopy { dir: String, node: u64 },
    /// The directory was written in a format that this program does not know.
    #[error(
        "log format {found} in {file}, this program reads up to {supported}: use a newer ppswd"
    )]
    Version { file: String, found: u32, supported: u32 },
    /// The directory contains no log.
    #[error("{0}: expected a log, with files such as 0000000000000001.seg")]
    NoLog(String),
    /// The entry is not in the log: purged, or not yet appended.
    #[error("no entry {index} in group {group}")]
    Missing { group: GroupId, index: u64 },
    /// The caller broke a rule of the log, for example by leaving a gap between entries.
    #[error("misuse of the log: {0}")]
    Misuse(String),
}

/// Disk usage, for operators.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Number of segments that may contain required entries.
    pub segments: u64,
    /// Size of these segments.
    pub bytes: u64,
    /// Bytes that the log can still write: free space of the file system, and files that wait for
    /// reuse.
    pub free_bytes: u64,
}

/// The oldest entry that a group keeps in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hold {
    pub group: GroupId,
    /// Index of the entry.
    pub first: u64,
    /// Generation of the segment that contains it.
    pub generation: u64,
}

/// The log's segments, and the groups that keep them.
#[derive(Clone, Debug, Default)]
pub struct Retention {
    /// Generation and file size of each segment, oldest first. The last one is being written.
    pub segments: Vec<(u64, u64)>,
    /// The groups that have entries on disk.
    pub holds: Vec<Hold>,
}

/// The log. Clones share it. Dropping the last one writes all queued records and ends the writer
/// thread.
#[derive(Clone)]
pub struct Log {
    inner: Arc<Inner>,
}

/// Records for the writer. Those that contain an entry come with its ticket in the cache.
type Records = Vec<(Record, Option<Ticket>)>;

/// Wraps a record that is not an entry, if there is one.
fn without_ticket(record: Option<Record>) -> Records {
    record.into_iter().map(|record| (record, None)).collect()
}

struct Inner {
    shared: Arc<Shared>,
    identity: [u8; 16],
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// A `Driver` writes instead of a thread.
    driven: bool,
}

impl std::fmt::Debug for Log {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Log").finish_non_exhaustive()
    }
}

impl Log {
    /// Opens or creates the log in `options.dir`, recovers it, and starts its threads. No other
    /// process may use the directory. If the disk is too full for that, waits for space, however
    /// long it takes.
    ///
    /// # Errors
    /// `Damaged`, `Version`, or `Disk`.
    pub fn open(disk: Arc<dyn Disk>, options: Options) -> Result<Self, LogError> {
        let (writer, spare) = space::retry_while_full(|| {
            recover_and_build_writer(Arc::clone(&disk), options.clone())
        })?;
        let shared = Arc::clone(&writer.shared);
        let identity = identity::identity(&*disk, &options.dir);
        let inner = Inner { shared, identity, threads: Mutex::default(), driven: false };
        let log = Self { inner: Arc::new(inner) };
        log.spawn_thread("ppsw-log", || writer.run())?;
        log.spawn_thread("ppsw-spare", || spare.run())?;
        Ok(log)
    }

    /// Opens the log without threads: the [`Driver`] writes, so a simulation decides when.
    ///
    /// # Errors
    /// As for [`Self::open`]; also `NoSpace`, because nothing waits for space.
    #[cfg(any(test, feature = "simulation"))]
    pub fn open_driven(disk: Arc<dyn Disk>, options: Options) -> Result<(Self, Driver), LogError> {
        let (writer, spare) = recover_and_build_writer(disk, options)?;
        writer.shared.never_wait();
        let shared = Arc::clone(&writer.shared);
        let identity = identity::identity(&*shared.disk, &shared.dir);
        let inner = Inner { shared, identity, threads: Mutex::default(), driven: true };
        Ok((Self { inner: Arc::new(inner) }, Driver::new(writer, spare)))
    }

    fn spawn_thread(
        &self,
        name: &str,
        run: impl FnOnce() + Send + 'static,
    ) -> Result<(), LogError> {
        let thread = std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(run)
            .map_err(|e| LogError::Disk(format!("starting the log's threads: {e}")))?;
        self.inner.threads().push(thread);
        Ok(())
    }

    /// State of a group, including queued writes. All `None` for a new group.
    pub fn state(&self, group: GroupId) -> GroupState {
        self.inner.shared.lock().index.state(group)
    }

    /// Groups that have records.
    pub fn groups(&self) -> Vec<GroupId> {
        self.inner.shared.lock().index.groups()
    }

    /// Appends entries. They must be consecutive and follow the last one; a group that has neither
    /// entries nor a purge may begin at any index. The entries are readable when this returns, and
    /// durable when `done` is called. Does not block, unless the queue has twice as much as
    /// [`Self::room`] allows.
    pub fn append(&self, group: GroupId, entries: Vec<Entry>, done: Done) {
        let longest_payload =
            entries.iter().map(|entry| entry.payload.len()).max().unwrap_or_default();
        self.submit(done, longest_payload, |state| {
            state.index.check_append(group, &entries)?;
            let records = entries.iter().map(|entry| {
                let (record, ticket) = state.index.append(group, entry);
                (record, Some(ticket))
            });
            Ok(records.collect())
        });
    }

    /// Saves the group's vote. It becomes durable in order with all other writes.
    pub fn save_vote(&self, group: GroupId, vote: Bytes, done: Done) {
        self.submit(done, vote.len(), |state| Ok(vec![(state.index.save_vote(group, vote), None)]));
    }

    /// Notes that a group's entries are committed up to `entry`. This is saved with the next flush,
    /// or with the confirmation of the last one, and causes no sync.
    pub fn commit(&self, group: GroupId, entry: Position) {
        self.inner.shared.lock().index.commit(group, entry);
    }

    /// The last entry of a group that this log knows to be committed, also from before a restart.
    #[must_use]
    pub fn committed(&self, group: GroupId) -> Option<Position> {
        self.inner.shared.lock().index.committed(group)
    }

    /// The terms of a group's entries, from the last purged one on.
    #[must_use]
    pub fn lineage(&self, group: GroupId) -> Lineage {
        Lineage::new(self.inner.shared.lock().index.terms(group, LINEAGE_TERMS_MAX))
    }

    /// Writes a record that changes nothing, to find out whether the disk works. When `done` is
    /// called, all earlier writes are durable too.
    pub fn probe(&self, done: Done) {
        self.submit(done, 0, |state| Ok(without_ticket(state.index.repeat_vote())));
    }

    /// Saves the group's checkpoint, which replaces the previous one. It survives the reuse of
    /// segments.
    pub fn save_checkpoint(&self, group: GroupId, checkpoint: Bytes, done: Done) {
        self.submit(done, checkpoint.len(), |state| {
            Ok(vec![(state.index.save_checkpoint(group, checkpoint), None)])
        });
    }

    /// Drops all entries after `last`, or all entries if `None`.
    pub fn truncate_after(&self, group: GroupId, last: Option<Position>, done: Done) {
        self.submit(done, 0, |state| Ok(without_ticket(state.index.truncate(group, last)?)));
    }

    /// Drops all entries up to and including `upto`. It may lie behind the last entry, after a
    /// checkpoint from the leader. Segments without entries of any group are reused.
    pub fn purge(&self, group: GroupId, upto: Position, done: Done) {
        self.submit(done, 0, |state| Ok(without_ticket(state.index.purge(group, upto))));
    }

    /// Removes all records of a group that this node no longer stores.
    pub fn forget(&self, group: GroupId, done: Done) {
        self.submit(done, 0, |state| Ok(without_ticket(state.index.forget(group))));
    }

    /// Changes several groups in one step: after a power cut, the log has either all of it or
    /// nothing.
    pub fn apply_atomically(&self, changes: Vec<Succession>, done: Done) {
        let mut longest_payload = 0;
        let mut bytes = 0;
        for payload_len in changes.iter().flat_map(Succession::payload_lengths) {
            longest_payload = longest_payload.max(payload_len);
            bytes += padded(payload_len);
        }

        let is_atomic = true;
        self.enqueue(done, longest_payload, is_atomic, |state| {
            if bytes > FLUSH_RECORDS_BYTES_MAX {
                return Err(InvalidChange::TooLarge { bytes, max: FLUSH_RECORDS_BYTES_MAX });
            }
            // A change to the index cannot be undone, so all are checked before any is applied.
            for change in &changes {
                state.index.check_append(change.group, &change.entries)?;
            }

            let mut records = Vec::new();
            for change in changes {
                change.apply(state, &mut records);
            }
            Ok(records)
        });
    }

    /// The log's identity, for data that is derived from this log and stored elsewhere.
    pub fn identity(&self) -> [u8; 16] {
        self.inner.identity
    }

    /// Position of an entry, if it is in the log or was the last to be purged.
    pub fn position(&self, group: GroupId, index: u64) -> Option<Position> {
        self.inner.shared.lock().index.position(group, index)
    }

    /// Whether the writer's queue has room. Soon after it has none, appends block.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.inner.shared.lock().queue.has_room()
    }

    /// Resolves when the writer's queue has room. Await this before each append: it bounds the
    /// memory use if the disk is slower than the callers.
    pub async fn room(&self) {
        loop {
            // The future is created before the check, so that it cannot miss a notification that
            // comes between the check and the wait.
            let notified = self.inner.shared.room.notified();
            {
                let state = self.inner.shared.lock();
                if state.queue.has_room() || state.failed.is_some() {
                    return;
                }
            }
            notified.await;
        }
    }

    /// Whether [`Log::read`] of this range needs no disk access.
    #[must_use]
    pub fn is_cached(&self, group: GroupId, range: Range<u64>, bytes_max: usize) -> bool {
        let state = self.inner.shared.lock();
        let mut bytes = 0;
        for index in range {
            match state.index.locate(group, index) {
                Some(Place::Memory(entry)) => bytes += entry.payload.len(),
                _ => return false,
            }
            if bytes >= bytes_max {
                break;
            }
        }
        true
    }

    /// Sets the free space below which the disk counts as low. By default it is low only when it is
    /// full.
    pub fn limit_space(&self, limits: SpaceLimits) {
        self.inner.shared.disk_space.limit(limits);
    }

    /// Sets how long the log may be, including free files that wait for reuse. Beyond that, only
    /// [`crate::limits::LOG_FREE_SEGMENTS_MIN`] free files are kept. By default all are. Cheap.
    pub fn keep_files(&self, bytes: u64) {
        self.inner.shared.disk_space.keep(bytes);
    }

    /// Free space as last measured, at most a second ago. Cheap.
    #[must_use]
    pub fn space(&self) -> Space {
        self.inner.shared.disk_space.last()
    }

    /// Whether to accept entries from leaders. `false` if the disk is full and only the reserve for
    /// votes, purges and checkpoints is left. Cheap.
    #[must_use]
    pub fn takes_entries(&self) -> bool {
        let shared = &*self.inner.shared;
        // Even without a file for the next segment, entries are accepted until the current one is
        // nearly full. They record deliveries, without which no old segment would become free.
        let lacks_next_file = shared.disk_space.last().short;
        !lacks_next_file || !shared.lock().is_near_end(shared.segment_bytes)
    }

    /// Whether a `Driver` runs the log. Then reads must stay on the caller's thread, too.
    pub(crate) fn is_driven(&self) -> bool {
        self.inner.driven
    }

    /// Disk usage, for operators. Asks the file system.
    pub fn usage(&self) -> Usage {
        let Shared { disk, dir, .. } = &*self.inner.shared;
        let disk_free = disk.free_bytes(dir).unwrap_or(0);
        let state = self.inner.shared.lock();
        let (segments, bytes) = state.index.usage();
        Usage { segments, bytes, free_bytes: disk_free.saturating_add(state.free_bytes()) }
    }

    /// The segments and the groups that keep them. Only entries keep a segment.
    #[must_use]
    pub fn retention(&self) -> Retention {
        let state = self.inner.shared.lock();
        Retention { segments: state.index.segments(), holds: state.index.holds() }
    }

    /// The last entry of a group in the segments before `generation`. Once it is purged, the group
    /// keeps none of these segments.
    #[must_use]
    pub fn last_before(&self, group: GroupId, generation: u64) -> Option<u64> {
        self.inner.shared.lock().index.last_before(group, generation)
    }

    /// Whether the log has failed for good: it reads and writes nothing any more. Cheap.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.inner.shared.ended.load(Ordering::Acquire)
    }

    /// The error that ended the log, if any.
    #[must_use]
    pub fn failure(&self) -> Option<LogError> {
        self.inner.shared.lock().failed.clone()
    }

    /// Calls `callback` once with the reason when the log fails, or immediately if it has failed
    /// already. Runs on the thread that noticed the failure, so it must not block.
    pub fn on_failure(&self, callback: Box<dyn FnOnce(String) + Send>) {
        let mut state = self.inner.shared.lock();
        if let Some(error) = state.failed.clone() {
            drop(state);
            callback(error.to_string());
        } else {
            state.on_failure.push(callback);
        }
    }

    /// Calls [`Self::enqueue`] for records that may be spread over several flushes.
    fn submit(
        &self,
        done: Done,
        longest_payload: usize,
        change: impl FnOnce(&mut State) -> Result<Records, InvalidChange>,
    ) {
        let is_atomic = false;
        self.enqueue(done, longest_payload, is_atomic, change);
    }

    /// Runs `change` on the state that callers see and queues the records that it returns, under
    /// one lock. `longest_payload` is the length of the longest payload among them. If `is_atomic`,
    /// all of them are written in the same flush. Blocks while the queue is full.
    fn enqueue(
        &self,
        done: Done,
        longest_payload: usize,
        is_atomic: bool,
        change: impl FnOnce(&mut State) -> Result<Records, InvalidChange>,
    ) {
        if longest_payload > LOG_RECORD_BYTES_MAX {
            let what = format!(
                "a record of {longest_payload} bytes, at most {LOG_RECORD_BYTES_MAX} may be"
            );
            return done(Err(LogError::Misuse(what)));
        }

        let shared = &*self.inner.shared;
        let mut state = shared.lock();
        // A `Done` callback may write too, and the writer thread must not wait for itself.
        let is_writer_thread = shared.thread.get() == Some(&std::thread::current().id());
        while state.failed.is_none() && state.queue.is_full() && !is_writer_thread {
            state.has_blocked_caller = true;
            state = shared.space.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        if let Some(error) = state.failed.clone() {
            drop(state);
            return done(Err(error));
        }

        let records = match change(&mut state) {
            Ok(records) => records,
            Err(error) => {
                drop(state);
                return done(Err(LogError::Misuse(error.to_string())));
            }
        };
        queue_records(&mut state, records, is_atomic, done);
        shared.wake(state);
    }
}

/// Queues records for the writer. If `is_atomic`, each is joined to the one before it, which keeps
/// them in one flush.
fn queue_records(state: &mut State, mut records: Records, is_atomic: bool, done: Done) {
    // The last item carries the callback, because items become durable in order. It is queued even
    // if there is no record, so that `done` still waits for all earlier writes.
    let last = records.pop();
    let last_is_joined = is_atomic && !records.is_empty();
    for (at, (record, ticket)) in records.into_iter().enumerate() {
        let joined = is_atomic && at > 0;
        let record = Some(record);
        state.queue.push(Item { record, ticket, patch: None, done: None, joined });
    }
    let (record, ticket) = last.map_or((None, None), |(record, ticket)| (Some(record), ticket));
    state.queue.push(Item {
        record,
        ticket,
        patch: None,
        done: Some(done),
        joined: last_is_joined,
    });
}

impl Inner {
    fn threads(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        self.threads.locked()
    }
}

/// Recovers the log and prepares the writer and the maker of spare segments.
fn recover_and_build_writer(
    disk: Arc<dyn Disk>,
    options: Options,
) -> Result<(Writer, space::SpareMaker), LogError> {
    let segment_bytes = options.segment_bytes.min(LOG_SEGMENT_BYTES_MAX);
    let options = Options { segment_bytes, ..options };
    // An earlier process may have left the file `DAMAGED`. Such a log must not be used, because the
    // node would vote as if it still had all its entries.
    if let Some(damage) = mark::find(&*disk, &options.dir)? {
        return Err(damage);
    }
    let Recovered { index, active, sidecar, free, released, damaged } = recover(&*disk, &options)?;
    let shared = Shared::new(disk, options.dir, index, free, active.offset, segment_bytes);
    {
        let mut state = shared.lock();
        // Where there is damage, there may be more, so the scrub should check the whole log.
        state.scrub.want(!damaged.is_empty());
        state.damaged = damaged;
    }
    let shared = Arc::new(shared);
    let spare = space::SpareMaker::new(Arc::clone(&shared));
    let writer = Writer {
        shared,
        active,
        sidecar,
        released,
        segment_bytes,
        cache_bytes: options.cache_bytes,
        frame: Frame::default(),
        batch: Vec::new(),
    };
    Ok((writer, spare))
}

impl Drop for Inner {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.closed = true;
        self.shared.wake(state);
        self.shared.scrubs.notify_all();
        self.shared.closing.notify_all();
        self.shared.disk_space.wake();
        let threads = std::mem::take(&mut *self.threads());
        for thread in threads {
            // A callback may drop the last handle on the writer thread, which cannot join itself.
            if thread.thread().id() != std::thread::current().id() {
                // The panic was reported when it happened.
                let _ = thread.join();
            }
        }
    }
}
