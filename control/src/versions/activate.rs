//! The steps that pushes, rollbacks and changes have in common. The node that receives the request
//! checks it, prepares the members, and submits the command that activates the result.
//!
//! To *prepare* a member is to have it fetch and compile the files, so that it is ready to run
//! them.

use std::{sync::Arc, time::Instant};

use ppsw_base::{Review, levels::FEATURE_LEVEL, units::millis};
use ppsw_proto::control::{self as pb, command::Change};
use prost::Message;
use tokio::time::{sleep, timeout};

use super::{ActivationOutcome, VersionError, checks, files, members, prepare};
use crate::{
    context::{CommandError, Context},
    hooks::Compiled,
    limits,
    state::{BlobHash, FileSet, State},
};

/// How often an activation or an edit is tried if other changes become active in the meantime.
pub(super) const TRIES: usize = 10;

/// Returns the error after the last try.
pub(super) fn gave_up() -> VersionError {
    VersionError::Unable(format!("conflicted with another change {TRIES} times: try again"))
}

/// Waits until this node runs the active version, which the checks use for comparison.
pub(super) async fn up_to_date_state(context: &Arc<Context>) -> Result<Arc<State>, VersionError> {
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
        if context.elapsed(begun) > limits::ACTIVATION_TIMEOUT {
            return Err(VersionError::Unable(format!(
                "node {} {why}: ask another node, or try again later",
                context.node
            )));
        }
        sleep(limits::ACTIVATION_POLL).await;
    }
}

/// Prepares the other members, submits the command, and waits until the members run the result.
/// `blobs` are further files that they need. Returns `None` if another change was faster, so that
/// the caller has to start again.
pub(super) async fn everywhere(
    context: &Arc<Context>,
    state: &State,
    file_set: &FileSet,
    blobs: &[BlobHash],
    change: Change,
) -> Result<Option<pb::ActivatedEverywhere>, VersionError> {
    let begun = context.clock.instant();
    let prepared = members::prepare(context, state, Some(file_set), blobs).await?;
    submit(context, state, prepared, begun, change).await
}

/// The part of [`everywhere`] that follows the preparation, which started at `begun`.
pub(super) async fn submit(
    context: &Arc<Context>,
    state: &State,
    prepared: members::Prepared,
    begun: Instant,
    change: Change,
) -> Result<Option<pb::ActivatedEverywhere>, VersionError> {
    let prepared_ms = elapsed_ms(context, begun);
    let value = match context.command(change).await {
        Ok(value) => value,
        Err(CommandError::Refused(why)) => {
            // If the state has moved on, the refusal may only mean that the command was outdated.
            if has_changed_since(context, state).await {
                return Ok(None);
            }
            return Err(VersionError::refused(why));
        }
        Err(error) => {
            return Err(VersionError::Unable(format!(
                "{error}. It may have become active: `ppswctl tables versions` shows it, and it is safe to try again"
            )));
        }
    };

    let activated = pb::Activated::decode(value).map_err(unreadable)?;
    let (running, mut behind) =
        members::wait_until_running(context, prepared.ready, activated.generation).await;
    behind.extend(prepared.behind);
    behind.sort_by_key(|member| member.node);
    Ok(Some(pb::ActivatedEverywhere {
        generation: activated.generation,
        version: activated.version,
        running,
        behind,
        prepared_ms,
        took_ms: elapsed_ms(context, begun),
        ..pb::ActivatedEverywhere::default()
    }))
}

fn elapsed_ms(context: &Context, begun: Instant) -> u64 {
    millis(context.elapsed(begun))
}

/// Returns the error for a reply of the control group that cannot be decoded.
pub(super) fn unreadable(error: prost::DecodeError) -> VersionError {
    VersionError::Unable(format!("the control group's answer cannot be read: {error}"))
}

/// Whether there is a newer state. This node may need a moment to learn of it.
async fn has_changed_since(context: &Context, before: &State) -> bool {
    let mut states = context.state.subscribe();
    let newer_state = states.wait_for(|state| state.revision > before.revision);
    timeout(limits::STATE_TIMEOUT, newer_state).await.is_ok()
}

/// Compiles files on this node, and checks that all members support the features that they use.
pub(super) async fn prepare_here(
    context: &Arc<Context>,
    file_set: &FileSet,
    review: Review,
) -> Result<Arc<dyn Compiled>, VersionError> {
    let begun = context.clock.instant();
    let prepared = prepare::prepare(context, file_set, None, review).await?;
    let took = context.elapsed(begun);
    metrics::histogram!("ppsw_tables_prepare_seconds").record(took.as_secs_f64());
    check_level(context, &prepared.compiled).await?;
    Ok(prepared.compiled)
}

/// Refuses a configuration that some member is too old for. That member may be down, and so cannot
/// be relied on to refuse it.
async fn check_level(context: &Context, compiled: &Arc<dyn Compiled>) -> Result<(), VersionError> {
    // If all members support this release's level, they support whatever it can compile.
    if context.state().require_level(FEATURE_LEVEL).is_ok() {
        return Ok(());
    }

    let compiled = Arc::clone(compiled);
    let level = files::blocking(move || compiled.feature_level()).await?;
    // A new cluster needs a moment to learn what its members support.
    let mut states = context.state.subscribe();
    let level_reached = states.wait_for(|state| state.require_level(level).is_ok());
    if timeout(limits::STATE_TIMEOUT, level_reached).await.is_ok_and(|state| state.is_ok()) {
        return Ok(());
    }
    context.state().require_level(level).map_err(|why| {
        VersionError::refused(format!("the policy or its tables use a new feature: {why}"))
    })
}

/// Lists the `replaced` tables that would shrink too much, compared with the running ones.
pub(super) fn shrunk(
    context: &Context,
    new: &dyn Compiled,
    replaced: impl Fn(&str) -> bool,
) -> Vec<String> {
    let Some(running) = context.hooks.running() else { return Vec::new() };
    let mut before = running.tables();
    before.retain(|(table, _)| replaced(table));
    checks::shrunk(&before, &new.tables())
}

/// Returns the outcome of a request that leaves the active files as they are.
pub(super) fn unchanged(state: &State) -> ActivationOutcome {
    let versions = &state.versions;
    ActivationOutcome::Unchanged(pb::Activated {
        generation: versions.generation,
        version: versions.active,
    })
}
