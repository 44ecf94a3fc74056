//! Takes a query apart into [`Branch`]es, whose rows together are the rows of the query.
//!
//! Each member of a `UNION` gives a branch, and so does each operand of an `OR` that depends on the
//! key. A query without `FROM` is understood if it only chooses between results by looking for rows.

use super::{
    dialect::Dialect,
    text::{has_any, is_operand, is_word_char, outline, split, strip_call, unwrapped, uses_key},
};
use crate::translate::directories::{
    error::QueryError,
    query::{ALTERNATIVES_MAX, Alternatives, DEPTH_MAX, all_of, any_of},
};

/// After these words, a row depends on other rows, or the query does more than return rows.
const UNSUPPORTED_WORDS: [&str; 9] =
    ["intersect", "except", "group", "having", "offset", "fetch", "into", "for", "lock in share"];

/// The words that may precede a parenthesis in a result. Other functions might combine several
/// rows.
const SINGLE_ROW_FUNCTIONS: &str = "cast coalesce concat concat_ws if ifnull in json_extract json_unquote \
    json_value left length lower nullif replace right split_part substr substring substring_index trim upper";

/// The parts of `SELECT results FROM tables WHERE condition AND …`.
#[derive(Clone)]
pub(super) struct Branch {
    pub(super) results: Vec<String>,
    pub(super) tables: String,
    pub(super) conditions: Vec<String>,
}

/// A query that has been taken apart.
pub(super) struct Query {
    pub(super) branches: Vec<Branch>,
    /// Whether the query returns only one of the rows of its branches, which may be any.
    pub(super) takes_any_row: bool,
}

/// Takes a query apart. With `keys_only`, it only matters whether the query returns anything.
pub(super) fn parse(text: &str, dialect: Dialect, keys_only: bool) -> Result<Query, QueryError> {
    // `outline` knows nothing of further statements, backslash escapes or comments, so with any of
    // these the query might be cut in the wrong places.
    if [";", "\\", "--", "/*", "#"].iter().any(|mark| text.contains(mark)) {
        return Err(QueryError::TooComplex);
    }
    let (text, takes_any_row) = match split(text, "limit")[..] {
        [rest, "1"] if has_no_order(rest) => (rest, !keys_only),
        _ => (text, false),
    };

    let mut branches = Vec::new();
    for select in selects(text, keys_only, 0)? {
        let conditions = select.conditions.iter().map(|text| alternatives(text, dialect, 0));
        for conditions in all_of(conditions)? {
            branches.push(Branch { conditions, ..select.clone() });
        }
    }
    if branches.is_empty() || branches.len() > ALTERNATIVES_MAX {
        return Err(QueryError::TooComplex);
    }
    Ok(Query { branches, takes_any_row })
}

/// Whether the rows of a query come in no particular order. Those of a union usually come in the
/// order of its members, and some queries rely on that.
fn has_no_order(text: &str) -> bool {
    let text = text.to_lowercase();
    !text.split(|c| !is_word_char(c)).any(|word| matches!(word, "order" | "union"))
}

/// Returns the members of a union, each with its whole condition.
fn selects(text: &str, keys_only: bool, depth: usize) -> Result<Vec<Branch>, QueryError> {
    if depth > DEPTH_MAX {
        return Err(QueryError::TooComplex);
    }
    let text = match split(text, "limit")[..] {
        [text] => text,
        [text, count] if keys_only && count.parse::<u32>().is_ok_and(|count| count > 0) => text,
        _ => return Err(QueryError::TooComplex),
    };
    if has_any(text, &UNSUPPORTED_WORDS) {
        return Err(QueryError::TooComplex);
    }

    let mut branches = Vec::new();
    // A table source sorts the values of a key, and removes their repetitions.
    for member in split(split(text, "order")[0], "union") {
        let member = without_word(without_word(member, "all"), "distinct");
        branches.extend(match strip_call(member, "") {
            Some(inner) => selects(inner, keys_only, depth + 1)?,
            None => select(member, keys_only, depth)?,
        });
    }
    Ok(branches)
}

fn without_word<'a>(text: &'a str, word: &str) -> &'a str {
    match split(text, word)[..] {
        ["", rest] => rest,
        _ => text,
    }
}

/// Parses a single `SELECT`.
fn select(text: &str, keys_only: bool, depth: usize) -> Result<Vec<Branch>, QueryError> {
    let ["", rest] = split(text, "select")[..] else { return Err(QueryError::TooComplex) };
    let (results, rest) = match split(without_word(rest, "distinct"), "from")[..] {
        [result] if !has_any(result, &["where", ","]) => {
            return choices(without_alias(result), keys_only, depth + 1);
        }
        [results, rest] => (results, rest),
        _ => return Err(QueryError::TooComplex),
    };
    let (tables, condition) = match split(rest, "where")[..] {
        [tables, _] | [tables] if uses_key(tables) => return Err(QueryError::TooComplex),
        [tables, condition] => (tables, condition),
        _ => return Err(QueryError::UnlistedKeys),
    };

    let results = split(results, ",").into_iter().map(|column| result(column, keys_only));
    Ok(vec![Branch {
        results: results.collect::<Result<_, _>>()?,
        tables: tables.to_owned(),
        conditions: vec![condition.to_owned()],
    }])
}

/// Returns the expression of a column, if it certainly computes one value from a single row.
fn result(column: &str, keys_only: bool) -> Result<String, QueryError> {
    let expression = without_alias(column);
    if keys_only && expression == "*" {
        return Ok("1".to_owned());
    }
    let lower_case = expression.to_lowercase();
    // The word before each opening parenthesis names the function that is called.
    let calls_known_functions = lower_case.rsplit('(').skip(1).all(ends_with_known_function);
    if !calls_known_functions || expression.contains('*') {
        return Err(QueryError::TooComplex);
    }
    Ok(expression.to_owned())
}

