//! Reads the active files. They have three layers: the pushed version, the tables that have been
//! replaced since, and the edits of the journal on top.
//!
//! Files are stored as blobs. The manifest maps paths to blobs for the first layer, and the listing
//! does so for the second.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use ppsw_proto::control as pb;
use tokio::task::spawn_blocking;

use super::{
    File, VersionError, apply_edits, listing::Listing, manifest::Manifest, prepare, transfer,
};
use crate::{
    context::Context,
    state::{BlobHash, FileSet, Refusal, State},
};

/// A domain or list exists for as long as it has at least one of these tables.
pub(crate) const MAIN_TABLES: [&str; 4] = ["aliases", "members", "moderators", "managers"];

/// The active files in one state of the cluster.
pub(crate) struct ActiveFiles {
    pub(crate) state: Arc<State>,
    manifest_hash: BlobHash,
    pub(crate) manifest: Arc<Manifest>,
    pub(crate) listing: Arc<Listing>,
}

impl ActiveFiles {
    /// Loads the manifest and the listing of a state.
    ///
    /// # Errors
    /// If nothing was pushed yet, or no node has the lists of the files.
    pub(crate) async fn of(
        context: &Arc<Context>,
        state: Arc<State>,
    ) -> Result<Self, VersionError> {
        let versions = &state.versions;
        let manifest_hash = versions
            .manifest(versions.active)
            .ok_or_else(|| VersionError::refused(Refusal::NothingPushed))?;
        let (manifest, _) = prepare::manifest(context, manifest_hash, None).await?;
        let listing = match versions.listing {
            Some(hash) => load_listing(context, hash).await?,
            // Until there is a listing, the state itself names the replaced tables.
            None => Arc::new(Listing(versions.changes.clone())),
        };
        Ok(Self { state, manifest_hash, manifest, listing })
    }

    /// Returns the first two layers, which are compiled together. The edits of the journal are
    /// applied to the compiled configuration afterwards.
    pub(crate) fn file_set(&self) -> FileSet {
        self.file_set_with(&self.listing)
    }

    /// Returns the file set that would result if `listing` replaced the active listing.
    pub(crate) fn file_set_with(&self, listing: &Listing) -> FileSet {
        FileSet { manifest: self.manifest_hash, changes: listing.hashes() }
    }

    /// Returns the file to which the edits of a table apply. Unless the listing has the table, its
    /// first edit pins that file, so that a later push does not replace it.
    pub(crate) fn base(&self, path: &str) -> Option<BlobHash> {
        self.listing.get(path).or_else(|| match self.state.journal.of(path).next() {
            Some(first_edit) => BlobHash::from_bytes(&first_edit.base),
            None => self.manifest.get(path),
        })
    }

    /// Whether the journal has an edit of this table.
    pub(crate) fn is_edited(&self, path: &str) -> bool {
        self.state.journal.of(path).next().is_some()
    }

    /// Returns the tables with edits, and who has made the last one of each.
    pub(crate) fn edited(&self) -> BTreeMap<&str, Option<&pb::Credit>> {
        let mut edited = BTreeMap::new();
        for edit in self.state.journal.since(0) {
            edited.extend(
                edit.tables.iter().map(|table| (table.path.as_str(), edit.credit.as_ref())),
            );
        }
        edited
    }

    /// Returns the tables that were replaced or edited separately from a push. A later push does
    /// not replace them.
    pub(crate) fn separate_tables(&self) -> BTreeSet<&str> {
        self.listing.0.keys().map(String::as_str).chain(self.edited().into_keys()).collect()
    }

    /// Whether `manifest` or the `separate` tables define a domain or list. `owner` is its
    /// directory, such as `lists/staff`.
    pub(crate) fn exists(owner: &str, manifest: &Manifest, separate: &BTreeSet<&str>) -> bool {
        let mut paths = MAIN_TABLES.iter().map(|table| format!("{owner}/{table}"));
        paths.any(|path| manifest.get(&path).is_some() || separate.contains(path.as_str()))
    }

    /// Returns the content of a file. `None` if there is none at this path.
    pub(crate) async fn read(
        &self,
        context: &Arc<Context>,
        path: &str,
    ) -> Result<Option<Bytes>, VersionError> {
        self.read_with(context, path, None).await
    }

