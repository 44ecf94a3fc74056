//! The writer thread: writes all queued records as one flush, syncs once, then reports to all
//! callers.
//!
//! Records that arrive during a sync form the next flush (group commit). The writer also
//!
//! - *rotates* to a new segment when the next record does not fit;
//! - releases the segments without live entries. It writes that down first, and only then makes
//!   their files available for reuse;
//! - *confirms* the last flush with an empty one when it is idle. Recovery can tell damage from a
//!   torn write only in a flush that another one follows.
//!
//! A *sidecar* is the index file of a full segment, which saves reading that segment at the next
//! start.
//!
//! Callers and the writer meet in [`Shared`]. The writer's loop picks the next [`Work`] with
//! [`Writer::take`], and carries it out with [`Writer::perform`].
//!
//! A write to a full disk is repeated until there is space. Any other error ends the log.

use std::{
    cell::Cell,
    io,
    path::PathBuf,
    sync::{
        Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, ThreadId},
    time::Duration,
};

use ppsw_base::MutexExt as _;
use tokio::sync::Notify;

use super::{
    LogError,
    active::{ActiveSegment, FileSupply, Frame, FreeFiles, SegmentPlan},
    index::Index,
    patch::Damaged,
    queue::{Item, NextBatch, Queue},
    record::{Kind, Record},
    scrub::ScrubState,
    segment::{free_name, name, place},
    sidecar,
    space::SpaceWatch,
};
use crate::{
    env::{Disk, is_full},
    limits::{LOG_CONFIRM_AFTER, LOG_FULL_RETRY_MAX, LOG_FULL_RETRY_MIN, LOG_LAST_RESERVE},
};

/// Callback for the failure of the log; called once, with the reason.
pub(super) type OnFailure = Box<dyn FnOnce(String) + Send>;

/// State that callers and the log's threads share.
pub(super) struct Shared {
    state: Mutex<State>,
    /// Wakes the writer when there is work.
    pub(super) work: Condvar,
    /// Wakes blocked callers when the queue is no longer full.
    pub(super) space: Condvar,
    /// Wakes callers that await `Log::room`.
    pub(super) room: Notify,
    /// Wakes the scrub.
    pub(super) scrubs: Condvar,
    /// Whether the log has failed. Cheap to read.
    pub(super) ended: AtomicBool,
    /// Wakes threads that wait for space, or for a pause to end, when the log is closed.
    pub(super) closing: Condvar,
    pub(super) disk_space: SpaceWatch,
    /// Wakes the [`super::Driver`] when there is work.
    pub(super) driven: Notify,
    /// A full disk is an error instead of a reason to wait.
    never_waits: AtomicBool,
    /// ID of the writer thread, which must not wait for itself.
    pub(super) thread: OnceLock<ThreadId>,
    /// How far the log had got when it was opened; see [`place`].
    pub(super) opened: u64,
    /// How far the log has got and is synced. Cheap to read.
    pub(super) end: AtomicU64,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) segment_bytes: u64,
}

/// State behind the mutex.
pub(super) struct State {
    pub(super) index: Index,
    pub(super) queue: Queue,
    /// The error that ended the log.
    pub(super) failed: Option<LogError>,
    pub(super) on_failure: Vec<OnFailure>,
    /// The last handle was dropped.
    pub(super) closed: bool,
    /// Free files that wait for reuse. [`super::space::SpareMaker`] deletes surplus ones, one at a
    /// time.
    pub(super) free: FreeFiles,
    /// The last segment is synced up to this offset.
    pub(super) synced: u64,
    pub(super) scrub: ScrubState,
    /// Damaged entries that were found and are not repaired yet.
    pub(super) damaged: Damaged,
    /// Bytes left in the current segment.
    pub(super) left_bytes: u64,
    /// Whether the writer is waiting for work.
    is_writer_idle: bool,
    /// Whether a caller is blocked because the queue is full.
    pub(super) has_blocked_caller: bool,
}

impl State {
    /// Whether the log has neither been closed nor failed.
    pub(super) const fn is_open(&self) -> bool {
        !self.closed && self.failed.is_none()
    }

    /// Whether there is no free file, and the current segment is down to its reserve.
    /// `segment_bytes` is the usual size of a segment.
    ///
    /// If no new file can be created either, the node stops taking entries from leaders. This keeps
    /// the reserve for votes, and for the purges and checkpoints that free segments again.
    pub(super) fn is_near_end(&self, segment_bytes: u64) -> bool {
        self.free.is_empty() && self.left_bytes < segment_bytes / LOG_LAST_RESERVE
    }

