//! Rewrites tables so that all versions of the program read them in the same way, for clusters
//! during an upgrade.

use memchr::{memchr, memchr_iter, memchr2};

use super::line::{self, Kind, place};

/// Returns the table with simple `key: value` lines in place of those that earlier versions
/// misread, or `None` if it needs no change.
///
/// Earlier versions misread blanks before a colon, blanks other than spaces and tabs, comments
/// directly after an address, and blanks at the start of a line. Invalid lines stay unchanged, so
/// that the node that reads them reports the error.
#[must_use]
pub fn tidy(path: &str, text: &str) -> Option<String> {
    let (_, kind) = place(path)?;
    if text.lines().all(|line| is_plain(line, kind)) {
        return None;
    }
    let mut tidy = String::with_capacity(text.len());
    for line in text.lines() {
        match entry_to_rewrite(line, kind) {
            Some((key, value)) => tidy.extend([key, separator_between(key, value), value]),
            None => tidy.push_str(line),
        }
        tidy.push('\n');
    }
    Some(tidy)
}

/// Returns the key and the value of a line, or `None` if the line must stay as it is.
fn entry_to_rewrite(line: &str, kind: Kind) -> Option<(&str, &str)> {
    let content = line::content(line, kind).ok()?;
    if content.is_empty() || is_plain(line, kind) {
        return None;
    }
    let (key, value) = match kind {
        Kind::List | Kind::History => (content, ""),
        Kind::Map | Kind::Aliases => line::split(content),
    };
    // These lines have no simpler form.
    if key.is_empty() || (line::net(key).is_some() && value.starts_with('#')) {
        return None;
    }
    Some((key, value))
}

/// Returns a separator with which all versions read this key and value in the same way.
fn separator_between(key: &str, value: &str) -> &'static str {
    match (value, line::net(key)) {
        ("", _) => "",
        // After a blank, the value would be a comment.
        (value, None) if value.starts_with('#') => ":",
        (_, None) => ": ",
        // A separate colon is needed: those inside the word belong to the network.
        (value, Some(_)) if value.starts_with(':') => " : ",
        (_, Some(_)) => " ",
    }
}

/// Whether all versions of the program read a line in the same way.
pub(super) fn is_plain(line: &str, kind: Kind) -> bool {
    let bytes = line.as_bytes();
    let unindented = line.trim_start();
    if unindented.is_empty() || unindented.starts_with('#') || kind == Kind::History {
        return true;
    }
    if unindented.len() < line.len() || !line.is_ascii() && line.contains(is_unicode_blank) {
        return false;
    }
    if kind == Kind::List {
        return true;
    }
    if kind == Kind::Aliases && memchr_iter(b'#', bytes).any(|at| begins_word(bytes, at)) {
        return false;
    }
    has_plain_separator(line)
}

/// Whether a line is free of colons that might or might not separate the key from the value.
fn has_plain_separator(line: &str) -> bool {
    let end = memchr2(b' ', b'\t', line.as_bytes()).unwrap_or(line.len());
    let (word, rest) = line.split_at(end);
    if let Some(colon) = memchr(b':', word.as_bytes()) {
        // A final colon is ambiguous only if the key itself contains colons, as in `2001:db8::1:`.
        return !word.ends_with(':')
            || colon + 1 == word.len()
            || line::split(line).0.len() == colon;
    }
    let rest = rest.trim_start();
    // A colon after a blank must stand alone (`a : b`) or belong to the value (`a :fail: b`).
    !rest.starts_with(':') || rest.starts_with(": ") || line::split(line).1 == rest
}

/// Whether the byte at `at`, which is not the first, follows a blank and is not followed by one.
fn begins_word(line: &[u8], at: usize) -> bool {
    is_blank_or_end(line, at - 1) && !is_blank_or_end(line, at + 1)
}

fn is_blank_or_end(line: &[u8], at: usize) -> bool {
    line.get(at).is_none_or(|byte| matches!(byte, b' ' | b'\t' | b'\r'))
}

pub(super) fn is_unicode_blank(c: char) -> bool {
    c.is_whitespace() && !c.is_ascii()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::tables::Tables;

    #[test]
    fn only_lines_that_older_versions_misread_are_rewritten() {
        let aliases =
            "# Büro\n  postmaster :a@x.example\n\nfellows: b@x.example #old\nall: c@x.example";
        let tidied = "# Büro\npostmaster: a@x.example\n\nfellows: b@x.example\nall: c@x.example\n";
        assert_eq!(tidy("domains/d.example/aliases", aliases).as_deref(), Some(tidied));
        let map = "a\u{a0}b c\n gone\nx y\n";
        assert_eq!(tidy("tables/t", map).as_deref(), Some("a: b c\n gone\nx y\n"));
        assert_eq!(tidy("lists/p/members", " a@x\n").as_deref(), Some("a@x\n"));
        for (path, text) in [
            ("domains/d.example/aliases", "a: b@x, c#d@y # e\r\n# a :b\n"),
            ("tables/t", "a room #5\nb: :fail: x\nc :fail: x\nd : e\n"),
            ("lists/p/members", "A :b <a@x>\n"),
            ("policy.kdl", " a :b"),
        ] {
            assert_eq!(tidy(path, text), None, "{path}");
        }
    }

    proptest::proptest! {
        /// Rewriting does not change the meaning of a table.
        #[test]
        fn rewriting_keeps_the_meaning(text in "([a-c:#@, \t\n]|\u{a0}|:fail:){0,60}") {
            for path in ["tables/t", "domains/d.example/aliases", "lists/p/members"] {
                let read = |text: &str| {
                    let files = BTreeMap::from([(path.to_owned(), text.as_bytes().to_vec())]);
                    Tables::from_files(&files).ok().and_then(|tables| {
                        let name = tables.names().next().unwrap_or_default().to_owned();
                        if !tables.doubts(&name).is_empty() {
                            return None;
                        }
                        let entries: Vec<_> = tables
                            .entries(&name)
                            .map(|(key, value, line)| (key.to_owned(), value.to_owned(), line))
                            .collect();
                        let lines = tables.lines(&name).map(<[String]>::to_vec);
                        Some((entries, lines))
                    })
                };
                if let (Some(tidied), Some(before)) = (tidy(path, &text), read(&text)) {
                    proptest::prop_assert_eq!(read(&tidied), Some(before), "{}", path);
                    let again = tidy(path, &tidied);
                    proptest::prop_assert!(again.is_none_or(|again| again == tidied));
                }
            }
        }
    }
}
