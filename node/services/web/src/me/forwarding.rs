//! Changes where a user's mail goes.
//!
//! A forwarding to other users of this site starts at once. A new outside address first gets a mail
//! with a secret link, whose hash is stored in the user's record. The forwarding starts when the
//! same user opens that link and confirms it. Each change is announced to the mailbox, and to the
//! address that no longer gets the mail.

use axum::{extract::State, response::Response};
use ppsw_mail::AddrSpec;
use ppsw_policy::{
    AddressPlace,
    accounts::{Forwarding, UnconfirmedForwarding, UserPage, secret_hash},
};

use super::{
    settings::{self, SavedChange},
    visit::{Limit, Me},
};
use crate::{
    entry::{Problem, one_address},
    error::PageError,
    form::{Posted, UrlQuery},
    objects::list_domain,
    pages,
    random::random,
    services::Notice,
    session::SignedIn,
    site::Site,
};

/// How long a confirmation link is valid.
const LINK_DAYS: u64 = 3;

/// Limits confirmation requests, so that a user cannot flood a stranger with them.
const CONFIRMATION_LIMIT: Limit = Limit {
    requests: 10,
    seconds: 24 * 3_600,
    refusal: "You have asked for many confirmations today. Use the last link, or try again in a few hours.",
};

/// Sets or stops the forwarding. A new outside address has to be confirmed first.
pub(crate) async fn change(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let me = Me::admit(&site, &user, &[UserPage::Forwarding]).await?;
    me.enforce_change_limit().await?;
    // `seen` is the forwarding with which the form was shown.
    if form.has("seen") && form.get("seen") != pages::settings::seen_forwarding(&me.record()) {
        let why = "your forwarding has changed since you opened this page; check it above, and repeat this to replace it";
        return Ok(settings::show(&me, &form, &[Problem::new("address", why)], None).await);
    }

    match form.get("action") {
        "stop" => return set_forwarding(&me, None).await,
        "cancel" => return withdraw_request(&me).await,
        _ => {}
    }

    let forwarding = match read_target(&me, form.get("address")).await {
        Ok(address) => Forwarding { address, keeps_copy: form.has("keep") },
        Err(problem) => return Ok(settings::show(&me, &form, &[problem], None).await),
    };
    let is_same_address = me
        .record()
        .forwarding
        .is_some_and(|old| AddrSpec::new(&old.address).is_same(&forwarding.address));
    if is_same_address || me.configuration.leads_only_to_users(&forwarding.address).await {
        return set_forwarding(&me, Some(forwarding)).await;
    }
    request_confirmation(&me, forwarding).await
}

/// Forgets the forwarding that waits for its confirmation.
async fn withdraw_request(me: &Me<'_>) -> Result<Response, PageError> {
    me.change("withdrew the request for a forwarding", |record| {
        record.unconfirmed_forwarding = None;
        Ok(())
    })
    .await?;
    Ok(SavedChange::Forwarding.redirect())
}

/// Reads the address to forward to, applies the site's rewriting rules, and checks the result.
async fn read_target(me: &Me<'_>, typed: &str) -> Result<String, Problem> {
    if typed.trim().is_empty() {
        return Err(Problem::new("address", "enter the address that should get your mail"));
    }
    let address = one_address(typed).map_err(|why| Problem::new("address", why))?;
    let rewritten = me.configuration.rewrite(&address, AddressPlace::EnvelopeRecipient);
    let address = rewritten.map_or(address, |it| it.new);
    match refusal_reason(me, &address).await {
        Some(why) => Err(Problem::new("address", why)),
        None => Ok(address),
    }
}

/// Returns why the user's mail cannot go to an address.
async fn refusal_reason(me: &Me<'_>, address: &str) -> Option<String> {
    if me.configuration.leads_to(address, &me.account).await {
        return Some(format!(
            "Mail to {address} comes back to you, so this would be a loop. Choose another address."
        ));
    }
    let key = AddrSpec::new(address).key();
    let list = key.strip_suffix(&format!("@{}", list_domain(me.site)));
    if list.is_some_and(|name| me.configuration.tables().has(&format!("lists/{name}/members"))) {
        return Some(format!("{address} is a mailing list. Choose the address of a person."));
    }
    me.site.cluster.fault(address).await.map(|why| format!("Mail to {address} would fail: {why}"))
}

