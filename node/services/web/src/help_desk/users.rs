//! Shows a user to the help desk, which can lock them and undo what somebody with a stolen password
//! may have set up.

use axum::{
    extract::State,
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_control::limits::REASON_BYTES_MAX;
use ppsw_policy::files::control;

use super::{
    clean_up::{self, Part},
    member::{Member, is_help_desk_lock},
};
use crate::{
    entry::Problem,
    error::PageError,
    form::{Form, Posted, UrlQuery},
    pages::{self, users::UserDetails},
    rights::ManagedObject,
    session::SignedIn,
    site::Site,
    users::named::NamedUser,
};

/// If the site has more domains and lists than this, their histories are searched for the user's
/// changes only on request.
const HISTORIES_MAX: usize = 200;

const NO_NAME: &str = "Enter the name or the address of one user";

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let member = Member::admit(&site, &user)?;
    Ok(show(&member, &query, &[]).await)
}

/// Looks up the user whom the form names, logs the access, and renders the page.
async fn show(member: &Member<'_>, form: &Form, problems: &[Problem]) -> Response {
    let site = member.site;
    let visitor = member.visitor();
    let Some(named) = NamedUser::read(site, form.get("user")) else {
        let problem = if form.has("user") { Some(Problem::new("user", NO_NAME)) } else { None };
        return pages::users::users(&visitor, form, problem.as_slice(), None);
    };
    member.log(&format!("looked at the user {}", named.name));

    let configuration = &named.configuration;
    let locks = named.locks(site);
    let mut user_details = UserDetails {
        site,
        named: &named,
        addresses: Vec::new(),
        delivery: ppsw_policy::Delivery::default(),
        can_unlock: locks.iter().all(is_help_desk_lock),
        locks,
        changes: None,
    };
    if let Some(account) = &named.account {
        user_details.addresses = configuration.addresses_of(account).await;
        user_details.addresses.extend(configuration.aliases_of(account));
        user_details.delivery = configuration.delivery_of(account).await;
    }
    let objects = ManagedObject::all(configuration);
    if objects.len() <= HISTORIES_MAX || form.has("changes") {
        user_details.changes = Some(clean_up::undoable(site, &named, objects).await);
    }
    pages::users::users(&visitor, form, problems, Some(&user_details))
}

/// Locks or unlocks a user, undoes one of their changes, or removes some of their settings.
pub(crate) async fn change(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let member = Member::admit(&site, &user)?;
    let named = NamedUser::read(&site, form.get("user"))
        .ok_or_else(|| PageError::Form(format!("{NO_NAME}.")))?;
    let name = named.name.as_str();
    let reason = form.get("reason").trim();
    let mut redirect_query = vec![("user", name), ("done", "yes")];
    match form.get("action") {
        "lock" if !is_valid_reason(reason) => {
            let problem = Problem::new("reason", "enter a reason in one line");
            return Ok(show(&member, &form, &[problem]).await);
        }
        "lock" => {
            let result = lock(&member, &named, reason).await;
            member.logged(&format!("lock the user {name} ({reason})"), result)?;
        }
        "unlock" => {
            member.logged(&format!("unlock the user {name}"), unlock(&member, &named).await)?;
        }
        "undo" => {
            clean_up::undo(&member, &named, form.get("page"), form.get("number")).await?;
            redirect_query.push(("changes", "yes"));
        }
        action => {
            let parts = Part::for_action(action).ok_or(PageError::NoPage)?;
            clean_up::remove(&member, &named, parts).await?;
        }
    }
    Ok(Redirect::to(&format!("/manage/helpdesk/users?{}", pages::query(&redirect_query)))
        .into_response())
}

/// Whether the reason for a lock has a permitted length and no control characters except tabs.
fn is_valid_reason(reason: &str) -> bool {
    (1..=REASON_BYTES_MAX).contains(&reason.len()) && control(reason).is_none()
}

/// Fails if an administrator has locked the user. That rules out locking as well as unlocking,
/// because a new lock would replace the administrator's.
fn refuse_if_locked_by_administrator(site: &Site, named: &NamedUser) -> Result<(), PageError> {
    if named.locks(site).iter().all(is_help_desk_lock) {
        return Ok(());
    }
    Err(PageError::Refused(pages::users::LOCKED_BY_ADMINISTRATOR.to_owned()))
}

async fn lock(member: &Member<'_>, named: &NamedUser, reason: &str) -> Result<(), PageError> {
    if named.is_called(&member.user.name) {
        let text = "You cannot lock yourself, because you could not undo that.";
        return Err(PageError::Form(text.to_owned()));
    }
    refuse_if_locked_by_administrator(member.site, named)?;
    Ok(member.site.cluster.lock(&named.name, &member.title(), reason).await?)
}

async fn unlock(member: &Member<'_>, named: &NamedUser) -> Result<(), PageError> {
    refuse_if_locked_by_administrator(member.site, named)?;
    let cluster = &member.site.cluster;
    for lock in named.locks(member.site) {
        // Unlocking one name may have unlocked the others.
        if cluster.locks().contains(&lock) {
            cluster.unlock(&lock.user, &member.title()).await?;
        }
    }
    Ok(())
}
