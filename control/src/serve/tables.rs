//! Serves the operator's commands for policy, tables and backups. [`crate::versions`] does the
//! work, and this module translates its requests, results and errors.
//!
//! A push takes three calls. [`offer`] gets the hashes of all files and returns those that this
//! node lacks, [`upload`] receives their contents, and [`push()`] activates them. Changes and
//! restores also name their files by hash after an upload. Downloads are streams of chunks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use futures::{StreamExt as _, stream, stream::BoxStream};
use ppsw_base::levels::BACKUP_LEVEL;
use ppsw_mail::canonical_path;
use ppsw_proto::control::{self as pb, activate_reply::Result as ActivateResult, file_diff::Kind};
use tokio::task::spawn_blocking;
use tonic::{Status, Streaming};

use crate::{
    context::Context,
    events, limits,
    state::{BlobHash, Refusal, State, is_bookkeeping},
    versions::{
        ActivationOutcome, Expected, NewContent, NewContents, VersionError, backup, change,
        files::{self, ActiveFiles},
        manifest::Manifest,
        prepare,
        push::{self, Push},
        transfer,
    },
};

pub(super) type Chunks = BoxStream<'static, Result<pb::ExportChunk, Status>>;

/// Changed entries of one file that `ppswctl tables diff` shows.
const DIFF_ENTRIES_MAX: usize = 1_000;

/// Changed files that `ppswctl tables diff` shows.
const DIFF_FILES_MAX: usize = 1_000;

/// Returns which blobs this node lacks for a push, and the current generation.
///
/// The generation is a counter of activations. The client sends it back as `expected`, so that its
/// push is refused if somebody else has pushed or rolled back in the meantime.
pub(super) async fn offer(
    context: &Context,
    pb::OfferRequest { files, strict }: pb::OfferRequest,
) -> Result<pb::OfferReply, Status> {
    let manifest =
        Manifest::new(files).map_err(|lines| Status::invalid_argument(lines.join("\n")))?;
    let mut state = context.state();
    if !state.known() {
        return Err(Status::unavailable(format!(
            "node {} does not know the state of the cluster yet",
            context.node
        )));
    }

    let offered = Some(BlobHash::of(&manifest.encode()));
    if strict && state.versions.manifest(state.versions.active) == offered {
        context.catch_up().await.map_err(Status::unavailable)?;
        state = context.state();
    }
    let versions = &state.versions;
    let unchanged = versions.manifest(versions.active) == offered;
    let blobs = context.store.blobs.clone();
    let now = context.now();
    let lookup = spawn_blocking(move || blobs.missing(manifest.hashes(), now)).await;
    let lacking = lookup.map_err(|error| Status::internal(error.to_string()))?;
    Ok(pb::OfferReply {
        lacking: lacking.into_iter().map(BlobHash::to_bytes).collect(),
        generation: versions.generation,
        version: versions.active,
        unchanged,
        feature_level: state.settings.feature_level,
    })
}

/// Stores the blobs that a following request will name.
pub(super) async fn upload(
    context: &Context,
    chunks: Streaming<pb::BlobChunk>,
) -> Result<pb::UploadReply, Status> {
    let Ok(_permit) = Arc::clone(&context.store.uploads).try_acquire_owned() else {
        let max = limits::UPLOADS_MAX;
        return Err(Status::resource_exhausted(format!(
            "{max} uploads to this node are running: try again later"
        )));
    };
    // Tables must not use up the disk space of the spool.
    if context.groups.log().space().headroom() == 0 {
        return Err(Status::resource_exhausted(format!(
            "the disk of node {} is low",
            context.node
        )));
    }
    let received = transfer::receive(&context.store.blobs, chunks).await;
    let received = received.map_err(|error| Status::aborted(error.to_string()))?;
    Ok(pb::UploadReply { blobs: received.blobs, bytes: received.bytes })
}

