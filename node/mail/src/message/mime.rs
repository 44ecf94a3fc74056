//! Finds the parts of a message while it arrives: their types and the names of attached files.

use mail_parser::{HeaderValue, Message, MessageParser, MimeHeaders};

use super::fixups::{fields, name_and_value};

/// Real messages have a few dozen parts, and digests some hundred.
const PARTS_MAX: usize = 1_000;

/// Multiparts and messages within each other.
const DEPTH_MAX: usize = 100;

/// Longest header of a part.
const HEADER_BYTES_MAX: usize = 64 * 1024;

/// Longest line that can be a boundary: two hyphens, 70 characters (RFC 2046 §5.1.1), and some more for
/// programs that use longer ones.
const BOUNDARY_BYTES_MAX: usize = 250;

/// Longest name of a file that is kept.
const NAME_CHARS_MAX: usize = 255;

/// A part that is no multipart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// Such as `text/plain`, in lower case.
    pub content_type: String,
    /// Names of the attached file, in lower case: fields may give different ones, and mail programs show
    /// either.
    pub names: Vec<String>,
}

/// The parts of a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parts {
    pub list: Vec<Part>,
    /// Why there may be more parts than the list has. Mail programs may find files where a filter sees
    /// none.
    pub fault: Option<&'static str>,
}

/// Reads a message in pieces. Memory holds the header of one part.
#[derive(Debug, Default)]
pub struct MimeScan {
    parts: Parts,
    /// Boundaries of the open multiparts, the innermost last, each with the depth of its parts.
    boundaries: Vec<(Vec<u8>, usize)>,
    /// Multiparts and messages around the current part.
    depth: usize,
    /// The header of the current part, until its end.
    header: Option<Vec<u8>>,
    /// Beginning of the current line.
    line: Vec<u8>,
}

impl MimeScan {
    /// Starts with the header of the message.
    #[must_use]
    pub fn new(header: &[u8]) -> Self {
        let mut scan = Self::default();
        scan.begin(header);
        scan
    }

    /// Takes the next bytes of the body.
    pub fn add(&mut self, mut bytes: &[u8]) {
        // Nothing can follow in a message of one part.
        if self.boundaries.is_empty() && self.header.is_none() {
            return;
        }
        while !bytes.is_empty() {
            let end = memchr::memchr(b'\n', bytes).map_or(bytes.len(), |end| end + 1);
            let (line, rest) = bytes.split_at(end);
            bytes = rest;
            let max = if self.header.is_some() { HEADER_BYTES_MAX + 1 } else { BOUNDARY_BYTES_MAX };
            if self.line.is_empty() && line.ends_with(b"\n") {
                self.take(line);
                continue;
            }
            let kept = line.len().min(max.saturating_sub(self.line.len()));
            self.line.extend_from_slice(&line[..kept]);
            if line.ends_with(b"\n") {
                let line = std::mem::take(&mut self.line);
                self.take(&line);
            }
        }
    }

    /// Returns the parts after the end of the message.
    #[must_use]
    pub fn finish(mut self) -> Parts {
        let line = std::mem::take(&mut self.line);
        self.take(&line);
        if let Some(header) = self.header.take() {
            self.begin(&header);
        }
        self.parts
    }

    /// Takes a line, perhaps cut.
    fn take(&mut self, line: &[u8]) {
        if line.starts_with(b"--") && self.boundary(line.trim_ascii_end()) {
            return;
        }
        let Some(header) = &mut self.header else { return };
        if !line.trim_ascii().is_empty() {
            if header.len() + line.len() > HEADER_BYTES_MAX {
                self.parts.fault.get_or_insert("a part with a very long header");
                return;
            }
            return header.extend_from_slice(line);
        }
        let header = std::mem::take(header);
        self.header = None;
        self.begin(&header);
    }

    /// Whether a line begins or ends a part. A boundary also ends all multiparts inside its own.
    fn boundary(&mut self, line: &[u8]) -> bool {
        let found = self.boundaries.iter().rposition(|(boundary, _)| {
            let rest = line[2..].strip_prefix(&boundary[..]);
            rest.is_some_and(|rest| rest.is_empty() || rest == b"--")
        });
        let Some(at) = found else { return false };
        if let Some(header) = self.header.take() {
            self.begin(&header);
        }
        let (boundary, depth) = &self.boundaries[at];
        let ends = line.len() > boundary.len() + 2;
        self.depth = *depth;
        self.boundaries.truncate(if ends { at } else { at + 1 });
        self.header = (!ends).then(Vec::new);
        true
    }

