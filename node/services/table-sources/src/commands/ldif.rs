//! Builds a table from LDIF (RFC 2849), as `ldapsearch -LLL` prints it.
//!
//! Empty lines separate the *entries*. Each has a distinguished name (`dn`) and *attributes*, with
//! one line for each value: `name: text`, `name:: base64` or `name:< URL`. Lines are passed around
//! as pairs that are split at the first colon.
//!
//! A bad value is skipped, and noted in [`Skipped`]. An answer that may lack whole keys is an
//! error, because mail for those would bounce.

use std::{borrow::Cow, collections::BTreeSet};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use ppsw_policy::{limits::TABLE_KEY_BYTES_MAX, tables::line};

use super::{
    entries::{self, Entry},
    error::OutputError,
    skipped::Skipped,
};

/// Attributes of Active Directory whose values begin with a type, as in `SMTP:a@example.org`.
const TYPED_ADDRESSES: [&str; 2] = ["proxyAddresses", "targetAddress"];

/// Standard attributes with two names (RFC 4519, RFC 4524). A server answers with the first,
/// whichever was requested.
const SYNONYMS: [[&str; 2]; 8] = [
    ["mail", "rfc822Mailbox"],
    ["uid", "userid"],
    ["cn", "commonName"],
    ["sn", "surname"],
    ["givenName", "gn"],
    ["dc", "domainComponent"],
    ["o", "organizationName"],
    ["ou", "organizationalUnitName"],
];

/// Attributes that an error names as examples.
const NAMES_MAX: usize = 20;

/// Without `-LLL`, ldapsearch prints lines with these names even if it finds nothing.
const FRAMING: [&str; 6] = ["version:", "search:", "result:", "ref:", "control:", "pagedresults:"];

/// Returns each value of `key_attribute` with all values of `value_attribute`. The keys are sorted,
/// because servers return entries in any order.
///
/// # Errors
/// The answer is incomplete, or none of its entries can be used.
pub(super) fn table(
    text: &str,
    key_attribute: &str,
    value_attribute: Option<&str>,
) -> Result<(Vec<Entry<'static>>, Skipped), OutputError> {
    let mut builder = Builder { key_attribute, value_attribute, ..Builder::default() };
    for_each_entry(text, |dn, attributes| builder.add_entry(dn, attributes))?;
    let Builder { mut rows, skipped, has_entries, has_keys, .. } = builder;

    if !has_entries && rows.is_empty() {
        check_nothing_was_found(text)?;
    }
    if has_entries && rows.is_empty() {
        let (setting, attribute) = match value_attribute {
            Some(attribute) if has_keys => ("ldif_value", attribute),
            _ => ("ldif_key", key_attribute),
        };
        return Err(OutputError::MissingAttribute {
            attribute: attribute.to_owned(),
            setting,
            found: attribute_names(text),
            skipped,
        });
    }

    rows.sort_unstable_by(|a, b| (&a.key, &a.values).cmp(&(&b.key, &b.values)));
    Ok((entries::merged(rows), skipped))
}

/// Checks that a text without entries is the answer to a search, and not an error message.
pub(super) fn check_nothing_was_found(text: &str) -> Result<(), OutputError> {
    // A line that begins with a space continues the one before it.
    let mut lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with([' ', '#']));
    if lines.all(|line| FRAMING.iter().any(|name| line.starts_with(name))) {
        return Ok(());
    }
    Err(OutputError::OnlyOtherText)
}

/// The rows of a table while the entries are being read.
#[derive(Default)]
struct Builder<'a> {
    key_attribute: &'a str,
    /// `None` for a table that has only keys.
    value_attribute: Option<&'a str>,
    rows: Vec<Entry<'static>>,
    skipped: Skipped,
    /// Whether any entry had a distinguished name. If not, an empty table is no error.
    has_entries: bool,
    /// Whether any key was valid. If so, an empty table is blamed on the `value_attribute`.
    has_keys: bool,
}

