//! Carries out the actions of `check` rules.
//!
//! An action either gives a verdict or lets the next rule run, which the methods here express as
//! `None`. Changes to a message that has not arrived yet wait in the connection's pending actions.
//!
//! An *action* is written like the value in one of Postfix's access tables, for example `OK`,
//! `REJECT text` or `REDIRECT address`. It can also be a list of *restrictions*, each of which is a
//! built-in test such as `reject_non_fqdn_sender`, or the name of an ACL.

use ppsw_mail::smtp::codes::Codes;

use super::{Evaluation, POLICY_LOG_LINES_MAX};
use crate::{
    acl::{
        access::{
            action::{Action, BadAction, Effect, Refusal, RefusalText, list_items},
            pending::{MadeRecipient, add_edit},
            restriction::{EnvelopeRole, Restriction},
            source::Key,
        },
        decision::{Edit, EnvelopeAddress, Stage, Verdict},
        rule::Rule,
    },
    language::{
        filled::Span,
        slots::{LocalSource, Meaning as _, Misfit, NewAddress, OneAddress},
        template::bounded,
    },
};

/// Appends the optional text of an action to its cause, for the log.
fn cause_with_text(cause: &str, text: &str) -> String {
    if text.is_empty() { cause.to_owned() } else { format!("{cause}: {text}") }
}

/// The reason why a rule has no address for a new recipient.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnusableAddress {
    #[error(transparent)]
    Misfit(#[from] Misfit),
    #[error("expected one address with its domain, but the rule or its table gives {0:?}")]
    Invalid(String),
}

pub(super) fn usable_address(
    address: Result<OneAddress, Misfit>,
) -> Result<NewAddress, UnusableAddress> {
    match address? {
        OneAddress::Valid(new) => Ok(new),
        OneAddress::Invalid(text) => Err(UnusableAddress::Invalid(text)),
    }
}

fn blind_copy(address: String) -> Edit {
    // The sender must not learn of the copy.
    Edit::AddRecipient(EnvelopeAddress { address, parameters: vec!["NOTIFY=NEVER".to_owned()] })
}

