//! People in formats that have several lines for each of them.

use super::collector::Collector;
use crate::report::{Outcome, quoted};

/// One person.
#[derive(Default)]
struct Record<'a> {
    row: usize,
    name: &'a str,
    addresses: Vec<&'a str>,
}

impl Record<'_> {
    fn add_to(self, people: &mut Collector) {
        if self.addresses.is_empty() {
            let text = format!("the contact {} has no mail address", quoted(self.name));
            return people.report.add(self.row, Outcome::Skipped, text);
        }
        people.add_field(self.row, &self.addresses.join(", "), &self.name.replace("\\,", ","));
    }
}

/// Whether a text is Sympa's `member.dump`: paragraphs with a line `key value` for each attribute.
pub(super) fn is_sympa(text: &str) -> bool {
    let is_attribute = |line: &str| {
        let key = line.split_whitespace().next().unwrap_or_default();
        key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_') || line.starts_with('#')
    };
    let first = || text.lines().map(str::trim).filter(|line| !line.is_empty()).take(12);
    first().any(|line| line.split_whitespace().next() == Some("email") && line.contains('@'))
        && first().all(is_attribute)
}

pub(super) fn sympa(text: &str, people: &mut Collector) {
    let mut record: Option<Record<'_>> = None;
    for (row, line) in (1..).zip(text.lines().map(str::trim).chain([""])) {
        if line.is_empty() {
            record.take().into_iter().for_each(|record| record.add_to(people));
        } else if !line.starts_with('#') {
            let record = record.get_or_insert_with(|| Record { row, ..Record::default() });
            match line.split_once(char::is_whitespace).unwrap_or((line, "")) {
                ("email", address) => record.addresses.push(address),
                ("gecos", name) => record.name = name,
                ("reception", "nomail") | ("suspend", "1") => {
                    let text = format!(
                        "this member gets no mail from Sympa ({line}), but will get it here"
                    );
                    people.report.add(row, Outcome::Used, text);
                }
                _ if line.contains('@') => {
                    people.report.add(
                        row,
                        Outcome::Skipped,
                        format!("{} is not an email line of Sympa", quoted(line)),
                    );
                }
                _ => {}
            }
        }
    }
}

/// Whether a text consists of vCards (RFC 6350), as address books export them.
pub(super) fn is_vcard(text: &str) -> bool {
    text.trim_start().get(..11).is_some_and(|start| start.eq_ignore_ascii_case("BEGIN:VCARD"))
}

pub(super) fn vcards(text: &str, people: &mut Collector) {
    let mut unfolded: Vec<(usize, String)> = Vec::new();
    for (row, line) in (1..).zip(text.lines()) {
        match (line.strip_prefix([' ', '\t']), unfolded.last_mut()) {
            (Some(rest), Some((_, last))) => last.push_str(rest),
            _ => unfolded.push((row, line.to_owned())),
        }
    }
    let mut record: Option<Record<'_>> = None;
    for (row, line) in &unfolded {
        let (key, value) = line.split_once(':').unwrap_or((line, ""));
        // As in `item1.EMAIL;TYPE=WORK`.
        let key = key.split(';').next().and_then(|key| key.rsplit('.').next()).unwrap_or_default();
        match (key.to_ascii_uppercase().as_str(), &mut record) {
            ("BEGIN", _) => {
                let before = record.replace(Record { row: *row, ..Record::default() });
                before.into_iter().for_each(|record| record.add_to(people));
            }
            ("FN", Some(record)) => record.name = value,
            ("EMAIL", Some(record)) if !value.trim().is_empty() => record.addresses.push(value),
            _ => {}
        }
    }
    record.into_iter().for_each(|record| record.add_to(people));
}