impl Builder<'_> {
    /// Adds a row for each valid key of an entry, unless the entry lacks the required values.
    fn add_entry(
        &mut self,
        dn: Option<&str>,
        attributes: &[(&str, &str)],
    ) -> Result<(), OutputError> {
        self.has_entries |= dn.is_some();
        let dn = dn.unwrap_or_default();
        let keys = values_of(attributes, self.key_attribute, dn, &mut self.skipped)?;
        let skipped_before = self.skipped.count;
        let values = self
            .value_attribute
            .map(|wanted| usable_values(attributes, wanted, dn, &mut self.skipped));
        let has_lost_values = self.skipped.count > skipped_before;
        for key in keys {
            if !is_key(&key) {
                self.skipped.add(dn, "a short key without blanks, `:` or a leading `#`", &key);
                continue;
            }
            self.has_keys = true;
            if values.as_ref().is_some_and(Vec::is_empty) && !has_lost_values {
                continue;
            }
            self.rows.push(Entry {
                key: key.into(),
                values: values.iter().flatten().cloned().map(Cow::Owned).collect(),
                separator: ": ",
                has_lost_values,
                ..Entry::default()
            });
        }
        Ok(())
    }
}

/// Lists the attributes that an answer contains, for the error about a missing one.
pub(super) fn attribute_names(text: &str) -> String {
    let lines = text.lines().filter(|line| !line.starts_with([' ', '#']));
    let mut names = BTreeSet::new();
    for (name, _) in lines.filter_map(|line| line.split_once(':')) {
        if names.len() < NAMES_MAX && is_key(name) {
            names.insert(name);
        }
    }
    Vec::from_iter(names).join(", ")
}

/// Calls `visit` with the distinguished name and the attributes of every entry.
pub(super) fn for_each_entry(
    text: &str,
    mut visit: impl FnMut(Option<&str>, &[(&str, &str)]) -> Result<(), OutputError>,
) -> Result<(), OutputError> {
    let text = text.replace("\r\n", "\n");
    // A line that begins with a space continues the one before it.
    let text = text.replace("\n ", "");
    for entry in text.split("\n\n") {
        let attributes = entry.lines().filter(|line| !line.starts_with('#'));
        let attributes: Vec<_> = attributes.filter_map(|line| line.split_once(':')).collect();
        if let Some(result) = search_failure(&attributes) {
            return Err(OutputError::IncompleteSearch(result.to_owned()));
        }
        let name = attributes.iter().find(|(attribute, _)| attribute.eq_ignore_ascii_case("dn"));
        visit(name.map(|(_, name)| name.trim()), &attributes)?;
    }
    Ok(())
}

/// Returns the result line of a failed search, which `ldapsearch` prints unless it is given `-L`.
fn search_failure<'a>(attributes: &[(&str, &'a str)]) -> Option<&'a str> {
    let results = attributes.iter().filter(|(name, _)| *name == "result");
    results.map(|(_, result)| result.trim()).find(|result| {
        let code = result.split(' ').next().and_then(|code| code.parse::<i32>().ok());
        code.is_some_and(|code| code != 0)
    })
}

/// Whether a text can be written as the key of a table.
pub(super) fn is_key(text: &str) -> bool {
    (1..=TABLE_KEY_BYTES_MAX).contains(&text.len())
        && !text.starts_with('#')
        && (!text.contains(|c: char| c == ':' || c.is_whitespace()) || line::net(text).is_some())
}

/// Keeps the first of the texts that differ only in case.
fn dedup_ignoring_case(mut texts: Vec<String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    texts.retain(|text| seen.insert(text.to_lowercase()));
    texts
}

fn is_same_attribute(one: &str, other: &str) -> bool {
    one.eq_ignore_ascii_case(other)
        || SYNONYMS.iter().any(|names| has_name(names, one) && has_name(names, other))
}

fn has_name(names: &[&str], wanted: &str) -> bool {
    names.iter().any(|name| name.eq_ignore_ascii_case(wanted))
}

/// Returns the values of an attribute that supplies no keys. An error of [`values_of`] then affects
/// only this entry, so it is noted in `skipped`, and no values are returned.
pub(super) fn usable_values(
    attributes: &[(&str, &str)],
    wanted: &str,
    entry: &str,
    skipped: &mut Skipped,
) -> Vec<String> {
    read_values(attributes, wanted, entry, skipped, entries::one_line).unwrap_or_else(|error| {
        skipped.note(&error.to_string());
        Vec::new()
    })
}

/// Returns all values of the attribute `wanted`, which supplies keys. `entry` names the entry in
/// errors.
pub(super) fn values_of(
    attributes: &[(&str, &str)],
    wanted: &str,
    entry: &str,
    skipped: &mut Skipped,
) -> Result<Vec<String>, OutputError> {
    let as_line = |text: &str| (!text.contains(char::is_control)).then(|| text.trim().to_owned());
    read_values(attributes, wanted, entry, skipped, as_line)
}

