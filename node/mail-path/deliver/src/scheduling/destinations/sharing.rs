//! Exchanges the demand for destinations, and their slowdowns, with the other nodes.
//!
//! Each node regularly broadcasts an [`Announcement`] for every limiter that has news. On the wire
//! this is a *pace*, named after its queue or, for a throttle, after its queue and pattern.
//!
//! The limits of the policy hold for all nodes together. A slowdown, however, is learned from the
//! replies to one source IP address. Another node adopts it only if it has the same public address,
//! or if it has got such a reply too and neither reply names an address.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use ppsw_base::{MutexExt as _, NodeId, UnixMs};
use ppsw_proto::{control as pb, queue};
use ppsw_soft_state::broadcast::{PAGE_RECORDS, Topic};
use ppsw_spool::queue::read_reason;

use super::{
    DestinationQueues,
    deferrals::ReplyCodes,
    limiter::{Announcement, RateLimiter},
    pattern::MailPattern,
    slowdown::{LearnedLimit, Slowdown, SlowdownCause},
};

/// A node that has new mail for a limited destination waits one or two of these periods.
const PERIOD: Duration = Duration::from_millis(250);

/// The wire has limits in millionths.
const MILLION: f64 = 1e6;

/// Durations that other nodes announce are capped at this value.
const TIME_MAX: Duration = Duration::from_secs(365 * 86_400);

/// The broadcast topic that connects this node's limiters with those of the other nodes.
pub struct RateSharing {
    pub queues: Arc<DestinationQueues>,
    pub node: NodeId,
    /// The public source addresses in this node's configuration.
    pub public_addresses: Vec<String>,
    /// Whether the cluster has no other nodes.
    pub is_alone: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Topic for RateSharing {
    fn name(&self) -> &'static str {
        "pacing"
    }

    fn period(&self) -> Duration {
        PERIOD
    }

    fn take_update(&self) -> pb::ClientNews {
        let is_alone = (self.is_alone)();
        let clock = &self.queues.clock;
        let now = clock.instant();
        let unix_seconds = clock.now().0 / 1_000;
        let mut allocator = self.queues.allocator.locked();
        let mut paces = Vec::new();
        allocator.is_only_node = is_alone;
        for (name, queue) in &mut allocator.queues {
            let load = queue.load(is_alone, now);
            if let Some(news) = queue.limiter.announce(self.node, load.demand, now, unix_seconds) {
                paces.push(to_proto(name, news, now));
            }
            queue.throttles.remove_ended(now);
            for throttle in &mut queue.throttles.throttles {
                let news = throttle.limiter.announce(self.node, load.demand, now, unix_seconds);
                if let Some(news) = news {
                    paces.push(to_proto(&throttle.pattern.encode(name), news, now));
                }
            }
            queue.update_connection_limit(load);
        }
        self.update_with(paces)
    }

    fn learn(&self, update: &mut pb::ClientNews, _: UnixMs) {
        let Some(node) = update.stamp.as_ref().map(|stamp| stamp.node) else { return };
        let paces = std::mem::take(&mut update.paces);
        self.apply_paces(paces, &update.public_addresses, |limiter, news, now| {
            limiter.apply_announcement(node, news, now)
        });
    }

    fn snapshot(&self) -> Vec<pb::ClientNews> {
        let allocator = self.queues.allocator.locked();
        let now = self.queues.clock.instant();
        let mut paces = Vec::new();
        for (name, queue) in &allocator.queues {
            for throttle in &queue.throttles.throttles {
                let Some(slowdown) = throttle.limiter.slowdown(now) else { continue };
                let news =
                    Announcement { slowdown: Some(slowdown.clone()), ..Announcement::default() };
                paces.push(to_proto(&throttle.pattern.encode(name), news, now));
            }
        }
        paces.chunks(PAGE_RECORDS).map(|paces| self.update_with(paces.to_vec())).collect()
    }

    fn merge(&self, page: pb::ClientNews, _: UnixMs) {
        self.apply_paces(page.paces, &page.public_addresses, |limiter, news, _| {
            if let Some(slowdown) = news.slowdown {
                limiter.adopt(slowdown);
            }
        });
    }
}

impl RateSharing {
    fn update_with(&self, paces: Vec<pb::PaceNews>) -> pb::ClientNews {
        // Without paces, leave the addresses out too, so that the update is empty and is not sent.
        let public_addresses =
            if paces.is_empty() { Vec::new() } else { self.public_addresses.clone() };
        pb::ClientNews { paces, public_addresses, ..pb::ClientNews::default() }
    }

