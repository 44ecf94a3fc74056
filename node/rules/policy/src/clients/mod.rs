//! A node's state about clients: their reputation, and which of their deliveries have waited
//! (greylisting).
//!
//! Each node counts what clients do with it, and tells the others a few seconds later. So every node
//! recognises a flood that is spread over all of them. The node that uses this crate carries the
//! news, and keeps the records over restarts. Losing some only makes clients unknown again.
//!
//! A reputation belongs to a *network* (a /24 in IPv4, a /48 in IPv6), because large senders use
//! many addresses.
//!
//! State travels in two forms. [`Clients::take_pending`] returns the events since its last call,
//! which [`Clients::learn`] adds to the counts of another node. [`Clients::snapshot`] and
//! [`Clients::records`] return totals. Both sides have mostly counted the same events in those, so
//! [`Clients::restore`] keeps the larger count instead of adding them.

mod counts;
mod greylist;
mod reputation;
mod resets;
#[cfg(test)]
mod tests;

use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use ipnet::IpNet;
use ppsw_base::{MutexExt as _, UnixMs};

pub use counts::{CLIENT_EVENTS, ClientEvent, Counts, History, Period};
pub use greylist::{GreylistEntry, TryId};
pub use reputation::{Reputation, ReputationKey};
pub use resets::Reset;

use greylist::Greylist;
use reputation::Reputations;
use resets::Resets;

/// The state about clients. Each node has one, which clones share.
#[derive(Clone, Debug, Default)]
pub struct Clients {
    state: Arc<Mutex<ClientState>>,
    /// True in dry runs, which must not count.
    is_read_only: bool,
}

#[derive(Debug, Default)]
struct ClientState {
    reputations: Reputations,
    greylist: Greylist,
    resets: Resets,
    /// Resets that other nodes have not heard of yet.
    pending_resets: Vec<Reset>,
}

impl ClientState {
    /// Returns the reputation of a client, and the record that it comes from, unless it is unknown.
    fn reputation(
        &self,
        client: IpAddr,
        domain: &str,
        now: UnixMs,
    ) -> Option<(Reputation, ReputationKey, &History)> {
        let subjects =
            [ReputationKey::domain(client, domain), Some(ReputationKey::network(client))];
        subjects.into_iter().flatten().find_map(|subject| {
            let history = self.reputations.records.get(&subject)?;
            let reputation = Reputation::of(history, now);
            (reputation != Reputation::Unknown).then_some((reputation, subject, history))
        })
    }
}

/// The changes to broadcast to the other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StateUpdate {
    /// The events that were counted since the last update.
    pub acts: Vec<(ReputationKey, Counts)>,
    /// The greylisted delivery attempts that have changed since then.
    pub tries: Vec<(TryId, GreylistEntry)>,
    /// Networks whose reputation an operator wants to be forgotten.
    pub forgotten: Vec<Reset>,
}

/// Everything that is known, to keep it over a restart or to give it to a node that has missed updates.
#[derive(Clone, Debug, Default)]
pub struct Records {
    pub histories: Vec<(ReputationKey, History)>,
    pub tries: Vec<(TryId, GreylistEntry)>,
    /// The resets that have been applied to the histories.
    pub resets: Vec<Reset>,
}

/// The counts and the reputation of a network, as they are shown to operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientRecord {
    pub subject: ReputationKey,
    pub counts: Counts,
    pub reputation: Reputation,
}

/// The records that somebody wants to see.
#[derive(Clone, Debug, Default)]
pub struct RecordFilter {
    /// Networks that contain this one, or lie in it.
    pub network: Option<IpNet>,
    /// Counts only mail that was sent in the name of this domain.
    pub domain: Option<String>,
}

impl Clients {
    /// Returns a handle for dry runs, which shares this state but records no events or attempts.
    #[must_use]
    pub fn reader(&self) -> Self {
        Self { state: Arc::clone(&self.state), is_read_only: true }
    }