pub(super) async fn push(
    context: &Arc<Context>,
    by: String,
    request: pb::PushRequest,
) -> Result<pb::ActivateReply, Status> {
    let pb::PushRequest { files, expected, author, reason, force, allow_open_relay } = request;
    let credit = pb::Credit { by, author, reason, at_ms: context.now().0 };
    tracing::info!(by = credit.by, reason = credit.reason, force, allow_open_relay, "push");
    let by = credit.by.clone();
    let push = Push { files, expected, credit, force, allow_open_relay };
    let outcome = confirmed(context, || push::push(context, push.clone())).await;
    activation_reply(context, "push", by, outcome)
}

pub(super) async fn roll_back(
    context: &Arc<Context>,
    by: String,
    request: pb::RollbackRequest,
) -> Result<pb::ActivateReply, Status> {
    let pb::RollbackRequest { version, author, reason, asks_first } = request;
    let credit = pb::Credit { by, author, reason, at_ms: context.now().0 };
    tracing::info!(by = credit.by, reason = credit.reason, version, "rollback");
    let by = credit.by.clone();
    let outcome =
        confirmed(context, || push::roll_back(context, version, credit.clone(), asks_first)).await;
    activation_reply(context, "rollback", by, outcome)
}

/// Replaces single tables. An empty hash resets a table to its pushed content.
pub(super) async fn change(
    context: &Arc<Context>,
    by: String,
    request: pb::ChangeRequest,
) -> Result<pb::ActivateReply, Status> {
    let pb::ChangeRequest { files, author, reason, force } = request;
    if files.len() > limits::CHANGE_PATHS_MAX {
        let max = limits::CHANGE_PATHS_MAX;
        return Err(Status::invalid_argument(format!("at most {max} tables at once")));
    }
    let mut contents = Vec::new();
    for file in files {
        let content = match BlobHash::from_bytes(&file.sha256) {
            Some(hash) => Some(read_uploaded(context, hash).await?),
            None if file.sha256.is_empty() => None,
            None => return Err(Status::invalid_argument("expected a SHA-256")),
        };
        let path = canonical_path(&file.path).into_owned();
        contents.push(NewContent { path, content, expected: Expected::Anything });
    }
    tracing::info!(by, reason, tables = contents.len(), "user tables changed");
    let source = pb::Source::Edit;
    let new = NewContents { files: contents, by: by.clone(), author, reason, source, force };
    let outcome = confirmed(context, || change::change(context, new.clone())).await;
    activation_reply(context, "change", by, outcome)
}

/// Carries out a request. The outcome "nothing to do" stands only if the state was the latest one.
async fn confirmed<Activation>(
    context: &Context,
    activate: impl Fn() -> Activation,
) -> Result<ActivationOutcome, VersionError>
where
    Activation: Future<Output = Result<ActivationOutcome, VersionError>>,
{
    let outcome = activate().await?;
    if let ActivationOutcome::Unchanged(compared) = &outcome {
        context.catch_up().await.map_err(VersionError::Unable)?;
        if context.state().versions.generation != compared.generation {
            return activate().await;
        }
    }
    Ok(outcome)
}

async fn read_uploaded(context: &Context, hash: BlobHash) -> Result<Bytes, Status> {
    let blobs = context.store.blobs.clone();
    let read = spawn_blocking(move || blobs.read(&hash)).await;
    let read = read.map_err(|error| Status::internal(error.to_string()))?;
    read.map(Bytes::from).map_err(|error| Status::failed_precondition(error.to_string()))
}

