//! Shares the reputations and greylisting records of clients ([`ppsw_policy::clients`]) between
//! nodes, saves them over a restart, and lists them for operators.
//!
//! This file only converts these records to protobuf ([`Topic`]) and to the state cache
//! ([`Persistent`]):
//!
//! * *Acts* are counts of accepted, refused and unwanted mail for a *subject*, which is a network
//!   with or without a sender domain. Updates carry the new ones.
//! * A *history* has the counts of a subject over time. Snapshots carry these instead.
//! * A *try* is a greylisting entry: when a delivery was first attempted, and when it passed.
//! * A *reset* says that an operator has cleared the reputation of a network.
//!
//! An *update* is the regular broadcast of a node's latest changes. A *snapshot* is its whole
//! state, which another node asks for to catch up.

use std::time::Duration;

use ppsw_base::{Clock, UnixMs};
use ppsw_interface::filter::network;
use ppsw_policy::clients::{
    ClientRecord, Clients, Counts, GreylistEntry, History, Period, RecordFilter, Records,
    ReputationKey, Reset, StateUpdate, TryId,
};
use ppsw_proto::control as pb;
use prost::Message as _;

use crate::{
    broadcast::{PAGE_RECORDS, Topic},
    cache::{Persistent, Record},
};

/// Interval between broadcasts. It is short enough, because a greylisted client retries only after
/// minutes.
const BROADCAST_PERIOD: Duration = Duration::from_secs(5);

/// The most records in one reply, which then takes some hundred kilobytes.
const LISTED_MAX: usize = 5_000;

const DAY_MS: u64 = 86_400_000;

impl Topic for Clients {
    fn name(&self) -> &'static str {
        "clients"
    }

    fn period(&self) -> Duration {
        BROADCAST_PERIOD
    }

    fn take_update(&self) -> pb::ClientNews {
        update_to_proto(self.take_pending())
    }

    fn learn(&self, update: &mut pb::ClientNews, now: UnixMs) {
        Self::learn(self, take_update_from_proto(update, now), now);
    }

    fn snapshot(&self) -> Vec<pb::ClientNews> {
        // This calls the inherent method of `Clients`. It leaves out the acts that the next update
        // will carry, which the receiver would otherwise count twice.
        let Records { histories, tries, resets } = Self::snapshot(self);
        let resets: Vec<_> = resets.iter().map(reset_to_proto).collect();

        // A node that has missed a reset still has the erased counts, and merging would bring them
        // back. The receiver therefore ignores the histories of a network unless they come with all
        // resets that it knows for it. It merges each page separately, so each page of histories
        // repeats the resets. The first page carries them even if there are no histories.
        let mut pages = vec![pb::ClientNews { resets: resets.clone(), ..Default::default() }];
        for page in histories.chunks(PAGE_RECORDS) {
            let histories = page.iter().map(history_to_proto).collect();
            pages.push(pb::ClientNews { histories, resets: resets.clone(), ..Default::default() });
        }
        for page in tries.chunks(PAGE_RECORDS) {
            let tries = page.iter().map(greylist_to_proto).collect();
            pages.push(pb::ClientNews { tries, ..Default::default() });
        }
        pages
    }

    fn merge(&self, page: pb::ClientNews, now: UnixMs) {
        let records = Records {
            histories: page.histories.into_iter().filter_map(history_from_proto).collect(),
            tries: page.tries.iter().filter_map(greylist_from_proto).collect(),
            resets: page.resets.iter().filter_map(reset_from_proto).collect(),
        };
        self.restore(records, now);
    }

    /// Every node has nearly all records. A second snapshot helps if the first node was down too.
    fn snapshots_needed(&self) -> usize {
        2
    }
}

