//! Abandons a slow try through a peer as soon as this node can reach the destination again.
//! Otherwise, a peer that hangs would hold the message for the long timeouts of SMTP, although the
//! node could deliver it.
//!
//! Such a try *borrows* the IP address of the peer. It is stopped through its [`Fence`], the guard
//! that normally stops a transaction when this node may no longer deliver the message.

use std::time::{Duration, Instant};

use async_trait::async_trait;
use ppsw_client::{
    down::DownHosts,
    envelope::{DeliveryAnswer, RecipientResult},
    hosts::HostAddress,
    traits::Fence,
};
use ppsw_healing::paths::Path;
use ppsw_policy::retry::Cause;
use ppsw_sys::limits::FENCE_POLL;
use tokio::time::sleep;

use super::{Transmission, Transmitter};

/// A step that ends within this time is never abandoned.
const PATIENCE: Duration = Duration::from_secs(1);

/// A fence that also breaks when a host is back. Like any other, it cannot stop a transaction after
/// the final dot.
struct UntilReached<'a> {
    fence: &'a dyn Fence,
    down: &'a DownHosts,
    hosts: &'a [HostAddress],
    first_peer_tried_at: Instant,
}

impl UntilReached<'_> {
    async fn wait_until_reached(&self) {
        sleep(PATIENCE).await;
        while !self
            .hosts
            .iter()
            .any(|host| self.down.is_back_since(host.address, self.first_peer_tried_at))
        {
            sleep(FENCE_POLL).await;
        }
    }
}

#[async_trait]
impl Fence for UntilReached<'_> {
    fn holds(&self) -> bool {
        self.fence.holds()
    }

    async fn begun(&self) -> bool {
        self.fence.begun().await
    }

    fn is_open(&self) -> bool {
        self.fence.is_open()
    }

    async fn broken(&self) {
        tokio::select! {
            () = self.fence.broken() => {}
            () = self.wait_until_reached() => {}
        }
    }

    async fn settled(&self, sent: &[DeliveryAnswer]) {
        self.fence.settled(sent).await;
    }
}

impl Transmitter {
    /// Like [`Self::try_hosts`], for the path through a peer.
    pub(super) async fn try_through_peer(
        &self,
        transmission: &Transmission<'_>,
        hosts: &[HostAddress],
        path: Path,
        recipient_indexes: &[usize],
        started_at: Instant,
        first_peer_tried_at: Instant,
    ) -> Vec<DeliveryAnswer> {
        let fence = UntilReached {
            fence: transmission.fence,
            down: &self.down_hosts,
            hosts,
            first_peer_tried_at,
        };
        let abandonable = Transmission { fence: &fence, ..*transmission };
        let mut answers =
            self.try_hosts(&abandonable, hosts, path, recipient_indexes, started_at).await;
        // If the original fence is intact, only the return of a host can have stopped the try.
        if transmission.fence.holds() && transmission.fence.is_open() {
            for sent in answers.iter_mut().filter(|sent| sent.answer == RecipientResult::Fenced) {
                let why = "abandoned, because this node can connect again".into();
                sent.answer =
                    RecipientResult::Deferred { why, elsewhere: true, cause: Cause::Other };
            }
        }
        answers
    }
}
