//! Retries, holds, releases, bounces or drops messages, after the operator has confirmed them.
//!
//! An action takes two requests, and must not reach mail that the operator has not seen counted.
//! [`ask`] counts the selected messages, and has the nodes remember them under a random number. The
//! confirmation form brings that number and the time of the count to [`carry_out`], which limits
//! the filter by both.

use std::time::Duration;

use axum::{
    extract::State,
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_base::units::counted;
use ppsw_control::{Operated, limits::REASON_BYTES_MAX, report::QueueGroups};
use ppsw_interface::{Verb, parts::HookError};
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
    random,
    selection::Selection,
    session::SignedIn,
    site::Site,
};

/// How long the browser waits for an action. A longer one goes on without it.
const BROWSER_WAIT_MAX: Duration = Duration::from_secs(15);

const GROWN: &str =
    "Nothing has been changed, because more messages match now. Check the new number.";
const FORGOTTEN: &str = "Nothing has been changed, because a part of the queue has changed its leader or the confirmation is too old. The messages were counted again. Check the new number.";

/// An action, and the messages that it is for.
struct PlannedAction<'a> {
    console: &'a Console,
    selection: Selection<'a>,
    action: &'static Action,
    filter: QueueFilter,
    /// When the messages were first counted. Later ones are never included.
    counted_ms: u64,
}

/// The hidden fields of a confirmation.
struct Confirmed {
    counted_ms: u64,
    message_count: u64,
    /// The number under which the nodes remember the counted messages (`QueueFilter::remembered`).
    /// A form that version 0.5.0 has rendered does not have it.
    remembered_as: Option<u64>,
}

impl Confirmed {
    fn read(form: &Form) -> Option<Self> {
        let remembered_as =
            if form.has("list") { Some(form.get("list").parse().ok()?) } else { None };
        Some(Self {
            counted_ms: form.get("counted").parse().ok()?,
            message_count: form.get("count").parse().ok()?,
            remembered_as,
        })
    }
}

/// Counts the selected messages, and asks the operator to confirm the action.
pub(crate) async fn ask(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let console = Console::admit(site, user)?;
    if !is_anything_chosen(&query) {
        let warning = "Tick the messages first, or use the buttons for all that match.".to_owned();
        return queue::show(&console, Selection(&query), Some(warning)).await;
    }
    let mut plan = PlannedAction::read(&console, &query, console.site.cluster.now_ms())?;
    let found = plan.count_and_remember().await?;
    Ok(plan.confirmation(&found, &[], None))
}

/// Carries out a confirmed action, or asks again if the confirmation is no longer sufficient.
pub(crate) async fn carry_out(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let console = Console::admit(site, user)?;
    let Some(confirmed) = Confirmed::read(&form).filter(|_| is_anything_chosen(&form)) else {
        return Err(PageError::Form(
            "This action has not been confirmed. Start it from the page Queue.".to_owned(),
        ));
    };
    let mut plan = PlannedAction::read(&console, &form, confirmed.counted_ms)?;
    plan.filter.remembered = confirmed.remembered_as;

    let reason = form.get("reason").trim();
    let user_to_lock = plan.selection.lockable_user().filter(|_| form.has("lock"));
    let needs_reason = plan.action.is_final() || user_to_lock.is_some();
    let problems = Vec::from_iter(check_reason(reason, needs_reason));
    let found = plan.count(None).await?;
    if let Some(found) = plan.count_again_if_forgotten(&found).await? {
        return Ok(plan.confirmation(&found, &problems, Some(FORGOTTEN)));
    }
    // Nodes of 0.5.0 do not remember what they have counted, so more messages may match there now.
    let has_grown = plan.action.needs_exact_count() && found.messages > confirmed.message_count;
    if has_grown || !problems.is_empty() {
        return Ok(plan.confirmation(&found, &problems, has_grown.then_some(GROWN)));
    }

    if let Some(user) = user_to_lock.map(str::to_owned) {
        let reason = reason.to_owned();
        let description = format!("lock the user {user} ({reason})");
        console
            .run(description, |operator| async move { operator.lock(&user, &reason).await })
            .await?;
    }
    let result = plan.run(reason).await.transpose()?;
    plan.report(result).await
}

/// Whether the operator has ticked messages, or has asked for all that match. An empty selection
/// must never be taken for all messages.
fn is_anything_chosen(form: &Form) -> bool {
    form.has("id") || form.has("all")
}

/// Checks the reason that an operator has given for the audit trail.
pub(super) fn check_reason(reason: &str, is_needed: bool) -> Option<Problem> {
    if reason.len() > REASON_BYTES_MAX || reason.contains(char::is_control) {
        return Some(Problem::new(
            "reason",
            format!("expected one line of at most {REASON_BYTES_MAX} bytes"),
        ));
    }
    if is_needed && reason.is_empty() {
        return Some(Problem::new("reason", "give a reason for the audit trail"));
    }
    None
}

