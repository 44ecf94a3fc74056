//! Lets the help desk list and release held spam.
//!
//! Spam is *unattended* if no user can see it in their own quarantine. That applies to groups, to
//! people who have left, and to mailboxes without a login.

use std::collections::BTreeSet;

use axum::{
    extract::State,
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_base::Owner;
use ppsw_interface::{QueueAction, Verb};
use ppsw_mail::AddrSpec;
use ppsw_policy::{
    Configuration,
    accounts::{Account, PageAccess},
};
use ppsw_proto::control::{HeldSpam, QuarantineRequest};
use tokio::task::coop::consume_budget;

use super::member::Member;
use crate::{
    error::PageError,
    form::{Posted, UrlQuery},
    pages::{
        self,
        held_spam::{HeldSpamPage, PATH},
        paging::Paging,
    },
    quarantine::{Listing, Quarantine, all_held_addresses, owner},
    session::SignedIn,
    site::Site,
    typed,
};

/// Messages on a page.
const PAGE_SIZE: usize = 50;

/// The most addresses whose spam is listed, so that they fit into one request.
const ADDRESSES_MAX: usize = 10_000;

/// A longer search text is cut to this length.
const SEARCH_CHARS_MAX: usize = 320;

/// Lists the spam of the user who is searched for, or else the spam that no user can see.
pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let member = Member::admit(&site, &user)?;
    let search: String = typed::bare(query.get("q")).chars().take(SEARCH_CHARS_MAX).collect();
    member.log(&format!("looked at the held spam for {search:?}"));
    let configuration = site.cluster.configuration();
    let listing = match configuration.owner_of(&search) {
        Some(account) => {
            Quarantine { site: &site, configuration: &configuration, account: &account }
                .list()
                .await
        }
        None => list_unattended_spam(&site, &configuration, &search.to_lowercase()).await,
    };
    let page = HeldSpamPage {
        listing: &listing,
        paging: Paging::new(query.get("page"), listing.messages.len(), PAGE_SIZE),
        search: &search,
        is_done: query.has("done"),
    };
    Ok(pages::held_spam::list(&member.visitor(), &page))
}

/// Whether the owner of an account is known to have access to their quarantine.
fn can_sign_in(site: &Site, configuration: &Configuration, account: &Account) -> bool {
    configuration.access_to_pages(account, site.has_sign_on()) == PageAccess::Known
}

/// Lists the spam that no user is known to have access to, and whose recipient contains `text`.
async fn list_unattended_spam(site: &Site, configuration: &Configuration, text: &str) -> Listing {
    // First narrow the search down to the addresses under which such spam may be filed.
    let (held_addresses, searched_whole_queue) = all_held_addresses(site).await;
    // Spam without an owner is filed under the empty address.
    let mut addresses = BTreeSet::from([String::new()]);
    for address in held_addresses {
        // There may be many addresses, so other tasks get a chance to run.
        consume_budget().await;
        let owner = configuration.owner_of(&address).filter(|it| it.address() == address);
        let is_attended = owner.is_some_and(|it| can_sign_in(site, configuration, &it))
            && !configuration.has_past_owner(&address);
        if !is_attended && addresses.len() < ADDRESSES_MAX {
            addresses.insert(address);
        }
    }
    let is_truncated = addresses.len() == ADDRESSES_MAX;

    // Then check each message, because an address may have had several owners.
    let mut listing = Listing::at(site, addresses, |message| {
        message.recipient.to_lowercase().contains(text)
            && !present_owner(configuration, message)
                .is_some_and(|it| can_sign_in(site, configuration, &it))
    })
    .await;
    listing.is_complete &= searched_whole_queue;
    listing.has_more |= is_truncated;
    listing
}

/// Returns the user in whose quarantine a message is.
fn present_owner(configuration: &Configuration, message: &HeldSpam) -> Option<Account> {
    let HeldSpam { recipient, received_ms, .. } = message;
    match owner(message) {
        Owner::Account(id) => configuration.account_with_id(&id),
        Owner::Nobody => None,
        Owner::Unrecorded | Owner::Redirected => {
            let mut accounts = configuration.accounts_behind(&recipient.to_lowercase()).into_iter();
            let domain = AddrSpec::new(recipient).canonical_domain();
            // Without a recorded owner, mail outside the user domains may be missing from the
            // user's own page. See [`crate::unrecorded`].
            let is_user_domain =
                configuration.options().user_domains().iter().any(|it| *it == domain);
            accounts
                .find(|it| is_user_domain && configuration.owned_at(it, recipient, *received_ms))
        }
    }
}

/// Refuses to release the spam of a leaver, which would wait in the queue or bounce to a forged
/// sender.
async fn refuse_if_owner_left(site: &Site, id: &str, recipient: &str) -> Result<(), PageError> {
    let configuration = site.cluster.configuration();
    let request = QuarantineRequest { id: Some(id.to_owned()), ..<_>::default() };
    let (found, _searched_whole_queue) = site.cluster.quarantine(request).await;
    if found
        .messages
        .iter()
        .any(|it| it.recipient == recipient && has_owner_left(&configuration, it))
    {
        let text = "Its recipient has left. Ask a postmaster to redirect the message first.";
        return Err(PageError::Form(text.to_owned()));
    }
    Ok(())
}

fn has_owner_left(configuration: &Configuration, message: &HeldSpam) -> bool {
    owner(message).account().is_some_and(|id| configuration.account_with_id(id).is_none())
}

/// Releases a message to one of its recipients.
pub(crate) async fn release(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let member = Member::admit(&site, &user)?;
    let id = form.get("id");
    let recipient = form.get("recipient");
    refuse_if_owner_left(&site, id, recipient).await?;

    let reason = "released by the help desk".to_owned();
    let action = QueueAction { verb: Verb::ReleaseCopy, by: member.title(), reason };
    let result = match site.cluster.operate(id, Some(recipient), &action).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(PageError::Form("This message is no longer held.".to_owned())),
        Err(why) => Err(PageError::Form(format!("The message was not released: {why}"))),
    };
    member.logged(&format!("release the message {id:.20} to {recipient:.320}"), result)?;
    let query = pages::query(&[("q", form.get("q")), ("done", "yes")]);
    Ok(Redirect::to(&format!("{PATH}?{query}")).into_response())
}
