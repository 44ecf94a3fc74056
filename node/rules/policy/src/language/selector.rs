//! Selects connections by service, port, server address and client address.
//!
//! The parameter `named_lists` holds the named lists of the policy. A list item refers to one
//! of them by its index ([`Matcher::Named`]).

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::IpNet;

use super::{
    compiler::Compiler,
    diagnostic::Errors,
    endpoints::{Endpoints, Service},
    list::{Item, Kind, List, Matcher, Subject, World},
    source::{Setting, text},
};

/// The settings that select connections.
pub(super) const WORDS: [&str; 4] = ["service", "ports", "servers", "hosts"];

/// Maximum number of words in one setting. The open-relay check tries each pair of address and port.
const WORDS_MAX: usize = 32;

/// Stands for all addresses and ports that no selector names. Selectors refuse the unspecified
/// address and port 0, so it cannot collide with a named one.
pub(super) const ELSEWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The conditions of a statement. One that is empty matches everything.
#[derive(Debug, Default)]
pub(crate) struct Selector {
    pub(super) services: Vec<Service>,
    pub(super) ports: Vec<u16>,
    pub(super) servers: Vec<IpAddr>,
    pub(crate) hosts: Option<List>,
}

impl Selector {
    /// Compiles a setting whose name is one of [`WORDS`] into the corresponding condition.
    pub(super) fn set(
        &mut self,
        setting: &Setting<'_>,
        named_lists: &[List],
        compiler: &mut Compiler<'_>,
    ) {
        match setting.name {
            "hosts" => self.hosts = Some(compile_hosts(setting, named_lists, compiler)),
            "service" => self.services = parse_services(setting, &mut compiler.errors),
            "ports" => self.ports = parse_ports(setting, &mut compiler.errors),
            _ => self.servers = parse_servers(setting, &mut compiler.errors),
        }
    }

    pub(super) fn matches(&self, endpoints: Endpoints, world: &World<'_>) -> bool {
        let server = endpoints.server.ip();
        let port = endpoints.server.port();
        let client = Subject::Host(endpoints.client, None, Some(server));
        self.matches_listener(Some(server), Some(port), endpoints.service)
            && self.hosts.as_ref().is_none_or(|hosts| hosts.holds(client, world))
    }

    /// Whether some clients of a listener may match. An address or port that is `None` can be any.
    pub(super) fn matches_listener(
        &self,
        server: Option<IpAddr>,
        port: Option<u16>,
        service: Service,
    ) -> bool {
        admits(&self.services, &service)
            && port.is_none_or(|port| admits(&self.ports, &port))
            && server.is_none_or(|server| admits(&self.servers, &server.to_canonical()))
    }

    /// Whether this matches every connection that `other` matches, as far as that is obvious.
    pub(super) fn covers(&self, other: &Self, named_lists: &[List]) -> bool {
        let has_all_hosts = match &self.hosts {
            Some(wide) => {
                other.hosts.as_ref().is_some_and(|narrow| covers_hosts(wide, narrow, named_lists))
            }
            None => true,
        };
        has_all_hosts
            && covers(&self.services, &other.services)
            && covers(&self.ports, &other.ports)
            && covers(&self.servers, &other.servers)
    }

    /// Returns the pairs of server address and port that match. For a condition that is empty, they
    /// have the value of [`ELSEWHERE`], which is the least likely to match an earlier statement.
    pub(super) fn examples(&self) -> Vec<SocketAddr> {
        let any_server = [ELSEWHERE.ip()];
        let any_port = [ELSEWHERE.port()];
        let servers = if self.servers.is_empty() { &any_server[..] } else { &self.servers[..] };
        let ports = if self.ports.is_empty() { &any_port[..] } else { &self.ports[..] };

        let mut examples = Vec::new();
        for server in servers {
            examples.extend(ports.iter().map(|port| SocketAddr::new(*server, *port)));
        }
        examples
    }
}

fn compile_hosts(setting: &Setting<'_>, named_lists: &[List], compiler: &mut Compiler<'_>) -> List {
    let hosts = compiler.list_of(Kind::Hosts, setting);
    if let Some(item) = item_needing_name(&hosts, named_lists) {
        let what =
            format!("{item:?} can never match here, because the client's name is not known yet");
        compiler.errors.help(setting.span, what, "list addresses and networks only");
    }
    hosts
}

fn parse_services(setting: &Setting<'_>, errors: &mut Errors) -> Vec<Service> {
    words(setting, "smtp, submission or submissions", errors, |word| {
        Service::WORDS.iter().find(|(name, _)| *name == word).map(|(_, service)| *service)
    })
}

