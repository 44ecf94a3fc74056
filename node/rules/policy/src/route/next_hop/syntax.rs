//! Parses the values of Postfix's transport(5) and `smtp_tls_policy_maps`.

use std::{net::IpAddr, path::PathBuf};

use ppsw_mail::{canonical, smtp::address::is_ascii_label};

use crate::{
    language::{
        filled::Span,
        slots::{Misfit, OpenName, check_host},
    },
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
    /// The table is right, but cannot be used for this address.
    #[error(transparent)]
    Misfit(#[from] Misfit),
}

/// The way in which an entry disposes of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposition {
    /// Delivery by the transport with this index.
    Transport(usize),
    Error,
    Retry,
    Discard,
}

/// Splits `TRANSPORT:NEXTHOP`. Either part may be empty; without a transport, the disposition is
/// `None`.
pub(crate) fn entry<'v>(
    value: Span<'v>,
    transports: &[Transport],
) -> Result<(Option<Disposition>, Span<'v>), BadValue> {
    let (transport_part, rest) =
        value.split_once(&[':']).unwrap_or_else(|| (value, Span::default()));
    let name = transport_part.shown();
    if let Some(index) = transports.iter().position(|transport| transport.name == name) {
        return Ok((Some(Disposition::Transport(index)), rest.trim()));
    }

    let disposition = match name {
        "" => None,
        "error" => Some(Disposition::Error),
        "retry" => Some(Disposition::Retry),
        "discard" => Some(Disposition::Discard),
        // In a map, the colon of `KEY :NEXTHOP` separates the value from the key, and is lost.
        _ if name.contains(['[', '.']) => return Ok((None, value)),
        // The unknown name contains client input, so the table is not at fault.
        _ if transport_part.written().is_none() => {
            return Err(Misfit::new(name, "the name of a transport").into());
        }
        _ => return Err(BadValue::Transport(name.to_owned())),
    };
    Ok((disposition, rest.trim()))
}

/// Returns the transport in `TRANSPORT:NEXTHOP`, if a capture is part of it.
pub(crate) fn open_transport(value: Span<'_>) -> Option<OpenName> {
    OpenName::of(value.split_once(&[':']).map_or(value, |(name, _)| name))
}

/// A next hop.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Hop {
    /// The next hop as it is written, which is also its key in tables of TLS levels.
    pub(crate) text: String,
    pub(crate) host: String,
    pub(crate) port: Option<u16>,
    /// The host is a domain whose MX records count.
    pub(crate) by_mx: bool,
    /// The name or port, if it contains client input. The relay guard examines it.
    pub(crate) open_name: Option<OpenName>,
}

/// Parses next hops that are separated by commas or blanks.
pub(crate) fn hops(text: Span<'_>) -> Result<Vec<Hop>, BadValue> {
    let mut hops = Vec::new();
    for word in text.split(&[',', ' ', '\t']).filter(|word| !word.is_empty()) {
        if hops.len() == limits::MX_HOSTS_MAX {
            return Err(BadValue::TooMany);
        }
        check_host(word)?;
        let text = word.meaning();
        let Some(hop) = parse_hop(&text) else { return Err(invalid_hop_error(word)) };
        hops.push(Hop { open_name: OpenName::of_host(word), ..hop });
    }
    Ok(hops)
}

/// Returns the error for a word that is not a valid next hop.
fn invalid_hop_error(word: Span<'_>) -> BadValue {
    // If the word is valid with "1" in place of each value from the client, the table is correct.
    if parse_hop(&with_dummy_values(word)).is_some() {
        Misfit::new(word.shown(), "a next hop").into()
    } else if word.written_start().starts_with("unix:") {
        BadValue::Socket(word.shown().to_owned())
    } else {
        BadValue::Hop(word.shown().to_owned())
    }
}

/// Replaces each value from the client by "1", which is valid in a name, an address and a port.
fn with_dummy_values(word: Span<'_>) -> String {
    word.runs().map(|run| if run.origin.is_some() { "1" } else { run.text }).collect()
}

/// Parses `DOMAIN`, `[HOST]` or `[ADDRESS]`, each with an optional `:PORT`. As in Postfix, brackets
/// turn off the MX lookup.
fn parse_hop(text: &str) -> Option<Hop> {
    let (host, port) = split_port(text.strip_prefix("inet:").unwrap_or(text));
    let port = match port {
        None => None,
        Some(port) => Some(port_number(port)?),
    };

    let in_brackets = host.strip_circumfix('[', ']');
    let name = canonical(in_brackets.unwrap_or(host));
    if let Ok(address) = name.strip_prefix("ipv6:").unwrap_or(&name).parse::<IpAddr>() {
        // Without brackets, the end of an IPv6 address could be a port.
        if in_brackets.is_none() && address.is_ipv6() {
            return None;
        }
        let host = address.to_string();
        return Some(Hop { text: text.to_owned(), host, port, by_mx: false, open_name: None });
    }

    if !name.split('.').all(is_ascii_label) {
        return None;
    }
    let by_mx = in_brackets.is_none();
    Some(Hop { text: text.to_owned(), host: name.into_owned(), port, by_mx, open_name: None })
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

/// Parses `LEVEL [match=NAMES] [tafile=/PATH]`. Only levels that verify may have the attributes.
pub(crate) fn tls_policy(text: &str) -> Result<TlsPolicy, BadValue> {
    let mut words = text.split_whitespace();
    let level = parse_level(words.next().unwrap_or_default())?;
    let mut policy = TlsPolicy { level, names: None, ca_file: None };
    for word in words {
        if level != Tls::Verify {
            return Err(BadValue::Level(text.to_owned()));
        }
        match word.split_once('=') {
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

fn parse_level(text: &str) -> Result<Tls, BadValue> {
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
            let found = parse_hop(text);
            assert_eq!(
                found.as_ref().map(|hop| (&*hop.host, hop.port, hop.by_mx)),
                expected,
                "{text}"
            );
        }
        assert!(matches!(hops("unix:private/lmtp".into()), Err(BadValue::Socket(_))));
        assert_eq!(hops("a ".repeat(26).as_str().into()), Err(BadValue::TooMany));
    }
}
