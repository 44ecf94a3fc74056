//! Counts the events of the last minutes in a fixed space.

use ppsw_base::UnixMs;

use super::counts::WINDOW;

const MINUTE_MS: u64 = 60_000;

/// The present minute is incomplete, so it comes on top of the window. An event is thus counted for
/// at least [`WINDOW`], and at most a minute longer.
const MINUTES: u64 = WINDOW.as_secs() / 60 + 1;

#[derive(Clone, Copy, Debug, Default)]
struct Minute {
    /// Counted from 1970.
    number: u64,
    events: u64,
}

#[derive(Debug, Default)]
pub(super) struct Window([Minute; MINUTES as usize]);

impl Window {
    pub(super) fn add(&mut self, events: u64, at: UnixMs) {
        let number = at.0 / MINUTE_MS;
        let minute = &mut self.0[(number % MINUTES) as usize];
        if minute.number != number {
            *minute = Minute { number, events: 0 };
        }
        minute.events = minute.events.saturating_add(events);
    }

    /// Events from the future count no longer than past ones, in case the clock is set back.
    pub(super) fn sum(&self, now: UnixMs) -> u64 {
        let recent = self.0.iter().filter(|it| it.number.abs_diff(now.0 / MINUTE_MS) < MINUTES);
        recent.fold(0, |sum, minute| sum.saturating_add(minute.events))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_counts_for_five_to_six_minutes() {
        for second in [0, 1, 59] {
            let at = UnixMs(100 * MINUTE_MS + 1_000 * second);
            let mut window = Window::default();
            window.add(2, at);
            window.add(1, at.plus(WINDOW));
            assert_eq!(window.sum(at.plus(WINDOW)), 3);
            assert_eq!(window.sum(UnixMs(at.0 + MINUTES * MINUTE_MS)), 1);
            window.add(4, UnixMs(at.0 + MINUTES * MINUTE_MS));
            assert_eq!(window.sum(UnixMs(at.0 + MINUTES * MINUTE_MS)), 5);
            assert_eq!(window.sum(UnixMs(0)), 0);
        }
    }
}
