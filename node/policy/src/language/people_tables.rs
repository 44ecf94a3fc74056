//! The files in `tables/` that list people, and whose changes may therefore be departures.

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
    /// The words of the option if it is given, each with whether it is negated.
    stated: Option<Vec<(bool, String)>>,
    /// The tables in which routers or rewriting rules look up a recipient or a local part.
    of_routers: BTreeSet<Box<str>>,
}

/// The tables and named lists to which routers and rewriting rules refer.
#[derive(Debug, Default)]
pub(crate) struct RouterReferences {
    pub(super) tables: BTreeSet<Box<str>>,
    pub(super) lists: Vec<usize>,
}

impl RouterReferences {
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
        let RouterReferences { mut tables, lists: mut waiting } = references;
        let mut seen = BTreeSet::new();
        while let Some(index) = waiting.pop() {
            let Some(list) = lists.get(index).filter(|_| seen.insert(index)) else { continue };
            tables.extend(list.items.iter().flat_map(|item| item.matcher.tables()).cloned());
            waiting.extend(list.named());
        }
        // The tables in `users/` and the aliases of domains always count.
        self.of_routers.extend(tables.into_iter().filter(|name| !name.contains('/')));
    }

    /// Whether a table lists people. If the policy does not spell out its name (`is_named`), routers
    /// may reach it by a name with placeholders.
    pub(crate) fn contains(&self, table: &str, is_named: bool) -> bool {
        match &self.stated {
            Some(stated) => stated.iter().any(|(is_negated, name)| !is_negated && name == table),
            None => self.of_routers.contains(table) || !is_named,
        }
    }

    /// Names the tables of routers that the option has forgotten.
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
