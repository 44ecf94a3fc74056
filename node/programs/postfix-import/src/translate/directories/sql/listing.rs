//! Writes the query that lists all keys with their results.
//!
//! Each branch is joined with its candidates, whose columns take the place of the placeholders. The
//! database thus evaluates Postfix's own conditions, with their collations, subqueries and
//! functions. In essence, `SELECT goto FROM alias WHERE address = '%s' AND active` becomes:
//!
//! ```text
//! SELECT ppsw_key, goto
//! FROM alias, (SELECT DISTINCT LOWER(address) AS ppsw_key FROM alias WHERE active) AS ppsw_keys
//! WHERE address = ppsw_key AND active
//! ```

use std::collections::BTreeSet;

use super::{
    candidates::{self, Candidates},
    citext,
    dialect::Dialect,
    pieces::{self, Piece},
    select::{self, Branch, Query},
    text::{parts_in, split, uses_key},
};
use crate::translate::directories::{
    error::QueryError,
    query::{Export, KeyPart, Purpose, placeholder},
};

/// Maximum length of the result. It is one argument of a program, which Linux limits to 128 KiB.
const LISTING_BYTES_MAX: usize = 100_000;

const ANY_ROW_ADVICE: &str = "Where LIMIT 1 leaves the choice among several rows to the database, the copy has the smallest value.";

const SUFFIX_ADVICE: &str =
    "The suffix of an address that only this table finds is not appended to the result.";

/// Returns the query for all keys, and the meaning of its columns. The command is filled in later.
///
/// There is one column for each part of the key that some branch yields, and the results follow.
pub(super) fn invert(
    text: &str,
    dialect: Dialect,
    purpose: Purpose,
) -> Result<(String, Export), QueryError> {
    let Query { mut branches, takes_any_row } = select::parse(text, dialect, purpose.keys_only)?;
    if has_key_in_derived_table(text) {
        return Err(QueryError::TooComplex);
    }
    let used = parts_in(text);
    let mut export = Export::default();
    let mut found = Vec::new();
    for branch in &mut branches {
        simplify_results(branch, dialect, purpose);
        let mut candidates = candidates::find(branch, &used, dialect)?;
        // Postfix finds an address with a suffix at its second attempt, without the suffix.
        if candidates.part == KeyPart::Domain
            && purpose.has_plus_suffixes
            && candidates.conditions.iter().any(|condition| excludes_suffixes(condition))
        {
            candidates.conditions.retain(|condition| !excludes_suffixes(condition));
            export.advice = vec![SUFFIX_ADVICE.to_owned()];
        }
        found.push(candidates);
    }

    let parts: BTreeSet<KeyPart> = found.iter().map(|candidates| candidates.part).collect();
    let result_count = if purpose.keys_only { 0 } else { branches[0].results.len() };
    let mut numbers = (1..=parts.len() + result_count).map(|number| number.to_string());
    export.keys = parts.iter().copied().zip(numbers.by_ref().map(|it| placeholder(&it))).collect();
    export.results = numbers.collect();

    let mut selects = Vec::new();
    for (branch, candidates) in branches.iter().zip(&found) {
        for form in forms_of(branch, candidates, dialect) {
            let select = join(&form, candidates, &parts, result_count, dialect);
            selects.push(select.ok_or_else(|| unbound_key_error(candidates.part))?);
        }
    }
    let mut query = selects.join(" UNION ALL ");
    if takes_any_row {
        if parts.len() > 1 || result_count > 1 {
            return Err(QueryError::TooComplex);
        }
        query = one_row_for_each_key(&query, dialect);
        export.advice.push(ANY_ROW_ADVICE.to_owned());
    }
    if query.len() > LISTING_BYTES_MAX {
        return Err(QueryError::TooComplex);
    }
    Ok((query.replace("%%", "%"), export))
}

/// Removes those parts of the results that Postfix or the policy would ignore.
fn simplify_results(branch: &mut Branch, dialect: Dialect, purpose: Purpose) {
    // Postfix reads only the first column from SQLite.
    if dialect == Dialect::Sqlite {
        branch.results.truncate(1);
    }
    // A result such as `'%s'` is never empty, and would need a part that may not be known.
    let mut literals = branch.results.iter().filter_map(|result| pieces::literal(result, dialect));
    if purpose.keys_only && literals.any(|pieces| matches!(pieces[..], [Piece::Part(_), ..])) {
        branch.results = vec!["1".to_owned()];
    }
}

