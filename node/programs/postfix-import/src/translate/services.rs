//! Translates the SMTP servers of `master.cf` into personalities and their ACLs.
//!
//! Each `inet` service that runs `smtpd` or `postscreen` is a [`Server`]. Its checks become an ACL
//! with one block for each stage of a session. A personality applies that ACL to the sessions that
//! match its *selectors*, which are conditions on the port and the address.
//!
//! All servers are translated before their ACLs are written, because any of them may find a
//! *blocker*: something essential that is missing. Every server then defers all mail.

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
        master::{SMTP_PORT, SUBMISSION_PORT, SUBMISSIONS_PORT, Service, USUAL_PORTS, port_number},
        parameters::Parameters,
    },
    report::Origin,
};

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

/// One of the parameters `smtpd_SUBJECT_restrictions`.
struct RestrictionList {
    subject: &'static str,
    /// The restriction that a bare table in this list stands for. Empty if it allows none.
    implied: &'static str,
    /// The stage of the ACL that applies the list.
    stage: &'static str,
    step: Step,
}

impl RestrictionList {
    const fn new(
        subject: &'static str,
        implied: &'static str,
        stage: &'static str,
        step: Step,
    ) -> Self {
        Self { subject, implied, stage, step }
    }

    /// Returns the lists in the order in which a server applies them.
    fn all(server: Parameters<'_>) -> Vec<Self> {
        let mut lists = vec![
            Self::new("client", "check_client_access", "connect", Step::Connect),
            Self::new("helo", "check_helo_access", "helo", Step::Helo),
            Self::new("sender", "check_sender_access", "mail", Step::Mail),
        ];
        // With this setting, which is its default, Postfix applies these three lists only at RCPT.
        // Even the client restrictions can then test the sender and the recipient.
        if server.is_yes("smtpd_delay_reject") {
            for list in &mut lists {
                list.stage = "rcpt";
                list.step = Step::Rcpt;
            }
        }

        let recipient = Self::new("recipient", "check_recipient_access", "rcpt", Step::Rcpt);
        let relay = Self::new("relay", "check_recipient_access", "rcpt", Step::Rcpt);
        if server.is_yes("smtpd_relay_before_recipient_restrictions") {
            lists.extend([relay, recipient]);
        } else {
            lists.extend([recipient, relay]);
        }

        lists.push(Self::new("data", "", "predata", Step::Data));
        lists.push(Self::new("end_of_data", "", "data", Step::Data));
        lists
    }
}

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
        self.parameters.is_yes("smtpd_tls_wrappermode")
            || matches!(self.port, SUBMISSION_PORT | SUBMISSIONS_PORT)
    }

    fn acl_name(&self) -> String {
        match self.port {
            SMTP_PORT => "mx".to_owned(),
            SUBMISSION_PORT | SUBMISSIONS_PORT => "submit".to_owned(),
            port => format!("port_{port}"),
        }
    }

    /// Returns a key that sorts servers from the most specific to the most general.
    ///
    /// A session gets the first personality that matches. As `false` sorts first, unusual ports
    /// come before the submission ports, and port 25 is last. Within a port, the order is loopback,
    /// other addresses, and all addresses. The last server of a port also serves the addresses that
    /// no server names, so one for loopback comes last only if there is no other.
    fn generality(&self) -> [bool; 4] {
        let is_loopback = self
            .address
            .as_ref()
            .is_some_and(|address| address.starts_with("127.") || address == "::1");
        [
            self.port == SMTP_PORT,
            USUAL_PORTS.contains(&self.port),
            self.address.is_none(),
            !is_loopback,
        ]
    }

    /// Returns the conditions that tell its sessions from those of other servers. They name the
    /// service rather than the port where they can, so that listeners may have any port.
    fn selectors(&self, all: &[Self]) -> String {
        // A listener on a port such as 10025 can have the service `smtp` too. If the site has such
        // a port, only the number identifies the sessions of port 25.
        let has_other_ports = all.iter().any(|other| !USUAL_PORTS.contains(&other.port));
        let port = match self.port {
            SMTP_PORT if !has_other_ports => property("service", "smtp"),
            SUBMISSION_PORT => property("service", "submission"),
            SUBMISSIONS_PORT => property("service", "submissions"),
            port => format!(" ports={port}"),
        };
        let last = all.iter().rfind(|other| other.port == self.port);
        let is_last = last.is_some_and(|last| std::ptr::eq(last, self));
        match &self.address {
            Some(address) if !is_last => port + &property("servers", address),
            _ => port,
        }
    }
}

