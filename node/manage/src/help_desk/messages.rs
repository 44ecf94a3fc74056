//! Finds messages for the help desk, shows their paths, and retries or releases them.

use axum::{
    extract::{Path, State},
    response::{IntoResponse as _, Redirect, Response},
};
use jiff::{civil::DateTime, tz::TimeZone};
use ppsw_control::{Pattern, Verb, Wanted};
use ppsw_mail::AddrSpec;
use ppsw_proto::control::{MailLogQuery, Party};
use ppsw_search::{Id, MessageHistory, Recipient};

use super::member::Member;
use crate::{
    entry::Problem,
    error::PageError,
    form::{Form, Posted, UrlQuery},
    pages::{
        self,
        help_desk::Results,
        outcome::{Fate, Outcome, Row},
    },
    search::{self, Found, Mail, WEEK_MS, time_ms},
    session::SignedIn,
    site::Site,
};

/// The fields of the search form.
const FIELDS: [&str; 5] = ["sender", "recipient", "message_id", "since", "until"];

/// Longest text in one of them.
const FIELD_BYTES_MAX: usize = 1_000;

pub(crate) async fn search(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(form): UrlQuery,
) -> Result<Response, PageError> {
    let member = Member::of(&site, &user)?;
    let page = |problems: &[Problem], results| {
        pages::help_desk::search(&member.visitor(), &form, problems, results)
    };
    if form.fields().next().is_none() {
        return Ok(page(&[], None));
    }
    let query = match read(&form, site.cluster.now_ms()) {
        Ok(query) => query,
        Err(problems) => return Ok(page(&problems, None)),
    };
    let mut fields = FIELDS.map(|field| (field, form.get(field).trim())).to_vec();
    fields.retain(|(_, text)| !text.is_empty());
    let terms: String = fields.iter().map(|(field, text)| format!(" {field}={text:?}")).collect();
    member.log(&format!("searched all mail{terms}"));
    let Found { mail, older_ms, is_complete } = find(&site, query).await?;
    let recipient = Pattern::recipient(form.get("recipient")).ok();
    let rows: Vec<Row> =
        mail.into_iter().filter_map(|mail| row(mail, recipient.as_ref())).collect();
    let older = older_ms.map(|ms| format!("?before={ms}&{}", pages::query(&fields)));
    Ok(page(&[], Some(Results { rows: &rows, older, is_complete })))
}

fn read(form: &Form, now_ms: u64) -> Result<MailLogQuery, Vec<Problem>> {
    let mut problems = Vec::new();
    let mut field = |name: &'static str, read: &dyn Fn(&str) -> Result<String, String>| {
        let text = Some(form.get(name).trim()).filter(|text| !text.is_empty())?;
        let too_long = || Err(format!("expected at most {FIELD_BYTES_MAX} bytes"));
        let value = if text.len() > FIELD_BYTES_MAX { too_long() } else { read(text) };
        value.map_err(|why| problems.push(Problem::new(name, why))).ok()
    };
    let sender = field("sender", &|text| Ok(Pattern::sender(text)?.text().to_owned()));
    let recipient = field("recipient", &|text| Ok(Pattern::recipient(text)?.text().to_owned()));
    let mut message_id = field("message_id", &|text| Ok(without_field_name(text).to_owned()));
    let [since, until] =
        ["since", "until"].map(|name| field(name, &moment).map(|time| time_ms(&time)));
    // The form has whole minutes.
    let until_ms = form.get("before").parse().ok().or_else(|| Some(until? + 59_999)).unwrap_or(0);
    let week_ago = now_ms.saturating_sub(WEEK_MS);
    let usual = if until_ms == 0 || until_ms > week_ago {
        week_ago
    } else {
        until_ms.saturating_sub(WEEK_MS)
    };
    if since.is_some_and(|since| until_ms != 0 && until_ms < since) {
        problems.push(Problem::new("until", "expected a time after the beginning of the period"));
    }
    let ids = Vec::from_iter(message_id.take_if(|text| is_queue_id(text)));
    let since_ms = since.unwrap_or(if ids.is_empty() { usual } else { 0 });
    let query =
        MailLogQuery { sender, recipient, message_id, ids, since_ms, until_ms, ..<_>::default() };
    if problems.is_empty() { Ok(query) } else { Err(problems) }
}

