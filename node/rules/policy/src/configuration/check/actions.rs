//! Checks the actions in tables, and rules that take a table of actions for a plain list.

use ppsw_mail::smtp::address::mailbox_fault;

use crate::{
    acl::{
        access::{
            action::{Action, BadAction, Effect, item_names},
            header_action::HeaderAction,
            restriction::Restriction,
            source::{Source, bare_code_warning},
        },
        condition::Condition,
        rule::{Acl, Body, Rule, Step, Test, Verb},
    },
    configuration::Configuration,
    files::POLICY,
    language::diagnostic::Problem,
    limits::CONFIGURATION_ERRORS_MAX,
    tables::{Search, TableError},
};

/// First words by which a table of actions is recognized. `OK` is also the usual value in plain
/// lists.
const ACTION_KEYWORDS: [&str; 10] = [
    "DUNNO",
    "REJECT",
    "DEFER",
    "DEFER_IF_PERMIT",
    "DISCARD",
    "HOLD",
    "REDIRECT",
    "PREPEND",
    "BCC",
    "LABEL",
];

/// The purpose of a table, which determines its valid actions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::configuration) enum Purpose {
    Access { may_permit: bool },
    Header,
    Body,
}

impl Configuration {
    pub(in crate::configuration) fn action_tables_of_rules(&self) -> Vec<(Purpose, &Search)> {
        let mut found = Vec::new();
        for check in self.acls.iter().flat_map(Acl::rules).filter_map(|rule| rule.check.as_deref())
        {
            match &check.source {
                Source::Table(key, search) => {
                    found.push((Purpose::Access { may_permit: key.may_permit() }, search));
                }
                Source::Content(tables) => {
                    let headers = tables.primary.iter().chain(&tables.mime).chain(&tables.nested);
                    found.extend(headers.map(|search| (Purpose::Header, search)));
                    found.extend(tables.body.iter().map(|search| (Purpose::Body, search)));
                }
                Source::MilterFields(search) => found.push((Purpose::Header, search)),
                Source::SenderLogins(..) | Source::Service(_) | Source::Action(_) => {}
            }
        }
        found
    }

    /// Returns the searches in tables of actions that rules and transports make.
    fn action_tables(&self) -> Vec<(Purpose, &Search)> {
        let mut found = self.action_tables_of_rules();
        let changes = self
            .routing
            .transports
            .iter()
            .filter_map(|transport| transport.client.changes.as_ref());
        let searches = changes.filter_map(|changes| changes.header_checks.as_ref());
        found.extend(searches.map(|search| (Purpose::Header, search)));
        found
    }

    /// Finds entries whose actions cannot be carried out. `is_selected` selects files by path. If
    /// it selects the policy file, all tables are checked.
    pub(in crate::configuration) fn action_faults(
        &self,
        is_selected: &dyn Fn(&str) -> bool,
    ) -> Vec<TableError> {
        let mut found = Vec::new();
        let mut checked = Vec::new();
        for (purpose, search) in self.action_tables() {
            for table in &search.tables {
                let file =
                    if table.contains('/') { table.to_string() } else { format!("tables/{table}") };
                let usage = (table, purpose);
                if checked.contains(&usage) {
                    continue;
                }
                if !is_selected(&file) && !is_selected(POLICY) {
                    continue;
                }
                checked.push(usage);
                let is_patterns = self.tables().is_patterns(table);
                let faults = self.tables().values(table).filter_map(|(_, value, line)| {
                    let has_captures = is_patterns && value.contains('$');
                    let what = self.action_fault(value, purpose, has_captures)?;
                    Some(TableError { file: file.clone(), line, what })
                });
                found.extend(faults.take(CONFIGURATION_ERRORS_MAX.saturating_sub(found.len())));
            }
        }
        found
    }

    /// Checks an action in a table with this purpose. If `has_captures` is set, a pattern fills in
    /// parts of the action, so only its keyword is known now.
    fn action_fault(&self, value: &str, purpose: Purpose, has_captures: bool) -> Option<String> {
        let parsed = match purpose {
            Purpose::Access { may_permit } => {
                return self.access_action_fault(value, may_permit, has_captures);
            }
            Purpose::Header => HeaderAction::parse(value),
            Purpose::Body => HeaderAction::parse_for_body(value),
        };
        match parsed {
            Ok(HeaderAction::Effect(effect)) => effect_fault(effect, has_captures),
            Ok(_) => None,
            Err(bad) => syntax_fault(&bad, has_captures),
        }
    }

