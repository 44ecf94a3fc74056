//! Shows why destinations are slow, and suspends and resumes them.

use std::time::Duration;

use axum::{
    extract::State,
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_base::levels::MEMBERS_LEVEL;
use ppsw_interface::Pattern;
use ppsw_proto::control::{BrowseRequest, QueueFilter, browse_request::Grouping};

use super::{actions::check_reason, visit::Console};
use crate::{
    entry::Problem,
    error::PageError,
    form::{Form, Posted, UrlQuery},
    pages::{
        self,
        console::{
            DESTINATIONS,
            destinations::{DURATIONS, DestinationsPage},
        },
    },
    session::SignedIn,
    site::Site,
};

/// How many queued messages are searched for the last reply that each node has received.
const SAMPLED_MESSAGES_MAX: u32 = 100;

const MINUTE_MS: u64 = 60_000;

/// Shows the destination that the query names, or all of them.
pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    show(&Console::admit(site, user)?, &query, &[]).await
}

/// Renders the page. The mail for one domain is grouped by the reason why it waits. If the search
/// field `q` is empty, all queued mail is grouped by destination.
async fn show(console: &Console, form: &Form, problems: &[Problem]) -> Result<Response, PageError> {
    let operator = &console.operator;
    let name = form.get("q").trim();
    let filter_for = |domain: &Pattern| {
        let domain = Some(domain.text().to_owned());
        if operator.has_level(MEMBERS_LEVEL) {
            QueueFilter { final_domain: domain, ..<_>::default() }
        } else {
            QueueFilter { domain, ..<_>::default() }
        }
    };
    let request = match Pattern::domain(name) {
        Ok(domain) => Some(BrowseRequest {
            filter: Some(filter_for(&domain)),
            grouping: Grouping::Reason.into(),
            limit: SAMPLED_MESSAGES_MAX,
            ..<_>::default()
        }),
        Err(_) if name.is_empty() => Some(BrowseRequest {
            filter: Some(QueueFilter { state: Some("queued".to_owned()), ..<_>::default() }),
            grouping: Grouping::Destination.into(),
            ..<_>::default()
        }),
        // The nodes also know destinations by their addresses, but the queue does not.
        Err(_) => None,
    };

    // Without a request, the queue is not searched and this future yields `None`.
    let browsing = async { Some(operator.browse(request?).await) };
    let (queue, slowed, known) =
        tokio::join!(browsing, operator.slowed(), operator.destinations(name));
    let queue = queue.transpose().map_err(|error| PageError::Unavailable(error.to_string()))?;
    let page = DestinationsPage {
        form,
        problems,
        queue,
        slowed,
        known,
        suspensions: operator.suspensions(),
    };
    Ok(pages::console::destinations::page(&console.frame(), &page))
}

/// Suspends a destination, or ends a suspension.
pub(crate) async fn change(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let console = Console::admit(site, user)?;
    let done = if form.has("resume") {
        resume(&console, form.get("resume")).await?;
        "resumed"
    } else {
        if let Err(problem) = suspend(&console, &form).await {
            return show(&console, &form, &[problem]).await;
        }
        "suspended"
    };
    let query = pages::query(&[("q", form.get("q")), ("done", done)]);
    Ok(Redirect::to(&format!("{DESTINATIONS}?{query}")).into_response())
}

async fn resume(console: &Console, id: &str) -> Result<(), PageError> {
    let mut suspensions = console.operator.suspensions().into_iter();
    // After a double click, it has ended already.
    let Some(rule) = suspensions.find(|rule| rule.id.to_string() == id) else { return Ok(()) };
    let description = format!("resume {}", rule.destination);
    Ok(console.run(description, |operator| async move { operator.resume(rule.id).await }).await?)
}

async fn suspend(console: &Console, form: &Form) -> Result<(), Problem> {
    let destination = Pattern::destination(form.get("destination").trim())
        .map_err(|why| Problem::new("destination", why))?;
    let Some((minutes, duration_name, _)) =
        DURATIONS.into_iter().find(|(_, duration_name, _)| *duration_name == form.get("for"))
    else {
        return Err(Problem::new("for", "choose one of the durations"));
    };
    let reason = form.get("reason").trim().to_owned();
    let needs_reason = true;
    if let Some(problem) = check_reason(&reason, needs_reason) {
        return Err(problem);
    }

    let description = format!("suspend {} for {duration_name} ({reason})", destination.text());
    let duration = Duration::from_secs(60 * minutes);
    let until_ms = console.site.cluster.now_ms() + minutes * MINUTE_MS;
    for rule in console.operator.suspensions() {
        // Do nothing if this suspension has just been made. A double click would otherwise create
        // a second rule, which would stay after the first is resumed.
        if rule.destination.eq_ignore_ascii_case(destination.text())
            && rule.reason == reason
            && rule.until_ms.abs_diff(until_ms) < MINUTE_MS
        {
            return Ok(());
        }
    }

    let suspending = console.run(description, |operator| async move {
        operator.suspend(destination.text(), duration, &reason).await
    });
    suspending.await.map_err(|error| Problem::new("destination", error.to_string()))
}
