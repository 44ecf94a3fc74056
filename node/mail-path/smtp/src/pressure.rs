//! Load shedding: an overloaded node refuses a share of the new sessions of strangers. The share
//! depends on how far a load metric is beyond its limit in the policy (`shed_…_over`).
//!
//! The share grows from the limit on, and reaches everything at twice the limit. Submission and
//! smart host begin only there, and are refused completely at three times the limit: people who
//! write mail notice a refusal at once, while other servers try again. Our own hosts
//! (`smtp_reserve_hosts`) are always admitted.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use ppsw_base::MutexExt as _;
use ppsw_policy::{LoadMetrics, Options, Role};
use ppsw_proto::control as pb;

/// How long load metrics are cached, because asking the queue takes time.
const PRESSURE_AGE_MAX: Duration = Duration::from_secs(1);

/// Caches the level of overload.
#[derive(Debug, Default)]
pub(super) struct Pressure {
    cached: Mutex<Option<Measurement>>,
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    taken_at: Instant,
    level: Level,
}

/// Load metrics of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Signals {
    pub(super) sessions: usize,
    /// Messages that wait for their first attempt, in the queues that this node leads.
    pub(super) queue: u64,
    /// Load average, times 100.
    pub(super) load: Option<u32>,
    /// How long a majority of the spool's replicas has recently taken to write an entry to disk.
    pub(super) commit: Duration,
    /// Bytes that can be written before the disk counts as low.
    pub(super) room_bytes: Option<u64>,
}

impl Signals {
    /// Asks `facts` only for the metrics that the policy limits.
    fn read(options: &Options, facts: &dyn LoadMetrics, sessions: usize) -> Self {
        let mut signals = Self { sessions, ..Self::default() };
        if options.shed_queue_over.is_some() {
            signals.queue = facts.queue_length();
        }
        if options.shed_load_over.is_some() {
            signals.load = facts.load();
        }
        if options.shed_commit_over.is_some() {
            signals.commit = facts.commit_time();
        }
        if options.shed_space_under.is_some() {
            signals.room_bytes = facts.room_bytes();
        }
        signals
    }
}

/// How far the worst metric is beyond its limit: 0 for not at all, 1 for twice the limit, and so
/// on.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Level {
    excess: f64,
    /// Name of that metric, in metrics and logs; `none` at 0.
    signal: &'static str,
}

impl Level {
    const NONE: Self = Self { excess: 0.0, signal: "none" };

    /// Percentage of the sessions to refuse at an address with this role.
    pub(super) fn percent(self, role: Role) -> u8 {
        // Other roles begin to shed only once all MX sessions are refused.
        let excess = if role == Role::Mx { self.excess } else { self.excess - 1.0 };
        (excess.clamp(0.0, 1.0) * 100.0).round() as u8
    }

    fn is_overloaded(self) -> bool {
        self.excess > 0.0
    }

    /// Describes the overload for the node's status, if there is one.
    pub(super) fn report(self) -> Option<pb::Shedding> {
        if !self.is_overloaded() {
            return None;
        }
        let percent = self.percent(Role::Mx).into();
        Some(pb::Shedding { signal: self.signal.to_owned(), percent })
    }

    /// Raises the level to that of a metric, if the metric is further beyond its limit.
    fn raise(&mut self, signal: &'static str, value: f64, limit: f64) {
        let excess = value / limit.max(f64::MIN_POSITIVE) - 1.0;
        if excess > self.excess {
            *self = Self { excess, signal };
        }
    }
}

impl Pressure {
    /// Returns the level, which may be cached.
    pub(super) fn level(
        &self,
        now: Instant,
        options: &Options,
        facts: &dyn LoadMetrics,
        sessions: usize,
    ) -> Level {
        let mut cached = self.cached.locked();
        if let Some(Measurement { taken_at, level }) = *cached
            && now.saturating_duration_since(taken_at) < PRESSURE_AGE_MAX
        {
            return level;
        }

        let signals = Signals::read(options, facts, sessions);
        let level = worst_level(&signals, options);
        let previous = cached.map_or(Level::NONE, |measurement| measurement.level);
        *cached = Some(Measurement { taken_at: now, level });
        publish(previous, level);
        level
    }
}

