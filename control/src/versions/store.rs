//! The version store of a node: its blobs, compiled configurations, and the running version.
//!
//! The store connects the two halves of an activation. Preparing a version leaves its compiled
//! configuration here as *ready*. When the control group has activated the version, the node picks
//! that up without compiling again, and records it as *running*.

use std::{
    collections::VecDeque,
    io,
    path::Path,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ppsw_base::{MutexExt as _, UnixMs};
use tokio::sync::{Semaphore, watch};

use super::{blobs::Blobs, grace::baselines::Baselines, listing::Listing, manifest::Manifest};
use crate::{
    error::NotReady,
    hooks::Compiled,
    limits,
    state::{BlobHash, FileSet, State},
};

/// How many nodes may fetch blobs from this one at once. In a usual cluster, all others can.
const FETCHES_MAX: usize = 8;

/// How many compiled configurations may wait for their activation. Two pushes can be prepared
/// concurrently, and either may be the one that commits.
const READY_MAX: usize = 2;

/// How many manifests or listings stay in memory, which is enough for the active version and a
/// push. Each has some megabytes at most.
const DECODED_CACHE_MAX: usize = 3;

/// How long the cached table sizes are still used if there are newer edits. Measuring them again
/// takes as long as hundreds of edits.
const SIZES_AGE_MAX: Duration = Duration::from_secs(30);

/// The last blobs of one kind that were decoded.
#[derive(Default)]
pub(crate) struct DecodedCache<T>(Mutex<VecDeque<(BlobHash, Arc<T>)>>);

impl<T> DecodedCache<T> {
    pub(crate) fn get(&self, hash: &BlobHash) -> Option<Arc<T>> {
        self.0
            .locked()
            .iter()
            .find(|(cached_hash, _)| cached_hash == hash)
            .map(|(_, value)| Arc::clone(value))
    }

    /// Adds a value, and drops the oldest one if there are too many.
    pub(crate) fn insert(&self, hash: BlobHash, value: T) -> Arc<T> {
        let value = Arc::new(value);
        let mut cache = self.0.locked();
        cache.push_back((hash, Arc::clone(&value)));
        if cache.len() > DECODED_CACHE_MAX {
            cache.pop_front();
        }
        value
    }
}

/// The version store of a node.
pub(crate) struct VersionStore {
    pub(crate) blobs: Blobs,
    /// Compiled configurations that are not active, newest last.
    ready: Mutex<Vec<ReadyConfiguration>>,
    running: watch::Sender<RunningVersion>,
    /// The configurations that recent changes have replaced.
    pub(crate) baselines: Baselines,
    /// Whether it is known which configuration this node has to run.
    settled: watch::Sender<bool>,
    pub(crate) manifests: DecodedCache<Manifest>,
    pub(crate) listings: DecodedCache<Listing>,
    /// Cached because every node asks for them each second, and there may be many tables.
    sizes: Mutex<Option<CachedSizes>>,
    /// Why this node does not run the active version.
    error: Mutex<Option<String>>,
    /// Held while a configuration is compiled, because several at once would need too much memory.
    pub(crate) compiling: tokio::sync::Mutex<()>,
    /// Held during a push, rollback or change on this node.
    pub(crate) coordinating: tokio::sync::Mutex<()>,
    /// Limits the simultaneous uploads from operators.
    pub(crate) uploads: Arc<Semaphore>,
    /// Limits the simultaneous downloads by other nodes.
    pub(crate) fetches: Arc<Semaphore>,
}

/// The sizes of the tables, with the generation, edit number and time at which they were measured.
struct CachedSizes {
    generation: u64,
    edit: u64,
    measured: Instant,
    sizes: Sizes,
}

/// A compiled configuration that waits for its activation.
struct ReadyConfiguration {
    file_set: FileSet,
    compiled: Arc<dyn Compiled>,
    since: Instant,
}

/// The running version. Generation 0 stands for the directory of the node's own configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RunningVersion {
    pub(crate) generation: u64,
    pub(crate) version: u64,
    pub(crate) file_set: Option<Arc<FileSet>>,
    /// The listing from which the changes in `file_set` come, if that is known.
    pub(crate) listing: Option<BlobHash>,
    /// The number of the last edit that was applied.
    pub(crate) edit: u64,
    pub(crate) since: UnixMs,
}

/// Size of the tables in the running configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sizes {
    pub(crate) tables: u64,
    pub(crate) entries: u64,
    /// The memory that the tables need.
    pub(crate) bytes: u64,
}

impl Sizes {
    fn of(compiled: &dyn Compiled) -> Self {
        let tables = compiled.tables();
        Self {
            tables: tables.len() as u64,
            entries: tables.iter().map(|(_, entries)| entries).sum(),
            bytes: compiled.bytes(),
        }
    }
}

