//! The limits that a cluster learns from a destination that throttles it. This module does no I/O.
//!
//! A refusal cuts a limit, and each delivery raises it a little, so the cluster stays just below
//! what the destination allows. A limit is stored as its value after the last cut and the
//! deliveries since then. Nodes that count the same deliveries therefore agree without further
//! talk.

use std::time::{Duration, Instant};

use super::deferrals::ReplyCodes;

/// Refusals within this time after a cut answer transactions that began before it took effect.
const HOLD_OFF: Duration = Duration::from_millis(1_500);

/// A slowdown ends this long after the last refusal.
const LIFETIME: Duration = Duration::from_secs(15 * 60);

/// Messages a second. The lowest rate still finds out when the destination relents.
const RATE_MIN: f64 = 1.0 / 60.0;
/// The lowest rate with which a new slowdown begins.
const RATE_FIRST_MIN: f64 = 2.0;

/// A cut leaves at most this part of the rate.
const CUT_FACTOR: f64 = 0.85;

/// Growth for each delivery: while the destination's limit is unknown, and close to it. The rate
/// thus grows by 65 % or 2.5 % a second.
const RATE_STEPS: GrowthSteps = GrowthSteps { probing: 0.5, careful: 0.025 };
const CONNECTION_STEPS: GrowthSteps = GrowthSteps { probing: 0.1, careful: 0.01 };

/// How much each delivery adds to a limit, depending on [`LearnedLimit::is_probing`].
struct GrowthSteps {
    probing: f64,
    careful: f64,
}

/// One limit, as the last cut left it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct LearnedLimit {
    pub(super) base: f64,
    /// The limit of the destination is unknown, so this one grows fast.
    pub(super) is_probing: bool,
}

impl LearnedLimit {
    /// Returns the limit after it has grown by one step for each delivery.
    fn grown_by(self, deliveries: u64, steps: &GrowthSteps) -> Self {
        let step = if self.is_probing { steps.probing } else { steps.careful };
        // A delivery at most doubles the limit, because one step is a leap for a very low rate.
        let doubled = self.base * f64::from(1_u32 << deliveries.min(31));
        Self { base: doubled.min(self.base + step * deliveries as f64), ..self }
    }
}

/// The facts about the reply that has caused a cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SlowdownCause {
    pub(super) codes: Option<ReplyCodes>,
    /// It names the source address, so nodes with other addresses ignore the slowdown.
    pub(super) is_about_source_ip: bool,
}

/// A throttling reply, and the state of the cluster when it came.
#[derive(Clone, Copy, Debug)]
pub(super) struct ThrottlingReply<'a> {
    pub(super) text: &'a str,
    pub(super) cause: SlowdownCause,
    /// The host refused the connection, not a message.
    pub(super) is_connection_refusal: bool,
    /// The connections that the host has accepted.
    pub(super) connections: u32,
    /// The deliveries in the last second or so.
    pub(super) rate: f64,
}

/// The learned limits on the rate and, if the host has refused some, on the connections.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Slowdown {
    /// Counts the cuts, so that nodes can tell which one is the latest.
    pub(super) reduction_count: u64,
    pub(super) rate: LearnedLimit,
    pub(super) connections: Option<LearnedLimit>,
    /// Deliveries of all nodes since the last cut.
    pub(super) deliveries_since_reduction: u64,
    /// The reply that caused the last cut.
    pub(super) reason: String,
    pub(super) cause: SlowdownCause,
    pub(super) ends_at: Instant,
    /// Nothing has shown yet that the refusals are about the rate.
    pub(super) is_tentative: bool,
}

