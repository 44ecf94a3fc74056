//! Edits of single lines in the tables of a domain or list. An edit is one entry of the control
//! group's log, so its cost does not depend on the other tables of the site.
//!
//! Edits take no lock while a user prepares them. Instead, each carries the state in which its
//! tables were read. It is refused if the same entries have changed since. Otherwise, this node
//! checks the edited tables, appends the edit to the journal, and briefly waits until the members
//! use it. If another command gets in between, all of this is tried again.
//!
//! A *history* is a table that logs the changes of a domain or list, and has no effect on mail.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use ppsw_base::{NodeId, Review, levels::JOURNAL_LEVEL, people::Cause};
use ppsw_proto::control::{self as pb, command::Change};
use prost::Message;
use tokio::{sync::Mutex, time::timeout};

use super::{
    Expected, NewContent, NewContents, NewLines, VersionError,
    activate::{self, TRIES},
    change,
    files::{self, ActiveFiles},
    people,
    prepare::PrepareError,
};
use crate::{
    context::{CommandError, Context},
    hooks::Compiled,
    limits,
    state::{BlobHash, State, is_history},
};

/// How long an edit waits for each node to use it, so that any node shows it on the next web page.
const USED_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a node that waits for an edit asks for a newer state.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// Applies an edit on all nodes.
pub(crate) async fn edit(context: &Arc<Context>, new: NewLines) -> Result<(), VersionError> {
    let NewLines { tables, seen, by, reason } = new;
    let credit = pb::Credit { by, author: String::new(), reason, at_ms: context.now().0 };
    // The control group assigns the number when it appends the edit to the journal.
    let mut edit = pb::Edit { number: 0, id: super::command_id(), credit: Some(credit), tables };
    let mut seen = seen.0;
    for _ in 0..TRIES {
        let files = ActiveFiles::of(context, context.state()).await?;
        files.state.check_edit(&edit).map_err(VersionError::refused)?;
        check_conflicts(context, &seen, &files, &edit).await?;
        // There is no conflict up to this state, so a further try checks only the later changes.
        seen = Arc::clone(&files.state);
        // Pin the file that each edit applies to, so that a later push does not replace it.
        for table in &mut edit.tables {
            table.base = files.base(&table.path).map(BlobHash::to_bytes).unwrap_or_default();
        }
        if try_edit(context, &files, &edit, Some(&context.store.coordinating)).await? {
            return Ok(());
        }
    }
    Err(activate::gave_up())
}

/// Makes one try at an edit, and returns false if another change was faster.
///
/// An edit that cannot go into the journal replaces whole files, and holds `replacement_lock`
/// meanwhile. The `people` module passes `None`, because it also makes edits in the middle of a
/// push or change, which holds that lock already.
pub(super) async fn try_edit(
    context: &Arc<Context>,
    files: &ActiveFiles,
    edit: &pb::Edit,
    replacement_lock: Option<&Mutex<()>>,
) -> Result<bool, VersionError> {
    if files.state.require_level(JOURNAL_LEVEL).is_ok() && files.state.journal.has_room(edit) {
        return append(context, files, edit).await;
    }
    let _one_at_a_time = match replacement_lock {
        Some(lock) => Some(lock.lock().await),
        None => None,
    };
    replace_files(context, files, edit).await
}

/// Refuses an edit if somebody else has changed its entries since they were read.
async fn check_conflicts(
    context: &Arc<Context>,
    seen: &Arc<State>,
    current: &ActiveFiles,
    edit: &pb::Edit,
) -> Result<(), VersionError> {
    let last_seen_edit = seen.journal.last;
    let journal = &current.state.journal;
    // If the journal still has all changes since `seen`, single entries can be compared. Otherwise,
    // any change of the table counts as a conflict.
    let journal_has_all_changes = seen.versions.generation == current.state.versions.generation
        && journal.folded <= last_seen_edit;
    // The keys name the entries that an edit touches. An edit without keys, such as a line that is
    // appended to a history, conflicts with nothing.
    for table in edit.tables.iter().filter(|table| !table.keys.is_empty()) {
        let path = &table.path;
        let conflicts = if journal_has_all_changes {
            journal.conflicts(last_seen_edit, table)
        } else {
            let before = ActiveFiles::of(context, Arc::clone(seen)).await?;
            before.hash(context, path).await? != current.hash(context, path).await?
        };
        if conflicts {
            return Err(VersionError::Changed(format!("{path} was changed meanwhile")));
        }
    }
    Ok(())
}

