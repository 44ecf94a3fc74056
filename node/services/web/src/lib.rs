//! Web pages (`/manage`) on which managers look after their own mail domains and lists, and access
//! to the same tables for their programs. `me` has the pages of every user, `help_desk` those of
//! the help desk, and `console` those of operators.
//!
//! As a service, it must not know set-up or the demo.
//!
//! The layers, from the bottom up:
//!
//! - `document`, `entry`, `person`, `sheet`, `upload` and `history` read and write file formats.
//! - `rights` decides who manages which *object*, that is, which domain or list.
//! - [`Cluster`] and [`Services`] are what the pages need from their node.
//! - `session` identifies the sender of a request, and `body` limits its size.
//! - `draft` holds a change that is not saved yet.
//! - `pages` renders the HTML.
//! - The other modules answer requests.

mod batch;
mod body;
mod cluster;
mod console;
mod digest;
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
mod help_desk;
mod history;
mod import;
mod list;
mod me;
mod members;
mod objects;
mod oidc;
mod oidc_claims;
mod oidc_cookies;
mod oidc_errors;
mod organisation;
mod pages;
mod people;
mod person;
mod quarantine;
mod random;
mod records;
mod reminders;
mod review;
mod rights;
mod scripts;
mod search;
mod selection;
mod services;
mod session;
mod sheet;
mod sign_in;
mod site;
mod subscribe;
mod tokens;
mod typed;
mod undo;
mod unrecorded;
mod upload;
mod users;
mod validity;
mod warnings;

use axum::{
    Router, middleware,
    routing::{get, post},
};

pub use cluster::{Cluster, Decision, Held, Operation, SignInError, Waiting, WriteError};
pub use digest::send_digests;
pub use expiry::remove_expired;
pub use history::trim as trim_history;
pub use members::{count_bounces, set_member};
pub use oidc::{Provider, Web};
pub use oidc_claims::UserClaim;
pub use pages::status as status_page;
pub use services::{Actor, Notice, Searched, Services, Unavailable};
pub use sign_in::client_of;
pub use site::{Client, ReverseProxy, Settings, Site, SiteDeps};
pub use users::{abridged, change_user, show_user};

/// Returns the routes of all pages, each with the limits for its request bodies.
pub fn router(site: Site) -> Router {
    let signing_in = Router::new()
        .route("/manage/sign-in", get(sign_in::page).post(sign_in::by_password))
        .route("/manage/oidc", get(sign_in::to_provider))
        .route("/manage/oidc/return", get(sign_in::from_provider))
        .route("/manage/sign-out", post(sign_in::sign_out));

    // These pages are for members of lists, who have no account here. Signed links identify them.
    let public = Router::new()
        .route("/lists/{name}", get(subscribe::page).post(subscribe::request))
        .route("/lists/{name}/{action}", get(subscribe::ask).post(subscribe::confirm));

    let for_managers = Router::new()
        .route("/manage", get(objects::home))
        .route("/manage/", get(objects::home))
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

    let personal = Router::new()
        .route("/manage/me", get(me::page))
        .route("/manage/me/forwarding", post(me::forwarding::change))
        .route(
            "/manage/me/forwarding/confirm",
            get(me::forwarding::ask).post(me::forwarding::confirm),
        )
        .route("/manage/me/spam", post(me::spam::change))
        .route("/manage/me/mail", get(me::mail::page).post(me::quarantine::decide))
        .route("/manage/me/quarantine", get(me::quarantine::page).post(me::quarantine::decide))
        .route("/manage/me/quarantine/{id}", get(me::quarantine::preview))
        .route("/manage/me/digest", post(me::quarantine::choose_digest))
        .route("/manage/me/lists", get(me::lists::page).post(me::lists::leave))
        .route("/manage/me/passwords", get(me::passwords::page).post(me::passwords::change))
        .route("/manage/helpdesk", get(help_desk::messages::search))
        .route(
            "/manage/helpdesk/messages/{id}",
            get(help_desk::messages::page).post(help_desk::messages::operate),
        )
        .route("/manage/helpdesk/spam", get(help_desk::spam::page).post(help_desk::spam::release))
        .route("/manage/helpdesk/users", get(help_desk::users::page).post(help_desk::users::change))
        .route(
            "/manage/helpdesk/create",
            get(help_desk::create::page).post(help_desk::create::create),
        );

    let console = Router::new()
        .route("/manage/console", get(console::overview::page))
        .route("/manage/console/unlock", post(console::overview::unlock))
        .route("/manage/console/queue", get(console::queue::page).post(console::actions::carry_out))
        .route("/manage/console/queue/confirm", get(console::actions::ask))
        .route(
            "/manage/console/destinations",
            get(console::destinations::page).post(console::destinations::change),
        )
        .route("/manage/console/applications", get(console::applications::page))
        .route("/manage/console/traffic", get(console::overview::traffic));

    body::SMALL
        .limit(signing_in.merge(public))
        .merge(body::MEDIUM.limit(personal.merge(console)))
        .merge(body::LARGE.limit(for_managers))
        .fallback(|| async { error::PageError::NoPage })
        .layer(middleware::from_fn_with_state(site.clone(), organisation::provide))
        .with_state(site)
}

#[cfg(test)]
mod tests;
