//! `tables push|versions|diff|rollback|get|export|status`, and changes of single tables for `domains` and `lists`.

use std::path::PathBuf;

use bytes::Bytes;
use comfy_table::{Table, presets};
use ppsw_base::units::counted;
use ppsw_control::{client, versions::is_table_path};
use ppsw_mail::canonical_path;
use ppsw_policy::{files, limits::TABLE_BYTES_MAX};
use ppsw_proto::control::{
    self as pb, activate_reply::Result as Done, activation::Kind, file_diff::Kind as FileKind,
};
use serde_json::{Value, json};

use crate::{
    Failure,
    address::Admin,
    age::rfc3339,
    args::Push,
    impact,
    import::Import,
    unpushed::{self, Side, normalize},
};

/// Tables that a push names because it has not replaced them.
const KEPT_SHOWN: usize = 10;

pub(crate) async fn push(admin: &mut Admin, options: Push, as_json: bool) -> Result<(), Failure> {
    let Push { dir, reason, author, force, allow_open_relay } = options;
    let files = unpushed::read(&dir)?;
    crate::policy::warn_of_hashes(&files);
    let version = client::NewVersion { files, author, reason, force, allow_open_relay };
    let pushed = client::push(admin, version).await?;
    if let Done::Activated(done) = &pushed.done
        && !allow_open_relay
    {
        crate::policy::warn_of_open_relays(&done.open_relays);
    }
    let sent = json!({ "files": pushed.sent_files, "bytes": pushed.sent_bytes });
    if !as_json && pushed.sent_files > 0 {
        say!("sent {}, {}", counted(pushed.sent_files, "file"), counted(pushed.sent_bytes, "byte"));
    }
    report(pushed.done, Some(sent), as_json)
}

pub(crate) async fn roll_back(
    admin: &mut Admin,
    version: u64,
    author: String,
    reason: String,
    as_json: bool,
) -> Result<(), Failure> {
    let reply = admin.rollback(pb::RollbackRequest { version, author, reason }).await?.into_inner();
    let done = reply.result.ok_or_else(|| {
        Failure::Refused("the node sent an empty reply; is it older than this ppswctl?".to_owned())
    })?;
    report(done, None, as_json)
}

/// Returns the directory and the file of a table. Those without a directory in their name are in `tables`.
pub(crate) fn place(table: &str) -> (&str, &str) {
    table.rsplit_once('/').unwrap_or(("tables", table))
}

/// Refuses the directory of a list or domain if no table can be in it. The node would blame the table.
fn check_name(place: &str) -> Result<(), Failure> {
    let (name, expected) = match place.split_once('/') {
        Some(("lists", name)) => (name, "the name of a list, without @ and the domain,"),
        Some(("domains", name)) => (name, "a domain"),
        _ => return Ok(()),
    };
    // Both kinds of directory have this table.
    if is_table_path(&canonical_path(&format!("{place}/managers"))) {
        return Ok(());
    }
    Err(Failure::Refused(format!(
        "expected {expected} in lower-case letters, digits, `-`, `_` and inner dots, but found {name:?}"
    )))
}

/// Replaces the tables of a domain or a list for which a file is given.
pub(crate) async fn set(
    admin: &mut Admin,
    place: &str,
    files: &[(&str, Option<PathBuf>)],
    reason: Option<String>,
    force: bool,
    as_json: bool,
) -> Result<(), Failure> {
    let (mut contents, mut import) = (Vec::new(), Import::default());
    for (table, file) in files {
        let Some(file) = file else { continue };
        let content = files::read(file, TABLE_BYTES_MAX)
            .map_err(|e| Failure::Usage(format!("cannot read {}: {e}", file.display())))?;
        let path = canonical_path(&format!("{place}/{table}")).into_owned();
        let content = files::as_utf8(import.convert(&path, content))
            .map_err(|e| Failure::Usage(format!("{}:{}: {}", file.display(), e.line, e.what)))?;
        let content = normalize(&path, content);
        contents.push((path, Some(Bytes::from(content))));
    }
    import.finish()?;
    if contents.is_empty() {
        let names: Vec<String> = files.iter().map(|(table, _)| format!("--{table} FILE")).collect();
        return Err(Failure::Usage(format!("expected {}", names.join(" or "))));
    }
    check_name(place)?;
    let reason = reason.unwrap_or_else(|| format!("{place} set"));
    report(client::change(admin, contents, String::new(), reason, force).await?, None, as_json)
}

