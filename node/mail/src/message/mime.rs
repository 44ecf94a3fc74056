//! Finds the parts of a message while it arrives: their types, the names of attached files, and where
//! their bodies are.
//!
//! This is the only reader of MIME structure, for the policy, lists and bounces. It builds no tree, does
//! not recurse, and looks at each line once, so time is linear and memory is constant.

use super::{
    reader::{fields, name_and_value},
    values::{MediaType, PARAMETERS_BYTES_MAX, decoded},
};

/// Real messages have a few dozen parts, and digests some hundred.
const PARTS_MAX: usize = 1_000;

/// Headers of all parts. A digest has several for each part that counts.
const HEADERS_MAX: usize = 5 * PARTS_MAX;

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
    pub(super) body: Body,
}

/// Where the body of a part is, and how it is read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Body {
    /// Offset in the body of the message.
    pub(super) start: usize,
    /// Offset of the next boundary, if one has followed.
    pub(super) end: Option<usize>,
    pub(super) encoding: Encoding,
    pub(super) charset: Option<String>,
    pub(super) is_attachment: bool,
    /// The part belongs to a message within this one.
    pub(super) is_enclosed: bool,
}

/// The value of `Content-Transfer-Encoding`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Encoding {
    #[default]
    Identity,
    Base64,
    QuotedPrintable,
    Unknown,
}

impl Encoding {
    fn read(value: &[u8]) -> Self {
        match &*decoded(value).to_ascii_lowercase() {
            "" | "7bit" | "8bit" | "binary" => Self::Identity,
            "base64" => Self::Base64,
            "quoted-printable" => Self::QuotedPrintable,
            _ => Self::Unknown,
        }
    }
}

/// The parts of a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parts {
    pub list: Vec<Part>,
    /// Why there may be more parts than the list has. Mail programs may find files where a filter sees
    /// none.
    pub fault: Option<&'static str>,
}

/// The context in which a part appears.
#[derive(Clone, Copy, Debug, Default)]
struct Level {
    /// Number of multiparts and messages.
    depth: usize,
    /// One of them is a message.
    is_enclosed: bool,
}

/// Reads a message in pieces. Memory holds the header of one part.
#[derive(Debug, Default)]
pub struct MimeScan {
    parts: Parts,
    /// Boundaries of the open multiparts, the innermost last, each with the level of its parts.
    boundaries: Vec<(Vec<u8>, Level)>,
    /// Level of the current part.
    level: Level,
    /// The header of the current part, until its end.
    header: Option<Vec<u8>>,
    /// Beginning of the current line.
    line: Vec<u8>,
    /// Offset of the current line in the body.
    line_start: usize,
    /// Bytes of the body that were read.
    offset: usize,
    /// Number of headers that were read.
    headers: usize,
    /// There are too many parts, so the rest is not read.
    is_full: bool,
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
        // Nothing can follow outside of all multiparts.
        while !bytes.is_empty()
            && !self.is_full
            && (!self.boundaries.is_empty() || self.header.is_some())
        {
            let end = memchr::memchr(b'\n', bytes).map_or(bytes.len(), |end| end + 1);
            let (line, rest) = bytes.split_at(end);
            bytes = rest;
            self.offset += line.len();
            let max = if self.header.is_some() { HEADER_BYTES_MAX + 1 } else { BOUNDARY_BYTES_MAX };
            let kept = &line[..line.len().min(max.saturating_sub(self.line.len()))];
            if !line.ends_with(b"\n") {
                self.line.extend_from_slice(kept);
                continue;
            }
            if self.line.is_empty() {
                self.take(kept);
            } else {
                let mut line = std::mem::take(&mut self.line);
                line.extend_from_slice(kept);
                self.take(&line);
            }
            self.line_start = self.offset;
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
        if let Some(part) = self.parts.list.last_mut() {
            part.body.end.get_or_insert(self.line_start);
        }
        let (boundary, level) = &self.boundaries[at];
        let ends = line.len() > boundary.len() + 2;
        self.level = *level;
        self.boundaries.truncate(if ends { at } else { at + 1 });
        self.header = (!ends).then(Vec::new);
        true
    }

