//! Recognizes the format and the encoding of a file by its content. Names of files are often wrong.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE, WINDOWS_1252};

use crate::{
    delimited::{CELLS_MAX, Row, visible},
    error::ImportError,
    report::Report,
    table::Author,
    workbook,
};

/// The first bytes of files that people mistake for tables.
const OTHER_FORMATS: [(&[u8], &str); 8] = [
    (
        b"\xd0\xcf\x11\xe0",
        "an old Excel workbook (.xls), one with a password, or another Office file",
    ),
    (b"%PDF-", "a PDF document"),
    (b"{\\rtf", "a document in Rich Text Format"),
    (b"!BDN", "an Outlook data file (.pst)"),
    (b"\x1f\x8b", "a file that is compressed with gzip"),
    (b"<?xml", "an XML document"),
    (b"\xff\xfe\0\0", "text in UTF-32"),
    (b"\0\0\xfe\xff", "text in UTF-32"),
];

/// Bytes from which the kind of a file without a signature is judged.
const SAMPLE_BYTES: usize = 4_096;

/// The content of a file.
pub(crate) enum Source {
    Text(Text),
    Sheet(Vec<Row>),
}

/// A decoded text.
pub(crate) struct Text {
    /// Lines end with `\n`.
    pub(crate) content: String,
    /// The separator that the file declares for Excel, with `sep=;`.
    pub(crate) separator: Option<char>,
    /// The file is not in Unicode, so letters beyond ASCII may be wrong.
    pub(crate) is_encoding_guessed: bool,
}

impl Source {
    /// Reads a ZIP archive as a workbook, refuses other known formats, and decodes all else.
    pub(crate) fn read(
        file: &[u8],
        author: Author,
        report: &mut Report,
    ) -> Result<Self, ImportError> {
        if file.starts_with(b"PK\x03\x04") {
            return workbook::read(file, author.rows_max(), report).map(Self::Sheet);
        }
        if let Some((_, name)) = OTHER_FORMATS.iter().find(|(start, _)| file.starts_with(start)) {
            return Err(ImportError::Format(name));
        }

        let Decoded { text, is_encoding_guessed } = decode(file)?;
        let text = visible(&text).replace("\r\n", "\n").replace('\r', "\n");
        if is_web_page(&text) {
            return Err(ImportError::Format("a web page"));
        }
        check_size(&text, author)?;
        Ok(Self::Text(Text::new(&text, is_encoding_guessed)))
    }

    pub(crate) const fn is_encoding_guessed(&self) -> bool {
        matches!(self, Self::Text(Text { is_encoding_guessed: true, .. }))
    }
}

impl Text {
    /// Empties the line `sep=;`, and the code fences of a text that was copied from a chat or a
    /// README. The empty lines stay, so that rows keep their numbers.
    fn new(text: &str, is_encoding_guessed: bool) -> Self {
        let separator = text.lines().next().and_then(declared_separator);
        let mut content = String::with_capacity(text.len());
        for (index, line) in text.lines().enumerate() {
            let is_declaration = index == 0 && separator.is_some();
            let is_fence = line.starts_with("```") && !line.contains('@');
            if !is_declaration && !is_fence {
                content.push_str(line);
            }
            content.push('\n');
        }
        Self { content, separator, is_encoding_guessed }
    }
}

/// Refuses a text with more rows or cells than its author may import.
fn check_size(text: &str, author: Author) -> Result<(), ImportError> {
    if text.lines().count() > author.rows_max() {
        return Err(ImportError::Rows(author.rows_max()));
    }
    if author == Author::Manager && text.matches([',', ';', '\t']).count() > CELLS_MAX {
        return Err(ImportError::Cells(CELLS_MAX));
    }
    Ok(())
}

fn is_web_page(text: &str) -> bool {
    let start: String = text.trim_start().chars().take("<!doctype html".len()).collect();
    let start = start.to_lowercase();
    ["<!doctype", "<html>", "<html "].iter().any(|tag| start.starts_with(tag))
}

/// Reads a line such as `sep=;`, which may be followed by empty cells.
fn declared_separator(line: &str) -> Option<char> {
    let mut rest = line.trim_matches(['"', ' ']).strip_prefix("sep=")?.chars();
    let separator = rest.next().filter(|c| c.is_ascii_punctuation() || *c == '\t')?;
    if rest.all(|c| matches!(c, ',' | ';' | '\t')) { Some(separator) } else { None }
}

/// Recognizes UTF-16 without a byte order mark, in which every other byte of an address is zero.
fn unmarked_utf16(sample: &[u8]) -> Option<&'static Encoding> {
    let even_are_zero = has_alternate_zeros(sample, 0);
    let odd_are_zero = has_alternate_zeros(sample, 1);
    if even_are_zero == odd_are_zero {
        return None;
    }
    Some(if even_are_zero { UTF_16BE } else { UTF_16LE })
}

/// Whether most of the bytes at `start`, `start + 2` and so on are zero.
fn has_alternate_zeros(sample: &[u8], start: usize) -> bool {
    let zeros = sample.iter().skip(start).step_by(2).filter(|byte| **byte == 0).count();
    zeros * 4 > sample.len()
}

/// Whether a sample has more than a few control characters, both in number and in proportion.
fn is_binary(sample: &[u8]) -> bool {
    let controls =
        sample.iter().filter(|byte| **byte < b' ' && !byte.is_ascii_whitespace()).count();
    controls > 8 && controls * 16 > sample.len()
}

struct Decoded<'a> {
    text: Cow<'a, str>,
    is_encoding_guessed: bool,
}

fn decode(file: &[u8]) -> Result<Decoded<'_>, ImportError> {
    if let Some((encoding, bom_bytes)) = Encoding::for_bom(file) {
        return decode_strictly(&file[bom_bytes..], encoding);
    }
    let sample = &file[..file.len().min(SAMPLE_BYTES)];
    if let Some(encoding) = unmarked_utf16(sample) {
        return decode_strictly(file, encoding);
    }
    if is_binary(sample) {
        return Err(ImportError::Format("binary data"));
    }
    if let Ok(text) = std::str::from_utf8(file) {
        return Ok(Decoded { text: Cow::Borrowed(text), is_encoding_guessed: false });
    }
    // Excel and Outlook use this encoding in western Europe and America.
    let (text, _had_errors) = WINDOWS_1252.decode_without_bom_handling(file);
    Ok(Decoded { text, is_encoding_guessed: true })
}

/// Decodes bytes whose encoding is known, and fails if they are malformed.
fn decode_strictly<'a>(
    bytes: &'a [u8],
    encoding: &'static Encoding,
) -> Result<Decoded<'a>, ImportError> {
    let Some(text) = encoding.decode_without_bom_handling_and_without_replacement(bytes) else {
        return Err(ImportError::Encoding(encoding.name()));
    };
    Ok(Decoded { text, is_encoding_guessed: false })
}
