//! An address of a managed domain, with what its managers note about it: `alias: address, address  # until=DATE note`.

use std::collections::HashSet;

use jiff::civil::Date;
use ppsw_mail::AddrSpec;
use ppsw_policy::{
    aliases,
    files::control,
    tables::line::{self, Kind},
};

use crate::sheet::MISTAKES_MAX;

/// Begins the last day of an address in the comment of its line.
const UNTIL: &str = "until=";

/// Longest note: a line in the table of a page.
const NOTE_CHARS_MAX: usize = 200;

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

/// A fault in a field of a form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(crate) field: &'static str,
    pub(crate) text: String,
}

impl Problem {
    pub(crate) fn new(field: &'static str, text: impl Into<String>) -> Self {
        Self { field, text: text.into() }
    }
}

impl Entry {
    /// Reads the line of a file.
    pub(crate) fn read(text: &str) -> Self {
        let content = line::content(text, Kind::Aliases).unwrap_or_else(|_| text.trim());
        let (alias, targets) = line::split(content);
        let comment = text.split_once(content).map_or("", |(_, rest)| rest.trim());
        let comment = comment.trim_start_matches('#').trim();
        let (until, note) = match comment.strip_prefix(UNTIL) {
            Some(rest) => {
                let (date, note) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
                date.parse().map_or((None, comment), |date| (Some(date), note.trim()))
            }
            None => (None, comment),
        };
        Self { alias: alias.to_owned(), targets: targets.to_owned(), note: note.to_owned(), until }
    }

    /// Checks what a manager of `domain` typed.
    ///
    /// # Errors
    /// The mistake in each field.
    pub(crate) fn check(
        domain: &str,
        alias: &str,
        targets: &str,
        note: &str,
        until: &str,
    ) -> Result<Self, Vec<Problem>> {
        let mut problems = Vec::new();
        let alias = match AddrSpec::new(alias.trim()).parts() {
            Some((alias, other)) if other.eq_ignore_ascii_case(domain) => alias,
            _ => alias.trim(),
        };
        let alias = aliases::local_part(alias).unwrap_or_else(|why| {
            problems.push(Problem::new("alias", why));
            String::new()
        });
        let typed = targets.split([',', ';', '\n']).map(str::trim).filter(|text| !text.is_empty());
        let (mut good, mut seen) = (Vec::new(), HashSet::new());
        for text in typed {
            if problems.len() >= MISTAKES_MAX {
                break;
            }
            match address(text) {
                Ok(address) if !seen.insert(address.clone()) => {}
                Ok(address) => good.push(address),
                Err(why) => problems.push(Problem::new("targets", why)),
            }
        }
        if good.is_empty() && !problems.iter().any(|problem| problem.field == "targets") {
            problems.push(Problem::new("targets", "expected at least one address"));
        }
        let note = note.trim();
        if let Some(odd) = control(note) {
            problems.push(Problem::new("note", format!("must not contain {odd:?}")));
        }
        if note.chars().count() > NOTE_CHARS_MAX {
            let text = format!("expected at most {NOTE_CHARS_MAX} characters");
            problems.push(Problem::new("note", text));
        }
        let until = match until.trim() {
            "" => None,
            text => text.parse().map(Some).unwrap_or_else(|_| {
                let text = format!("expected a date like 2027-01-31, not {}", aliases::shown(text));
                problems.push(Problem::new("until", text));
                None
            }),
        };
        let (targets, note) = (good.join(", "), note.to_owned());
        let entry = Self { alias, targets, note, until };
        if problems.is_empty()
            && let Err(errors) = aliases::Aliases::parse(entry.to_line().as_bytes())
        {
            problems.extend(errors.into_iter().map(|error| Problem::new("targets", error.what)));
        }
        if problems.is_empty() { Ok(entry) } else { Err(problems) }
    }

    /// Formats the line of a file.
    pub(crate) fn to_line(&self) -> String {
        let Self { alias, targets, note, until } = self;
        let until = until.map(|date| format!("{UNTIL}{date}"));
        let comment: Vec<&str> = until
            .iter()
            .map(String::as_str)
            .chain([note.as_str()])
            .filter(|t| !t.is_empty())
            .collect();
        match comment.is_empty() {
            true => format!("{alias}: {targets}"),
            false => format!("{alias}: {targets}  # {}", comment.join(" ")),
        }
    }
}

/// Checks one address, which may have a name before it, as mail programs copy it.
pub(crate) fn address(text: &str) -> Result<String, String> {
    let inner = text.rsplit_once('<').and_then(|(_, rest)| rest.trim_end().strip_suffix('>'));
    aliases::address(inner.unwrap_or(text).trim())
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
