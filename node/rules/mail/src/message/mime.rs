//! Finds the parts of a message while it arrives: their types, the names of attached files, and where
//! their bodies are.
//!
//! This is the only reader of MIME structure, for the policy, lists and bounces. It builds no tree,
//! recurses only into a few levels of encoded messages, and looks at each line once on each of these
//! levels, so time is linear.
//!
//! [`MimeScan`] keeps a stack with the boundaries of the open multiparts. A boundary line ends the
//! current part, and the lines after it are collected as the header of the next. Once that header
//! is complete, the part is recorded as a leaf, or as a *container* (a multipart or an attached
//! message) into which the scan descends. An encoded message is decoded into a nested scan.
//!
//! The scan never fails. If the structure is ambiguous or exceeds a limit, it records a *fault*,
//! which is a short description for the policy and the log.
//!
//! Mail programs read malformed MIME in different ways, and a sender can use that to show the
//! recipient a file that the policy has not seen. So where there are several readings, as with two
//! `Content-Type` fields, the scan looks for parts under more than one.
//!
//! To follow the code, start at [`MimeScan::add`], which cuts the input into lines. `handle_line`
//! tells boundaries, header lines and body lines apart. `begin_part` interprets a complete header,
//! and `begin_container` descends into a part that contains others.

use super::{
    boundaries::{Boundaries, Delimiter},
    excerpts::{Excerpts, Section},
    file_names::{self, NAMES_MAX},
    reader::{fields, name_and_value},
    transfer::{Encoding, LineDecoder},
    values::{MediaType, PARAMETERS_BYTES_MAX},
};

/// The most leaf parts that are read. Real messages have a few dozen, and digests some hundred.
const PARTS_MAX: usize = 1_000;

/// The most headers that are read. Containers have headers too, but do not count towards
/// [`PARTS_MAX`].
const HEADERS_MAX: usize = 5 * PARTS_MAX;

/// The deepest nesting of multiparts and attached messages that is read.
const DEPTH_MAX: usize = 100;

/// Longest header of a part.
const HEADER_BYTES_MAX: usize = 64 * 1024;

/// The deepest nesting of encoded messages that is decoded.
const ENCODED_DEPTH_MAX: usize = 3;

/// Bytes that are kept of a line of a body, which may name a uuencoded file.
const LINE_BYTES_MAX: usize = 1_000;

/// The fault of a part with more than [`NAMES_MAX`] names.
const MANY_NAMES: &str = "a part with too many file names";

const LONG_HEADER: &str = "a part with a very long header";

/// A part of a message.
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
    /// Offset of the header, for a part of a multipart or of an attached message.
    pub(super) header_start: usize,
    /// Offset of the next boundary, if one has followed.
    pub(super) end: Option<usize>,
    pub(super) encoding: Encoding,
    pub(super) charset: Option<String>,
    pub(super) is_attachment: bool,
    /// It is an attachment only because its disposition is unknown (RFC 2183 §2.8). Some programs
    /// show it anyway.
    pub(super) has_odd_disposition: bool,
    /// The part belongs to a message within this one.
    pub(super) is_enclosed: bool,
    /// The index of its container.
    pub(super) parent: Option<usize>,
    /// Its header gives it a file name, unlike a text that contains a uuencoded file.
    pub(super) is_named: bool,
    /// Its type has a `method` that makes a calendar an invitation or an answer to one (RFC 6047).
    pub(super) is_scheduling: bool,
    /// For a multipart: each way in which programs may read its boundary.
    pub(super) boundaries: Vec<Vec<u8>>,
    /// Why programs may disagree about this part. The faults of the parts within it do not count.
    pub(super) fault: Option<&'static str>,
}

/// The parts of a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parts {
    /// The parts that contain no others.
    pub list: Vec<Part>,
    /// The multiparts and attached messages. They can have names, too.
    pub containers: Vec<Part>,
    /// Why there may be more parts than the list has. Mail programs may find files where a filter sees
    /// none.
    pub fault: Option<&'static str>,
    /// The headers of parts and the lines of bodies that the policy's header checks and body checks
    /// read. Only [`MimeScan::with_fields`] and [`MimeScan::with_bodies`] collect them.
    pub excerpts: Option<Excerpts>,
}