/// People copy the whole line from a header.
fn without_field_name(text: &str) -> &str {
    let name = text
        .split_once(':')
        .filter(|(name, rest)| name.eq_ignore_ascii_case("message-id") && !rest.is_empty());
    name.map_or(text, |(_, rest)| rest.trim())
}

fn is_queue_id(text: &str) -> bool {
    Id::new(text).and_then(Id::received_ms).is_some()
}

/// Converts a time of the form into that of events.
fn moment(text: &str) -> Result<String, String> {
    let time = text.parse::<DateTime>().and_then(|time| TimeZone::UTC.to_timestamp(time));
    time.map(|time| time.to_string())
        .map_err(|_| "expected a time like 2027-01-31 14:00".to_owned())
}

/// Uses the index if that covers the period, and otherwise reads the whole logs.
async fn find(site: &Site, query: MailLogQuery) -> Result<Found, PageError> {
    let received = query.ids.first().and_then(|id| Id::new(id)?.received_ms());
    // The query was made a moment ago.
    let quick = received.unwrap_or(query.since_ms) + WEEK_MS + 60_000 >= site.cluster.now_ms();
    let mut query = MailLogQuery { quick, ..query };
    // The mail of a user may have come to another of their addresses, or to one with a suffix.
    let configuration = site.cluster.configuration();
    let recipient = query.recipient.as_ref().filter(|address| quick && !address.contains('+'));
    if let Some(account) = recipient.and_then(|address| configuration.owner_of(address)) {
        let known = configuration.addresses_of(&account).await;
        let addresses = known.iter().chain(&query.recipient).map(|it| AddrSpec::new(it).key());
        query.party = Some(Party { addresses: addresses.collect(), ..Party::default() });
        query.recipient = None;
    }
    search::find(site, query).await
}

/// Lists the recipients that were searched for first.
fn row(mail: Mail, wanted: Option<&Pattern>) -> Option<Row> {
    let history = match mail {
        Mail::Refused(event) => return Some(Row::of_refusal(&event)),
        Mail::Accepted(events) => MessageHistory::new(events)?,
    };
    let is_wanted = |address: &str| wanted.is_some_and(|pattern| pattern.matches(address));
    let outcome = |recipient: &Recipient| {
        let led = recipient
            .led_to
            .iter()
            .find(|(address, _)| is_wanted(address) && !is_wanted(&recipient.address));
        let (address, end) = led.unwrap_or((&recipient.address, &recipient.end));
        Outcome {
            address: address.clone(),
            fate: Fate::of(&history, end),
            detail: end.reply.clone(),
        }
    };
    let mut outcomes: Vec<Outcome> = history.recipients.iter().map(outcome).collect();
    outcomes.sort_by_key(|outcome| !is_wanted(&outcome.address));
    Some(Row {
        time_ms: time_ms(&history.received),
        id: history.id,
        sender: history.sender,
        outcomes,
        ..Row::default()
    })
}

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(id): Path<String>,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let member = Member::of(&site, &user)?;
    if !is_queue_id(&id) {
        return Err(PageError::NoPage);
    }
    member.log(&format!("looked at the message {id}"));
    let found = find(&site, MailLogQuery { ids: vec![id], ..MailLogQuery::default() }).await?;
    let history = found.mail.into_iter().find_map(|mail| match mail {
        Mail::Accepted(events) => MessageHistory::new(events),
        Mail::Refused(_) => None,
    });
    let history = history.ok_or(PageError::NoPage)?;
    let is_done = query.has("done");
    Ok(pages::help_desk::message(&member.visitor(), &history, is_done, found.is_complete))
}

pub(crate) async fn operate(
    State(site): State<Site>,
    Path(id): Path<String>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let member = Member::of(&site, &user)?;
    let verb = match form.get("action") {
        "retry" if is_queue_id(&id) => Verb::Retry,
        "release" if is_queue_id(&id) => Verb::Release,
        _ => return Err(PageError::NoPage),
    };
    let wanted = Wanted { verb, by: member.title(), reason: String::new() };
    let result = match site.cluster.operate(&id, None, &wanted).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(PageError::Form("This message is no longer in the queue.".to_owned())),
        Err(why) => Err(PageError::Form(format!("The message was not changed: {why}"))),
    };
    member.logged(&format!("{} the message {id}", form.get("action")), result)?;
    Ok(Redirect::to(&format!("/manage/helpdesk/messages/{id}?done")).into_response())
}
