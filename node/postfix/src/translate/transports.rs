//! Translates the delivery agents of `master.cf`, and the values that name them.

use ppsw_mail::AddrSpec;

use super::{
    output::{Kind, commented, duration, property},
    site::{Site, UNFINISHED, cite},
};
use crate::{
    read::{
        master::{Service, port_number},
        table::{Entry, Key},
    },
    report::Origin,
};

/// Maximum number of recipients of a transaction.
const RECIPIENTS_MAX: u64 = 100;

/// The meaning of `transport:nexthop`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// A transport of the policy, and the next hop, which may be empty.
    Transport(String, String),
    Fail(String),
    Defer(String),
    Discard,
    /// The local delivery agent.
    Local,
}

impl Target {
    pub(super) fn unfinished() -> Self {
        Self::Defer(UNFINISHED.to_owned())
    }
}

impl<'a> Site<'a> {
    /// Translates a value of a transport table.
    pub(super) fn route(&mut self, entry: &Entry) -> String {
        if self.keeps_class(entry) {
            return ":".to_owned();
        }
        if entry.value.starts_with([':', '$']) || entry.value.eq_ignore_ascii_case("dunno") {
            return entry.value.clone();
        }
        match self.target_of(&entry.value, &entry.origin) {
            Target::Transport(name, hop) => format!("{name}:{hop}"),
            Target::Fail(text) => format!("error:{text}"),
            Target::Defer(text) => format!("retry:{text}"),
            Target::Discard => "discard:".to_owned(),
            Target::Local => {
                let what = "local delivery for a domain outside mydestination has no equivalent";
                let advice =
                    "Its mail waits. Make the addresses virtual aliases, or name an LMTP server.";
                self.report.attention(&entry.origin, what, advice);
                format!("retry:{UNFINISHED}")
            }
        }
    }

    /// Whether an entry of a transport table asks for what the address class does anyway.
    pub(super) fn keeps_class(&self, entry: &Entry) -> bool {
        let is_local = |key: &str| self.is_local_domain(AddrSpec::new(key).parts_or(key).1);
        let name = entry.value.split(':').next().unwrap_or_default();
        entry.value == ":"
            || name == "local" && matches!(&entry.key, Key::Text(key) if is_local(key))
    }

    /// Translates `transport:nexthop`, and defines the transport.
    pub(super) fn target_of(&mut self, value: &str, origin: &Origin) -> Target {
        let (name, hop) = value.split_once(':').unwrap_or((value, ""));
        let hop = hop.trim();
        let service = self.agent(name);
        let program = match service {
            Some(service) => service.program.as_str(),
            None if ["error", "retry", "discard"].contains(&name) => name,
            None if !self.has_master_cf => {
                let what = format!("the transport {name} is not known without master.cf");
                let advice = "It is taken for a copy of smtp. Copy master.cf into the directory, and import again.";
                self.report.attention(origin, &what, advice);
                "smtp"
            }
            None => "",
        };
        let text = || if hop.is_empty() { "Address is undeliverable" } else { hop }.to_owned();
        let (what, advice) = match (program, service) {
            _ if let Some(server) = self.own_server(value) => (
                format!(
                    "{value} leads to Postfix's own service {}, but a node sends no mail to itself",
                    server.name
                ),
                "Apply the checks of that service when mail first arrives, name the real next hop, and import again.",
            ),
            ("error", _) if name == "retry" => return Target::Defer(text()),
            ("error", _) => return Target::Fail(text()),
            ("retry", _) => return Target::Defer(text()),
            ("discard", _) => return Target::Discard,
            ("local", _) => return Target::Local,
            ("smtp" | "lmtp", _) => {
                let kind = if program == "smtp" { Kind::Smtp } else { Kind::Lmtp };
                if hop.starts_with("unix:") {
                    let socket = self.server(hop, origin);
                    let transport = self.client_at(kind, name, service, &socket);
                    return Target::Transport(transport, String::new());
                }
                return Target::Transport(self.client(kind, name, service), hop.to_owned());
            }
            ("pipe", Some(service)) => return self.pipe(service, hop),
            ("virtual", _) => (
                "ppswitch does not write to mailboxes, as the transport virtual does".to_owned(),
                "Name an LMTP server such as Dovecot as lmtp:inet:HOST:PORT, and import again.",
            ),
            _ => (
                format!("master.cf has no delivery agent called {name:?}"),
                "Correct the name, and import again.",
            ),
        };
        self.report.attention(origin, &what, &format!("Its mail waits. {advice}"));
        Target::unfinished()
    }

