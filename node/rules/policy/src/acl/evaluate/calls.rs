//! Runs auxiliary ACLs, and turns the result of a list of rules into its final verdict.
//!
//! An auxiliary ACL is called in one of two ways. The condition `acl` converts its verdict into a
//! truth value, and counts it as a refusal if no rule decides. An action calls it as a Postfix
//! restriction class: its verdict becomes that of the calling rule, and without one the caller goes
//! on.
//!
//! A verdict can still become a deferral at the end, because of `DEFER_IF_PERMIT`,
//! `DEFER_IF_REJECT`, or a failed lookup of the client's name (see [`super::client_name`]).

use ppsw_mail::smtp::codes::{Class, Codes};

use super::{Evaluation, Truth, waiver::ClientNameWaiver};
use crate::{
    acl::{
        access::{action::Refusal, pending::Pending},
        decision::{Decision, Stage, Verdict},
        explanation::AskedCondition,
        rule::{Acl, Body},
    },
    language::diagnostic::Place,
    limits,
};

/// Maximum number of ACLs that actions may call for one command. Tables and policy services can
/// name them in a loop, which no check of the policy can find.
const CLASS_CALLS_MAX: u32 = 1_000;

/// The state of `check` rules during one stage.
#[derive(Debug, Default)]
pub(super) struct CheckState {
    /// Replaces an acceptance by the stage (`DEFER_IF_PERMIT`).
    pub(super) defer_if_permit: Option<Box<Refusal>>,
    /// The rule that has set `defer_if_permit`.
    pub(super) deferring_rule: Option<Box<Place>>,
    /// Replaces a permanent refusal by the current ACL (`DEFER_IF_REJECT`).
    pub(super) defer_if_reject: Option<Box<Refusal>>,
    /// A rule of the current ACL depends on the client's name, which is not available.
    pub(super) needs_name: bool,
    /// The current rule might not have run, or not in this way, if that name were known.
    pub(super) is_speculative: bool,
    /// The current `warn` rule has assumed that the client has no name.
    pub(super) warns_without_name: bool,
    /// Tracks whether the rule may run without the name, because the client is the site's own.
    pub(super) waiver: ClientNameWaiver,
    /// A speculative rule wanted to discard or redirect the message, so the command is deferred.
    pub(super) is_withheld: bool,
    /// An `accept` rule was skipped, because it depends on an awaited table.
    pub(super) has_skipped_rule: bool,
    /// A rule that has called the current one may refuse because its ACL accepts.
    pub(super) is_inverted: bool,
    /// The message is discarded, so no further rule runs.
    pub(super) discards: bool,
    /// A refusal closes the connection.
    pub(super) closes_connection: bool,
    /// Refusals are only logged.
    pub(super) warns_only: bool,
    /// The number of header fields and lines that were looked up.
    pub(super) lookup_count: usize,
    /// The number of restriction classes that were called, which [`CLASS_CALLS_MAX`] limits.
    call_count: u32,
}

/// Resets the pending actions at `MAIL`, and returns the decision if the stage needs no evaluation,
/// because it has no work or the message is already being discarded. `has_work` says whether any
/// rules or built-in checks apply.
pub(super) fn begin_stage(stage: Stage, has_work: bool, pending: &mut Pending) -> Option<Decision> {
    if stage == Stage::Mail {
        // An earlier `MAIL` may have been refused after it had ordered something.
        pending.forget_message();
    }
    let actions = pending.current();
    if (Stage::Mail..=Stage::Data).contains(&stage)
        && actions.is_some_and(|actions| actions.discards)
    {
        return Some(Decision { verdict: Verdict::Discard, ..Decision::default() });
    }

    // A stage without rules accepts. Only recipients need a rule that accepts them.
    if has_work || stage == Stage::Rcpt {
        return None;
    }
    let mut decision = Decision::default();
    if let Some(actions) = actions.filter(|_| stage == Stage::Data) {
        decision.resume(actions);
    }
    Some(decision)
}

