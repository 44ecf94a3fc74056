//! Keeps mail from bouncing because of our own trouble: a wrong push, or an outage of the cluster.
//!
//! A *push* installs a new configuration. During the [`Grace`] period after it, the failures that
//! it has caused are temporary. After an *outage*, in which this node could not deliver, mail that
//! would have expired gets an *extension* with a few more attempts.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use ppsw_base::UnixMs;
use ppsw_policy::retry::RetryRule;
use ppsw_shared::grace::Grace;

/// After a power failure, the next hops may need this much longer to come back than we do.
const EXTENSION_MAX: Duration = Duration::from_secs(3_600);

/// The least number of retries within an extension.
const EXTRA_ATTEMPTS: u32 = 4;

/// Polls, a second apart, for which a node must be unable to deliver. An election is shorter.
const OUTAGE_POLLS: u32 = 5;

/// The final addresses of an attempt that must not fail, because a push has changed their routes.
#[derive(Debug)]
pub struct ProtectedAddresses {
    pub grace: Arc<Grace>,
    /// The keys of the protected addresses. `None` protects all addresses, because the
    /// configuration before the push is not available for comparison.
    pub keys: Option<HashSet<String>>,
}

impl ProtectedAddresses {
    pub(crate) fn grace_of(&self, key: &str) -> Option<&Grace> {
        if let Some(keys) = &self.keys
            && !keys.contains(key)
        {
            return None;
        }
        Some(&self.grace)
    }
}

/// Remembers when this node was last unable to deliver. Its start counts as the end of an outage.
pub(crate) struct Outages {
    end_ms: AtomicU64,
    consecutive_failed_polls: AtomicU32,
}

impl Outages {
    pub(crate) const fn new(now: UnixMs) -> Self {
        Self {
            end_ms: AtomicU64::new(now.0),
            consecutive_failed_polls: AtomicU32::new(OUTAGE_POLLS),
        }
    }

    /// Notes whether the node may deliver now. During an outage, each call moves its end to `now`.
    pub(crate) fn poll(&self, may_deliver: bool, now: UnixMs) {
        if may_deliver {
            self.consecutive_failed_polls.store(0, Ordering::Relaxed);
            // The clock may have been set back.
            self.end_ms.fetch_min(now.0, Ordering::Relaxed);
            return;
        }
        let earlier_failures = self.consecutive_failed_polls.fetch_add(1, Ordering::Relaxed);
        if earlier_failures >= OUTAGE_POLLS {
            self.end_ms.store(now.0, Ordering::Relaxed);
        }
    }

    pub(crate) fn last_end(&self) -> UnixMs {
        UnixMs(self.end_ms.load(Ordering::Relaxed))
    }
}

/// Returns for how long after an outage no mail expires. It is at most the normal lifetime
/// `expires_after`, so mail that arrives after the outage gains nothing.
pub(crate) fn expiry_extension(expires_after: Duration) -> Duration {
    expires_after.min(EXTENSION_MAX)
}

/// Returns the wait for the next attempt of overdue mail, whose rule begins again when an outage
/// ends.
pub(crate) fn extra_wait_after_outage(
    rule: &RetryRule,
    since_outage: Duration,
) -> Option<Duration> {
    let extension = expiry_extension(rule.expires_after());
    let remaining = extension.saturating_sub(since_outage);
    if remaining.is_zero() {
        return None;
    }
    Some(rule.next(since_outage)?.min(extension / EXTRA_ATTEMPTS).min(remaining))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overdue_mail_gets_several_attempts() {
        for (rule, expected) in [("F,5d,8h", vec![900; 4]), ("F,6s,1s", vec![1; 6])] {
            let rule: RetryRule = rule.parse().unwrap();
            let mut waits = Vec::new();
            while let Some(wait) =
                extra_wait_after_outage(&rule, Duration::from_secs(waits.iter().sum()))
            {
                waits.push(wait.as_secs());
            }
            assert_eq!(waits, expected);
        }
    }

    #[test]
    fn election_is_no_outage() {
        let outages = Outages::new(UnixMs(0));
        outages.poll(false, UnixMs(1));
        outages.poll(true, UnixMs(2));
        (3..6).for_each(|now| outages.poll(false, UnixMs(now)));
        assert_eq!(outages.last_end(), UnixMs(1));
        (6..=20).for_each(|now| outages.poll(false, UnixMs(now)));
        outages.poll(true, UnixMs(21));
        assert_eq!(outages.last_end(), UnixMs(20));
    }
}
