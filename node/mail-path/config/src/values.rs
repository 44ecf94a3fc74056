//! Parses and prints values of `ppswd.toml`, such as durations and sizes.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ppsw_base::units::{format_duration, parse_duration, parse_size, warn_of_months};
use ppsw_policy::{Service, retry::RetryRule};
use serde::{Deserialize, Deserializer, Serializer, de::Error as _};

use crate::CONTROL_PORT;

/// Size suffixes, and the number of bits they shift by.
const UNITS: [(&str, u32); 3] = [("G", 30), ("M", 20), ("K", 10)];

pub(super) fn retry_rule<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<RetryRule>, D::Error> {
    let text = String::deserialize(deserializer)?;
    text.parse().map(Some).map_err(D::Error::custom)
}

pub(super) fn peers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    texts.iter().map(|text| parse_peer(text).map_err(D::Error::custom)).collect()
}

/// Checks the name or address of a peer, and returns it as `HOST:PORT`.
///
/// # Errors
/// A text that shows the expected form.
pub fn parse_peer(text: &str) -> Result<String, String> {
    if text.parse::<SocketAddr>().is_ok() {
        return Ok(text.to_owned());
    }
    if let Ok(address) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(SocketAddr::new(address, CONTROL_PORT).to_string());
    }
    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, port.parse::<u16>().ok()),
        None => (text, Some(CONTROL_PORT)),
    };
    // Container engines allow underscores. Only digits and dots are a mistyped address.
    let is_name = host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        && host.chars().any(|c| c.is_ascii_alphabetic());
    match port {
        Some(port) if is_name => Ok(format!("{host}:{port}")),
        _ => Err(format!(
            "expected a peer such as ppsw-2:2590, 192.0.2.2:2590 or [2001:db8::2]:2590, found {text:?}"
        )),
    }
}

pub(super) fn period<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(deserializer)?;
    parse_duration(&text).inspect(|_| warn_of_months(&text)).map_err(|e| {
        D::Error::custom(format!(
            "invalid duration {text:?}: {e}; expected a value like \"30s\" or \"7days\""
        ))
    })
}

pub(super) fn show_period<S: Serializer>(
    period: &Duration,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_duration(*period))
}

/// Parses a number of bytes, or a string with the suffix `K`, `M` or `G` (2^10, 2^20, 2^30).
pub(super) fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Bytes {
        Number(u64),
        Text(String),
    }
    let text = match Bytes::deserialize(deserializer)? {
        Bytes::Number(bytes) => return Ok(bytes),
        Bytes::Text(text) => text,
    };
    parse_size(text.strip_prefix('+').unwrap_or(&text)).ok_or_else(|| {
        D::Error::custom(format!(
            "{text:?}: expected a number of bytes, or a number with the suffix K, M or G, as in \"1000M\""
        ))
    })
}

/// Like [`bytes`], for a setting without a default.
pub(super) fn optional_bytes<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u64>, D::Error> {
    bytes(deserializer).map(Some)
}

/// Like [`bytes`], for sizes in memory.
pub(super) fn memory<'de, D: Deserializer<'de>>(deserializer: D) -> Result<usize, D::Error> {
    usize::try_from(bytes(deserializer)?).map_err(D::Error::custom)
}

/// Prints a size in the largest unit that gives a whole number.
pub(super) fn show_bytes<S: Serializer>(bytes: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    for (unit, shift) in UNITS {
        if *bytes > 0 && bytes.trailing_zeros() >= shift {
            return serializer.collect_str(&format_args!("{}{unit}", bytes >> shift));
        }
    }
    serializer.serialize_u64(*bytes)
}

pub(super) fn show_memory<S: Serializer>(bytes: &usize, serializer: S) -> Result<S::Ok, S::Error> {
    show_bytes(&u64::try_from(*bytes).unwrap_or(u64::MAX), serializer)
}

pub(super) fn service<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Service, D::Error> {
    let word = String::deserialize(deserializer)?;
    match word.as_str() {
        "smtp" => Ok(Service::Smtp),
        "submission" => Ok(Service::Submission),
        "submissions" => Ok(Service::Submissions),
        _ => Err(D::Error::unknown_variant(&word, &["smtp", "submission", "submissions"])),
    }
}
