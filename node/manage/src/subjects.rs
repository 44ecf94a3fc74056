//! The start page, and the domains and lists that a user may open.

use std::collections::BTreeMap;

use axum::{extract::State, response::Response};
use ppsw_base::units::counted;
use ppsw_mail::canonical;

use crate::{
    error::PageError,
    pages::{self, Visitor},
    rights::{self, Kind, ManagedObject},
    session::{SignedIn, User},
    site::Site,
};

pub(crate) async fn home(State(site): State<Site>, SignedIn(user): SignedIn) -> Response {
    let configuration = site.cluster.configuration();
    let all = rights::managed(&configuration, &user.holder);
    let moderated = rights::only_moderated(&configuration, &user.holder);
    let held = match all.iter().chain(&moderated).any(|subject| subject.kind == Kind::List) {
        true => site.cluster.held_counts(&list_domain(&site)).await,
        false => BTreeMap::new(),
    };
    let waiting = |list: &ManagedObject| {
        held.get(&list.name).map(|count| {
            let verb = if *count == 1 { "waits" } else { "wait" };
            format!("{} {verb} for moderation", counted(count, "message"))
        })
    };
    let about = |subject: &ManagedObject| match subject.kind {
        Kind::Domain => {
            let count = configuration.tables().len(&subject.path("aliases"));
            counted(count, "address")
        }
        Kind::List => {
            let members = counted(configuration.tables().len(&subject.path("members")), "member");
            waiting(subject)
                .into_iter()
                .fold(members, |members, waiting| format!("{members}, {waiting}"))
        }
    };
    let all: Vec<_> = all.iter().map(|subject| (subject.clone(), about(subject))).collect();
    let about = |list: &ManagedObject| waiting(list).unwrap_or_else(|| "Held messages".to_owned());
    let moderated: Vec<_> = moderated.iter().map(|list| (list.clone(), about(list))).collect();
    pages::home::home(&Visitor::new(&site, &user), &all, &moderated)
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
    let subject = ManagedObject { kind, name: canonical(name).to_lowercase() };
    let configuration = site.cluster.configuration();
    match rights::manages(&configuration, &user.holder, &subject) {
        true => Ok(subject),
        false => Err(PageError::NotFound),
    }
}

/// Returns a list if the user may decide about its held messages.
pub(crate) fn moderated(site: &Site, user: &User, name: &str) -> Result<ManagedObject, PageError> {
    let subject = ManagedObject { kind: Kind::List, name: name.to_lowercase() };
    let configuration = site.cluster.configuration();
    match rights::moderates(&configuration, &user.holder, &subject) {
        true => Ok(subject),
        false => Err(PageError::NotFound),
    }
}

/// Reads the part of a path that says what it is about.
pub(crate) fn kind(path: &str) -> Result<Kind, PageError> {
    match path {
        "domains" => Ok(Kind::Domain),
        "lists" => Ok(Kind::List),
        _ => Err(PageError::NotFound),
    }
}
