//! Parses single lines of tables.

use std::{borrow::Cow, net::IpAddr};

use ipnet::IpNet;
use memchr::{memchr, memchr_iter};
use ppsw_base::ascii;

/// The format of a table's lines, which follows from its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `key value`.
    Map,
    /// `alias: address, address`, in the aliases of a managed domain.
    Aliases,
    /// Each line is an entry, usually an address.
    List,
    /// The changes that managers have made, for their pages. Mail does not need them, so they are not
    /// loaded.
    History,
}

/// Returns the name of the table with this path, and the format of its lines. Returns `None` if the
/// path is not that of a table.
pub fn place(path: &str) -> Option<(&str, Kind)> {
    match *path.split('/').collect::<Vec<_>>().as_slice() {
        ["tables", name] => Some((name, Kind::Map)),
        ["users", _] => Some((path, Kind::Map)),
        ["domains", _, "aliases"] => Some((path, Kind::Aliases)),
        ["domains" | "lists", _, "history"] => Some((path, Kind::History)),
        ["domains" | "lists", _, "tokens"]
        | ["domains", _, "origin"]
        | ["lists", _, "settings" | "bounces"]
        | ["accounts", _, "records"] => Some((path, Kind::Map)),
        ["domains", _, "managers"]
        | ["lists", _, "members" | "moderators" | "managers" | "bans"] => Some((path, Kind::List)),
        _ => None,
    }
}

/// Converts a text to lower case. Borrowed only if it is ASCII without capitals.
pub fn folded(text: &str) -> Cow<'_, str> {
    if ascii::is_lowercase(text) { Cow::Borrowed(text) } else { Cow::Owned(text.to_lowercase()) }
}

/// Removes the comment and the surrounding blanks of a line. Returns an error if the line is
/// invalid, and an empty text if it has no content.
pub fn content(line: &str, kind: Kind) -> Result<&str, &'static str> {
    let text = match kind {
        Kind::Aliases => without_comment_of_alias(line),
        Kind::Map | Kind::List | Kind::History => without_comment(line),
    };
    let text = text.trim_end();
    let trimmed = text.trim_start();
    // The author may have meant to continue the entry of the line before. In a map, the text would
    // become a key instead.
    let looks_like_continuation = match kind {
        Kind::Map => true,
        Kind::Aliases => !trimmed.contains(':'),
        Kind::List | Kind::History => false,
    };
    if text.starts_with([' ', '\t']) && looks_like_continuation {
        return Err(
            "begins with a space; only an entry in tables/ that ends with a comma can be continued",
        );
    }
    Ok(trimmed)
}

/// Splits a line into key and value: `key value`, `key: value` or `key : value`. The colons of a
/// network belong to the key, and those of a value such as `:fail: text` to the value.
pub fn split(content: &str) -> (&str, &str) {
    let end = content.find(char::is_whitespace).unwrap_or(content.len());
    let (word, rest) = content.split_at(end);
    let rest = rest.trim_start();

    // A network with the separator attached, as in `2001:db8::/32: value`.
    if let Some(key) = word.strip_suffix(':')
        && net(key).is_some()
        && net(word).is_none()
    {
        return (key, rest);
    }

    // Any key other than a network ends at its first colon.
    if net(word).is_none()
        && let Some(colon) = memchr(b':', word.as_bytes())
    {
        return (&word[..colon], content[colon + 1..].trim_start());
    }

    // The whole word is the key, and a separator may follow after blanks.
    match rest.strip_prefix(':') {
        Some(value) if !begins_with_special(rest) => (word, value.trim_start()),
        _ => (word, rest),
    }
}

/// Parses a key as a network or address. An IPv4-mapped IPv6 address becomes an IPv4 address, like
/// the addresses of clients.
pub fn net(key: &str) -> Option<IpNet> {
    // A quick check: most keys are names.
    if !key.starts_with(|c: char| c.is_ascii_hexdigit() || c == ':') {
        return None;
    }
    if let Ok(address) = key.parse::<IpAddr>() {
        return Some(IpNet::from(address.to_canonical()));
    }
    key.parse().ok()
}

/// Whether a word looks like an address or a network. If it does not parse as one, it contains an
/// error.
pub fn looks_like_net(word: &str) -> bool {
    const COLONS_IN_IPV6: usize = 7;

    if !word.bytes().all(|byte| byte.is_ascii_hexdigit() || matches!(byte, b':' | b'.' | b'/')) {
        return false;
    }
    if word.contains(':') {
        return word.contains("::") || word.matches(':').count() == COLONS_IN_IPV6;
    }
    word.contains('.') && word.bytes().all(|b| b.is_ascii_digit() || b == b'.' || b == b'/')
}

