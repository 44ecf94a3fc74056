//! Translates lists of restrictions into the rules of an ACL.
//!
//! Postfix tries the restrictions of a list such as `smtpd_recipient_restrictions` in order, until
//! one permits or refuses. An ACL works alike, so each restriction becomes zero or more rules, in
//! the same order. It is either a *lookup* in a table, DNS list or policy service, a *test* of the
//! session or envelope, or a *restriction class*: a named list, which becomes an ACL of its own.
//! Anything else is reported, and normally replaced by a rule that defers the mail.
//!
//! Rules are handled as text in the policy language. For example, `reject_rbl_client bl.example` is
//! a lookup, and the test `permit_sasl_authenticated` becomes `accept authenticated="*"`.
//!
//! Start at `translate_restrictions`. Lookups and tests follow it, then policy services and
//! classes, and last the checks for relaying and for unknown addresses. A [`Step`] in the constants
//! below is the first one at which that restriction can work.

use super::{
    effects::is_about_absent_certificates,
    output::{accept_hosts, comment, commented, duration, literal, property, refusal},
    routers::search,
    site::{Role, Site, UNFINISHED, cite},
    tables::describe_missing,
    tolerance::strict,
};
use crate::{
    read::{
        parameters::{Parameters, seconds},
        text::{attribute, unbraced, words},
    },
    report::Origin,
};

/// The steps of a session. A restriction does nothing until the client has sent what it tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    Connect,
    Helo,
    Mail,
    Rcpt,
    Data,
}

/// The restrictions that look something up in an access table, with their keywords in the policy.
const ACCESS: [(&str, &str, Step); 8] = [
    ("check_client_access", "client-access", Step::Connect),
    ("check_reverse_client_hostname_access", "reverse-client-access", Step::Connect),
    ("check_helo_access", "helo-access", Step::Helo),
    ("check_sasl_access", "login-access", Step::Mail),
    ("check_sender_access", "sender-access", Step::Mail),
    ("check_sender_mx_access", "sender-mx-access", Step::Mail),
    ("check_recipient_access", "recipient-access", Step::Rcpt),
    ("check_recipient_mx_access", "recipient-mx-access", Step::Rcpt),
];

/// The restrictions that the policy knows by name, with the parameter for their reply code.
const BUILT_IN: [(&str, &str, Step); 17] = [
    ("defer_if_permit", "", Step::Connect),
    ("defer_if_reject", "", Step::Connect),
    ("reject_plaintext_session", "plaintext_reject_code", Step::Connect),
    ("reject_unknown_client", "unknown_client_reject_code", Step::Connect),
    ("reject_unknown_client_hostname", "unknown_client_reject_code", Step::Connect),
    ("reject_unknown_reverse_client_hostname", "unknown_client_reject_code", Step::Connect),
    ("reject_invalid_hostname", "invalid_hostname_reject_code", Step::Helo),
    ("reject_invalid_helo_hostname", "invalid_hostname_reject_code", Step::Helo),
    ("reject_non_fqdn_hostname", "non_fqdn_reject_code", Step::Helo),
    ("reject_non_fqdn_helo_hostname", "non_fqdn_reject_code", Step::Helo),
    ("reject_unknown_hostname", "unknown_hostname_reject_code", Step::Helo),
    ("reject_unknown_helo_hostname", "unknown_hostname_reject_code", Step::Helo),
    ("reject_non_fqdn_sender", "non_fqdn_reject_code", Step::Mail),
    ("reject_unknown_sender_domain", "unknown_address_reject_code", Step::Mail),
    ("reject_multi_recipient_bounce", "multi_recipient_bounce_reject_code", Step::Mail),
    ("reject_non_fqdn_recipient", "non_fqdn_reject_code", Step::Rcpt),
    ("reject_unknown_recipient_domain", "unknown_address_reject_code", Step::Rcpt),
];