/// Removes the separately set tables of a domain or a list, so that those of the pushed version count again.
pub(crate) async fn reset(
    admin: &mut Admin,
    place: &str,
    tables: &[&str],
    reason: Option<String>,
    as_json: bool,
) -> Result<(), Failure> {
    check_name(place)?;
    let path = |table: &&str| canonical_path(&format!("{place}/{table}")).into_owned();
    let paths = tables.iter().map(|table| (path(table), None)).collect();
    let reason = reason.unwrap_or_else(|| format!("{place} reset"));
    report(client::change(admin, paths, String::new(), reason, true).await?, None, as_json)
}

/// Prints the result of a push, a rollback or a change. Nodes that lag behind are not a failure: they catch up.
fn report(done: Done, sent: Option<Value>, as_json: bool) -> Result<(), Failure> {
    let done = match done {
        Done::Refused(pb::Refusal { lines, forcible, open_relay }) => {
            let more = match (open_relay, forcible) {
                (true, _) => "\nIf this is intended, use --allow-open-relay rather than --force",
                (false, true) => "\nIf this is intended, use --force",
                (false, false) => "",
            };
            return Err(Failure::Refused(format!("{}{more}", lines.join("\n"))));
        }
        Done::Unchanged(pb::Activated { generation, version }) => {
            if as_json {
                say!(
                    "{}",
                    json!({ "changed": false, "version": version, "generation": generation })
                );
            } else {
                say!("nothing to do: version {version} is active and has the same content");
            }
            return Ok(());
        }
        Done::Activated(done) => done,
    };
    let behind = done.behind.iter().map(|left| json!({ "node": left.node, "why": left.why }));
    if as_json {
        let mut all = json!({
            "changed": true,
            "version": done.version,
            "generation": done.generation,
            "nodes": done.running,
            "behind": Value::from_iter(behind),
            "kept": done.kept,
            "entries": done.entries,
            "prepared_ms": done.prepared_ms,
            "took_ms": done.took_ms,
        });
        if let Some(sent) = sent {
            all["sent"] = sent;
        }
        if let Some(impact) = &done.impact {
            all["impact"] = impact::to_json(impact);
        }
        if let Some(rule) = &done.grace {
            all["push_grace"] = impact::grace_json(rule);
        }
        say!("{all}");
        return Ok(());
    }
    let nodes: Vec<String> = done.running.iter().map(ToString::to_string).collect();
    say!(
        "version {} (generation {}) runs on nodes {}: {}, {} ms to prepare, {} ms in all",
        done.version,
        done.generation,
        nodes.join(", "),
        counted(done.entries, "entry"),
        done.prepared_ms,
        done.took_ms
    );
    for path in done.kept.iter().take(KEPT_SHOWN) {
        say!("{path} stays as it was set separately");
    }
    if done.kept.len() > KEPT_SHOWN {
        say!("{} tables stay in all: `ppswctl tables diff` shows the differences", done.kept.len());
    }
    for left in &done.behind {
        say!("node {} does not run it yet: {}", left.node, left.why);
    }
    if let Some(impact) = &done.impact {
        impact::print(impact, done.grace.is_some());
    }
    done.grace.iter().for_each(|rule| say!("{}", impact::grace_text(rule)));
    Ok(())
}