/// Returns those values of an attribute of which `as_line` makes one line.
fn read_values(
    attributes: &[(&str, &str)],
    wanted: &str,
    entry: &str,
    skipped: &mut Skipped,
    as_line: fn(&str) -> Option<String>,
) -> Result<Vec<String>, OutputError> {
    let is_typed = has_name(&TYPED_ADDRESSES, wanted);
    let mut values = Vec::new();
    let mut ranges = BTreeSet::new();
    for (attribute, content) in attributes {
        // Options such as `;lang-en` follow the name.
        let mut options = attribute.split(';');
        if !options.next().is_some_and(|name| is_same_attribute(name, wanted)) {
            continue;
        }
        ranges.extend(options.filter_map(range_of_option));

        if content.starts_with('<') {
            return Err(OutputError::UrlValue { entry: entry.to_owned() });
        }
        let Some(text) = decode(content).as_deref().and_then(as_line) else {
            skipped.add(entry, "one line of text in UTF-8", content);
            continue;
        };
        if is_typed {
            values.extend(smtp_address(text, entry, skipped));
        } else {
            values.push(text);
        }
    }

    if !ranges.is_empty() && !ranges_are_complete(&ranges) {
        let ranges = Vec::from_iter(ranges).join(" and ");
        return Err(OutputError::PartialRange {
            entry: entry.to_owned(),
            attribute: wanted.to_owned(),
            ranges,
        });
    }
    Ok(dedup_ignoring_case(values))
}

/// Returns `0-1499` for the option `range=0-1499`, which marks a part of an attribute's values.
fn range_of_option(option: &str) -> Option<&str> {
    let (name, range) = option.split_once('=')?;
    name.eq_ignore_ascii_case("range").then_some(range)
}

/// Turns `SMTP:a@example.org` into `a@example.org`. A value without a type stays as it is.
fn smtp_address(text: String, entry: &str, skipped: &mut Skipped) -> Option<String> {
    let Some((kind, address)) = text.split_once(':') else { return Some(text) };
    // X.500 and SIP addresses, for example, receive no mail by SMTP.
    if !kind.eq_ignore_ascii_case("smtp") {
        return None;
    }
    let address = address.trim();
    if address.is_empty() || address.contains(char::is_whitespace) {
        skipped.add(entry, "an address without blanks", &text);
        return None;
    }
    Some(address.to_owned())
}

/// Whether ranges such as `0-1499` and `1500-*` leave out no value. Active Directory sends at most
/// 1,500 values at a time.
fn ranges_are_complete(ranges: &BTreeSet<&str>) -> bool {
    let sorted: BTreeSet<(u64, u64)> = ranges.iter().copied().filter_map(parse_range).collect();
    let mut first_uncovered = 0;
    for (first, last) in sorted {
        if first > first_uncovered {
            return false;
        }
        first_uncovered = first_uncovered.max(last.saturating_add(1));
    }
    first_uncovered == u64::MAX
}

/// Returns the first and the last index of a range. `*` becomes `u64::MAX`.
fn parse_range(range: &str) -> Option<(u64, u64)> {
    let (first, last) = range.split_once('-')?;
    let last = if last == "*" { u64::MAX } else { last.parse().ok()? };
    Some((first.parse().ok()?, last))
}

