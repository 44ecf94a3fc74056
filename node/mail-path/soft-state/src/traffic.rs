//! Counts the mail of the last day by node and minute, for the charts of the status page. Each node
//! has the samples of all, so the charts outlast a restart and the loss of a node.
//!
//! Before each broadcast, the growth of this node's totals is added to its sample for the current
//! minute. The whole sample is sent, so an update that arrives twice or late does no harm.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use ppsw_base::{Clock, MutexExt as _, NodeId, UnixMs};
use ppsw_interface::{parts::TrafficHistory, traffic::TrafficCounters};
use ppsw_proto::control as pb;
use prost::Message as _;

use super::{
    broadcast::{PAGE_RECORDS, Topic},
    cache::{Persistent, Record},
    traffic_hours::TrafficHours,
};

/// Hours in one page of a snapshot. Each has up to 5 KB.
const PAGE_HOURS: usize = 100;

const MINUTE_MS: u64 = 60_000;

/// A sample is dropped if it is more than this many minutes in the past or in the future.
const KEPT_MINUTES: u64 = 25 * 60;

/// Samples by minute (counted from 1970) and node.
type Samples = BTreeMap<(u64, NodeId), pb::TrafficSample>;

/// The samples of all nodes.
pub struct Traffic {
    node: NodeId,
    clock: Arc<dyn Clock>,
    /// Returns this node's totals since its start, and the length of its queue.
    measure: Box<dyn Fn() -> pb::TrafficSample + Send + Sync>,
    /// The last result of `measure`.
    previous_totals: Mutex<pb::TrafficSample>,
    samples: Mutex<Samples>,
    /// The hourly records of the last month, which are broadcast along with the samples.
    pub hours: Arc<TrafficHours>,
}

impl Traffic {
    pub fn new(
        node: NodeId,
        clock: Arc<dyn Clock>,
        counters: TrafficCounters,
        measure: impl Fn() -> pb::TrafficSample + Send + Sync + 'static,
    ) -> Self {
        let previous_totals = Mutex::default();
        let samples = Mutex::default();
        let hours = Arc::new(TrafficHours::new(node, counters, clock.now()));
        Self { node, clock, measure: Box::new(measure), previous_totals, samples, hours }
    }

    /// Counts the mail since the last update. Call this before the samples are saved at shutdown.
    pub fn count_last_mail(&self) {
        // Taking an update also stores the new counts. The update itself is not sent.
        self.take_update();
    }

    /// Merges samples. Within a minute, each number only grows, so the highest is the latest.
    fn add(&self, received: impl IntoIterator<Item = pb::TrafficSample>, now: UnixMs) {
        let mut samples = self.samples.locked();
        for new in received {
            if new.minute.abs_diff(now.0 / MINUTE_MS) > KEPT_MINUTES {
                continue;
            }
            let stored = samples.entry((new.minute, new.node)).or_insert(new);
            stored.accepted = stored.accepted.max(new.accepted);
            stored.delivered = stored.delivered.max(new.delivered);
            stored.deferred = stored.deferred.max(new.deferred);
            stored.rejected = stored.rejected.max(new.rejected);
            stored.queued = stored.queued.max(new.queued);
        }
    }
}

impl TrafficHistory for Traffic {
    fn samples(&self) -> Vec<pb::TrafficSample> {
        self.samples.locked().values().copied().collect()
    }

    fn summary(&self, period: pb::traffic_request::Period) -> pb::TrafficReply {
        self.hours.summary(period, self.clock.now())
    }
}

