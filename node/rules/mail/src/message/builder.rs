//! Writes header fields and our own messages. It encodes (RFC 2047), quotes and folds, so no value
//! can start a new field or end the header.
//!
//! [`HeaderBuilder`] appends a field word by word, and begins a continuation line before a word
//! that does not fit. Free text that is not plain ASCII is written as encoded words. [`OwnMessage`]
//! uses it for the fields that all our notices have.

use std::borrow::Cow;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use ppsw_base::{Envelope, MessageId, Origin, Provenance, Recipient, UnixMs};

use super::rfc5322_date;
use crate::preferably_ascii;

/// Lines are folded at this length without CRLF, if their words allow it (RFC 5322 §2.1.1).
const LINE_BYTES: usize = 78;

/// Longest piece without white space, far below the limit of a line (RFC 5322 §2.1.1).
pub(super) const WORD_BYTES_MAX: usize = 900;

/// Bytes of text in one encoded word. RFC 2047 §2 limits its line to 76 characters.
///
/// These 39 bytes become 52 characters of Base64, and `=?utf-8?B?` and `?=` add 12. That leaves 12
/// for the name of the field with its colon and space.
const ENCODED_BYTES_MAX: usize = 39;

/// Writes a header, field by field. Names are trusted; in values, control characters become spaces.
#[derive(Debug, Default)]
pub struct HeaderBuilder {
    text: String,
    /// Length of the last line.
    column: usize,
}

impl HeaderBuilder {
    /// Starts the header of a MIME part, after the delimiter before it.
    #[must_use]
    pub fn part(boundary: &str) -> Self {
        Self { text: format!("\r\n--{boundary}\r\n"), column: 0 }
    }

    /// Adds a field whose value has a syntax of its own, such as a date or an address.
    pub fn field(&mut self, name: &str, value: &str) -> &mut Self {
        self.items(name, &[value])
    }

    /// Adds a field that may be folded between its items, but not within them.
    pub fn items(&mut self, name: &str, items: &[&str]) -> &mut Self {
        self.begin(name);
        for (number, item) in items.iter().enumerate() {
            let fold_indent = if number == 0 { None } else { Some('\t') };
            self.push_word(&[&one_line(item)], fold_indent);
        }
        self.end()
    }

    /// Adds a field with free text, such as `Subject`.
    pub fn text(&mut self, name: &str, text: &str) -> &mut Self {
        self.begin(name).push_text(&one_line(text)).end()
    }

    /// Adds a field with a display name, which may be empty, and an address in angle brackets.
    ///
    /// The name is quoted or encoded only if it has to be:
    ///
    /// ```text
    /// From: Anna Berg <anna@example.org>
    /// From: "Berg, Anna" <anna@example.org>
    /// From: =?utf-8?B?Wm/Dqw==?=
    ///  <zoe@example.org>
    /// ```
    pub fn mailbox(&mut self, name: &str, display_name: &str, address: &str) -> &mut Self {
        self.begin(name).push_mailbox(display_name, address).end()
    }

    /// Like [`Self::mailbox`], for a list of display names and addresses.
    pub fn mailboxes<'a>(
        &mut self,
        name: &str,
        list: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> &mut Self {
        self.begin(name);
        for (number, (display_name, address)) in list.into_iter().enumerate() {
            if number > 0 {
                self.text.push_str(",\r\n");
                self.column = 0;
            }
            self.push_mailbox(display_name, address);
        }
        self.end()
    }

    fn push_mailbox(&mut self, display_name: &str, address: &str) -> &mut Self {
        let display_name = plain(display_name);
        let display_name = display_name.trim();
        let quoted = format!("\"{}\"", display_name.replace('\\', "\\\\").replace('"', "\\\""));
        if needs_encoding(&quoted) {
            self.push_encoded(display_name);
        } else if !display_name.is_empty() {
            self.push_text(if display_name.split(' ').all(is_atom) {
                display_name
            } else {
                &quoted
            });
        }

        let address = preferably_ascii(address);
        let fold_indent = if display_name.is_empty() { None } else { Some(' ') };
        self.push_word(&["<", &one_line(&address), ">"], fold_indent);
        self
    }

