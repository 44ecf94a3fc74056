//! Reads message content: the end of DATA, dot-stuffing (RFC 5321 §4.5.2) and line ends.
//!
//! If two servers disagree about where a message ends, a sender can smuggle a second message past
//! the first server. Therefore only `CR LF . CR LF` ends a message here. A bare CR or LF is either
//! refused, after the message has been read to its proper end, or converted to a CRLF that cannot
//! be part of that sequence. The only exception is [`LineEnds::Lf`]. Within the header,
//! [`HeaderLines`] chooses what replaces it.
//!
//! A CR or LF is *bare* if it is not part of a CRLF. A chunk of BDAT announces its length, so no
//! server can mistake its end. A bare LF in a chunk is therefore converted for every client. This
//! matters because Exchange Online relays the mail of scanners by BDAT with its bare LFs unchanged.
//!
//! [`ContentReader::step`] defines all this as a state machine over single bytes. For speed, blocks
//! that need no change, and the text up to the next CR or LF, are copied without it.

use super::{header_lines::HeaderLines, separator::Separator};

/// [`plain_length`] checks this many bytes at once.
const BLOCK_BYTES: usize = 64;

/// How to treat a bare CR, and a bare LF after DATA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineEnds {
    /// Drop the rest of the content. The server refuses the message at its end.
    Refuse,
    /// Convert it to CRLF.
    Normalise,
    /// Convert it to CRLF, for a trusted client that has ended all its commands with a bare LF.
    /// `CR LF . LF` then ends the content too. So do `LF . LF` and `LF . CR LF`, unless the first
    /// line of the content ends with CRLF.
    Lf,
}

/// State of the reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// At the beginning of the content, or after CRLF.
    LineStart,
    /// After a dot at `LineStart`, which is held back.
    Dot,
    /// After a dot at `LineStart` and a CR, both held back.
    DotCr,
    /// Inside a line, or after a bare CR. A dot here is content.
    Inside,
    /// After a bare LF that cannot precede the final dot.
    Lf,
    /// After such an LF and a dot, which is content.
    LfDot,
    /// After a CR elsewhere, which is held back.
    Cr,
    /// After two CRs, both held back.
    SecondCr,
    /// After `CR LF . CR LF`.
    End,
}

/// Reads content in pieces. The result does not depend on their sizes.
#[derive(Clone, Debug)]
pub struct ContentReader {
    state: State,
    line_ends: LineEnds,
    /// True for DATA: dots are stuffed and end the content. False for BDAT: dots are content (RFC
    /// 3030 §2).
    is_dot_stuffed: bool,
    /// A bare CR or LF was found that not every client may send.
    has_bare_line_end: bool,
    /// Whether a dot after a bare LF can end the content, or `None` until the first line decides.
    ///
    /// It starts as `None` only for [`LineEnds::Lf`]. If the first line ends with a bare LF, we
    /// take that to be the client's usual line end, and expect `LF . LF`. If it ends with CRLF, a
    /// later `LF . LF` is part of the message.
    lf_begins_line: Option<bool>,
    /// Watches the line ends around the empty line after the header (BDAT only).
    separator: Separator,
    header: HeaderLines,
}

impl ContentReader {
    /// Creates a reader for DATA.
    pub fn data(line_ends: LineEnds) -> Self {
        let lf_begins_line = if line_ends == LineEnds::Lf { None } else { Some(false) };
        let separator = Separator::default();
        Self {
            state: State::LineStart,
            line_ends,
            is_dot_stuffed: true,
            has_bare_line_end: false,
            lf_begins_line,
            separator,
            header: HeaderLines::default(),
        }
    }

    /// Creates a reader for all BDAT chunks of one message.
    pub fn chunks(line_ends: LineEnds) -> Self {
        Self { is_dot_stuffed: false, lf_begins_line: Some(false), ..Self::data(line_ends) }
    }

    /// Whether the content must be refused because of a bare CR or LF.
    pub fn is_refused(&self) -> bool {
        self.has_bare_line_end && self.line_ends == LineEnds::Refuse
    }

    /// Whether a line end was found that not every client may send.
    pub fn has_bare_line_ends(&self) -> bool {
        self.has_bare_line_end
    }