impl Evaluation<'_> {
    /// Takes over the actions that earlier stages have left for this one.
    pub(super) fn resume_pending_actions(&mut self) {
        if self.connection.has_speculative_state {
            self.begin_speculation();
        }
        let Some(actions) = self.connection.pending_actions.current() else { return };
        match self.stage {
            Stage::Rcpt => {
                self.check_state.defer_if_permit = actions.deferral.clone().map(Box::new)
            }
            Stage::Data => self.decision.resume(actions),
            _ => {}
        }
    }

    /// Returns the verdict of the stage, given that of its rules.
    pub(super) fn stage_verdict(&mut self, verdict: Option<Verdict>) -> Verdict {
        match self.acl_verdict(verdict) {
            _ if self.check_state.is_withheld => self.defer_for_client_name(),
            Verdict::Deny(text) if self.check_state.closes_connection => Verdict::Drop(text),
            verdict @ (Verdict::Accept | Verdict::Discard) => {
                let Some(deferral) = self.check_state.defer_if_permit.take() else {
                    return verdict;
                };
                if self.stage >= Stage::Rcpt {
                    self.decision.rule = self.check_state.deferring_rule.take().map(|place| *place);
                    return self.verdict_of_refusal(*deferral);
                }
                // Postpone the deferral until `rcpt`, whose rules may still refuse permanently.
                self.connection.pending_actions.record(self.stage, |actions| {
                    actions.deferral.get_or_insert_with(|| (*deferral).clone());
                });
                verdict
            }
            verdict => verdict,
        }
    }

    /// Returns the verdict of an ACL, given that of its rules. If none has decided, it refuses.
    fn acl_verdict(&mut self, verdict: Option<Verdict>) -> Verdict {
        let verdict = match verdict {
            Some(verdict) => verdict,
            None => {
                self.record_no_rule();
                Verdict::Deny(self.refusal_text(None, Class::Never))
            }
        };
        match (verdict, self.check_state.defer_if_reject.take()) {
            (Verdict::Deny(_) | Verdict::Drop(_) | Verdict::Discard, _)
                if self.check_state.needs_name =>
            {
                self.defer_for_client_name()
            }
            (Verdict::Deny(_) | Verdict::Drop(_), Some(deferral)) => {
                self.verdict_of_refusal(*deferral)
            }
            (verdict, _) => verdict,
        }
    }

    /// Returns the verdict for a refusal, and sets its codes.
    pub(super) fn verdict_of_refusal(&mut self, refusal: Refusal) -> Verdict {
        self.codes = refusal.codes();
        // The connection is closed after a 521 reply (RFC 7504 §3).
        self.check_state.closes_connection = refusal.reply == 521;
        match refusal.class() {
            Class::Later => Verdict::Defer(refusal.text),
            Class::Never => Verdict::Deny(refusal.text),
        }
    }

    /// Evaluates the condition `acl`.
    pub(super) async fn evaluate_acl_call(&mut self, index: usize) -> Truth {
        let Some(acl) = self.acls.list.get(index) else { return Truth::Later };
        let Body::Rules(rules) = &acl.body else { return Truth::Later };
        if self.depth >= limits::POLICY_DEPTH_MAX {
            self.decision.log.push(format!("acl {:?}: calls are nested too deeply", acl.name));
            return Truth::Later;
        }

        // The called ACL has its own `DEFER_IF_REJECT` and its own dependence on the client's name,
        // so the caller's are saved and restored.
        let outer_deferral = self.check_state.defer_if_reject.take();
        let outer_needs_name = std::mem::take(&mut self.check_state.needs_name);
        let was_speculative = self.check_state.is_speculative;
        self.depth += 1;
        let verdict = self.evaluate_rules(rules).await;
        self.depth -= 1;
        let verdict = self.acl_verdict(verdict);
        self.check_state.defer_if_reject = outer_deferral;
        self.check_state.is_speculative = was_speculative;
        let needs_name = std::mem::replace(&mut self.check_state.needs_name, outer_needs_name);

        self.verdict_as_condition(verdict, needs_name)
    }

    /// Converts the verdict of a called ACL into the result of the condition `acl`, and keeps the
    /// text of a refusal as the reason. `needs_name` says that the ACL lacked the client's name.
    fn verdict_as_condition(&mut self, verdict: Verdict, needs_name: bool) -> Truth {
        match verdict {
            Verdict::Defer(_) if needs_name => {
                self.reason = None;
                self.codes = Codes::default();
                Truth::NeedsName
            }
            Verdict::Accept => {
                self.reason = None;
                self.codes = Codes::default();
                Truth::Yes
            }
            // No result of a condition can stand for this verdict, so it ends the callers too.
            Verdict::Discard if self.must_withhold_action() => Truth::Later,
            Verdict::Discard => {
                self.end_with_discard();
                Truth::Yes
            }
            Verdict::Deny(text) => {
                self.reason = Some(text);
                Truth::No
            }
            Verdict::Drop(text) => {
                self.check_state.closes_connection = true;
                self.reason = Some(text);
                Truth::No
            }
            Verdict::Defer(text) => {
                self.reason = Some(text);
                Truth::Later
            }
        }
    }

    /// Returns the verdict of a `discard` rule that matches.
    pub(super) fn discard(&mut self) -> Verdict {
        // These stages have no message yet, so the verdict has to wait for one.
        if self.stage < Stage::Mail {
            if self.must_withhold_action() {
                return self.defer_for_client_name();
            }
            self.connection.pending_actions.record(self.stage, |actions| actions.discards = true);
        }
        Verdict::Discard
    }

    /// Makes the rules that have called the current one discard too.
    pub(super) fn end_with_discard(&mut self) {
        // The stages before `MAIL` also guard logins, so their rules are not skipped.
        self.check_state.discards = self.stage >= Stage::Mail;
    }

    /// Runs the ACL that an action names, as if its rules stood in the place of the current one.
    pub(super) async fn run_restriction_class(&mut self, acl: &Acl) -> Option<Verdict> {
        let name = &acl.name;
        let Body::Rules(rules) = &acl.body else {
            return Some(self.defer_as_misconfigured(&format!("acl {name:?} has stages")));
        };
        self.check_state.call_count += 1;
        if self.depth >= limits::POLICY_DEPTH_MAX || self.check_state.call_count > CLASS_CALLS_MAX {
            return Some(
                self.defer_as_misconfigured(&format!("acl {name:?}: calls are nested too deeply")),
            );
        }

        let outer_notes = self.begin_note();
        self.depth += 1;
        let verdict = self.evaluate_rules(rules).await;
        self.depth -= 1;

        // An explanation shows the call as a condition of the calling rule.
        if let Some(mut outer) = outer_notes {
            let (answer, why) = match &verdict {
                Some(verdict) => ("yes", format!("its verdict is {}", verdict.name())),
                None => ("no", "no rule decides".to_owned()),
            };
            let rules = self.explanation_notes.take().unwrap_or_default().rules;
            let text = format!("acl {name:?}").into();
            outer.conditions.push(AskedCondition { text, answer, why, conditions: vec![], rules });
            self.explanation_notes = Some(outer);
        }

        match verdict {
            Some(Verdict::Deny(text) | Verdict::Defer(text) | Verdict::Drop(text))
                if self.check_state.warns_only =>
            {
                self.log(&format!("would refuse: {text}"));
                None
            }
            verdict => verdict,
        }
    }
}