    /// Notes a part with this header.
    fn begin(&mut self, header: &[u8]) {
        if self.parts.list.len() >= PARTS_MAX {
            self.parts.fault.get_or_insert("more than 1,000 parts");
            return;
        }
        let is_type = |range: std::ops::Range<usize>| {
            name_and_value(&header[range])
                .is_some_and(|(name, _)| name.eq_ignore_ascii_case(b"Content-Type"))
        };
        if fields(header).into_iter().filter(|range| is_type(range.clone())).count() > 1 {
            self.parts.fault.get_or_insert("a part with two types");
        }
        let parser = MessageParser::new().with_mime_headers();
        // `None` if there is no field.
        let parsed = parser.parse_headers(header);
        let parsed = parsed.as_ref();
        let kind = parsed.and_then(|parsed| parsed.content_type());
        let main = kind.map_or("text", |kind| kind.ctype()).to_ascii_lowercase();
        let sub = kind.map_or(Some("plain"), |kind| kind.subtype()).unwrap_or_default();
        let sub = sub.to_ascii_lowercase();
        let is_message = main == "message" && matches!(&*sub, "rfc822" | "global" | "news");
        if main != "multipart" && !is_message {
            let names = parsed.map(names).unwrap_or_default();
            self.parts.list.push(Part { content_type: format!("{main}/{sub}"), names });
            return;
        }
        // A header or a body that is encoded could contain anything (RFC 2045 §6.4 forbids it).
        let encoding = parsed.and_then(|parsed| parsed.content_transfer_encoding());
        let encoding = encoding.unwrap_or("7bit");
        if !["7bit", "8bit", "binary"].iter().any(|known| encoding.eq_ignore_ascii_case(known)) {
            self.parts.fault.get_or_insert("an encoded multipart or message");
        }
        if self.depth >= DEPTH_MAX {
            self.parts.fault.get_or_insert("more than 100 levels of parts");
            return;
        }
        self.depth += 1;
        if is_message {
            self.header = Some(Vec::new());
            return;
        }
        let boundary = kind.and_then(|kind| kind.attribute("boundary")).unwrap_or_default();
        if boundary.is_empty() || boundary.len() > BOUNDARY_BYTES_MAX - 10 {
            self.parts.fault.get_or_insert("a multipart without a usable boundary");
            return;
        }
        self.boundaries.push((boundary.trim_end().as_bytes().to_vec(), self.depth));
    }
}