    /// Defines a transport for SMTP or LMTP, and returns its name.
    pub(super) fn client(
        &mut self,
        kind: Kind,
        name: &str,
        service: Option<&'a Service>,
    ) -> String {
        self.client_at(kind, name, service, "")
    }

    /// Like [`Self::client`]. Each Unix socket gets a transport of its own.
    fn client_at(
        &mut self,
        kind: Kind,
        name: &str,
        service: Option<&'a Service>,
        socket: &str,
    ) -> String {
        let key = format!("{name}{socket}");
        if let Some(known) = self.transports.get(&key) {
            return known.clone();
        }
        let parameters = service.map_or(self.main, |service| self.main.with(&service.overrides));
        let protocol = if kind == Kind::Smtp { "smtp" } else { "lmtp" };
        let text = |suffix: &str| parameters.text(&format!("{protocol}_{suffix}"));
        let mut options = self.tls(parameters, protocol);
        let port = port_number(&text("tcp_port")).filter(|port| kind == Kind::Lmtp || *port != 25);
        let is_implicit = parameters.yes(&format!("{protocol}_tls_wrappermode"));
        options.extend(is_implicit.then(|| " tls-implicit=#true".to_owned()));
        options
            .extend(port.or_else(|| is_implicit.then_some(25)).map(|port| format!(" port={port}")));
        options.push(property(
            "helo-name",
            &text(if kind == Kind::Smtp { "helo_name" } else { "lhlo_name" }),
        ));
        let protocols = parameters.text("inet_protocols");
        let family = match (protocols.as_str(), text("address_preference").as_str()) {
            (only @ ("ipv4" | "ipv6"), _) => only.to_owned(),
            (_, first @ ("ipv4" | "ipv6")) => format!("prefer-{first}"),
            _ => String::new(),
        };
        options.push(property("ip-family", &family));
        options.push(self.transport_changes(parameters, protocol));
        options.push(self.long_lines(parameters, protocol));
        options.extend(self.login(parameters, protocol));
        let limits = [
            format!("{name}_destination_recipient_limit"),
            "default_destination_recipient_limit".to_owned(),
        ];
        if let Some(limit) = limits.iter().find(|limit| self.main.is_set(limit)) {
            let limit =
                Some(self.main.number(limit)).filter(|limit| (1..RECIPIENTS_MAX).contains(limit));
            options.extend(limit.map(|limit| format!(" max-recipients={limit}")));
        }
        let special = service.filter(|service| !service.overrides.0.is_empty());
        let comment = special.map(|service| service.origin.to_string());
        options.push(property("socket", socket));
        let wanted = if socket.is_empty() { name.to_owned() } else { format!("{name}_socket") };
        let defined =
            self.out.define(kind, &wanted, &comment.unwrap_or_default(), &options.concat());
        self.transports.insert(key, defined.clone());
        self.pacing(name, &defined);
        defined
    }

    /// Translates the limits that a transport has for each destination.
    fn pacing(&mut self, name: &str, transport: &str) {
        let main = self.main;
        let parameter = |suffix: &str| {
            let names = [name, "default"].map(|name| format!("{name}_destination_{suffix}"));
            names.into_iter().find(|name| main.is_set(name))
        };
        let (limit, delay) = (parameter("concurrency_limit"), parameter("rate_delay"));
        let connections = limit.as_ref().map(|name| main.number(name)).filter(|count| *count > 0);
        let seconds = delay.as_ref().map(|name| main.seconds(name)).filter(|seconds| *seconds > 0);
        let options = match (seconds, connections) {
            (Some(seconds), _) => format!("connections=1 rate=\"1/{}\"", duration(seconds)),
            (None, Some(connections)) => format!("connections={connections}"),
            (None, None) => return,
        };
        let cited: Vec<_> = limit.iter().chain(&delay).map(|name| cite(main, name)).collect();
        let statement = format!("destination \"{transport}\" transports=\"{transport}\" {options}");
        self.out.options.push(commented(&cited.join(", "), &statement));
    }
}