    /// Checks an action in an access table, which may accept only if `may_permit` is set.
    fn access_action_fault(
        &self,
        value: &str,
        may_permit: bool,
        has_captures: bool,
    ) -> Option<String> {
        match Action::parse(value) {
            Ok(Action::Effect(effect)) => effect_fault(effect, has_captures),
            Ok(Action::Permit) if !may_permit => {
                let what = "this table must not accept, because the client controls the DNS \
                            records that are looked up in it; write DUNNO";
                Some(what.to_owned())
            }
            Ok(Action::Permit) => bare_code_warning(value),
            Ok(Action::Restrictions(list)) => {
                let unknown = self.unknown_restriction(list, has_captures)?;
                Some(BadAction::Unknown(unknown.to_owned()).to_string())
            }
            Ok(_) => None,
            Err(bad) => syntax_fault(&bad, has_captures),
        }
    }

    /// Returns the first name in a list that is neither a restriction nor an ACL.
    fn unknown_restriction<'a>(&self, list: &'a str, has_captures: bool) -> Option<&'a str> {
        item_names(list).find(|name| {
            let is_filled_in_later = has_captures && name.contains('$');
            !is_filled_in_later && !self.is_restriction_or_acl(name)
        })
    }

    /// Whether an action can name this restriction or ACL.
    fn is_restriction_or_acl(&self, name: &str) -> bool {
        Restriction::named(name).is_some()
            || self.acls().get(name).is_some_and(|acl| matches!(acl.body, Body::Rules(_)))
    }

    /// Reports each `lookup` in a table of actions. It would treat all entries alike.
    pub(in crate::configuration) fn ignored_actions(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for rule in self.acls.iter().flat_map(Acl::rules) {
            let refuses =
                matches!(rule.verb, Verb::Deny | Verb::Defer | Verb::Drop | Verb::Discard);
            for TableLookup { table, is_negated } in lookup_tables(rule) {
                let action_entry = self.tables().values(table).find(|(_, value, _)| {
                    let word = first_word(value);
                    ACTION_KEYWORDS.contains(&word) || (word == "OK" && refuses && !is_negated)
                });
                let Some((key, value, _)) = action_entry else { continue };
                problems.push(ignored_action_problem(rule, table, key, value));
            }
        }
        problems
    }
}

/// Checks the address in an effect. With `has_captures`, the address is not known yet.
fn effect_fault(effect: Effect<'_>, has_captures: bool) -> Option<String> {
    match effect {
        Effect::Redirect(address) | Effect::Bcc(address) if !has_captures => {
            let address = address.shown();
            mailbox_fault(address).map(|fault| format!("{address:?} is no address: {fault}"))
        }
        _ => None,
    }
}

/// Describes a parse error, unless it is in an argument that captures may still make valid.
fn syntax_fault(bad: &BadAction, has_captures: bool) -> Option<String> {
    match bad {
        BadAction::Address(_) | BadAction::Field(_) | BadAction::DnsList(_) if has_captures => None,
        _ => Some(bad.to_string()),
    }
}

/// Describes a `lookup` in a table of actions, with one of its entries as an example.
fn ignored_action_problem(rule: &Rule, table: &str, key: &str, value: &str) -> Problem {
    let what = format!(
        "table {table:?} contains actions, such as {} for {key}, but lookup treats all \
         its entries alike",
        first_word(value)
    );
    let help = format!(
        "write check client-access={table:?}, or helo-access, sender-access or \
         recipient-access"
    );
    let line = rule.place.line as usize;
    let report = format!("{POLICY}:{line}: {what}; {help}");
    Problem {
        file: Some(POLICY.to_owned()),
        line: Some(line),
        column: None,
        what,
        help: Some(help),
        report,
    }
}

fn first_word(value: &str) -> &str {
    value.split_whitespace().next().unwrap_or_default()
}

/// A table that a `lookup` condition reads.
struct TableLookup<'a> {
    table: &'a str,
    /// The condition and the groups around it have an odd number of negations.
    is_negated: bool,
}

/// Returns the tables in the `lookup` conditions of a rule.
fn lookup_tables(rule: &Rule) -> Vec<TableLookup<'_>> {
    let tests = rule.steps.iter().filter_map(|step| match step {
        Step::Test(test) => Some((test, false)),
        _ => None,
    });
    let mut tests: Vec<(&Test, bool)> = tests.collect();
    let mut found = Vec::new();
    while let Some((test, is_parent_negated)) = tests.pop() {
        let is_negated = is_parent_negated != test.negated;
        match &test.condition {
            Condition::Lookup(text) => {
                for table in text.table_names() {
                    found.push(TableLookup { table, is_negated });
                }
            }
            Condition::Any(inner) | Condition::All(inner) => {
                tests.extend(inner.iter().map(|test| (test, is_negated)));
            }
            _ => {}
        }
    }
    found
}
