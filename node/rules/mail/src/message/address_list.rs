//! Reads lists of addresses as local programs write them: users may lack a domain, and commas may be
//! missing. The rules are those of Postfix, which such programs were written for.
//!
//! To *qualify* an address is to add the domain that it lacks: `root` becomes `root@example.org`.
//!
//! [`Splitter`] reads `root anna, Bob <bob@example.org>` as three addresses, and notes where the
//! comma is missing. A bare word may be a local user, but also a piece of an unquoted display name.
//! So before a domain is added, [`addresses_to_qualify`] leaves out the doubtful words, unless the
//! caller passes [`Recipients::AreAllWords`].

use std::ops::Range;

use super::{
    addresses::{Token, Tokens, Unclosed, is_local_part},
    reader::{fields, name_and_value},
};

/// Fields that contain addresses, also with the prefix `Resent-`.
const ADDRESS_FIELDS: [&str; 11] = [
    "From",
    "Sender",
    "Reply-To",
    "To",
    "Cc",
    "Bcc",
    "Apparently-To",
    "Disposition-Notification-To",
    "Errors-To",
    "Mail-Followup-To",
    "Return-Receipt-To",
];

/// The fields that name who has written or sent a message. These are never a list of local users.
const AUTHOR_FIELDS: [&str; 2] = ["From", "Sender"];

/// How the fields that list recipients are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recipients {
    /// Words that may be part of a name stay as they are, so the number of addresses never grows.
    MayHaveUnquotedNames,
    /// Each word is a recipient, as for `sendmail -t`. Missing commas are added.
    AreAllWords,
}

/// A token with its position in the list.
type Word = (Token, Range<usize>);

/// An address in a list.
struct ListedAddress {
    words: Vec<Word>,
    /// The place behind the previous address at which a comma is missing.
    missing_comma_at: Option<usize>,
    is_in_brackets: bool,
    /// A name without quotes precedes the brackets. It may have begun before the last comma.
    has_unquoted_name: bool,
}

impl ListedAddress {
    fn has_domain(&self) -> bool {
        self.words.iter().any(|(token, _)| *token == Token::Special(b'@'))
    }

    /// Returns the range of the address in its list, if it is a local part without a domain.
    fn bare_name_range(&self) -> Option<Range<usize>> {
        let (_, first) = self.words.first()?;
        let (_, last) = self.words.last()?;
        if is_local_part(&self.words) { Some(first.start..last.end) } else { None }
    }

    /// Returns the address without folds and comments. Adjacent words are separated by one space.
    fn text(self, list: &[u8]) -> String {
        let mut text = Vec::new();
        let mut follows_word = false;
        for (token, range) in self.words {
            if follows_word && is_word(token) {
                text.push(b' ');
            }
            follows_word = is_word(token);
            text.extend(list[range].iter().filter(|byte| !matches!(byte, b'\r' | b'\n')));
        }
        String::from_utf8_lossy(&text).into_owned()
    }
}

/// Returns the addresses of a list, without names, comments and groups. They are not validated, so
/// that the caller can report those that are malformed.
#[must_use]
pub fn listed_addresses(list: &[u8]) -> Vec<String> {
    split_list(list).into_iter().map(|listed| listed.text(list)).collect()
}

/// Returns a header in which the addresses have a domain. `header` must not include the body.
#[must_use]
pub fn qualified_header(header: &[u8], domain: &str, recipients: Recipients) -> Vec<u8> {
    let mut out = Vec::with_capacity(header.len());
    for field in fields(header) {
        if let Some((name, _)) = name_and_value(field.bytes)
            && is_address_field(name)
            && let Some(colon) = memchr::memchr(b':', field.bytes)
        {
            let (name_with_colon, value) = field.bytes.split_at(colon + 1);
            out.extend_from_slice(name_with_colon);
            write_qualified(value, addresses_to_qualify(name, value, recipients), domain, &mut out);
        } else {
            out.extend_from_slice(field.bytes);
        }
    }
    out
}

