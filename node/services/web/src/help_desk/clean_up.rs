//! Lets the help desk clean up a compromised account: undoes what an attacker has set in it, and in
//! the domains and lists that it manages.

use std::collections::BTreeSet;

use ppsw_policy::accounts::{Record, SpamChoices};

use super::member::Member;
use crate::{
    draft::Draft,
    error::PageError,
    history::UNDO_MS,
    me::forwarding::notices,
    records,
    rights::ManagedObject,
    session::User,
    site::Site,
    tokens,
    undo::revert,
    users::named::{Change, NamedUser},
};

/// A group of settings that can be removed without the others.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Forwarding,
    Spam,
    Secrets,
}

impl Part {
    /// Returns the groups that a form's action removes, or `None` if it is not a reset.
    pub(super) fn for_action(action: &str) -> Option<&'static [Self]> {
        match action {
            "reset" => Some(&[Self::Forwarding, Self::Spam, Self::Secrets]),
            "reset-forwarding" => Some(&[Self::Forwarding]),
            "reset-spam" => Some(&[Self::Spam]),
            "reset-secrets" => Some(&[Self::Secrets]),
            _ => None,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Forwarding => "the forwarding",
            Self::Spam => "the spam choices",
            Self::Secrets => "the application passwords and API tokens",
        }
    }

    fn clear(self, record: &mut Record) {
        match self {
            Self::Forwarding => {
                record.forwarding = None;
                record.unconfirmed_forwarding = None;
                record.deputy = None;
            }
            Self::Spam => {
                record.spam = SpamChoices::default();
                record.tags_sender = None;
                record.wants_digest = None;
            }
            Self::Secrets => record.application_passwords.clear(),
        }
    }
}

/// Removes some groups of a user's settings, and logs the result.
pub(super) async fn remove(
    staff_member: &Member<'_>,
    user: &NamedUser,
    parts: &[Part],
) -> Result<(), PageError> {
    let names: Vec<&str> = parts.iter().map(|part| part.name()).collect();
    let action = format!("remove {} of {}", names.join(", "), user.name);
    // Both steps run even if one fails, so that the attacker loses as much access as possible.
    let mut result = clear_record(staff_member, user, parts).await;
    if parts.contains(&Part::Secrets) {
        result = revoke_tokens(staff_member, user).await.and(result);
    }
    staff_member.logged(&action, result)
}

/// Clears the settings in the user's record, and notifies them if that ends a forwarding.
async fn clear_record(
    staff_member: &Member<'_>,
    user: &NamedUser,
    parts: &[Part],
) -> Result<(), PageError> {
    let Some(account) = &user.account else { return Ok(()) };
    let site = staff_member.site;
    let ended_forwarding = user.record().forwarding.filter(|_| parts.contains(&Part::Forwarding));
    // Change the record first, so that the forwarding ends even if no notice can be sent.
    records::change(site, account, &staff_member.title(), |record| {
        for part in parts {
            part.clear(record);
        }
        Ok(())
    })
    .await?;

    let addresses = user.configuration.addresses_of(account).await;
    for notice in notices(site, &addresses, ended_forwarding.as_ref(), None) {
        let text = "The settings have been removed, but the user could not be told.";
        site.cluster.notify(&notice).await.map_err(|_| PageError::Unavailable(text.to_owned()))?;
    }
    Ok(())
}

async fn revoke_tokens(staff_member: &Member<'_>, user: &NamedUser) -> Result<(), PageError> {
    for (object, token) in user.tokens() {
        let mut draft = Draft::open(staff_member.site, &object, &[tokens::TABLE]).await?;
        draft.table(tokens::TABLE).ok_or(PageError::NotFound)?.set(&token.id, None);
        draft.save(staff_member.site, &User::program(staff_member.title()), None).await?;
    }
    Ok(())
}

/// Returns the user's recent changes that are still in force. Tokens are left out, because the
/// help desk must not bring a revoked one back.
pub(super) async fn undoable(
    site: &Site,
    user: &NamedUser,
    objects: BTreeSet<ManagedObject>,
) -> Result<Vec<Change>, PageError> {
    let since_ms = site.cluster.now_ms().saturating_sub(UNDO_MS);
    let mut changes = user.changes(site, objects, since_ms).await?;
    changes.retain(|change| {
        !change.is_undone && change.record.entries.iter().all(|entry| entry.table != tokens::TABLE)
    });
    Ok(changes)
}

/// Undoes the user's change with this `number` in the history of a domain or list. `page` is the
/// path of the web page of that domain or list.
pub(super) async fn undo(
    staff_member: &Member<'_>,
    user: &NamedUser,
    page: &str,
    number: &str,
) -> Result<(), PageError> {
    let mut objects = ManagedObject::all(&user.configuration);
    objects.retain(|object| object.page() == page);
    let changes = undoable(staff_member.site, user, objects).await?;
    // A shortened record has lost some of its entries, so it cannot be undone.
    let change = changes
        .iter()
        .find(|change| number.parse() == Ok(change.record.number) && !change.record.shortened);
    let Some(Change { object, record, .. }) = change else {
        let text = "This user has made no such change, or it can no longer be undone.";
        return Err(PageError::Form(text.to_owned()));
    };
    let result =
        revert(staff_member.site, object, record, &User::program(staff_member.title())).await;
    let action = format!("undo a change by {} to {object} ({})", user.name, record.what);
    staff_member.logged(&action, result.map(drop))
}
