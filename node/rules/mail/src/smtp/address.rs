//! Parses the addresses in MAIL and RCPT (RFC 5321 §4.1.2, RFC 6531 §3.3). They are kept exactly as
//! given, including quotes, because a relay must pass them on unchanged.
//!
//! Each parser reads one element of the grammar from the start of a text, and returns it with the
//! rest. [`parse_path`] requires the angle brackets; [`parse_bare_path`] is for sloppy clients.

use std::net::{Ipv4Addr, Ipv6Addr};

/// Longest domain in an address (RFC 5321 §4.5.3.1.2).
pub const DOMAIN_BYTES_MAX: usize = 255;

const LABEL_BYTES_MAX: usize = 63;

/// Longest address: a local part of 64 octets and a domain of 255. RFC 5321 §4.5.3.1 requires no
/// more than that of each, and 256 in total. But schemes such as SRS and VERP create longer local
/// parts with shorter domains, so only the total is checked.
pub const ADDRESS_BYTES_MAX: usize = 64 + "@".len() + DOMAIN_BYTES_MAX;

/// A reverse-path or forward-path: the address in MAIL or RCPT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Path {
    /// `<>`.
    Null,
    /// `<postmaster>`, the only address that needs no domain (RFC 5321 §4.5.1).
    Postmaster,
    /// `local-part@domain`, as given, without a source route.
    Mailbox(String),
}

/// The reason why a path is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    #[error("address must be in angle brackets")]
    NoBrackets,
    #[error("address must contain a domain")]
    NoDomain,
    #[error("malformed source route")]
    SourceRoute,
    #[error("malformed local part")]
    LocalPart,
    #[error("address is longer than {} octets", ADDRESS_BYTES_MAX)]
    TooLong,
    #[error("malformed domain")]
    Domain,
    #[error("domain is longer than 255 octets")]
    DomainTooLong,
    #[error("malformed address literal")]
    Literal,
}

/// Parses the path at the start of `text`. Returns it with the text after the closing bracket.
pub fn parse_path(text: &str) -> Result<(Path, &str), PathError> {
    parse_bracketed(text, FinalDot::Refused)
}

/// The treatment of a dot at the end of a domain, which RFC 5321 §4.1.2 does not allow.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FinalDot {
    Refused,
    Removed,
}

/// The text that marks the end of an address.
#[derive(Clone, Copy)]
enum Terminator {
    Bracket,
    SpaceOrEnd,
}

impl Terminator {
    fn is_at_start_of(self, text: &str) -> bool {
        match self {
            Self::Bracket => text.starts_with('>'),
            Self::SpaceOrEnd => text.is_empty() || text.starts_with(' '),
        }
    }
}

/// Parses `<>`, or an address in angle brackets with an optional source route.
fn parse_bracketed(text: &str, final_dot: FinalDot) -> Result<(Path, &str), PathError> {
    let text = text.strip_prefix('<').ok_or(PathError::NoBrackets)?;
    if let Some(rest) = text.strip_prefix('>') {
        return Ok((Path::Null, rest));
    }
    let text = skip_source_route(text)?;
    let (path, rest) = parse_address(text, final_dot, Terminator::Bracket)?;
    Ok((path, rest.strip_prefix('>').ok_or(PathError::Domain)?))
}

/// Like [`parse_path`], for clients that may omit the brackets or put a name before them:
/// `a@example.org`, `Name <a@example.org>`. A dot at the end of the domain is removed.
pub fn parse_bare_path(text: &str) -> Result<(Path, &str), PathError> {
    if text.starts_with('<') {
        return parse_bracketed(text, FinalDot::Removed);
    }
    let unbracketed = parse_address(text, FinalDot::Removed, Terminator::SpaceOrEnd);
    // In `a@example.org <b@example.org>`, the first address is only a display name.
    if let Ok((_, rest)) = &unbracketed
        && !rest.trim_start().starts_with('<')
    {
        return unbracketed;
    }
    let Some(bracketed) = skip_display_name(text) else { return unbracketed };
    parse_bracketed(bracketed, FinalDot::Removed)
}

/// Parses a path that [`parse_path`] or [`parse_bare_path`] has found to lack a domain, and gives
/// it `domain`. Returns the path and the text after it.
pub(super) fn qualified_path<'a>(
    text: &'a str,
    domain: &str,
) -> Result<(Path, &'a str), PathError> {
    let text = if text.starts_with('<') { text } else { skip_display_name(text).unwrap_or(text) };
    let (local, rest) = if let Some(after_bracket) = text.strip_prefix('<') {
        let (local, rest) = parse_local_part(skip_source_route(after_bracket)?)?;
        (local, rest.strip_prefix('>').ok_or(PathError::LocalPart)?)
    } else {
        parse_local_part(skip_source_route(text)?)?
    };

    let address = format!("{local}@{domain}");
    if address.len() > ADDRESS_BYTES_MAX {
        return Err(PathError::TooLong);
    }
    Ok((Path::Mailbox(address), rest))
}

