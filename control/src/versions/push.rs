//! Pushes and rollbacks. They conflict with each other, but not with changes of single tables.
//!
//! Both take the same steps. This node compiles and checks the files. The members then prepare them
//! and assess their impact on mail, and one command activates the version. If a single table has
//! changed meanwhile, the command is refused and the steps are repeated.
//!
//! Tables that were changed without a push are called *separate*. They stay as they are, whichever
//! version becomes active.

use std::{collections::BTreeSet, sync::Arc};

use ppsw_base::{Review, levels::ORIGINALS_LEVEL, people::Cause};
use ppsw_proto::control::{self as pb, activate::Version as VersionChoice, command::Change};
use tokio::runtime::Handle;

use super::{
    ActivationOutcome, Expected, NewContent, NewContents, VersionError,
    activate::{self, TRIES, prepare_here, unchanged, up_to_date_state},
    assessed::Assessed,
    change, edit,
    files::{self, ActiveFiles},
    manifest::Manifest,
    people, prepare,
};
use crate::{
    context::Context,
    hooks::Compiled,
    limits,
    state::{BlobHash, FileSet, Refusal, State, is_bookkeeping, owner_of, versions},
};

/// How many deleted domains and lists one change cleans up. Each has fewer than ten tables.
const CLEANUP_BATCH_SIZE: usize = limits::CHANGE_PATHS_MAX / 10;

/// The most passwords, rights and networks that a rollback lists as valid again.
const REVIVED_MAX: usize = 1_000;

/// A push from an operator.
#[derive(Clone)]
pub(crate) struct Push {
    pub(crate) files: Vec<pb::FileRef>,
    /// The generation that was active when the push started.
    pub(crate) expected: u64,
    /// Who pushes, and why.
    pub(crate) credit: pb::Credit,
    /// Whether tables may shrink. If none does, it allows an open relay instead.
    pub(crate) force: bool,
    pub(crate) allow_open_relay: bool,
}

/// Creates a version from files whose blobs are on this node, and activates it.
pub(crate) async fn push(
    context: &Arc<Context>,
    mut push: Push,
) -> Result<ActivationOutcome, VersionError> {
    versions::check_credit(&push.credit).map_err(VersionError::refused)?;
    let manifest = Manifest::new(std::mem::take(&mut push.files))
        .map_err(|lines| VersionError::Refused { lines, forcible: false })?;
    let one_at_a_time = context.store.coordinating.lock().await;
    for _ in 0..TRIES {
        let state = up_to_date_state(context).await?;
        check_same_version(&state, push.expected)?;
        let previous_files = if state.versions.any() {
            Some(ActiveFiles::of(context, Arc::clone(&state)).await?)
        } else {
            None
        };
        let Some(outcome) =
            try_push(context, &state, previous_files.as_ref(), &manifest, &push).await?
        else {
            continue;
        };
        // The clean-up is a change, which takes this lock itself.
        drop(one_at_a_time);
        if let Some(previous_files) = &previous_files {
            remove_orphaned_tables(context, previous_files, &manifest, &push.credit).await;
        }
        return Ok(outcome);
    }
    Err(activate::gave_up())
}