/// Checks the edited tables, and adds the edit to the journal. Returns false if another change was
/// faster.
///
/// If the edit adds or removes users, that is recorded first. The records keep the mail and rights
/// of a former user from passing to a new user of the same name.
async fn append(
    context: &Arc<Context>,
    files: &ActiveFiles,
    edit: &pb::Edit,
) -> Result<bool, VersionError> {
    let CompiledEdit { edited_config, paths_naming_people } =
        compile_edit(context, files, edit).await?;
    if !paths_naming_people.is_empty()
        && let Some(credit) = &edit.credit
    {
        people::record(context, edited_config, paths_naming_people, credit, Cause::Change).await?;
    }
    commit_to_journal(context, files, edit).await
}

/// The result of trying out an edit on the running configuration.
struct CompiledEdit {
    edited_config: Arc<dyn Compiled>,
    /// The edited tables through which users may come or go.
    paths_naming_people: Vec<String>,
}

/// Compiles the edited tables that gain lines or name people, without activating them.
async fn compile_edit(
    context: &Arc<Context>,
    files: &ActiveFiles,
    edit: &pb::Edit,
) -> Result<CompiledEdit, VersionError> {
    let mut edited_config = running(context)?;
    let mut paths_naming_people = Vec::new();
    for table in edit.tables.iter().filter(|table| !is_history(&table.path)) {
        let names_people = people::names_people(&table.path);
        // `Review::New` refuses a table that has any unusable entry, even an old one. It is applied
        // only if the edit writes a line, so that a mistake elsewhere in a mailing list cannot keep
        // a member from leaving. `Review::Done` skips that check.
        let adds_lines = table.lines.iter().any(|line| line.after.is_some());
        if !adds_lines && !names_people {
            continue;
        }
        let review =
            if adds_lines { Review::New([table.path.clone()].into()) } else { Review::Done };
        let content = files.read_with(context, &table.path, Some(table)).await?;
        edited_config =
            with_table(edited_config, &table.path, content.unwrap_or_default(), review).await?;
        if names_people {
            paths_naming_people.push(table.path.clone());
        }
    }
    Ok(CompiledEdit { edited_config, paths_naming_people })
}

/// Submits a checked edit, and waits until it is used. Returns false if it was not stored.
async fn commit_to_journal(
    context: &Context,
    files: &ActiveFiles,
    edit: &pb::Edit,
) -> Result<bool, VersionError> {
    let generation = files.state.versions.generation;
    let seen = files.state.journal.last;
    let command = Change::EditTables(pb::EditTables { edit: Some(edit.clone()), generation, seen });
    let value = context.command_and_wait(command).await.map_err(|error| match error {
        CommandError::Refused(why) => VersionError::refused(why),
        error @ CommandError::NoMajority(_) => VersionError::Unable(error.to_string()),
    })?;

    // The number is 0 if the control group did not store the edit, because the tables have changed
    // since it was checked or the journal has filled up. The caller then tries again.
    let number = pb::Edited::decode(value).map_err(activate::unreadable)?.number;
    if number == 0 {
        return Ok(false);
    }
    metrics::counter!("ppsw_tables_edits_total").increment(1);
    until_used_everywhere(context, &files.state, number).await;
    Ok(true)
}

