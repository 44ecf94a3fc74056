//! Writes an addition as HTML, and finds the top and the bottom of a document.
//!
//! [`markup`] wraps a banner, footer or disclaimer in a `<div>` with inline styles, so that the
//! sender's style sheets do not hide it. The document is not parsed. [`top`] skips the invisible
//! elements at its start, and [`BottomFinder`] looks for its last closing tags outside comments.

use std::fmt::Write as _;

use memchr::{memchr, memmem};

use super::addition::{Addition, Purpose};

const BANNER_STYLE: [&str; 6] = [
    "font:14px sans-serif",
    "color:#000",
    "background:#fff3cd",
    "border:1px solid #997404",
    "padding:8px",
    "margin:0 0 12px",
];

/// The style of footers and disclaimers. Without `clear`, their background would extend behind a
/// message that is laid out as a floating table.
const FOOTER_STYLE: [&str; 6] = [
    "font:12px sans-serif",
    "color:#333",
    "background:#fff",
    "padding:4px",
    "margin:12px 0 0",
    "clear:both",
];

/// Protects the elements of an addition from a sender's rule such as `p { color: white }`.
const INNER_STYLE: &str = "color:inherit!important;background:none!important;";
const LINK_STYLE: &str = "color:#00e!important;background:none!important;";

const ESCAPE: u8 = 0x1b;

/// Returns the addition as HTML. If `is_utf8`, non-ASCII characters are kept, so that a search of
/// the mailbox finds its words. Otherwise they become references, which fit any character set.
pub(super) fn markup(addition: &Addition<'_>, is_utf8: bool) -> String {
    let mut out = opening_tag(addition);
    let is_plain = addition.html.is_none();
    let source = match addition.html {
        Some(html) => with_own_colours(html),
        None => addition.plain.to_owned(),
    };
    for character in source.trim().chars() {
        let may_not_fit_charset = !is_utf8 && !character.is_ascii();
        let would_become_markup = is_plain && "<>&".contains(character);
        match character {
            '\r' => {}
            '\n' if is_plain => out.push_str("<br>\r\n"),
            '\n' => out.push_str("\r\n"),
            _ if may_not_fit_charset || would_become_markup => {
                let _ = write!(out, "&#{};", u32::from(character));
            }
            _ => out.push(character),
        }
    }
    out + "\r\n</div>\r\n"
}

/// Returns the `<div>` tag that gives an addition its style and its writing direction.
fn opening_tag(addition: &Addition<'_>) -> String {
    let style: &[&str] =
        if addition.purpose == Purpose::Banner { &BANNER_STYLE } else { &FOOTER_STYLE };
    let (direction, side) =
        if is_right_to_left(addition.plain) { ("rtl", "right") } else { ("ltr", "left") };
    let alignment = format!("text-align:{side}");
    let direction_style = format!("direction:{direction}");

    // The style is given twice: the sender's style sheets cannot override important declarations,
    // but Outlook for Windows ignores those.
    let ordinary = [style, &[&alignment]].concat().join(";");
    let important = [&["all:initial", "display:block"], style, &[&alignment, &direction_style]]
        .concat()
        .join("!important;");

    // The line break is inside the tag, so that the sender's line grows as little as possible.
    format!("<div\r\ndir={direction} style=\"{ordinary};{important}!important\">\r\n")
}

/// Whether the first letter is Hebrew or Arabic, or of a script that lies between them.
fn is_right_to_left(text: &str) -> bool {
    let first = text.chars().find(|character| character.is_alphabetic());
    matches!(first, Some('\u{590}'..='\u{8ff}' | '\u{fb1d}'..='\u{fdff}' | '\u{fe70}'..='\u{feff}'))
}

/// Gives the colours of the addition to each of its elements that names none.
fn with_own_colours(html: &str) -> String {
    let mut out = String::new();
    for piece in html.split_inclusive('>') {
        let (text, tag) = piece.split_at(piece.rfind('<').unwrap_or(piece.len()));
        out.push_str(text);
        write_with_colours(tag, &mut out);
    }
    out
}

/// Copies a tag to `out`, and adds our colours to its `style` attribute if it needs them.
fn write_with_colours(tag: &str, out: &mut String) {
    let lower = tag.to_ascii_lowercase();
    let inside = lower.get(1..).unwrap_or_default();
    let name = inside.split(|c: char| !c.is_ascii_alphanumeric()).next().unwrap_or_default();
    let has_colours = ["color", "background", "class="].iter().any(|word| lower.contains(word));
    if has_colours || matches!(name, "" | "br" | "hr" | "img" | "style") {
        out.push_str(tag);
        return;
    }

    let style = if name == "a" { LINK_STYLE } else { INNER_STYLE };
    if let Some(at) = lower.find("style=\"").or_else(|| lower.find("style='")) {
        let (before, declarations) = tag.split_at(at + "style='".len());
        out.extend([before, style, declarations]);
    } else {
        let (before, attributes) = tag.split_at("<".len() + name.len());
        out.extend([before, " style=\"", style, "\"", attributes]);
    }
}

