//! Text in which the values of placeholders and captures stay apart from what an administrator has
//! written.
//!
//! Only written characters have a meaning in any syntax. The methods that look for separators, quotes
//! and keywords therefore skip all values, so that a value can neither end its slot nor open another.
//!
//! This prevents injection. A *value* is the text of a placeholder or a capture, which a client may
//! have chosen. Everything else was *written* by the administrator. In `{local_part}@example.org`,
//! the text `@example.org` is written, the substituted local part is a value, and the byte range
//! that it occupies is its *slot*. A comma in that local part cannot begin a second address.
//! [`Filled`] owns such a text, and [`Span`] borrows a part of it, like `String` and `&str`.

use std::{fmt, ops::Range};

use ppsw_mail::AddrSpec;

use crate::tables::TableMatch;

/// The meaning that a value had in the text from which it was taken, such as an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Characters of a local part.
    Local,
    /// The start of a suffix as the policy spells it, such as the hyphen of `-*`.
    Delimiter,
    /// The quotation marks and backslashes of a local part, which are no part of its meaning.
    Quoting,
    /// The `@` between a local part and its domain.
    At,
    Domain,
    /// The answer of a filter, a DNS list or another server, which may begin with its own codes.
    Answer,
    Other,
}

/// Describes where a value comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) role: Role,
    /// The value comes from the recipient, which was checked for source routes, such as
    /// `user%other.example`, when it was accepted.
    pub(crate) is_recipient: bool,
    /// The policy dictates the value, or a pattern spells it out, so a client cannot choose it freely.
    pub(crate) is_spelled_out: bool,
    /// For a piece of a value, the number of bytes that followed it there.
    pub(crate) bytes_after: u16,
}

impl Origin {
    pub(crate) const OTHER: Self = Self::new(Role::Other, false);

    pub(crate) const fn new(role: Role, is_recipient: bool) -> Self {
        Self { role, is_recipient, is_spelled_out: false, bytes_after: 0 }
    }

    pub(crate) const fn of_recipient(role: Role) -> Self {
        Self::new(role, true)
    }

    const fn with_role(self, role: Role) -> Self {
        Self { role, ..self }
    }
}

/// The place of a value in a text. An empty value has one too.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Slot {
    range: Range<usize>,
    origin: Origin,
}

/// Most texts fit into this, so they need not grow with each piece.
const INITIAL_CAPACITY: usize = 64;

/// A text that knows which of its parts are values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Filled {
    text: String,
    /// In the order of the text.
    slots: Vec<Slot>,
}

impl Filled {
    /// Creates a text that is one value.
    pub(crate) fn of_value(text: &str) -> Self {
        let mut filled = Self::default();
        filled.push(text, Some(Origin::OTHER));
        filled
    }

    /// Creates a text that is an address as it is written in an envelope.
    pub(crate) fn of_address(address: &str, origin: Origin) -> Self {
        let mut filled = Self { text: String::with_capacity(address.len()), slots: Vec::new() };
        filled.push_address(address, origin);
        filled
    }

    /// Appends a text. It is a value if it has an origin, and counts as written otherwise.
    pub(crate) fn push(&mut self, text: &str, origin: Option<Origin>) {
        if self.text.capacity() == 0 && !text.is_empty() {
            self.text.reserve(text.len().max(INITIAL_CAPACITY));
        }
        let start = self.text.len();
        self.text.push_str(text);
        if let Some(origin) = origin {
            self.slots.push(Slot { range: start..self.text.len(), origin });
        }
    }

    /// Appends an address as it is written in an envelope. The role of `origin` is ignored.
    pub(crate) fn push_address(&mut self, address: &str, origin: Origin) {
        let Some((local, domain)) = AddrSpec::new(address).parts() else {
            return self.push_local_part(address, origin);
        };
        self.push_local_part(local, origin);
        self.push("@", Some(origin.with_role(Role::At)));
        self.push(domain, Some(origin.with_role(Role::Domain)));
    }

    /// Appends a local part that may be in quotation marks. The role of `origin` is ignored.
    pub(crate) fn push_local_part(&mut self, local: &str, origin: Origin) {
        let content_origin = Some(origin.with_role(Role::Local));
        let quoting_origin = Some(origin.with_role(Role::Quoting));
        let Some(mut rest) = local.strip_circumfix('"', '"') else {
            return self.push(local, content_origin);
        };
        self.push("\"", quoting_origin);
        while let Some((before, after)) = rest.split_once('\\') {
            let (escaped, after) = after.split_at(after.chars().next().map_or(0, char::len_utf8));
            self.push(before, content_origin);
            self.push("\\", quoting_origin);
            self.push(escaped, content_origin);
            rest = after;
        }
        self.push(rest, content_origin);
        self.push("\"", quoting_origin);
    }

