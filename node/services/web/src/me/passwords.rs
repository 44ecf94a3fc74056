//! Creates and revokes application passwords.

use axum::{
    extract::State,
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_policy::{
    accounts::{ApplicationPassword, Record, UserPage, secret_hash},
    files::control,
};

use super::visit::Me;
use crate::{
    entry::{Problem, senders},
    error::PageError,
    form::{Form, Posted, UrlQuery},
    pages::{self, passwords::PasswordsPage},
    random,
    session::SignedIn,
    site::Site,
    validity,
};

const PASSWORDS_MAX: usize = 20;
const NAME_CHARS_MAX: usize = 60;
const SENDERS_MAX: usize = 20;

/// The highest rate in recipients an hour. The limits of the policy apply as well.
const RATE_MAX: u32 = 10_000;

/// The default rate is enough for a printer or a person, and too little for a spammer.
const DEFAULT_RATE: &str = "100";

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let me = Me::admit(&site, &user, &[UserPage::Passwords]).await?;
    let has_revoked = query.has("revoked");
    Ok(show(
        &me,
        PasswordsPage {
            has_revoked,
            has_renewed: query.has("renewed"),
            ..PasswordsPage::default()
        },
    ))
}

fn show(me: &Me<'_>, page: PasswordsPage<'_>) -> Response {
    let mut passwords = Vec::new();
    for password in me.record().application_passwords {
        passwords.push((me.site.cluster.last_use(password.id()), password));
    }

    let mut default_form = Form::default();
    default_form.set("senders", me.addresses.join("\n"));
    default_form.set("rate", DEFAULT_RATE.to_owned());
    pages::passwords::passwords(
        me.site,
        &me.frame(),
        me.account.name(),
        &passwords,
        page.typed.unwrap_or(&default_form),
        &page,
    )
}

/// Revokes, renews or creates a password, depending on the button that was pressed.
pub(crate) async fn change(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let me = Me::admit(&site, &user, &[UserPage::Passwords]).await?;
    if form.has("revoke") {
        return revoke(&me, form.get("revoke")).await;
    }
    if form.has("renew") {
        return renew(&me, form.get("renew")).await;
    }

    let secret = random::password();
    let password = match read_new_password(&me, &form) {
        Ok(password) => ApplicationPassword { hash: secret_hash(secret.as_bytes()), ..password },
        Err(problems) => {
            return Ok(show(
                &me,
                PasswordsPage { typed: Some(&form), problems: &problems, ..<_>::default() },
            ));
        }
    };

    me.enforce_change_limit().await?;
    let audit_text = format!("created the application password {:?}", password.name);
    me.change(&audit_text, |record| add(&me, record, &password)).await?;
    Ok(show(&me, PasswordsPage { secret: Some(&secret), ..PasswordsPage::default() }))
}

fn add(me: &Me<'_>, record: &mut Record, password: &ApplicationPassword) -> Result<(), PageError> {
    me.configuration.remove_ended_passwords(&me.account, record);
    if record.application_passwords.len() >= PASSWORDS_MAX {
        let text = format!("You can have {PASSWORDS_MAX} application passwords. Revoke one first.");
        return Err(PageError::Form(text));
    }
    record.application_passwords.push(password.clone());
    Ok(())
}

fn find(me: &Me<'_>, id: &str) -> Result<ApplicationPassword, PageError> {
    let found = me.record().application_passwords.into_iter().find(|password| password.id() == id);
    let text = "You have no such application password. It may already be revoked.";
    found.ok_or_else(|| PageError::Form(text.to_owned()))
}

async fn renew(me: &Me<'_>, id: &str) -> Result<Response, PageError> {
    let name = find(me, id)?.name;
    me.enforce_change_limit().await?;
    let max_lifetime = me.configuration.options().application_password_expiry;
    me.change(&format!("renewed the application password {name:?}"), |record| {
        for password in &mut record.application_passwords {
            if password.id() == id {
                password.validity.renew(max_lifetime, me.site.cluster.now_ms());
            }
        }
        Ok(())
    })
    .await?;
    Ok(Redirect::to("/manage/me/passwords?renewed").into_response())
}

/// Revokes a password. This is not rate-limited, because a user must always be able to do it.
async fn revoke(me: &Me<'_>, id: &str) -> Result<Response, PageError> {
    let password = find(me, id)?;
    me.change(&format!("revoked the application password {:?}", password.name), |record| {
        record.application_passwords.retain(|other| other.hash != password.hash);
        Ok(())
    })
    .await?;
    Ok(Redirect::to("/manage/me/passwords?revoked").into_response())
}

/// Returns the stored form of a permitted sender, in which a domain begins with `@`.
fn stored_sender(entry: String) -> String {
    if entry.contains('@') { entry } else { format!("@{entry}") }
}

/// Reads the form for a new password. The caller fills in its hash.
fn read_new_password(me: &Me<'_>, form: &Form) -> Result<ApplicationPassword, Vec<Problem>> {
    let mut problems = Vec::new();
    let name = form.get("name").trim().to_owned();
    if !(1..=NAME_CHARS_MAX).contains(&name.chars().count()) || control(&name).is_some() {
        problems.push(Problem::new(
            "name",
            format!("enter a name of 1 to {NAME_CHARS_MAX} characters"),
        ));
    }
    // This also keeps a reload of the page from making a second password.
    if me.record().application_passwords.iter().any(|password| password.name == name) {
        problems.push(Problem::new(
            "name",
            "you already have a password with this name; choose another name, or revoke it",
        ));
    }

    let senders = match senders(form.get("senders"), SENDERS_MAX) {
        Ok(entries) if entries.is_empty() => me.addresses.clone(),
        Ok(entries) => entries.into_iter().map(stored_sender).collect(),
        Err(why) => {
            problems.push(Problem::new("senders", why));
            Vec::new()
        }
    };

    let rate = match form.get("rate").trim() {
        "" => DEFAULT_RATE,
        rate => rate,
    };
    let recipients_per_hour = rate.parse().unwrap_or_default();
    if !(1..=RATE_MAX).contains(&recipients_per_hour) {
        problems.push(Problem::new("rate", format!("enter a number from 1 to {RATE_MAX}")));
    }

    let max_lifetime = me.configuration.options().application_password_expiry;
    let validity = validity::read(me.site, form, max_lifetime);
    let validity = validity.unwrap_or_else(|problem| {
        problems.push(problem);
        <_>::default()
    });
    let password = ApplicationPassword {
        hash: String::new(),
        name,
        created_ms: me.site.cluster.now_ms(),
        recipients_per_hour,
        // If the user has an entry in `users/passwd`, this password ends with that entry.
        needs_entry: me.configuration.has_password(&me.account),
        senders,
        validity,
        application: None,
    };
    if problems.is_empty() { Ok(password) } else { Err(problems) }
}