impl<'a> Site<'a> {
    pub(super) fn translate_services(&mut self) {
        let servers = self.servers();
        let stages_by_server: Vec<Stages> =
            servers.iter().map(|server| self.translate_checks(server)).collect();
        self.report_server_needs(&servers);
        // Labels take the place of Postfix's action `FILTER`. Mail with one of the returned labels
        // must skip the `content_filter` of its server.
        let unfiltered_labels = self.add_label_routers();
        for server in &servers {
            self.review_aliases(server.parameters);
        }
        self.filter_local_mail();
        self.add_local_milters();

        // Only now is it known whether anything essential is missing.
        self.report_open_relay();

        // These come first, because a refusal that rests on a missing table would bounce good mail.
        let blockers: Vec<_> = self.report.blockers().iter().map(|what| unfinished(what)).collect();
        let has_logins =
            servers.iter().any(|server| server.parameters.is_yes("smtpd_sasl_auth_enable"));
        for (index, (server, stages)) in servers.iter().zip(stages_by_server).enumerate() {
            let acl =
                self.out.define(Kind::Service, &server.acl_name(), "", &stages.block(&blockers));
            self.add_filter_router(server.parameters, &acl, &unfiltered_labels);
            let selectors =
                if servers.len() == 1 { String::new() } else { server.selectors(&servers) };
            self.hide_extensions(server.parameters, &selectors, has_logins);

            // The last personality takes all remaining sessions.
            let selectors = if index + 1 < servers.len() { selectors.as_str() } else { "" };
            self.add_personality(server, &acl, selectors);
        }
    }

    /// Reports a blocker if the policy was an open relay even with [`RELAY_GUARD`].
    fn report_open_relay(&self) {
        if let Relaying::Stopped(example) = &self.corrections.relaying {
            let what = format!("the configuration is an open relay: {example}");
            self.report.blocker(
                &Origin::new("main.cf", 0),
                &what,
                "Restrict mynetworks and the lists of domains.",
            );
        }
    }

