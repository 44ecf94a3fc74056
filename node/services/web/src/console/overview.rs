//! The first page of the console, and the traffic.

use axum::{
    extract::State,
    response::{IntoResponse as _, Redirect, Response},
};

use super::visit::Console;
use crate::{
    error::PageError,
    form::{Posted, UrlQuery},
    pages::console::{self as pages, PATH, traffic::PeriodTab},
    session::SignedIn,
    site::Site,
};

/// Shows the state of the cluster, with its busiest users and its locked users.
pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let console = Console::admit(site, user)?;
    let view = console.operator.view_of_nodes().await;
    let locks = console.site.cluster.locks();
    let users = console.operator.busiest_users();
    Ok(pages::overview::page(&console.frame(), &view, &users, &locks, query.has("unlocked")))
}

/// Unlocks a user, unless the lock has been replaced since the operator saw it.
pub(crate) async fn unlock(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let console = Console::admit(site, user)?;
    let name = form.get("user").to_owned();
    if let Some(lock) = console.site.cluster.locks().iter().find(|lock| lock.user == name) {
        if lock.since_ms.to_string() != form.get("since") {
            let text =
                "This user has been locked again since you opened the page. Reload it to see why.";
            return Err(PageError::Form(text.to_owned()));
        }
        let description = format!("unlock the user {name}");
        console.run(description, |operator| async move { operator.unlock(&name).await }).await?;
    }
    Ok(Redirect::to(&format!("{PATH}?unlocked")).into_response())
}

/// Shows the traffic charts for the chosen period.
pub(crate) async fn traffic(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let console = Console::admit(site, user)?;
    let tab = PeriodTab::named(query.get("period"));
    Ok(pages::traffic::page(&console.frame(), tab, &console.operator.traffic(tab.period)))
}