    /// Whether the server before us may have seen more header fields than the converted chunks
    /// have.
    ///
    /// A server that knows only CRLF reads `LF LF` as part of a field, and may add its own fields
    /// after it. Our conversion turns those bytes into the empty line that ends the header, so the
    /// later fields move into the body. The condition `single-header` must then not trust a field
    /// just because it appears only once.
    pub fn may_have_cut_header(&self) -> bool {
        self.separator.is_doubtful()
    }

    /// Whether the final dot has been read (DATA only).
    pub fn ended(&self) -> bool {
        self.state == State::End
    }

    /// Reads `input` up to its end or the end of the content, and appends the decoded bytes to
    /// `out`, at most twice the length of the input. Returns the number of bytes read; the rest are
    /// commands.
    pub fn read(&mut self, input: &[u8], out: &mut Vec<u8>) -> usize {
        if !self.is_dot_stuffed {
            self.separator.add(input);
        }
        out.reserve(input.len());
        let mut consumed = 0;
        while consumed < input.len() && self.state != State::End {
            consumed += self.copy_plain_blocks(&input[consumed..], out);
            if consumed == input.len() {
                break;
            }

            // Within a line, only CR and LF can change the state.
            if self.state == State::Inside
                || (self.state == State::LineStart && !self.is_dot_stuffed)
            {
                let rest = &input[consumed..];
                let text_length = memchr::memchr2(b'\r', b'\n', rest).unwrap_or(rest.len());
                self.emit(&rest[..text_length], out);
                consumed += text_length;
                if text_length > 0 {
                    self.state = State::Inside;
                }
                if consumed == input.len() {
                    break;
                }
            }
            self.step(input[consumed], out);
            consumed += 1;
        }
        consumed
    }

