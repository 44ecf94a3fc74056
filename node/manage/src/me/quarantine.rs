//! Lets a user read, release and delete the spam that is held for them. Only forms change anything.

use axum::{
    extract::{Path, State},
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_base::levels::QUARANTINE_LEVEL;
use ppsw_control::{Verb, Wanted};
use ppsw_lists::Received;
use ppsw_mail::AddrSpec;
use ppsw_policy::accounts::{Record, UserPage};
use ppsw_proto::control::HeldSpam;

use super::{
    spam::SENDERS_MAX,
    visit::{Limit, Me},
};
use crate::{
    entry::one_address,
    error::PageError,
    form::{Posted, UrlQuery},
    pages::{
        self,
        paging::Paging,
        quarantine::{Action, PATH, QuarantinePage},
    },
    quarantine::{Quarantine, author},
    session::SignedIn,
    site::Site,
    typed,
};

/// The quarantine comes with either of these pages.
const PAGES: [UserPage; 2] = [UserPage::Mail, UserPage::Spam];

const REQUESTS: Limit =
    Limit(240, 60, "You have used your quarantine very often. Try again in a minute.");

/// Messages on a page, and in one form.
const SHOWN: usize = 25;

/// Bytes of a message in which its text is looked for.
const PREVIEW_BYTES: usize = 1 << 20;

impl Me<'_> {
    pub(super) fn quarantine(&self) -> Quarantine<'_> {
        Quarantine { site: self.site, configuration: &self.configuration, account: &self.account }
    }
}

fn not_held() -> PageError {
    PageError::Form(
        "This message is not held for you. It may have been released or deleted, or have expired."
            .to_owned(),
    )
}

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let me = Me::of(&site, &user, &PAGES).await?;
    me.count("quarantine", &REQUESTS).await?;
    let mut listing = me.quarantine().list().await;
    let wanted = typed::bare(query.get("q")).to_lowercase();
    listing.messages.retain(|it| {
        [&it.author, &it.sender].iter().any(|text| text.to_lowercase().contains(&wanted))
    });
    let paging = Paging::new(query.get("page"), listing.messages.len(), SHOWN);
    let subjects = me.quarantine().subjects(paging.of(&listing.messages)).await;
    let page = QuarantinePage {
        listing: &listing,
        paging,
        subjects: &subjects,
        search: query.get("q"),
        done: Action::named(query.get("done")),
        wants_digest: me.configuration.wants_digest(&me.record()),
    };
    Ok(pages::quarantine::list(&me.frame(), &page))
}

pub(crate) async fn preview(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(id): Path<String>,
) -> Result<Response, PageError> {
    let me = Me::of(&site, &user, &PAGES).await?;
    me.count("quarantine", &REQUESTS).await?;
    let message = me.quarantine().find(&id).await?.pop().ok_or_else(not_held)?;
    let Some(content) = site.cluster.held_content(&message.id, PREVIEW_BYTES).await else {
        let text = "The message cannot be read at the moment. Try again in a minute.";
        return Err(PageError::Unavailable(text.to_owned()));
    };
    Ok(pages::quarantine::preview(&me.frame(), &message, &Received::read(&content)))
}

pub(crate) async fn decide(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    // The form of version 0.3.0 names no action.
    let action =
        if form.has("action") { Action::named(form.get("action")) } else { Some(Action::Release) };
    let action =
        action.ok_or_else(|| PageError::Form("Choose what to do with the message.".to_owned()))?;
    let pages: &[UserPage] = if action == Action::Accept { &[UserPage::Spam] } else { &PAGES };
    let me = Me::of(&site, &user, pages).await?;
    me.count("quarantine", &REQUESTS).await?;
    let mut is_done = false;
    for id in form.all("id").take(SHOWN) {
        let own = me.quarantine().find(id).await?;
        if let (Some(message), Action::Accept) = (own.first(), action) {
            always_accept(&me, message).await?;
        }
        for message in &own {
            let wanted = operation(&me, action, message, &user.name);
            is_done |= site.cluster.operate(id, Some(&message.recipient), &wanted).await?;
        }
    }
    if !is_done {
        return Err(not_held());
    }
    Ok(Redirect::to(&format!("{PATH}?done={}", action.name())).into_response())
}

/// The address for which a message was held may be gone by now, or be somebody else's.
fn operation(me: &Me<'_>, action: Action, message: &HeldSpam, by: &str) -> Wanted {
    let (verb, reason) = match action {
        Action::Release | Action::Accept => {
            let verb = match me.configuration.owner_of(&message.recipient) {
                Some(owner) if owner.id() == me.account.id() => Verb::ReleaseCopy,
                _ => Verb::ReleaseCopyTo { to: me.account.address().to_owned() },
            };
            (verb, "wanted by its recipient")
        }
        Action::Delete => (Verb::Drop, "deleted by its recipient"),
    };
    Wanted { verb, by: by.to_owned(), reason: reason.to_owned() }
}

async fn always_accept(me: &Me<'_>, message: &HeldSpam) -> Result<(), PageError> {
    let Ok(address) = one_address(author(message)) else {
        let text = "The sender has no valid address. You can still release the message.";
        return Err(PageError::Form(text.to_owned()));
    };
    let address = AddrSpec::new(&address).key();
    me.count_change().await?;
    let accept = |record: &mut Record| {
        record.spam.refused.retain(|entry| *entry != address);
        record.spam.accepted.retain(|entry| *entry != address);
        if record.spam.accepted.len() >= SENDERS_MAX {
            let text =
                format!("You already accept {SENDERS_MAX} senders. Remove one under Settings.");
            return Err(PageError::Form(text));
        }
        record.spam.accepted.push(address.clone());
        Ok(())
    };
    me.change("changed their spam settings", accept).await
}

pub(crate) async fn choose_digest(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let me = Me::of(&site, &user, &PAGES).await?;
    if !site.cluster.supports(QUARANTINE_LEVEL) {
        let text = "Digests become available when all mail servers have been upgraded.";
        return Err(PageError::Unavailable(text.to_owned()));
    }
    me.count_change().await?;
    let is_wanted = form.get("digest") == "yes";
    let choose = |record: &mut Record| {
        record.wants_digest = Some(is_wanted);
        Ok(())
    };
    me.change("changed their quarantine digest", choose).await?;
    Ok(Redirect::to(PATH).into_response())
}
