//! Compiles the statement `table-set`, which gives one name to the tables that several routers search.

use std::collections::BTreeMap;

use kdl::KdlNode;
use miette::SourceSpan;

use crate::language::{
    compiler::{Compiler, NameSpan},
    source::{Setting, text},
};

/// The keyword of the statement.
pub(super) const WORD: &str = "table-set";

/// The names of the tables in each set.
#[derive(Default)]
pub(super) struct TableSets<'a>(BTreeMap<&'a str, Vec<&'a str>>);

impl<'a> TableSets<'a> {
    /// Collects the sets among the statements of the block `routers`.
    pub(super) fn of(statements: &'a [KdlNode], compiler: &mut Compiler<'_>) -> Self {
        let mut sets = Self::default();
        for node in statements.iter().filter(|node| node.name().value() == WORD) {
            let Some(name) = compiler.name(node) else { continue };
            let setting = Setting::node(node);
            setting.only(&[], &mut compiler.errors);
            let mut tables = Vec::new();
            // The first value is the name of the set. `compiler.table` reports unknown tables.
            for entry in setting.values.iter().skip(1) {
                let names = text(entry, "the names of tables", &mut compiler.errors);
                for table in names.unwrap_or_default().split_whitespace() {
                    if compiler.table(table, entry.span()).is_some() {
                        tables.push(table);
                    }
                }
            }
            if setting.values.len() < 2 {
                compiler
                    .errors
                    .at(setting.span, "expected the names of tables after that of the set");
            }
            if sets.0.insert(name, tables).is_some() {
                let message = format!("table-set {name:?} is defined twice");
                compiler.errors.at(node.span_of_name(), message);
            }
        }
        sets
    }

    /// Replaces each `+NAME` among the names of tables by the tables of that set.
    pub(super) fn expand_references(
        &self,
        names: &str,
        span: SourceSpan,
        compiler: &mut Compiler<'_>,
    ) -> Option<String> {
        let mut tables = Vec::new();
        for word in names.split(|c: char| c.is_whitespace() || c == ',') {
            let Some(name) = word.strip_prefix('+') else {
                tables.push(word);
                continue;
            };
            let Some(set) = self.0.get(name) else {
                compiler.errors.unknown(span, WORD, name, self.0.keys().copied());
                return None;
            };
            tables.extend(set);
        }
        Some(tables.join(" "))
    }
}