/// Mails a confirmation link to the new address, and records the pending request.
async fn request_confirmation(me: &Me<'_>, forwarding: Forwarding) -> Result<Response, PageError> {
    me.enforce_limit("question", &CONFIRMATION_LIMIT).await?;
    let key = random();
    let to = forwarding.address.clone();
    let until_ms = me.site.cluster.now_ms() + LINK_DAYS * 24 * 3_600 * 1_000;
    let pending = UnconfirmedForwarding {
        forwarding,
        confirmation_key_hash: secret_hash(key.as_bytes()),
        until_ms,
    };

    let own_addresses = me.addresses.join(" and ");
    let url = &me.site.settings.url;
    let text = format!(
        "The owner of {own_addresses}\nwants their mail to be forwarded to this address.\n\n\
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

    // The mail comes first, so that the page never shows a request whose mail was not sent.
    me.site.cluster.notify(&notice).await?;
    me.change(&format!("asked {to} to confirm a forwarding"), |record| {
        record.unconfirmed_forwarding = Some(pending.clone());
        Ok(())
    })
    .await?;
    Ok(SavedChange::LinkSent.redirect())
}

/// Returns the forwarding that a link confirms. It is valid only in the session of the user who has
/// asked for it, so the owner of a mistyped address cannot take their mail.
fn pending_forwarding(me: &Me<'_>, link: &str) -> Result<Forwarding, PageError> {
    if let Some(pending) = me.record().unconfirmed_forwarding
        && pending.confirmation_key_hash == secret_hash(link.as_bytes())
        && me.site.cluster.now_ms() <= pending.until_ms
    {
        return Ok(pending.forwarding);
    }
    let text = "This link has been used, has expired, or belongs to another user. Ask for a new one on your page.";
    Err(PageError::Form(text.to_owned()))
}

/// Shows the button that confirms a link. Link scanners follow links, so a GET changes nothing.
pub(crate) async fn ask(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let me = Me::admit(&site, &user, &[UserPage::Forwarding]).await?;
    let link = query.get("link");
    Ok(pages::settings::confirm(&me.frame(), &pending_forwarding(&me, link)?, link))
}

/// Starts the forwarding that a link confirms.
pub(crate) async fn confirm(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let me = Me::admit(&site, &user, &[UserPage::Forwarding]).await?;
    let forwarding = pending_forwarding(&me, form.get("link"))?;
    // Others may have changed their forwarding since the request.
    if let Some(why) = refusal_reason(&me, &forwarding.address).await {
        return Err(PageError::Form(why));
    }
    set_forwarding(&me, Some(forwarding)).await
}

/// Replaces or ends the forwarding at once.
async fn set_forwarding(me: &Me<'_>, new: Option<Forwarding>) -> Result<Response, PageError> {
    // The notices come first: somebody who has stolen a password must not be able to divert mail
    // unnoticed.
    for notice in notices(me.site, &me.addresses, me.record().forwarding.as_ref(), new.as_ref()) {
        me.site.cluster.notify(&notice).await?;
    }
    let audit_text = match &new {
        Some(Forwarding { address, keeps_copy: true }) => {
            format!("forwards a copy of their mail to {address}")
        }
        Some(Forwarding { address, .. }) => format!("forwards their mail to {address}"),
        None => "stopped forwarding their mail".to_owned(),
    };
    me.change(&audit_text, |record| {
        record.forwarding.clone_from(&new);
        // If the target address has had an earlier owner, its present one is recorded.
        record.deputy = new.as_ref().and_then(|it| me.configuration.deputy_at(&it.address));
        record.unconfirmed_forwarding = None;
        Ok(())
    })
    .await?;
    Ok(SavedChange::Forwarding.redirect())
}

/// Returns the notices about a change, for the mailbox and for the address that loses the mail.
pub(crate) fn notices(
    site: &Site,
    addresses: &[String],
    old: Option<&Forwarding>,
    new: Option<&Forwarding>,
) -> Vec<Notice> {
    let Some(mailbox) = addresses.first().filter(|_| old != new) else { return Vec::new() };
    let change_text = match new {
        Some(Forwarding { address, keeps_copy: true }) => {
            format!("now goes to {address}, and also to this mailbox")
        }
        Some(Forwarding { address, .. }) => {
            format!("is now forwarded to {address}")
        }
        None => "no longer goes to the forwarding address that you had chosen".to_owned(),
    };
    let mut notices = vec![Notice {
        is_for_mailbox: true,
        ..change_notice(site, addresses, mailbox, &change_text)
    }];

    if let Some(old) = old
        && new.is_none_or(|new| !AddrSpec::new(&new.address).is_same(&old.address))
    {
        // The old address may have another owner by now, who must not learn the new one.
        let change = "is no longer forwarded to this address";
        notices.push(change_notice(site, addresses, &old.address, change));
    }
    notices
}

/// Builds a notice in which `change` completes the sentence "Mail for `addresses` …".
fn change_notice(site: &Site, addresses: &[String], to: &str, change: &str) -> Notice {
    Notice {
        to: to.to_owned(),
        subject: "The forwarding of your mail has changed".to_owned(),
        text: format!(
            "Mail for {}\n{change}.\n\nIf you did not make this change, tell your help desk at once, and check\n{}/manage/me\n",
            addresses.join(" and "),
            site.settings.url
        ),
        is_for_mailbox: false,
    }
}
