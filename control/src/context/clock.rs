//! Whether a node can trust its wall clock, judging by the last comparison with the other members.

use std::time::Instant;

use ppsw_base::{Clock, MutexExt as _, UnixMs};

use super::Context;
use crate::state::clocks::ClockVerdict;

/// The wall clock has jumped if it departs from the monotonic one by more milliseconds than this.
const JUMP_MS: u64 = 5_000;

/// The last comparison with the clocks of the other members.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClockCheck {
    /// The wall clock and the monotonic clock at the time of the comparison.
    pub(crate) at: Option<(UnixMs, Instant)>,
    pub(crate) verdict: ClockVerdict,
    /// How far this node's clock was ahead of the median.
    pub(crate) offset_ms: Option<i64>,
    /// The number of members whose clocks were far from this one.
    pub(crate) far: usize,
    /// Grows whenever queued mail may turn out to have been scheduled by a wrong clock.
    pub(crate) epoch: u64,
}

impl ClockCheck {
    pub(crate) fn has_jumped(&self, clock: &dyn Clock) -> bool {
        self.at.is_some_and(|(wall, instant)| {
            let expected = wall.plus(clock.instant().saturating_duration_since(instant));
            expected.0.abs_diff(clock.now().0) > JUMP_MS
        })
    }
}

impl Context {
    /// Returns the epoch of the wall clock if a majority has confirmed the clock, and it has not
    /// jumped since. The epoch grows with each confirmation after a doubt, and whenever the clock
    /// of another member goes wrong or is corrected.
    pub(crate) fn confirmed_clock(&self) -> Option<u64> {
        let check = *self.clock_check.locked();
        let is_confirmed =
            check.verdict == ClockVerdict::Confirmed && !check.has_jumped(&*self.clock);
        if is_confirmed { Some(check.epoch) } else { None }
    }

    /// Whether this node may schedule mail. It may not if its clock is wrong, or has not been
    /// compared since it started or jumped. If no time has a majority, all nodes may, because
    /// otherwise no mail would leave.
    pub(crate) fn may_use_clock(&self) -> bool {
        let check = *self.clock_check.locked();
        check.at.is_some()
            && check.verdict != ClockVerdict::Wrong
            && !check.has_jumped(&*self.clock)
    }

    /// Explains the difference if a majority has another time.
    pub(crate) fn wrong_clock(&self) -> Option<String> {
        let check = *self.clock_check.locked();
        if check.verdict != ClockVerdict::Wrong {
            return None;
        }
        let side = if check.offset_ms? > 0 { "ahead of" } else { "behind" };
        Some(format!("the clock of this node is more than a minute {side} the others"))
    }
}
