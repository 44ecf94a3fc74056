//! Shows what a form would change, and saves exactly that when the user agrees.

use axum::response::{IntoResponse as _, Redirect, Response};
use futures::future::join_all;

use crate::{
    cluster::WriteError,
    draft::{self, Draft},
    entry::Entry,
    error::PageError,
    form::Posted,
    history::{self, Changed, Record},
    pages::{self, Visitor, preview::Preview},
    rights::ManagedObject,
    site::Site,
};

/// Addresses that a preview checks. Each may take a DNS lookup.
const CHECKED_MAX: usize = 50;

/// Answers a form whose changes are in `draft`. It is sent to `action`, and `page` opens after it is saved.
pub(crate) async fn review(
    site: &Site,
    posted: &Posted,
    subject: &ManagedObject,
    draft: Draft,
    (action, page): (&str, &str),
) -> Result<Response, PageError> {
    let (user, form) = (&posted.user, &posted.form);
    let (changes, removes_much) = (draft.changes(), draft.removes_much());
    let seen = draft::fingerprint(&changes);
    let mut notices = Vec::new();
    if form.get("action") == "save" {
        if form.get("seen") != seen {
            notices.push(
                "Somebody else has changed this in the meantime. Review your change again."
                    .to_owned(),
            );
        } else if removes_much && !form.has("confirm") {
            notices.push("Confirm that you want to remove this many entries.".to_owned());
        } else {
            match draft.save(site, user, None).await {
                Ok(number) => {
                    return Ok(Redirect::to(&format!("{page}?saved={number}")).into_response());
                }
                Err(WriteError::Refused(lines)) => notices.extend(lines),
                Err(error @ WriteError::Changed) => {
                    notices.push(format!("This was not saved, because {error}. Save it again."));
                }
                Err(WriteError::Unable(why)) => return Err(PageError::Unavailable(why)),
            }
        }
    } else {
        notices = warnings(site, &changes).await;
    }
    let preview = Preview {
        subject,
        changes: &changes,
        seen: &seen,
        action,
        form,
        notices: &notices,
        removes_much,
    };
    Ok(pages::preview::preview(&Visitor::new(site, user), &preview))
}

/// Returns what users should know before they save.
async fn warnings(site: &Site, changes: &[Changed]) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut targets = Vec::new();
    for changed in changes {
        let is_alias = changed.table == "aliases";
        match &changed.after {
            None if is_alias && ppsw_policy::aliases::REQUIRED.contains(&changed.key.as_str()) => {
                warnings.push(format!("Every domain should have the address {}.", changed.key));
            }
            Some(line) if is_alias => targets.extend(split(&Entry::read(line).targets)),
            Some(_) if changed.table != "settings" => targets.push(changed.key.clone()),
            _ => {}
        }
    }
    targets.sort_unstable();
    targets.dedup();
    targets.truncate(CHECKED_MAX);
    warnings.extend(faults(site, &targets).await);
    warnings
}

/// Returns the known problems of these addresses.
pub(crate) async fn faults(site: &Site, addresses: &[String]) -> Vec<String> {
    let asked = addresses.iter().map(|address| async move {
        let fault = site.cluster.fault(address).await?;
        Some(format!("Mail to {address} would fail: {fault}"))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Splits the targets of an entry.
pub(crate) fn split(targets: &str) -> Vec<String> {
    ppsw_policy::aliases::addresses_of(targets).map(str::to_owned).collect()
}

/// Finds the change that was just saved, by the query of the page.
pub(crate) async fn saved(site: &Site, subject: &ManagedObject, number: &str) -> Option<Record> {
    let number: u64 = number.parse().ok()?;
    let text = site.cluster.read(&subject.path("history")).await.ok()??;
    history::find(&String::from_utf8_lossy(&text), number)
}
