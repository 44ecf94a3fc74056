//! Shows a user to the help desk, which can lock them and undo what a thief may have set up.

use axum::{
    extract::State,
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_control::{Pattern, limits::REASON_BYTES_MAX};
use ppsw_mail::canonical_user;
use ppsw_policy::{
    accounts::{Account, Record},
    files::control,
};

use super::member::Member;
use crate::{
    entry::Problem,
    error::PageError,
    form::{Form, Posted, UrlQuery},
    me::forwarding::notices,
    pages::{self, users::Known},
    records,
    session::SignedIn,
    site::Site,
};

/// A user as the help desk has named them.
struct Named {
    /// Missing for somebody who logs in with an address in another domain.
    account: Option<Account>,
    /// All names with which they can log in, the usual one first.
    logins: Vec<String>,
}

impl Named {
    fn read(site: &Site, typed: &str) -> Result<Self, Problem> {
        let (name, configuration) = (canonical_user(typed.trim()), site.cluster.configuration());
        if name.contains('*') || Pattern::user(&name).is_err() {
            return Err(Problem::new("user", "expected the name or the address of one user"));
        }
        let account = configuration.owner_of(&name).or_else(|| configuration.account(&name));
        let logins = account
            .as_ref()
            .map_or_else(|| vec![name], |account| configuration.login_names(account));
        Ok(Self { account, logins })
    }

    fn name(&self) -> &str {
        self.logins.first().map_or("", String::as_str)
    }
}

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let member = Member::of(&site, &user)?;
    Ok(show(&member, &query, &[]).await)
}

async fn show(member: &Member<'_>, form: &Form, problems: &[Problem]) -> Response {
    let (site, visitor) = (member.site, member.visitor());
    let named = match form.has("user").then(|| Named::read(site, form.get("user"))) {
        Some(Ok(named)) => named,
        Some(Err(problem)) => return pages::users::users(&visitor, form, &[problem], None),
        None => return pages::users::users(&visitor, form, &[], None),
    };
    member.log(&format!("looked at the user {}", named.name()));
    let (record, addresses) = match &named.account {
        Some(account) => {
            (records::read(site, account), site.cluster.configuration().addresses_of(account).await)
        }
        None => Default::default(),
    };
    let lock = named.logins.iter().find_map(|name| site.cluster.lock_of(name));
    let uses =
        record.passwords.iter().map(|password| site.cluster.last_use(password.id())).collect();
    pages::users::users(
        &visitor,
        form,
        problems,
        Some(Known { name: named.name(), addresses, lock, record, uses }),
    )
}

pub(crate) async fn change(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let member = Member::of(&site, &user)?;
    let named =
        Named::read(&site, form.get("user")).map_err(|problem| PageError::Form(problem.text))?;
    let (name, reason) = (named.name(), form.get("reason").trim());
    match form.get("action") {
        "lock" if !(1..=REASON_BYTES_MAX).contains(&reason.len()) || control(reason).is_some() => {
            return Ok(show(
                &member,
                &form,
                &[Problem::new("reason", "expected a reason in one line")],
            )
            .await);
        }
        "lock" => member.logged(
            &format!("lock the user {name} ({reason})"),
            lock(&member, &named, reason).await,
        )?,
        "unlock" => {
            member.logged(&format!("unlock the user {name}"), unlock(&member, &named).await)?
        }
        "reset" => {
            let action = format!("remove the forwarding and the application passwords of {name}");
            member.logged(&action, reset(&member, &named).await)?;
        }
        _ => return Err(PageError::NoPage),
    }
    Ok(Redirect::to(&format!(
        "/manage/helpdesk/users?{}",
        pages::query(&[("user", name), ("done", "yes")])
    ))
    .into_response())
}

async fn lock(member: &Member<'_>, named: &Named, reason: &str) -> Result<(), PageError> {
    let (cluster, configuration) = (&member.site.cluster, member.site.cluster.configuration());
    if named.logins.contains(&canonical_user(&member.user.name)) {
        return Err(PageError::Form(
            "You cannot lock yourself, because you could not undo that.".to_owned(),
        ));
    }
    // Dovecot may know the user under any of their names.
    let has_dovecot = !configuration.options().dovecot_auth.is_empty();
    let can_log_in = |name: &&String| {
        *name == named.name() || has_dovecot || configuration.password_hash(name).is_some()
    };
    for name in named.logins.iter().filter(can_log_in) {
        cluster.lock(name, &member.title(), reason).await?;
    }
    Ok(())
}

async fn unlock(member: &Member<'_>, named: &Named) -> Result<(), PageError> {
    let cluster = &member.site.cluster;
    for name in named.logins.iter().filter(|name| cluster.lock_of(name).is_some()) {
        cluster.unlock(name, &member.title()).await?;
    }
    Ok(())
}

async fn reset(member: &Member<'_>, named: &Named) -> Result<(), PageError> {
    let Some(account) = &named.account else { return Ok(()) };
    let reset = |record: &mut Record| {
        (record.forwarding, record.pending, record.passwords) = Default::default();
        Ok(())
    };
    let (site, old) = (member.site, records::read(member.site, account).forwarding);
    // A thief must lose the mail even if no notice can be sent.
    records::change(site, account, &member.title(), reset).await?;
    let addresses = site.cluster.configuration().addresses_of(account).await;
    for notice in notices(site, &addresses, old.as_ref(), None) {
        let untold = |_| {
            PageError::Unavailable(
                "They have been removed, but the user could not be told.".to_owned(),
            )
        };
        site.cluster.notify(&notice).await.map_err(untold)?;
    }
    Ok(())
}