impl Parts {
    /// Notes that a limit has kept a header, or a piece of one, from being read.
    fn note_limit_reached(&mut self, fault: &'static str) {
        self.fault.get_or_insert(fault);
        if let Some(excerpts) = &mut self.excerpts {
            excerpts.is_incomplete = true;
        }
    }

    /// Records a fault for the message, and for the container with this index.
    fn note_container_fault(&mut self, container: Option<usize>, fault: &'static str) {
        self.fault.get_or_insert(fault);
        if let Some(part) = container.and_then(|index| self.containers.get_mut(index)) {
            part.body.fault.get_or_insert(fault);
        }
    }

    fn wants_lines(&self) -> bool {
        self.excerpts.as_ref().is_some_and(Excerpts::wants_lines)
    }
}

/// The context in which a part appears.
#[derive(Clone, Copy, Debug, Default)]
struct Level {
    /// The number of multiparts and messages around the part.
    depth: usize,
    /// The part lies within an attached message.
    is_enclosed: bool,
    /// The number of encoded messages around the part.
    encoded_depth: usize,
    /// The parent is a digest, whose parts are messages by default (RFC 2046 §5.1.5).
    is_digest: bool,
    /// The parent is an attached message.
    is_message: bool,
    /// The index of the innermost enclosing container in [`Parts::containers`].
    parent: Option<usize>,
}

/// A multipart whose closing boundary has not been read yet.
#[derive(Debug)]
struct OpenMultipart {
    boundaries: Boundaries,
    /// The level of its parts.
    level: Level,
}

/// Reads a message in pieces. Memory holds the header of one part.
#[derive(Debug, Default)]
pub struct MimeScan {
    parts: Parts,
    /// The multiparts around the current line, the innermost last.
    open_multiparts: Vec<OpenMultipart>,
    /// Level of the current part.
    level: Level,
    /// The lines so far of the current part's header. It is `None` while a body is being read.
    header: Option<Vec<u8>>,
    /// The last line had only white space. The next one shows whether that has ended the header.
    is_after_blank: bool,
    /// Beginning of the current line.
    line: Vec<u8>,
    /// Offset of the current line in the body.
    line_start: usize,
    /// Offset of the line after the last boundary.
    header_start: usize,
    /// Bytes of the body that were read.
    offset: usize,
    /// A fault in the header of the current part.
    header_fault: Option<&'static str>,
    /// Number of headers that were read.
    header_count: usize,
    /// There are too many parts, so the rest is not read.
    is_at_part_limit: bool,
    /// The current part is a text that is not encoded, in which mail programs find uuencoded files.
    is_unencoded_text: bool,
    /// Set while the current part is an encoded message. `parts` is moved into its nested scan
    /// until the part ends.
    encoded_message: Option<Box<EncodedMessage>>,
}

/// An attached message in Base64 or quoted-printable, with the scan of its decoded lines.
#[derive(Debug)]
struct EncodedMessage {
    decoder: LineDecoder,
    scan: MimeScan,
}

/// The MIME fields of a part.
struct MimeFields {
    media_type: MediaType,
    /// The first type, if there are several.
    first_media_type: Option<MediaType>,
    disposition: String,
    encoding: Encoding,
    names: Vec<String>,
}

impl MimeScan {
    /// Starts with the header of the message.
    #[must_use]
    pub fn new(header: &[u8]) -> Self {
        let mut scan = Self::default();
        scan.begin_part(header, 0);
        scan
    }

    /// Like [`Self::new`], but also keeps the fields of the parts.
    #[must_use]
    pub fn with_fields(header: &[u8]) -> Self {
        Self::with_excerpts(header, Excerpts::default())
    }

    /// Like [`Self::with_fields`], but also keeps the beginning of each body.
    #[must_use]
    pub fn with_bodies(header: &[u8]) -> Self {
        Self::with_excerpts(header, Excerpts::with_bodies())
    }