/// Returns the level of the worst metric that the policy limits.
fn worst_level(signals: &Signals, options: &Options) -> Level {
    let mut worst = Level::NONE;
    if let Some(limit) = options.shed_connections_over {
        worst.raise("connections", signals.sessions as f64, limit as f64);
    }
    if let Some(limit) = options.shed_queue_over {
        worst.raise("queue", signals.queue as f64, limit as f64);
    }
    if let Some(limit) = options.shed_load_over
        && let Some(load) = signals.load
    {
        worst.raise("load", f64::from(load), f64::from(limit));
    }
    if let Some(limit) = options.shed_commit_over {
        worst.raise("commit", signals.commit.as_secs_f64(), limit.as_secs_f64());
    }
    if let Some(minimum) = options.shed_space_under
        && let Some(room) = signals.room_bytes
    {
        // Space has a lower limit, so the ratio is inverted: half of the minimum is as bad as
        // twice an upper limit.
        worst.raise("space", minimum as f64, room.max(1) as f64);
    }
    worst
}

/// Updates the gauges, and logs when shedding begins and ends.
fn publish(previous: Level, current: Level) {
    for role in [Role::Mx, Role::Smarthost, Role::Submission] {
        metrics::gauge!("ppsw_shed_ratio", "personality" => role.label())
            .set(f64::from(current.percent(role)) / 100.0);
    }

    if current.is_overloaded() && !previous.is_overloaded() {
        tracing::warn!(
            signal = current.signal,
            percent = current.percent(Role::Mx),
            "overloaded: shedding a share of new mx sessions"
        );
    } else if previous.is_overloaded() && !current.is_overloaded() {
        tracing::info!(signal = previous.signal, "no longer overloaded: accepting all sessions");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::testing::options;

    fn pressed() -> Options {
        Options {
            shed_connections_over: Some(100),
            shed_queue_over: Some(1_000),
            shed_load_over: Some(400),
            shed_commit_over: Some(Duration::from_secs(2)),
            shed_space_under: Some(1_000),
            ..options()
        }
    }

    #[test]
    fn share_grows_with_the_worst_metric() {
        let of = |signals: Signals| {
            let level = worst_level(&signals, &pressed());
            (level.signal, level.percent(Role::Mx), level.percent(Role::Submission))
        };
        let calm = Signals { room_bytes: Some(5_000), ..Signals::default() };
        assert_eq!(of(calm), ("none", 0, 0));
        assert_eq!(of(Signals { queue: 1_000, ..calm }), ("none", 0, 0));
        assert_eq!(of(Signals { queue: 1_250, ..calm }), ("queue", 25, 0));
        assert_eq!(of(Signals { queue: 1_250, sessions: 150, ..calm }), ("connections", 50, 0));
        assert_eq!(of(Signals { load: Some(800), ..calm }), ("load", 100, 0));
        let commit = Duration::from_secs(5);
        assert_eq!(of(Signals { commit, ..calm }), ("commit", 100, 50));
        assert_eq!(of(Signals { room_bytes: Some(800), ..calm }), ("space", 25, 0));
        assert_eq!(of(Signals { room_bytes: Some(0), ..calm }), ("space", 100, 100));
    }

    #[test]
    fn metrics_without_a_limit_are_ignored() {
        let busy = Signals {
            sessions: 1_000_000,
            queue: 1_000_000,
            load: Some(1_000_000),
            commit: Duration::from_secs(60),
            room_bytes: Some(0),
        };
        assert_eq!(worst_level(&busy, &options()), Level::NONE);
    }
}