impl<'a> PlannedAction<'a> {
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

        // Ages are measured from the time of the count, so that the same messages match later. For
        // example, "younger than 5 minutes", confirmed after 2 minutes, becomes "younger than 7".
        let elapsed_ms = console.site.cluster.now_ms().saturating_sub(counted_ms);
        filter.younger_than_ms = filter.younger_than_ms.map(|ms| ms.saturating_add(elapsed_ms));
        if filter.ids.is_empty() {
            filter.received_until_ms =
                Some(counted_ms.saturating_sub(filter.older_than_ms.unwrap_or(0)));
        }
        Ok(Self { console, selection, action, filter, counted_ms })
    }

    /// Counts the matching messages, and limits the action to their matching recipients.
    async fn count_and_remember(&mut self) -> Result<QueueGroups, HookError> {
        let number = Some(random::number());
        let found = self.count(number).await?;
        self.filter.remembered = number;
        Ok(found)
    }

    /// Makes a new count if some leader does not know the confirmed one, so that the action would
    /// skip its messages. `found` is what the leaders have left of the confirmed count.
    async fn count_again_if_forgotten(
        &mut self,
        found: &QueueGroups,
    ) -> Result<Option<QueueGroups>, HookError> {
        if found.missing_partitions.is_empty() {
            return Ok(None);
        }
        let confirmed = self.filter.remembered.take();
        let new = self.count_and_remember().await?;
        if found.missing_partitions.iter().any(|it| !new.missing_partitions.contains(it)) {
            return Ok(Some(new));
        }
        // Those partitions have no leader, which must not block the action in the others.
        self.filter.remembered = confirmed;
        Ok(None)
    }

    /// Counts the matching messages. The nodes remember them under `remember_as`, if it is given.
    async fn count(&self, remember_as: Option<u64>) -> Result<QueueGroups, HookError> {
        let request = BrowseRequest {
            filter: Some(self.filter.clone()),
            remember_as,
            grouping: Grouping::Reason.into(),
            ..<_>::default()
        };
        let (groups, _items) = self.console.operator.browse(request).await?;
        Ok(groups)
    }

    /// Renders the confirmation. `why_again` says why an earlier one no longer holds.
    fn confirmation(
        &self,
        found: &QueueGroups,
        problems: &[Problem],
        why_again: Option<&str>,
    ) -> Response {
        let Self { selection, action, counted_ms, .. } = *self;
        let remembered = self.filter.remembered;
        confirm::page(
            &self.console.frame(),
            &Confirmation { selection, action, counted_ms, remembered, found, problems, why_again },
        )
    }

    /// Runs the action in a task of its own. Returns `None` if it has not ended within
    /// [`BROWSER_WAIT_MAX`].
    async fn run(&self, reason: &str) -> Option<Result<Operated, HookError>> {
        let request = OperateRequest {
            filter: Some(self.filter.clone()),
            verb: self.action.verb.to_proto().0.into(),
            reason: reason.to_owned(),
            // This allows an empty filter, which selects every message.
            all: true,
            counts_members: true,
            ..<_>::default()
        };
        let description =
            format!("run `{}`", self.action.command(self.selection, reason).join(" "));
        let console = self.console.clone();
        // Logged before as well, in case this node fails halfway.
        console.log(&description, "started");
        let task = tokio::spawn(async move {
            let result = console.operator.operate(request).await;
            match &result {
                Ok(outcome) => console.log(
                    &description,
                    format!("{} done, {} refused", outcome.done, outcome.refused),
                ),
                Err(error) => console.log(&description, error),
            }
            result
        });
        timeout(BROWSER_WAIT_MAX, task).await.ok()?.ok()
    }

    /// Returns to the list from which the action was started. `result` is `None` while it runs.
    async fn report(&self, result: Option<Operated>) -> Result<Response, PageError> {
        let done = result
            .as_ref()
            .map_or_else(|| "running".to_owned(), |outcome| outcome.done.to_string());
        let query = self.selection.query(&[("verb", self.action.word), ("done", &done)]);
        let mut warnings = Vec::new();
        if let Some(Operated { refused: refused @ 1.., why, .. }) = &result {
            let past = self.action.verb.past();
            warnings.push(format!("{} could not be {past}: {why}.", counted(refused, "message")));
        }
        if result.is_some_and(|outcome| !outcome.is_complete) {
            warnings.push(
                "Some of the messages may be left, because a part of the queue has changed its leader or the confirmation is too old. Repeat the action.".to_owned(),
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