/// Makes an edit by replacing its files, because it is large or some members are too old for the
/// journal. Returns false if another change was faster.
async fn replace_files(
    context: &Arc<Context>,
    files: &ActiveFiles,
    edit: &pb::Edit,
) -> Result<bool, VersionError> {
    let mut new = Vec::new();
    for table in &edit.tables {
        let path = table.path.clone();
        let content = files.read_with(context, &path, Some(table)).await?;
        let content = trimmed(context, &path, content.unwrap_or_default()).await?;
        let before = files.hash(context, &path).await?;
        let expected = before.map_or(Expected::Nothing, Expected::Content);
        new.push(NewContent { path, content: Some(content), expected });
    }
    let pb::Credit { by, author, reason, .. } = edit.credit.clone().unwrap_or_default();
    // `force` skips the check for shrinking tables, because the web pages already ask for
    // confirmation before they remove many entries.
    let new = NewContents { files: new, by, author, reason, source: pb::Source::Edit, force: true };
    match change::change_without_lock(context, new).await {
        Ok(_) => Ok(true),
        Err(VersionError::Changed(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Removes what is too old from a history. Other tables stay as they are.
pub(super) async fn trimmed(
    context: &Context,
    path: &str,
    content: Bytes,
) -> Result<Bytes, VersionError> {
    // Nothing may expire unless a majority of the members has confirmed this node's clock.
    if !is_history(path) || context.confirmed_clock().is_none() {
        return Ok(content);
    }
    let hooks = Arc::clone(&context.hooks);
    let now = context.now();
    files::blocking(move || hooks.trim_history(content, now)).await
}

/// Returns the configuration that this node runs.
pub(super) fn running(context: &Context) -> Result<Arc<dyn Compiled>, VersionError> {
    let running = context.hooks.running();
    running
        .ok_or_else(|| VersionError::Unable("this node is starting: try again in a second".into()))
}

/// Returns a configuration in which one table has another content.
pub(super) async fn with_table(
    compiled: Arc<dyn Compiled>,
    path: &str,
    content: Bytes,
    review: Review,
) -> Result<Arc<dyn Compiled>, VersionError> {
    let path = path.to_owned();
    let recompiled = files::blocking(move || compiled.with_table(&path, &content, &review)).await?;
    recompiled.map_err(|error| PrepareError::from(error).into())
}

/// Waits a short time until the members use an edit. Those that are down or slow catch up later.
async fn until_used_everywhere(context: &Context, state: &State, number: u64) {
    let others = state.staying().filter(|node| *node != context.node);
    let others = others.map(|node| until_used_on(context, node, number));
    tokio::join!(until_used(context, number), join_all(others));
}

async fn until_used_on(context: &Context, node: NodeId, number: u64) {
    let request = pb::AwaitEditRequest { number };
    let call = context
        .dialer
        .call(node, USED_TIMEOUT, |mut client| async move { client.await_edit(request).await });
    // The edit is committed whether the node answers or not.
    let _ = call.await;
}

/// Waits a limited time until this node uses an edit.
pub(crate) async fn until_used(context: &Context, number: u64) {
    let used = async {
        loop {
            // A node without a vote has to ask others for the state.
            if !context.control.status().voters.contains(&context.node) {
                context.refresh.notify_one();
            }
            if timeout(REFRESH_INTERVAL, context.store.until_edit(number)).await.is_ok() {
                return;
            }
        }
    };
    if timeout(limits::ACTIVATION_TIMEOUT, used).await.is_err() {
        tracing::warn!(edit = number, "this node is slow to apply an edit of tables");
    }
}

/// Gives the tables at `paths` their active contents.
pub(super) async fn with_tables(
    context: &Arc<Context>,
    files: &ActiveFiles,
    mut compiled: Arc<dyn Compiled>,
    paths: BTreeSet<&str>,
) -> Result<Arc<dyn Compiled>, VersionError> {
    for path in paths.into_iter().filter(|path| !is_history(path)) {
        let content = files.read(context, path).await?.unwrap_or_default();
        match with_table(Arc::clone(&compiled), path, content, Review::Done).await {
            Ok(edited) => compiled = edited,
            // Each edit was checked alone, but simultaneous edits can add up to a table that does
            // not compile. That table keeps the content that it has in `compiled`. Returning the
            // error would hold up the edits of all other tables too.
            Err(error @ VersionError::Refused { .. }) => {
                tracing::error!(path, %error, "cannot apply the edits of a table");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(compiled)
}

/// Applies the whole journal to a freshly compiled configuration, as its activation would.
pub(super) async fn with_journal(
    context: &Arc<Context>,
    state: &Arc<State>,
    compiled: Arc<dyn Compiled>,
) -> Result<Arc<dyn Compiled>, VersionError> {
    if !state.versions.any() {
        return Ok(compiled);
    }
    let files = ActiveFiles::of(context, Arc::clone(state)).await?;
    let paths = state.journal.tables_since(0).map(|table| table.path.as_str()).collect();
    with_tables(context, &files, compiled, paths).await
}