    pub(crate) fn push_span(&mut self, span: Span<'_>) {
        for run in span.runs() {
            self.push(run.text, run.origin);
        }
    }

    /// Like [`Self::push_span`], for values that a pattern spells out.
    pub(crate) fn push_spelled_out(&mut self, span: Span<'_>) {
        for run in span.runs() {
            self.push(run.text, run.origin.map(|it| Origin { is_spelled_out: true, ..it }));
        }
    }

    /// Appends the value of a table entry. Each capture keeps the roles that it had in `key`.
    ///
    /// A *capture* is a part of the key that a pattern has copied into the entry. If the rule
    /// `/^(.*)@old$/ $1@new` turns `anna@old` into `anna@new`, then `@new` is written text, whereas
    /// `anna` stays the value that it was in the key.
    pub(crate) fn push_entry(&mut self, entry: &TableMatch<'_>, key: Span<'_>) {
        let mut copied_until = 0;
        for capture in &entry.captures {
            self.push(&entry.value[copied_until..capture.start], None);
            copied_until = capture.start + capture.in_key.len();
            let text = &entry.value[capture.start..copied_until];
            // The roles can be copied only if `key` really has this text at that position.
            // Otherwise, the whole capture becomes a value, so that it cannot act as syntax.
            let is_in_key = !text.is_empty() && key.text.get(capture.in_key.clone()) == Some(text);
            if !is_in_key {
                self.push(
                    text,
                    Some(Origin { is_spelled_out: capture.is_spelled_out, ..Origin::OTHER }),
                );
            } else if capture.is_spelled_out {
                self.push_spelled_out(key.slice(capture.in_key.clone()));
            } else {
                self.push_span(key.slice(capture.in_key.clone()));
            }
        }
        self.push(&entry.value[copied_until..], None);
    }

    /// Keeps the first `length` bytes.
    pub(super) fn truncate(&mut self, length: usize) {
        self.text.truncate(length);
        for slot in &mut self.slots {
            slot.range = slot.range.start.min(length)..slot.range.end.min(length);
        }
    }

    pub(crate) fn span(&self) -> Span<'_> {
        Span { text: &self.text, offset: 0, slots: &self.slots }
    }

    /// Returns the text for people and for comparisons. It must not be parsed.
    ///
    /// A plain string no longer tells values from written text, so a parser would obey the
    /// separators that a client has sent. Parse [`Self::span`] instead.
    pub(crate) fn shown(&self) -> &str {
        &self.text
    }

    pub(super) fn into_shown(self) -> String {
        self.text
    }
}

impl From<Span<'_>> for Filled {
    fn from(span: Span<'_>) -> Self {
        let mut filled = Self::default();
        filled.push_span(span);
        filled
    }
}

/// A written text, or one value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run<'a> {
    /// Its position in the span.
    pub(crate) start: usize,
    pub(crate) text: &'a str,
    /// `None` for a written text.
    pub(crate) origin: Option<Origin>,
}

impl<'a> Run<'a> {
    /// Returns the characters with their positions in the span.
    fn positioned_chars(self) -> impl Iterator<Item = (usize, char)> + 'a {
        self.text.char_indices().map(move |(at, c)| (self.start + at, c))
    }

    pub(crate) fn is(&self, role: Role) -> bool {
        self.origin.is_some_and(|origin| origin.role == role)
    }
}

/// A part of a [`Filled`] text.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Span<'a> {
    text: &'a str,
    /// The position of `text` in the whole, to which the slots refer.
    offset: usize,
    slots: &'a [Slot],
}

/// Treats the whole text as written.
impl<'a> From<&'a str> for Span<'a> {
    fn from(text: &'a str) -> Self {
        Self { text, offset: 0, slots: &[] }
    }
}

impl PartialEq for Span<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text && self.slots == other.slots
    }
}

impl Eq for Span<'_> {}

impl fmt::Display for Span<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text)
    }
}

