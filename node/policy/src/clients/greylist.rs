//! Greylisting: a client that is not known yet has to send a message again after some minutes, which
//! programs that send spam often do not.
//!
//! A *delivery* is the triplet of client, sender and recipient. It is deferred until the waiting
//! time since its first attempt is over, and has *passed* once it is retried after that. Nodes
//! exchange their entries, so the retry may arrive at any of them.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use ppsw_base::UnixMs;
use sha2::{Digest, Sha256};

use super::reputation::network_of;
use crate::sweep::sweep_before_growth;

/// Deliveries that are remembered, in about 20 MB. While there are so many, new ones do not wait.
pub(super) const TRIES_MAX: usize = 300_000;

/// How long a client may take to try again: mail servers give up after four or five days.
const RETRY_TIME_MAX: Duration = Duration::from_secs(5 * 86_400);

/// How long a delivery that has waited once does not wait again.
const PASSED_TIME: Duration = Duration::from_secs(35 * 86_400);

/// How often the time of a passing delivery is renewed. Each renewal is sent to the other nodes.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(86_400);

/// Deliveries that other nodes have not heard of yet. A node tells them every few seconds; beyond this,
/// a client may have to wait again at another node.
const UPDATES_MAX: usize = 20_000;

/// Pause between two searches for deliveries that can be forgotten.
const SWEEP_PAUSE: Duration = Duration::from_secs(10);

/// Hash of client, sender and recipient: other nodes learn no addresses.
pub type TryId = [u8; 16];

/// The first attempt of a delivery, and the last one after the wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GreylistEntry {
    pub first: UnixMs,
    pub passed: Option<UnixMs>,
}

#[derive(Debug, Default)]
pub(super) struct Greylist {
    pub(super) tries: HashMap<TryId, GreylistEntry>,
    /// The changes that have not been sent to the other nodes yet.
    pending: Vec<(TryId, GreylistEntry)>,
    /// The last time that a full table was searched for expired entries.
    swept: UnixMs,
}

/// Identifies a delivery. Large senders try again from another address, so the client is known by
/// the last two labels of its name, or else by its network.
pub(super) fn id(client: IpAddr, name: Option<&str>, sender: &str, recipient: &str) -> TryId {
    let organisation = name.and_then(|name| {
        let name = name.trim_end_matches('.');
        let (dot, _) = name.rmatch_indices('.').nth(1)?;
        name.get(dot + 1..)
    });
    let network = network_of(client).to_string();
    let client = organisation.or(name).unwrap_or(&network);
    let mut hash = Sha256::new();
    for part in [client, sender, recipient] {
        hash.update(part.to_ascii_lowercase());
        // NUL separates the parts, because no address contains it.
        hash.update([0]);
    }
    let mut id = TryId::default();
    id.copy_from_slice(&hash.finalize()[..size_of::<TryId>()]);
    id
}

impl GreylistEntry {
    fn has_expired(self, now: UnixMs) -> bool {
        match self.passed {
            Some(passed) => now >= passed.plus(PASSED_TIME),
            None => now >= self.first.plus(RETRY_TIME_MAX),
        }
    }
}

impl Greylist {
    /// Records an attempt. Returns what remains of the waiting `time`, or `None` if it may pass.
    pub(super) fn wait(&mut self, id: TryId, time: Duration, now: UnixMs) -> Option<Duration> {
        let known = self.tries.get(&id).copied().filter(|known| !known.has_expired(now));
        let Some(mut known) = known else {
            if !self.has_room(now) {
                return None;
            }
            self.record(id, GreylistEntry { first: now, passed: None });
            return Some(time);
        };
        let end = known.first.plus(time);
        if known.passed.is_none() && now < end {
            return Some(Duration::from_millis(end.0 - now.0));
        }
        if known.passed.is_none_or(|passed| now >= passed.plus(RENEWAL_INTERVAL)) {
            known.passed = Some(now);
            self.record(id, known);
        }
        None
    }

    /// Returns how long a delivery would have to wait, and remembers nothing.
    pub(super) fn would_wait(&self, id: TryId, time: Duration, now: UnixMs) -> Option<Duration> {
        let known = self.tries.get(&id).filter(|known| !known.has_expired(now));
        let Some(known) = known else { return Some(time) };
        let end = known.first.plus(time);
        if known.passed.is_some() || now >= end {
            return None;
        }
        Some(Duration::from_millis(end.0 - now.0))
    }

    /// Stores a delivery, and queues it for the other nodes.
    fn record(&mut self, id: TryId, known: GreylistEntry) {
        self.tries.insert(id, known);
        if self.pending.len() < UPDATES_MAX {
            self.pending.push((id, known));
        }
    }

    /// Merges an entry from another node, keeping the earliest attempt and the latest pass.
    pub(super) fn learn(&mut self, id: TryId, reported: GreylistEntry, now: UnixMs) {
        // The clock of the other node may be ahead.
        let first = reported.first.min(now);
        let passed = reported.passed.map(|passed| passed.min(now));
        let reported = GreylistEntry { first, passed };
        if reported.has_expired(now) || !self.tries.contains_key(&id) && !self.has_room(now) {
            return;
        }
        let known = self.tries.entry(id).or_insert(reported);
        if known.has_expired(now) {
            *known = reported;
        }
        known.first = known.first.min(reported.first);
        known.passed = known.passed.max(reported.passed);
    }

    fn has_room(&mut self, now: UnixMs) -> bool {
        sweep_before_growth(&mut self.tries, |_, known| !known.has_expired(now));
        if self.tries.len() >= TRIES_MAX && now >= self.swept.plus(SWEEP_PAUSE) {
            self.swept = now;
            self.tries.retain(|_, known| !known.has_expired(now));
        }
        self.tries.len() < TRIES_MAX
    }

    pub(super) fn take_pending(&mut self) -> Vec<(TryId, GreylistEntry)> {
        std::mem::take(&mut self.pending)
    }
}
