//! Builds a table by filling in the templates of `entries` for each record that a command prints.
//!
//! A template such as `{mail} {mailHost}` gives a key and a value. Its fields are the names of LDIF
//! attributes, or else the numbers of tab-separated columns.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use ppsw_mail::AddrSpec;
use ppsw_sys::command::OUTPUT_BYTES_MAX;

use super::{
    entries::{Entry, SEPARATOR, one_line},
    error::OutputError,
    ldif,
    skipped::Skipped,
};

/// The ways in which PostgreSQL and MySQL print a column without a value.
const NULLS: [&str; 3] = ["", "\\N", "NULL"];

/// Approximate memory of a text, apart from its characters.
const STRING_OVERHEAD_BYTES: usize = 32;

/// A template split at its braces, so that literal text and field names alternate.
/// For example, `{uid}@store` becomes `["", "uid", "@store"]`.
type Template<'a> = Vec<&'a str>;

/// The two halves of an item in `entries`.
struct EntryTemplate<'a> {
    key: Template<'a>,
    value: Template<'a>,
}

/// An LDIF entry, or a row of columns.
#[derive(Default)]
struct Record<'a> {
    /// The values, by the names of their fields.
    values: BTreeMap<&'a str, Vec<String>>,
    /// The fields of which a value was skipped.
    damaged_fields: BTreeSet<&'a str>,
}

#[derive(Default)]
struct Builder<'a> {
    templates: Vec<EntryTemplate<'a>>,
    /// If this is set, only addresses in these domains become keys.
    domains: Option<&'a [String]>,
    /// The values of each key. They are sorted, because servers return records in any order. A key
    /// has none if all were skipped.
    table: BTreeMap<String, BTreeSet<String>>,
    skipped: Skipped,
    /// The estimated memory of the table so far.
    memory_bytes: usize,
}

/// Returns the entries of the table, and the items that were skipped. As in Postfix, a key has the
/// values of all its records.
///
/// # Errors
/// A template is malformed, the answer is incomplete, or the table would be too large.
pub(super) fn table(
    text: &str,
    entries: &[String],
    domains: Option<&[String]>,
) -> Result<(Vec<Entry<'static>>, Skipped), OutputError> {
    let mut builder = Builder { domains, ..Builder::default() };
    let mut fields = BTreeSet::new();
    for entry in entries {
        let (key, value) = entry.split_once(' ').unwrap_or((entry, "OK"));
        fields.extend(field_names(&parse_template(entry)?));
        builder
            .templates
            .push(EntryTemplate { key: parse_template(key)?, value: parse_template(value)? });
    }

    if fields.iter().all(|field| field.parse::<usize>().is_ok()) {
        builder.read_rows(text, &fields)?;
    } else {
        builder.read_ldif(text, &fields)?;
    }

    let entries = builder.table.into_iter().map(|(key, values)| Entry {
        key: key.into(),
        has_lost_values: values.is_empty(),
        values: values.into_iter().map(Cow::Owned).collect(),
        separator: SEPARATOR,
        ..Entry::default()
    });
    Ok((entries.collect(), builder.skipped))
}

/// Splits a template. Its braces must come in pairs, without nesting.
fn parse_template(text: &str) -> Result<Template<'_>, OutputError> {
    let braces: String = text.matches(['{', '}']).collect();
    if !braces.trim_start_matches("{}").is_empty() {
        return Err(OutputError::MalformedTemplate(text.to_owned()));
    }
    Ok(text.split(['{', '}']).collect())
}

fn field_names<'a>(template: &[&'a str]) -> impl Iterator<Item = &'a str> {
    template.iter().copied().skip(1).step_by(2)
}

