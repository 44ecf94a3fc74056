//! Finds messages for the help desk, shows their paths, and retries or releases them.
//!
//! A sender or recipient in the search form may be a name that stands for several addresses. Each
//! pair of a sender and a recipient becomes one query of the mail log, and the results are merged.
//! Queries within the last week are quick, so they use the index.
//!
//! Every search and every look at a message is recorded in the audit trail.

use std::collections::BTreeSet;

use axum::{
    extract::{Path, State},
    response::{IntoResponse as _, Redirect, Response},
};
use jiff::civil::DateTime;
use ppsw_interface::{Pattern, QueueAction, Verb};
use ppsw_log_search::{Id, MessageHistory, Recipient};
use ppsw_mail::AddrSpec;
use ppsw_policy::Configuration;
use ppsw_proto::control::{MailLogQuery, Party};

use super::{member::Member, term};
use crate::{
    entry::Problem,
    error::PageError,
    form::{Form, Posted, UrlQuery},
    organisation,
    pages::{
        self,
        help_desk::Results,
        outcome::{DeliveryStatus, RecipientOutcome, Row},
    },
    search::{self, Mail, SearchResults, WEEK_MS, time_ms},
    session::SignedIn,
    site::Site,
    unrecorded,
};

/// The fields of the search form.
const FIELDS: [&str; 5] = ["sender", "recipient", "message_id", "since", "until"];

/// The longest text that a field of the search form may have.
const FIELD_BYTES_MAX: usize = 1_000;

const MINUTE_MS: u64 = 60_000;

/// The value of `since_ms` or `until_ms` that leaves that end of the period open.
const NO_LIMIT: u64 = 0;

/// The most queries for one search. A name needs one for each address that it stands for.
const QUERIES_MAX: usize = 16;

/// Shows the search form, with its results if it has been filled in.
pub(crate) async fn search(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(form): UrlQuery,
) -> Result<Response, PageError> {
    let member = Member::admit_including_operators(&site, &user)?;
    if form.fields().next().is_none() {
        return Ok(pages::help_desk::search(&member.visitor(), &form, &[], None));
    }

    let mut problems = Vec::new();
    let senders = read_patterns(&site, &form, "sender", Pattern::sender, &mut problems).await;
    let recipients =
        read_patterns(&site, &form, "recipient", Pattern::recipient, &mut problems).await;
    let query = read_id_and_period(&form, site.cluster.now_ms(), &mut problems);
    if !problems.is_empty() {
        return Ok(pages::help_desk::search(&member.visitor(), &form, &problems, None));
    }

    // The audit trail gets the fields that were filled in, as in
    // `searched all mail sender="anna" since="2027-01-31T14:00"`. The link to older results repeats
    // the same fields.
    let mut fields = FIELDS.map(|field| (field, form.get(field).trim())).to_vec();
    fields.retain(|(_, text)| !text.is_empty());
    let terms: String = fields.iter().map(|(field, text)| format!(" {field}={text:?}")).collect();
    member.log(&format!("searched all mail{terms}"));

    let SearchResults { mail, older_ms, is_complete } =
        find(&site, query, &senders, &recipients).await?;
    let configuration = site.cluster.configuration();
    let rows = mail.into_iter().filter_map(|mail| result_row(&configuration, mail, &recipients));
    let rows: Vec<Row> = rows.collect();
    let older = older_ms.map(|ms| format!("?before={ms}&{}", pages::query(&fields)));
    let results = Results { rows: &rows, older, is_complete };
    Ok(pages::help_desk::search(&member.visitor(), &form, &[], Some(results)))
}

/// Reads the sender or the recipient. An empty field gives no patterns.
///
/// One text can give several patterns. For example, `anna.smith` might be a domain or a local part,
/// so both are searched for; [`term`] lists all the forms. An invalid field gives no patterns
/// either, so the caller must check `problems` before it takes that to mean "anybody".
async fn read_patterns(
    site: &Site,
    form: &Form,
    field: &'static str,
    parse: fn(&str) -> Result<Pattern, String>,
    problems: &mut Vec<Problem>,
) -> Vec<Pattern> {
    let text = form.get(field).trim();
    if text.is_empty() {
        return Vec::new();
    }
    if text.len() <= FIELD_BYTES_MAX
        && let Some(patterns) = term::read(&site.cluster.configuration(), text, parse).await
    {
        return patterns;
    }
    problems
        .push(Problem::new(field, "enter one name, address or domain, such as anna@example.org"));
    Vec::new()
}

