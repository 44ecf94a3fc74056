//! Background task that switches a node to the active version, applies the edits of the journal,
//! and keeps the blobs of all versions that can be rolled back to.
//!
//! At the start, the task activates what ran before the stop, so that the node does not depend on
//! the control group. From then on, it compares each new state with the [`RunningVersion`]:
//!
//! * A new generation needs a newly compiled configuration.
//! * New edits in the journal only replace the tables that they concern.
//! * A new listing in the same generation means that edits were folded into files. Those files are
//!   fetched, and their tables are replaced as well.
//!
//! If a switch fails, the node keeps its configuration and tries again.

use std::{collections::BTreeSet, io, path::Path, sync::Arc, time::Instant};

use ppsw_base::Review;
use tokio::{
    task::spawn_blocking,
    time::{Duration, sleep},
};

use super::{
    VersionError, active, edit,
    files::{self, ActiveFiles},
    grace, prepare,
    store::RunningVersion,
    transfer,
};
use crate::{
    context::Context,
    hooks::Compiled,
    state::{BlobHash, FileSet, State},
};

/// How often unused blobs are deleted.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

/// Time between two tries to switch to the active version.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Time between two tries to fetch blobs of older versions that this node lacks.
const FETCH_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until the control plane stops. `previous` is the version that ran last.
pub(crate) async fn run(context: Arc<Context>, previous: Option<RunningVersion>) {
    let stop = context.stop.clone();
    tokio::select! {
        () = stop.cancelled() => {}
        () = follow(Arc::clone(&context), previous) => {}
        () = grace::loader::run(&context) => {}
    }
}

async fn follow(context: Arc<Context>, previous: Option<RunningVersion>) {
    let baselines = &context.store.baselines;
    // This protects mail from the start of the node on, before any baseline has been compiled.
    grace::loader::begin(&context, &context.last_state());
    resume(&context, previous).await;
    let mut states = context.state.subscribe();
    let mut retention = Retention::default();
    loop {
        let state = states.borrow_and_update().clone();
        // Until the node has learnt the cluster's state, it has an empty one that is not `known`.
        // That state has no versions either, but proves nothing.
        if state.known() && !state.versions.any() {
            // Nothing was ever pushed, so it is now certain that the node has to run the files in
            // its own configuration directory. `settle` wakes the tasks that wait for this
            // decision.
            context.store.settle();
        }
        grace::loader::begin(&context, &state);
        // The leave to be an open relay must reach no other version than the one that has it.
        let allows_open_relay = state.versions.allows_open_relay();
        if !allows_open_relay {
            context.hooks.allow_open_relay(false);
        }
        let up_to_date = catch_up(&context, &state).await;
        if allows_open_relay && up_to_date {
            context.hooks.allow_open_relay(true);
        }
        if up_to_date && state.known() {
            baselines.settle(&*context.hooks, &state);
        }
        update_gauges(&context, &state);
        if up_to_date {
            retention.update(&context, &state).await;
        }
        let max_wait = if up_to_date { FETCH_INTERVAL } else { RETRY_DELAY };
        tokio::select! {
            // The sender lives in `context`.
            _ = states.changed() => {}
            () = sleep(max_wait) => {}
        }
    }
}

/// Activates the version that ran last and its edits, usually from this node's own files.
async fn resume(context: &Arc<Context>, previous: Option<RunningVersion>) {
    let Some(previous) = previous else { return };
    let Some(file_set) = previous.file_set.clone() else { return };

    match prepare::prepare(context, &file_set, None, Review::Stored).await {
        Ok(prepared) => {
            let RunningVersion { version, generation, .. } = previous;
            tracing::info!(
                version,
                generation,
                "running the same version of policy and tables as before the restart"
            );
            prepared.compiled.activate();
            context.store.set_running(previous);
            apply_saved_edits(context, generation).await;
            context.store.settle();
        }
        Err(error) => {
            let why = VersionError::from(error).to_string();
            tracing::error!(
                why,
                "cannot run the version that ran last, waiting for the control group"
            );
            context.store.set_error(Some(why));
        }
    }
}

/// Applies the edits that were saved before the stop, unless they are older than `generation`.
async fn apply_saved_edits(context: &Arc<Context>, generation: u64) {
    let loaded = access_version_record(context, "read", active::load_edits).await;
    // An unreadable file is treated like a missing one.
    let Some(saved_state) = loaded.flatten() else { return };
    if saved_state.versions.generation >= generation {
        // If the saved edits cannot be applied, the main loop catches up later.
        catch_up(context, &Arc::new(saved_state)).await;
    }
}