/// Turns the result of an activation into a reply, counts it, and reports a refusal as an event.
///
/// A refusal is an ordinary reply instead of a gRPC error. Its flags tell `ppswctl` which option
/// would overrule it: `--force` if it is `forcible`, and also `--allow-open-relay` if `open_relay`
/// is set.
fn activation_reply(
    context: &Context,
    kind: &'static str,
    by: String,
    outcome: Result<ActivationOutcome, VersionError>,
) -> Result<pb::ActivateReply, Status> {
    let open_relay = matches!(outcome, Err(VersionError::OpenRelay(_)));
    let outcome = outcome.map_err(|error| match error {
        VersionError::OpenRelay(lines) => VersionError::Refused { lines, forcible: true },
        VersionError::Changed(why) => VersionError::refused(why),
        other => other,
    });
    let (metric_label, answer) = match outcome {
        Ok(ActivationOutcome::Activated(activated)) => {
            ("done", Ok(ActivateResult::Activated(activated)))
        }
        Ok(ActivationOutcome::Unchanged(active)) => {
            ("unchanged", Ok(ActivateResult::Unchanged(active)))
        }
        // The rollback would bring back passwords, rights or relay networks that have been
        // withdrawn, so the operator is asked first. Nothing has happened yet that could be
        // counted.
        Ok(ActivationOutcome::Unconfirmed(revived)) => {
            return Ok(pb::ActivateReply { result: Some(ActivateResult::Unconfirmed(revived)) });
        }
        Err(VersionError::Refused { lines, forcible }) => {
            emit_refusal(context, kind, by, lines.len());
            ("refused", Ok(ActivateResult::Refused(pb::Refusal { lines, forcible, open_relay })))
        }
        Err(error) => ("failed", Err(status(error))),
    };
    metrics::counter!("ppsw_tables_pushes_total", "kind" => kind, "result" => metric_label)
        .increment(1);
    answer.map(|result| pb::ActivateReply { result: Some(result) })
}

/// Publishes only the number of reasons, because viewers may see events, but no tables.
fn emit_refusal(context: &Context, kind: &str, by: String, reasons: usize) {
    let text = format!("reasons: {reasons}");
    let verb = kind.to_owned();
    context.emit(pb::Event {
        verb,
        by,
        text,
        ..events::EventKind::VersionRefused.of(context.node)
    });
}

/// Compares two versions, or a version with a directory.
pub(super) async fn diff(
    context: &Arc<Context>,
    request: pb::DiffRequest,
) -> Result<pb::DiffReply, Status> {
    let limit = (request.limit as usize).min(DIFF_ENTRIES_MAX);
    let required_path =
        Some(request.path.clone()).filter(|path| request.strict && !path.is_empty());
    if request.strict {
        context.catch_up().await.map_err(Status::unavailable)?;
    }
    let DiffSides { before, after } = diff_sides(context, request).await?;
    if let Some(path) = required_path.filter(|_| before.is_empty() && after.is_empty()) {
        return Err(Status::not_found(format!(
            "neither side has a file at or below {path:?}: expected a name such as `inside`, \
             `tables/` or `domains/example.org`, with the domain in lower-case ASCII"
        )));
    }

    let mut paths: Vec<&String> = before.keys().chain(after.keys()).collect();
    paths.sort_unstable();
    paths.dedup();
    paths.retain(|path| before.get(*path) != after.get(*path));
    let omitted = paths.len().saturating_sub(DIFF_FILES_MAX);
    let mut files = Vec::new();
    for path in paths.into_iter().take(DIFF_FILES_MAX) {
        let old = before.get(path).copied();
        let new = after.get(path).copied();
        files.push(file_diff(context, path, old, new, limit).await?);
    }
    Ok(pb::DiffReply { files, omitted: u32::try_from(omitted).unwrap_or(u32::MAX) })
}

/// The hashes of the files that a diff compares, by path.
struct DiffSides {
    before: BTreeMap<String, BlobHash>,
    after: BTreeMap<String, BlobHash>,
}

