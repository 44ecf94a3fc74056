//! Translates the SMTP servers of `master.cf` into personalities and their ACLs.

use std::collections::BTreeSet;

use super::{
    options::size_limit,
    output::{Kind, comment, commented, property, quoted},
    restrictions::{Context, Step, is_comment, is_final, unfinished},
    session::Stages,
    site::{Relaying, Site, cite},
};
use crate::{
    read::{
        cidr,
        master::{Service, port_number},
        parameters::Parameters,
    },
    report::Origin,
};

/// The ports of the services `smtp`, `submission` and `submissions`.
const USUAL_PORTS: [u16; 3] = [25, 587, 465];

/// The relay restrictions that keep a server from being an open relay.
const RELAY_GUARD: &str = "permit_mynetworks, permit_sasl_authenticated, reject_unauth_destination";

/// The default of `smtpd_relay_restrictions` from Postfix 2.10 to 3.2, at any compatibility level.
const OLD_RELAY_DEFAULT: &str =
    "permit_mynetworks, permit_sasl_authenticated, defer_unauth_destination";

/// Postfix accepts no mail unless the relay or the recipient restrictions have one of these.
const RELAY_CONTROLS: [&str; 6] = [
    "reject_unauth_destination",
    "defer_unauth_destination",
    "reject",
    "defer",
    "defer_if_permit",
    "check_relay_domains",
];

/// An SMTP server of Postfix.
struct Server<'a> {
    parameters: Parameters<'a>,
    /// The parameters of the postscreen in front of it.
    postscreen: Option<Parameters<'a>>,
    /// Its address, unless it listens on all.
    address: Option<String>,
    port: u16,
    comment: String,
}

impl Server<'_> {
    fn is_submission(&self) -> bool {
        self.parameters.yes("smtpd_tls_wrappermode") || matches!(self.port, 587 | 465)
    }

    fn acl_name(&self) -> String {
        match self.port {
            25 => "mx".to_owned(),
            587 | 465 => "submit".to_owned(),
            port => format!("port_{port}"),
        }
    }

    /// Returns the conditions that tell its sessions from those of other servers. They name the
    /// service rather than the port where they can, so that listeners may have any port.
    fn selectors(&self, all: &[Self]) -> String {
        let has_other_ports = all.iter().any(|other| !USUAL_PORTS.contains(&other.port));
        let port = match self.port {
            25 if !has_other_ports => property("service", "smtp"),
            587 => property("service", "submission"),
            465 => property("service", "submissions"),
            port => format!(" ports={port}"),
        };
        let last = all.iter().rfind(|other| other.port == self.port);
        let is_last = last.is_some_and(|last| std::ptr::eq(last, self));
        port + &property(
            "servers",
            self.address.as_deref().filter(|_| !is_last).unwrap_or_default(),
        )
    }
}

impl<'a> Site<'a> {
    pub(super) fn services(&mut self) {
        let servers = self.servers();
        let translated: Vec<Stages> = servers.iter().map(|server| self.stages(server)).collect();
        self.needs_of_servers(&servers);
        let unfiltered = self.label_routers();
        servers.iter().for_each(|server| self.review_aliases(server.parameters));
        self.filter_local_mail();
        self.local_milters();
        // Only now is it known whether anything essential is missing.
        if let Relaying::Stopped(example) = &self.corrections.relaying {
            let what = format!("the configuration is an open relay: {example}");
            self.report.blocker(
                &Origin::new("main.cf", 0),
                &what,
                "Restrict mynetworks and the lists of domains.",
            );
        }
        // These come first, because a refusal that rests on a missing table would bounce good mail.
        let blockers: Vec<_> = self.report.blockers().iter().map(|what| unfinished(what)).collect();
        let has_logins =
            servers.iter().any(|server| server.parameters.yes("smtpd_sasl_auth_enable"));
        for (index, (server, stages)) in servers.iter().zip(translated).enumerate() {
            let acl =
                self.out.define(Kind::Service, &server.acl_name(), "", &stages.block(&blockers));
            self.filter_router(server.parameters, &acl, &unfiltered);
            let selectors =
                if servers.len() == 1 { String::new() } else { server.selectors(&servers) };
            self.extensions(server.parameters, &selectors, has_logins);
            if index + 1 < servers.len() {
                self.personality(server, &acl, &selectors, &server.comment);
                continue;
            }
            self.personality(server, &acl, "", &server.comment);
        }
    }