/// Copies the value of a field to `out`, and adds the commas and domains that its addresses lack.
fn write_qualified(value: &[u8], addresses: Vec<ListedAddress>, domain: &str, out: &mut Vec<u8>) {
    let mut copied_up_to = 0;
    for listed in addresses {
        if let Some(at) = listed.missing_comma_at {
            out.extend_from_slice(&value[copied_up_to..at]);
            out.push(b',');
            copied_up_to = at;
        }
        // An encoded word is always a display name (RFC 2047 §5).
        if let Some(bare_name) = listed.bare_name_range()
            && !(value[bare_name.clone()].starts_with(b"=?")
                && value[..bare_name.end].ends_with(b"?="))
        {
            out.extend_from_slice(&value[copied_up_to..bare_name.end]);
            out.push(b'@');
            out.extend_from_slice(domain.as_bytes());
            copied_up_to = bare_name.end;
        }
    }
    out.extend_from_slice(&value[copied_up_to..]);
}

/// Calls `replace` for each address of a header that has no domain, and returns the new header.
pub fn replace_bare_names(header: &[u8], replace: impl Fn(&str) -> Option<String>) -> Vec<u8> {
    let mut out = Vec::with_capacity(header.len());
    let mut copied_up_to = 0;
    for field in fields(header) {
        let Some(colon) = memchr::memchr(b':', field.bytes) else { continue };
        if !is_address_field(field.bytes[..colon].trim_ascii_end()) {
            continue;
        }
        let value_start = field.range.start + colon + 1;
        for listed in split_list(&header[value_start..field.range.end]) {
            let Some(bare_name) = listed.bare_name_range() else { continue };
            let range = value_start + bare_name.start..value_start + bare_name.end;
            if let Ok(name) = str::from_utf8(&header[range.clone()])
                && let Some(new) = replace(name)
            {
                out.extend_from_slice(&header[copied_up_to..range.start]);
                out.extend_from_slice(new.as_bytes());
                copied_up_to = range.end;
            }
        }
    }
    out.extend_from_slice(&header[copied_up_to..]);
    out
}

fn is_address_field(name: &[u8]) -> bool {
    is_one_of(name, &ADDRESS_FIELDS)
}

/// Whether a field name is among `fields`, with or without the prefix `Resent-`.
fn is_one_of(name: &[u8], fields: &[&str]) -> bool {
    let name = match name.split_at_checked("Resent-".len()) {
        Some((prefix, rest)) if prefix.eq_ignore_ascii_case(b"Resent-") => rest,
        _ => name,
    };
    fields.iter().any(|known| known.as_bytes().eq_ignore_ascii_case(name))
}

/// Returns the addresses of a field. It leaves out words that may belong to a display name without
/// quotes, such as `Berg` in `Berg, Anna <anna@…>`.
fn addresses_to_qualify(name: &[u8], value: &[u8], recipients: Recipients) -> Vec<ListedAddress> {
    let candidates = split_list(value);
    let is_author = is_one_of(name, &AUTHOR_FIELDS);
    // A single candidate, as in `From: root`, has to be the address. `AreAllWords` does not apply
    // to the author, or `From: Backup Server` would turn into two addresses.
    if candidates.len() == 1 || !is_author && recipients == Recipients::AreAllWords {
        return candidates;
    }

    // The list is read backwards, because only what follows a word shows that it is part of a name.
    let mut certain_addresses = Vec::new();
    let mut may_be_name = false;
    let mut lacks_comma_after = false;
    for listed in candidates.into_iter().rev() {
        let lacks_comma_before = listed.missing_comma_at.is_some();
        // An unquoted name extends to the left, up to the nearest address with a domain. In
        // `root, a@x, Berg, Anna <anna@x>`, it may include `Berg`, but not `root`. Words without a
        // comma between them, as in `Help Desk`, look like a name too.
        may_be_name = if listed.is_in_brackets {
            listed.has_unquoted_name
        } else {
            !listed.has_domain() && (may_be_name || lacks_comma_after || lacks_comma_before)
        };
        lacks_comma_after = lacks_comma_before;
        // Only brackets make an address certain in an author's field, so `From: Berg, Anna` stays
        // as it is. No commas are added here, because they could split a name into addresses.
        if listed.is_in_brackets || (!is_author && !may_be_name) {
            certain_addresses.push(ListedAddress { missing_comma_at: None, ..listed });
        }
    }
    certain_addresses.reverse();
    certain_addresses
}