    /// Calls `change` with each pace and the local limiter that it concerns. `peer_addresses` are
    /// the public addresses of the node that has sent the paces.
    fn apply_paces(
        &self,
        paces: Vec<pb::PaceNews>,
        peer_addresses: &[String],
        change: impl Fn(&mut RateLimiter, Announcement, Instant),
    ) {
        let shares_address = peer_addresses.iter().any(|it| self.public_addresses.contains(it));
        let mut allocator = self.queues.allocator.locked();
        let now = self.queues.clock.instant();
        for pace in paces {
            let Some((name, pattern)) = MailPattern::decode(&pace.destination) else {
                // A name without a pattern refers to the limiter of the whole queue.
                let name = allocator.get_or_create_queue(&pace.destination, false, now);
                if let Some(queue) = allocator.queues.get_mut(&name) {
                    change(&mut queue.limiter, from_proto(pace, now), now);
                }
                continue;
            };

            // The pace is about a throttle. See the module's documentation for when it is adopted.
            let name = allocator.get_or_create_queue(name, false, now);
            let Some(queue) = allocator.queues.get_mut(&name) else { continue };
            let throttle_index = if shares_address {
                queue.throttles.find_or_add(&pattern, &queue.limiter, now)
            } else if pace.slowdown.as_ref().is_some_and(|slowdown| slowdown.of_source) {
                None
            } else {
                queue.throttles.index_of_shared(&pattern, now)
            };
            if let Some(throttle_index) = throttle_index {
                change(
                    &mut queue.throttles.throttles[throttle_index].limiter,
                    from_proto(pace, now),
                    now,
                );
            }
        }
    }
}

fn to_proto(name: &str, news: Announcement, now: Instant) -> pb::PaceNews {
    pb::PaceNews {
        destination: name.to_owned(),
        wanted: news.wanted_connections,
        claimed: news.claimed_connections,
        open: news.open_connections,
        spent_us: to_micros(news.rate_time_used),
        delivered: news.delivered,
        slowdown: news.slowdown.map(|slowdown| slowdown_to_proto(slowdown, now)),
    }
}

fn slowdown_to_proto(slowdown: Slowdown, now: Instant) -> pb::Slowdown {
    pb::Slowdown {
        epoch: slowdown.reduction_count,
        rate: Some(limit_to_proto(slowdown.rate)),
        connections: slowdown.connections.map(limit_to_proto),
        deliveries: slowdown.deliveries_since_reduction,
        reason: slowdown.reason,
        ends_in_us: to_micros(slowdown.ends_at.saturating_duration_since(now)),
        // Only release 0.3.0 reads this field.
        stalls_in_us: to_micros(slowdown.ends_at.saturating_duration_since(now)),
        tentative: slowdown.is_tentative,
        code: Some(slowdown.cause.codes.map_or(0, |it| it.code.into())),
        status: slowdown.cause.codes.map_or(0, |it| it.status.to_number()),
        of_source: slowdown.cause.is_about_source_ip,
    }
}

fn from_proto(news: pb::PaceNews, now: Instant) -> Announcement {
    Announcement {
        wanted_connections: news.wanted,
        claimed_connections: news.claimed,
        open_connections: news.open,
        rate_time_used: from_micros(news.spent_us),
        delivered: news.delivered,
        slowdown: news.slowdown.and_then(|slowdown| slowdown_from_proto(slowdown, now)),
    }
}

fn slowdown_from_proto(slowdown: pb::Slowdown, now: Instant) -> Option<Slowdown> {
    let codes =
        slowdown.code.map(|code| queue::Reason { code, status: slowdown.status, ..<_>::default() });
    let reason = read_reason(codes, &slowdown.reason);
    Some(Slowdown {
        cause: SlowdownCause {
            codes: ReplyCodes::from_reason(reason),
            is_about_source_ip: slowdown.of_source,
        },
        reduction_count: slowdown.epoch,
        rate: limit_from_proto(slowdown.rate?),
        connections: slowdown.connections.map(limit_from_proto),
        deliveries_since_reduction: slowdown.deliveries,
        reason: slowdown.reason,
        ends_at: now + from_micros(slowdown.ends_in_us),
        is_tentative: slowdown.tentative,
    })
}

fn limit_to_proto(limit: LearnedLimit) -> pb::LearnedLimit {
    pb::LearnedLimit { millionths: (limit.base * MILLION).ceil() as u64, probing: limit.is_probing }
}

fn limit_from_proto(limit: pb::LearnedLimit) -> LearnedLimit {
    LearnedLimit { base: limit.millionths.max(1) as f64 / MILLION, is_probing: limit.probing }
}

fn to_micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn from_micros(micros: u64) -> Duration {
    Duration::from_micros(micros).min(TIME_MAX)
}
