//! Parses and prints durations and times.
//!
//! Durations are written as `30s`, `5m`, `2h`, `1d`, or a number of seconds.

use std::time::Duration;

pub(crate) use ppsw_base::units::duration_argument as duration;
pub(crate) use ppsw_control::listing::{rfc3339, span};

/// Selects messages by age.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Age {
    Older(Duration),
    Younger(Duration),
}

/// A time, or how long ago it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Time {
    Ago(Duration),
    /// Milliseconds since 1970.
    At(u64),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a past duration like 2h or 7d, or a time in UTC like 2026-11-23 or 2026-11-23T20:00"
)]
pub(crate) struct InvalidTime;

/// Parses a past duration, or a time, which is in UTC unless it says otherwise.
pub(crate) fn parse_time(text: &str) -> Result<Time, InvalidTime> {
    if let Ok(ago) = duration(text) {
        return Ok(Time::Ago(ago));
    }
    let timestamp = parse_timestamp(text).map_err(|_| InvalidTime)?;
    let unix_ms = u64::try_from(timestamp.as_millisecond()).map_err(|_| InvalidTime)?;
    Ok(Time::At(unix_ms))
}

fn parse_timestamp(text: &str) -> Result<jiff::Timestamp, jiff::Error> {
    if let Ok(timestamp) = text.parse() {
        return Ok(timestamp);
    }
    let without_zone: jiff::civil::DateTime = text.parse()?;
    Ok(without_zone.to_zoned_datetime(jiff::tz::TimeZone::UTC)?.timestamp())
}

/// Parses an age: `2h` means older than two hours, `-2h` younger.
pub(crate) fn parse_age(text: &str) -> Result<Age, String> {
    match text.strip_prefix('-') {
        Some(younger) => match duration(younger)? {
            time if time.as_millis() == 0 => {
                Err("expected a duration greater than 0, like -5m".to_owned())
            }
            time => Ok(Age::Younger(time)),
        },
        None => duration(text.strip_prefix('+').unwrap_or(text)).map(Age::Older),
    }
}

/// Formats a time as a JSON string in RFC 3339, or as `null` if it is out of range. The string is
/// in UTC and always has milliseconds, so that lines sort as text.
pub(crate) fn moment(unix_ms: u64) -> serde_json::Value {
    let time = i64::try_from(unix_ms).ok().map(jiff::Timestamp::from_millisecond);
    time.and_then(Result::ok).map(|time| format!("{time:.3}")).into()
}

/// Formats the time of day in UTC, as in `14:02:31.100`.
pub(crate) fn clock(unix_ms: u64) -> String {
    let seconds = unix_ms / 1000 % 86_400;
    let ms = unix_ms % 1000;
    format!("{:02}:{:02}:{:02}.{ms:03}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// Returns this machine's time in milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    use ppsw_base::{Clock, SystemClock};
    SystemClock.now().0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_ages_are_parsed() {
        assert_eq!(duration("90"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("5m"), Ok(Duration::from_secs(300)));
        assert_eq!(parse_age("-1d"), Ok(Age::Younger(Duration::from_secs(86_400))));
        assert!(parse_age("-0").unwrap_err().contains("greater than 0"));
        assert!(parse_age("").is_err() && parse_age("-").is_err());
        for (text, expected) in [
            ("2h", Time::Ago(Duration::from_secs(7200))),
            ("1970-01-02", Time::At(86_400_000)),
            ("1970-01-02 00:01", Time::At(86_460_000)),
            ("1970-01-02T01:00:00+01:00", Time::At(86_400_000)),
        ] {
            assert_eq!(parse_time(text), Ok(expected), "{text}");
        }
        assert!(
            parse_time("").is_err()
                && parse_time("yesterday").unwrap_err().to_string().contains("2026-11-23")
        );
        assert!(duration("soon").unwrap_err().contains("30s"));
        assert_eq!(span(3_661_000), "1h01m");
        assert_eq!(moment(1_764_424_951_100), "2025-11-29T14:02:31.100Z");
    }
}
