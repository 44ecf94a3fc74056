//! Finds the files that a configuration names.
//!
//! The import often runs on a copy of the configuration, in which absolute paths no longer hold.
//! A file such as `/etc/mail/aliases` is then looked for below the root of the copy, if it has one,
//! and then as `etc/mail/aliases`, `mail/aliases` and `aliases` in the configuration directory.

use std::{cell::RefCell, collections::BTreeMap, io};

use crate::report::{Origin, Report};

/// The configuration directory of Postfix, or a copy of it.
pub trait Directory {
    /// The absolute path of the directory.
    fn path(&self) -> &str;

    /// Reads a file. The path is absolute only if that of this directory ends with `/etc/postfix`.
    fn read(&self, path: &str) -> io::Result<Vec<u8>>;
}

/// Directories in which systems keep the configuration of Postfix.
const USUAL_DIRECTORIES: [&str; 2] = ["/usr/local/etc/postfix", "/etc/postfix"];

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

/// The files of the machine that runs Postfix, by the paths that they have there. A copy must not be
/// mixed with the files of the machine that imports it.
pub(crate) struct Tree<'a> {
    directory: &'a dyn Directory,
    report: &'a Report,
    /// Maps the name under which a file was found to the path that the configuration gives it.
    original_paths: RefCell<BTreeMap<String, String>>,
}

impl<'a> Tree<'a> {
    pub(crate) fn new(directory: &'a dyn Directory, report: &'a Report) -> Self {
        Self { directory, report, original_paths: RefCell::default() }
    }

    /// Whether this is the directory that Postfix uses, rather than a copy.
    pub(crate) fn is_original(&self) -> bool {
        self.root() == Some("")
    }

    /// Returns the directory that stands for `/`, if the files have kept their places.
    fn root(&self) -> Option<&str> {
        USUAL_DIRECTORIES.iter().find_map(|usual| self.directory.path().strip_suffix(usual))
    }

    /// Returns the canonical form of a path. Within the configuration directory, that is relative.
    pub(crate) fn normalized(&self, path: &str) -> String {
        let base = if path.starts_with('/') { "" } else { "/etc/postfix" };
        let mut absolute = String::new();
        for part in base.split('/').chain(path.split('/')) {
            match part {
                "" | "." => {}
                ".." => absolute.truncate(absolute.rfind('/').unwrap_or(0)),
                _ => absolute.extend(["/", part]),
            }
        }
        let mut roots = std::iter::once(self.directory.path()).chain(USUAL_DIRECTORIES);
        let relative = roots.find_map(|root| absolute.strip_prefix(root)?.strip_prefix('/'));
        relative.unwrap_or(&absolute).to_owned()
    }

    /// Returns the places where a file may be, beginning with the one that keeps most of its path.
    fn candidate_paths(&self, path: &str) -> Vec<String> {
        if !path.starts_with('/') || self.is_original() {
            return vec![path.to_owned()];
        }
        let mut candidate_paths = Vec::new();
        if let Some(root) = self.root() {
            candidate_paths.push(format!("{root}{path}"));
        }
        for (slash, _) in path.match_indices('/') {
            candidate_paths.push(path[slash + 1..].to_owned());
        }
        candidate_paths
    }

    /// Returns the name and the content of a file.
    pub(crate) fn read(&self, path: &str) -> Result<(String, Vec<u8>), Unreadable> {
        let path = self.normalized(path);
        for name in self.candidate_paths(&path) {
            match self.directory.read(&name) {
                Ok(bytes) => {
                    self.claim(&name, path)?;
                    return Ok((name, bytes));
                }
                Err(error) if is_absent(&error) => {}
                Err(source) => return Err(Unreadable { name, source }),
            }
        }
        let source = io::Error::new(io::ErrorKind::NotFound, "there is no such file");
        Err(Unreadable { name: path, source })
    }

    /// Whether a file may exist, even if it cannot be read.
    pub(crate) fn has(&self, path: &str) -> bool {
        let candidate_paths = self.candidate_paths(&self.normalized(path));
        candidate_paths.iter().any(|name| match self.directory.read(name) {
            Ok(_) => true,
            Err(error) => !is_absent(&error),
        })
    }

    /// Ensures that a file of the copy stands for only one file of the original.
    fn claim(&self, name: &str, path: String) -> Result<(), Unreadable> {
        let mut original_paths = self.original_paths.borrow_mut();
        let claimed_path = original_paths.entry(name.to_owned()).or_insert_with(|| path.clone());
        if *claimed_path == path {
            return Ok(());
        }
        let what = format!("this file may be a copy of {claimed_path} or of {path}");
        let advice = "Copy both with their directories, as `cp --parents` does, and import again.";
        self.report.blocker(&Origin::new(name, 0), &what, advice);
        Err(Unreadable { name: path, source: io::Error::other("another file has the same name") })
    }
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Reads a text file that the configuration names.
pub(crate) fn open(tree: &Tree<'_>, path: &str) -> Result<File, Unreadable> {
    let (name, bytes) = tree.read(path)?;
    let mut text = String::from_utf8_lossy(&bytes).into_owned();
    if let Some(index) = text.lines().position(|line| line.trim().contains('\r')) {
        let what = "a line ends with CR alone, so Postfix joins it with the next one";
        let advice = "They are separate lines now. Save the file with LF, and import again.";
        tree.report.attention(&Origin::new(&name, index + 1), what, advice);
        text = text.replace("\r\n", "\n").replace('\r', "\n");
    }
    Ok(File { name, text })
}

pub(crate) fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}
