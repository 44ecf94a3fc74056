//! Stores the state cache on disk, in a sled database with a tree for each *part*, that is, each
//! [`Persistent`] component of the node. The database is opened once, and stays open.
//!
//! sled may panic on damaged files, and does not recover from a failed write. So a marker file
//! exists during each use, and only success removes it. A database that is found with the marker is
//! never read: the next save replaces it. Older releases know the same layout and marker.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    sync::Arc,
    thread,
};

use ppsw_base::Clock;
use ppsw_sys::{contain::SLED_THREADS, files};

use super::{Persistent, Record, released};

const DATABASE: &str = "store";
const MARKER: &str = "open";

/// Lookups never reach the database, so it needs hardly any cache.
const CACHE_BYTES: u64 = 1 << 20;

/// With less free space, the previous copy stays, and the rest of the disk is left to the mail.
const FREE_BYTES_MIN: u64 = 128 << 20;

/// sled normally takes up to ten times the size of its records, but promises no limit. The database
/// is replaced if it exceeds this multiple by more than [`SLACK_BYTES`].
const AMPLIFICATION_MAX: u64 = 16;
const SLACK_BYTES: u64 = 32 << 20;

pub(super) struct Store {
    dir: PathBuf,
    clock: Arc<dyn Clock>,
    parts: Vec<Arc<dyn Persistent>>,
    database: Database,
}

impl Store {
    pub(super) fn new(
        dir: PathBuf,
        clock: Arc<dyn Clock>,
        parts: Vec<Arc<dyn Persistent>>,
    ) -> Self {
        let database = Database { path: dir.join(DATABASE), marker: dir.join(MARKER), open: None };
        Self { dir, clock, parts, database }
    }