fn ends_with_known_function(text: &str) -> bool {
    let name = text.trim_end().rsplit(|c| !is_word_char(c)).next().unwrap_or_default();
    name.is_empty() || SINGLE_ROW_FUNCTIONS.split_whitespace().any(|known| known == name)
}

/// Removes the name from `expression AS name` or `operand name`.
fn without_alias(column: &str) -> &str {
    let column = split(column, "as")[0];
    match split(column, " ")[..] {
        [operand, name]
            if is_operand(operand)
                && name.chars().all(is_word_char)
                && !has_any(operand, &["binary", "not"]) =>
        {
            operand
        }
        _ => column,
    }
}

/// Parses the result of a query without `FROM`: a subquery, `NULL`, or a choice between a value and
/// another such result.
fn choices(text: &str, keys_only: bool, depth: usize) -> Result<Vec<Branch>, QueryError> {
    let text = unwrapped(text);
    if text.eq_ignore_ascii_case("null") {
        return Ok(Vec::new());
    }
    if let Some(subquery) = strip_call(text, "") {
        return selects(subquery, keys_only, depth);
    }
    let [test, value, otherwise] =
        choice(text).filter(|_| depth <= DEPTH_MAX).ok_or(QueryError::TooComplex)?;

    let mut branches = rows_that_satisfy(test, depth)?;
    for branch in &mut branches {
        branch.results = vec![result(value, keys_only)?];
    }
    for mut branch in choices(otherwise, keys_only, depth + 1)? {
        branch.conditions.push(format!("({test}) IS NOT TRUE"));
        branches.push(branch);
    }
    Ok(branches)
}

/// Returns the three operands of `IF(a, b, c)` or `CASE WHEN a THEN b ELSE c END`.
fn choice(text: &str) -> Option<[&str; 3]> {
    if let Some(arguments) = strip_call(text, "if") {
        return split(arguments, ",").try_into().ok();
    }
    let ["", rest] = split(text, "case")[..] else { return None };
    let ["", rest] = split(rest, "when")[..] else { return None };
    let [rest, ""] = split(rest, "end")[..] else { return None };
    let [test, rest] = split(rest, "then")[..] else { return None };
    match split(rest, "else")[..] {
        [value] => Some([test, value, "NULL"]),
        [value, otherwise] => Some([test, value, otherwise]),
        _ => None,
    }
}

/// Returns the branches that have a row exactly if `EXISTS (…)` or `operand IN (…)` holds.
fn rows_that_satisfy(test: &str, depth: usize) -> Result<Vec<Branch>, QueryError> {
    let test = unwrapped(test);
    if let Some(subquery) = strip_call(test, "exists") {
        return selects(subquery, true, depth);
    }
    let (operand, subquery) = membership(test).ok_or(QueryError::TooComplex)?;
    let mut branches = selects(subquery, false, depth)?;
    for branch in &mut branches {
        let [member] = &branch.results[..] else { return Err(QueryError::TooComplex) };
        branch.conditions.push(format!("{operand} = ({member})"));
    }
    Ok(branches)
}

/// Returns the operand and the content of the parentheses in `operand IN (…)`.
fn membership(text: &str) -> Option<(&str, &str)> {
    let [operand, list] = split(text, "in")[..] else { return None };
    is_operand(operand).then_some((operand, strip_call(list, "")?))
}

/// Multiplies out those parts of a condition that depend on the key. A part that is not understood
/// remains one term.
fn alternatives(
    condition: &str,
    dialect: Dialect,
    depth: usize,
) -> Result<Alternatives<String>, QueryError> {
    let condition = unwrapped(condition);
    // With these, `AND` and `OR` need not be the outermost operators.
    let is_opaque = has_any(condition, &["case", "xor"])
        || (dialect.has_logical_symbols() && has_any(condition, &["||"]));
    if !uses_key(condition) || is_opaque {
        return Ok(vec![vec![condition.to_owned()]]);
    }
    if depth > DEPTH_MAX {
        return Err(QueryError::TooComplex);
    }

    // `AND` binds more tightly than `OR`.
    let operands = split(condition, "or");
    if operands.len() > 1 {
        return any_of(operands.iter().map(|operand| alternatives(operand, dialect, depth + 1)));
    }
    let mut operands = operands_of_and(condition);
    if dialect.has_logical_symbols() {
        operands = operands.iter().flat_map(|it| split(it, "&&")).map(str::to_owned).collect();
    }
    if operands.len() > 1 {
        return all_of(operands.iter().map(|operand| alternatives(operand, dialect, depth + 1)));
    }
    match membership(condition) {
        Some((operand, list)) if !outline(list).contains("select") => {
            let items = split(list, ",").into_iter();
            any_of(items.map(|item| Ok(vec![vec![format!("{operand} = ({item})")]])))
        }
        _ => Ok(vec![vec![condition.to_owned()]]),
    }
}

/// Splits a condition at each `AND` that does not belong to a `BETWEEN`.
fn operands_of_and(condition: &str) -> Vec<String> {
    let mut operands = Vec::new();
    let mut pieces = split(condition, "and").into_iter();
    while let Some(piece) = pieces.next() {
        if has_any(piece, &["between"]) {
            operands.push(format!("{piece} AND {}", pieces.next().unwrap_or_default()));
        } else {
            operands.push(piece.to_owned());
        }
    }
    operands
}
