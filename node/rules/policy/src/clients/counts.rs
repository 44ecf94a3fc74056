//! Counts what a client does over the last hour, day and month. The caller supplies the time.

use ppsw_base::UnixMs;

/// Something that a client did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientEvent {
    /// It sent a message that was accepted.
    Accepted,
    /// A rule refused its mail permanently, for a reason that has no variant of its own.
    Refused,
    Spam,
    Infected,
    /// It sent to an address that does not exist.
    UnknownUser,
}

/// Number of kinds of events.
pub const CLIENT_EVENTS: usize = 5;

/// Numbers of events, in the order of [`ClientEvent`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts(pub [u32; CLIENT_EVENTS]);

/// A time over which events are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Period {
    Hour,
    Day,
    /// 30 days.
    Month,
}

const PERIODS: usize = 3;

/// The events of the last hour, day and month.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct History([Window; PERIODS]);

/// The length of a flattened [`History`]. Each window has an interval and two sets of counts.
const HISTORY_NUMBERS: usize = PERIODS * (1 + 2 * CLIENT_EVENTS);

/// A sliding window, kept as the counts of the current interval and of the one before. Its sum is an
/// estimate: the earlier interval counts in proportion to its overlap with the window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Window {
    /// The number of the current interval since 1970.
    interval: u32,
    previous: Counts,
    current: Counts,
}

impl ClientEvent {
    /// Returns counts that consist of this one event.
    pub(super) fn count(self) -> Counts {
        let mut counts = Counts::default();
        counts.0[self as usize] = 1;
        counts
    }
}

impl Counts {
    #[must_use]
    pub fn get(&self, event: ClientEvent) -> u32 {
        self.0[event as usize]
    }

    /// Number of events that speak against the client. Refusals do not, because rules may refuse for
    /// the client's reputation, which could then never recover.
    #[must_use]
    pub fn bad(&self) -> u32 {
        let bad = [ClientEvent::Spam, ClientEvent::Infected, ClientEvent::UnknownUser]
            .map(|event| self.get(event));
        bad.into_iter().fold(0, u32::saturating_add)
    }

    pub(super) fn add(&mut self, other: Self) {
        self.combine(other, u32::saturating_add);
    }

    fn combine(&mut self, other: Self, operation: fn(u32, u32) -> u32) {
        for (number, other) in self.0.iter_mut().zip(other.0) {
            *number = operation(*number, other);
        }
    }

    /// Multiplies each count by a fraction, and rounds it to the nearest integer.
    fn scaled(self, numerator: u64, denominator: u64) -> Self {
        Self(self.0.map(|number| {
            let part = (u64::from(number) * numerator + denominator / 2) / denominator;
            u32::try_from(part).unwrap_or(u32::MAX)
        }))
    }

    pub(super) fn sum(&self) -> u32 {
        self.0.iter().fold(0, |sum, number| sum.saturating_add(*number))
    }
}

impl Period {
    const ALL: [Self; PERIODS] = [Self::Hour, Self::Day, Self::Month];

    const fn ms(self) -> u64 {
        const HOUR: u64 = 3_600_000;
        match self {
            Self::Hour => HOUR,
            Self::Day => 24 * HOUR,
            Self::Month => 30 * 24 * HOUR,
        }
    }

    /// Returns the number of whole periods since 1970, which identifies the current interval.
    fn interval_at(self, now: UnixMs) -> u32 {
        u32::try_from(now.0 / self.ms()).unwrap_or(u32::MAX)
    }
}

impl History {
    pub(super) fn add(&mut self, counts: Counts, now: UnixMs) {
        for (window, period) in self.0.iter_mut().zip(Period::ALL) {
            window.advance(period.interval_at(now));
            window.current.add(counts);
        }
    }

    /// Merges the history that another node has of the same client. Both have counted mostly the
    /// same events, so the larger number counts, not the sum.
    pub(super) fn merge(&mut self, other: Self) {
        for (window, mut other) in self.0.iter_mut().zip(other.0) {
            window.advance(other.interval);
            other.advance(window.interval);
            window.previous.combine(other.previous, u32::max);
            window.current.combine(other.current, u32::max);
        }
    }

    /// Takes back events that were added a moment ago.
    pub(super) fn subtract(&mut self, counts: Counts) {
        self.0.iter_mut().for_each(|window| window.current.combine(counts, u32::saturating_sub));
    }

