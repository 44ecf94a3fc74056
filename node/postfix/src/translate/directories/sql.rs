//! Turns the settings of mysql_table(5) and pgsql_table(5) into a call of `mysql` or `psql`.
//!
//! This recognizes one shape of query, `SELECT … FROM … WHERE … AND …`, and copies its parts.
//! The comparisons with the lookup key are removed, and their fields are selected instead. In
//! essence, `SELECT goto FROM alias WHERE address = '%s' AND active` becomes
//! `SELECT goto, address FROM alias WHERE active`.
//!
//! There is no SQL parser: [`outline`] masks all that is in quotes or parentheses, and [`split`]
//! cuts the query at the keywords that remain visible.
//!
//! The query has to change because Postfix asks the database about one key at a time, whereas
//! ppswitch keeps a copy of the whole table in memory. In Postfix's query, `%s` stands for the key,
//! `%u` for its local part and `%d` for its domain.

use super::query::{
    DEPTH_MAX, Export, KeyComparison, KeyPart, QUERY_BYTES_MAX, QueryError, Settings,
    merge_alternatives,
};
use crate::read::text::words;

/// The settings that are translated, or that cannot change the result.
const KNOWN_SETTINGS: &str = "hosts user password dbname query table select_field where_field \
    additional_conditions idle_interval retry_interval charset encoding";

/// After these words, a row depends on other rows, or `AND` has another meaning.
const UNSUPPORTED_WORDS: &str =
    "union intersect except group having order limit offset fetch between case xor on into";

/// The functions that a result may call. Others might combine several rows. The empty name stands
/// for plain parentheses.
const SINGLE_ROW_FUNCTIONS: [&str; 7] =
    ["", "concat", "concat_ws", "lower", "coalesce", "trim", "substring_index"];

const MYSQL_PASSWORD_FILE: &str = "/etc/ppswd/mysql.cnf";
const POSTGRESQL_PASSWORD_FILE: &str = "/etc/ppswd/pgpass";

/// The parts of `SELECT result FROM tables WHERE filter`.
struct Clauses<'a> {
    result: &'a str,
    tables: &'a str,
    filter: &'a str,
}

/// Returns the call of `mysql` that lists a table. With `keys_only`, only its keys matter.
pub(super) fn from_mysql(settings: &Settings, keys_only: bool) -> Result<Export, QueryError> {
    let (query, mut export) = query_for_all_rows(settings, keys_only)?;
    let command = &mut export.command;
    command.push("/usr/bin/mysql".to_owned());
    if settings.get("password").is_some() {
        command.push(format!("--defaults-extra-file={MYSQL_PASSWORD_FILE}"));
        export.password_advice =
            format!(" Write the password into the section [client] of {MYSQL_PASSWORD_FILE}.");
    }
    match server_address(settings)? {
        (path, _) if path.starts_with('/') => command.push(format!("--socket={path}")),
        (host, port) => {
            command.push(format!("--host={host}"));
            command.extend(port.map(|port| format!("--port={port}")));
        }
    }
    command.extend(settings.get("user").map(|user| format!("--user={user}")));
    command.extend(settings.get("dbname").map(|name| format!("--database={name}")));
    let rest =
        ["--default-character-set=utf8mb4", "--batch", "--skip-column-names", "--execute", &query];
    command.extend(rest.map(str::to_owned));
    Ok(export)
}

/// Like [`from_mysql`], for `psql`.
pub(super) fn from_postgresql(settings: &Settings, keys_only: bool) -> Result<Export, QueryError> {
    let (query, mut export) = query_for_all_rows(settings, keys_only)?;
    let command = &mut export.command;
    command.extend(["/usr/bin/env", "PGCLIENTENCODING=UTF8"].map(str::to_owned));
    if settings.get("password").is_some() {
        command.push(format!("PGPASSFILE={POSTGRESQL_PASSWORD_FILE}"));
        export.password_advice = format!(
            " Write the line *:*:*:*:PASSWORD into {POSTGRESQL_PASSWORD_FILE}, with mode 600."
        );
    }
    let (host, port) = server_address(settings)?;
    command.extend(["/usr/bin/psql".to_owned(), format!("--host={host}")]);
    command.extend(port.map(|port| format!("--port={port}")));
    command.extend(settings.get("user").map(|user| format!("--username={user}")));
    command.extend(settings.get("dbname").map(|name| format!("--dbname={name}")));
    command.extend(["--no-psqlrc", "--no-password", "--command"].map(str::to_owned));
    command.push(format!("COPY ({query}) TO STDOUT"));
    Ok(export)
}