    fn needs_of_servers(&self, servers: &[Server<'_>]) {
        let ports: BTreeSet<u16> = servers.iter().map(|server| server.port).collect();
        let ports: Vec<_> = ports.iter().map(u16::to_string).collect();
        self.report.need(&format!(
            "A listener in ppswd.toml for each of these ports: {}.",
            ports.join(", ")
        ));
        for server in servers {
            let mut files = ["cert_file", "eccert_file", "chain_files"].into_iter();
            if files.any(|file| server.parameters.is_set(&format!("smtpd_tls_{file}"))) {
                let name = server.parameters.text("myhostname");
                self.report.need(&format!("A certificate for {name} (docs/guides/tls.md)."));
            }
        }
    }

    /// Returns the SMTP servers. The last one is on port 25, and serves all sessions that remain.
    fn servers(&self) -> Vec<Server<'a>> {
        let all: &'a [Service] = self.services;
        let mut servers = Vec::new();
        for service in all.iter().filter(|service| service.kind == "inet") {
            let own = self.main.with(&service.overrides);
            let (parameters, postscreen) = match service.program.as_str() {
                "smtpd" => (own, None),
                "postscreen" => {
                    let name = own.text("smtpd_service_name");
                    let behind =
                        all.iter().find(|other| other.kind == "pass" && other.name == name);
                    (
                        behind.map_or(self.main, |behind| self.main.with(&behind.overrides)),
                        Some(own),
                    )
                }
                program => {
                    let what = format!(
                        "the service {} runs {program}, which has no equivalent",
                        service.name
                    );
                    self.report.attention(
                        &service.origin,
                        &what,
                        "Run it outside ppswitch, or do without it.",
                    );
                    continue;
                }
            };
            let (host, port) = service.name.rsplit_once(':').unwrap_or(("", &service.name));
            let Some(port) = port_number(port) else {
                let what = format!("the port of the service {} is not known", service.name);
                self.report.attention(
                    &service.origin,
                    &what,
                    "Write its number, and import again.",
                );
                continue;
            };
            if !USUAL_PORTS.contains(&port) {
                let what = format!(
                    "the service {} applies to listeners on port {port}{}",
                    service.name,
                    if parameters.yes("smtpd_tls_wrappermode") {
                        " with the service submissions"
                    } else {
                        ""
                    }
                );
                self.report.note(
                    &service.origin,
                    &what,
                    "Add such a listener to ppswd.toml if you still need it.",
                );
            }
            let address = listening_address(host);
            if !self.is_distinct(service, host, port) {
                continue;
            }
            let place =
                if self.has_master_cf { service.origin.to_string() } else { "default".to_owned() };
            let comment = format!("The service {} ({place})", service.name);
            servers.push(Server { parameters, postscreen, address, port, comment });
        }
        if servers.iter().all(|server| server.port != 25) {
            let comment =
                "master.cf has no service on port 25, so all other listeners follow main.cf."
                    .to_owned();
            servers.push(Server {
                parameters: self.main,
                postscreen: None,
                address: None,
                port: 25,
                comment,
            });
        }
        // The last server of a port also serves other addresses, so it must not be one for loopback.
        servers.sort_by_key(|server| {
            let is_loopback = server
                .address
                .as_ref()
                .is_some_and(|address| address.starts_with("127.") || address == "::1");
            (
                server.port == 25,
                USUAL_PORTS.contains(&server.port),
                server.address.is_none(),
                !is_loopback,
            )
        });
        servers
    }

