//! The set of policy and table files that the cluster uses, and the rules for their paths.

use std::collections::BTreeMap;

use ppsw_base::levels::{ACCOUNTS_LEVEL, BANS_LEVEL, PAGES_LEVEL, PATTERNS_LEVEL};

use super::BlobHash;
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

/// Returns the feature level that is needed to change a table, or `None` if the path is no table.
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
        ["accounts", _, "records"] | ["domains", _, "origin"] => Some(ACCOUNTS_LEVEL),
        ["patterns", _] => Some(PATTERNS_LEVEL),
        _ => None,
    }
}

/// Returns the directory of the domain or list that a table belongs to, such as `lists/punting`.
pub(crate) fn owner_of(path: &str) -> Option<&str> {
    path.rsplit_once('/').map(|(owner, _)| owner).filter(|owner| owner.contains('/'))
}

/// Whether a table is the history of a domain or list, which mail does not need.
pub(crate) fn is_history(path: &str) -> bool {
    owner_of(path).is_some() && path.ends_with("/history")
}

/// Whether only the cluster writes a table. Operators need not hear that such a table differs from
/// the pushed version.
#[must_use]
pub fn is_bookkeeping(path: &str) -> bool {
    let suffixes = ["/history", "/bounces", "/tokens", "/records", "/origin"];
    owner_of(path).is_some() && suffixes.iter().any(|suffix| path.ends_with(suffix))
}

/// Whether a path is allowed in a version. Each part must consist of `a-z 0-9 . _ -`, and must not
/// begin with a dot.
#[must_use]
pub fn is_path(path: &str) -> bool {
    path.len() <= limits::PATH_BYTES_MAX && path.split('/').all(is_path_part)
}

fn is_path_part(part: &str) -> bool {
    !part.is_empty()
        && !part.starts_with('.')
        && part.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-'))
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
            ("accounts/7f/records", ACCOUNTS_LEVEL),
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
