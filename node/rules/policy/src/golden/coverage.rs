//! Checks that the golden cases cover each rule and condition of the Cambridge policy with both
//! results.

use std::collections::BTreeMap;

use super::{CAMBRIDGE, DECISIONS, cambridge, follow, world};
use crate::{
    acl::{
        condition::Condition,
        explanation::{AskedCondition, TriedRule},
        rule::{Acl, Body, Rule, Step, Test},
    },
    example::{dns, tests::loaded},
};

/// Counts how often each rule and condition held, and how often it did not.
#[derive(Default)]
pub(super) struct Coverage {
    /// Keyed by the line of the rule. Temporary failures are not counted.
    rules: BTreeMap<u32, [usize; 2]>,
    /// Keyed by the line of the rule and the position of the condition in the rule and its groups.
    conditions: BTreeMap<(u32, Vec<usize>), [usize; 2]>,
}

impl Coverage {
    pub(super) fn add(&mut self, rules: &[TriedRule]) {
        for rule in rules {
            let counts = self.rules.entry(rule.place.line).or_default();
            match rule.conditions.last().map_or("yes", |last| last.answer) {
                "yes" => counts[0] += 1,
                "no" => counts[1] += 1,
                _ => {}
            }
            self.add_conditions(rule.place.line, &[], &rule.conditions);
        }
    }

    fn add_conditions(&mut self, line: u32, group: &[usize], asked: &[AskedCondition]) {
        for (number, condition) in asked.iter().enumerate() {
            let place = [group, &[number]].concat();
            let counts = self.conditions.entry((line, place.clone())).or_default();
            match condition.answer {
                "yes" => counts[0] += 1,
                "no" => counts[1] += 1,
                _ => {}
            }
            self.add_conditions(line, &place, &condition.conditions);
            self.add(&condition.rules);
        }
    }

    /// Lists the rules and conditions of an ACL that always or never held.
    fn missing(&self, acl: &Acl) -> Vec<String> {
        let rules: Vec<&Rule> = match &acl.body {
            Body::Stages(stages) => stages.values().flatten().collect(),
            Body::Rules(rules) => rules.iter().collect(),
        };
        let mut missing = Vec::new();
        for rule in rules {
            let line = rule.place.line;
            let tests: Vec<&Test> = rule
                .steps
                .iter()
                .filter_map(|step| if let Step::Test(test) = step { Some(test) } else { None })
                .collect();
            let what = format!("acl {:?}, line {line}: {}", acl.name, rule.place.text);
            note_gaps(&mut missing, &what, self.rules.get(&line), !tests.is_empty());
            let mut waiting: Vec<(Vec<usize>, &Test)> =
                tests.into_iter().enumerate().map(|(at, test)| (vec![at], test)).collect();
            while let Some((place, test)) = waiting.pop() {
                let counts = self.conditions.get(&(line, place.clone()));
                note_gaps(&mut missing, &format!("{what}: {}", test.text), counts, true);
                if let Condition::Any(inner) | Condition::All(inner) = &test.condition {
                    let inner = inner.iter().enumerate();
                    waiting.extend(inner.map(|(at, test)| ([&place[..], &[at]].concat(), test)));
                }
            }
        }
        missing
    }
}

/// Notes a rule or condition that never held, or that always held although it can fail.
fn note_gaps(missing: &mut Vec<String>, what: &str, counts: Option<&[usize; 2]>, can_fail: bool) {
    let [yes, no] = counts.copied().unwrap_or_default();
    if yes == 0 {
        missing.push(format!("{what} never holds"));
    }
    if no == 0 && can_fail {
        missing.push(format!("{what} always holds"));
    }
}

/// This condition always holds, because the rule before it refuses all clients for which it does
/// not.
const ALWAYS: [&str; 1] = [
    "deny hosts=\"!+relay\" domains=\"{name}\" verify=\"!recipient\" callout=\"use-sender defer-ok\": \
                           domains=\"{name}\" always holds",
];

/// The golden cases must cover each rule and condition with both results.
#[tokio::test]
#[ignore = "slow"]
async fn golden_cases_cover_every_clause() {
    let configuration = cambridge();
    let (_, mut coverage) = follow(&configuration, &world(), CAMBRIDGE).await;
    // The policy of a `dev` cluster has the same lines with other values, so its cases count too.
    let (_, of_dev) = follow(&loaded(), &dns(), DECISIONS).await;
    for (line, [yes, no]) in of_dev.rules {
        let counts = coverage.rules.entry(line).or_default();
        *counts = [counts[0] + yes, counts[1] + no];
    }
    for (place, [yes, no]) in of_dev.conditions {
        let counts = coverage.conditions.entry(place).or_default();
        *counts = [counts[0] + yes, counts[1] + no];
    }
    let mut missing: Vec<String> =
        configuration.acls.iter().flat_map(|acl| coverage.missing(acl)).collect();
    for known in ALWAYS {
        assert!(missing.iter().any(|what| what.ends_with(known)), "{known}: no longer");
        missing.retain(|what| !what.ends_with(known));
    }
    assert!(missing.is_empty(), "{} clauses:\n{}", missing.len(), missing.join("\n"));
    // Without any counts, rules must be reported as missing.
    coverage.rules.clear();
    assert!(!coverage.missing(&configuration.acls[0]).is_empty());
}
