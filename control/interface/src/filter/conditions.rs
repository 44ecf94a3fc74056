//! Parses the conditions of filters as operators write them.
//!
//! A condition that cannot match anything is an error. Otherwise, a typing mistake would look like
//! an empty queue, and an unset shell variable like no condition.

use std::net::IpAddr;

use ppsw_mail::AddrSpec;

use super::{client::parse_network, pattern::Pattern};

/// The longest address has a local part of 64 bytes, an `@` and a domain.
const ADDRESS_BYTES_MAX: usize = 64 + 1 + DOMAIN_BYTES_MAX;
const DOMAIN_BYTES_MAX: usize = 255;

const EMPTY: &str = "it is empty";

/// Longest name of a user (RFC 4616 section 2).
const USER_BYTES_MAX: usize = 255;

impl Pattern {
    /// Parses a condition for the sender.
    ///
    /// # Errors
    /// A text that names the mistake and the expected form.
    pub fn sender(text: &str) -> Result<Self, String> {
        if text.trim() == "<>" {
            return Ok(Self::new("<>"));
        }
        parse_address(text).map_err(|why| {
            format!(
                "{why}; expected an address like anna@example.org, @example.org for all of a domain, or <> for bounces, \
                 with * for any characters"
            )
        })
    }

    /// Parses a condition for a recipient.
    ///
    /// # Errors
    /// A text that names the mistake and the expected form.
    pub fn recipient(text: &str) -> Result<Self, String> {
        parse_address(text).map_err(|why| {
            format!(
                "{why}; expected an address like anna@example.org, or @example.org for all of a domain, with * for any \
                 characters"
            )
        })
    }

    /// Parses a condition for the domain of a recipient.
    ///
    /// # Errors
    /// A text that names the mistake and the expected form.
    pub fn domain(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let name = parse_domain(text.strip_prefix('@').unwrap_or(text));
        name.map(Self::new).map_err(|why| {
            format!("{why}; expected a domain like example.org, with * for any characters")
        })
    }

    /// Parses a condition for the authenticated user.
    ///
    /// # Errors
    /// A text that names the mistake and the expected form.
    pub fn user(text: &str) -> Result<Self, String> {
        parse_user(text).map(Self::new).map_err(|why| {
            format!("{why}; expected the name of a user as in AUTH, with * for any characters")
        })
    }

    /// Like [`Self::user`], but [`Self::NOBODY`] selects mail that was sent without a login.
    ///
    /// # Errors
    /// A text that names the mistake and the expected form.
    pub fn user_or_nobody(text: &str) -> Result<Self, String> {
        if text == Self::NOBODY { Ok(Self::new(text)) } else { Self::user(text) }
    }

    /// Parses a condition for the client: its address or network, or its verified name.
    ///
    /// # Errors
    /// A text that names the mistake and the expected form.
    pub fn client(text: &str) -> Result<Self, String> {
        parse_client(text.trim()).map(Self::new).map_err(|why| {
            format!(
                "{why}; expected an address like 192.0.2.7, a network like 192.0.2.0/24, or a host name, with * for any \
                 characters"
            )
        })
    }

    /// Parses a destination to suspend: a domain, or the name or address of hosts.
    ///
    /// # Errors
    /// A text that names the mistake and the expected form.
    pub fn destination(text: &str) -> Result<Self, String> {
        parse_host(text.trim()).map(Self::new).map_err(|why| {
            format!(
                "{why}; expected a domain like example.org, or the name or address of a host, with * for any characters"
            )
        })
    }

    /// Parses a condition for an address in an SMTP dialogue, which may well be malformed.
    ///
    /// # Errors
    /// If it is empty.
    pub fn dialogue(text: &str) -> Result<Self, String> {
        if text.trim() == "<>" {
            return Ok(Self::new("<>"));
        }
        let address = normalise_address(text);
        if address.is_empty() {
            return Err(format!("{EMPTY}; expected an address, with * for any characters, or <>"));
        }
        Ok(Self::new(&address))
    }
}

