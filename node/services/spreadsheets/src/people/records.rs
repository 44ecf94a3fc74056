//! Reads the formats that have several lines for each person: Sympa's dumps and vCards.

use super::collector::Collector;
use crate::report::{RowStatus, quoted};

/// The number of lines by which a dump of Sympa is recognized.
const SAMPLE_LINES: usize = 12;

const VCARD_START: &str = "BEGIN:VCARD";

/// One person.
#[derive(Default)]
struct Record<'a> {
    /// The number of the record's first line.
    row: usize,
    name: &'a str,
    addresses: Vec<&'a str>,
}

impl Record<'_> {
    fn add_to(self, people: &mut Collector) {
        if self.addresses.is_empty() {
            let text = format!("the contact {} has no mail address", quoted(self.name));
            return people.report.add(self.row, RowStatus::Skipped, text);
        }
        // A vCard escapes the commas in a name.
        people.add_field(self.row, &self.addresses.join(", "), &self.name.replace("\\,", ","));
    }
}

/// Whether a text is Sympa's `member.dump`: paragraphs with a line `key value` for each attribute.
pub(super) fn is_sympa(text: &str) -> bool {
    let mut sample = text.lines().map(str::trim).filter(|line| !line.is_empty()).take(SAMPLE_LINES);
    let has_email = sample.clone().any(|line| key_of(line) == "email" && line.contains('@'));
    has_email && sample.all(|line| line.starts_with('#') || is_attribute(line))
}

fn key_of(line: &str) -> &str {
    line.split_whitespace().next().unwrap_or_default()
}

fn is_attribute(line: &str) -> bool {
    key_of(line).bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
}

pub(super) fn read_sympa(text: &str, people: &mut Collector) {
    let mut record: Option<Record<'_>> = None;
    for (row, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() {
            if let Some(record) = record.take() {
                record.add_to(people);
            }
        } else if !line.starts_with('#') {
            let record = record.get_or_insert_with(|| Record { row, ..Record::default() });
            read_sympa_attribute(row, line, record, people);
        }
    }
    if let Some(last) = record {
        last.add_to(people);
    }
}

/// Stores an address or a name (`gecos`) in `record`, and reports attributes that need attention.
fn read_sympa_attribute<'a>(
    row: usize,
    line: &'a str,
    record: &mut Record<'a>,
    people: &mut Collector,
) {
    match line.split_once(char::is_whitespace).unwrap_or((line, "")) {
        ("email", address) => record.addresses.push(address),
        ("gecos", name) => record.name = name,
        ("reception", "nomail") | ("suspend", "1") => {
            let text =
                format!("this member gets no mail from Sympa ({line}), but will get it here");
            people.report.add(row, RowStatus::Used, text);
        }
        _ if line.contains('@') => {
            people.report.add(
                row,
                RowStatus::Skipped,
                format!("{} is not an email line of Sympa", quoted(line)),
            );
        }
        _ => {}
    }
}

/// Whether a text consists of vCards (RFC 6350), as address books export them.
pub(super) fn is_vcard(text: &str) -> bool {
    let start = text.trim_start().get(..VCARD_START.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(VCARD_START))
}

/// A line of a vCard, together with the indented lines that continue it.
struct UnfoldedLine {
    /// The number of its first line in the file.
    row: usize,
    line: String,
}

fn unfold(text: &str) -> Vec<UnfoldedLine> {
    let mut unfolded: Vec<UnfoldedLine> = Vec::new();
    for (row, line) in (1..).zip(text.lines()) {
        if let Some(rest) = line.strip_prefix([' ', '\t'])
            && let Some(last) = unfolded.last_mut()
        {
            last.line.push_str(rest);
        } else {
            unfolded.push(UnfoldedLine { row, line: line.to_owned() });
        }
    }
    unfolded
}

/// Removes the group and the parameters from a key: `item1.EMAIL;TYPE=WORK` becomes `EMAIL`.
fn property_name(key: &str) -> &str {
    let without_parameters = key.split(';').next().unwrap_or_default();
    without_parameters.rsplit('.').next().unwrap_or_default()
}

pub(super) fn read_vcards(text: &str, people: &mut Collector) {
    let unfolded = unfold(text);
    let mut record: Option<Record<'_>> = None;
    for UnfoldedLine { row, line } in &unfolded {
        let (key, value) = line.split_once(':').unwrap_or((line, ""));
        let key = property_name(key);
        if key.eq_ignore_ascii_case("BEGIN") {
            if let Some(previous) = record {
                previous.add_to(people);
            }
            record = Some(Record { row: *row, ..Record::default() });
        } else if let Some(record) = &mut record {
            match key.to_ascii_uppercase().as_str() {
                "FN" => record.name = value,
                "EMAIL" if !value.trim().is_empty() => record.addresses.push(value),
                _ => {}
            }
        }
    }
    if let Some(last) = record {
        last.add_to(people);
    }
}
