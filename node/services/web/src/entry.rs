//! Reads and validates the addresses that people enter in forms.
//!
//! An [`Entry`] is one address of a managed domain. It is stored as the line
//! `alias: address, address  # until=DATE note`.

use std::collections::HashSet;

use jiff::civil::Date;
use ppsw_mail::AddrSpec;
use ppsw_policy::{
    aliases,
    files::control as find_control_character,
    lists::ban,
    tables::line::{self, Kind},
};
use ppsw_spreadsheets::UNTIL;

use crate::typed;

/// The most mistakes that are reported for one field.
const MISTAKES_MAX: usize = 20;

/// The longest note, which fills one line in the table of addresses.
const NOTE_CHARS_MAX: usize = 200;

/// Longest address (RFC 5321 §4.5.3.1.3).
const SENDER_BYTES_MAX: usize = 254;

/// One address of a domain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) alias: String,
    /// As in the file: addresses separated by commas.
    pub(crate) targets: String,
    pub(crate) note: String,
    /// Last day on which the address works.
    pub(crate) until: Option<Date>,
}

/// Why a field does not hold exactly one address.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AddressError {
    #[error("enter only one address")]
    Several,
    /// The parser's description of the first mistake.
    #[error("{0}")]
    Invalid(String),
}

/// Why a field does not hold a list of senders.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SendersError {
    #[error(transparent)]
    Ambiguous(#[from] typed::AmbiguousList),
    #[error("enter an address like anna@example.org or a domain like example.org, not {}", aliases::shown(.0))]
    Invalid(String),
    #[error("enter at most {0} senders; use a domain in place of its addresses")]
    TooMany(usize),
}

/// A fault in a field of a form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(crate) field: &'static str,
    pub(crate) text: String,
}

impl Problem {
    pub(crate) fn new(field: &'static str, text: impl ToString) -> Self {
        Self { field, text: text.to_string() }
    }

    /// Returns the text as a sentence for a form. The parsers also serve the command line, whose
    /// "expected A, found B" becomes "Enter A, not B."
    pub(crate) fn sentence(&self) -> String {
        let mut text = match self.text.strip_prefix("expected ") {
            Some(rest) => format!("enter {}", rest.replacen(", found ", ", not ", 1)),
            None => self.text.clone(),
        };
        // An address or a domain keeps its case.
        let starts_with_plain_word =
            text.chars().take_while(|c| *c != ' ').all(|c| c.is_ascii_lowercase());
        if starts_with_plain_word && let Some(first) = text.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        if !text.ends_with(['.', '?']) {
            text.push('.');
        }
        text
    }
}

/// The part of an entry's line after the `#`.
struct Comment<'a> {
    until: Option<Date>,
    note: &'a str,
}

impl<'a> Comment<'a> {
    /// Reads `until=DATE note`. Without a valid date, the whole text is the note.
    fn read(text: &'a str) -> Self {
        if let Some(rest) = text.strip_prefix(UNTIL) {
            let (date, note) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
            if let Ok(date) = date.parse() {
                return Self { until: Some(date), note: note.trim() };
            }
        }
        Self { until: None, note: text }
    }
}

impl Entry {
    /// Reads the line of a file.
    pub(crate) fn read(text: &str) -> Self {
        let content = line::content(text, Kind::Aliases).unwrap_or_else(|_| text.trim());
        let (alias, targets) = line::split(content);
        let comment = text.split_once(content).map_or("", |(_, rest)| rest.trim());
        let comment = comment.trim_start_matches('#').trim();
        let Comment { until, note } = Comment::read(comment);
        Self { alias: alias.to_owned(), targets: targets.to_owned(), note: note.to_owned(), until }
    }

