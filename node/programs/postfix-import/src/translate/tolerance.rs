//! Translates what Postfix demands of its clients, and what it repairs in their messages.
//!
//! An argument `server` or `client` holds the parameters of one Postfix service, while `self.main`
//! holds those of `main.cf`.

use ppsw_mail::message::UNSENT_FIELDS;

use super::{
    output::{commented, except_hosts, property, quoted},
    session::Stages,
    site::{Site, cite},
};
use crate::read::parameters::Parameters;

/// The length at which `long-lines="fold"` breaks lines.
const LINE_BYTES_MAX: u64 = 998;

/// Returns the rule that enforces a part of the protocol even for the site's own clients.
pub(super) fn strict(conditions: &str, about: &str) -> String {
    format!("warn{conditions} control=\"strict\" about=\"{about}\"")
}

/// Whether a server offers logins on a port whose sessions begin without TLS.
fn has_logins_on_plain_port(server: &Parameters<'_>) -> bool {
    server.is_yes("smtpd_sasl_auth_enable") && !server.is_yes("smtpd_tls_wrappermode")
}

/// Whether a server would take a password without TLS.
fn allows_plaintext_passwords(server: Parameters<'_>) -> bool {
    !server.is_yes("smtpd_tls_auth_only")
        && !server.is_yes("smtpd_enforce_tls")
        && server.keyword("smtpd_tls_security_level") != "encrypt"
        && !server.has_word("smtpd_sasl_security_options", "noplaintext")
}

impl Site<'_> {
    /// Translates the list of header fields that Postfix removes from messages.
    pub(super) fn translate_dropped_fields(&mut self) {
        let name = "message_drop_headers";
        let fields = self.main.words(name).join(" ");
        self.add_option(name, &format!("drop_headers {}", quoted(&fields)));
        // By default, ppswitch also removes `UNSENT_FIELDS` from submitted messages. That is turned
        // off if Postfix keeps any of them.
        if !UNSENT_FIELDS.iter().all(|field| self.main.has_word(name, &field.to_lowercase())) {
            self.add_option(name, r#"submission_drop_headers """#);
        }
    }

    /// Adds the rules of a server that is strict with its own clients too.
    pub(super) fn add_strictness_rules(&mut self, server: Parameters<'_>, stages: &mut Stages) {
        for (name, about) in
            [("smtpd_helo_required", "helo"), ("smtpd_forbid_unauth_pipelining", "sync")]
        {
            if server.is_yes(name) {
                stages.add("connect", commented(&cite(server, name), &strict("", about)));
            }
        }

        self.add_bare_newline_rule(server, stages);
    }

    /// Adds the rule that refuses line ends without a carriage return, if the server does so.
    fn add_bare_newline_rule(&mut self, server: Parameters<'_>, stages: &mut Stages) {
        let name = "smtpd_forbid_bare_newline";
        let exclusions_parameter = "smtpd_forbid_bare_newline_exclusions";
        let code_parameter = "smtpd_forbid_bare_newline_reject_code";
        let has_custom_exclusions = server.unexpanded_text(exclusions_parameter) != "$mynetworks";
        let is_temporary = server.number(code_parameter) < 500;
        // Values other than `reject` at most prevent SMTP smuggling, which needs no rule.
        if !server.has_word(name, "reject") {
            return;
        }
        let exempt = if has_custom_exclusions {
            self.host_list(server, exclusions_parameter)
        } else {
            self.mynetworks(server)
        };
        let unless_exempt = except_hosts(exempt.as_deref());
        stages.add("connect", commented(&cite(server, name), &strict(&unless_exempt, "line-ends")));
        if is_temporary {
            let what = format!("{code_parameter}: ppswitch refuses bare line ends permanently");
            self.report.attention(
                &server.origin(code_parameter),
                &what,
                "Remove the parameter to accept that.",
            );
        }
    }

    /// Lets `mynetworks` log in without TLS, if all servers with logins allow that.
    pub(super) fn translate_plaintext_logins(&mut self, server: Parameters<'_>) {
        if !allows_plaintext_passwords(server) || !has_logins_on_plain_port(&server) {
            return;
        }
        let servers = self.smtp_servers().into_iter();
        let is_unanimous = servers.filter(has_logins_on_plain_port).all(allows_plaintext_passwords);
        let mut what = "ppswitch offers AUTH only over TLS".to_owned();
        if is_unanimous && let Some(hosts) = self.mynetworks(self.main) {
            self.add_option(
                "smtpd_tls_auth_only",
                &format!("auth_plaintext_hosts {}", quoted(&hosts)),
            );
            what += ", except to mynetworks";
        }
        let advice = "Add the networks of devices without TLS to `auth_plaintext_hosts`.";
        self.report.note(&server.origin("smtpd_sasl_auth_enable"), &what, advice);
    }

    /// Returns the option of a transport for its `line_length_limit`.
    pub(super) fn long_lines(&self, client: Parameters<'_>, protocol: &str) -> String {
        let name = format!("{protocol}_line_length_limit");
        let limit = client.number(&name);
        let folds = (1..=LINE_BYTES_MAX).contains(&limit);
        // 990 was the default before Postfix 2.9.
        if ![0, 990, LINE_BYTES_MAX].contains(&limit) {
            let what =
                format!("{name}: ppswitch folds lines at {LINE_BYTES_MAX} bytes or not at all");
            self.report.attention(
                &client.origin(&name),
                &what,
                "Set it to 998 or 0, and import again.",
            );
        }
        property("long-lines", if folds { "fold" } else { "" })
    }
}
