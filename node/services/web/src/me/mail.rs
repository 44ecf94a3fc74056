//! Shows a user their mail of the last week.
//!
//! A [`Party`] is a set of login names and addresses. The mail log is searched with a wide one,
//! which covers all mail that may be the user's. For each result, it is narrowed to what really was
//! theirs when that mail arrived. `own_mail` then removes whatever concerns other people.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use axum::{extract::State, response::Response};
use ppsw_base::Owner;
use ppsw_log_search::Party;
use ppsw_mail::AddrSpec;
use ppsw_policy::accounts::UserPage;
use ppsw_proto::control::{self as pb, MailLogQuery};
use tokio::time::timeout;

use super::{
    own_mail::{self, Reader},
    visit::{Limit, Me},
};
use crate::{
    error::PageError,
    form::{Form, UrlQuery},
    pages::{self, me::MailPage},
    search::{self, Mail, SearchResults, WEEK_MS},
    session::SignedIn,
    site::Site,
    typed, unrecorded,
};

const SEARCH_LIMIT: Limit = Limit {
    requests: 60,
    seconds: 60,
    refusal: "You have looked at your mail very often. Try again in a minute.",
};

/// Only a limited number of searches run at once. This is how long a search waits for its turn.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// How many messages of the quarantine are shown above the log.
const HELD_SHOWN: usize = 3;

/// A longer search text is cut to this length.
const SEARCH_CHARS_MAX: usize = 200;

/// Shows what has become of the mail that the user has sent or was sent.
pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let me = Me::admit(&site, &user, &[UserPage::Mail]).await?;
    me.enforce_limit("search", &SEARCH_LIMIT).await?;

    let party = wide_party(&me).await;
    let found = find(&me, party.clone(), &query).await?;
    let forwarding = me.record().forwarding.map(|forwarding| forwarding.address);
    let mut rows = Vec::new();
    for mail in found.mail {
        let party = party_at_arrival(&me, &party, &mail);
        let reader = Reader {
            party: &party,
            forwarding: forwarding.as_deref(),
            is_mailbox: &|address| me.configuration.is_same_mailbox(me.account.address(), address),
        };
        rows.extend(own_mail::rows(mail, &reader));
    }

    let held = me.quarantine().list().await;
    let is_first_page = query.get("q").is_empty() && !query.has("until");
    let shown_count = if is_first_page { held.messages.len().min(HELD_SHOWN) } else { 0 };
    let subjects = me.quarantine().subjects(&held.messages[..shown_count]).await;
    let page = MailPage {
        rows: &rows,
        older_ms: found.older_ms,
        is_complete: found.is_complete,
        search: query.get("q"),
        done: pages::quarantine::confirmation(&query),
        held: &held,
        subjects: &subjects,
    };
    Ok(pages::me::mail(&me.frame(), &page))
}

/// Searches the mail log for one page of the user's mail.
async fn find(me: &Me<'_>, party: Party, form: &Form) -> Result<SearchResults, PageError> {
    let Ok(_permit) = timeout(PERMIT_TIMEOUT, me.site.user_searches().acquire()).await else {
        return Err(PageError::Unavailable(
            "Many people are searching their mail. Try again in a moment.".to_owned(),
        ));
    };

    let week_ago = me.site.cluster.now_ms().saturating_sub(WEEK_MS);
    // The search begins on the user's first day, or the mail of an earlier owner of the name would
    // fill the pages. That does not apply after a rename, when older mail is the user's own.
    let has_one_name = me.configuration.former_addresses(&me.account).is_empty();
    let owned_since_ms = if has_one_name { me.configuration.first_day(&me.account) } else { 0 };
    let since_ms = week_ago.max(owned_since_ms);
    // The link to older mail sets `until`. Zero leaves the end of the period open.
    let until_ms =
        form.get("until").parse().map_or(0, |ms: u64| ms.clamp(since_ms, since_ms + 2 * WEEK_MS));

    let sender: String = typed::bare(form.get("q")).chars().take(SEARCH_CHARS_MAX).collect();
    let Party { users, addresses, personalities, delimiters } = party;
    let query = MailLogQuery {
        quick: true,
        party: Some(pb::Party { users, addresses, personalities, delimiters }),
        sender: if sender.is_empty() {
            None
        } else {
            Some(format!("*{}*", sender.replace(' ', "*")))
        },
        since_ms,
        until_ms,
        ..MailLogQuery::default()
    };
    search::find(me.site, query).await
}

/// Describes all mail that may be the user's.
async fn wide_party(me: &Me<'_>) -> Party {
    let addresses = unrecorded::addresses(&me.configuration, &me.account).await;
    Party {
        users: address_keys(&me.configuration.login_names(&me.account)),
        addresses: address_keys(&addresses),
        delimiters: Some(me.configuration.delimiters().to_owned()),
        personalities: me.configuration.inside_acls(),
    }
}

fn address_keys(addresses: &[String]) -> Vec<String> {
    addresses.iter().map(|address| AddrSpec::new(address).key()).collect()
}

/// Returns exactly the names and addresses in a message that were the user's when it arrived.
/// Names change hands, and what looks like a suffix may be another person's mailbox.
fn party_at_arrival(me: &Me<'_>, party: &Party, mail: &Mail) -> Party {
    let events = match mail {
        Mail::Accepted(events) => events.as_slice(),
        Mail::Refused(event) => std::slice::from_ref(&**event),
    };
    let arrival_ms = mail.time_ms();
    let Me { configuration, account, .. } = me;

    // Collect the owners that the log has recorded, and the logins that were the user's.
    let mut recorded_owners = BTreeMap::new();
    let mut users = Vec::new();
    for event in events {
        let sender = event.sender.iter().map(|sender| (sender, event.sender_owner()));
        let with_owner =
            sender.chain(event.owners()).filter(|(_, owner)| *owner != Owner::Unrecorded);
        recorded_owners
            .extend(with_owner.map(|(address, owner)| (AddrSpec::new(address).key(), owner)));

        let login = AddrSpec::new(&event.authenticated).key();
        let owner = event.user_owner();
        let may_be_own = owner != Owner::Unrecorded || party.users.contains(&login);
        if may_be_own && configuration.is_owner(account, &owner, account.address(), arrival_ms) {
            users.push(login);
        }
    }

    let mentioned = events.iter().flat_map(|event| event.all_addresses().chain(&event.sender));
    let mut addresses: BTreeSet<String> = mentioned.map(|it| AddrSpec::new(it).key()).collect();
    // The members of a group are found only at delivery, so they have no recorded owner.
    addresses.retain(|address| match recorded_owners.get(address) {
        Some(owner) => configuration.is_owner(account, owner, address, arrival_ms),
        None => {
            party.owns(address)
                && configuration.is_owner(account, &Owner::Unrecorded, address, arrival_ms)
        }
    });
    Party {
        users,
        addresses: Vec::from_iter(addresses),
        // These addresses are exact, so no character begins a suffix.
        delimiters: Some(String::new()),
        personalities: party.personalities.clone(),
    }
}
