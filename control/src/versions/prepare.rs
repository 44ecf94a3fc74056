//! Preparing a version on this node: fetch missing blobs, compile the files, and keep the result.
//!
//! A [`FileSet`] consists of the manifest of a pushed version and the tables that have been
//! replaced since.

use std::{collections::BTreeMap, sync::Arc};

use ppsw_base::{NodeId, Review, units::millis};
use ppsw_proto::control as pb;
use tokio::task::spawn_blocking;

use super::{
    Files, VersionError,
    manifest::Manifest,
    transfer::{self, TransferError},
};
use crate::{
    context::Context,
    hooks::{CompileError, Compiled},
    limits,
    state::{BlobHash, FileSet},
};

/// Why a version could not be prepared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PrepareError {
    /// The files have errors, on every node.
    Refused(Vec<String>),
    /// This node cannot prepare it now.
    Unable(String),
}

impl From<PrepareError> for VersionError {
    fn from(error: PrepareError) -> Self {
        match error {
            PrepareError::Refused(lines) => Self::Refused { lines, forcible: false },
            PrepareError::Unable(why) => Self::Unable(why),
        }
    }
}

impl From<TransferError> for PrepareError {
    fn from(error: TransferError) -> Self {
        Self::Unable(error.to_string())
    }
}

impl From<CompileError> for PrepareError {
    fn from(error: CompileError) -> Self {
        match error {
            CompileError::Wrong(mut lines) => {
                lines.truncate(limits::REFUSAL_LINES_MAX);
                Self::Refused(lines)
            }
            CompileError::Unread(why) => Self::Unable(why),
        }
    }
}

/// A compiled configuration, and the number of bytes that were fetched for it.
pub(crate) struct Prepared {
    pub(crate) compiled: Arc<dyn Compiled>,
    pub(crate) fetched: u64,
}

