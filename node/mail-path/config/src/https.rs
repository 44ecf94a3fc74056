//! `[https_domains]`: limits for fetching the aliases of managed domains from web servers.

use std::{ops::RangeInclusive, time::Duration};

use ppsw_base::units::format_duration;
use ppsw_sys::limits;
use serde::{Deserialize, Serialize};

use super::values;

/// Default of `period`.
const FETCH_PERIOD: Duration = Duration::from_secs(3_600);

/// Minimum of `period`. More frequent fetches are a burden even for a web server of our own.
const FETCH_PERIOD_MIN: Duration = Duration::from_secs(10);

/// Maximum of `period`. Managers should not wait longer than a day for their changes.
const FETCH_PERIOD_MAX: Duration = Duration::from_secs(24 * 3_600);

/// Default of `connect_time`.
const FETCH_CONNECT_TIME: Duration = Duration::from_secs(20);

/// Default of `fetch_time`: enough for half a megabyte over a slow line.
const FETCH_TIME: Duration = Duration::from_secs(120);

/// Minimum of `connect_time` and `fetch_time`. With less, fetches from healthy but distant servers
/// fail.
const FETCH_TIME_MIN: Duration = Duration::from_secs(1);

/// Maximum of `connect_time` and `fetch_time`. With more, a server that hangs would occupy one of
/// the concurrent fetches for much of an hour.
const FETCH_TIME_MAX: Duration = Duration::from_secs(600);

/// Default of `size_max`: some hundred thousand short lines.
const FETCH_BYTES: u64 = 8 << 20;

/// Minimum of `size_max`: a page of text.
const FETCH_BYTES_MIN: u64 = 4 << 10;

/// Maximum of `size_max`, because the file is held in memory.
const FETCH_BYTES_MAX: u64 = 64 << 20;

/// Minimum of `report_period`. Managers who want a report earlier can ask for a check.
const REPORT_PERIOD_MIN: Duration = Duration::from_secs(3_600);

/// Maximum of `report_period`. A longer one would mean never.
const REPORT_PERIOD_MAX: Duration = Duration::from_secs(366 * 24 * 3_600);

documented! {
/// Limits for fetching the aliases of managed domains. Use the same values on all nodes: the leader of
/// the control group does the fetching, and any node may become it.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpsConfig {
    /// Interval between fetches of a domain: `10s` to `1day`.
    #[serde(deserialize_with = "values::period", serialize_with = "values::show_period")]
    pub period: Duration,
    /// Timeout for connecting, including the TLS handshake: `1s` to `10m`.
    #[serde(deserialize_with = "values::period", serialize_with = "values::show_period")]
    pub connect_time: Duration,
    /// Timeout for a complete fetch: `1s` to `10m`.
    #[serde(deserialize_with = "values::period", serialize_with = "values::show_period")]
    pub fetch_time: Duration,
    /// Maximum file size: `4K` to `64M`.
    #[serde(deserialize_with = "values::bytes", serialize_with = "values::show_bytes")]
    pub size_max: u64,
    /// Interval between reports to a domain's managers, which are sent only if there are warnings: `1h`
    /// to a year.
    #[serde(deserialize_with = "values::period", serialize_with = "values::show_period")]
    pub report_period: Duration,
}
}

impl Default for HttpsConfig {
    fn default() -> Self {
        Self {
            period: FETCH_PERIOD,
            connect_time: FETCH_CONNECT_TIME,
            fetch_time: FETCH_TIME,
            size_max: FETCH_BYTES,
            report_period: limits::REPORT_PERIOD,
        }
    }
}

/// A value in `[https_domains]` that is out of range.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum HttpsError {
    #[error(
        "https_domains: {name} = \"{}\": expected \"{}\" to \"{}\"",
        format_duration(*.value),
        format_duration(*.allowed.start()),
        format_duration(*.allowed.end())
    )]
    Duration { name: &'static str, value: Duration, allowed: RangeInclusive<Duration> },
    #[error("https_domains: size_max = {0}: expected {FETCH_BYTES_MIN} to {FETCH_BYTES_MAX}")]
    Size(u64),
}

impl HttpsConfig {
    /// Checks that all values are within their limits.
    pub(super) fn check(&self) -> Result<(), HttpsError> {
        check_duration("period", self.period, FETCH_PERIOD_MIN..=FETCH_PERIOD_MAX)?;
        check_duration("connect_time", self.connect_time, FETCH_TIME_MIN..=FETCH_TIME_MAX)?;
        check_duration("fetch_time", self.fetch_time, FETCH_TIME_MIN..=FETCH_TIME_MAX)?;
        check_duration("report_period", self.report_period, REPORT_PERIOD_MIN..=REPORT_PERIOD_MAX)?;
        if !(FETCH_BYTES_MIN..=FETCH_BYTES_MAX).contains(&self.size_max) {
            return Err(HttpsError::Size(self.size_max));
        }
        Ok(())
    }
}

fn check_duration(
    name: &'static str,
    value: Duration,
    allowed: RangeInclusive<Duration>,
) -> Result<(), HttpsError> {
    if !allowed.contains(&value) {
        return Err(HttpsError::Duration { name, value, allowed });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_sizes_have_bounds() {
        let parsed = |text: &str| toml::from_str::<HttpsConfig>(text).map_err(|e| e.to_string());
        let checked = |text: &str| parsed(text).unwrap().check();
        assert_eq!(checked(""), Ok(()));
        let short = "period = \"10s\"\nconnect_time = \"1s\"\nfetch_time = \"2s\"\nsize_max = \"64K\"\n\
                     report_period = \"1h\"";
        assert_eq!(checked(short), Ok(()));
        assert_eq!(parsed(short).unwrap().size_max, 65_536);
        for (text, expected) in [
            ("period = \"1s\"", "period = \"1s\": expected \"10s\" to \"1day\""),
            ("period = \"2days\"", "period"),
            ("connect_time = \"0s\"", "connect_time"),
            ("fetch_time = \"1h\"", "fetch_time"),
            ("report_period = \"1m\"", "report_period"),
            ("size_max = \"1G\"", "size_max"),
        ] {
            let why = checked(text).unwrap_err().to_string();
            assert!(why.contains(expected), "{text}: {why}");
        }
        assert!(parsed("perid = \"1h\"").unwrap_err().contains("perid"));
    }
}