/// Whether the text begins with a special item, such as `:fail: text`.
fn begins_with_special(text: &str) -> bool {
    let Some(rest) = text.strip_prefix(':') else { return false };
    let Some((word, _)) = rest.split_once(':') else { return false };
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphabetic())
}

/// Removes a comment. It begins with a `#` at the start of the line, or with one between blanks:
/// `room #5` contains no comment.
fn without_comment(line: &str) -> &str {
    for at in memchr_iter(b'#', line.as_bytes()) {
        let before = &line[..at];
        let after = &line[at + 1..];
        let stands_alone = before.ends_with(char::is_whitespace)
            && (after.is_empty() || after.starts_with(char::is_whitespace));
        if stands_alone || before.trim_start().is_empty() {
            return before;
        }
    }
    line
}

/// Removes a comment from a line of aliases. No address contains a blank before a `#`, so a comment
/// begins there. But the text after `:fail:` may contain one.
fn without_comment_of_alias(line: &str) -> &str {
    for at in memchr_iter(b'#', line.as_bytes()) {
        let before = &line[..at];
        if before.is_empty() || before.ends_with(char::is_whitespace) {
            let (_, value) = split(before.trim_start());
            return if begins_with_special(value) { without_comment(line) } else { before };
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_ends_at_a_blank_or_a_colon() {
        for (line, expected) in [
            ("plain", ("plain", "")),
            ("key value  and more", ("key", "value  and more")),
            ("alias: a@x, b@y", ("alias", "a@x, b@y")),
            ("alias:a@x", ("alias", "a@x")),
            ("alias :a@x", ("alias", "a@x")),
            ("alias : a@x", ("alias", "a@x")),
            ("alias :", ("alias", "")),
            ("key\u{a0}value", ("key", "value")),
            ("gone :fail: moved", ("gone", ":fail: moved")),
            ("gone: :fail: moved", ("gone", ":fail: moved")),
            ("gone ::fail: moved", ("gone", ":fail: moved")),
            ("inc::include:/x", ("inc", ":include:/x")),
            ("10.0.0.0/8 wide", ("10.0.0.0/8", "wide")),
            ("10.0.0.0/8: wide", ("10.0.0.0/8", "wide")),
            ("2001:db8::/32: wide", ("2001:db8::/32", "wide")),
            ("2001:db8:: one", ("2001:db8::", "one")),
            ("dad:ace@x", ("dad", "ace@x")),
        ] {
            assert_eq!(split(line), expected, "{line}");
        }
    }

    #[test]
    fn comments_and_blanks_are_removed() {
        use Kind::{Aliases, List, Map};
        for (line, kind, expected) in [
            ("  # x", Map, Ok("")),
            ("\u{a0}", Map, Ok("")),
            ("room #5 # x", Map, Ok("room #5")),
            ("a#b", Map, Ok("a#b")),
            (" more", Map, Err(())),
            ("\u{a0}more", Map, Ok("more")),
            ("a: b@x #old", Aliases, Ok("a: b@x")),
            ("a: b#c@x\u{a0}# old", Aliases, Ok("a: b#c@x")),
            ("a: :fail: room #5", Aliases, Ok("a: :fail: room #5")),
            ("a: :fail: room #5 # x", Aliases, Ok("a: :fail: room #5")),
            ("  a: b@x", Aliases, Ok("a: b@x")),
            ("  b@x, c@x", Aliases, Err(())),
            ("  b@x\t", List, Ok("b@x")),
        ] {
            assert_eq!(content(line, kind).map_err(|_| ()), expected, "{line}");
        }
    }

    #[test]
    fn networks_are_distinguished_from_names() {
        assert_eq!(net("::ffff:10.1.2.3"), "10.1.2.3/32".parse().ok());
        assert_eq!(net("10.0.0.0/8"), "10.0.0.0/8".parse().ok());
        for word in ["10.0.0.0/33", "10.0.0", "192.168.1.300", "2001:db8::/129", "::1"] {
            assert!(looks_like_net(word), "{word}");
        }
        for word in ["a.b", "cafe.example", "a:b", "dead:beef", "spqr1", "12", ""] {
            assert!(!looks_like_net(word), "{word}");
        }
    }
}
