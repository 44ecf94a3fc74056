//! Parses and prints durations and times. Durations are written as `30s`, `5m`, `2h`, `1d`, or a number of seconds.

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

/// Parses a past duration, or a time, which is in UTC unless it says otherwise.
pub(crate) fn time(text: &str) -> Result<Time, String> {
    if let Ok(ago) = duration(text) {
        return Ok(Time::Ago(ago));
    }
    let in_utc = |time: jiff::civil::DateTime| time.to_zoned_datetime(jiff::tz::TimeZone::UTC);
    let time = text
        .parse::<jiff::Timestamp>()
        .or_else(|_| text.parse().and_then(in_utc).map(|time| time.timestamp()));
    let unix_ms = time.ok().and_then(|time| u64::try_from(time.as_millisecond()).ok());
    unix_ms.map(Time::At).ok_or_else(|| {
        "expected a past duration like 2h or 7d, or a time in UTC like 2026-11-23 or 2026-11-23T20:00"
            .to_owned()
    })
}

/// Parses an age: `2h` means older than two hours, `-2h` younger.
pub(crate) fn age(text: &str) -> Result<Age, String> {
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

/// RFC 3339 in UTC, always with milliseconds, so that lines sort as text.
pub(crate) fn moment(unix_ms: u64) -> serde_json::Value {
    let time = i64::try_from(unix_ms).ok().map(jiff::Timestamp::from_millisecond);
    time.and_then(Result::ok).map(|time| format!("{time:.3}")).into()
}

/// The time of day in UTC, with milliseconds.
pub(crate) fn clock(unix_ms: u64) -> String {
    let (seconds, ms) = (unix_ms / 1000 % 86_400, unix_ms % 1000);
    format!("{:02}:{:02}:{:02}.{ms:03}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// The time of this machine.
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
        assert_eq!(age("-1d"), Ok(Age::Younger(Duration::from_secs(86_400))));
        assert!(age("-0").unwrap_err().contains("greater than 0"));
        assert!(age("").is_err() && age("-").is_err());
        for (text, expected) in [
            ("2h", Time::Ago(Duration::from_secs(7200))),
            ("1970-01-02", Time::At(86_400_000)),
            ("1970-01-02 00:01", Time::At(86_460_000)),
            ("1970-01-02T01:00:00+01:00", Time::At(86_400_000)),
        ] {
            assert_eq!(time(text), Ok(expected), "{text}");
        }
        assert!(time("").is_err() && time("yesterday").unwrap_err().contains("2026-11-23"));
        assert!(duration("soon").unwrap_err().contains("30s"));
        assert_eq!(span(3_661_000), "1h01m");
        assert_eq!(moment(1_764_424_951_100), "2025-11-29T14:02:31.100Z");
    }
}
