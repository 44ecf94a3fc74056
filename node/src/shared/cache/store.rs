//! The copy on disk: a file for each part, which is replaced whole.
//!
//! A file has [`MAGIC`], each key and value behind its length, and the SHA-256 of all that. Nothing
//! is synced, so a power failure may leave a file that fails its checksum. It is then ignored.

use std::{collections::HashMap, io, path::PathBuf, sync::Arc};

use ppsw_spool::env::Clock;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

use super::{Persistent, Record, released};
use crate::sys::files;

const MAGIC: &[u8] = b"ppswitch learned 1\n";

/// The largest part takes about a tenth of this when it is full.
const FILE_BYTES_MAX: u64 = 512 << 20;

pub(super) struct Store {
    dir: PathBuf,
    /// The checksum of each file that this process has written.
    written: HashMap<&'static str, Vec<u8>>,
}

impl Store {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, written: HashMap::new() }
    }

    /// Gives each part its records. Returns their number, or the last error.
    pub(super) fn load(
        &self,
        parts: &[Arc<dyn Persistent>],
        clock: &dyn Clock,
    ) -> io::Result<usize> {
        if let Some(loaded) = released::load(&self.dir, parts, clock) {
            return loaded;
        }
        let mut loaded = Ok(0);
        for part in parts {
            let path = self.path(&**part);
            let damaged = || io::Error::other(format!("{} is damaged", path.display()));
            match files::read(&path, FILE_BYTES_MAX)
                .and_then(|file| decode(&file).ok_or_else(damaged))
            {
                Ok(records) => {
                    loaded = loaded.map(|number| number + records.len());
                    part.load(records, clock);
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => loaded = Err(error),
            }
        }
        loaded
    }

    /// Writes the parts that have changed. Returns the number of all records.
    pub(super) fn save(
        &mut self,
        parts: &[Arc<dyn Persistent>],
        clock: &dyn Clock,
    ) -> io::Result<usize> {
        let mut number = 0;
        for part in parts {
            let records = part.dump(clock);
            number += records.len();
            let (file, path) = (encode(records), self.path(&**part));
            let checksum = file[file.len() - SHA256_OUTPUT_LEN..].to_vec();
            if self.written.get(part.name()) != Some(&checksum) || !files::exists(&path) {
                files::replace(&path, &file)?;
                self.written.insert(part.name(), checksum);
            }
        }
        released::remove(&self.dir)?;
        Ok(number)
    }

    fn path(&self, part: &dyn Persistent) -> PathBuf {
        self.dir.join(part.name()).with_extension("records")
    }
}

fn encode(records: Vec<Record>) -> Vec<u8> {
    let mut file = MAGIC.to_vec();
    for field in records.into_iter().flat_map(<[Vec<u8>; 2]>::from) {
        file.extend((field.len() as u32).to_le_bytes());
        file.extend(field);
    }
    file.extend_from_slice(digest(&SHA256, &file).as_ref());
    file
}

fn decode(file: &[u8]) -> Option<Vec<Record>> {
    let (content, checksum) = file.split_last_chunk::<SHA256_OUTPUT_LEN>()?;
    let mut rest =
        content.strip_prefix(MAGIC).filter(|_| digest(&SHA256, content).as_ref() == checksum)?;
    let mut field = || {
        let (length, after) = rest.split_first_chunk()?;
        let (field, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        rest = after;
        Some(field.to_vec())
    };
    Some(std::iter::from_fn(|| field().zip(field())).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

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
        let mut store = Store::new(dir.path().join("learned"));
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
    fn damaged_file_is_reported_and_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (part, parts) = parts(records(0..10));
        Store::new(dir.path().to_owned()).save(&parts, &SystemClock).unwrap();
        let mut store = Store::new(dir.path().to_owned());
        let mut file = files::read(&store.path(&*part), 1 << 20).unwrap();
        file[40] ^= 1;
        files::write(&store.path(&*part), &file).unwrap();
        assert!(store.load(&parts, &SystemClock).unwrap_err().to_string().ends_with("is damaged"));
        store.save(&parts, &SystemClock).unwrap();
        assert_eq!(read(&store), records(0..10));
    }

    #[test]
    fn store_of_a_released_version_is_read_unless_it_was_left_open() {
        for (is_open, expected) in [(false, records(0..10)), (true, Vec::new())] {
            let dir = tempfile::tempdir().unwrap();
            let made = sled::Config::new()
                .path(dir.path().join("made"))
                .flush_every_ms(None)
                .open()
                .unwrap();
            for (key, value) in records(0..10) {
                made.open_tree("test").unwrap().insert(key, value).unwrap();
            }
            made.flush().unwrap();
            // A copy, because sled's threads may keep the lock of the original.
            for name in ["conf", "db"] {
                let content = files::read(&dir.path().join("made").join(name), 1 << 24).unwrap();
                files::write(&dir.path().join("store").join(name), &content).unwrap();
            }
            if is_open {
                files::create_marker(&dir.path().join("open")).unwrap();
            }
            let mut store = Store::new(dir.path().to_owned());
            let (_, parts) = parts(read(&store));
            store.save(&parts, &SystemClock).unwrap();
            assert!(!files::exists(&dir.path().join("store")));
            assert_eq!(read(&store), expected);
        }
    }
}
