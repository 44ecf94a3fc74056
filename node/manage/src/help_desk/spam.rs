//! The held spam that no user can see: that of groups, and that of people who have left.

use std::collections::BTreeSet;

use axum::{
    extract::State,
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_base::Owner;
use ppsw_control::{Verb, Wanted, limits::QUARANTINE_LISTED_MAX};
use ppsw_policy::Configuration;
use ppsw_proto::control::HeldSpam;

use super::member::Member;
use crate::{
    error::PageError,
    form::{Posted, UrlQuery},
    pages::{
        self,
        held_spam::{HeldSpamPage, PATH},
        paging::Paging,
    },
    quarantine::{Listing, Quarantine, owner},
    session::SignedIn,
    site::Site,
    typed,
};

/// Messages on a page.
const SHOWN: usize = 50;

/// Characters of the search field that count.
const SEARCH_CHARS_MAX: usize = 320;

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let member = Member::of(&site, &user)?;
    let search: String = typed::bare(query.get("q")).chars().take(SEARCH_CHARS_MAX).collect();
    member.log(&format!("looked at the held spam for {search:?}"));
    let configuration = site.cluster.configuration();
    let listing = match configuration.owner_of(&search) {
        Some(account) => {
            Quarantine { site: &site, configuration: &configuration, account: &account }
                .list()
                .await
        }
        None => without_owner(&site, &configuration, &search.to_lowercase()).await,
    };
    let page = HeldSpamPage {
        listing: &listing,
        paging: Paging::new(query.get("page"), listing.messages.len(), SHOWN),
        search: &search,
        is_done: query.has("done"),
    };
    Ok(pages::held_spam::list(&member.visitor(), &page))
}

/// Lists the spam of no present user whose recipient contains a text.
async fn without_owner(site: &Site, configuration: &Configuration, text: &str) -> Listing {
    let leavers = configuration.addresses_of_leavers().into_iter().take(QUARANTINE_LISTED_MAX);
    // The spam that an older release has accepted is filed under its recipient.
    let addresses = BTreeSet::from_iter(leavers.chain([String::new(), text.to_owned()]));
    let is_wanted = |message: &HeldSpam| {
        message.recipient.to_lowercase().contains(text) && !has_reader(configuration, message)
    };
    Listing::at(site, addresses, is_wanted).await
}

/// Whether a message is in the quarantine of a present user.
fn has_reader(configuration: &Configuration, message: &HeldSpam) -> bool {
    match owner(message) {
        Owner::Account(id) => configuration.account_with_id(&id).is_some(),
        Owner::Nobody => false,
        Owner::Unrecorded | Owner::Redirected => {
            let HeldSpam { recipient, received_ms, .. } = message;
            let accounts = configuration.accounts_behind(&recipient.to_lowercase());
            accounts.iter().any(|it| configuration.owned_at(it, recipient, *received_ms))
        }
    }
}

pub(crate) async fn release(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let member = Member::of(&site, &user)?;
    let id = form.get("id");
    let recipient = form.get("recipient");
    let reason = "released by the help desk".to_owned();
    let wanted = Wanted { verb: Verb::ReleaseCopy, by: member.title(), reason };
    let result = match site.cluster.operate(id, Some(recipient), &wanted).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(PageError::Form("This message is no longer held.".to_owned())),
        Err(why) => Err(PageError::Form(format!("The message was not released: {why}"))),
    };
    member.logged(&format!("release the message {id:.20} to {recipient:.320}"), result)?;
    let query = pages::query(&[("q", form.get("q")), ("done", "yes")]);
    Ok(Redirect::to(&format!("{PATH}?{query}")).into_response())
}