pub(crate) async fn versions(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let reply = admin.list_versions(pb::ListVersionsRequest {}).await?.into_inner();
    let versions = reply.versions.unwrap_or_default();
    if as_json {
        say!("{}", versions_json(&versions));
        return Ok(());
    }
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_header(["version", "pushed", "by", "files", "entries", "reason"]);
    for version in versions.kept.iter().rev() {
        let credit = version.credit.clone().unwrap_or_default();
        let content = version.content.clone().unwrap_or_default();
        let mark = if version.number == versions.active { " active" } else { "" };
        table.add_row([
            format!("{}{mark}", version.number),
            time(credit.at_ms),
            who(&credit),
            content.files.to_string(),
            content.entries.to_string(),
            credit.reason,
        ]);
    }
    say!("{table}");
    for change in &versions.changes {
        let credit = change.credit.clone().unwrap_or_default();
        say!("set separately: {} by {} at {}", change.path, who(&credit), time(credit.at_ms));
    }
    Ok(())
}

fn versions_json(versions: &pb::Versions) -> Value {
    let credit = |credit: &Option<pb::Credit>| {
        let credit = credit.clone().unwrap_or_default();
        json!({
            "by": credit.by, "author": credit.author, "reason": credit.reason,
            "at": rfc3339(credit.at_ms),
        })
    };
    let kept = versions.kept.iter().rev().map(|version| {
        let content = version.content.clone().unwrap_or_default();
        let mut one = json!({
            "version": version.number,
            "active": version.number == versions.active,
            "files": content.files, "bytes": content.bytes, "entries": content.entries,
            "forced": content.forced,
        });
        merge(&mut one, credit(&version.credit));
        one
    });
    let changes = versions.changes.iter().map(|change| {
        let mut one = json!({
            "path": change.path, "entries": change.entries, "bytes": change.bytes,
            "source": if change.source() == pb::Source::Https { "https" } else { "edit" },
            "generation": change.generation,
        });
        merge(&mut one, credit(&change.credit));
        one
    });
    let history = versions.history.iter().rev().map(|activation| {
        let kind = match activation.kind() {
            Kind::Push => "push",
            Kind::Rollback => "rollback",
            Kind::Change | Kind::Unspecified => "change",
        };
        let mut one = json!({
            "generation": activation.generation, "version": activation.version, "kind": kind,
            "paths": activation.paths,
        });
        merge(&mut one, credit(&activation.credit));
        one
    });
    json!({
        "active": versions.active,
        "generation": versions.generation,
        "versions": Value::from_iter(kept),
        "changes": Value::from_iter(changes),
        "history": Value::from_iter(history),
    })
}

fn merge(into: &mut Value, more: Value) {
    if let (Value::Object(into), Value::Object(more)) = (into, more) {
        into.extend(more);
    }
}

pub(crate) async fn diff(
    admin: &mut Admin,
    (a, b): (String, Side),
    table: Option<&str>,
    limit: u32,
    as_json: bool,
) -> Result<(), Failure> {
    let a = number(admin, &a).await?;
    let (b, directory) = match b {
        Side::Version(b) => (number(admin, &b).await?, Vec::new()),
        Side::Directory(dir) => (0, unpushed::upload(admin, &dir).await?),
    };
    let path = table.map(path_of).unwrap_or_default();
    let reply = admin.diff(pb::DiffRequest { a, b, limit, path, directory }).await?.into_inner();
    if as_json {
        let files = reply.files.iter().map(|file| {
            let shown = file.shown.iter().map(
                |entry| json!({ "key": entry.key, "before": entry.before, "after": entry.after }),
            );
            json!({
                "path": file.path, "kind": kind(file), "added": file.added,
                "removed": file.removed, "changed": file.changed,
                "shown": Value::from_iter(shown),
            })
        });
        say!("{}", json!({ "files": Value::from_iter(files), "omitted": reply.omitted }));
        return Ok(());
    }
    for file in &reply.files {
        say!(
            "{} {}: {} added, {} removed, {} changed",
            kind(file),
            file.path,
            file.added,
            file.removed,
            file.changed
        );
        for entry in &file.shown {
            for (sign, value) in [('-', &entry.before), ('+', &entry.after)] {
                if let Some(value) = value {
                    say!("  {sign} {}", format!("{} {value}", entry.key).trim());
                }
            }
        }
        let all = file.added + file.removed + file.changed;
        if all > file.shown.len() as u64 {
            say!("  … and {} more", all - file.shown.len() as u64);
        }
    }
    if reply.omitted > 0 {
        say!("… and {}", counted(reply.omitted, "more file"));
    }
    Ok(())
}

