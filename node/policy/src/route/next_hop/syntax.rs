//! Parses the values of Postfix's transport(5) and `smtp_tls_policy_maps`.

use std::{net::IpAddr, path::PathBuf};

use ppsw_mail::canonical;

use crate::{
    limits,
    route::{
        certificate_names::{BadNames, NamePatterns},
        destination::Tls,
        router::Transport,
    },
};

/// The reason why a value cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadValue {
    #[error(
        "there is no transport {0:?}; define it in the block `transports`, as in smtp {0:?}, or write error, retry or discard"
    )]
    Transport(String),
    #[error(
        "{0:?} is not a next hop; write DOMAIN, [HOST] or [ADDRESS], each optionally with :PORT"
    )]
    Hop(String),
    #[error("{0:?} is a Unix socket; name a transport that has it as its `socket`")]
    Socket(String),
    #[error("a route has at most {max} next hops", max = limits::MX_HOSTS_MAX)]
    TooMany,
    #[error("{0:?} is not a TLS level; write only none, may, dane, encrypt, verify or secure")]
    Level(String),
    #[error("expected match=NAMES or tafile=/PATH, each at most once, found {0:?}")]
    Attribute(String),
    #[error(transparent)]
    Names(#[from] BadNames),
}

/// The way in which an entry disposes of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    Transport(usize),
    Error,
    Retry,
    Discard,
}

/// Splits `TRANSPORT:NEXTHOP`. Either part may be empty.
pub(crate) fn entry<'v>(
    value: &'v str,
    transports: &[Transport],
) -> Result<(Option<Way>, &'v str), BadValue> {
    let (name, rest) = value.split_once(':').unwrap_or((value, ""));
    let way = match (transports.iter().position(|transport| transport.name == name), name) {
        (Some(index), _) => Some(Way::Transport(index)),
        (None, "") => None,
        (None, "error") => Some(Way::Error),
        (None, "retry") => Some(Way::Retry),
        (None, "discard") => Some(Way::Discard),
        // In a map, the colon of `KEY :NEXTHOP` separates the value from the key, and is lost.
        (None, _) if name.contains(['[', '.']) => return Ok((None, value)),
        (None, _) => return Err(BadValue::Transport(name.to_owned())),
    };
    Ok((way, rest.trim()))
}

/// A next hop.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Hop<'t> {
    /// As it is written, which is also its key in tables of TLS levels.
    pub(crate) text: &'t str,
    pub(crate) host: String,
    pub(crate) port: Option<u16>,
    /// The host is a domain whose MX records count.
    pub(crate) by_mx: bool,
}

/// Parses next hops that are separated by commas or blanks.
pub(crate) fn hops(text: &str) -> Result<Vec<Hop<'_>>, BadValue> {
    let words = text.split([',', ' ', '\t']).filter(|word| !word.is_empty());
    if words.clone().count() > limits::MX_HOSTS_MAX {
        return Err(BadValue::TooMany);
    }
    let parse = |word| match hop(word) {
        Some(hop) => Ok(hop),
        None if word.starts_with("unix:") => Err(BadValue::Socket(word.to_owned())),
        None => Err(BadValue::Hop(word.to_owned())),
    };
    words.map(parse).collect()
}

fn hop(text: &str) -> Option<Hop<'_>> {
    let (host, port) = split_port(text.strip_prefix("inet:").unwrap_or(text));
    let port = match port {
        None => None,
        Some(port) => Some(port_number(port)?),
    };
    let inner = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let name = canonical(inner.unwrap_or(host));
    if let Ok(address) = name.strip_prefix("ipv6:").unwrap_or(&name).parse::<IpAddr>() {
        // Without brackets, the end of an IPv6 address could be a port.
        let is_clear = inner.is_some() || address.is_ipv4();
        return is_clear.then(|| Hop { text, host: address.to_string(), port, by_mx: false });
    }
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    };
    let is_name = name.split('.').all(is_label);
    is_name.then(|| Hop { text, host: name.into_owned(), port, by_mx: inner.is_none() })
}

/// Splits off the port of a next hop.
pub(crate) fn split_port(text: &str) -> (&str, Option<&str>) {
    match text.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
        _ => (text, None),
    }
}

fn port_number(text: &str) -> Option<u16> {
    match text {
        "smtp" => Some(25),
        "lmtp" => Some(24),
        "submission" => Some(587),
        "submissions" | "smtps" => Some(465),
        _ => text.parse().ok().filter(|port| *port > 0),
    }
}

/// Splits the value of an entry for a TLS level into the port and the level. A key of a map ends at
/// its first colon, so the port of `[host]:587 encrypt` is part of the value.
pub(crate) fn port_and_level(value: &str) -> (Option<&str>, &str) {
    match value.split_once(char::is_whitespace) {
        Some((port, level)) if port_number(port).is_some() => (Some(port), level.trim_start()),
        _ => (None, value),
    }
}

/// A value of `tls-tables`.
#[derive(Debug)]
pub(crate) struct TlsPolicy {
    pub(crate) level: Tls,
    pub(crate) names: Option<NamePatterns>,
    pub(crate) ca_file: Option<PathBuf>,
}

pub(crate) fn tls_policy(text: &str) -> Result<TlsPolicy, BadValue> {
    let mut words = text.split_whitespace();
    let level = level(words.next().unwrap_or_default())?;
    let mut policy = TlsPolicy { level, names: None, ca_file: None };
    for word in words {
        match word.split_once('=') {
            _ if level != Tls::Verify => return Err(BadValue::Level(text.to_owned())),
            Some(("match", names)) if policy.names.is_none() => {
                policy.names = Some(NamePatterns::parse(names)?);
            }
            Some(("tafile", path)) if policy.ca_file.is_none() && path.starts_with('/') => {
                policy.ca_file = Some(path.into());
            }
            _ => return Err(BadValue::Attribute(word.to_owned())),
        }
    }
    Ok(policy)
}

fn level(text: &str) -> Result<Tls, BadValue> {
    match &*text.to_ascii_lowercase() {
        "none" | "never" => Ok(Tls::Never),
        // Published TLSA records always count.
        "may" | "dane" => Ok(Tls::May),
        "encrypt" | "must" => Ok(Tls::Must),
        "verify" | "secure" => Ok(Tls::Verify),
        _ => Err(BadValue::Level(text.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_hops_are_parsed() {
        for (text, expected) in [
            ("Gw.example", Some(("gw.example", None, true))),
            ("gw.example:2525", Some(("gw.example", Some(2525), true))),
            ("[bücher.example]:submission", Some(("xn--bcher-kva.example", Some(587), false))),
            ("inet:192.0.2.1:24", Some(("192.0.2.1", Some(24), false))),
            ("[IPv6:2001:db8::1]", Some(("2001:db8::1", None, false))),
            ("[::1]:26", Some(("::1", Some(26), false))),
            ("2001:db8::1:25", None),
            ("[gw.example", None),
            ("gw.example:0", None),
            ("gw.example/mx", None),
            ("[]", None),
        ] {
            let found = hop(text);
            assert_eq!(
                found.as_ref().map(|hop| (&*hop.host, hop.port, hop.by_mx)),
                expected,
                "{text}"
            );
        }
        assert!(matches!(hops("unix:private/lmtp"), Err(BadValue::Socket(_))));
        assert_eq!(hops(&"a ".repeat(26)), Err(BadValue::TooMany));
    }
}
