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
const HISTORY_AUTHOR: &str = "last day";

/// Removes what has expired, and sends reminders about what will. One node should call this now
/// and then. Whatever fails is tried again the next time.
pub async fn remove_expired(site: &Site) {
    remove_expired_addresses(site).await;
    reminders::run(site).await;

    let configuration = site.cluster.configuration();
    for list in configuration.tables().names().filter_map(list_with_bounces) {
        if let Err(error) = members::forget_bounces(site, &list).await {
            tracing::warn!(list, %error, "cannot remove old bounce scores");
        }
    }
}

/// Returns `NAME` for the table `lists/NAME/bounces`.
fn list_with_bounces(table: &str) -> Option<String> {
    table.strip_circumfix("lists/", "/bounces").map(str::to_owned)
}

/// Returns `NAME` for the table `domains/NAME/aliases`.
fn domain_with_aliases(table: &str) -> Option<String> {
    table.strip_circumfix("domains/", "/aliases").map(str::to_owned)
}

/// Removes all addresses whose last day is over in the organisation's time zone.
async fn remove_expired_addresses(site: &Site) {
    let configuration = site.cluster.configuration();
    let today = configuration.options().organisation.date(site.cluster.now_ms());
    for name in configuration.tables().names().filter_map(domain_with_aliases) {
        // Aliases that come from a URL are replaced by the next fetch anyway.
        if site.cluster.fetched_from(&name).is_some() {
            continue;
        }
        let object = ManagedObject { kind: Kind::Domain, name };
        let Ok(mut draft) = Draft::open(site, &object, &["aliases"]).await else { continue };
        let Some(document) = draft.table("aliases") else { continue };

        let mut expired = Vec::new();
        for (key, line) in document.entries() {
            if Entry::read(line).until.is_some_and(|until| until < today) {
                expired.push(key.to_owned());
            }
        }
        if expired.is_empty() {
            continue;
        }

        for key in &expired {
            document.set(key, None);
        }
        if let Err(error) = draft.save(site, &User::program(HISTORY_AUTHOR.to_owned()), None).await
        {
            tracing::warn!(domain = object.name, %error, "cannot remove expired addresses");
        }
    }
}
