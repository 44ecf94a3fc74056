//! Preparing a version on this node: fetch missing blobs, compile the files, and keep the result.

use std::{collections::BTreeMap, sync::Arc};

use ppsw_base::{NodeId, Review};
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
/// `first`, or else from any member. All blobs are durable afterwards.
pub(crate) async fn prepare(
    context: &Arc<Context>,
    file_set: &FileSet,
    first: Option<NodeId>,
    review: Review,
) -> Result<Prepared, PrepareError> {
    let store = &context.store;
    let _one_at_a_time = store.compiling.lock().await;
    let now = context.clock.instant();
    store.remove_expired(now);
    if let Some(compiled) = store.ready(file_set) {
        return Ok(Prepared { compiled, fetched: 0 });
    }

    let mut fetched = 0;
    // If the first try finds a damaged blob, it removes it, and the second one fetches it again.
    for is_last_try in [false, true] {
        let (manifest, bytes) = manifest(context, file_set.manifest, first).await?;
        fetched += bytes;
        let files = manifest.with(&file_set.changes);
        let hashes = files.values().copied().collect();
        fetched += transfer::fetch(context, hashes, first).await?;
        let separate = Some(file_set.changes.keys().cloned().collect());
        let files = Files { separate, ..files_of(context, files, review.clone()) };
        match context.hooks.compile(files).await {
            Ok(compiled) => {
                store.put(file_set.clone(), Arc::clone(&compiled), context.clock.instant());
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

/// Compiles a version as it was pushed, only to examine it.
pub(super) async fn as_pushed(
    context: &Arc<Context>,
    hash: BlobHash,
) -> Result<Arc<dyn Compiled>, PrepareError> {
    let _one_at_a_time = context.store.compiling.lock().await;
    let files = manifest(context, hash, None).await?.0.with(&BTreeMap::new());
    let hashes = files.values().copied().collect();
    transfer::fetch(context, hashes, None).await?;
    Ok(context.hooks.compile(files_of(context, files, Review::Done)).await?)
}

/// Returns the manifest with this hash, and the number of bytes that were fetched for it.
pub(crate) async fn manifest(
    context: &Arc<Context>,
    hash: BlobHash,
    first: Option<NodeId>,
) -> Result<(Arc<Manifest>, u64), PrepareError> {
    if let Some(known) = context.store.manifests.get(&hash) {
        return Ok((known, 0));
    }
    let mut fetched = 0;
    // Reading a damaged blob removes it, so the second try fetches it again.
    for _ in 0..2 {
        fetched += transfer::fetch(context, vec![hash], first).await?;
        if let Ok(encoded) = read(context, hash).await {
            let manifest = Manifest::decode(&encoded)
                .map_err(|error| PrepareError::Unable(error.to_string()))?;
            return Ok((context.store.manifests.keep(hash, manifest), fetched));
        }
    }
    Err(PrepareError::Unable("the list of the version's files cannot be read".to_owned()))
}

/// Reads and checks a blob without blocking the runtime.
pub(crate) async fn read(context: &Context, hash: BlobHash) -> Result<Vec<u8>, TransferError> {
    let blobs = context.store.blobs.clone();
    let content = spawn_blocking(move || blobs.read(&hash)).await??;
    Ok(content)
}

fn files_of(context: &Context, files: BTreeMap<String, BlobHash>, review: Review) -> Files {
    let paths = files.into_iter().collect();
    Files { paths, separate: None, review, blobs: context.store.blobs.clone() }
}

/// Answers the request of another node.
pub(crate) async fn answer(
    context: &Arc<Context>,
    request: pb::PrepareRequest,
) -> pb::prepare_reply::Result {
    use pb::prepare_reply::Result as Wire;
    let begun = context.clock.instant();
    let blobs = request.blobs.iter().filter_map(|hash| BlobHash::from_bytes(hash)).collect();
    if let Err(error) = transfer::fetch(context, blobs, Some(request.from)).await {
        return Wire::Unable(error.to_string());
    }
    // A request without a manifest only wants its blobs stored.
    if request.manifest.is_empty() && !request.blobs.is_empty() {
        return Wire::Prepared(pb::Prepared::default());
    }

    let Some(file_set) = file_set(&request) else {
        return Wire::Unable("the request has no valid hashes".to_owned());
    };
    match prepare(context, &file_set, Some(request.from), Review::Done).await {
        Ok(Prepared { compiled, fetched }) => {
            let took = context.elapsed(begun);
            metrics::histogram!("ppsw_tables_prepare_seconds").record(took.as_secs_f64());
            Wire::Prepared(pb::Prepared {
                entries: compiled.entries(),
                fetched_bytes: fetched,
                took_ms: u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
            })
        }
        Err(PrepareError::Refused(lines)) => Wire::Refused(lines.join("\n")),
        Err(PrepareError::Unable(why)) => Wire::Unable(why),
    }
}

/// Returns the files that a request names, or `None` if one of its hashes is invalid.
pub(super) fn file_set(request: &pb::PrepareRequest) -> Option<FileSet> {
    let changes = request
        .changes
        .iter()
        .map(|file| Some((file.path.clone(), BlobHash::from_bytes(&file.sha256)?)))
        .collect::<Option<_>>()?;
    Some(FileSet { manifest: BlobHash::from_bytes(&request.manifest)?, changes })
}
