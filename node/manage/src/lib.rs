//! Web pages on which managers look after their own mail domains and lists (`/manage`), and access to the same tables for
//! their programs.
//!
//! From the bottom up: `document`, `entry`, `person`, `sheet`, `upload` and `history` read and write texts; `rights` says who manages what;
//! [`Cluster`] is what the pages need from their node; `session` knows who sends a request, and `body` limits it; `draft` is a change that is not
//! saved yet; `pages` has the HTML; the other modules answer requests.

mod batch;
mod body;
mod cluster;
mod document;
mod domains;
mod draft;
mod entry;
mod error;
mod expiry;
mod files;
mod form;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod held;
mod history;
mod import;
mod list;
mod members;
mod oidc;
mod oidc_claims;
mod pages;
mod people;
mod person;
mod random;
mod review;
mod rights;
mod scripts;
mod session;
mod sheet;
mod sign_in;
mod site;
mod subjects;
mod subscribe;
mod undo;
mod upload;
mod warnings;

use axum::{
    Router,
    routing::{get, post},
};

pub use cluster::{Cluster, Decision, Held, SignInError, Waiting, WriteError};
pub use expiry::remove_expired;
pub use history::trim as trim_history;
pub use members::{count_bounces, set_member};
pub use oidc::{Provider, Web};
pub use oidc_claims::UserClaim;
pub use site::{Client, ReverseProxy, Settings, Site, SiteDeps};

/// Returns the pages.
pub fn router(site: Site) -> Router {
    let signing_in = Router::new()
        .route("/manage/sign-in", get(sign_in::page).post(sign_in::by_password))
        .route("/manage/oidc", get(sign_in::to_provider))
        .route("/manage/oidc/return", get(sign_in::from_provider))
        .route("/manage/sign-out", post(sign_in::sign_out));
    // For members, who have no account here. Signed links say who they are.
    let public = Router::new()
        .route("/lists/{name}", get(subscribe::page).post(subscribe::request))
        .route("/lists/{name}/{action}", get(subscribe::ask).post(subscribe::confirm));
    let signed_in = Router::new()
        .route("/manage", get(subjects::home))
        .route("/manage/", get(subjects::home))
        .route("/manage/domains/{name}", get(domains::page).post(domains::change))
        .route("/manage/domains/{name}/check", post(domains::check))
        .route("/manage/domains/{name}/dns", get(domains::dns))
        .route("/manage/domains/{name}/import", get(import::page).post(import::change))
        .route("/manage/lists/{name}", get(list::page).post(list::change))
        .route("/manage/lists/{name}/held", get(held::page).post(held::decide))
        .route("/manage/{kind}/{name}/undo", post(undo::undo))
        .route("/manage/{kind}/{name}/history", get(undo::page))
        .route("/manage/{kind}/{name}/scripts", get(scripts::page).post(scripts::change))
        .route(
            "/manage/{kind}/{name}/{table}",
            get(files::get).post(people::change).put(files::put),
        );
    body::SMALL
        .limit(signing_in.merge(public))
        .merge(body::LARGE.limit(signed_in))
        .fallback(|| async { error::PageError::NoPage })
        .with_state(site)
}

#[cfg(test)]
mod tests;
