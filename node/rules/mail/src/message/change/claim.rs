//! Checks that a part which claims to be a signature or an invitation has such content.
//!
//! Signed messages and invitations get no banner, footer or disclaimer. If the media type alone
//! decided that, a sender could avoid the banner by mislabelling a part.

use std::ops::Range;

use memchr::memmem;

use super::{addition::AdditionError, editor::overlap, recode::Decoder};
use crate::message::mime::Part;

/// A part that prevents changes to the body, provided that its content matches its type.
pub(super) struct Claim {
    /// The reason for leaving the body unchanged, if the claim proves true.
    obstacle: AdditionError,
    /// The index of the multipart that contains the part, if there is one.
    parent: Option<usize>,
    /// The range of the part's encoded content in the body of the message.
    content: Range<usize>,
    decoder: Decoder,
    /// The content must contain one of these strings. If there are none, any content will do.
    markers: MarkerSearch,
    has_content: bool,
}

impl Claim {
    pub(super) fn of_invitation(part: &Part) -> Self {
        Self::new(
            part,
            AdditionError::Invitation,
            &["BEGIN:VEVENT", "BEGIN:VTODO", "begin:vevent", "begin:vtodo"],
        )
    }

    pub(super) fn of_signature(part: &Part) -> Self {
        Self::new(part, AdditionError::Protected, &[])
    }

    fn new(part: &Part, obstacle: AdditionError, markers: &'static [&'static str]) -> Self {
        let body = &part.body;
        Self {
            obstacle,
            parent: body.parent,
            content: body.start..body.end.unwrap_or(usize::MAX),
            decoder: Decoder::new(body.encoding, None),
            markers: MarkerSearch::new(markers),
            has_content: false,
        }
    }

    pub(super) fn is_invitation(&self) -> bool {
        self.obstacle == AdditionError::Invitation
    }

    pub(super) fn is_calendar_in(&self, container: Option<usize>) -> bool {
        self.is_invitation() && self.parent == container
    }

    /// Takes a chunk of the message's body, which begins at `offset`.
    pub(super) fn add(&mut self, chunk: &[u8], offset: usize) {
        self.scan_content(overlap(chunk, offset, self.content.clone()), false);
    }

    fn scan_content(&mut self, content: &[u8], is_last: bool) {
        self.has_content |= !content.trim_ascii().is_empty();
        if !self.markers.wanted.is_empty() && !self.markers.is_found {
            self.markers.add(&self.decoder.decode(content, is_last));
        }
    }

    /// Returns the obstacle if the claim is true.
    pub(super) fn finish(mut self) -> Option<AdditionError> {
        self.scan_content(&[], true);
        let matches_type =
            self.has_content && (self.markers.wanted.is_empty() || self.markers.is_found);
        if matches_type { Some(self.obstacle) } else { None }
    }
}

/// Searches a text that arrives in chunks for one of some short strings.
pub(super) struct MarkerSearch {
    wanted: &'static [&'static str],
    /// The end of the text so far, because a string may span two chunks.
    window: Vec<u8>,
    pub(super) is_found: bool,
}

impl MarkerSearch {
    pub(super) const fn new(wanted: &'static [&'static str]) -> Self {
        Self { wanted, window: Vec::new(), is_found: false }
    }

    pub(super) fn add(&mut self, text: &[u8]) {
        self.window.extend_from_slice(text);
        let mut longest = 0;
        for marker in self.wanted {
            self.is_found |= memmem::find(&self.window, marker.as_bytes()).is_some();
            longest = marker.len().max(longest);
        }
        self.window.drain(..self.window.len().saturating_sub(longest));
    }
}
