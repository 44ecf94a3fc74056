//! Changes where a user's mail goes.

use axum::{extract::State, response::Response};
use ppsw_mail::AddrSpec;
use ppsw_policy::{
    AddressPlace,
    accounts::{Forwarding, Record, UnconfirmedForwarding, UserPage, secret_hash},
};

use super::{
    settings::{self, Done},
    visit::{Limit, Me},
};
use crate::{
    entry::{Problem, one_address},
    error::PageError,
    form::{Posted, UrlQuery},
    pages,
    random::random,
    services::Notice,
    session::SignedIn,
    site::Site,
    subjects::list_domain,
};

const LINK_DAYS: u64 = 3;

/// Users must not be able to flood a stranger with such mail.
const QUESTIONS: Limit = Limit(
    10,
    24 * 3_600,
    "You have asked for many confirmations today. Use the last link, or try again in a few hours.",
);

pub(crate) async fn change(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let me = Me::of(&site, &user, &[UserPage::Forwarding]).await?;
    me.count_change().await?;
    if form.has("seen") && form.get("seen") != pages::settings::seen_forwarding(&me.record()) {
        let why = "your forwarding has changed since you opened this page; check it above, and repeat this to replace it";
        return Ok(settings::show(&me, &form, &[Problem::new("address", why)], None).await);
    }
    match form.get("action") {
        "stop" => return switch(&me, None).await,
        "cancel" => {
            let cancel = |record: &mut Record| {
                record.unconfirmed_forwarding = None;
                Ok(())
            };
            me.change("withdrew the request for a forwarding", cancel).await?;
            return Ok(Done::Forwarding.redirect());
        }
        _ => {}
    }
    let rewritten = |address: String| {
        me.configuration
            .rewrite(&address, AddressPlace::EnvelopeRecipient)
            .map_or(address, |it| it.new)
    };
    let checked = match one_address(form.get("address")).map(rewritten) {
        _ if form.get("address").trim().is_empty() => {
            Err("enter the address that should get your mail".to_owned())
        }
        Ok(address) => objection(&me, &address).await.map_or(Ok(address), Err),
        Err(why) => Err(why),
    };
    let forwarding = match checked {
        Ok(address) => Forwarding { address, keeps_copy: form.has("keep") },
        Err(why) => {
            return Ok(settings::show(&me, &form, &[Problem::new("address", why)], None).await);
        }
    };
    let is_known = me
        .record()
        .forwarding
        .is_some_and(|old| AddrSpec::new(&old.address).is_same(&forwarding.address));
    if is_known || me.configuration.leads_only_to_users(&forwarding.address).await {
        return switch(&me, Some(forwarding)).await;
    }
    ask_address(&me, forwarding).await
}

/// Returns why the user's mail cannot go to an address.
async fn objection(me: &Me<'_>, address: &str) -> Option<String> {
    if me.configuration.leads_to(address, &me.account).await {
        return Some(format!(
            "Mail to {address} comes back to you, so this would be a loop. Choose another address."
        ));
    }
    let key = AddrSpec::new(address).key();
    if key
        .strip_suffix(&format!("@{}", list_domain(me.site)))
        .is_some_and(|name| me.configuration.tables().has(&format!("lists/{name}/members")))
    {
        return Some(format!("{address} is a mailing list. Choose the address of a person."));
    }
    me.site.cluster.fault(address).await.map(|why| format!("Mail to {address} would fail: {why}"))
}

async fn ask_address(me: &Me<'_>, forwarding: Forwarding) -> Result<Response, PageError> {
    me.count("question", &QUESTIONS).await?;
    let (key, to) = (random(), forwarding.address.clone());
    let until_ms = me.site.cluster.now_ms() + LINK_DAYS * 24 * 3_600 * 1_000;
    let pending = UnconfirmedForwarding {
        forwarding,
        confirmation_key_hash: secret_hash(key.as_bytes()),
        until_ms,
    };
    let (own, url) = (me.addresses.join(" and "), &me.site.settings.url);
    let text = format!(
        "The owner of {own}\nwants their mail to be forwarded to this address.\n\n\
         If that is you, open this link within {LINK_DAYS} days, and sign in:\n\n\
         {url}/manage/me/forwarding/confirm?link={key}\n\n\
         Otherwise, ignore this message. Nothing will be forwarded to you.\n"
    );
    let notice = Notice {
        to: to.clone(),
        subject: "Confirm the forwarding of your mail".to_owned(),
        text,
        is_for_mailbox: false,
    };
    // In this order, the page never shows a request whose mail was not sent.
    me.site.cluster.notify(&notice).await?;
    let ask = |record: &mut Record| {
        record.unconfirmed_forwarding = Some(pending.clone());
        Ok(())
    };
    me.change(&format!("asked {to} to confirm a forwarding"), ask).await?;
    Ok(Done::Asked.redirect())
}

