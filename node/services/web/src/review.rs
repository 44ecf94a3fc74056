//! Shows what a form would change, and saves exactly that when the user agrees.
//!
//! A form is posted twice. The first request gets a preview, which carries the form's fields and a
//! fingerprint of the changes (`seen`). The second request computes the changes again, and saves
//! them only if the fingerprint still matches. Otherwise, the user gets a new preview.

use axum::response::{IntoResponse as _, Redirect, Response};
use data_encoding::HEXLOWER;
use ppsw_spreadsheets::Report;
use sha2::{Digest as _, Sha256};

use crate::{
    cluster::WriteError,
    draft::{self, Draft},
    error::PageError,
    form::Posted,
    history::{self, Record},
    pages::{self, Visitor, preview::Preview},
    rights::ManagedObject,
    session::User,
    site::Site,
    warnings::{Proposal, Warnings},
};

/// The things that a handler has noticed in its form, for the preview.
#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) notices: Vec<String>,
    /// The outcome of each row that was pasted or uploaded.
    pub(crate) report: Report,
}

/// Saves `draft` if the user has seen and confirmed exactly its changes, and otherwise shows a
/// preview. The preview posts the form to the path `action`, and `next_page` opens after saving.
pub(crate) async fn review(
    site: &Site,
    posted: &Posted,
    object: &ManagedObject,
    mut draft: Draft,
    findings: Findings,
    action: &str,
    next_page: &str,
) -> Result<Response, PageError> {
    let Posted { user, form } = posted;
    let changes = draft.changes();
    let removes_much = draft.removes_much();
    let fingerprint = draft::fingerprint(&changes);
    let Findings { mut notices, report } = findings;

    let mut unchecked_addresses = 0;
    let is_saving = form.get("action") == "save";
    if !is_saving || form.get("seen") != fingerprint {
        if is_saving {
            notices.insert(
                0,
                "Somebody else has changed this in the meantime. Review your change again."
                    .to_owned(),
            );
        }
        let aliases = draft.table("aliases").map(|aliases| &*aliases);
        let proposal =
            Proposal { object, changes: &changes, aliases, edited_alias: form.get("was") };
        let warnings = Warnings::collect(site, user, &proposal).await;
        notices.extend(warnings.texts);
        unchecked_addresses = warnings.unchecked_addresses;
    } else if removes_much && !form.has("confirm") {
        notices.push("Confirm that you want to remove this many entries.".to_owned());
    } else {
        match draft.save(site, user, None).await {
            Ok(number) => {
                return Ok(Redirect::to(&format!("{next_page}?saved={number}")).into_response());
            }
            Err(WriteError::Refused(lines)) => notices.extend(lines),
            Err(error @ WriteError::Changed) => {
                notices.push(format!("This was not saved, because {error}. Save it again."));
            }
            Err(WriteError::Unable(why)) => return Err(PageError::Unavailable(why)),
        }
    }

    let preview = Preview {
        object,
        changes: &changes,
        fingerprint: &fingerprint,
        action,
        form,
        notices: &notices,
        report: &report,
        unchecked_addresses,
        removes_much,
    };
    Ok(pages::preview::preview(&Visitor::new(site, user), &preview))
}

/// Saves a change that needs no preview. Returns its number in the history.
pub(crate) async fn save(site: &Site, user: &User, draft: Draft) -> Result<u64, PageError> {
    draft.save(site, user, None).await.map_err(|error| match error {
        WriteError::Unable(why) => PageError::Unavailable(why),
        error => PageError::Form(format!("This was not saved: {error}")),
    })
}

/// Hashes the value that a form was opened with, so that a concurrent change can be detected.
pub(crate) fn stamp(value: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(value)[..8])
}

/// Finds the change that was just saved. `number` is its number in the history, taken from the URL.
pub(crate) async fn saved(site: &Site, object: &ManagedObject, number: &str) -> Option<Record> {
    let number: u64 = number.parse().ok()?;
    let text = site.cluster.read(&object.path("history")).await.ok()??;
    history::find(&String::from_utf8_lossy(&text), number)
}
