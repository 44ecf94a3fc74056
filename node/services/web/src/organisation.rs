//! Gives every page the organisation's name and time zone.
//!
//! They are task-local, because error pages are made where no [`Site`] is available.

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
    // The values are copied, so that a slow client does not keep the whole configuration in memory.
    let name = site.cluster.configuration().options().organisation_name().to_owned();
    let organisation = site.cluster.configuration().options().organisation.clone();
    NAME.scope(name, ORGANISATION.scope(organisation, next.run(request))).await
}

pub(crate) fn name() -> String {
    NAME.try_with(String::clone).unwrap_or_default()
}

/// Returns the organisation for this request. Outside of a request, it returns the default, whose
/// time zone is UTC.
pub(crate) fn current() -> Organisation {
    ORGANISATION.try_with(Organisation::clone).unwrap_or_default()
}
