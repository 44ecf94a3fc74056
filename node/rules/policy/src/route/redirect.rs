//! Parses the data of redirect routers. It may contain only addresses, and nothing that runs a
//! program or writes a file.
//!
//! The data has the syntax of an alias file: addresses separated by commas, `:fail: text`, [`DEFER`]
//! or `:blackhole:`. One parser, [`parts`], serves two uses: [`items`] splits plain text, and
//! [`Redirection`] reads a filled template, in which client input never counts as syntax.
//!
//! A [`Misfit`] is the error for a value that is not valid where it stands.

use ppsw_mail::{AddrSpec, smtp::mailbox_fault};

pub use crate::language::mapping::DEFER;
use crate::{
    files,
    language::{
        filled::Span,
        mapping::failure,
        slots::{Meaning, Misfit, NewAddress, Wording, bracketed},
        template::{Facts, Piece, Template},
    },
};

/// The longest label of a domain (RFC 1035 §2.3.4).
const LABEL_BYTES_MAX: usize = 63;

/// One item of redirection data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item<'a> {
    Address(&'a str),
    /// `:fail: text`
    Fail(&'a str),
    /// An item that is not allowed here, such as a pipe.
    Forbidden(&'a str),
}

/// Splits data into its items: addresses separated by commas, or a special item that takes the rest
/// of the text. Empty data has no items.
pub fn items(data: &str) -> Vec<Item<'_>> {
    let items = parts(data.into()).into_iter().map(|part| match part {
        Part::Address(text) => Item::Address(text.shown()),
        Part::Fail(text) => Item::Fail(text.shown()),
        Part::Forbidden(text) => Item::Forbidden(text.shown()),
    });
    items.collect()
}

/// Whether data throws the mail away.
pub fn is_blackhole(data: &str) -> bool {
    data.trim().eq_ignore_ascii_case(":blackhole:")
}

/// The meaning of redirection data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Redirection {
    Addresses(Vec<NewAddress>),
    Fail(Wording),
    Blackhole,
    /// A table has supplied [`DEFER`] for the data, or for a part of it.
    Defer,
    /// This item is not allowed.
    Forbidden(String),
}

impl Redirection {
    /// Reads the lines of a list table. Members can add themselves to it, so `:blackhole:` is not
    /// allowed there.
    pub(super) fn of_lines(lines: &[String]) -> Result<Self, Misfit> {
        Self::of_parts(lines.iter().flat_map(|line| parts(line.as_str().into())))
    }

    fn of_parts<'a>(parts: impl IntoIterator<Item = Part<'a>>) -> Result<Self, Misfit> {
        let mut addresses = Vec::new();
        for part in parts {
            match part {
                Part::Address(text) => addresses.push(NewAddress::read(text)?),
                Part::Fail(text) => return Ok(Self::Fail(Wording::of(text))),
                Part::Forbidden(text) => return Ok(Self::Forbidden(text.shown().to_owned())),
            }
        }
        Ok(Self::Addresses(addresses))
    }

    /// Returns the reasons why mail for its items cannot be delivered.
    pub(super) fn faults(&self, allow_fail: bool) -> Vec<String> {
        match self {
            Self::Addresses(addresses) => {
                let texts = addresses.iter().map(NewAddress::without_default_domain);
                texts.filter_map(|text| Item::Address(&text).fault(allow_fail)).collect()
            }
            Self::Fail(Wording(text)) => Vec::from_iter(Item::Fail(text).fault(allow_fail)),
            Self::Forbidden(text) => Vec::from_iter(Item::Forbidden(text).fault(allow_fail)),
            Self::Blackhole | Self::Defer => Vec::new(),
        }
    }
}

/// Returns what a table has supplied for a domain, if that has an `@`. The template's own `@` would
/// become part of a local part, so the mail would go to an address that nobody has.
pub(super) fn address_for_domain(to: &Template<Redirection>, facts: &dyn Facts) -> Option<String> {
    to.pieces().array_windows().find_map(|pair| {
        let [Piece::Text(before), lookup @ (Piece::Table { .. } | Piece::Search { .. })] = pair
        else {
            return None;
        };
        let value =
            Template::of_piece(before.ends_with('@').then(|| lookup.clone())?).fill(facts)?;
        value.split(',').next()?.contains('@').then_some(value)
    })
}

