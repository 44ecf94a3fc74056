//! The active files, and the paths that they can have.

use std::collections::BTreeMap;

use super::{BANS_LEVEL, BlobHash, PAGES_LEVEL};
use crate::limits;

/// Hashes of all active files: a version, and the changes of single files made since.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileSet {
    /// Hash of the encoded `Manifest`.
    pub manifest: BlobHash,
    /// Changed files, by path.
    pub changes: BTreeMap<String, BlobHash>,
}

/// Whether a path belongs to a table, which can be changed without a new version.
#[must_use]
pub fn is_table_path(path: &str) -> bool {
    level_of(path).is_some() && is_path(path)
}

/// Returns the feature level from which on the table at this path can be changed. `None`: it is no table.
pub(crate) fn level_of(path: &str) -> Option<u32> {
    let parts: Vec<&str> = path.split('/').collect();
    match *parts.as_slice() {
        ["domains", _, "aliases" | "managers"]
        | ["lists", _, "members" | "moderators" | "managers"] => Some(0),
        ["domains" | "lists", _, "history" | "tokens"] | ["lists", _, "settings" | "bounces"] => {
            Some(PAGES_LEVEL)
        }
        ["lists", _, "bans"] => Some(BANS_LEVEL),
        ["tables" | "users", _] => Some(PAGES_LEVEL),
        _ => None,
    }
}

/// Whether a path is allowed in a version. Each part consists of `a-z 0-9 . _ -` and does not begin with a dot.
#[must_use]
pub(crate) fn is_path(path: &str) -> bool {
    let good = |part: &str| {
        !part.is_empty()
            && !part.starts_with('.')
            && part.bytes().all(|b| {
                b.is_ascii_lowercase() || b.is_ascii_digit() || matches!(b, b'.' | b'_' | b'-')
            })
    };
    path.len() <= limits::PATH_BYTES_MAX && path.split('/').all(good)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_can_be_changed() {
        for (path, level) in [
            ("domains/a.example/aliases", 0),
            ("domains/a/managers", 0),
            ("lists/p-1/moderators", 0),
            ("domains/a/history", PAGES_LEVEL),
            ("lists/p/settings", PAGES_LEVEL),
            ("lists/p/bans", BANS_LEVEL),
            ("tables/domainlist", PAGES_LEVEL),
            ("users/passwd", PAGES_LEVEL),
        ] {
            assert!(is_table_path(path), "{path}");
            assert_eq!(level_of(path), Some(level), "{path}");
        }
        for path in [
            "policy.kdl",
            "domains/../aliases",
            "domains/A.example/aliases",
            "domains//aliases",
            "domains/a/b/aliases",
            "domains/a/members",
            "lists/p/aliases",
        ] {
            assert!(!is_table_path(path), "{path}");
        }
        assert!(!is_table_path(&format!("domains/{}/aliases", "a".repeat(300))));
    }
}
