//! Finds stages that refuse everything by mistake, because none of their rules can accept.
//!
//! A list of rules ends with an implicit refusal. It is a *dead end* unless it has a *way out*: a
//! rule that may accept, or an unconditional verdict, which shows that the refusal is intended. A
//! rule that needs a subroutine to accept is no way out if that subroutine is a dead end itself.

use std::collections::HashMap;

use super::{
    access::{
        action::{Action, Effect},
        source::{Check, Source},
    },
    condition::Condition,
    decision::Stage,
    evaluate::Acls,
    rule::{Body, Rule, Step, Verb},
};
use crate::{files::POLICY, limits, tables::TableError};

/// Returns a warning for each stage that is a dead end, in the ACLs with these names.
pub(crate) fn warnings(acls: Acls<'_>, names: &[String]) -> Vec<TableError> {
    let mut warnings = Vec::new();
    for name in names {
        let Some(Body::Stages(stages)) = acls.get(name).map(|acl| &acl.body) else { continue };
        for (stage, rules) in stages.iter().filter(|(stage, _)| stage.can_refuse()) {
            if let Some(warning) = stage_warning(acls, name, *stage, rules) {
                warnings.push(warning);
            }
        }
    }
    warnings
}

/// Returns a warning if the rules of one stage of the ACL `name` are a dead end.
fn stage_warning<'a>(
    acls: Acls<'a>,
    name: &str,
    stage: Stage,
    rules: &'a [Rule],
) -> Option<TableError> {
    let last = rules.last()?;
    let mut search = DeadEndSearch { acls, stage, is_dead_by_index: HashMap::new() };
    let dead_end = search.dead_end(rules, 0)?;
    let (rule, place) = match dead_end {
        DeadEnd::LastRule => (last, "the stage".to_owned()),
        DeadEnd::Call(rule, called) => (rule, format!("acl {called:?}")),
    };
    let what = format!(
        "the stage {} of acl {name:?} can never accept, so it refuses everything; end \
         {place} with `accept`, or with `deny` if that is intended",
        stage.name()
    );
    Some(TableError { file: POLICY.to_owned(), line: rule.place.line as usize, what })
}

/// The reason why a list of rules can never accept.
enum DeadEnd<'a> {
    /// No rule accepts, so whatever passes the last rule meets the implicit refusal.
    LastRule,
    /// This rule needs the subroutine with this name to accept, which it cannot.
    Call(&'a Rule, &'a str),
}

struct DeadEndSearch<'a> {
    acls: Acls<'a>,
    stage: Stage,
    /// Whether each subroutine that has been examined is a dead end.
    is_dead_by_index: HashMap<usize, bool>,
}

impl<'a> DeadEndSearch<'a> {
    /// Returns why the rules are a dead end, or `None` if they have a way out.
    fn dead_end(&mut self, rules: &'a [Rule], depth: usize) -> Option<DeadEnd<'a>> {
        let mut reason = DeadEnd::LastRule;
        for rule in rules {
            let called = self.dead_subroutine(rule, depth);
            match (rule.verb, called) {
                (Verb::Require, Some(name)) => return Some(DeadEnd::Call(rule, name)),
                (Verb::Accept, Some(name)) => reason = DeadEnd::Call(rule, name),
                _ if self.is_way_out(rule) => return None,
                _ => {}
            }
        }
        Some(reason)
    }

    fn is_way_out(&self, rule: &Rule) -> bool {
        match rule.verb {
            Verb::Accept => true,
            // At `rcpt`, `discard` may be how a mail sink accepts its recipients. In other stages,
            // it only singles out bad mail.
            Verb::Discard if self.stage == Stage::Rcpt => true,
            Verb::Check => {
                let Some(check) = &rule.check else { return false };
                if self.may_accept(check) {
                    return true;
                }
                let is_unconditional = rule.all_tests().is_empty();
                is_unconditional && always_decides(check)
            }
            _ => rule.always_decides(),
        }
    }

    /// Like [`Check::may_accept`], but also looks at the entries of access tables.
    fn may_accept(&self, check: &Check) -> bool {
        let Source::Table(key, search) = &check.source else { return check.may_accept() };
        let tables = &self.acls.definitions.tables;
        let is_way_out = search.tables.iter().any(|table| {
            let mut actions = tables.values(table).map(|(_, action, _)| Action::parse(action));
            // An empty table may be waiting for the clients that it will admit.
            tables.len(table) == 0 || actions.any(|action| action.is_ok_and(Action::may_accept))
        });
        key.may_permit() && is_way_out
    }

    /// Returns the name of a subroutine that must accept for a rule to hold, but never does.
    fn dead_subroutine(&mut self, rule: &Rule, depth: usize) -> Option<&'a str> {
        for step in &rule.steps {
            if let Step::Test(test) = step
                && let Condition::Acl(index) = test.condition
                && !test.negated
                && self.is_dead_subroutine(index, depth + 1)
            {
                return Some(&self.acls.list[index].name);
            }
        }
        None
    }

    fn is_dead_subroutine(&mut self, index: usize, depth: usize) -> bool {
        if let Some(is_dead) = self.is_dead_by_index.get(&index) {
            return *is_dead;
        }
        let Body::Rules(rules) = &self.acls.list[index].body else { return false };
        let is_dead = depth <= limits::POLICY_DEPTH_MAX && self.dead_end(rules, depth).is_some();
        self.is_dead_by_index.insert(index, is_dead);
        is_dead
    }
}

/// Whether a rule has a fixed action that stands for `deny`, `defer` or `discard`.
fn always_decides(check: &Check) -> bool {
    let Source::Action(action) = &check.source else { return false };
    matches!(
        Action::parse(&**action),
        Ok(Action::Reject(_)
            | Action::Defer(_)
            | Action::Reply(..)
            | Action::Effect(Effect::Discard(_)))
    )
}
