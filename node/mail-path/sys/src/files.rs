//! Access to files. Only the spool, the mail log, `salvage` and `dev` have their own file modules.
#![allow(clippy::disallowed_methods, reason = "this is the module that owns files")]

use std::{
    fs,
    io::{self, Read as _, Seek as _, Write as _},
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::UNIX_EPOCH,
};

use ppsw_base::UnixMs;

/// Reads a file of at most `bytes_max` bytes.
pub fn read(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let length = fs::metadata(path)?.len();
    if length > bytes_max {
        return Err(io::Error::other(format!("{length} bytes; at most {bytes_max} are read")));
    }
    fs::read(path)
}

/// Writes a file. Creates its parent directories if necessary.
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    fs::write(path, content)
}

/// Returns the load average of the last minute, or `None` if there is no `/proc`.
pub fn load_average() -> Option<f64> {
    read_proc("loadavg")?.split_whitespace().next()?.parse().ok()
}

/// Reads a file of `/proc`.
pub fn read_proc(name: &str) -> Option<String> {
    fs::read_to_string(Path::new("/proc").join(name)).ok()
}

/// Reads at most `limit` bytes from the end of a file.
pub(crate) fn read_end(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    // A log may be a link to a pipe, which must not be opened.
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut file = fs::File::open(path)?;
    file.seek(io::SeekFrom::Start(metadata.len().saturating_sub(limit)))?;
    let mut bytes = Vec::new();
    file.take(limit).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Counts the open file descriptors of this process, without the one that the count itself needs.
pub fn open_descriptors() -> Option<usize> {
    Some(fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(1))
}

/// Locks a directory that only one process may use. The lock ends when the returned file is closed,
/// also by the end of the process.
///
/// # Errors
/// `WouldBlock` if another process has it.
pub fn lock(dir: &Path) -> io::Result<fs::File> {
    fs::create_dir_all(dir)?;
    let file = fs::File::options().create(true).append(true).open(dir.join("lock"))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => Err(io::Error::new(
            io::ErrorKind::WouldBlock,
            format!("{} is in use by another ppswd; stop that one first", dir.display()),
        )),
        Err(fs::TryLockError::Error(error)) => Err(error),
    }
}

/// Locks a directory as [`lock`] does, but changes nothing in it, and lets others read it.
///
/// Returns `None` if it cannot be locked without a change, which means that it was copied, or that
/// its disk cannot be written.
///
/// # Errors
/// `WouldBlock` if a ppswd uses it.
pub fn lock_to_read(dir: &Path) -> io::Result<Option<fs::File>> {
    let Ok(file) = fs::File::open(dir.join("lock")) else { return Ok(None) };
    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        Err(fs::TryLockError::WouldBlock) => Err(io::Error::new(
            io::ErrorKind::WouldBlock,
            format!("{} is in use by a ppswd; stop it first", dir.display()),
        )),
        Err(fs::TryLockError::Error(_)) => Ok(None),
    }
}

/// Creates a file without a name in `dir`. It disappears when it is closed.
pub fn anonymous(dir: &Path) -> io::Result<fs::File> {
    use rustix::fs::{Mode, OFlags};
    static COUNT: AtomicU64 = AtomicU64::new(0);
    fs::create_dir_all(dir)?;
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    if let Ok(file) = rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR) {
        return Ok(file.into());
    }
    // Some file systems cannot create such files: create one with a name, and remove the name.
    let name = format!("{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    let path = dir.join(name);
    let file =
        fs::File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

/// Opens a file that has no content.
pub fn null() -> io::Result<fs::File> {
    fs::File::open("/dev/null")
}

/// Creates an empty file and the directories above it. After a power failure, it is still there.
pub fn create_marker(path: &Path) -> io::Result<()> {
    let dir = path.parent().unwrap_or_else(|| Path::new("/"));
    fs::create_dir_all(dir)?;
    fs::File::create(path)?.sync_all()?;
    fs::File::open(dir)?.sync_all()
}

/// Returns the free space in a directory, which is created if it is missing.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    fs::create_dir_all(dir)?;
    let disk = rustix::fs::statvfs(dir)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Creates an empty file, or empties it.
pub fn create(path: &Path) -> io::Result<fs::File> {
    fs::File::create(path)
}

/// Adds to the end of a file that exists. Does not sync.
pub fn append(path: &Path, content: &[u8]) -> io::Result<()> {
    fs::File::options().append(true).open(path)?.write_all(content)
}

/// Returns when a file was last written.
pub(crate) fn modified(path: &Path) -> Option<UnixMs> {
    let since_epoch = fs::metadata(path).ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(since_epoch.as_millis()).ok().map(UnixMs)
}

pub fn exists(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok()
}

pub fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
}

pub fn remove_dir(path: &Path) -> io::Result<()> {
    fs::remove_dir_all(path)
}

/// Replaces a file atomically: readers find either the old or the new content. Does not sync, so
/// use it only for data that may be lost.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    write(&temporary, content)?;
    fs::rename(&temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_locked_by_one_process() {
        let dir = tempfile::tempdir().unwrap();
        let first = lock(dir.path()).unwrap();
        assert_eq!(lock(dir.path()).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        assert_eq!(lock_to_read(dir.path()).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(first);
        let readers = [lock_to_read(dir.path()).unwrap(), lock_to_read(dir.path()).unwrap()];
        assert!(lock(dir.path()).is_err());
        drop(readers);
        lock(dir.path()).unwrap();
        assert!(lock_to_read(&dir.path().join("copy")).unwrap().is_none());
    }
}