impl Meaning for Redirection {
    fn read(data: Span<'_>) -> Result<Self, Misfit> {
        // Client input must not be able to spell `:blackhole:`.
        if data.has_only_empty_values() && is_blackhole(data.shown()) {
            return Ok(Self::Blackhole);
        }
        let parts = parts(data);
        if data.shown().contains(DEFER) && parts.iter().any(Part::defers) {
            return Ok(Self::Defer);
        }
        Self::of_parts(parts)
    }
}

/// An [`Item`] whose text still marks the parts that come from the client.
enum Part<'a> {
    Address(Span<'a>),
    Fail(Span<'a>),
    Forbidden(Span<'a>),
}

impl Part<'_> {
    /// Whether a table has put [`DEFER`] in the place of the address, or of a part of it.
    fn defers(&self) -> bool {
        let (Self::Address(text) | Self::Forbidden(text)) = self else { return false };
        text.unquoted_chars().map(|(_, c)| c).collect::<String>().contains(DEFER)
    }
}

/// Splits data at its commas. A special item, which begins with `:`, takes all the remaining text.
fn parts(data: Span<'_>) -> Vec<Part<'_>> {
    let mut found = Vec::new();
    let mut start = 0;
    for item in data.split_outside_quotes(|c| c == ',') {
        if item.trim().written_start().starts_with(':') {
            let rest = data.slice(start..data.len()).trim();
            match failure(rest) {
                Some(reason) => found.push(Part::Fail(reason)),
                None => found.push(Part::Forbidden(rest)),
            }
            break;
        }
        if !item.trim().is_empty() {
            found.push(classify_address(item.trim()));
        }
        start += item.len() + ",".len();
    }
    found
}

/// Classifies an item as an address, which may be written as `Name <address>`, or as forbidden.
fn classify_address(item: Span<'_>) -> Part<'_> {
    let address = bracketed(item).unwrap_or(item);
    let start = address.written_start();
    let has_space = address.written_chars().any(|(_, c)| c == ' ') && !start.starts_with('"');
    // The pipes, files and includes of an alias file are not supported.
    if start.starts_with(['|', '/', ':', '.']) || has_space {
        return Part::Forbidden(item);
    }
    Part::Address(address)
}

impl Item<'_> {
    /// Returns the reason why mail for this item cannot be delivered, with a correction. Returns
    /// `None` if the syntax is correct.
    pub fn fault(&self, allow_fail: bool) -> Option<String> {
        match self {
            Self::Address(text) if is_plain(text) => None,
            Self::Address(text) => address_fault(text),
            Self::Fail(_) if allow_fail => None,
            Self::Fail(_) => Some(
                "`:fail:` is only for routers with allow-fail=#true; remove the entry: mail for it is refused then"
                    .to_owned(),
            ),
            Self::Forbidden(text) => Some(format!("{text:?} {}", explain_forbidden(text))),
        }
    }
}

/// Explains an item that is not an address.
fn explain_forbidden(text: &str) -> &'static str {
    match text.trim_start_matches('"').as_bytes() {
        [b'|', ..] => {
            "would run a program; write an address, or use a pipe transport (docs/reference/routing.md)"
        }
        [b'/' | b'.', ..] => "would write to a file; write an address",
        [b':', ..] if text.to_ascii_lowercase().contains(":include:") => {
            "would read a file; write its addresses here, separated by commas"
        }
        _ if is_blackhole(text) => {
            "is not possible here; it must be the only item of an entry for a `redirect` router"
        }
        [b':', ..] => "is not possible here; write an address",
        _ => "is not an address; separate addresses by commas",
    }
}

/// Whether an address has a simple form that is certainly valid. Most have.
pub(crate) fn is_plain(text: &str) -> bool {
    let Some((local, domain)) = AddrSpec::new(text).parts() else { return false };
    !local.is_empty()
        && local.bytes().all(|byte| is_word_byte(byte) || matches!(byte, b'.' | b'+'))
        && domain.len() <= LABEL_BYTES_MAX
        && domain.split('.').all(|label| !label.is_empty() && label.bytes().all(is_word_byte))
}

const fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')
}

/// Returns the fault of an address. A bare local part is valid: it belongs to `qualify_domain`.
fn address_fault(text: &str) -> Option<String> {
    if let Some(c) = files::typographic_quote(text) {
        return Some(format!(
            "{text:?} has {c} in it; write plain quotation marks and apostrophes, or none"
        ));
    }

    // Check the domain and the local part separately, each with a dummy for the other half.
    let (local, domain) = AddrSpec::new(text).parts_or("qualified");
    if local.is_empty() || domain.is_empty() {
        return Some(format!("{text:?} lacks a part; write local-part@domain"));
    }
    if let Some(fault) = mailbox_fault(&format!("x@{domain}")) {
        return Some(format!("{text:?} cannot be delivered to ({fault}); write local-part@domain"));
    }
    local_part_fault(text, local)
}