/// Returns a value if it is text.
fn decode(content: &str) -> Option<String> {
    match content.strip_prefix(':') {
        Some(encoded) => String::from_utf8(BASE64_STANDARD.decode(encoded.trim()).ok()?).ok(),
        None => Some(content.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use crate::commands::{entries, skipped::EXAMPLES_MAX};

    fn table(text: &str, key: &str, value: Option<&str>) -> Result<String, super::OutputError> {
        super::table(text, key, value).map(|(table, _)| entries::text(&table))
    }

    const ANSWER: &str = "dn: uid=zoe,dc=example\nuid: zoe\nmailHost: store-2.exa\n mple\n\n\
                          # a comment\ndn: uid=anna,dc=example\nUID;x-old: anna\nuid: ann\nmailHost:: c3RvcmUtMQ==\nmailHost: b\n\n\
                          dn: uid=new,dc=example\nuid: new\n";

    #[test]
    fn entries_become_lines() {
        let expected = "ann: store-1, b\nanna: store-1, b\nzoe: store-2.example\n";
        assert_eq!(table(ANSWER, "uid", Some("mailhost")).as_deref(), Ok(expected));
        let windows = ANSWER.replace('\n', "\r\n");
        assert_eq!(table(&windows, "uid", Some("mailhost")).as_deref(), Ok(expected));
        assert_eq!(table(ANSWER, "uid", None).as_deref(), Ok("ann\nanna\nnew\nzoe\n"));
        assert_eq!(table("", "uid", None).as_deref(), Ok(""));
    }

    #[test]
    fn only_smtp_addresses_of_active_directory_count() {
        let entry = "dn: cn=A\nmail: a@x\nproxyAddresses: SMTP:a@x\nproxyaddresses: smtp:anna@x\n\
                     proxyAddresses: X500:/o=Org/ou=Some Group\nproxyAddresses: sip:s@x\n";
        let by_address = table(entry, "proxyAddresses", Some("mail"));
        assert_eq!(by_address.as_deref(), Ok("a@x: a@x\nanna@x: a@x\n"));
        let by_user = table(entry, "mail", Some("proxyaddresses"));
        assert_eq!(by_user.as_deref(), Ok("a@x: a@x, anna@x\n"));
    }

    #[test]
    fn ranges_must_be_complete() {
        for (ranges, is_complete) in [
            (&["0-*"][..], true),
            (&["1500-*", "0-1499"], true),
            (&["0-1499"], false),
            (&["1500-*"], false),
            (&["0-1499", "3000-*"], false),
            (&["x"], false),
        ] {
            let members = ranges.iter().map(|range| format!("member;Range={range}: a\n"));
            let entry = format!("dn: cn=all\ncn: all\n{}", members.collect::<Vec<_>>().concat());
            let (groups, _) = super::table(&entry, "cn", Some("member")).unwrap();
            assert_eq!(groups[0].has_lost_values, !is_complete, "{ranges:?}");
            assert_eq!(groups[0].values.len(), usize::from(is_complete), "{ranges:?}");
            assert_eq!(table(&entry, "member", None).is_ok(), is_complete, "{ranges:?}");
            assert_eq!(table(&entry, "cn", None).as_deref(), Ok("all\n"));
        }
    }

    #[test]
    fn odd_values_are_skipped_and_duplicates_are_merged() {
        let odd = ["smtp:john smith@x", "smtp:", "Sales Team", "#all"];
        let odd = odd.map(|value| format!("proxyAddresses: {value}\n")).concat().repeat(5);
        let text = format!(
            "dn: cn=A\nmail: a@x\nproxyAddresses: smtp:u#EXT#@x\n{odd}proxyAddresses: SMTP:A@x\n\n\
             dn: cn=B\nmail: a@x\nproxyAddresses: smtp:a@x\n"
        );
        let (lines, skipped) = super::table(&text, "proxyAddresses", Some("mail")).unwrap();
        assert_eq!(entries::text(&lines), "A@x: a@x\nu#EXT#@x: a@x\n");
        assert_eq!((skipped.count, skipped.examples.len()), (12, EXAMPLES_MAX));
    }

    #[test]
    fn failed_search_is_refused() {
        let ended =
            |result| table(&format!("{ANSWER}\nsearch: 2\nresult: {result}\n"), "uid", None);
        assert!(ended("0 Success").is_ok());
        assert!(ended("4 Size limit exceeded").unwrap_err().to_string().contains("Size limit"));
    }

    #[test]
    fn misspelt_attribute_is_named() {
        assert!(
            table(ANSWER, "uid", Some("mailHots")).unwrap_err().to_string().contains("ldif_value")
        );
        assert!(
            table(ANSWER, "udi", Some("mailHost")).unwrap_err().to_string().contains("ldif_key")
        );
    }

    #[test]
    fn attribute_is_found_under_its_other_name() {
        let found = table("dn: cn=A\nuid: a\nmail: a@x\n", "userID", Some("rfc822Mailbox"));
        assert_eq!(found.as_deref(), Ok("a: a@x\n"));
    }

    #[test]
    fn answer_without_any_usable_value_is_an_error() {
        for entry in ["uid: a b", "uid: a:b", "uid:: //4=", "uid:: YQpi", "uid:: ?", "uid:<x"] {
            let found = table(&format!("dn: x=1\n{entry}\n"), "uid", None);
            assert!(
                found.as_ref().is_err_and(|why| why.to_string().contains("x=1")),
                "{entry}: {found:?}"
            );
        }
    }
}
