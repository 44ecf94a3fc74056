//! Finds a user and a password in a file with the format of Postfix's `smtp_sasl_password_maps`.
//!
//! Each entry is `KEY USER:PASSWORD`, and may continue on indented lines. A key is a sender
//! (`anna@example.org` or `@example.org`), a host or gateway with an optional port
//! (`smtp.example.org` or `[smtp.example.org]:587`), or `*`. The most specific match wins.

use ppsw_mail::AddrSpec;
use zeroize::Zeroizing;

/// Names of ports that keys may have instead of numbers.
const SERVICES: [(&str, u16); 4] =
    [("smtp", 25), ("smtps", 465), ("submissions", 465), ("submission", 587)];

/// The connection for which credentials are needed.
#[derive(Clone, Copy, Debug)]
pub(super) struct CredentialQuery<'a> {
    /// The envelope sender. It is empty if credentials are not chosen by sender.
    pub(super) sender: &'a str,
    pub(super) host: &'a str,
    /// The domain whose MX records name the host, if a route says so.
    pub(super) gateway: Option<&'a str>,
    pub(super) port: u16,
}

/// The number of a malformed line. Its text is never shown, because it may be a password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {0}: expected KEY USER:PASSWORD")]
pub(super) struct BadLine(usize);

/// Kinds of keys, the most specific one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum MatchKind {
    Sender,
    /// The sender without the `+suffix` of its local part.
    SenderWithoutSuffix,
    SenderDomain,
    HostAndPort,
    Host,
    GatewayAndPort,
    Gateway,
    Any,
}

/// A key that names a host or a gateway.
#[derive(Clone, Copy)]
struct HostKey<'a> {
    name: &'a str,
    port: Option<&'a str>,
}

impl<'a> HostKey<'a> {
    /// Parses `name` or `[name]`, with an optional `:port`.
    fn parse(key: &'a str) -> Self {
        if let Some(bracketed) = key.strip_prefix('[')
            && let Some((name, rest)) = bracketed.split_once(']')
        {
            return Self { name: without_ipv6_tag(name), port: rest.strip_prefix(':') };
        }
        match key.split_once(':') {
            Some((name, port)) => Self { name, port: Some(port) },
            None => Self { name: key, port: None },
        }
    }
}

fn without_ipv6_tag(name: &str) -> &str {
    match name.split_once(':') {
        Some((tag, address)) if tag.eq_ignore_ascii_case("ipv6") => address,
        _ => name,
    }
}

/// An entry whose key matches the connection.
struct MatchingEntry {
    kind: MatchKind,
    line_number: usize,
    /// The text after the key, which should be `USER:PASSWORD`.
    value: Zeroizing<String>,
}

impl CredentialQuery<'_> {
    /// Returns the way in which a key matches this connection, if it does.
    fn match_key(&self, key: &str) -> Option<MatchKind> {
        if key == "*" {
            return Some(MatchKind::Any);
        }
        if let Some((local, domain)) = AddrSpec::new(key).parts() {
            return self.match_sender(local, domain);
        }
        self.match_host(HostKey::parse(key))
    }

    fn match_host(&self, key: HostKey<'_>) -> Option<MatchKind> {
        let HostKey { name, port } = key;
        if port.is_some_and(|port| port_number(port) != Some(self.port)) {
            None
        } else if is_same_name(name, self.host) {
            Some(if port.is_some() { MatchKind::HostAndPort } else { MatchKind::Host })
        } else if self.gateway.is_some_and(|gateway| is_same_name(name, gateway)) {
            Some(if port.is_some() { MatchKind::GatewayAndPort } else { MatchKind::Gateway })
        } else {
            None
        }
    }

    fn match_sender(&self, local: &str, domain: &str) -> Option<MatchKind> {
        let (sender_local, sender_domain) = AddrSpec::new(self.sender).parts()?;
        if !is_same_name(domain, sender_domain) {
            return None;
        }
        let base = sender_local.split_once('+').map_or(sender_local, |(base, _)| base);
        if local.eq_ignore_ascii_case(sender_local) {
            Some(MatchKind::Sender)
        } else if local.eq_ignore_ascii_case(base) {
            Some(MatchKind::SenderWithoutSuffix)
        } else if local.is_empty() {
            Some(MatchKind::SenderDomain)
        } else {
            None
        }
    }
}

fn is_same_name(a: &str, b: &str) -> bool {
    a.trim_end_matches('.').eq_ignore_ascii_case(b.trim_end_matches('.'))
}

fn port_number(port: &str) -> Option<u16> {
    for (name, number) in SERVICES {
        if name.eq_ignore_ascii_case(port) {
            return Some(number);
        }
    }
    port.parse().ok()
}

