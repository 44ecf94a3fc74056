//! Free space: measures it, prepares a spare file for the next segment, and deletes surplus free
//! files (docs/internals/log-format.md §10).
//!
//! A *free file* is a released segment that waits for reuse. If there is none, a *spare* is
//! allocated in advance, so that a full disk is noticed while the current segment still has room.
//!
//! There are two degrees of shortage. The disk is *low* when its free bytes or inodes fall below
//! the configured [`SpaceLimits`], and the *headroom* is the number of bytes left until then. A
//! partition accepts new mail only while a majority of its voters has headroom. The log is *short*
//! when it cannot even get a file for its next segment.
//!
//! This runs on its own thread, so that neither an allocation nor a hanging file system blocks the
//! writer.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use ppsw_base::MutexExt as _;

use super::{LogError, active::create, writer::Shared};
use crate::{
    env::{Disk, DiskFile, is_full},
    limits::{
        LOG_FREE_SEGMENTS_MIN, LOG_FULL_RETRY_MAX, LOG_FULL_RETRY_MIN, LOG_REMOVE_PAUSE,
        LOG_REMOVE_STEPS, SPACE_POLL,
    },
};

/// Limits below which the disk counts as low.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceLimits {
    /// Bytes that should be free.
    pub bytes: u64,
    /// Number of files that it should be possible to create.
    pub inodes: u64,
}

/// Free space as last measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Bytes that the log can still write: free space of the file system, and files that wait for
    /// reuse.
    pub free_bytes: u64,
    /// Number of files that can still be created; `u64::MAX` if the file system has no limit.
    pub free_inodes: u64,
    /// The limits set by [`super::Log::limit_space`].
    pub limits: SpaceLimits,
    /// There is no file for the next segment, and none can be created.
    pub short: bool,
}

impl Space {
    /// Bytes that can be written before the disk is low. 0 if it is low already.
    #[must_use]
    pub const fn headroom(&self) -> u64 {
        if self.short || self.free_inodes < self.limits.inodes {
            return 0;
        }
        self.free_bytes.saturating_sub(self.limits.bytes)
    }
}

impl Default for Space {
    /// Returns the state before the first measurement, in which space counts as unlimited.
    fn default() -> Self {
        let limits = SpaceLimits::default();
        Self { free_bytes: u64::MAX, free_inodes: u64::MAX, limits, short: false }
    }
}

/// State that the writer, the spare maker and callers share.
#[derive(Default)]
pub(super) struct SpaceWatch {
    state: Mutex<WatchState>,
    wake: Condvar,
}

/// The state behind the mutex of [`SpaceWatch`], which is never held during a system call.
#[derive(Default)]
struct WatchState {
    space: Space,
    /// Maximum length of the log, including free files. If it is not set, all free files are kept.
    max_bytes: Option<u64>,
    spare: Option<PathBuf>,
    /// Remembers a wake-up, so that it is not lost if the spare maker is busy at that moment.
    woken: bool,
}

impl SpaceWatch {
    /// Sets the limits below which the disk counts as low.
    pub(super) fn limit(&self, limits: SpaceLimits) {
        self.lock().space.limits = limits;
    }

    /// Sets the size up to which the log keeps its free files instead of deleting them.
    pub(super) fn keep(&self, bytes: u64) {
        self.lock().max_bytes = Some(bytes);
    }

    /// Returns the latest measurement.
    pub(super) fn last(&self) -> Space {
        self.lock().space
    }

    /// Takes the spare and wakes the thread that makes the next one.
    pub(super) fn take_spare(&self) -> Option<PathBuf> {
        let spare = self.lock().spare.take();
        self.wake();
        spare
    }

    pub(super) fn has_spare(&self) -> bool {
        self.lock().spare.is_some()
    }

    /// Wakes the spare maker.
    pub(super) fn wake(&self) {
        self.lock().woken = true;
        self.wake.notify_all();
    }

    /// Waits for [`Self::wake`], for at most `pause`.
    fn wait(&self, pause: Duration) {
        let waited = self.wake.wait_timeout_while(self.lock(), pause, |state| !state.woken);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        state.woken = false;
    }

    fn lock(&self) -> MutexGuard<'_, WatchState> {
        self.state.locked()
    }
}