/// Returns the names that the fields of a part give to its file.
fn names(part: &Message<'_>) -> Vec<String> {
    let disposition = part.content_disposition().and_then(|field| field.attribute("filename"));
    let kind = part.content_type().and_then(|field| field.attribute("name"));
    let mut names = Vec::new();
    for name in [disposition, kind].into_iter().flatten() {
        let name: String = decoded(name.as_bytes()).to_lowercase();
        let name: String = name.trim().chars().take(NAME_CHARS_MAX).collect();
        if !name.is_empty() && !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

/// Returns the values of the fields with this name, decoded and unfolded.
#[must_use]
pub fn field_texts(header: &[u8], name: &str) -> Vec<String> {
    let value = |range: std::ops::Range<usize>| {
        let (found, value) = name_and_value(&header[range])?;
        found.eq_ignore_ascii_case(name.as_bytes()).then(|| decoded(value))
    };
    fields(header).into_iter().filter_map(value).collect()
}

/// Decodes a text with encoded words (RFC 2047).
fn decoded(text: &[u8]) -> String {
    // The parser decodes unstructured fields.
    let field = [b"Subject: ", text.trim_ascii(), b"\r\n\r\n"].concat();
    let parsed = MessageParser::new().default_header_text().parse_headers(&field[..]);
    let value = parsed.as_ref().and_then(|message| message.header("Subject"));
    match value {
        Some(HeaderValue::Text(text)) => text.trim().to_owned(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the parts of a message that arrives in pieces of this size.
    fn parts(text: &str, piece: usize) -> Parts {
        let (header, body) = text.split_once("\n\n").unwrap();
        let mut scan = MimeScan::new(format!("{header}\n").as_bytes());
        body.as_bytes().chunks(piece).for_each(|piece| scan.add(piece));
        scan.finish()
    }

    fn summary(parts: &Parts) -> String {
        let one = |part: &Part| format!("{} {}", part.content_type, part.names.join(","));
        let all = parts.list.iter().map(|part| one(part).trim().to_owned());
        all.collect::<Vec<_>>().join("; ")
    }

    const NESTED: &str = "Content-Type: multipart/mixed; boundary=\"out er\"\n\n\
        preamble\n--out er\nContent-Type: multipart/alternative;\n boundary=out\n\n\
        --out\n\ntext\n--out \nContent-Type: text/html\n\n<--out>\n--outside\n--out--\nepilogue\n\
        --out er\nContent-Type: message/rfc822\n\nSubject: inner\n\
        Content-Type: application/octet-stream; name=\"a.txt\"\n\
        Content-Disposition: attachment; filename*=utf-8''%C3%9Cbung.EXE\n\ntext\n\
        --out er\nContent-Type: image/png; name=\"=?utf-8?Q?b=C3=A4r.png?=\"\n\n--out er--\n--out er\n\n";

    #[test]
    fn parts_and_files_are_found_whatever_the_pieces() {
        let expected = "text/plain; text/html; application/octet-stream übung.exe,a.txt; \
                        image/png bär.png";
        for piece in [1, 2, 7, 1_000] {
            for text in
                [NESTED.to_owned(), NESTED.replace('\n', "\r\n").replacen("\r\n\r\n", "\n\n", 1)]
            {
                let parts = parts(&text, piece);
                assert_eq!(summary(&parts), expected, "{piece}");
                assert_eq!(parts.fault, None);
            }
        }
        assert_eq!(summary(&parts("Subject: x\n\n--a\n", 1)), "text/plain");
    }

    #[test]
    fn hidden_parts_are_a_fault() {
        let multipart =
            |boundary: &str| format!("Content-Type: multipart/mixed; boundary={boundary}\n");
        let deep: String =
            (0..1_000).map(|n| format!("{}\n--{n}\n", multipart(&n.to_string()))).collect();
        let many = format!("{}\n{}", multipart("a"), "--a\n\nx\n".repeat(5_000));
        let long = format!("{}\n--a\nX: {}\n\n", multipart("a"), "x".repeat(100_000));
        for (text, fault) in [
            (deep.as_str(), "more than 100 levels of parts"),
            (&many, "more than 1,000 parts"),
            (&long, "a part with a very long header"),
            ("Content-Type: multipart/mixed\n\n--a\n", "a multipart without a usable boundary"),
            ("Content-Type: text/plain\nContent-Type: text/html\n\n", "a part with two types"),
            (
                "Content-Type: message/rfc822\nContent-Transfer-Encoding: base64\n\n",
                "an encoded multipart or message",
            ),
        ] {
            let parts = parts(text, 1_000);
            assert_eq!(parts.fault, Some(fault), "{parts:?}");
            assert!(parts.list.len() <= PARTS_MAX);
        }
    }

    #[test]
    fn fields_are_decoded() {
        let header = "Subject: =?utf-8?B?w5xidW5n?=\r\n =?utf-8?Q?_zwei?=\r\nsubject:  plain \r\n\
                      Subject:\r\nX: y\r\n";
        assert_eq!(field_texts(header.as_bytes(), "Subject"), ["Übung zwei", "plain", ""]);
        assert_eq!(field_texts(header.as_bytes(), "x"), ["y"]);
        assert!(field_texts(header.as_bytes(), "Date").is_empty());
    }

    proptest::proptest! {
        #[test]
        fn anything_can_arrive(text in "(--a|--|a|\n|\r\n|Content-Type: |multipart/x; boundary=a|message/rfc822|;|=){0,60}") {
            let header = b"Content-Type: multipart/mixed; boundary=a\r\n";
            let mut whole = MimeScan::new(header);
            whole.add(text.as_bytes());
            let mut split = MimeScan::new(header);
            text.as_bytes().chunks(3).for_each(|piece| split.add(piece));
            proptest::prop_assert_eq!(whole.finish(), split.finish());
        }
    }
}
