//! Decodes and encodes a text that arrives in chunks. The result does not depend on their sizes.
//!
//! [`Decoder`] and [`Encoder`] convert as much of each chunk as they can, and keep the rest
//! *pending*, such as an incomplete line. A call with `is_last` set converts that too.
//!
//! The decoders of `mail-parser` drop what they cannot read. That is fine for a filter, but not for a
//! text that is sent on.

use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use encoding_rs::{Decoder as CharsetDecoder, Encoding as Charset};

use crate::message::{Header, HeaderBuilder, field_values, transfer::Encoding};

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The longest encoded line (RFC 2045 §6.7, §6.8).
const LINE_BYTES: usize = 76;

/// The longest line that SMTP allows (RFC 5322 §2.1.1).
const SMTP_LINE_BYTES_MAX: usize = 998;

/// Encoded bytes that are decoded at a time. Base64 needs a multiple of four.
const BLOCK_BYTES: usize = 4_096;

/// A line break of quoted-printable that is not part of the text.
const SOFT_LINE_BREAK: &[u8] = b"=\r\n";

/// Removes a transfer encoding, and converts to UTF-8 if it is given a character set.
pub(super) struct Decoder {
    encoding: Encoding,
    charset: Option<CharsetDecoder>,
    pending: Vec<u8>,
    /// Some input could not be decoded, so the output is not the whole text.
    pub(super) has_failed: bool,
    /// The length of the longest line of Base64.
    pub(super) longest_line: usize,
    /// The length of the current line of Base64 so far.
    column: usize,
}

impl Decoder {
    pub(super) fn new(encoding: Encoding, charset: Option<&'static Charset>) -> Self {
        let charset = charset.map(Charset::new_decoder);
        Self {
            encoding,
            charset,
            pending: Vec::new(),
            has_failed: false,
            longest_line: 0,
            column: 0,
        }
    }

    pub(super) fn decode(&mut self, chunk: &[u8], is_last: bool) -> Vec<u8> {
        let bytes = match self.encoding {
            Encoding::Base64 => self.base64(chunk, is_last),
            Encoding::QuotedPrintable => self.quoted_printable(chunk, is_last),
            Encoding::Identity | Encoding::Unknown => chunk.to_vec(),
        };
        let Some(charset) = &mut self.charset else { return bytes };
        let (text, has_errors) = to_utf8(charset, &bytes, is_last);
        self.has_failed |= has_errors;
        text.into_bytes()
    }

    fn base64(&mut self, chunk: &[u8], is_last: bool) -> Vec<u8> {
        self.collect_base64(chunk);
        let leftover_bytes = if is_last { 0 } else { self.pending.len() % BLOCK_BYTES };
        let ready_bytes = self.pending.len() - leftover_bytes;
        let mut out = Vec::new();
        for block in self.pending[..ready_bytes].chunks(BLOCK_BYTES) {
            self.has_failed |= BASE64.decode_vec(block, &mut out).is_err();
        }
        self.pending.drain(..ready_bytes);
        out
    }

    /// Adds a chunk to the pending bytes without its white space, and measures its lines.
    fn collect_base64(&mut self, chunk: &[u8]) {
        for byte in chunk {
            if byte.is_ascii_whitespace() {
                self.column = 0;
            } else {
                self.pending.push(*byte);
                self.column += 1;
                self.longest_line = self.longest_line.max(self.column);
            }
        }
    }

    fn quoted_printable(&mut self, chunk: &[u8], is_last: bool) -> Vec<u8> {
        let mut out = Vec::with_capacity(chunk.len());
        for byte in chunk {
            if *byte == b'\n' {
                self.end_line(b"\r\n", &mut out);
                continue;
            }
            self.pending.push(*byte);
            if self.pending.len() == BLOCK_BYTES {
                // The last bytes may begin an escape or a line break.
                let consumed_bytes = unescape(&self.pending, BLOCK_BYTES - 2, &mut out);
                self.pending.drain(..consumed_bytes);
            }
        }
        if is_last {
            self.end_line(b"", &mut out);
        }
        out
    }

    /// Decodes the pending line of quoted-printable, and adds `line_break` unless it ends with `=`.
    fn end_line(&mut self, line_break: &[u8], out: &mut Vec<u8>) {
        // White space at the end is kept, because careless programs write flowed text that way.
        let line = self.pending.strip_suffix(b"\r").unwrap_or(&self.pending);
        if let Some(continued) = line.trim_ascii_end().strip_suffix(b"=") {
            unescape(continued, continued.len(), out);
        } else {
            unescape(line, line.len(), out);
            out.extend_from_slice(line_break);
        }
        self.pending.clear();
    }
}

/// Converts a chunk. Also returns whether any bytes were not valid in the character set.
pub(super) fn to_utf8(charset: &mut CharsetDecoder, bytes: &[u8], is_last: bool) -> (String, bool) {
    let capacity = charset.max_utf8_buffer_length(bytes.len()).unwrap_or_default();
    let mut text = String::with_capacity(capacity);
    let (_, read, has_errors) = charset.decode_to_string(bytes, &mut text, is_last);
    (text, has_errors || read < bytes.len())
}

/// Decodes the characters that begin before `end`, and returns their length. An equals sign that
/// begins no escape stands for itself (RFC 2045 §6.7).
fn unescape(line: &[u8], end: usize, out: &mut Vec<u8>) -> usize {
    let mut at = 0;
    while at < end {
        if let Some(byte) = escaped_byte(&line[at..]) {
            out.push(byte);
            at += "=00".len();
        } else {
            out.push(line[at]);
            at += 1;
        }
    }
    at
}

