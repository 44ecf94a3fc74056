//! Counts events for the daily reports to other domains.
//!
//! Each node broadcasts its increments, so the leader of the control group can report for the whole
//! cluster, whichever node that is.
//!
//! An event waits in `State::unsent` until the next broadcast. Each node, the sender included, then
//! adds it to its [`Counts`]. Updates also name the last day that has been reported, so that all
//! nodes forget it. TLS sessions and DMARC results have a [`DailyCounts`] each, but both are
//! encoded as [`pb::TlsSessions`].
//!
//! Each update has a stamp, so that none is counted twice.

mod counts;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use ppsw_base::{Clock, MutexExt as _, UnixMs};
use ppsw_proto::control as pb;
use prost::Message as _;

use super::{
    broadcast::{PAGE_RECORDS, Topic},
    cache::{Persistent, Record},
};
use counts::{Counts, SUBJECTS_MAX, UNKNOWN_RUN, to_proto};

/// Pause between two broadcasts of new counts. A crash loses those since the last one.
const BROADCAST_PERIOD: Duration = Duration::from_secs(2);

/// Begins the key of a saved count that has a stamp. No key of an older version begins with it.
const STAMPED_KEY_PREFIX: &[u8] = b"\0";

pub const DAY_MS: u64 = 86_400_000;

/// By this time after midnight, all nodes have broadcast their last counts of the day.
pub const SETTLED: Duration = Duration::from_secs(60);

/// The subject of an event. Events with the same subject are counted together.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Subject {
    /// The day of the event, counted from 1970.
    pub day: u64,
    /// The domain that may receive a report about the event.
    pub domain: String,
    /// The other server. Empty if a failure concerns all servers of the domain.
    pub host: String,
    /// Whether TLSA records decided about the certificate.
    pub dane: bool,
    /// For TLS, the `result-type` of RFC 8460 §4.3, which is empty for a success.
    pub result: String,
}

/// The events of one kind, by day. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct DailyCounts {
    kind: Kind,
    state: Arc<Mutex<State>>,
}

#[derive(Clone, Copy, Debug, Default)]
enum Kind {
    #[default]
    TlsSessions,
    DmarcResults,
}

#[derive(Debug, Default)]
struct State {
    /// Counts of the whole cluster.
    counts: Counts,
    /// Counts of this node that have not been broadcast, and are not in `counts` yet.
    unsent: HashMap<Subject, u32>,
    /// The last reported day that this node has broadcast.
    announced_day: u64,
}

impl Kind {
    const fn name(self) -> &'static str {
        match self {
            Self::TlsSessions => "tls-sessions",
            Self::DmarcResults => "dmarc-results",
        }
    }

    /// Builds an update from the last reported `day` and some counts.
    fn build_update(self, day: u64, counted: Vec<pb::TlsSessions>) -> pb::ClientNews {
        let mut news = pb::ClientNews::default();
        let (reported, counts) = self.fields_mut(&mut news);
        *reported = day;
        *counts = counted;
        news
    }

    /// Takes the last reported day and the counts out of the news.
    fn take_counts(self, news: &mut pb::ClientNews) -> (u64, Vec<pb::TlsSessions>) {
        let (reported, counts) = self.fields_mut(news);
        (*reported, std::mem::take(counts))
    }

    /// Returns the fields in which this kind has its last reported day and its counts.
    const fn fields_mut(self, news: &mut pb::ClientNews) -> (&mut u64, &mut Vec<pb::TlsSessions>) {
        match self {
            Self::TlsSessions => (&mut news.tls_reported_day, &mut news.tls_sessions),
            Self::DmarcResults => (&mut news.dmarc_reported_day, &mut news.dmarc_results),
        }
    }
}

impl DailyCounts {
    pub fn of_dmarc() -> Self {
        Self { kind: Kind::DmarcResults, state: Arc::default() }
    }

    /// Counts one event, unless too many subjects are waiting to be broadcast.
    pub fn add(&self, subject: Subject) {
        let mut state = self.lock();
        if state.unsent.len() < SUBJECTS_MAX {
            let count = state.unsent.entry(subject).or_default();
            *count = count.saturating_add(1);
        }
    }

    /// Returns the sums of the days before this one, in the order of days and domains.
    pub fn finished(&self, today: u64) -> Vec<(Subject, u32)> {
        self.lock().counts.finished(today)
    }

