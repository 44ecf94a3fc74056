//! Decides which files in `tables/` list people. Somebody who is removed from such a table may have
//! left the organisation, and then loses their account.
//!
//! The option `people_tables` names these tables. By default, they are the tables in which routers
//! and rewriting rules look up recipients.

use std::collections::BTreeSet;

use super::{
    compiler::{Compiler, negation},
    diagnostic::Problem,
    list::{Kind, List},
    selector::words,
    source::Setting,
};

/// The option `people_tables`, and the facts from which its default follows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeopleTables {
    /// The tables that the option names, as `(is_negated, name)`, or `None` if it is not set.
    stated: Option<Vec<(bool, String)>>,
    /// The tables in which routers or rewriting rules look up a recipient or a local part.
    of_routers: BTreeSet<Box<str>>,
}

/// The tables and named lists to which routers and rewriting rules refer.
#[derive(Debug, Default)]
pub(crate) struct RouterReferences {
    pub(super) tables: BTreeSet<Box<str>>,
    /// Indexes into the named lists of the policy.
    pub(super) lists: Vec<usize>,
}

impl RouterReferences {
    /// Records a reference to a named list, if lists of its kind can contain people.
    pub(super) fn add_list(&mut self, kind: Kind, index: usize) {
        if matches!(kind, Kind::LocalParts | Kind::Addresses) {
            self.lists.push(index);
        }
    }
}

impl PeopleTables {
    pub(super) fn read_option(&mut self, setting: &Setting<'_>, compiler: &mut Compiler<'_>) {
        let stated = words(setting, "the name of a table", &mut compiler.errors, |word| {
            let (is_negated, name) = negation(word);
            Some((is_negated, name.to_owned()))
        });
        for (_, name) in &stated {
            compiler.table(name, setting.span);
        }
        self.stated = Some(stated);
    }

    /// Notes the tables that routers use, directly or through the named `lists`.
    pub(crate) fn add_references(&mut self, references: RouterReferences, lists: &[List]) {
        let RouterReferences { mut tables, lists: mut pending_lists } = references;
        let mut seen = BTreeSet::new();
        while let Some(index) = pending_lists.pop() {
            let Some(list) = lists.get(index) else { continue };
            if !seen.insert(index) {
                continue;
            }
            tables.extend(list.items.iter().flat_map(|item| item.matcher.tables()).cloned());
            pending_lists.extend(list.named());
        }
        // The tables in `users/` and the aliases of domains always count.
        self.of_routers.extend(tables.into_iter().filter(|name| !name.contains('/')));
    }

    /// Whether a table lists people. `is_named` says whether the policy spells out its name. If
    /// not, the table counts by default, because routers may reach it by a name with placeholders.
    pub(crate) fn contains(&self, table: &str, is_named: bool) -> bool {
        match &self.stated {
            Some(stated) => stated.iter().any(|(is_negated, name)| !is_negated && name == table),
            None => self.of_routers.contains(table) || !is_named,
        }
    }

    /// Reports each table that routers use, but that the option neither includes nor excludes.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let Some(stated) = &self.stated else { return Vec::new() };
        let mut problems = Vec::new();
        for table in &self.of_routers {
            if stated.iter().any(|(_, name)| **name == **table) {
                continue;
            }
            problems.push(Problem::plain(format!(
                "people_tables does not name {table}, in which routers look up recipients, so \
                 nobody who leaves that table loses their account; add \"{table}\", or \
                 \"!{table}\" if it lists no people"
            )));
        }
        problems
    }
}