    /// Must be called after the last BDAT chunk: a CR at its end is a bare one.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        if self.state == State::SecondCr {
            self.convert_bare_line_end(b'\r', out);
            self.state = State::Cr;
        }
        if self.state == State::Cr {
            self.convert_bare_line_end(b'\r', out);
        }
        if !self.is_refused() {
            self.header.decide(b'\r', out);
        }
    }

    /// Copies whole blocks that need no change, in which every CR and LF belongs to a CRLF and no
    /// line begins with a dot. Almost all content consists of such blocks.
    /// Returns the number of bytes copied.
    fn copy_plain_blocks(&mut self, input: &[u8], out: &mut Vec<u8>) -> usize {
        let Some(first) = input.first() else { return 0 };
        let starts_plainly = match self.state {
            State::LineStart => *first != b'\n' && (*first != b'.' || !self.is_dot_stuffed),
            State::Inside => *first != b'\n',
            State::Dot
            | State::DotCr
            | State::Cr
            | State::SecondCr
            | State::Lf
            | State::LfDot
            | State::End => false,
        };
        // While `lf_begins_line` is undecided, `step` must see the end of the first line.
        if !starts_plainly || self.lf_begins_line.is_none() {
            return 0;
        }
        let length = plain_length(input);
        let Some(last) = input[..length].last() else { return 0 };
        self.state = if *last == b'\n' { State::LineStart } else { State::Inside };
        self.emit(&input[..length], out);
        length
    }

    /// Advances the state machine by one byte.
    ///
    /// A CR, or a dot at the start of a line, is held back until the next byte shows what it means.
    /// The arms that call `step` again first pass on what was held, and then handle the same
    /// byte in the new state, so the recursion is at most two levels deep.
    fn step(&mut self, byte: u8, out: &mut Vec<u8>) {
        self.state = match (self.state, byte) {
            (State::DotCr, b'\n') => State::End,
            (State::Dot, b'\n') if self.line_ends == LineEnds::Lf => State::End,
            (State::Cr, b'\n') => {
                self.lf_begins_line.get_or_insert(false);
                self.emit(b"\r\n", out);
                State::LineStart
            }
            // The input was a dot and a CR without an LF, so this is not the end. We keep the dot
            // as a line of content. It is doubled again when the message is delivered with DATA, so
            // the next server cannot take it for the end either.
            (State::DotCr, _) => {
                self.emit(b".", out);
                self.convert_bare_line_end(b'\r', out);
                return self.step(byte, out);
            }
            // `CR CR LF` arises when a program converts LF to CRLF in text that had CRLF already.
            // A second line end would make an empty line, which would end the header after its first
            // field.
            (State::SecondCr, b'\n') => {
                self.lf_begins_line.get_or_insert(false);
                self.emit(b"\r\n", out);
                State::LineStart
            }
            (State::Cr, b'\r') => {
                self.has_bare_line_end = true;
                State::SecondCr
            }
            (State::SecondCr, _) => {
                self.convert_bare_line_end(b'\r', out);
                self.state = State::Cr;
                return self.step(byte, out);
            }
            (State::Cr, _) => {
                self.convert_bare_line_end(b'\r', out);
                return self.step(byte, out);
            }
            (State::Dot, b'\r') => State::DotCr,
            (State::Dot, b'\n') => {
                self.emit(b".", out);
                self.convert_bare_line_end(b'\n', out);
                State::Lf
            }
            // The stuffed dot is dropped (RFC 5321 §4.5.2).
            (State::Dot, _) => {
                self.emit(&[byte], out);
                State::Inside
            }
            (State::LineStart, b'.') if self.is_dot_stuffed => State::Dot,
            (State::LineStart | State::Inside, b'\r') => State::Cr,
            (State::LineStart | State::Inside, b'\n') if !self.is_dot_stuffed => {
                self.emit_bare(b'\n', out);
                State::LineStart
            }
            (State::LineStart | State::Inside, b'\n') => {
                self.convert_bare_line_end(b'\n', out);
                if *self.lf_begins_line.get_or_insert(true) { State::LineStart } else { State::Lf }
            }
            (State::Lf, b'.') => {
                self.emit(b".", out);
                State::LfDot
            }
            // Libraries such as Python's smtplib stuff dots after a bare LF too.
            (State::LfDot, b'.') => State::Inside,
            (State::Lf | State::LfDot, _) => {
                self.state = State::Inside;
                return self.step(byte, out);
            }
            (State::LineStart | State::Inside, _) => {
                self.emit(&[byte], out);
                State::Inside
            }
            (State::End, _) => State::End,
        };
    }

    /// Converts a bare CR or LF. The next line does not count as a line start, so a dot on it
    /// cannot end the content.
    fn convert_bare_line_end(&mut self, line_end: u8, out: &mut Vec<u8>) {
        self.has_bare_line_end = true;
        self.emit_bare(line_end, out);
        self.state = State::Inside;
    }

    /// Appends decoded bytes, unless the message is going to be refused.
    fn emit(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        if !self.is_refused() {
            self.header.write(bytes, out);
        }
    }

    fn emit_bare(&mut self, line_end: u8, out: &mut Vec<u8>) {
        if !self.is_refused() {
            self.header.write_bare(line_end, out);
        }
    }
}

/// Returns the length of the whole blocks at the start of `content` that look the same on the wire
/// and in the queue: every CR and LF belongs to a CRLF, and no line begins with a dot or a NUL. The
/// caller must check the first byte, whose meaning depends on what came before.
///
/// NUL matters only to the SMTP client, whose `DotStuffer` shares this function. It has to inspect
/// such lines, because a server that removes NULs would read `NUL . CR LF` as the final dot.
#[must_use]
pub fn plain_length(content: &[u8]) -> usize {
    let (blocks, _) = content.as_chunks();
    let (shifted_blocks, _) = content.get(1..).unwrap_or_default().as_chunks();
    let pairs = blocks.iter().zip(shifted_blocks);
    let length = BLOCK_BYTES * pairs.take_while(|(block, next)| is_plain(block, next)).count();
    // A CR at the end is left for the next step, which sees its LF.
    length - usize::from(content[..length].ends_with(b"\r"))
}

