//! The start page, and the domains and lists that a user may open.

use std::collections::BTreeMap;

use axum::{extract::State, response::Response};
use ppsw_base::units::counted;
use ppsw_mail::canonical;
use ppsw_policy::tables::Tables;

use crate::{
    error::PageError,
    pages::{self, Visitor},
    rights::{self, Kind, ManagedObject},
    session::{SignedIn, User},
    site::Site,
};

/// Lists the domains and lists that the user manages or moderates.
pub(crate) async fn home(State(site): State<Site>, SignedIn(user): SignedIn) -> Response {
    let configuration = site.cluster.configuration();
    let managed_objects = rights::managed(&configuration, &user.holder);
    let moderated = rights::only_moderated(&configuration, &user.holder);
    let has_lists =
        managed_objects.iter().chain(&moderated).any(|object| object.kind == Kind::List);
    let held_counts = if has_lists {
        site.cluster.held_counts(&list_domain(&site)).await
    } else {
        BTreeMap::new()
    };

    let mut managed_rows = Vec::new();
    for object in managed_objects {
        let summary = summary(configuration.tables(), &object, &held_counts);
        managed_rows.push((object, summary));
    }
    let mut moderated_rows = Vec::new();
    for list in moderated {
        let summary =
            describe_held(&list, &held_counts).unwrap_or_else(|| "Held messages".to_owned());
        moderated_rows.push((list, summary));
    }
    pages::home::home(&Visitor::new(&site, &user), &managed_rows, &moderated_rows)
}

/// Says how large a domain or list is. `held_counts` has the number of held messages of each list.
fn summary(
    tables: &Tables,
    object: &ManagedObject,
    held_counts: &BTreeMap<String, usize>,
) -> String {
    if object.kind == Kind::Domain {
        return counted(tables.len(&object.path("aliases")), "address");
    }
    let members = counted(tables.len(&object.path("members")), "member");
    match describe_held(object, held_counts) {
        Some(waiting) => format!("{members}, {waiting}"),
        None => members,
    }
}

fn describe_held(list: &ManagedObject, held_counts: &BTreeMap<String, usize>) -> Option<String> {
    let count = held_counts.get(&list.name)?;
    let verb = if *count == 1 { "waits" } else { "wait" };
    Some(format!("{} {verb} for moderation", counted(count, "message")))
}

/// Returns the domain of all lists, which is an option of the policy.
pub(crate) fn list_domain(site: &Site) -> String {
    let configuration = site.cluster.configuration();
    let options = configuration.options();
    options.lists_domain.clone().unwrap_or_else(|| options.qualify_domain.clone())
}

/// Returns a domain or list if the user manages it.
pub(crate) fn managed(
    site: &Site,
    user: &User,
    kind: Kind,
    name: &str,
) -> Result<ManagedObject, PageError> {
    let object = ManagedObject { kind, name: canonical(name).to_lowercase() };
    let configuration = site.cluster.configuration();
    if !rights::manages(&configuration, &user.holder, &object) {
        return Err(PageError::NotFound);
    }
    Ok(object)
}

/// Returns a list if the user may decide about its held messages.
pub(crate) fn moderated(site: &Site, user: &User, name: &str) -> Result<ManagedObject, PageError> {
    let object = ManagedObject { kind: Kind::List, name: name.to_lowercase() };
    let configuration = site.cluster.configuration();
    if !rights::moderates(&configuration, &user.holder, &object) {
        return Err(PageError::NotFound);
    }
    Ok(object)
}

/// Reads the segment of a URL that tells domains from lists.
pub(crate) fn kind(path: &str) -> Result<Kind, PageError> {
    match path {
        "domains" => Ok(Kind::Domain),
        "lists" => Ok(Kind::List),
        _ => Err(PageError::NotFound),
    }
}
