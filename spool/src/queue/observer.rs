//! Interface for a record of what happens to messages. The queue itself forgets a message when it
//! is finished.

use ppsw_base::{MessageId, PartitionId};

use super::{
    entry::{Change, envelope::EnvelopeView},
    members::MemberChange,
    message::{AttemptOutcome, Expand},
};

/// A change of a message in the log of a partition.
#[derive(Clone, Debug)]
pub enum MessageChange<'a> {
    Accepted {
        id: MessageId,
        envelope: EnvelopeView<'a>,
    },
    /// The message was withdrawn, because its client got an error instead of `250`.
    Aborted {
        id: MessageId,
    },
    Tried(&'a AttemptOutcome),
    Expanded(&'a Expand),
    Held {
        id: MessageId,
    },
    /// The message is due again, whether it was held or not.
    Released {
        id: MessageId,
    },
    Redirected {
        id: MessageId,
        recipient: u32,
        others: &'a [u32],
        address: &'a str,
    },
}

/// Records the changes that a replica applies while another node leads. Every call except
/// [`Self::write`] holds up the queue, so it must be quick.
pub trait Observer: Send + Sync + 'static {
    /// Describes a change that the entry at `index` contains, before it is applied.
    fn describe(&self, partition: PartitionId, index: u64, change: MessageChange<'_>) -> Vec<u8>;

    /// Records the description of a change that was applied. After a restart, a replica applies the
    /// last entries again, so the same description may come twice.
    fn record(&self, description: Vec<u8>);

    /// Writes everything recorded so far, because a restart may not replay these entries. Blocks.
    fn write(&self);
}

impl<'a> MessageChange<'a> {
    /// Returns the change as an observer sees it, or `None` if the entry only concerns storage or
    /// coordination between nodes.
    pub(super) fn of(change: &'a Change) -> Option<Self> {
        Some(match change {
            Change::Accept { id, envelope, .. } => {
                Self::Accepted { id: *id, envelope: envelope.view().ok()? }
            }
            Change::Import { id, record, .. } => {
                Self::Accepted { id: *id, envelope: (&record.envelope).into() }
            }
            Change::Abort { id, upload_only: false } => Self::Aborted { id: *id },
            Change::Outcome(outcome) => Self::Tried(outcome),
            Change::Expand(expand) => Self::Expanded(expand),
            Change::Hold { id, .. } => Self::Held { id: *id },
            Change::Release { id, .. } | Change::Wake { id, .. } => Self::Released { id: *id },
            Change::Edit { id, recipient, address, others, .. } => {
                Self::Redirected { id: *id, recipient: *recipient, others, address }
            }
            Change::Members { id, change: MemberChange::Release { .. }, .. } => {
                Self::Released { id: *id }
            }
            Change::Members { .. }
            | Change::CloseKeys
            | Change::Chunk { .. }
            | Change::RecordChunk { .. }
            | Change::Abort { .. }
            | Change::Carry { .. }
            | Change::Handover { .. }
            | Change::Settle { .. }
            | Change::Begin { .. } => return None,
        })
    }
}
