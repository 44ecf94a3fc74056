//! Background task that compiles missing baselines, limits their memory, and ends their periods.
//!
//! Baselines share all unchanged tables, so most sites can hold them all. But a source may replace
//! a large table every few seconds. The node then *skips* the baselines that add least to their
//! neighbours. It never skips the oldest one, and compiles the next one before that expires.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use ppsw_base::UnixMs;
use ppsw_proto::control as pb;
use ppsw_spool::ticks;
use tokio::time::sleep;

use super::{
    baselines::{Entry, Key, Slot},
    in_force,
};
use crate::{
    context::Context,
    hooks::Compiled,
    state::{BlobHash, FileSet, State},
    versions::{
        VersionError, edit,
        files::{self, ActiveFiles},
        prepare,
    },
};

/// The most baselines in memory. Each is asked about every permanent failure.
const HELD_MAX: usize = 16;

/// The baselines may need as much memory as the running tables, or this much if that is more.
const HELD_BYTES_MIN: u64 = 8 << 20;

/// How often the task looks for periods that have ended.
const EXPIRY_POLL: Duration = Duration::from_secs(1);

/// The pause after a baseline could not be compiled.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Never returns.
pub(crate) async fn run(context: &Arc<Context>) {
    let baselines = &context.store.baselines;
    // The version that ran last comes first, because the node cannot start without it.
    context.store.settled().await;
    loop {
        tokio::select! {
            () = baselines.changed.notified() => skip_excess(context).await,
            () = ticks::pause(EXPIRY_POLL), if baselines.since().is_some() => {}
        }
        let now = context.now();
        let mut has_failed = false;
        if let Some((key, replaced)) = next_to_load(baselines.entries(), now) {
            let loaded = load(context, &replaced).await.inspect_err(|error| {
                tracing::warn!(%error, "cannot load the configuration before a change, so all failures are temporary");
            });
            has_failed = loaded.is_err();
            baselines.set_slot(&*context.hooks, key, loaded.map_or(Slot::Wanted, Slot::Held));
        }
        baselines.remove(&*context.hooks, |entry| entry.has_expired(now));
        if has_failed {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns the oldest baseline that has not expired if it is not in memory, or else a wanted one.
fn next_to_load(entries: Vec<Entry>, now: UnixMs) -> Option<(Key, pb::Replaced)> {
    let mut is_oldest = true;
    for entry in entries.into_iter().filter(|entry| !entry.has_expired(now)) {
        match entry.slot {
            Slot::Wanted => return Some((entry.key, entry.replaced)),
            Slot::Skipped if is_oldest => return Some((entry.key, entry.replaced)),
            Slot::Held(_) if matches!(entry.key, Key::Generation(_)) => is_oldest = false,
            _ => {}
        }
    }
    None
}

/// Returns the files of a baseline.
pub(super) async fn file_set(
    context: &Arc<Context>,
    replaced: &pb::Replaced,
) -> Result<FileSet, VersionError> {
    let manifest = BlobHash::from_bytes(&replaced.manifest);
    let manifest = manifest.ok_or_else(|| VersionError::Unable("it has no files".to_owned()))?;
    let mut changes = BTreeMap::new();
    if let Some(listing) = BlobHash::from_bytes(&replaced.listing) {
        changes = files::load_listing(context, listing).await?.hashes();
    }
    for file in &replaced.edited {
        changes.extend(BlobHash::from_bytes(&file.sha256).map(|hash| (file.path.clone(), hash)));
    }
    Ok(FileSet { manifest, changes })
}

/// Begins the new periods of `state`. Call it before switching to the version of that state.
pub(crate) fn begin(context: &Context, state: &State) {
    let periods = in_force(state, context.now());
    context
        .store
        .baselines
        .begin(&*context.hooks, periods, |key, replaced| first_slot(context, key, replaced));
}

/// Returns the running configuration if it is the baseline, and otherwise says how to get that.
fn first_slot(context: &Context, key: Key, replaced: &pb::Replaced) -> Slot {
    let running = context.store.running();
    let is_running = match key {
        Key::Version(version) => running.version == version,
        Key::Generation(generation) => running.generation == generation,
    };
    match context.hooks.running().filter(|_| is_running) {
        Some(compiled) => Slot::Held(compiled.as_baseline().unwrap_or(compiled)),
        None if replaced.manifest.is_empty() => Slot::Lost,
        None => Slot::Wanted,
    }
}

/// Returns the blobs that the baselines in `state` need, as far as their lists can be read.
pub(crate) async fn blobs(context: &Arc<Context>, state: &State) -> BTreeSet<BlobHash> {
    let mut blobs = BTreeSet::new();
    for replaced in in_force(state, context.now()) {
        let lists = [&replaced.manifest, &replaced.listing];
        blobs.extend(lists.into_iter().filter_map(|hash| BlobHash::from_bytes(hash)));
        let Ok(file_set) = file_set(context, &replaced).await else { continue };
        blobs.extend(file_set.changes.values());
        if let Ok((manifest, _)) = prepare::manifest(context, file_set.manifest, None).await {
            blobs.extend(manifest.hashes());
        }
    }
    blobs
}

/// Compiles a baseline, with the edits of the tables that have not been replaced since.
async fn load(
    context: &Arc<Context>,
    replaced: &pb::Replaced,
) -> Result<Arc<dyn Compiled>, VersionError> {
    let file_set = file_set(context, replaced).await?;
    let compiled = prepare::compile_for_examination(context, &file_set).await?;
    let (manifest, _) = prepare::manifest(context, file_set.manifest, None).await?;
    let files = ActiveFiles::of(context, context.last_state()).await?;
    let mut edited: BTreeSet<&str> = files.edited().into_keys().collect();
    edited.retain(|path| {
        file_set.changes.get(*path).copied().or_else(|| manifest.get(path)) == files.base(path)
    });
    let compiled = edit::with_tables(context, &files, compiled, edited).await?;
    Ok(compiled.as_baseline().unwrap_or(compiled))
}

/// A configuration in memory.
struct Held {
    generation: u64,
    version: u64,
    compiled: Arc<dyn Compiled>,
}

/// Skips a baseline if the node holds too many. That wakes the task again.
async fn skip_excess(context: &Context) {
    let baselines = &context.store.baselines;
    let running = context.store.running();
    let Some(compiled) = context.hooks.running() else { return };
    let running = Held { generation: running.generation, version: running.version, compiled };
    let held = baselines.entries().into_iter().filter_map(|entry| match (entry.key, entry.slot) {
        // A baseline that is still running has no successor to be compared with.
        (Key::Generation(generation), Slot::Held(compiled)) if generation < running.generation => {
            Some(Held { generation, version: entry.replaced.period?.grace?.baseline, compiled })
        }
        _ => None,
    });
    let held: Vec<Held> = held.collect();
    if held.len() < 2 {
        return;
    }
    if let Ok(Some((generation, loss))) =
        files::blocking(move || least_needed(&held, &running)).await
    {
        if loss != Loss::default() {
            tracing::warn!(
                generation,
                entries = loss.entries,
                "too many recent changes: mail that only this generation accepted has no grace period"
            );
        }
        baselines.set_slot(&*context.hooks, Key::Generation(generation), Slot::Skipped);
    }
}

/// The parts of a baseline that neither of its neighbours has, the more important one first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Loss {
    has_own_version: bool,
    entries: u64,
}

/// Returns the generation to skip, if the baselines exceed a limit. Blocks.
fn least_needed(held: &[Held], running: &Held) -> Option<(u64, Loss)> {
    let all: Vec<&dyn Compiled> = held.iter().map(|it| &*it.compiled).collect();
    let bytes_max = running.compiled.bytes().max(HELD_BYTES_MIN);
    if held.len() <= HELD_MAX && running.compiled.extra_bytes_of(&all) <= bytes_max {
        return None;
    }
    let sequence: Vec<&Held> = held.iter().chain([running]).collect();
    let losses = sequence.windows(3).filter_map(|neighbours| {
        let [before, it, after] = neighbours else { return None };
        let loss = Loss {
            has_own_version: it.version != before.version && it.version != after.version,
            entries: it.compiled.entries_unlike([&*before.compiled, &*after.compiled]),
        };
        Some((it.generation, loss))
    });
    let (generation, loss) = losses.min_by_key(|(_, loss)| *loss)?;
    // One baseline besides the oldest may exceed the limit, so that the latest mistake is covered.
    if held.len() == 2 && loss != Loss::default() { None } else { Some((generation, loss)) }
}
