//! Replaces or resets whole tables without a new version.
//!
//! Replacing a table adds it to the listing, and a *reset* (a content of `None`) takes it out. The
//! new contents are stored as blobs, compiled here and on the members, and then activated by one
//! command.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use ppsw_base::{Review, UnixMs, levels::JOURNAL_LEVEL};
use ppsw_proto::control::{self as pb, command::Change};

use super::{
    ActivationOutcome, NewContents, VersionError,
    activate::{self, TRIES, prepare_here, unchanged, up_to_date_state},
    checks, command_id,
    files::{self, ActiveFiles},
    grace,
    listing::Listing,
    people,
};
use crate::{
    context::Context,
    hooks::Compiled,
    limits,
    state::{BlobHash, State, is_table_path, level_of, owner_of, versions},
};

/// The new contents of tables, with `None` for a reset.
type ContentsByPath<'a> = BTreeMap<&'a str, Option<&'a Bytes>>;

/// Changes files. If another command is faster, it tries again unless the same files have changed.
pub(crate) async fn change(
    context: &Arc<Context>,
    new: NewContents,
) -> Result<ActivationOutcome, VersionError> {
    let _one_at_a_time = context.store.coordinating.lock().await;
    change_without_lock(context, new).await
}

/// Like [`change`], but does not take the `coordinating` lock, which the caller may hold already.
pub(super) async fn change_without_lock(
    context: &Arc<Context>,
    new: NewContents,
) -> Result<ActivationOutcome, VersionError> {
    let credit = pb::Credit {
        by: new.by.clone(),
        author: new.author.clone(),
        reason: new.reason.clone(),
        at_ms: context.now().0,
    };
    versions::check_credit(&credit).map_err(VersionError::refused)?;
    check_paths(context, &new)?;

    let blobs = new.files.iter().filter_map(|file| file.content.clone()).collect();
    files::store(context, blobs).await?;

    // All tries have the same id, so that the change is applied only once.
    let id = command_id();
    // The hashes at the first try, by which later tries notice changes of the same files.
    let mut first_hashes = None;
    for _ in 0..TRIES {
        let files = ActiveFiles::of(context, up_to_date_state(context).await?).await?;
        let mut current_hashes = BTreeMap::new();
        for file in &new.files {
            current_hashes.insert(file.path.clone(), files.hash(context, &file.path).await?);
        }
        checks::check_expected(&new.files, &current_hashes, first_hashes.as_ref(), &files.listing)?;
        first_hashes.get_or_insert(current_hashes);
        if let Some(outcome) = try_change(context, &files, &new, &credit, &id).await? {
            return Ok(outcome);
        }
    }
    Err(activate::gave_up())
}

/// Checks the number of files, and that each is a table which all members support.
fn check_paths(context: &Context, new: &NewContents) -> Result<(), VersionError> {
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
    context.state().require_level(level).map_err(VersionError::refused)
}

/// Makes one try at a change. Returns `None` if another change was faster.
async fn try_change(
    context: &Arc<Context>,
    files: &ActiveFiles,
    new: &NewContents,
    credit: &pb::Credit,
    id: &Bytes,
) -> Result<Option<ActivationOutcome>, VersionError> {
    let state = &files.state;
    let contents = effective_changes(files, new);
    if contents.is_empty() {
        return Ok(Some(unchanged(state)));
    }

    let mut listing = listing_after(files, &contents, new.source, credit)?;
    let file_set = files.file_set_with(&listing);
    let review = Review::New(contents.keys().map(|path| (*path).to_owned()).collect());
    let compiled = prepare_here(context, &file_set, review).await?;
    if !new.force {
        let lines = activate::shrunk(context, compiled.as_ref(), |path| {
            contents.contains_key(path) && new.files.iter().any(|file| file.path == path)
        });
        if !lines.is_empty() {
            return Err(VersionError::Refused { lines, forcible: true });
        }
    }

    let replaced: Vec<&str> = contents.keys().copied().collect();
    // Record the users who come or go, so that a new user inherits nothing from a former namesake.
    let cause = grace::cause_of_replacing(state, &replaced, context.now());
    let removed_passwords =
        people::before_files(context, files, &compiled, &replaced, credit, cause).await?;

    let paths = path_changes(&replaced, &mut listing, compiled.as_ref());
    let listing_hash = store_listing(context, state, listing).await?;

    let period = compiled.grace_period().unwrap_or_default();
    let baseline =
        grace::replaced_tables(context, files, &replaced, period, UnixMs(credit.at_ms)).await?;
    let mut blobs = Vec::from_iter(listing_hash);
    for file in baseline.iter().flat_map(|baseline| &baseline.edited) {
        blobs.extend(BlobHash::from_bytes(&file.sha256));
    }
    let grace = baseline.as_ref().and_then(|baseline| baseline.period.clone());

    let command = Change::ChangePaths(pb::ChangePaths {
        id: id.clone(),
        expected: state.versions.generation,
        credit: Some(credit.clone()),
        source: new.source.into(),
        paths,
        relist: listing_hash.map(|hash| state.relist(hash)),
        replaced: baseline,
    });
    let entries = compiled.entries();
    let done = activate::everywhere(context, state, &file_set, &blobs, command).await?;
    let done =
        done.map(|done| pb::ActivatedEverywhere { entries, removed_passwords, grace, ..done });
    Ok(done.map(ActivationOutcome::Activated))
}

