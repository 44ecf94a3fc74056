//! Recognizes the format and the encoding of a file by its content. Names of files are often wrong.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE, WINDOWS_1252};

use crate::{
    delimited::{CELLS_MAX, Row, visible},
    error::Unreadable,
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
    pub(crate) is_guessed: bool,
}

impl Source {
    pub(crate) fn read(
        file: &[u8],
        author: Author,
        report: &mut Report,
    ) -> Result<Self, Unreadable> {
        if file.starts_with(b"PK\x03\x04") {
            return workbook::read(file, author.rows_max(), report).map(Self::Sheet);
        }
        if let Some((_, name)) = OTHER_FORMATS.iter().find(|(start, _)| file.starts_with(start)) {
            return Err(Unreadable::Format(name));
        }
        let (text, is_guessed) = decode(file)?;
        let text = visible(&text).replace("\r\n", "\n").replace('\r', "\n");
        let start = text.trim_start().chars().take(14).collect::<String>().to_lowercase();
        if start.starts_with("<!doctype")
            || start.starts_with("<html>")
            || start.starts_with("<html ")
        {
            return Err(Unreadable::Format("a web page"));
        }
        if text.lines().count() > author.rows_max() {
            return Err(Unreadable::Rows(author.rows_max()));
        }
        if author == Author::Manager && text.matches([',', ';', '\t']).count() > CELLS_MAX {
            return Err(Unreadable::Cells(CELLS_MAX));
        }
        let (mut content, mut separator) = (String::with_capacity(text.len()), None);
        for (at, line) in text.lines().enumerate() {
            let declared = declared_separator(line).filter(|_| at == 0);
            separator = separator.or(declared);
            // Text that is copied from a chat or a README has a code fence. Both lines stay, so that rows keep their numbers.
            if declared.is_none() && (!line.starts_with("```") || line.contains('@')) {
                content.push_str(line);
            }
            content.push('\n');
        }
        Ok(Self::Text(Text { content, separator, is_guessed }))
    }

    pub(crate) const fn is_guessed(&self) -> bool {
        matches!(self, Self::Text(Text { is_guessed: true, .. }))
    }
}

fn declared_separator(line: &str) -> Option<char> {
    let mut rest = line.trim_matches(['"', ' ']).strip_prefix("sep=")?.chars();
    let separator = rest.next().filter(|c| c.is_ascii_punctuation() || *c == '\t')?;
    rest.all(|c| matches!(c, ',' | ';' | '\t')).then_some(separator)
}

/// Returns the text, and whether its encoding is a guess.
fn decode(file: &[u8]) -> Result<(Cow<'_, str>, bool), Unreadable> {
    let sample = &file[..file.len().min(SAMPLE_BYTES)];
    // In UTF-16, every other byte of an address is zero.
    let is_zero_at = |first: usize| {
        let zeros = sample.iter().skip(first).step_by(2).filter(|byte| **byte == 0).count();
        zeros * 4 > sample.len()
    };
    let unmarked = match (is_zero_at(0), is_zero_at(1)) {
        (false, true) => Some((UTF_16LE, 0)),
        (true, false) => Some((UTF_16BE, 0)),
        _ => None,
    };
    if let Some((encoding, mark)) = Encoding::for_bom(file).or(unmarked) {
        let text = encoding.decode_without_bom_handling_and_without_replacement(&file[mark..]);
        return text.map(|text| (text, false)).ok_or_else(|| Unreadable::Encoding(encoding.name()));
    }
    let controls =
        sample.iter().filter(|byte| **byte < b' ' && !byte.is_ascii_whitespace()).count();
    if controls > 8 && controls * 16 > sample.len() {
        return Err(Unreadable::Format("binary data"));
    }
    Ok(match std::str::from_utf8(file) {
        Ok(text) => (Cow::Borrowed(text), false),
        // Excel and Outlook use this encoding in western Europe and America.
        Err(_) => (WINDOWS_1252.decode_without_bom_handling(file).0, true),
    })
}