/// Whether a line is neither empty nor a comment.
fn is_entry(line: &str) -> bool {
    !matches!(line.trim().chars().next(), None | Some('#'))
}

/// Returns the user and the password of the most specific entry. Of equal ones, the first counts.
///
/// # Errors
/// That entry is malformed. Lines for other hosts and senders do not matter.
pub(super) fn find(
    text: &str,
    query: CredentialQuery<'_>,
) -> Result<Option<(String, Zeroizing<String>)>, BadLine> {
    let Some(MatchingEntry { line_number, value, .. }) = most_specific_entry(text, query) else {
        return Ok(None);
    };
    let Some((user, password)) = value.split_once(':') else { return Err(BadLine(line_number)) };
    if user.is_empty() || value.contains('\0') {
        return Err(BadLine(line_number));
    }
    Ok(Some((user.to_owned(), Zeroizing::new(password.to_owned()))))
}

/// Returns the first of the most specific entries. A more specific [`MatchKind`] compares as less.
fn most_specific_entry(text: &str, query: CredentialQuery<'_>) -> Option<MatchingEntry> {
    let mut lines = (1_usize..).zip(text.lines()).filter(|(_, line)| is_entry(line)).peekable();
    let mut best: Option<MatchingEntry> = None;
    while let Some((line_number, first_line)) = lines.next() {
        let mut entry = Zeroizing::new(first_line.to_owned());
        while let Some((_, continuation)) = lines.next_if(|(_, line)| line.starts_with([' ', '\t']))
        {
            entry.push_str(continuation);
        }
        let (key, value) =
            entry.trim().split_once([' ', '\t']).unwrap_or_else(|| (entry.trim(), ""));

        // If the space after this host's key was forgotten, the line counts as the weakest match.
        // It is then reported as malformed, unless another entry wins.
        let lacks_separator =
            value.is_empty() && key.trim_start_matches('[').starts_with(query.host);
        let kind = match query.match_key(key) {
            Some(kind) => kind,
            None if lacks_separator => MatchKind::Any,
            None => continue,
        };
        if best.as_ref().is_none_or(|best| kind < best.kind) {
            let value = Zeroizing::new(value.trim_start().to_owned());
            best = Some(MatchingEntry { kind, line_number, value });
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "\
# Providers
relay.example host:1
[Relay.example]:submission port:a: b#c
relay.example second:1
[ipv6:2001:db8::1]:25 six:1
provider.example
    # between the lines
    gateway:1
@shop.example domain:1
anna@shop.example anna:1
anna+x@shop.example suffix:1
";

    fn found(text: &str, sender: &str, host: &str, port: u16) -> Result<String, BadLine> {
        let gateway = host.strip_prefix("mx.");
        let pair = find(text, CredentialQuery { sender, host, gateway, port })?;
        Ok(pair.map_or_else(String::new, |(user, password)| format!("{user}/{}", *password)))
    }

    #[test]
    fn most_specific_entry_counts() {
        for (sender, host, port, expected) in [
            ("", "relay.example", 25, "host/1"),
            ("", "relay.example.", 587, "port/a: b#c"),
            ("", "2001:db8::1", 25, "six/1"),
            ("", "2001:db8::1", 26, ""),
            ("", "mx.provider.example", 25, "gateway/1"),
            ("", "a.relay.example", 25, ""),
            ("", "shop.example", 25, ""),
            ("ben@shop.example", "relay.example", 587, "domain/1"),
            ("Anna+y@SHOP.example", "relay.example", 587, "anna/1"),
            ("anna+x@shop.example", "other.example", 25, "suffix/1"),
            ("anna@relay.example", "other.example", 25, ""),
        ] {
            assert_eq!(
                found(FILE, sender, host, port).unwrap(),
                expected,
                "{sender} {host}:{port}"
            );
        }
        assert_eq!(found("* any:1\nb b:1", "", "a", 25).unwrap(), "any/1");
        assert_eq!(found("* any:1\nb b:1", "", "b", 25).unwrap(), "b/1");
    }

    #[test]
    fn bad_lines_stop_only_the_mail_of_their_host() {
        for text in ["a u:p\n[b]:25u:p", "a u:p\nb secret", "a u:p\nb :secret", "a u:p\nb u:\0"] {
            assert_eq!(found(text, "", "a", 25).unwrap(), "u/p");
            assert_eq!(found(text, "", "b", 25), Err(BadLine(2)));
            assert_eq!(found(text, "", "c", 25).unwrap(), "");
        }
    }
}