/// Lists the clients that match an operator's request.
///
/// # Errors
/// A condition is invalid. The text says what was expected.
pub fn list(
    clients: &Clients,
    request: &pb::ListClientsRequest,
    now: UnixMs,
) -> Result<pb::ListClientsReply, String> {
    let pb::ListClientsRequest { network: client, domain, limit, .. } = request;
    let filter = RecordFilter {
        network: if client.is_empty() { None } else { Some(network("--client", client)?) },
        domain: if domain.is_empty() { None } else { Some(domain.clone()) },
    };
    let period = match request.period() {
        pb::ClientPeriod::Hour => Period::Hour,
        pb::ClientPeriod::Day => Period::Day,
        pb::ClientPeriod::Month => Period::Month,
    };
    let limit = match usize::try_from(*limit).unwrap_or(LISTED_MAX) {
        // Protobuf reads a missing limit as 0.
        0 => LISTED_MAX,
        limit => limit.min(LISTED_MAX),
    };

    let (found, match_count) = clients.list(&filter, period, limit, now);
    let clients = found.into_iter().map(|ClientRecord { subject, counts, reputation }| {
        let reputation = reputation.word().to_owned();
        pb::ClientRecord { acts: Some(acts_to_proto(subject, counts)), reputation }
    });
    Ok(pb::ListClientsReply { clients: clients.collect(), found: match_count as u64 })
}

/// Resets the reputation of the clients in a network.
///
/// # Errors
/// The text is not a network.
pub fn forget(
    clients: &Clients,
    text: &str,
    now: UnixMs,
) -> Result<pb::ForgetClientsReply, String> {
    let network = clients.forget(network("NETWORK", text)?, now);
    Ok(pb::ForgetClientsReply { network: network.to_string() })
}

fn update_to_proto(update: StateUpdate) -> pb::ClientNews {
    let StateUpdate { acts, tries, forgotten } = update;
    pb::ClientNews {
        acts: acts.into_iter().map(|(subject, counts)| acts_to_proto(subject, counts)).collect(),
        tries: tries.iter().map(greylist_to_proto).collect(),
        // Each reset is sent twice, because older nodes read only `forgotten`, which has no times.
        forgotten: forgotten.iter().map(|reset| reset.network.to_string()).collect(),
        resets: forgotten.iter().map(reset_to_proto).collect(),
        ..pb::ClientNews::default()
    }
}

fn history_to_proto((subject, history): &(ReputationKey, History)) -> pb::ClientHistory {
    pb::ClientHistory {
        network: subject.network.to_string(),
        domain: subject.domain.clone(),
        numbers: history.to_numbers(),
    }
}

fn history_from_proto(message: pb::ClientHistory) -> Option<(ReputationKey, History)> {
    let subject = ReputationKey { network: message.network.parse().ok()?, domain: message.domain };
    Some((subject, History::from_numbers(&message.numbers)?))
}

/// Reads a time for which 0 means "never".
fn optional_time(ms: u64) -> Option<UnixMs> {
    if ms == 0 { None } else { Some(UnixMs(ms)) }
}

fn greylist_to_proto((id, entry): &(TryId, GreylistEntry)) -> pb::GreylistTry {
    pb::GreylistTry {
        id: id.to_vec().into(),
        first_ms: entry.first.0,
        passed_ms: entry.passed.unwrap_or_default().0,
    }
}

fn greylist_from_proto(message: &pb::GreylistTry) -> Option<(TryId, GreylistEntry)> {
    let passed = optional_time(message.passed_ms);
    Some((
        TryId::try_from(&*message.id).ok()?,
        GreylistEntry { first: UnixMs(message.first_ms), passed },
    ))
}

fn reset_to_proto(reset: &Reset) -> pb::ReputationReset {
    pb::ReputationReset { network: reset.network.to_string(), at_ms: reset.at.0 }
}

fn reset_from_proto(message: &pb::ReputationReset) -> Option<Reset> {
    Some(Reset { at: UnixMs(message.at_ms), network: message.network.parse().ok()? })
}

fn acts_to_proto(subject: ReputationKey, counts: Counts) -> pb::ClientActs {
    let [accepted, refused, spam, infected, unknown_users] = counts.0;
    let counts = pb::ClientCounts { accepted, refused, spam, infected, unknown_users };
    let ReputationKey { network, domain } = subject;
    pb::ClientActs { network: network.to_string(), domain, counts: Some(counts) }
}

fn acts_from_proto(acts: pb::ClientActs) -> Option<(ReputationKey, Counts)> {
    let pb::ClientCounts { accepted, refused, spam, infected, unknown_users } = acts.counts?;
    let subject = ReputationKey { network: acts.network.parse().ok()?, domain: acts.domain };
    Some((subject, Counts([accepted, refused, spam, infected, unknown_users])))
}

