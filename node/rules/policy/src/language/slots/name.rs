//! Reads the domains and host names that templates make, and refuses values from the client that
//! would add anything but labels.

use std::net::IpAddr;

use ppsw_mail::{
    canonical,
    smtp::address::{is_domain, is_literal},
};

use super::{Meaning, Misfit};
use crate::language::filled::{Filled, Origin, Role, Span};

/// A domain, or an address literal. If it has no values, it is as it was written, and may be invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Domain(pub(crate) String);

impl Meaning for Domain {
    fn read(text: Span<'_>) -> Result<Self, Misfit> {
        let domain = text.meaning();
        let name = domain.strip_suffix('.').unwrap_or(&domain);
        // The canonical form counts too, because it turns some other characters into ASCII.
        let is_valid = is_domain(name) && is_domain(&canonical(name)) || is_literal(&domain);
        if is_valid || text.written().is_some() {
            Ok(Self(domain))
        } else if text.values().all(|value| value.is(Role::Domain)) {
            Err(Misfit::evasive(&domain, "a domain"))
        } else {
            Err(Misfit::new(&domain, "a domain"))
        }
    }
}

/// The labels before the zone of a DNS list. Some lists take addresses, so they need not be a domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DnsKey(pub(crate) String);

impl Meaning for DnsKey {
    fn read(text: Span<'_>) -> Result<Self, Misfit> {
        // A backslash could escape the dot before the zone.
        if text.values().any(|value| value.text.contains('\\')) {
            return Err(Misfit::new(text.shown(), "a name in a DNS list"));
        }
        Ok(Self(text.shown().to_owned()))
    }
}

/// Checks that the values in the word for one host add nothing but labels, or the digits of a port.
pub(crate) fn check_host(word: Span<'_>) -> Result<(), Misfit> {
    for value in word.values().filter(|value| !value.is(Role::Quoting)) {
        let fits = value.text.chars().all(is_host_name_char)
            || value.is(Role::Domain) && is_ip(value.text);
        let has_empty_label =
            value.text.contains("..") || value.start == 0 && value.text.starts_with('.');
        if !fits || has_empty_label {
            return Err(Misfit::new(value.text, "a part of a host name"));
        }
    }
    Ok(())
}

/// Whether a text is an address literal, with or without its brackets and its tag.
fn is_ip(text: &str) -> bool {
    is_literal(text) || is_literal(&format!("[{text}]")) || text.parse::<IpAddr>().is_ok()
}

fn is_host_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.') || !c.is_ascii()
}

/// The name of a domain, a host or a program that contains a value, and so is open to the client's
/// influence. In `mx.{local_part}.example.org`, the fixed `end` is `.example.org`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OpenName {
    /// The name up to the end of its last value.
    pub(crate) start: String,
    /// The written rest, which no value can change.
    pub(crate) end: String,
    /// Values make up the whole name: nothing but dots is written in it.
    pub(crate) is_whole: bool,
    /// The name with the origins of its values.
    pub(crate) filled: Filled,
}

impl OpenName {
    /// Returns `None` if the name contains no value.
    pub(crate) fn of(name: Span<'_>) -> Option<Self> {
        if name.has_only_empty_values() {
            return None;
        }
        let text = name.meaning();
        let start = text.strip_suffix(name.written_end()).unwrap_or(&text);
        Some(Self {
            start: start.to_owned(),
            end: text[start.len()..].to_owned(),
            is_whole: name.written_chars().all(|(_, c)| c == '.'),
            filled: name.into(),
        })
    }

    /// Returns the name or the port of a host that may have brackets, if it contains a value.
    pub(crate) fn of_host(word: Span<'_>) -> Option<Self> {
        let mut parts = word.split(&['[', ']', ':']).filter_map(Self::of);
        let first = parts.next()?;
        Some(parts.find(|part| part.is_whole).unwrap_or(first))
    }

    /// Returns the `domain` of an address that is one value, except for its written end.
    pub(super) fn in_whole_address(domain: &str, address: Span<'_>) -> Option<Self> {
        let start = domain.strip_suffix(address.written_end()).unwrap_or(domain);
        let is_spelled_out =
            address.values().all(|it| it.origin.is_some_and(|it| it.is_spelled_out));
        let mut name = Filled::default();
        name.push(start, Some(Origin { is_spelled_out, ..Origin::OTHER }));
        name.push(&domain[start.len()..], None);
        Self::of(name.span())
    }

    pub(crate) fn text(&self) -> String {
        [&*self.start, &self.end].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::filled::Filled;

    #[test]
    fn key_of_a_dns_list_need_not_be_a_domain() {
        let key = DnsKey::read(Filled::of_value("a+b@far.example").span());
        assert_eq!(key, Ok(DnsKey("a+b@far.example".to_owned())));
    }

    #[test]
    fn key_of_a_dns_list_cannot_escape_the_next_dot() {
        assert!(DnsKey::read(Filled::of_value("far\\").span()).is_err());
    }
}