/// Switches to the active version, and applies new edits. Returns false if it cannot do so yet.
async fn catch_up(context: &Arc<Context>, state: &Arc<State>) -> bool {
    let versions = &state.versions;
    let previous = context.store.running();
    let has_new_files =
        previous.generation != versions.generation || previous.listing != versions.listing;
    if !versions.any() || (!has_new_files && previous.edit == state.journal.last) {
        return true;
    }

    let running = match switch(context, state, &previous).await {
        Ok(running) => running,
        Err(error) => {
            tracing::error!(
                version = versions.active,
                generation = versions.generation,
                why = %error,
                "cannot run the active version of policy and tables, trying again"
            );
            context.store.set_error(Some(error.to_string()));
            return false;
        }
    };

    context.store.set_running(running.clone());
    context.store.settle();
    context.store.remove_expired(context.clock.instant());
    if previous.generation != running.generation {
        context.store.baselines.note_switch(&*context.hooks);
        tracing::info!(
            version = running.version,
            generation = running.generation,
            "switched to a new version of policy and tables"
        );
    }

    // Save what is running for the next start. The file with the edits is written first, because it
    // also names the version. If the node crashes between the two writes, `resume` starts with the
    // old version, and `apply_saved_edits` then brings it up to date. An edit number of 0 means
    // that there has never been an edit.
    if running.edit > 0 || previous.edit > 0 {
        let state = Arc::clone(state);
        access_version_record(context, "store", move |data| active::store_edits(data, &state))
            .await;
    }
    if has_new_files {
        access_version_record(context, "store", move |data| active::store(data, &running)).await;
    }
    true
}

/// Reads or stores which version is running. A failure is only logged, because the node then merely
/// starts with older tables and catches up.
async fn access_version_record<T: Send + 'static>(
    context: &Context,
    verb: &str,
    access: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Option<T> {
    let data = context.options.data.clone();
    // The task only fails when the runtime stops.
    let outcome = spawn_blocking(move || access(&data)).await.ok()?;
    outcome
        .inspect_err(|error| tracing::error!(%error, "cannot {verb} which version is running"))
        .ok()
}

/// How much of the running configuration a switch has to replace.
#[derive(Clone, Copy)]
enum Update<'a> {
    /// The files are unchanged, and only the journal has grown.
    NewEdits { old_files: &'a Arc<FileSet> },
    /// Edits have been folded into new files.
    FoldedEdits { old_files: &'a Arc<FileSet> },
    /// The running configuration cannot be reused.
    Everything,
}

/// Activates the tables of a state. Within a generation, only edited tables are read again.
async fn switch(
    context: &Arc<Context>,
    state: &Arc<State>,
    previous: &RunningVersion,
) -> Result<RunningVersion, VersionError> {
    let versions = &state.versions;
    let journal = &state.journal;
    let files = ActiveFiles::of(context, Arc::clone(state)).await?;
    // The running configuration can be patched only if it is of the same generation, and has no
    // edits that `state` lacks.
    let is_incremental =
        previous.generation == versions.generation && previous.edit <= journal.last;
    let update = match &previous.file_set {
        Some(old_files) if is_incremental && previous.listing == versions.listing => {
            Update::NewEdits { old_files }
        }
        Some(old_files) if is_incremental => Update::FoldedEdits { old_files },
        _ => Update::Everything,
    };
    let (file_set, last_applied_edit) = match update {
        Update::NewEdits { old_files } => (Arc::clone(old_files), previous.edit),
        Update::FoldedEdits { .. } => (Arc::new(files.file_set()), previous.edit),
        // A newly compiled configuration has only the files, so it needs the whole journal.
        Update::Everything => (Arc::new(files.file_set()), 0),
    };

    let edits = journal.tables_since(last_applied_edit);
    let mut paths_to_reload: BTreeSet<&str> = edits.map(|table| table.path.as_str()).collect();
    let compiled = match update {
        Update::NewEdits { .. } => edit::running(context)?,
        Update::FoldedEdits { old_files } => {
            paths_to_reload.extend(fetch_folded_tables(context, old_files, &file_set).await?);
            edit::running(context)?
        }
        Update::Everything => compile(context, &file_set).await?,
    };

    let paths: Vec<String> = paths_to_reload.iter().map(|path| (*path).to_owned()).collect();
    let edited = edit::with_tables(context, &files, Arc::clone(&compiled), paths_to_reload).await?;
    // After a change, the edits are old ones, which the baselines have already.
    if is_incremental && context.store.baselines.since().is_some() {
        let context = Arc::clone(context);
        let after = Arc::clone(&edited);
        files::blocking(move || {
            context.store.baselines.follow_edits(&*context.hooks, &*compiled, &*after, &paths);
        })
        .await?;
    }
    edited.activate();
    Ok(RunningVersion {
        generation: versions.generation,
        version: versions.active,
        since: if is_incremental { previous.since } else { context.now() },
        listing: versions.listing,
        edit: journal.last,
        file_set: Some(file_set),
    })
}

/// Fetches the tables into which edits have been folded, and returns their paths. They must be read
/// again, because a fold may contain edits that this node has never seen.
async fn fetch_folded_tables<'a>(
    context: &Arc<Context>,
    old: &FileSet,
    new: &'a FileSet,
) -> Result<Vec<&'a str>, VersionError> {
    let mut paths = Vec::new();
    let mut hashes = Vec::new();
    for (path, hash) in &new.changes {
        if old.changes.get(path) != Some(hash) {
            paths.push(path.as_str());
            hashes.push(*hash);
        }
    }
    transfer::fetch(context, hashes, None).await?;
    Ok(paths)
}