/// Removes surrounding angle brackets, and turns `@example.org` into `*@example.org`.
fn normalise_address(text: &str) -> String {
    let text = text.trim();
    let inner = text.strip_circumfix('<', '>');
    let text = inner.map_or(text, str::trim);
    if text.starts_with('@') { format!("*{text}") } else { text.to_owned() }
}

/// Parses a pattern for addresses.
fn parse_address(text: &str) -> Result<Pattern, &'static str> {
    let text = normalise_address(text);
    if text.is_empty() {
        return Err(EMPTY);
    }
    if text.len() > ADDRESS_BYTES_MAX {
        return Err("it is longer than any address");
    }
    // Quoted local parts may contain nearly everything.
    let quoted = text.contains('"');
    let needs_quotes = text.chars().any(|c| c.is_whitespace() || "<>(),;".contains(c));
    if text.chars().any(char::is_control) || (needs_quotes && !quoted) {
        return Err("it contains characters that are invalid in an address");
    }
    match AddrSpec::new(&text).parts() {
        Some(("", _)) => Err("it has nothing before the @"),
        Some((_, "")) => Err("it has no domain"),
        Some((local, name)) => Ok(Pattern::new(&format!("{local}@{}", parse_domain(name)?))),
        None if text.contains('*') => Ok(Pattern::new(&text)),
        None => Err("it has no @"),
    }
}

/// Parses a pattern for user names.
fn parse_user(text: &str) -> Result<&str, &'static str> {
    if text.trim().is_empty() {
        Err(EMPTY)
    } else if text.len() > USER_BYTES_MAX {
        Err("it is longer than any user name")
    } else if text.chars().any(char::is_control) || text == "<>" {
        Err("no user has this name")
    } else {
        Ok(text)
    }
}

/// Parses a network or a pattern for hosts, and returns it unchanged.
fn parse_client(text: &str) -> Result<&str, &'static str> {
    if parse_network(text).is_some() {
        return Ok(text);
    }
    if text.contains('/') {
        return Err("it is not a network");
    }
    parse_host(text)?;
    Ok(text)
}

/// Parses a pattern for the name or the address of a host.
fn parse_host(text: &str) -> Result<&str, &'static str> {
    let is_ipv6_pattern = text.contains(':')
        && text.contains('*')
        && text.chars().all(|c| c.is_ascii_hexdigit() || ":.*".contains(c));
    if is_ipv6_pattern || text.parse::<IpAddr>().is_ok() { Ok(text) } else { parse_domain(text) }
}

/// Whether a character can be part of a pattern for domains, or for literals like `[192.0.2.7]`.
fn is_domain_char(c: char, is_literal: bool) -> bool {
    if c.is_control() || c.is_whitespace() {
        return false;
    }
    !c.is_ascii() || c.is_alphanumeric() || "-_.*".contains(c) || (is_literal && "[]:".contains(c))
}

