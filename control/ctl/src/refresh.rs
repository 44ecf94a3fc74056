//! `ppswctl tables refresh`: runs table sources now.

use std::fmt;

use ppsw_proto::control as pb;
use serde::Serialize;

use crate::{Failure, address::Admin, tables::Behind};

/// Prints the result of each source, and fails if any has. As after a push, a node that lags behind
/// is no failure, because it catches up by itself.
pub(crate) async fn refresh(
    admin: &mut Admin,
    tables: Vec<String>,
    force: bool,
    as_json: bool,
) -> Result<(), Failure> {
    let reply =
        admin.refresh_tables(pb::RefreshTablesRequest { tables, force }).await?.into_inner();
    if reply.runs.is_empty() {
        let why = "no table has a source: add a [[table_source]] to ppswd.toml on every node";
        return Err(Failure::Refused(why.to_owned()));
    }
    crate::print_and_go_on(&Refreshed::new(&reply), as_json);

    let failed = reply.runs.iter().filter(|run| !run.error.is_empty());
    let failed: Vec<&str> = failed.map(|run| run.table.as_str()).collect();
    if failed.is_empty() {
        return Ok(());
    }
    Err(Failure::Found(format!("not refreshed: {}", failed.join(", "))))
}

#[derive(Serialize)]
struct Refreshed<'a> {
    tables: Vec<Run<'a>>,
    /// The generation that has the results, if any source has succeeded.
    generation: Option<u64>,
    /// The nodes that run this generation.
    nodes: &'a [u64],
    behind: Vec<Behind<'a>>,
}

impl<'a> Refreshed<'a> {
    fn new(reply: &'a pb::RefreshTablesReply) -> Self {
        Self {
            tables: reply.runs.iter().map(Run::new).collect(),
            generation: Some(reply.generation).filter(|generation| *generation > 0),
            nodes: &reply.running,
            behind: reply.behind.iter().map(Behind::new).collect(),
        }
    }
}

impl fmt::Display for Refreshed<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for run in &self.tables {
            writeln!(f, "{run}")?;
        }
        if let Some(generation) = self.generation {
            let nodes: Vec<String> = self.nodes.iter().map(ToString::to_string).collect();
            writeln!(f, "generation {generation} runs on nodes {}", nodes.join(", "))?;
        }
        for lagging in &self.behind {
            writeln!(f, "node {} does not run it yet: {}", lagging.node, lagging.why)?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Run<'a> {
    table: &'a str,
    changed: bool,
    /// The number of rows and values that were left out.
    skipped: u64,
    error: Option<&'a str>,
}

impl<'a> Run<'a> {
    fn new(run: &'a pb::SourceRun) -> Self {
        let error = Some(run.error.as_str()).filter(|error| !error.is_empty());
        Self { table: &run.table, changed: run.changed, skipped: run.skipped, error }
    }
}

impl fmt::Display for Run<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(error) = self.error {
            // The text comes from a program, and may contain control characters.
            let lines = error.lines().map(|line| line.replace(char::is_control, " "));
            return write!(f, "{}: {}", self.table, Vec::from_iter(lines).join("\n    "));
        }
        write!(f, "{}: {}", self.table, if self.changed { "updated" } else { "unchanged" })?;
        if self.skipped > 0 {
            write!(f, "; bad rows or values that were skipped: {}", self.skipped)?;
        }
        Ok(())
    }
}
