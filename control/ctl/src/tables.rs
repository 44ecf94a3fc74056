//! `tables push|versions|diff|rollback|export|status`, and the changes of single tables that
//! `domains` and `lists` also use.
//!
//! A push creates a version of the policy and all tables. Single tables can also be set on top of
//! it. Each push, rollback or such change starts a new generation.
//!
//! A table's *place* is its directory, such as `tables` or `lists/NAME`. The structs in this file
//! define the JSON output, and their `Display` defines the text.
//!
//! For example, if version 7 runs as generation 20, setting the members of a list leads to
//! generation 21 of the same version. A rollback to version 6 then starts generation 22. The *live*
//! tables are those of the active version, with the separately set ones on top.
//!
//! The commands that change something come first, and all end in [`print_activation`]. Then come
//! `versions`, `diff`, `export` and `status`, each followed by the structs of its output.

mod discarded;

use std::{fmt, path::PathBuf};

use bytes::Bytes;
use comfy_table::{Table, presets};
use ppsw_base::units::counted;
use ppsw_control::{client, report::Time, versions::is_table_path};
use ppsw_mail::canonical_path;
use ppsw_policy::{files, limits::TABLE_BYTES_MAX};
use ppsw_proto::control::{
    self as pb, activate_reply::Result as ActivationResult, activation::Kind,
    file_diff::Kind as FileKind,
};
use serde::Serialize;
use tonic::{Response, Streaming};

use crate::{
    Failure,
    address::Admin,
    args::{Comparison, Push},
    grace::{self, Grace},
    impact::{Impact, Revived},
    import::Import,
    preview,
    pushed_files::{Directory, warn_of_misread_line},
    unpushed::{self, Side},
};

/// How many separately set tables a push names when it has left them as they are.
const KEPT_SHOWN: usize = 10;

/// In a request for a diff, this version number stands for the live tables.
const LIVE_TABLES: u64 = 0;

/// Uploads a directory, and activates it as a new version on all nodes.
pub(crate) async fn push(admin: &mut Admin, options: Push, as_json: bool) -> Result<(), Failure> {
    let Push { dir, reason, author, force, allow_open_relay } = options;
    let directory = Directory::read(&dir)?;
    // These only print warnings: about unusable password hashes, and those of `policy check`.
    // Errors are left to the node, which refuses the push.
    crate::policy::warn_of_hashes(&directory.files);
    crate::policy::warn_before_push(admin, &directory.files).await;
    let files = directory.for_cluster(admin).await?;
    let version = client::NewVersion { files, author, reason, force, allow_open_relay };
    let pushed = client::push(admin, version).await?;
    // `--force` also overrides the open-relay check, although the operator may have meant it only
    // to let a table shrink. So show the findings, unless they were explicitly allowed.
    if let ActivationResult::Activated(activated) = &pushed.done
        && !allow_open_relay
    {
        crate::policy::warn_of_open_relays(&activated.open_relays);
    }
    let sent = Uploaded { files: pushed.sent_files, bytes: pushed.sent_bytes };
    if !as_json && pushed.sent_files > 0 {
        say!("sent {}, {}", counted(pushed.sent_files, "file"), counted(pushed.sent_bytes, "byte"));
    }
    print_activation(pushed.done, Some(sent), as_json)
}

/// Activates an older version. If the node wants a confirmation because that would restore
/// somebody's access, this asks the user and repeats the request.
pub(crate) async fn roll_back(
    admin: &mut Admin,
    mut request: pb::RollbackRequest,
    as_json: bool,
) -> Result<(), Failure> {
    let mut outcome = request_rollback(admin, request.clone()).await?;
    if let ActivationResult::Unconfirmed(revived) = &outcome {
        let version = request.version;
        preview::ask(&format!("version {version} would bring back:\n{}", Revived::new(revived)))
            .await?;
        request.asks_first = false;
        outcome = request_rollback(admin, request).await?;
    }
    print_activation(outcome, None, as_json)
}

async fn request_rollback(
    admin: &mut Admin,
    request: pb::RollbackRequest,
) -> Result<ActivationResult, Failure> {
    admin.rollback(request).await?.into_inner().result.ok_or_else(|| {
        Failure::Refused("the node sent an empty reply; is it older than this ppswctl?".to_owned())
    })
}

