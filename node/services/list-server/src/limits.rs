//! Limits on the mail that strangers can make lists send. The counters are those of the policy's
//! `rate-over` condition, so all nodes share them.

use std::time::Duration;

use ppsw_base::{MessageId, UnixMs};
use ppsw_list_rules::{List, MembershipRequest};
use ppsw_policy::rate::Rate;

use super::ListDeps;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(24 * 3_600);

/// Automatic replies to one address on one day. The nodes of a cluster together allow a quarter
/// more than a rate says, which makes ten.
const REPLIES_MAX: u32 = 8;

/// Notices about single held posts that the moderators of a list get in a row. Then one is allowed
/// each hour.
const NOTICES_MAX: u32 = 10;

/// After those notices, this many summaries are sent at the end of the minute. Further ones wait
/// for the end of the hour.
const PROMPT_SUMMARIES_MAX: u32 = 2;

impl ListDeps {
    /// Counts an event, and returns whether it is within its limit. `burst` events are allowed at
    /// once, and then one in each `pause`.
    async fn count_within_limit(&self, burst: u32, pause: Duration, key: &str) -> bool {
        let Some(rate) = Rate::new(burst, pause * burst) else { return true };
        !self.rates.is_over(rate, &format!("\0lists {key}")).await
    }

    /// Records this attempt, and returns whether an earlier one has handled this message for this
    /// address. Its outcome was not stored, so the mail that it has counted was never sent, and the
    /// limits must not apply again.
    pub(super) async fn is_repeated_attempt(&self, id: MessageId, address: &str) -> bool {
        !self.count_within_limit(1, HOUR, &format!("attempt {id} {address}")).await
    }

    /// Counts an automatic reply of any list, and returns whether it may be sent.
    pub(super) async fn may_reply_to(&self, address: &str) -> bool {
        let day = u128::from(self.clock.now().0) / DAY.as_millis();
        self.count_within_limit(REPLIES_MAX, DAY, &format!("reply {day} {address}")).await
    }

    /// Allows one request for confirmation a day. When another is refused, the first is still
    /// valid.
    pub(super) async fn may_request_confirmation(
        &self,
        MembershipRequest { joins, list, address }: &MembershipRequest,
    ) -> bool {
        self.count_within_limit(1, DAY, &format!("question {joins} {list} {address}")).await
    }

    /// Counts a notice about one held message, and returns whether it may be sent.
    pub(super) async fn may_notify(&self, list: &List<'_>) -> bool {
        self.count_within_limit(NOTICES_MAX, HOUR, &format!("notice {}", list.name)).await
    }

    /// Returns the time for a new summary, or `None` if a queued one will cover what is held now.
    pub(super) async fn next_summary(&self, list: &List<'_>) -> Option<UnixMs> {
        let now = self.clock.now().0;
        let name = list.name;
        let minute_end = end_of_period(now, MINUTE);
        let hour_end = end_of_period(now, HOUR);

        // A limit of one lets only the first caller in a minute or an hour schedule its summary.
        if !self.count_within_limit(1, HOUR, &format!("minute {minute_end} {name}")).await {
            return None;
        }
        if self.count_within_limit(PROMPT_SUMMARIES_MAX, 6 * HOUR, &format!("summary {name}")).await
        {
            return Some(UnixMs(minute_end));
        }
        if self.count_within_limit(1, HOUR, &format!("hour {hour_end} {name}")).await {
            return Some(UnixMs(hour_end));
        }
        None
    }
}

/// Returns the first multiple of `period` after `now_ms`.
fn end_of_period(now_ms: u64, period: Duration) -> u64 {
    u64::next_multiple_of(now_ms + 1, period.as_secs() * 1_000)
}