/// Finds the path in brackets after a display name. A bracket without a space or quote before it is
/// something else, as in `AUTH=<>`.
fn skip_display_name(text: &str) -> Option<&str> {
    let mut quoted = false;
    let mut previous = None;
    let mut characters = text.char_indices();
    while let Some((at, c)) = characters.next() {
        match c {
            '\\' if quoted => {
                characters.next();
            }
            '"' => quoted = !quoted,
            '<' if !quoted && matches!(previous, Some(' ' | '"')) => return Some(&text[at..]),
            _ => {}
        }
        previous = Some(c);
    }
    None
}

/// Parses `local-part@domain` or `postmaster`. If the `terminator` follows the local part, the
/// address has no domain.
fn parse_address(
    text: &str,
    final_dot: FinalDot,
    terminator: Terminator,
) -> Result<(Path, &str), PathError> {
    let (local, rest) = parse_local_part(text)?;
    if terminator.is_at_start_of(rest) {
        let postmaster = local.eq_ignore_ascii_case("postmaster");
        return if postmaster { Ok((Path::Postmaster, rest)) } else { Err(PathError::NoDomain) };
    }
    let rest = rest.strip_prefix('@').ok_or(PathError::LocalPart)?;
    let (domain, rest) = parse_domain(rest, final_dot)?;
    let address = [local, "@", domain].concat();
    if address.len() > ADDRESS_BYTES_MAX {
        return Err(PathError::TooLong);
    }
    Ok((Path::Mailbox(address), rest))
}

/// Returns an error text unless `text` is exactly `local-part@domain`.
pub fn mailbox_fault(text: &str) -> Option<String> {
    match parse_path(&format!("<{text}>")) {
        Ok((Path::Mailbox(address), "")) if address == text => None,
        Ok(_) => Some("malformed address".to_owned()),
        Err(error) => Some(error.to_string()),
    }
}

/// Skips a source route (`@a,@b:`), which servers must accept and should ignore (RFC 5321 §4.1.1.3,
/// appendix C).
fn skip_source_route(text: &str) -> Result<&str, PathError> {
    let mut rest = text;
    while let Some(after) = rest.strip_prefix('@') {
        let (_, after) =
            parse_domain(after, FinalDot::Refused).map_err(|_| PathError::SourceRoute)?;
        if let Some(mailbox) = after.strip_prefix(':') {
            return Ok(mailbox);
        }
        rest = after.strip_prefix(',').ok_or(PathError::SourceRoute)?;
        if !rest.starts_with('@') {
            return Err(PathError::SourceRoute);
        }
    }
    Ok(rest)
}

/// Splits `text` into the local part at its start and the rest.
fn parse_local_part(text: &str) -> Result<(&str, &str), PathError> {
    let end = if text.starts_with('"') {
        quoted_string_length(text).ok_or(PathError::LocalPart)?
    } else {
        // Addresses with dots in wrong places exist (`a..b@docomo.ne.jp`) and do no harm.
        text.find(|c: char| !(is_atext(c) || c == '.')).unwrap_or(text.len())
    };
    let (local, rest) = text.split_at(end);
    if local.is_empty() { Err(PathError::LocalPart) } else { Ok((local, rest)) }
}

/// Returns the length of the quoted string at the start of `text`.
fn quoted_string_length(text: &str) -> Option<usize> {
    let mut characters = text.char_indices().skip(1);
    while let Some((at, c)) = characters.next() {
        match c {
            '"' => return Some(at + 1),
            '\\' => {
                // A backslash must be followed by a printable ASCII character, which is skipped.
                let (_, escaped) = characters.next()?;
                if !matches!(escaped, ' '..='~') {
                    return None;
                }
            }
            ' '..='~' => {}
            c if !c.is_ascii() && !c.is_control() => {}
            _ => return None,
        }
    }
    None
}

/// Whether a character may be in a local part without quotes (RFC 5322 §3.2.3, RFC 6531 §3.3).
fn is_atext(c: char) -> bool {
    c.is_ascii_alphanumeric()
        || "!#$%&'*+-/=?^_`{|}~".contains(c)
        || (!c.is_ascii() && !c.is_control())
}

/// Splits `text` into the domain or address literal at its start and the rest.
fn parse_domain(text: &str, final_dot: FinalDot) -> Result<(&str, &str), PathError> {
    if text.starts_with('[') {
        let end = text.find(']').ok_or(PathError::Literal)? + 1;
        let (literal, rest) = text.split_at(end);
        return if is_literal(literal) { Ok((literal, rest)) } else { Err(PathError::Literal) };
    }

    let end = text.find(['>', ',', ':', ' ']).unwrap_or(text.len());
    let (name, rest) = text.split_at(end);
    let name = match final_dot {
        FinalDot::Removed => name.strip_suffix('.').unwrap_or(name),
        FinalDot::Refused => name,
    };
    if name.len() > DOMAIN_BYTES_MAX {
        return Err(PathError::DomainTooLong);
    }
    if is_domain(name) { Ok((name, rest)) } else { Err(PathError::Domain) }
}

/// Accepts labels of letters, digits and hyphens, of UTF-8, and of underscores, because such host
/// names exist.
pub fn is_domain(name: &str) -> bool {
    !name.is_empty() && name.split('.').all(is_label)
}

