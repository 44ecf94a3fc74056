//! Shows the applications, with their recent mail, their waiting events and their suppressions.

use axum::{extract::State, response::Response};
use ppsw_log_search::MessageHistory;
use ppsw_policy::accounts::Suppression;
use ppsw_proto::control::{BrowseRequest, MailLogQuery, QueueFilter, browse_request::Grouping};

use super::visit::Console;
use crate::{
    error::PageError,
    form::UrlQuery,
    pages::console::applications::{self, Details},
    search::WEEK_MS,
    session::SignedIn,
    site::Site,
};

const MESSAGES_MAX: u32 = 20;
const SUPPRESSIONS_MAX: usize = 50;

/// Shows the application that the query names, or all of them.
pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let console = Console::admit(site, user)?;
    let unavailable = |error| PageError::Unavailable(format!("{error}"));
    let mut all = console.operator.applications().map_err(unavailable)?;
    let name = query.get("name");
    all.retain(|application| name.is_empty() || application.name == name);
    if all.is_empty() && !name.is_empty() {
        return Err(PageError::NoPage);
    }

    let domain = ppsw_base::webhook_domain(if name.is_empty() { "*" } else { name });
    let request = BrowseRequest {
        filter: Some(QueueFilter { recipient: Some(format!("*@{domain}")), ..<_>::default() }),
        grouping: Grouping::Destination.into(),
        ..<_>::default()
    };
    let (events, _) = console.operator.browse(request).await.map_err(unavailable)?;
    let details = match name {
        "" => None,
        name => Some(details(&console, name, query.get("after")).await?),
    };
    Ok(applications::page(&console.frame(), &all, &events, details.as_ref()))
}

async fn details<'a>(
    console: &Console,
    name: &'a str,
    after: &str,
) -> Result<Details<'a>, PageError> {
    let cluster = &console.site.cluster;
    let query = MailLogQuery {
        user: Some(name.to_owned()),
        since_ms: cluster.now_ms().saturating_sub(WEEK_MS),
        limit: MESSAGES_MAX,
        quick: true,
        ..<_>::default()
    };
    let found = cluster.search(query).await?;
    console.log(&format!("see the recent mail of the application {name}"), "done");
    let newest = found.events.messages.into_values().rev().filter_map(MessageHistory::new);
    let (suppressions, has_more) =
        Suppression::page(cluster.configuration().tables(), name, after, SUPPRESSIONS_MAX);
    Ok(Details {
        name,
        mail: newest.take(MESSAGES_MAX as usize).collect(),
        is_complete: found.is_complete,
        suppressions,
        has_more,
    })
}
