//! Handles mail that waits for a slot at its destination. Decides how long its attempt keeps
//! waiting, and when the mail causes a delay warning or expires without having been sent.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use ppsw_base::{Blame, MutexExt as _};
use ppsw_client::envelope::RecipientResult;
use ppsw_mail::message::Status;
use ppsw_policy::retry::DeliveryError;
use ppsw_spool::queue::AddressStatus;
use ppsw_sys::limits::FENCE_POLL;

use super::{
    plan::{Address, Delivery},
    result::{AddressResult, AttemptContext, RetryDecision},
};
use crate::{context::DeliveryContext, scheduling::destinations::WaitReason};

/// How long an attempt waits for a slot if only a few transactions are ahead of it. Waiting saves
/// routing the message twice.
const SHORT_WAIT: Duration = Duration::from_secs(10);

/// How long an attempt with several transactions waits after each, because routing a long list
/// again is slow.
const BETWEEN_TRANSACTIONS: Duration = Duration::from_secs(5);

/// A waiting message is routed again after this time, because the DNS may have changed.
///
/// An old message must also wait this long for a slot before it expires or its sender is warned.
/// Otherwise a short queue could cost the message its last attempt.
pub(crate) const REVIEW: Duration = Duration::from_secs(10 * 60);

/// Tracks the running transactions in all rounds of an attempt.
pub(crate) struct Activity(Mutex<ActivityState>);

#[derive(Clone, Copy)]
struct ActivityState {
    running_count: usize,
    /// The attempt keeps waiting for slots until this time, even if no transaction is running.
    wait_until: Instant,
}

/// Decides how long the transactions of a round wait for their turns before it ends without them.
pub(crate) struct WaitBudget<'a> {
    context: &'a DeliveryContext,
    /// The value of [`DeliveryContext::route_generation`] when the round began.
    route_generation: u64,
    started_at: Instant,
    activity: &'a Activity,
}

/// Counts a running transaction until it is dropped.
pub(crate) struct RunningGuard<'a>(&'a WaitBudget<'a>);

impl Activity {
    pub(crate) fn new(context: &DeliveryContext) -> Self {
        Self(Mutex::new(ActivityState {
            running_count: 0,
            wait_until: context.deps.clock.instant(),
        }))
    }
}

impl<'a> WaitBudget<'a> {
    pub(crate) fn new(
        context: &'a DeliveryContext,
        activity: &'a Activity,
        transaction_count: usize,
    ) -> Self {
        let started_at = context.deps.clock.instant();
        if transaction_count > 1 {
            // The other transactions may be about to start.
            let wait_until = &mut activity.0.locked().wait_until;
            *wait_until = (started_at + FENCE_POLL).max(*wait_until);
        }
        Self { context, route_generation: context.route_generation(), started_at, activity }
    }

    pub(crate) fn have_routes_changed(&self) -> bool {
        self.route_generation != self.context.route_generation()
    }

    /// Whether a transaction should go on waiting for its slot. It does while others of the attempt
    /// are running or have just ended, or for [`SHORT_WAIT`] if `is_short` says that few are ahead
    /// of it. A change of the routes ends every wait.
    pub(crate) fn may_keep_waiting(&self, is_short: bool) -> bool {
        let now = self.context.deps.clock.instant();
        let ActivityState { running_count, wait_until } = *self.activity.0.locked();
        !self.have_routes_changed()
            && (running_count > 0
                || now < wait_until
                || (is_short && now < self.started_at + SHORT_WAIT))
    }

    pub(crate) fn count_running(&self) -> RunningGuard<'_> {
        self.activity.0.locked().running_count += 1;
        RunningGuard(self)
    }
}

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        let ActivityState { running_count, wait_until } = &mut *self.0.activity.0.locked();
        *running_count -= 1;
        *wait_until = self.0.context.deps.clock.instant() + BETWEEN_TRANSACTIONS;
    }
}

/// Adds results for the waiting addresses that need a delay warning or have expired. Returns the
/// time after which the message must be looked at again.
pub(crate) fn add_warnings_and_expiries(
    attempted: &AttemptContext<'_>,
    waiting: &[(&Delivery, &Address)],
    wait: &WaitReason,
    results: &mut Vec<AddressResult>,
) -> Duration {
    // A remaining time of zero means that the warning or the expiry is due.
    let until_warning = if attempted.message.warned {
        REVIEW
    } else {
        time_left(attempted, wait, attempted.routing.options().delay_warning)
    };
    let mut until_review = if until_warning.is_zero() { REVIEW } else { until_warning.min(REVIEW) };

    for &(delivery, address) in waiting {
        let to = &address.rcpt.address;
        let lifetime = attempted.retry_rule(to, &DeliveryError::default()).expires_after();
        let until_expiry = time_left(attempted, wait, lifetime);
        if !until_expiry.is_zero() {
            until_review = until_review.min(until_expiry);
        }
        if !until_expiry.is_zero() && !until_warning.is_zero() {
            continue;
        }

        // The address fails if it has expired and the retry rules agree. Otherwise it gets a
        // deferral that leaves it due, but only if that causes a warning to be sent.
        let still_due = AddressStatus::Deferred { next_due: attempted.now };
        let mut result = AddressResult {
            status: Status::NOT_ACCEPTING,
            router: delivery.destination.router.clone(),
            transport: delivery.destination.transport.clone(),
            ..AddressResult::without_host(address.clone(), still_due, wait.reason.clone())
        };
        let answer = RecipientResult::deferred(wait.reason.clone());
        if until_expiry.is_zero()
            && let Some(decision) = attempted.apply_retry_rules(address, answer, None, None, None)
            && decision.verdict == AddressStatus::Failed
        {
            let RetryDecision { verdict, text, status, .. } = decision;
            result = AddressResult { verdict, text, status, ..result };
        } else if !attempted.needs_report(&result) {
            continue;
        }
        result.obstacle =
            Some(attempted.obstacle(Some(&delivery.destination), &result, Blame::Message));
        results.push(result);
    }
    until_review
}

/// Returns the time until a waiting message counts as older than `limit`. See [`REVIEW`].
fn time_left(attempted: &AttemptContext<'_>, wait: &WaitReason, limit: Duration) -> Duration {
    if !attempted.knows_age {
        return REVIEW;
    }
    let by_age = limit.saturating_sub(attempted.age());
    let by_wait = limit.min(REVIEW).saturating_sub(wait.duration);
    by_age.max(by_wait)
}
