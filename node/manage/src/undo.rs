//! The history of a domain or list, and undoing changes.

use axum::{
    extract::{Path, State},
    response::{IntoResponse as _, Redirect, Response},
};

use crate::{
    cluster::WriteError,
    draft::Draft,
    error::PageError,
    form::Posted,
    history::{self, HISTORY_SHOWN, Record},
    pages::{self, Visitor},
    review,
    rights::ManagedObject,
    session::SignedIn,
    site::Site,
    subjects::{kind, managed},
};

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path((path, name)): Path<(String, String)>,
) -> Result<Response, PageError> {
    let subject = managed(&site, &user, kind(&path)?, &name)?;
    let text = site.cluster.read(&subject.path("history")).await.map_err(PageError::Unavailable)?;
    let mut records = history::read(&String::from_utf8_lossy(&text.unwrap_or_default()));
    records.reverse();
    records.truncate(HISTORY_SHOWN);
    Ok(pages::history::history(&Visitor::new(&site, &user), &subject, &records))
}

pub(crate) async fn undo(
    State(site): State<Site>,
    Path((path, name)): Path<(String, String)>,
    posted: Posted,
) -> Result<Response, PageError> {
    let subject = managed(&site, &posted.user, kind(&path)?, &name)?;
    let record = review::saved(&site, &subject, posted.form.get("number")).await;
    let record = record.ok_or_else(|| PageError::Form("This change is too old.".to_owned()))?;
    let mut tables: Vec<&str> = record.entries.iter().map(|entry| entry.table.as_str()).collect();
    tables.sort_unstable();
    tables.dedup();
    let mut draft = Draft::open(&site, &subject, &tables).await?;
    for entry in &record.entries {
        let table = draft.table(&entry.table).ok_or(PageError::NotFound)?;
        entry.undo(table).map_err(|why| {
            PageError::Form(format!(
                "The change cannot be undone, because {why}. Change it by hand."
            ))
        })?;
    }
    match draft.save(&site, &posted.user, Some(record.number)).await {
        Ok(number) => Ok(Redirect::to(&format!("{}?saved={number}", shown_at(&subject, &record)))
            .into_response()),
        Err(WriteError::Unable(why)) => Err(PageError::Unavailable(why)),
        Err(error) => Err(PageError::Form(error.to_string())),
    }
}

/// Returns the page that shows the tables of a change.
fn shown_at(subject: &ManagedObject, record: &Record) -> String {
    match record.entries.first().map(|entry| entry.table.as_str()) {
        Some(table @ ("members" | "moderators" | "managers" | "bans")) => {
            format!("{}/{table}", subject.page())
        }
        _ => subject.page(),
    }
}