    /// Gives each part its records.
    pub(super) fn load(&mut self) -> io::Result<()> {
        let mut result = Ok(());
        if files::exists(&self.database.marker) {
            result = Err(io::Error::other("its last use did not finish, so it will be replaced"));
        } else if files::exists(&self.database.path) {
            return self.database.with_marker(|database| {
                for part in &self.parts {
                    part.load(read_records(&database.open_tree(part.name())?)?, &*self.clock);
                }
                Ok(())
            });
        }

        // Without a usable database, the files of an older release may have the records.
        for part in &self.parts {
            match released::read(&self.dir, part.name()) {
                Ok(records) => part.load(records, &*self.clock),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Writes the records that have changed.
    pub(super) fn save(&mut self) -> io::Result<()> {
        if files::exists(&self.database.marker) {
            self.database.discard()?;
        }
        let free_bytes = files::free_bytes(&self.dir)?;
        if free_bytes < FREE_BYTES_MIN {
            return Err(io::Error::other(format!(
                "it needs {FREE_BYTES_MIN} free bytes, but the disk has {free_bytes}; make room there"
            )));
        }
        let is_bloated = self.write()?;
        if is_bloated {
            self.database.discard()?;
            self.write()?;
        }
        self.parts.iter().try_for_each(|part| released::remove(&self.dir, part.name()))
    }

    /// Updates all trees. Returns whether the database is too large for its records.
    fn write(&mut self) -> io::Result<bool> {
        self.database.with_marker(|database| {
            let mut record_bytes = 0;
            for part in &self.parts {
                let records = part.dump(&*self.clock);
                record_bytes +=
                    records.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
                replace_records(&database.open_tree(part.name())?, records)?;
            }
            database.flush()?;
            Ok(database.size_on_disk()? > AMPLIFICATION_MAX * record_bytes as u64 + SLACK_BYTES)
        })
    }
}

/// The sled database, which is opened on first use, and the marker file that guards it.
struct Database {
    path: PathBuf,
    marker: PathBuf,
    open: Option<sled::Db>,
}

impl Database {
    /// Uses the database while the marker exists, and turns a panic into an error.
    fn with_marker<T>(&mut self, work: impl FnOnce(&sled::Db) -> sled::Result<T>) -> io::Result<T> {
        files::create_marker(&self.marker)?;
        let caught = catch_unwind(AssertUnwindSafe(|| match &self.open {
            Some(database) => work(database),
            None => {
                let config = sled::Config::new().path(&self.path).cache_capacity(CACHE_BYTES);
                let database = config.mode(sled::Mode::LowSpace).flush_every_ms(None).open()?;
                work(self.open.insert(database))
            }
        }));
        let output =
            caught.map_err(|_| io::Error::other("it will be replaced after a panic"))??;
        files::remove(&self.marker)?;
        Ok(output)
    }

    fn discard(&mut self) -> io::Result<()> {
        self.close();
        if files::exists(&self.path) { files::remove_dir(&self.path) } else { Ok(()) }
    }

    /// Closes the database on another thread, because that can panic or hang after a failed write.
    fn close(&mut self) {
        let Some(database) = self.open.take() else { return };
        let thread = thread::Builder::new().name(SLED_THREADS.to_owned());
        if let Err(error) = thread.spawn(move || drop(database)) {
            tracing::warn!(%error, "cannot start a thread to close the state cache");
        }
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.close();
    }
}

fn read_records(tree: &sled::Tree) -> sled::Result<Vec<Record>> {
    tree.iter().map(|entry| entry.map(|(key, value)| (key.to_vec(), value.to_vec()))).collect()
}

/// Makes a tree contain exactly these records. Unchanged ones are not written.
fn replace_records(tree: &sled::Tree, mut records: Vec<Record>) -> sled::Result<()> {
    records.sort_unstable();
    debug_assert!(records.is_sorted_by(|a, b| a.0 < b.0), "the keys of a part must be unique");

    // Both are sorted, so one pass finds the keys of the tree that have no record any more.
    let mut records = records.into_iter().peekable();
    for key in tree.iter().keys() {
        let key = key?;
        let mut is_kept = false;
        while let Some(record) = records.next_if(|(record_key, _)| **record_key <= *key) {
            is_kept = *record.0 == *key;
            store_if_changed(tree, record)?;
        }
        if !is_kept {
            tree.remove(key)?;
        }
    }
    records.try_for_each(|record| store_if_changed(tree, record))
}

fn store_if_changed(tree: &sled::Tree, (key, value): Record) -> sled::Result<()> {
    // The old value is looked up, although the caller's scan passes it. sled evicts pages only
    // after many accesses, and a scan makes just one per page, so most of the tree would stay in
    // memory.
    if tree.get(&key)?.is_none_or(|old| old != value) {
        tree.insert(key, value)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{path::Path, process::Command, sync::Mutex};

    use aws_lc_rs::digest::{SHA256, digest};
    use ppsw_base::SystemClock;
    use tempfile::{TempDir, tempdir};

    use super::*;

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

    fn store(dir: &Path) -> Store {
        Store::new(dir.to_owned(), Arc::new(SystemClock), vec![Arc::new(Part(Mutex::default()))])
    }

    fn save(store: &mut Store, records: Vec<Record>) {
        store.parts[0].load(records, &SystemClock);
        store.save().unwrap();
    }

    /// Copies a directory, because sled keeps the original locked.
    fn copy(dir: &Path) -> TempDir {
        let copy = tempdir().unwrap();
        let status = Command::new("cp").arg("-rT").args([dir, copy.path()]).status();
        assert!(status.unwrap().success());
        copy
    }

    fn after_crash(dir: &Path) -> io::Result<Vec<Record>> {
        let dir = copy(dir);
        let mut store = store(dir.path());
        store.load()?;
        Ok(store.parts[0].dump(&SystemClock))
    }

    #[test]
    fn records_are_kept_changed_and_removed() {
        let dir = tempdir().unwrap();
        let mut store = store(dir.path());
        assert_eq!(after_crash(dir.path()).unwrap(), []);
        save(&mut store, records(0..2_500));
        assert_eq!(after_crash(dir.path()).unwrap(), records(0..2_500));
        let mut changed = records(1_000..3_000);
        changed[0].1 = b"new".to_vec();
        save(&mut store, changed.clone());
        assert_eq!(after_crash(dir.path()).unwrap(), changed);
    }

    #[test]
    fn records_are_added_and_removed_between_others() {
        let dir = tempdir().unwrap();
        let mut store = store(dir.path());
        for step in [30, 7, 1, 50] {
            let some: Vec<Record> =
                records(step..1_000).into_iter().step_by(step as usize).collect();
            save(&mut store, some.clone());
            assert_eq!(after_crash(dir.path()).unwrap(), some);
        }
    }

    #[test]
    fn damaged_database_is_reported_and_replaced() {
        let original = tempdir().unwrap();
        save(&mut store(original.path()), records(0..10));
        let dir = copy(original.path());
        files::write(&dir.path().join("store/snap.FFFFFFFFFFFFFFFF"), &[0x55; 100]).unwrap();
        let mut store = store(dir.path());
        assert!(store.load().is_err());
        save(&mut store, records(5..20));
        assert_eq!(after_crash(dir.path()).unwrap(), records(5..20));
    }

    #[test]
    fn database_is_not_read_between_a_panic_and_the_next_save() {
        let dir = tempdir().unwrap();
        let mut store = store(dir.path());
        save(&mut store, records(0..10));
        assert!(store.database.with_marker::<()>(|_| panic!("on purpose")).is_err());
        assert!(after_crash(dir.path()).is_err());
        store.save().unwrap();
        assert_eq!(after_crash(dir.path()).unwrap(), records(0..10));
    }

    #[test]
    fn bloated_database_is_replaced() {
        let dir = tempdir().unwrap();
        let mut store = store(dir.path());
        save(&mut store, records(0..10));
        let leaked = dir.path().join("store/blobs/1");
        files::create(&leaked).unwrap().set_len(2 * SLACK_BYTES).unwrap();
        store.save().unwrap();
        assert!(!files::exists(&leaked));
        assert_eq!(after_crash(dir.path()).unwrap(), records(0..10));
    }

    #[test]
    fn database_of_release_0_2_is_read() {
        let dir = tempdir().unwrap();
        let database = sled::open(dir.path().join("store")).unwrap();
        database.open_tree("test").unwrap().insert("k", "v1").unwrap();
        database.flush().unwrap();
        assert_eq!(after_crash(dir.path()).unwrap(), [(b"k".to_vec(), b"v1".to_vec())]);
    }

    #[test]
    fn files_of_release_0_3_are_checked_and_moved_to_the_database() {
        let dir = tempdir().unwrap();
        let path = dir.path().join("test.records");
        let content: &[u8] = b"ppswitch learned 1\n\x01\0\0\0k\x02\0\0\0v1";
        files::write(&path, &[content, &[0; 32]].concat()).unwrap();
        assert!(after_crash(dir.path()).unwrap_err().to_string().ends_with("is damaged"));

        files::write(&path, &[content, digest(&SHA256, content).as_ref()].concat()).unwrap();
        let mut store = store(dir.path());
        store.load().unwrap();
        store.save().unwrap();
        assert!(!files::exists(&path));
        assert_eq!(after_crash(dir.path()).unwrap(), [(b"k".to_vec(), b"v1".to_vec())]);
    }
}
