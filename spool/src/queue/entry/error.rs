//! The ways in which a stored entry or checkpoint can be malformed.

use ppsw_base::MessageId;

use super::Part;

/// Why stored data of the queue cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::queue) enum FormatError {
    #[error(transparent)]
    Protobuf(#[from] prost::DecodeError),
    /// A required part is missing or invalid. The text says which.
    #[error("{0}")]
    Invalid(&'static str),
    #[error("no node has number {0}")]
    NodeNumber(u32),
    #[error("{0:?} is not a message id: out of bounds")]
    IdOutOfBounds(MessageId),
    #[error("unknown verdict {0}")]
    UnknownVerdict(i32),
    #[error("unknown state {0} of a recipient")]
    UnknownState(i32),
    #[error("expected {part:?} of message {id}, found another entry")]
    NoBodyPart { id: MessageId, part: Part },
    #[error("expected the envelope of message {0}, found another entry")]
    NoEnvelope(MessageId),

    // The remaining errors occur only in local checkpoints.
    #[error("a frame of the unknown kind {0}")]
    UnknownFrame(u8),
    #[error("message {0} cannot be read")]
    UnreadableMessage(MessageId),
    #[error("format {found}, this program reads format {supported}")]
    Version { found: u32, supported: u32 },
    #[error("{messages} messages of {bytes} bytes where {written} of {written_bytes} were written")]
    WrongTotals { messages: usize, bytes: u64, written: u64, written_bytes: u64 },
}
