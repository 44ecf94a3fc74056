//! Reads a directory with a policy and its tables from the disk.
//!
//! As a crate of the mail path, it must not know web pages, importers, or how the control plane
//! works inside.

mod repository;

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use ppsw_mail::canonical_path;
use ppsw_policy::{
    Configuration, PlainError,
    files::{TESTS, as_utf8},
    limits,
    tables::TableError,
};
use ppsw_sys::files::read;

/// Maximum depth of directories below the configuration directory, as in `domains/DOMAIN/`.
const CONFIGURATION_DEPTH_MAX: usize = 2;

/// A file or directory that could not be read, with the reason.
#[derive(Debug, thiserror::Error)]
#[error("{}: {what}", path.display())]
pub struct FileError {
    pub path: PathBuf,
    pub what: String,
}

/// Loads `policy.kdl` and the tables below `dir`. Returns all errors, with file, line and column.
pub fn load(dir: &Path) -> Result<Arc<Configuration>, Vec<miette::Report>> {
    Configuration::from_files(&read_tree(dir).map_err(|errors| file_errors(&errors))?)
}

/// Converts the errors of reading a directory to those of loading it.
#[must_use]
pub fn file_errors(errors: &[FileError]) -> Vec<miette::Report> {
    errors.iter().map(|error| PlainError(error.to_string()).into()).collect()
}

/// Returns [`ppsw_policy::faults_of`] the files in a directory, or nothing if they cannot be read.
#[must_use]
pub fn faults(dir: &Path) -> Vec<TableError> {
    read_tree(dir).map(|files| ppsw_policy::faults_of(&files)).unwrap_or_default()
}

/// Reads all text files below `dir`. The keys are relative paths with `/` as separator. The
/// directory of a domain may have either form of its name. The contents are converted to UTF-8
/// ([`as_utf8`]). Skips hidden files, backups of editors (`name~`) and files such as `README.md`, and
/// follows symbolic links. Returns all errors.
pub fn read_tree(dir: &Path) -> Result<BTreeMap<String, Vec<u8>>, Vec<FileError>> {
    read_tree_with(dir, &mut |_, content| content)
}

/// Like [`read_tree`], but first passes the path and the raw content of each file to `convert`.
pub fn read_tree_with(
    dir: &Path,
    convert: &mut dyn FnMut(&str, Vec<u8>) -> Vec<u8>,
) -> Result<BTreeMap<String, Vec<u8>>, Vec<FileError>> {
    let mut reader = TreeReader { files: BTreeMap::new(), errors: Vec::new(), convert };
    reader.add_directory(dir, "", 0);
    if reader.errors.is_empty() { Ok(reader.files) } else { Err(reader.errors) }
}

/// Collects the files and errors during a walk through the configuration directory.
struct TreeReader<'a> {
    files: BTreeMap<String, Vec<u8>>,
    errors: Vec<FileError>,
    convert: &'a mut dyn FnMut(&str, Vec<u8>) -> Vec<u8>,
}

impl TreeReader<'_> {
    /// Reads a directory recursively. `prefix` is its relative path with a final `/`, or empty.
    fn add_directory(&mut self, dir: &Path, prefix: &str, depth: usize) {
        let entries = match fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Ok(entries) => entries,
            Err(e) => return self.add_error(dir, format!("cannot be listed: {e}")),
        };
        for entry in entries {
            let path = entry.path();
            let Ok(name) = entry.file_name().into_string() else {
                self.add_error(&path, "its name is not UTF-8; rename it".to_owned());
                continue;
            };
            if name.starts_with('.') || name.ends_with('~') || (depth == 0 && name == TESTS) {
                continue;
            }
            // Below the top, only files are ignored: a directory such as `README.example` may be
            // that of a domain.
            if repository::is_ignored(&name, depth == 0) && (depth == 0 || !path.is_dir()) {
                continue;
            }
            let key = format!("{prefix}{name}");
            // `entry.file_type()` would not follow symbolic links.
            match fs::metadata(&path) {
                Ok(meta) if meta.is_dir() && depth >= CONFIGURATION_DEPTH_MAX => {
                    self.add_error(&path, "directories are nested too deeply here".to_owned());
                }
                Ok(meta) if meta.is_dir() => {
                    self.add_directory(&path, &format!("{key}/"), depth + 1);
                }
                Ok(_) => match read(&path, limits::TABLE_BYTES_MAX) {
                    Ok(content) => self.add_file(&path, &key, content),
                    Err(e) => self.add_error(&path, format!("cannot be read: {e}")),
                },
                Err(e) => self.add_error(&path, format!("cannot be read: {e}")),
            }
        }
    }

    /// Converts the content of a file, and stores it under `key`, its relative path.
    fn add_file(&mut self, path: &Path, key: &str, content: Vec<u8>) {
        let key = canonical_path(key);
        let content = match as_utf8((self.convert)(&key, content)) {
            Ok(content) => content,
            Err(error) => return self.add_error(path, error.to_string()),
        };
        if self.files.insert(key.to_string(), content).is_some() {
            self.add_error(
                path,
                format!("{key} appears twice, under two spellings of one domain; remove one"),
            );
        }
    }

    fn add_error(&mut self, path: &Path, what: String) {
        self.errors.push(FileError { path: path.to_owned(), what });
    }
}