    /// Queues a record for each Raft group whose last committed entry has changed.
    fn queue_commits(&mut self) {
        for record in self.index.save_commits() {
            let record = Some(record);
            self.queue.push(Item { record, ticket: None, patch: None, done: None, joined: false });
        }
    }

    /// Size of the free files that wait for reuse.
    pub(super) fn free_bytes(&self) -> u64 {
        self.free.iter().map(|(_, bytes)| bytes).sum()
    }
}

impl Shared {
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        index: Index,
        free: FreeFiles,
        synced: u64,
        segment_bytes: u64,
    ) -> Self {
        let opened = place(index.newest(), synced);
        let state = State {
            index,
            queue: Queue::default(),
            failed: None,
            on_failure: Vec::new(),
            closed: false,
            free,
            synced,
            scrub: ScrubState::default(),
            damaged: Damaged::new(),
            left_bytes: segment_bytes,
            is_writer_idle: false,
            has_blocked_caller: false,
        };
        Self {
            state: Mutex::new(state),
            work: Condvar::new(),
            space: Condvar::new(),
            room: Notify::new(),
            scrubs: Condvar::new(),
            ended: AtomicBool::new(false),
            closing: Condvar::new(),
            disk_space: SpaceWatch::default(),
            driven: Notify::new(),
            never_waits: AtomicBool::new(false),
            thread: OnceLock::new(),
            opened,
            end: AtomicU64::new(opened),
            disk,
            dir,
            segment_bytes,
        }
    }

    /// Makes a full disk an error from now on: a simulation's thread must not block.
    #[cfg(any(test, feature = "simulation"))]
    pub(super) fn never_wait(&self) {
        self.never_waits.store(true, Ordering::Relaxed);
    }

    /// Tells the writer that there is work. Notifying is a system call even if no thread waits, so
    /// this checks `is_writer_idle` first.
    pub(super) fn wake(&self, mut state: MutexGuard<'_, State>) {
        let is_writer_idle = std::mem::take(&mut state.is_writer_idle);
        drop(state);
        if is_writer_idle {
            self.work.notify_one();
        }
        self.driven.notify_one();
    }

    /// Locks the state. A poisoned lock is fine, because no holder panics with the state half
    /// changed.
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.locked()
    }

    /// Notes that the log is synced up to an offset of its newest segment.
    fn set_synced(&self, state: &mut State, offset: u64) {
        state.synced = offset;
        self.end.store(place(state.index.newest(), offset), Ordering::Release);
    }

    /// Takes a file for the next segment: that of a released segment, or else the spare, which is
    /// allocated in advance.
    fn take_file(&self) -> Option<PathBuf> {
        let free = self.lock().free.pop_front();
        free.map(|(path, _)| path).or_else(|| self.disk_space.take_spare())
    }

    /// Whether there is a free file or a spare for the next segment.
    pub(super) fn has_file(&self) -> bool {
        !self.lock().free.is_empty() || self.disk_space.has_spare()
    }

    /// Waits for `time`, or until the log is closed. Returns whether it is closed.
    pub(super) fn pause(&self, time: Duration) -> bool {
        let waited = self.closing.wait_timeout_while(self.lock(), time, |state| !state.closed);
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        state.closed
    }
}

/// The writer's next step.
pub(super) enum Work {
    Flush(Vec<Item>),
    /// Begin a new segment with room for a first record of this length.
    Rotate(usize),
    /// Write a release of old segments; no records are queued.
    Release,
    /// Confirm the last flush, because no work came for a while.
    Confirm,
    /// The log was closed, and all records are written.
    Stop,
    /// The log was ended by another thread.
    Ended,
}

/// State of the writer thread.
pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) active: ActiveSegment,
    /// Index of the current segment's records.
    pub(super) sidecar: sidecar::Builder,
    /// The segments before this generation have been released by a record that is synced.
    pub(super) released: u64,
    pub(super) segment_bytes: u64,
    pub(super) cache_bytes: usize,
    pub(super) frame: Frame,
    /// Records that are being flushed.
    pub(super) batch: Vec<Item>,
}

impl Writer {
    /// Runs until the last handle is dropped and all records are written, or until the disk fails.
    pub(super) fn run(mut self) {
        // This cannot fail, because a log has only one writer.
        let _ = self.shared.thread.set(thread::current().id());
        if let Err(error) = self.work() {
            self.fail(&error);
        }
    }

