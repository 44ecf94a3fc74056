//! Translates canonical maps, masquerading and generic maps.
//!
//! Postfix rewrites arriving mail in its `cleanup` service: it completes addresses, applies the
//! canonical maps, and then masquerades. By default it changes the header only for local clients.
//! So the same parameters are translated for several [`Scope`]s: the main block of rules serves all
//! recipients and remote clients, and an ACL rule chooses another block for local clients. Generic
//! maps apply when mail leaves, and become a block that a transport names.
//!
//! A client is *local* if it matches `local_header_rewrite_clients`, and *remote* otherwise. To
//! *complete* an address is to add a missing domain, as in `root` to `root@example.org`, and to
//! *masquerade* it is to remove subdomains, as in `ann@pc.example.org` to `ann@example.org`.

use super::{
    effects::is_about_absent_certificates,
    output::{Kind, block, commented, literal, property, quoted},
    session::Stages,
    site::{Role, Site, cite},
    tables::describe_missing,
};
use crate::read::{parameters::Parameters, table::type_and_name};

const LOCAL_CLIENTS: &str = "local_header_rewrite_clients";
const REMOTE_DOMAIN: &str = "remote_header_rewrite_domain";

/// The options of an ACL rule that adds missing fields to the header.
const COMPLETE_HEADER: &str = r#"control="submission" sender-retain=#true"#;

/// The classes of addresses, with the flags of a rewriting rule for each. Capitals stand for the
/// envelope, and small letters for `From`, `Sender`, `Reply-To`, `To`, `Cc` and `Bcc`.
const CLASSES: [(&str, &str); 4] = [
    ("envelope_sender", "F"),
    ("envelope_recipient", "T"),
    ("header_sender", "fsr"),
    ("header_recipient", "tcb"),
];

/// The addresses that a block of rules is for.
#[derive(Clone, Copy)]
struct Scope {
    sender: bool,
    recipients: bool,
    /// The kind of client whose header is rewritten, or `None` if the header stays as it is.
    header: Option<Client>,
}

/// The kind of client, which determines the domains that complete the addresses in a header.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Client {
    Local,
    Remote,
}

impl Scope {
    const RECIPIENTS: Self = Self { sender: false, recipients: true, header: None };

    /// Returns the scope of a block that an ACL chooses with the control `client-rewriting`. That
    /// control affects only the envelope sender and the header, so recipients are left out.
    const fn for_client(header: Option<Client>) -> Self {
        Self { sender: true, recipients: false, header }
    }

    /// Returns the flags for those of the selected classes that are in this scope.
    fn flags(self, is_selected: impl Fn(&str) -> bool) -> String {
        let mut flags = String::new();
        for (class, class_flags) in CLASSES {
            if is_selected(class) && self.contains(class) {
                flags.push_str(class_flags);
            }
        }
        flags
    }

    fn contains(self, class: &str) -> bool {
        match class {
            "envelope_sender" => self.sender,
            "envelope_recipient" => self.recipients,
            _ => self.header.is_some(),
        }
    }
}

