//! Turns the settings of mysql_table(5), pgsql_table(5) and sqlite_table(5) into a call of the
//! database's own client.
//!
//! The query has to change because Postfix asks the database about one key at a time, whereas
//! ppswitch keeps a copy of the whole table in memory. `select` takes the query apart, `candidates`
//! finds the keys for which it might return something, and `listing` joins those with the
//! original query.

mod candidates;
mod citext;
mod dialect;
mod listing;
mod pieces;
mod select;
#[cfg(test)]
mod tests;
mod text;

use self::dialect::Dialect;
use super::{
    error::QueryError,
    query::{Export, Purpose, QUERY_BYTES_MAX, Settings},
};
use crate::read::text::words;

/// The settings that are translated, or that cannot change the result.
const KNOWN_SETTINGS: &str = "hosts user password dbname dbpath query table select_field where_field \
    additional_conditions idle_interval retry_interval charset encoding require_result_set";

const MYSQL_PASSWORD_FILE: &str = "/etc/ppswd/mysql.cnf";
const POSTGRESQL_PASSWORD_FILE: &str = "/etc/ppswd/pgpass";

/// Returns the call of `mysql` that lists a table.
pub(super) fn from_mysql(settings: &Settings, purpose: Purpose) -> Result<Export, QueryError> {
    let (query, mut export) = query_for_all_keys(settings, Dialect::Mysql, purpose)?;
    let command = &mut export.command;
    command.push("/usr/bin/mysql".to_owned());
    if settings.get("password").is_some() {
        command.push(format!("--defaults-extra-file={MYSQL_PASSWORD_FILE}"));
        export.advice.push(format!(
            "Write the password into the section [client] of {MYSQL_PASSWORD_FILE}."
        ));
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
pub(super) fn from_postgresql(settings: &Settings, purpose: Purpose) -> Result<Export, QueryError> {
    let (query, mut export) = query_for_all_keys(settings, Dialect::Postgresql, purpose)?;
    let command = &mut export.command;
    command.extend(["/usr/bin/env", "PGCLIENTENCODING=UTF8"].map(str::to_owned));
    if settings.get("password").is_some() {
        command.push(format!("PGPASSFILE={POSTGRESQL_PASSWORD_FILE}"));
        export.advice.push(format!(
            "Write the line *:*:*:*:PASSWORD into {POSTGRESQL_PASSWORD_FILE}, with mode 600. \
             In the password, put a backslash before each `:` and `\\`."
        ));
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

/// Like [`from_mysql`], for `sqlite3`.
pub(super) fn from_sqlite(settings: &Settings, purpose: Purpose) -> Result<Export, QueryError> {
    let (query, mut export) = query_for_all_keys(settings, Dialect::Sqlite, purpose)?;
    let path = settings.get("dbpath").ok_or(QueryError::MissingSetting("dbpath"))?;
    // Without `-readonly`, a missing file would be created. The timeout waits for a writer's lock.
    let options = ["-readonly", "-batch", "-init", "/dev/null", "-tabs", "-cmd", ".timeout 5000"];
    let command = [&["/usr/bin/sqlite3"][..], &options, &[path, &query]].concat();
    export.command = command.into_iter().map(str::to_owned).collect();
    export.advice.push(format!(
        "Any node may run it, so each needs sqlite3 and a current {path} that ppswd can read."
    ));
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

/// Returns the query for all keys, and the meaning of its columns.
fn query_for_all_keys(
    settings: &Settings,
    dialect: Dialect,
    purpose: Purpose,
) -> Result<(String, Export), QueryError> {
    settings.reject_unknown(KNOWN_SETTINGS)?;
    let query = configured_query(settings);
    if query.len() > QUERY_BYTES_MAX {
        return Err(QueryError::TooComplex);
    }
    listing::invert(query.trim_end_matches([';', ' ']), dialect, purpose)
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
