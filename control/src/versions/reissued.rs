//! Repairs a fault of release 0.5.0, which withheld the queued mail of users who got a new password
//! as if their mailbox had a new owner.
//!
//! The task releases that mail. It runs once on each node that comes to lead the control group.

use std::{sync::Arc, time::Duration};

use ppsw_proto::control::{self as pb, activation::Kind};
use ppsw_spool::ticks;

use super::{VersionError, activate, edit, files, people, prepare};
use crate::{context::Context, state::State};

/// How often a node looks whether it leads.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after a try has failed.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Older activations are ignored, because all mail that was queued before them has expired.
const AGE_MAX_MS: u64 = 30 * 86_400_000;

const PASSWORD_TABLE: &str = "users/passwd";

/// Runs until it has succeeded, or the control plane stops.
pub(crate) async fn run(context: Arc<Context>) {
    let work = async {
        loop {
            ticks::pause(POLL_INTERVAL).await;
            if !context.control.leads() || !context.state().versions.any() {
                continue;
            }
            let Err(error) = release_all_withheld_mail(&context).await else { return };
            tracing::info!(%error, "cannot look for mail that a new password has withheld, trying again");
            ticks::pause(RETRY_DELAY).await;
        }
    };
    context.stop.run_until_cancelled(work).await;
}

/// Searches the history for recent activations that the fault may have affected, and repairs each.
async fn release_all_withheld_mail(context: &Arc<Context>) -> Result<(), VersionError> {
    let state = activate::up_to_date_state(context).await?;
    edit::until_used(context, state.journal.last).await;
    let running = edit::running(context)?;
    // At these times, a user with a new password may have been recorded as a new user.
    let affected_times_ms = files::blocking(move || running.doubtful_arrivals()).await?;
    let mut version_before = None;
    for activation in &state.versions.history {
        let at_ms = activation.credit.as_ref().map_or(0, |credit| credit.at_ms);
        if affected_times_ms.contains(&at_ms) && context.now().0 < at_ms + AGE_MAX_MS {
            release_for_activation(context, &state, activation, version_before, at_ms).await?;
        }
        version_before = Some(activation.version);
    }
    Ok(())
}

/// Releases the mail that one activation has withheld, but only if it can be shown that the
/// mailboxes existed before.
async fn release_for_activation(
    context: &Arc<Context>,
    state: &State,
    activation: &pb::Activation,
    version_before: Option<u64>,
    at_ms: u64,
) -> Result<(), VersionError> {
    // A change of the password table alone needs no further evidence. For a push, the versions
    // before and after it are compared, if both are still stored.
    let versions_around_push = match activation.kind() {
        Kind::Change if activation.changed == 1 && activation.paths == [PASSWORD_TABLE] => None,
        Kind::Push => {
            let before = version_before.and_then(|number| state.versions.manifest(number));
            let after = state.versions.manifest(activation.version);
            let Some((before, after)) = before.zip(after) else { return Ok(()) };
            let before = prepare::compile_as_pushed(context, before).await?;
            Some([before, prepare::compile_as_pushed(context, after).await?])
        }
        _ => return Ok(()),
    };

    let reason = "a new password does not withhold mail";
    people::change(context, "upgrade", reason, move |running, _| {
        let versions_around_push =
            versions_around_push.as_ref().map(|[before, after]| [&**before, &**after]);
        Ok(running.free_withheld_mail(at_ms, versions_around_push))
    })
    .await
}
