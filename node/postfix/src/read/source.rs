//! Finds the files that a configuration names.

use std::io;

/// The configuration directory of Postfix, or a copy of it.
pub trait Directory {
    /// The absolute path of the directory.
    fn path(&self) -> &str;

    /// Reads a file. The path is absolute only if this directory is the one that Postfix uses.
    fn read(&self, path: &str) -> io::Result<Vec<u8>>;
}

/// Directories in which systems keep the configuration of Postfix.
const USUAL_DIRECTORIES: [&str; 2] = ["/etc/postfix", "/usr/local/etc/postfix"];

pub(crate) struct File {
    /// The name for findings.
    pub(crate) name: String,
    pub(crate) text: String,
}

/// The reason why a file could not be read.
#[derive(Debug, thiserror::Error)]
#[error("{name} cannot be read: {source}")]
pub struct Unreadable {
    pub(crate) name: String,
    pub(crate) source: io::Error,
}

/// Reads a file that the configuration names. A copy of a configuration must not be mixed with the
/// files of the machine that imports it, so a file from elsewhere, such as `/etc/aliases`, is
/// expected in the directory under its last name.
pub(crate) fn open(directory: &dyn Directory, path: &str) -> Result<File, Unreadable> {
    let name = name_in(directory, path).to_owned();
    match directory.read(&name) {
        Ok(bytes) => Ok(File { name, text: String::from_utf8_lossy(&bytes).into_owned() }),
        Err(source) => Err(Unreadable { name, source }),
    }
}

/// Returns the absolute path of a file that the nodes must read themselves, such as a key.
pub(crate) fn absolute(directory: &dyn Directory, path: &str) -> String {
    let name = name_in(directory, path);
    if name.starts_with('/') || path.starts_with('/') && directory.read(name).is_err() {
        return path.to_owned();
    }
    format!("{}/{name}", directory.path())
}

fn name_in<'a>(directory: &dyn Directory, path: &'a str) -> &'a str {
    let mut roots = std::iter::once(directory.path()).chain(USUAL_DIRECTORIES);
    let below = roots.find_map(|root| path.strip_prefix(root)?.strip_prefix('/'));
    let name = below.unwrap_or(path);
    let leaves = name.starts_with('/') || name.split('/').any(|part| part == "..");
    if leaves && !USUAL_DIRECTORIES.contains(&directory.path()) { last_name(name) } else { name }
}

pub(crate) fn last_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}
