//! Finds the keys for which a branch of a query might have rows.
//!
//! A branch has a row only if its equations hold, so these are solved for the key. For example,
//! `alias = '%d' AND address = CONCAT('%u', '@', target)` can only find the local part of some
//! `address` in the domain of some `alias`. Too many candidates do no harm, because the branch itself
//! is then evaluated for each of them.

use std::{collections::BTreeSet, fmt};

use super::{
    citext::is_citext,
    dialect::Dialect,
    pieces::{self, Bindings, Piece},
    select::Branch,
    text::{is_operand, split, unwrapped, uses_key},
};
use crate::translate::directories::{error::QueryError, query::KeyPart};

/// A query for candidates, which serves as a table in another query.
pub(super) struct Candidates {
    /// The most complete part of the key that the branch determines.
    pub(super) part: KeyPart,
    pub(super) query: String,
    /// The columns that hold the parts of the key.
    pub(super) columns: Bindings,
    /// The conditions of the branch, for use with these columns.
    pub(super) conditions: Vec<String>,
}

/// A condition of the form `field = concatenation`, in which only the latter depends on the key.
struct Equation<'a> {
    /// Its position among the conditions of the branch.
    index: usize,
    field: Operand<'a>,
    key: Operand<'a>,
    pieces: Vec<Piece>,
    /// Whether the field is compared with a literal that has only a placeholder, and no `COLLATE`.
    is_direct: bool,
}

/// One side of an equation: `text` or `text COLLATE collation`.
#[derive(Clone, Copy)]
struct Operand<'a> {
    text: &'a str,
    collation: Option<&'a str>,
}

impl<'a> Operand<'a> {
    fn parse(text: &'a str) -> Self {
        match split(unwrapped(text), "collate")[..] {
            [text, name] if is_operand(name) => Self { text, collation: Some(name) },
            _ => Self { text, collation: None },
        }
    }
}

impl fmt::Display for Operand<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.collation {
            Some(collation) => write!(f, "{} COLLATE {collation}", self.text),
            None => f.write_str(self.text),
        }
    }
}

impl<'a> Equation<'a> {
    fn parse(index: usize, condition: &'a str, dialect: Dialect) -> Option<Self> {
        let [left, right] = split(condition, "=")[..] else { return None };
        let (field, key) = if uses_key(left) { (right, left) } else { (left, right) };
        if uses_key(field) || !uses_key(key) {
            return None;
        }
        // The candidates are in lower case, and the branch itself still has the collation.
        let (field, key) = (Operand::parse(field), Operand::parse(key));
        // Any other operator in the field might bind less tightly than `=`.
        pieces::parse(field.text, dialect)?;
        let pieces = pieces::parse(key.text, dialect)?;
        let is_direct = matches!(pieces[..], [Piece::Part(_)])
            && pieces::literal(unwrapped(key.text), dialect).is_some()
            && field.collation.or(key.collation).is_none();
        Some(Self { index, field, key, pieces, is_direct })
    }

    /// Whether [`Dialect::may_equal`] holds for all rows that satisfy the equation. In MySQL, it uses
    /// the field's own collation, which may be stricter than the one that the equation names.
    fn allows_filter(&self, dialect: Dialect) -> bool {
        dialect != Dialect::Mysql || self.field.collation.or(self.key.collation).is_none()
    }

    /// Rewrites the condition if it would change its meaning once a column replaces the placeholder.
    fn adapt(&self, dialect: Dialect) -> Option<String> {
        let Self { field, key, .. } = *self;
        match dialect {
            // The column has the character set of its field, which may not suit the collation.
            Dialect::Mysql => {
                let collation = key.collation?;
                let (set, _) = collation.trim_matches(['\'', '"', '`']).split_once('_')?;
                // MariaDB's newer collations do not name their character set.
                let set = if set.to_lowercase().starts_with("uca") { "utf8mb4" } else { set };
                Some(format!("{field} = CONVERT({} USING {set}) COLLATE {collation}", key.text))
            }
            Dialect::Postgresql | Dialect::Sqlite => None,
        }
    }

    /// Returns the part of the key that the field determines, if it determines one.
    fn solve(&self, dialect: Dialect) -> Option<Solution> {
        let field = dialect.text(self.field.text);
        match &self.pieces[..] {
            [Piece::Part(part)] => Some(Solution { part: *part, value: field, condition: None }),
            [Piece::Text(prefix), Piece::Part(part)] if !prefix.contains('%') => {
                let length = prefix.chars().count();
                let start = format!("SUBSTR({field}, 1, {length})");
                Some(Solution {
                    part: *part,
                    value: format!("SUBSTR({field}, {})", length + 1),
                    condition: Some(dialect.may_equal(&start, &format!("'{prefix}'"))),
                })
            }
            [Piece::Part(KeyPart::Local), Piece::Text(text), rest @ ..] => {
                let start = text.strip_prefix('@')?;
                let mut domain = rest.to_vec();
                if !start.is_empty() {
                    domain.insert(0, Piece::Text(start.to_owned()));
                }
                let domain = pieces::write(&domain, &Bindings::new(), dialect)?;
                let condition = dialect.may_be_in_domain(&field, &domain);
                Some(Solution {
                    part: KeyPart::Local,
                    value: dialect.local_part(&field),
                    condition: Some(condition),
                })
            }
            _ => None,
        }
    }
}