/// Repeats `work`, which opens the log, for as long as the disk is too full for it.
///
/// # Errors
/// Any error but `NoSpace`.
pub(super) fn retry_while_full<T>(work: impl Fn() -> Result<T, LogError>) -> Result<T, LogError> {
    let mut pause = LOG_FULL_RETRY_MIN;
    loop {
        match work() {
            Err(LogError::NoSpace(what)) => {
                // The pause only grows, so this logs the first failure alone.
                if pause == LOG_FULL_RETRY_MIN {
                    tracing::error!("{what}; the log is opened when there is space");
                }
                std::thread::sleep(pause);
                pause = (pause * 2).min(LOG_FULL_RETRY_MAX);
            }
            done => return done,
        }
    }
}

/// Result of an attempt to make a spare.
enum SpareResult {
    Ready(PathBuf),
    Full,
    /// Another error. If it persists, the writer will meet it too.
    Failed,
}

/// State of the thread that measures free space and makes spares.
pub(super) struct SpareMaker {
    shared: Arc<Shared>,
    /// Number for the name of the next spare.
    next_number: u64,
    /// A spare of an earlier process.
    leftover_spare: Option<PathBuf>,
    /// Whether an error was logged. The next one is logged only after a success.
    has_warned: bool,
    deletion: Option<Deletion>,
}

/// A free file that is being deleted, so nobody can reuse it any more.
///
/// It is shortened step by step, because freeing a whole segment at once can stall the writer's
/// syncs for tens of milliseconds (see [`LOG_REMOVE_STEPS`]). If the process ends meanwhile, the
/// next start removes the rest.
struct Deletion {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    bytes: u64,
    /// Bytes to cut off in each step.
    step: u64,
}

impl Deletion {
    /// Shortens the file by a step, or removes it after the last one. Returns what is left to do.
    fn shorten(mut self, disk: &dyn Disk) -> Option<Self> {
        self.bytes = self.bytes.saturating_sub(self.step);
        let done = match self.bytes {
            0 => disk.remove(&self.path),
            bytes => self.file.shorten(bytes),
        };
        match done {
            Ok(()) if self.bytes > 0 => Some(self),
            Ok(()) => None,
            Err(error) => {
                warn_not_removed(&self.path, &error);
                None
            }
        }
    }
}

fn warn_not_removed(path: &Path, error: &io::Error) {
    tracing::warn!(path = %path.display(), %error, "cannot remove an obsolete file; retrying at the next start");
}

