//! Compares the labels that rules set with those that routers test.

use std::collections::BTreeSet;

use crate::{
    acl::{
        access::{action::label_of, source::Source},
        rule::{Acl, Rule, Step},
    },
    configuration::Configuration,
    files::POLICY,
    route::router::{Precondition, Router},
    tables::TableError,
};

impl Configuration {
    /// Whether a rule, a table or a router names a label. Reads all tables of actions.
    #[must_use]
    pub fn uses_labels(&self) -> bool {
        self.tests_labels() || !self.assigned_labels().is_empty()
    }

    /// Returns a warning for each label that a router tests, but no message can have.
    pub(in crate::configuration) fn unassigned_labels(&self) -> Vec<TableError> {
        // A policy service may answer with any label.
        if !self.tests_labels() || self.acls.iter().flat_map(Acl::rules).any(asks_service) {
            return Vec::new();
        }
        let assigned = self.assigned_labels();
        let mut warnings = Vec::new();
        for router in &self.routing.routers {
            for label in tested_labels(router).filter(|label| !assigned.contains(label)) {
                let line = router.place.line as usize;
                let what = format!(
                    "no rule or table sets the label {label:?}, so no message has it; add \
                     label={label:?} to a rule, or correct the name"
                );
                warnings.push(TableError { file: POLICY.to_owned(), line, what });
            }
        }
        warnings
    }

    /// Returns the labels that make a difference to routers, beginning with the empty one.
    pub(in crate::configuration) fn routed_labels(&self) -> BTreeSet<&str> {
        self.routing.routers.iter().flat_map(tested_labels).chain([""]).collect()
    }

    fn tests_labels(&self) -> bool {
        self.routing.routers.iter().flat_map(tested_labels).next().is_some()
    }

    /// Returns the labels that rules and their tables can put on a message.
    fn assigned_labels(&self) -> BTreeSet<&str> {
        let mut labels = BTreeSet::new();
        for rule in self.acls.iter().flat_map(Acl::rules) {
            for step in &rule.steps {
                if let Step::Label(label) = step {
                    labels.insert(&**label);
                }
            }
            match rule.check.as_ref().map(|check| &check.source) {
                Some(Source::Action(action)) => labels.extend(label_of(action)),
                Some(Source::Service(service)) => labels.extend(label_of(&service.default_action)),
                _ => {}
            }
        }
        for (_, search) in self.action_tables_of_rules() {
            for table in &search.tables {
                labels.extend(
                    self.tables().values(table).filter_map(|(_, action, _)| label_of(action)),
                );
            }
        }
        labels
    }
}

fn tested_labels(router: &Router) -> impl Iterator<Item = &str> {
    let lists = router.conditions.iter().filter_map(|(condition, _)| match condition {
        Precondition::Label { names, .. } => Some(names),
        _ => None,
    });
    lists.flatten().map(String::as_str)
}

fn asks_service(rule: &Rule) -> bool {
    rule.check.as_ref().is_some_and(|check| matches!(check.source, Source::Service(_)))
}