/// Makes one try at a push. Returns `None` if a concurrent change has committed first. There are no
/// `previous_files` at the first push of a cluster.
async fn try_push(
    context: &Arc<Context>,
    state: &State,
    previous_files: Option<&ActiveFiles>,
    manifest: &Manifest,
    push: &Push,
) -> Result<Option<ActivationOutcome>, VersionError> {
    let encoded = manifest.encode();
    let hash = BlobHash::of(&encoded);
    let opens_relay = push.allow_open_relay && !state.versions.allows_open_relay();
    if state.versions.manifest(state.versions.active) == Some(hash) && !opens_relay {
        return Ok(Some(unchanged(state)));
    }

    if manifest.original_hashes().next().is_some() {
        state.require_level(ORIGINALS_LEVEL).map_err(VersionError::refused)?;
    }
    files::store(context, vec![encoded]).await?;
    let changes = previous_files.map(|files| files.listing.hashes()).unwrap_or_default();
    let file_set = FileSet { manifest: hash, changes };
    // Tables that were changed separately stay active, so their problems do not concern this push.
    let separate = previous_files.map(ActiveFiles::separate_tables).unwrap_or_default();
    let pushed_paths = manifest.paths().filter(|path| !separate.contains(path));
    let review = Review::New(pushed_paths.map(str::to_owned).collect());
    let compiled = prepare_here(context, &file_set, review).await?;

    // The objections are lines of text, one for each way in which the policy is an open relay.
    let mut open_relays = compiled.objections().await;
    open_relays.truncate(limits::REFUSAL_LINES_MAX);
    let objections = if push.allow_open_relay { Vec::new() } else { open_relays.clone() };
    if push.force {
        check_forced(context, state, compiled.as_ref(), &separate, manifest, objections)?;
    } else {
        check_shrinkage_and_open_relays(context, compiled.as_ref(), &separate, objections)?;
    }

    let entries = compiled.entries();
    // The version records whether a check was overruled. An open relay gets this far only with
    // `force` or `allow_open_relay`.
    let forced = push.force || !open_relays.is_empty();
    let allows_open_relay = Some(push.allow_open_relay || !open_relays.is_empty());
    let version = pb::NewVersion { forced, allows_open_relay, ..manifest.version(hash, entries) };
    // This future records the users that the push adds and removes, so that a new user inherits no
    // mail or rights from a former one of the same name. `Assessed::new` awaits it after the
    // members have prepared the files, and before it asks them how the push would affect mail.
    let record_people = async {
        let Some(files) = previous_files else { return Ok(Vec::new()) };
        people::before_files(context, files, &compiled, &[], &push.credit, Cause::Push).await
    };
    let assessed = Assessed::new(context, state, &file_set, &*compiled, &[], record_people).await?;
    let version = VersionChoice::Push(version);
    let activated =
        assessed.activate(context, state, version, &push.credit, Change::Activate).await?;

    let kept = previous_files.map(|files| overriding_tables(files, manifest)).unwrap_or_default();
    let Some(activated) = activated else { return Ok(None) };
    let activated = pb::ActivatedEverywhere { kept, entries, open_relays, ..activated };
    Ok(Some(ActivationOutcome::Activated(activated)))
}

/// Describes the tables that the push shrinks much, among those for which `counts` holds.
fn shrunk_tables(
    context: &Context,
    compiled: &dyn Compiled,
    separate: &BTreeSet<&str>,
    counts: impl Fn(&str) -> bool,
) -> Vec<String> {
    // Edits go on during the push, so the newest state says which tables have them.
    let journal = Arc::clone(&context.state().journal);
    let edited: BTreeSet<&str> = journal.tables_since(0).map(|table| table.path.as_str()).collect();
    // The push does not replace separate or edited tables, so it cannot be what shrinks them.
    // "Bookkeeping" tables, such as histories and bounce records, are written only by the cluster.
    activate::shrunk(context, compiled, |path| {
        !separate.contains(path) && !edited.contains(path) && !is_bookkeeping(path) && counts(path)
    })
}

/// Refuses to open a relay with a `--force` that a smaller table needs, because the operator has
/// probably given it for the table, and knows nothing of the relay.
fn check_forced(
    context: &Context,
    state: &State,
    compiled: &dyn Compiled,
    separate: &BTreeSet<&str>,
    manifest: &Manifest,
    open_relays: Vec<String>,
) -> Result<(), VersionError> {
    // A site that is open on purpose may give `--force` with every push.
    let may_be_open = state.versions.allows_open_relay() || !state.versions.any();
    if open_relays.is_empty() || may_be_open && !context.hooks.open_relays().is_empty() {
        return Ok(());
    }
    // Scripts that replace a whole policy by an open one remove tables, and must keep working.
    let pushed = BTreeSet::from_iter(manifest.paths());
    if shrunk_tables(context, compiled, separate, |path| pushed.contains(path)).is_empty() {
        return Ok(());
    }
    Err(VersionError::OpenRelay(open_relays))
}

