//! Parses the hosts of a manual route: `host`, `host:port`, `[IPv6]:port` or `domain/mx`, separated by
//! blanks or commas.

use std::{borrow::Cow, net::IpAddr};

use super::{
    notes::{Naming, Source},
    redirect::DEFER,
};
use crate::{
    language::{
        filled::Span,
        slots::{Meaning, Misfit, OpenName, check_host},
    },
    limits,
};

/// The hosts that a policy or a table names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ManualRoute {
    /// The whole route, as shown in messages.
    pub(super) text: String,
    /// Where the hosts are looked up. The keywords `bydns` and `byname` in the route change this.
    pub(super) source: Source,
    pub(super) words: Vec<Word>,
    /// The host names that contain client input. The relay guard examines them.
    pub(crate) open_names: Vec<OpenName>,
}

/// One word of a route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Word {
    pub(super) text: String,
    /// `None` if the word is invalid.
    pub(super) target: Option<RouteTarget>,
    pub(super) naming: Naming,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RouteTarget {
    /// A host name or IP address, with its port if the route names one.
    Host(String, Option<u16>),
    /// The MX hosts of this domain.
    Domain(String),
}

impl ManualRoute {
    /// Parses a route that the administrator has written in full, with no values from the client.
    pub(super) fn written(text: &str) -> Self {
        let mut route = Self::without_words(text);
        for word in text.split(SEPARATORS) {
            route.add_word(word.into());
        }
        route
    }

    /// Creates a route to one host.
    pub(super) fn to_host(host: &str, port: u16, naming: Naming) -> Self {
        let text =
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let mut route = Self::without_words(&text);
        let target = Some(RouteTarget::Host(host.to_ascii_lowercase(), Some(port)));
        route.words.push(Word { text, target, naming });
        route
    }

    /// Returns a key that only routes with the same hosts have. The text is not enough, because a
    /// name means less if a client has supplied it.
    pub(super) fn cache_key(&self) -> Cow<'_, str> {
        if self.open_names.is_empty() {
            return Cow::Borrowed(&self.text);
        }
        let namings = Vec::from_iter(self.words.iter().map(|word| word.naming));
        Cow::Owned(format!("{} {namings:?}", self.text))
    }

    /// Returns its first host or domain, unless a client has had a say in the route.
    pub(super) fn fixed_name(&self) -> Option<&str> {
        let first = self.words.first().filter(|_| self.open_names.is_empty())?;
        let (RouteTarget::Host(name, _) | RouteTarget::Domain(name)) = first.target.as_ref()?;
        Some(name)
    }

    pub(super) fn is_blank(&self) -> bool {
        self.text.trim().is_empty()
    }

    /// Whether a table has supplied [`DEFER`] for the route, or for a part of it.
    pub(super) fn defers(&self) -> bool {
        self.words.iter().any(|word| word.text.contains(DEFER))
    }

    fn without_words(text: &str) -> Self {
        let text = text.to_owned();
        Self { text, source: Source::DnsFirst, words: Vec::new(), open_names: Vec::new() }
    }

    /// Adds a host or applies a keyword. Client input never counts as a keyword, and hosts beyond
    /// the limit are ignored.
    fn add_word(&mut self, word: Span<'_>) {
        // `written` returns `None` if the word contains client input.
        match word.written() {
            _ if word.is_empty() => {}
            Some("bydns") => self.source = Source::Dns,
            Some("byname") => self.source = Source::FileFirst,
            _ if self.words.len() >= limits::MX_HOSTS_MAX => {}
            _ => {
                let domain = word.strip_suffix("/mx").or_else(|| word.strip_suffix("/MX"));
                let text = word.meaning();
                let target = match domain {
                    Some(domain) => Some(RouteTarget::Domain(domain.meaning())),
                    None => {
                        parse_host_and_port(&text).map(|(host, port)| RouteTarget::Host(host, port))
                    }
                };
                let open_name = OpenName::of_host(domain.unwrap_or(word));
                let is_service = open_name.is_none() && domain.is_none();
                let naming = if is_service { Naming::MayBeShort } else { Naming::Complete };
                self.open_names.extend(open_name);
                self.words.push(Word { text, target, naming });
            }
        }
    }
}

const SEPARATORS: [char; 3] = [' ', '\t', ','];

impl Meaning for ManualRoute {
    fn read(text: Span<'_>) -> Result<Self, Misfit> {
        let mut route = Self::without_words(text.shown());
        for word in text.split(&SEPARATORS) {
            check_host(word)?;
            if word.values().any(|value| !value.text.is_ascii()) {
                return Err(Misfit::new(word.shown(), "a host name, because it is not in ASCII"));
            }
            route.add_word(word);
        }
        Ok(route)
    }
}

/// Parses `host`, `host:port`, `192.0.2.1`, `2001:db8::1` or `[2001:db8::1]:port`.
fn parse_host_and_port(word: &str) -> Option<(String, Option<u16>)> {
    if word.parse::<IpAddr>().is_ok() {
        return Some((word.to_owned(), None));
    }
    if let Some(rest) = word.strip_prefix('[') {
        let (address, port) = rest.split_once(']')?;
        let address: IpAddr = address.parse().ok()?;
        let port = match port {
            "" => None,
            port => Some(port.strip_prefix(':')?.parse().ok()?),
        };
        return Some((address.to_string(), port));
    }
    let (host, port) = match word.split_once(':') {
        // Exim writes `host::port`, because its lists use `:` as separator.
        Some((host, port)) => (host, Some(port.strip_prefix(':').unwrap_or(port).parse().ok()?)),
        None => (word, None),
    };
    let is_name =
        host.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_'));
    if host.is_empty() || !is_name {
        return None;
    }
    Some((host.to_ascii_lowercase(), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_of_a_route_are_parsed() {
        for (word, expected) in [
            ("Mail.example", Some(("mail.example", None))),
            ("mail.example:2525", Some(("mail.example", Some(2525)))),
            ("mail.example::2525", Some(("mail.example", Some(2525)))),
            ("127.10.0.1:2424", Some(("127.10.0.1", Some(2424)))),
            ("2001:db8::1", Some(("2001:db8::1", None))),
            ("[2001:db8::1]:26", Some(("2001:db8::1", Some(26)))),
            ("mail:x", None),
            ("a/b", None),
            ("[x]", None),
            (":25", None),
        ] {
            let expected = expected.map(|(host, port)| (host.to_owned(), port));
            assert_eq!(parse_host_and_port(word), expected, "{word}");
        }
    }
}