    /// Checks what a manager of `domain` typed.
    ///
    /// # Errors
    /// Returns the mistakes of all fields.
    pub(crate) fn check(
        domain: &str,
        alias: &str,
        targets: &str,
        note: &str,
        until: &str,
    ) -> Result<Self, Vec<Problem>> {
        let mut problems = Vec::new();
        let alias = read_alias(alias.trim(), domain, &mut problems);
        let targets = read_targets(targets, &mut problems);

        let note = note.trim();
        check_note(note, &mut problems);
        let until = read_last_day(until.trim(), &mut problems);
        if until.is_none() && note.starts_with(UNTIL) {
            let text = format!(
                "the note must not begin with {UNTIL}, which stands for the expiry date; use its field"
            );
            problems.push(Problem::new("note", text));
        }

        // Finally, make sure that the parser of the table accepts the resulting line.
        let entry = Self { alias, targets: targets.join(", "), note: note.to_owned(), until };
        if problems.is_empty()
            && let Err(errors) = aliases::Aliases::parse(entry.to_line().as_bytes())
        {
            problems.extend(errors.into_iter().map(|error| Problem::new("targets", error.what)));
        }
        if problems.is_empty() { Ok(entry) } else { Err(problems) }
    }

    /// Formats the line of a file.
    pub(crate) fn to_line(&self) -> String {
        ppsw_spreadsheets::alias_line(&self.alias, &self.targets, &self.note, self.until)
    }
}

/// Reads the field `alias`, with or without the domain. The result is empty if it is invalid.
fn read_alias(typed: &str, domain: &str, problems: &mut Vec<Problem>) -> String {
    let alias = match AddrSpec::new(typed).parts() {
        Some((alias, typed_domain)) if typed_domain.eq_ignore_ascii_case(domain) => alias,
        _ => typed,
    };
    match aliases::local_part(alias) {
        Ok(alias) => alias,
        Err(why) => {
            problems.push(Problem::new("alias", why));
            String::new()
        }
    }
}

/// Reads the field `targets`. The result is empty if any of them is invalid.
fn read_targets(typed: &str, problems: &mut Vec<Problem>) -> Vec<String> {
    match addresses(typed) {
        Ok(targets) => targets,
        Err(mistakes) => {
            problems.extend(mistakes.into_iter().map(|why| Problem::new("targets", why)));
            Vec::new()
        }
    }
}

fn check_note(note: &str, problems: &mut Vec<Problem>) {
    if let Some(character) = find_control_character(note) {
        problems.push(Problem::new("note", format!("the note must not contain {character:?}")));
    }
    if note.chars().count() > NOTE_CHARS_MAX {
        let text = format!("expected at most {NOTE_CHARS_MAX} characters");
        problems.push(Problem::new("note", text));
    }
}

/// Reads the field `until`, which may be empty.
fn read_last_day(typed: &str, problems: &mut Vec<Problem>) -> Option<Date> {
    if typed.is_empty() {
        return None;
    }
    let date = typed.parse().ok();
    if date.is_none() {
        let text = format!("expected a date like 2027-01-31, not {}", aliases::shown(typed));
        problems.push(Problem::new("until", text));
    }
    date
}

/// Reads the addresses in a field, each of them once. They may have names, as mail programs copy
/// them.
///
/// # Errors
/// Returns the descriptions of up to [`MISTAKES_MAX`] mistakes.
pub(crate) fn addresses(text: &str) -> Result<Vec<String>, Vec<String>> {
    let (found, mut mistakes) = match ppsw_spreadsheets::targets(text) {
        Ok(found) => (found, Vec::new()),
        Err(mistakes) => (Vec::new(), mistakes),
    };

    let mut valid = Vec::new();
    let mut seen = HashSet::new();
    for address in found {
        match aliases::address(&address) {
            Ok(address) => {
                let is_new = seen.insert(address.clone());
                if is_new {
                    valid.push(address);
                }
            }
            Err(why) => mistakes.push(why),
        }
    }
    mistakes.truncate(MISTAKES_MAX);
    if mistakes.is_empty() { Ok(valid) } else { Err(mistakes) }
}

/// Reads a field with a single address.
///
/// # Errors
/// Returns the first mistake in the field.
pub(crate) fn one_address(text: &str) -> Result<String, AddressError> {
    match addresses(text) {
        Ok(mut found) if found.len() == 1 => Ok(found.remove(0)),
        Ok(_) => Err(AddressError::Several),
        Err(mistakes) => {
            Err(AddressError::Invalid(mistakes.into_iter().next().unwrap_or_default()))
        }
    }
}

