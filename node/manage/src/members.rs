//! Saves the changes that [`membership`] makes to the tables of a list.

use ppsw_lists::membership::{self, BOUNCES, MEMBERS};

use crate::{
    batch::Subscription,
    cluster::WriteError,
    draft::{self, Draft},
    history::{Changed, Record},
    rights::{Kind, ManagedObject},
    site::Site,
};

/// How often a change is tried if others change the same entries.
const TRIES: usize = 5;

/// The name under which the history shows suspensions.
const BY_BOUNCES: &str = "bounces";

/// Applies a change that returns its records for the history, and saves it. Starts again after a conflict.
async fn save(
    site: &Site,
    (list, tables): (&str, &[&str]),
    reason: &str,
    change: impl Fn(&mut Draft) -> Vec<Record> + Send,
) -> Result<Vec<Record>, WriteError> {
    let subject = ManagedObject { kind: Kind::List, name: list.to_owned() };
    for _ in 0..TRIES {
        let draft = Draft::open(site, &subject, tables).await;
        let mut draft = draft.map_err(|error| WriteError::Unable(error.to_string()))?;
        let records = change(&mut draft);
        let by = records.last().map_or(BY_BOUNCES, |record| &record.by);
        match draft.write(site, &records, by, reason.to_owned()).await {
            Err(WriteError::Changed) => {}
            written => return written.map(|()| records),
        }
    }
    Err(WriteError::Changed)
}

/// Returns the line of a member, who may be suspended.
fn member(draft: &mut Draft, key: &str) -> Option<String> {
    draft.table(MEMBERS)?.get(key).map(str::to_owned)
}

/// Adds an address to the members, or removes it.
///
/// # Errors
/// Why it did not work. It may work later.
pub async fn set_member(
    site: &Site,
    list: &str,
    address: &str,
    is_member: bool,
) -> Result<(), String> {
    let save_all = |batch: Vec<Subscription>| async move {
        let apply = |draft: &mut Draft, one: &Subscription| {
            let key = one.address.to_lowercase();
            let before = member(draft, &key);
            membership::set_member(draft, &one.address, one.is_member);
            let changed =
                Changed { table: MEMBERS.to_owned(), after: member(draft, &key), before, key };
            let is_news = changed.before != changed.after;
            is_news.then(|| Record {
                by_member: true,
                ..draft::record(site, &one.address, vec![changed])
            })
        };
        let change = |draft: &mut Draft| batch.iter().filter_map(|one| apply(draft, one)).collect();
        save(site, (list, &[MEMBERS]), "joined or left", change).await.map(drop)
    };
    let subscription = Subscription { address: address.to_owned(), is_member };
    let Err(error) = site.batches().submit(list, subscription.clone(), save_all).await else {
        return Ok(());
    };
    // The address of somebody else in the batch may be the reason.
    match error {
        WriteError::Refused(_) => save_all(vec![subscription]).await,
        error => Err(error),
    }
    .map_err(|error| error.to_string())
}

/// Counts bounces of members. Returns those who are now suspended. The history shows only these, not the scores.
///
/// # Errors
/// Why they were not counted. It may work later.
pub async fn count_bounces(
    site: &Site,
    list: &str,
    addresses: &[String],
) -> Result<Vec<String>, String> {
    let now_ms = site.cluster.now_ms();
    let change = |draft: &mut Draft| {
        let mut records = Vec::new();
        for key in addresses {
            let before = member(draft, key);
            if !membership::count_bounces(draft, std::slice::from_ref(key), now_ms).is_empty() {
                let changed = Changed {
                    table: MEMBERS.to_owned(),
                    key: key.clone(),
                    before,
                    after: member(draft, key),
                };
                let what = format!("suspended {key}");
                records.push(Record { what, ..draft::record(site, BY_BOUNCES, vec![changed]) });
            }
        }
        records
    };
    let records = save(site, (list, &[MEMBERS, BOUNCES]), "counted bounces", change).await;
    let records = records.map_err(|error| error.to_string())?;
    Ok(records.into_iter().flat_map(|record| record.entries).map(|entry| entry.key).collect())
}

/// Removes the bounce scores of a list that no longer count.
pub(crate) async fn forget_bounces(site: &Site, list: &str) -> Result<(), WriteError> {
    let (configuration, now_ms) = (site.cluster.configuration(), site.cluster.now_ms());
    let path = format!("lists/{list}/{BOUNCES}");
    let is_old = |score: &str| membership::is_forgotten(score, now_ms);
    if !configuration.tables().entries(&path).any(|(_, score, _)| is_old(score)) {
        return Ok(());
    }
    let change = |draft: &mut Draft| {
        if let Some(scores) = draft.table(BOUNCES) {
            let mut old = scores.entries();
            old.retain(|(_, line)| line.split_once(": ").is_none_or(|(_, score)| is_old(score)));
            let old: Vec<String> = old.into_iter().map(|(key, _)| key.to_owned()).collect();
            old.iter().for_each(|key| scores.set(key, None));
        }
        Vec::new()
    };
    save(site, (list, &[BOUNCES]), "removed old scores", change).await.map(drop)
}