/// Splits the name of a table into its directory and its file. The default directory is `tables`.
pub(crate) fn place(table: &str) -> (&str, &str) {
    table.rsplit_once('/').unwrap_or(("tables", table))
}

/// Checks the name in `lists/NAME` or `domains/NAME`. The node would refuse an invalid name too,
/// but its error would be about the table.
fn check_name(place: &str) -> Result<(), Failure> {
    let (name, expected) = match place.split_once('/') {
        Some(("lists", name)) => (name, "the name of a list, without @ and the domain,"),
        Some(("domains", name)) => (name, "a domain"),
        _ => return Ok(()),
    };
    // Both kinds of directory have a `managers` table, so only the name can make this path invalid.
    if is_table_path(&canonical_path(&format!("{place}/managers"))) {
        return Ok(());
    }
    Err(Failure::Refused(format!(
        "expected {expected} in lower-case letters, digits, `-`, `_` and inner dots, but found {name:?}"
    )))
}

/// Replaces the tables of a domain or a list for which a file is given.
///
/// `files` pairs the name of each table with its file, or with `None` to leave it as it is.
/// [`Import`] converts CSV files and Excel workbooks to the text of a table. It collects the
/// invalid rows of all files, so that they are reported together before anything is sent.
pub(crate) async fn set(
    admin: &mut Admin,
    place: &str,
    files: &[(&str, Option<PathBuf>)],
    reason: Option<String>,
    force: bool,
    as_json: bool,
) -> Result<(), Failure> {
    let mut contents = Vec::new();
    let mut import = Import::default();
    for (table, file) in files {
        let Some(file) = file else { continue };
        let content = ppsw_sys::files::read(file, TABLE_BYTES_MAX)
            .map_err(|e| Failure::Usage(format!("cannot read {}: {e}", file.display())))?;
        let path = table_path(place, table);
        let content = files::as_utf8(import.convert(&path, content))
            .map_err(|e| Failure::Usage(format!("{}:{}: {}", file.display(), e.line, e.what)))?;
        contents.push((path, Some(Bytes::from(content))));
    }
    import.finish()?;

    if contents.is_empty() {
        let names: Vec<String> = files.iter().map(|(table, _)| format!("--{table} FILE")).collect();
        return Err(Failure::Usage(format!("expected {}", names.join(" or "))));
    }
    check_name(place)?;
    let tables = contents.iter().filter_map(|(path, content)| Some((path, content.as_ref()?)));
    warn_of_misread_line(admin, tables.collect()).await?;
    let reason = reason.unwrap_or_else(|| format!("{place} set"));
    let author = String::new();
    print_activation(client::change(admin, contents, author, reason, force).await?, None, as_json)
}

/// Removes separately set tables, so that those of the pushed version apply again.
pub(crate) async fn reset(
    admin: &mut Admin,
    place: &str,
    tables: &[&str],
    reason: Option<String>,
    as_json: bool,
) -> Result<(), Failure> {
    check_name(place)?;
    let paths = Vec::from_iter(tables.iter().map(|table| table_path(place, table)));
    let changes = discarded::find(admin, &paths).await;
    let paths = paths.into_iter().map(|path| (path, None)).collect();
    let reason = reason.unwrap_or_else(|| format!("{place} reset"));
    // A node normally refuses a change that shrinks a table by much. Here that is expected, because
    // the pushed tables may be much smaller than the live ones.
    let force = true;
    let author = String::new();
    let outcome = client::change(admin, paths, author, reason, force).await?;
    if matches!(outcome, ActivationResult::Activated(_)) {
        discarded::warn(changes);
    }
    print_activation(outcome, None, as_json)
}

fn table_path(place: &str, table: &str) -> String {
    canonical_path(&format!("{place}/{table}")).into_owned()
}

/// Prints the result of a push, a rollback or a change. Nodes that lag behind are not a failure,
/// because they catch up by themselves.
fn print_activation(
    outcome: ActivationResult,
    sent: Option<Uploaded>,
    as_json: bool,
) -> Result<(), Failure> {
    match outcome {
        ActivationResult::Activated(activated) => {
            crate::print(&Activated::new(&activated, sent), as_json);
            Ok(())
        }
        ActivationResult::Unchanged(pb::Activated { generation, version }) => {
            crate::print(&Unchanged { changed: false, version, generation }, as_json);
            Ok(())
        }
        ActivationResult::Refused(refusal) => Err(Failure::Refused(explain_refusal(refusal))),
        ActivationResult::Unconfirmed(_) => {
            Err(Failure::Refused("nothing was changed: the node wants a confirmation".into()))
        }
    }
}