/// Reads the message id and the period of the search.
///
/// The field `message_id` takes either the `Message-ID` from a header or a *queue id*, which is the
/// id that ppswitch gave the message on arrival.
fn read_id_and_period(form: &Form, now_ms: u64, problems: &mut Vec<Problem>) -> MailLogQuery {
    let message_id = text_field(form, "message_id", problems);
    let mut message_id = message_id.map(|text| without_field_name(text).to_owned());
    let since = time_field(form, "since", problems);
    let until = time_field(form, "until", problems);

    // The form has whole minutes, and the last one is included.
    let end_ms = until.map_or(NO_LIMIT, |until| until + MINUTE_MS - 1);
    // The link to older results sets `before`.
    let until_ms = form.get("before").parse().unwrap_or(end_ms);
    if since.is_some_and(|since| until_ms != NO_LIMIT && until_ms < since) {
        problems.push(Problem::new("until", "expected a time after the beginning of the period"));
    }

    // A queue id identifies its message, so it is searched for without a default period.
    if let Some(queue_id) = message_id.take_if(|text| is_queue_id(text)) {
        let since_ms = since.unwrap_or(NO_LIMIT);
        return MailLogQuery { ids: vec![queue_id], since_ms, until_ms, ..<_>::default() };
    }
    let since_ms = since.unwrap_or_else(|| default_since_ms(until_ms, now_ms));
    MailLogQuery { message_id, since_ms, until_ms, ..<_>::default() }
}

/// Returns the default beginning of a period: a week ago, or a week before an even earlier end.
fn default_since_ms(until_ms: u64, now_ms: u64) -> u64 {
    let week_ago = now_ms.saturating_sub(WEEK_MS);
    if until_ms == NO_LIMIT || until_ms > week_ago {
        week_ago
    } else {
        until_ms.saturating_sub(WEEK_MS)
    }
}

/// Removes a leading `Message-ID:`, because people copy the whole line from a header.
fn without_field_name(text: &str) -> &str {
    match text.split_once(':') {
        Some((name, rest)) if name.eq_ignore_ascii_case("message-id") && !rest.is_empty() => {
            rest.trim()
        }
        _ => text,
    }
}

fn is_queue_id(text: &str) -> bool {
    Id::new(text).and_then(Id::received_ms).is_some()
}

/// Returns the text of a field, unless it is empty or too long.
fn text_field<'a>(
    form: &'a Form,
    name: &'static str,
    problems: &mut Vec<Problem>,
) -> Option<&'a str> {
    let text = form.get(name).trim();
    if text.len() > FIELD_BYTES_MAX {
        problems.push(Problem::new(name, format!("expected at most {FIELD_BYTES_MAX} bytes")));
        return None;
    }
    if text.is_empty() { None } else { Some(text) }
}

/// Reads a time in the organisation's time zone, and returns it in milliseconds since 1970.
fn time_field(form: &Form, name: &'static str, problems: &mut Vec<Problem>) -> Option<u64> {
    let local = text_field(form, name, problems)?.parse::<DateTime>();
    let Ok(time) = local.and_then(|time| organisation::current().zone.to_timestamp(time)) else {
        problems.push(Problem::new(name, "expected a time like 2027-01-31 14:00"));
        return None;
    };
    Some(time_ms(&time.to_string()))
}

/// Finds the mail from any of the senders to any of the recipients.
async fn find(
    site: &Site,
    query: MailLogQuery,
    senders: &[Pattern],
    recipients: &[Pattern],
) -> Result<SearchResults, PageError> {
    let mut queries = Vec::new();
    for recipient in alternatives(recipients) {
        let query = use_index_if_recent(site, MailLogQuery { recipient, ..query.clone() }).await;
        for sender in alternatives(senders) {
            let query = MailLogQuery { sender, ..query.clone() };
            if !queries.contains(&query) {
                queries.push(query);
            }
        }
    }
    let all_queries_fit = queries.len() <= QUERIES_MAX;
    queries.truncate(QUERIES_MAX);
    let found = search::find_any(site, queries).await?;
    Ok(SearchResults { is_complete: found.is_complete && all_queries_fit, ..found })
}

/// Returns the senders or recipients to query, where `None` matches everything. If there are too
/// many, it returns one more than [`QUERIES_MAX`], so that the caller notices the excess.
fn alternatives(patterns: &[Pattern]) -> Vec<Option<String>> {
    if patterns.is_empty() {
        return vec![None];
    }
    patterns.iter().take(QUERIES_MAX + 1).map(|it| Some(it.text().to_owned())).collect()
}

/// Makes a query quick if the index covers its period. If the recipient of a quick query is a user,
/// it is replaced by a [`Party`] with all of that user's addresses.
async fn use_index_if_recent(site: &Site, query: MailLogQuery) -> MailLogQuery {
    // A queue id contains the time of arrival. That tells us whether the message is recent enough
    // for the index, even if the query has no period.
    let received = query.ids.first().and_then(|id| Id::new(id)?.received_ms());
    // The extra minute allows for the time that has passed since the query was built.
    let quick = received.unwrap_or(query.since_ms) + WEEK_MS + MINUTE_MS >= site.cluster.now_ms();
    let mut query = MailLogQuery { quick, ..query };

    let configuration = site.cluster.configuration();
    if quick
        && let Some(recipient) = &query.recipient
        && let Some(party) = user_as_party(&configuration, recipient).await
    {
        query.party = Some(party);
        query.recipient = None;
    }
    query
}

