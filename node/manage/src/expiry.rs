//! Removes expired addresses and bounce scores.

use crate::{
    draft::Draft,
    entry::Entry,
    members, reminders,
    rights::{Kind, ManagedObject},
    session::User,
    site::Site,
};

/// The user name that the history shows for expiries.
const NAME: &str = "last day";

/// Removes what has expired, and sends reminders about what will. One node should call this now
/// and then. Whatever fails is tried again the next time.
pub async fn remove_expired(site: &Site) {
    remove_addresses(site).await;
    reminders::run(site).await;
    let configuration = site.cluster.configuration();
    let list =
        |table: &str| Some(table.strip_prefix("lists/")?.strip_suffix("/bounces")?.to_owned());
    for list in configuration.tables().names().filter_map(list) {
        if let Err(error) = members::forget_bounces(site, &list).await {
            tracing::warn!(list, %error, "cannot remove old bounce scores");
        }
    }
}

/// Removes all addresses whose last day is over in the organisation's time zone.
async fn remove_addresses(site: &Site) {
    let configuration = site.cluster.configuration();
    let today = configuration.options().organisation.date(site.cluster.now_ms());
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
