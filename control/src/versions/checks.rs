//! Guards against tables that shrink by mistake, and against changes that overwrite each other.

use std::collections::BTreeMap;

use super::{Expected, NewContent, VersionError, listing::Listing};
use crate::state::BlobHash;

/// A table that loses a larger part of its entries than this was most likely truncated by mistake.
const SHRINK_PERCENT_MAX: u64 = 25;

/// Any table may lose this many entries, or a small one could never lose any.
const SMALL_REMOVAL_MAX: u64 = 4;

/// Whether a change that removes so many of a table's entries must be confirmed.
#[must_use]
pub fn removes_much(entries: u64, removed: u64) -> bool {
    removed > SMALL_REMOVAL_MAX
        && u128::from(removed) * 100 > u128::from(entries) * u128::from(SHRINK_PERCENT_MAX)
}

/// Returns a message for each table that would lose too many entries. `before` and `after` hold
/// the name and the number of entries of each table.
pub(crate) fn shrunk(before: &[(String, u64)], after: &[(String, u64)]) -> Vec<String> {
    let after: BTreeMap<&str, u64> = after.iter().map(|(name, n)| (name.as_str(), *n)).collect();
    let mut lines = Vec::new();
    for (table, old) in before {
        let new = after.get(table.as_str()).copied();
        let left = new.unwrap_or(0);
        // An empty file is the usual result of a failed export, however small the table was.
        let is_emptied = left == 0 && *old > 0;
        if !is_emptied && !removes_much(*old, old.saturating_sub(left)) {
            continue;
        }
        let percent = 100 - u128::from(left) * 100 / u128::from(*old);
        let gone = if new.is_none() { ": the table is gone" } else { "" };
        lines.push(format!(
            "{table} shrinks by {percent} %, from {old} entries to {left}{gone}; more than {} % needs --force",
            SHRINK_PERCENT_MAX
        ));
    }
    lines.sort();
    lines
}

/// Checks that the files of a change still have the expected contents. `current` has their present
/// hashes, and `first_hashes` those from the first try.
pub(crate) fn check_expected(
    files: &[NewContent],
    current: &BTreeMap<String, Option<BlobHash>>,
    first_hashes: Option<&BTreeMap<String, Option<BlobHash>>>,
    listing: &Listing,
) -> Result<(), VersionError> {
    for file in files {
        let actual = current.get(&file.path).copied().flatten();
        let expected = match file.expected {
            Expected::Content(hash) => Some(hash),
            Expected::Nothing => None,
            Expected::Anything => match first_hashes.and_then(|hashes| hashes.get(&file.path)) {
                Some(hash) => *hash,
                None => continue,
            },
        };
        if actual == expected {
            continue;
        }
        // Somebody else may have stored the same content, as when two fetches of a domain overlap.
        if actual.is_some() && actual == file.content.as_deref().map(BlobHash::of) {
            continue;
        }

        let credit = listing.0.get(&file.path).and_then(|table| table.credit.as_ref());
        let who = credit.map(|credit| format!(", by {}: {}", credit.by, credit.reason));
        return Err(VersionError::Changed(format!(
            "{} was changed meanwhile{}: review the change and try again",
            file.path,
            who.unwrap_or_default()
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn counts(of: &[(&str, u64)]) -> Vec<(String, u64)> {
        of.iter().map(|(name, entries)| ((*name).to_owned(), *entries)).collect()
    }

    #[test]
    fn tables_may_shrink_by_a_quarter_or_by_four_entries() {
        let before = counts(&[("a", 100), ("b", 5), ("c", 0), ("d", 1_000_000)]);
        let good = counts(&[("a", 75), ("b", 1), ("d", 750_000), ("new", 1)]);
        assert!(shrunk(&before, &good).is_empty());
        let lines = shrunk(&before, &counts(&[("a", 74), ("b", 0), ("d", 0)]));
        assert_eq!(lines.len(), 3);
        assert_eq!(shrunk(&counts(&[("a", 1)]), &counts(&[("a", 0)])).len(), 1);
        assert!(lines[0].starts_with("a shrinks by 26 %, from 100 entries to 74;"), "{lines:?}");
        let lines = shrunk(&before, &counts(&[("a", 100), ("b", 4)]));
        assert!(lines[0].contains("from 1000000 entries to 0: the table is gone"), "{lines:?}");
    }

    #[test]
    fn unexpected_contents_are_refused() {
        let hash = BlobHash::of(b"a");
        let path = "domains/d.example/aliases".to_owned();
        let file = |expected| [NewContent { path: path.clone(), content: None, expected }];
        let listing = Listing::default();
        let has = BTreeMap::from([(path.clone(), Some(hash))]);
        let none = BTreeMap::from([(path.clone(), None)]);
        let check =
            |expected, now, seen| check_expected(&file(expected), now, seen, &listing).is_ok();
        assert!(check(Expected::Anything, &has, None) && check(Expected::Anything, &none, None));
        assert!(check(Expected::Content(hash), &has, None));
        assert!(!check(Expected::Content(hash), &none, None));
        assert!(check(Expected::Nothing, &none, None) && !check(Expected::Nothing, &has, None));
        assert!(check(Expected::Anything, &has, Some(&has)));
        assert!(!check(Expected::Anything, &has, Some(&none)), "another one was quicker");
        let content = Some("a".into());
        let same = [NewContent { path: path.clone(), content, expected: Expected::Nothing }];
        assert!(check_expected(&same, &has, None, &listing).is_ok(), "it has done the same");
    }

    proptest! {
        #[test]
        fn large_losses_are_reported(old in 0_u64..5_000, new in 0_u64..5_000) {
            let told = !shrunk(&counts(&[("t", old)]), &counts(&[("t", new)])).is_empty();
            prop_assert_eq!(told, 4 * new < 3 * old && (new + 4 < old || new == 0));
        }
    }
}