/// Returns the configuration that was prepared for these files, or else compiles it now.
async fn compile(
    context: &Arc<Context>,
    file_set: &FileSet,
) -> Result<Arc<dyn Compiled>, VersionError> {
    match context.store.get_ready(file_set) {
        Some(compiled) => Ok(compiled),
        None => Ok(prepare::prepare(context, file_set, None, Review::Done).await?.compiled),
    }
}

fn update_gauges(context: &Context, state: &State) {
    let running = context.store.running();
    metrics::gauge!("ppsw_tables_version").set(running.version as f64);
    metrics::gauge!("ppsw_tables_generation").set(running.generation as f64);
    metrics::gauge!("ppsw_tables_active_generation").set(state.versions.generation as f64);
    metrics::gauge!("ppsw_tables_activated_timestamp_seconds").set(running.since.0 as f64 / 1000.0);
    let sizes = context.store.sizes(context.hooks.running().as_deref(), context.clock.instant());
    metrics::gauge!("ppsw_tables_entries").set(sizes.entries as f64);
    metrics::gauge!("ppsw_tables_bytes").set(sizes.bytes as f64);
    metrics::gauge!("ppsw_tables_behind").set(u8::from(context.store.behind(state).is_some()));
}

/// Keeps the blobs of all stored versions on this node, and removes others.
#[derive(Default)]
struct Retention {
    /// The last generation whose blobs are all on this node.
    complete_generation: Option<u64>,
    /// When missing blobs were last fetched.
    last_fetch: Option<Instant>,
    /// When unused blobs were last removed.
    last_cleanup: Option<Instant>,
}

impl Retention {
    /// Fetches missing blobs and removes unused ones, whichever is due.
    async fn update(&mut self, context: &Arc<Context>, state: &Arc<State>) {
        let now = context.clock.instant();
        if !state.known() || !state.versions.any() {
            return;
        }
        let generation = Some(state.versions.generation);
        if self.complete_generation != generation && is_due(self.last_fetch, FETCH_INTERVAL, now) {
            self.last_fetch = Some(now);
            let Some(referenced) = referenced_blobs(context, state).await else { return };
            match transfer::fetch(context, referenced.iter().copied().collect(), None).await {
                // A manifest that has only arrived now names further blobs, for the next fetch.
                Ok(_) => {
                    if referenced_blobs(context, state).await == Some(referenced) {
                        self.complete_generation = generation;
                    }
                }
                Err(error) => {
                    tracing::warn!(why = error.to_string(), "cannot fetch blobs of older versions")
                }
            }
        }
        if is_due(self.last_cleanup, CLEANUP_INTERVAL, now) {
            self.last_cleanup = Some(now);
            remove_unused(context, state).await;
        }
    }
}

fn is_due(last: Option<Instant>, interval: Duration, now: Instant) -> bool {
    last.is_none_or(|last| now.saturating_duration_since(last) >= interval)
}

/// Returns the hashes of all blobs that stored versions and changes need, as far as the manifests
/// of older versions are available. Returns `None` if the active files are not known.
async fn referenced_blobs(
    context: &Arc<Context>,
    state: &Arc<State>,
) -> Option<BTreeSet<BlobHash>> {
    let versions = &state.versions;
    let files = ActiveFiles::of(context, Arc::clone(state)).await.ok()?;
    let mut referenced: BTreeSet<BlobHash> = files.listing.hashes().into_values().collect();
    referenced.extend(versions.listing);
    referenced.extend(files.edited().into_keys().filter_map(|path| files.base(path)));
    referenced.extend(grace::loader::blobs(context, state).await);
    for number in versions.kept.keys() {
        let Some(hash) = versions.manifest(*number) else { continue };
        referenced.insert(hash);
        if let Ok((manifest, _)) = prepare::manifest(context, hash, None).await {
            referenced.extend(manifest.hashes());
        }
    }
    Some(referenced)
}

async fn remove_unused(context: &Arc<Context>, state: &Arc<State>) {
    let Some(mut keep) = referenced_blobs(context, state).await else { return };
    // The running version may be older than all stored ones.
    if let Some(file_set) = context.store.running().file_set {
        if let Ok((manifest, _)) = prepare::manifest(context, file_set.manifest, None).await {
            keep.extend(manifest.hashes());
        }
        keep.insert(file_set.manifest);
        keep.extend(file_set.changes.values());
    }

    let blobs = context.store.blobs.clone();
    let now = context.now();
    match spawn_blocking(move || blobs.remove_unused(&keep, now)).await {
        Ok(Ok(usage)) => {
            metrics::gauge!("ppsw_blobs").set(usage.blobs as f64);
            metrics::gauge!("ppsw_blobs_bytes").set(usage.bytes as f64);
        }
        Ok(Err(error)) => tracing::warn!(%error, "cannot remove unused blobs"),
        // The task has panicked or was cancelled. The next cleanup tries again.
        Err(_) => {}
    }
}
