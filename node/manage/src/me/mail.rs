//! A user's mail of the last week, and the release of what is held as spam.

use std::time::Duration;

use axum::{
    extract::State,
    response::{IntoResponse as _, Redirect, Response},
};
use futures::future::join_all;
use ppsw_control::{Verb, Wanted};
use ppsw_lists::Received;
use ppsw_mail::AddrSpec;
use ppsw_policy::accounts::UserPage;
use ppsw_proto::control::{self as pb, MailLogQuery};
use ppsw_search::Party;
use tokio::time::timeout;

use super::{
    own_mail,
    visit::{Limit, Me},
};
use crate::{
    error::PageError,
    form::{Posted, UrlQuery},
    pages::{self, me::MailPage, outcome::Row},
    search::{self, WEEK_MS},
    session::SignedIn,
    site::Site,
};

const SEARCHES: Limit =
    Limit(60, 60, "You have looked at your mail very often. Try again in a minute.");

/// Time that a search waits for those of other users.
const TURN_TIME: Duration = Duration::from_secs(1);

/// Time to read the subjects of held messages. The page is useful without them.
const SUBJECT_TIME: Duration = Duration::from_millis(400);

/// Bytes of a held message in which its author and its subject are looked for.
const HEAD_BYTES: usize = 32 << 10;

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let me = Me::of(&site, &user, &[UserPage::Mail]).await?;
    me.count("search", &SEARCHES).await?;
    let Ok(_turn) = timeout(TURN_TIME, site.user_searches().acquire()).await else {
        return Err(PageError::Unavailable(
            "Many people are searching their mail. Try again in a moment.".to_owned(),
        ));
    };
    let (party, since_ms) = (party(&me), site.cluster.now_ms().saturating_sub(WEEK_MS));
    let Party { users, addresses, personalities } = party.clone();
    let found = search::find(
        &site,
        MailLogQuery {
            quick: true,
            party: Some(pb::Party { users, addresses, personalities }),
            since_ms,
            until_ms: query
                .get("until")
                .parse()
                .map_or(0, |ms: u64| ms.clamp(since_ms, since_ms + 2 * WEEK_MS)),
            ..MailLogQuery::default()
        },
    );
    let found = found.await?;
    let forwarding = me.record().forwarding.map(|forwarding| forwarding.address);
    let rows =
        found.mail.into_iter().flat_map(|mail| own_mail::rows(mail, &party, forwarding.as_deref()));
    let mut rows: Vec<Row> = rows.collect();
    let held = rows.iter_mut().filter(|row| !row.releasable.is_empty());
    // What has arrived by then is shown.
    let _ = timeout(SUBJECT_TIME, join_all(held.map(|row| add_subject(&site, row)))).await;
    let page = MailPage {
        rows: &rows,
        older_ms: found.older_ms,
        is_complete: found.is_complete,
        has_released: query.has("released"),
    };
    Ok(pages::me::mail(&me.frame(), &page))
}

fn party(me: &Me<'_>) -> Party {
    let keys = |texts: &[String]| texts.iter().map(|text| AddrSpec::new(text).key()).collect();
    Party {
        users: keys(&me.configuration.login_names(&me.account)),
        addresses: keys(&me.addresses),
        personalities: me.configuration.inside_acls(),
    }
}

async fn add_subject(site: &Site, row: &mut Row) {
    if let Some(head) = site.cluster.held_content(&row.id, HEAD_BYTES).await {
        let Received { authors, subject, .. } = Received::read(&head);
        row.content = Some((authors.first().cloned().unwrap_or_default(), subject));
    }
}

/// The leader of the message checks that it is held as spam, and for this address.
pub(crate) async fn release(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let me = Me::of(&site, &user, &[UserPage::Mail]).await?;
    me.count_change().await?;
    let (party, mut is_released) = (party(&me), false);
    let wanted = Wanted {
        verb: Verb::ReleaseCopy,
        by: user.name.clone(),
        reason: "wanted by its recipient".to_owned(),
    };
    for address in
        form.all("address").take(me.addresses.len()).filter(|address| party.owns(address))
    {
        is_released |= site.cluster.operate(form.get("id"), Some(address), &wanted).await?;
    }
    if !is_released {
        return Err(PageError::Form(
            "This message is not held for you. It may have been released already, or have expired."
                .to_owned(),
        ));
    }
    Ok(Redirect::to("/manage/me/mail?released").into_response())
}
