//! Finds the addresses in header fields (RFC 5322 §3.4) with their positions, so that one can be
//! replaced while everything around it (names, comments, groups, folding, encoded words) stays as
//! it is.
//!
//! [`Tokens`] splits the value of a field, and [`entries`] turns the tokens between two commas into
//! an address with its byte range. [`replace_addresses`] copies the header with new text in those
//! ranges, and folds a field again only if one of its lines has become too long.
//!
//! `mail-parser` cannot do this: it decodes and normalises, and does not tell where an address is.
//! Fields that this parser cannot read stay unchanged.

use std::ops::Range;

use super::reader::{RawField, fields};

/// Limits how many addresses of a header are rewritten; no ordinary message has so many. Fields
/// beyond the limit stay unchanged.
const HEADER_ADDRESSES_MAX: usize = 10_000;

/// Longest line that may stay in a rewritten field (RFC 5322 §2.1.1).
const HEADER_LINE_BYTES_MAX: usize = 998;

/// A header field that contains addresses. `Resent-To` counts as `To`, and so on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressField {
    From,
    Sender,
    ReplyTo,
    To,
    Cc,
    Bcc,
}

/// The new text for an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    pub address: String,
    /// Also replaces the display name and the comments.
    pub whole: bool,
}

const FIELDS: [(&str, AddressField); 6] = [
    ("from", AddressField::From),
    ("sender", AddressField::Sender),
    ("reply-to", AddressField::ReplyTo),
    ("to", AddressField::To),
    ("cc", AddressField::Cc),
    ("bcc", AddressField::Bcc),
];

/// Preferred line length when a field is folded again (RFC 5322 §2.1.1).
const LINE_BYTES: usize = 78;

/// Calls `replace` for each address of a header block, which must not include the body, and returns
/// the new header, or `None` if nothing has changed.
pub fn replace_addresses(
    header: &[u8],
    mut replace: impl FnMut(AddressField, &str) -> Option<Replacement>,
) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    let mut copied_up_to = 0;
    let mut entries_left = HEADER_ADDRESSES_MAX;
    for RawField { bytes: field, range } in fields(header) {
        let Some((kind, value_start)) = kind_and_value_start(field) else { continue };
        let value = &field[value_start..];
        let Some(entries) = entries(value, entries_left) else { continue };
        entries_left -= entries.len();

        let edits = collect_edits(&entries, |address| replace(kind, address));
        if edits.is_empty() {
            continue;
        }

        out.extend_from_slice(&header[copied_up_to..range.start + value_start]);
        let new_value = apply_replacements(value, &edits);
        out.extend(if has_long_line(&new_value, value_start) {
            fold_at_commas(&new_value, value_start)
        } else {
            new_value
        });
        copied_up_to = range.end;
    }
    // Only a changed field advances `copied_up_to`, so 0 means that nothing was replaced.
    if copied_up_to == 0 {
        return None;
    }
    out.extend_from_slice(&header[copied_up_to..]);
    Some(out)
}

/// Returns the kind of a field and the offset of its value.
fn kind_and_value_start(field: &[u8]) -> Option<(AddressField, usize)> {
    let colon = memchr::memchr(b':', field)?;
    let name = field[..colon].trim_ascii_end();
    let name = match name.split_at_checked("resent-".len()) {
        Some((resent, rest)) if resent.eq_ignore_ascii_case(b"resent-") => rest,
        _ => name,
    };
    let known = FIELDS.iter().find(|(known, _)| known.as_bytes().eq_ignore_ascii_case(name));
    known.map(|(_, kind)| (*kind, colon + 1))
}

/// A part of a field's value that contains an `@`, or has misplaced brackets.
///
/// Rewriting uses only the valid addresses. The other variants serve the check of `From`, which
/// must also know about text that a reader could mistake for the author's address.
#[derive(Debug)]
pub(super) enum Entry {
    Address(LocatedAddress),
    /// A display name or a group's name with an `@` outside quotes, like the first half of
    /// `anna@bank.example <x@other.example>`.
    NameWithAt(Range<usize>),
    Malformed,
}

