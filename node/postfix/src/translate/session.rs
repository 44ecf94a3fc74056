//! Translates the parameters of an SMTP server other than its restrictions: TLS, logins, rates and
//! EHLO keywords.

use std::collections::BTreeSet;

use super::{
    output::{block, commented, duration, property, quoted, refusal},
    site::{Site, cite},
    tables::missing,
};
use crate::read::{
    cidr,
    parameters::Parameters,
    table::{self, Key, Syntax},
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

/// The rules of an ACL, each with its stage.
#[derive(Default)]
pub(super) struct Stages(Vec<(&'static str, String)>);

impl Stages {
    pub(super) fn add(&mut self, stage: &'static str, rule: String) {
        self.0.push((stage, rule));
    }

    /// Writes the block of the ACL. Each stage accepts what its rules have not refused.
    pub(super) fn block(&self, first_of_rcpt: &[String]) -> String {
        let stage = |name: &str| {
            let own = self.0.iter().filter(|(stage, _)| *stage == name).map(|(_, rule)| rule);
            let first = first_of_rcpt.iter().filter(|_| name == "rcpt");
            let rules: Vec<_> = first.chain(own).cloned().chain(["accept".to_owned()]).collect();
            (rules.len() > 1 || name == "rcpt").then(|| format!("{name}{}", block(&rules)))
        };
        block(&STAGES.into_iter().filter_map(stage).collect::<Vec<_>>())
    }
}

impl Site<'_> {
    /// Adds the rules for TLS, logins, rates and incomplete messages.
    pub(super) fn session_rules(&mut self, parameters: Parameters<'_>, stages: &mut Stages) {
        let level = parameters.text("smtpd_tls_security_level");
        if level == "encrypt" || level.is_empty() && parameters.yes("smtpd_enforce_tls") {
            let rule =
                refusal(530, "7.0", " encrypted=#false", "Must issue a STARTTLS command first");
            stages.add("mail", commented(&cite(parameters, "smtpd_tls_security_level"), &rule));
        }
        let demands = parameters.yes("smtpd_tls_req_ccert");
        if demands | parameters.yes("smtpd_tls_ask_ccert") {
            self.option("smtpd_tls_ask_ccert", r#"tls_try_verify_hosts "*""#);
        }
        if demands {
            let what = "smtpd_tls_req_ccert trusts the CAs of smtpd_tls_CAfile";
            let advice = "Put them into clients.pem in the certificates directory of each node.";
            self.report.attention(&parameters.origin("smtpd_tls_req_ccert"), what, advice);
            stages.add(
                "mail",
                commented(
                    &cite(parameters, "smtpd_tls_req_ccert"),
                    r#"require verify="certificate""#,
                ),
            );
        }
        self.login_server(parameters);
        for (stage, event) in [
            ("connect", "connection"),
            ("auth", "auth"),
            ("mail", "message"),
            ("rcpt", "recipient"),
        ] {
            let name = format!("smtpd_client_{event}_rate_limit");
            let count = parameters.number(&name);
            if count == 0 {
                continue;
            }
            let exceptions = "smtpd_client_event_limit_exceptions";
            let old_name = "smtpd_client_connection_limit_exceptions";
            let exempt = if parameters.is_set(exceptions) || parameters.is_set(old_name) {
                self.hosts(parameters, exceptions)
            } else {
                self.mynetworks(parameters)
            };
            let rate =
                format!("{count}/{}", duration(self.main.seconds("anvil_rate_time_unit").max(1)));
            let conditions =
                property("hosts", &exempt.map(|hosts| format!("!{hosts}")).unwrap_or_default())
                    + &property("rate-over", &rate);
            let code = if stage == "connect" { 421 } else { 450 };
            stages.add(
                stage,
                commented(
                    &cite(parameters, &name),
                    &refusal(code, "7.1", &conditions, "Too many requests from {client}"),
                ),
            );
        }
        self.strictness(parameters, stages);
        self.plaintext_logins(parameters);
        self.client_rewriting(parameters, stages);
    }

    /// Hides the EHLO keywords that a server does not offer.
    pub(super) fn extensions(
        &mut self,
        parameters: Parameters<'_>,
        selectors: &str,
        has_logins: bool,
    ) {
        let mut hidden = parameters.text("smtpd_discard_ehlo_keywords");
        let mut reasons = vec!["smtpd_discard_ehlo_keywords"];
        reasons.retain(|_| !hidden.is_empty());
        for (is_off, keyword, name) in [
            (
                has_logins && !parameters.yes("smtpd_sasl_auth_enable"),
                " AUTH",
                "smtpd_sasl_auth_enable",
            ),
            (
                parameters.text("smtpd_tls_security_level") == "none",
                " STARTTLS",
                "smtpd_tls_security_level",
            ),
            (!parameters.yes("smtputf8_enable"), " SMTPUTF8", "smtputf8_enable"),
        ] {
            if is_off {
                hidden += keyword;
                reasons.push(name);
            }
        }
        let reasons: Vec<_> = reasons.into_iter().map(|name| cite(parameters, name)).collect();
        self.hide(&hidden, selectors, &reasons.join(", "));

        let name = "smtpd_discard_ehlo_keyword_address_maps";
        let origin = parameters.origin(name);
        let mut entries = Vec::new();
        for spec in parameters.words(name) {
            match table::load(&spec, Syntax::Map, &origin, self.directory, self.report) {
                Ok(table) => entries.extend(table.entries),
                Err(error) => {
                    self.report.attention(&origin, &missing(name, &spec, &error), error.advice())
                }
            }
        }
        let mut networks = Vec::new();
        for entry in &entries {
            let net = match &entry.key {
                Key::Comment => continue,
                Key::Network(net) => Some(*net),
                Key::Text(key) => cidr::network(key),
                _ => None,
            };
            if net.is_none() {
                self.report.attention(
                    &entry.origin,
                    "this key is not an address",
                    "Add a `smtp_hide_extensions` statement for it.",
                );
            }
            networks.extend(net.map(|net| (net, entry.value.as_str())));
        }
        for value in networks.iter().map(|(_, value)| *value).collect::<BTreeSet<_>>() {
            let end = networks.iter().rposition(|(_, other)| *other == value).unwrap_or_default();
            let item = |(net, other): &(ipnet::IpNet, &str)| {
                format!("{}{}", if *other == value { "" } else { "!" }, cidr::shown(*net))
            };
            let hosts = networks[..=end].iter().map(item).collect::<Vec<_>>().join(" ");
            self.hide(
                value,
                &format!("{selectors}{}", property("hosts", &hosts)),
                &cite(parameters, name),
            );
        }
    }

    fn hide(&mut self, keywords: &str, selectors: &str, comment: &str) {
        let found = words(keywords);
        let hidden = KEYWORDS
            .into_iter()
            .filter(|known| found.iter().any(|word| word.eq_ignore_ascii_case(known)));
        let hidden = hidden.collect::<Vec<_>>().join(" ");
        if !hidden.is_empty() {
            self.out.options.push(commented(
                comment,
                &format!("smtp_hide_extensions {}{selectors}", quoted(&hidden)),
            ));
        }
    }
}