/// Joins the node's reasons, and names the option that overrides them, if there is one.
fn explain_refusal(refusal: pb::Refusal) -> String {
    let pb::Refusal { lines, forcible, open_relay } = refusal;
    let hint = if open_relay {
        "\nIf this is intended, add --allow-open-relay"
    } else if forcible {
        "\nIf this is intended, use --force"
    } else {
        ""
    };
    format!("{}{hint}", lines.join("\n"))
}

/// The amount of data that a push has had to upload.
#[derive(Serialize)]
struct Uploaded {
    files: usize,
    bytes: u64,
}

#[derive(Serialize)]
struct Unchanged {
    changed: bool,
    version: u64,
    generation: u64,
}

impl fmt::Display for Unchanged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "nothing to do: version {} is active and has the same content", self.version)
    }
}

#[derive(Serialize)]
struct Activated<'a> {
    changed: bool,
    version: u64,
    generation: u64,
    /// The nodes that already run the new generation.
    nodes: &'a [u64],
    behind: Vec<Behind<'a>>,
    /// The separately set tables that still override the pushed ones.
    kept: &'a [String],
    entries: u64,
    /// The time until a majority of the nodes was ready to switch.
    prepared_ms: u64,
    /// The time until all of `nodes` had switched.
    took_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    sent: Option<Uploaded>,
    /// How the new version treats queued and recently accepted recipients.
    #[serde(skip_serializing_if = "Option::is_none")]
    impact: Option<Impact<'a>>,
    /// The period in which failures caused by the new version only defer mail.
    #[serde(skip_serializing_if = "Option::is_none")]
    push_grace: Option<Grace>,
    #[serde(skip)]
    lacks_grace_period: bool,
    /// The passwords, rights and relay networks that a rollback has brought back.
    #[serde(skip_serializing_if = "Option::is_none")]
    revived: Option<Revived<'a>>,
    /// A sentence about each person who keeps a mailbox without a password.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    removed_passwords: &'a [String],
}

impl<'a> Activated<'a> {
    fn new(activated: &'a pb::ActivatedEverywhere, sent: Option<Uploaded>) -> Self {
        Self {
            changed: true,
            version: activated.version,
            generation: activated.generation,
            nodes: &activated.running,
            behind: activated.behind.iter().map(Behind::new).collect(),
            kept: &activated.kept,
            entries: activated.entries,
            prepared_ms: activated.prepared_ms,
            took_ms: activated.took_ms,
            sent,
            impact: activated
                .impact
                .as_ref()
                .map(|impact| Impact::new(impact, activated.grace.is_some())),
            push_grace: activated.grace.as_ref().map(Grace::new),
            lacks_grace_period: activated.lacks_grace_period,
            revived: activated
                .revived
                .as_ref()
                .filter(|access| !access.items.is_empty())
                .map(Revived::new),
            removed_passwords: &activated.removed_passwords,
        }
    }
}

impl fmt::Display for Activated<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes: Vec<String> = self.nodes.iter().map(ToString::to_string).collect();
        writeln!(
            f,
            "version {} (generation {}) runs on nodes {}: {}, {} ms to prepare, {} ms in all",
            self.version,
            self.generation,
            nodes.join(", "),
            counted(self.entries, "entry"),
            self.prepared_ms,
            self.took_ms
        )?;
        for path in self.kept.iter().take(KEPT_SHOWN) {
            writeln!(f, "{path} stays as it was set separately")?;
        }
        if self.kept.len() > KEPT_SHOWN {
            writeln!(
                f,
                "{} tables stay in all: `ppswctl tables diff` shows the differences",
                self.kept.len()
            )?;
        }
        for lagging in &self.behind {
            writeln!(f, "node {} does not run it yet: {}", lagging.node, lagging.why)?;
        }
        for sentence in self.removed_passwords {
            writeln!(f, "{sentence}")?;
        }
        if let Some(impact) = &self.impact {
            write!(f, "{impact}")?;
        }
        if let Some(grace) = &self.push_grace {
            write!(f, "{grace}")?;
        }
        if self.lacks_grace_period {
            writeln!(f, "{}", grace::SUGGESTION)?;
        }
        if let Some(revived) = &self.revived {
            write!(f, "it has brought back:\n{revived}")?;
        }
        Ok(())
    }
}

