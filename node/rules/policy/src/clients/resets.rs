//! Remembers which reputations operators have erased, so that a node that was down at the time
//! does not bring them back.

use std::{collections::BTreeSet, time::Duration};

use ipnet::IpNet;
use ppsw_base::UnixMs;

/// Resets that are kept. Operators type them, so there are few.
const RESETS_MAX: usize = 256;

/// How long a reset is remembered. No history has counts that are older.
const RESET_TIME: Duration = Duration::from_secs(60 * 86_400);

/// An operator has erased the reputation of all clients in a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reset {
    pub at: UnixMs,
    pub network: IpNet,
}

#[derive(Debug, Default)]
pub(super) struct Resets(BTreeSet<Reset>);

impl Resets {
    /// Adds a reset. Returns whether it is new, and recent enough to be kept.
    pub(super) fn add(&mut self, reset: Reset, now: UnixMs) -> bool {
        let is_new = self.0.insert(reset);
        self.expire(now);
        is_new && self.0.contains(&reset)
    }

    pub(super) fn expire(&mut self, now: UnixMs) {
        self.0.retain(|reset| now < reset.at.plus(RESET_TIME));
        while self.0.len() > RESETS_MAX {
            self.0.pop_first();
        }
    }

    pub(super) fn all(&self) -> Vec<Reset> {
        self.0.iter().copied().collect()
    }
}
