//! Repairs the bare line ends of a header, so that the repair does not end it.
//!
//! A web form may put a CR or LF into a subject. If that became CRLF, the rest of the subject would
//! be the first line of the body, and recipients would see `Bcc` and the MIME fields as text.

/// The longest name of a field that is recognised after a bare line end.
const NAME_BYTES_MAX: usize = 128;

/// Follows the lines of a message up to the end of its header, and passes them on.
#[derive(Clone, Debug, Default)]
pub(super) struct HeaderLines {
    place: Place,
    /// A line has ended with LF, so the client does not use CR alone for that.
    has_seen_lf: bool,
    has_seen_crlf: bool,
    /// The text of [`Place::Undecided`].
    held: Vec<u8>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Place {
    #[default]
    LineStart,
    Name,
    Value,
    /// After a bare line end, in a text that may be the name of the next field.
    Undecided,
    Body,
}

impl HeaderLines {
    /// Passes on text in which each CR and LF belongs to a whole CRLF.
    pub(super) fn write(&mut self, mut text: &[u8], out: &mut Vec<u8>) {
        while self.place == Place::Undecided
            && let Some((&byte, rest)) = text.split_first()
        {
            if byte != b':' && byte.is_ascii_graphic() && self.held.len() < NAME_BYTES_MAX {
                self.held.push(byte);
                text = rest;
            } else {
                self.decide(byte, out);
            }
        }
        out.extend_from_slice(text);
        while self.place != Place::Body && !text.is_empty() {
            text = self.follow(text);
        }
    }

    /// Passes on the replacement of a bare CR or LF.
    pub(super) fn write_bare(&mut self, line_end: u8, out: &mut Vec<u8>) {
        let is_stray = line_end == b'\r' && self.has_seen_lf;
        if self.place == Place::Undecided && !(is_stray && self.held.is_empty()) {
            self.decide(line_end, out);
        }
        self.has_seen_lf |= line_end == b'\n';
        match self.place {
            Place::LineStart | Place::Undecided if is_stray => return,
            Place::Value if is_stray => return out.push(b' '),
            // A script that writes only LF may begin its body without an empty line.
            Place::Value if line_end == b'\n' && !self.has_seen_crlf => {
                self.place = Place::LineStart
            }
            Place::Value => self.place = Place::Undecided,
            _ => self.place = Place::Body,
        }
        out.extend_from_slice(b"\r\n");
    }

    /// Passes on the held text, now that `next` follows it. Unless it names a field, it continues
    /// the previous one.
    pub(super) fn decide(&mut self, next: u8, out: &mut Vec<u8>) {
        if self.place != Place::Undecided {
            return;
        }
        if self.held.is_empty() && next.is_ascii_whitespace() {
            self.place = Place::LineStart;
            return;
        }
        if next != b':' || self.held.is_empty() {
            out.push(b' ');
        }
        out.append(&mut self.held);
        self.place = Place::Value;
    }

    /// Moves on to the next place, and returns the text from there.
    fn follow<'t>(&mut self, text: &'t [u8]) -> &'t [u8] {
        match (self.place, text) {
            (Place::LineStart, [b' ' | b'\t', ..]) => self.place = Place::Value,
            (Place::LineStart | Place::Name, _) => {
                self.place = Place::Name;
                let Some(end) = memchr::memchr2(b':', b'\n', text) else { return &[] };
                self.place = if text[end] == b':' { Place::Value } else { Place::Body };
                return &text[end..];
            }
            _ => {
                let Some(end) = memchr::memchr(b'\n', text) else { return &[] };
                (self.place, self.has_seen_lf, self.has_seen_crlf) = (Place::LineStart, true, true);
                return &text[end + 1..];
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use crate::smtp::{ContentReader, LineEnds};

    #[test]
    fn repaired_line_end_never_ends_a_header() {
        for (sent, stored) in [
            ("A: a\r\nS: 5\rform\r\nB: b\r\n\r\nx\ry", "A: a|S: 5 form|B: b||x|y"),
            ("A: a\r\nS: 5\r\rB: b\r\n\r\nx", "A: a|S: 5  B: b||x"),
            ("S: 5\rweb form\r\nB: b\r\n\r\nx", "S: 5| web form|B: b||x"),
            ("A: a\r\nS: 5\nweb\nform\r\nB: b\r\n\r\nx\ny", "A: a|S: 5| web| form|B: b||x|y"),
            // Clients with other line ends keep their fields and their body.
            ("A: a\r\nB: b\nC: c\n d\n\nx", "A: a|B: b|C: c| d||x"),
            ("A: a\rB: b\r\rx\ry", "A: a|B: b||x|y"),
            ("A: a\r\r\nB: b\r\r\n\r\r\nx", "A: a|B: b||x"),
            ("A: a\nHello\n", "A: a|Hello|"),
            ("A: a\r\nHello\r\n1%\r2%", "A: a|Hello|1%|2%"),
        ] {
            for size in [1, 3, 100] {
                let mut reader = ContentReader::chunks(LineEnds::Normalise);
                let mut out = Vec::new();
                sent.as_bytes().chunks(size).for_each(|chunk| _ = reader.read(chunk, &mut out));
                reader.finish(&mut out);
                assert_eq!(
                    String::from_utf8(out).unwrap().replace("\r\n", "|"),
                    stored,
                    "{sent:?}"
                );
            }
        }
    }
}