/// A node that does not run the new generation yet.
#[derive(Serialize)]
pub(crate) struct Behind<'a> {
    pub(crate) node: u64,
    pub(crate) why: &'a str,
}

impl<'a> Behind<'a> {
    pub(crate) fn new(lagging: &'a pb::LeftBehind) -> Self {
        Self { node: lagging.node, why: &lagging.why }
    }
}

pub(crate) async fn versions(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let reply = admin.list_versions(pb::ListVersionsRequest {}).await?.into_inner();
    let versions = reply.versions.unwrap_or_default();
    crate::print(&Versions::new(&versions), as_json);
    Ok(())
}

#[derive(Serialize)]
struct Versions<'a> {
    active: u64,
    generation: u64,
    versions: Vec<Version>,
    changes: Vec<Change<'a>>,
    history: Vec<Activation<'a>>,
}

impl<'a> Versions<'a> {
    fn new(all: &'a pb::Versions) -> Self {
        Self {
            active: all.active,
            generation: all.generation,
            versions: all.kept.iter().rev().map(|kept| Version::new(kept, all.active)).collect(),
            changes: all.changes.iter().map(Change::new).collect(),
            history: all.history.iter().rev().map(Activation::new).collect(),
        }
    }
}

impl fmt::Display for Versions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header(["version", "pushed", "by", "files", "entries", "reason"]);
        for version in &self.versions {
            let mark = if version.active { " active" } else { "" };
            table.add_row([
                format!("{}{mark}", version.version),
                version.credit.at.to_string(),
                version.credit.who(),
                version.files.to_string(),
                version.entries.to_string(),
                version.credit.reason.clone(),
            ]);
        }
        writeln!(f, "{table}")?;
        if self.versions.iter().any(|it| it.active && it.allows_open_relay) {
            writeln!(f, "the relay guard is off, because the active version may be an open relay")?;
        }
        for Change { path, credit, .. } in &self.changes {
            writeln!(f, "set separately: {path} by {} at {}", credit.who(), credit.at)?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Version {
    version: u64,
    active: bool,
    files: u32,
    bytes: u64,
    entries: u64,
    forced: bool,
    /// The relay guard is off while this version is active.
    allows_open_relay: bool,
    #[serde(flatten)]
    credit: Attribution,
}

impl Version {
    fn new(version: &pb::Version, active: u64) -> Self {
        let content = version.content.clone().unwrap_or_default();
        Self {
            version: version.number,
            active: version.number == active,
            files: content.files,
            bytes: content.bytes,
            entries: content.entries,
            forced: content.forced,
            allows_open_relay: content.allows_open_relay.unwrap_or(content.forced),
            credit: Attribution::new(version.credit.clone().unwrap_or_default()),
        }
    }
}

/// A table that has been set on top of the active version.
#[derive(Serialize)]
struct Change<'a> {
    path: &'a str,
    entries: u64,
    bytes: u64,
    source: &'static str,
    generation: u64,
    #[serde(flatten)]
    credit: Attribution,
}

impl<'a> Change<'a> {
    fn new(change: &'a pb::ChangedPath) -> Self {
        Self {
            path: &change.path,
            entries: change.entries,
            bytes: change.bytes,
            source: if change.source() == pb::Source::Https { "https" } else { "edit" },
            generation: change.generation,
            credit: Attribution::new(change.credit.clone().unwrap_or_default()),
        }
    }
}

/// A push, rollback or change in the history.
#[derive(Serialize)]
struct Activation<'a> {
    generation: u64,
    version: u64,
    kind: &'static str,
    paths: &'a [String],
    #[serde(flatten)]
    credit: Attribution,
}

impl<'a> Activation<'a> {
    fn new(activation: &'a pb::Activation) -> Self {
        let kind = match activation.kind() {
            Kind::Push => "push",
            Kind::Rollback => "rollback",
            Kind::Change | Kind::Unspecified => "change",
        };
        Self {
            generation: activation.generation,
            version: activation.version,
            kind,
            paths: &activation.paths,
            credit: Attribution::new(activation.credit.clone().unwrap_or_default()),
        }
    }
}