    /// Adds `Content-Type`, given as the type and its parameters, and `Content-Transfer-Encoding`.
    pub fn content(&mut self, kind: &[&str], encoding: &str) -> &mut Self {
        self.items("Content-Type", kind).field("Content-Transfer-Encoding", encoding)
    }

    /// Declares the body to be plain text in UTF-8.
    pub fn text_content(&mut self) -> &mut Self {
        self.content(&["text/plain; charset=utf-8"], "8bit")
    }

    /// Returns the fields.
    pub fn finish(&mut self) -> String {
        std::mem::take(&mut self.text)
    }

    /// Returns the fields, an empty line and the body.
    pub fn body(&mut self, body: &str) -> String {
        self.finish() + "\r\n" + body
    }

    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self { text: String::with_capacity(bytes), column: 0 }
    }

    /// Starts a field, which [`Self::end`] completes.
    pub(super) fn begin(&mut self, name: &str) -> &mut Self {
        self.text.extend([name, ":"]);
        self.column = name.len() + 1;
        self
    }

    /// Adds a word that is known to contain no line break. Its pieces stay on one line.
    pub(super) fn word(&mut self, chunks: &[&str]) {
        self.push_word(chunks, Some('\t'));
    }

    pub(super) fn end(&mut self) -> &mut Self {
        self.text.push_str("\r\n");
        self
    }

    /// Adds a space and the word that `chunks` form together. If the word does not fit, it begins a
    /// new line after `fold_indent` instead. Without a `fold_indent`, the line is never folded.
    fn push_word(&mut self, chunks: &[&str], fold_indent: Option<char>) {
        let length: usize = chunks.iter().map(|chunk| chunk.len()).sum();
        // Some programs take a line with nothing but white space for the end of the header.
        let fold_indent =
            fold_indent.filter(|_| self.column + 1 + length > LINE_BYTES && length > 0);
        if fold_indent.is_some() {
            self.text.push_str("\r\n");
            self.column = 0;
        }
        self.text.push(fold_indent.unwrap_or(' '));
        for chunk in chunks {
            self.text.push_str(chunk);
        }
        self.column += 1 + length;
    }

    /// Adds free text, which is folded between words, or encoded if necessary.
    fn push_text(&mut self, text: &str) -> &mut Self {
        if needs_encoding(text) {
            return self.push_encoded(text);
        }
        for (number, word) in text.split(' ').enumerate() {
            // Unfolding removes only the line break, so the indent must be the space that it
            // replaces. A tab, as in structured fields, would change the text.
            let fold_indent = if number == 0 { None } else { Some(' ') };
            self.push_word(&[word], fold_indent);
        }
        self
    }

    /// Adds text as encoded words (RFC 2047), one on each line.
    fn push_encoded(&mut self, mut text: &str) -> &mut Self {
        while !text.is_empty() {
            let (chunk, rest) = text.split_at(text.floor_char_boundary(ENCODED_BYTES_MAX));
            self.push_word(&["=?utf-8?B?", &BASE64_STANDARD.encode(chunk), "?="], Some(' '));
            // The line counts as full, so that the next word begins a new one.
            self.column = LINE_BYTES;
            text = rest;
        }
        self
    }
}

/// Whether a word of a display name is safe without quotes.
fn is_atom(word: &str) -> bool {
    !word.is_empty() && word.chars().all(char::is_alphanumeric)
}

/// Checks whether a reader would get a different text, or too long a line, if it were not encoded.
///
/// A literal `=?` could be taken for the start of an encoded word. Lines are folded neither within
/// a word nor within a run of spaces, so a long one of either could make a line too long.
fn needs_encoding(text: &str) -> bool {
    !text.is_ascii()
        || text.contains("=?")
        || text.contains("        ")
        || text.split(' ').any(|word| word.len() > WORD_BYTES_MAX)
}

/// Replaces control characters by spaces, so that the text stays on one line.
#[must_use]
pub fn plain(text: &str) -> String {
    one_line(text).into_owned()
}

/// Replaces control characters by spaces like [`plain`], but borrows a text that has none.
fn one_line(text: &str) -> Cow<'_, str> {
    if text.contains(char::is_control) {
        text.replace(char::is_control, " ").into()
    } else {
        text.into()
    }
}