/// Returns the first server and its port. One is enough, because the nodes keep their copy of the
/// table while it is down.
fn server_address(settings: &Settings) -> Result<(&str, Option<&str>), QueryError> {
    let hosts = words(settings.get("hosts").unwrap_or_default());
    let host = hosts.first().copied().unwrap_or("localhost");
    if host.contains("://") {
        return Err(QueryError::ServerUri);
    }
    let host = host.trim_start_matches("unix:").trim_start_matches("inet:");
    let (host, port) = match host.rsplit_once(':') {
        Some((name, port)) if !port.ends_with(']') => (name, Some(port)),
        _ => (host, None),
    };
    Ok((host.trim_matches(['[', ']']), port))
}

/// Returns the query for all rows, and the meaning of its columns.
fn query_for_all_rows(
    settings: &Settings,
    keys_only: bool,
) -> Result<(String, Export), QueryError> {
    settings.reject_unknown(KNOWN_SETTINGS)?;
    let query = configured_query(settings);
    if query.len() > QUERY_BYTES_MAX {
        return Err(QueryError::TooComplex);
    }
    rewrite(query.trim_end_matches([';', ' ']), keys_only).ok_or(QueryError::TooComplex)
}

/// Returns the query for one key. Old configurations give its parts as separate settings.
fn configured_query(settings: &Settings) -> String {
    match settings.get("query") {
        Some(query) => query.to_owned(),
        None => format!(
            "SELECT {} FROM {} WHERE {} = '%s' {}",
            settings.get("select_field").unwrap_or_default(),
            settings.get("table").unwrap_or_default(),
            settings.get("where_field").unwrap_or_default(),
            settings.get("additional_conditions").unwrap_or_default()
        ),
    }
}

/// Removes the comparisons with the key from a query, and selects the compared fields instead.
/// Returns `None` if that might change the answers.
///
/// For the example at the top of this file, the full result is the query below. The [`Export`] says
/// that column 1 is the value and column 2 the key. Its command is filled in later.
///
/// ```text
/// SELECT goto, address FROM alias WHERE (active) AND CONCAT_WS('', goto) <> ''
/// ```
fn rewrite(query: &str, keys_only: bool) -> Option<(String, Export)> {
    let Clauses { result, tables, filter } = parse_clauses(query, keys_only)?;

    let mut matches = Vec::new();
    let mut conditions = Vec::new();
    partition_conditions(filter, 0, &mut matches, &mut conditions)?;

    let mut columns = result_columns(result, keys_only)?;
    // Postfix treats an empty result as "not found".
    conditions.push(format!("CONCAT_WS('', {}) <> ''", columns.join(", ")));

    // Append the compared fields as further columns. The export refers to all columns by their
    // numbers, from 1.
    let results = (1..=columns.len()).map(|number| number.to_string()).collect();
    for field in matches.iter_mut().flat_map(|(_, fields)| fields) {
        let number = columns.len() + 1;
        columns.push(std::mem::replace(field, number.to_string()));
    }

    let query =
        format!("SELECT {} FROM {tables} WHERE {}", columns.join(", "), conditions.join(" AND "));
    // A placeholder may remain outside the conditions, as in `SELECT CONCAT('%u', v)`. A query for
    // all rows has no key to put there.
    if uses_key(&query) {
        return None;
    }
    let export = Export { command: Vec::new(), matches, results, password_advice: String::new() };
    Some((query.replace("%%", "%"), export))
}