/// Who made a change, when and why.
#[derive(Serialize)]
struct Attribution {
    /// The name of the credential that was used.
    by: String,
    /// The person behind the credential. It is empty if none was given.
    author: String,
    reason: String,
    at: Time,
}

impl Attribution {
    fn new(credit: pb::Credit) -> Self {
        Self { by: credit.by, author: credit.author, reason: credit.reason, at: Time(credit.at_ms) }
    }

    fn who(&self) -> String {
        match self.author.as_str() {
            "" => self.by.clone(),
            author => format!("{author} ({})", self.by),
        }
    }
}

/// Prints how `b` differs from the version `a`, with at most `limit` entries for each file.
pub(crate) async fn diff(
    admin: &mut Admin,
    options: Comparison,
    as_json: bool,
) -> Result<(), Failure> {
    let Comparison { a, b, dir, table, limit, exit_code } = options;
    let (a, b) = unpushed::sides(a, b, dir);
    let a = resolve_version(admin, &a).await?;
    let (b, directory) = match b {
        Side::Version(b) => (resolve_version(admin, &b).await?, Vec::new()),
        // The uploaded files take the place of version `b`, so the 0 is only a placeholder.
        Side::Directory(dir) => (0, unpushed::upload(admin, &dir).await?),
    };
    let path = table.as_deref().map(path_from_table_name).unwrap_or_default();
    let request = pb::DiffRequest { a, b, limit, path, strict: exit_code, directory };
    let reply = admin.diff(request).await?.into_inner();
    crate::print_and_go_on(&Diff::new(&reply), as_json);

    let differing = reply.files.len() as u64 + u64::from(reply.omitted);
    if exit_code && differing > 0 {
        return Err(Failure::Differs(format!("differences in {}", counted(differing, "file"))));
    }
    Ok(())
}

#[derive(Serialize)]
struct Diff<'a> {
    files: Vec<FileDiff<'a>>,
    omitted: u32,
}

impl<'a> Diff<'a> {
    fn new(reply: &'a pb::DiffReply) -> Self {
        Self { files: reply.files.iter().map(FileDiff::new).collect(), omitted: reply.omitted }
    }
}

impl fmt::Display for Diff<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for file in &self.files {
            write!(f, "{file}")?;
        }
        if self.omitted > 0 {
            writeln!(f, "… and {}", counted(self.omitted, "more file"))?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct FileDiff<'a> {
    path: &'a str,
    kind: &'static str,
    added: u64,
    removed: u64,
    changed: u64,
    shown: Vec<EntryDiff<'a>>,
}

impl<'a> FileDiff<'a> {
    fn new(file: &'a pb::FileDiff) -> Self {
        Self {
            path: &file.path,
            kind: kind_name(file),
            added: file.added,
            removed: file.removed,
            changed: file.changed,
            shown: file.shown.iter().map(EntryDiff::new).collect(),
        }
    }
}

impl fmt::Display for FileDiff<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, path, added, removed, changed, shown } = self;
        writeln!(f, "{kind} {path}: {added} added, {removed} removed, {changed} changed")?;
        if *kind == "changed" && added + removed + changed == 0 {
            writeln!(f, "  Only line endings (see git's core.autocrlf), layout or order differ.")?;
        }
        for EntryDiff { key, before, after } in shown {
            if let Some(value) = before {
                writeln!(f, "  - {}", format!("{key} {value}").trim())?;
            }
            if let Some(value) = after {
                writeln!(f, "  + {}", format!("{key} {value}").trim())?;
            }
        }
        let omitted = (added + removed + changed).saturating_sub(shown.len() as u64);
        if omitted > 0 {
            writeln!(f, "  … and {omitted} more")?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct EntryDiff<'a> {
    key: &'a str,
    before: Option<&'a str>,
    after: Option<&'a str>,
}

impl<'a> EntryDiff<'a> {
    fn new(entry: &'a pb::EntryDiff) -> Self {
        Self { key: &entry.key, before: entry.before.as_deref(), after: entry.after.as_deref() }
    }
}

fn kind_name(file: &pb::FileDiff) -> &'static str {
    match file.kind() {
        FileKind::Added => "added",
        FileKind::Removed => "removed",
        FileKind::Changed | FileKind::Unspecified => "changed",
    }
}