    /// Whether a service needs a personality of its own. Reports one whose sessions cannot be told from
    /// those of an earlier one, because only the machine of Postfix knows the address of a name.
    fn is_distinct(&self, service: &Service, host: &str, port: u16) -> bool {
        let is_rival = |other: &&Service| {
            let (other_host, other_port) = other.name.rsplit_once(':').unwrap_or(("", &other.name));
            other.kind == "inet"
                && port_number(other_port) == Some(port)
                && listening_address(other_host) == listening_address(host)
        };
        let first = self.services.iter().find(is_rival);
        let Some(first) = first.filter(|first| first.name != service.name) else { return true };
        let settings = |of: &Service| -> Vec<_> {
            let all = of.overrides.0.iter().filter(|(name, _)| *name != "syslog_name");
            all.map(|(name, setting)| (name.clone(), setting.value.clone())).collect()
        };
        if first.program != service.program || settings(first) != settings(service) {
            let what = format!(
                "the services {} and {} differ, but their addresses are not known",
                first.name, service.name
            );
            self.report.blocker(
                &service.origin,
                &what,
                "Write the IP addresses that the nodes will have for them, and import again.",
            );
        }
        service.overrides.0.values().for_each(|setting| setting.read.set(true));
        false
    }

    /// Returns a list of restrictions. A configuration without any relay control can only be that of an
    /// older Postfix, so it gets the default of those versions.
    fn restriction_list(&self, parameters: Parameters<'_>, name: &str) -> String {
        let text = parameters.text(name);
        if name != "smtpd_relay_restrictions" || parameters.is_set(name) || !text.is_empty() {
            return text;
        }
        let recipient = "smtpd_recipient_restrictions";
        let mut lists = self.main.words("smtpd_restriction_classes");
        lists.retain(|class| parameters.has_word(recipient, class));
        lists.push(recipient.to_owned());
        let controls =
            |list: &String| RELAY_CONTROLS.iter().any(|word| parameters.has_word(list, word));
        if lists.iter().any(controls) { text } else { OLD_RELAY_DEFAULT.to_owned() }
    }

    fn personality(&mut self, server: &Server<'_>, acl: &str, selectors: &str, comment: &str) {
        let parameters = server.parameters;
        let mut options = property("name", &parameters.text("myhostname"));
        if size_limit(parameters) != size_limit(self.main) {
            options += &property("size-limit", &size_limit(parameters));
        }
        options += r#" qualify="senders recipients""#;
        let reinjection = self.reinjection_settings(server.port);
        options += &reinjection;
        let role = if server.is_submission() { "submission" } else { "mx" };
        if reinjection.is_empty() && !["mx", "submit"].contains(&acl) {
            options += &property("role", role);
        }
        let statement = format!("personality {}{selectors}{options}", quoted(acl));
        self.out.personalities.push(commented(comment, &statement));
    }

