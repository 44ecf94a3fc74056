//! The boundaries of one multipart. Mail programs read a folded or malformed parameter in different
//! ways, so there may be several, and a sender could put a file behind any of them.

use super::values::MediaType;

/// Longest boundary: 70 characters (RFC 2046 §5.1.1), and more for programs that use longer ones.
const BOUNDARY_BYTES_MAX: usize = 240;

/// The most boundaries of one multipart. Only repeated parameters can reach this number.
const BOUNDARIES_MAX: usize = 64;

/// The boundaries that have not been closed yet.
#[derive(Debug, Default)]
pub(super) struct Boundaries {
    open: Vec<Vec<u8>>,
    /// The spellings that end with white space, which `open` has without it.
    padded: Vec<Vec<u8>>,
    /// The first one that the body has used.
    first_used: Option<Vec<u8>>,
}

/// A line that begins or ends a part.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delimiter {
    /// The position of its boundary among the open ones.
    index: usize,
    /// No part follows it.
    pub(super) closes: bool,
}

impl Boundaries {
    /// Collects the boundaries of a part's media types. Also returns whether they are usable, which
    /// means that there is at least one, that none is too long, and that there are not too many.
    pub(super) fn of<'a>(media_types: impl Iterator<Item = &'a MediaType> + Clone) -> (Self, bool) {
        // Repetitions come last, so that they cannot crowd out the boundary that most programs use.
        let repetitions = media_types.clone().flat_map(repetitions);
        let mut open = Vec::new();
        let mut padded = Vec::new();
        let mut are_all_kept = true;
        for boundary in media_types.flat_map(spellings).chain(repetitions) {
            let bytes = boundary.trim_ascii_end().to_vec();
            if boundary.len() > BOUNDARY_BYTES_MAX || open.len() == BOUNDARIES_MAX {
                are_all_kept = false;
                continue;
            }
            if bytes.len() < boundary.len() && padded.len() < BOUNDARIES_MAX {
                padded.push(boundary.to_vec());
            }
            if !open.contains(&bytes) {
                open.push(bytes);
            }
        }
        let is_usable = are_all_kept && !open.is_empty();
        (Self { open, padded, first_used: None }, is_usable)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(super) fn open(&self) -> &[Vec<u8>] {
        &self.open
    }

    /// Recognises a line, which is given without the hyphens before it and the white space after it.
    pub(super) fn find(&self, line: &[u8]) -> Option<Delimiter> {
        if let Some(index) = self.index_of(line) {
            return Some(Delimiter { index, closes: false });
        }
        let index = self.index_of(line.strip_suffix(b"--")?)?;
        Some(Delimiter { index, closes: true })
    }

    /// Whether a line, given as for [`Self::find`], closes the multipart only for those programs that
    /// keep the white space at the end of a boundary. RFC 2046 forbids such a boundary.
    pub(super) fn may_close(&self, line: &[u8]) -> bool {
        line.strip_suffix(b"--").is_some_and(|text| self.padded.iter().any(|padded| padded == text))
    }

    fn index_of(&self, text: &[u8]) -> Option<usize> {
        self.open.iter().position(|boundary| boundary == text)
    }

    /// Notes a line that [`Self::find`] has just recognised. Returns false if the body has used another
    /// boundary before, so that programs see different parts.
    pub(super) fn record_delimiter(&mut self, delimiter: Delimiter) -> bool {
        let boundary = &self.open[delimiter.index];
        let is_consistent = self.first_used.get_or_insert_with(|| boundary.clone()) == boundary;
        if delimiter.closes {
            self.open.remove(delimiter.index);
        }
        is_consistent
    }
}

/// Returns the further values of a media type whose boundary is given more than once.
fn repetitions(media_type: &MediaType) -> impl Iterator<Item = &[u8]> {
    let texts = media_type.repetitions_of("boundary").map(str::as_bytes);
    let raw = media_type.raw_repetitions.iter().map(Vec::as_slice);
    texts.chain(raw).filter(|bytes| !bytes.is_empty())
}

/// Returns the bytes that programs may take for the boundary of a media type.
fn spellings(media_type: &MediaType) -> Vec<&[u8]> {
    let mut spellings = Vec::new();
    for text in media_type.readings_of("boundary").filter(|text| !text.is_empty()) {
        // Some programs remove all white space from the end, and others only that of ASCII.
        spellings.push(text.trim_end().as_bytes());
        spellings.push(text.as_bytes());
    }
    let raw = media_type.raw_boundaries.iter().map(Vec::as_slice);
    spellings.extend(raw.filter(|bytes| !bytes.is_empty()));
    spellings
}