impl Slowdown {
    /// Returns the slowdown after a refusal, or `None` if `previous` has already allowed for it.
    pub(super) fn after(
        previous: Option<&Self>,
        reply: &ThrottlingReply<'_>,
        now: Instant,
    ) -> Option<Self> {
        let reduction_count = previous.map_or(0, |previous| previous.reduction_count) + 1;
        let reason = reply.text.to_owned();
        let ends_at = now + LIFETIME;
        // If the host has refused one connection but accepted others, their number is its limit.
        let accepted_connections = if reply.is_connection_refusal && reply.connections > 0 {
            Some(f64::from(reply.connections))
        } else {
            None
        };

        // A new slowdown begins at the measured values, and probes upwards from there.
        let Some(previous) = previous.filter(|previous| previous.is_active(now)) else {
            let rate = LearnedLimit { base: reply.rate.max(RATE_FIRST_MIN), is_probing: true };
            let connections =
                accepted_connections.map(|base| LearnedLimit { base, is_probing: true });
            let is_tentative = false;
            return Some(Self {
                reduction_count,
                rate,
                connections,
                deliveries_since_reduction: 0,
                reason,
                cause: reply.cause,
                ends_at,
                is_tentative,
            });
        };

        // Both ends lie `LIFETIME` after their refusals, so this compares the times of those.
        if ends_at < previous.ends_at + HOLD_OFF {
            return None;
        }

        // Bring both limits up to date, and then cut one of them.
        let mut rate = previous.rate.grown_by(previous.deliveries_since_reduction, &RATE_STEPS);
        let mut connections = previous
            .connections
            .map(|it| it.grown_by(previous.deliveries_since_reduction, &CONNECTION_STEPS));
        let one_connection_fewer =
            connections.map_or(f64::MAX, |connections| connections.base.floor() - 1.0);
        match accepted_connections.map(|accepted| accepted.min(one_connection_fewer)) {
            // A host that refuses everything says nothing about the rate that it will allow.
            _ if previous.deliveries_since_reduction == 0 => {
                rate = LearnedLimit { base: rate.base / 2.0, is_probing: true }
            }
            // The host limits connections: allow those it has accepted, but fewer than before.
            Some(base) if base >= 1.0 => {
                connections = Some(LearnedLimit { base, is_probing: false })
            }
            // The host limits the rate: fall back to the measured one, within bounds.
            _ => {
                let half = rate.base / 2.0;
                let lowest_rate = if rate.is_probing { half.min(RATE_FIRST_MIN) } else { half };
                rate = LearnedLimit {
                    base: reply.rate.clamp(lowest_rate, rate.base * CUT_FACTOR),
                    is_probing: false,
                };
            }
        }
        rate.base = rate.base.max(RATE_MIN);

        Some(Self {
            reduction_count,
            rate,
            connections,
            deliveries_since_reduction: 0,
            reason,
            cause: reply.cause,
            ends_at,
            ..*previous
        })
    }

    /// Takes over what another node knows, if that is later or stricter.
    pub(super) fn merge(&mut self, other: Self) {
        if other.reduction_count > self.reduction_count {
            *self = other;
        } else if other.reduction_count == self.reduction_count {
            let deliveries = self.deliveries_since_reduction.max(other.deliveries_since_reduction);
            let is_tentative = self.is_tentative && other.is_tentative;
            if other.base_limits() < self.base_limits() {
                *self = other;
            }
            self.deliveries_since_reduction = deliveries;
            self.is_tentative = is_tentative;
        }
    }

    /// Returns the rate and the connections after the last cut. The stricter slowdown has the
    /// smaller pair.
    fn base_limits(&self) -> (f64, f64) {
        (self.rate.base, self.connections.map_or(f64::MAX, |it| it.base))
    }

    /// Ends the slowdown, in a way that other nodes adopt.
    pub(super) fn lift(&mut self, now: Instant) {
        self.reduction_count += 1;
        self.ends_at = now;
    }

    pub(super) fn is_active(&self, now: Instant) -> bool {
        now < self.ends_at
    }

    /// Messages a second.
    pub(super) fn rate(&self) -> f64 {
        self.rate.grown_by(self.deliveries_since_reduction, &RATE_STEPS).base
    }

    pub(super) fn connections(&self) -> Option<u32> {
        Some(
            self.connections?.grown_by(self.deliveries_since_reduction, &CONNECTION_STEPS).base
                as u32,
        )
    }
}
