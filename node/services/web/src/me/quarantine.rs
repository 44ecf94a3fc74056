//! Lets a user read, release and delete the spam that is held for them.
//!
//! The quarantine is not a store of its own: it consists of held messages in the queue, which may
//! have other recipients too. Each id in a request is therefore looked up among the user's own
//! mail first, and an action applies only to their addresses. Only POST requests change anything.

use std::time::Duration;

use axum::{
    extract::{Path, State},
    http::StatusCode,
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_base::levels::QUARANTINE_LEVEL;
use ppsw_interface::{QueueAction, Verb};
use ppsw_list_rules::Received;
use ppsw_mail::{
    AddrSpec,
    message::{MimeScan, header_and_body},
};
use ppsw_policy::accounts::{Record, UserPage};
use ppsw_proto::control::HeldSpam;

use super::{
    spam::SENDERS_MAX,
    visit::{Limit, Me},
};
use crate::{
    entry::one_address,
    error::PageError,
    form::{Form, Posted, UrlQuery},
    pages::{
        self,
        paging::Paging,
        quarantine::{Action, Attachments, PATH, Place, QuarantinePage},
    },
    quarantine::{Quarantine, author},
    session::SignedIn,
    site::Site,
    typed,
};

/// A user has access to the quarantine if the site offers either of these pages.
const PAGES: [UserPage; 2] = [UserPage::Mail, UserPage::Spam];

const REQUEST_LIMIT: Limit = Limit {
    requests: 240,
    seconds: 60,
    refusal: "You have used your quarantine very often. Try again in a minute.",
};

/// The number of messages on a page, which is also the most that one form may act on.
const PAGE_SIZE: usize = 25;

/// How much of a message is searched for its text and its attachments.
const PREVIEW_BYTES: usize = 8 << 20;

/// After a double click, the second request checks at this interval whether the first is done.
const DOUBLE_CLICK_PAUSE: Duration = Duration::from_millis(200);
const DOUBLE_CLICK_PAUSES_MAX: usize = 10;

const NOT_HELD: &str =
    "This message is not held for you. It may have been released or deleted, or have expired.";

impl Me<'_> {
    pub(super) fn quarantine(&self) -> Quarantine<'_> {
        Quarantine { site: self.site, configuration: &self.configuration, account: &self.account }
    }
}

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let me = Me::admit(&site, &user, &PAGES).await?;
    me.enforce_limit("quarantine", &REQUEST_LIMIT).await?;
    Ok(show(&me, &query, None).await)
}

/// Renders the list at the position that `query` names. After a `problem`, that is the posted form.
async fn show(me: &Me<'_>, query: &Form, problem: Option<&str>) -> Response {
    let mut listing = me.quarantine().list().await;
    let search_text = typed::bare(query.get("q")).to_lowercase();
    // This counts the messages whose subjects the search could not read.
    let mut unsearched = 0;
    if !search_text.is_empty() {
        unsearched = me.quarantine().search(&mut listing.messages, &search_text).await;
    }
    let paging = Paging::new(query.get("page"), listing.messages.len(), PAGE_SIZE);
    let subjects = me.quarantine().subjects(paging.slice(&listing.messages)).await;
    let page = QuarantinePage {
        listing: &listing,
        paging,
        subjects: &subjects,
        place: Place::read(query),
        unsearched,
        problem,
        done: pages::quarantine::confirmation(query),
        wants_digest: me.configuration.wants_digest(&me.record()),
    };
    pages::quarantine::list(&me.frame(), &page)
}

/// Shows the beginning of a held message, and the names of its attachments.
pub(crate) async fn preview(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(id): Path<String>,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let me = Me::admit(&site, &user, &PAGES).await?;
    me.enforce_limit("quarantine", &REQUEST_LIMIT).await?;
    let Some(message) = me.quarantine().find(&id).await?.pop() else {
        return Err(PageError::Form(NOT_HELD.to_owned()));
    };
    let Some(content) = site.cluster.held_content(&message.id, PREVIEW_BYTES).await else {
        let text = "The message cannot be read at the moment. Try again in a minute.";
        return Err(PageError::Unavailable(text.to_owned()));
    };
    Ok(pages::quarantine::preview(
        &me.frame(),
        &message,
        &Received::read(&content),
        &attachments(&content),
        Place::read(&query),
    ))
}

/// Finds the file names in a message, which may be cut off at [`PREVIEW_BYTES`].
fn attachments(content: &[u8]) -> Attachments {
    let (header, body) = header_and_body(content);
    let mut scan = MimeScan::new(header);
    scan.add(body);
    let parts = scan.finish();
    let mut names = Vec::new();
    for mut part in parts.list.into_iter().chain(parts.containers) {
        // Mail programs disagree on which of the names of a part counts.
        part.names.dedup();
        names.extend(part.names);
    }
    Attachments { names, is_complete: content.len() < PREVIEW_BYTES && parts.fault.is_none() }
}

