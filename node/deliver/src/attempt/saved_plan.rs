//! The plan that a message keeps while it waits for a slot, so that it is not routed a second time.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use ppsw_base::UnixMs;
use ppsw_spool::queue::QueuedMessage;

use super::plan::{Plan, due_recipients};

/// A plan ends with the first of its DNS answers, and at the latest after this time, which frees its memory.
pub(super) const PLAN_LIFETIME: Duration = Duration::from_secs(60);

/// When an attempt began, and with which version of the policy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoutingStamp {
    pub(crate) at: Instant,
    pub(crate) policy_version: u64,
}

#[derive(Debug)]
pub struct SavedPlan {
    pub(super) plan: Plan,
    /// The message as it was when it was routed.
    pub(super) message: Arc<QueuedMessage>,
    pub(super) policy_version: u64,
    pub(super) expires: Instant,
}

impl SavedPlan {
    /// Returns the number of recipients and addresses, with which its memory grows.
    pub fn size(&self) -> usize {
        let addresses: usize = self.plan.deliveries.iter().map(|it| it.addresses.len()).sum();
        (addresses + self.plan.finished_keys.len()).max(self.message.recipients.len())
    }

    pub(crate) fn has_expired(&self, now: Instant) -> bool {
        now >= self.expires
    }

    /// Whether the plan is recent, and neither the policy nor the message nor its due recipients have changed.
    pub(super) fn is_valid(
        &self,
        message: &QueuedMessage,
        current: RoutingStamp,
        now: UnixMs,
    ) -> bool {
        !self.has_expired(current.at)
            && self.policy_version == current.policy_version
            && *self.message == *message
            && due_recipients(message, now).iter().eq(self.plan.keys_by_recipient.keys())
    }
}