    fn with_excerpts(header: &[u8], excerpts: Excerpts) -> Self {
        let parts = Parts { excerpts: Some(excerpts), ..Parts::default() };
        let mut scan = Self { parts, ..Self::default() };
        scan.begin_part(header, 0);
        scan
    }

    /// Takes the next bytes of the body.
    pub fn add(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && self.expects_more() {
            let end = memchr::memchr(b'\n', bytes).map_or(bytes.len(), |end| end + 1);
            let (line, rest) = bytes.split_at(end);
            bytes = rest;
            self.offset += line.len();

            let truncated = &line[..line.len().min(self.room_in_line())];
            if !line.ends_with(b"\n") {
                self.line.extend_from_slice(truncated);
                continue;
            }
            if self.line.is_empty() {
                self.handle_line(truncated);
            } else {
                let mut line = std::mem::take(&mut self.line);
                line.extend_from_slice(truncated);
                self.handle_line(&line);
            }
            self.line_start = self.offset;
        }
    }

    /// Returns the parts after the end of the message.
    #[must_use]
    pub fn finish(mut self) -> Parts {
        self.end();
        self.parts
    }

    /// Returns how many more bytes of the current line are kept.
    fn room_in_line(&self) -> usize {
        let needs_whole_line =
            self.header.is_some() || self.encoded_message.is_some() || self.parts.wants_lines();
        // One byte beyond the limit is kept, so that an overlong line can be recognised.
        let line_bytes_max = if needs_whole_line { HEADER_BYTES_MAX + 1 } else { LINE_BYTES_MAX };
        line_bytes_max.saturating_sub(self.line.len())
    }

    /// Whether further lines can add to the parts.
    ///
    /// They can complete a header, continue an encoded message, name a uuencoded file, be a
    /// boundary, or be wanted as excerpts. If none of this applies, as in a message that is a
    /// single HTML text, the rest of the body is skipped.
    fn expects_more(&self) -> bool {
        let is_open =
            self.header.is_some() || self.encoded_message.is_some() || self.is_unencoded_text;
        !self.is_at_part_limit
            && (is_open || !self.open_multiparts.is_empty() || self.parts.wants_lines())
    }

    /// Handles a last line that has no line end, and ends the last part.
    fn end(&mut self) {
        let line = std::mem::take(&mut self.line);
        self.handle_line(&line);
        self.end_part();
    }

    /// Ends the current part. If it is an encoded message, takes the results of the nested scan.
    fn end_part(&mut self) {
        self.end_header(self.offset);
        if let Some(encoded_message) = self.encoded_message.take() {
            let mut inner = encoded_message.scan;
            inner.end();
            self.parts = inner.parts;
            self.header_count = inner.header_count;
            self.is_at_part_limit = inner.is_at_part_limit;
        }
        self.is_unencoded_text = false;
    }

    /// Handles one line, which may have been truncated.
    fn handle_line(&mut self, line: &[u8]) {
        let follows_blank_line = std::mem::take(&mut self.is_after_blank);
        if follows_blank_line && !continues_header(line) {
            self.end_header(self.line_start);
            if self.is_at_part_limit {
                return;
            }
        }
        if let Some((at, delimiter)) = self.find_boundary(line) {
            self.handle_boundary(at, delimiter);
            if let Some(excerpts) = &mut self.parts.excerpts {
                excerpts.add_boundary(line);
            }
            return;
        }

        // Some programs show nothing after this line, so an addition must go before it. Others read
        // on, and so does the scan, because a file could follow.
        if self.may_close_multipart(line)
            && let Some(part) = self.parts.list.last_mut()
        {
            part.body.end.get_or_insert(self.line_start);
        }

        let Some(header) = &mut self.header else { return self.handle_body_line(line) };
        if !line.trim_ascii().is_empty() {
            if header.len() + line.len() > HEADER_BYTES_MAX {
                self.parts.note_limit_reached(LONG_HEADER);
                self.header_fault = Some(LONG_HEADER);
                return;
            }
            return header.extend_from_slice(line);
        }

        // A line of white space is an obsolete fold (RFC 5322 §4.2), but careless programs end a
        // header with it. So the decision is put off until the next line, which the top of this
        // function tests with `continues_header`. A truly empty line ends the header at once.
        self.is_after_blank = !header.is_empty() && matches!(line.first(), Some(b' ' | b'\t'));
        if !self.is_after_blank {
            self.end_header(self.offset);
        }
    }