    /// Counts something that a client did, both for its whole network and for that network's mail
    /// from `domain`. This is the sender's domain, which is empty for a bounce.
    pub fn count(&self, client: IpAddr, domain: &str, event: ClientEvent, now: UnixMs) {
        if self.is_read_only {
            return;
        }
        self.with_state(|state| {
            let subjects =
                [Some(ReputationKey::network(client)), ReputationKey::domain(client, domain)];
            for subject in subjects.into_iter().flatten() {
                state.reputations.count(subject, event.count(), now);
            }
        });
    }

    /// Returns the reputation of a client that sends in the name of this domain, with the reason. If
    /// the client's network has not sent enough for the domain, all of its mail counts.
    pub fn reputation(&self, client: IpAddr, domain: &str, now: UnixMs) -> (Reputation, String) {
        self.with_state(|state| {
            if let Some((reputation, subject, history)) = state.reputation(client, domain, now) {
                return (reputation, explain_reputation(&subject, history, reputation, now));
            }
            let network = reputation::network_of(client);
            (
                Reputation::Unknown,
                format!("{network} has sent too little mail to have a reputation"),
            )
        })
    }

    /// Like [`Self::reputation`], without the reason.
    pub(crate) fn unexplained_reputation(
        &self,
        client: IpAddr,
        domain: &str,
        now: UnixMs,
    ) -> Reputation {
        self.with_state(|state| {
            state.reputation(client, domain, now).map_or(Reputation::Unknown, |(known, ..)| known)
        })
    }

    /// Records a delivery attempt for greylisting. Returns the rest of its `delay`, or `None` if it
    /// may pass.
    ///
    /// Once a combination of client, sender and recipient has passed, it is not delayed again for
    /// some weeks. `client` is the IP address and the host name. A client is identified by the
    /// domain of its name, or else by its network, so a retry from a sibling host counts too.
    pub fn wait(
        &self,
        client: (IpAddr, Option<&str>),
        sender: &str,
        recipient: &str,
        delay: Duration,
        now: UnixMs,
    ) -> Option<Duration> {
        let (address, name) = client;
        let id = greylist::id(address, name, sender, recipient);
        self.with_state(|state| {
            if self.is_read_only {
                state.greylist.would_wait(id, delay, now)
            } else {
                state.greylist.wait(id, delay, now)
            }
        })
    }

    /// Returns what other nodes have not heard yet.
    #[must_use]
    pub fn take_pending(&self) -> StateUpdate {
        self.with_state(|state| StateUpdate {
            acts: state.reputations.take_pending(),
            tries: state.greylist.take_pending(),
            forgotten: std::mem::take(&mut state.pending_resets),
        })
    }

    /// Takes the update of another node.
    pub fn learn(&self, update: StateUpdate, now: UnixMs) {
        self.with_state(|state| {
            for reset in update.forgotten {
                state.resets.add(reset, now);
                state.reputations.forget(reset.network);
            }
            for (subject, counts) in update.acts {
                state.reputations.learn(subject, counts, now);
            }
            for (id, reported) in update.tries {
                state.greylist.learn(id, reported, now);
            }
        });
    }

    /// Forgets the reputation of all clients in a network, and tells the other nodes.
    ///
    /// Returns the network that was really reset, which can be larger. For example, `192.0.2.7/32`
    /// has no reputation of its own, so all of `192.0.2.0/24` is forgotten.
    pub fn forget(&self, network: IpNet, now: UnixMs) -> IpNet {
        let shared = reputation::network_of(network.addr());
        let network = if shared.contains(&network) { shared } else { network.trunc() };
        self.with_state(|state| {
            state.reputations.forget(network);
            let reset = Reset { at: now, network };
            if state.resets.add(reset, now) {
                state.pending_resets.push(reset);
            }
        });
        network
    }