/// Returns the offset before the first thing that a document can show.
///
/// A search for `<body` would let a sender lure a banner into a comment or an attribute. This skips
/// only what is certain to be invisible, and stopping too early does no harm.
pub(super) fn top(beginning: &[u8]) -> usize {
    // After an escape sequence of ISO 2022, the bytes no longer stand for ASCII.
    let ascii_end = memchr(ESCAPE, beginning).unwrap_or(beginning.len());
    let text = beginning[..ascii_end].to_ascii_lowercase();
    let mut rest = text.trim_ascii_start();
    while let Some(length) = invisible_length(rest) {
        let is_body = rest.starts_with(b"<body");
        rest = rest[length..].trim_ascii_start();
        if is_body {
            break;
        }
    }
    text.len() - rest.len()
}

/// Returns the length of the comment, or of the element of a document's head, at the start of a text.
fn invisible_length(text: &[u8]) -> Option<usize> {
    if text.starts_with(b"<!--") {
        return comment_length(text);
    }
    let inside = text.strip_prefix(b"<")?;
    let name = inside.split(|byte| byte.is_ascii_whitespace() || *byte == b'>').next()?;
    match name {
        b"!doctype" | b"?xml" | b"html" | b"head" | b"/head" | b"meta" | b"link" | b"base"
        | b"body" => tag_length(text),
        b"title" | b"style" => element_length(text, name),
        _ => None,
    }
}

/// Returns the length of the element `name` at the start of a text, including its closing tag.
fn element_length(text: &[u8], name: &[u8]) -> Option<usize> {
    let start = tag_length(text)?;
    let closing = [b"</", name].concat();
    let end = start + memmem::find(&text[start..], &closing)? + closing.len();
    if text.get(end) == Some(&b'>') { Some(end + 1) } else { None }
}

fn comment_length(text: &[u8]) -> Option<usize> {
    let length = memmem::find(text, b"-->")? + "-->".len();
    // Programs disagree about whether this ends a comment.
    if memmem::find(&text[..length], b"--!>").is_some() {
        return None;
    }
    Some(length)
}

/// Returns the length up to the first `>`, unless that may be within the value of an attribute.
fn tag_length(text: &[u8]) -> Option<usize> {
    let tag = &text[..memchr(b'>', text)?];
    for quote in *b"\"'" {
        if let Some(last) = memchr::memrchr(quote, tag)
            && tag[..last].trim_ascii_end().ends_with(b"=")
        {
            return None;
        }
    }
    Some(tag.len() + 1)
}

/// Finds the offset after the last thing that a document shows.
#[derive(Default)]
pub(super) struct BottomFinder {
    /// The last bytes, in lower case.
    last_bytes: [u8; 6],
    /// The number of bytes read.
    length: usize,
    /// The offset of a comment that has not been closed.
    open_comment: Option<usize>,
    /// The offset of the last `</body`.
    body_end: Option<usize>,
    /// The offset of the last `</html`.
    document_end: Option<usize>,
    is_in_tag: bool,
}

impl BottomFinder {
    pub(super) fn add(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.last_bytes.copy_within(1.., 0);
            self.last_bytes[5] = byte.to_ascii_lowercase();
            self.length += 1;
            if self.open_comment.is_none() {
                self.note_text(*byte);
            }
            self.note_markup();
        }
    }

    /// Forgets the closing tags that visible text follows. They belong to a quoted document.
    fn note_text(&mut self, byte: u8) {
        match byte {
            b'<' | b'>' => self.is_in_tag = byte == b'<',
            b'!'.. if !self.is_in_tag => (self.body_end, self.document_end) = (None, None),
            _ => {}
        }
    }

    /// Notes a closing tag or the delimiter of a comment, if the last byte has completed one.
    fn note_markup(&mut self) {
        if self.open_comment.is_some() {
            if self.last_bytes.ends_with(b"-->") {
                self.open_comment = None;
                self.is_in_tag = false;
            }
        } else if self.last_bytes.ends_with(b"<!--") {
            self.open_comment = Some(self.length - "<!--".len());
        } else if self.last_bytes.ends_with(b"</body") {
            self.body_end = Some(self.length - "</body".len());
        } else if self.last_bytes.ends_with(b"</html") {
            self.document_end = Some(self.length - "</html".len());
        }
    }

    /// Returns where a footer goes: before `</body`, `</html` or an unclosed comment, in that order
    /// of preference, or else at the end.
    pub(super) fn offset(&self) -> usize {
        self.body_end.or(self.document_end).or(self.open_comment).unwrap_or(self.length)
    }
}
