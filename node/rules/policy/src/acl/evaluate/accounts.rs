//! Applies what users have chosen on their web pages: the limits of an application password, and
//! the recipient's choices about spam.
//!
//! These checks follow the rules, and can only refuse or hold what the rules have accepted. The one
//! thing that a user can loosen is the effect of a spam score, so no order of rules lets a user get
//! around a virus scanner or DMARC.
//!
//! At `rcpt`, `load_choices` attaches the recipient's choices to their settings. At `data`,
//! `apply_choices` softens the results of spam filters while the rules run, and `judge_message`
//! applies the recipient's own thresholds afterwards.

use ppsw_mail::{
    AddrSpec,
    message::FromForm,
    smtp::codes::{Codes, Enhanced},
};

use super::{Acls, Evaluation};
use crate::{
    accounts::{ApplicationPassword, SpamChoices, UserPage},
    acl::{
        check::{Check, FilterResult},
        condition::Condition,
        connection::{Connection, Transaction},
        decision::{Edit, Stage, Verdict},
        explanation::TriedRule,
        observation::Observation,
        rule::{Rule, Step},
    },
    clients::ClientEvent,
    language::{
        diagnostic::Place,
        personality::{Personality, Role},
    },
    rate::RateOutcome,
    tables::local_part::split_suffix,
};

/// The field by which mail stores recognize spam.
const SPAM_FIELD: &str = "X-Spam";

const SENDER_BLOCKED: &str = "The recipient does not accept mail from this sender";

const REFUSED: Enhanced = Enhanced::new("5.7.1");
const REFUSED_LATER: Enhanced = Enhanced::new("4.7.1");

/// The built-in rules in words, for explanations and the log.
const PASSWORD_RULE: &str = "apply the limits of the application password";
const RECIPIENT_RULE: &str = "apply the choices on the recipient's spam page";

/// Whether a user's choices may concern this command.
pub(super) fn may_apply(
    acls: Acls<'_>,
    personality: &Personality,
    stage: Stage,
    connection: &Connection,
    transaction: &Transaction,
) -> bool {
    match stage {
        Stage::Rcpt => {
            connection.application_password.is_some() || has_spam_page(acls, personality)
        }
        Stage::Data => {
            connection.application_password.is_some() || transaction.settings.choices.is_some()
        }
        _ => false,
    }
}

/// Whether recipients' spam choices apply, which they do only on an MX. Other personalities serve
/// mail programs, which cannot cope with recipients that need a transaction of their own.
fn has_spam_page(acls: Acls<'_>, personality: &Personality) -> bool {
    personality.role == Role::Mx && acls.definitions.options.user_pages.contains(&UserPage::Spam)
}

fn is_spam_mark(edit: &Edit) -> bool {
    matches!(edit, Edit::AddField { name, .. } if name.eq_ignore_ascii_case(SPAM_FIELD))
}

/// Withdraws the score of a filter, and any refusal or hold for spam.
///
/// Without a score, neither a rule's limit nor the recipient's own thresholds can be exceeded. A
/// refusal or hold that the filter has ordered for another reason stays in force.
fn exempt_from_spam_actions(result: &mut FilterResult) {
    if result.found_spam {
        result.verdict = Verdict::Accept;
        result.codes = Codes::default();
    }
    result.edits.retain(|edit| !matches!(edit, Edit::Hold { is_spam: true, .. }));
    result.score = None;
}

/// Removes the spam mark. If the filter accepts the message, it no longer counts as spam either.
fn remove_spam_mark(result: &mut FilterResult) {
    if result.verdict == Verdict::Accept {
        result.found_spam = false;
    }
    result.edits.retain(|edit| !is_spam_mark(edit));
}

/// Compares a score in hundredths of a point with a threshold in points.
fn score_exceeds(score: i32, threshold: i32) -> bool {
    score > threshold.saturating_mul(100)
}

/// Like [`score_exceeds`], for a threshold that the user may not have chosen.
fn exceeds_choice(score: i32, threshold: Option<i32>) -> bool {
    threshold.is_some_and(|max| score_exceeds(score, max))
}

fn sender_refusal(address: &str) -> Verdict {
    Verdict::Deny(format!("This application password may not send as {address}"))
}

