//! Decides whether this node may still send a message to one destination.
//!
//! Only the node with the lease on a partition delivers its messages. Before the final dot of SMTP,
//! it writes an attempt mark to the replicated log.

use std::sync::atomic::Ordering;

use async_trait::async_trait;
use ppsw_client::traits::Fence;
use ppsw_spool::limits::LEASE_POLL;
use tokio::{sync::OnceCell, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{Attempt, plan::Delivery};
use crate::operations::standing_rules::is_suspended;

/// The [`Fence`] of one delivery. It holds while the attempt may go on, no operator has stopped it,
/// and the destination is not suspended. It also writes the attempt mark.
#[derive(Clone, Copy)]
pub(crate) struct Lease<'a> {
    pub(super) attempt: &'a Attempt<'a>,
    /// Whether the attempt mark is in the log. All transactions of the round share it.
    pub(super) is_marked: &'a OnceCell<bool>,
    pub(super) cancellation: &'a CancellationToken,
    pub(super) delivery: &'a Delivery,
}

impl Lease<'_> {
    /// Writes the attempt mark, and returns whether it is in the log.
    pub(crate) async fn write_attempt_mark(&self) -> bool {
        let Attempt { replica, first: message, .. } = *self.attempt;
        *self.is_marked.get_or_init(|| replica.begin(message.id)).await
    }

    /// Writes the attempt mark, waits out any short gap in the lease, and notes that the final dot
    /// is being sent. Returns false if the mark is not in the log. Unlike [`Fence::begun`], this
    /// does not box its future.
    pub(crate) async fn begun(&self) -> bool {
        if !self.write_attempt_mark().await {
            return false;
        }
        while !self.attempt.replica.may_deliver() && self.holds() {
            sleep(LEASE_POLL).await;
        }
        self.attempt.has_sent_final_dot.store(true, Ordering::Release);
        self.delivery.final_dot.note_sending();
        true
    }

    /// Waits until the round is cancelled. Unlike [`Fence::broken`], this does not box its future.
    pub(crate) async fn broken(&self) {
        self.cancellation.cancelled().await;
    }

    /// Whether the addresses whose index is `wanted` are all still to be delivered.
    pub(crate) fn are_open(&self, wanted: impl Fn(usize) -> bool) -> bool {
        // The queue identifies an address by the index of its recipient and its key.
        let mut addresses: Vec<(u32, &str)> = Vec::new();
        for (index, address) in self.delivery.addresses.iter().enumerate() {
            if wanted(index) {
                addresses.extend(address.recipients.iter().map(|number| (*number, &*address.key)));
            }
        }
        self.attempt.replica.are_open(self.attempt.first.id, &addresses)
    }
}

#[async_trait]
impl Fence for Lease<'_> {
    fn holds(&self) -> bool {
        !self.cancellation.is_cancelled()
            && self.attempt.may_go_on()
            && !is_suspended(self.attempt.context, self.delivery)
    }

    async fn begun(&self) -> bool {
        Self::begun(self).await
    }

    fn is_open(&self) -> bool {
        self.are_open(|_| true)
    }

    async fn broken(&self) {
        Self::broken(self).await;
    }
}
