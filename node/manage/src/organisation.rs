//! Gives every page the organisation's name and time zone.
//!
//! They are task-local, because error pages are made where the site is out of reach.

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use ppsw_policy::Organisation;

use crate::site::Site;

tokio::task_local! {
    static NAME: String;
    static ORGANISATION: Organisation;
}

/// The middleware that makes the organisation known while a request is answered.
pub(crate) async fn provide(State(site): State<Site>, request: Request, next: Next) -> Response {
    // A slow client must not keep a whole version of the tables in memory.
    let name = site.cluster.configuration().options().organisation_name().to_owned();
    let organisation = site.cluster.configuration().options().organisation.clone();
    NAME.scope(name, ORGANISATION.scope(organisation, next.run(request))).await
}

pub(crate) fn name() -> String {
    NAME.try_with(String::clone).unwrap_or_default()
}

/// Outside of a request, its time zone is UTC.
pub(crate) fn current() -> Organisation {
    ORGANISATION.try_with(Organisation::clone).unwrap_or_default()
}
