//! Removes expired addresses and bounce scores.

use jiff::{Timestamp, tz::TimeZone};

use crate::{
    draft::Draft,
    entry::Entry,
    members,
    rights::{Kind, ManagedObject},
    session::User,
    site::Site,
};

/// The user name that the history shows for expiries.
const NAME: &str = "last day";

/// Removes what has expired. One node should call this now and then. What fails is tried again the next time.
pub async fn remove_expired(site: &Site) {
    remove_addresses(site).await;
    let configuration = site.cluster.configuration();
    let list =
        |table: &str| Some(table.strip_prefix("lists/")?.strip_suffix("/bounces")?.to_owned());
    for list in configuration.tables().names().filter_map(list) {
        if let Err(error) = members::forget_bounces(site, &list).await {
            tracing::warn!(list, %error, "cannot remove old bounce scores");
        }
    }
}

/// Removes all addresses whose last day is over, in UTC.
async fn remove_addresses(site: &Site) {
    let now = i64::try_from(site.cluster.now_ms()).unwrap_or_default();
    let Ok(now) = Timestamp::from_millisecond(now) else { return };
    let today = now.to_zoned(TimeZone::UTC).date();
    let configuration = site.cluster.configuration();
    let domain =
        |table: &str| Some(table.strip_prefix("domains/")?.strip_suffix("/aliases")?.to_owned());
    for name in configuration.tables().names().filter_map(domain) {
        // These are replaced by the next fetch anyway.
        if site.cluster.fetched_from(&name).is_some() {
            continue;
        }
        let subject = ManagedObject { kind: Kind::Domain, name };
        let Ok(mut draft) = Draft::open(site, &subject, &["aliases"]).await else { continue };
        let Some(document) = draft.table("aliases") else { continue };
        let is_over = |line: &str| Entry::read(line).until.is_some_and(|until| until < today);
        let entries = document.entries().into_iter().filter(|(_, line)| is_over(line));
        let over: Vec<String> = entries.map(|(key, _)| key.to_owned()).collect();
        if over.is_empty() {
            continue;
        }
        over.iter().for_each(|key| document.set(key, None));
        if let Err(error) = draft.save(site, &User::program(NAME.to_owned()), None).await {
            tracing::warn!(domain = subject.name, %error, "cannot remove expired addresses");
        }
    }
}
