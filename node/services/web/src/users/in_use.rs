//! Looks for signs that a name is a colleague's, before somebody is renamed to it.

use ppsw_policy::accounts::{Account, PriorUse};
use ppsw_proto::control::MailLogQuery;

use super::{named::NamedUser, places};
use crate::{error::PageError, search::time_ms, services::Searched, site::Site};

/// The mail log is searched for this time, which is longer than most holidays.
const SEARCH_PERIOD_MS: u64 = 35 * 24 * 3_600 * 1_000;

/// The signs of use that a name shows.
pub(super) struct Signs {
    /// One phrase for each sign, such as "has sent mail", to follow the name in a sentence.
    pub(super) descriptions: Vec<String>,
    pub(super) prior_use: PriorUse,
    /// The logs of all nodes were searched.
    pub(super) is_complete: bool,
}

/// Checks the tables, the locks and the mail log for traces of an account.
pub(super) async fn signs(site: &Site, account: &Account) -> Result<Signs, PageError> {
    let named = NamedUser::from_argument(site, account.address())?;
    let void_grants = named.void_grants();
    let mut tables: Vec<String> =
        places::find(site, &named).await?.iter().map(places::Place::path).collect();
    tables.retain(|table| !void_grants.contains(table));
    let mut grants = named.configuration.grants_of(account);
    grants.retain(|grant| !void_grants.contains(grant));

    let first_table = tables.first().or_else(|| grants.first());
    let mut descriptions = Vec::from_iter(first_table.map(|table| format!("is named in {table}")));
    if !named.locks(site).is_empty() {
        descriptions.push("is locked".to_owned());
    }

    let since_ms = site.cluster.now_ms().saturating_sub(SEARCH_PERIOD_MS);
    let since_ms = since_ms.max(named.configuration.first_day(account));
    let base_query = MailLogQuery { since_ms, limit: 1, ..MailLogQuery::default() };
    let received =
        MailLogQuery { recipient: Some(account.address().to_owned()), ..base_query.clone() };
    let sent = MailLogQuery { user: Some(account.name().to_owned()), ..base_query };
    let mut is_complete = true;
    for (query, sign) in [(received, "has received mail"), (sent, "has sent mail")] {
        match site.cluster.search(query).await {
            Ok(searched) if has_mail_since(&searched, since_ms) => {
                descriptions.push(sign.to_owned());
            }
            Ok(searched) => is_complete &= searched.is_complete,
            Err(why) => {
                descriptions.push(format!("may have mail, but the logs cannot be searched ({why})"))
            }
        }
    }

    let prior_use = PriorUse { is_in_use: !descriptions.is_empty(), tables };
    Ok(Signs { descriptions, prior_use, is_complete })
}

/// Whether a message was found that has no event before `since_ms`. A search goes by whole seconds,
/// so it may also find the last mail of the previous owner of the name.
fn has_mail_since(searched: &Searched, since_ms: u64) -> bool {
    let mut messages = searched.events.messages.values();
    messages.any(|events| events.iter().all(|event| time_ms(&event.time) >= since_ms))
}
