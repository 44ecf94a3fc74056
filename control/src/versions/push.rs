//! Pushes, rollbacks and changes of user tables. The node that receives the request checks it, prepares the members,
//! and submits the command that activates the result.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use ppsw_proto::control::{self as pb, activate::Version as Which, command::Change};
use prost::Message;
use rand::Rng;
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{
    NewContents, Outcome, Review, VersionError, checks, manifest::Manifest, members, prepare,
};
use crate::{
    context::{CommandError, Context},
    hooks::Compiled,
    limits,
    state::{BlobHash, FileSet, State, is_table_path, level_of, versions},
};

/// How often a change of user tables is tried if another version becomes active in the meantime.
const CHANGE_TRIES: usize = 10;

/// A push from an operator.
pub(crate) struct Push {
    pub(crate) files: Vec<pb::FileRef>,
    /// The generation that was active when the push started.
    pub(crate) expected: u64,
    pub(crate) credit: pb::Credit,
    pub(crate) force: bool,
}

/// Creates a version from files whose blobs are on this node, and activates it.
pub(crate) async fn push(context: &Arc<Context>, push: Push) -> Result<Outcome, VersionError> {
    versions::check_credit(&push.credit).map_err(VersionError::refused)?;
    let _one_at_a_time = context.store.coordinating.lock().await;
    let state = up_to_date_state(context).await?;
    state.versions.check_generation(push.expected).map_err(VersionError::refused)?;
    let manifest = Manifest::new(push.files)
        .map_err(|lines| VersionError::Refused { lines, forcible: false })?;
    let encoded = manifest.encode();
    let hash = BlobHash::of(&encoded);
    if state.versions.manifest(state.versions.active) == Some(hash) {
        return Ok(unchanged(&state));
    }
    store(context, vec![encoded]).await?;
    let file_set = FileSet { manifest: hash, changes: changes_of(&state) };
    // Tables that were changed separately stay active, so their problems do not concern this push.
    let new = manifest.paths().filter(|path| !file_set.changes.contains_key(*path));
    let review = Review::New(new.map(str::to_owned).collect());
    let compiled = prepare_here(context, &file_set, review).await?;
    if !push.force {
        let mut lines = shrunk(context, compiled.as_ref(), None);
        lines.extend(compiled.objections().await);
        if !lines.is_empty() {
            lines.truncate(limits::REFUSAL_LINES_MAX);
            return Err(VersionError::Refused { lines, forcible: true });
        }
    }
    let kept = differing(&state, &manifest);
    let version = pb::NewVersion {
        manifest: hash.to_bytes(),
        // At most VERSION_FILES_MAX.
        files: u32::try_from(manifest.len()).unwrap_or(u32::MAX),
        bytes: manifest.bytes(),
        entries: compiled.entries(),
        forced: push.force,
    };
    let activate = pb::Activate {
        id: command_id(),
        expected: push.expected,
        credit: Some(push.credit),
        version: Some(Which::Push(version)),
    };
    let entries = compiled.entries();
    let done = activate_everywhere(context, &state, &file_set, Change::Activate(activate)).await?;
    Ok(Outcome::Activated(pb::ActivatedEverywhere { kept, entries, ..done }))
}

/// Activates an earlier version again.
pub(crate) async fn roll_back(
    context: &Arc<Context>,
    version: u64,
    credit: pb::Credit,
) -> Result<Outcome, VersionError> {
    versions::check_credit(&credit).map_err(VersionError::refused)?;
    let _one_at_a_time = context.store.coordinating.lock().await;
    let state = up_to_date_state(context).await?;
    if !state.versions.any() {
        return Err(VersionError::refused(versions::NOTHING_YET));
    }
    let manifest = state.versions.manifest(version);
    let manifest = manifest.ok_or_else(|| VersionError::refused(versions::not_kept(version)))?;
    if version == state.versions.active {
        return Ok(unchanged(&state));
    }
    let file_set = FileSet { manifest, changes: changes_of(&state) };
    // Shrunken tables and open relays were checked when the version was pushed.
    let compiled = prepare_here(context, &file_set, Review::Stored).await?;
    let listed = prepare::manifest(context, manifest, None).await?.0;
    let kept = differing(&state, &listed);
    let activate = pb::Activate {
        id: command_id(),
        expected: state.versions.generation,
        credit: Some(credit),
        version: Some(Which::Rollback(version)),
    };
    let entries = compiled.entries();
    let done = activate_everywhere(context, &state, &file_set, Change::Activate(activate)).await?;
    Ok(Outcome::Activated(pb::ActivatedEverywhere { kept, entries, ..done }))
}