/// Compiles a file set, and keeps the result for its activation. Missing blobs are fetched from
/// `preferred_node`, or else from any member. All blobs are durable afterwards.
pub(crate) async fn prepare(
    context: &Arc<Context>,
    file_set: &FileSet,
    preferred_node: Option<NodeId>,
    review: Review,
) -> Result<Prepared, PrepareError> {
    let store = &context.store;
    let _one_at_a_time = store.compiling.lock().await;
    let now = context.clock.instant();
    store.remove_expired(now);
    if let Some(compiled) = store.get_ready(file_set) {
        return Ok(Prepared { compiled, fetched: 0 });
    }

    let mut fetched = 0;
    // If the first try finds a damaged blob, it removes it, and the second one fetches it again.
    for is_last_try in [false, true] {
        let (manifest, bytes) = manifest(context, file_set.manifest, preferred_node).await?;
        fetched += bytes;
        let files = manifest.with(&file_set.changes);
        let hashes = files.values().copied().chain(manifest.original_hashes()).collect();
        fetched += transfer::fetch(context, hashes, preferred_node).await?;
        let separate = Some(file_set.changes.keys().cloned().collect());
        let files = Files { separate, ..compiler_input(context, files, review.clone()) };
        match context.hooks.compile(files).await {
            Ok(compiled) => {
                store.insert_ready(
                    file_set.clone(),
                    Arc::clone(&compiled),
                    context.clock.instant(),
                );
                return Ok(Prepared { compiled, fetched });
            }
            Err(CompileError::Unread(_)) if !is_last_try => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(PrepareError::Unable(
        "files of the version are still damaged after they were fetched again".to_owned(),
    ))
}

/// Compiles the version whose manifest has this hash, without later changes of its tables.
pub(super) async fn compile_as_pushed(
    context: &Arc<Context>,
    hash: BlobHash,
) -> Result<Arc<dyn Compiled>, PrepareError> {
    compile_for_examination(context, &FileSet { manifest: hash, changes: BTreeMap::new() }).await
}

/// Compiles files that will not become active, so the result is not kept for an activation.
pub(super) async fn compile_for_examination(
    context: &Arc<Context>,
    file_set: &FileSet,
) -> Result<Arc<dyn Compiled>, PrepareError> {
    let files = manifest(context, file_set.manifest, None).await?.0.with(&file_set.changes);
    let hashes = files.values().copied().collect();
    transfer::fetch(context, hashes, None).await?;
    let _one_at_a_time = context.store.compiling.lock().await;
    Ok(context.hooks.compile(compiler_input(context, files, Review::Done)).await?)
}

/// Returns the manifest with this hash, and the number of bytes that were fetched for it.
pub(crate) async fn manifest(
    context: &Arc<Context>,
    hash: BlobHash,
    preferred_node: Option<NodeId>,
) -> Result<(Arc<Manifest>, u64), PrepareError> {
    if let Some(cached) = context.store.manifests.get(&hash) {
        return Ok((cached, 0));
    }
    let mut fetched = 0;
    // Reading a damaged blob removes it, so the second try fetches it again.
    for _ in 0..2 {
        fetched += transfer::fetch(context, vec![hash], preferred_node).await?;
        if let Ok(encoded) = read_local_blob(context, hash).await {
            let manifest = Manifest::decode(&encoded)
                .map_err(|error| PrepareError::Unable(error.to_string()))?;
            return Ok((context.store.manifests.insert(hash, manifest), fetched));
        }
    }
    Err(PrepareError::Unable("the list of the version's files cannot be read".to_owned()))
}

/// Reads and checks a blob without blocking the runtime.
pub(crate) async fn read_local_blob(
    context: &Context,
    hash: BlobHash,
) -> Result<Vec<u8>, TransferError> {
    let blobs = context.store.blobs.clone();
    let content = spawn_blocking(move || blobs.read(&hash)).await??;
    Ok(content)
}

fn compiler_input(context: &Context, files: BTreeMap<String, BlobHash>, review: Review) -> Files {
    let paths = files.into_iter().collect();
    Files { paths, separate: None, review, blobs: context.store.blobs.clone() }
}

/// Handles another node's request to fetch blobs and prepare a version.
pub(crate) async fn answer(
    context: &Arc<Context>,
    request: pb::PrepareRequest,
) -> pb::prepare_reply::Result {
    use pb::prepare_reply::Result as PrepareResult;
    let started_at = context.clock.instant();
    let blobs = request.blobs.iter().filter_map(|hash| BlobHash::from_bytes(hash)).collect();
    if let Err(error) = transfer::fetch(context, blobs, Some(request.from)).await {
        return PrepareResult::Unable(error.to_string());
    }
    // A request without a manifest only wants its blobs stored.
    if request.manifest.is_empty() && !request.blobs.is_empty() {
        return PrepareResult::Prepared(pb::Prepared::default());
    }

    let Some(file_set) = requested_file_set(&request) else {
        return PrepareResult::Unable("the request has no valid hashes".to_owned());
    };
    match prepare(context, &file_set, Some(request.from), Review::Done).await {
        Ok(Prepared { compiled, fetched }) => {
            let took = context.elapsed(started_at);
            metrics::histogram!("ppsw_tables_prepare_seconds").record(took.as_secs_f64());
            PrepareResult::Prepared(pb::Prepared {
                entries: compiled.entries(),
                fetched_bytes: fetched,
                took_ms: millis(took),
            })
        }
        Err(PrepareError::Refused(lines)) => PrepareResult::Refused(lines.join("\n")),
        Err(PrepareError::Unable(why)) => PrepareResult::Unable(why),
    }
}

/// Returns the files that a request names, or `None` if one of its hashes is invalid.
pub(super) fn requested_file_set(request: &pb::PrepareRequest) -> Option<FileSet> {
    let changes = request
        .changes
        .iter()
        .map(|file| Some((file.path.clone(), BlobHash::from_bytes(&file.sha256)?)))
        .collect::<Option<_>>()?;
    Some(FileSet { manifest: BlobHash::from_bytes(&request.manifest)?, changes })
}
