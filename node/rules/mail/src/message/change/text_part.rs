//! Reads one text part, and decides where and in which form it gets an addition.
//!
//! [`TextPart::add`] decodes the text as it streams past, and keeps only its beginning and some
//! counts. This pass, which is part of the survey, changes nothing yet. [`TextPart::finish`] turns
//! its results into a [`TextEdit`] for the next pass, which writes the changed copy.
//!
//! The text keeps its character set and transfer encoding if they can carry the addition. Otherwise
//! it is *recoded*, to UTF-8 or to another transfer encoding, and its header is changed to say so.

use std::ops::Range;

use encoding_rs::{Encoding as Charset, WINDOWS_1252};

use super::{
    addition::{Addition, AdditionError, Purpose},
    charset::DeclaredCharset,
    claim::MarkerSearch,
    editor::{TextEdit, overlap},
    html::{self, BottomFinder},
    recode::{Decoder, densest_encoding, relabelled},
    repetition::DisclaimerSearch,
    selection::is_html,
};
use crate::message::{
    Header, HeaderBuilder, MediaType, field_values, header_and_body, mime::Part, transfer::Encoding,
};

/// Bytes of a text in which its top is looked for. HTML can begin with long style sheets.
const BEGINNING_BYTES_MAX: usize = 256 * 1024;

/// Longest header of a part that is changed.
const HEADER_BYTES_MAX: usize = 64 * 1024;

/// Longest line that needs no encoding (RFC 5322 §2.1.1).
const LINE_BYTES_MAX: usize = 998;

/// Longest text that is recoded for a footer. A list stores only the changed copy, so it cannot
/// fall back on the original if the copy becomes too large for a member's server.
const RECODED_POST_BYTES_MAX: usize = 64 * 1024;

/// The lines with which inline PGP begins, and those that show that it is really there.
const PGP_STARTS: [&[u8]; 2] =
    [b"-----BEGIN PGP SIGNED MESSAGE-----", b"-----BEGIN PGP MESSAGE-----"];
const PGP_ENDS: &[&str] = &["-----END PGP SIGNATURE-----", "-----END PGP MESSAGE-----"];

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

const FAULTY_HEADER: AdditionError = AdditionError::Text("a faulty header");

/// A plain or HTML text of the body, with what the survey has learnt about it so far.
pub(super) struct TextPart {
    is_html: bool,
    /// The message has no other parts, so its header is that of this text.
    is_whole_message: bool,
    header_start: usize,
    header: Vec<u8>,
    /// The range of the encoded text in the body. It ends at `usize::MAX` if no boundary follows.
    content: Range<usize>,
    encoding: Encoding,
    /// The boundaries of the multiparts around it.
    boundaries: Vec<Vec<u8>>,
    /// The character set that the header declares.
    declared_charset: DeclaredCharset,
    /// The character set from which the text is converted to UTF-8. It is `None` if the declared
    /// one can carry the addition, so that nothing is converted.
    old_charset: Option<&'static Charset>,
    decoder: Decoder,
    /// The first [`BEGINNING_BYTES_MAX`] bytes of the decoded text.
    beginning: Vec<u8>,
    decoded_length: usize,
    non_ascii_bytes: usize,
    /// The last line has no line end.
    lacks_final_newline: bool,
    /// Finds the place for an addition at the bottom of HTML.
    bottom: BottomFinder,
    /// Looks for the end of a block of inline PGP.
    pgp_end_search: MarkerSearch,
    /// Looks for an earlier copy of a disclaimer.
    disclaimer_search: Option<DisclaimerSearch>,
}