impl SpareMaker {
    /// Looks for a spare of an earlier process, and measures for the first time.
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        let names = shared.disk.list(&shared.dir).unwrap_or_default();
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| spare_number(name)).collect();
        let next_number = numbers.iter().max().map_or(0, |last| last + 1);
        let leftover_spare = numbers.pop().map(|number| shared.dir.join(spare_name(number)));
        for number in numbers {
            // One is enough. If this fails, the file only uses space until the next start.
            let _ = shared.disk.remove(&shared.dir.join(spare_name(number)));
        }
        let maker = Self { shared, next_number, leftover_spare, has_warned: false, deletion: None };
        let lacks_next_file = false;
        maker.measure(lacks_next_file);
        maker
    }

    /// Runs until the log is closed.
    pub(super) fn run(mut self) {
        while !self.shared.lock().closed {
            self.maintain();
            let pause = if self.deletion.is_some() { LOG_REMOVE_PAUSE } else { SPACE_POLL };
            self.shared.disk_space.wait(pause);
        }
    }

    /// Makes a spare if one is needed, continues to delete surplus free files, and measures.
    pub(super) fn maintain(&mut self) {
        let lacks_next_file = self.ensure_spare();
        let deletion = self.deletion.take().or_else(|| self.take_surplus_file());
        self.deletion = deletion.and_then(|deletion| deletion.shorten(&*self.shared.disk));
        self.measure(lacks_next_file);
    }

    /// Takes a free file to delete, if there are too many.
    ///
    /// Free files are worth keeping, because syncing blocks that were written before changes no
    /// metadata and is therefore faster. A few are always kept, and the others for as long as the
    /// log could grow into them without exceeding its size limit.
    fn take_surplus_file(&self) -> Option<Deletion> {
        let max_bytes = self.shared.disk_space.lock().max_bytes?;
        // Without a margin, a log that is too long for a moment would delete files and then create
        // them again.
        let margin = LOG_FREE_SEGMENTS_MIN as u64 * self.shared.segment_bytes;
        let (path, bytes) = {
            let mut state = self.shared.lock();
            let (_, used) = state.index.usage();
            let total = used.saturating_add(state.free_bytes());
            if state.free.len() <= LOG_FREE_SEGMENTS_MIN
                || total <= max_bytes.saturating_add(margin)
            {
                return None;
            }
            state.free.pop_back()?
        };

        match self.shared.disk.open(&path) {
            Ok(file) => {
                Some(Deletion { path, file, bytes, step: bytes.div_ceil(LOG_REMOVE_STEPS) })
            }
            Err(error) => {
                warn_not_removed(&path, &error);
                None
            }
        }
    }

    /// Makes a spare if one is needed. Returns true if the next segment lacks a file because the
    /// disk is full, which is the new value of [`Space::short`].
    fn ensure_spare(&mut self) -> bool {
        // A spare that an earlier process has left is adopted even if there are free files. It
        // occupies its space in any case.
        let needs_spare = self.shared.lock().free.is_empty() || self.leftover_spare.is_some();
        if !needs_spare || self.shared.disk_space.has_spare() {
            return false;
        }
        match self.make_spare() {
            SpareResult::Ready(path) => {
                self.has_warned = false;
                self.shared.disk_space.lock().spare = Some(path);
                false
            }
            // Look again, because the writer may have released a segment in the meantime. Its file
            // would then serve for the next one.
            SpareResult::Full => self.shared.lock().free.is_empty(),
            SpareResult::Failed => false,
        }
    }

    /// Allocates and syncs a spare. Reuses that of an earlier process, if there is one.
    fn make_spare(&mut self) -> SpareResult {
        let Shared { disk, dir, segment_bytes, .. } = &*self.shared;
        let leftover_spare = self.leftover_spare.take();
        // Check first: a failing allocation would take all free space for a moment, from other
        // programs too.
        let free = disk.free_bytes(dir).unwrap_or(u64::MAX);
        if leftover_spare.is_none() && free < *segment_bytes {
            return SpareResult::Full;
        }

        let path = leftover_spare.clone().unwrap_or_else(|| dir.join(spare_name(self.next_number)));
        self.next_number += 1;
        let allocated = match leftover_spare {
            Some(_) => reallocate(&**disk, &path, *segment_bytes),
            None => create(&**disk, &path, *segment_bytes),
        };
        match allocated.and_then(|file| file.sync_data()) {
            Ok(()) => SpareResult::Ready(path),
            Err(error) => {
                // The file may not even have been created, so a failure to remove it is ignored.
                let _ = disk.remove(&path);
                if is_full(&error) {
                    return SpareResult::Full;
                }
                if !self.has_warned {
                    self.has_warned = true;
                    tracing::warn!(path = %path.display(), %error, "cannot create a spare segment");
                }
                SpareResult::Failed
            }
        }
    }

    /// Asks the file system for free space. Keeps the old value if a call fails.
    fn measure(&self, lacks_next_file: bool) {
        let Shared { disk, dir, .. } = &*self.shared;
        let bytes = disk.free_bytes(dir);
        let inodes = disk.free_inodes(dir);
        let reusable = self.shared.lock().free_bytes();
        let space = {
            let mut state = self.shared.disk_space.lock();
            if let Ok(bytes) = bytes {
                state.space.free_bytes = bytes.saturating_add(reusable);
            }
            if let Ok(inodes) = inodes {
                state.space.free_inodes = inodes;
            }
            if lacks_next_file && !state.space.short {
                tracing::error!(dir = %dir.display(), "no space for another segment of the log");
            }
            state.space.short = lacks_next_file;
            state.space
        };
        metrics::gauge!("ppsw_disk_free_bytes").set(space.free_bytes as f64);
        if space.free_inodes != u64::MAX {
            metrics::gauge!("ppsw_disk_free_inodes").set(space.free_inodes as f64);
        }
    }
}

/// Opens the spare of an earlier process, which may not have finished allocating it.
fn reallocate(disk: &dyn Disk, path: &Path, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
    let file = disk.open(path)?;
    file.allocate(bytes)?;
    Ok(file)
}

/// Name of a spare.
fn spare_name(number: u64) -> String {
    format!("{number:016x}.spare")
}

fn spare_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".spare")?;
    if digits.len() != 16 {
        return None;
    }
    u64::from_str_radix(digits, 16).ok()
}
