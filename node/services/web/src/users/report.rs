//! Collects everything that the cluster keeps about a person, without secrets or their hashes.

use ppsw_base::UnixMs;
use ppsw_interface::parts::HookError;
use ppsw_mail::message::date::rfc3339;
use ppsw_policy::accounts::{Account, ApplicationPassword, CredentialValidity, Forwarding, Record};
use serde_json::{Value, json};

use super::{
    mentions,
    named::{Change, NamedUser, is_erased},
    places::{self, Place, Role},
};
use crate::{error::PageError, quarantine::Quarantine, rights::ManagedObject, site::Site};

/// The maximum length of each list, so that the report fits into one reply.
const ITEMS_MAX: usize = 2_000;

/// The reasons why a report is incomplete.
#[derive(Default)]
struct Omissions(Vec<String>);

impl Omissions {
    /// Returns at most [`ITEMS_MAX`] items, and notes an error or any items that were cut off.
    fn truncate_or_note<T>(&mut self, what: &str, items: Result<Vec<T>, PageError>) -> Vec<T> {
        let mut items = match items {
            Ok(items) => items,
            Err(error) => {
                self.0.push(format!("the {what}: {error}"));
                return Vec::new();
            }
        };
        if items.len() > ITEMS_MAX {
            self.0.push(format!("{} more {what}", items.len() - ITEMS_MAX));
            items.truncate(ITEMS_MAX);
        }
        items
    }
}

/// Returns the report of `ppswctl user show` as JSON.
///
/// # Errors
/// The text cannot be the name of a user.
pub async fn show_user(site: &Site, name: &str) -> Result<String, HookError> {
    let named = NamedUser::from_argument(site, name)?;
    let mut omissions = Omissions::default();
    let places = omissions.truncate_or_note("rights and lists", places::find(site, &named).await);
    let changes = named.changes(site, ManagedObject::all(&named.configuration), 0).await;
    let changes = omissions.truncate_or_note("changes", changes);
    let held = quarantine(site, &named, &mut omissions).await;
    let entries = omissions.truncate_or_note("table entries", Ok(mentions::in_tables(&named)));
    // Void grants are left out of the report.
    let void_grants = named.void_grants();

    let locks = named.locks(site).into_iter().map(|lock| {
        json!({
            "by": lock.by,
            "reason": lock.reason,
            "since": time(lock.since_ms),
            "until": time(lock.until_ms),
        })
    });
    let tokens =
        named.tokens().into_iter().filter(|(object, it)| !void_grants.contains(&it.grant(object)));
    let tokens = tokens.map(|(object, token)| {
        let limits = token.validity.as_ref().map(limits);
        json!({ "for": object.to_string(), "name": token.title, "limits": limits })
    });
    let record = named.record();
    let passwords = record.application_passwords.iter().map(|it| password(site, it));

    let report = json!({
        "account": identity(&named),
        "api_tokens": Value::from_iter(tokens),
        "application_passwords": Value::from_iter(passwords),
        "changes": Value::from_iter(changes.iter().map(change)),
        "choices": choices(&record, named.configuration.wants_digest(&record)),
        "forwarded_from": mentions::forwarders(&named),
        "lists": tables_with_roles(&places, &[Role::Member], &void_grants),
        "locks": Value::from_iter(locks),
        "missing": omissions.0,
        "quarantine": held,
        "rights": tables_with_roles(&places, &[Role::Manager, Role::Moderator], &void_grants),
        "table_entries": entries,
    });
    Ok(report.to_string())
}

/// Returns the paths of the tables that give the person one of these roles, except void grants.
fn tables_with_roles(places: &[Place], roles: &[Role], void_grants: &[String]) -> Vec<String> {
    let paths = places.iter().filter(|it| roles.contains(&it.role)).map(Place::path);
    paths.filter(|path| !void_grants.contains(path)).collect()
}

/// Formats a stored time, which is 0 if it is unknown.
fn time(unix_ms: u64) -> Option<String> {
    if unix_ms == 0 { None } else { Some(rfc3339(UnixMs(unix_ms))) }
}

fn identity(named: &NamedUser) -> Value {
    let account = named.account.as_ref();
    let state = match account {
        None => "unknown",
        Some(account) if is_erased(account) => "removed",
        Some(_) if named.exists() => "active",
        Some(_) => "left",
    };
    let latest_period = account.and_then(|account| named.configuration.periods_of(account).pop());
    let is_dormant = account.is_some_and(|it| named.configuration.is_dormant_at(it, it));
    json!({
        "address": account.map(Account::address),
        "name": named.name,
        "names": named.names,
        "paused": is_dormant.then_some("forwarding and sign-on, because the password was removed"),
        "since": account.and_then(|account| time(named.configuration.first_day(account))),
        "state": state,
        "until": latest_period.and_then(|period| time(period.until_ms)),
    })
}

fn forwarding(forwarding: &Forwarding) -> Value {
    json!({ "address": forwarding.address, "keeps_copy": forwarding.keeps_copy })
}

fn choices(record: &Record, wants_digest: bool) -> Value {
    json!({
        "accepted_senders": record.spam.accepted,
        "digest": wants_digest,
        "forwarding": record.forwarding.as_ref().map(forwarding),
        "hold_above": record.spam.hold,
        "mark_above": record.spam.junk,
        "refused_senders": record.spam.refused,
        "refuses_forged_bounces": record.tags_sender,
        "reject_above": record.spam.reject,
        "unconfirmed_forwarding": record.unconfirmed_forwarding.as_ref().map(|it| forwarding(&it.forwarding)),
    })
}

fn limits(validity: &CredentialValidity) -> Value {
    let expires = validity.expiry.and_then(|expiry| time(expiry.at_ms));
    json!({ "expires": expires, "networks": validity.networks })
}

fn password(site: &Site, password: &ApplicationPassword) -> Value {
    json!({
        "created": time(password.created_ms),
        "last_used": site.cluster.last_use(password.id()).and_then(time),
        "limits": limits(&password.validity),
        "name": password.name,
        "recipients_per_hour": password.recipients_per_hour,
        "senders": password.senders,
    })
}

fn change(Change { object, record, .. }: &Change) -> Value {
    json!({ "in": object.to_string(), "time": time(record.at_ms), "what": record.what })
}

/// Lists the envelopes of the spam that is held for the person.
async fn quarantine(site: &Site, named: &NamedUser, omissions: &mut Omissions) -> Vec<Value> {
    let Some(account) = named.account.as_ref().filter(|it| !is_erased(it)) else {
        return Vec::new();
    };
    let quarantine = Quarantine { site, configuration: &named.configuration, account };
    let listing = quarantine.list().await;
    if !listing.is_complete || listing.has_more {
        omissions.0.push("a part of the quarantine: see `ppswctl queue list`".to_owned());
    }
    let messages = omissions.truncate_or_note("held messages", Ok(listing.messages)).into_iter();
    messages
        .map(|it| json!({ "id": it.id, "received": time(it.received_ms), "sender": it.sender }))
        .collect()
}
