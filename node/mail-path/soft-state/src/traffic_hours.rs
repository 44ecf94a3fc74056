//! Counts the mail of the last month by node and hour, for the console and `ppswctl traffic`. The
//! records are broadcast with the samples of [`super::traffic`], so each node has those of all.
//!
//! Each process writes one record for each hour, and sends it again with a higher revision when its
//! counts have grown. A summary adds up the latest revisions. Hours are numbered from 1970.

use std::{collections::BTreeMap, sync::Mutex};

use bytes::Bytes;
use ppsw_base::{Clock, MutexExt as _, NodeId, UnixMs};
use ppsw_interface::{Tally, traffic::TrafficCounters};
use ppsw_proto::control::{self as pb, traffic_request::Period};
use prost::Message as _;

use super::cache::{Persistent, Record};

const HOUR_MS: u64 = 3_600_000;

/// A record is dropped if it is more than this many hours in the past or in the future.
const KEPT_HOURS: u64 = 31 * 24;

/// The length of each top list in a summary: refusals, senders, destinations and users.
const SHOWN_MAX: usize = 10;

/// The capacity of a [`Tally`] that keeps all names.
const UNLIMITED: usize = usize::MAX;

/// Identifies a record. The hour comes first, so that records are sorted by time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    hour: u64,
    node: NodeId,
    /// The id of the node's process.
    run: u64,
}

impl Key {
    /// Returns the lowest key of an hour.
    const fn first_of(hour: u64) -> Self {
        Self { hour, node: 0, run: 0 }
    }
}

/// The hourly records of all nodes.
pub struct TrafficHours {
    node: NodeId,
    /// A random id of this process, so that a restart does not overwrite the hour's earlier record.
    run: u64,
    counters: TrafficCounters,
    /// The hour to which the counters belong.
    current_hour: Mutex<u64>,
    records: Mutex<BTreeMap<Key, StoredRecord>>,
}

struct StoredRecord {
    revision: u64,
    /// The whole record, which needs a third of the memory in this form.
    encoded: Bytes,
}

impl TrafficHours {
    pub fn new(node: NodeId, counters: TrafficCounters, now: UnixMs) -> Self {
        Self {
            node,
            run: rand::random(),
            counters,
            current_hour: Mutex::new(now.0 / HOUR_MS),
            records: Mutex::default(),
        }
    }

    /// Reads the counters, and resets them if their hour has ended. Stores and returns this node's
    /// record if it has changed.
    pub(super) fn take_update(&self, now: UnixMs) -> Option<pb::TrafficHour> {
        let hour = std::mem::replace(&mut *self.current_hour.locked(), now.0 / HOUR_MS);
        let has_ended = hour != now.0 / HOUR_MS;
        let record = pb::TrafficHour {
            node: self.node,
            run: self.run,
            hour,
            ..self.counters.read(has_ended)
        };
        if has_ended {
            self.records.locked().retain(|key, _| is_kept(key.hour, now));
        }
        if self.add(&record, now) { Some(record) } else { None }
    }

    /// Stores a record, unless it is outdated or too far from now. Returns whether it was stored.
    pub(super) fn add(&self, record: &pb::TrafficHour, now: UnixMs) -> bool {
        let key = Key { hour: record.hour, node: record.node, run: record.run };
        let mut records = self.records.locked();
        let stored_revision = records.get(&key).map_or(0, |stored| stored.revision);
        if record.revision <= stored_revision || !is_kept(record.hour, now) {
            return false;
        }

        let encoded = record.encode_to_vec().into();
        records.insert(key, StoredRecord { revision: record.revision, encoded });
        true
    }

    /// Returns the records from an hour on.
    pub(super) fn since(&self, first_hour: u64) -> impl Iterator<Item = pb::TrafficHour> + use<> {
        let records = self.records.locked();
        let encoded: Vec<Bytes> = records
            .range(Key::first_of(first_hour)..)
            .map(|(_, stored)| stored.encoded.clone())
            .collect();
        encoded.into_iter().filter_map(|bytes| pb::TrafficHour::decode(bytes).ok())
    }

    /// Returns the users with the most recipients in this hour and the last one.
    fn busiest_users(&self, now: UnixMs) -> Vec<pb::NamedCount> {
        let mut users = Tally::new(UNLIMITED);
        for record in self.since((now.0 / HOUR_MS).saturating_sub(1)) {
            for user in &record.users {
                users.add(&user.name, user.count);
            }
        }
        users.top_counts(SHOWN_MAX)
    }