    /// Returns the events of the last hour, day or month.
    #[must_use]
    pub fn counts(&self, period: Period, now: UnixMs) -> Counts {
        let mut window = self.0[period as usize];
        window.advance(period.interval_at(now));
        window.estimate(period, now)
    }

    /// Returns the history as a flat list, for files and for other nodes.
    #[must_use]
    pub fn to_numbers(&self) -> Vec<u32> {
        let mut numbers = Vec::with_capacity(HISTORY_NUMBERS);
        for window in &self.0 {
            numbers.push(window.interval);
            numbers.extend(window.previous.0);
            numbers.extend(window.current.0);
        }
        numbers
    }

    /// Reverses [`Self::to_numbers`]. Returns `None` if the list has the wrong length.
    #[must_use]
    pub fn from_numbers(numbers: &[u32]) -> Option<Self> {
        if numbers.len() != HISTORY_NUMBERS {
            return None;
        }
        let mut history = Self::default();
        for (window, numbers) in history.0.iter_mut().zip(numbers.chunks(1 + 2 * CLIENT_EVENTS)) {
            *window = Window::from_numbers(numbers)?;
        }
        Some(history)
    }
}

impl Window {
    /// Estimates the events in the period before `now`, to which the window must have advanced.
    fn estimate(&self, period: Period, now: UnixMs) -> Counts {
        let length = period.ms();
        let overlap = length - now.0 % length;
        let mut sum = self.current;
        sum.add(self.previous.scaled(overlap, length));
        sum
    }

    /// Reads the interval, the previous counts and the current counts, in this order.
    fn from_numbers(numbers: &[u32]) -> Option<Self> {
        let (interval, counts) = numbers.split_first()?;
        let (previous, current) = counts.split_at_checked(CLIENT_EVENTS)?;
        Some(Self {
            interval: *interval,
            previous: Counts(previous.try_into().ok()?),
            current: Counts(current.try_into().ok()?),
        })
    }

    /// Begins a new interval if the last one has ended. The clocks of nodes differ, so `interval`
    /// may also be a little behind.
    fn advance(&mut self, interval: u32) {
        match interval.saturating_sub(self.interval) {
            0 => return,
            1 => self.previous = self.current,
            _ => self.previous = Counts::default(),
        }
        self.interval = interval;
        self.current = Counts::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    #[test]
    fn acts_count_for_an_hour_a_day_and_a_month() {
        let mut history = History::default();
        let start = UnixMs(1_000_000 * HOUR);
        history.add(Counts([10, 0, 4, 0, 0]), start);
        let at = |hours: f64, period| {
            let now = UnixMs(start.0 + (hours * HOUR as f64) as u64);
            history.counts(period, now).0
        };
        assert_eq!(at(0.9, Period::Hour), [10, 0, 4, 0, 0]);
        assert_eq!(at(1.5, Period::Hour), [5, 0, 2, 0, 0]);
        assert_eq!(at(2.0, Period::Hour), [0; CLIENT_EVENTS]);
        assert_eq!(at(2.0, Period::Day), [10, 0, 4, 0, 0]);
        assert_eq!(at(48.0, Period::Day), [0; CLIENT_EVENTS]);
        assert_eq!(at(48.0, Period::Month), [10, 0, 4, 0, 0]);
        assert_eq!(at(60.0 * 24.0, Period::Month), [0; CLIENT_EVENTS]);
    }

    #[test]
    fn clock_that_is_behind_changes_nothing() {
        let mut history = History::default();
        history.add(ClientEvent::Spam.count(), UnixMs(10 * HOUR));
        history.add(ClientEvent::Spam.count(), UnixMs(9 * HOUR));
        assert_eq!(history.counts(Period::Hour, UnixMs(10 * HOUR)).get(ClientEvent::Spam), 2);
    }

    #[test]
    fn history_survives_a_file() {
        let mut history = History::default();
        history.add(Counts([1, 2, 3, 4, 5]), UnixMs(10 * HOUR));
        history.add(Counts([u32::MAX; CLIENT_EVENTS]), UnixMs(11 * HOUR));
        let numbers = history.to_numbers();
        assert_eq!(numbers.len(), HISTORY_NUMBERS);
        assert_eq!(History::from_numbers(&numbers), Some(history));
        assert_eq!(History::from_numbers(&numbers[1..]), None);
    }
}
