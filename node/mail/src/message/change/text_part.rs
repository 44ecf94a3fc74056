//! Reads one text part, and decides where and in which form it gets an addition.

use std::ops::Range;

use encoding_rs::{Encoding as Charset, ISO_2022_JP, UTF_8};

use super::{
    addition::{Addition, Obstacle, Purpose},
    editor::{TextEdit, overlap},
    html::{self, Bottom},
    recode::Decoder,
    repetition::Search,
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

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

const FAULTY_HEADER: Obstacle = Obstacle::Text("a faulty header");

pub(super) struct TextPart {
    is_html: bool,
    /// The message has no other parts, so its header is that of this text.
    is_whole_message: bool,
    header_start: usize,
    header: Vec<u8>,
    content: Range<usize>,
    encoding: Encoding,
    /// Set if the text has to be converted to UTF-8.
    old_charset: Option<&'static Charset>,
    /// The changed text is declared to be UTF-8.
    is_utf8: bool,
    decoder: Decoder,
    /// This and the following fields describe the decoded text.
    beginning: Vec<u8>,
    length: usize,
    non_ascii_bytes: usize,
    has_open_line: bool,
    bottom: Bottom,
    search: Option<Search>,
}

impl TextPart {
    pub(super) fn new(part: &Part, addition: &Addition<'_>) -> Result<Self, Obstacle> {
        let body = &part.body;
        if body.encoding == Encoding::Unknown {
            return Err(Obstacle::Text("an unknown transfer encoding"));
        }
        if body.end.is_some_and(|end| end < body.start)
            || body.start - body.header_start > HEADER_BYTES_MAX
        {
            return Err(FAULTY_HEADER);
        }
        // The line break before a boundary belongs to that boundary (RFC 2046 §5.1.1).
        let end = body.end.map_or(usize::MAX, |end| end.saturating_sub(2).max(body.start));
        let is_html = part.content_type == "text/html";
        let declared = declared_charset(body.charset.as_deref())?;
        // Undeclared 8-bit text that is valid as UTF-8 is hardly ever anything else.
        let charset = declared.unwrap_or(UTF_8);
        let takes_ascii = charset.is_ascii_compatible() || charset == ISO_2022_JP;
        let adds_ascii = is_html || addition.plain.is_ascii();
        let fits = declared == Some(UTF_8) || takes_ascii && adds_ascii;
        let old_charset = if fits { None } else { Some(charset) };
        let mut search = None;
        if addition.purpose == Purpose::Disclaimer {
            search = Some(Search::new(addition, if fits { charset } else { UTF_8 }, is_html));
        }
        Ok(Self {
            is_html,
            is_whole_message: body.parent.is_none(),
            header_start: body.header_start,
            header: Vec::new(),
            content: body.start..end,
            encoding: body.encoding,
            old_charset,
            is_utf8: declared == Some(UTF_8) || !fits,
            decoder: Decoder::new(body.encoding, old_charset),
            beginning: Vec::new(),
            length: 0,
            non_ascii_bytes: 0,
            has_open_line: false,
            bottom: Bottom::default(),
            search,
        })
    }

    /// Takes a chunk of the message's body, which begins at `offset`.
    pub(super) fn add(&mut self, chunk: &[u8], offset: usize) {
        let header = overlap(chunk, offset, self.header_start..self.content.start);
        self.header.extend_from_slice(header);
        self.read(overlap(chunk, offset, self.content.clone()), false);
    }

    fn read(&mut self, content: &[u8], is_last: bool) {
        let text = self.decoder.decode(content, is_last);
        let Some(last) = text.last() else { return };
        self.beginning.extend_from_slice(overlap(&text, self.length, 0..BEGINNING_BYTES_MAX));
        self.length += text.len();
        self.non_ascii_bytes += text.iter().filter(|byte| !byte.is_ascii()).count();
        self.has_open_line = *last != b'\n';
        if self.is_html {
            self.bottom.add(&text);
        }
        if let Some(search) = &mut self.search {
            search.add(&text);
        }
    }

    /// Returns the change, or `None` if the text has the addition already.
    pub(super) fn finish(
        mut self,
        addition: &Addition<'_>,
        message_header: &mut Vec<u8>,
    ) -> Result<Option<TextEdit>, Obstacle> {
        self.read(&[], true);
        // Mail programs warn of any text outside of inline PGP.
        if self.beginning.trim_ascii_start().starts_with(b"-----BEGIN PGP ") {
            return Err(Obstacle::Protected);
        }
        if self.decoder.has_failed {
            return Err(Obstacle::Text("bytes that do not fit its encoding or character set"));
        }
        if self.search.as_ref().is_some_and(|search| search.is_found) {
            return Ok(None);
        }
        let inserted = self.inserted(addition);
        let new_encoding = self.encoding_with(&inserted);
        let mut new_header = Vec::new();
        if self.is_whole_message {
            *message_header = self.relabelled(message_header, new_encoding);
        } else {
            let (fields, rest) = header_and_body(&self.header);
            if !rest.is_empty() {
                return Err(FAULTY_HEADER);
            }
            new_header = self.relabelled(fields, new_encoding);
            new_header.extend_from_slice(b"\r\n");
        }
        Ok(Some(TextEdit {
            insert_at: self.position(addition.purpose),
            inserted: inserted.into_bytes(),
            header_start: self.header_start,
            content: self.content,
            new_header,
            old_encoding: self.encoding,
            new_encoding,
            old_charset: self.old_charset,
        }))
    }

    fn inserted(&self, addition: &Addition<'_>) -> String {
        match addition.purpose {
            _ if self.is_html => html::markup(addition, self.is_utf8),
            Purpose::Banner => format!("{}\r\n", addition.lines()),
            _ if self.has_open_line => format!("\r\n\r\n{}", addition.lines()),
            _ => format!("\r\n{}", addition.lines()),
        }
    }

    fn position(&self, purpose: Purpose) -> usize {
        let text = self.beginning.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&self.beginning);
        let start = self.beginning.len() - text.len();
        match purpose {
            Purpose::Banner if self.is_html => start + html::top(text),
            Purpose::Banner => start,
            _ if self.is_html => self.bottom.offset(),
            _ => self.length,
        }
    }

    fn encoding_with(&self, inserted: &str) -> Encoding {
        // Within a multipart, a new line could become a boundary, and reveal a part that no filter has seen.
        let needs_none = self.is_whole_message
            && !self.is_html
            && self.old_charset.is_none()
            && (inserted.is_ascii() || self.non_ascii_bytes > 0)
            && inserted.lines().all(|line| line.len() <= LINE_BYTES_MAX);
        match self.encoding {
            Encoding::Identity if needs_none => Encoding::Identity,
            Encoding::Base64 => Encoding::Base64,
            // Quoted-printable would be longer, because it needs three bytes for each of these.
            _ if self.non_ascii_bytes > self.length / 6 => Encoding::Base64,
            _ => Encoding::QuotedPrintable,
        }
    }

    /// Returns the fields that describe the changed text.
    fn relabelled(&self, old: &[u8], new_encoding: Encoding) -> Vec<u8> {
        let mut header = Header::new(old.to_vec());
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
            new.field("Content-Type", &type_in_utf8(&MediaType::of(old)));
        }
        if new_encoding != self.encoding {
            header.remove("Content-Transfer-Encoding", |_| true);
            let name = if new_encoding == Encoding::Base64 { "base64" } else { "quoted-printable" };
            new.field("Content-Transfer-Encoding", name);
        }
        [header.as_bytes(), new.finish().as_bytes()].concat()
    }
}

/// Returns `None` for ASCII, which is the default.
fn declared_charset(label: Option<&str>) -> Result<Option<&'static Charset>, Obstacle> {
    let label = label.unwrap_or_default().trim().to_ascii_lowercase();
    let label = match &*label {
        "" | "us-ascii" | "ascii" | "ansi_x3.4-1968" | "unknown-8bit" => return Ok(None),
        // Mail programs use these names, but browsers do not.
        "latin-1" => "iso-8859-1",
        "cp932" => "shift_jis",
        "cp936" => "gbk",
        "cp949" => "euc-kr",
        other => other,
    };
    let charset = Charset::for_label_no_replacement(label.as_bytes());
    charset.map(Some).ok_or(Obstacle::Text("an unknown character set"))
}

/// Returns a type with the new character set, and with the parameters of flowed text (RFC 3676).
fn type_in_utf8(old: &MediaType) -> String {
    let mut new = format!("text/{}; charset=utf-8", old.sub);
    for (name, value) in [("format", "flowed"), ("delsp", "yes")] {
        if old.parameter(name).is_some_and(|given| given.eq_ignore_ascii_case(value)) {
            new += &format!("; {name}={value}");
        }
    }
    new
}