/// Widens a search for a user's address to all of that user's addresses.
///
/// The mail that they are missing may have been sent to another of their addresses, or to one with
/// a suffix, such as `anna+shop@example.org`. Returns `None` if the address should be searched for
/// as it was typed. That is the case if it has a `+` or a wildcard, or if it is not a user's own: a
/// search for `postmaster@` is not meant to find all the mail of the person who reads it.
async fn user_as_party(configuration: &Configuration, address: &str) -> Option<Party> {
    if address.contains(['+', '*']) {
        return None;
    }
    let account = configuration.account(address)?;
    let account_addresses = unrecorded::addresses(configuration, &account).await;
    let mut addresses: BTreeSet<String> =
        account_addresses.iter().map(|it| AddrSpec::new(it).key()).collect();
    addresses.insert(AddrSpec::new(address).key());
    Some(Party {
        addresses: Vec::from_iter(addresses),
        delimiters: Some(configuration.delimiters().to_owned()),
        ..Party::default()
    })
}

/// Builds a row of the results, in which the recipients that were searched for come first.
fn result_row(configuration: &Configuration, mail: Mail, searched_for: &[Pattern]) -> Option<Row> {
    let history = match mail {
        Mail::Refused(event) => return Some(Row::from_refusal(&event)),
        Mail::Accepted(events) => MessageHistory::new(events)?,
    };
    let recipients = history.recipients.iter();
    let mut outcomes: Vec<RecipientOutcome> =
        recipients.map(|it| recipient_outcome(configuration, &history, it, searched_for)).collect();
    outcomes.sort_by_key(|outcome| !matches_any(searched_for, &outcome.address));
    Some(Row {
        time_ms: time_ms(&history.received),
        id: history.id,
        sender: history.sender,
        outcomes,
        ..Row::default()
    })
}

/// Describes a recipient, or the searched address behind it if the recipient is an alias or a list.
///
/// Suppose that the help desk searches for `anna@example.org`, and finds a message to the alias
/// `staff@example.org`. The alias counts as failed or waiting if any of its members is, which says
/// nothing about Anna's copy. So we look for her in `led_to`, which has the outcome for each
/// address that the alias expanded to.
fn recipient_outcome(
    configuration: &Configuration,
    history: &MessageHistory,
    recipient: &Recipient,
    searched_for: &[Pattern],
) -> RecipientOutcome {
    if !matches_any(searched_for, &recipient.address) {
        for (address, end) in &recipient.led_to {
            if matches_any(searched_for, address) {
                let status = DeliveryStatus::at_end(history, end);
                return RecipientOutcome {
                    address: address.clone(),
                    status,
                    detail: end.reply.clone(),
                };
            }
        }
    }
    let status = DeliveryStatus::for_recipient(configuration, history, recipient);
    RecipientOutcome {
        address: recipient.address.clone(),
        status,
        detail: recipient.end.reply.clone(),
    }
}

fn matches_any(patterns: &[Pattern], address: &str) -> bool {
    patterns.iter().any(|pattern| pattern.matches(address))
}

/// Shows everything that has happened to one message.
pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(id): Path<String>,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let member = Member::admit_including_operators(&site, &user)?;
    if !is_queue_id(&id) {
        return Err(PageError::NoPage);
    }
    member.log(&format!("looked at the message {id}"));
    let by_id = MailLogQuery { ids: vec![id], ..MailLogQuery::default() };
    let found = find(&site, by_id, &[], &[]).await?;
    let history = found.mail.into_iter().find_map(|mail| match mail {
        Mail::Accepted(events) => MessageHistory::new(events),
        Mail::Refused(_) => None,
    });
    let history = history.ok_or(PageError::NoPage)?;
    let is_done = query.has("done");
    let configuration = site.cluster.configuration();
    Ok(pages::help_desk::message(
        &member.visitor(),
        &configuration,
        &history,
        is_done,
        found.is_complete,
    ))
}

/// Retries or releases a message.
pub(crate) async fn operate(
    State(site): State<Site>,
    Path(id): Path<String>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let member = Member::admit(&site, &user)?;
    let verb = match form.get("action") {
        "retry" if is_queue_id(&id) => Verb::Retry,
        // Unlike `Verb::Release`, this leaves a message alone if an operator has held it.
        "release" if is_queue_id(&id) => Verb::ReleaseQuarantined,
        _ => return Err(PageError::NoPage),
    };
    let action = QueueAction { verb, by: member.title(), reason: String::new() };
    let result = match site.cluster.operate(&id, None, &action).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(PageError::Form("This message is no longer in the queue.".to_owned())),
        Err(why) => Err(PageError::Form(format!("The message was not changed: {why}"))),
    };
    member.logged(&format!("{} the message {id}", form.get("action")), result)?;
    Ok(Redirect::to(&format!("/manage/helpdesk/messages/{id}?done")).into_response())
}
