//! The start page, and the domains and lists that a user may open.

use axum::{extract::State, response::Response};
use ppsw_policy::tables::canonical;

use crate::{
    error::PageError,
    pages::{self, Visitor, counted},
    rights::{self, Kind, ManagedObject},
    session::{SignedIn, User},
    site::Site,
};

pub(crate) async fn home(State(site): State<Site>, SignedIn(user): SignedIn) -> Response {
    let configuration = site.cluster.configuration();
    let about = |subject: &ManagedObject| match subject.kind {
        Kind::Domain => {
            let count = configuration.tables().len(&subject.path("aliases"));
            counted(count, "address", "addresses")
        }
        Kind::List => {
            let count = configuration.tables().len(&subject.path("members"));
            counted(count, "member", "members")
        }
    };
    let all = rights::managed(&configuration, &user.addresses).into_iter();
    let all: Vec<_> = all.map(|subject| (subject.clone(), about(&subject))).collect();
    let moderated = rights::only_moderated(&configuration, &user.addresses);
    pages::home::home(&Visitor::new(&site, &user), &all, &moderated)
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
    match rights::manages(&configuration, &user.addresses, &subject) {
        true => Ok(subject),
        false => Err(PageError::NotFound),
    }
}

/// Returns a list if the user may decide about its held messages.
pub(crate) fn moderated(site: &Site, user: &User, name: &str) -> Result<ManagedObject, PageError> {
    let subject = ManagedObject { kind: Kind::List, name: name.to_lowercase() };
    let configuration = site.cluster.configuration();
    match rights::moderates(&configuration, &user.addresses, &subject) {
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