    fn work(&mut self) -> Result<(), LogError> {
        self.report();
        loop {
            let oldest_needed = self.needed();
            let work = self.wait_for_work(oldest_needed > self.released);
            if !self.perform(work, oldest_needed)? {
                return Ok(());
            }
        }
    }

    /// Performs one step, and returns false if it was the last. The segments from the generation
    /// `oldest_needed` on must be kept.
    pub(super) fn perform(&mut self, work: Work, oldest_needed: u64) -> Result<bool, LogError> {
        match work {
            Work::Flush(batch) => {
                self.batch = batch;
                self.flush(oldest_needed)?;
            }
            Work::Rotate(first_record_bytes) => self.rotate(first_record_bytes)?,
            // If not even a release record fits, the first record of a new segment does the
            // release.
            Work::Release if self.active.space().is_none() => self.rotate(0)?,
            Work::Release => self.flush(oldest_needed)?,
            Work::Confirm => {
                // Commit positions normally wait for other records to share a flush with. None have
                // come, and a sync is about to be spent anyway, so they are saved now.
                let mut state = self.shared.lock();
                state.queue_commits();
                let is_flush_due = !state.queue.is_empty();
                drop(state);
                // If anything is queued now, the next step flushes it. That confirms the previous
                // flush just as well as an empty one would.
                if !is_flush_due {
                    self.confirm()?;
                }
            }
            Work::Stop => return self.confirm().map(|()| false),
            Work::Ended => return Ok(false),
        }
        Ok(true)
    }

    /// The oldest generation that must be kept, judged by durable records only.
    ///
    /// A purge that is still queued does not count, because a crash would undo it, and its entries
    /// would be needed again. If no entry is live, only the current segment is kept.
    pub(super) fn needed(&self) -> u64 {
        let generation = self.active.stamp.generation;
        self.shared.lock().index.oldest_live().unwrap_or(generation)
    }

    /// Waits for work. `is_release_due` means that segments can be released, which counts as work.
    fn wait_for_work(&self, is_release_due: bool) -> Work {
        let wants_confirmation = self.wants_confirmation();
        loop {
            // Ready tasks on this processor run first, so that their entries join this flush. If
            // there are none, yielding costs nothing. But programs on this machine that never sleep
            // delay each flush by their time slices.
            thread::yield_now();
            let mut state = self.shared.lock();
            if let Some(work) = self.take(&mut state, is_release_due) {
                return work;
            }
            state.is_writer_idle = true;
            if !wants_confirmation {
                drop(self.shared.work.wait(state));
                continue;
            }
            let woken = self.shared.work.wait_timeout(state, LOG_CONFIRM_AFTER);
            let (state, timeout) = woken.unwrap_or_else(PoisonError::into_inner);
            if timeout.timed_out() && state.queue.is_empty() && !state.closed {
                return Work::Confirm;
            }
        }
    }

    /// Takes the next piece of work, if any, and wakes callers if the queue has room again.
    pub(super) fn take(&self, state: &mut State, is_release_due: bool) -> Option<Work> {
        if state.failed.is_some() {
            return Some(Work::Ended);
        }
        // Commit positions join a flush that is due anyway, so that they cost no sync.
        if !state.queue.is_empty() || state.closed {
            state.queue_commits();
        }
        let work = match state.queue.take(self.active.space()) {
            NextBatch::Batch(batch) => Work::Flush(batch),
            NextBatch::NoRoom(first_record_bytes) => Work::Rotate(first_record_bytes),
            NextBatch::Empty if is_release_due => Work::Release,
            NextBatch::Empty if state.closed => Work::Stop,
            NextBatch::Empty => return None,
        };
        if state.queue.has_room() {
            self.shared.room.notify_waiters();
        }
        if std::mem::take(&mut state.has_blocked_caller) {
            self.shared.space.notify_all();
        }
        Some(work)
    }

    /// Whether the disk still lacks the proof that the last flush was synced.
    pub(super) fn wants_confirmation(&self) -> bool {
        self.active.unconfirmed && self.active.confirmable()
    }

    /// Writes the batch and reports to its callers. Also releases the segments before the
    /// generation `oldest_needed`.
    fn flush(&mut self, oldest_needed: u64) -> Result<(), LogError> {
        let release = if oldest_needed > self.released { Some(oldest_needed) } else { None };
        self.write_records(release)?;
        for patch in self.batch.iter().filter_map(|item| item.patch.as_ref()) {
            self.shared.write_patch(patch)?;
        }

        for item in self.batch.drain(..) {
            if let Some(done) = item.done {
                done(Ok(()));
            }
        }
        if let Some(oldest_needed) = release {
            self.recycle_segments_before(oldest_needed)?;
        }
        Ok(())
    }