impl TextPart {
    pub(super) fn new(
        part: &Part,
        addition: &Addition<'_>,
        boundaries: Vec<Vec<u8>>,
    ) -> Result<Self, AdditionError> {
        let body = &part.body;
        check_part(part)?;

        // The line break before a boundary belongs to that boundary (RFC 2046 §5.1.1).
        let end = body.end.map_or(usize::MAX, |end| end.saturating_sub(2).max(body.start));
        let is_html = is_html(part);
        let declared_charset = DeclaredCharset::of(body.charset.as_deref());
        // HTML can write any character as a numeric reference. `false` asks for that ASCII form, so
        // that a character which the declared set lacks does not force a conversion.
        let addition_text = if is_html { html::markup(addition, false) } else { addition.lines() };
        let old_charset = charset_to_convert_from(declared_charset, &addition_text)?;

        let mut disclaimer_search = None;
        if addition.purpose == Purpose::Disclaimer {
            // A converted text reaches the search as UTF-8, which is how `Ascii` is decoded.
            let decoded_as =
                if old_charset.is_some() { DeclaredCharset::Ascii } else { declared_charset };
            let charset = decoded_as.decoding_charset().unwrap_or(WINDOWS_1252);
            disclaimer_search = Some(DisclaimerSearch::new(addition, charset, is_html));
        }

        Ok(Self {
            is_html,
            is_whole_message: body.parent.is_none(),
            header_start: body.header_start,
            header: Vec::new(),
            content: body.start..end,
            encoding: body.encoding,
            old_charset,
            boundaries,
            declared_charset,
            decoder: Decoder::new(body.encoding, old_charset),
            beginning: Vec::new(),
            decoded_length: 0,
            non_ascii_bytes: 0,
            lacks_final_newline: false,
            bottom: BottomFinder::default(),
            pgp_end_search: MarkerSearch::new(PGP_ENDS),
            disclaimer_search,
        })
    }

    /// Takes a chunk of the message's body, which begins at `offset`.
    pub(super) fn add(&mut self, chunk: &[u8], offset: usize) {
        let header = overlap(chunk, offset, self.header_start..self.content.start);
        self.header.extend_from_slice(header);
        self.scan_content(overlap(chunk, offset, self.content.clone()), false);
    }

    /// Decodes a piece of the content, and updates what is known about the text.
    fn scan_content(&mut self, content: &[u8], is_last: bool) {
        let text = self.decoder.decode(content, is_last);
        let Some(last) = text.last() else { return };
        self.beginning.extend_from_slice(overlap(
            &text,
            self.decoded_length,
            0..BEGINNING_BYTES_MAX,
        ));
        self.decoded_length += text.len();
        self.non_ascii_bytes += text.iter().filter(|byte| !byte.is_ascii()).count();
        self.lacks_final_newline = *last != b'\n';
        self.pgp_end_search.add(&text);
        if self.is_html {
            self.bottom.add(&text);
        }
        if let Some(disclaimer_search) = &mut self.disclaimer_search {
            disclaimer_search.add(&text);
        }
    }

    /// Returns the change, or `None` if the text has the addition already. If the text is the whole
    /// message, its MIME fields are updated in `message_header`.
    pub(super) fn finish(
        mut self,
        addition: &Addition<'_>,
        message_header: &mut Vec<u8>,
    ) -> Result<Option<TextEdit>, AdditionError> {
        self.scan_content(&[], true);
        self.check_content()?;
        if self.disclaimer_search.take().is_some_and(DisclaimerSearch::finish) {
            return Ok(None);
        }

        let insert_at = self.insertion_offset(addition.purpose);
        let inserted = self.render_addition(addition, insert_at);
        let new_encoding = self.choose_encoding(&inserted);
        let is_converted = self.old_charset.is_some() && self.non_ascii_bytes > 0;
        if is_converted || new_encoding != self.encoding {
            self.check_recoding(addition.purpose)?;
        }

        let new_header = if self.is_whole_message {
            *message_header = self.updated_header(message_header, new_encoding);
            Vec::new()
        } else {
            self.updated_part_header(new_encoding)?
        };

        Ok(Some(TextEdit {
            insert_at,
            inserted,
            base64_line_bytes: self.decoder.longest_line,
            header_start: self.header_start,
            content: self.content,
            new_header,
            old_encoding: self.encoding,
            new_encoding,
            old_charset: self.old_charset,
        }))
    }

