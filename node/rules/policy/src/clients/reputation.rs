//! Judges clients by their recent mail. Events are counted for each client network, and for each
//! sender domain that it uses.

use std::{collections::HashMap, net::IpAddr};

use ipnet::IpNet;
use ppsw_base::UnixMs;

use super::counts::{Counts, History, Period};
use crate::sweep::sweep_before_growth;

/// Records that are kept, in about 30 MB. If there are more, the busier half stays.
pub(super) const RECORDS_MAX: usize = 100_000;

/// Maximum number of changed records that wait to be sent to the other nodes, which happens every
/// few seconds. Changes to further records are counted only on this node.
const UPDATES_MAX: usize = 10_000;

/// Longest domain with a record. Real ones are much shorter.
const DOMAIN_BYTES_MAX: usize = 100;

/// A whole client network, or what it sends in the name of one domain.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReputationKey {
    pub network: IpNet,
    /// The sender's domain, which is empty for bounces, or `None` for all mail of the network.
    pub domain: Option<String>,
}

/// The behaviour to expect from a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reputation {
    Good,
    /// Most of what it did was spam, infected or addressed to unknown users.
    Bad,
    /// It has not done enough to tell.
    Unknown,
}

/// The number of events that each period needs to decide a reputation. The shortest period with
/// enough events decides, so that a compromised client is recognised within the hour, and can
/// recover.
const EVENT_THRESHOLDS: [(Period, u32); 3] =
    [(Period::Hour, 20), (Period::Day, 10), (Period::Month, 5)];

#[derive(Debug, Default)]
pub(super) struct Reputations {
    pub(super) records: HashMap<ReputationKey, History>,
    /// The events that have not been sent to the other nodes yet. `records` includes them.
    pending: HashMap<ReputationKey, Counts>,
}

impl Reputation {
    /// The word for it in policies.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Bad => "bad",
            Self::Unknown => "unknown",
        }
    }

    /// All reputations by word.
    pub(crate) const WORDS: [&'static str; 3] = ["good", "bad", "unknown"];

    pub(super) fn of(history: &History, now: UnixMs) -> Self {
        for (period, threshold) in EVENT_THRESHOLDS {
            let counts = history.counts(period, now);
            let good = counts.get(super::ClientEvent::Accepted);
            let bad = counts.bad();
            if good.saturating_add(bad) >= threshold {
                return if bad > good { Self::Bad } else { Self::Good };
            }
        }
        Self::Unknown
    }
}

impl ReputationKey {
    pub(super) fn network(client: IpAddr) -> Self {
        Self { network: network_of(client), domain: None }
    }

    /// Returns the key for a sender domain in a client's network, unless the domain is too long.
    pub(super) fn domain(client: IpAddr, domain: &str) -> Option<Self> {
        if domain.len() > DOMAIN_BYTES_MAX {
            return None;
        }
        Some(Self { network: network_of(client), domain: Some(domain.to_ascii_lowercase()) })
    }
}

/// Returns the network to which a client's reputation belongs: large senders use many addresses of
/// one network.
pub(super) fn network_of(client: IpAddr) -> IpNet {
    let client = client.to_canonical();
    let bits = if client.is_ipv4() { 24 } else { 48 };
    IpNet::new(client, bits).unwrap_or_else(|_| IpNet::from(client)).trunc()
}

fn events_of_month(history: &History, now: UnixMs) -> u32 {
    history.counts(Period::Month, now).sum()
}

impl Reputations {
    /// Counts events that this node has seen.
    pub(super) fn count(&mut self, subject: ReputationKey, counts: Counts, now: UnixMs) {
        if let Some(pending) = self.pending.get_mut(&subject) {
            pending.add(counts);
        } else if self.pending.len() < UPDATES_MAX {
            self.pending.entry(subject.clone()).or_default().add(counts);
        }
        self.learn(subject, counts, now);
    }

    /// Counts events that another node has seen.
    pub(super) fn learn(&mut self, subject: ReputationKey, counts: Counts, now: UnixMs) {
        self.history_mut(subject, now).add(counts, now);
    }

    /// Returns the history of a subject, which may be new.
    pub(super) fn history_mut(&mut self, subject: ReputationKey, now: UnixMs) -> &mut History {
        if self.records.len() >= RECORDS_MAX && !self.records.contains_key(&subject) {
            self.make_room(now);
        }
        sweep_before_growth(&mut self.records, |_, history| events_of_month(history, now) > 0);
        self.records.entry(subject).or_default()
    }

    /// Returns a history without the events that the next update will report.
    pub(super) fn without_pending(&self, subject: &ReputationKey, mut history: History) -> History {
        history.subtract(self.pending.get(subject).copied().unwrap_or_default());
        history
    }

    /// Drops the less busy half of the records.
    fn make_room(&mut self, now: UnixMs) {
        let mut sums: Vec<u32> =
            self.records.values().map(|history| events_of_month(history, now)).collect();
        let (_, &mut median, _) = sums.select_nth_unstable(RECORDS_MAX / 2);
        self.records.retain(|_, history| events_of_month(history, now) > median);
    }

    pub(super) fn take_pending(&mut self) -> Vec<(ReputationKey, Counts)> {
        std::mem::take(&mut self.pending).into_iter().collect()
    }

    pub(super) fn forget(&mut self, network: IpNet) {
        self.records.retain(|subject, _| !network.contains(&subject.network));
        self.pending.retain(|subject, _| !network.contains(&subject.network));
    }
}