/// Resolves `active`, `pushed` or a number to the version number for a request. `active` means the
/// live tables, including separately set ones, and `pushed` means the version beneath them.
async fn resolve_version(admin: &mut Admin, text: &str) -> Result<u64, Failure> {
    match text {
        "active" => Ok(LIVE_TABLES),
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

fn path_from_table_name(table: &str) -> String {
    let (directory, file) = place(table);
    format!("{directory}/{file}")
}

/// Receives all chunks before any is used, because a part would look like a complete file.
pub(crate) async fn download(
    reply: Response<Streaming<pb::ExportChunk>>,
) -> Result<Bytes, Failure> {
    let mut chunks = reply.into_inner();
    let mut content = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        content.extend_from_slice(&chunk.data);
    }
    Ok(content.into())
}

pub(crate) async fn export(admin: &mut Admin, table: &str, as_json: bool) -> Result<(), Failure> {
    let path = path_from_table_name(table);
    let content = download(admin.export(pb::ExportRequest { path: path.clone() }).await?).await?;
    let text = String::from_utf8_lossy(&content);
    crate::print(&Exported { path: &path, text: &text }, as_json);
    Ok(())
}

#[derive(Serialize)]
struct Exported<'a> {
    path: &'a str,
    text: &'a str,
}

impl fmt::Display for Exported<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.text.is_empty() {
            writeln!(f, "{}", self.text.strip_suffix('\n').unwrap_or(self.text))?;
        }
        Ok(())
    }
}

/// Prints the version and the generation that each node runs.
pub(crate) async fn status(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let reply = admin.tables_status(pb::TablesStatusRequest {}).await?.into_inner();
    let active = reply.versions.unwrap_or_default();
    let nodes = reply.nodes.iter().map(|node| Node::new(node, active.generation)).collect();
    crate::print(&Status { nodes, active: &active }, as_json);
    Ok(())
}

#[derive(Serialize)]
#[serde(transparent)]
struct Status<'a> {
    nodes: Vec<Node<'a>>,
    #[serde(skip)]
    active: &'a pb::Versions,
}

impl fmt::Display for Status<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header(["node", "version", "generation", "since", "entries", "memory", "notes"]);
        for node in &self.nodes {
            let Some(report) = node.report else {
                let mut row = vec![node.node.to_string()];
                row.extend(["-"; 5].map(str::to_owned));
                row.push(node.trouble.to_owned());
                table.add_row(row);
                continue;
            };
            table.add_row(status_row(node, report));
        }
        writeln!(f, "{table}")?;
        writeln!(f, "active: version {}, generation {}", self.active.active, self.active.generation)
    }
}

/// Returns the row of a node that has answered.
fn status_row(node: &Node<'_>, report: &pb::TablesReport) -> [String; 7] {
    let notes = match node.trouble {
        _ if node.current => String::new(),
        "" => "behind".to_owned(),
        why => format!("behind: {why}"),
    };
    let version = match report.version {
        // The node runs no pushed version, but the directory from its own configuration file.
        0 => "local directory".to_owned(),
        version => version.to_string(),
    };
    [
        node.node.to_string(),
        version,
        report.generation.to_string(),
        Time(report.since_ms).to_string(),
        report.entries.to_string(),
        format!("{:.1} MiB", report.bytes as f64 / 1_048_576.0),
        notes,
    ]
}

#[derive(Serialize)]
struct Node<'a> {
    node: u64,
    name: &'a str,
    version: Option<u64>,
    generation: Option<u64>,
    tables: Option<u64>,
    entries: Option<u64>,
    bytes: Option<u64>,
    since: Option<Time>,
    /// Whether the node runs the active generation.
    current: bool,
    /// Why the node does not run the active generation. It is empty if no reason is known.
    trouble: &'a str,
    #[serde(skip)]
    report: Option<&'a pb::TablesReport>,
}

impl<'a> Node<'a> {
    fn new(node: &'a pb::NodeTables, active_generation: u64) -> Self {
        let report = node.report.as_ref();
        Self {
            node: node.node,
            name: &node.name,
            version: report.map(|report| report.version),
            generation: report.map(|report| report.generation),
            tables: report.map(|report| report.tables),
            entries: report.map(|report| report.entries),
            bytes: report.map(|report| report.bytes),
            since: report.map(|report| Time(report.since_ms)),
            current: report.is_some_and(|report| report.generation == active_generation),
            trouble: report.map_or("does not answer", |report| report.trouble.as_str()),
            report,
        }
    }
}
