//! Recognizes the lines of tables that all releases of the program read in the same way.
//!
//! Release 0.1.0 misreads blanks before a colon, blanks other than spaces and tabs, comments
//! directly after an address, and blanks at the start of a line.

use memchr::{memchr, memchr_iter, memchr2};

use super::line::{self, Kind};

/// Whether all versions of the program read a line in the same way.
#[must_use]
pub fn is_plain(line: &str, kind: Kind) -> bool {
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
    use super::*;

    #[test]
    fn only_lines_that_older_versions_misread_are_not_plain() {
        for line in ["  a: b@x", "a :b@x", "a: b@x #old", "a\u{a0}b@x"] {
            assert!(!is_plain(line, Kind::Aliases), "{line}");
        }
        for line in ["a room #5", "b: :fail: x", "c :fail: x", "d : e", " # a :b"] {
            assert!(is_plain(line, Kind::Map), "{line}");
        }
    }
}