/// Releases or deletes the messages that the user has selected.
pub(crate) async fn decide(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let action = read_action(&form)?;
    let pages: &[UserPage] = if action.concerns_sender() { &[UserPage::Spam] } else { &PAGES };
    let me = Me::admit(&site, &user, pages).await?;
    me.enforce_limit("quarantine", &REQUEST_LIMIT).await?;

    let problem = match apply_to_selected(&me, action, &form).await {
        Ok(0) if form.has("id") => NOT_HELD.to_owned(),
        Ok(0) => "Tick the messages first.".to_owned(),
        Ok(count) => {
            return Ok(Redirect::to(&Place::read(&form).after(action, count)).into_response());
        }
        Err(PageError::Form(why)) => why,
        Err(error) => return Err(error),
    };
    Ok((StatusCode::BAD_REQUEST, show(&me, &form, Some(&problem)).await).into_response())
}

fn read_action(form: &Form) -> Result<Action, PageError> {
    // The form of version 0.3.0 names no action.
    if !form.has("action") {
        return Ok(Action::Release);
    }
    Action::named(form.get("action"))
        .ok_or_else(|| PageError::Form("Choose what to do with the message.".to_owned()))
}

/// Applies an action to the messages of a form, and returns how many of them were still held.
async fn apply_to_selected(me: &Me<'_>, action: Action, form: &Form) -> Result<usize, PageError> {
    if form.all("id").count() > PAGE_SIZE {
        return Err(PageError::Form(format!("Choose at most {PAGE_SIZE} messages at a time.")));
    }
    let mut count = 0;
    for id in form.all("id") {
        // A message is listed once for each of the user's addresses that it was sent to.
        let own_copies = me.quarantine().find(id).await?;
        if let Some(message) = own_copies.first()
            && action.concerns_sender()
        {
            accept_or_refuse_sender(me, action, message).await?;
        }
        let mut was_held = false;
        for message in &own_copies {
            was_held |= apply_to_copy(me, action, message).await?;
        }
        count += usize::from(was_held);
    }
    Ok(count)
}

/// Applies an action to one recipient of a message. Returns false if it is no longer held.
async fn apply_to_copy(me: &Me<'_>, action: Action, message: &HeldSpam) -> Result<bool, PageError> {
    let operation = queue_action(me, action, message, &me.user.name);
    let error =
        match me.site.cluster.operate(&message.id, Some(&message.recipient), &operation).await {
            Ok(was_held) => return Ok(was_held),
            Err(error) => error,
        };

    // After a double click, the other request may be busy with the same message.
    for _ in 0..DOUBLE_CLICK_PAUSES_MAX {
        if !me.quarantine().find(&message.id).await?.contains(message) {
            return Ok(false);
        }
        tokio::time::sleep(DOUBLE_CLICK_PAUSE).await;
    }
    Err(error.into())
}

/// Translates an action into a queue operation. A message is released to the user's main address
/// if the address for which it was held is gone by now, or is somebody else's.
fn queue_action(me: &Me<'_>, action: Action, message: &HeldSpam, by: &str) -> QueueAction {
    let (verb, reason) = match action {
        Action::Release | Action::Accept => {
            let verb = match me.configuration.owner_of(&message.recipient) {
                Some(owner) if owner.id() == me.account.id() => Verb::ReleaseCopy,
                _ => Verb::ReleaseCopyTo { to: me.account.address().to_owned() },
            };
            (verb, "wanted by its recipient")
        }
        Action::Delete | Action::Refuse => (Verb::DropQuarantined, "deleted by its recipient"),
    };
    QueueAction { verb, by: by.to_owned(), reason: reason.to_owned() }
}

/// Puts the sender on the list of accepted or of refused senders, and takes them off the other.
async fn accept_or_refuse_sender(
    me: &Me<'_>,
    action: Action,
    message: &HeldSpam,
) -> Result<(), PageError> {
    let Ok(address) = one_address(author(message)) else {
        let text = "The sender has no valid address. You can still release or delete the message.";
        return Err(PageError::Form(text.to_owned()));
    };
    let address = AddrSpec::new(&address).key();
    let is_own = me.configuration.owner_of(&address).is_some_and(|it| it.id() == me.account.id());
    if is_own && action == Action::Refuse {
        let text = "The sender has used your own address, so you would refuse your own mail. Delete the message instead.";
        return Err(PageError::Form(text.to_owned()));
    }

    me.enforce_change_limit().await?;
    me.change("changed their spam settings", |record| add_sender(record, action, &address)).await
}

fn add_sender(record: &mut Record, action: Action, address: &str) -> Result<(), PageError> {
    record.spam.refused.retain(|entry| entry != address);
    record.spam.accepted.retain(|entry| entry != address);
    let list =
        if action == Action::Accept { &mut record.spam.accepted } else { &mut record.spam.refused };
    if list.len() >= SENDERS_MAX {
        let text = format!(
            "You already {} {SENDERS_MAX} senders. Remove one under Settings.",
            action.name()
        );
        return Err(PageError::Form(text));
    }
    list.push(address.to_owned());
    Ok(())
}

/// Turns the user's daily digest on or off.
pub(crate) async fn choose_digest(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let me = Me::admit(&site, &user, &PAGES).await?;
    if !site.cluster.supports(QUARANTINE_LEVEL) {
        let text = "Digests become available when all mail servers have been upgraded.";
        return Err(PageError::Unavailable(text.to_owned()));
    }
    me.enforce_change_limit().await?;
    let is_wanted = form.get("digest") == "yes";
    me.change("changed their quarantine digest", |record| {
        record.wants_digest = Some(is_wanted);
        Ok(())
    })
    .await?;
    Ok(Redirect::to(&format!("{PATH}?{}#digest", Place::read(&form).query())).into_response())
}