    /// Refuses a text that is inline PGP, or that could not be decoded.
    fn check_content(&self) -> Result<(), AdditionError> {
        // Mail programs warn of any text outside of inline PGP.
        let start = self.beginning.trim_ascii_start();
        if self.pgp_end_search.is_found && PGP_STARTS.iter().any(|line| start.starts_with(line)) {
            return Err(AdditionError::Protected);
        }

        // A text that is labelled as ASCII, or has no label that we know, may really be UTF-16 or
        // UTF-32. A NUL among its first bytes reveals that.
        let is_utf16_or_utf32 = self.declared_charset == DeclaredCharset::Ascii
            && self.beginning.iter().take(4).any(|byte| *byte == 0);
        if self.decoder.has_failed || is_utf16_or_utf32 {
            return Err(AdditionError::Text("bytes that do not fit its encoding or character set"));
        }
        Ok(())
    }

    /// Refuses a text that must not be recoded.
    fn check_recoding(&self, purpose: Purpose) -> Result<(), AdditionError> {
        if self.pgp_end_search.is_found {
            return Err(AdditionError::Text("a PGP block, and would have to be recoded"));
        }
        if purpose == Purpose::Footer && self.decoded_length > RECODED_POST_BYTES_MAX {
            return Err(AdditionError::Text("too many bytes to be recoded"));
        }
        Ok(())
    }

    /// Returns the addition in the character set of the changed text.
    fn render_addition(&self, addition: &Addition<'_>, insert_at: usize) -> Vec<u8> {
        let mut text = if self.is_html {
            html::markup(addition, self.takes_utf8_markup())
        } else if addition.purpose == Purpose::Banner {
            format!("{}\r\n", addition.lines())
        } else if self.lacks_final_newline {
            format!("\r\n\r\n{}", addition.lines())
        } else {
            format!("\r\n{}", addition.lines())
        };
        if self.encoding == Encoding::Identity {
            text = with_short_lines(&text);
            // In HTML, the addition can go into the middle of a line, whose rest then begins a new
            // one. After `<body>--x`, that line would be `--x`, which could be a MIME boundary. A
            // leading space prevents this.
            if self.splits_line_before_hyphen(insert_at) {
                text.push(' ');
            }
        }

        if self.old_charset.is_some() {
            return text.into_bytes();
        }
        self.declared_charset.encode(&text).unwrap_or_else(|| text.into_bytes())
    }

    /// Whether added HTML may contain UTF-8, which must not turn a 7-bit text into an 8-bit one.
    fn takes_utf8_markup(&self) -> bool {
        let is_converted = self.old_charset.is_some();
        let is_7bit = self.encoding == Encoding::Identity && self.non_ascii_bytes == 0;
        is_converted || (self.declared_charset.is_utf8() && !is_7bit)
    }

    fn splits_line_before_hyphen(&self, insert_at: usize) -> bool {
        let (before, after) = self.beginning.split_at(insert_at.min(self.beginning.len()));
        after.starts_with(b"-") && before.last().is_some_and(|last| *last != b'\n')
    }

