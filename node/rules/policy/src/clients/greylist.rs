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

/// Maximum number of remembered deliveries (about 20 MB). At this limit, new ones pass at once.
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
    last_sweep: UnixMs,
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
    /// Records an attempt. Returns what remains of the `delay`, or `None` if it may pass.
    pub(super) fn wait(&mut self, id: TryId, delay: Duration, now: UnixMs) -> Option<Duration> {
        let entry = self.tries.get(&id).copied().filter(|entry| !entry.has_expired(now));
        let Some(mut entry) = entry else {
            if !self.try_make_room(now) {
                return None;
            }
            self.record(id, GreylistEntry { first: now, passed: None });
            return Some(delay);
        };
        let wait_end = entry.first.plus(delay);
        if entry.passed.is_none() && now < wait_end {
            return Some(Duration::from_millis(wait_end.0 - now.0));
        }
        if entry.passed.is_none_or(|passed| now >= passed.plus(RENEWAL_INTERVAL)) {
            entry.passed = Some(now);
            self.record(id, entry);
        }
        None
    }

    /// Returns how long a delivery would have to wait, and remembers nothing.
    pub(super) fn would_wait(&self, id: TryId, delay: Duration, now: UnixMs) -> Option<Duration> {
        let entry = self.tries.get(&id).filter(|entry| !entry.has_expired(now));
        let Some(entry) = entry else { return Some(delay) };
        let wait_end = entry.first.plus(delay);
        if entry.passed.is_some() || now >= wait_end {
            return None;
        }
        Some(Duration::from_millis(wait_end.0 - now.0))
    }

    /// Stores a delivery, and queues it for the other nodes.
    fn record(&mut self, id: TryId, entry: GreylistEntry) {
        self.tries.insert(id, entry);
        if self.pending.len() < UPDATES_MAX {
            self.pending.push((id, entry));
        }
    }

    /// Merges an entry from another node, keeping the earliest attempt and the latest pass.
    pub(super) fn learn(&mut self, id: TryId, reported: GreylistEntry, now: UnixMs) {
        // The clock of the other node may be ahead.
        let first = reported.first.min(now);
        let passed = reported.passed.map(|passed| passed.min(now));
        let reported = GreylistEntry { first, passed };
        if reported.has_expired(now) {
            return;
        }
        if !self.tries.contains_key(&id) && !self.try_make_room(now) {
            return;
        }
        let entry = self.tries.entry(id).or_insert(reported);
        if entry.has_expired(now) {
            *entry = reported;
        }
        entry.first = entry.first.min(reported.first);
        entry.passed = entry.passed.max(reported.passed);
    }

    /// Removes expired entries if a sweep is due, and returns whether another entry fits.
    fn try_make_room(&mut self, now: UnixMs) -> bool {
        sweep_before_growth(&mut self.tries, |_, entry| !entry.has_expired(now));
        if self.tries.len() >= TRIES_MAX && now >= self.last_sweep.plus(SWEEP_PAUSE) {
            self.last_sweep = now;
            self.tries.retain(|_, entry| !entry.has_expired(now));
        }
        self.tries.len() < TRIES_MAX
    }

    pub(super) fn take_pending(&mut self) -> Vec<(TryId, GreylistEntry)> {
        std::mem::take(&mut self.pending)
    }
}