/// Makes the checks that `--force` skips: no table that the push replaces may shrink much, and
/// there must be no `open_relays`.
fn check_shrinkage_and_open_relays(
    context: &Context,
    compiled: &dyn Compiled,
    separate: &BTreeSet<&str>,
    open_relays: Vec<String>,
) -> Result<(), VersionError> {
    let mut lines = shrunk_tables(context, compiled, separate, |_| true);
    if !lines.is_empty() {
        lines.extend(open_relays);
        lines.truncate(limits::REFUSAL_LINES_MAX);
        return Err(VersionError::Refused { lines, forcible: true });
    }
    if !open_relays.is_empty() {
        return Err(VersionError::OpenRelay(open_relays));
    }
    Ok(())
}

/// Activates an earlier version again. With `needs_confirmation`, it asks the operator instead if
/// that version has passwords, rights or networks that have been withdrawn since.
pub(crate) async fn roll_back(
    context: &Arc<Context>,
    version: u64,
    credit: pb::Credit,
    needs_confirmation: bool,
) -> Result<ActivationOutcome, VersionError> {
    versions::check_credit(&credit).map_err(VersionError::refused)?;
    let _one_at_a_time = context.store.coordinating.lock().await;
    let mut initial_generation = None;
    for _ in 0..TRIES {
        let files = ActiveFiles::of(context, up_to_date_state(context).await?).await?;
        // A retry must not override a push or rollback that happened after the first try.
        let generation = *initial_generation.get_or_insert(files.state.versions.generation);
        check_same_version(&files.state, generation)?;
        let outcome = try_roll_back(context, &files, version, &credit, needs_confirmation).await?;
        if let Some(outcome) = outcome {
            return Ok(outcome);
        }
    }
    Err(activate::gave_up())
}

/// Makes one try at a rollback. Returns `None` if a concurrent change has committed first.
async fn try_roll_back(
    context: &Arc<Context>,
    files: &ActiveFiles,
    version: u64,
    credit: &pb::Credit,
    needs_confirmation: bool,
) -> Result<Option<ActivationOutcome>, VersionError> {
    let state = &files.state;
    let Some(manifest) = state.versions.manifest(version) else {
        return Err(VersionError::refused(Refusal::UnknownVersion(version)));
    };
    if version == state.versions.active {
        return Ok(Some(unchanged(state)));
    }

    let file_set = FileSet { manifest, ..files.file_set() };
    // Shrunken tables and open relays were checked when the version was pushed.
    let compiled = prepare_here(context, &file_set, Review::Stored).await?;
    let entries = compiled.entries();
    let revived = revived_access(context, state, &compiled).await?;
    if needs_confirmation && !revived.items.is_empty() {
        return Ok(Some(ActivationOutcome::Unconfirmed(revived)));
    }

    // A user name may have passed to another person since the version was pushed. The time of that
    // push identifies the earlier owner, who gets the name back in two steps. `record_people` marks
    // the name as changing hands, so that it belongs to neither person during the switch, and
    // `restore_former_owners` completes the handover once the version is active.
    let push_credit = state.versions.kept.get(&version).and_then(|it| it.credit.as_ref());
    let cause = Cause::Rollback { pushed_ms: push_credit.map_or(0, |it| it.at_ms) };
    let record_people = people::before_files(context, files, &compiled, &[], credit, cause);
    let assessed = Assessed::new(context, state, &file_set, &*compiled, &[], record_people).await?;
    let kept = overriding_tables(files, &prepare::manifest(context, manifest, None).await?.0);
    let choice = VersionChoice::Rollback(version);
    let activated = assessed.activate(context, state, choice, credit, Change::Activate).await?;
    let Some(mut activated) = activated else { return Ok(None) };

    // Mail is withheld if its address passes to another person. It was counted before the
    // former owners get their names back below, so the count would mislead the operator.
    if let Some(queued) = activated.impact.as_mut().and_then(|impact| impact.queued.as_mut()) {
        queued.withheld = 0;
    }
    restore_former_owners(context, compiled, version, credit).await?;
    let activated = pb::ActivatedEverywhere { kept, entries, revived: Some(revived), ..activated };
    Ok(Some(ActivationOutcome::Activated(activated)))
}