const fn is_word(token: Token) -> bool {
    !matches!(token, Token::Special(_))
}

/// Whether two neighbouring tokens are both words, as in `root anna`.
const fn lacks_separator((left, _): &Word, (right, _): &Word) -> bool {
    is_word(*left) && is_word(*right)
}

/// Splits a list into everything that may be an address.
fn split_list(list: &[u8]) -> Vec<ListedAddress> {
    let mut splitter = Splitter::default();
    let mut tokens = Tokens { text: list, at: 0 };
    let mut end = 0;
    while let Some(token) = tokens.next() {
        match token {
            Ok((token, range)) => {
                end = range.end;
                splitter.push(token, range);
            }
            Err(Unclosed) => splitter.push_unclosed(list, end),
        }
    }
    splitter.finish_words();
    splitter.addresses
}

/// Collects tokens until it is clear whether they are addresses or a name.
#[derive(Default)]
struct Splitter {
    addresses: Vec<ListedAddress>,
    words: Vec<Word>,
    /// One of the words is an `@`.
    has_at_sign: bool,
    in_brackets: bool,
    has_unquoted_name: bool,
    /// The end of the previous address, unless a separator has followed it.
    previous_end: Option<usize>,
}

impl Splitter {
    fn push(&mut self, token: Token, range: Range<usize>) {
        // An obsolete source route, as in `<@a,@b:user@c>`, has commas and a colon of its own.
        let in_source_route =
            self.in_brackets && matches!(self.words.first(), Some((Token::Special(b'@'), _)));
        match token {
            Token::Comment => {}
            Token::Special(b'<') => {
                // The words before the bracket turn out to be a display name, not addresses.
                self.has_unquoted_name =
                    self.words.first().is_some_and(|(first, _)| *first != Token::Quoted);
                self.drop_words();
                self.in_brackets = true;
            }
            Token::Special(b'>') => {
                self.finish_words();
                // If a comma turns out to be missing, it belongs after the bracket.
                if let Some(previous_end) = &mut self.previous_end {
                    *previous_end = range.end;
                }
            }
            Token::Special(b',' | b';') if !in_source_route => {
                self.finish_words();
                self.previous_end = None;
            }
            // The colon ends a source route or the name of a group, neither of which is an address.
            // In `a@x:b` it does neither, so it stays for the caller to report.
            Token::Special(b':') if in_source_route || !self.has_at_sign => self.drop_words(),
            token => {
                self.has_at_sign |= token == Token::Special(b'@');
                self.words.push((token, range));
            }
        }
    }

    /// Takes the rest of a list after its last complete token. An unclosed comment hides that rest,
    /// while an unclosed quote or literal makes it a malformed address.
    fn push_unclosed(&mut self, list: &[u8], last_token_end: usize) {
        let rest = list[last_token_end..].trim_ascii_start();
        if !rest.starts_with(b"(") {
            let start = list.len() - rest.len();
            self.push(Token::Literal, start..start + rest.trim_ascii_end().len());
        }
    }

    fn drop_words(&mut self) {
        self.words.clear();
        self.has_at_sign = false;
    }

