//! Finds the milters that take part in a session from its beginning.
//!
//! Rules call milters in the stage `data`. A milter may refuse an earlier command only if those
//! rules cannot accept a message without its consent. Otherwise it would overrule the policy's
//! exceptions.

use std::sync::Arc;

use super::{Acls, Evaluation};
use crate::{
    acl::{
        condition::{Condition, ListSubject},
        connection::{Connection, Transaction},
        context::Context,
        decision::Stage,
        rule::{Body, Rule, Step, Test, Verb},
    },
    language::{
        fact::Fact,
        filter::{Filter, Protocol},
    },
};

/// Returns the milters that must accept every message of this client.
pub(crate) fn session_milters(
    acls: Acls<'_>,
    stage: Stage,
    connection: &Connection,
    context: Context<'_>,
) -> Vec<Arc<Filter>> {
    let personality = acls.definitions.personality(connection.ends());
    let rules = match acls.get(&personality.acl).map(|acl| &acl.body) {
        Some(Body::Stages(stages)) => stages.get(&Stage::Data).map_or(&[][..], Vec::as_slice),
        Some(Body::Rules(_)) | None => &[],
    };
    if rules.iter().flat_map(tests_of).all(|test| milters_of(test).next().is_none()) {
        return Vec::new();
    }
    // An evaluation needs a mutable connection, so this analysis works on a copy.
    let mut connection = connection.clone();
    let transaction = Transaction::default();
    Evaluation::new(acls, personality, stage, &mut connection, &transaction, context)
        .mandatory_milters(rules)
}

impl Evaluation<'_> {
    /// Returns the milters that a message has passed whichever rule accepts it.
    fn mandatory_milters(&self, rules: &[Rule]) -> Vec<Arc<Filter>> {
        // `passed` has the milters that a message must have passed to reach the current rule.
        // `mandatory` is the intersection of the milters passed at each rule that can accept,
        // and is `None` before the first such rule.
        let mut passed: Vec<&Arc<Filter>> = Vec::new();
        let mut mandatory: Option<Vec<&Arc<Filter>>> = None;
        for rule in rules {
            let required_by_rule = tests_of(rule).filter(|test| !test.negated).flat_map(milters_of);
            match rule.verb {
                Verb::Require => passed.extend(required_by_rule),
                Verb::Deny | Verb::Drop => {
                    // `deny passes="!…"` also requires its milters, if its other tests always hold.
                    if let Some(test) = self.sole_deciding_test(rule)
                        && test.negated
                    {
                        passed.extend(milters_of(test));
                    }
                }
                Verb::Accept | Verb::Discard | Verb::Check => {
                    if !self.may_take_message(rule) {
                        continue;
                    }
                    let passed_here: Vec<_> =
                        passed.iter().copied().chain(required_by_rule).collect();
                    match &mut mandatory {
                        Some(milters) => milters.retain(|milter| passed_here.contains(milter)),
                        None => mandatory = Some(passed_here),
                    }
                }
                Verb::Defer | Verb::Warn => {}
            }
        }

        without_duplicates(mandatory.unwrap_or(passed))
    }

    /// Returns the test that may fail, if a rule has exactly one such test.
    fn sole_deciding_test<'r>(&self, rule: &'r Rule) -> Option<&'r Test> {
        let mut fallible_tests =
            tests_of(rule).filter(|test| self.constant_result(test) != Some(true));
        let first = fallible_tests.next()?;
        if fallible_tests.next().is_none() { Some(first) } else { None }
    }

    /// Whether an `accept`, `discard` or `check` rule may take a message from this client.
    fn may_take_message(&self, rule: &Rule) -> bool {
        if rule.verb == Verb::Check && !rule.check.as_ref().is_some_and(|check| check.may_accept())
        {
            return false;
        }
        tests_of(rule).all(|test| self.constant_result(test) != Some(false))
    }

    /// Returns the result of a test if it cannot change before the end of the next message.
    fn constant_result(&self, test: &Test) -> Option<bool> {
        let is_constant = match &test.condition {
            Condition::InList(ListSubject::Client, list) => {
                self.list_contains_client(list).is_some()
            }
            condition => {
                let declaration = condition.declaration(&self.acls.definitions.lists);
                let facts = declaration.direct_facts;
                test.is_plain
                    && declaration.templates.is_empty()
                    && !facts.is_empty()
                    && facts.iter().all(|fact| self.is_settled(fact))
            }
        };
        if !is_constant {
            return None;
        }
        Some(self.evaluate_simple_condition(&test.condition) != test.negated)
    }

    /// Whether a fact cannot change before the end of the next message.
    fn is_settled(&self, fact: Fact) -> bool {
        match fact {
            Fact::Client | Fact::Server => true,
            Fact::User | Fact::Tls | Fact::Certificate => self.stage >= Stage::Mail,
            _ => false,
        }
    }
}

/// Removes repeated milters, but keeps the order of the rules.
fn without_duplicates(milters: Vec<&Arc<Filter>>) -> Vec<Arc<Filter>> {
    let mut chain = Vec::new();
    for milter in milters {
        if !chain.contains(milter) {
            chain.push(Arc::clone(milter));
        }
    }
    chain
}

fn tests_of(rule: &Rule) -> impl Iterator<Item = &Test> {
    rule.steps.iter().filter_map(|step| if let Step::Test(test) = step { Some(test) } else { None })
}

/// Returns the milters that a test names.
fn milters_of(test: &Test) -> impl Iterator<Item = &Arc<Filter>> {
    let filters = if let Condition::Passes(filters) = &test.condition { &filters[..] } else { &[] };
    filters.iter().filter(|filter| filter.protocol == Protocol::Milter)
}
