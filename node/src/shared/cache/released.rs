//! Reads the copy that release 0.2.0 kept in sled.
//!
//! sled may crash the process when it opens damaged files. So a marker file exists while the
//! store is open: if a process finds it at startup, an earlier one died with an open store, and
//! the store is not used.

use std::{io, path::Path, sync::Arc};

use ppsw_spool::env::Clock;

use super::{Persistent, Record};
use crate::sys::files;

const STORE: &str = "store";
const MARK: &str = "open";

/// Memory of the open store.
const CACHE_BYTES: u64 = 8 << 20;

/// Gives each part its records, and returns their number. `None` if there is no usable store.
pub(super) fn load(
    dir: &Path,
    parts: &[Arc<dyn Persistent>],
    clock: &dyn Clock,
) -> Option<io::Result<usize>> {
    let (path, mark) = (dir.join(STORE), dir.join(MARK));
    (files::exists(&path) && !files::exists(&mark)).then(|| {
        files::create_marker(&mark)?;
        let config = sled::Config::new().path(path).cache_capacity(CACHE_BYTES);
        let store = config.mode(sled::Mode::LowSpace).flush_every_ms(None).open()?;
        let mut number = 0;
        for part in parts {
            let entries = store.open_tree(part.name())?.iter();
            let records =
                entries.map(|entry| entry.map(|(key, value)| (key.to_vec(), value.to_vec())));
            let records = records.collect::<sled::Result<Vec<Record>>>()?;
            number += records.len();
            part.load(records, clock);
        }
        drop(store);
        files::remove(&mark)?;
        Ok(number)
    })
}

/// Removes the store, once its records are in the new files.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    let (path, mark) = (dir.join(STORE), dir.join(MARK));
    if files::exists(&path) {
        files::remove_dir(&path)?;
    }
    if files::exists(&mark) { files::remove(&mark) } else { Ok(()) }
}
