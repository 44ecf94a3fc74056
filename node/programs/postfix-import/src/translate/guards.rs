//! Reproduces the safety rules with which Postfix limits what an address or a table entry can do.

use super::{
    output::{commented, property, refusal},
    session::Stages,
    site::{Role, Site, cite},
};
use crate::read::{
    groups::has_references,
    table::{Entry, Key},
    text::first_word,
};

/// The parameter that allows addresses to begin with a hyphen.
const HYPHEN_PARAMETER: &str = "allow_min_user";

/// The actions of access tables that concern a message.
const MESSAGE_ACTIONS: [&str; 6] = ["filter", "hold", "discard", "redirect", "bcc", "prepend"];

/// Whether a part of the value of an entry comes from the key that is looked up.
pub(super) fn copies_from_key(entry: &Entry) -> bool {
    matches!(entry.key, Key::Pattern(_)) && has_references(&entry.value)
}

/// Whether Postfix skips an entry. Tables that route mail must not copy from the key with `$1`,
/// because the writer of an address could then choose where the mail goes.
pub(super) fn is_skipped(entry: &Entry, role: Role) -> bool {
    matches!(role, Role::Transports | Role::RelayHosts | Role::LocalAliases)
        && copies_from_key(entry)
}

impl Site<'_> {
    pub(super) fn report_skipped(&self, entry: &Entry) {
        let what = "Postfix skips this rule, because it allows no $1 in tables of transports, relay hosts and local aliases";
        let advice = "The line is now a comment, so the later rules decide, as in Postfix.";
        self.report.note(&entry.origin, what, advice);
    }

    /// Translates a value of an access table that Postfix searches before a message begins.
    pub(super) fn early_action(&mut self, entry: &Entry) -> String {
        let word = first_word(&entry.value).0;
        if !MESSAGE_ACTIONS.iter().any(|action| word.eq_ignore_ascii_case(action)) {
            return self.translate_action(entry);
        }
        let what = format!(
            "Postfix skips {word} in client and HELO restrictions, because smtpd_delay_reject is off"
        );
        self.report.note(&entry.origin, &what, "The action is now DUNNO.");
        "DUNNO".to_owned()
    }

    /// Whether an address may begin with a hyphen, which a program could take for an option.
    pub(super) fn allows_hyphens(&self) -> bool {
        self.main.is_yes(HYPHEN_PARAMETER)
    }

    /// Adds the rules that refuse addresses with a leading hyphen, even from trusted clients.
    pub(super) fn add_hyphen_rules(&self, stages: &mut Stages) {
        if self.allows_hyphens() {
            return;
        }
        let citation = cite(self.main, HYPHEN_PARAMETER);

        // In rules, `-*` would miss a local part that needs its quotes.
        let senders = property("senders", "^\"?-");
        let rule = refusal(501, "1.7", &senders, "Bad sender address syntax");
        stages.add("mail", commented(&citation, &rule));

        let recipients = property("local-parts", "^-");
        let rule = refusal(501, "1.3", &recipients, "Bad recipient address syntax");
        stages.add("rcpt", commented(&citation, &rule));
    }

    /// Adds the router that fails an address that got a leading hyphen from an alias or rewriting.
    pub(super) fn add_hyphen_router(&mut self) {
        if !self.allows_hyphens() {
            let router =
                r#"fail "leading_hyphen" local-parts="-*" message="5.1.3 Bad address syntax""#;
            self.add_router(HYPHEN_PARAMETER, router);
        }
    }
}