/// A part of the key, as an expression over the fields of a row.
struct Solution {
    part: KeyPart,
    value: String,
    /// A condition that excludes most rows in which the equation cannot hold.
    condition: Option<String>,
}

/// The parts of a query for candidates, while they are being collected.
struct Builder {
    dialect: Dialect,
    /// The parts of the key, as expressions over the fields of a row.
    values: Bindings,
    columns: Vec<String>,
    filters: Vec<String>,
    /// As in [`Candidates`].
    conditions: Vec<String>,
}

/// Returns the candidates of a branch. `used` has the parts of the key that occur anywhere in the
/// query, because Postfix does not run the query for a key that lacks one of them.
pub(super) fn find(
    branch: &Branch,
    used: &BTreeSet<KeyPart>,
    dialect: Dialect,
) -> Result<Candidates, QueryError> {
    let independent = branch.conditions.iter().filter(|condition| !uses_key(condition));
    let mut builder = Builder {
        dialect,
        values: Bindings::new(),
        columns: Vec::new(),
        filters: independent.map(|condition| format!("({condition})")).collect(),
        conditions: branch.conditions.clone(),
    };

    let numbered = branch.conditions.iter().enumerate();
    let mut equations: Vec<_> =
        numbered.filter_map(|(index, text)| Equation::parse(index, text, dialect)).collect();
    for equation in &equations {
        if let Some(condition) = equation.adapt(dialect) {
            builder.conditions[equation.index] = condition;
        }
    }
    // An equation for the whole key makes those for its parts unnecessary.
    equations.sort_by_key(|equation| !equation.pieces.contains(&Piece::Part(KeyPart::Whole)));
    equations.retain(|equation| !builder.try_to_solve(equation));
    builder.complete_key(used);

    // The other equations often join the tables, whose product would be far too large.
    for equation in equations.iter().filter(|equation| equation.allows_filter(dialect)) {
        if let Some(value) = pieces::write(&equation.pieces, &builder.values, dialect) {
            builder.filters.push(dialect.may_equal(&dialect.text(equation.field.text), &value));
        }
    }
    builder.finish(&branch.tables, used)
}

impl Builder {
    /// Takes a part of the key from an equation. Returns false if that gives nothing new.
    fn try_to_solve(&mut self, equation: &Equation<'_>) -> bool {
        let Some(Solution { part, value, condition }) = equation.solve(self.dialect) else {
            return false;
        };
        if self.values.contains_key(&KeyPart::Whole) || self.values.contains_key(&part) {
            return false;
        }
        self.filters.extend(condition.filter(|_| equation.allows_filter(self.dialect)));
        // Postfix turns the key into lower case.
        let folded = format!("LOWER({value})");

        // In PostgreSQL, a literal takes the type of the field, but an expression does not. `inet`
        // cannot be compared with text, and `citext` would no longer ignore case. So the field is
        // compared with a copy of itself, and the test of its case is made here.
        if self.dialect == Dialect::Postgresql && equation.is_direct {
            let Equation { index, field, .. } = *equation;
            self.columns.push(format!("{field} AS ppsw_field_{index}"));
            self.filters.push(format!("({value} = {folded} OR {})", is_citext(field.text)));
            self.conditions[index] = format!("{field} = ppsw_field_{index}");
        }
        self.values.insert(part, folded);
        true
    }

    /// Derives the parts from the whole key, or the whole key from its parts.
    fn complete_key(&mut self, used: &BTreeSet<KeyPart>) {
        let dialect = self.dialect;
        let Some(whole) = self.values.get(&KeyPart::Whole).cloned() else {
            self.filters.extend(self.values.values().map(|value| format!("{value} <> ''")));
            let at_sign = Piece::Text("@".to_owned());
            let address = [Piece::Part(KeyPart::Local), at_sign, Piece::Part(KeyPart::Domain)];
            let whole = pieces::write(&address, &self.values, dialect);
            self.values.extend(whole.map(|whole| (KeyPart::Whole, whole)));
            return;
        };

        let local = dialect.local_part(&whole);
        if used.contains(&KeyPart::Local) {
            self.filters.push(format!("{local} <> ''"));
        }
        if used.contains(&KeyPart::Domain) {
            self.filters.push(format!("{whole} LIKE '%%@%%' AND {whole} NOT LIKE '%%@'"));
        }
        self.values.insert(KeyPart::Local, local);
        self.values.insert(KeyPart::Domain, dialect.domain(&whole));
    }

    fn finish(mut self, tables: &str, used: &BTreeSet<KeyPart>) -> Result<Candidates, QueryError> {
        let (&part, key) = self.values.first_key_value().ok_or(QueryError::UnlistedKeys)?;
        self.columns
            .extend(self.dialect.exact_form(key).map(|form| format!("{form} AS ppsw_exact")));
        self.filters.push(format!("{key} <> ''"));

        let mut columns = Bindings::new();
        for (other, value) in &self.values {
            let name = match other {
                KeyPart::Whole => "ppsw_key",
                KeyPart::Local => "ppsw_local",
                KeyPart::Domain => "ppsw_domain",
            };
            if *other == part || used.contains(other) {
                self.columns.push(format!("{value} AS {name}"));
                columns.insert(*other, self.dialect.like_literal(name));
            }
        }
        let query = format!(
            "SELECT DISTINCT {} FROM {tables} WHERE {}",
            self.columns.join(", "),
            self.filters.join(" AND ")
        );
        Ok(Candidates { part, query, columns, conditions: self.conditions })
    }
}
