//! Finds the files for a pattern in `PPSW_SETTINGS`, as a shell does.
//!
//! The search of the crate `glob` will not do. It passes over directories that it may not enter,
//! and never finds hidden files.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use glob::{MatchOptions, Pattern};

use super::volume::Unexamined;

/// The classes of POSIX that suit the names of files, with their characters.
const CLASSES: [(&str, &str); 6] = [
    ("[:alnum:]", "0-9A-Za-z"),
    ("[:alpha:]", "A-Za-z"),
    ("[:digit:]", "0-9"),
    ("[:lower:]", "a-z"),
    ("[:upper:]", "A-Z"),
    ("[:xdigit:]", "0-9A-Fa-f"),
];

pub(super) fn is_pattern(word: &str) -> bool {
    word.contains(['*', '?', '['])
}

/// Returns the paths that a word stands for, in order. Names without wildcards are not looked up,
/// so a path need not exist. Directories that cannot be listed are added to `unexamined`.
pub(super) fn expand(word: &str, unexamined: &mut Vec<Unexamined>) -> Vec<PathBuf> {
    let mut paths = vec![PathBuf::new()];
    for part in Path::new(word) {
        let Some(pattern) = part.to_str().and_then(parse) else {
            paths.iter_mut().for_each(|path| path.push(part));
            continue;
        };
        for directory in std::mem::take(&mut paths) {
            match matches_in(&directory, &pattern) {
                Ok(matches) => paths.extend(matches),
                Err(error) => unexamined.extend(Unexamined::unless_missing(&directory, &error)),
            }
        }
    }
    paths
}

/// Parses one part of a path. Returns `None` if it stands for itself, as with an unclosed `[`.
fn parse(part: &str) -> Option<Pattern> {
    if !is_pattern(part) {
        return None;
    }
    let mut text =
        CLASSES.iter().fold(part.to_owned(), |text, (name, set)| text.replace(name, set));
    // To a shell, several stars mean the same as one.
    while text.contains("**") {
        text = text.replace("**", "*");
    }
    Pattern::new(&text).ok()
}

fn matches_in(directory: &Path, pattern: &Pattern) -> io::Result<Vec<PathBuf>> {
    let options = MatchOptions { require_literal_leading_dot: true, ..MatchOptions::new() };
    let mut matches = Vec::new();
    // A relative pattern begins with the empty path, which cannot be listed.
    for entry in fs::read_dir(Path::new(".").join(directory))? {
        let name = entry?.file_name();
        if pattern.matches_with(&name.to_string_lossy(), options) {
            matches.push(directory.join(name));
        }
    }
    matches.sort();
    Ok(matches)
}
