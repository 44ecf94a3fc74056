//! Translates header checks and body checks.
//!
//! The pattern tables of an SMTP server's cleanup service become the options of one `check` rule.
//! Here, a list of translated tables is a string of their names, separated by spaces.
//!
//! `labels.add_search` records which tables the current server searches, so that the `FILTER`
//! actions that it can reach are known later.

use ppsw_mail::message::EXCERPT_BODY_BYTES;

use super::{
    output::{commented, property, quoted},
    site::{Role, Site, cite},
};
use crate::read::parameters::Parameters;

/// The actions that change a field.
const EDITING_ACTIONS: [&str; 4] = ["ignore", "strip", "replace", "prepend"];

impl<'a> Site<'a> {
    /// Returns the parameters of the cleanup service that an SMTP server uses.
    pub(super) fn cleanup_of(&self, server: Parameters<'_>) -> Parameters<'a> {
        let service = self.agent(&server.text("cleanup_service_name"));
        service.map_or(self.main, |service| self.main.with(&service.overrides))
    }

    /// Returns the rule that checks the content of the messages of an SMTP server.
    pub(super) fn content_checks(&mut self, server: Parameters<'_>) -> Option<String> {
        if server.has_word("receive_override_options", "no_header_body_checks") {
            return None;
        }
        let cleanup = self.cleanup_of(server);
        let header_tables = self.header_tables(cleanup, "header_checks");
        let mut options = property("header-checks", &header_tables);
        let mut source_parameters = Vec::new();
        if !header_tables.is_empty() {
            source_parameters.push("header_checks");
        }

        // These default to `header_checks`, so they need an option only if they differ from it.
        for name in ["mime_header_checks", "nested_header_checks"] {
            let tables = self.translate_tables(cleanup, name, Role::HeaderChecks);
            self.labels.add_search(&tables);
            self.report_edits_of_parts(cleanup, name, &tables, tables != header_tables);
            if tables != header_tables {
                options += &format!(" {}={}", name.replace('_', "-"), quoted(&tables));
                source_parameters.push(name);
            }
        }

        let body_tables = self.translate_tables(cleanup, "body_checks", Role::HeaderChecks);
        let limit = cleanup.number("body_checks_size_limit");
        if !body_tables.is_empty() {
            options += &property("body-checks", &body_tables);
            source_parameters.push("body_checks");
            if limit != EXCERPT_BODY_BYTES as u64 {
                let what = format!("body_checks_size_limit is always {EXCERPT_BODY_BYTES} here");
                let advice =
                    "Remove the setting if that will do, or search the body with a milter.";
                self.report.attention(&cleanup.origin("body_checks_size_limit"), &what, advice);
            }
        }

        let searched = format!("{header_tables} {body_tables}");
        self.labels.add_search(&searched);
        self.report_pass_before_milters(server, &searched);

        if options.is_empty() {
            return None;
        }
        let source_parameters: Vec<_> =
            source_parameters.into_iter().map(|name| cite(cleanup, name)).collect();
        Some(commented(&source_parameters.join(", "), &format!("check{options}")))
    }

    /// Reports a `PASS` action in these tables if the server has milters, which it would not skip.
    fn report_pass_before_milters(&self, server: Parameters<'_>, tables: &str) {
        let rules = self.lowercase_rules(tables);
        if rules.iter().any(|rule| has_action(rule, "pass"))
            && !server.text("smtpd_milters").is_empty()
        {
            let what = "the action PASS does not exempt a message from the milters here";
            let advice = "If it should, put an `accept` rule with `header` before the milters.";
            self.report.attention(&server.origin("smtpd_milters"), what, advice);
        }
    }

    /// Returns the rule that checks the fields which the milters of an SMTP server have added.
    pub(super) fn milter_header_checks(&mut self, server: Parameters<'_>) -> Option<String> {
        let name = "milter_header_checks";
        let cleanup = self.cleanup_of(server);
        let tables = self.translate_tables(cleanup, name, Role::HeaderChecks);
        self.labels.add_search(&tables);
        if tables.is_empty() {
            return None;
        }
        let rule = format!("check{}", property("milter-header-checks", &tables));
        Some(commented(&cite(cleanup, name), &rule))
    }

    /// Translates tables that also see our own `Received` field, and returns their names.
    pub(super) fn header_tables(&mut self, parameters: Parameters<'_>, name: &str) -> String {
        let tables = self.translate_tables(parameters, name, Role::HeaderChecks);

        // Look for patterns that rely on Postfix's wording: "(Postfix" or "Authenticated sender".
        // The latter usually serves to remove the user's name, for which we have an option.
        let program_marker = format!("({}", self.main.text("mail_name").to_lowercase());
        let mut rules = self.lowercase_rules(&tables);
        rules.retain(|rule| rule.contains("received:"));
        let hides_users = rules.iter().any(|rule| rule.contains("authenticated sender"));
        if hides_users {
            self.hide_users();
        }
        if hides_users || rules.iter().any(|rule| rule.contains(&program_marker)) {
            let what = format!("{name}: a pattern expects the Received field that Postfix writes");
            let advice =
                "ppswitch words that field differently. Adapt the pattern in the imported table.";
            self.report.attention(&parameters.origin(name), &what, advice);
        }
        tables
    }

    /// Keeps the names of users out of our `Received` field.
    pub(super) fn hide_users(&mut self) {
        self.add_option("smtpd_sasl_authenticated_header", "received_hide_users #true");
    }

    /// Reports actions that would change a header within the body. `has_own_tables` says that the
    /// tables differ from those for the header of the message.
    fn report_edits_of_parts(
        &self,
        cleanup: Parameters<'_>,
        name: &str,
        tables: &str,
        has_own_tables: bool,
    ) {
        let mut edits = self.lowercase_rules(tables);
        edits.retain(|rule| EDITING_ACTIONS.iter().any(|edit| has_action(rule, edit)));
        if edits.is_empty() {
            return;
        }
        let name = if has_own_tables { name } else { "header_checks" };
        let origin = cleanup.origin(name);
        let what =
            format!("{name}: the fields of MIME parts and attached messages are not changed");
        let is_for_parts =
            edits.iter().any(|rule| rule.contains("content-") || rule.contains("name="));
        if has_own_tables || is_for_parts {
            self.report.attention(&origin, &what, "Use REJECT or HOLD for them, or a milter.");
        } else {
            self.report.note(
                &origin,
                &what,
                "The header of the message itself is changed as before.",
            );
        }
    }

    /// Returns the lines of translated tables in lower case, without the comments.
    pub(super) fn lowercase_rules(&self, tables: &str) -> Vec<String> {
        let lines = tables.split(' ').filter_map(|table| self.out.tables.get(table)).flatten();
        lines.map(|(line, _)| line.to_lowercase()).filter(|line| !line.starts_with('#')).collect()
    }
}

/// Whether a line of a translated table has this action. Two spaces precede each value.
fn has_action(rule: &str, action: &str) -> bool {
    rule.split("  ").skip(1).any(|value| value.split_whitespace().next() == Some(action))
}
