//! Lists and groups the queue.

use axum::{
    extract::State,
    http::StatusCode,
    response::{IntoResponse as _, Response},
};
use ppsw_interface::parts::HookError;
use ppsw_proto::control::BrowseRequest;

use super::visit::Console;
use crate::{
    error::PageError,
    form::UrlQuery,
    pages::console::queue::{self as pages, PAGE_SIZE, QueuePage},
    selection::Selection,
    session::SignedIn,
    site::Site,
};

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    show(&Console::admit(site, user)?, Selection(&query), None).await
}

/// Renders the selected part of the queue, or the problems with the filter.
pub(super) async fn show(
    console: &Console,
    selection: Selection<'_>,
    warning: Option<String>,
) -> Result<Response, PageError> {
    let mut page = QueuePage { selection, warning, problems: Vec::new(), found: None };
    match selection.filter() {
        Err(problems) => page.problems = problems,
        Ok(filter) => {
            let after = selection.get("after");
            let request = BrowseRequest {
                filter: Some(filter),
                grouping: pages::chosen_tab(selection).grouping.into(),
                // An extra message reveals whether there is another page.
                limit: PAGE_SIZE as u32 + 1,
                remember_as: None,
                after: if after.is_empty() { None } else { Some(after.to_owned()) },
            };
            match console.operator.browse(request).await {
                Ok(found) => page.found = Some(found),
                Err(HookError::Invalid(why)) => {
                    page.warning = Some(format!("This filter cannot be used: {why}."))
                }
                Err(error) => return Err(PageError::Unavailable(error.to_string())),
            }
        }
    }
    let status = if page.found.is_some() { StatusCode::OK } else { StatusCode::BAD_REQUEST };
    Ok((status, pages::page(&console.frame(), &page)).into_response())
}