impl<'a> Span<'a> {
    /// Returns the text for people and for comparisons. It must not be split.
    pub(crate) const fn shown(self) -> &'a str {
        self.text
    }

    /// Returns the text if it contains no value.
    pub(crate) fn written(self) -> Option<&'a str> {
        if self.slots.is_empty() { Some(self.text) } else { None }
    }

    pub(crate) const fn is_empty(self) -> bool {
        self.text.is_empty()
    }

    pub(crate) const fn len(self) -> usize {
        self.text.len()
    }

    /// Whether the text consists of values and nothing else.
    pub(crate) fn has_only_values(self) -> bool {
        self.runs().all(|run| run.origin.is_some())
    }

    /// Whether all of the text is written, although it may have slots.
    pub(crate) fn has_only_empty_values(self) -> bool {
        self.values().all(|value| value.text.is_empty())
    }

    /// Returns the text without the quoting of the local parts in it.
    pub(crate) fn meaning(self) -> String {
        self.runs().filter(|run| !run.is(Role::Quoting)).map(|run| run.text).collect()
    }

    /// Returns the written text before the first value.
    pub(crate) fn written_start(self) -> &'a str {
        let end = self.slots.first().map_or(self.len(), |slot| self.range_of(slot).start);
        &self.text[..end]
    }

    /// Returns the written text after the last value.
    pub(crate) fn written_end(self) -> &'a str {
        let start = self.slots.last().map_or(0, |slot| self.range_of(slot).end);
        &self.text[start..]
    }

    /// Returns the position of a slot within this span, cut off at its ends.
    /// For example, the slot 2..9 is at 0..3 in the span that covers 4..7 of the whole text.
    fn range_of(self, slot: &Slot) -> Range<usize> {
        let start = slot.range.start.saturating_sub(self.offset);
        start..(slot.range.end - self.offset).min(self.len())
    }

    /// Returns the written texts and the values, in their order.
    pub(crate) fn runs(self) -> impl Iterator<Item = Run<'a>> {
        let mut slots = self.slots.iter().peekable();
        let mut start = 0;
        std::iter::from_fn(move || {
            let run = if let Some(slot) = slots.next_if(|slot| self.range_of(slot).start <= start) {
                let end = self.range_of(slot).end;
                let cut = u16::try_from(slot.range.end - self.offset - end).unwrap_or(u16::MAX);
                let bytes_after = slot.origin.bytes_after.saturating_add(cut);
                Run {
                    start,
                    text: &self.text[start..end],
                    origin: Some(Origin { bytes_after, ..slot.origin }),
                }
            } else {
                // Written text reaches up to the next value, or to the end of the span.
                let end = match slots.peek() {
                    Some(slot) => self.range_of(slot).start,
                    None if start < self.len() => self.len(),
                    None => return None,
                };
                Run { start, text: &self.text[start..end], origin: None }
            };
            start += run.text.len();
            Some(run)
        })
    }

    pub(crate) fn values(self) -> impl Iterator<Item = Run<'a>> {
        self.runs().filter(|run| run.origin.is_some())
    }

    /// Returns the written characters with their positions.
    pub(crate) fn written_chars(self) -> impl Iterator<Item = (usize, char)> {
        let written = self.runs().filter(|run| run.origin.is_none());
        written.flat_map(Run::positioned_chars)
    }

    /// Returns a part. An empty value at either of its ends belongs to it.
    pub(crate) fn slice(self, range: Range<usize>) -> Self {
        let start = self.offset + range.start;
        let end = self.offset + range.end;

        // Keep the slots that overlap the range. They are sorted, so two binary searches find them.
        // Each search has two comparisons in order to keep an empty slot that lies exactly on a
        // boundary. Without its slot, a part that is an empty value would look like written text.
        let first =
            self.slots.partition_point(|slot| slot.range.start < start && slot.range.end <= start);
        let slots = &self.slots[first..];
        let count = slots.partition_point(|slot| slot.range.start < end || slot.range.end == end);
        Self { text: &self.text[range], offset: start, slots: &slots[..count] }
    }

    /// Returns the parts before and after the character at a position.
    pub(crate) fn around(self, at: usize, c: char) -> (Self, Self) {
        (self.slice(0..at), self.slice(at + c.len_utf8()..self.len()))
    }

    /// Removes written white space from both ends.
    pub(crate) fn trim(self) -> Self {
        let mut start = None;
        let mut end = 0;
        for run in self.runs() {
            let trimmed = if run.origin.is_none() { run.text.trim() } else { run.text };
            if !trimmed.is_empty() {
                let blanks = run.text.find(trimmed).unwrap_or_default();
                start = start.or(Some(run.start + blanks));
                end = run.start + blanks + trimmed.len();
            }
        }
        self.slice(start.unwrap_or_default()..end)
    }

    /// Removes a written prefix, ignoring ASCII case.
    pub(crate) fn strip_prefix(self, prefix: &str) -> Option<Self> {
        let start = self.written_start().get(..prefix.len())?;
        if !start.eq_ignore_ascii_case(prefix) {
            return None;
        }
        Some(self.slice(prefix.len()..self.len()))
    }

    /// Removes a written suffix.
    pub(crate) fn strip_suffix(self, suffix: &str) -> Option<Self> {
        if !self.written_end().ends_with(suffix) {
            return None;
        }
        Some(self.slice(0..self.len() - suffix.len()))
    }

    /// Splits at the first written character among `separators`.
    pub(crate) fn split_once(self, separators: &[char]) -> Option<(Self, Self)> {
        let (at, c) = self.written_chars().find(|(_, c)| separators.contains(c))?;
        Some(self.around(at, c))
    }

    /// Splits at the last written `separator`.
    pub(crate) fn rsplit_once(self, separator: char) -> Option<(Self, Self)> {
        let (at, c) = self.written_chars().filter(|(_, c)| *c == separator).last()?;
        Some(self.around(at, c))
    }

    /// Splits at each written character among `separators`.
    pub(crate) fn split(self, separators: &[char]) -> impl Iterator<Item = Self> {
        self.split_at_all(self.written_chars().filter(|(_, c)| separators.contains(c)))
    }

    /// Splits at the written separators that are neither in written quotation marks nor escaped.
    pub(crate) fn split_outside_quotes(
        self,
        separates: fn(char) -> bool,
    ) -> impl Iterator<Item = Self> {
        self.split_at_all(self.unquoted_chars().filter(move |(_, c)| separates(*c)))
    }

    /// Returns the characters that have a meaning in a list of addresses, with their positions: the
    /// written ones and the `@` of an address, unless they are quoted or escaped.
    pub(crate) fn unquoted_chars(self) -> impl Iterator<Item = (usize, char)> {
        let runs = self.runs().filter(|run| run.origin.is_none() || run.is(Role::At));
        let chars = runs.flat_map(Run::positioned_chars);
        let mut is_quoted = false;
        let mut is_escaped = false;
        chars.filter(move |(_, c)| {
            let was_escaped = is_escaped;
            is_escaped = *c == '\\' && !was_escaped;
            if *c == '"' && !was_escaped {
                is_quoted = !is_quoted;
            }
            !is_quoted && !was_escaped && *c != '"'
        })
    }

    /// Splits at the given characters, whose positions must ascend. Like `str::split`, this yields
    /// a last part after the last separator even if that part is empty.
    fn split_at_all(
        self,
        mut separators: impl Iterator<Item = (usize, char)>,
    ) -> impl Iterator<Item = Self> {
        let mut next_start = Some(0);
        std::iter::from_fn(move || {
            let start = next_start.take()?;
            let Some((at, separator)) = separators.next() else {
                return Some(self.slice(start..self.len()));
            };
            next_start = Some(at + separator.len_utf8());
            Some(self.slice(start..at))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a text whose odd parts are values.
    fn filled(parts: &[&str]) -> Filled {
        let mut filled = Filled::default();
        for (index, part) in parts.iter().enumerate() {
            filled.push(part, (index % 2 == 1).then_some(Origin::OTHER));
        }
        filled
    }

    #[test]
    fn only_written_separators_split() {
        let text = filled(&["a,", "b,c", "d,", "", ",e"]);
        let parts: Vec<_> = text.span().split(&[',']).map(Span::shown).collect();
        assert_eq!(parts, ["a", "b,cd", "", "e"]);
    }

    #[test]
    fn empty_value_stays_in_its_part() {
        let text = filled(&["a ", "", " b"]);
        let parts: Vec<_> = text.span().split(&[' ']).map(Span::written).collect();
        assert_eq!(parts, [Some("a"), None, Some("b")]);
    }

    #[test]
    fn value_keeps_its_white_space() {
        assert_eq!(filled(&[" ", " a ", " "]).span().trim().shown(), " a ");
    }

    #[test]
    fn quotation_mark_in_a_value_hides_no_separator() {
        let text = filled(&["", "\"", ", \"b,c\""]);
        let parts = text.span().split_outside_quotes(|c| c == ',');
        assert_eq!(parts.map(Span::shown).collect::<Vec<_>>(), ["\"", " \"b,c\""]);
    }

    #[test]
    fn part_of_a_quoted_address_means_what_it_did_there() {
        let address = Filled::of_address(r#""a\"b\\c"@x"#, Origin::OTHER);
        assert_eq!(address.span().meaning(), r#"a"b\c@x"#);
        assert_eq!(address.span().slice(0..3).meaning(), "a");
    }
}
