//! Translates the parameters of an SMTP server other than its restrictions: TLS, logins, rates and
//! EHLO keywords.

use std::collections::BTreeSet;

use ipnet::IpNet;

use super::{
    output::{block, commented, duration, except_hosts, property, quoted, refusal},
    site::{Site, cite},
};
use crate::read::{
    cidr,
    parameters::Parameters,
    table::{Entry, Key},
    text::words,
};

/// The EHLO keywords that a policy can hide. ppswitch never offers the others.
const KEYWORDS: [&str; 10] = [
    "8BITMIME",
    "AUTH",
    "CHUNKING",
    "DSN",
    "ENHANCEDSTATUSCODES",
    "PIPELINING",
    "REQUIRETLS",
    "SIZE",
    "SMTPUTF8",
    "STARTTLS",
];

/// The stages of an ACL, in the order of a session.
const STAGES: [&str; 7] = ["connect", "helo", "auth", "mail", "rcpt", "predata", "data"];

/// The stages with a rate limit, and the event that names its parameter.
const RATE_LIMITS: [(&str, &str); 4] =
    [("connect", "connection"), ("auth", "auth"), ("mail", "message"), ("rcpt", "recipient")];

/// The rules of an ACL, each with its stage.
#[derive(Default)]
pub(super) struct Stages(Vec<(&'static str, String)>);

impl Stages {
    pub(super) fn add(&mut self, stage: &'static str, rule: String) {
        self.0.push((stage, rule));
    }

    /// Writes the block of the ACL. Each stage accepts what its rules have not refused.
    pub(super) fn block(&self, leading_rcpt_rules: &[String]) -> String {
        let mut blocks = Vec::new();
        for name in STAGES {
            let mut rules = if name == "rcpt" { leading_rcpt_rules.to_vec() } else { Vec::new() };
            for (stage, rule) in &self.0 {
                if *stage == name {
                    rules.push(rule.clone());
                }
            }
            if !rules.is_empty() || name == "rcpt" {
                rules.push("accept".to_owned());
                blocks.push(format!("{name}{}", block(&rules)));
            }
        }
        block(&blocks)
    }
}

impl Site<'_> {
    /// Adds the rules for TLS, logins, rates and incomplete messages.
    pub(super) fn add_session_rules(&mut self, parameters: Parameters<'_>, stages: &mut Stages) {
        self.add_tls_rules(parameters, stages);
        self.translate_login_server(parameters);
        self.add_rate_limits(parameters, stages);
        self.add_strictness_rules(parameters, stages);
        self.translate_plaintext_logins(parameters);
        self.add_client_rewriting(parameters, stages);
    }

    fn add_tls_rules(&mut self, parameters: Parameters<'_>, stages: &mut Stages) {
        let level = parameters.keyword("smtpd_tls_security_level");
        if level == "encrypt" || level.is_empty() && parameters.is_yes("smtpd_enforce_tls") {
            let rule =
                refusal(530, "7.0", " encrypted=#false", "Must issue a STARTTLS command first");
            stages.add("mail", commented(&cite(parameters, "smtpd_tls_security_level"), &rule));
        }

        let requires_certificate = parameters.is_yes("smtpd_tls_req_ccert");
        let asks_for_certificate = parameters.is_yes("smtpd_tls_ask_ccert");
        if requires_certificate || asks_for_certificate {
            self.add_option("smtpd_tls_ask_ccert", r#"tls_try_verify_hosts "*""#);
        }
        if requires_certificate {
            let what = "smtpd_tls_req_ccert trusts the CAs of smtpd_tls_CAfile";
            let advice = "Put them into clients.pem in the certificates directory of each node.";
            self.report.attention(&parameters.origin("smtpd_tls_req_ccert"), what, advice);
            let rule = r#"require verify="certificate""#;
            stages.add("mail", commented(&cite(parameters, "smtpd_tls_req_ccert"), rule));
        }
    }

    fn add_rate_limits(&mut self, parameters: Parameters<'_>, stages: &mut Stages) {
        for (stage, event) in RATE_LIMITS {
            let name = format!("smtpd_client_{event}_rate_limit");
            let count = parameters.number(&name);
            if count == 0 {
                continue;
            }

            let exempt = self.rate_limit_exemptions(parameters);
            let rate =
                format!("{count}/{}", duration(self.main.seconds("anvil_rate_time_unit").max(1)));
            let conditions = except_hosts(exempt.as_deref()) + &property("rate-over", &rate);
            let code = if stage == "connect" { 421 } else { 450 };
            let rule = refusal(code, "7.1", &conditions, "Too many requests from {client}");
            stages.add(stage, commented(&cite(parameters, &name), &rule));
        }
    }

    /// Returns a reference to the list of clients without rate limits, unless there are none.
    fn rate_limit_exemptions(&mut self, parameters: Parameters<'_>) -> Option<String> {
        let exceptions = "smtpd_client_event_limit_exceptions";
        let old_name = "smtpd_client_connection_limit_exceptions";
        if parameters.is_set(exceptions) || parameters.is_set(old_name) {
            self.host_list(parameters, exceptions)
        } else {
            self.mynetworks(parameters)
        }
    }

    /// Hides the EHLO keywords that a server does not offer. `selectors` are the conditions that
    /// match its sessions, and `has_logins` says whether any server of the site offers logins.
    pub(super) fn hide_extensions(
        &mut self,
        parameters: Parameters<'_>,
        selectors: &str,
        has_logins: bool,
    ) {
        let mut hidden = parameters.text("smtpd_discard_ehlo_keywords");
        let mut reasons = Vec::new();
        if !hidden.is_empty() {
            reasons.push("smtpd_discard_ehlo_keywords");
        }
        if has_logins && !parameters.is_yes("smtpd_sasl_auth_enable") {
            hidden += " AUTH";
            reasons.push("smtpd_sasl_auth_enable");
        }
        if parameters.keyword("smtpd_tls_security_level") == "none" {
            hidden += " STARTTLS";
            reasons.push("smtpd_tls_security_level");
        }
        if !parameters.is_yes("smtputf8_enable") {
            hidden += " SMTPUTF8";
            reasons.push("smtputf8_enable");
        }

        let reasons: Vec<_> = reasons.into_iter().map(|name| cite(parameters, name)).collect();
        self.add_hidden_keywords_option(&hidden, selectors, &reasons.join(", "));
        self.hide_by_client_address(parameters, selectors);
    }

    fn hide_by_client_address(&mut self, parameters: Parameters<'_>, selectors: &str) {
        let name = "smtpd_discard_ehlo_keyword_address_maps";
        let entries = self.entries_of(parameters, name);
        let networks = self.keywords_by_network(&entries);

        let values: BTreeSet<_> = networks.iter().map(|(_, value)| *value).collect();
        for value in values {
            let hosts = property("hosts", &hosts_with_value(&networks, value));
            self.add_hidden_keywords_option(
                value,
                &format!("{selectors}{hosts}"),
                &cite(parameters, name),
            );
        }
    }

    /// Returns the network of each entry, with the keywords that it hides. Reports other keys.
    fn keywords_by_network<'e>(&self, entries: &'e [Entry]) -> Vec<(IpNet, &'e str)> {
        let mut networks = Vec::new();
        for entry in entries {
            let net = match &entry.key {
                Key::Comment => continue,
                Key::Network(net) => Some(*net),
                Key::Text(key) => cidr::network(key),
                _ => None,
            };
            let Some(net) = net else {
                self.report.attention(
                    &entry.origin,
                    "this key is not an address",
                    "Add a `smtp_hide_extensions` statement for it.",
                );
                continue;
            };
            networks.push((net, entry.value.as_str()));
        }
        networks
    }

    /// Adds `smtp_hide_extensions` for those of `keywords` that a policy can hide, if there are
    /// any.
    fn add_hidden_keywords_option(&mut self, keywords: &str, selectors: &str, comment: &str) {
        let requested = words(keywords);
        let hidden = KEYWORDS
            .into_iter()
            .filter(|known| requested.iter().any(|word| word.eq_ignore_ascii_case(known)));
        let hidden = hidden.collect::<Vec<_>>().join(" ");
        if !hidden.is_empty() {
            self.out.options.push(commented(
                comment,
                &format!("smtp_hide_extensions {}{selectors}", quoted(&hidden)),
            ));
        }
    }
}

/// Writes the list of the clients for which a table returns `value`. The first match counts, so
/// earlier networks with other values become exceptions.
fn hosts_with_value(networks: &[(IpNet, &str)], value: &str) -> String {
    let last = networks.iter().rposition(|(_, other)| *other == value).unwrap_or_default();
    let mut items = Vec::new();
    for (net, other) in &networks[..=last] {
        let sign = if *other == value { "" } else { "!" };
        items.push(format!("{sign}{}", cidr::to_text(*net)));
    }
    items.join(" ")
}