/// Gives user names back to those who had them in a version that has become active again.
async fn restore_former_owners(
    context: &Arc<Context>,
    compiled: Arc<dyn Compiled>,
    version: u64,
    credit: &pb::Credit,
) -> Result<(), VersionError> {
    let recorded = people::record(context, compiled, Vec::new(), credit, Cause::RolledBack);
    recorded.await.map_err(|error| {
        VersionError::Unable(format!(
            "version {version} is active, but names that have changed hands since then may \
             need `ppswctl user restore`: {error}"
        ))
    })
}

/// Lists the withdrawn passwords, rights and relay networks that `earlier` would make valid again.
async fn revived_access(
    context: &Arc<Context>,
    state: &Arc<State>,
    earlier: &Arc<dyn Compiled>,
) -> Result<pb::RevivedAccess, VersionError> {
    let earlier = edit::with_journal(context, state, Arc::clone(earlier)).await?;
    let running = edit::running(context)?;
    let runtime = Handle::current();
    let mut items =
        files::blocking(move || runtime.block_on(running.revived_by(&*earlier))).await?;
    let omitted = items.len().saturating_sub(REVIVED_MAX) as u64;
    items.truncate(REVIVED_MAX);
    Ok(pb::RevivedAccess { items, omitted })
}

/// Refuses to go on if there was a push or a rollback after a generation.
///
/// Changes of single tables also raise the generation, but are no conflict, because they stay in
/// force under any version.
fn check_same_version(state: &State, generation: u64) -> Result<(), VersionError> {
    if state.versions.is_same_version(generation) {
        return Ok(());
    }
    // The generations differ here, so this always fails. Its error describes the latest activation.
    state.versions.check_generation(generation).map_err(VersionError::refused)
}

/// Returns the tables that stay active although a version has another content for them.
fn overriding_tables(files: &ActiveFiles, manifest: &Manifest) -> Vec<String> {
    let edited = files.edited();
    files
        .separate_tables()
        .into_iter()
        .filter(|path| !is_bookkeeping(path))
        .filter(|path| edited.contains_key(path) || files.listing.get(path) != manifest.get(path))
        .map(str::to_owned)
        .collect()
}

/// Removes the settings, tokens and history of the domains and lists that a push has deleted.
async fn remove_orphaned_tables(
    context: &Arc<Context>,
    previous_files: &ActiveFiles,
    manifest: &Manifest,
    credit: &pb::Credit,
) {
    let separate = previous_files.separate_tables();
    let owners: BTreeSet<&str> = separate.iter().filter_map(|path| owner_of(path)).collect();
    let deleted: Vec<&str> = owners
        .into_iter()
        .filter(|owner| ActiveFiles::exists(owner, &previous_files.manifest, &separate))
        .filter(|owner| !ActiveFiles::exists(owner, manifest, &separate))
        .collect();

    for owners in deleted.chunks(CLEANUP_BATCH_SIZE) {
        let cleanup = cleanup_change(owners, credit);
        if let Err(error) = change::change(context, cleanup).await {
            tracing::error!(
                ?owners,
                %error,
                "cannot remove the remaining tables of deleted domains or lists: use `ppswctl lists reset` or \
                 `ppswctl domains reset`"
            );
        }
    }
}

/// Returns the change that removes the tables of `owners`, which are deleted domains and lists.
fn cleanup_change(owners: &[&str], credit: &pb::Credit) -> NewContents {
    // A content of `None` resets a table to that of the pushed version. If its domain or list does
    // not exist afterwards, `change` removes all its other tables too, so naming one is enough. The
    // `managers` table is gone already, or the owner would not count as deleted. If somebody has
    // created it again meanwhile, `Expected::Nothing` makes the clean-up fail.
    let resets = owners.iter().map(|owner| NewContent {
        path: format!("{owner}/managers"),
        content: None,
        expected: Expected::Nothing,
    });
    NewContents {
        files: resets.collect(),
        by: credit.by.clone(),
        author: credit.author.clone(),
        reason: "deleted by a push".to_owned(),
        source: pb::Source::Edit,
        force: true,
    }
}
