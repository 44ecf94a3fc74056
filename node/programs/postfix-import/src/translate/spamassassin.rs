//! Translates a `content_filter` that pipes mail through `spamc` into a call of spamd.
//!
//! In Postfix, such mail passes the queue twice: SpamAssassin *marks* it with header fields, and
//! `sendmail` submits it again. ppswitch asks spamd during the SMTP session, and adds fewer fields.
//! So the header checks and milters that rely on the marks or on the second pass are reported.

use super::{
    content::FILTER_TIMEOUT_MAX,
    output::{Kind, commented, duration, property},
    site::{Role, Site, cite},
    spam_marks::{FLAG, lost_marks},
};
use crate::{
    read::{master::Service, parameters::Parameters, spamc::Spamc},
    report::Origin,
};

const SPAMD_PORT: u16 = 783;

/// SpamAssassin flags mail from 5 points on by default, and spamd reports tenths of a point.
const FLAG_RULE: &str = r#"warn score-over=4.99 add-header="X-Spam-Flag: YES""#;

/// Removes incoming copies of the fields by which mailboxes sort spam, as SpamAssassin does, so
/// that a sender cannot forge them.
const FORGERY_RULE: &str = r#"warn { remove-header "X-Spam-Flag"; remove-header "X-Spam-Status"; remove-header "X-Spam-Level"; }"#;

impl<'a> Site<'a> {
    /// Returns the service that `content_filter` names and its call of `spamc`, if it has one.
    pub(super) fn spamc_of(&self, parameters: Parameters<'_>) -> Option<(&'a Service, Spamc<'a>)> {
        let filter = parameters.text("content_filter");
        let service = self.agent(filter.split(':').next()?)?;
        Some((service, Spamc::from_service(service)?))
    }

    /// Returns the rules for the stage `data` that take the place of such a filter.
    pub(super) fn spamd_rules(&mut self, server: Parameters<'_>) -> Vec<String> {
        let Some((service, spamc)) = self.spamc_of(server) else { return Vec::new() };
        let origin = &service.origin;
        self.main.mark_translated(&format!("{}_destination_recipient_limit", service.name));
        self.review_spamc(&spamc, origin);
        self.review_second_pass(server);

        let address = spamd_address(&spamc);
        self.report.need(&format!(
            "SpamAssassin's spamd at {address}, with its rules and its Bayes database. It is told no user name, so start it with --username."
        ));
        let bytes = spamc.bytes_max.map(|bytes| bytes.to_string());
        let timeout = spamc.seconds_max.map(|seconds| match seconds {
            1..=FILTER_TIMEOUT_MAX => duration(seconds),
            _ => duration(FILTER_TIMEOUT_MAX),
        });
        let options = property("server", &address)
            + &property("max-size", &bytes.unwrap_or_default())
            + &property("timeout", &timeout.unwrap_or_default())
            + &property("unavailable", if spamc.needs_answer { "defer" } else { "" });
        let name = self.out.define(Kind::Spamd, "spamassassin", &origin.to_string(), &options);

        let call = format!("require{}", property("passes", &name));
        vec![
            FORGERY_RULE.to_owned(),
            commented(&cite(server, "content_filter"), &call),
            commented("Just below the required_score of SpamAssassin.", FLAG_RULE),
        ]
    }

    /// Reports how asking spamd directly differs from this call of `spamc`.
    fn review_spamc(&self, spamc: &Spamc<'_>, origin: &Origin) {
        let what = "spamd now checks mail before it is accepted, and spam gets only the fields X-Spam and X-Spam-Flag";
        let advice = "If your required_score is not 5, change score-over in the policy. Options in spamc.conf were not read.";
        self.report.note(origin, what, advice);
        if spamc.user.is_some_and(|user| user.contains('$')) {
            let what = "spamd no longer uses the preferences of each recipient";
            let advice =
                "Give users their thresholds as personal settings (docs/reference/filters.md).";
            self.report.attention(origin, what, advice);
        }
        if !spamc.others.is_empty() {
            let what =
                format!("these options of spamc were not translated: {}", spamc.others.join(" "));
            let advice =
                "Check whether the spamd filter does without them (docs/reference/filters.md).";
            self.report.attention(origin, &what, advice);
        }
    }

    pub(super) fn uses_spamc(&self) -> bool {
        self.smtp_servers().into_iter().any(|server| self.spamc_of(server).is_some())
    }

    /// Reviews the header checks of a transport, which still see the flag that the policy adds.
    pub(super) fn review_later_checks(&self, client: Parameters<'_>, name: &str, tables: &str) {
        if self.uses_spamc() && self.reacts_to(tables, &lost_marks()) {
            self.report_lost_marks(client, name);
        }
    }

    fn report_lost_marks(&self, parameters: Parameters<'_>, name: &str) {
        let what = format!("{name} no longer see the marks of SpamAssassin");
        let advice =
            "Replace these patterns by rules with `score-over` (docs/guides/spam-and-viruses.md).";
        self.report.attention(&parameters.origin(name), &what, advice);
    }

    /// Reports what Postfix did to the mail when `sendmail` submitted it again.
    fn review_second_pass(&mut self, server: Parameters<'_>) {
        let pickup = self.pickup();
        let cleanup = self.cleanup_of(pickup);
        if !pickup.has_word("receive_override_options", "no_header_body_checks") {
            let name = "header_checks";
            let tables = self.translate_tables(cleanup, name, Role::HeaderChecks);
            let mut marks = lost_marks();
            marks.push(FLAG.to_owned());
            if self.reacts_to(&tables, &marks) {
                self.report_lost_marks(cleanup, name);
            }
        }

        // Find the milters that saw the mail only in the second pass.
        let name = "non_smtpd_milters";
        let first_pass_milters = server.words("smtpd_milters");
        let mut second_pass_milters = cleanup.words(name);
        second_pass_milters
            .retain(|milter| skips_milters(server) || !first_pass_milters.contains(milter));
        if !second_pass_milters.is_empty() && !skips_milters(pickup) {
            let what = "non_smtpd_milters no longer see the mail that passes SpamAssassin";
            let advice = "If they must, add them to smtpd_milters, and import again.";
            self.report.attention(&cleanup.origin(name), what, advice);
        }
    }
}

fn skips_milters(service: Parameters<'_>) -> bool {
    service.has_word("receive_override_options", "no_milters")
}

/// Returns the option `server` of the filter.
fn spamd_address(spamc: &Spamc<'_>) -> String {
    if let Some(socket) = spamc.socket {
        return socket.to_owned();
    }
    let port = spamc.port.unwrap_or(SPAMD_PORT);
    let hosts = spamc.hosts.unwrap_or("127.0.0.1").split(',');
    let servers = hosts.map(|host| {
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    });
    servers.collect::<Vec<_>>().join(" ")
}