    /// Sums up the traffic of all nodes in equal intervals, of which the last includes this hour.
    pub fn summary(&self, period: Period, now: UnixMs) -> pb::TrafficReply {
        let (interval_count, hours_per_interval) = match period {
            Period::Day => (24, 1),
            Period::Week => (28, 6),
            Period::Month => (30, 24),
        };
        let last_hour = now.0 / HOUR_MS;
        let first_hour = (last_hour + 1).saturating_sub(interval_count as u64 * hours_per_interval);

        let mut totals = Totals::new(interval_count);
        for record in self.since(first_hour).take_while(|record| record.hour <= last_hour) {
            let interval = ((record.hour - first_hour) / hours_per_interval) as usize;
            totals.add(&record, interval);
        }

        let refusals = totals.refusals.top(SHOWN_MAX).into_iter();
        pb::TrafficReply {
            start_ms: first_hour * HOUR_MS,
            interval_ms: hours_per_interval * HOUR_MS,
            outcomes: totals.outcomes.into(),
            refusals: refusals
                .map(|(name, _, counts)| pb::TrafficSeries {
                    name: name.clone(),
                    counts: counts.clone(),
                })
                .collect(),
            senders: totals.senders.top_counts(SHOWN_MAX),
            destinations: totals.destinations.top_counts(SHOWN_MAX),
            recent_users: self.busiest_users(now),
        }
    }
}

/// The sums of the records in the period of a summary.
struct Totals {
    interval_count: usize,
    outcomes: [pb::TrafficSeries; 5],
    /// Each kind of refusal has a count for each interval, besides its total.
    refusals: Tally<String, Vec<u64>>,
    senders: Tally<String>,
    destinations: Tally<String>,
}

impl Totals {
    fn new(interval_count: usize) -> Self {
        let names = ["accepted", "delivered", "deferred", "failed", "refused"];
        let outcomes = names.map(|name| pb::TrafficSeries {
            name: name.to_owned(),
            counts: vec![0; interval_count],
        });
        Self {
            interval_count,
            outcomes,
            refusals: Tally::new(UNLIMITED),
            senders: Tally::new(UNLIMITED),
            destinations: Tally::new(UNLIMITED),
        }
    }

    /// Adds a record whose hour lies in the interval with the index `interval`.
    fn add(&mut self, record: &pb::TrafficHour, interval: usize) {
        let pb::Outcomes { accepted, delivered, deferred, failed, refused, .. } =
            record.outcomes.unwrap_or_default();
        let counts = [accepted, delivered, deferred, failed, refused];
        for (series, count) in self.outcomes.iter_mut().zip(counts) {
            series.counts[interval] += count;
        }
        for refusal in &record.refusals {
            self.refusals.add_with(&refusal.name, refusal.count, |counts| {
                counts.resize(self.interval_count, 0);
                counts[interval] += refusal.count;
            });
        }
        for sender in &record.senders {
            self.senders.add(&sender.name, sender.count);
        }
        for destination in &record.destinations {
            self.destinations.add(&destination.name, destination.count);
        }
    }
}

const fn is_kept(hour: u64, now: UnixMs) -> bool {
    hour.abs_diff(now.0 / HOUR_MS) <= KEPT_HOURS
}

impl Persistent for TrafficHours {
    fn name(&self) -> &'static str {
        "traffic-hours"
    }

    fn dump(&self, _: &dyn Clock) -> Vec<Record> {
        let mut dumped = Vec::new();
        for (&Key { hour, node, run }, StoredRecord { encoded, .. }) in self.records.locked().iter()
        {
            dumped.push(([hour, node, run].map(u64::to_be_bytes).concat(), encoded.to_vec()));
        }
        dumped
    }

    fn load(&self, records: Vec<Record>, clock: &dyn Clock) {
        for record in records.iter().filter_map(|(_, value)| pb::TrafficHour::decode(&**value).ok())
        {
            self.add(&record, clock.now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deliveries_count_once_across_restarts_and_leave_after_a_month() {
        let at = |hours: u64| UnixMs((500_000 + hours) * HOUR_MS);
        let peer = TrafficHours::new(2, TrafficCounters::default(), at(0));
        for _process in 0..2 {
            let counters = TrafficCounters::default();
            let hours = TrafficHours::new(1, counters.clone(), at(0));
            counters.delivered("a@Example.org");
            let early = hours.take_update(at(0)).unwrap();
            counters.delivered("b@example.org");
            let late = hours.take_update(at(1)).unwrap();
            assert_eq!(hours.take_update(at(1)), None, "an idle node says nothing");
            for record in [&late, &early, &late] {
                peer.add(record, at(1));
            }
        }
        let delivered = |period, hours| peer.summary(period, at(hours)).outcomes.remove(1).counts;
        assert_eq!(delivered(Period::Day, 1)[21..], [0, 4, 0]);
        assert_eq!(delivered(Period::Day, 24), [0; 24]);
        assert_eq!(delivered(Period::Week, 24)[22..25], [0, 4, 0]);
        assert_eq!(delivered(Period::Month, 719)[..2], [4, 0]);
        let busiest = pb::NamedCount { name: "example.org".to_owned(), count: 4 };
        assert_eq!(peer.summary(Period::Month, at(1)).destinations, [busiest]);
        peer.take_update(at(KEPT_HOURS + 1));
        assert_eq!(peer.since(0).count(), 0);
    }
}
