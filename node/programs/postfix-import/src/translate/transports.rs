//! Translates the delivery agents of `master.cf`, and the values that name them.
//!
//! Postfix writes a route as `transport:nexthop`, where the transport is a service of `master.cf`.
//! The program of that service decides the [`Target`]. An agent becomes a transport of the policy
//! when a route first names it, so unused ones are left out.

use ppsw_mail::AddrSpec;

use super::{
    output::{Kind, commented, duration, property},
    site::{Site, UNFINISHED, cite},
};
use crate::{
    read::{
        master::{SMTP_PORT, Service, port_number},
        parameters::Parameters,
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
    /// The mail is refused with this text.
    Fail(String),
    /// The mail is deferred with this text.
    Defer(String),
    Discard,
    /// The local delivery agent.
    Local,
}

impl Target {
    /// Returns the target for mail whose real target could not be translated.
    pub(super) fn unfinished() -> Self {
        Self::Defer(UNFINISHED.to_owned())
    }
}

impl<'a> Site<'a> {
    /// Translates a value of a transport table.
    pub(super) fn translate_route(&mut self, entry: &Entry) -> String {
        if self.keeps_class(entry) {
            return ":".to_owned();
        }
        if entry.value.starts_with([':', '$']) || entry.value.eq_ignore_ascii_case("dunno") {
            return entry.value.clone();
        }
        match self.target_of(&entry.value, &entry.origin) {
            Target::Transport(name, next_hop) => format!("{name}:{next_hop}"),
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

    /// Whether an entry of a transport table leaves mail on the default route of its address class,
    /// which is Postfix's term for the kind of a domain, such as local or relay.
    pub(super) fn keeps_class(&self, entry: &Entry) -> bool {
        if entry.value == ":" {
            return true;
        }
        let Key::Text(key) = &entry.key else { return false };
        let (_, domain) = AddrSpec::new(key).parts_or(key);
        let transport = entry.value.split(':').next().unwrap_or_default();
        transport == "local" && self.is_local_domain(domain)
    }

    /// Translates `transport:nexthop`, and defines the transport.
    pub(super) fn target_of(&mut self, value: &str, origin: &Origin) -> Target {
        let (name, next_hop) = value.split_once(':').unwrap_or((value, ""));
        let next_hop = next_hop.trim();
        let service = self.agent(name);
        let program = match service {
            Some(service) => service.program.as_str(),
            None => self.assumed_program(name, origin),
        };

        if let Some(server) = self.own_server(value) {
            let what = format!(
                "{value} leads to Postfix's own service {}, but a node sends no mail to itself",
                server.name
            );
            let advice = "Apply the checks of that service when mail first arrives, name the real next hop, and import again.";
            return self.report_unfinished_target(origin, &what, advice);
        }

        // For the agents that refuse mail, the next hop is the text of the reply.
        let reply = if next_hop.is_empty() { "Address is undeliverable" } else { next_hop };
        match program {
            "error" if name == "retry" => Target::Defer(reply.to_owned()),
            "error" => Target::Fail(reply.to_owned()),
            "retry" => Target::Defer(reply.to_owned()),
            "discard" => Target::Discard,
            "local" => Target::Local,
            "smtp" => self.client_target(Kind::Smtp, name, service, next_hop, origin),
            "lmtp" => self.client_target(Kind::Lmtp, name, service, next_hop, origin),
            "pipe" if let Some(service) = service => self.define_pipe(service, next_hop),
            "virtual" => self.report_unfinished_target(
                origin,
                "ppswitch does not write to mailboxes, as the transport virtual does",
                "Name an LMTP server such as Dovecot as lmtp:inet:HOST:PORT, and import again.",
            ),
            _ => self.report_unfinished_target(
                origin,
                &format!("master.cf has no delivery agent called {name:?}"),
                "Correct the name, and import again.",
            ),
        }
    }

    /// Returns the target for SMTP or LMTP. A Unix socket becomes an option of the transport, and
    /// leaves the next hop empty.
    fn client_target(
        &mut self,
        kind: Kind,
        name: &str,
        service: Option<&'a Service>,
        next_hop: &str,
        origin: &Origin,
    ) -> Target {
        if next_hop.starts_with("unix:") {
            let socket = self.server_address(next_hop, origin);
            let transport = self.define_client_with_socket(kind, name, service, &socket);
            return Target::Transport(transport, String::new());
        }
        Target::Transport(self.define_client(kind, name, service), next_hop.to_owned())
    }

    /// Guesses the program of a transport that has no service. It is empty if there can be none.
    fn assumed_program<'n>(&self, name: &'n str, origin: &Origin) -> &'n str {
        if ["error", "retry", "discard"].contains(&name) {
            return name;
        }
        if self.has_master_cf {
            return "";
        }
        let what = format!("the transport {name} is not known without master.cf");
        let advice =
            "It is taken for a copy of smtp. Copy master.cf into the directory, and import again.";
        self.report.attention(origin, &what, advice);
        "smtp"
    }

    fn report_unfinished_target(&self, origin: &Origin, what: &str, advice: &str) -> Target {
        self.report.attention(origin, what, &format!("Its mail waits. {advice}"));
        Target::unfinished()
    }

    /// Defines a transport for SMTP or LMTP, and returns its name.
    pub(super) fn define_client(
        &mut self,
        kind: Kind,
        name: &str,
        service: Option<&'a Service>,
    ) -> String {
        self.define_client_with_socket(kind, name, service, "")
    }

    /// Defines a transport for SMTP or LMTP unless it exists, and returns its name. `socket` is the
    /// path of a Unix socket, each of which gets its own transport, or is empty for TCP.
    fn define_client_with_socket(
        &mut self,
        kind: Kind,
        name: &str,
        service: Option<&'a Service>,
        socket: &str,
    ) -> String {
        let key = format!("{name}{socket}");
        if let Some(existing_name) = self.transports.get(&key) {
            return existing_name.clone();
        }

        let mut options = self.delivery_agent_options(kind, name, service);

        let customized_service = service.filter(|service| !service.overrides.0.is_empty());
        let comment = customized_service.map(|service| service.origin.to_string());
        options.push(property("socket", socket));
        let preferred_name =
            if socket.is_empty() { name.to_owned() } else { format!("{name}_socket") };
        let transport_name =
            self.out.define(kind, &preferred_name, &comment.unwrap_or_default(), &options.concat());
        self.transports.insert(key, transport_name.clone());
        self.translate_pacing(name, &transport_name);
        transport_name
    }

    /// Translates the parameters of the delivery agent `name` into options of its transport.
    fn delivery_agent_options(
        &mut self,
        kind: Kind,
        name: &str,
        service: Option<&'a Service>,
    ) -> Vec<String> {
        let parameters = service.map_or(self.main, |service| self.main.with(&service.overrides));
        let protocol = if kind == Kind::Smtp { "smtp" } else { "lmtp" };
        let mut options = self.tls_options(parameters, protocol);
        options.push(connection_options(parameters, protocol));
        options.push(self.transport_changes(parameters, protocol));
        options.push(self.long_lines(parameters, protocol));
        options.extend(self.login_options(parameters, protocol));
        if let Some(parameter) = self.destination_parameter(name, "recipient_limit") {
            let limit = self.main.number(&parameter);
            if (1..RECIPIENTS_MAX).contains(&limit) {
                options.push(format!(" max-recipients={limit}"));
            }
        }
        options
    }

    /// Returns the name of the parameter that sets a limit for a delivery agent, if any does.
    fn destination_parameter(&self, agent: &str, suffix: &str) -> Option<String> {
        let names = [agent, "default"].map(|prefix| format!("{prefix}_destination_{suffix}"));
        names.into_iter().find(|name| self.main.is_set(name))
    }

    /// Translates the limits that a transport has for each destination.
    fn translate_pacing(&mut self, agent: &str, transport: &str) {
        let main = self.main;
        let limit = self.destination_parameter(agent, "concurrency_limit");
        let delay = self.destination_parameter(agent, "rate_delay");
        let connections = limit.as_ref().map_or(0, |name| main.number(name));
        let seconds = delay.as_ref().map_or(0, |name| main.seconds(name));
        let options = if seconds > 0 {
            format!("connections=1 rate=\"1/{}\"", duration(seconds))
        } else if connections > 0 {
            format!("connections={connections}")
        } else {
            return;
        };

        let cited: Vec<_> = limit.iter().chain(&delay).map(|name| cite(main, name)).collect();
        let statement = format!("destination \"{transport}\" transports=\"{transport}\" {options}");
        self.out.options.push(commented(&cited.join(", "), &statement));
    }
}

/// Returns the options of a transport for its port, its greeting and its address family.
fn connection_options(parameters: Parameters<'_>, protocol: &str) -> String {
    let is_smtp = protocol == "smtp";
    let mut options = String::new();

    let mut port = port_number(&parameters.text(&format!("{protocol}_tcp_port")));
    if parameters.is_yes(&format!("{protocol}_tls_wrappermode")) {
        options += " tls-implicit=#true";
        port = port.or(Some(SMTP_PORT));
    } else if is_smtp && port == Some(SMTP_PORT) {
        port = None;
    }
    if let Some(port) = port {
        options += &format!(" port={port}");
    }

    let helo_parameter = if is_smtp { "smtp_helo_name" } else { "lmtp_lhlo_name" };
    options += &property("helo-name", &parameters.text(helo_parameter));

    let families = parameters.text("inet_protocols");
    let preference = parameters.keyword(&format!("{protocol}_address_preference"));
    if matches!(families.as_str(), "ipv4" | "ipv6") {
        options += &property("ip-family", &families);
    } else if matches!(preference.as_str(), "ipv4" | "ipv6") {
        options += &property("ip-family", &format!("prefer-{preference}"));
    }
    options
}