/// Reads a field with addresses and domains, each of them once and in canonical form.
///
/// # Errors
/// Returns the first mistake in the field.
pub(crate) fn senders(text: &str, limit: usize) -> Result<Vec<String>, SendersError> {
    let mut found = Vec::new();
    for word in typed::entries(text)? {
        // Senders have the same syntax as the bans of a list: an address or a domain.
        let Some(entry) = ban(&word).filter(|entry| is_sender(entry)) else {
            return Err(SendersError::Invalid(word));
        };
        if !found.contains(&entry) {
            found.push(entry);
        }
        if found.len() > limit {
            return Err(SendersError::TooMany(limit));
        }
    }
    Ok(found)
}

/// Whether an entry can match a sender. An IP address cannot.
fn is_sender(entry: &str) -> bool {
    let domain = AddrSpec::new(entry).parts().map_or(entry, |(_, domain)| domain);
    let is_domain_name = domain
        .rsplit_once('.')
        .is_some_and(|(_, top_level)| top_level.contains(char::is_alphabetic));
    is_domain_name && entry.len() <= SENDER_BYTES_MAX && find_control_character(entry).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_has_the_note_and_the_last_day() {
        let typed = "Anna Smith <a@x.example>;\r\nb@x.example, a@x.example";
        let entry =
            Entry::check("d.example", "Porters@D.example", typed, " the #1 lodge ", "2027-01-31");
        let entry = entry.unwrap();
        let line = "porters: a@x.example, b@x.example  # until=2027-01-31 the #1 lodge";
        assert_eq!(entry.to_line(), line);
        assert_eq!(Entry::read(line), entry);
        let plain = Entry::read("a: b@x.example # until=soon");
        assert_eq!((plain.note.as_str(), plain.until), ("until=soon", None));
        assert_eq!(Entry::read("gone: :fail: moved").targets, ":fail: moved");
    }

    #[test]
    fn senders_are_read_as_people_paste_them() {
        let typed =
            "x@a.example, Smith, Anna <Anna@B.example>; *@c.example\r\n@Bücher.example c.example";
        let expected = ["x@a.example", "anna@b.example", "c.example", "xn--bcher-kva.example"];
        assert_eq!(senders(typed, 4).unwrap(), expected);
        assert!(senders(typed, 3).is_err() && senders("anna", 9).is_err());
    }

    #[test]
    fn senders_are_neither_dropped_nor_widened() {
        for (typed, expected) in [
            ("shop.example, Eve <e@x.example>", "shop.example e@x.example"),
            ("Shop.example , Hill, Eve J. <e@x.example>", "shop.example e@x.example"),
            ("\"Hill; shop.example, Ltd\" <e@x.example>", "e@x.example"),
            ("Shop.example <e@x.example>", "e@x.example"),
            ("\u{200b}e@x.example mailto:f@x.example?subject=x", "e@x.example f@x.example"),
        ] {
            assert_eq!(senders(typed, 9).unwrap().join(" "), expected, "{typed}");
        }
        for typed in [
            "eve.hill @shop.example",
            "eve.hill\u{a0}@shop.example",
            "eve.hill@ shop.example",
            "shop.example Eve <e@x.example>",
            "192.0.2.7",
            "e@192.0.2.7",
        ] {
            assert!(senders(typed, 9).is_err(), "{typed}");
        }
    }

    #[test]
    fn problems_are_shown_as_sentences() {
        let sentence = |text| Problem::new("field", text).sentence();
        assert_eq!(sentence("expected a date, found \"x\""), "Enter a date, not \"x\".");
        assert_eq!(sentence("a.example is in both lists"), "a.example is in both lists.");
    }

    #[test]
    fn problems_name_their_fields() {
        let fields = |alias, targets, note, until| -> Vec<&str> {
            let problems = Entry::check("d.example", alias, targets, note, until).unwrap_err();
            problems.into_iter().map(|problem| problem.field).collect()
        };
        assert_eq!(
            fields("a b", "fred", "x\u{1b}", "tomorrow"),
            ["alias", "targets", "note", "until"]
        );
        assert_eq!(fields("a@other.example", "b@x.example", "", ""), ["alias"]);
        assert_eq!(fields("a", " , ", "", ""), ["targets"]);
        assert_eq!(fields("a", "|/bin/sh", "", ""), ["targets"]);
        assert_eq!(fields("a", "long-address@x.example,", &"x".repeat(201), ""), ["note"]);
    }
}
