//! The part of the original message that a report returns: all of it, or all of its header. A prefix
//! would end in the middle of a field or an attachment.

use super::Extent;
use crate::message::HeaderScan;

/// The highest value of `bounce_return_size_limit` that has an effect, because a report has to fit
/// into an entry of the replicated log.
pub const RETURNED_MESSAGE_BYTES_MAX: usize = 24 * 1024;

/// The longest header that a report returns. Exchange Online has the same limit for all headers.
pub const RETURNED_HEADER_BYTES_MAX: usize = 256 * 1024;

/// The longest line of 8-bit data, with its CR (RFC 2045 §2.8).
const LINE_BYTES_MAX: usize = 999;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Returned {
    /// The header is too long, or cannot be read.
    #[default]
    Nothing,
    Header(Vec<u8>),
    Message(Vec<u8>),
}

impl Returned {
    /// Returns as much as `extent` allows. `content` is the beginning of the message, or all of it
    /// if `is_whole`. A message longer than `message_bytes_max` is returned without its body.
    #[must_use]
    pub fn of(content: &[u8], is_whole: bool, extent: Extent, message_bytes_max: usize) -> Self {
        // A part of the type `message/rfc822` cannot be encoded (RFC 2046 §5.2.1).
        let fits = is_whole && content.len() <= message_bytes_max && needs_no_encoding(content);
        if extent == Extent::Message && fits && !content.is_empty() {
            return Self::Message(content.to_vec());
        }

        let header_length = match HeaderScan::default().end(content) {
            Some(end) => end.fields,
            None if is_whole => content.len(),
            None => return Self::Nothing,
        };
        if header_length == 0 || header_length > RETURNED_HEADER_BYTES_MAX {
            return Self::Nothing;
        }
        Self::Header(content[..header_length].to_vec())
    }

    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::Nothing => &[],
            Self::Header(bytes) | Self::Message(bytes) => bytes,
        }
    }
}

/// Whether a text can be sent as 8-bit data, which allows neither NUL nor long lines.
pub(super) fn needs_no_encoding(text: &[u8]) -> bool {
    !text.contains(&0) && text.split(|byte| *byte == b'\n').all(|line| line.len() <= LINE_BYTES_MAX)
}
