//! Counts the mail of this node by outcome, sender, destination and reason of refusal.

use std::sync::{Arc, Mutex};

use ppsw_base::{Envelope, MutexExt as _, SenderKind};
use ppsw_mail::{AddrSpec, smtp::reply::Reply};
use ppsw_proto::control as pb;

use crate::Tally;

/// The most names that one tally tracks at the same time.
const TRACKED_NAMES_MAX: usize = 2_000;

/// How many of the most frequent names in each tally are reported for an hour. The number is small,
/// because every node keeps the hours of all nodes for a month.
const REPORTED_NAMES_MAX: usize = 12;
const NAME_BYTES_MAX: usize = 120;

/// The counters of the current hour. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct TrafficCounters(Arc<Mutex<Counts>>);

#[derive(Debug)]
struct Counts {
    outcomes: pb::Outcomes,
    refusals: Tally<String>,
    senders: Tally<String>,
    users: Tally<String>,
    destinations: Tally<String>,
}

impl Default for Counts {
    fn default() -> Self {
        Self {
            outcomes: pb::Outcomes::default(),
            refusals: Tally::new(TRACKED_NAMES_MAX),
            senders: Tally::new(TRACKED_NAMES_MAX),
            users: Tally::new(TRACKED_NAMES_MAX),
            destinations: Tally::new(TRACKED_NAMES_MAX),
        }
    }
}

impl TrafficCounters {
    /// Counts a message under its login, or else its sender. Only the sender's domain is kept for a
    /// stranger, which is a client that has not logged in and may not relay.
    pub fn accepted(&self, envelope: &Envelope) {
        let provenance = envelope.provenance.as_ref();
        // A message that comes back from a content filter is not counted again.
        if provenance.is_some_and(|it| it.is_reinjected) {
            return;
        }

        let is_stranger = provenance.is_none_or(|it| it.kind == SenderKind::Stranger);
        let name = if !envelope.origin.authenticated.is_empty() {
            envelope.origin.authenticated.as_str()
        } else if envelope.sender.is_empty() {
            "<>"
        } else if is_stranger {
            AddrSpec::new(&envelope.sender).domain()
        } else {
            envelope.sender.as_str()
        };

        let mut counts = self.0.locked();
        counts.outcomes.accepted += 1;
        let name = shortened(name).to_ascii_lowercase();
        let recipients = envelope.recipients.len() as u64;
        counts.senders.add(&name, recipients);
        if !envelope.origin.authenticated.is_empty() {
            counts.users.add(&name, recipients);
        }
    }

    /// Counts addresses whose mail the policy has discarded.
    pub fn discarded(&self, addresses: u64) {
        self.0.locked().outcomes.discarded += addresses;
    }

    pub fn delivered(&self, address: &str) {
        let mut counts = self.0.locked();
        counts.outcomes.delivered += 1;
        counts.destinations.add(shortened(&AddrSpec::new(address).canonical_domain()), 1);
    }

    pub fn deferred(&self) {
        self.0.locked().outcomes.deferred += 1;
    }

    pub fn failed(&self) {
        self.0.locked().outcomes.failed += 1;
    }

    /// Counts a refusal under its codes and its rule. Its text is not used, because that differs
    /// for each address.
    pub fn refused(&self, stage: &str, reply: &Reply) {
        let rule = reply.rule().map_or("a built-in check", |rule| &rule.text);
        let reason = format!("{} at {stage}: {rule}", reply.codes());
        let mut counts = self.0.locked();
        counts.outcomes.refused += 1;
        counts.refusals.add(shortened(&reason), 1);
    }

    /// Returns the counts so far, and begins anew if the hour `has_ended`.
    pub fn read(&self, has_ended: bool) -> pb::TrafficHour {
        let mut counts = self.0.locked();
        let pb::Outcomes { accepted, delivered, deferred, failed, refused, discarded } =
            counts.outcomes;
        let hour = pb::TrafficHour {
            // The total only grows within an hour, so the newer of two reports has the higher one.
            revision: accepted + delivered + deferred + failed + refused + discarded,
            outcomes: Some(counts.outcomes),
            refusals: counts.refusals.top_counts(REPORTED_NAMES_MAX),
            senders: counts.senders.top_counts(REPORTED_NAMES_MAX),
            users: counts.users.top_counts(REPORTED_NAMES_MAX),
            destinations: counts.destinations.top_counts(REPORTED_NAMES_MAX),
            ..<_>::default()
        };
        if has_ended {
            *counts = Counts::default();
        }
        hour
    }
}

fn shortened(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}
