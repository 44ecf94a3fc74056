//! Compares the tables of several versions, most of which share their parsed files.

use std::collections::HashSet;

use super::{Parsed, Tables};

impl Tables {
    /// Returns a parsed file, so that another version can share it.
    pub(crate) fn parsed(&self, table: &str) -> Option<Parsed> {
        Some(Parsed { name: table.into(), table: self.tables.shared(table)? })
    }

    /// Whether a table has the same entries in both versions. A missing table has none.
    pub(crate) fn is_same(&self, other: &Self, table: &str) -> bool {
        self.shares(other, table) || self.contents(table).eq(other.contents(table))
    }

    /// Returns the memory that the tables of `others` need besides these.
    #[must_use]
    pub fn extra_bytes_of(&self, others: &[&Self]) -> u64 {
        let mut counted = HashSet::new();
        let mut bytes = 0;
        for other in others {
            for (name, table) in other.tables.iter() {
                if !self.shares(other, name) && counted.insert(std::ptr::from_ref(table)) {
                    bytes += table.bytes();
                }
            }
        }
        bytes
    }

    /// Counts the entries that neither of the `others` has.
    #[must_use]
    pub fn entries_unlike(&self, others: [&Self; 2]) -> u64 {
        let mut count = 0;
        for table in self.names().filter(|name| !others.iter().any(|it| self.shares(it, name))) {
            let entries = self.contents(table);
            count += if self.map(table).is_some() {
                entries
                    .filter(|(key, value)| {
                        others.iter().all(|it| it.get(table, key) != Some(value))
                    })
                    .count()
            } else {
                let known: HashSet<_> = others.iter().flat_map(|it| it.contents(table)).collect();
                entries.filter(|entry| !known.contains(entry)).count()
            };
        }
        count as u64
    }

    /// Returns the keys, patterns or lines of a table, each with its value.
    fn contents(&self, table: &str) -> impl Iterator<Item = (&str, &str)> {
        let lines = self.numbered_lines(table).map(|(line, _)| (line, ""));
        self.values(table).map(|(key, value, _)| (key, value)).chain(lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_users(base: &Tables, users: &str) -> Tables {
        base.with([Parsed::of("tables/users", users.as_bytes()).unwrap()])
    }

    #[test]
    fn only_what_differs_is_counted() {
        let base = Tables::from_parsed([Parsed::of("tables/other", b"k v\n").unwrap()]);
        let old = with_users(&base, "anna 1\nben 1\n");
        let middle = with_users(&base, "anna 1\nben 2\ncarl 1\ndora 1\n");
        let new = with_users(&base, "anna 1\ndora 1\n");
        assert_eq!(middle.entries_unlike([&old, &new]), 2, "the new value of ben, and carl");
        assert_eq!(new.entries_unlike([&old, &middle]), 0);

        assert_eq!(new.extra_bytes_of(&[&new, &base]), 0);
        assert_eq!(new.extra_bytes_of(&[&old, &old]), old.bytes() - base.bytes());
        assert!(old.is_same(&with_users(&base, "# Again.\nanna 1\nben 1\n"), "users"));
        assert!(!old.is_same(&new, "users"));
    }
}