/// Returns the forwarding that a link confirms. It is valid only in the session of the user who has asked for it, so
/// the owner of a mistyped address cannot take their mail.
fn requested(me: &Me<'_>, link: &str) -> Result<Forwarding, PageError> {
    let is_valid = |pending: &UnconfirmedForwarding| {
        pending.confirmation_key_hash == secret_hash(link.as_bytes())
            && me.site.cluster.now_ms() <= pending.until_ms
    };
    me.record().unconfirmed_forwarding.filter(is_valid).map(|pending| pending.forwarding).ok_or_else(|| {
        let text = "This link has been used, has expired, or belongs to another user. Ask for a new one on your page.";
        PageError::Form(text.to_owned())
    })
}

/// Link scanners follow links, so a GET changes nothing.
pub(crate) async fn ask(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let me = Me::of(&site, &user, &[UserPage::Forwarding]).await?;
    let link = query.get("link");
    Ok(pages::settings::confirm(&me.frame(), &requested(&me, link)?, link))
}

pub(crate) async fn confirm(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let me = Me::of(&site, &user, &[UserPage::Forwarding]).await?;
    let forwarding = requested(&me, form.get("link"))?;
    // Others may have changed their forwarding since the request.
    if let Some(why) = objection(&me, &forwarding.address).await {
        return Err(PageError::Form(why));
    }
    switch(&me, Some(forwarding)).await
}

async fn switch(me: &Me<'_>, new: Option<Forwarding>) -> Result<Response, PageError> {
    // The notices come first: somebody who has stolen a password must not be able to divert mail unnoticed.
    for notice in notices(me.site, &me.addresses, me.record().forwarding.as_ref(), new.as_ref()) {
        me.site.cluster.notify(&notice).await?;
    }
    let done = match &new {
        Some(Forwarding { address, keeps_copy: true }) => {
            format!("forwards a copy of their mail to {address}")
        }
        Some(Forwarding { address, .. }) => format!("forwards their mail to {address}"),
        None => "stopped forwarding their mail".to_owned(),
    };
    let switch = |record: &mut Record| {
        record.forwarding.clone_from(&new);
        record.deputy = new.as_ref().and_then(|it| me.configuration.deputy_at(&it.address));
        record.unconfirmed_forwarding = None;
        record.deputy = new.as_ref().and_then(|it| me.configuration.deputy_at(&it.address));
        Ok(())
    };
    me.change(&done, switch).await?;
    Ok(Done::Forwarding.redirect())
}

/// Writes to the mailbox, and to the address that no longer gets the mail.
pub(crate) fn notices(
    site: &Site,
    addresses: &[String],
    old: Option<&Forwarding>,
    new: Option<&Forwarding>,
) -> Vec<Notice> {
    let Some(mailbox) = addresses.first().filter(|_| old != new) else { return Vec::new() };
    let notice = |to: &str, what: String, is_for_mailbox| Notice {
        to: to.to_owned(),
        subject: "The forwarding of your mail has changed".to_owned(),
        text: format!(
            "Mail for {}\n{what}.\n\nIf you did not make this change, tell your help desk at once, and check\n{}/manage/me\n",
            addresses.join(" and "),
            site.settings.url
        ),
        is_for_mailbox,
    };
    let now = match new {
        Some(Forwarding { address, keeps_copy: true }) => {
            format!("now goes to {address}, and also to this mailbox")
        }
        Some(Forwarding { address, .. }) => {
            format!("is now forwarded to {address}")
        }
        None => "no longer goes to the forwarding address that you had chosen".to_owned(),
    };
    let left =
        old.filter(|old| new.is_none_or(|new| !AddrSpec::new(&new.address).is_same(&old.address)));
    // The old address may have another owner by now, who must not learn the new one.
    let left = left.map(|old| {
        notice(&old.address, "is no longer forwarded to this address".to_owned(), false)
    });
    [notice(mailbox, now, true)].into_iter().chain(left).collect()
}