/// Parses a pattern for domains, and removes a final dot.
fn parse_domain(text: &str) -> Result<&str, &'static str> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_literal = name.starts_with('[');
    if name.is_empty() {
        Err(if text.is_empty() { EMPTY } else { "it has no domain" })
    } else if name.contains('@') {
        Err("it is an address, not a domain")
    } else if name.len() > DOMAIN_BYTES_MAX {
        Err("it is longer than any domain")
    } else if name.starts_with('.') {
        Err(
            "a domain does not begin with a dot: *.example.org matches the subdomains of example.org",
        )
    } else if name.contains("..") {
        Err("it has two dots in a row")
    } else if !name.chars().all(|c| is_domain_char(c, is_literal)) {
        Err("it contains characters that are invalid in a domain")
    } else {
        Ok(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_spellings_are_accepted() {
        for (typed, text) in [
            ("anna@example.org", "anna@example.org"),
            ("<anna@example.org>", "anna@example.org"),
            (" <anna@example.org>\n", "anna@example.org"),
            ("@example.org", "*@example.org"),
            ("<@example.org>", "*@example.org"),
            ("anna@example.org.", "anna@example.org"),
            ("anna@*", "anna@*"),
            ("newsletter*", "newsletter*"),
            ("*", "*"),
            ("\"a b\"@example.org", "\"a b\"@example.org"),
            ("x@[192.0.2.1]", "x@[192.0.2.1]"),
            ("δοκιμή@παράδειγμα.gr", "δοκιμή@παράδειγμα.gr"),
        ] {
            for read in [Pattern::sender, Pattern::recipient, Pattern::dialogue] {
                let pattern = read(typed).unwrap();
                assert!(pattern.text() == text || typed.ends_with('.'), "{typed}: {pattern:?}");
                // Another node parses the result again.
                assert_eq!(read(pattern.text()), Ok(pattern));
            }
        }
        assert_eq!(Pattern::sender(" <> ").unwrap().text(), "<>");
        assert_eq!(Pattern::dialogue("postmaster").unwrap().text(), "postmaster");
        for (typed, text) in
            [("Example.org", "Example.org"), ("@example.org", "example.org"), ("*.x.", "*.x")]
        {
            assert_eq!(Pattern::domain(typed).unwrap().text(), text);
        }
        for typed in ["192.0.2.1", "2001:db8::1", "2001:db8:*", "mx_1.example.org", "[192.0.2.1]"] {
            assert_eq!(Pattern::destination(typed).unwrap().text(), typed);
            assert_eq!(Pattern::client(typed).unwrap().text(), typed);
        }
        assert_eq!(Pattern::client("192.0.2.0/24").unwrap().text(), "192.0.2.0/24");
        for typed in ["anna", "Anna O'Brien", "a@b.example", "*@b.example", "josé"] {
            assert_eq!(Pattern::user(typed).unwrap().text(), typed);
        }
    }

    #[test]
    fn impossible_conditions_are_refused() {
        let long = format!("{}@example.org", "a".repeat(400));
        for (typed, why) in [
            ("", "it is empty"),
            (" ", "it is empty"),
            ("anna", "it has no @"),
            ("example.org", "it has no @"),
            ("anna@", "it has no domain"),
            ("@", "it has no domain"),
            ("anna@.example.org", "begin with a dot"),
            ("anna@example..org", "two dots"),
            ("anna@exam ple.org", "characters"),
            ("a@b, c@d", "characters"),
            ("<anna@example.org", "characters"),
            (&long, "longer"),
        ] {
            for read in [Pattern::sender, Pattern::recipient] {
                let error = read(typed).unwrap_err();
                assert!(error.contains(why) && error.contains("; expected "), "{typed}: {error}");
            }
        }
        assert!(Pattern::recipient("<>").unwrap_err().starts_with("it is empty; expected"));
        for (typed, why) in [
            ("", "it is empty"),
            ("anna@example.org", "it is an address"),
            (".example.org", "*.example.org"),
            ("<example.org>", "characters"),
            ("http://example.org/", "characters"),
        ] {
            for read in [Pattern::domain, Pattern::destination] {
                let error = read(typed).unwrap_err();
                assert!(error.contains(why) && error.contains("; expected "), "{typed}: {error}");
            }
        }
        assert!(Pattern::dialogue("").is_err());
        for (typed, why) in [("", "empty"), (" ", "empty"), ("<>", "no user"), ("a\nb", "no user")]
        {
            let error = Pattern::user(typed).unwrap_err();
            assert!(error.contains(why) && error.contains("; expected "), "{typed}: {error}");
        }
        for (typed, why) in [
            ("", "empty"),
            ("192.0.2.0/33", "not a network"),
            ("a@b.example", "address"),
            ("a b", "characters"),
        ] {
            let error = Pattern::client(typed).unwrap_err();
            assert!(error.contains(why) && error.contains("; expected "), "{typed}: {error}");
        }
    }
}