impl Evaluation<'_> {
    /// Carries out an action. `subject` is the fact that has led to it, such as the sender, and is
    /// named in replies and in the log.
    pub(super) async fn apply_action(
        &mut self,
        rule: &Rule,
        action: Span<'_>,
        subject: Key,
    ) -> Option<Verdict> {
        match Action::parse(action) {
            Ok(Action::Permit) => Some(Verdict::Accept),
            Ok(Action::Dunno) => None,
            Ok(Action::Reject(wording)) => {
                let refusal = self.action_refusal(subject, 554, wording, "Access denied");
                self.reject(rule, refusal.with(rule.codes))
            }
            Ok(Action::Defer(wording)) => {
                let refusal = self.action_refusal(subject, 450, wording, "Access denied");
                self.reject(rule, refusal)
            }
            Ok(Action::Reply(code, wording)) => {
                let refusal = self.action_refusal(subject, code, wording, "Access denied");
                self.reject(rule, refusal)
            }
            Ok(Action::DeferIfPermit(wording)) => {
                let refusal = self.action_refusal(subject, 450, wording, "Service unavailable");
                self.defer_if_permit(refusal)
            }
            Ok(Action::DeferIfReject(wording)) => {
                let refusal = self.action_refusal(subject, 450, wording, "Service unavailable");
                self.defer_if_reject(refusal)
            }
            Ok(Action::Effect(effect)) => {
                let (name, kind) = self.describe_subject(subject);
                self.apply_effect(effect, &format!("{kind} <{name}>"))
            }
            Ok(Action::Prepend(field)) => {
                let name = field.name.to_owned();
                let value = field.value.to_owned();
                self.schedule_edit(&Edit::AddField { name, value });
                None
            }
            Ok(Action::Restrictions(list)) => self.apply_restrictions(rule, list, subject).await,
            Err(bad) => Some(self.defer_as_misconfigured(&bad.to_string())),
        }
    }

    /// Returns the refusal that an action orders. `default` is its text if the action has none.
    fn action_refusal(
        &self,
        subject: Key,
        reply: u16,
        wording: RefusalText<'_>,
        default: &str,
    ) -> Refusal {
        let codes = Codes { reply: None, enhanced: wording.status };
        let text = self.postfix_rejection_text(subject, wording.or(default));
        Refusal::new(reply, "5.7.1", text).with(codes)
    }

    /// Runs a list of built-in restrictions and ACLs in order, until one of them gives a verdict.
    async fn apply_restrictions(
        &mut self,
        rule: &Rule,
        list: &str,
        subject: Key,
    ) -> Option<Verdict> {
        for (name, argument) in list_items(list) {
            let verdict = match (Restriction::named(name), self.acls.get(name)) {
                (Some(restriction), _) => {
                    self.apply_restriction(rule, restriction, argument, subject).await
                }
                (None, Some(acl)) => self.run_restriction_class(acl).await,
                (None, None) => {
                    let why = BadAction::Unknown(name.to_owned()).to_string();
                    Some(self.defer_as_misconfigured(&why))
                }
            };
            if verdict.is_some() {
                return verdict;
            }
        }
        None
    }

    /// Applies an action that concerns the whole message. `cause` describes what has matched.
    pub(super) fn apply_effect(&mut self, effect: Effect<'_>, cause: &str) -> Option<Verdict> {
        // If the DNS has failed to give the client's name, this rule may have been reached only
        // because the name is missing. Discarding and redirecting cannot be undone, so the client
        // is asked to try again instead. The module `client_name` has the details.
        if matches!(effect, Effect::Discard(_) | Effect::Redirect(_)) && self.must_withhold_action()
        {
            return Some(self.defer_for_client_name());
        }

        match effect {
            Effect::Log(text) => self.log(&cause_with_text(cause, text)),
            Effect::Label(label) => self.schedule_edit(&Edit::Label(label.to_owned())),
            Effect::Hold(text) => {
                let reason = bounded(if text.is_empty() { cause } else { text });
                self.schedule_edit(&Edit::Hold {
                    reason,
                    score: self.score,
                    recheck: None,
                    is_spam: false,
                });
            }
            Effect::Redirect(address) => {
                self.log(&format!("redirecting to {address} because of {cause}"));
                let edit = self.new_recipient(OneAddress::read(address), Edit::Redirect);
                self.schedule_edit(&edit);
            }
            Effect::Bcc(address) => {
                let edit = self.new_recipient(OneAddress::read(address), blind_copy);
                self.schedule_edit(&edit);
            }
            Effect::Discard(text) => {
                self.log(&format!("discarding because of {}", cause_with_text(cause, text)));
                // The message is still to come. This note makes the remaining stages of the
                // transaction discard it too, without running their rules.
                if self.stage < Stage::Data {
                    self.connection
                        .pending_actions
                        .record(self.stage, |actions| actions.discards = true);
                }
                self.end_with_discard();
                return Some(Verdict::Discard);
            }
        }
        None
    }

    /// Returns the edit that gives the message a new recipient. If the address cannot be used, the
    /// edit holds the message instead, so that an operator can decide.
    pub(super) fn new_recipient(
        &mut self,
        address: Result<OneAddress, Misfit>,
        edit: fn(String) -> Edit,
    ) -> Edit {
        match usable_address(address) {
            Ok(new) => {
                let address = new.text("");
                let has_values =
                    new.local_source != LocalSource::Written || !new.open_names.is_empty();
                if has_values || new.carries_route {
                    let statement = self.statement;
                    let source = self.transaction.recipient.clone();
                    self.note_recipient(MadeRecipient {
                        address: address.clone(),
                        new,
                        statement,
                        source,
                    });
                }
                edit(address)
            }
            Err(unusable) => {
                let reason = format!("a rule cannot add its recipient: {unusable}");
                Edit::Hold { reason, score: None, recheck: None, is_spam: false }
            }
        }
    }

    /// Records that the client's text is part of a new recipient. Such a recipient never passes
    /// through `RCPT`, so the relay guard judges it once the rules have accepted the message.
    fn note_recipient(&mut self, made: MadeRecipient) {
        if self.stage == Stage::Data {
            self.decision.made_recipients.push(made);
        } else {
            let pending_actions = &mut self.connection.pending_actions;
            pending_actions.record(self.stage, |actions| actions.note_recipient(&made));
        }
    }

    /// Orders a change of the message, which may not have arrived yet.
    pub(super) fn schedule_edit(&mut self, edit: &Edit) {
        if self.stage == Stage::Data {
            add_edit(&mut self.decision.edits, edit);
        } else {
            self.connection
                .pending_actions
                .record(self.stage, |actions| add_edit(&mut actions.edits, edit));
        }
    }

    /// Refuses, with the rule's message if it has one. Under `warn-only`, it only logs the refusal
    /// and returns `None`.
    pub(super) fn reject(&mut self, rule: &Rule, mut refusal: Refusal) -> Option<Verdict> {
        refusal.text = bounded(&refusal.text.replace('\n', " "));
        if let Some(message) = &rule.message {
            // The rule's message can quote the original text as `{reason}`.
            self.reason = Some(std::mem::take(&mut refusal.text));
            let text = message.fill_reply(self);
            let (codes, text) =
                Codes::split(&text).unwrap_or_else(|| (Codes::default(), text.as_str()));
            refusal = Refusal { text: text.to_owned(), ..refusal.with(codes) };
        }
        if self.check_state.warns_only {
            self.log(&format!("would refuse: {} {}", refusal.reply, refusal.text));
            return None;
        }
        Some(self.verdict_of_refusal(refusal))
    }

    /// Carries out `DEFER_IF_PERMIT`, which notes a deferral that replaces a later acceptance.
    ///
    /// The rules normally go on, because one of them may still refuse permanently. If
    /// `DEFER_IF_REJECT` is pending too, both outcomes end in a deferral, so the ACL can stop here.
    /// The `Accept` that stops it lets no mail through: `stage_verdict` replaces it with the
    /// deferral, or before `rcpt` keeps the deferral for the recipients that follow.
    pub(super) fn defer_if_permit(&mut self, refusal: Refusal) -> Option<Verdict> {
        if self.check_state.warns_only {
            self.log(&format!("would defer: {}", refusal.text));
            return None;
        }
        self.check_state.defer_if_permit.get_or_insert_with(|| Box::new(refusal));
        if self.is_deferred_anyway() { Some(Verdict::Accept) } else { None }
    }

    /// Like [`Self::defer_if_permit`], for a deferral that replaces a later permanent refusal.
    pub(super) fn defer_if_reject(&mut self, refusal: Refusal) -> Option<Verdict> {
        self.check_state.defer_if_reject.get_or_insert_with(|| Box::new(refusal));
        if self.is_deferred_anyway() { Some(Verdict::Accept) } else { None }
    }

    /// Whether the remaining rules of the ACL cannot change the result.
    const fn is_deferred_anyway(&self) -> bool {
        self.check_state.defer_if_permit.is_some() && self.check_state.defer_if_reject.is_some()
    }

    /// Defers the command because an action cannot be carried out. Only the log has the reason.
    pub(super) fn defer_as_misconfigured(&mut self, why: &str) -> Verdict {
        self.log(&format!("invalid action: {why}"));
        self.verdict_of_refusal(Refusal::new(451, "4.3.5", "Server configuration error".to_owned()))
    }

    pub(super) fn log(&mut self, text: &str) {
        if self.decision.log.len() < POLICY_LOG_LINES_MAX {
            self.decision.log.push(bounded(text));
        }
    }

    /// Adds a line to the explanation of the current rule, if one was requested.
    pub(super) fn explain_effect(&mut self, text: impl FnOnce() -> String) {
        if let Some(notes) = &mut self.explanation_notes {
            notes.effects.push(bounded(&text()));
        }
    }

    /// Words a refusal as Postfix does, because programs that read logs and bounces know that form.
    ///
    /// An example is `<anna@example.org>: Sender address rejected: Access denied`.
    pub(super) fn postfix_rejection_text(&self, subject: Key, text: &str) -> String {
        let (name, kind) = self.describe_subject(subject);
        bounded(&format!("<{name}>: {kind} rejected: {text}"))
    }

    /// Returns the value of a fact, and the label that Postfix gives it in replies.
    fn describe_subject(&self, subject: Key) -> (String, &'static str) {
        let connection = &*self.connection;
        match subject {
            Key::Client | Key::ReverseClient => {
                let name = connection.client_name.as_deref().unwrap_or("unknown");
                (format!("{name}[{}]", connection.client.ip().to_canonical()), "Client host")
            }
            Key::Helo => (connection.helo.clone().unwrap_or_default(), "Helo command"),
            Key::Address(EnvelopeRole::Sender) | Key::Mx(EnvelopeRole::Sender) => {
                (self.transaction.sender.clone(), "Sender address")
            }
            Key::Address(EnvelopeRole::Recipient) | Key::Mx(EnvelopeRole::Recipient) => {
                let recipient = self.envelope_address(EnvelopeRole::Recipient).unwrap_or_default();
                (recipient.to_owned(), "Recipient address")
            }
            Key::Login => (connection.authenticated.clone().unwrap_or_default(), "SASL login name"),
        }
    }

    /// Returns an address of the envelope, if this stage has it. After `RCPT`, the recipient is
    /// known only if there is no other.
    pub(super) fn envelope_address(&self, role: EnvelopeRole) -> Option<&str> {
        let transaction = self.transaction;
        match role {
            _ if !(Stage::Mail..=Stage::Data).contains(&self.stage) => None,
            EnvelopeRole::Sender => Some(&transaction.sender),
            EnvelopeRole::Recipient if self.stage <= Stage::Rcpt => {
                transaction.recipient.as_deref()
            }
            EnvelopeRole::Recipient if transaction.recipients_accepted == 1 => {
                transaction.last_recipient.as_deref()
            }
            EnvelopeRole::Recipient => None,
        }
    }
}
