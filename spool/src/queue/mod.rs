//! A partition: its state machine (the queue index), and the writing and reading of its messages.
//!
//! `docs/internals/spool.md` describes the states of a message, and what recovery does in each.

mod carry;
mod checkpoint;
mod derive;
mod entry;
#[cfg(any(test, feature = "simulation"))]
pub mod example;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod history;
mod ids;
mod import;
mod imports;
mod index;
mod keyed;
mod keys;
mod machine;
mod marks;
mod member_changes;
mod members;
#[cfg(any(test, feature = "simulation"))]
pub mod memory;
mod message;
mod observer;
mod outage;
mod outcomes;
mod partition;
mod permits;
mod proposals;
mod provenance;
mod reader;
mod replica;
mod retention;
mod salvage;
mod so_far;
mod source;
mod spool;
mod unconfirmed;
mod upkeep;
mod waits;
mod wake;
mod writer;

pub use carry::CarryError;
pub use checkpoint::Checkpoints;
pub use derive::Draft;
pub use entry::envelope::{EnvelopeView, RecipientView};
pub use entry::reason::{read_reason, take_obstacle, write_reason, write_reason_at};
pub use entry::{DERIVE_VERSION, MEMBERS_VERSION, WAITS_VERSION, decode_envelope, encode_envelope};
pub use import::Import;
pub use index::{Class, ClassTotal, Recipients, Summary, quarantine_key};
pub use keyed::Keyed;
pub use keys::{join_hash, split_hash};
pub use machine::accepted_total;
pub use members::{Member, MemberChange, Selected};
pub use message::{
    AddressOutcome, AddressStatus, Announcement, AttemptOutcome, Body, Created, Expand, FormerId,
    MessageState, QueuedMessage, RecipientEntry, RecipientState, Turn,
};
pub use observer::{MessageChange, Observer};
pub use outcomes::RecordError;
pub use partition::Partition;
pub use provenance::{decode_provenance, encode_provenance};
pub use reader::BodyReader;
pub use replica::Replica;
pub use retention::{LogReport, PinReason, PinnedRange};
pub use salvage::{Damage, Salvage, Salvaged};
pub use so_far::PartialBody;
pub use source::BodySource;
pub use spool::{Spool, SpoolOptions};
pub use unconfirmed::Unconfirmed;
pub use waits::{FinalAddress, Schedule, Wait};
pub use writer::MessageWriter;

/// Returns the highest version of entries that every node of the cluster can read.
pub type EntryVersion = std::sync::Arc<dyn Fn() -> u32 + Send + Sync>;

/// Reason why a message was not accepted. The SMTP server answers `NoSpace` with `452 4.3.1`,
/// `TooLarge` with `552 5.3.4`, and all others with `451 4.3.0`.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AcceptError {
    /// This node leads no partition now.
    #[error("this node leads no partition")]
    NoPartition,
    /// No majority answered in time. The message may be committed nevertheless, so an abort is
    /// pending.
    #[error("no majority of the partition's voters answered")]
    NoMajority,
    /// Leadership changed while the message was written.
    #[error("the partition has moved to another node")]
    Moved,
    /// Fewer than a majority of the partition's voters have space on their disks for new mail.
    #[error("a majority of the partition's voters is low on disk space")]
    NoSpace,
    /// The envelope or the message is larger than the spool can store. The caller's own limits
    /// should prevent this.
    #[error("{bytes} bytes are more than the {limit} that the spool takes")]
    TooLarge { bytes: usize, limit: usize },
    /// The partition remembers as many idempotency keys as it can, until the oldest ones expire.
    #[error("the partition has no room for more idempotency keys today")]
    NoRoomForKeys,
    /// The spool has stopped.
    #[error("the spool has stopped: {0}")]
    Stopped(String),
}

/// Queue change, as sent by `Replica::watch`: a number that rises with every change of leadership
/// or of the leader's queue, and whether this node leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueChange {
    pub changes: u64,
    pub leading: bool,
}

#[cfg(test)]
mod tests;
