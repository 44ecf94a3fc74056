//! Turns the settings of mysql_table(5) and pgsql_table(5) into a call of `mysql` or `psql`.
//!
//! This recognizes one shape of query, `SELECT … FROM … WHERE … AND …`, and copies its parts.

use super::query::{
    DEPTH_MAX, Export, Match, Part, QUERY_BYTES_MAX, Settings, any_of, not_ordinary,
};
use crate::read::text::words;

const KNOWN: &str = "hosts user password dbname query table select_field where_field \
    additional_conditions idle_interval retry_interval charset encoding";

/// After these words, a row depends on other rows, or `AND` has another meaning.
const UNSUPPORTED: &str =
    "union intersect except group having order limit offset fetch between case xor on into";

/// The functions that a result may call. Others might combine several rows.
const FUNCTIONS: [&str; 7] =
    ["", "concat", "concat_ws", "lower", "coalesce", "trim", "substring_index"];

const MYSQL_PASSWORD_FILE: &str = "/etc/ppswd/mysql.cnf";
const POSTGRESQL_PASSWORD_FILE: &str = "/etc/ppswd/pgpass";

pub(super) fn from_mysql(settings: &Settings, is_list: bool) -> Result<Export, String> {
    let (query, mut export) = listing(settings, is_list)?;
    let command = &mut export.command;
    command.push("/usr/bin/mysql".to_owned());
    if settings.get("password").is_some() {
        command.push(format!("--defaults-extra-file={MYSQL_PASSWORD_FILE}"));
        export.password_advice =
            format!(" Write the password into the section [client] of {MYSQL_PASSWORD_FILE}.");
    }
    match server(settings)? {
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

pub(super) fn from_postgresql(settings: &Settings, is_list: bool) -> Result<Export, String> {
    let (query, mut export) = listing(settings, is_list)?;
    let command = &mut export.command;
    command.extend(["/usr/bin/env", "PGCLIENTENCODING=UTF8"].map(str::to_owned));
    if settings.get("password").is_some() {
        command.push(format!("PGPASSFILE={POSTGRESQL_PASSWORD_FILE}"));
        export.password_advice = format!(
            " Write the line *:*:*:*:PASSWORD into {POSTGRESQL_PASSWORD_FILE}, with mode 600."
        );
    }
    let (host, port) = server(settings)?;
    command.extend(["/usr/bin/psql".to_owned(), format!("--host={host}")]);
    command.extend(port.map(|port| format!("--port={port}")));
    command.extend(settings.get("user").map(|user| format!("--username={user}")));
    command.extend(settings.get("dbname").map(|name| format!("--dbname={name}")));
    command.extend(["--no-psqlrc", "--no-password", "--command"].map(str::to_owned));
    command.push(format!("COPY ({query}) TO STDOUT"));
    Ok(export)
}

/// Returns the first server and its port. The copy outlasts a failure, so it needs no other.
fn server(settings: &Settings) -> Result<(&str, Option<&str>), String> {
    let hosts = words(settings.get("hosts").unwrap_or_default());
    let host = hosts.first().copied().unwrap_or("localhost");
    if host.contains("://") {
        return Err("its server is given as a URI, which may contain a password".to_owned());
    }
    let host = host.trim_start_matches("unix:").trim_start_matches("inet:");
    let (host, port) = match host.rsplit_once(':') {
        Some((name, port)) if !port.ends_with(']') => (name, Some(port)),
        _ => (host, None),
    };
    Ok((host.trim_matches(['[', ']']), port))
}

/// Returns the query for all rows, and the meaning of its columns.
fn listing(settings: &Settings, is_list: bool) -> Result<(String, Export), String> {
    settings.allow_only(KNOWN)?;
    let get = |name| settings.get(name).unwrap_or_default();
    let query = match settings.get("query") {
        Some(query) => query.to_owned(),
        None => format!(
            "SELECT {} FROM {} WHERE {} = '%s' {}",
            get("select_field"),
            get("table"),
            get("where_field"),
            get("additional_conditions")
        ),
    };
    if query.len() > QUERY_BYTES_MAX {
        return Err(not_ordinary());
    }
    rewrite(query.trim_end_matches([';', ' ']), is_list).ok_or_else(not_ordinary)
}

fn rewrite(query: &str, is_list: bool) -> Option<(String, Export)> {
    let query = match split(query, "limit")[..] {
        [query, "1"] if is_list => query,
        _ => query,
    };
    let ["", rest] = split(query, "select")[..] else { return None };
    let [result, rest] = split(rest, "from")[..] else { return None };
    let [tables, filter] = split(rest, "where")[..] else { return None };
    let has = |word: &&str| [result, filter].iter().any(|text| split(text, word).len() > 1);
    let is_odd = [";", "\\", "--", "/*", "#"].iter().any(|mark| query.contains(mark));
    if is_odd || words(UNSUPPORTED).iter().any(has) {
        return None;
    }
    let mut matches = Vec::new();
    let mut conditions = Vec::new();
    without_key(filter, 0, &mut matches, &mut conditions)?;
    let mut result = split(result, "distinct").pop()?;
    if is_list && matches!(result, "*" | "'%s'") {
        result = "1";
    }
    let mut columns = Vec::new();
    for column in split(result, ",") {
        columns.push(split(column, "as").first().filter(|it| is_of_one_row(it))?.to_string());
    }
    // Postfix takes an empty result for none.
    conditions.push(format!("CONCAT_WS('', {}) <> ''", columns.join(", ")));
    let results = (1..=columns.len()).map(|number| number.to_string()).collect();
    for field in matches.iter_mut().flat_map(|(_, fields)| fields) {
        let number = columns.len() + 1;
        columns.push(std::mem::replace(field, number.to_string()));
    }
    let query =
        format!("SELECT {} FROM {tables} WHERE {}", columns.join(", "), conditions.join(" AND "));
    let export = Export { command: Vec::new(), matches, results, password_advice: String::new() };
    (!uses_key(&query)).then(|| (query.replace("%%", "%"), export))
}

/// Sorts the conditions into comparisons with the key, and others.
fn without_key(
    filter: &str,
    depth: usize,
    matches: &mut Vec<Match>,
    others: &mut Vec<String>,
) -> Option<()> {
    let filter = argument(filter, "").unwrap_or(filter);
    let all = split(filter, "and");
    let any = split(filter, "or");
    if !uses_key(filter) {
        others.push(format!("({filter})"));
    } else if any.len() == 1 && all.len() > 1 && depth < DEPTH_MAX {
        for one in all {
            without_key(one, depth + 1, matches, others)?;
        }
    } else {
        matches.push(any_of(any.into_iter().map(comparison))?);
    }
    Some(())
}

fn comparison(text: &str) -> Option<Match> {
    let part = |side: &str| {
        let side = argument(side, "lower").unwrap_or(side);
        Part::of(side.strip_prefix('\'')?.strip_suffix('\'')?)
    };
    let [left, right] = split(argument(text, "").unwrap_or(text), "=")[..] else { return None };
    let (part, field) = part(right).zip(Some(left)).or_else(|| part(left).zip(Some(right)))?;
    let is_operand = |text: &&str| outline(text).chars().all(|c| is_word(c) || c == '?');
    split(field, "||").iter().all(is_operand).then(|| (part, vec![field.to_owned()]))
}

fn uses_key(text: &str) -> bool {
    text.replace("%%", "").contains('%')
}

fn is_of_one_row(column: &str) -> bool {
    let column = column.to_lowercase();
    let is_known = |before: &str| {
        before
            .trim_end()
            .rsplit(|c| !is_word(c))
            .next()
            .is_some_and(|name| FUNCTIONS.contains(&name))
    };
    !column.contains('*') && column.rsplit('(').skip(1).all(is_known)
}

/// Returns the text between the parentheses of `function(…)`.
fn argument<'a>(text: &'a str, function: &str) -> Option<&'a str> {
    let is_call = outline(text).strip_prefix(function)?.chars().all(|c| c == '?');
    let inner = text[function.len()..].strip_prefix('(')?.strip_suffix(')')?;
    is_call.then_some(inner.trim())
}

