//! Records which users a change of tables adds and removes, before the change becomes active.
//!
//! The records keep mail and rights of a former user from passing to a new user of the same name.
//!
//! They are themselves lines in tables. Comparing the running configuration with the next one
//! yields an [`Entry`] for each line to set or remove, and [`store_entries`] submits them as one
//! edit.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use futures::future::BoxFuture;
use ppsw_base::{
    levels::PEOPLE_LEVEL,
    people::{Cause, Entry, Moment},
};
use ppsw_proto::control as pb;

use super::{
    VersionError,
    activate::{self, TRIES},
    edit,
    files::{self, ActiveFiles},
};
use crate::{context::Context, hooks::Compiled, limits, state::BlobHash};

/// Computes entries from the running configuration. An error refuses the change.
type ComputeEntries = dyn Fn(&dyn Compiled) -> Result<Vec<Entry>, String> + Send + Sync;

/// Stores the result of an administrator's operation on people.
pub(crate) async fn change(
    context: &Arc<Context>,
    by: &str,
    reason: &str,
    operation: impl Fn(&dyn Compiled, Moment) -> Result<Vec<Entry>, String> + Send + Sync + 'static,
) -> Result<(), VersionError> {
    context.state().require_level(PEOPLE_LEVEL).map_err(VersionError::refused)?;
    let _one_at_a_time = context.store.coordinating.lock().await;
    let moment = Moment { now_ms: context.now().0, cause: Cause::Change };
    let credit = pb::Credit {
        by: by.to_owned(),
        author: String::new(),
        reason: reason.to_owned(),
        at_ms: moment.now_ms,
    };
    store_entries(
        context,
        credit,
        Arc::new(move |running: &dyn Compiled| operation(running, moment)),
    )
    .await
}

/// Records the users that `compiled` adds and removes, before it is activated. `replaced` names the
/// tables that get a whole new content, so the journal's edits are applied only to the others. A
/// push or a rollback, which may affect any table, leaves `replaced` empty.
///
/// Returns what the operator should know about the passwords that are removed.
pub(super) async fn before_files(
    context: &Arc<Context>,
    files: &ActiveFiles,
    compiled: &Arc<dyn Compiled>,
    replaced: &[&str],
    credit: &pb::Credit,
    cause: Cause,
) -> Result<Vec<String>, VersionError> {
    if !replaced.is_empty() && !replaced.iter().any(|path| names_people(path)) {
        return Ok(Vec::new());
    }
    let edited = files.edited().into_keys();
    let edited: BTreeSet<&str> = edited.filter(|path| !replaced.contains(path)).collect();
    let after = edit::with_tables(context, files, Arc::clone(compiled), edited).await?;
    record(context, Arc::clone(&after), Vec::new(), credit, cause).await?;
    if context.state().require_level(PEOPLE_LEVEL).is_err() {
        return Ok(Vec::new());
    }
    let running = edit::running(context)?;
    let sentences = files::blocking(move || running.removed_passwords(&*after, cause)).await?;
    // Nobody reads the answer to the update of a table source.
    for sentence in &sentences {
        tracing::warn!("{sentence}");
    }
    Ok(sentences)
}

/// Whether a table can make somebody a user, or give them an address or a right.
pub(super) fn names_people(path: &str) -> bool {
    ["users/", "tables/"].iter().any(|start| path.starts_with(start))
        || ["/aliases", "/managers", "/moderators"].iter().any(|end| path.ends_with(end))
}

/// Records the users that are added and removed if `after` replaces the running configuration. If
/// `edited` names tables, only those differ. Does nothing until the feature level of the cluster
/// supports these records.
pub(super) async fn record(
    context: &Arc<Context>,
    after: Arc<dyn Compiled>,
    edited: Vec<String>,
    credit: &pb::Credit,
    cause: Cause,
) -> Result<(), VersionError> {
    if context.state().require_level(PEOPLE_LEVEL).is_err() {
        return Ok(());
    }
    let moment = Moment { now_ms: credit.at_ms, cause };
    let credit = pb::Credit { reason: "users have come or gone".to_owned(), ..credit.clone() };
    let compute_entries: Arc<ComputeEntries> =
        Arc::new(move |running| Ok(running.turnover(&*after, &edited, moment)));
    store_entries(context, credit, compute_entries).await
}

/// Computes entries and submits them as one edit. It starts again if a concurrent change commits
/// first. The future is boxed because of recursion: storing entries is itself a change of tables.
fn store_entries(
    context: &Arc<Context>,
    credit: pb::Credit,
    compute_entries: Arc<ComputeEntries>,
) -> BoxFuture<'_, Result<(), VersionError>> {
    Box::pin(async move {
        for _ in 0..TRIES {
            // The entries depend on the running configuration, so it must include all edits so far.
            let state = activate::up_to_date_state(context).await?;
            edit::until_used(context, state.journal.last).await;
            let running = edit::running(context)?;
            let compute_entries = Arc::clone(&compute_entries);
            let entries = files::blocking(move || compute_entries(&*running)).await?;
            let entries = entries.map_err(VersionError::refused)?;
            if entries.is_empty() {
                return Ok(());
            }

            let files = ActiveFiles::of(context, state).await?;
            let tables = table_edits(context, &files, entries).await?;
            if tables.len() > limits::CHANGE_PATHS_MAX {
                return Err(VersionError::refused(
                    "this concerns too many users: name fewer at once",
                ));
            }
            let credit = Some(credit.clone());
            let edit = pb::Edit { number: 0, id: super::command_id(), credit, tables };
            if edit.tables.is_empty() {
                return Ok(());
            }
            let is_committed = edit::try_edit(context, &files, &edit, None).await?;
            if is_committed {
                return Ok(());
            }
        }
        Err(activate::gave_up())
    })
}

/// Turns entries into edits of the lines `key: value`. Lines that would not change are left out.
async fn table_edits(
    context: &Arc<Context>,
    files: &ActiveFiles,
    entries: Vec<Entry>,
) -> Result<Vec<pb::TableEdit>, VersionError> {
    // Group the values by table and key. `None` removes the line.
    let mut tables: BTreeMap<String, BTreeMap<String, Option<String>>> = BTreeMap::new();
    for Entry { table, key, value } in entries {
        tables.entry(table).or_default().insert(key, value);
    }

    let mut edits = Vec::new();
    for (path, values) in tables {
        let content = files.read(context, &path).await?.unwrap_or_default();
        let text = String::from_utf8_lossy(&content);
        // The present lines by their keys, which end at the first colon or space.
        let lines_by_key: HashMap<&str, &str> =
            text.lines().filter_map(|line| Some((line.split([':', ' ']).next()?, line))).collect();
        let lines = values.iter().map(|(key, value)| pb::LineEdit {
            before: lines_by_key.get(key.as_str()).map(|line| (*line).to_owned()),
            after: value.as_ref().map(|value| format!("{key}: {value}")),
        });
        let lines: Vec<_> = lines.filter(|line| line.before != line.after).collect();
        if !lines.is_empty() {
            let base = files.base(&path).map(BlobHash::to_bytes).unwrap_or_default();
            edits.push(pb::TableEdit { path, base, keys: values.into_keys().collect(), lines });
        }
    }
    Ok(edits)
}
