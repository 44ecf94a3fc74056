//! The copy on disk, in sled.
//!
//! sled may crash the process when it opens damaged files. So a marker file exists while the
//! store is open: if a process finds it at startup, an earlier one died with an open store, and
//! the whole store is deleted. It is open only while it is read or written, so this is rare.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use ppsw_spool::env::Clock;

use super::{Persistent, Record};
use crate::sys::files;

/// Memory of an open store.
const CACHE_BYTES: u64 = 8 << 20;

/// A larger store is deleted, and written anew. A full cache takes about 100 MB.
const STORE_BYTES_MAX: u64 = 512 << 20;

const MARK: &str = "open";

/// Records are written in groups, so that they need little memory.
const BATCH_RECORDS: usize = 10_000;

/// How often, and at which interval, opening is tried again while the store is locked.
const OPEN_RETRIES: u32 = 100;
const OPEN_PAUSE: std::time::Duration = std::time::Duration::from_millis(20);

/// Opens the store. After the previous use, sled's threads may hold its lock a little longer.
#[allow(clippy::disallowed_methods, reason = "this runs on a blocking thread")]
fn open(config: &sled::Config) -> sled::Result<sled::Db> {
    for _ in 0..OPEN_RETRIES {
        match config.open() {
            // sled reports the lock with this kind, and passes on errors of the disk with their own.
            Err(sled::Error::Io(error)) if error.kind() == io::ErrorKind::Other => {
                std::thread::sleep(OPEN_PAUSE);
            }
            opened => return opened,
        }
    }
    config.open()
}

pub(super) struct Store {
    dir: PathBuf,
    /// One process opens the store once.
    using: Mutex<()>,
}

impl Store {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, using: Mutex::default() }
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Gives each part its records. Returns their number.
    ///
    /// # Errors
    /// The store cannot be read. The next use deletes it.
    pub(super) fn load(
        &self,
        parts: &[Arc<dyn Persistent>],
        clock: &dyn Clock,
    ) -> io::Result<usize> {
        if !self.dir.exists() {
            return Ok(0);
        }
        self.with_open(|store| {
            let mut number = 0;
            for part in parts {
                let tree = store.open_tree(part.name())?;
                let read = |entry: sled::Result<(sled::IVec, sled::IVec)>| {
                    entry.map(|(key, value)| (key.to_vec(), value.to_vec()))
                };
                let records = tree.iter().map(read).collect::<sled::Result<Vec<Record>>>()?;
                number += records.len();
                part.load(records, clock);
            }
            Ok(number)
        })
    }

    /// Writes what has changed. Returns the number of records.
    ///
    /// # Errors
    /// The store cannot be written. The next use deletes it.
    pub(super) fn save(
        &self,
        parts: &[Arc<dyn Persistent>],
        clock: &dyn Clock,
    ) -> io::Result<usize> {
        self.with_open(|store| {
            let mut number = 0;
            for part in parts {
                let records = part.dump(clock);
                number += records.len();
                update(&store.open_tree(part.name())?, records)?;
            }
            Ok(number)
        })
    }

    fn with_open<T>(&self, work: impl FnOnce(&sled::Db) -> sled::Result<T>) -> io::Result<T> {
        let _using =
            self.using.lock().map_err(|_| io::Error::other("an earlier use has failed"))?;
        let mark = self.dir.join(MARK);
        if mark.exists() {
            tracing::warn!(path = %self.dir.display(),
                "state cache was not closed cleanly; discarding it");
            files::remove_dir(&self.dir)?;
        }
        files::create_marker(&mark)?;
        let config = sled::Config::new()
            .path(self.dir.join("store"))
            .cache_capacity(CACHE_BYTES)
            .mode(sled::Mode::LowSpace)
            .flush_every_ms(None);
        let store = open(&config)?;
        let result = work(&store)?;
        store.flush()?;
        let bytes = store.size_on_disk()?;
        drop(store);
        if bytes > STORE_BYTES_MAX {
            files::remove_dir(&self.dir)?;
        } else {
            files::remove(&mark)?;
        }
        Ok(result)
    }
}

/// Makes a tree contain exactly these records. Unchanged ones are not written.
fn update(tree: &sled::Tree, mut records: Vec<Record>) -> sled::Result<()> {
    records.sort_unstable();
    let is_known = |key: &[u8]| records.binary_search_by(|(known, _)| (**known).cmp(key)).is_ok();
    let mut batch = sled::Batch::default();
    let mut changes = 0;
    let apply = |batch: &mut sled::Batch, changes: &mut usize, force: bool| {
        if *changes >= BATCH_RECORDS || force {
            *changes = 0;
            return tree.apply_batch(std::mem::take(batch));
        }
        Ok(())
    };
    for key in tree.iter().keys() {
        let key = key?;
        if !is_known(&key) {
            batch.remove(key);
            changes += 1;
            apply(&mut batch, &mut changes, false)?;
        }
    }
    for (key, value) in &records {
        if tree.get(key)?.is_none_or(|old| old != value) {
            batch.insert(key.as_slice(), value.as_slice());
            changes += 1;
            apply(&mut batch, &mut changes, false)?;
        }
    }
    apply(&mut batch, &mut changes, true)
}

#[cfg(test)]
mod tests {
    use ppsw_spool::env::SystemClock;

    use super::*;

    #[derive(Default)]
    struct Part(Mutex<Vec<Record>>);

    impl Persistent for Part {
        fn name(&self) -> &'static str {
            "test"
        }
        fn dump(&self, _: &dyn Clock) -> Vec<Record> {
            self.0.lock().unwrap().clone()
        }
        fn load(&self, records: Vec<Record>, _: &dyn Clock) {
            *self.0.lock().unwrap() = records;
        }
    }

    fn records(numbers: std::ops::Range<u32>) -> Vec<Record> {
        numbers.map(|n| (n.to_be_bytes().to_vec(), vec![n as u8; 20])).collect()
    }

    fn parts(records: Vec<Record>) -> (Arc<Part>, [Arc<dyn Persistent>; 1]) {
        let part = Arc::new(Part(Mutex::new(records)));
        (Arc::clone(&part), [part])
    }

    fn read(store: &Store) -> Vec<Record> {
        let (part, parts) = parts(Vec::new());
        store.load(&parts, &SystemClock).unwrap();
        part.dump(&SystemClock)
    }

    #[test]
    fn records_are_kept_changed_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(dir.path().join("learned"));
        assert_eq!(read(&store), []);
        let (part, parts) = parts(records(0..25_000));
        assert_eq!(store.save(&parts, &SystemClock).unwrap(), 25_000);
        assert_eq!(read(&store), records(0..25_000));
        let mut changed = records(100..30_000);
        changed[0].1 = b"new".to_vec();
        part.load(changed.clone(), &SystemClock);
        store.save(&parts, &SystemClock).unwrap();
        assert_eq!(read(&Store::new(dir.path().join("learned"))), changed);
    }

    #[test]
    fn store_of_a_process_that_died_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(dir.path().join("learned"));
        let (_, parts) = parts(records(0..10));
        store.save(&parts, &SystemClock).unwrap();
        files::create_marker(&store.dir().join(MARK)).unwrap();
        // It would crash this process, or tell nonsense.
        let inner = store.dir().join("store/db");
        let mut damaged = files::read(&inner, 1 << 20).unwrap();
        damaged.iter_mut().step_by(7).for_each(|byte| *byte ^= 0x55);
        files::write(&inner, &damaged).unwrap();
        assert_eq!(read(&store), []);
        store.save(&parts, &SystemClock).unwrap();
        assert_eq!(read(&store), records(0..10));
    }
}
