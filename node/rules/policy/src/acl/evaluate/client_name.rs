//! Decides about a client whose name the DNS cannot give at the moment.
//!
//! Such a client must neither pass a rule that refuses its name, nor be refused for good although
//! a rule accepts it. But some senders never repair their reverse DNS, so mail is deferred only if
//! the name could change the verdict.
//!
//! An `accept` rule that depends on the name is skipped where possible, because a later rule may
//! accept the client anyway. The rules after it are *speculative*, because they might not have run
//! if the name were known. They may accept or hold the message, but must not do what cannot be
//! undone: refuse it for good, discard it or redirect it.
//!
//! A client controls its reverse DNS, and must not escape `warn` rules by breaking it. They therefore
//! run as if it had no name, and what they do on that assumption is speculative as well.
//!
//! For the site's own clients, the need for a name can be waived: see [`super::waiver`].

use ppsw_mail::smtp::codes::{Class, Codes};

use super::{Evaluation, Truth, refusal::DIRECTORY, waiver::is_strict};
use crate::{
    acl::{
        condition::Condition,
        decision::Verdict,
        rule::{Rule, Step, Verb},
    },
    language::list::List,
};

const NAME_UNAVAILABLE: &str = "Your host name cannot be looked up now, please try later";
const TABLE_AWAITED: &str = "Please try later: a table has not been loaded from its source yet";

/// Whether a step may be left out when its `accept` rule is skipped.
pub(super) fn is_skippable(step: &Step) -> bool {
    matches!(step, Step::Test(_) | Step::Log(_) | Step::Control(_))
}

impl Evaluation<'_> {
    /// Whether the client may have a name that is not known.
    pub(super) const fn lacks_client_name(&self) -> bool {
        self.connection.lacks_client_name()
    }

    /// Whether a list contains the client. Returns `None` if that depends on its unavailable name.
    pub(super) fn list_contains_client(&self, list: &List) -> Option<bool> {
        if self.lacks_client_name() {
            list.holds_for_any_name(self.client_subject(), &self.template_context())
        } else {
            Some(self.is_in_list(list, self.client_subject()))
        }
    }

    /// Evaluates the condition `hosts` without the name.
    pub(super) async fn hosts_without_name(&mut self, list: &List) -> Truth {
        if let Some(truth) = self.list_contains_client(list) {
            return Truth::of(truth);
        }
        if !self.awaits_client_name() {
            self.assume_no_name();
        } else if !self.waives_client_name().await {
            return Truth::NeedsName;
        }
        Truth::of(self.is_in_list(list, self.client_subject()))
    }

    /// Evaluates a condition with `{client_name}`, or with a variable that depends on the name. The
    /// name is empty there, which must not make a rule accept.
    pub(super) async fn text_without_name(&mut self, condition: &Condition) -> Truth {
        if self.check_state.waiver.is_in_accept_rule
            && self.awaits_client_name()
            && !self.waives_client_name().await
        {
            return Truth::NeedsName;
        }
        Truth::of(self.evaluate_simple_condition(condition))
    }

    /// Notes that the current rule goes on as if the client had no name.
    pub(super) const fn assume_no_name(&mut self) {
        if self.awaits_client_name() {
            self.begin_speculation();
        } else {
            self.check_state.warns_without_name = true;
        }
    }

    /// Whether the lookup of the client's name has failed, and the current rule must treat the name
    /// as unknown. This is false within `warn` rules, which assume that there is no name.
    pub(super) const fn awaits_client_name(&self) -> bool {
        self.connection.is_name_unavailable && !self.is_in_warn_rule
    }

    /// Notes what a rule has done on the assumption that the client has no name.
    pub(super) fn track_no_name_assumption(&mut self, rule: &Rule) {
        if !self.check_state.warns_without_name {
            return;
        }

        // A variable that stays unset for lack of the name misleads later rules too.
        if rule.steps.iter().any(|step| matches!(step, Step::Set(..) | Step::Settings(_))) {
            self.mark_state_if_speculative();
        }
        for step in &rule.steps {
            let affected_variables = &mut self.connection.variables_without_name;
            if let Step::Set(name, _) = step
                && !affected_variables.contains(name)
            {
                affected_variables.push(name.clone());
            }
        }

        // Only the outermost `warn` rule ends the assumption.
        if self.awaits_client_name() {
            self.check_state.warns_without_name = false;
            if self.connection.has_speculative_state {
                self.begin_speculation();
            }
        }
    }

    /// Defers the command because a rule depends on the name, or returns `None` to skip that rule.
    pub(super) async fn verdict_without_name(&mut self, rule: &Rule) -> Option<Verdict> {
        self.begin_speculation();
        // A later rule may accept the client too, and then its name does not matter.
        // A rule with other modifiers than `log` and `control` is skipped only if the client gets
        // the waiver (`is_tolerated`) and the rule does not withdraw it (`is_strict`).
        let is_skipped = rule.verb == Verb::Accept
            && (rule.steps.iter().all(is_skippable)
                || !is_strict(rule) && self.is_tolerated().await);
        if is_skipped { None } else { Some(self.defer_for_client_name()) }
    }

    /// Notes that the rules from here on depend on the name.
    pub(super) const fn begin_speculation(&mut self) {
        self.check_state.needs_name = true;
        self.check_state.is_speculative = true;
    }

    /// Call this when a rule stores a variable or setting. If the rule is speculative, the
    /// connection is marked, so that later rules are speculative too.
    pub(super) const fn mark_state_if_speculative(&mut self) {
        self.connection.has_speculative_state = self.is_speculative();
    }

    /// Call this before the message is discarded or redirected. If it returns true, the command is
    /// deferred instead.
    pub(super) const fn must_withhold_action(&mut self) -> bool {
        self.check_state.is_withheld |= self.is_speculative();
        self.check_state.is_withheld
    }

    const fn is_speculative(&self) -> bool {
        self.check_state.is_speculative
            || self.check_state.warns_without_name
            || self.check_state.waiver.is_used
            || self.connection.has_speculative_state
    }

    pub(super) fn defer_for_client_name(&mut self) -> Verdict {
        // The rules after one that lacks a table are speculative too, as `super::sources` explains.
        let why =
            if self.connection.is_name_unavailable { NAME_UNAVAILABLE } else { TABLE_AWAITED };
        self.reason = Some(why.to_owned());
        self.codes = Codes::of(DIRECTORY);
        Verdict::Defer(self.refusal_text(None, Class::Later))
    }
}
