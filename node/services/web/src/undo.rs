//! The history of a domain or list, and undoing changes.

use axum::{
    extract::{Path, State},
    response::{IntoResponse as _, Redirect, Response},
};

use crate::{
    draft::Draft,
    error::PageError,
    form::{Posted, UrlQuery},
    history::{self, Record},
    objects::{kind, managed},
    pages::{self, Visitor},
    review,
    rights::ManagedObject,
    session::{SignedIn, User},
    site::Site,
};

/// Shows one page of the history.
pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path((kind_segment, name)): Path<(String, String)>,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let object = managed(&site, &user, kind(&kind_segment)?, &name)?;
    let text = site.cluster.read(&object.path(history::TABLE)).await;
    let text = text.map_err(PageError::Unavailable)?.unwrap_or_default();
    let page = query.get("page").parse().unwrap_or(1_usize).max(1);
    let (records, has_older) = history::page(&String::from_utf8_lossy(&text), page - 1);
    let older_page = if has_older { Some(page.saturating_add(1)) } else { None };
    Ok(pages::history::history(&Visitor::new(&site, &user), &object, &records, older_page))
}

/// Undoes the change that the form names, and opens the page that shows the result.
pub(crate) async fn undo(
    State(site): State<Site>,
    Path((kind_segment, name)): Path<(String, String)>,
    posted: Posted,
) -> Result<Response, PageError> {
    let object = managed(&site, &posted.user, kind(&kind_segment)?, &name)?;
    let record = review::saved(&site, &object, posted.form.get("number")).await;
    // A shortened record has lost some of its entries, so it cannot be reverted.
    let Some(record) = record.filter(|record| !record.shortened) else {
        return Err(PageError::Form("This change is too old to be undone.".to_owned()));
    };
    let number = revert(&site, &object, &record, &posted.user).await?;
    Ok(Redirect::to(&format!("{}?saved={number}", page_showing(&object, &record))).into_response())
}

/// Undoes a change. That is itself a change, whose number in the history is returned.
pub(crate) async fn revert(
    site: &Site,
    object: &ManagedObject,
    record: &Record,
    by: &User,
) -> Result<u64, PageError> {
    let mut tables: Vec<&str> = record.entries.iter().map(|entry| entry.table.as_str()).collect();
    tables.sort_unstable();
    tables.dedup();
    let mut draft = Draft::open(site, object, &tables).await?;
    for entry in &record.entries {
        let table = draft.table(&entry.table).ok_or(PageError::NotFound)?;
        entry.undo(table).map_err(|why| {
            PageError::Form(format!(
                "The change cannot be undone, because {why}. Change it by hand."
            ))
        })?;
    }
    Ok(draft.save(site, by, Some(record.number)).await?)
}

/// Returns the page that shows the tables of a change.
fn page_showing(object: &ManagedObject, record: &Record) -> String {
    match record.entries.first().map(|entry| entry.table.as_str()) {
        Some(table @ ("members" | "moderators" | "managers" | "bans")) => {
            format!("{}/{table}", object.page())
        }
        _ => object.page(),
    }
}
