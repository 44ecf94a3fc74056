//! Writes the message history: lines that each replica keeps about the messages of its partitions,
//! for the time when the node with the mail log is gone.
//!
//! [`History::add`] appends lines to a buffer, which one thread regularly writes to the current
//! file. Another thread compresses the earlier files, and deletes the oldest.
//!
//! Mail never waits for it. If its disk is slow or full, lines are lost and counted.
#![allow(clippy::disallowed_methods, reason = "this module owns the files of the message history")]

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, SystemTime},
};

use flate2::{Compression, write::GzEncoder};
use metrics::counter;
use ppsw_base::MutexExt as _;
use tracing::warn;

use crate::files::Place;

/// Size of all files, after which the oldest is deleted: a week with three million messages a day.
const HISTORY_BYTES_MAX: u64 = 2 << 30;

/// A new file begins after this many bytes or this time. Then the old one is compressed.
const FILE_BYTES_MAX: u64 = 64 << 20;
const FILE_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The room for lines that wait for the disk, which lasts for several seconds under full load.
const WAITING_BYTES_MAX: usize = 32 << 20;

/// Size of a buffer that is kept for the next lines: those of a second under full load.
const BUFFER_BYTES_MAX: usize = 4 << 20;

/// How often waiting lines are written, unless [`History::write`] is called before.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// How often old files are compressed and deleted.
const TIDY_INTERVAL: Duration = Duration::from_secs(60);

/// Niceness of the thread that compresses, so that mail gets the CPU first (nice(2)).
const TIDY_NICENESS: i32 = 19;

/// The name of a file is this prefix, followed by the time at which it was created.
const PREFIX: &str = "history-";

/// Name of a file while it is being compressed.
const TEMPORARY_NAME: &str = "compressing";

/// The message history of a node.
pub struct History {
    dir: PathBuf,
    /// How long lines are kept at least.
    age_max: Duration,
    /// Free bytes that the disk must have.
    free_bytes_min: u64,
    /// The lines that are not written yet. This lock is never held during I/O.
    waiting: Mutex<Vec<u8>>,
    writer: Mutex<Writer>,
}

#[derive(Default)]
struct Writer {
    open: Option<OpenFile>,
    /// Whether the last lines were lost. This is reported only once.
    is_failing: bool,
    /// An empty buffer that is swapped with that of the waiting lines. A new one would have to
    /// grow, and would cause page faults while the queue waits.
    spare_buffer: Vec<u8>,
}

struct OpenFile {
    path: PathBuf,
    file: File,
    bytes: u64,
    created_at: SystemTime,
}

impl History {
    /// Opens the history in `dir`, and starts the threads that write and tidy it. Files are deleted
    /// `age_max` after their last line. Nothing is written while the disk has less than
    /// `free_bytes_min` free bytes.
    ///
    /// # Errors
    /// The directory cannot be created, or no thread can be started.
    pub fn open(dir: PathBuf, age_max: Duration, free_bytes_min: u64) -> io::Result<Arc<Self>> {
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        let history = Arc::new(Self {
            dir,
            age_max,
            free_bytes_min,
            waiting: Mutex::default(),
            writer: Mutex::default(),
        });

        history.spawn_periodic("history", WRITE_INTERVAL, Self::write)?;
        history.spawn_periodic("tidy-history", TIDY_INTERVAL, |history| {
            // This affects only the current thread.
            let _ = rustix::process::nice(TIDY_NICENESS);
            history.tidy(SystemTime::now());
        })?;
        Ok(history)
    }

    /// Calls a function regularly until the history is dropped.
    fn spawn_periodic(
        self: &Arc<Self>,
        name: &str,
        pause: Duration,
        work: fn(&Self),
    ) -> io::Result<()> {
        let history = Arc::downgrade(self);
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            while let Some(history) = history.upgrade() {
                work(&history);
                // A sleeping thread must not keep the history alive.
                drop(history);
                thread::sleep(pause);
            }
        })?;
        Ok(())
    }

    /// Returns where the files are.
    #[must_use]
    pub fn place(&self) -> Place {
        Place { dir: self.dir.clone(), prefix: PREFIX }
    }

    /// Adds lines. Does not wait for the disk.
    pub fn add(&self, lines: &[u8]) {
        let mut waiting = self.waiting.locked();
        if waiting.len() + lines.len() > WAITING_BYTES_MAX {
            drop(waiting);
            count_lost(lines);
        } else {
            waiting.extend_from_slice(lines);
        }
    }

    /// Writes all lines that were added before. Does not sync, as for the mail log: after a power
    /// failure, other replicas have what is missing here.
    pub fn write(&self) {
        let mut writer = self.writer.locked();
        let mut lines = std::mem::take(&mut writer.spare_buffer);
        std::mem::swap(&mut lines, &mut *self.waiting.locked());
        if lines.is_empty() {
            return;
        }

        match self.check_space().and_then(|()| writer.append(&self.dir, &lines)) {
            Ok(()) => writer.is_failing = false,
            Err(error) => {
                count_lost(&lines);
                // The file may now end within a line, so the next lines go to a new one.
                writer.open = None;
                let was_failing = std::mem::replace(&mut writer.is_failing, true);
                if !was_failing {
                    warn!(dir = %self.dir.display(), "the message history has gaps: {error}");
                }
            }
        }

        lines.clear();
        lines.shrink_to(BUFFER_BYTES_MAX);
        writer.spare_buffer = lines;
    }

    fn check_space(&self) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < self.free_bytes_min {
            return Err(io::Error::other("the disk is low"));
        }
        Ok(())
    }

    /// Compresses complete files, and deletes old ones.
    fn tidy(&self, now: SystemTime) {
        if let Err(error) = self.try_tidy(now) {
            warn!(dir = %self.dir.display(), "cannot prune the message history: {error}");
        }
    }

    fn try_tidy(&self, now: SystemTime) -> io::Result<()> {
        // No new file begins while the writer is locked.
        let writer = self.writer.locked();
        let files = list(&self.dir)?;
        let current = writer.open.as_ref().map(|open| open.path.clone());
        drop(writer);

        compress_and_prune(files, current.as_deref(), now, self.age_max)
    }
}

