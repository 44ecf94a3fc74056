//! Keeps comparisons with PostgreSQL's type `citext` from depending on case.
//!
//! A literal such as `'%s'` takes the type of the field with which it is compared. The column that
//! replaces it is text, and so makes the comparison exact. The types of the fields are not known
//! here, so the rewritten comparison asks for them. It cannot use an index, and is therefore only for
//! databases that have the type.

use super::{
    dialect::Dialect,
    pieces,
    text::{is_operand, is_word_char, outline, split, strip_call, unwrapped, uses_key},
};
use crate::translate::directories::query::DEPTH_MAX;

/// The condition that the database has the type.
pub(super) const IS_INSTALLED: &str = "EXISTS (SELECT FROM pg_extension WHERE extname = 'citext')";

/// The keywords at which a comparison can begin or end.
const BOUNDS: &str = "and or select from where on having when then else end union except intersect \
                      group order limit join left right inner full cross";

/// Returns the condition that a field has the type.
pub(super) fn is_citext(field: &str) -> String {
    format!("PG_TYPEOF({field})::text LIKE '%%citext'")
}

/// Rewrites each comparison of a field with the key, including those in subqueries.
pub(super) fn adapt(text: &str) -> String {
    adapt_within(text, 0)
}

fn adapt_within(text: &str, depth: usize) -> String {
    if depth > DEPTH_MAX || !uses_key(text) {
        return text.to_owned();
    }
    let mut result = String::new();
    let (mut start, mut at) = (0, 0);
    for word in outline(text).split(|c| !is_word_char(c)) {
        let end = at + word.len();
        if BOUNDS.split(' ').any(|bound| bound == word) {
            result += &adapt_clause(&text[start..at], depth);
            result += &text[at..end];
            start = end;
        }
        at = end + 1;
    }
    result + &adapt_clause(&text[start..], depth)
}

/// Rewrites the text between two keywords, or else what it has in parentheses.
fn adapt_clause(text: &str, depth: usize) -> String {
    if uses_key(text)
        && let Some(comparison) = comparison(text.trim(), depth)
    {
        return format!(" {comparison} ");
    }
    let mut result = String::new();
    let (mut start, mut quote, mut open) = (0, None, 0_usize);
    for (at, character) in text.char_indices() {
        match character {
            _ if quote == Some(character) => quote = None,
            _ if quote.is_some() => {}
            '\'' | '"' => quote = Some(character),
            '(' => {
                if open == 0 {
                    result += &text[start..=at];
                    start = at + 1;
                }
                open += 1;
            }
            ')' if open == 1 => {
                result += &adapt_within(&text[start..at], depth + 1);
                (start, open) = (at, 0);
            }
            ')' => open = open.saturating_sub(1),
            _ => {}
        }
    }
    result + &text[start..]
}

/// Rewrites `=`, `<>`, `!=`, `IN` or `NOT IN`, if it compares fields with literals that have the key.
fn comparison(text: &str, depth: usize) -> Option<String> {
    if let ["", negated] = split(text, "not")[..] {
        return Some(format!("NOT {}", comparison(negated, depth)?));
    }
    let operators = [("<>", true), ("!=", true), ("=", false), ("not in", true), ("in", false)];
    operators.into_iter().find_map(|(operator, is_negated)| {
        let [left, right] = split(text, operator)[..] else { return None };
        let any = if is_negated { "all" } else { "any" };
        let comparison = if operator.ends_with("in") {
            membership(left, strip_call(right, "")?, depth)?
        } else if let Some(set) = strip_call(right, any) {
            let rows = if is_query(set) { set.to_owned() } else { format!("SELECT UNNEST({set})") };
            membership(left, &rows, depth)?
        } else {
            equation(left, right)?
        };
        Some(format!("{}({comparison})", if is_negated { "NOT " } else { "" }))
    })
}

/// Rewrites `member IN (set)`.
fn membership(member: &str, set: &str, depth: usize) -> Option<String> {
    if !is_query(set) {
        let equations = split(set, ",").into_iter().map(|item| equation(member, item));
        return equations.collect::<Option<Vec<_>>>().map(|it| it.join(" OR "));
    }
    // The key is in lower case already.
    (is_literal(member) && uses_key(member)).then(|| {
        format!(
            "{member} IN (SELECT CASE WHEN {} THEN LOWER(ppsw_value::text) ELSE ppsw_value::text END \
             FROM ({}) AS ppsw_set (ppsw_value))",
            is_citext("ppsw_value"),
            adapt_within(set, depth + 1)
        )
    })
}

fn is_query(text: &str) -> bool {
    split(text, "select").len() > 1
}

fn is_literal(operand: &str) -> bool {
    pieces::literal(bare(operand), Dialect::Postgresql).is_some()
}

fn is_field(operand: &str) -> bool {
    let operand = bare(operand);
    is_operand(operand) && !operand.starts_with('\'') && !uses_key(operand)
}

/// Returns an operand without its parentheses and its collation.
fn bare(operand: &str) -> &str {
    unwrapped(split(unwrapped(operand), "collate")[0])
}

/// Rewrites the equation of a field and a literal. Its first comparison lets the database join the
/// tables without testing every pair of rows.
fn equation(one: &str, other: &str) -> Option<String> {
    let (field, literal) = if is_literal(one) { (other, one) } else { (one, other) };
    (is_field(field) && is_literal(literal)).then(|| {
        let is_citext = is_citext(field);
        format!(
            "LOWER(({field})::text) = LOWER({literal}) AND ({field} = {literal} OR {is_citext})"
        )
    })
}