fn kind(file: &pb::FileDiff) -> &'static str {
    match file.kind() {
        FileKind::Added => "added",
        FileKind::Removed => "removed",
        FileKind::Changed | FileKind::Unspecified => "changed",
    }
}

/// Parses a version number. 0 stands for the active configuration.
async fn number(admin: &mut Admin, text: &str) -> Result<u64, Failure> {
    match text {
        "active" => Ok(0),
        "pushed" => {
            let reply = admin.list_versions(pb::ListVersionsRequest {}).await?.into_inner();
            Ok(reply.versions.unwrap_or_default().active)
        }
        _ => text.parse().ok().filter(|number| *number > 0).ok_or_else(|| {
            Failure::Usage(format!(
                "{text:?}: expected a version number, `pushed` or `active`, or a directory"
            ))
        }),
    }
}

fn path_of(table: &str) -> String {
    let (directory, file) = place(table);
    format!("{directory}/{file}")
}

pub(crate) async fn export(admin: &mut Admin, table: &str, as_json: bool) -> Result<(), Failure> {
    let path = path_of(table);
    let mut chunks = admin.export(pb::ExportRequest { path: path.clone() }).await?.into_inner();
    // Nothing is printed before all of it is here, because a part would look like a complete table.
    let mut content = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        content.extend_from_slice(&chunk.data);
    }
    let text = String::from_utf8_lossy(&content);
    if as_json {
        say!("{}", json!({ "path": path, "text": text }));
    } else if !text.is_empty() {
        say!("{}", text.strip_suffix('\n').unwrap_or(&text));
    }
    Ok(())
}

pub(crate) async fn status(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let reply = admin.tables_status(pb::TablesStatusRequest {}).await?.into_inner();
    let active = reply.versions.unwrap_or_default();
    if as_json {
        let rows = reply.nodes.iter().map(|node| match &node.report {
            Some(report) => json!({
                "node": node.node, "name": node.name, "version": report.version,
                "generation": report.generation, "since": rfc3339(report.since_ms),
                "tables": report.tables, "entries": report.entries, "bytes": report.bytes,
                "current": report.generation == active.generation,
                "trouble": report.trouble,
            }),
            None => json!({
                "node": node.node, "name": node.name, "version": null, "generation": null,
                "since": null, "tables": null, "entries": null, "bytes": null,
                "current": false, "trouble": "does not answer",
            }),
        });
        say!("{}", Value::from_iter(rows));
        return Ok(());
    }
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_header(["node", "version", "generation", "since", "entries", "memory", "notes"]);
    for node in reply.nodes {
        let Some(report) = node.report else {
            let mut row = vec![node.node.to_string()];
            row.extend(["-"; 5].map(str::to_owned));
            row.push("does not answer".to_owned());
            table.add_row(row);
            continue;
        };
        let behind = report.generation != active.generation;
        let notes = match (behind, report.trouble) {
            (false, _) => String::new(),
            (true, why) if why.is_empty() => "behind".to_owned(),
            (true, why) => format!("behind: {why}"),
        };
        let version = match report.version {
            0 => "local directory".to_owned(),
            version => version.to_string(),
        };
        table.add_row([
            node.node.to_string(),
            version,
            report.generation.to_string(),
            time(report.since_ms),
            report.entries.to_string(),
            format!("{:.1} MiB", report.bytes as f64 / 1_048_576.0),
            notes,
        ]);
    }
    say!("{table}");
    say!("active: version {}, generation {}", active.active, active.generation);
    Ok(())
}

fn time(unix_ms: u64) -> String {
    rfc3339(unix_ms).as_str().unwrap_or("-").to_owned()
}

fn who(credit: &pb::Credit) -> String {
    match credit.author.as_str() {
        "" => credit.by.clone(),
        author => format!("{author} ({})", credit.by),
    }
}