    /// Translates everything that a server checks.
    fn stages(&mut self, server: &Server<'a>) -> Stages {
        let parameters = server.parameters;
        self.labels.port = server.port;
        let mut stages = Stages::default();
        let is_mandatory = parameters.text("smtpd_tls_security_level") == "encrypt"
            || parameters.yes("smtpd_tls_wrappermode")
            || parameters.yes("smtpd_enforce_tls");
        self.review_versions(parameters, "smtpd", is_mandatory);
        self.session_rules(parameters, &mut stages);
        self.hyphen_rules(&mut stages);
        let call = |acl: String| format!("require acl=\"{acl}\"");
        // Only the verb `check` can ask for a later deferral.
        let mut may_defer = false;
        if let Some(acl) = server.postscreen.and_then(|postscreen| self.postscreen(postscreen)) {
            stages.add("rcpt", call(acl));
        }
        let postmaster = r#"accept bare-recipient=#true local-parts="postmaster""#;
        stages
            .add("rcpt", commented("Postfix applies no restrictions to <postmaster>.", postmaster));
        let delays = parameters.yes("smtpd_delay_reject");
        let early = |stage, step| if delays { ("rcpt", Step::Rcpt) } else { (stage, step) };
        let mut lists = [
            ("client", "check_client_access", early("connect", Step::Connect)),
            ("helo", "check_helo_access", early("helo", Step::Helo)),
            ("sender", "check_sender_access", early("mail", Step::Mail)),
            ("recipient", "check_recipient_access", ("rcpt", Step::Rcpt)),
            ("relay", "check_recipient_access", ("rcpt", Step::Rcpt)),
            ("data", "", ("predata", Step::Data)),
            ("end_of_data", "", ("data", Step::Data)),
        ];
        if parameters.yes("smtpd_relay_before_recipient_restrictions") {
            lists.swap(3, 4);
        }
        if let Some(acl) = self.relay_guard(parameters) {
            stages.add("rcpt", call(acl));
        }
        for (subject, implied, (stage, step)) in lists {
            let name = format!("smtpd_{subject}_restrictions");
            let context = Context {
                parameters,
                name: &name,
                origin: &parameters.origin(&name),
                step,
                implied,
            };
            let rules = self.rules(&self.restriction_list(parameters, &name), context);
            may_defer |= step != Step::Data && rules.iter().any(|rule| rule.starts_with("check"));
            if let Some(acl) =
                self.closed_acl(&format!("{subject}_restrictions"), &cite(parameters, &name), rules)
            {
                stages.add(stage, call(acl));
            }
            if subject == "sender" && parameters.yes("smtpd_reject_unlisted_sender") {
                stages.add(
                    stage,
                    commented(
                        &cite(parameters, "smtpd_reject_unlisted_sender"),
                        &self.listed_sender(parameters),
                    ),
                );
            }
        }
        for rule in self.spf_rules.values().flatten() {
            stages.add("data", rule.clone());
        }
        for rule in self.content_rules(parameters) {
            stages.add("data", rule);
        }
        let skips = parameters.has_word("receive_override_options", "no_unknown_recipient_checks");
        let last = if parameters.yes("smtpd_reject_unlisted_recipient") && !skips {
            if may_defer {
                let comment = "A pending defer_if_permit turns this into a deferral.";
                stages.add("rcpt", commented(comment, "accept deferral-pending=#true"));
            }
            self.listed_recipient()
        } else {
            // The service may also empty these, to the same effect.
            parameters.text("local_recipient_maps");
            parameters.text("relay_recipient_maps");
            comment(
                "smtpd_reject_unlisted_recipient is off, so mail for unknown users bounces later.",
            )
        };
        stages.add("rcpt", last);
        stages
    }

    /// Defines an ACL that accepts what no rule refuses. `None`: it would accept everything.
    fn closed_acl(&mut self, name: &str, comment: &str, mut rules: Vec<String>) -> Option<String> {
        if rules.iter().all(|rule| is_comment(rule) || rule.starts_with("accept")) {
            return None;
        }
        if !rules.last().is_some_and(|rule| is_final(rule)) {
            rules.push("accept".to_owned());
        }
        Some(self.acl(name, comment, &rules))
    }

    /// Returns the ACL with the usual relay restrictions, if those of the configuration are not enough.
    fn relay_guard(&mut self, parameters: Parameters<'_>) -> Option<String> {
        let (Relaying::Guarded(example) | Relaying::Stopped(example)) = &self.corrections.relaying
        else {
            return None;
        };
        let names = ["smtpd_relay_restrictions", "smtpd_recipient_restrictions"];
        let name = names.into_iter().find(|name| parameters.is_set(name)).unwrap_or(names[0]);
        let origin = parameters.origin(name);
        let what = format!("{name} would make an open relay: {example}");
        let advice = "The ACL relay_guard now lets only mynetworks and users relay. Correct the restrictions, and import again.";
        self.report.attention(&origin, &what, advice);
        let rules = self.rules(
            RELAY_GUARD,
            Context { parameters, name, origin: &origin, step: Step::Rcpt, implied: "" },
        );
        self.closed_acl(
            "relay_guard",
            "TODO: without this ACL, the restrictions would make an open relay.",
            rules,
        )
    }
}

/// Returns the address of a service, unless it listens on all or on that of an unknown name.
fn listening_address(host: &str) -> Option<String> {
    let host = match host {
        "localhost" => "127.0.0.1",
        "ip6-localhost" | "ipv6-localhost" => "[::1]",
        other => other,
    };
    cidr::network(host).filter(|net| !net.addr().is_unspecified()).map(cidr::shown)
}