impl<'a> Builder<'a> {
    fn key_fields(&self) -> BTreeSet<&'a str> {
        self.templates.iter().flat_map(|template| field_names(&template.key)).collect()
    }

    /// Adds a record for each LDIF entry.
    fn read_ldif(&mut self, text: &str, fields: &BTreeSet<&str>) -> Result<(), OutputError> {
        let key_fields = self.key_fields();
        let mut unseen_fields = fields.clone();
        let mut has_entries = false;
        ldif::for_each_entry(text, |name, attributes| {
            let Some(name) = name else { return Ok(()) };
            has_entries = true;
            let record = self.parse_ldif_entry(name, attributes, fields, &key_fields)?;
            for (field, values) in &record.values {
                if !values.is_empty() {
                    unseen_fields.remove(field);
                }
            }
            self.add_record(name, &record)
        })?;

        if !has_entries {
            return ldif::check_nothing_was_found(text);
        }

        // If no entry has yielded anything, a field that never had a value is the likely cause.
        if self.table.is_empty()
            && let Some(field) = unseen_fields.first()
        {
            return Err(OutputError::MissingField {
                field: (*field).to_owned(),
                found: ldif::attribute_names(text),
                skipped: std::mem::take(&mut self.skipped),
            });
        }
        Ok(())
    }

    /// Reads the `fields` of an LDIF entry. An incomplete attribute fails the whole update only if
    /// keys are made from it.
    fn parse_ldif_entry<'f>(
        &mut self,
        name: &str,
        attributes: &[(&str, &str)],
        fields: &BTreeSet<&'f str>,
        key_fields: &BTreeSet<&str>,
    ) -> Result<Record<'f>, OutputError> {
        let mut record = Record::default();
        for field in fields {
            let skipped_before = self.skipped.count;
            let values = if key_fields.contains(field) {
                ldif::values_of(attributes, field, name, &mut self.skipped)?
            } else {
                ldif::usable_values(attributes, field, name, &mut self.skipped)
            };
            if self.skipped.count > skipped_before {
                record.damaged_fields.insert(*field);
            }
            record.values.insert(*field, values);
        }
        Ok(record)
    }

    /// Adds a record for each line of tab-separated columns, which are numbered from 1.
    fn read_rows(&mut self, text: &str, fields: &BTreeSet<&str>) -> Result<(), OutputError> {
        let key_fields = self.key_fields();
        for (index, row) in text.lines().enumerate().filter(|(_, row)| !row.is_empty()) {
            let name = format!("row {}", index + 1);
            let record = self.parse_row(&name, row, fields, &key_fields);
            self.add_record(&name, &record)?;
        }
        Ok(())
    }

    /// Reads the columns of a row whose numbers are in `fields`.
    fn parse_row<'f>(
        &mut self,
        name: &str,
        row: &str,
        fields: &BTreeSet<&'f str>,
        key_fields: &BTreeSet<&str>,
    ) -> Record<'f> {
        let mut record = Record::default();
        for field in fields {
            let position = field.parse::<usize>().ok().and_then(|number| number.checked_sub(1));
            let Some(value) = position.and_then(|position| row.split('\t').nth(position)) else {
                self.skipped.note(&format!(
                    "{name}: expected a column {field}, found none; separate the columns by tabs"
                ));
                record.damaged_fields.insert(*field);
                continue;
            };
            let value = value.trim();
            if NULLS.contains(&value) {
                continue;
            }
            // Both databases print line breaks and tabs with a backslash.
            let line = if !value.contains(|c: char| c == '\\' || c.is_control()) {
                Some(value.to_owned())
            } else if key_fields.contains(field) {
                None
            } else {
                let text = value.replace("\\n", "\n").replace("\\r", "\r").replace("\\t", "\t");
                one_line(&text).filter(|line| !line.contains('\\'))
            };
            if let Some(line) = line {
                record.values.insert(*field, vec![line]);
            } else {
                self.skipped.add(name, "one line of text without a backslash", value);
                record.damaged_fields.insert(*field);
            }
        }
        record
    }

    /// Adds the table entries that the templates yield for a record. `name` identifies the record
    /// in messages.
    fn add_record(&mut self, name: &str, record: &Record<'_>) -> Result<(), OutputError> {
        for template in &self.templates {
            let values = expand_template(&template.value, record)?;
            let has_lost_values =
                field_names(&template.value).any(|field| record.damaged_fields.contains(field));
            for key in expand_template(&template.key, record)? {
                if self.domains.is_some_and(|domains| !is_address_in(&key, domains)) {
                    continue;
                }
                if !ldif::is_key(&key) {
                    self.skipped.add(name, "a name, an address or a network as the key", &key);
                    continue;
                }
                if has_lost_values {
                    count_memory(&mut self.memory_bytes, key.len())?;
                    self.table.entry(key.to_lowercase()).or_default();
                }
                for value in &values {
                    count_memory(&mut self.memory_bytes, key.len() + value.len())?;
                    self.table.entry(key.to_lowercase()).or_default().insert(value.clone());
                }
            }
        }
        Ok(())
    }
}

fn is_address_in(key: &str, domains: &[String]) -> bool {
    let address = AddrSpec::new(key);
    !address.local().is_empty()
        && domains.iter().any(|domain| address.domain().eq_ignore_ascii_case(domain))
}

/// Returns a text for each combination of the values of the template's fields.
fn expand_template(template: &[&str], record: &Record<'_>) -> Result<Vec<String>, OutputError> {
    let mut texts = vec![String::new()];
    for (index, piece) in template.iter().enumerate() {
        if index.is_multiple_of(2) {
            // The even pieces are literal text.
            texts.iter_mut().for_each(|text| text.push_str(piece));
            continue;
        }
        let mut memory_bytes = 0;
        for text in std::mem::take(&mut texts) {
            for value in record.values.get(piece).into_iter().flatten() {
                count_memory(&mut memory_bytes, text.len() + value.len())?;
                texts.push(format!("{text}{value}"));
            }
        }
    }
    Ok(texts)
}

/// Adds a text to the memory in use, and fails above the limit. Limiting the command's output is
/// not enough, because fields with many values multiply.
fn count_memory(memory_bytes: &mut usize, length: usize) -> Result<(), OutputError> {
    *memory_bytes += STRING_OVERHEAD_BYTES + length;
    if *memory_bytes as u64 > OUTPUT_BYTES_MAX {
        return Err(OutputError::TooLarge);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::table;
    use crate::commands::entries::text;

    #[test]
    fn rows_with_one_key_are_joined_and_odd_ones_are_skipped() {
        let rows = "Team\tb@x\nteam\ta@x\nnone\t\\N\nNULL\tc@x\nteam\tc@x\\nroot d@x\na b\tOK\n";
        let (entries, skipped) = table(rows, &["{1} {2}".to_owned()], None).unwrap();
        assert_eq!(text(&entries), "team : a@x, b@x\n");
        assert_eq!(skipped.count, 2);
    }

    #[test]
    fn keys_in_other_domains_are_left_out() {
        let ldif = "dn: uid=a\nuid: a\nmail: anna@X.example\nmail: anna@home.example\n\n";
        let entries = ["{mail} {uid}@store".to_owned()];
        let (entries, _) = table(ldif, &entries, Some(&["x.example".to_owned()])).unwrap();
        assert_eq!(text(&entries), "anna@x.example : a@store\n");
    }
}
