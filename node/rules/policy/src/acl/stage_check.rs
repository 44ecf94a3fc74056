//! Finds conditions that read a fact which their stage lacks, or a variable that no rule sets.
//!
//! A fact is a property of the SMTP session, such as the sender, which is unknown before `MAIL`.

use std::collections::{BTreeSet, HashMap};

use super::{
    decision::{STAGES, Stage},
    evaluate::{self, Acls},
    rule::{Acl, Rule, Step, Test},
};
use crate::{files::POLICY, language::fact::Fact, tables::TableError};

/// Returns a warning for each such condition.
pub(crate) fn warnings(acls: Acls<'_>) -> Vec<TableError> {
    let stages = stages_of_rules(acls);
    let all_rules: Vec<&Rule> = acls.list.iter().flat_map(Acl::rules).collect();
    let mut variables = BTreeSet::new();
    for step in all_rules.iter().flat_map(|rule| &rule.steps) {
        if let Step::Set(name, _) = step {
            variables.insert(&**name);
        }
    }
    let mut warnings = Vec::new();
    for rule in all_rules {
        let Some(stages) = stages.get(&std::ptr::from_ref(rule)) else { continue };
        let mut faults = Vec::new();
        for test in rule.all_tests() {
            faults.extend(condition_warning(test, stages, &variables, acls));
        }
        for step in &rule.steps {
            if let Step::Set(name, value) = step
                && let Some(fact) = value.facts().iter().find(|fact| is_missing(*fact, stages))
            {
                faults.push(missing_fact_warning(&format!("set {name:?}"), fact));
            }
        }
        let line = rule.place.line as usize;
        for what in faults {
            warnings.push(TableError { file: POLICY.to_owned(), line, what });
        }
    }
    warnings
}

/// Returns the stages in which each rule may run. A subroutine runs in those of its callers.
fn stages_of_rules(acls: Acls<'_>) -> HashMap<*const Rule, Vec<Stage>> {
    let mut stages: HashMap<*const Rule, Vec<Stage>> = HashMap::new();
    for acl in acls.list {
        for (_, stage) in STAGES {
            for rule in evaluate::reachable_rules(acls, &acl.name, stage) {
                stages.entry(rule).or_default().push(stage);
            }
        }
    }
    stages
}

/// Warns if a condition needs a fact that none of `stages` has, or reads a variable that is not
/// among the `variables` that rules set.
fn condition_warning(
    test: &Test,
    stages: &[Stage],
    variables: &BTreeSet<&str>,
    acls: Acls<'_>,
) -> Option<String> {
    let declaration = test.condition.declaration(&acls.definitions.lists);
    if let Some(fact) = declaration.facts().iter().find(|fact| is_missing(*fact, stages)) {
        return Some(missing_fact_warning(&test.text, fact));
    }
    let mut read_variables = declaration.templates.iter().flat_map(|text| text.variables());
    let unset = read_variables.find(|name| !variables.contains(name))?;
    Some(format!(
        "{} reads the variable {unset:?}, which is always empty; set it in an earlier rule, or correct its name",
        test.text
    ))
}

/// A subroutine may serve several stages, so it is enough if one of them has the fact.
fn is_missing(fact: Fact, stages: &[Stage]) -> bool {
    !stages.iter().any(|stage| fact.is_known_in(*stage))
}

fn missing_fact_warning(text: &str, fact: Fact) -> String {
    format!(
        "{text} needs {}, which is not known where this rule runs; move it to the stage {}",
        fact.noun(),
        fact.stages().start().name()
    )
}