    /// Returns up to `limit` matching records, the worst first, and the number of all matches. An
    /// empty filter matches the records of whole networks.
    #[must_use]
    pub fn list(
        &self,
        filter: &RecordFilter,
        period: Period,
        limit: usize,
        now: UnixMs,
    ) -> (Vec<ClientRecord>, usize) {
        let mut found: Vec<ClientRecord> = self.with_state(|state| {
            let records = state.reputations.records.iter();
            let records = records.filter(|(subject, _)| filter.matches(subject));
            let records = records.map(|(subject, history)| ClientRecord {
                subject: subject.clone(),
                counts: history.counts(period, now),
                reputation: Reputation::of(history, now),
            });
            records.filter(|record| record.counts != Counts::default()).collect()
        });
        let total = found.len();
        found.sort_by_cached_key(|record| {
            let ClientRecord { subject, counts, .. } = record;
            let domain = subject.domain.clone();
            (std::cmp::Reverse((counts.bad(), counts.sum())), subject.network, domain)
        });
        found.truncate(limit);
        (found, total)
    }

    /// Returns everything that is known.
    #[must_use]
    pub fn records(&self) -> Records {
        self.with_state(|state| state.records())
    }

    /// Returns the records for another node. They lack the events that the next update will report,
    /// which it would count twice.
    #[must_use]
    pub fn snapshot(&self) -> Records {
        self.with_state(|state| {
            let mut records = state.records();
            for (subject, history) in &mut records.histories {
                *history = state.reputations.without_pending(subject, *history);
            }
            records
        })
    }

    /// Merges records of another node, or from before a restart. If only one side knows of a reset,
    /// the other side's histories of that network are dropped.
    ///
    /// The side that has missed a reset, perhaps because it was down, still has the counts that the
    /// operator erased. Merging keeps the larger count, and would bring them back.
    pub fn restore(&self, records: Records, now: UnixMs) {
        self.with_state(|state| {
            state.resets.expire(now);
            for reset in &records.resets {
                if state.resets.add(*reset, now) {
                    state.reputations.forget(reset.network);
                }
            }
            let mut missed_resets = state.resets.all();
            missed_resets.retain(|reset| !records.resets.contains(reset));
            for (subject, history) in records.histories {
                if !missed_resets.iter().any(|reset| reset.network.contains(&subject.network)) {
                    state.reputations.history_mut(subject, now).merge(history);
                }
            }
            for (id, reported) in records.tries {
                state.greylist.learn(id, reported, now);
            }
        });
    }

    fn with_state<T>(&self, operation: impl FnOnce(&mut ClientState) -> T) -> T {
        operation(&mut self.state.locked())
    }
}

impl ClientState {
    fn records(&self) -> Records {
        Records {
            histories: self
                .reputations
                .records
                .iter()
                .map(|(key, history)| (key.clone(), *history))
                .collect(),
            tries: self.greylist.tries.iter().map(|(id, entry)| (*id, *entry)).collect(),
            resets: self.resets.all(),
        }
    }
}

impl RecordFilter {
    fn matches(&self, subject: &ReputationKey) -> bool {
        let Self { network, domain } = self;
        // The record of a whole network includes the events of its records for single domains, so
        // an unfiltered list would otherwise show them twice.
        if network.is_none() && domain.is_none() {
            return subject.domain.is_none();
        }
        network.as_ref().is_none_or(|network| overlap(network, &subject.network))
            && domain.as_ref().is_none_or(|domain| {
                subject.domain.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(domain))
            })
    }
}

fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}

/// Explains a reputation by the numbers of the last month.
fn explain_reputation(
    subject: &ReputationKey,
    history: &History,
    reputation: Reputation,
    now: UnixMs,
) -> String {
    let counts = history.counts(Period::Month, now);
    let bad = counts.bad();
    let domain = match subject.domain.as_deref() {
        None => String::new(),
        Some("") => " with bounces".to_owned(),
        Some(domain) => format!(" with mail of {domain}"),
    };
    let accepted = counts.get(ClientEvent::Accepted);
    format!(
        "{}{domain} is {}: {accepted} messages were accepted, {bad} were spam, infected or for unknown users",
        subject.network,
        reputation.word()
    )
}