/// Changes files without a new version. If another command is faster, this tries again, unless that one changed the
/// same files.
pub(crate) async fn change(
    context: &Arc<Context>,
    new: NewContents,
) -> Result<Outcome, VersionError> {
    let credit = pb::Credit {
        by: new.by.clone(),
        author: new.author.clone(),
        reason: new.reason.clone(),
        at_ms: context.now().0,
    };
    versions::check_credit(&credit).map_err(VersionError::refused)?;
    if new.files.is_empty() || new.files.len() > limits::CHANGE_PATHS_MAX {
        let max = limits::CHANGE_PATHS_MAX;
        return Err(VersionError::refused(format!("expected 1 to {max} tables")));
    }
    if let Some(file) = new.files.iter().find(|file| !is_table_path(&file.path)) {
        return Err(VersionError::refused(format!(
            "{} cannot be changed without a push: expected a table such as tables/NAME, users/NAME, domains/DOMAIN/aliases \
             or lists/NAME/members",
            file.path
        )));
    }
    let level = new.files.iter().filter_map(|file| level_of(&file.path)).max().unwrap_or(0);
    context.state().require_level(level).map_err(VersionError::refused)?;
    let _one_at_a_time = context.store.coordinating.lock().await;
    let contents = new.files.iter().filter_map(|file| file.content.clone()).collect();
    store(context, contents).await?;
    // All tries have the same id, so that the change is applied only once.
    let id = command_id();
    let mut seen = None;
    for _ in 0..CHANGE_TRIES {
        let state = up_to_date_state(context).await?;
        let generation = state.versions.generation;
        let tried = try_change(context, &state, &new, &credit, &id, &mut seen).await;
        let overtaken = matches!(&tried, Err(VersionError::Refused { forcible: false, .. }))
            && has_changed_since(context, generation).await;
        if !overtaken {
            return tried;
        }
    }
    Err(VersionError::Unable(format!(
        "conflicted with another change {} times: try again",
        CHANGE_TRIES
    )))
}

/// Hashes of the files when the change was first tried.
type Seen = Option<BTreeMap<String, Option<BlobHash>>>;

async fn try_change(
    context: &Arc<Context>,
    state: &State,
    new: &NewContents,
    credit: &pb::Credit,
    id: &Bytes,
    seen: &mut Seen,
) -> Result<Outcome, VersionError> {
    let Some(mut file_set) = state.versions.file_set() else {
        return Err(VersionError::refused(versions::NOTHING_YET));
    };
    let manifest = prepare::manifest(context, file_set.manifest, None).await?.0;
    let here = |path: &str| file_set.changes.get(path).copied().or_else(|| manifest.get(path));
    let now: BTreeMap<_, _> = new.files.iter().map(|f| (f.path.clone(), here(&f.path))).collect();
    checks::check_expected(&new.files, &now, seen.as_ref(), state)?;
    seen.get_or_insert(now);
    let mut paths = Vec::new();
    for file in &new.files {
        let hash = file.content.as_ref().map(|content| BlobHash::of(content));
        let before = match hash {
            Some(hash) => file_set.changes.insert(file.path.clone(), hash),
            None => file_set.changes.remove(&file.path),
        };
        if before != hash {
            paths.push((file, hash));
        }
    }
    if paths.is_empty() {
        return Ok(unchanged(state));
    }
    let names: Vec<&str> = paths.iter().map(|(file, _)| file.path.as_str()).collect();
    let review = Review::New(names.iter().map(|name| (*name).to_owned()).collect());
    let compiled = prepare_here(context, &file_set, review).await?;
    let lines = if new.force { vec![] } else { shrunk(context, compiled.as_ref(), Some(&names)) };
    if !lines.is_empty() {
        return Err(VersionError::Refused { lines, forcible: true });
    }
    let tables: BTreeMap<String, u64> = compiled.tables().into_iter().collect();
    let paths = paths.into_iter().map(|(file, hash)| pb::PathChange {
        path: file.path.clone(),
        sha256: hash.map(BlobHash::to_bytes).unwrap_or_default(),
        bytes: file.content.as_ref().map_or(0, |content| content.len() as u64),
        entries: tables.get(&file.path).copied().unwrap_or(0),
    });
    let change = pb::ChangePaths {
        id: id.clone(),
        expected: state.versions.generation,
        credit: Some(credit.clone()),
        source: new.source.into(),
        paths: paths.collect(),
    };
    let entries = compiled.entries();
    let done = activate_everywhere(context, state, &file_set, Change::ChangePaths(change)).await?;
    Ok(Outcome::Activated(pb::ActivatedEverywhere { entries, ..done }))
}

