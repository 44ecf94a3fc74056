//! Dispatches the subcommands of `user`, and implements `lock`, `unlock` and `list`.

use std::{collections::BTreeMap, fmt, time::Duration};

use comfy_table::{Table, presets};
use ppsw_base::units::millis;
use ppsw_control::report::Time;
use ppsw_mail::canonical_user;
use ppsw_proto::control::{
    ListLocksRequest, LockUserRequest, QueueRequest, RenameUser, UnlockUserRequest, UserLock,
    change_user_request::Change,
};
use serde::Serialize;

use crate::{
    Failure,
    address::Admin,
    age::now_ms,
    args::{Filter, UserCommand},
    person, queue,
};

pub(crate) async fn run(
    admin: &mut Admin,
    command: UserCommand,
    as_json: bool,
) -> Result<(), Failure> {
    match command {
        UserCommand::Lock { user, reason, duration } => {
            lock(admin, user, reason, duration, as_json).await
        }
        UserCommand::Unlock { user } => unlock(admin, user, as_json).await,
        UserCommand::List => list(admin, as_json).await,
        UserCommand::Show { user } => person::show(admin, user, as_json).await,
        UserCommand::Rename { old, new, force, options } => {
            let change = Change::Rename(RenameUser { old_name: old, new_name: new, force });
            person::change(admin, change, options, as_json).await
        }
        UserCommand::Remove { user, options } => {
            person::change(admin, Change::Remove(user), options, as_json).await
        }
        UserCommand::Restore { user, since, options } => {
            let age_ms = millis(since.unwrap_or_default());
            let restore_all = Change::RestoreSinceMs(now_ms().saturating_sub(age_ms));
            person::change(admin, user.map_or(restore_all, Change::Restore), options, as_json).await
        }
    }
}

async fn lock(
    admin: &mut Admin,
    user: String,
    reason: String,
    duration: Option<Duration>,
    as_json: bool,
) -> Result<(), Failure> {
    if duration.is_some_and(|duration| duration.is_zero()) {
        return Err(Failure::Usage("expected --for with a time such as 2h".to_owned()));
    }
    // A duration of 0 locks the user until an operator ends the lock.
    let duration_ms = millis(duration.unwrap_or_default());
    let reply = admin.lock_user(LockUserRequest { user, reason, duration_ms }).await?.into_inner();
    if reply.stranger {
        let user = reply.lock.as_ref().map_or("", |lock| lock.user.as_str());
        note!("ppswctl: users/passwd has no user {user}: check the spelling");
    }
    let printed = print_locks(admin, reply.lock.into_iter().collect(), as_json).await;
    if printed.is_err() {
        note!("ppswctl: the user is locked, but their queued messages could not be counted");
    }
    printed
}

async fn unlock(admin: &mut Admin, user: String, as_json: bool) -> Result<(), Failure> {
    let lock = admin.unlock_user(UnlockUserRequest { user }).await?.into_inner();
    crate::print(&Unlocked(vec![Lock::new(&lock, None)]), as_json);
    Ok(())
}

async fn list(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let reply = admin.list_locks(ListLocksRequest {}).await?.into_inner();
    for sentence in &reply.unclear_records {
        note!("ppswctl: {sentence}");
    }
    print_locks(admin, reply.locks, as_json).await
}

/// Prints locks with the number of messages that each keeps waiting.
async fn print_locks(
    admin: &mut Admin,
    locks: Vec<UserLock>,
    as_json: bool,
) -> Result<(), Failure> {
    let (status_before, filter) = queue::prepare(admin, Filter::default()).await?;
    let summary = admin
        .summarise(QueueRequest { filter: Some(filter), ..QueueRequest::default() })
        .await?
        .into_inner();
    // Warn if partitions may be missing from the counts. Node 0 means that all nodes were asked.
    status_before.gaps(admin, 0, &summary.silent).await.warn();
    let messages_by_user: BTreeMap<String, u64> =
        summary.locked.into_iter().map(|locked| (locked.user, locked.messages)).collect();

    let mut rows = Vec::new();
    for lock in &locks {
        let messages = messages_by_user.get(&canonical_user(&lock.user)).copied().unwrap_or(0);
        rows.push(Lock::new(lock, Some(messages)));
    }
    crate::print(&Locks(rows), as_json);
    Ok(())
}

#[derive(Serialize)]
struct Lock<'a> {
    user: &'a str,
    /// The number of queued messages that the lock keeps waiting. It is `None` after an unlock.
    messages: Option<u64>,
    since: Time,
    until: Time,
    by: &'a str,
    reason: &'a str,
}

impl<'a> Lock<'a> {
    fn new(lock: &'a UserLock, messages: Option<u64>) -> Self {
        Self {
            user: &lock.user,
            messages,
            since: Time(lock.since_ms),
            until: Time(lock.until_ms),
            by: &lock.by,
            reason: &lock.reason,
        }
    }
}

#[derive(Serialize)]
struct Locks<'a>(Vec<Lock<'a>>);

impl fmt::Display for Locks<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header(["user", "messages", "since", "until", "by", "reason"]);
        for lock in &self.0 {
            table.add_row([
                lock.user.to_owned(),
                lock.messages.unwrap_or(0).to_string(),
                lock.since.to_string(),
                lock.until.to_string(),
                lock.by.to_owned(),
                lock.reason.to_owned(),
            ]);
        }
        writeln!(f, "{table}")
    }
}

#[derive(Serialize)]
struct Unlocked<'a>(Vec<Lock<'a>>);

impl fmt::Display for Unlocked<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for lock in &self.0 {
            writeln!(f, "{} is unlocked; was locked by {}: {}", lock.user, lock.by, lock.reason)?;
        }
        Ok(())
    }
}
