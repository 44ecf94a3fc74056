//! All file access of this crate. Small files such as keys are replaced atomically. Blobs are
//! large, are written in chunks, and never change.
#![allow(clippy::disallowed_methods, reason = "this is the module that owns the crate's files")]

use std::{
    fs,
    io::{self, Read, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use ppsw_base::UnixMs;

/// The users that may read a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Only the owner.
    Secret,
    /// Everyone.
    Public,
}

/// Reads a text file.
///
/// # Errors
/// The text names the file.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    fs::read_to_string(path).map_err(|error| with_path(path, &error))
}

/// Like [`read`], but returns `None` if the file does not exist.
///
/// # Errors
/// All but `NotFound`.
pub(crate) fn read_optional(path: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(with_path(path, &error)),
    }
}

/// Replaces a file atomically and durably. A crash leaves either the old or the new content.
///
/// # Errors
/// The text names the file.
pub(crate) fn write(path: &Path, content: impl AsRef<[u8]>, access: Access) -> io::Result<()> {
    replace(path, content.as_ref(), access).map_err(|error| with_path(path, &error))
}

fn replace(path: &Path, content: &[u8], access: Access) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let temporary = Path::new(&temporary);
    let mode = if access == Access::Secret { 0o600 } else { 0o644 };

    // A crash may have left this file behind, possibly with other permissions.
    let _ = fs::remove_file(temporary);
    let mut file =
        fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    sync_parent(path)
}

/// Creates a directory that only its owner can access, with its parents.
///
/// # Errors
/// The text names the directory.
pub(crate) fn make_private_dir(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(|error| with_path(parent, &error))?;
    }
    match fs::DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        other => other.map_err(|error| with_path(path, &error)),
    }
}

/// Renames a complete directory, durably.
///
/// # Errors
/// The text names the directory. Fails if the new name is a directory that is not empty.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to).and_then(|()| sync_parent(to)).map_err(|error| with_path(to, &error))
}

/// Removes a file if it exists.
///
/// # Errors
/// All but `NotFound`.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(with_path(path, &error)),
        _ => Ok(()),
    }
}

/// Lists the names in a directory that begin with `prefix`. A missing directory counts as empty.
///
/// # Errors
/// The text names the directory.
pub(crate) fn names(dir: &Path, prefix: &str) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(with_path(dir, &error)),
    };
    let mut found = Vec::new();
    for entry in entries {
        let name = entry.map_err(|error| with_path(dir, &error))?.file_name();
        found.extend(name.into_string().ok().filter(|name| name.starts_with(prefix)));
    }
    found.sort();
    Ok(found)
}

/// A file that gets its final name only when it is complete.
pub(crate) struct Incoming {
    file: fs::File,
    path: PathBuf,
    is_finished: bool,
}

impl Incoming {
    /// Creates the file under a temporary name.
    ///
    /// # Errors
    /// The text names the file.
    pub(crate) fn create(path: PathBuf) -> io::Result<Self> {
        let file = fs::File::create(&path).map_err(|error| with_path(&path, &error))?;
        Ok(Self { file, path, is_finished: false })
    }

    /// Appends a chunk.
    ///
    /// # Errors
    /// The text names the file.
    pub(crate) fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.file.write_all(chunk).map_err(|error| with_path(&self.path, &error))
    }

    /// Syncs the content and renames the file. The new name is durable after [`sync_dir`].
    ///
    /// # Errors
    /// The text names the file.
    pub(crate) fn finish(mut self, to: &Path) -> io::Result<()> {
        self.file.sync_data().map_err(|error| with_path(&self.path, &error))?;
        fs::rename(&self.path, to).map_err(|error| with_path(to, &error))?;
        self.is_finished = true;
        Ok(())
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if !self.is_finished {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Makes the names in a directory durable.
///
/// # Errors
/// The text names the directory.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(|error| with_path(dir, &error))
}

/// Reads a file of at most `bytes_max` bytes.
///
/// # Errors
/// The text names the file.
pub(crate) fn read_bytes(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let (mut file, length) = open(path)?;
    if length > bytes_max {
        let error = io::Error::other(format!("{length} bytes; at most {bytes_max} are read"));
        return Err(with_path(path, &error));
    }

    let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or(0));
    file.read_to_end(&mut bytes).map_err(|error| with_path(path, &error))?;
    Ok(bytes)
}

/// Opens a file for reading, and returns its length too.
///
/// # Errors
/// The text names the file.
pub(crate) fn open(path: &Path) -> io::Result<(fs::File, u64)> {
    let file = fs::File::open(path).map_err(|error| with_path(path, &error))?;
    let metadata = file.metadata().map_err(|error| with_path(path, &error))?;
    Ok((file, metadata.len()))
}

/// Returns the length of a file. `None` if it does not exist.
#[must_use]
pub(crate) fn length(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().filter(fs::Metadata::is_file).map(|meta| meta.len())
}

/// Sets the modification time of a file, which records when it was last needed.
///
/// # Errors
/// The text names the file.
pub(crate) fn touch(path: &Path, now: UnixMs) -> io::Result<()> {
    let time = UNIX_EPOCH + Duration::from_millis(now.0);
    let file = fs::File::options().append(true).open(path);
    file.and_then(|file| file.set_modified(time)).map_err(|error| with_path(path, &error))
}

/// Returns when a file was last written or needed.
#[must_use]
pub(crate) fn modified(path: &Path) -> Option<UnixMs> {
    let time = fs::metadata(path).ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(time.as_millis()).ok().map(UnixMs)
}

/// Whether a file or directory exists.
#[must_use]
pub(crate) fn exists(path: &Path) -> bool {
    path.exists()
}

fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => fs::File::open(parent)?.sync_all(),
        _ => Ok(()),
    }
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Replaces a file atomically and durably by one that only its owner can read.
///
/// # Errors
/// If it cannot be written. Then the old file stays.
pub fn write_secret_file(path: &Path, content: &[u8]) -> io::Result<()> {
    write(path, content, Access::Secret)
}

/// Replaces a file atomically and durably by one that everybody can read, if the umask allows.
///
/// # Errors
/// If it cannot be written. Then the old file stays.
pub fn write_public_file(path: &Path, content: &[u8]) -> io::Result<()> {
    write(path, content, Access::Public)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn secret_files_are_private_and_replaced_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep").join("identity").join("key.pem");
        make_private_dir(path.parent().unwrap()).unwrap();
        write(&path, "one", Access::Secret).unwrap();
        write(&path, "two", Access::Secret).unwrap();
        assert_eq!(read(&path).unwrap(), "two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(read_optional(&path.with_extension("no")).unwrap(), None);
    }
}