/// The restrictions that ask a DNS list, with the name that they look up. If that is empty, they
/// look up the address of the client.
const DNS_LISTS: [(&str, &str, Step); 9] = [
    ("reject_rbl", "", Step::Connect),
    ("reject_rbl_client", "", Step::Connect),
    ("reject_rhsbl_client", "/{client_name}", Step::Connect),
    ("reject_rhsbl_reverse_client", "/{reverse_name}", Step::Connect),
    ("reject_rhsbl_helo", "/{helo}", Step::Helo),
    ("reject_rhsbl_sender", "/{sender_domain}", Step::Mail),
    ("reject_rhsbl_recipient", "/{domain}", Step::Rcpt),
    ("permit_dnswl_client", "", Step::Connect),
    ("permit_rhswl_client", "/{client_name}", Step::Connect),
];

/// The usual answers of policy services that depend on the site, so that they are not built in.
const SERVICE_ANSWERS: [&str; 5] = [
    "permit_mynetworks",
    "permit_auth_destination",
    "reject_unauth_destination",
    "reject_unverified_recipient",
    "reject_unverified_sender",
];

/// The restrictions without an equivalent that can only permit mail.
const UNSUPPORTED_PERMITS: [&str; 3] =
    ["permit_mx_backup", "permit_tls_clientcerts", "permit_naked_ip_address"];

/// The local parts that name another destination, such as `user%elsewhere.example`.
const ROUTING_LOCAL_PARTS: [&str; 3] = ["*%*", "*!*", "*@*"];

/// The restrictions that compare the sender with the login, with their option `mismatch`.
const LOGIN_MISMATCHES: [(&str, &str); 4] = [
    ("reject_sender_login_mismatch", "any"),
    ("reject_known_sender_login_mismatch", "known"),
    ("reject_authenticated_sender_login_mismatch", "authenticated"),
    ("reject_unauthenticated_sender_login_mismatch", "unauthenticated"),
];

/// The default of `smtpd_policy_service_timeout` in seconds, which needs no option in the policy.
const SERVICE_TIMEOUT_DEFAULT: u64 = 100;

/// Takes the place of an access table that cannot be read.
pub(super) struct StandIn {
    /// Defers all mail that reaches it.
    pub(super) rule: String,
}

/// One restriction of a list.
struct Restriction<'t> {
    /// Its spelling in the list.
    word: &'t str,
    /// Its name in lower case.
    name: String,
    /// Empty if it has no argument.
    argument: &'t str,
}

impl<'t> Restriction<'t> {
    /// Parses the restriction that begins with `word`, and takes its argument from `rest`.
    fn parse(word: &'t str, rest: &mut impl Iterator<Item = &'t str>, implied: &str) -> Self {
        // A word with a colon is a bare table, such as `hash:/etc/postfix/access`.
        if word.contains(':') {
            return Self { word, name: implied.to_owned(), argument: word };
        }
        let name = word.to_ascii_lowercase();
        let argument = if takes_argument(&name) { rest.next().unwrap_or_default() } else { "" };
        Self { word, name, argument }
    }
}

/// A list of restrictions that is being translated.
#[derive(Clone, Copy)]
pub(super) struct Context<'c> {
    pub(super) parameters: Parameters<'c>,
    /// The name of the list, for findings.
    pub(super) name: &'c str,
    pub(super) origin: &'c Origin,
    /// The step at which Postfix applies it.
    pub(super) step: Step,
    /// The restriction that a bare table stands for. Empty if the list allows no bare tables.
    pub(super) implied: &'c str,
}

impl Context<'_> {
    /// Whether a restriction that needs the facts of `step` can do anything. Facts remain known in
    /// later steps, except for the recipient, of which a message may have several.
    fn has_facts_of(self, step: Step) -> bool {
        step <= self.step && (step != Step::Rcpt || self.step == Step::Rcpt)
    }

    /// Returns the option `code` if a parameter changes a reply code.
    fn code_option(self, name: &str) -> String {
        if !self.parameters.is_set(name) {
            return String::new();
        }
        format!(" code={}", self.parameters.number(name))
    }
}

