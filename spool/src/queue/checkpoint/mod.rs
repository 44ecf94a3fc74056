//! Local checkpoints: files of this node with the queue index of each partition, so that a start
//! need not read the whole log (docs/internals/spool.md, "Local checkpoints").
//!
//! Nothing depends on them: if a file is invalid, the log is replayed. We have our own format,
//! because an index is only written and read as a whole, and embedded databases such as sled panic
//! on damaged files or silently lose values.

mod file;
#[cfg(test)]
mod tests;
mod writing;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
};

use bytes::Bytes;
use ppsw_base::{MutexExt as _, NodeId, PartitionId};
use tracing::{info, warn};

use self::{
    file::{Owner, Writer},
    writing::{CheckpointWriter, Note, Speed},
};
use super::{index::Index, machine::QueueMachine};
use crate::{env::Disk, limits::LOCAL_CHECKPOINT_PERIOD, log::Log};

/// The local checkpoints of a node. Clones share them. One thread writes them until the last clone
/// is dropped.
#[derive(Clone)]
pub struct Checkpoints {
    inner: Arc<Inner>,
}

struct Inner {
    directory: Directory,
    node: NodeId,
    /// Identifies the log, so that a checkpoint of another log is not loaded.
    identity: [u8; 16],
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// State that the writing thread shares.
#[derive(Default)]
struct Shared {
    writers: Mutex<BTreeMap<PartitionId, Arc<Mutex<CheckpointWriter>>>>,
    /// Wakes the thread when `ending` is set.
    wake_for_shutdown: Condvar,
    /// Tells the thread to stop, even in the middle of a round, which is one update of a
    /// partition's checkpoint.
    ending: Arc<AtomicBool>,
}

/// Directory of the files.
#[derive(Clone)]
struct Directory {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

/// A checkpoint that was read.
pub(super) struct Loaded {
    pub(super) index: Index,
    /// The Raft metadata that was stored with the checkpoint.
    pub(super) note: Bytes,
    pub(super) file: Continued,
}

/// The open file of a loaded checkpoint, to which later changes can be appended.
pub(super) struct Continued(Writer);

impl Checkpoints {
    /// Opens the checkpoints in `dir` for the partitions of `node` on `log`. Creates the directory
    /// if missing. No other process may use it.
    ///
    /// # Errors
    /// The directory cannot be created, or the thread cannot be started. The node can work without
    /// checkpoints.
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf, node: NodeId, log: &Log) -> io::Result<Self> {
        disk.create_dir(&dir)?;
        let shared = Arc::new(Shared::default());
        let directory = Directory { disk, dir };
        let thread_shared = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("ppsw-keeper".to_owned())
            .spawn(move || write_periodically(&thread_shared))?;

        let inner = Inner {
            directory,
            node,
            identity: log.identity(),
            shared,
            thread: Mutex::new(Some(thread)),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Writes all changes, for an orderly end. Blocks on the disk.
    pub fn save(&self) {
        let current_writers: Vec<_> = self.inner.shared.lock().values().cloned().collect();
        for writer in current_writers {
            writer.locked().round(Speed::Hurried);
        }
    }

    /// Reads the newest valid checkpoint of a partition. Blocks on the disk.
    pub(super) fn load(&self, partition: PartitionId) -> Option<Loaded> {
        let Inner { directory, .. } = &*self.inner;
        let files = directory.files(partition).unwrap_or_default();
        for (_, path) in files.iter().rev() {
            match file::read(&*directory.disk, path, &self.owner(partition)) {
                Ok(file::Read { index, note, writer }) => {
                    info!(
                        partition,
                        messages = index.len(),
                        applied = index.applied(),
                        "the local checkpoint was read"
                    );
                    return Some(Loaded { index, note, file: Continued(writer) });
                }
                Err(why) => warn!(
                    partition,
                    file = %path.display(),
                    "cannot use the local checkpoint; replaying the log: {why}"
                ),
            }
        }
        None
    }

    /// Registers a partition, so that its checkpoint is written periodically. `continued` is the
    /// file from which its state was loaded; without one, a new file is begun. `note` supplies the
    /// Raft metadata to store with each update.
    pub(super) fn keep(
        &self,
        machine: Arc<QueueMachine>,
        continued: Option<Continued>,
        note: Note,
    ) {
        let partition = machine.partition();
        if continued.is_none() {
            // Start to track changes, with all messages counting as unwritten.
            machine.lock().index.track();
        }

        let writer = CheckpointWriter {
            machine,
            note,
            directory: self.inner.directory.clone(),
            owner: self.owner(partition),
            writer: continued.map(|Continued(writer)| writer),
            written: None,
            ending: Arc::clone(&self.inner.shared.ending),
        };
        self.inner.shared.lock().insert(partition, Arc::new(Mutex::new(writer)));
    }

    /// Removes the checkpoint of a partition that is no longer stored here.
    pub(super) fn forget(&self, partition: PartitionId) {
        let writer = self.inner.shared.lock().remove(&partition);
        match writer {
            Some(writer) => writer.locked().forget(),
            // The empty path matches no file, so all of them are removed.
            None => self.inner.directory.remove_others(partition, Path::new("")),
        }
    }

    fn owner(&self, partition: PartitionId) -> Owner {
        Owner { node: self.inner.node, partition, identity: self.inner.identity }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        {
            // Take the lock, so that the thread cannot miss the notification just before it waits.
            let _writers = self.shared.lock();
            self.shared.ending.store(true, Ordering::Release);
        }
        self.shared.wake_for_shutdown.notify_all();
        let thread = self.thread.locked().take();
        // Joining ensures that the thread no longer uses the groups or the log. A panic of the
        // thread was reported when it happened.
        let _ = thread.map(JoinHandle::join);
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<PartitionId, Arc<Mutex<CheckpointWriter>>>> {
        self.writers.locked()
    }
}

/// Main function of the writing thread.
fn write_periodically(shared: &Shared) {
    let mut writers = shared.lock();
    while !shared.ending.load(Ordering::Acquire) {
        let waited = shared.wake_for_shutdown.wait_timeout(writers, LOCAL_CHECKPOINT_PERIOD);
        writers = waited.unwrap_or_else(PoisonError::into_inner).0;
        let current_writers: Vec<_> = writers.values().cloned().collect();
        drop(writers);
        for writer in current_writers {
            writer.locked().round(Speed::Gentle);
        }
        writers = shared.lock();
    }
    writers.clear();
}

/// Returns the partition and the generation in the name of a checkpoint file.
fn parse_name(name: &str) -> Option<(PartitionId, u64)> {
    let stem = name.strip_circumfix("partition-", ".ckp")?;
    let (partition, generation) = stem.split_once('-')?;
    Some((partition.parse().ok()?, u64::from_str_radix(generation, 16).ok()?))
}

impl Directory {
    /// The files of a partition, by generation.
    fn files(&self, partition: PartitionId) -> io::Result<BTreeMap<u64, PathBuf>> {
        let mut files = BTreeMap::new();
        for name in self.disk.list(&self.dir)? {
            if let Some((owner, generation)) = parse_name(&name)
                && owner == partition
            {
                files.insert(generation, self.dir.join(name));
            }
        }
        Ok(files)
    }

    /// Path of the next file of a partition.
    fn next(&self, partition: PartitionId) -> io::Result<PathBuf> {
        let generation =
            self.files(partition)?.last_key_value().map_or(1, |(last, _)| last.saturating_add(1));
        Ok(self.dir.join(format!("partition-{partition}-{generation:016x}.ckp")))
    }

    fn remove(&self, path: &Path) {
        // If this fails, the file is removed after the next one was written.
        let _ = self.disk.remove(path);
    }

    /// Removes all files of a partition but `except`.
    fn remove_others(&self, partition: PartitionId, except: &Path) {
        let files = self.files(partition).unwrap_or_default();
        for path in files.values().filter(|path| *path != except) {
            self.remove(path);
        }
    }
}
