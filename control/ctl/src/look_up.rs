//! `ppswctl tables get`: looks up a key in the running tables.

use std::{fmt, process::ExitCode};

use ppsw_base::units::counted;
use ppsw_proto::control as pb;
use serde::Serialize;

use crate::{Failure, address::Admin};

/// Prints the entries that match `key`. The exit code is 1 if there are none.
pub(crate) async fn get(
    admin: &mut Admin,
    table: &str,
    key: &str,
    search_order: Option<&str>,
    as_json: bool,
) -> Result<ExitCode, Failure> {
    let search = search_order.unwrap_or_default().to_owned();
    let request = pb::GetRequest { table: table.to_owned(), key: key.to_owned(), search };
    let reply = admin.get(request).await?.into_inner();
    // An older node ignores `search`, and so reports no lookups.
    if search_order.is_some() && reply.tried.is_empty() {
        return Err(Failure::Refused("this node is too old for --search; upgrade it".to_owned()));
    }
    crate::print(&Lookup::new(&reply, search_order.is_some()), as_json);
    if !reply.found.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    note!(
        "ppswctl: {key:?} not found in {table}, which has {} in version {}",
        counted(reply.entries, "entry"),
        reply.version
    );
    if reply.awaited {
        note!(
            "ppswctl: the table has not been loaded from its source yet, so the key may exist; \
             `ppswctl tables refresh` shows why"
        );
    }
    Ok(ExitCode::FAILURE)
}

#[derive(Serialize)]
struct Lookup<'a> {
    version: u64,
    generation: u64,
    /// The number of entries in the whole table.
    entries: u64,
    found: Vec<Match<'a>>,
    /// With `--search`, the lookups in the order in which they were made, each as `TABLE: KEY`.
    #[serde(skip_serializing_if = "Option::is_none")]
    tried: Option<&'a [String]>,
}

impl<'a> Lookup<'a> {
    fn new(reply: &'a pb::GetReply, is_search: bool) -> Self {
        Self {
            version: reply.version,
            generation: reply.generation,
            entries: reply.entries,
            found: reply.found.iter().map(Match::new).collect(),
            tried: if is_search { Some(&reply.tried) } else { None },
        }
    }
}

impl fmt::Display for Lookup<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for lookup in self.tried.unwrap_or_default() {
            writeln!(f, "tried {lookup}")?;
        }
        for found in &self.found {
            writeln!(f, "{} {}: {}", found.how, found.key, found.value)?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Match<'a> {
    /// The kind of match: `exact`, `wildcard`, `network`, `pattern` or `line`.
    how: &'a str,
    key: &'a str,
    value: &'a str,
    line: u32,
}

impl<'a> Match<'a> {
    fn new(found: &'a pb::get_reply::Match) -> Self {
        Self { how: &found.how, key: &found.key, value: &found.value, line: found.line }
    }
}
