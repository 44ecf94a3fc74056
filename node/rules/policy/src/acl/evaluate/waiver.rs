//! Waives the need for a client's host name during a DNS failure. The waiver is for the site's own
//! clients, which often have no queue and so cannot retry a deferred message.
//!
//! Rules that refuse treat such a client as one without a name. If they would refuse it even so,
//! the command is deferred. Rules that accept still need the name, unless they ask for a login.

use super::Evaluation;
use crate::{
    Role, Service, Tolerance,
    acl::{
        condition::{Condition, ListSubject},
        decision::{Stage, Verdict},
        rule::{Control, Rule, Step, Verb},
    },
};

/// The state of the waiver during one stage.
#[derive(Debug, Default)]
pub(super) struct ClientNameWaiver {
    /// The current rule, or one that calls it, may do without the name.
    is_allowed: bool,
    /// That rule has actually needed the name, and has continued without it.
    pub(super) is_used: bool,
    /// The current rule of the stage has the verb `accept`.
    pub(super) is_in_accept_rule: bool,
    /// Caches whether the client is one of the site's own, which may take simulated transactions to
    /// find out.
    is_own_client: Option<bool>,
}

impl Evaluation<'_> {
    /// Returns the verdict of a rule for a client whose name is not available.
    pub(super) async fn rule_without_name(&mut self, rule: &Rule) -> Option<Verdict> {
        if self.depth == 0 {
            self.check_state.waiver.is_in_accept_rule = rule.verb == Verb::Accept;
        }
        // Passing a rule of a called ACL helps the caller to accept.
        let would_grant = self.depth > 0 && self.check_state.waiver.is_in_accept_rule;
        if self.check_state.waiver.is_allowed || would_grant || !may_do_without_name(rule) {
            return self.evaluate_rule(rule).await;
        }

        self.check_state.waiver.is_allowed = true;
        let verdict = self.evaluate_rule(rule).await;
        self.check_state.waiver.is_allowed = false;
        let was_used = std::mem::take(&mut self.check_state.waiver.is_used);

        match verdict {
            _ if !was_used => verdict,
            Some(Verdict::Accept) => verdict,
            None if rule.verb != Verb::Accept => None,
            // With its name, the client might have fared better. In both remaining cases,
            // `begin_speculation` records that all further results depend on the missing name.
            None => {
                self.begin_speculation();
                None
            }
            Some(_) => {
                self.begin_speculation();
                Some(self.defer_for_client_name())
            }
        }
    }

    /// Whether the current rule continues without the name. If so, marks the waiver as used.
    pub(super) async fn waives_client_name(&mut self) -> bool {
        let waives = self.check_state.waiver.is_allowed
            && self.awaits_client_name()
            && self.is_tolerated().await;
        self.check_state.waiver.is_used |= waives;
        waives
    }

    /// Whether the client gets the waiver. A submission client gets it provisionally before `MAIL`,
    /// and is marked as having to authenticate. This may simulate transactions, so call it only if
    /// needed.
    pub(super) async fn is_tolerated(&mut self) -> bool {
        if !self.connection.strictness.allows(Tolerance::Dns) {
            return false;
        }
        if self.is_own_client().await {
            return true;
        }
        // Users could never log in if they were deferred before `AUTH`.
        let is_submission =
            self.personality.role == Role::Submission || self.connection.service != Service::Smtp;
        let may_log_in = is_submission && self.stage < Stage::Mail;
        self.connection.must_still_authenticate |= may_log_in;
        may_log_in
    }

    async fn is_own_client(&mut self) -> bool {
        // This question is answered by simulations, so they must not ask it recursively.
        if self.context.is_simulation {
            return true;
        }
        if let Some(is_own) = self.check_state.waiver.is_own_client {
            return is_own;
        }
        let postmaster = format!("postmaster@{}", self.acls.definitions.options.qualify_domain);
        let sender = if self.stage < Stage::Mail { &postmaster } else { &self.transaction.sender };
        let is_own = self.context.verifier.is_own_client(self.connection, sender).await;
        self.check_state.waiver.is_own_client = Some(is_own);
        is_own
    }
}

/// Whether the waiver may apply to a rule: it must be unable to accept a client without a login.
fn may_do_without_name(rule: &Rule) -> bool {
    let is_harmless = match rule.verb {
        Verb::Deny | Verb::Drop | Verb::Defer | Verb::Discard | Verb::Require => true,
        Verb::Accept => rule.steps.iter().any(needs_login),
        Verb::Check => rule.check.as_ref().is_some_and(|check| !check.may_accept()),
        // A `warn` rule never waits for the name.
        Verb::Warn => false,
    };
    is_harmless && !is_strict(rule)
}

fn needs_login(step: &Step) -> bool {
    let Step::Test(test) = step else { return false };
    !test.negated && matches!(test.condition, Condition::InList(ListSubject::User, _))
}

/// Whether a rule withdraws the waiver. It may do so after the condition that needs the name.
pub(super) fn is_strict(rule: &Rule) -> bool {
    rule.steps.iter().any(|step| {
        matches!(step, Step::Control(Control::Strict(withdrawn))
            if withdrawn.contains(&Tolerance::Dns))
    })
}