/// Collects the files of version `a`, and those of the request's directory or else of version `b`.
async fn diff_sides(context: &Arc<Context>, request: pb::DiffRequest) -> Result<DiffSides, Status> {
    let only = canonical_path(request.path.trim_end_matches('/')).into_owned();
    if request.directory.is_empty() {
        let before = files_of(context, request.a, |path| is_compared(path, &only)).await?;
        let after = files_of(context, request.b, |path| is_compared(path, &only)).await?;
        return Ok(DiffSides { before, after });
    }

    let mut after = files_of_directory(request.directory)?;
    after.retain(|path, _| is_compared(path, &only));
    let before = if context.state().versions.any() {
        files_of(context, request.a, |path| is_compared(path, &only)).await?
    } else {
        // Before the first push, everything is new.
        BTreeMap::new()
    };
    Ok(DiffSides { before, after })
}

/// Whether a diff of the file or directory `only` includes a path. An empty `only` means all files.
///
/// For example, `lists/staff` includes `lists/staff/members`, but not `lists/staff2/members`.
/// Tables that only the cluster writes, such as `lists/staff/bounces`, must be named exactly.
fn is_compared(path: &str, only: &str) -> bool {
    match path.strip_prefix(only) {
        Some("") => true,
        Some(rest) => (only.is_empty() || rest.starts_with('/')) && !is_bookkeeping(path),
        None => false,
    }
}

/// Lists up to `limit` differences in one file. A hash is `None` where the file does not exist.
async fn file_diff(
    context: &Arc<Context>,
    path: &str,
    before: Option<BlobHash>,
    after: Option<BlobHash>,
    limit: usize,
) -> Result<pb::FileDiff, Status> {
    let old_content = read_if_present(context, before).await?;
    let new_content = read_if_present(context, after).await?;
    let hooks = Arc::clone(&context.hooks);
    let name = path.to_owned();
    let compared = spawn_blocking(move || {
        hooks.diff(&name, old_content.as_deref(), new_content.as_deref(), limit)
    })
    .await;
    let diff = compared.map_err(|error| Status::internal(error.to_string()))?;
    let kind = if before.is_none() {
        Kind::Added
    } else if after.is_none() {
        Kind::Removed
    } else {
        Kind::Changed
    };
    Ok(pb::FileDiff { path: path.to_owned(), kind: kind.into(), ..diff })
}

async fn read_if_present(
    context: &Arc<Context>,
    hash: Option<BlobHash>,
) -> Result<Option<Bytes>, Status> {
    match hash {
        None => Ok(None),
        Some(hash) => Ok(Some(files::read(context, hash).await.map_err(status)?)),
    }
}

/// Validates the list of files in an operator's directory, and returns their hashes by path.
pub(super) fn files_of_directory(
    files: Vec<pb::FileRef>,
) -> Result<BTreeMap<String, BlobHash>, Status> {
    let manifest =
        Manifest::new(files).map_err(|lines| Status::invalid_argument(lines.join("\n")))?;
    Ok(manifest.with(&BTreeMap::new()))
}

/// Returns the hashes of the `wanted` files of version `number`, by path. Number 0 stands for the
/// active files, with all changes and edits since the push.
pub(super) async fn files_of(
    context: &Arc<Context>,
    number: u64,
    wanted: impl Fn(&str) -> bool + Send,
) -> Result<BTreeMap<String, BlobHash>, Status> {
    let active = ActiveFiles::of(context, context.state()).await.map_err(status)?;
    let mut hashes = if number == 0 {
        active.manifest.with(&active.listing.hashes())
    } else {
        manifest_of(context, &active.state, number).await?.with(&BTreeMap::new())
    };
    hashes.retain(|path, _| wanted(path));

    // The edits of the journal apply only to the active files.
    let mut edited = active.edited();
    edited.retain(|path, _| number == 0 && wanted(path));
    let mut contents = Vec::new();
    for path in edited.into_keys() {
        let content = active.read(context, path).await.map_err(status)?.unwrap_or_default();
        hashes.insert(path.to_owned(), BlobHash::of(&content));
        contents.push(content);
    }
    // Callers read files by their hashes, but a table with edits in the journal has no blob yet, so
    // one is stored for it. No version refers to these blobs, so they are removed after an hour.
    files::store(context, contents).await.map_err(status)?;
    Ok(hashes)
}