/// Whether the generation has changed since. This node may need a moment to learn of it.
async fn has_changed_since(context: &Context, generation: u64) -> bool {
    let mut view = context.state.subscribe();
    let moved = view.wait_for(|state| state.versions.generation > generation);
    timeout(limits::STATE_TIMEOUT, moved).await.is_ok()
}

/// Waits until this node runs the active version, because checks compare with the running configuration.
async fn up_to_date_state(context: &Arc<Context>) -> Result<Arc<State>, VersionError> {
    let begun = context.clock.instant();
    loop {
        let state = context.state();
        let why = if state.known() {
            match context.store.behind(&state) {
                None => return Ok(state),
                Some(behind) => behind.to_string(),
            }
        } else {
            "does not know the state of the cluster yet".to_owned()
        };
        if context.clock.instant().saturating_duration_since(begun) > limits::ACTIVATION_TIMEOUT {
            return Err(VersionError::Unable(format!(
                "node {} {why}: ask another node, or try again later",
                context.node
            )));
        }
        sleep(limits::ACTIVATION_POLL).await;
    }
}

/// Prepares the other members, submits the command, and waits until the members run the result.
async fn activate_everywhere(
    context: &Arc<Context>,
    state: &State,
    file_set: &FileSet,
    change: Change,
) -> Result<pb::ActivatedEverywhere, VersionError> {
    let begun = context.clock.instant();
    let elapsed_ms = || {
        let elapsed = context.clock.instant().saturating_duration_since(begun);
        u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
    };
    let prepared = members::prepare(context, state, file_set).await?;
    let prepared_ms = elapsed_ms();
    let value = match context.command(change).await {
        Ok(value) => value,
        Err(CommandError::Refused(why)) => return Err(VersionError::refused(why)),
        Err(error) => {
            return Err(VersionError::Unable(format!(
                "{error}. It may have become active: `ppswctl tables versions` shows it, and it is safe to try again"
            )));
        }
    };
    let done = pb::Activated::decode(value).map_err(|error| {
        VersionError::Unable(format!("the control group's answer cannot be read: {error}"))
    })?;
    let (running, mut behind) =
        members::wait_until_running(context, prepared.ready, done.generation).await;
    behind.extend(prepared.behind);
    behind.sort_by_key(|left| left.node);
    Ok(pb::ActivatedEverywhere {
        generation: done.generation,
        version: done.version,
        running,
        behind,
        prepared_ms,
        took_ms: elapsed_ms(),
        ..pb::ActivatedEverywhere::default()
    })
}

async fn prepare_here(
    context: &Arc<Context>,
    file_set: &FileSet,
    review: Review,
) -> Result<Arc<dyn Compiled>, VersionError> {
    let begun = context.clock.instant();
    let prepared = prepare::prepare(context, file_set, None, review).await?;
    let took = context.clock.instant().saturating_duration_since(begun);
    metrics::histogram!("ppsw_tables_prepare_seconds").record(took.as_secs_f64());
    Ok(prepared.compiled)
}

/// Stores blobs on this node.
async fn store(context: &Context, contents: Vec<Bytes>) -> Result<(), VersionError> {
    let (blobs, now) = (context.store.blobs.clone(), context.now());
    let kept = spawn_blocking(move || {
        for content in contents {
            let hash = blobs.put(&content)?;
            blobs.missing([hash], now);
        }
        blobs.sync()
    });
    let kept = kept.await.map_err(|error| VersionError::Unable(error.to_string()))?;
    kept.map_err(|error| VersionError::Unable(error.to_string()))
}

/// Lists tables that would shrink too much, compared with the running configuration. `only` limits this to some
/// tables.
fn shrunk(context: &Context, new: &dyn Compiled, only: Option<&[&str]>) -> Vec<String> {
    let Some(running) = context.hooks.running() else { return Vec::new() };
    let mut before = running.tables();
    before.retain(|(table, _)| only.is_none_or(|only| only.contains(&table.as_str())));
    checks::shrunk(&before, &new.tables())
}

fn changes_of(state: &State) -> BTreeMap<String, BlobHash> {
    state.versions.file_set().map(|file_set| file_set.changes).unwrap_or_default()
}

/// Returns the changed user tables whose content differs from that in the version.
fn differing(state: &State, manifest: &Manifest) -> Vec<String> {
    let changes = changes_of(state).into_iter();
    changes.filter(|(path, hash)| manifest.get(path) != Some(*hash)).map(|(path, _)| path).collect()
}

fn unchanged(state: &State) -> Outcome {
    let (generation, version) = (state.versions.generation, state.versions.active);
    Outcome::Unchanged(pb::Activated { generation, version })
}

fn command_id() -> Bytes {
    let id: [u8; limits::COMMAND_ID_BYTES] = rand::rng().random();
    Bytes::copy_from_slice(&id)
}
