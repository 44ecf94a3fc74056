//! Parses the values for a new policy. None of the results needs quoting in a policy or a table.

use std::{
    net::{IpAddr, Ipv4Addr},
    num::NonZeroU16,
    str::FromStr,
};

use ipnet::IpNet;
use ppsw_mail::{canonical, smtp::address::is_domain};

/// Longest name in the DNS (RFC 1035 section 2.3.4).
const NAME_BYTES_MAX: usize = 253;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidValue {
    #[error("expected a fully qualified name, such as example.edu or mx.example.edu")]
    Name,
    #[error("expected an IP address, or a network such as 10.0.0.0/8")]
    Network,
    #[error("expected {} or {}", .0.trunc(), .0.addr())]
    HostBitsSet(IpNet),
}

/// Parses a domain or host name.
pub(crate) fn dns_name(text: &str) -> Result<String, InvalidValue> {
    let name = canonical(text);
    let is_qualified =
        name.rsplit_once('.').is_some_and(|(_, last)| last.starts_with(char::is_alphabetic));
    let has_stray_hyphen =
        name.split('.').any(|label| label.starts_with('-') || label.ends_with('-'));
    let fits_dns = name.is_ascii() && name.len() <= NAME_BYTES_MAX;
    if is_domain(&name) && is_qualified && fits_dns && !has_stray_hyphen {
        return Ok(name.into_owned());
    }
    Err(InvalidValue::Name)
}

/// Parses an IP address, or a network in CIDR notation.
pub(crate) fn network(text: &str) -> Result<IpNet, InvalidValue> {
    let text = text.trim();
    if let Ok(address) = text.parse::<IpAddr>() {
        return Ok(address.into());
    }
    match text.parse::<IpNet>() {
        Ok(network) if network == network.trunc() => Ok(network),
        Ok(network) => Err(InvalidValue::HostBitsSet(network)),
        Err(_) => Err(InvalidValue::Network),
    }
}

/// Parses the user name with which a relay logs in to its provider.
pub(crate) fn login(text: &str) -> Result<String, &'static str> {
    let is_plain = text.chars().all(|c| c.is_alphanumeric() || "@._+-=/".contains(c));
    if text.is_empty() || !is_plain {
        return Err(
            "expected letters, digits and @._+-=/; for another name, edit auth-user in the policy afterwards",
        );
    }
    Ok(text.to_owned())
}

/// The server through which a relay sends all mail.
#[derive(Clone, Debug)]
pub(crate) struct Provider {
    pub(super) host: String,
    pub(super) port: Option<NonZeroU16>,
}

impl FromStr for Provider {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected HOST or HOST:PORT, such as smtp.provider.example:587";
        let (host, port) = match text.split_once(':') {
            Some((host, port)) => (host, Some(port.parse().map_err(|_| EXPECTED)?)),
            None => (text, None),
        };
        // People copy the value of Postfix's relayhost, which has brackets.
        let host = host.trim_start_matches('[').trim_end_matches(']');
        if host.parse::<Ipv4Addr>().is_ok() {
            return Ok(Self { host: host.to_owned(), port });
        }
        Ok(Self { host: dns_name(host).map_err(|_| EXPECTED)?, port })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked_and_made_canonical() {
        assert_eq!(dns_name("Bücher.Test.").unwrap(), "xn--bcher-kva.test");
        let long = "a.".repeat(126) + "test";
        for wrong in ["", "mx", "../a.test", "a\".test", "*.test", "a-.test", "192.0.2.1", &long] {
            assert!(dns_name(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn values_that_would_change_the_policy_are_refused() {
        for wrong in ["", "a\" tls=\"none", "{sender}", "a.test b.test", "10.0.0.1\n0.0.0.0/0"] {
            assert!(login(wrong).is_err(), "{wrong}");
            assert!(network(wrong).is_err(), "{wrong}");
            assert!(wrong.parse::<Provider>().is_err(), "{wrong}");
        }
    }
}