    /// Notes a part with this header.
    fn begin(&mut self, header: &[u8]) {
        self.headers += 1;
        if self.parts.list.len() >= PARTS_MAX || self.headers > HEADERS_MAX {
            self.parts.fault.get_or_insert("more than 1,000 parts");
            self.is_full = true;
            return;
        }
        let (kind, disposition, encoding) = self.read(header);
        let is_message =
            kind.main == "message" && matches!(&*kind.sub, "rfc822" | "global" | "news");
        if kind.main != "multipart" && !is_message {
            let body = Body {
                start: self.offset,
                end: None,
                encoding,
                charset: kind.parameter("charset").map(str::to_owned),
                is_attachment: disposition.main == "attachment",
                is_enclosed: self.level.is_enclosed,
            };
            let content_type = format!("{}/{}", kind.main, kind.sub);
            self.parts.list.push(Part { content_type, names: names(&kind, &disposition), body });
            return;
        }
        // A header or a body that is encoded could contain anything (RFC 2045 §6.4 forbids it).
        if encoding != Encoding::Identity {
            self.parts.fault.get_or_insert("an encoded multipart or message");
        }
        if self.level.depth >= DEPTH_MAX {
            self.parts.fault.get_or_insert("more than 100 levels of parts");
            return;
        }
        self.level.depth += 1;
        if is_message {
            self.level.is_enclosed = true;
            self.header = Some(Vec::new());
            return;
        }
        let boundary = kind.parameter("boundary").unwrap_or_default();
        if boundary.is_empty() || boundary.len() > BOUNDARY_BYTES_MAX - 10 {
            self.parts.fault.get_or_insert("a multipart without a usable boundary");
            return;
        }
        self.boundaries.push((boundary.trim_end().as_bytes().to_vec(), self.level));
    }

    /// Returns the type, disposition and encoding of a part. Of repeated fields, the last one counts.
    fn read(&mut self, header: &[u8]) -> (MediaType, MediaType, Encoding) {
        let (mut kind, mut disposition, mut encoding) = (None, None, None);
        for field in fields(header) {
            let Some((name, value)) = name_and_value(field.bytes) else { continue };
            let is = |wanted: &str| name.trim_ascii().eq_ignore_ascii_case(wanted.as_bytes());
            if is("Content-Type") {
                if kind.replace(value).is_some() {
                    self.parts.fault.get_or_insert("a part with two types");
                }
            } else if is("Content-Disposition") {
                disposition = Some(value);
            } else if is("Content-Transfer-Encoding") {
                encoding = Some(value);
            }
        }
        if [kind, disposition].iter().flatten().any(|value| value.len() > PARAMETERS_BYTES_MAX) {
            self.parts.fault.get_or_insert("a part with a very long header");
        }
        let disposition = disposition.and_then(MediaType::read).unwrap_or_default();
        (MediaType::or_plain(kind), disposition, encoding.map(Encoding::read).unwrap_or_default())
    }
}

/// Returns the names that the fields of a part give to its file.
fn names(kind: &MediaType, disposition: &MediaType) -> Vec<String> {
    let mut names = Vec::new();
    for name in [disposition.parameter("filename"), kind.parameter("name")].into_iter().flatten() {
        let name: String = decoded(name.as_bytes()).to_lowercase();
        let name: String = name.trim().chars().take(NAME_CHARS_MAX).collect();
        if !name.is_empty() && !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the parts of a message that arrives in pieces of this size.
    fn parts(text: &str, chunk: usize) -> Parts {
        let (header, body) = text.split_once("\n\n").unwrap();
        let mut scan = MimeScan::new(format!("{header}\n").as_bytes());
        body.as_bytes().chunks(chunk).for_each(|chunk| scan.add(chunk));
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
        for chunk in [1, 2, 7, 1_000] {
            for text in
                [NESTED.to_owned(), NESTED.replace('\n', "\r\n").replacen("\r\n\r\n", "\n\n", 1)]
            {
                let parts = parts(&text, chunk);
                assert_eq!(summary(&parts), expected, "{chunk}");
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
        let hollow = format!("{}\n--a\n{}\n", multipart("a"), multipart("b")).repeat(6_000);
        let padded =
            format!("Content-Disposition: inline; x={}; filename=a.exe\n\n", "x".repeat(9_000));
        for (text, fault) in [
            (deep.as_str(), "more than 100 levels of parts"),
            (&many, "more than 1,000 parts"),
            (&hollow, "more than 1,000 parts"),
            (&padded, "a part with a very long header"),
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

    proptest::proptest! {
        #[test]
        fn anything_can_arrive(text in "(--a|--|a|\n|\r\n|Content-Type: |multipart/x; boundary=a|message/rfc822|;|=){0,60}") {
            let header = b"Content-Type: multipart/mixed; boundary=a\r\n";
            let mut whole = MimeScan::new(header);
            whole.add(text.as_bytes());
            let mut split = MimeScan::new(header);
            text.as_bytes().chunks(3).for_each(|chunk| split.add(chunk));
            proptest::prop_assert_eq!(whole.finish(), split.finish());
        }
    }
}