    /// Writes, syncs and indexes the records of the batch, followed by the release of the segments
    /// before the generation `release`. Does nothing if there is neither.
    fn write_records(&mut self, release: Option<u64>) -> Result<(), LogError> {
        self.frame.clear();
        let stamp = self.active.stamp;
        let mut offsets = Vec::with_capacity(self.batch.len());
        for record in self.batch.iter().filter_map(|item| item.record.as_ref()) {
            offsets.push(self.frame.push(stamp, record));
        }
        let release = release.map(|oldest_needed| {
            let record = Record::plain(Kind::Release, 0, oldest_needed);
            let offset = self.frame.push(stamp, &record);
            (record, offset)
        });
        if offsets.is_empty() && release.is_none() {
            return Ok(());
        }

        let backoff = SpaceBackoff::new(&self.shared);
        let start = self.active.write(&mut self.frame, &|e| backoff.wait(e))?;
        drop(backoff);

        let records = self.batch.iter().filter_map(|item| item.record.as_ref());
        for (record, offset) in records.zip(&offsets) {
            self.sidecar.push(record, start + offset);
        }
        if let Some((record, offset)) = release {
            self.sidecar.push(&record, start + offset);
        }
        metrics::counter!("ppsw_log_records_total").increment(offsets.len() as u64);
        self.update_index(start, &offsets)
    }

    /// Records in the index where the batch lies, now that it is durable.
    fn update_index(&self, start: u64, offsets: &[u64]) -> Result<(), LogError> {
        let generation = self.active.stamp.generation;
        let mut state = self.shared.lock();
        let records = self.batch.iter().filter_map(|i| i.record.as_ref().map(|r| (r, i.ticket)));
        for ((record, ticket), offset) in records.zip(offsets) {
            state
                .index
                .place(record, record.payload.len(), generation, start + offset)
                .map_err(|error| LogError::Misuse(error.to_string()))?;
            // Until now, the cache has held the only copy of this entry. The ticket identifies it
            // there, and `placed` allows it to be evicted.
            if let Some(ticket) = ticket {
                state.index.placed(record.group, ticket);
            }
        }
        state.index.evict(self.cache_bytes);
        self.shared.set_synced(&mut state, self.active.offset);
        state.left_bytes = self.active.size.saturating_sub(self.active.offset);
        Ok(())
    }

    /// Writes an empty flush, which proves that the last one was synced.
    fn confirm(&mut self) -> Result<(), LogError> {
        if self.wants_confirmation() {
            self.frame.clear();
            let backoff = SpaceBackoff::new(&self.shared);
            self.active.write(&mut self.frame, &|e| backoff.wait(e))?;
        }
        Ok(())
    }

    /// Begins the next segment, and seals the current one.
    fn rotate(&mut self, first_record_bytes: usize) -> Result<(), LogError> {
        self.release_early()?;
        let generation = self.active.stamp.generation + 1;
        // The new segment begins by repeating each group's vote, checkpoint and purge position, so
        // older segments are needed only for their entries. If none of those is live, even the
        // segment that is about to be sealed is released.
        let (records, released) = {
            let state = self.shared.lock();
            (state.index.head_records(), state.index.oldest_live().unwrap_or(generation))
        };
        let plan = SegmentPlan {
            generation,
            released,
            previous_end: self.active.offset,
            records: &records,
            segment_bytes: self.segment_bytes,
            first_record_bytes,
        };

        let Shared { disk, dir, .. } = &*self.shared;
        let backoff = SpaceBackoff::new(&self.shared);
        let supply = FileSupply {
            take_file: &|| self.shared.take_file(),
            wait_for_space: &|e| backoff.wait(e),
        };
        // The order matters. Recovery takes a seal as proof that a next segment exists, so a crash
        // between sealing and creating that segment would make the log look damaged.
        let next = ActiveSegment::begin(&**disk, dir, &supply, &plan)?;
        self.active.seal(supply.wait_for_space)?;
        drop(backoff);

        {
            let mut state = self.shared.lock();
            state.index.begin(next.stamp, Arc::clone(&next.file), next.size);
            self.shared.set_synced(&mut state, next.offset);
        }
        let next_sidecar =
            sidecar::Builder::begin(next.stamp, released, self.active.offset, &records);
        let sealed_sidecar = std::mem::replace(&mut self.sidecar, next_sidecar);
        // The sealed segment needs no index file if it is released right away.
        if released < generation {
            sealed_sidecar.write(&**disk, dir, self.active.offset);
        }
        self.active = next;
        self.recycle_segments_before(released)
    }

