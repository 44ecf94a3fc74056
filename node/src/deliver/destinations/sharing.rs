//! Exchanges the demand for destinations, and their slowdowns, with the other nodes.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use ppsw_proto::control as pb;
use ppsw_spool::{NodeId, env::UnixMs};

use super::{
    DestinationQueues,
    pace::{Announcement, Pace},
    slowdown::{Learned, Slowdown},
};
use crate::shared::broadcast::{PAGE_RECORDS, Topic};

/// A node that has new mail for a limited destination waits one or two of these periods.
const PERIOD: Duration = Duration::from_millis(200);

/// The wire has limits in millionths.
const MILLION: f64 = 1e6;

/// No time that another node announces is longer.
const TIME_MAX: Duration = Duration::from_secs(365 * 86_400);

pub(crate) struct Pacing {
    pub(crate) queues: Arc<DestinationQueues>,
    pub(crate) node: NodeId,
    /// Whether the cluster has no other nodes.
    pub(crate) is_alone: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Topic for Pacing {
    fn name(&self) -> &'static str {
        "pacing"
    }

    fn period(&self) -> Duration {
        PERIOD
    }

    fn take_update(&self) -> pb::ClientNews {
        let shared = &self.queues.shared;
        shared.is_alone.store((self.is_alone)(), Ordering::Relaxed);
        let (now, unix_seconds) = (shared.clock.instant(), shared.clock.now().0 / 1_000);
        let paces = self.queues.collect(|name, queue| {
            Some(to_proto(name, queue.announce(self.node, now, unix_seconds)?, now))
        });
        pb::ClientNews { paces, ..pb::ClientNews::default() }
    }

    fn learn(&self, update: &mut pb::ClientNews, _: UnixMs) {
        let Some(node) = update.stamp.as_ref().map(|stamp| stamp.node) else { return };
        self.apply(std::mem::take(&mut update.paces), |pace, news, now| pace.hear(node, news, now));
    }

    fn snapshot(&self) -> Vec<pb::ClientNews> {
        let now = self.queues.shared.clock.instant();
        let paces = self.queues.collect(|name, queue| {
            let slowdown = Some(queue.slowdown(now)?);
            Some(to_proto(name, Announcement { slowdown, ..Announcement::default() }, now))
        });
        let page = |paces: &[_]| pb::ClientNews { paces: paces.to_vec(), ..<_>::default() };
        paces.chunks(PAGE_RECORDS).map(page).collect()
    }

    fn merge(&self, page: pb::ClientNews, _: UnixMs) {
        self.apply(page.paces, |pace, news, _| {
            news.slowdown.into_iter().for_each(|it| pace.adopt(it))
        });
    }
}

impl Pacing {
    fn apply(&self, paces: Vec<pb::PaceNews>, change: impl Fn(&mut Pace, Announcement, Instant)) {
        for news in paces {
            let (queue, now) =
                (self.queues.of_hosts(&news.destination), self.queues.shared.clock.instant());
            queue.change_pace(|pace| change(pace, from_proto(news, now), now));
        }
    }
}

fn to_proto(name: &str, news: Announcement, now: Instant) -> pb::PaceNews {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let learned = |limit: Learned| pb::LearnedLimit {
        millionths: (limit.base * MILLION).ceil() as u64,
        probing: limit.is_probing,
    };
    let slowdown = news.slowdown.map(|slowdown| pb::Slowdown {
        epoch: slowdown.epoch,
        rate: Some(learned(slowdown.rate)),
        connections: slowdown.connections.map(learned),
        deliveries: slowdown.deliveries,
        reason: slowdown.reason,
        ends_in_us: micros(slowdown.ends.saturating_duration_since(now)),
        stalls_in_us: micros(slowdown.stalls.saturating_duration_since(now)),
    });
    let Announcement { wanted, claimed, open, spent, delivered, .. } = news;
    let (destination, spent_us) = (name.to_owned(), micros(spent));
    pb::PaceNews { destination, wanted, claimed, open, spent_us, delivered, slowdown }
}

fn from_proto(news: pb::PaceNews, now: Instant) -> Announcement {
    let time = |micros| Duration::from_micros(micros).min(TIME_MAX);
    let learned = |limit: pb::LearnedLimit| Learned {
        base: limit.millionths.max(1) as f64 / MILLION,
        is_probing: limit.probing,
    };
    let slowdown = news.slowdown.and_then(|slowdown| {
        Some(Slowdown {
            epoch: slowdown.epoch,
            rate: learned(slowdown.rate?),
            connections: slowdown.connections.map(learned),
            deliveries: slowdown.deliveries,
            reason: slowdown.reason,
            ends: now + time(slowdown.ends_in_us),
            stalls: now + time(slowdown.stalls_in_us),
        })
    });
    let pb::PaceNews { wanted, claimed, open, spent_us, delivered, .. } = news;
    Announcement { wanted, claimed, open, spent: time(spent_us), delivered, slowdown }
}
