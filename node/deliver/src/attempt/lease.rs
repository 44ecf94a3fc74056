//! Whether this node may still deliver a message.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use async_trait::async_trait;
use ppsw_base::MessageId;
use ppsw_client::traits::Fence;
use ppsw_spool::{limits::LEASE_POLL, queue::Replica};
use ppsw_sys::limits::FENCE_POLL;
use tokio::{sync::OnceCell, time::sleep};
use tokio_util::sync::CancellationToken;

use super::plan::Address;
use crate::context::DeliveryContext;

/// Holds while this node has the partition's lease and is not stopping, and the user who sent the
/// message is not locked. Also writes the attempt mark.
#[derive(Clone, Copy)]
pub(crate) struct Lease<'a> {
    pub(crate) replica: &'a Arc<Replica>,
    pub(crate) context: &'a DeliveryContext,
    pub(crate) message: MessageId,
    /// Authenticated user, empty if none.
    pub(crate) authenticated_user: &'a str,
    /// Whether the attempt mark is in the log. All transactions of the attempt share it.
    pub(crate) is_marked: &'a OnceCell<bool>,
    /// Whether a transaction of the attempt has reached its final dot. Until then, a short gap in the
    /// lease does not end the attempt: on a long link, slow deliveries would otherwise never finish.
    pub(crate) has_sent_final_dot: &'a AtomicBool,
    /// Cancelled when the lease no longer holds, or an operator stops the message. All transactions of the attempt share it.
    pub(crate) cancellation: &'a CancellationToken,
    /// Addresses of one transaction.
    pub(crate) addresses: &'a [Address],
}

impl Lease<'_> {
    /// Tells all transactions when the lease ends. Never returns. Only one per attempt polls, because an
    /// attempt can have thousands of transactions.
    pub(crate) async fn cancel_when_lost(&self) {
        // A lease expires without an event.
        while self.holds() {
            sleep(FENCE_POLL).await;
        }
        self.cancellation.cancel();
        pending().await
    }

    /// Writes the attempt mark, and returns whether it is in the log.
    pub(crate) async fn write_attempt_mark(&self) -> bool {
        *self.is_marked.get_or_init(|| self.replica.begin(self.message)).await
    }

    /// See [`Fence::begun`], whose future is boxed.
    pub(crate) async fn begun(&self) -> bool {
        if !self.write_attempt_mark().await {
            return false;
        }
        while !self.replica.may_deliver() && self.holds() {
            sleep(LEASE_POLL).await;
        }
        self.has_sent_final_dot.store(true, Ordering::Release);
        true
    }

    /// See [`Fence::broken`], whose future is boxed.
    pub(crate) async fn broken(&self) {
        self.cancellation.cancelled().await;
    }

    /// Whether the addresses whose index is `wanted` are all still to be delivered.
    pub(crate) fn are_open(&self, wanted: impl Fn(usize) -> bool) -> bool {
        let mut addresses: Vec<(u32, &str)> = Vec::new();
        let wanted = self.addresses.iter().enumerate().filter(|(number, _)| wanted(*number));
        for (_, address) in wanted {
            addresses.extend(address.recipients.iter().map(|number| (*number, &*address.key)));
        }
        self.replica.are_open(self.message, &addresses)
    }
}

#[async_trait]
impl Fence for Lease<'_> {
    fn holds(&self) -> bool {
        let has_lease = if self.has_sent_final_dot.load(Ordering::Acquire) {
            self.replica.may_deliver()
        } else {
            self.replica.may_prepare()
        };
        has_lease
            && !self.context.is_stopping.load(Ordering::Acquire)
            && !self.cancellation.is_cancelled()
            && self.context.user_lock(self.authenticated_user).is_none()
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