/// Cuts a query into its clauses. Returns `None` if it has another shape or unsupported syntax.
fn parse_clauses(query: &str, keys_only: bool) -> Option<Clauses<'_>> {
    // `LIMIT 1` makes no difference if only the existence of a row matters.
    let query = match split(query, "limit")[..] {
        [query, "1"] if keys_only => query,
        _ => query,
    };
    let ["", rest] = split(query, "select")[..] else { return None };
    let [result, rest] = split(rest, "from")[..] else { return None };
    let [tables, filter] = split(rest, "where")[..] else { return None };
    // `outline` knows nothing of further statements, backslash escapes or comments, so with any of
    // these the query may have been cut in the wrong places.
    let has_unknown_syntax = [";", "\\", "--", "/*", "#"].iter().any(|mark| query.contains(mark));
    if has_unknown_syntax || has_unsupported_word(result) || has_unsupported_word(filter) {
        return None;
    }

    Some(Clauses { result, tables, filter })
}

/// Returns the expressions after `SELECT`, without `DISTINCT` and column aliases. Returns `None`
/// if one of them might combine several rows.
fn result_columns(result: &str, keys_only: bool) -> Option<Vec<String>> {
    let mut result = split(result, "distinct").pop()?;
    // If only the existence of a row matters, a constant serves as well. Neither of these could be
    // kept: `*` has an unknown number of columns, and `'%s'` needs a key.
    if keys_only && matches!(result, "*" | "'%s'") {
        result = "1";
    }
    let mut columns = Vec::new();
    for column in split(result, ",") {
        let expression = *split(column, "as").first()?;
        if !is_of_one_row(expression) {
            return None;
        }
        columns.push(expression.to_owned());
    }
    Some(columns)
}

fn has_unsupported_word(clause: &str) -> bool {
    words(UNSUPPORTED_WORDS).iter().any(|word| split(clause, word).len() > 1)
}

/// Sorts the operands of `AND` into comparisons with the key (`matches`), and `others`. Returns
/// `None` if the key is used in any other way.
///
/// `AND` binds more tightly than `OR`, so a condition is split at `AND` only if it has no `OR`
/// outside parentheses. An `OR` that involves the key must compare the same part of it in every
/// operand, as in `a = '%s' OR b = '%s'`. By contrast, `a = '%s' OR open` can hold for any key, so
/// its keys cannot be listed.
fn partition_conditions(
    filter: &str,
    depth: usize,
    matches: &mut Vec<KeyComparison>,
    others: &mut Vec<String>,
) -> Option<()> {
    let filter = strip_call(filter, "").unwrap_or(filter);
    let and_operands = split(filter, "and");
    let or_operands = split(filter, "or");
    if !uses_key(filter) {
        others.push(format!("({filter})"));
    } else if or_operands.len() == 1 && and_operands.len() > 1 && depth < DEPTH_MAX {
        for operand in and_operands {
            partition_conditions(operand, depth + 1, matches, others)?;
        }
    } else {
        matches.push(merge_alternatives(or_operands.into_iter().map(parse_comparison))?);
    }
    Some(())
}

/// Parses `FIELD = '%s'` or its reverse. The field may be a concatenation.
fn parse_comparison(text: &str) -> Option<KeyComparison> {
    let [left, right] = split(strip_call(text, "").unwrap_or(text), "=")[..] else { return None };
    let (part, field) = match key_part(right) {
        Some(part) => (part, left),
        None => (key_part(left)?, right),
    };
    if !split(field, "||").into_iter().all(is_operand) {
        return None;
    }
    Some((part, vec![field.to_owned()]))
}

/// Parses a side of a comparison such as `'%u'` or `LOWER('%s')`.
fn key_part(side: &str) -> Option<KeyPart> {
    let side = strip_call(side, "lower").unwrap_or(side);
    KeyPart::parse(side.strip_prefix('\'')?.strip_suffix('\'')?)
}

/// Whether a text is a single name, literal or call, without operators.
fn is_operand(text: &str) -> bool {
    outline(text).chars().all(|c| is_word_char(c) || c == '?')
}

/// Whether a text has a placeholder such as `%s`. `%%` is a literal percent sign.
fn uses_key(text: &str) -> bool {
    text.replace("%%", "").contains('%')
}