/// Returns a field with the value of a received one. Its bytes and its folding stay, so readers can
/// still guess a character set that was not declared.
#[must_use]
pub fn copied_field(name: &str, value: &[u8]) -> Vec<u8> {
    finish_with_value(HeaderBuilder::default().begin(name), value)
}

/// Returns a `Subject` field with a tag before the value of a received one.
#[must_use]
pub fn tagged_subject(tag: &str, value: &[u8]) -> Vec<u8> {
    let mut tag = plain(tag);
    // Readers drop the white space between two encoded words (RFC 2047 §6.2). So the space that
    // separates the tag from an encoded subject has to be encoded as a part of the tag.
    if needs_encoding(&tag) && value.trim_ascii().starts_with(b"=?") {
        tag.push(' ');
    }
    finish_with_value(HeaderBuilder::default().begin("Subject").push_text(&tag), value)
}

/// Completes a field with a received value. Each line is indented, so none can start a new field.
fn finish_with_value(builder: &mut HeaderBuilder, value: &[u8]) -> Vec<u8> {
    let mut field = builder.finish().into_bytes();
    let lines = value.trim_ascii().split(|byte| matches!(byte, b'\r' | b'\n'));
    for (number, line) in lines.filter(|line| !line.trim_ascii().is_empty()).enumerate() {
        if number > 0 {
            field.extend_from_slice(b"\r\n");
        }
        if !matches!(line.first(), Some(b' ' | b'\t')) {
            field.push(b' ');
        }
        field.extend_from_slice(line);
    }
    field.extend_from_slice(b"\r\n");
    field
}

/// A message that this node writes itself, to one recipient.
#[derive(Clone, Copy, Debug)]
pub struct OwnMessage<'a> {
    pub id: MessageId,
    pub now: UnixMs,
    /// Right side of the `Message-ID`.
    pub host_name: &'a str,
    /// Display name, which may be empty, and address of the author.
    pub from: (&'a str, &'a str),
    pub to: &'a str,
    pub reply_to: Option<&'a str>,
    pub subject: &'a str,
}

impl OwnMessage<'_> {
    /// Starts the header with the fields that all such messages have.
    #[must_use]
    pub fn header(&self) -> HeaderBuilder {
        let mut header = HeaderBuilder::default();
        header.field("Date", &rfc5322_date(self.now));
        let (display_name, address) = self.from;
        header.mailbox("From", display_name, address).mailbox("To", "", self.to);
        if let Some(address) = self.reply_to {
            header.field("Reply-To", &preferably_ascii(address));
        }
        header.text("Subject", self.subject).field("Message-ID", &self.message_id());
        header
    }

    /// Returns the envelope for this content. Its null sender prevents bounces.
    #[must_use]
    pub fn envelope(&self, content: &[u8]) -> Envelope {
        Envelope {
            recipients: vec![Recipient { address: self.to.to_owned(), ..Recipient::default() }],
            origin: local_origin(self.host_name),
            received: self.now,
            eight_bit: !content.is_ascii(),
            smtputf8: !self.to.is_ascii(),
            message_id_field: self.message_id(),
            provenance: Some(Provenance::notice(self.from.1.to_owned())),
            ..Envelope::default()
        }
    }

    /// Returns the envelope and the content of a notice in plain text, whose lines end with CRLF.
    #[must_use]
    pub fn with_text(&self, text: &str) -> (Envelope, Vec<u8>) {
        let mut header = self.header();
        // This keeps automatic responders from answering (RFC 3834 §5).
        header.field("Auto-Submitted", "auto-generated").field("MIME-Version", "1.0");
        let content = header.text_content().body(text).into_bytes();
        (self.envelope(&content), content)
    }

    fn message_id(&self) -> String {
        format!("<E{}@{}>", self.id, plain(self.host_name))
    }
}

/// Returns the origin of a message that this node has made.
#[must_use]
pub fn local_origin(host_name: &str) -> Origin {
    Origin {
        personality: "local".into(),
        protocol: "local".into(),
        helo: host_name.to_owned(),
        ..Origin::default()
    }
}

#[cfg(test)]
#[path = "builder_tests.rs"]
mod tests;