    /// Returns the content of a file after the edits of the journal and then `extra_edit`, if any.
    pub(crate) async fn read_with(
        &self,
        context: &Arc<Context>,
        path: &str,
        extra_edit: Option<&pb::TableEdit>,
    ) -> Result<Option<Bytes>, VersionError> {
        let base = match self.base(path) {
            Some(hash) => Some(read(context, hash).await?),
            None => None,
        };
        if extra_edit.is_none() && !self.is_edited(path) {
            return Ok(base);
        }

        let journal = Arc::clone(&self.state.journal);
        let path = path.to_owned();
        let extra_edit = extra_edit.cloned();
        let text = blocking(move || {
            let edits: Vec<_> = journal.of(&path).chain(&extra_edit).collect();
            apply_edits(&String::from_utf8_lossy(&base.unwrap_or_default()), &edits)
        });
        Ok(Some(text.await?.into()))
    }

    /// Returns the hash of a file's content.
    pub(crate) async fn hash(
        &self,
        context: &Arc<Context>,
        path: &str,
    ) -> Result<Option<BlobHash>, VersionError> {
        if !self.is_edited(path) {
            return Ok(self.base(path));
        }
        Ok(self.read(context, path).await?.map(|content| BlobHash::of(&content)))
    }

    /// Describes a table with a new content, for a listing.
    pub(crate) fn describe(
        &self,
        path: &str,
        content: &[u8],
        entries: u64,
        credit: Option<&pb::Credit>,
    ) -> pb::ChangedPath {
        pb::ChangedPath {
            path: path.to_owned(),
            sha256: BlobHash::of(content).to_bytes(),
            bytes: content.len() as u64,
            entries,
            source: pb::Source::Edit.into(),
            credit: credit.cloned(),
            generation: self.state.versions.generation,
        }
    }
}

/// Returns the listing with this hash, from the cache or else from its blob.
pub(super) async fn load_listing(
    context: &Arc<Context>,
    hash: BlobHash,
) -> Result<Arc<Listing>, VersionError> {
    if let Some(cached) = context.store.listings.get(&hash) {
        return Ok(cached);
    }
    let encoded = read(context, hash).await?;
    let listing = blocking(move || Listing::decode(&encoded)).await?;
    let listing = listing.map_err(|error| VersionError::Unable(error.to_string()))?;
    Ok(context.store.listings.insert(hash, listing))
}

/// Returns an active file. `None` if there is none at this path.
pub(crate) async fn one(context: &Arc<Context>, path: &str) -> Result<Option<File>, VersionError> {
    let state = context.state();
    if !state.versions.any() {
        return Ok(None);
    }
    let files = ActiveFiles::of(context, state).await?;
    let Some(content) = files.read(context, path).await? else { return Ok(None) };
    let changed = files.listing.0.contains_key(path) || files.is_edited(path);
    Ok(Some(File { path: path.to_owned(), hash: BlobHash::of(&content), content, changed }))
}

/// Reads a blob, and fetches it from another node if it is missing or damaged.
pub(crate) async fn read(context: &Arc<Context>, hash: BlobHash) -> Result<Bytes, VersionError> {
    if let Ok(content) = prepare::read_local_blob(context, hash).await {
        return Ok(content.into());
    }
    transfer::fetch(context, vec![hash], None).await?;
    let content = prepare::read_local_blob(context, hash).await?;
    Ok(content.into())
}

/// Stores blobs durably on this node.
pub(crate) async fn store(context: &Context, contents: Vec<Bytes>) -> Result<(), VersionError> {
    let blobs = context.store.blobs.clone();
    let now = context.now();
    let stored = blocking(move || {
        for content in contents {
            let hash = blobs.put(&content)?;
            // Only the side effect is needed: looking for a blob marks it as used, which protects
            // one that existed already from removal.
            blobs.missing([hash], now);
        }
        blobs.sync()
    });
    stored.await?.map_err(|error| VersionError::Unable(error.to_string()))
}

/// Runs CPU-heavy work, such as parsing a table, on the blocking pool so that mail is not delayed.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, VersionError> {
    spawn_blocking(work).await.map_err(|error| VersionError::Unable(error.to_string()))
}