impl Topic for Traffic {
    fn name(&self) -> &'static str {
        "traffic"
    }

    fn period(&self) -> Duration {
        Duration::from_secs(5)
    }

    fn take_update(&self) -> pb::ClientNews {
        let totals = (self.measure)();
        let minute = self.clock.now().0 / MINUTE_MS;
        let previous_totals = std::mem::replace(&mut *self.previous_totals.locked(), totals);

        let mut samples = self.samples.locked();
        samples.retain(|(sample_minute, _), _| sample_minute.abs_diff(minute) <= KEPT_MINUTES);
        let empty = pb::TrafficSample { node: self.node, minute, ..pb::TrafficSample::default() };
        let old = samples.get(&(minute, self.node)).copied().unwrap_or(empty);
        let new = pb::TrafficSample {
            accepted: old.accepted + totals.accepted.saturating_sub(previous_totals.accepted),
            delivered: old.delivered + totals.delivered.saturating_sub(previous_totals.delivered),
            deferred: old.deferred + totals.deferred.saturating_sub(previous_totals.deferred),
            rejected: old.rejected + totals.rejected.saturating_sub(previous_totals.rejected),
            queued: old.queued.max(totals.queued),
            ..old
        };

        let traffic_hours = Vec::from_iter(self.hours.take_update(self.clock.now()));
        let mut update = pb::ClientNews { traffic_hours, ..Default::default() };
        if new != old {
            samples.insert((minute, self.node), new);
            update.traffic.push(new);
        }
        update
    }

    fn learn(&self, update: &mut pb::ClientNews, now: UnixMs) {
        self.add(std::mem::take(&mut update.traffic), now);
        for record in std::mem::take(&mut update.traffic_hours) {
            self.hours.add(&record, now);
        }
    }

    fn snapshot(&self) -> Vec<pb::ClientNews> {
        let mut pages = Vec::new();
        for samples in self.samples().chunks(PAGE_RECORDS) {
            pages.push(pb::ClientNews { traffic: samples.to_vec(), ..Default::default() });
        }
        let mut hours = self.hours.since(0).peekable();
        while hours.peek().is_some() {
            let traffic_hours = hours.by_ref().take(PAGE_HOURS).collect();
            pages.push(pb::ClientNews { traffic_hours, ..Default::default() });
        }
        pages
    }

    fn merge(&self, mut page: pb::ClientNews, now: UnixMs) {
        self.learn(&mut page, now);
    }

    /// Each node has nearly all samples. The second snapshot covers for a node that was down too.
    fn snapshots_needed(&self) -> usize {
        2
    }
}

impl Persistent for Traffic {
    fn name(&self) -> &'static str {
        "traffic"
    }

    fn dump(&self, _: &dyn Clock) -> Vec<Record> {
        let mut records = Vec::new();
        for sample in self.samples() {
            let key = [sample.minute, sample.node].map(u64::to_be_bytes).concat();
            records.push((key, sample.encode_to_vec()));
        }
        records
    }

    fn load(&self, records: Vec<Record>, clock: &dyn Clock) {
        let samples =
            records.iter().filter_map(|(_, value)| pb::TrafficSample::decode(&**value).ok());
        self.add(samples, clock.now());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use ppsw_base::SystemClock;

    use super::*;

    #[test]
    fn each_message_counts_once_on_every_node() {
        let accepted = Arc::new(AtomicU64::new(3));
        let total = Arc::clone(&accepted);
        let measure = move || pb::TrafficSample {
            accepted: total.load(Ordering::Relaxed),
            ..Default::default()
        };
        let one = Traffic::new(1, Arc::new(SystemClock), TrafficCounters::default(), measure);
        let other = Traffic::new(
            2,
            Arc::new(SystemClock),
            TrafficCounters::default(),
            pb::TrafficSample::default,
        );
        let early = one.take_update();
        assert_eq!(one.take_update(), pb::ClientNews::default(), "an idle node says nothing");
        accepted.store(5, Ordering::Relaxed);
        for mut update in [one.take_update(), early.clone(), early] {
            other.learn(&mut update, SystemClock.now());
        }
        other.load(one.dump(&SystemClock), &SystemClock);
        assert_eq!(other.samples().iter().map(|sample| sample.accepted).sum::<u64>(), 5);
    }
}