/// Takes this topic's fields out of an update. Entries that cannot be read come from a newer
/// version, and are skipped.
fn take_update_from_proto(update: &mut pb::ClientNews, now: UnixMs) -> StateUpdate {
    let acts = std::mem::take(&mut update.acts).into_iter().filter_map(acts_from_proto).collect();
    let tries = std::mem::take(&mut update.tries).iter().filter_map(greylist_from_proto).collect();
    let resets = std::mem::take(&mut update.resets);
    let networks = std::mem::take(&mut update.forgotten);

    let forgotten = if resets.is_empty() {
        // Older nodes send only the networks. A reset is identified by its network and its time, so
        // if each receiver used its own clock, each would think that the others had missed a reset,
        // and ignore their histories. Rounding down to the day lets them agree.
        let at = UnixMs(now.0 - now.0 % DAY_MS);
        let networks = networks.iter().filter_map(|network| network.parse().ok());
        networks.map(|network| Reset { at, network }).collect()
    } else {
        resets.iter().filter_map(reset_from_proto).collect()
    };
    StateUpdate { acts, tries, forgotten }
}

/// First bytes of the keys in the store.
const HISTORY_PREFIX: u8 = b'h';
const GREYLIST_PREFIX: u8 = b't';
const RESET_PREFIX: u8 = b'r';

impl Persistent for Clients {
    fn name(&self) -> &'static str {
        "clients"
    }

    fn dump(&self, _: &dyn Clock) -> Vec<Record> {
        let Records { histories, tries, resets } = self.records();
        let histories = histories.into_iter().map(history_to_record);
        let tries = tries.into_iter().map(greylist_to_record);
        let resets = resets.iter().map(reset_to_record);
        histories.chain(tries).chain(resets).collect()
    }

    fn load(&self, records: Vec<Record>, clock: &dyn Clock) {
        let mut restored = Records::default();
        for (key, value) in &records {
            match key.split_first() {
                Some((&HISTORY_PREFIX, subject)) => {
                    restored.histories.extend(history_from_record(subject, value));
                }
                Some((&GREYLIST_PREFIX, id)) => {
                    restored.tries.extend(greylist_from_record(id, value));
                }
                Some((&RESET_PREFIX, reset)) => {
                    let reset = pb::ReputationReset::decode(reset).ok();
                    restored.resets.extend(reset.as_ref().and_then(reset_from_proto));
                }
                _ => {}
            }
        }
        self.restore(restored, clock.now());
    }
}

fn history_to_record((subject, history): (ReputationKey, History)) -> Record {
    // The key is `h192.0.2.0/24` for all mail of a network, and `h192.0.2.0/24 a.example` for one
    // sender domain. Bounces have the empty domain, so their key ends with the space.
    let domain = subject.domain.map(|domain| format!(" {domain}")).unwrap_or_default();
    let key = format!("{}{}{domain}", char::from(HISTORY_PREFIX), subject.network).into_bytes();
    let numbers = history.to_numbers().into_iter().flat_map(u32::to_be_bytes);
    (key, numbers.collect())
}

fn greylist_to_record((id, entry): (TryId, GreylistEntry)) -> Record {
    let times = [entry.first, entry.passed.unwrap_or_default()];
    let key = [&[GREYLIST_PREFIX], id.as_slice()].concat();
    (key, times.into_iter().flat_map(|time| time.0.to_be_bytes()).collect())
}

fn reset_to_record(reset: &Reset) -> Record {
    let key = [vec![RESET_PREFIX], reset_to_proto(reset).encode_to_vec()].concat();
    (key, Vec::new())
}

fn history_from_record(subject: &[u8], value: &[u8]) -> Option<(ReputationKey, History)> {
    let subject = std::str::from_utf8(subject).ok()?;
    let (network, domain) = match subject.split_once(' ') {
        Some((network, domain)) => (network, Some(domain.to_owned())),
        None => (subject, None),
    };
    let (numbers, _) = value.as_chunks::<4>();
    let numbers: Vec<u32> = numbers.iter().map(|bytes| u32::from_be_bytes(*bytes)).collect();
    Some((
        ReputationKey { network: network.parse().ok()?, domain },
        History::from_numbers(&numbers)?,
    ))
}