    /// Removes the counts of a day and of those before it, because they have been reported.
    pub fn forget(&self, day: u64) {
        self.lock().counts.forget(day);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.locked()
    }
}

/// Returns the first day whose counts may still be incomplete.
pub const fn today(now: UnixMs) -> u64 {
    now.0.saturating_sub(SETTLED.as_secs() * 1_000) / DAY_MS
}

impl Topic for DailyCounts {
    fn name(&self) -> &'static str {
        self.kind.name()
    }

    fn period(&self) -> Duration {
        BROADCAST_PERIOD
    }

    fn take_update(&self) -> pb::ClientNews {
        let mut state = self.lock();
        let reported = state.counts.last_reported_day;
        let announced_day = std::mem::replace(&mut state.announced_day, reported);
        if state.unsent.is_empty() && announced_day == reported {
            return pb::ClientNews::default();
        }
        self.kind.build_update(reported, state.unsent.drain().map(to_proto).collect())
    }

    /// Adds this node's own update to the counts, now that it has a stamp.
    fn stamped(&self, update: &pb::ClientNews) {
        // The update is cloned, because it still has to be broadcast with its counts.
        let (_, counted) = self.kind.take_counts(&mut update.clone());
        self.lock().counts.add(update.stamp.as_ref(), counted);
    }

    fn learn(&self, update: &mut pb::ClientNews, _: UnixMs) {
        let (reported, counted) = self.kind.take_counts(update);
        let counts = &mut self.lock().counts;
        counts.forget(reported);
        counts.add(update.stamp.as_ref(), counted);
    }

    fn snapshot(&self) -> Vec<pb::ClientNews> {
        let counts = &self.lock().counts;
        let mut pages = vec![self.kind.build_update(counts.last_reported_day, Vec::new())];
        for (stamp, sessions) in
            counts.by_run().iter().filter(|(stamp, _)| stamp.run != UNKNOWN_RUN)
        {
            pages.extend(sessions.chunks(PAGE_RECORDS).map(|page| pb::ClientNews {
                stamp: Some(stamp.clone()),
                ..self.kind.build_update(0, page.to_vec())
            }));
        }
        pages
    }

    fn merge(&self, mut page: pb::ClientNews, _: UnixMs) {
        let (reported, counted) = self.kind.take_counts(&mut page);
        let counts = &mut self.lock().counts;
        counts.forget(reported);
        if let Some(stamp) = page.stamp {
            counts.merge(&stamp, counted);
        }
    }
}

impl Persistent for DailyCounts {
    fn name(&self) -> &'static str {
        self.kind.name()
    }

    fn dump(&self, _: &dyn Clock) -> Vec<Record> {
        let state = self.lock();
        // A record without a domain has the last day that was reported.
        let reported =
            pb::TlsSessions { day: state.counts.last_reported_day, ..Default::default() };
        let mut records = vec![(b"reported".to_vec(), reported.encode_to_vec())];

        for unsent in state.unsent.clone() {
            records.push(to_record(&[], &to_proto(unsent)));
        }
        for (stamp, totals) in state.counts.by_run() {
            let prefix = [STAMPED_KEY_PREFIX, &stamp.encode_length_delimited_to_vec()].concat();
            records.extend(totals.iter().map(|total| to_record(&prefix, total)));
        }
        records
    }

    fn load(&self, records: Vec<Record>, _: &dyn Clock) {
        let counts = &mut self.lock().counts;
        let mut unstamped = Vec::new();
        for (key, value) in records {
            let Ok(sessions) = pb::TlsSessions::decode(&*value) else { continue };
            let stamp =
                key.strip_prefix(STAMPED_KEY_PREFIX).map(pb::NewsStamp::decode_length_delimited);
            match stamp.and_then(Result::ok).filter(|stamp| stamp.run != UNKNOWN_RUN) {
                Some(stamp) => counts.merge(&stamp, vec![sessions]),
                None if sessions.domain.is_empty() => counts.forget(sessions.day),
                None => unstamped.push(sessions),
            }
        }
        // These come last, because `merge` deducts from the counts that have no stamp.
        counts.add(None, unstamped);
    }
}

/// Encodes a count for the state cache. Its key is `prefix` and the subject without the count.
fn to_record(prefix: &[u8], sessions: &pb::TlsSessions) -> Record {
    let subject = pb::TlsSessions { count: 0, ..sessions.clone() }.encode_to_vec();
    ([prefix, &subject].concat(), sessions.encode_to_vec())
}