impl VersionStore {
    /// # Errors
    /// If the blobs cannot be opened.
    pub(crate) fn open(data: &Path) -> io::Result<Self> {
        Ok(Self {
            blobs: Blobs::open(data)?,
            ready: Mutex::default(),
            running: watch::Sender::default(),
            baselines: Baselines::default(),
            settled: watch::Sender::default(),
            manifests: DecodedCache::default(),
            listings: DecodedCache::default(),
            sizes: Mutex::default(),
            error: Mutex::default(),
            compiling: tokio::sync::Mutex::default(),
            coordinating: tokio::sync::Mutex::default(),
            uploads: Arc::new(Semaphore::new(limits::UPLOADS_MAX)),
            fetches: Arc::new(Semaphore::new(FETCHES_MAX)),
        })
    }

    /// Returns the compiled configuration of a file set, if it is waiting for its activation.
    pub(crate) fn get_ready(&self, file_set: &FileSet) -> Option<Arc<dyn Compiled>> {
        let ready = self.ready.locked();
        ready
            .iter()
            .find(|entry| entry.file_set == *file_set)
            .map(|entry| Arc::clone(&entry.compiled))
    }

    /// Keeps a compiled configuration for its activation, and drops the oldest if there are too
    /// many.
    pub(crate) fn insert_ready(
        &self,
        file_set: FileSet,
        compiled: Arc<dyn Compiled>,
        now: Instant,
    ) {
        let mut ready = self.ready.locked();
        ready.retain(|entry| entry.file_set != file_set);
        ready.push(ReadyConfiguration { file_set, compiled, since: now });
        if ready.len() > READY_MAX {
            ready.remove(0);
        }
    }

    /// Removes configurations that have expired or are active now.
    pub(crate) fn remove_expired(&self, now: Instant) {
        let running = self.running.borrow().file_set.clone();
        let mut ready = self.ready.locked();
        ready.retain(|entry| {
            let fresh = now.saturating_duration_since(entry.since) < limits::PREPARED_LIFETIME;
            fresh && Some(&entry.file_set) != running.as_deref()
        });
    }

    pub(crate) fn running(&self) -> RunningVersion {
        self.running.borrow().clone()
    }

    /// Waits until this node has applied an edit.
    pub(crate) async fn until_edit(&self, number: u64) {
        // The sender lives in `self`, so this only ends with a value.
        let _ = self.running.subscribe().wait_for(|running| running.edit >= number).await;
    }

    /// Waits until this node runs a generation or a later one.
    pub(crate) async fn until_generation(&self, generation: u64) {
        // The sender lives in `self`, so this only ends with a value.
        let _ = self.running.subscribe().wait_for(|running| running.generation >= generation).await;
    }

    /// Reports that it is known which configuration this node has to run.
    pub(crate) fn settle(&self) {
        // Only the first call wakes the waiting tasks.
        self.settled.send_if_modified(|settled| !std::mem::replace(settled, true));
    }

    /// Waits until [`Self::settle`] has been called.
    pub(crate) async fn settled(&self) {
        // The sender lives in `self`, so this only ends with a value.
        let _ = self.settled.subscribe().wait_for(|settled| *settled).await;
    }

    /// Reports that the node has switched to a version.
    pub(crate) fn set_running(&self, running: RunningVersion) {
        self.running.send_replace(running);
        self.set_error(None);
    }

    /// Returns the size of the tables in the running configuration.
    pub(crate) fn sizes(&self, running: Option<&dyn Compiled>, now: Instant) -> Sizes {
        let RunningVersion { generation, edit, .. } = self.running();
        let mut cache = self.sizes.locked();
        // Generation 0 is not cached, because the files in the node's own directory can change.
        if let Some(cached) = &*cache
            && cached.generation == generation
            && generation > 0
        {
            let age = now.saturating_duration_since(cached.measured);
            if cached.edit == edit || age < SIZES_AGE_MAX {
                return cached.sizes;
            }
        }

        let sizes = running.map(Sizes::of).unwrap_or_default();
        *cache = Some(CachedSizes { generation, edit, measured: now, sizes });
        sizes
    }

    /// Sets why this node does not run the active version.
    pub(crate) fn set_error(&self, error: Option<String>) {
        *self.error.locked() = error;
    }

    pub(crate) fn error(&self) -> Option<String> {
        self.error.locked().clone()
    }

    /// Explains the difference if this node does not run the active version.
    pub(crate) fn behind(&self, state: &State) -> Option<NotReady> {
        let active = &state.versions;
        let running = self.running.borrow();
        if !active.any() || running.generation == active.generation {
            return None;
        }
        let own = match running.generation {
            0 => "its own configuration's directory".to_owned(),
            generation => format!("version {} (generation {generation})", running.version),
        };
        let difference = format!(
            "runs {own} of policy and tables, but version {} (generation {}) is active",
            active.active, active.generation
        );
        Some(NotReady::Behind { difference, error: self.error() })
    }
}