/// Returns the list of the files of version `number` as it was pushed.
async fn manifest_of(
    context: &Arc<Context>,
    state: &State,
    number: u64,
) -> Result<Arc<Manifest>, Status> {
    let hash = state.versions.manifest(number);
    let hash = hash.ok_or_else(|| Status::not_found(Refusal::UnknownVersion(number)))?;
    let manifest = prepare::manifest(context, hash, None).await;
    let (manifest, _) = manifest.map_err(|error| status(error.into()))?;
    Ok(manifest)
}

/// Converts an error into its gRPC status.
pub(super) fn status(error: VersionError) -> Status {
    match error {
        VersionError::Refused { .. } | VersionError::OpenRelay(_) | VersionError::Changed(_) => {
            Status::failed_precondition(error.to_string())
        }
        VersionError::Unable(why) => Status::unavailable(why),
    }
}

/// Returns the text of an active file, in chunks.
pub(super) async fn export(context: &Arc<Context>, path: &str) -> Result<Chunks, Status> {
    if !context.state().versions.any() {
        return Err(Status::failed_precondition(Refusal::NothingPushed));
    }
    let file = files::one(context, &canonical_path(path)).await.map_err(status)?;
    let content = file.ok_or_else(|| no_table(path))?.content;
    Ok(chunks(Ok(content)))
}

/// Returns the files of a version as they were pushed, in the form of a backup.
pub(super) async fn pull(context: &Arc<Context>, version: u64) -> Result<Chunks, Status> {
    // A client asks for the active version, whose number is 0 until the first push.
    if version == 0 {
        return Err(Status::failed_precondition(Refusal::NothingPushed));
    }
    let active = ActiveFiles::of(context, context.state()).await.map_err(status)?;
    let hashes = manifest_of(context, &active.state, version).await?.as_saved();
    let context = Arc::clone(context);
    let parts = stream::iter(hashes)
        .then(move |(path, hash)| backup::pushed_file(Arc::clone(&context), path, hash));
    Ok(parts.flat_map(chunks).boxed())
}

/// Splits a content into chunks for the wire. An error becomes the only item of the stream.
fn chunks(content: Result<Bytes, VersionError>) -> Chunks {
    let content = match content {
        Ok(content) => content,
        Err(error) => return stream::iter([Err(status(error))]).boxed(),
    };
    let chunks = content.chunks(limits::BLOB_CHUNK_BYTES).map(|chunk| content.slice_ref(chunk));
    let chunks: Vec<_> = chunks.map(|data| pb::ExportChunk { data }).collect();
    stream::iter(chunks).map(Ok).boxed()
}

pub(super) async fn backup(context: &Arc<Context>, by: &str) -> Result<Chunks, Status> {
    tracing::info!(by, "backup, with all private keys");
    let parts = backup::backup(Arc::clone(context)).await.map_err(status)?;
    Ok(parts.flat_map(chunks).boxed())
}

/// Records the time of a backup. This needs a majority, so it also shows that the backup did not
/// come from a node that is cut off.
pub(super) async fn backup_stored(context: &Context) -> Result<pb::BackupStoredReply, Status> {
    if context.state().require_level(BACKUP_LEVEL).is_ok() {
        let record = pb::RecordBackup { at_ms: context.now().0 };
        context.command_and_wait(pb::command::Change::RecordBackup(record)).await?;
    }
    Ok(pb::BackupStoredReply {})
}

pub(super) async fn restore(
    context: &Arc<Context>,
    by: String,
    request: pb::RestoreRequest,
) -> Result<pb::ActivateReply, Status> {
    tracing::info!(by, replace = request.replace, "restore");
    let outcome = backup::restore(context, by.clone(), request).await;
    activation_reply(context, "restore", by, outcome)
}

