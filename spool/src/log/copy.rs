//! Copies one group into a log of its own, which `ppswd salvage` can read.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
};

use bytes::Bytes;

use super::{Done, Entry, GroupId, Log, LogError, Options};
use crate::{env::Disk, limits::APPEND_BYTES_MAX};

/// Segment size of the copy. It is small because most groups have few entries.
const SEGMENT_BYTES: u64 = 4 * 1024 * 1024;

/// Extension of the directory until the copy is complete.
const UNFINISHED_EXTENSION: &str = "copying";

impl Log {
    /// Copies the checkpoint and the entries of a group into a new directory beside this log, and
    /// returns its path. The directory has the name of the log with `extension`, and exists only
    /// when it is complete and durable. An entry that is damaged here gets the payload `blank`.
    ///
    /// The group must not change meanwhile. Blocks on the disk, and waits while that is full.
    ///
    /// # Errors
    /// An error of either log.
    pub fn copy_group(
        &self,
        group: GroupId,
        extension: &str,
        blank: &Bytes,
    ) -> Result<PathBuf, LogError> {
        let disk = &self.inner.shared.disk;
        let dir = &self.inner.shared.dir;
        let unfinished = dir.with_extension(format!("{UNFINISHED_EXTENSION}-{group}"));
        let finished = dir.with_extension(extension);

        create_empty_dir(&**disk, &unfinished)
            .map_err(|e| LogError::disk("copying to", &finished, &e))?;
        let options =
            Options { dir: unfinished.clone(), segment_bytes: SEGMENT_BYTES, cache_bytes: 0 };
        self.copy_to(&Self::open(Arc::clone(disk), options)?, group, blank)?;
        rename_durably(&**disk, &unfinished, &finished)
            .map_err(|e| LogError::disk("copying to", &finished, &e))?;
        Ok(finished)
    }

    fn copy_to(&self, copy: &Self, group: GroupId, blank: &Bytes) -> Result<(), LogError> {
        let state = self.state(group);
        if let Some(checkpoint) = state.checkpoint {
            write_durably(|done| copy.save_checkpoint(group, checkpoint, done))?;
        }
        if let Some(purged) = state.purged {
            write_durably(|done| copy.purge(group, purged, done))?;
        }
        let Some((mut next_index, last)) = state.first.zip(state.last) else { return Ok(()) };
        while next_index <= last.index {
            let entries = self.read_despite_damage(group, next_index, last.index + 1, blank)?;
            next_index += entries.len() as u64;
            write_durably(|done| copy.append(group, entries, done))?;
        }
        Ok(())
    }

    /// Reads the first entries of `start..end`, at least one. Stops before a damaged entry, unless
    /// that is the first one, which is then returned alone with the payload `blank`.
    fn read_despite_damage(
        &self,
        group: GroupId,
        start: u64,
        end: u64,
        blank: &Bytes,
    ) -> Result<Vec<Entry>, LogError> {
        match self.read(group, start..end, APPEND_BYTES_MAX) {
            Err(LogError::DamagedEntry { index, .. }) if index > start => {
                self.read_despite_damage(group, start, index, blank)
            }
            Err(error @ LogError::DamagedEntry { .. }) => {
                tracing::error!(%error, "a damaged entry is left out of a copy");
                let position = self.position(group, start).ok_or(error)?;
                Ok(vec![Entry { position, payload: blank.clone() }])
            }
            read => read,
        }
    }
}

/// Creates a directory, or empties one that an interrupted copy has left.
fn create_empty_dir(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk.create_dir(dir)?;
    disk.list(dir)?.iter().try_for_each(|name| disk.remove(&dir.join(name)))
}

/// Renames a directory within its parent, and syncs the parent.
fn rename_durably(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    disk.rename(from, to)?;
    let parent = to.parent().filter(|parent| *parent != Path::new(""));
    disk.sync_dir(parent.unwrap_or_else(|| Path::new(".")))
}

/// Runs a write and blocks until it is durable.
fn write_durably(write: impl FnOnce(Done)) -> Result<(), LogError> {
    let (sender, receiver) = mpsc::channel();
    write(Box::new(move |result| {
        // The receiver waits below.
        let _ = sender.send(result);
    }));
    receiver.recv().unwrap_or_else(|_| Err(LogError::Disk("the log has stopped".to_owned())))
}