impl Site<'_> {
    /// Translates restrictions. The rules may end without a decision.
    pub(super) fn translate_restrictions(
        &mut self,
        text: &str,
        context: Context<'_>,
    ) -> Vec<String> {
        let mut rules: Vec<String> = Vec::new();
        let mut has_relay_control = false;
        let mut rest = words(text).into_iter();
        while let Some(mut word) = rest.next() {
            if rules.last().is_some_and(|rule| is_final(rule)) {
                let what = format!("{}: {word} and all after it are never reached", context.name);
                self.report.note(context.origin, &what, "They were left out.");
                break;
            }

            let only_warns = word.eq_ignore_ascii_case("warn_if_reject");
            if only_warns {
                word = rest.next().unwrap_or(word);
            }
            if only_warns && word.eq_ignore_ascii_case("reject_unauth_pipelining") {
                rules.push(comment("Trusted clients that do not wait for replies are not logged."));
                continue;
            }

            // An `smtpd_*` list permits at its end anyway, so trailing permits change nothing. In a
            // restriction class they matter, because they also end the calling list.
            let only_permits_follow =
                context.name.starts_with("smtpd_") && rest.clone().all(is_permit);
            if UNSUPPORTED_PERMITS.contains(&word) && only_permits_follow {
                self.report_no_effect(word, "the list permits the same mail without it", context);
                continue;
            }
            has_relay_control |= !only_warns && word.ends_with("_unauth_destination");
            if word == "permit_mx_backup"
                && (has_relay_control || self.is_mx_backup_overruled(text, context))
            {
                // Only mail for our own domains can be accepted here, and it permits all of that.
                word = "permit_auth_destination";
            }

            let restriction = Restriction::parse(word, &mut rest, context.implied);
            if is_about_absent_certificates(&restriction.name, context.parameters) {
                self.report_no_effect(
                    word,
                    "no client has a certificate that it could match",
                    context,
                );
                continue;
            }

            for rule in self.translate_restriction(&restriction, context) {
                rules.push(if only_warns { as_warning(&rule) } else { rule });
            }
        }
        rules
    }

    /// Translates a restriction as a lookup, a test or a restriction class, whichever fits first.
    fn translate_restriction(
        &mut self,
        restriction: &Restriction<'_>,
        context: Context<'_>,
    ) -> Vec<String> {
        let Restriction { word, name, argument } = restriction;
        if let Some(rules) = self.translate_lookup(name, argument, context) {
            return rules;
        }
        if let Some(rules) = self.translate_test(name, argument, context) {
            return rules;
        }
        match self.restriction_class(word, context) {
            Some(acl) => vec![format!("check action=\"{acl}\"")],
            None => vec![self.unsupported_restriction_rule(word, context)],
        }
    }

    /// Translates a restriction that asks a table, a DNS list or a server. Returns `None` for
    /// others.
    fn translate_lookup(
        &mut self,
        name: &str,
        argument: &str,
        context: Context<'_>,
    ) -> Option<Vec<String>> {
        let parameters = context.parameters;
        if let Some((_, mismatch)) =
            LOGIN_MISMATCHES.iter().find(|(restriction, ..)| *restriction == name)
        {
            return Some(Vec::from_iter(self.login_mismatch_rule(mismatch, context)));
        }
        if name == "reject_maps_rbl" {
            let mut rules = Vec::new();
            for list in parameters.words("maps_rbl_domains") {
                rules.extend(self.translate_lookup("reject_rbl_client", &list, context)?);
            }
            return Some(rules);
        }

        if argument.is_empty() {
            return None;
        }
        if let Some((_, keyword, step)) =
            ACCESS.iter().find(|(restriction, ..)| *restriction == name)
        {
            // `has_facts_of` would be too strict here. Like Postfix, `recipient-access` still works
            // at DATA if the message has only one recipient.
            if *step > context.step {
                return Some(self.skip_too_early(name, context));
            }
            return Some(vec![self.access_rule(name, keyword, argument, context)]);
        }
        if let Some((_, subject, step)) =
            DNS_LISTS.iter().find(|(restriction, ..)| *restriction == name)
        {
            if !context.has_facts_of(*step) {
                return Some(self.skip_too_early(name, context));
            }
            return Some(Vec::from_iter(self.dns_list_rule(name, argument, subject, context)));
        }

        if name != "check_policy_service" {
            return None;
        }
        match self.spf_service(argument) {
            Some(_) if !context.has_facts_of(Step::Mail) => {
                Some(self.skip_too_early(name, context))
            }
            Some(service) => Some(vec![self.spf_rule(service)]),
            None => Some(vec![self.policy_service_rule(argument, context)]),
        }
    }

    /// Returns the rule that compares the sender with the login, unless it can never apply.
    fn login_mismatch_rule(&mut self, mismatch: &str, context: Context<'_>) -> Option<String> {
        let parameters = context.parameters;
        let tables = self.translate_tables(parameters, "smtpd_sender_login_maps", Role::Plain);
        let applies = context.has_facts_of(Step::Mail)
            && parameters.is_yes("smtpd_sasl_auth_enable")
            && !tables.is_empty();
        if !applies {
            return None;
        }
        Some(format!("check{} mismatch=\"{mismatch}\"", property("sender-logins", &tables)))
    }

    /// Returns the rule that looks up `subject` in the DNS list `zone`, unless it can never apply.
    fn dns_list_rule(
        &self,
        name: &str,
        zone: &str,
        subject: &str,
        context: Context<'_>,
    ) -> Option<String> {
        let list = property("dnslists", &(literal(zone) + subject));
        if name.starts_with("reject") {
            return Some(self.listed_refusal(context.parameters, zone, &list));
        }
        // Postfix does not let a DNS list permit relaying.
        let destination = if context.step == Step::Rcpt {
            self.own_destination_conditions()?
        } else {
            String::new()
        };
        Some(format!("accept{destination}{list}"))
    }

    /// Returns the rule that searches the access table `spec` for the restriction `name`.
    fn access_rule(
        &mut self,
        name: &str,
        keyword: &str,
        spec: &str,
        context: Context<'_>,
    ) -> String {
        // With `dotted=#true`, subdomains match the key `.example.org` rather than `example.org`.
        // Postfix does that unless `parent_domain_matches_subdomains` names the access tables.
        let is_undotted =
            self.matches_subdomains("smtpd_access_maps") || name == "check_sasl_access";
        let dotted = if is_undotted { "" } else { " dotted=#true" };
        let code = context.code_option("access_map_reject_code");
        let role = if context.step < Step::Mail { Role::EarlyAccess } else { Role::Access };
        match self.access_table(spec, role, name, context.origin) {
            Ok(table) => format!("check{}{dotted}{code}", property(keyword, &table)),
            Err(stand_in) => stand_in.rule,
        }
    }

    /// Translates a restriction that tests the session or the envelope. Returns `None` for others.
    fn translate_test(
        &mut self,
        name: &str,
        argument: &str,
        context: Context<'_>,
    ) -> Option<Vec<String>> {
        let name =
            if name == "reject_unknown_address" { "reject_unknown_sender_domain" } else { name };
        if let Some((_, code, step)) =
            BUILT_IN.iter().find(|(restriction, ..)| *restriction == name)
        {
            if !context.has_facts_of(*step) {
                return Some(self.skip_too_early(name, context));
            }
            let condition = self.built_in_condition(name);
            return Some(vec![format!(
                "check{condition} action=\"{name}\"{}",
                context.code_option(code)
            )]);
        }
        if step_by_suffix(name).is_some_and(|step| !context.has_facts_of(step)) {
            return Some(self.skip_too_early(name, context));
        }
        self.spell_out_test(name, argument, context)
    }

    /// Returns the condition for one of the [`BUILT_IN`] restrictions. Most have none, but Postfix
    /// does not look up the domains for which it is the final destination.
    fn built_in_condition(&self, name: &str) -> String {
        let classes =
            [&self.classes.local, &self.classes.virtual_alias, &self.classes.virtual_mailbox];
        let exclusions: Vec<_> =
            classes.into_iter().flatten().map(|list| format!("!{list}")).collect();
        match name {
            "reject_unknown_sender_domain" => property("sender-domains", &exclusions.join(" ")),
            "reject_unknown_recipient_domain" => property("domains", &exclusions.join(" ")),
            _ => String::new(),
        }
    }

    /// Writes the rules for a test that is not [`BUILT_IN`]. Returns `None` if it is unknown.
    fn spell_out_test(
        &mut self,
        name: &str,
        argument: &str,
        context: Context<'_>,
    ) -> Option<Vec<String>> {
        let Context { parameters, origin, .. } = context;
        let rule = match name {
            "permit" => "accept".to_owned(),
            "reject" => refusal(parameters.number("reject_code"), "7.1", "", "Access denied"),
            "defer" => refusal(parameters.number("defer_code"), "3.2", "", "Try again later"),
            "permit_mynetworks" => {
                let hosts = self.mynetworks(parameters);
                return Some(Vec::from_iter(hosts.as_deref().map(accept_hosts)));
            }
            "permit_inet_interfaces" => accept_hosts("@[]"),
            "permit_sasl_authenticated" => r#"accept authenticated="*""#.to_owned(),
            "permit_tls_all_clientcerts" => {
                let what = "permit_tls_all_clientcerts trusts the CAs of smtpd_tls_CAfile";
                self.report.attention(
                    origin,
                    what,
                    "Put them into clients.pem in the certificates directory of each node.",
                );
                r#"accept verify="certificate""#.to_owned()
            }
            "permit_auth_destination" => return Some(self.accept_own_destinations()),
            "reject_unauth_destination" => {
                return Some(self.relay_control(parameters.number("relay_domains_reject_code")));
            }
            "defer_unauth_destination" => return Some(self.relay_control(454)),
            "check_relay_domains" => return Some(self.check_relay_domains_rules(context)),
            "reject_unlisted_recipient" | "check_recipient_maps" => self.listed_recipient(),
            "reject_unlisted_sender" => self.listed_sender(parameters),
            "reject_unverified_recipient" => self.callout_rule(parameters, "recipient"),
            "reject_unverified_sender" => self.callout_rule(parameters, "sender"),
            "reject_unauth_pipelining" => strict("", "sync"),
            "sleep" => format!("warn delay=\"{}\"", duration(argument.parse().ok()?)),
            _ => return None,
        };
        Some(vec![rule])
    }

    /// Returns the rule that asks the next hop about `address`, which is `sender` or `recipient`.
    fn callout_rule(&mut self, parameters: Parameters<'_>, address: &str) -> String {
        self.has_callouts = true;
        let code = parameters.number(&format!("unverified_{address}_reject_code"));
        // A site sets this to keep the replies of its inner servers to itself.
        let reason = literal(&parameters.text(&format!("unverified_{address}_reject_reason")));
        let reason = if reason.is_empty() { "{reason}" } else { &reason };
        let status = if address == "sender" { "1.7" } else { "1.1" };
        let conditions = format!(" verify=\"!{address}\" callout=\"\"");
        refusal(code, status, &conditions, &format!("Undeliverable address: {reason}"))
    }

    fn report_no_effect(&self, word: &str, reason: &str, context: Context<'_>) {
        let what = format!("{}: {word} has no effect, because {reason}", context.name);
        self.report.note(context.origin, &what, "It was left out.");
    }

    /// Reports a restriction that cannot work at the step of its list, and returns no rules.
    fn skip_too_early(&self, name: &str, context: Context<'_>) -> Vec<String> {
        let what = format!(
            "{}: {name} tests something that is not known at this step of a session",
            context.name
        );
        let advice = "It was left out. If you need it, move it to smtpd_recipient_restrictions, and import again.";
        // At DATA, Postfix does apply it to a message with a single recipient.
        if context.step == Step::Data {
            self.report.attention(context.origin, &what, advice);
        } else {
            self.report.note(context.origin, &what, advice);
        }
        Vec::new()
    }

    /// Reports a restriction without an equivalent. Unless it could only have permitted mail, mail
    /// that reaches it is deferred.
    fn unsupported_restriction_rule(&self, word: &str, context: Context<'_>) -> String {
        let what = format!(
            "{}: the restriction {word} is unknown, incomplete or without an equivalent",
            context.name
        );
        if UNSUPPORTED_PERMITS.contains(&word) {
            let advice = "It was left out, so its mail may be refused. Add an `accept` rule with `domains`, `hosts` or `certificate`.";
            self.report.attention(context.origin, &what, advice);
            return comment(&format!("TODO: {word}"));
        }
        self.report.attention(
            context.origin,
            &what,
            "Mail that reaches it is deferred until you replace its TODO rule.",
        );
        unfinished(word)
    }

    /// Translates an access table, or returns the rule that stands in for it.
    pub(super) fn access_table(
        &mut self,
        spec: &str,
        role: Role,
        name: &str,
        origin: &Origin,
    ) -> Result<String, StandIn> {
        match self.translate_table(spec, role, name, origin) {
            Ok(table) => {
                self.labels.add_search(&table);
                Ok(table)
            }
            Err(error) => {
                let what = describe_missing(name, spec, &error);
                let advice = format!("Mail that reaches it is deferred. {}", error.advice());
                self.report.attention(origin, &what, &advice);
                Err(StandIn { rule: unfinished(&what) })
            }
        }
    }

    /// Returns the rule for `check_policy_service`. Its argument may have settings in braces.
    fn policy_service_rule(&mut self, argument: &str, context: Context<'_>) -> String {
        self.has_policy_service = true;
        let parameters = context.parameters;
        let words = words(unbraced(argument));
        let server = self.server_address(words.first().unwrap_or(&""), context.origin);

        let mut options = String::new();
        let timeout = seconds(&service_setting(parameters, &words, "timeout"), 's');
        if let Some(timeout) = timeout
            && timeout != SERVICE_TIMEOUT_DEFAULT
        {
            options += &property("timeout", &duration(timeout));
        }
        let action = service_setting(parameters, &words, "default_action");
        // The default action of Postfix is "451 4.3.5 Server configuration problem".
        if !action.starts_with("451 4.3.5") {
            options += &property("default-action", &action);
        }
        options += &property("context", &service_setting(parameters, &words, "policy_context"));
        format!("check{}{options}", property("policy-service", &server))
    }

    /// Defines the ACLs that a policy service may name in its answers.
    pub(super) fn define_service_answers(&mut self) {
        if !self.has_policy_service {
            return;
        }
        let name = "smtpd_restriction_classes";
        let origin = self.main.origin(name);
        let context =
            Context { parameters: self.main, name, origin: &origin, step: Step::Rcpt, implied: "" };
        for class in self.main.words(name) {
            if let Some(acl) = self.restriction_class(&class, context).filter(|acl| *acl != class) {
                let what = format!("the restriction class {class} is now called {acl}");
                self.report.attention(
                    &origin,
                    &what,
                    "Rename the ACL if a policy service names it.",
                );
            }
        }
        for answer in SERVICE_ANSWERS {
            self.define_open_acl(
                answer,
                "A policy service may answer with this name.",
                answer,
                context,
            );
        }
    }

    /// Returns the name of the ACL for a restriction class, if there is such a class.
    fn restriction_class(&mut self, name: &str, context: Context<'_>) -> Option<String> {
        let main = self.main;
        if let Some(acl) = self.restriction_classes.get(name) {
            return acl.clone();
        }
        if !main.words("smtpd_restriction_classes").iter().any(|class| class == name) {
            return None;
        }

        // Until it is translated, a class that refers to itself is not known.
        self.restriction_classes.insert(name.to_owned(), None);
        let origin = main.origin(name);
        let class_context =
            Context { parameters: main, name, origin: &origin, step: Step::Rcpt, ..context };
        let acl = self.define_open_acl(
            name,
            &format!("The restriction class {}", cite(main, name)),
            &main.text(name),
            class_context,
        );
        self.restriction_classes.insert(name.to_owned(), Some(acl.clone()));
        Some(acl)
    }

    /// Translates the restrictions in a value of an access table, and returns the name of their
    /// ACL.
    pub(super) fn restrictions_in_table(&mut self, text: &str, origin: &Origin) -> String {
        let context = Context {
            parameters: self.main,
            name: "access table",
            origin,
            step: Step::Rcpt,
            implied: "",
        };
        self.restriction_class(text, context).unwrap_or_else(|| {
            let name = format!("do_{}", words(text).first().unwrap_or(&""));
            self.define_open_acl(&name, &format!("In access tables: {text}"), text, context)
        })
    }

    /// Defines an ACL whose caller goes on if no rule decides.
    fn define_open_acl(
        &mut self,
        name: &str,
        comment: &str,
        text: &str,
        context: Context<'_>,
    ) -> String {
        let mut rules = self.translate_restrictions(text, context);
        if rules.iter().all(|rule| is_comment(rule)) {
            rules.push(r#"check action="DUNNO""#.to_owned());
        }
        self.define_acl(name, comment, &rules)
    }

    /// Returns the conditions for recipients that anybody may send to, or `None` if the site has no
    /// domains. They exclude `user%elsewhere.example@ours.example`, which asks us to relay.
    fn own_destination_conditions(&self) -> Option<String> {
        let domains = property("domains", self.classes.all.as_ref()?);
        let exceptions = ROUTING_LOCAL_PARTS.map(|item| format!("!{item}"));
        Some(domains + &property("local-parts", &exceptions.join(" ")))
    }

    /// Returns the rules for `permit_auth_destination`: one, or none if the site has no domains.
    fn accept_own_destinations(&self) -> Vec<String> {
        Vec::from_iter(self.own_destination_conditions().map(|own| format!("accept{own}")))
    }

    /// Returns the rules for `reject_unauth_destination`.
    fn relay_control(&self, code: u64) -> Vec<String> {
        let Some(domains) = &self.classes.all else { return vec![relay_refusal(code, "")] };
        vec![
            relay_refusal(code, &format!(" domains=\"!{domains}\"")),
            relay_refusal(code, &property("local-parts", &ROUTING_LOCAL_PARTS.join(" "))),
        ]
    }

    /// Returns the rules for `check_relay_domains`, which always decides.
    fn check_relay_domains_rules(&self, context: Context<'_>) -> Vec<String> {
        if self.classes.relay.is_some() {
            let what =
                "check_relay_domains no longer lets clients relay whose names are in relay_domains";
            let advice = "Add their addresses to mynetworks, write reject_unauth_destination instead, and import again.";
            self.report.attention(context.origin, what, advice);
        }
        let mut rules = self.accept_own_destinations();
        let code = context.parameters.number("relay_domains_reject_code");
        rules.push(relay_refusal(code, ""));
        rules
    }

    /// Returns the rule that refuses unknown recipients.
    ///
    /// That is `require verify="recipient"`, unless other rules must come first: an address in a
    /// canonical map counts as known, and an address class may have its own reply code. The rules
    /// then get their own ACL, so that an `accept` among them does not end the calling list.
    pub(super) fn listed_recipient(&mut self) -> String {
        let mut rules = Vec::new();
        if !self.canonical_recipients.is_empty() {
            let lookup = search("address", &self.canonical_recipients, "address");
            rules.push(format!("accept{}", property("lookup", &lookup)));
        }
        self.add_custom_code_refusals(&mut rules);
        let verify = r#"require verify="recipient""#.to_owned();
        if rules.is_empty() {
            return verify;
        }
        rules.extend([verify, "accept".to_owned()]);
        let comment = "reject_unlisted_recipient: the routers must know the address.";
        format!("require acl=\"{}\"", self.define_acl("listed_recipient", comment, &rules))
    }

    /// Adds a rule for each address class whose code for unknown recipients is not 550.
    fn add_custom_code_refusals(&self, rules: &mut Vec<String>) {
        for (domains, name) in [
            (&self.classes.local, "unknown_local_recipient_reject_code"),
            (&self.classes.virtual_alias, "unknown_virtual_alias_reject_code"),
            (&self.classes.virtual_mailbox, "unknown_virtual_mailbox_reject_code"),
            (&self.classes.relay, "unknown_relay_recipient_reject_code"),
        ] {
            let code = self.main.number(name);
            if let Some(domains) = domains
                && code != 550
            {
                let conditions = format!("{} verify=\"!recipient\"", property("domains", domains));
                rules.push(commented(
                    &cite(self.main, name),
                    &refusal(code, "1.1", &conditions, "{reason}"),
                ));
            }
        }
    }

    /// Returns the rule that refuses unknown senders.
    pub(super) fn listed_sender(&mut self, server: Parameters<'_>) -> String {
        let by_sender = self.translate_tables(self.main, "sender_canonical_maps", Role::Plain);
        let tables = format!("{by_sender} {}", self.canonical_recipients);
        let tables = tables.trim();

        let mut conditions = self.unless_from_account(server);
        if !tables.is_empty() {
            conditions += &property("lookup", &format!("!{}", search("address", tables, "sender")));
        }
        conditions += " verify=\"!sender\"";
        refusal(550, "1.0", &conditions, "Sender address rejected: User unknown")
    }
}