fn no_table(name: &str) -> Status {
    Status::not_found(format!(
        "there is no table {name:?}: expected the name of a file in tables/, or a path such as \
         users/passwd, domains/DOMAIN/aliases or lists/NAME/members"
    ))
}

/// Returns the versions for operators, with all tables that a push does not replace.
pub(super) async fn versions(
    context: &Arc<Context>,
    state: Arc<State>,
) -> Result<pb::Versions, Status> {
    let versions = state.versions.to_proto();
    // Without a listing or any edits, the state has everything, and no blobs need to be read.
    if state.versions.listing.is_none() && state.journal.last == 0 {
        return Ok(versions);
    }
    let active = ActiveFiles::of(context, state).await.map_err(status)?;
    let mut changes = active.listing.0.clone();
    let running = context.hooks.running();
    for (path, credit) in active.edited() {
        let content = active.read(context, path).await.map_err(status)?.unwrap_or_default();
        let entries = running.as_ref().map_or(0, |running| running.entries_of(path));
        changes.insert(path.to_owned(), active.describe(path, &content, entries, credit));
    }
    Ok(pb::Versions { changes: changes.into_values().collect(), ..versions })
}

/// Returns the mailing lists in the running tables, sorted by name.
pub(super) fn mailing_lists(context: &Context) -> Result<pb::ListMailingListsReply, Status> {
    let running = context.hooks.running();
    let running = running.ok_or_else(|| Status::unavailable("this node is starting"))?;
    let tables = running.tables();
    let names: BTreeSet<&str> =
        tables.iter().filter_map(|(path, _)| list_defined_by(path)).collect();
    let lists = names.into_iter().map(|name| pb::MailingList {
        name: name.to_owned(),
        members: running.entries_of(&format!("lists/{name}/members")),
        moderators: running.entries_of(&format!("lists/{name}/moderators")),
        managers: running.entries_of(&format!("lists/{name}/managers")),
    });
    Ok(pb::ListMailingListsReply { lists: lists.collect() })
}

/// Returns the name of a mailing list if `path` is one of its main tables.
fn list_defined_by(path: &str) -> Option<&str> {
    let (name, table) = path.strip_prefix("lists/")?.split_once('/')?;
    files::MAIN_TABLES.contains(&table).then_some(name)
}

/// Maximum length of the names of tables and the key in a search.
const SEARCH_BYTES_MAX: usize = 1_024;

/// Looks up a key in the tables that this node runs.
pub(super) fn get(context: &Context, request: &pb::GetRequest) -> Result<pb::GetReply, Status> {
    let running = context.hooks.running();
    let running = running.ok_or_else(|| Status::unavailable("this node is starting"))?;
    // A search repeats parts of the key for each table.
    if !request.search.is_empty() && request.table.len() + request.key.len() > SEARCH_BYTES_MAX {
        let message =
            format!("the tables and the key of a search have at most {SEARCH_BYTES_MAX} bytes");
        return Err(Status::invalid_argument(message));
    }
    let found = running.look_up(&request.table, &request.key, &request.search);
    let found = found.ok_or_else(|| no_table(&request.table))?;
    let in_use = context.store.running();
    Ok(pb::GetReply { generation: in_use.generation, version: in_use.version, ..found })
}

/// Returns the stored versions, and which one each member runs.
pub(super) async fn tables_status(context: &Arc<Context>) -> pb::TablesStatusReply {
    let state = context.last_state();
    let reports = context.reports(&state).await;
    let nodes = state.members.values().map(|member| pb::NodeTables {
        node: member.id,
        name: member.name.clone(),
        report: reports.get(&member.id).and_then(|report| report.tables.clone()),
    });
    // Operators ask for the status because a node lacks files, so it must not depend on them.
    let versions = versions(context, Arc::clone(&state)).await;
    let versions = versions.unwrap_or_else(|_| state.versions.to_proto());
    pb::TablesStatusReply { versions: Some(versions), nodes: nodes.collect() }
}
