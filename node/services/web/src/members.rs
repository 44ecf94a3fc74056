//! Saves the changes that [`membership`] makes to the tables of a list.
//!
//! Members join and leave, and each has a *bounce score*, which rises when their mail bounces. A
//! member whose score gets too high is suspended.

use ppsw_list_rules::membership::{self, BOUNCES, MEMBERS};

use crate::{
    batch::Subscription,
    cluster::WriteError,
    draft::{self, Draft},
    history::{EntryChange, Record},
    rights::{Kind, ManagedObject},
    site::Site,
};

/// How often a change is tried if others change the same entries.
const ATTEMPTS_MAX: usize = 5;

/// The name under which the history shows suspensions.
const SUSPENSION_AUTHOR: &str = "bounces";

/// Applies `change` to a draft of the list's tables, and saves it. `change` returns the records
/// for the history. After a conflict with another writer, it runs again on a fresh draft.
async fn save(
    site: &Site,
    list: &str,
    tables: &[&str],
    reason: &str,
    change: impl Fn(&mut Draft) -> Vec<Record> + Send,
) -> Result<Vec<Record>, WriteError> {
    let object = ManagedObject { kind: Kind::List, name: list.to_owned() };
    for _ in 0..ATTEMPTS_MAX {
        let draft = Draft::open(site, &object, tables).await;
        let mut draft = draft.map_err(|error| WriteError::Unable(error.to_string()))?;
        let records = change(&mut draft);
        let by = records.last().map_or(SUSPENSION_AUTHOR, |record| &record.by);
        match draft.write(site, &records, by, reason.to_owned()).await {
            Err(WriteError::Changed) => {}
            written => return written.map(|()| records),
        }
    }
    Err(WriteError::Changed)
}

/// Returns the line of a member, who may be suspended.
fn member_line(draft: &mut Draft, key: &str) -> Option<String> {
    draft.table(MEMBERS)?.get(key).map(str::to_owned)
}

/// Adds an address to the members, or removes it. Concurrent requests for the same list are saved
/// together as one batch.
///
/// # Errors
/// Returns why the change was not saved. A later attempt may succeed.
pub async fn set_member(
    site: &Site,
    list: &str,
    address: &str,
    is_member: bool,
) -> Result<(), String> {
    let subscription = Subscription { address: address.to_owned(), is_member };
    let saving =
        site.batches().submit(list, subscription.clone(), |batch| save_batch(site, list, batch));
    let result = match saving.await {
        // The address of somebody else in the batch may be the reason, so this one is tried alone.
        Err(WriteError::Refused(_)) => save_batch(site, list, vec![subscription]).await,
        result => result,
    };
    result.map_err(|error| error.to_string())
}

async fn save_batch(site: &Site, list: &str, batch: Vec<Subscription>) -> Result<(), WriteError> {
    save(site, list, &[MEMBERS], "joined or left", |draft| {
        batch.iter().filter_map(|it| apply_subscription(site, draft, it)).collect()
    })
    .await?;
    Ok(())
}

/// Adds or removes one member. Returns a record for the history if that changes anything.
fn apply_subscription(
    site: &Site,
    draft: &mut Draft,
    subscription: &Subscription,
) -> Option<Record> {
    let Subscription { address, is_member } = subscription;
    let key = address.to_lowercase();
    let before = member_line(draft, &key);
    membership::set_member(draft, address, *is_member);
    let after = member_line(draft, &key);
    if before == after {
        return None;
    }

    let changed = EntryChange { table: MEMBERS.to_owned(), key, before, after };
    Some(Record { by_member: true, ..draft::record(site, address, vec![changed]) })
}

/// Counts bounces of members. Returns those who are now suspended. The history shows only
/// suspensions, not the scores.
///
/// # Errors
/// Returns why the bounces were not counted. A later attempt may succeed.
pub async fn count_bounces(
    site: &Site,
    list: &str,
    addresses: &[String],
) -> Result<Vec<String>, String> {
    let now_ms = site.cluster.now_ms();
    let saving = save(site, list, &[MEMBERS, BOUNCES], "counted bounces", |draft| {
        apply_bounces(site, draft, addresses, now_ms)
    });
    let records = saving.await.map_err(|error| error.to_string())?;
    Ok(records.into_iter().flat_map(|record| record.entries).map(|entry| entry.key).collect())
}

/// Raises the bounce scores of members, and returns a record for each one who becomes suspended.
fn apply_bounces(site: &Site, draft: &mut Draft, addresses: &[String], now_ms: u64) -> Vec<Record> {
    let mut records = Vec::new();
    for key in addresses {
        let before = member_line(draft, key);
        let suspended = membership::count_bounces(draft, std::slice::from_ref(key), now_ms);
        if !suspended.is_empty() {
            let changed = EntryChange {
                table: MEMBERS.to_owned(),
                key: key.clone(),
                before,
                after: member_line(draft, key),
            };
            let what = format!("suspended {key}");
            records.push(Record { what, ..draft::record(site, SUSPENSION_AUTHOR, vec![changed]) });
        }
    }
    records
}

/// Removes the bounce scores of a list that no longer count.
pub(crate) async fn forget_bounces(site: &Site, list: &str) -> Result<(), WriteError> {
    let configuration = site.cluster.configuration();
    let now_ms = site.cluster.now_ms();
    let path = format!("lists/{list}/{BOUNCES}");
    if !configuration
        .tables()
        .entries(&path)
        .any(|(_, score, _)| membership::is_forgotten(score, now_ms))
    {
        return Ok(());
    }

    save(site, list, &[BOUNCES], "removed old scores", |draft| {
        remove_old_scores(draft, now_ms);
        Vec::new()
    })
    .await?;
    Ok(())
}

fn remove_old_scores(draft: &mut Draft, now_ms: u64) {
    let Some(scores) = draft.table(BOUNCES) else { return };
    let mut expired = Vec::new();
    for (key, line) in scores.entries() {
        if line.split_once(": ").is_none_or(|(_, score)| membership::is_forgotten(score, now_ms)) {
            expired.push(key.to_owned());
        }
    }
    for key in &expired {
        scores.set(key, None);
    }
}