impl Site<'_> {
    /// Writes the rules for all recipients, and for the mail of clients that are not local.
    pub(super) fn translate_rewriting(&mut self) {
        let scope = Scope { recipients: true, ..self.remote_scope() };
        self.out.rewriting = self.rewriting_rules(self.main, scope);
        let tables = ["recipient_canonical_maps", "canonical_maps"]
            .map(|name| self.translate_tables(self.main, name, Role::Plain));
        self.canonical_recipients = tables.join(" ").trim().to_owned();
    }

    /// Adds the rules that choose how the mail of the clients of an SMTP server is rewritten and
    /// completed.
    pub(super) fn add_client_rewriting(&mut self, server: Parameters<'_>, stages: &mut Stages) {
        if !server.is_yes("smtpd_sasl_authenticated_header")
            && server.is_yes("smtpd_sasl_auth_enable")
        {
            self.hide_users();
        }

        // In Postfix, each SMTP server can have its own `cleanup` service. The policy rewrites all
        // envelope recipients with the main block, so a difference there can only be reported.
        let cleanup = self.cleanup_of(server);
        let service_parameter = "cleanup_service_name";
        if self.rewriting_rules(cleanup, Scope::RECIPIENTS)
            != self.rewriting_rules(self.main, Scope::RECIPIENTS)
        {
            let what = "the cleanup service rewrites recipients in its own way";
            let advice = "The rules of main.cf apply to all recipients. Use a router with `personality` for the others.";
            self.report.attention(&server.origin(service_parameter), what, advice);
        }
        self.add_remote_client_rules(server, cleanup, stages);
        self.add_local_client_rules(server, cleanup, stages);
    }

    /// Adds the rules without conditions. For local clients, later rules choose another block.
    fn add_remote_client_rules(
        &mut self,
        server: Parameters<'_>,
        cleanup: Parameters<'_>,
        stages: &mut Stages,
    ) {
        let service_parameter = "cleanup_service_name";
        let remote = self.remote_scope();
        let rules = self.rewriting_rules(cleanup, remote);
        if rules != self.rewriting_rules(self.main, remote) {
            let name = self.out.define(
                Kind::Rewrite,
                &server.text(service_parameter),
                &cite(server, service_parameter),
                &block(&rules),
            );
            stages.add("mail", format!("warn control=\"client-rewriting\" rules=\"{name}\""));
        }

        if cleanup.is_yes("always_add_missing_headers") || remote.header.is_some() {
            let name =
                if remote.header.is_some() { REMOTE_DOMAIN } else { "always_add_missing_headers" };
            let comment =
                format!("{}: adds a missing Date, From or Message-ID.", cite(cleanup, name));
            stages.add("mail", commented(&comment, &format!("warn {COMPLETE_HEADER}")));
        }
    }

    /// Adds a rule for each kind of local client, which completes and rewrites its header.
    ///
    /// For `permit_sasl_authenticated`, the rule is as follows. The verb `warn` applies the
    /// controls without accepting or refusing anything.
    ///
    /// ```text
    /// warn authenticated="*" control="submission" sender-retain=#true {
    ///     control "client-rewriting" rules="local_clients"
    /// }
    /// ```
    fn add_local_client_rules(
        &mut self,
        server: Parameters<'_>,
        cleanup: Parameters<'_>,
        stages: &mut Stages,
    ) {
        let rules = block(&self.rewriting_rules(cleanup, Scope::for_client(Some(Client::Local))));
        for condition in self.local_client_conditions(server) {
            let citation = cite(server, LOCAL_CLIENTS);
            let name = self.out.define(Kind::Rewrite, "local_clients", &citation, &rules);
            let rule = format!(
                "warn{condition} {COMPLETE_HEADER} {{ control \"client-rewriting\" rules=\"{name}\"; }}"
            );
            stages.add("mail", rule);
        }
    }

    /// Returns the options of a transport for its generic maps and its header checks.
    pub(super) fn transport_changes(
        &mut self,
        parameters: Parameters<'_>,
        protocol: &str,
    ) -> String {
        let checks = self.header_checks_option(parameters, protocol);
        checks + &self.generic_maps_option(parameters, protocol)
    }

    fn header_checks_option(&mut self, parameters: Parameters<'_>, protocol: &str) -> String {
        let name = format!("{protocol}_header_checks");
        let tables = self.header_tables(parameters, &name);
        self.review_later_checks(parameters, &name, &tables);
        let checks = property("header-checks", &tables);
        if !checks.is_empty() {
            self.report.note(
                &parameters.origin(&name),
                &signed_fields_finding(&name),
                "Postfix breaks the signature.",
            );
        }
        checks
    }

    /// Defines the block of rules for the generic maps, and returns the option that names it.
    fn generic_maps_option(&mut self, parameters: Parameters<'_>, protocol: &str) -> String {
        let name = format!("{protocol}_generic_maps");
        let tables = self.translate_tables(parameters, &name, Role::Plain);
        if tables.is_empty() {
            return String::new();
        }
        // Our transports leave signed header fields alone. If the site has a milter, that may sign
        // all outgoing mail, and the generic maps would then no longer change its `From`. So the
        // same finding needs the operator's attention in that case.
        if self.main.text("smtpd_milters").is_empty() {
            self.report.note(
                &parameters.origin(&name),
                &signed_fields_finding(&name),
                "Postfix breaks the signature.",
            );
        } else {
            let advice = "If a milter signs mail whose From is in these tables, let ppswitch sign it instead (docs/reference/signing.md).";
            self.report.attention(&parameters.origin(&name), &signed_fields_finding(&name), advice);
        }

        let rule = format!("map {} repeat=#false{}", quoted(&tables), self.keep_suffix("generic"));
        let name =
            self.out.define(Kind::Rewrite, "generic", &cite(parameters, &name), &block(&[rule]));
        property("rewrite", &name)
    }

    /// Returns the scope for remote clients. It includes the header only if [`REMOTE_DOMAIN`] is
    /// set.
    fn remote_scope(&self) -> Scope {
        let keeps_header = self.main.text(REMOTE_DOMAIN).is_empty();
        Scope::for_client(if keeps_header { None } else { Some(Client::Remote) })
    }

    /// Returns the condition for each kind of client whose header Postfix rewrites.
    fn local_client_conditions(&mut self, server: Parameters<'_>) -> Vec<String> {
        let origin = server.origin(LOCAL_CLIENTS);
        let mut conditions = Vec::new();
        for word in server.words(LOCAL_CLIENTS) {
            match word.to_ascii_lowercase().as_str() {
                // This word only announces a table, which the next iteration translates.
                "check_address_map" => {}
                "permit_inet_interfaces" => conditions.push(property("hosts", "@[]")),
                "permit_mynetworks" => conditions
                    .extend(self.mynetworks(server).map(|hosts| property("hosts", &hosts))),
                "permit_sasl_authenticated" => conditions.push(property("authenticated", "*")),
                name if is_about_absent_certificates(name, server) => {}
                "permit_tls_all_clientcerts" => conditions.push(property("verify", "certificate")),
                _ if !word.contains(':') => {
                    let what = format!("{LOCAL_CLIENTS}: {word} has no equivalent");
                    let advice =
                        "Add a rule with `control=\"client-rewriting\"` for these clients.";
                    self.report.attention(&origin, &what, advice);
                }
                // A static table matches every client, so no condition is needed.
                _ if type_and_name(&word).0 == "static" => return vec![String::new()],
                _ => match self.translate_table(&word, Role::Hosts, LOCAL_CLIENTS, &origin) {
                    Ok(table) => conditions
                        .push(property("lookup", &format!("{{search:exact:{table}:{{client}}}}"))),
                    Err(error) => self.report.blocker(
                        &origin,
                        &describe_missing(LOCAL_CLIENTS, &word, &error),
                        error.advice(),
                    ),
                },
            }
        }
        conditions
    }

    /// Returns all rules of a `cleanup` service for a scope, in the order of Postfix.
    fn rewriting_rules(&mut self, cleanup: Parameters<'_>, scope: Scope) -> Vec<String> {
        let mut rules = self.standard_form_rules(scope);
        rules.extend(self.canonical_rules(cleanup, scope));
        let domains = cleanup.words("masquerade_domains").join(" ");
        let flags = scope.flags(|class| cleanup.has_word("masquerade_classes", class));
        let except = self.local_parts("masquerade_exceptions").unwrap_or_default();
        if !domains.is_empty() && !flags.is_empty() {
            let options = property("except", &except) + &property("flags", &flags);
            let rule = format!("masquerade {}{options}", quoted(&domains));
            rules.push(commented(&cite(cleanup, "masquerade_domains"), &rule));
        }
        rules
    }

    /// Returns the rules that give addresses the form `user@fully.qualified.domain`.
    fn standard_form_rules(&self, scope: Scope) -> Vec<String> {
        let main = self.main;
        let is_remote = scope.header == Some(Client::Remote);
        let mut rules = Vec::new();
        if main.is_yes("append_at_myorigin") && scope.header.is_some() {
            let domain = if is_remote { main.text(REMOTE_DOMAIN) } else { self.myorigin.clone() };
            rules.push(format!("qualify {}", quoted(&domain)));
        }

        self.add_domain_completion_rules(scope, &mut rules);
        self.add_source_route_rules(scope, &mut rules);
        rules
    }

    /// Adds the rules for `append_dot_mydomain`.
    fn add_domain_completion_rules(&self, scope: Scope, rules: &mut Vec<String>) {
        let main = self.main;
        let is_remote = scope.header == Some(Client::Remote);
        // A domain without a dot, as in `ann@pc`, gets `remote_header_rewrite_domain` appended in
        // the header of a remote client, and `mydomain` everywhere else. Each of the two gets a
        // rule whose flags select its share of the addresses.
        for (name, for_remote) in [("mydomain", false), (REMOTE_DOMAIN, true)] {
            let flags =
                scope.flags(|class| (is_remote && class.starts_with("header")) == for_remote);
            if main.is_yes("append_dot_mydomain") && !flags.is_empty() {
                let to = quoted(&format!("{{1}}@{{2}}.{}", literal(&main.text(name))));
                // The pattern matches an address whose domain has no dot and is not a literal.
                let rule = format!(r##"address #"^(.+)@([^.@\[]+)$"# to={to} flags="{flags}""##);
                rules.push(commented(&cite(main, "append_dot_mydomain"), &rule));
            }
        }
    }

    /// Adds the rules that turn `user%domain` and `domain!user` at a local domain into
    /// `user@domain`. That opens no relay, because the relay restrictions see the original address.
    fn add_source_route_rules(&self, scope: Scope, rules: &mut Vec<String>) {
        let main = self.main;
        for (name, separator, to) in
            [("allow_percent_hack", '%', "{1}@{2}"), ("swap_bangpath", '!', "{2}@{1}")]
        {
            if main.is_yes(name)
                && scope.recipients
                && let Some(local) = &self.classes.local
            {
                let rule = format!("address \"*{separator}*@{local}\" to=\"{to}\" flags=\"T\"");
                rules.push(commented(&cite(main, name), &rule));
            }
        }
    }

    fn canonical_rules(&mut self, cleanup: Parameters<'_>, scope: Scope) -> Vec<String> {
        let suffix = self.keep_suffix("canonical");
        let mut rules = Vec::new();
        for prefix in ["sender_", "recipient_", ""] {
            let name = format!("{prefix}canonical_maps");
            let tables = self.translate_tables(cleanup, &name, Role::Plain);
            let classes = format!("{prefix}canonical_classes");
            let flags = scope.flags(|class| cleanup.has_word(&classes, class));
            if !tables.is_empty() && !flags.is_empty() {
                let rule = format!("map {}{}{suffix}", quoted(&tables), property("flags", &flags));
                rules.push(commented(&cite(cleanup, &name), &rule));
            }
        }
        rules
    }

    /// Returns the option that drops an address extension, or nothing if Postfix keeps it.
    ///
    /// If a table maps `ann` to `bob`, the policy turns `ann+shop` into `bob+shop` by default.
    /// Postfix does so only if `propagate_unmatched_extensions` names the `feature`, such as
    /// `canonical` or `virtual`.
    pub(super) fn keep_suffix(&self, feature: &str) -> &'static str {
        let keeps = self.main.has_word("propagate_unmatched_extensions", feature);
        if keeps { "" } else { " keep-suffix=#false" }
    }
}

fn signed_fields_finding(name: &str) -> String {
    format!("{name} do not change fields that a DKIM signature covers")
}