impl Evaluation<'_> {
    /// Returns the verdict on a recipient or a message that the rules have accepted.
    pub(super) async fn personal_verdict(&mut self) -> Verdict {
        if let Some(password) = self.connection.application_password.clone()
            && let Some(verdict) = self.check_password_limits(&password).await
        {
            return self.override_verdict(PASSWORD_RULE, verdict);
        }
        let refusal = match self.stage {
            Stage::Rcpt => self.load_choices(),
            _ => self.judge_message(),
        };
        match refusal {
            Some(text) => self.override_verdict(RECIPIENT_RULE, Verdict::Deny(text.to_owned())),
            None => Verdict::Accept,
        }
    }

    /// Enforces all limits of an application password: the `From` field at `data`, and the envelope
    /// sender and the rate at `rcpt`. Returns the refusal, if there is one.
    async fn check_password_limits(&mut self, password: &ApplicationPassword) -> Option<Verdict> {
        if self.stage == Stage::Data {
            return self.check_password_authors(password);
        }

        // An empty sender is the null sender `<>`, which claims nobody's address. The `From` field
        // of such a message is still checked at `data`.
        let sender = &self.transaction.sender;
        if !sender.is_empty() && !self.password_allows_sender(password, sender) {
            return Some(sender_refusal(sender));
        }

        let is_within_rate = self.charge_password_rate(password).await;
        if is_within_rate {
            return None;
        }
        let max = password.recipients_per_hour;
        Some(Verdict::Defer(format!(
            "This application password may send to {max} recipients an hour"
        )))
    }

    /// Counts a recipient, and returns whether the password is still within its rate. A password
    /// without a valid rate may send nothing.
    async fn charge_password_rate(&mut self, password: &ApplicationPassword) -> bool {
        let Some(rate) = password.rate() else { return false };
        // The leading NUL keeps this counter apart from those named after a client or a user.
        let key = format!("\0password {}", password.id());
        let outcome = self.charge_once(rate, &key).await;
        if outcome == RateOutcome::Over {
            self.decision.observed.push(Observation::RateOver { rate, counter: key });
        }
        outcome == RateOutcome::Within
    }

    /// Refuses a message unless the password may use every address in its `From` field.
    fn check_password_authors(&self, password: &ApplicationPassword) -> Option<Verdict> {
        let authors = &self.transaction.authors;
        // The forms after `Valid` are repeated, unreadable or excessive fields.
        if authors.form() > FromForm::Valid {
            let text = "The message needs exactly one From field with a valid address";
            return Some(Verdict::Deny(text.to_owned()));
        }
        for author in authors.addresses() {
            if !self.password_allows_author(password, author) {
                return Some(sender_refusal(author));
            }
        }
        None
    }

    /// Whether a password may use an address in `From`, as it is now or as it was before rewriting.
    ///
    /// The header is rewritten before this check. A password for `anna@example.org` must keep
    /// working if the site itself turns that address into `Anna.Lee@example.org`.
    fn password_allows_author(&self, password: &ApplicationPassword, author: &str) -> bool {
        let rewritten = &self.transaction.rewritten_authors;
        let change = rewritten.iter().find(|change| change.new.eq_ignore_ascii_case(author));
        self.password_allows_sender(password, author)
            || change.is_some_and(|change| self.password_allows_sender(password, &change.old))
    }

    /// Whether a password may send as an address. A subaddress of a permitted address counts only
    /// if both have the same owner, because a name such as `anna-lena` may be another person's.
    fn password_allows_sender(&self, password: &ApplicationPassword, address: &str) -> bool {
        let (local, domain) = AddrSpec::new(address).parts_or("");
        if password.allows(address) {
            return true;
        }

        let delimiters = self.acls.definitions.options.delimiters();
        let Some((base, _)) = split_suffix(local, delimiters) else { return false };
        let base = format!("{base}@{domain}");
        if !password.allows(&base) {
            return false;
        }
        let owner = self.context.verifier.owner_of(address);
        owner.is_some() && owner == self.context.verifier.owner_of(&base)
    }

    /// Adds the recipient's choices to their settings. Returns the text of a refusal instead if the
    /// recipient has blocked the envelope sender.
    fn load_choices(&mut self) -> Option<&'static str> {
        if !has_spam_page(self.acls, self.personality) {
            return None;
        }
        let choices = self.context.verifier.record_at(self.transaction.recipient.as_deref()?)?.spam;
        if choices.refuses(&self.transaction.sender) {
            return Some(SENDER_BLOCKED);
        }
        if choices != SpamChoices::default() {
            self.decision.recipient_settings.choose(choices);
        }
        None
    }

    /// Applies the recipient's blocked senders and score thresholds, which may mark or hold the
    /// message. Returns the text of the refusal if they reject it.
    fn judge_message(&mut self) -> Option<&'static str> {
        let transaction = self.transaction;
        let choices = transaction.settings.choices.as_deref()?;
        if transaction.authors.addresses().iter().any(|author| choices.refuses(author)) {
            return Some(SENDER_BLOCKED);
        }

        let score = self.score?;
        if !choices.thresholds().into_iter().any(|(_, max)| exceeds_choice(score, max)) {
            return None;
        }
        self.decision.bad_mail.get_or_insert(ClientEvent::Spam);
        if exceeds_choice(score, choices.reject) {
            return Some("The recipient does not accept mail that looks like spam");
        }
        if exceeds_choice(score, choices.hold) {
            let reason = format!("it looks like spam ({} points)", f64::from(score) / 100.0);
            // Recipients can release mail that is held as spam. They must not be able to do that if
            // a virus may have contributed to the score.
            let is_spam = !self.suspects_virus;
            self.add_edit(Edit::Hold { reason, score: Some(score), recheck: None, is_spam });
        } else if !self.decision.edits.iter().any(is_spam_mark) {
            self.add_edit(Edit::AddField { name: SPAM_FIELD.to_owned(), value: "Yes".to_owned() });
        }
        None
    }

    /// Attributes a refusal to a built-in rule, and sets its codes. Such a rule is not in the
    /// policy file, so its line number is 0.
    fn override_verdict(&mut self, rule: &'static str, verdict: Verdict) -> Verdict {
        let place = Place { line: 0, text: rule.into() };
        if let Some(notes) = &mut self.explanation_notes {
            let place = place.clone();
            let verdict = Some(verdict.name());
            notes.rules.push(TriedRule { place, conditions: vec![], effects: vec![], verdict });
        }
        self.decision.rule = Some(place);
        let is_temporary = matches!(verdict, Verdict::Defer(_));
        self.codes = Codes::of(if is_temporary { REFUSED_LATER } else { REFUSED });
        verdict
    }

    /// Whether the recipient always accepts the sender, and nothing shows the message to be forged.
    pub(super) async fn accepts_sender(&self) -> bool {
        let Transaction { sender, authors, settings, content_checks: checks, .. } =
            self.transaction;
        let Some(choices) = &settings.choices else { return false };
        let Some(checks) = checks else { return false };
        let accepts_authors = authors.form() == FromForm::Valid
            && authors.addresses().iter().all(|author| choices.accepts(author));
        if !accepts_authors && !choices.accepts(sender) {
            return false;
        }

        // Anybody can claim an address from the recipient's list, so the match alone is not enough.
        // If the authors are on the list, a DMARC pass settles the matter, because DMARC
        // authenticates the domain in `From`. It says nothing about the envelope sender, and some
        // domains have no DMARC policy (`none`). In those cases SPF must not object either.
        let dmarc = checks.finding(Check::Dmarc).await.result_keywords;
        if dmarc.contains(&"pass") && accepts_authors {
            return true;
        }
        let spf = checks.finding(Check::Spf).await.result_keywords;
        (dmarc.contains(&"pass") || dmarc.contains(&"none"))
            && (spf.contains(&"pass") || spf.contains(&"none") || spf.contains(&"neutral"))
    }

    /// Softens the opinion of a spam filter as far as the recipient wants that.
    ///
    /// Mail from a sender whom the recipient always accepts loses both its score and its spam mark.
    /// Other mail loses only the mark, and only if its score is within the recipient's own `junk`
    /// threshold. A result that may be due to a virus is never softened.
    pub(super) fn apply_choices(&mut self, result: &mut FilterResult) {
        self.suspects_virus |= result.found_malware || result.hints_at_virus;
        let Some(choices) = &self.transaction.settings.choices else { return };
        let Some(score) = result.score else { return };
        if result.found_malware || result.hints_at_virus {
            return;
        }

        if self.is_accepted_sender {
            exempt_from_spam_actions(result);
            remove_spam_mark(result);
        } else if let Some(threshold) = choices.junk
            && !score_exceeds(score, threshold)
        {
            remove_spam_mark(result);
        }
    }

    /// Whether a rule looks at the spam score of a message, and at nothing else in it.
    ///
    /// This decides whether recipients may release a message that the rule holds. Plain conditions,
    /// such as those on the client or the sender, are ignored. Any other condition, such as a DMARC
    /// result, may be a second reason for the hold, which a user must not overrule.
    pub(super) fn is_about_spam(&self, rule: &Rule) -> bool {
        if self.suspects_virus {
            return false;
        }
        let mut reads_score = false;
        for step in &rule.steps {
            if let Step::Test(test) = step
                && !test.is_plain
            {
                if test.negated || !matches!(test.condition, Condition::ScoreOver(..)) {
                    return false;
                }
                reads_score = true;
            }
        }
        reads_score
    }
}