    /// Turns the collected words into addresses. Outside of brackets, a word that directly follows
    /// another one begins the next address.
    fn finish_words(&mut self) {
        let is_in_brackets = std::mem::take(&mut self.in_brackets);
        let has_unquoted_name = std::mem::take(&mut self.has_unquoted_name);
        let words = std::mem::take(&mut self.words);
        self.has_at_sign = false;
        for words in words.chunk_by(|a, b| is_in_brackets || !lacks_separator(a, b)) {
            let end = words.last().map(|(_, last)| last.end);
            let missing_comma_at = std::mem::replace(&mut self.previous_end, end);
            self.addresses.push(ListedAddress {
                words: words.to_vec(),
                missing_comma_at,
                is_in_brackets,
                has_unquoted_name,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_read_leniently() {
        for (list, expected) in [
            ("a@x,b@y", &["a@x", "b@y"][..]),
            ("root admin", &["root", "admin"]),
            ("a@x b.c@y; d", &["a@x", "b.c@y", "d"]),
            ("\"B, C\" <b@y> D. E <d> (x, y) f", &["b@y", "d", "f"]),
            ("Team: a@x, b;, nobody:;", &["a@x", "b"]),
            ("<@r.example,@s.example:a@x>", &["a@x"]),
            ("\"a b\"@x,\r\n c@[192.0.2.1]", &["\"a b\"@x", "c@[192.0.2.1]"]),
            ("<a@x, b (open", &["a@x", "b"]),
            ("<>, ,", &[]),
            ("<a b@x>, a@x:b, \"open, c@y", &["a b@x", "a@x:b", "\"open, c@y"]),
        ] {
            assert_eq!(listed_addresses(list.as_bytes()), expected, "{list}");
        }
    }

    fn qualified(field: &str, recipients: Recipients) -> String {
        let header = qualified_header(format!("{field}\r\n").as_bytes(), "d", recipients);
        String::from_utf8(header).unwrap().trim_end().to_owned()
    }

    #[test]
    fn words_of_a_name_become_no_addresses() {
        for field in [
            "From: Example, Inc. <anna@x>",
            "From: Backup Server",
            "Resent-Sender: Berg, Anna",
            "To: Berg, Anna <anna@x>, Doe, John, Jr. <john@x>",
            "Reply-To: Help Desk, a@x b@x",
        ] {
            assert_eq!(qualified(field, Recipients::MayHaveUnquotedNames), field);
        }
        assert_eq!(qualified("From: Berg, A <a>", Recipients::AreAllWords), "From: Berg, A <a@d>");
    }

    #[test]
    fn bare_mailboxes_are_completed() {
        for (field, expected) in [
            ("From: root (Cron Daemon)", "From: root@d (Cron Daemon)"),
            ("From: Example, Inc. <root>", "From: Example, Inc. <root@d>"),
            ("To: root, admin", "To: root@d, admin@d"),
            ("To: root, <a@x>, b, \"C, D\" <c@x>", "To: root@d, <a@x>, b@d, \"C, D\" <c@x>"),
            ("To: root, a@x, Anna <anna@x>", "To: root@d, a@x, Anna <anna@x>"),
            ("To: a@x b@x, root", "To: a@x b@x, root@d"),
            ("To: Berg, Anna <anna@x>, root", "To: Berg, Anna <anna@x>, root@d"),
        ] {
            assert_eq!(qualified(field, Recipients::MayHaveUnquotedNames), expected);
        }
    }

    #[test]
    fn header_of_a_program_gets_only_domains_and_commas() {
        for (field, expected) in [
            ("From: root (Cron Daemon)", "From: root@d (Cron Daemon)"),
            ("resent-to: A <a> b,\r\n\tc@x", "resent-to: A <a@d>, b@d,\r\n\tc@x"),
            ("Cc: Team: a.b, \"c d\";", "Cc: Team: a.b@d, \"c d\"@d;"),
            ("To: undisclosed-recipients:;", "To: undisclosed-recipients:;"),
            ("To: \"open \\", "To: \"open \\"),
            ("Subject: root admin", "Subject: root admin"),
        ] {
            assert_eq!(qualified(field, Recipients::AreAllWords), expected);
        }
    }
}