fn is_permit(word: &str) -> bool {
    word.to_ascii_lowercase().starts_with("permit")
}

fn takes_argument(name: &str) -> bool {
    let is_lookup =
        name.starts_with("check_") && (name.ends_with("_access") || name.ends_with("_service"));
    is_lookup || name == "sleep" || DNS_LISTS.iter().any(|(list, ..)| *list == name)
}

/// Returns the step that a restriction needs, if its name shows that it tests the envelope.
fn step_by_suffix(name: &str) -> Option<Step> {
    let recipient_suffixes = ["_destination", "_recipient", "_recipient_maps", "_relay_domains"];
    if name.starts_with("permit_mx") {
        None
    } else if recipient_suffixes.iter().any(|suffix| name.ends_with(suffix)) {
        Some(Step::Rcpt)
    } else if name.ends_with("_sender") {
        Some(Step::Mail)
    } else {
        None
    }
}

/// Returns a setting from the words in a policy service's braces, or else from its parameter.
fn service_setting(parameters: Parameters<'_>, words: &[&str], name: &str) -> String {
    let general = parameters.text(&format!("smtpd_policy_service_{name}"));
    attribute(words, name).map_or(general, str::to_owned)
}

fn relay_refusal(code: u64, conditions: &str) -> String {
    refusal(code, "7.1", conditions, "Relay access denied")
}