    /// Reports the listeners and certificates that each node needs.
    fn report_server_needs(&self, servers: &[Server<'_>]) {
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

    /// Returns the SMTP server of an `inet` service, if it has one that needs a personality.
    fn server_of(&self, service: &'a Service) -> Option<Server<'a>> {
        let service_parameters = self.main.with(&service.overrides);
        let (parameters, postscreen) = match service.program.as_str() {
            "smtpd" => (service_parameters, None),
            "postscreen" => (self.smtpd_behind(service_parameters), Some(service_parameters)),
            program => {
                let what =
                    format!("the service {} runs {program}, which has no equivalent", service.name);
                self.report.attention(
                    &service.origin,
                    &what,
                    "Run it outside ppswitch, or do without it.",
                );
                return None;
            }
        };

        let (host, port) = service.host_and_port();
        let Some(port) = port_number(port) else {
            let what = format!("the port of the service {} is not known", service.name);
            self.report.attention(&service.origin, &what, "Write its number, and import again.");
            return None;
        };
        if !USUAL_PORTS.contains(&port) {
            self.report_unusual_port(service, parameters, port);
        }

        // A host name other than `localhost` yields no address, so `a.example:smtp` and
        // `b.example:smtp` look like the same listener. Only the first becomes a server.
        let address = listening_address(host);
        let first = self.services.iter().find(|other| listens_on(other, host, port));
        if let Some(first) = first
            && first.name != service.name
        {
            self.skip_duplicate_service(service, first);
            return None;
        }
        let place =
            if self.has_master_cf { service.origin.to_string() } else { "default".to_owned() };
        let comment = format!("The service {} ({place})", service.name);
        Some(Server { parameters, postscreen, address, port, comment })
    }

    /// Returns the parameters of the SMTP server to which a postscreen hands its sessions.
    fn smtpd_behind(&self, postscreen: Parameters<'_>) -> Parameters<'a> {
        let name = postscreen.text("smtpd_service_name");
        let smtpd = self.services.iter().find(|other| other.kind == "pass" && other.name == name);
        smtpd.map_or(self.main, |smtpd| self.main.with(&smtpd.overrides))
    }

    fn report_unusual_port(&self, service: &Service, parameters: Parameters<'_>, port: u16) {
        let has_implicit_tls = parameters.is_yes("smtpd_tls_wrappermode");
        let detail = if has_implicit_tls { " with the service submissions" } else { "" };
        let what =
            format!("the service {} applies to listeners on port {port}{detail}", service.name);
        let advice = "Add such a listener to ppswd.toml if you still need it.";
        self.report.note(&service.origin, &what, advice);
    }

    /// Returns the SMTP servers. The last one is on port 25, and serves all sessions that remain.
    fn servers(&self) -> Vec<Server<'a>> {
        let listeners = self.services.iter().filter(|service| service.kind == "inet");
        let mut servers: Vec<_> = listeners.filter_map(|service| self.server_of(service)).collect();
        if servers.iter().all(|server| server.port != SMTP_PORT) {
            let comment =
                "master.cf has no service on port 25, so all other listeners follow main.cf."
                    .to_owned();
            servers.push(Server {
                parameters: self.main,
                postscreen: None,
                address: None,
                port: SMTP_PORT,
                comment,
            });
        }

        servers.sort_by_key(Server::generality);
        servers
    }

    /// Leaves out a service whose sessions cannot be told from those of `first`, because only the
    /// machine of Postfix knows the address of a name. Reports a blocker if the two differ.
    fn skip_duplicate_service(&self, service: &Service, first: &Service) {
        if first.program != service.program
            || significant_overrides(first) != significant_overrides(service)
        {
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
        // The service is left out, so its options must not be reported as untranslated one by one.
        for setting in service.overrides.0.values() {
            setting.read.set(true);
        }
    }

    /// Returns a list of restrictions. A configuration without any relay control can only be that
    /// of an older Postfix, so it gets the default of those versions.
    pub(super) fn restriction_list(&self, parameters: Parameters<'_>, name: &str) -> String {
        let text = parameters.text(name);
        if name != "smtpd_relay_restrictions" || parameters.is_set(name) || !text.is_empty() {
            return text;
        }
        if self.has_recipient_relay_control(parameters) {
            text
        } else {
            OLD_RELAY_DEFAULT.to_owned()
        }
    }

    /// Whether the recipient restrictions, or a class in them, have one of the [`RELAY_CONTROLS`].
    fn has_recipient_relay_control(&self, parameters: Parameters<'_>) -> bool {
        let recipient = "smtpd_recipient_restrictions";
        let mut lists = self.main.words("smtpd_restriction_classes");
        lists.retain(|class| parameters.has_word(recipient, class));
        lists.push(recipient.to_owned());
        for list in &lists {
            if RELAY_CONTROLS.iter().any(|word| parameters.has_word(list, word)) {
                return true;
            }
        }
        false
    }

    /// Adds the personality that applies `acl` to the sessions that match `selectors`.
    ///
    /// ```text
    /// personality "submit" service="submission" name="mx.example" qualify="senders recipients"
    /// ```
    fn add_personality(&mut self, server: &Server<'_>, acl: &str, selectors: &str) {
        let parameters = server.parameters;
        let mut options = property("name", &parameters.text("myhostname"));
        if size_limit(parameters) != size_limit(self.main) {
            options += &property("size-limit", &size_limit(parameters));
        }
        options += r#" qualify="senders recipients""#;
        // These options are empty unless a content filter returns its mail to this port.
        let reinjection = self.reinjection_settings(server.port);
        options += &reinjection;
        // The policy infers the role from the ACL names `mx` and `submit`. A name such as
        // `port_2525` or `submit_2` tells it nothing, so the role has to be stated.
        let role = if server.is_submission() { "submission" } else { "mx" };
        if reinjection.is_empty() && !["mx", "submit"].contains(&acl) {
            options += &property("role", role);
        }
        let statement = format!("personality {}{selectors}{options}", quoted(acl));
        self.out.personalities.push(commented(&server.comment, &statement));
    }

    /// Translates everything that a server checks.
    fn translate_checks(&mut self, server: &Server<'a>) -> Stages {
        let parameters = server.parameters;
        self.labels.port = server.port;
        let mut stages = Stages::default();
        let requires_tls = parameters.keyword("smtpd_tls_security_level") == "encrypt"
            || parameters.is_yes("smtpd_tls_wrappermode")
            || parameters.is_yes("smtpd_enforce_tls");
        self.review_versions(parameters, "smtpd", requires_tls);
        self.add_session_rules(parameters, &mut stages);
        self.add_hyphen_rules(&mut stages);

        if let Some(acl) = server.postscreen.and_then(|postscreen| self.postscreen(postscreen)) {
            stages.add("rcpt", require_acl(&acl));
        }
        let postmaster = r#"accept bare-recipient=#true local-parts="postmaster""#;
        stages
            .add("rcpt", commented("Postfix applies no restrictions to <postmaster>.", postmaster));
        let may_defer = self.add_restrictions(parameters, &mut stages);

        // An SPF service among the restrictions has only marked the message for a check. These
        // rules act on the result once the content has arrived.
        for rule in self.spf_rules.values().flatten() {
            stages.add("data", rule.clone());
        }
        for rule in self.content_rules(parameters) {
            stages.add("data", rule);
        }

        self.add_recipient_check(parameters, may_defer, &mut stages);
        stages
    }

    /// Ends the stage `rcpt` by refusing unknown recipients, if the server does. `may_defer` says
    /// that a `defer_if_permit` may be pending.
    fn add_recipient_check(
        &mut self,
        parameters: Parameters<'_>,
        may_defer: bool,
        stages: &mut Stages,
    ) {
        let skips_check =
            parameters.has_word("receive_override_options", "no_unknown_recipient_checks");
        let last = if parameters.is_yes("smtpd_reject_unlisted_recipient") && !skips_check {
            // While a deferral is pending, `accept` defers the recipient. Ending the stage that way
            // keeps the check below from refusing it permanently instead.
            if may_defer {
                let comment = "A pending defer_if_permit turns this into a deferral.";
                stages.add("rcpt", commented(comment, "accept deferral-pending=#true"));
            }
            self.listed_recipient()
        } else {
            // The service may also empty these, to the same effect.
            parameters.mark_translated("local_recipient_maps");
            parameters.mark_translated("relay_recipient_maps");
            comment(
                "smtpd_reject_unlisted_recipient is off, so mail for unknown users bounces later.",
            )
        };
        stages.add("rcpt", last);
    }

    /// Adds the lists of restrictions. Returns whether they can leave a `defer_if_permit` pending.
    fn add_restrictions(&mut self, parameters: Parameters<'_>, stages: &mut Stages) -> bool {
        let lists = RestrictionList::all(parameters);
        if let Some(acl) = self.relay_guard(parameters) {
            stages.add("rcpt", require_acl(&acl));
        }

        let mut may_defer = false;
        for RestrictionList { subject, implied, stage, step } in lists {
            let name = format!("smtpd_{subject}_restrictions");
            let origin = parameters.origin(&name);
            let context = Context { parameters, name: &name, origin: &origin, step, implied };
            let rules =
                self.translate_restrictions(&self.restriction_list(parameters, &name), context);
            // Only the verb `check` can ask for a later deferral.
            may_defer |= step != Step::Data && rules.iter().any(|rule| rule.starts_with("check"));

            let acl_name = format!("{subject}_restrictions");
            if let Some(acl) = self.define_closed_acl(&acl_name, &cite(parameters, &name), rules) {
                stages.add(stage, require_acl(&acl));
            }
            if subject == "sender" && parameters.is_yes("smtpd_reject_unlisted_sender") {
                let citation = cite(parameters, "smtpd_reject_unlisted_sender");
                stages.add(stage, commented(&citation, &self.listed_sender(parameters)));
            }
        }
        may_defer
    }

    /// Defines the ACL for a whole list of restrictions, and returns its name. Returns `None` if
    /// the rules cannot refuse anything.
    ///
    /// The ACL is *closed* in that it always decides: like a list of Postfix, it accepts at its
    /// end. Callers use it with `require`, so a permit skips only the rest of this list, and the
    /// later lists still apply.
    fn define_closed_acl(
        &mut self,
        name: &str,
        comment: &str,
        mut rules: Vec<String>,
    ) -> Option<String> {
        if rules.iter().all(|rule| is_comment(rule) || rule.starts_with("accept")) {
            return None;
        }
        if !rules.last().is_some_and(|rule| is_final(rule)) {
            rules.push("accept".to_owned());
        }
        Some(self.define_acl(name, comment, &rules))
    }

    /// Defines an ACL for [`RELAY_GUARD`], if the policy would be an open relay without it.
    ///
    /// The importer checks each policy that it has made, and translates again with `corrections` if
    /// that finds a fault. The first round therefore always returns `None`.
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
        let rules = self.translate_restrictions(
            RELAY_GUARD,
            Context { parameters, name, origin: &origin, step: Step::Rcpt, implied: "" },
        );
        self.define_closed_acl(
            "relay_guard",
            "TODO: without this ACL, the restrictions would make an open relay.",
            rules,
        )
    }
}

fn require_acl(acl: &str) -> String {
    format!("require acl=\"{acl}\"")
}

fn listens_on(service: &Service, host: &str, port: u16) -> bool {
    let (own_host, own_port) = service.host_and_port();
    service.kind == "inet"
        && port_number(own_port) == Some(port)
        && listening_address(own_host) == listening_address(host)
}

/// Returns the names and values of a service's options, apart from its name in the log.
fn significant_overrides(service: &Service) -> Vec<(&String, &String)> {
    let overrides = service.overrides.0.iter().filter(|(name, _)| *name != "syslog_name");
    overrides.map(|(name, setting)| (name, &setting.value)).collect()
}

/// Returns the address of a service, unless it listens on all or on that of an unknown name.
fn listening_address(host: &str) -> Option<String> {
    let host = match host {
        "localhost" => "127.0.0.1",
        "ip6-localhost" | "ipv6-localhost" => "[::1]",
        other => other,
    };
    cidr::network(host).filter(|net| !net.addr().is_unspecified()).map(cidr::to_text)
}
