//! Notices *outages*, in which this node could not deliver any mail.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use ppsw_base::UnixMs;

/// Polls, a second apart, for which a node must be unable to deliver. An election is shorter.
const OUTAGE_POLLS: u32 = 5;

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

#[cfg(test)]
mod tests {
    use super::*;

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