impl Writer {
    fn append(&mut self, dir: &Path, lines: &[u8]) -> io::Result<()> {
        let now = SystemTime::now();
        if self.open.as_ref().is_some_and(|open| open.needs_rotation(now)) {
            self.open = None;
        }
        let open = match &mut self.open {
            Some(open) => open,
            None => self.open.insert(OpenFile::create(dir, now)?),
        };
        open.file.write_all(lines)?;
        open.bytes += lines.len() as u64;
        Ok(())
    }
}

impl OpenFile {
    fn create(dir: &Path, now: SystemTime) -> io::Result<Self> {
        let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let path = dir.join(format!("{PREFIX}{}.jsonl", since_epoch.as_millis()));
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(&path)?;
        Ok(Self { path, file, bytes: 0, created_at: now })
    }

    /// Whether the file is large or old enough for a new one to begin.
    fn needs_rotation(&self, now: SystemTime) -> bool {
        let age = now.duration_since(self.created_at).unwrap_or_default();
        self.bytes >= FILE_BYTES_MAX || age >= FILE_AGE_MAX
    }
}

/// Lists the files with their dates, the oldest first.
fn list(dir: &Path) -> io::Result<Vec<(SystemTime, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PREFIX) {
            files.push((entry.metadata()?.modified()?, entry.path()));
        }
    }
    files.sort();
    Ok(files)
}

/// Compresses files, and deletes those beyond the limits of age and size. The `current` file is
/// still being written, and is left alone.
fn compress_and_prune(
    files: Vec<(SystemTime, PathBuf)>,
    current: Option<&Path>,
    now: SystemTime,
    age_max: Duration,
) -> io::Result<()> {
    let mut bytes = 0;
    for (modified, path) in files.into_iter().rev() {
        let path = match path.extension() {
            Some(extension) if extension == "jsonl" && Some(&*path) != current => compress(&path)?,
            _ => path,
        };
        bytes += fs::metadata(&path)?.len();
        let age = now.duration_since(modified).unwrap_or_default();
        if (age > age_max || bytes > HISTORY_BYTES_MAX) && Some(&*path) != current {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Replaces a file by a compressed one with the same date.
fn compress(path: &Path) -> io::Result<PathBuf> {
    let unfinished = path.with_file_name(TEMPORARY_NAME);
    let mut content = File::open(path)?;
    let file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&unfinished)?;
    let mut encoder = GzEncoder::new(file, Compression::fast());
    io::copy(&mut content, &mut encoder)?;
    encoder.finish()?.set_modified(content.metadata()?.modified()?)?;

    let finished = path.with_extension("jsonl.gz");
    fs::rename(unfinished, &finished)?;
    fs::remove_file(path)?;
    Ok(finished)
}

fn count_lost(lines: &[u8]) {
    let count = memchr::memchr_iter(b'\n', lines).count();
    counter!("ppsw_history_lost_total").increment(count as u64);
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
        let mut names: Vec<String> = entries.map(|name| name.into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn lines_are_written_compressed_and_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::open(dir.path().join("history"), DAY, 0).unwrap();
        let dir = &history.dir;
        history.add(b"one\n");
        history.write();
        let first = names(dir);
        assert_eq!(fs::read_to_string(dir.join(&first[0])).unwrap(), "one\n");
        // The current file stays as it is. An older one is compressed.
        history.tidy(SystemTime::now());
        assert_eq!(names(dir), first);
        history.writer.locked().open = None;
        history.tidy(SystemTime::now());
        assert_eq!(names(dir), [format!("{}.gz", first[0])]);
        thread::sleep(Duration::from_millis(2));
        history.add(b"two\n");
        history.write();
        assert_eq!(names(dir).len(), 2);
        history.tidy(SystemTime::now() + DAY * 2);
        let last = names(dir);
        assert_eq!(last.len(), 1, "only the current file is left: {last:?}");
        assert_eq!(fs::read_to_string(dir.join(&last[0])).unwrap(), "two\n");
    }

    #[test]
    fn full_disk_loses_only_history() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::open(dir.path().to_owned(), DAY, u64::MAX).unwrap();
        history.add(b"one\n");
        history.write();
        assert!(names(dir.path()).is_empty() && history.waiting.locked().is_empty());
        let much = vec![b'\n'; WAITING_BYTES_MAX];
        history.add(&much);
        history.add(b"one more");
        assert!(history.waiting.locked().len() <= WAITING_BYTES_MAX);
    }
}