/// Whether an expression certainly computes one value from a single row.
fn is_of_one_row(column: &str) -> bool {
    let column = column.to_lowercase();
    // The word before each opening parenthesis names the function that is called.
    !column.contains('*') && column.rsplit('(').skip(1).all(ends_with_known_function)
}

fn ends_with_known_function(text: &str) -> bool {
    let last_word = text.trim_end().rsplit(|c| !is_word_char(c)).next();
    last_word.is_some_and(|name| SINGLE_ROW_FUNCTIONS.contains(&name))
}

/// Returns the text between the parentheses of `function(…)`. With an empty `function`, this
/// removes the parentheses around an expression.
fn strip_call<'a>(text: &'a str, function: &str) -> Option<&'a str> {
    let is_call = outline(text).strip_prefix(function)?.chars().all(|c| c == '?');
    let inner = text[function.len()..].strip_prefix('(')?.strip_suffix(')')?;
    if is_call { Some(inner.trim()) } else { None }
}

/// Splits a text at a keyword or an operator, except in quotes and parentheses.
fn split<'a>(text: &'a str, separator: &str) -> Vec<&'a str> {
    let outline = outline(text);
    let mut pieces = Vec::new();
    let mut start = 0;
    for (at, _) in outline.match_indices(separator) {
        let end = at + separator.len();
        let touches_word =
            outline[..at].ends_with(is_word_char) || outline[end..].starts_with(is_word_char);
        // A keyword must be a whole word, so the `or` in `forward` does not count. An operator such
        // as `=` may touch its operands.
        if !(touches_word && separator.starts_with(is_word_char)) {
            pieces.push(text[start..at].trim());
            start = end;
        }
    }
    pieces.push(text[start..].trim());
    pieces
}

/// Returns the text in lower case, with `?` for each byte in quotes or parentheses, including the
/// delimiters. The length stays the same, so offsets in the result also apply to `text`.
/// For example, `LOWER(a) = 'b'` becomes `lower??? = ???`.
fn outline(text: &str) -> String {
    let mut quote = None;
    let mut depth = 0;
    let mut outline = String::new();
    for byte in text.bytes() {
        let mut symbol = '?';
        match byte {
            _ if quote == Some(byte) => quote = None,
            _ if quote.is_some() => {}
            b'\'' | b'"' | b'`' => quote = Some(byte),
            b'(' => depth += 1,
            b')' => depth -= 1,
            _ if depth != 0 => {}
            _ if byte.is_ascii() => symbol = char::from(byte.to_ascii_lowercase()),
            _ => symbol = '_',
        }
        outline.push(symbol);
    }
    outline
}

fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || c == '.'
}

#[cfg(test)]
mod tests {
    use super::rewrite;

    #[test]
    fn comparisons_with_the_key_become_columns() {
        let query = "select `to` AS t from a JOIN d ON a.d = d.id \
                     where (`from`='%s' OR LOWER('%s') = old) and note <> 'x and %%'";
        let expected = "SELECT `to`, `from`, old FROM a JOIN d ON a.d = d.id \
                        WHERE (note <> 'x and %') AND CONCAT_WS('', `to`) <> ''";
        assert_eq!(rewrite(query, false).unwrap().0, expected);
    }

    #[test]
    fn queries_whose_keys_cannot_be_listed_are_refused() {
        for filter in [
            "k LIKE '%s'",
            "k != '%s'",
            "k >= '%s'",
            "NOT k = '%s'",
            "k = '%s' OR open",
            "k = '%s' AND a OR b",
            "k = '%s' OR k = '@%d'",
            "k = '%s' AND a ORDER BY b",
            "k = '%s' AND a LIMIT 1",
            "k = '%s' AND a UNION SELECT 1",
            "k = (SELECT k FROM u WHERE a = '%s')",
        ] {
            assert!(
                rewrite(&format!("SELECT v FROM t WHERE {filter}"), false).is_none(),
                "{filter}"
            );
        }
        for result in ["MAX(v)", "CONCAT('%u', v)", "*"] {
            assert!(rewrite(&format!("SELECT {result} FROM t WHERE k = '%s'"), false).is_none());
        }
    }
}
