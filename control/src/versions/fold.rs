//! Background task of the control group's leader, which writes the edits of the journal into the
//! files of their tables. The content of the tables stays the same, so there is no new generation.
//!
//! This is called *folding*, and keeps the journal small, which is part of the replicated state.
//! The new files are stored as blobs. So is the listing.

use std::{sync::Arc, time::Duration};

use ppsw_base::{Review, levels::JOURNAL_LEVEL};
use ppsw_proto::control::{self as pb, command::Change};
use ppsw_spool::ticks;
use tokio::time::sleep;

use super::{
    VersionError, edit,
    files::{self, ActiveFiles},
    listing::Listing,
    members,
};
use crate::{
    context::Context,
    limits,
    state::{BlobHash, State, is_history},
};

/// How often the leader looks at the journal.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The pause after a fold has failed.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The journal is folded at this size. A fold rewrites the whole listing, which is only worth it
/// for some hundred edits.
const FOLD_BYTES: usize = limits::JOURNAL_BYTES_MAX / 4;

/// A smaller journal is folded when its oldest edit has this age in milliseconds.
const FOLD_AGE_MS: u64 = 3_600_000;

/// Runs until the control plane stops.
pub(crate) async fn run(context: Arc<Context>) {
    let work = async {
        loop {
            ticks::pause(POLL_INTERVAL).await;
            let state = context.state();
            if context.control.leads()
                && is_due(&state, context.now().0)
                && let Err(error) = fold(&context, state).await
            {
                tracing::warn!(%error, "cannot write edits of tables into their files, trying again");
                sleep(RETRY_DELAY).await;
            }
        }
    };
    context.stop.run_until_cancelled(work).await;
}

/// Whether the journal should be folded now, and the feature level of the cluster allows it.
fn is_due(state: &State, now_ms: u64) -> bool {
    // The credit of an edit records who made it and when.
    let oldest_credit = state.journal.since(0).next().and_then(|edit| edit.credit.as_ref());
    // Older releases kept the list of changed tables in the state. A fold moves it into a listing.
    let needs_migration = !state.versions.changes.is_empty();
    let is_large = state.journal.bytes() >= FOLD_BYTES;
    let is_old = oldest_credit.is_some_and(|credit| credit.at_ms.abs_diff(now_ms) >= FOLD_AGE_MS);
    state.require_level(JOURNAL_LEVEL).is_ok() && (needs_migration || is_large || is_old)
}

/// Writes a new file for each edited table and a listing that names them, distributes these blobs,
/// and submits the command that switches to them.
async fn fold(context: &Arc<Context>, state: Arc<State>) -> Result<(), VersionError> {
    let files = ActiveFiles::of(context, state).await?;
    let mut listing = Listing::clone(&files.listing);
    let mut blobs = Vec::new();
    let mut hashes = Vec::new();
    for (path, credit) in files.edited() {
        let content = files.read(context, path).await?.unwrap_or_default();
        // If the table is the change history of a domain or list, its old lines are dropped.
        let content = edit::trimmed(context, path, content).await?;

        // Compiling validates the table and counts its entries. The history of a domain or list is
        // not used for mail, so it is not compiled.
        let mut entries = 0;
        if !is_history(path) {
            let running = edit::running(context)?;
            match edit::with_table(running, path, content.clone(), Review::Done).await {
                Ok(compiled) => entries = compiled.entries_of(path),
                // No node could apply these edits, and no version would compile with such a file.
                Err(error @ VersionError::Refused { .. }) => {
                    tracing::error!(path, %error, "dropping edits that together make a table invalid");
                    continue;
                }
                Err(error) => return Err(error),
            }
        }

        let table = files.describe(path, &content, entries, credit);
        hashes.extend(BlobHash::from_bytes(&table.sha256));
        listing.0.insert(path.to_owned(), table);
        blobs.push(content);
    }

    let encoded = files::blocking(move || listing.encode()).await?;
    let listing_hash = BlobHash::of(&encoded);
    hashes.push(listing_hash);
    blobs.push(encoded);
    files::store(context, blobs).await?;

    // The journal is the only durable copy of the edits until a majority has the files.
    members::prepare(context, &files.state, None, &hashes).await?;
    let generation = files.state.versions.generation;
    let command = Change::FoldEdits(pb::FoldEdits {
        generation,
        relist: Some(files.state.relist(listing_hash)),
    });
    let outcome = context.command_and_wait(command).await;
    outcome.map(drop).map_err(|error| VersionError::Unable(error.to_string()))
}