/// Returns the listing with the replacements and resets of `contents` applied.
fn listing_after(
    files: &ActiveFiles,
    contents: &ContentsByPath<'_>,
    source: pb::Source,
    credit: &pb::Credit,
) -> Result<Listing, VersionError> {
    let state = &files.state;
    let mut listing = Listing::clone(&files.listing);
    for (path, content) in contents {
        state.check_fetched(path, source).map_err(VersionError::refused)?;
        listing.0.remove(*path);
        // The number of entries is filled in after the compilation.
        if let Some(content) = content {
            let table = pb::ChangedPath {
                source: source.into(),
                generation: state.versions.generation + 1,
                ..files.describe(path, content, 0, Some(credit))
            };
            listing.0.insert(table.path.clone(), table);
        }
    }
    Ok(listing)
}

/// Stores a listing as a blob. Returns `None` if some members are too old to know listings.
async fn store_listing(
    context: &Arc<Context>,
    state: &State,
    listing: Listing,
) -> Result<Option<BlobHash>, VersionError> {
    if state.require_level(JOURNAL_LEVEL).is_err() {
        return Ok(None);
    }
    let encoded = files::blocking(move || listing.encode()).await?;
    let hash = BlobHash::of(&encoded);
    files::store(context, vec![encoded]).await?;
    Ok(Some(hash))
}

/// Describes the replaced tables for the command, and stores their entry counts in the listing.
fn path_changes(
    replaced: &[&str],
    listing: &mut Listing,
    compiled: &dyn Compiled,
) -> Vec<pb::PathChange> {
    let mut changes = Vec::new();
    for &path in replaced {
        let mut change = pb::PathChange { path: path.to_owned(), ..pb::PathChange::default() };
        if let Some(table) = listing.0.get_mut(path) {
            table.entries = compiled.entries_of(path);
            change.sha256 = table.sha256.clone();
            change.bytes = table.bytes;
            change.entries = table.entries;
        }
        changes.push(change);
    }
    changes
}

/// Returns the new content of each file that really changes, by path, with `None` for a reset. If
/// a reset deletes a domain or list, all of its other tables are reset too.
fn effective_changes<'a>(files: &'a ActiveFiles, new: &'a NewContents) -> ContentsByPath<'a> {
    let mut contents = BTreeMap::new();
    // The loop updates this to the tables that will override the pushed version after the change.
    let mut overriding_tables = files.separate_tables();
    for file in &new.files {
        let path = file.path.as_str();
        let content = file.content.as_ref();
        let hash = content.map(|content| BlobHash::of(content));
        if files.is_edited(path) || files.listing.get(path) != hash {
            contents.insert(path, content);
        }
        match content {
            Some(_) => overriding_tables.insert(path),
            None => overriding_tables.remove(path),
        };
    }

    let deleted = deleted_owners(files, new, &overriding_tables);
    for path in overriding_tables {
        if owner_of(path).is_some_and(|owner| deleted.contains(owner)) {
            contents.insert(path, None);
        }
    }
    contents
}

/// Returns the owners (domains or lists) of reset tables that no remaining table defines.
fn deleted_owners<'a>(
    files: &ActiveFiles,
    new: &'a NewContents,
    overriding_tables: &BTreeSet<&str>,
) -> BTreeSet<&'a str> {
    let reset = new.files.iter().filter(|file| file.content.is_none());
    let mut owners: BTreeSet<&str> = reset.filter_map(|file| owner_of(&file.path)).collect();
    owners.retain(|owner| !ActiveFiles::exists(owner, &files.manifest, overriding_tables));
    owners
}