    fn end_header(&mut self, body_start: usize) {
        if let Some(header) = self.header.take() {
            self.begin_part(&header, body_start);
        }
    }

    /// Passes a line of a body to the nested scan, or searches it for the name of a uuencoded file.
    fn handle_body_line(&mut self, line: &[u8]) {
        if let Some(excerpts) = &mut self.parts.excerpts {
            excerpts.add_line(line);
        }
        if let Some(EncodedMessage { decoder, scan: inner }) = self.encoded_message.as_deref_mut() {
            match decoder.decode(line) {
                Some(bytes) if line.len() <= HEADER_BYTES_MAX => inner.add(&bytes),
                _ => {
                    inner.parts.fault.get_or_insert("an attached message that cannot be decoded");
                }
            }
        } else if self.is_unencoded_text
            && let Some(part) = self.parts.list.last_mut()
        {
            let all_names_fit = add_names(&mut part.names, file_names::in_uuencode_line(line));
            if !all_names_fit {
                self.parts.fault.get_or_insert(MANY_NAMES);
            }
        }
    }

    /// Recognises a boundary line. Also returns the index of the innermost open multipart that has
    /// this boundary.
    fn find_boundary(&self, line: &[u8]) -> Option<(usize, Delimiter)> {
        let text = line.strip_prefix(b"--")?.trim_ascii_end();
        for (at, multipart) in self.open_multiparts.iter().enumerate().rev() {
            if let Some(delimiter) = multipart.boundaries.find(text) {
                return Some((at, delimiter));
            }
        }
        None
    }

    fn may_close_multipart(&self, line: &[u8]) -> bool {
        line.strip_prefix(b"--").is_some_and(|text| {
            let text = text.trim_ascii_end();
            self.open_multiparts.iter().any(|multipart| multipart.boundaries.may_close(text))
        })
    }

    /// Handles a boundary of the open multipart with the index `at`, which ends all those within.
    fn handle_boundary(&mut self, at: usize, delimiter: Delimiter) {
        self.end_part();
        if let Some(part) = self.parts.list.last_mut() {
            part.body.end.get_or_insert(self.line_start);
        }

        let OpenMultipart { boundaries, level } = &mut self.open_multiparts[at];
        let is_consistent = boundaries.record_delimiter(delimiter);
        if !is_consistent {
            self.parts.note_container_fault(level.parent, "a multipart with two boundaries");
        }
        self.level = *level;
        // A multipart has several boundaries if programs read its `boundary` parameter in different
        // ways. It stays open until all are closed, because a file could follow behind any of them.
        let still_open = at + usize::from(!boundaries.is_empty());
        self.open_multiparts.truncate(still_open);
        self.header = if delimiter.closes { None } else { Some(Vec::new()) };
        self.header_start = self.offset;
    }

    /// Records a part whose header is complete, and prepares to read its body.
    fn begin_part(&mut self, header: &[u8], body_start: usize) {
        self.header_count += 1;
        if self.parts.list.len() >= PARTS_MAX || self.header_count > HEADERS_MAX {
            self.stop_at_part_limit();
            return;
        }
        self.add_header_excerpt(header);

        let MimeFields { media_type, first_media_type, disposition, encoding, names } =
            self.read_fields(header);
        let has_odd_disposition = is_unknown_disposition(&disposition);
        let body = Body {
            start: body_start,
            header_start: self.header_start,
            end: None,
            encoding,
            charset: media_type.parameter("charset").map(str::to_owned),
            is_attachment: disposition == "attachment" || has_odd_disposition,
            has_odd_disposition,
            is_enclosed: self.level.is_enclosed,
            parent: self.level.parent,
            is_named: !names.is_empty(),
            is_scheduling: media_type
                .parameter("method")
                .is_some_and(|method| !method.eq_ignore_ascii_case("publish")),
            boundaries: Vec::new(),
            fault: self.header_fault.take(),
        };
        let part =
            Part { content_type: format!("{}/{}", media_type.main, media_type.sub), names, body };

        if has_parts(&media_type) {
            self.begin_container(part, &media_type, first_media_type.as_ref());
        } else if let Some(first) = &first_media_type
            && has_parts(first)
        {
            // The part has two `Content-Type` fields, such as `multipart/mixed` and then
            // `text/plain`. Many programs go by the first, and so find parts within it. It is
            // therefore recorded twice, as a leaf and as a container.
            let content_type = format!("{}/{}", first.main, first.sub);
            self.parts.list.push(part.clone());
            self.begin_container(Part { content_type, ..part }, first, Some(first));
        } else {
            self.is_unencoded_text =
                part.content_type == "text/plain" && encoding == Encoding::Identity;
            self.parts.list.push(part);
        }
    }

