//! Applies the site's maximum lifetimes to existing application passwords and API tokens, and
//! reminds their owners before they expire.

use std::time::Duration;

use ppsw_base::levels::EXPIRY_LEVEL;
use ppsw_policy::{
    accounts::{Account, ApplicationPassword, UserPage, ValidityUpdate},
    rate::Rate,
};

use crate::{
    draft::Draft,
    error::PageError,
    records,
    rights::ManagedObject,
    scripts,
    services::Notice,
    site::Site,
    tokens::{self, Token},
};

/// The author of these changes in the cluster's audit trail.
const AUDIT_AUTHOR: &str = "expiry";

/// A round stops after about this many password updates. A new maximum lifetime can affect every
/// password, and each update is work for every node.
const CHANGES_PER_ROUND: usize = 500;

/// The shortest time between two copies of a reminder. A reminder is sent before it is marked as
/// sent, so it is repeated if that write fails.
const REPEAT_AFTER: Duration = Duration::from_secs(6 * 3_600);

/// Runs one round over the tokens and passwords. Anything that fails is retried in a later round.
pub(crate) async fn run(site: &Site) {
    if site.cluster.supports(EXPIRY_LEVEL) {
        check_tokens(site).await;
        check_passwords(site).await;
    }
}

async fn check_passwords(site: &Site) {
    let configuration = site.cluster.configuration();
    if !configuration.offers(UserPage::Passwords) {
        return;
    }
    let max_lifetime = configuration.options().application_password_expiry;
    let mut updated_count = 0;
    // The stored record of an account contains this text if it has an application password.
    for account in configuration.accounts_with("password=") {
        let mut record = records::read(site, &account);
        configuration.remove_ended_passwords(&account, &mut record);
        for password in record.application_passwords {
            let Some(update) = password.validity.due_update(max_lifetime, site.cluster.now_ms())
            else {
                continue;
            };
            match update_password(site, &account, &password, &update).await {
                Ok(()) => updated_count += 1,
                Err(error) => {
                    tracing::warn!(user = account.name(), %error, "cannot update a password's expiry")
                }
            }
        }
        if updated_count >= CHANGES_PER_ROUND {
            return;
        }
    }
}

/// Sends the reminder for a password if one is due, and then stores its new validity.
async fn update_password(
    site: &Site,
    account: &Account,
    password: &ApplicationPassword,
    update: &ValidityUpdate,
) -> Result<(), PageError> {
    let reminder = Reminder {
        id: password.id(),
        to: account.address(),
        kind: "application password",
        name: &password.name,
        page: "/manage/me/passwords",
    };
    reminder.send_if_due(site, update).await?;

    records::change(site, account, AUDIT_AUTHOR, |record| {
        // The owner may have renewed it meanwhile.
        if let Some(unchanged) =
            record.application_passwords.iter_mut().find(|it| **it == *password)
        {
            unchanged.validity.clone_from(&update.validity);
        }
        Ok(())
    })
    .await
}

async fn check_tokens(site: &Site) {
    let configuration = site.cluster.configuration();
    let max_lifetime = configuration.options().api_token_expiry;
    for (object, token) in tokens::all(&configuration) {
        let update = token
            .validity
            .as_ref()
            .and_then(|it| it.due_update(max_lifetime, site.cluster.now_ms()));
        if let Some(update) = update
            && let Err(error) = update_token(site, &object, &token, &update).await
        {
            tracing::warn!(subject = %object, %error, "cannot update a token's expiry");
        }
    }
}

/// Sends the reminder for a token if one is due, and then stores its new validity.
async fn update_token(
    site: &Site,
    object: &ManagedObject,
    token: &Token,
    update: &ValidityUpdate,
) -> Result<(), PageError> {
    // Nobody could renew a token that has no creator, or whose creator has no access.
    let creator =
        tokens::creator(&token.title).filter(|_| scripts::has_rights(site, object, token));
    let Some(creator) = creator else { return Ok(()) };
    let address = match site.cluster.configuration().account(creator) {
        Some(account) => Some(account.address().to_owned()),
        None => crate::rights::addresses(creator, &site.cluster.user_domains()).into_iter().next(),
    };
    let reminder = Reminder {
        id: &token.id,
        to: address.as_deref().unwrap_or(creator),
        kind: "API token",
        name: &token.title,
        page: &format!("{}/scripts", object.page()),
    };
    reminder.send_if_due(site, update).await?;

    let mut draft = Draft::open(site, object, &[tokens::TABLE]).await?;
    let document = draft.table(tokens::TABLE).ok_or(PageError::NotFound)?;
    // The token is left alone if somebody has renewed or revoked it meanwhile.
    if document.get(&token.id).is_some_and(|line| Token::from_line(line) == *token) {
        document.set(&token.id, Some(&token.line_with_validity(&update.validity)));
    }
    Ok(draft
        .write(site, &[], AUDIT_AUTHOR, "updated the expiry of an API token".to_owned())
        .await?)
}

/// A mail that tells the owner of a password or token when it expires.
struct Reminder<'a> {
    /// The id of the password or token, by which repeated reminders are limited.
    id: &'a str,
    to: &'a str,
    kind: &'a str,
    name: &'a str,
    /// The path of the page on which the secret is renewed.
    page: &'a str,
}

impl Reminder<'_> {
    async fn send_if_due(&self, site: &Site, update: &ValidityUpdate) -> Result<(), PageError> {
        let Self { id, to, kind, name, page } = *self;
        let Some(expires_ms) = update.expiry_to_announce else { return Ok(()) };
        if let Some(rate) = Rate::new(1, REPEAT_AFTER)
            && !site.cluster.allows(rate, &format!("reminder {id} {expires_ms}")).await
        {
            return Err(PageError::TooOften("the last attempt has failed only a few hours ago"));
        }

        let time = site.cluster.configuration().options().organisation.time(expires_ms);
        let url = &site.settings.url;
        let notice = Notice {
            to: to.to_owned(),
            subject: format!("Your {kind} expires"),
            text: format!(
                "Your {kind} \"{name}\"\nis valid until {time}.\n\n\
                 If you still need it, sign in and choose Renew. You do not have to change\n\
                 anything in the device or program that uses it.\n\n{url}{page}\n"
            ),
            is_for_mailbox: false,
        };
        Ok(site.cluster.notify(&notice).await?)
    }
}