/// Returns the fault of `local`, which is the local part of the address `text`.
fn local_part_fault(text: &str, local: &str) -> Option<String> {
    if let Some(quoted) = local.strip_prefix('"') {
        if !text.contains('@') && quoted.starts_with(['|', '/', ':']) {
            return Some(format!("{text:?} {}", explain_forbidden(local)));
        }
        let fault = mailbox_fault(&format!("{local}@x"))?;
        return Some(format!("{text:?} cannot be delivered to ({fault})"));
    }
    let invalid_char = local.chars().find(|c| needs_quotes(*c))?;
    Some(format!("{text:?} has {invalid_char:?} in it; separate addresses by commas"))
}

fn needs_quotes(c: char) -> bool {
    c.is_whitespace() || c.is_control() || "<>()[],;:\\\"@".contains(c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undeliverable_items_have_a_reason() {
        for good in [
            "",
            "a@x",
            "A Person <a@x.example>, root, b@[192.0.2.1]",
            r#""a, b"@x"#,
            "o'brien@x.example",
            "müller@bücher.example",
            "a..b@docomo.ne.jp",
            "_x@my_host",
        ] {
            let faults: Vec<_> = items(good).iter().filter_map(|item| item.fault(false)).collect();
            assert!(faults.is_empty(), "{good}: {faults:?}");
        }
        let long = format!("{}@x.example", "a".repeat(70));
        assert_eq!(Item::Address(&long).fault(false), None, "the next host may take it");
        for (bad, expected) in [
            (r#""|/usr/bin/vacation fred""#, "would run a program"),
            ("|/bin/sh", "would run a program"),
            ("/var/mail/x", "would write to a file"),
            (":include:/etc/list", "would read a file"),
            (r#"":include:/etc/list""#, "would read a file"),
            (":blackhole:", "not possible"),
            (":fail: gone", "allow-fail"),
            ("a@x; b@y", "separate addresses by commas"),
            ("a@x;b@y", "has '@' in it; separate addresses by commas"),
            ("a@x b@y", "separate addresses by commas"),
            ("a@x..y", "malformed domain"),
            ("nobody@", "lacks a part"),
            ("“a”@x.example", "has “ in it"),
            ("o’brien@x.example", "has ’ in it"),
            ("a@b@x.example", "has '@' in it"),
        ] {
            let fault = items(bad).iter().find_map(|item| item.fault(false)).unwrap_or_default();
            assert!(fault.contains(expected), "{bad}: {fault:?}");
        }
        assert_eq!(items(":fail: gone")[0].fault(true), None);
    }

    #[test]
    fn addresses_and_special_items_are_parsed() {
        use Item::{Address, Fail, Forbidden};
        for (data, expected) in [
            ("", vec![]),
            ("a@x", vec![Address("a@x")]),
            ("a@x, b@y,c ,", vec![Address("a@x"), Address("b@y"), Address("c")]),
            (r#""a,b"@x, c@x"#, vec![Address(r#""a,b"@x"#), Address("c@x")]),
            ("A Person <a@x>", vec![Address("a@x")]),
            (":fail: gone, see x", vec![Fail("gone, see x")]),
            (":FAIL:gone", vec![Fail("gone")]),
            (":blackhole:", vec![Forbidden(":blackhole:")]),
            (":include:/etc/passwd", vec![Forbidden(":include:/etc/passwd")]),
            ("a@x, |/bin/sh", vec![Address("a@x"), Forbidden("|/bin/sh")]),
            ("/etc/passwd", vec![Forbidden("/etc/passwd")]),
            ("two words@x", vec![Forbidden("two words@x")]),
            (":", vec![Forbidden(":")]),
            ("<", vec![Address("<")]),
        ] {
            assert_eq!(items(data), expected, "{data}");
        }
    }

    #[test]
    fn only_a_bare_defer_makes_mail_wait() {
        let defers = |data: &str| Redirection::read(data.into()).ok() == Some(Redirection::Defer);
        for data in [":defer:", "a@:defer:", "a@x, b.:defer:@x"] {
            assert!(defers(data), "{data}");
        }
        for data in [r#""re:defer:"@x"#, "Team :defer: <a@x>", ":fail: see :defer:"] {
            assert!(!defers(data), "{data}");
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_text_is_parsed(text in ".{0,80}") {
            let _ = items(&text);
        }
    }
}
