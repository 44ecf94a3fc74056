//! Decides which misses in tables with a source can change the verdict of the rules.
//!
//! A condition whose lookup is unknown defers the command, unless its rule fails anyway. As for a
//! client whose name is unavailable, a plain `accept` rule is skipped instead, because a later one
//! may accept too. The rules after it are speculative (see [`super::client_name`]).
//!
//! Other misses matter only for a permanent refusal, and only if the key could have prevented it. A
//! sender who is not on a blocklist is no reason to query that list again.

use ppsw_mail::smtp::codes::Codes;

use super::{Evaluation, Truth, client_name::is_skippable};
use crate::{
    acl::{
        condition::Condition,
        decision::Verdict,
        rule::{Rule, Step, Test, Verb},
    },
    tables::{Awaited, Misses},
};

/// Whether a rule has no effect on the mail, so that nothing needs to wait for its tables.
fn only_reports(rule: &Rule) -> bool {
    if let Some(check) = &rule.check {
        return check.warns_only;
    }
    rule.verb == Verb::Warn
        && rule.steps.iter().all(|step| match step {
            Step::Test(test) => !may_call_acl(test),
            step => matches!(step, Step::Log(_) | Step::Delay(_)),
        })
}

const fn may_call_acl(test: &Test) -> bool {
    matches!(test.condition, Condition::Acl(_) | Condition::Any(_) | Condition::All(_))
}

/// Whether a rule may refuse because an ACL that it calls accepts.
fn inverts(rule: &Rule) -> bool {
    let negates_call = |step: &Step| match step {
        Step::Test(test) => {
            may_call_acl(test) && (test.negated || !matches!(test.condition, Condition::Acl(_)))
        }
        _ => false,
    };
    !matches!(rule.verb, Verb::Accept | Verb::Require | Verb::Check)
        || rule.steps.iter().any(negates_call)
}

impl Evaluation<'_> {
    /// Runs the rules of a stage, and notes the tables that should be refreshed before a refusal.
    pub(super) async fn stage_with_sources(&mut self, rules: &[Rule]) -> Option<Verdict> {
        let definitions = self.acls.definitions;
        let tables = &definitions.tables;
        // With another personality, the client would have got other rules.
        let (_, mut misses) = tables.watch(|| definitions.personality(self.connection.ends()));
        let (verdict, of_rules) = tables.watch_async(self.evaluate_rules(rules)).await;
        misses.add(of_rules);
        self.decision.missed_tables = misses.to_refresh();
        misses.pass_on();
        verdict
    }

    /// Evaluates a rule. `earlier` collects the misses of the rules that have not decided, which
    /// are passed on with the verdict of a later rule if they could have led to another.
    pub(super) async fn rule_with_sources(
        &mut self,
        rule: &Rule,
        earlier: &mut Misses,
    ) -> Option<Verdict> {
        let (verdict, misses) = self.watched_rule(rule).await;
        if let Some(awaited) = misses.unknown() {
            return self.skip_or_defer(rule, verdict.as_ref(), &awaited, misses, earlier);
        }

        let is_inverted = self.check_state.is_inverted;
        let only_refuses =
            matches!(rule.verb, Verb::Deny | Verb::Drop | Verb::Defer | Verb::Require);
        if verdict.is_some() || is_inverted || !only_refuses {
            earlier.add(misses);
        }
        let accepts = matches!(verdict, Some(Verdict::Accept)) && !self.check_state.is_withheld;
        match &verdict {
            // The skipped rules could only have accepted too.
            Some(_) if accepts && is_inverted => {
                std::mem::take(earlier).without_unknown().pass_on()
            }
            Some(_) if accepts => {}
            None => {}
            Some(_) => std::mem::take(earlier).pass_on(),
        }
        verdict
    }

    async fn watched_rule(&mut self, rule: &Rule) -> (Option<Verdict>, Misses) {
        let tables = &self.acls.definitions.tables;
        let was_inverted = self.check_state.is_inverted;
        self.check_state.is_inverted |= inverts(rule);
        let evaluation = Box::pin(async {
            if self.lacks_client_name() {
                self.rule_without_name(rule).await
            } else {
                self.evaluate_rule(rule).await
            }
        });
        let result = if only_reports(rule) {
            (tables.assume_absent(evaluation).await, Misses::default())
        } else {
            tables.watch_async(evaluation).await
        };
        self.check_state.is_inverted = was_inverted;
        result
    }

    /// Handles a rule that depends on an awaited table, and has reached `verdict` without it.
    fn skip_or_defer(
        &mut self,
        rule: &Rule,
        verdict: Option<&Verdict>,
        awaited: &Awaited,
        misses: Misses,
        earlier: &mut Misses,
    ) -> Option<Verdict> {
        let is_skipped = rule.verb == Verb::Accept
            && matches!(verdict, None | Some(Verdict::Defer(_)))
            && rule.steps.iter().all(is_skippable);
        if is_skipped {
            self.check_state.has_skipped_rule = true;
            self.check_state.is_speculative = true;
            earlier.add(misses);
            return None;
        }
        misses.pass_on();
        self.codes = Codes::default();
        Some(Verdict::Defer(awaited.to_string()))
    }

    /// Evaluates a condition of a rule. `of_rule` collects the misses on which the result of the
    /// rule's conditions depends so far.
    pub(super) async fn test_with_sources(
        &mut self,
        rule: &Rule,
        test: &Test,
        of_rule: &mut Misses,
    ) -> Truth {
        let (truth, misses) = self.watched_test(test).await;
        let is_unknown = misses.unknown().is_some();
        let may_fail = is_unknown || truth == Truth::No;
        if may_fail && !misses.is_empty() && self.later_test_fails(rule, test) {
            if is_unknown {
                self.reason = None;
                self.codes = Codes::default();
            }
            *of_rule = Misses::default();
            return Truth::No;
        }
        if may_fail && !is_unknown {
            // The rule fails, whatever the conditions before this one have missed.
            *of_rule = Misses::default();
        }
        of_rule.add(misses);
        if is_unknown { Truth::Later } else { truth }
    }

    /// Evaluates a condition, and returns the misses that could change its result.
    pub(super) async fn watched_test(&mut self, test: &Test) -> (Truth, Misses) {
        let tables = &self.acls.definitions.tables;
        let (truth, misses) = tables.watch_async(self.evaluate_test(test)).await;
        // Routers do not verify an address that needs an unknown lookup, except for the site's own
        // clients, whose mail then waits in the queue.
        let is_verified =
            matches!(test.condition, Condition::Verify(..)) && truth == Truth::of(!test.negated);
        (truth, if is_verified { Misses::default() } else { misses })
    }

    /// Whether one of the simple conditions that directly follow `test` is certainly false.
    fn later_test_fails(&self, rule: &Rule, test: &Test) -> bool {
        let tests = rule.steps.iter().map(|step| match step {
            Step::Test(test) => Some(test),
            _ => None,
        });
        let from_test = tests.skip_while(|other| !other.is_some_and(|it| std::ptr::eq(it, test)));
        let mut later = from_test.skip(1).map_while(|next| next.filter(|it| self.is_simple(it)));
        later.any(|next| {
            let tables = &self.acls.definitions.tables;
            let (holds, misses) = tables.watch(|| self.evaluate_simple_condition(&next.condition));
            holds == next.negated && misses.is_empty()
        })
    }
}