/// Whether a block can be copied without a change. `next` contains the byte after each byte of the
/// block. The loop has no branches, so that the compiler can vectorise it.
fn is_plain(block: &[u8; BLOCK_BYTES], next: &[u8; BLOCK_BYTES]) -> bool {
    let needs_change = block.iter().zip(next).fold(0, |needs_change, (byte, next)| {
        // The two sides differ for a CR without an LF after it, and for an LF without a CR before
        // it.
        let has_bare_line_end = (*byte == b'\r') != (*next == b'\n');
        let begins_with_dot_or_nul = (*byte == b'\n') & ((*next == b'.') | (*next == 0));
        needs_change | u8::from(has_bare_line_end | begins_with_dot_or_nul)
    });
    needs_change == 0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the content, whether it ended, whether it had bare line ends, and the remaining
    /// input.
    fn read(input: &[u8], pieces: &[usize], mode: LineEnds) -> (Vec<u8>, bool, bool, Vec<u8>) {
        let mut reader = ContentReader::data(mode);
        let mut out = Vec::new();
        let (mut used, mut pieces) = (0, pieces.iter().cycle());
        while used < input.len() && !reader.ended() {
            let step = pieces.next().copied().unwrap_or(1).max(1);
            let until = input.len().min(used + step);
            used += reader.read(&input[used..until], &mut out);
        }
        (out, reader.ended(), reader.has_bare_line_end, input[used..].to_vec())
    }

    /// Finds the end by its definition, without a state machine: the first `CR LF . CR LF`, where
    /// the content begins after a CRLF.
    fn end_by_definition(input: &[u8]) -> Option<usize> {
        let whole = [b"\r\n", input].concat();
        memchr::memmem::find(&whole, b"\r\n.\r\n").map(|at| at + 3)
    }

    #[test]
    fn dots_are_unstuffed_and_commands_are_left_unread() {
        let input = b"a\r\n..b\r\n.c\r\n...\r\n.\r\nQUIT\r\n";
        let (out, ended, has_bare_line_end, rest) = read(input, &[1000], LineEnds::Refuse);
        assert_eq!(
            (out.as_slice(), ended, has_bare_line_end),
            (b"a\r\n.b\r\nc\r\n..\r\n".as_slice(), true, false)
        );
        assert_eq!(rest, b"QUIT\r\n");
        assert_eq!(read(b".\r\nX", &[1], LineEnds::Refuse).0, b"");
    }

    #[test]
    fn no_other_sequence_ends_the_content() {
        for end in [
            "\n.\n",
            "\n.\r\n",
            "\r.\r",
            "\r.\r\n",
            "\r\n.\n",
            "\r\n.\r",
            "\n.\r",
            "\r.\n",
            "\r\n.\r\r\n",
            "\r\r\n.\r\r\n",
            "\n\n.\r\n",
            "\r\n\n.\r\n",
            "\r\n\x00.\r\n",
            "\r\n.\x00\r\n",
            "\r\n.\r\x00\n",
            "\r\n..\r\n",
        ] {
            let input = format!("x{end}MAIL FROM:<a@b>\r\n.\r\nRSET\r\n");
            for mode in [LineEnds::Refuse, LineEnds::Normalise] {
                for step in 1..input.len() {
                    let (out, ended, has_bare_line_end, rest) =
                        read(input.as_bytes(), &[step], mode);
                    assert!(ended, "{end:?}");
                    assert_eq!(rest, b"RSET\r\n", "{end:?} {step}");
                    let clean =
                        end.starts_with("\r\n\0") || end.contains('\0') || end.contains("..");
                    assert_eq!(has_bare_line_end, !clean || end == "\r\n.\r\x00\n", "{end:?}");
                    if mode == LineEnds::Normalise {
                        assert!(memchr::memmem::find(&out, b"MAIL FROM").is_some(), "{end:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn bare_line_ends_become_crlf() {
        let (out, ..) = read(b"a\nb\rc\r\r\nd\n.\ne\r\n.\nf\r\n.\r\n", &[7], LineEnds::Normalise);
        assert_eq!(out, b"a\r\nb\r\nc\r\nd\r\n.\r\ne\r\n.\r\nf\r\n");
    }

    #[test]
    fn doubled_carriage_return_does_not_end_the_header() {
        let (out, ..) =
            read(b"A: 1\r\r\nBcc: b\r\r\n\r\r\nc\r\rd\r\r\n.\r\n", &[1], LineEnds::Normalise);
        assert_eq!(out, b"A: 1\r\nBcc: b\r\n\r\nc\r\n\r\nd\r\n");
    }

    #[test]
    fn dot_after_a_bare_lf_ends_only_content_that_began_with_one() {
        let long = "x".repeat(2 * BLOCK_BYTES);
        for (mode, input, content) in [
            (LineEnds::Lf, "a\n..b\r\nc\r.\n..\n.\n", "a\n.b\nc\n.\n.\n"),
            (LineEnds::Lf, "a\r\nLONG\n.\nb\n.\r\nc\r\n.\n", "a\nLONG\n.\nb\n.\nc\n"),
            (LineEnds::Normalise, "a\n..b\n.c\n..\n.\n\r\n.\r\n", "a\n.b\n.c\n.\n.\n\n"),
        ] {
            let input = input.replace("LONG", &long) + "QUIT\n";
            let content = content.replace("LONG", &long).replace('\n', "\r\n");
            for step in [1, 1000] {
                let (out, _, _, rest) = read(input.as_bytes(), &[step], mode);
                assert_eq!(String::from_utf8(out).unwrap(), content);
                assert_eq!(rest, b"QUIT\n");
            }
        }
    }

    #[test]
    fn chunks_keep_dots_and_crlf_across_their_borders() {
        let mut reader = ContentReader::chunks(LineEnds::Normalise);
        let mut out = Vec::new();
        for piece in [b".\r".as_slice(), b"\n.\r\n", b"..x\r"] {
            assert_eq!(reader.read(piece, &mut out), piece.len());
        }
        assert!(!reader.has_bare_line_end);
        reader.finish(&mut out);
        assert!(reader.has_bare_line_end && !reader.ended());
        assert_eq!(out, b".\r\n.\r\n..x\r\n");
    }

    #[test]
    fn bare_line_feeds_in_chunks_are_converted_for_everybody() {
        let long = "x".repeat(2 * BLOCK_BYTES);
        let input = format!("\na\n.\n..b\r\n{long}\n{long}\r\n.\r\n\n");
        for size in 1..=input.len() {
            let mut reader = ContentReader::chunks(LineEnds::Refuse);
            let mut out = Vec::new();
            input.as_bytes().chunks(size).for_each(|chunk| _ = reader.read(chunk, &mut out));
            reader.finish(&mut out);
            assert!(!reader.has_bare_line_ends());
            assert_eq!(out, input.replace("\r\n", "\n").replace('\n', "\r\n").as_bytes());
        }
    }

    /// Generates special bytes, lines, and long runs of ordinary bytes.
    fn content() -> impl Strategy<Value = Vec<u8>> {
        let odd = proptest::sample::select(b"\r\n.ax\0".to_vec()).prop_map(|byte| vec![byte]);
        let line = (0_usize..80).prop_map(|length| [vec![b'x'; length], b"\r\n".to_vec()].concat());
        let long = (60_usize..200).prop_map(|length| vec![b'y'; length]);
        let piece = prop_oneof![6 => odd, 2 => line, 1 => long];
        proptest::collection::vec(piece, 0..60).prop_map(|pieces| pieces.concat())
    }

    proptest! {
        #[test]
        fn result_does_not_depend_on_the_pieces(
            input in content(),
            pieces in proptest::collection::vec(prop_oneof![1_usize..9, 1_usize..400], 1..8),
            normalise in any::<bool>(),
        ) {
            let mode = if normalise { LineEnds::Normalise } else { LineEnds::Refuse };
            let whole = read(&input, &[100_000], mode);
            // With single bytes, `copy_plain_blocks` never copies a block.
            prop_assert_eq!(&read(&input, &[1], mode), &whole);
            prop_assert_eq!(&read(&input, &pieces, mode), &whole);
            let (out, ended, has_bare_line_end, rest) = whole;
            match end_by_definition(&input) {
                Some(end) => {
                    prop_assert!(ended);
                    prop_assert_eq!(rest.as_slice(), &input[end..]);
                }
                None => prop_assert!(!ended && rest.is_empty()),
            }
            // The output has no bare line end, whatever the input was.
            if !has_bare_line_end || normalise {
                let mut again = ContentReader::chunks(LineEnds::Refuse);
                let mut same = Vec::new();
                again.read(&out, &mut same);
                again.finish(&mut same);
                prop_assert_eq!(same, out);
            }
        }
    }

    #[test]
    fn end_of_chunks_can_be_repeated() {
        let (mut reader, mut out) = (ContentReader::chunks(LineEnds::Normalise), Vec::new());
        reader.read(b"text\r", &mut out);
        reader.finish(&mut out);
        reader.finish(&mut out);
        assert_eq!(out, b"text\r\n");
    }
}
