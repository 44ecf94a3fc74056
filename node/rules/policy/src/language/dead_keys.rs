//! Finds keys of maps that no lookup of the policy can ever match.
//!
//! The compiler records each [`Use`] of a table. A key is *dead* if none of these uses can find its
//! [`Form`], such as `*.example.org` in a table that is only searched for IP addresses.

use std::collections::BTreeMap;

use super::{
    diagnostic::Problem,
    lookup::{Form, Lookup, Use},
};
use crate::tables::{TableError, Tables};

/// Maximum number of keys of one table that are reported.
pub(super) const REPORTED_MAX: usize = 10;

/// The uses of each table whose name the policy spells out.
#[derive(Debug, Default)]
pub(crate) struct TableUses {
    by_table: BTreeMap<Box<str>, Vec<Use>>,
    /// Each lookup in more detail, including those whose table names have placeholders.
    pub(super) lookups: Vec<Lookup>,
}

impl TableUses {
    pub(crate) fn add(&mut self, table: &str, usage: Use) {
        let uses = self.by_table.entry(table.into()).or_default();
        if !uses.contains(&usage) {
            uses.push(usage);
        }
    }

    pub(crate) fn has(&self, table: &str) -> bool {
        self.by_table.contains_key(table)
    }

    /// Reports each key `*.DOMAIN` that makes a list match `DOMAIN` itself, although no other key
    /// covers that domain. The author may have meant only its subdomains.
    pub(crate) fn wide_wildcards(&self, tables: &Tables) -> Vec<TableError> {
        let mut warnings = Vec::new();
        for (name, uses) in &self.by_table {
            if !uses.iter().any(|usage| matches!(usage, Use::List { partial: true, .. })) {
                continue;
            }
            let file = if name.contains('/') { name.to_string() } else { format!("tables/{name}") };
            let table_warnings = tables.entries(name).filter_map(|(key, _, line)| {
                let domain = domain_matched_only_by(tables, name, key)?;
                let what = format!(
                    "{key:?} also matches {domain} itself, which it did not before version 0.4; \
                     add that key to confirm this, or put \"!{domain}\" first in the list"
                );
                Some(TableError { file: file.clone(), line, what })
            });
            warnings.extend(table_warnings.take(REPORTED_MAX));
        }
        warnings
    }

    /// Whether a key is dead, so that [`Self::problems`] reports it.
    pub(super) fn is_error(&self, table: &str, key: &str) -> bool {
        let Some(uses) = self.by_table.get(table) else { return false };
        are_all_uses_known(table) && !uses.iter().any(|usage| usage.finds(Form::of(key)))
    }

    /// Reports the entries that cannot do what their author meant.
    pub(crate) fn problems(&self, tables: &Tables) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (name, uses) in self.by_table.iter().filter(|(name, _)| are_all_uses_known(name)) {
            let dead_entries = tables.entries(name).filter(|(key, ..)| self.is_error(name, key));
            for (key, _, line) in dead_entries.take(REPORTED_MAX) {
                let what = format!("{key:?} never matches: {}", Form::of(key).remedy());
                problems.push(problem_at(name, line, &what));
            }
            problems.extend(ignored_action(tables, name, uses));
        }
        problems
    }
}

/// Returns the `DOMAIN` of a key `*.DOMAIN`, unless it is top-level or another key covers it.
fn domain_matched_only_by<'a>(tables: &Tables, table: &str, key: &'a str) -> Option<&'a str> {
    let domain = key.strip_prefix("*.")?;
    let (_, parent) = domain.split_once('.')?;
    let is_listed = tables.get(table, domain).is_some()
        || tables.get_partial(table, &format!("*.{parent}")).is_some();
    if is_listed { None } else { Some(domain) }
}

fn problem_at(table: &str, line: usize, what: &str) -> Problem {
    let file = format!("tables/{table}");
    let problem = Problem::plain(format!("{file}:{line}: {what}"));
    Problem { file: Some(file), line: Some(line), ..problem }
}

/// Whether a table is read only where the policy names it. The nodes also read `addrparams` and the
/// tables outside `tables/` themselves, or through names with placeholders.
fn are_all_uses_known(table: &str) -> bool {
    !table.contains('/') && table != "addrparams"
}

fn begins_with_any(value: &str, words: &[&str]) -> bool {
    value.split_whitespace().next().is_some_and(|first| words.contains(&first))
}

/// Finds the first `OK` or `DUNNO` in a table that also has refusals, but is used only as a list,
/// which ignores actions.
fn ignored_action(tables: &Tables, name: &str, uses: &[Use]) -> Option<Problem> {
    if !uses.iter().all(|usage| matches!(usage, Use::List { .. })) {
        return None;
    }
    let (key, value, line) =
        tables.entries(name).find(|(_, value, _)| begins_with_any(value, &["OK", "DUNNO"]))?;
    let refusals = ["REJECT", "DEFER", "DISCARD", "450", "550", "554"];
    if !tables.entries(name).any(|(_, value, _)| begins_with_any(value, &refusals)) {
        return None;
    }
    let what = format!(
        "{key:?} says {value}, but matches like the entries that refuse: a list ignores actions; use the verb `check`"
    );
    Some(problem_at(name, line, &what))
}