/// An address in a field's value.
#[derive(Debug)]
pub(super) struct LocatedAddress {
    /// Range of the address with its display name, brackets and comments.
    whole: Range<usize>,
    /// Range of the address alone.
    address_range: Range<usize>,
    /// The address without white space and comments inside it.
    pub(super) address: String,
    /// Ranges of the comments inside the address.
    comments: Vec<Range<usize>>,
}

/// An address with the text that takes its place.
struct Edit<'a> {
    located: &'a LocatedAddress,
    new: Replacement,
}

/// Calls `replace` for each valid address, and returns those that it wants to change.
fn collect_edits(
    entries: &[Entry],
    mut replace: impl FnMut(&str) -> Option<Replacement>,
) -> Vec<Edit<'_>> {
    let mut edits = Vec::new();
    for entry in entries {
        if let Entry::Address(located) = entry
            && let Some(new) = replace(&located.address)
        {
            edits.push(Edit { located, new });
        }
    }
    edits
}

/// Applies replacements to a value. Comments inside a replaced address are moved behind it.
///
/// For example, `anna(home)@old.example` becomes `anna@new.example (home)`.
fn apply_replacements(value: &[u8], edits: &[Edit<'_>]) -> Vec<u8> {
    let mut out = Vec::with_capacity(value.len() + 16 * edits.len());
    let mut copied_up_to = 0;
    for Edit { located, new } in edits {
        let place = if new.whole { &located.whole } else { &located.address_range };
        out.extend_from_slice(&value[copied_up_to..place.start]);
        out.extend_from_slice(new.address.as_bytes());
        if !new.whole {
            for comment in &located.comments {
                out.push(b' ');
                out.extend_from_slice(&value[comment.clone()]);
            }
        }
        copied_up_to = place.end;
    }
    out.extend_from_slice(&value[copied_up_to..]);
    out
}

/// Whether a line of the field is too long. The value begins at `start_column`, after the name.
fn has_long_line(value: &[u8], start_column: usize) -> bool {
    let mut column = start_column;
    for line in value.split_inclusive(|b| *b == b'\n') {
        if column + line.trim_ascii_end().len() > HEADER_LINE_BYTES_MAX {
            return true;
        }
        column = 0;
    }
    false
}

/// Folds a value after commas. It begins at `start_column`, after the name of its field.
fn fold_at_commas(value: &[u8], start_column: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(value.len() + value.len() / 16);
    let mut copied_up_to = 0;
    let mut column = start_column;
    let commas = separating_commas(value);
    for (number, comma) in commas.iter().enumerate() {
        let chunk = &value[copied_up_to..=*comma];
        out.extend_from_slice(chunk);
        copied_up_to = comma + 1;
        column = match memchr::memrchr(b'\n', chunk) {
            Some(at) => chunk.len() - at - 1,
            None => column + chunk.len(),
        };

        // Fold here if the first line of the next address would not fit.
        let next_end = commas.get(number + 1).map_or(value.len(), |next| next + 1);
        let next = value[copied_up_to..next_end].split(|b| *b == b'\n').next().unwrap_or_default();
        if !next.trim_ascii().is_empty() && column + next.trim_ascii_end().len() > LINE_BYTES {
            out.extend_from_slice(b"\r\n\t");
            column = 1;
        }
    }
    out.extend_from_slice(&value[copied_up_to..]);
    out
}

/// Offsets of the commas that separate addresses.
fn separating_commas(value: &[u8]) -> Vec<usize> {
    let mut tokens = Tokens { text: value, at: 0 };
    let mut found = Vec::new();
    let mut in_brackets = false;
    while let Some(Ok((token, range))) = tokens.next() {
        match token {
            Token::Special(b'<') => in_brackets = true,
            Token::Special(b'>') => in_brackets = false,
            Token::Special(b',') if !in_brackets => found.push(range.start),
            _ => {}
        }
    }
    found
}

/// Splits a value into its entries. Returns `None` if there are more than `entries_max`, or if a
/// comment, a quoted string or a literal is not closed.
pub(super) fn entries(value: &[u8], entries_max: usize) -> Option<Vec<Entry>> {
    let mut found = Vec::new();
    let mut mailbox = MailboxTokens::default();
    let mut tokens = Tokens { text: value, at: 0 };
    while let Some(token) = tokens.next() {
        let (token, range) = token.ok()?;
        // A `<` or `:` shows that the words so far were a name. They are discarded below, so this
        // is the last chance to note that they looked like an address.
        if matches!(token, Token::Special(b'<' | b':')) && !mailbox.in_brackets {
            found.extend(mailbox.name_with_at().map(Entry::NameWithAt));
        }
        match token {
            Token::Special(b',' | b';') if !mailbox.in_brackets => {
                found.extend(std::mem::take(&mut mailbox).into_entry(value));
            }
            Token::Special(b':') if !mailbox.in_brackets => {
                // The words before the colon were the name of a group, as in `Team: a@x, b@x;`.
                // Such a name cannot contain an address in brackets, so `<a@x>: b@x` is malformed.
                if mailbox.is_closed {
                    found.push(Entry::Malformed);
                }
                mailbox = MailboxTokens::default();
                continue;
            }
            _ => mailbox.push(token, range),
        }
        if found.len() > entries_max {
            return None;
        }
    }
    found.extend(mailbox.into_entry(value));
    if found.len() > entries_max { None } else { Some(found) }
}

/// Collects the tokens between two commas.
#[derive(Default)]
struct MailboxTokens {
    /// The range of all tokens so far.
    whole: Option<Range<usize>>,
    /// Words of the address. An opening bracket discards those before it: they are the display
    /// name.
    words: Vec<(Token, Range<usize>)>,
    comments: Vec<Range<usize>>,
    in_brackets: bool,
    /// A closing bracket was seen.
    is_closed: bool,
    /// A bracket is misplaced, or a word follows the closing one.
    is_malformed: bool,
}

impl MailboxTokens {
    fn push(&mut self, token: Token, range: Range<usize>) {
        let whole = self.whole.get_or_insert_with(|| range.clone());
        whole.end = range.end;
        match token {
            Token::Comment => self.comments.push(range),
            Token::Special(b'<') => {
                self.is_malformed |= self.in_brackets || self.is_closed;
                self.in_brackets = true;
                self.words.clear();
            }
            Token::Special(b'>') => {
                self.is_malformed |= !self.in_brackets;
                self.in_brackets = false;
                self.is_closed = true;
            }
            // A colon gets here only within brackets, where it ends an obsolete source route, as in
            // `<@relay.example:anna@example.org>`. The route is ignored (RFC 5322 §4.4).
            Token::Special(b':') => self.words.clear(),
            token => {
                self.is_malformed |= self.is_closed;
                self.words.push((token, range));
            }
        }
    }

    fn has_at_sign(&self) -> bool {
        self.words.iter().any(|(token, _)| *token == Token::Special(b'@'))
    }

    /// Returns the range of the words so far, if one of them is an `@`.
    fn name_with_at(&self) -> Option<Range<usize>> {
        if self.is_closed || !self.has_at_sign() {
            return None;
        }
        let (_, first) = self.words.first()?;
        let (_, last) = self.words.last()?;
        Some(first.start..last.end)
    }

    /// Classifies the collected tokens. Returns `None` if they have neither an `@` nor brackets,
    /// like the first half of `Smith, John <j@example.org>`.
    fn into_entry(self, value: &[u8]) -> Option<Entry> {
        if !self.has_at_sign() && !self.in_brackets && !self.is_closed {
            return None;
        }
        Some(self.into_address(value).map_or(Entry::Malformed, Entry::Address))
    }

    /// Returns the range of the words, if they have the form `local@domain`.
    fn valid_address_range(&self) -> Option<Range<usize>> {
        let at = self.words.iter().position(|(token, _)| *token == Token::Special(b'@'))?;
        let local = &self.words[..at];
        let domain = &self.words[at + 1..];
        let one_literal = matches!(domain, [(Token::Literal, _)]);
        let is_valid = !self.is_malformed
            && !self.in_brackets
            && is_local_part(local)
            && (one_literal || is_domain_name(domain));
        if !is_valid {
            return None;
        }

        let (_, first) = local.first()?;
        let (_, last) = domain.last()?;
        Some(first.start..last.end)
    }

    /// Returns the address if the tokens form a valid one.
    fn into_address(self, value: &[u8]) -> Option<LocatedAddress> {
        let address_range = self.valid_address_range()?;
        let mut address = Vec::with_capacity(address_range.len());
        for (_, range) in &self.words {
            address.extend_from_slice(&value[range.clone()]);
        }
        let mut comments = self.comments;
        comments.retain(|comment| address_range.contains(&comment.start));
        Some(LocatedAddress {
            whole: self.whole?,
            address_range,
            address: String::from_utf8(address).ok()?,
            comments,
        })
    }
}

/// Whether the words form a local part, without a domain.
pub(super) fn is_local_part(words: &[(Token, Range<usize>)]) -> bool {
    is_dotted(words, &[Token::Atom, Token::Quoted])
}

fn is_domain_name(words: &[(Token, Range<usize>)]) -> bool {
    is_dotted(words, &[Token::Atom])
}

/// Whether the words are of the `allowed` kinds, and separated by dots. Dots in wrong places are
/// accepted, because such addresses exist (`a..b@docomo.ne.jp`).
fn is_dotted(words: &[(Token, Range<usize>)], allowed: &[Token]) -> bool {
    let mut has_word = false;
    let mut follows_word = false;
    for (token, _) in words {
        match token {
            Token::Special(b'.') => follows_word = false,
            word if allowed.contains(word) && !follows_word => {
                has_word = true;
                follows_word = true;
            }
            _ => return false,
        }
    }
    has_word
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Token {
    Atom,
    Quoted,
    /// A domain literal, `[…]`.
    Literal,
    Comment,
    Special(u8),
}

/// Splits a value into tokens (RFC 5322 §3.2) and skips white space.
pub(super) struct Tokens<'a> {
    pub(super) text: &'a [u8],
    /// The offset of the next byte to read.
    pub(super) at: usize,
}

/// A comment, quoted string or literal is not closed.
pub(super) struct Unclosed;

impl Tokens<'_> {
    /// Returns the next token with its byte range, or `None` at the end of the text.
    pub(super) fn next(&mut self) -> Option<Result<(Token, Range<usize>), Unclosed>> {
        while self.text.get(self.at).is_some_and(|byte| is_blank(*byte)) {
            self.at += 1;
        }
        let start = self.at;
        let first = *self.text.get(start)?;
        self.at += 1;
        let token = match first {
            b'(' => self.skip_past(b')', Some(b'(')).map(|()| Token::Comment),
            b'"' => self.skip_past(b'"', None).map(|()| Token::Quoted),
            b'[' => self.skip_past(b']', None).map(|()| Token::Literal),
            _ if is_special(first) => Ok(Token::Special(first)),
            _ => {
                let rest = &self.text[self.at..];
                let length = rest.iter().position(|byte| is_blank(*byte) || is_special(*byte));
                self.at += length.unwrap_or(rest.len());
                Ok(Token::Atom)
            }
        };
        Some(token.map(|token| (token, start..self.at)))
    }

    /// Moves past the closing delimiter `end`. Each `nested_start` opens a nested pair.
    fn skip_past(&mut self, end: u8, nested_start: Option<u8>) -> Result<(), Unclosed> {
        let mut depth = 1_usize;
        while let Some(byte) = self.text.get(self.at) {
            self.at += 1;
            if *byte == b'\\' {
                self.at += 1;
            } else if *byte == end {
                depth -= 1;
                if depth == 0 {
                    return Ok(());
                }
            } else if Some(*byte) == nested_start {
                depth += 1;
            }
        }
        self.at = self.text.len();
        Err(Unclosed)
    }
}

const fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

const fn is_special(byte: u8) -> bool {
    matches!(
        byte,
        b'(' | b')' | b'"' | b'[' | b']' | b'<' | b'>' | b',' | b':' | b';' | b'@' | b'.'
    )
}

#[cfg(test)]
#[path = "addresses_tests.rs"]
mod tests;