fn greylist_from_record(id: &[u8], value: &[u8]) -> Option<(TryId, GreylistEntry)> {
    let ([first, passed], []) = value.as_chunks::<8>() else { return None };
    let first = UnixMs(u64::from_be_bytes(*first));
    let passed = optional_time(u64::from_be_bytes(*passed));
    Some((id.try_into().ok()?, GreylistEntry { first, passed }))
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use ppsw_base::SystemClock;
    use ppsw_policy::clients::{ClientEvent, Reputation};

    use super::*;

    fn busy() -> (Clients, IpAddr, UnixMs) {
        let (clients, now) = (Clients::default(), SystemClock.now());
        let client = "192.0.2.1".parse().unwrap();
        for domain in ["a.example", "", "bad domain"] {
            (0..9).for_each(|_| clients.count(client, domain, ClientEvent::Spam, now));
        }
        clients.wait((client, None), "", "b@y.example", BROADCAST_PERIOD, now);
        (clients, client, now)
    }

    #[test]
    fn updates_survive_the_wire() {
        let (clients, client, now) = busy();
        clients.forget("198.51.100.0/24".parse().unwrap(), now);
        let update = clients.take_pending();
        assert_eq!((update.acts.len(), update.tries.len(), update.forgotten.len()), (4, 1, 1));
        assert_eq!(take_update_from_proto(&mut update_to_proto(update.clone()), now), update);
        let mut released = pb::ClientNews { resets: Vec::new(), ..update_to_proto(update.clone()) };
        assert_eq!(
            take_update_from_proto(&mut released, now).forgotten[0].network,
            update.forgotten[0].network
        );
        let other = Clients::default();
        Topic::learn(&other, &mut update_to_proto(update), now);
        assert_eq!(other.reputation(client, "", now).0, Reputation::Bad);
        let mut damaged = pb::ClientNews { acts: vec![<_>::default()], ..Default::default() };
        Topic::learn(&other, &mut damaged, now);
    }

    #[test]
    fn snapshot_survives_the_wire() {
        let (clients, client, now) = busy();
        clients.forget("198.51.100.0/24".parse().unwrap(), now);
        clients.take_update();
        let other = Clients::default();
        Topic::snapshot(&clients).into_iter().for_each(|page| other.merge(page, now));
        assert_eq!(other.reputation(client, "a.example", now).0, Reputation::Bad);
        let Records { histories, tries, resets } = other.records();
        assert_eq!((histories.len(), tries.len(), resets.len()), (4, 1, 1));
    }

    #[test]
    fn records_survive_a_restart() {
        let (clients, client, now) = busy();
        clients.forget("198.51.100.0/24".parse().unwrap(), now);
        let records = clients.dump(&SystemClock);
        let again = Clients::default();
        let damaged =
            [(Vec::new(), Vec::new()), (b"t".to_vec(), vec![0]), (b"hx".to_vec(), vec![])];
        let records = records.into_iter().chain(damaged).collect();
        again.load(records, &SystemClock);
        assert_eq!(again.reputation(client, "a.example", now).0, Reputation::Bad);
        let kept = again.records();
        assert_eq!((kept.histories.len(), kept.tries.len(), kept.resets.len()), (4, 1, 1));
    }

    #[test]
    fn operators_see_numbers() {
        let (clients, _, now) = busy();
        let request = |network: &str, limit| pb::ListClientsRequest {
            network: network.to_owned(),
            limit,
            ..pb::ListClientsRequest::default()
        };
        let reply = list(&clients, &request("192.0.2.9", 2), now).unwrap();
        assert_eq!((reply.found, reply.clients.len()), (4, 2));
        assert_eq!(reply.clients[0].acts.as_ref().unwrap().counts.unwrap().spam, 27);
        let error = list(&clients, &request("host", 0), now).unwrap_err();
        assert!(error.starts_with("expected --client with an address"), "{error}");
        assert_eq!(forget(&clients, "192.0.2.9", now).unwrap().network, "192.0.2.0/24");
        assert_eq!(list(&clients, &request("", 0), now).unwrap().found, 0);
    }
}