/// Splits a text at a keyword or an operator, except in quotes and parentheses.
fn split<'a>(text: &'a str, separator: &str) -> Vec<&'a str> {
    let outline = outline(text);
    let mut pieces = Vec::new();
    let mut start = 0;
    for (at, _) in outline.match_indices(separator) {
        let end = at + separator.len();
        let touches_word = outline[..at].ends_with(is_word) || outline[end..].starts_with(is_word);
        if !(touches_word && separator.starts_with(is_word)) {
            pieces.push(text[start..at].trim());
            start = end;
        }
    }
    pieces.push(text[start..].trim());
    pieces
}

/// Returns the text in lower case, with `?` for each byte in quotes or parentheses.
fn outline(text: &str) -> String {
    let mut quote = None;
    let mut depth = 0;
    let shown = |byte: u8| {
        match (quote, byte) {
            (Some(open), _) if open == byte => quote = None,
            (None, b'\'' | b'"' | b'`') => quote = Some(byte),
            (None, b'(') => depth += 1,
            (None, b')') => depth -= 1,
            (None, 0..=127) if depth == 0 => return char::from(byte.to_ascii_lowercase()),
            (None, _) if depth == 0 => return '_',
            _ => {}
        }
        '?'
    };
    text.bytes().map(shown).collect()
}

fn is_word(c: char) -> bool {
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
