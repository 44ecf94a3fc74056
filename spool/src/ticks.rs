//! Lets the periodic tasks of a process wake up together. In an idle node, waking a thread costs
//! more than anything that these tasks do.

use std::{sync::LazyLock, time::Duration};

use tokio::time::{Instant, Sleep, sleep_until};

/// The time between two ticks.
const TICK: Duration = Duration::from_millis(250);

static FIRST_TICK: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Sleeps for about `period`: until the tick nearest to its end, but at least until the next one.
pub fn pause(period: Duration) -> Sleep {
    let now = Instant::now();
    sleep_until(now + rounded_pause(now.saturating_duration_since(*FIRST_TICK), period))
}

/// The length of a pause that begins `elapsed` after the first tick.
fn rounded_pause(elapsed: Duration, period: Duration) -> Duration {
    // Adding half a tick and then rounding down gives the nearest tick.
    let longest_pause = period.saturating_add(TICK / 2).max(TICK);
    let nanos_past_tick = elapsed.saturating_add(longest_pause).as_nanos() % TICK.as_nanos();
    longest_pause - Duration::from_nanos_u128(nanos_past_tick)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_ends_at_the_nearest_tick_and_never_at_once() {
        let ms = Duration::from_millis;
        for (elapsed, period, end) in
            [(0, 1_000, 1_000), (3, 250, 250), (130, 1_000, 1_250), (251, 200, 500), (250, 0, 500)]
        {
            assert_eq!(
                ms(elapsed) + rounded_pause(ms(elapsed), ms(period)),
                ms(end),
                "{elapsed} {period}"
            );
        }
    }
}
