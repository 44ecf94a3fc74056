//! What the control plane asks of the mail path.

use ppsw_base::{MessageId, PartitionId};

/// A delivery that has sent its final dot or started its program, and waits for the answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unanswered {
    pub partition: PartitionId,
    pub message: MessageId,
    /// The best host, or else the name of the transport.
    pub destination: String,
    pub hosts: Vec<String>,
    pub domains: Vec<String>,
}

/// The action on the state that a node has learned about a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DestinationAction {
    Show,
    Forget,
}