    /// Releases unneeded segments ahead of a rotation, if there is no file for the next segment.
    ///
    /// Normally the first record of the new segment releases them. On a full disk, that would wait
    /// forever: the new segment needs a file, and only the release can provide one. Each segment
    /// therefore reserves room at its end for a flush that contains just a release, and
    /// `releasable` says whether that room is still there.
    pub(super) fn release_early(&mut self) -> Result<(), LogError> {
        let oldest_needed = self.needed();
        if self.shared.has_file() || oldest_needed <= self.released || !self.active.releasable() {
            return Ok(());
        }
        self.flush(oldest_needed)
    }

    /// Frees the files of the segments before `released`. Call this only after the disk says that
    /// they are not needed.
    fn recycle_segments_before(&mut self, released: u64) -> Result<(), LogError> {
        self.released = released;
        let retired = self.shared.lock().index.take_before(released);
        for (generation, segment) in retired {
            let Shared { disk, dir, .. } = &*self.shared;
            let free = recycle_segment(&**disk, dir, generation, segment.bytes)?;
            self.shared.lock().free.extend(free);
        }
        self.report();
        Ok(())
    }

    /// Publishes the space that is left and the number of segments.
    pub(super) fn report(&self) {
        let mut state = self.shared.lock();
        state.left_bytes = self.active.size.saturating_sub(self.active.offset);
        let (segments, _) = state.index.usage();
        metrics::gauge!("ppsw_log_segments").set(segments as f64);
        drop(state);
        // The need for a spare may have changed.
        self.shared.disk_space.wake();
    }

    /// Ends the log and reports the error to the callers whose records were being written.
    pub(super) fn fail(&mut self, error: &LogError) {
        let error = self.shared.fail(error);
        for done in self.batch.drain(..).filter_map(|item| item.done) {
            done(Err(error.clone()));
        }
    }
}

/// Renames a segment's file to keep it for reuse; returns its new path and size. The rename need
/// not be durable: if a power cut undoes it, the next start finds the segment below the oldest
/// needed one and repeats it.
///
/// If the disk is too full for the rename, tries to remove the file instead, and returns `None`.
pub(super) fn recycle_segment(
    disk: &dyn Disk,
    dir: &std::path::Path,
    generation: u64,
    bytes: u64,
) -> Result<Option<(PathBuf, u64)>, LogError> {
    sidecar::remove(disk, dir, generation);
    let path = dir.join(name(generation));
    let free_path = dir.join(free_name(generation));
    match disk.rename(&path, &free_path) {
        Ok(()) => return Ok(Some((free_path, bytes))),
        // The directory has no room for the longer name.
        Err(error) if is_full(&error) => {}
        Err(error) => return Err(LogError::disk("putting away", &path, &error)),
    }
    match disk.remove(&path) {
        Err(error) if is_full(&error) => {
            tracing::warn!(path = %path.display(), %error, "cannot remove a segment; retrying at the next start");
        }
        result => result.map_err(|e| LogError::disk("putting away", &path, &e))?,
    }
    Ok(None)
}

/// One wait for space on a full disk. The pauses between tries grow.
struct SpaceBackoff<'a> {
    shared: &'a Shared,
    next_pause: Cell<Duration>,
}

impl<'a> SpaceBackoff<'a> {
    const fn new(shared: &'a Shared) -> Self {
        Self { shared, next_pause: Cell::new(LOG_FULL_RETRY_MIN) }
    }

    fn has_waited(&self) -> bool {
        self.next_pause.get() != LOG_FULL_RETRY_MIN
    }

    /// Sleeps, and returns whether to try again. Returns false once the log is being closed.
    fn wait(&self, error: &io::Error) -> bool {
        if self.shared.never_waits.load(Ordering::Relaxed) {
            return false;
        }
        if !self.has_waited() {
            tracing::error!(dir = %self.shared.dir.display(), %error, "the log is waiting for disk space");
            metrics::counter!("ppsw_log_full_waits_total").increment(1);
        }
        self.shared.disk_space.wake();
        let time = self.next_pause.get();
        self.next_pause.set((time * 2).min(LOG_FULL_RETRY_MAX));
        !self.shared.pause(time)
    }
}

impl Drop for SpaceBackoff<'_> {
    fn drop(&mut self) {
        if self.has_waited() {
            tracing::info!(dir = %self.shared.dir.display(), "the log is no longer waiting for disk space");
        }
    }
}