    fn add_header_excerpt(&mut self, header: &[u8]) {
        // The first header is that of the message itself, which is no excerpt.
        if self.header_count > 1
            && let Some(excerpts) = &mut self.parts.excerpts
        {
            let section =
                if self.level.is_message { Section::NestedHeader } else { Section::PartHeader };
            excerpts.add_header(section, header);
        }
    }

    fn stop_at_part_limit(&mut self) {
        let fault = "more than 1,000 parts";
        self.parts.note_limit_reached(fault);
        // Programs may show one of the alternatives that are not read. The fault on the container
        // tells the code that adds banners and footers that it has not seen the whole body.
        for OpenMultipart { level, .. } in &self.open_multiparts {
            let container = level.parent.and_then(|index| self.parts.containers.get(index));
            if container.is_some_and(|part| part.content_type == "multipart/alternative") {
                self.parts.note_container_fault(level.parent, fault);
            }
        }
        self.is_at_part_limit = true;
    }

    /// Descends into a multipart or an attached message. If the part has several `Content-Type`
    /// fields, the boundary of `first_media_type` is recognised too.
    fn begin_container(
        &mut self,
        part: Part,
        media_type: &MediaType,
        first_media_type: Option<&MediaType>,
    ) {
        let encoding = part.body.encoding;
        let is_message = media_type.main == "message";
        let index = self.parts.containers.len();
        self.parts.containers.push(part);

        let needs_nested_scan = is_message
            && matches!(encoding, Encoding::Base64 | Encoding::QuotedPrintable)
            && self.level.encoded_depth < ENCODED_DEPTH_MAX;
        // RFC 2045 §6.4 forbids an encoding here, so programs disagree about the content.
        // RFC 6532 §3.7 allows one for `message/global`, which is thus no fault as long as we
        // decode it. Other encoded messages are decoded too, despite the fault, to find the files
        // in them.
        if encoding != Encoding::Identity && !(needs_nested_scan && media_type.sub == "global") {
            self.parts.note_container_fault(Some(index), "an encoded multipart or message");
        }
        if self.level.depth >= DEPTH_MAX {
            let fault = "more than 100 levels of parts";
            self.parts.note_limit_reached(fault);
            self.parts.note_container_fault(Some(index), fault);
            return;
        }

        self.level.depth += 1;
        self.level.parent = Some(index);
        self.level.is_digest = !is_message && media_type.sub == "digest";
        self.level.is_message = is_message;
        self.level.is_enclosed |= is_message;

        if needs_nested_scan {
            self.begin_encoded_message(encoding);
        } else if is_message {
            self.header = Some(Vec::new());
            self.header_start = self.parts.containers[index].body.start;
        } else {
            self.begin_multipart(index, media_type, first_media_type);
        }
    }

    /// Starts a nested scan, which takes over the parts until [`Self::end_part`].
    fn begin_encoded_message(&mut self, encoding: Encoding) {
        let scan = Self {
            parts: std::mem::take(&mut self.parts),
            level: Level { encoded_depth: self.level.encoded_depth + 1, ..self.level },
            header: Some(Vec::new()),
            header_count: self.header_count,
            ..Self::default()
        };
        self.encoded_message =
            Some(Box::new(EncodedMessage { decoder: LineDecoder::new(encoding), scan }));
    }