    /// Returns the offset in the decoded text at which the addition goes.
    fn insertion_offset(&self, purpose: Purpose) -> usize {
        let text = self.beginning.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&self.beginning);
        let start = self.beginning.len() - text.len();
        match purpose {
            Purpose::Banner if self.is_html => start + html::top(text),
            Purpose::Banner => start,
            _ if self.is_html => self.bottom.offset(),
            _ => self.decoded_length,
        }
    }

    /// Chooses the transfer encoding of the changed text. The old one stays if it can.
    fn choose_encoding(&self, inserted: &[u8]) -> Encoding {
        // `Identity` means that the text has no transfer encoding. It can stay so if its character
        // set is not converted, if the addition does not bring the first 8-bit bytes into a 7-bit
        // text, and if no added line looks like the boundary of an enclosing multipart.
        let needs_no_encoding = self.old_charset.is_none()
            && (inserted.is_ascii() || self.non_ascii_bytes > 0)
            && !inserted.split(|byte| *byte == b'\n').any(|line| self.is_boundary(line));
        match self.encoding {
            Encoding::Identity if needs_no_encoding => Encoding::Identity,
            Encoding::QuotedPrintable if self.old_charset.is_none() => Encoding::QuotedPrintable,
            Encoding::Base64 => Encoding::Base64,
            _ => densest_encoding(self.decoded_length, self.non_ascii_bytes),
        }
    }

    /// Whether a line would be taken for a boundary, and so reveal a part that no filter has seen.
    /// Many programs compare only the beginning of the line.
    fn is_boundary(&self, line: &[u8]) -> bool {
        let Some(rest) = line.strip_prefix(b"--") else { return false };
        self.boundaries.iter().any(|boundary| rest.starts_with(boundary))
    }

    /// Returns the new header of a text within a multipart, with the empty line that ends it.
    fn updated_part_header(&self, new_encoding: Encoding) -> Result<Vec<u8>, AdditionError> {
        let (fields, rest) = header_and_body(&self.header);
        if !rest.is_empty() {
            return Err(FAULTY_HEADER);
        }
        let mut header = self.updated_header(fields, new_encoding);
        header.extend_from_slice(b"\r\n");
        Ok(header)
    }

    /// Returns the fields that describe the changed text.
    fn updated_header(&self, old: &[u8], new_encoding: Encoding) -> Vec<u8> {
        let mut header = Header::new(old.to_vec());
        // The checksum and the length describe the old content, and would now be wrong.
        header.remove("Content-MD5", |_| true);
        header.remove("Content-Length", |_| true);
        let mut new = HeaderBuilder::default();
        let is_relabelled = self.old_charset.is_some() || new_encoding != self.encoding;
        let lacks_version = field_values(old, "MIME-Version").next().is_none();
        if is_relabelled && self.is_whole_message && lacks_version {
            new.field("MIME-Version", "1.0");
        }
        if self.old_charset.is_some() {
            header.remove("Content-Type", |_| true);
            new.field("Content-Type", &type_in_utf8(&MediaType::of(old), self.is_html));
        }
        let fields = [header.as_bytes(), new.finish().as_bytes()].concat();
        if new_encoding == self.encoding {
            return fields;
        }
        relabelled(&fields, new_encoding, self.is_whole_message)
    }
}

/// Refuses a part whose encoding is unknown, or whose header is incomplete or too long.
fn check_part(part: &Part) -> Result<(), AdditionError> {
    let body = &part.body;
    if body.encoding == Encoding::Unknown {
        return Err(AdditionError::Text("an unknown transfer encoding"));
    }
    if body.end.is_some_and(|end| end < body.start)
        || body.start - body.header_start > HEADER_BYTES_MAX
    {
        return Err(FAULTY_HEADER);
    }
    Ok(())
}

/// Returns the character set from which a text must be converted to UTF-8, or `None` if the
/// declared one can carry the addition.
fn charset_to_convert_from(
    declared: DeclaredCharset,
    addition_text: &str,
) -> Result<Option<&'static Charset>, AdditionError> {
    if declared.encode(addition_text).is_some() {
        return Ok(None);
    }
    let Some(charset) = declared.decoding_charset() else {
        return Err(AdditionError::Text("an unknown character set"));
    };
    Ok(Some(charset))
}

/// Breaks the lines that are too long for SMTP, at a space if there is one.
fn with_short_lines(text: &str) -> String {
    let mut out = String::new();
    for mut line in text.split_inclusive('\n') {
        // A character has at most twice as many bytes in another character set as in UTF-8.
        let max = if line.is_ascii() { LINE_BYTES_MAX } else { LINE_BYTES_MAX / 2 };
        while line.trim_end_matches("\r\n").len() > max {
            let limit = line.floor_char_boundary(max);
            let (first, rest) = line.split_at(line[..limit].rfind(' ').unwrap_or(limit));
            out.extend([first, "\r\n"]);
            line = rest.strip_prefix(' ').unwrap_or(rest);
        }
        out.push_str(line);
    }
    out
}

/// Returns a type with the new character set, and with the parameters of flowed text (RFC 3676).
fn type_in_utf8(old: &MediaType, is_html: bool) -> String {
    let subtype = if is_html { "html" } else { "plain" };
    let mut new = format!("text/{subtype}; charset=utf-8");
    for (name, value) in [("format", "flowed"), ("delsp", "yes")] {
        if old.parameter(name).is_some_and(|given| given.eq_ignore_ascii_case(value)) {
            new += &format!("; {name}={value}");
        }
    }
    new
}
