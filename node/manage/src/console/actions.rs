//! Retries, holds, releases, bounces or drops messages, after the operator has confirmed their number.

use std::time::Duration;

use axum::{
    extract::State,
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_base::units::counted;
use ppsw_control::{HookError, Operated, Verb, limits::REASON_BYTES_MAX, report::QueueGroups};
use ppsw_proto::control::{BrowseRequest, OperateRequest, QueueFilter, browse_request::Grouping};
use tokio::time::timeout;

use super::{queue, visit::Console};
use crate::{
    entry::Problem,
    error::PageError,
    form::{Form, Posted, UrlQuery},
    pages::console::{
        QUEUE,
        confirm::{self, Action, Confirmation},
    },
    selection::Selection,
    session::SignedIn,
    site::Site,
};

/// How long the browser waits for an action. A longer one goes on without it.
const WAIT: Duration = Duration::from_secs(15);

/// An action, and the messages that it is for.
struct Order<'a> {
    console: &'a Console,
    selection: Selection<'a>,
    action: &'static Action,
    filter: QueueFilter,
    /// When the messages were first counted. Later ones are never included.
    counted_ms: u64,
}

pub(crate) async fn ask(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let console = Console::of(site, user)?;
    if !is_anything_chosen(&query) {
        let warning = "Tick the messages first, or use the buttons for all that match.".to_owned();
        return queue::show(&console, Selection(&query), Some(warning)).await;
    }
    let order = Order::read(&console, &query, console.site.cluster.now_ms())?;
    Ok(order.confirmation(&order.count().await?, &[], false))
}

pub(crate) async fn carry_out(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let console = Console::of(site, user)?;
    let (Ok(counted_ms), Ok(confirmed), true) =
        (form.get("counted").parse(), form.get("count").parse::<u64>(), is_anything_chosen(&form))
    else {
        return Err(PageError::Form(
            "This action has not been confirmed. Start it from the page Queue.".to_owned(),
        ));
    };
    let order = Order::read(&console, &form, counted_ms)?;
    let reason = form.get("reason").trim();
    let locked = order.selection.lockable_user().filter(|_| form.has("lock"));
    let problems =
        Vec::from_iter(check_reason(reason, order.action.is_final() || locked.is_some()));
    if order.action.needs_exact_count() || !problems.is_empty() {
        // More messages may have come into the chosen state, or a missing partition may have returned.
        let found = order.count().await?;
        let has_grown = found.messages > confirmed;
        if has_grown || !problems.is_empty() {
            return Ok(order.confirmation(&found, &problems, has_grown));
        }
    }
    if let Some(user) = locked.map(str::to_owned) {
        let reason = reason.to_owned();
        let what = format!("lock the user {user} ({reason})");
        console.run(what, |operator| async move { operator.lock(&user, &reason).await }).await?;
    }
    let result = order.run(reason).await.transpose()?;
    order.report(result).await
}

/// An empty selection must never be taken for all messages.
fn is_anything_chosen(form: &Form) -> bool {
    form.has("id") || form.has("all")
}

pub(super) fn check_reason(reason: &str, is_needed: bool) -> Option<Problem> {
    if reason.len() > REASON_BYTES_MAX || reason.contains(char::is_control) {
        return Some(Problem::new(
            "reason",
            format!("expected one line of at most {REASON_BYTES_MAX} bytes"),
        ));
    }
    (is_needed && reason.is_empty())
        .then(|| Problem::new("reason", "give a reason for the audit trail"))
}

impl<'a> Order<'a> {
    fn read(console: &'a Console, form: &'a Form, counted_ms: u64) -> Result<Self, PageError> {
        let selection = Selection(form);
        let Some(action) = Action::named(form.get("verb")) else {
            return Err(PageError::Form("Choose retry, hold, release, bounce or drop.".to_owned()));
        };
        let mut filter = selection.filter().map_err(|problems| {
            PageError::Form(problems.iter().map(Problem::sentence).collect::<Vec<_>>().join("\n"))
        })?;
        if action.verb == Verb::Release {
            // Other messages would only inflate the count.
            filter.state.get_or_insert_with(|| "held".to_owned());
        }
        // An age counts from the time of the count, too.
        let passed_ms = console.site.cluster.now_ms().saturating_sub(counted_ms);
        filter.younger_than_ms = filter.younger_than_ms.map(|ms| ms.saturating_add(passed_ms));
        if filter.ids.is_empty() {
            filter.received_until_ms =
                Some(counted_ms.saturating_sub(filter.older_than_ms.unwrap_or(0)));
        }
        Ok(Self { console, selection, action, filter, counted_ms })
    }

    async fn count(&self) -> Result<QueueGroups, HookError> {
        let request = BrowseRequest {
            filter: Some(self.filter.clone()),
            grouping: Grouping::Reason.into(),
            ..<_>::default()
        };
        Ok(self.console.operator.browse(request).await?.0)
    }

    fn confirmation(&self, found: &QueueGroups, problems: &[Problem], has_grown: bool) -> Response {
        let Self { selection, action, counted_ms, .. } = *self;
        confirm::page(
            &self.console.frame(),
            &Confirmation { selection, action, counted_ms, found, problems, has_grown },
        )
    }

    /// Returns `None` if the action has not ended in time.
    async fn run(&self, reason: &str) -> Option<Result<Operated, HookError>> {
        let request = OperateRequest {
            filter: Some(self.filter.clone()),
            verb: self.action.verb.to_proto().0.into(),
            reason: reason.to_owned(),
            all: true,
            ..<_>::default()
        };
        let what = format!("run `{}`", self.action.command(self.selection, reason).join(" "));
        let console = self.console.clone();
        // Logged before as well, in case this node fails halfway.
        console.log(&what, "started");
        let task = tokio::spawn(async move {
            let result = console.operator.operate(request).await;
            match &result {
                Ok(it) => console.log(&what, format!("{} done, {} refused", it.done, it.refused)),
                Err(error) => console.log(&what, error),
            }
            result
        });
        timeout(WAIT, task).await.ok()?.ok()
    }

    /// Returns to the list from which the action was started.
    async fn report(&self, result: Option<Operated>) -> Result<Response, PageError> {
        let done = result.as_ref().map_or_else(|| "running".to_owned(), |it| it.done.to_string());
        let query = self.selection.query(&[("verb", self.action.word), ("done", &done)]);
        let mut warnings = Vec::new();
        if let Some(Operated { refused: refused @ 1.., why, .. }) = &result {
            let past = self.action.verb.past();
            warnings.push(format!("{} could not be {past}: {why}.", counted(refused, "message")));
        }
        if result.is_some_and(|it| !it.is_complete) {
            warnings.push(
                "A part of the queue had no leader, so repeat the action in a moment.".to_owned(),
            );
        }
        if warnings.is_empty() {
            return Ok(Redirect::to(&format!("{QUEUE}?{query}")).into_response());
        }
        queue::show(
            self.console,
            Selection(&Form::parse(query.as_bytes())),
            Some(warnings.join(" ")),
        )
        .await
    }
}