    /// Starts to look for the boundaries of the container with this index.
    fn begin_multipart(
        &mut self,
        index: usize,
        media_type: &MediaType,
        first_media_type: Option<&MediaType>,
    ) {
        let (boundaries, is_usable) =
            Boundaries::of([media_type].into_iter().chain(first_media_type));
        if !is_usable {
            self.parts.note_container_fault(Some(index), "a multipart without a usable boundary");
        }
        self.parts.containers[index].body.boundaries = boundaries.open().to_vec();
        if !boundaries.is_empty() {
            self.open_multiparts.push(OpenMultipart { boundaries, level: self.level });
        }
    }

    fn note_header_fault(&mut self, fault: &'static str) {
        self.parts.fault.get_or_insert(fault);
        self.header_fault.get_or_insert(fault);
    }

    /// Adds the file names among the parameters of a field, and notes a fault at any limit.
    fn collect_file_names(&mut self, value: &[u8], names: &mut Vec<String>) {
        if value.len() > PARAMETERS_BYTES_MAX {
            self.note_header_fault(LONG_HEADER);
        }
        let all_names_fit = add_names(names, file_names::in_parameters(value));
        if !all_names_fit {
            self.parts.fault.get_or_insert(MANY_NAMES);
        }
    }

    /// Reads the header of a part. Of repeated fields, the last one counts, but all give names, and the
    /// first type is kept too.
    fn read_fields(&mut self, header: &[u8]) -> MimeFields {
        let mut media_type = None;
        let mut disposition = None;
        let mut encoding = None;
        let mut names = Vec::new();
        let mut first_media_type = None;
        for field in fields(header) {
            let Some((name, value)) = name_and_value(field.bytes) else { continue };
            let name = name.trim_ascii();
            if name.eq_ignore_ascii_case(b"Content-Type") {
                if let Some(earlier) = media_type.replace(value) {
                    first_media_type.get_or_insert(earlier);
                    self.note_header_fault("a part with two types");
                }
                self.collect_file_names(value, &mut names);
            } else if name.eq_ignore_ascii_case(b"Content-Disposition") {
                disposition = Some(value);
                self.collect_file_names(value, &mut names);
            } else if name.eq_ignore_ascii_case(b"Content-Transfer-Encoding") {
                encoding = Some(value);
            }
        }

        if media_type.is_none() && self.level.is_digest {
            media_type = Some(b"message/rfc822".as_slice());
        }
        let disposition = disposition.and_then(MediaType::read).unwrap_or_default();
        MimeFields {
            media_type: MediaType::or_plain(media_type),
            first_media_type: first_media_type.and_then(MediaType::read),
            disposition: disposition.main,
            encoding: encoding.map(Encoding::read).unwrap_or_default(),
            names,
        }
    }
}

/// Whether a disposition is a well-formed word that we do not know, such as `file`. That makes the
/// part an attachment (RFC 2183 §2.8), whereas a missing or garbled value does not.
fn is_unknown_disposition(disposition: &str) -> bool {
    let is_word = disposition.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    is_word && !matches!(disposition, "" | "inline" | "attachment")
}

fn has_parts(media_type: &MediaType) -> bool {
    media_type.main == "multipart"
        || media_type.main == "message" && matches!(&*media_type.sub, "rfc822" | "global" | "news")
}

/// Whether a line can belong to the header of a part: a fold, a MIME field, or the empty line.
fn continues_header(line: &[u8]) -> bool {
    let is_mime_field = line.get(..8).is_some_and(|start| start.eq_ignore_ascii_case(b"Content-"));
    is_mime_field || line.first().is_none_or(u8::is_ascii_whitespace)
}

/// Adds the names that are new. Returns false if there are too many.
fn add_names(names: &mut Vec<String>, found: Vec<String>) -> bool {
    for name in found {
        if !names.contains(&name) {
            if names.len() >= NAMES_MAX {
                return false;
            }
            names.push(name);
        }
    }
    true
}

#[cfg(test)]
#[path = "mime_tests.rs"]
mod tests;