/// Decodes an escape such as `=3D` at the start of `text`.
fn escaped_byte(text: &[u8]) -> Option<u8> {
    let [b'=', high, low, ..] = text else { return None };
    let value = char::from(*high).to_digit(16)? * 16 + char::from(*low).to_digit(16)?;
    u8::try_from(value).ok()
}

/// Chooses the shorter encoding for a text. Quoted-printable adds two bytes for each non-ASCII byte,
/// and Base64 a third of the length.
pub(super) const fn densest_encoding(bytes: usize, non_ascii_bytes: usize) -> Encoding {
    if non_ascii_bytes > bytes / 6 { Encoding::Base64 } else { Encoding::QuotedPrintable }
}

/// Returns the fields of a part or a message whose content has got another transfer encoding.
pub(super) fn relabelled(fields: &[u8], encoding: Encoding, is_message: bool) -> Vec<u8> {
    let mut header = Header::new(fields.to_vec());
    header.remove("Content-Length", |_| true);
    header.remove("Content-Transfer-Encoding", |_| true);
    let mut new = HeaderBuilder::default();
    if is_message && field_values(fields, "MIME-Version").next().is_none() {
        new.field("MIME-Version", "1.0");
    }
    let name = if encoding == Encoding::Base64 { "base64" } else { "quoted-printable" };
    new.field("Content-Transfer-Encoding", name);
    [header.as_bytes(), new.finish().as_bytes()].concat()
}

/// Applies a transfer encoding. The encoded text ends with a line break, and none of its lines can be
/// taken for a MIME boundary.
pub(in crate::message) struct Encoder {
    encoding: Encoding,
    pending: Vec<u8>,
    column: usize,
    base64_line_bytes: usize,
}

impl Encoder {
    pub(in crate::message) const fn new(encoding: Encoding) -> Self {
        Self { encoding, pending: Vec::new(), column: 0, base64_line_bytes: LINE_BYTES }
    }

    /// Writes lines of Base64 that are as long as the author's, so that the text does not grow.
    pub(super) fn with_base64_lines(self, bytes: usize) -> Self {
        Self { base64_line_bytes: bytes.clamp(LINE_BYTES, SMTP_LINE_BYTES_MAX), ..self }
    }

    pub(in crate::message) fn encode(&mut self, chunk: &[u8], is_last: bool, out: &mut Vec<u8>) {
        self.pending.extend_from_slice(chunk);
        match self.encoding {
            Encoding::Base64 => self.base64(is_last, out),
            Encoding::QuotedPrintable => self.quoted_printable(is_last, out),
            Encoding::Identity | Encoding::Unknown => out.append(&mut self.pending),
        }
    }

    fn base64(&mut self, is_last: bool, out: &mut Vec<u8>) {
        // Four characters encode three bytes, so a line of 76 takes 57.
        let input_bytes_per_line = self.base64_line_bytes / 4 * 3;
        let leftover_bytes = if is_last { 0 } else { self.pending.len() % input_bytes_per_line };
        let ready_bytes = self.pending.len() - leftover_bytes;
        for line in self.pending[..ready_bytes].chunks(input_bytes_per_line) {
            out.extend_from_slice(BASE64.encode(line).as_bytes());
            out.extend_from_slice(b"\r\n");
        }
        self.pending.drain(..ready_bytes);
    }

    fn quoted_printable(&mut self, is_last: bool, out: &mut Vec<u8>) {
        // The form of a byte depends on the next one, so the last byte waits for the next chunk.
        let lookahead_bytes = usize::from(!is_last);
        let ready_bytes = self.pending.len().saturating_sub(lookahead_bytes);
        let mut at = 0;
        while at < ready_bytes {
            let byte = self.pending[at];
            let next = self.pending.get(at + 1).copied();
            if byte == b'\r' && next == Some(b'\n') {
                self.end_line(b"\r\n", out);
                at += 2;
            } else {
                self.write_quoted_byte(byte, next, out);
                at += 1;
            }
        }
        self.pending.drain(..at);
        if is_last && self.column > 0 {
            self.end_line(SOFT_LINE_BREAK, out);
        }
    }

    /// Writes one byte as quoted-printable, on a new line if the current one is full.
    fn write_quoted_byte(&mut self, byte: u8, next: Option<u8>, out: &mut Vec<u8>) {
        const HEX_DIGITS: &[u8; 16] = b"0123456789ABCDEF";
        // The line needs room for an escape and the final `=`.
        if self.column + "=00=".len() > LINE_BYTES {
            self.end_line(SOFT_LINE_BREAK, out);
        }
        if needs_no_escape(byte, next, self.column) {
            out.push(byte);
            self.column += 1;
        } else {
            let high = HEX_DIGITS[usize::from(byte >> 4)];
            let low = HEX_DIGITS[usize::from(byte & 15)];
            out.extend([b'=', high, low]);
            self.column += 3;
        }
    }

    fn end_line(&mut self, line_break: &[u8], out: &mut Vec<u8>) {
        out.extend_from_slice(line_break);
        self.column = 0;
    }
}

/// Whether quoted-printable can write a byte as it is, in this column and before `next`.
fn needs_no_escape(byte: u8, next: Option<u8>, column: usize) -> bool {
    match byte {
        b'=' => false,
        // At the start of a line, a hyphen could begin a MIME boundary.
        b'-' => column > 0,
        // At the end of a line, decoders would drop white space.
        b' ' | b'\t' => next != Some(b'\r'),
        _ => byte.is_ascii_graphic(),
    }
}