/// Whether a condition says that the local part has no `+`.
fn excludes_suffixes(condition: &str) -> bool {
    condition.to_lowercase().split_whitespace().eq(["'%u'", "not", "like", "'%%+%%'"])
}

/// Whether the key occurs in a subquery that serves as a table. Such a subquery cannot refer to the
/// candidates in every database.
fn has_key_in_derived_table(text: &str) -> bool {
    text.match_indices('(').any(|(at, _)| {
        let before = text[..at].trim_end().to_lowercase();
        let is_table = before.ends_with("from") || before.ends_with("join");
        is_table && uses_key(split(&text[at..], " ")[0])
    })
}

/// Explains why a placeholder has remained in a branch that yields this part of the key.
const fn unbound_key_error(part: KeyPart) -> QueryError {
    match part {
        KeyPart::Domain => QueryError::WholeDomain("its answer depends on the local part"),
        KeyPart::Whole | KeyPart::Local => QueryError::TooComplex,
    }
}

/// Returns the branch with the conditions of its candidates. If it must differ for a database with
/// `citext`, there are two forms, of which only one has rows.
fn forms_of(branch: &Branch, candidates: &Candidates, dialect: Dialect) -> Vec<Branch> {
    let mut plain = Branch { conditions: candidates.conditions.clone(), ..branch.clone() };
    if dialect != Dialect::Postgresql {
        return vec![plain];
    }
    let adapt = |texts: &[String]| Vec::from_iter(texts.iter().map(|text| citext::adapt(text)));
    let (results, conditions) = (adapt(&plain.results), adapt(&plain.conditions));
    if results == plain.results && conditions == plain.conditions {
        return vec![plain];
    }
    let mut caseless = Branch { results, conditions, ..branch.clone() };
    caseless.conditions.push(citext::IS_INSTALLED.to_owned());
    plain.conditions.push(format!("NOT {}", citext::IS_INSTALLED));
    vec![plain, caseless]
}

/// Writes the `SELECT` that evaluates a branch for all its candidates. Returns `None` if one of its
/// placeholders cannot be replaced.
fn join(
    branch: &Branch,
    candidates: &Candidates,
    parts: &BTreeSet<KeyPart>,
    result_count: usize,
    dialect: Dialect,
) -> Option<String> {
    let mut results = Vec::new();
    for result in &branch.results {
        results.push(pieces::substitute(result, &candidates.columns, dialect)?);
    }
    let mut conditions = Vec::new();
    for condition in &branch.conditions {
        let condition = pieces::substitute(condition, &candidates.columns, dialect)?;
        conditions.push(format!("({condition})"));
    }
    // Postfix treats an empty result as "not found".
    conditions.push(dialect.has_value(&results));

    let mut values = Vec::new();
    for part in parts {
        values.push(if *part == candidates.part { candidates.columns.get(part)? } else { "''" });
    }
    values.extend(results.get(..result_count)?.iter().map(String::as_str));
    let mut columns = Vec::new();
    for (index, value) in values.into_iter().enumerate() {
        columns.push(format!("{} AS ppsw_{}", dialect.printable(value), index + 1));
    }
    Some(format!(
        "SELECT {} FROM {}, ({}) AS ppsw_keys WHERE {}",
        columns.join(", "),
        branch.tables,
        candidates.query,
        conditions.join(" AND ")
    ))
}

/// Reduces a query with the columns key and result to one row for each key.
fn one_row_for_each_key(query: &str, dialect: Dialect) -> String {
    let mut groups = vec!["ppsw_1".to_owned()];
    groups.extend(dialect.exact_form("ppsw_1"));
    let value = dialect.text("ppsw_2");
    format!(
        "SELECT ppsw_1, MIN({value}) FROM ({query}) AS ppsw_rows GROUP BY {}",
        groups.join(", ")
    )
}