fn parse_ports(setting: &Setting<'_>, errors: &mut Errors) -> Vec<u16> {
    words(setting, "a port from 1 to 65535", errors, |word| {
        word.parse().ok().filter(|port| *port != 0)
    })
}

fn parse_servers(setting: &Setting<'_>, errors: &mut Errors) -> Vec<IpAddr> {
    words(setting, "an IP address that clients connect to, without a port", errors, |word| {
        let address = word.parse::<IpAddr>().ok()?.to_canonical();
        if address.is_unspecified() { None } else { Some(address) }
    })
}

fn admits<T: PartialEq>(condition: &[T], value: &T) -> bool {
    condition.is_empty() || condition.contains(value)
}

/// Whether the condition `wide` admits all that `narrow` does. An empty one admits everything.
fn covers<T: PartialEq>(wide: &[T], narrow: &[T]) -> bool {
    wide.is_empty() || !narrow.is_empty() && narrow.iter().all(|value| wide.contains(value))
}

/// Whether one list has all hosts of another, whatever their tables contain.
fn covers_hosts(wide: &List, narrow: &List, named_lists: &[List]) -> bool {
    let Some(wide) = flattened_matchers(wide, named_lists) else { return false };
    let Some(narrow) = flattened_matchers(narrow, named_lists) else { return false };

    let nets: Vec<IpNet> = wide
        .iter()
        .filter_map(|it| if let Matcher::Net(net) = it { Some(*net) } else { None })
        .collect();
    let nets = IpNet::aggregate(&nets);
    !narrow.is_empty()
        && narrow.into_iter().all(|member| match member {
            Matcher::Net(net) => nets.iter().any(|outer| outer.contains(net)),
            Matcher::Table { .. } => wide.iter().any(|it| it.tables() == member.tables()),
            Matcher::Own => wide.iter().any(|it| matches!(it, Matcher::Own)),
            _ => false,
        })
}

/// Returns the items of a list and of the lists that it names, or `None` if any item is negated.
fn flattened_matchers<'a>(list: &'a List, named_lists: &'a [List]) -> Option<Vec<&'a Matcher>> {
    let mut pending_lists = vec![list];
    let mut seen = vec![false; named_lists.len()];
    let mut matchers = Vec::new();
    while let Some(list) = pending_lists.pop() {
        for item in &list.items {
            if item.negated {
                return None;
            }
            let Matcher::Named(index) = item.matcher else {
                matchers.push(&item.matcher);
                continue;
            };
            let is_seen = seen.get_mut(index)?;
            if !*is_seen {
                *is_seen = true;
                pending_lists.extend(named_lists.get(index));
            }
        }
    }
    Some(matchers)
}

/// Parses the words in the values of a setting. There must be at least one.
pub(super) fn words<T>(
    setting: &Setting<'_>,
    expected: &str,
    errors: &mut Errors,
    parse: impl Fn(&str) -> Option<T>,
) -> Vec<T> {
    let errors_before = errors.len();
    let mut parsed = Vec::new();
    for entry in &setting.values {
        let number = entry.value().as_integer().map(|number| number.to_string());
        let entry_text = number.as_deref().or_else(|| text(entry, expected, errors));
        for word in entry_text.unwrap_or_default().split_whitespace() {
            match parse(word) {
                Some(value) => parsed.push(value),
                None => errors.at(entry.span(), format!("expected {expected}, found {word:?}")),
            }
        }
    }
    if parsed.len() > WORDS_MAX {
        errors.at(setting.span, format!("{:?} takes at most {WORDS_MAX} words", setting.name));
    } else if parsed.is_empty() && errors.len() == errors_before {
        errors.at(setting.span, format!("{:?} is empty; expected {expected}", setting.name));
    }
    parsed
}

/// Returns the text of an item that needs the client's host name, if the list or one of the lists
/// that it names has such an item.
fn item_needing_name<'a>(list: &'a List, named_lists: &'a [List]) -> Option<&'a str> {
    let mut pending_lists = vec![list];
    let mut seen = vec![false; named_lists.len()];
    while let Some(list) = pending_lists.pop() {
        for item in &list.items {
            if let Matcher::Named(index) = item.matcher {
                // A list that contains itself is reported elsewhere.
                if seen.get(index) == Some(&false) {
                    seen[index] = true;
                    pending_lists.extend(named_lists.get(index));
                }
            } else if needs_name(item) {
                return Some(&item.text);
            }
        }
    }
    None
}

/// Whether an item tests the host name. `*` does not, because it matches every client.
fn needs_name(item: &Item) -> bool {
    let tests_address =
        matches!(item.matcher, Matcher::Net(_) | Matcher::Own | Matcher::Table { .. });
    !tests_address && !item.text.chars().all(|c| matches!(c, '!' | '*'))
}