pub(super) fn is_comment(rule: &str) -> bool {
    rule.lines().all(|line| line.starts_with("//"))
}

/// Whether a rule has no conditions and decides, so that no rule after it is reached.
///
/// [`refusal`] writes any conditions between the verb and `code`, so `deny code=` has none.
pub(super) fn is_final(rule: &str) -> bool {
    let rule = rule.lines().last().unwrap_or_default();
    rule == "accept" || rule.starts_with("deny code=") || rule.starts_with("defer code=")
}

/// Returns the rule that defers mail in place of something that was not translated. Unlike `defer`,
/// it may have other rules after it.
pub(super) fn unfinished(what: &str) -> String {
    commented(&format!("TODO: {what}"), &format!("check action=\"451 {UNFINISHED}\""))
}

/// Makes a rule log its refusal instead, for `warn_if_reject`.
///
/// For example, `deny domains="x" code="554 5.7.1" message="No"` becomes
/// `warn domains="x" log="No"`.
fn as_warning(rule: &str) -> String {
    let (verb, rest) = rule.split_once(' ').unwrap_or((rule, ""));
    match (verb, rest.rsplit_once("code=")) {
        ("deny" | "defer", Some((conditions, reply))) => {
            let text = reply.split_once("message=").map_or(reply, |(_, text)| text);
            format!("warn {conditions}log={text}")
        }
        // Negates the condition, so that the rule logs what `require` would have refused.
        ("require", _) => format!("warn {} log=\"{{reason}}\"", rest.replacen('"', "\"!", 1)),
        // An SPF check only sets a variable here, and rules in the stage `data` refuse the mail if
        // it is set. Leaving this rule out therefore disables those refusals.
        ("warn", _) if rest.contains("{ set ") => {
            comment("The SPF check only logged its refusals.")
        }
        ("check", _) => format!("{rule} warn-only=#true"),
        _ => rule.to_owned(),
    }
}