/// Whether a label of a name has only ASCII letters, digits, `-` and `_`.
#[must_use]
pub fn is_ascii_label(label: &str) -> bool {
    !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
}

fn is_label(label: &str) -> bool {
    !label.is_empty() && label.len() <= LABEL_BYTES_MAX && label.chars().all(is_label_char)
}

fn is_label_char(c: char) -> bool {
    c.is_ascii_alphanumeric()
        || c == '-'
        || c == '_'
        || (!c.is_ascii() && !c.is_control() && !c.is_whitespace())
}

/// Whether `text` is an address literal: `[192.0.2.1]` or `[IPv6:2001:db8::1]` (RFC 5321 §4.1.3).
pub fn is_literal(text: &str) -> bool {
    let Some(inner) = text.strip_circumfix('[', ']') else {
        return false;
    };
    match inner.split_at_checked("IPv6:".len()) {
        Some((tag, ip)) if tag.eq_ignore_ascii_case("IPv6:") => ip.parse::<Ipv6Addr>().is_ok(),
        _ => inner.parse::<Ipv4Addr>().is_ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mailbox(text: &str) -> Result<String, PathError> {
        match parse_path(text)? {
            (Path::Mailbox(address), "") => Ok(address),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn paths_are_kept_as_given() {
        assert_eq!(parse_path("<> BODY=7BIT"), Ok((Path::Null, " BODY=7BIT")));
        assert_eq!(parse_path("<PostMaster>"), Ok((Path::Postmaster, "")));
        for good in [
            "Fred.o'Neil+x@Example.ORG",
            "\"a b\\\"@>\"@x.org",
            "a..b@docomo.ne.jp",
            "x@[192.0.2.1]",
            "x@[IPv6:2001:db8::1]",
            "δοκιμή@παράδειγμα.gr",
            "_x@host_name",
        ] {
            assert_eq!(mailbox(&format!("<{good}>")).as_deref(), Ok(good));
        }
        assert_eq!(mailbox("<@a.org,@b.org:joe@c.org>").as_deref(), Ok("joe@c.org"));
    }

    #[test]
    fn brackets_are_optional_for_bare_paths() {
        for (text, address, rest) in [
            ("a@x.org", "a@x.org", ""),
            ("a@x.org SIZE=1 AUTH=<>", "a@x.org", " SIZE=1 AUTH=<>"),
            ("\"a b\"@x.org SIZE=1", "\"a b\"@x.org", " SIZE=1"),
            ("<a@x.org> SIZE=1", "a@x.org", " SIZE=1"),
            ("Joe \"<\" Doe <a@x.org> SIZE=1", "a@x.org", " SIZE=1"),
            ("\"D\\\"oe <b@x>\"<a@x.org>", "a@x.org", ""),
            ("b@x.org <a@x.org>", "a@x.org", ""),
        ] {
            let expected = Ok((Path::Mailbox(address.to_owned()), rest));
            assert_eq!(parse_bare_path(text), expected, "{text}");
        }
        assert_eq!(parse_bare_path("postmaster"), Ok((Path::Postmaster, "")));
        assert_eq!(parse_bare_path("Mailer <>"), Ok((Path::Null, "")));
        for (text, error) in [
            ("", PathError::LocalPart),
            ("joe", PathError::NoDomain),
            ("joe AUTH=<>", PathError::NoDomain),
            ("joe SIZE=1", PathError::NoDomain),
            ("a@x..y", PathError::Domain),
            ("Joe <a@x", PathError::Domain),
            ("Joe <joe>", PathError::NoDomain),
        ] {
            assert_eq!(parse_bare_path(text), Err(error), "{text}");
        }
    }

    #[test]
    fn mailbox_is_an_address_and_nothing_else() {
        assert_eq!(mailbox_fault("a.b+c@x.org"), None);
        for bad in
            ["", "a", "postmaster", "@r.org:a@x.org", "a@x.org> <b@x.org", "a@x.org ", "<a@x.org>"]
        {
            assert!(mailbox_fault(bad).is_some(), "{bad}");
        }
    }

    #[test]
    fn malformed_paths_are_rejected() {
        let long = format!("<{}@x>", "a".repeat(319));
        let long_domain = format!("<a@{}x>", "abcdefgh.".repeat(30));
        for (text, error) in [
            ("fred@x.org", PathError::NoBrackets),
            ("<fred>", PathError::NoDomain),
            ("<@x.org>", PathError::SourceRoute),
            ("<@a,b:c@d>", PathError::SourceRoute),
            ("<a b@x>", PathError::LocalPart),
            ("<\"a@x>", PathError::LocalPart),
            ("<\"a\u{1}\"@x>", PathError::LocalPart),
            ("<a@>", PathError::Domain),
            ("<a@x..y>", PathError::Domain),
            ("<a@b@c>", PathError::Domain),
            ("<a@x", PathError::Domain),
            ("<a@[1.2.3]>", PathError::Literal),
            (&long, PathError::TooLong),
            (&long_domain, PathError::DomainTooLong),
        ] {
            assert_eq!(parse_path(text).map(|_| ()), Err(error), "{text}");
        }
    }
}
