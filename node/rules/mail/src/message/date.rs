//! Times for logs. They are in UTC, so that lines from several machines can be sorted together.

use std::time::Duration;

use jiff::{Timestamp, tz::TimeZone};
use ppsw_base::{UnixMs, units};

/// Formats a time as in RFC 3339: `2026-11-23T20:00:00.123Z`.
#[must_use]
pub fn rfc3339(time: UnixMs) -> String {
    format(time, "%Y-%m-%dT%H:%M:%S.%3fZ")
}

/// Formats times for consecutive log lines. Many are within the same second, so its text is cached.
#[derive(Debug, Default)]
pub struct Stamps {
    cached: Option<FormattedSecond>,
}

/// The cached texts for one second.
#[derive(Debug)]
struct FormattedSecond {
    /// In seconds since 1970.
    unix_seconds: u64,
    /// `2026-11-23T20:00:00.`
    rfc3339: String,
    /// `2026-11-23 20:00:00 +0000`
    log_time: String,
}

impl Stamps {
    /// Formats a time as [`rfc3339`] does, but reuses the cached text up to the milliseconds.
    pub fn rfc3339(&mut self, time: UnixMs) -> String {
        let second = self.formatted_second(time);
        // The seconds differ only if `time` is out of range and was replaced by the epoch.
        let ms = if second.unix_seconds == time.0 / 1000 { time.0 % 1000 } else { 0 };
        let mut text = String::with_capacity(second.rfc3339.len() + 4);
        text.push_str(&second.rfc3339);
        for digit in [ms / 100, ms / 10 % 10, ms % 10] {
            // Each digit is below ten, so the cast loses nothing.
            text.push(char::from(b'0' + digit as u8));
        }
        text.push('Z');
        text
    }

    /// `2026-11-23 20:00:00 +0000`, the form in which Exim begins its log lines with
    /// `log_timezone`.
    pub fn log_time(&mut self, time: UnixMs) -> &str {
        &self.formatted_second(time).log_time
    }

    /// Returns the texts for the second of `time`, and caches them. A time beyond the range of
    /// dates is replaced by the epoch.
    fn formatted_second(&mut self, time: UnixMs) -> &FormattedSecond {
        if self.cached.as_ref().is_none_or(|cached| cached.unix_seconds != time.0 / 1000) {
            self.cached = None;
        }
        self.cached.get_or_insert_with(|| {
            let time = if timestamp(time).is_some() { time } else { UnixMs(0) };
            FormattedSecond {
                unix_seconds: time.0 / 1000,
                rfc3339: format(time, "%Y-%m-%dT%H:%M:%S."),
                log_time: format(time, "%Y-%m-%d %H:%M:%S +0000"),
            }
        })
    }
}

fn format(time: UnixMs, pattern: &str) -> String {
    let timestamp = timestamp(time).unwrap_or(Timestamp::UNIX_EPOCH);
    timestamp.to_zoned_datetime(TimeZone::UTC).strftime(pattern).to_string()
}

fn timestamp(time: UnixMs) -> Option<Timestamp> {
    i64::try_from(time.0).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok())
}

/// Parses a time as Exim writes it: `1h30m`, `5d`, `0s`. Other units are refused, because older
/// nodes could not load them, and `1M` would be a month.
pub fn parse_exim_time(text: &str) -> Option<Duration> {
    const UNITS: [char; 5] = ['s', 'm', 'h', 'd', 'w'];
    for number in text.strip_suffix(UNITS)?.split(UNITS) {
        if number.is_empty() || !number.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
    }
    units::parse_duration(text).ok()
}

/// Formats a time as Exim does in its logs and settings: `2h15m`, `0s`.
pub fn exim_time(time: Duration) -> String {
    let mut seconds = time.as_secs();
    let mut out = String::new();
    for (unit, name) in [(7 * 86_400, 'w'), (86_400, 'd'), (3_600, 'h'), (60, 'm'), (1, 's')] {
        if seconds >= unit {
            out.push_str(&(seconds / unit).to_string());
            out.push(name);
            seconds %= unit;
        }
    }
    if out.is_empty() { "0s".to_owned() } else { out }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_formatted() {
        let time = UnixMs(1_795_464_000_123);
        assert_eq!(rfc3339(time), "2026-11-23T20:00:00.123Z");
        let mut stamps = Stamps::default();
        assert_eq!(stamps.log_time(time), "2026-11-23 20:00:00 +0000");
        // The same second, two later ones, and the first one again.
        for ms in [0, 7, 1_000, 61_999, -1] {
            let time = UnixMs(time.0.saturating_add_signed(ms));
            assert_eq!(stamps.rfc3339(time), rfc3339(time));
        }
        for time in [UnixMs(u64::MAX), UnixMs(0)] {
            assert_eq!(stamps.rfc3339(time), "1970-01-01T00:00:00.000Z");
            assert_eq!(rfc3339(time), "1970-01-01T00:00:00.000Z");
        }
    }
}
