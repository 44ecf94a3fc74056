//! Locks of users: nobody can log in as them, and their mail waits.

use std::{sync::Arc, time::Duration};

use ppsw_base::levels::LOCKS_LEVEL;
use ppsw_interface::Pattern;
use ppsw_mail::canonical_user;
use ppsw_proto::control::{self as pb, command::Change};
use tonic::Status;

use crate::{context::Context, limits};

/// Longest time after which a lock ends by itself.
const LOCK_TIME_MAX: Duration = Duration::from_secs(366 * 24 * 3600);

/// The table with the users that can log in with a password.
const PASSWORD_TABLE: &str = "users/passwd";

/// Locks a user under their primary name, even if the request gives another of their logins.
pub(crate) async fn lock(
    context: &Arc<Context>,
    by: String,
    request: pb::LockUserRequest,
) -> Result<pb::LockUserReply, Status> {
    let pb::LockUserRequest { user, reason, duration_ms } = request;
    let reason = reason.trim().to_owned();
    context.state().require_level(LOCKS_LEVEL).map_err(Status::failed_precondition)?;
    Pattern::user(&user)
        .map_err(|why| Status::invalid_argument(format!("the user name: {why}")))?;
    if user.contains('*') {
        return Err(Status::invalid_argument("expected the name of one user, without *"));
    }
    if reason.is_empty()
        || reason.len() > limits::REASON_BYTES_MAX
        || reason.chars().any(char::is_control)
    {
        return Err(Status::invalid_argument(format!(
            "expected a --reason of up to {} bytes in one line, for the audit trail",
            limits::REASON_BYTES_MAX
        )));
    }
    if Duration::from_millis(duration_ms) > LOCK_TIME_MAX {
        return Err(Status::invalid_argument(format!(
            "expected --for at most {} days; without it, the lock stays until `ppswctl user unlock`",
            LOCK_TIME_MAX.as_secs() / 86_400
        )));
    }

    let primary_name = synonyms(context, &user).into_iter().next();
    // The operator's spelling is kept if it already denotes the primary name.
    let user =
        primary_name.filter(|primary_name| *primary_name != canonical_user(&user)).unwrap_or(user);
    let since_ms = context.now().0;
    let until_ms = if duration_ms == 0 { 0 } else { since_ms.saturating_add(duration_ms) };
    tracing::info!(user, by, reason, "user locked");
    let applications = context.parts.applications.list().unwrap_or_default();
    let is_application = applications.iter().any(|it| it.name == canonical_user(&user));
    let stranger = !is_application && is_missing_from_passwords(context, &user);
    let lock = pb::UserLock { user, by, reason, since_ms, until_ms };
    let command = pb::LockUser { lock: Some(lock.clone()) };
    context.command_and_wait(Change::LockUser(command)).await?;
    Ok(pb::LockUserReply { lock: Some(lock), stranger })
}

/// Ends the locks under all names and spellings of a user, and returns the first of them.
pub(crate) async fn unlock(
    context: &Arc<Context>,
    by: &str,
    user: String,
) -> Result<pb::UserLock, Status> {
    let locks = context.state().locks.matching(&synonyms(context, &user), context.now());
    for lock in &locks {
        tracing::info!(user = canonical_user(&lock.user), by, "user unlocked");
        // The state machine finds a lock only by the spelling under which it is stored.
        let command = pb::UnlockUser { user: lock.user.clone() };
        context.command_and_wait(Change::UnlockUser(command)).await?;
    }
    locks.into_iter().next().ok_or_else(|| {
        Status::not_found(format!("{user} is not locked: `ppswctl user list` shows who is"))
    })
}

/// Returns a name and all logins of the same person, the primary one first.
pub(crate) fn synonyms(context: &Context, user: &str) -> Vec<String> {
    context.hooks.running().map_or_else(|| vec![user.to_owned()], |running| running.synonyms(user))
}

/// Whether the table of passwords lacks this user. If there is no such table, other machines know
/// the users, so nobody counts as missing.
fn is_missing_from_passwords(context: &Context, user: &str) -> bool {
    let running = context.hooks.running();
    let lookup =
        running.and_then(|running| running.look_up(PASSWORD_TABLE, &canonical_user(user), ""));
    lookup.is_some_and(|lookup| !lookup.found.iter().any(|found| found.how == "exact"))
}
