//! The settings of a list, and the pages on which members confirm that they want to join or leave.

use axum::{
    body::Bytes,
    extract::{Path, RawQuery, State},
    response::Response,
};
use ppsw_lists::{Join, List, Settings};

use crate::{
    draft::Draft,
    entry::Problem,
    error::PageError,
    form::{Form, Posted},
    members::set_member,
    pages::{self, Visitor},
    review::{review, saved},
    rights::{Kind, ManagedObject},
    session::SignedIn,
    site::Site,
    subjects::managed,
};

const TABLE: &str = "settings";

/// Returns the address of a list, whose domain is an option of the policy.
pub(crate) fn domain(site: &Site) -> String {
    let configuration = site.cluster.configuration();
    let options = configuration.options();
    options.lists_domain.clone().unwrap_or_else(|| options.qualify_domain.clone())
}

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, PageError> {
    let subject = managed(&site, &user, Kind::List, &name)?;
    let query = Form::parse(query.unwrap_or_default().as_bytes());
    let domain = domain(&site);
    let list = List { name: &subject.name, domain: &domain };
    let settings = Settings::of(site.cluster.configuration().tables(), &list);
    let saved = saved(&site, &subject, query.get("saved")).await;
    let visitor = Visitor::new(&site, &user);
    Ok(pages::list::settings(&visitor, &subject, &list, &settings, saved.as_ref(), &[]))
}

pub(crate) async fn change(
    State(site): State<Site>,
    Path(name): Path<String>,
    mut posted: Posted,
) -> Result<Response, PageError> {
    let subject = managed(&site, &posted.user, Kind::List, &name)?;
    let domain = domain(&site);
    let list = List { name: &subject.name, domain: &domain };
    let mut settings = Settings::of(site.cluster.configuration().tables(), &list);
    let mut problems = Vec::new();
    for (key, _) in settings.values() {
        if let Some(value) = posted.form.all(key).last()
            && let Err(why) = settings.set(key, value)
        {
            problems.push(Problem::new(key, why.to_string()));
        }
    }
    if !problems.is_empty() {
        let visitor = Visitor::new(&site, &posted.user);
        return Ok(pages::list::settings(&visitor, &subject, &list, &settings, None, &problems));
    }
    let mut draft = Draft::open(&site, &subject, &[TABLE]).await?;
    let table = draft.table(TABLE).ok_or(PageError::NotFound)?;
    let default = Settings::default().values();
    for ((key, value), (_, usual)) in settings.values().into_iter().zip(default) {
        let line = format!("{key}: {value}");
        // The table has only what somebody has chosen.
        table.set(key, (value != usual).then_some(&line));
    }
    // A few settings need no preview: `seen` is what this form does.
    if posted.form.get("action") == "save" && !posted.form.has("seen") {
        posted.form.add("seen", &crate::draft::fingerprint(&draft.changes()));
    }
    review(&site, &posted, &subject, draft, (&subject.page(), &subject.page())).await
}

/// Reads a signed link. `None`: it is not ours, or too old.
fn read(site: &Site, name: &str, action: &str, query: &Form) -> Option<(ManagedObject, Join)> {
    let joins = match action {
        "join" => true,
        "leave" => false,
        _ => return None,
    };
    let subject = ManagedObject { kind: Kind::List, name: name.to_lowercase() };
    let join =
        Join { joins, list: subject.name.clone(), address: query.get("address").to_lowercase() };
    join.is_signed(&site.keys, query.get("key"), site.cluster.now_ms()).then_some((subject, join))
}

/// Asks a member to confirm. Link scanners follow links, so a GET changes nothing.
pub(crate) async fn ask(
    State(site): State<Site>,
    Path((name, action)): Path<(String, String)>,
    RawQuery(query): RawQuery,
) -> Result<Response, PageError> {
    let query = Form::parse(query.unwrap_or_default().as_bytes());
    let (_, join) = read(&site, &name, &action, &query).ok_or_else(old_link)?;
    let address = List { name: &join.list, domain: &domain(&site) }.address();
    Ok(pages::list::confirm(&join, &address))
}

/// Does what a signed link says. Mail clients use it for one-click unsubscription (RFC 8058).
pub(crate) async fn confirm(
    State(site): State<Site>,
    Path((name, action)): Path<(String, String)>,
    RawQuery(query): RawQuery,
    _body: Bytes,
) -> Result<Response, PageError> {
    let query = Form::parse(query.unwrap_or_default().as_bytes());
    let (subject, join) = read(&site, &name, &action, &query).ok_or_else(old_link)?;
    set_member(&site, &subject.name, &join.address, join.joins)
        .await
        .map_err(PageError::Unavailable)?;
    let address = List { name: &join.list, domain: &domain(&site) }.address();
    Ok(pages::list::confirmed(&join, &address))
}

fn old_link() -> PageError {
    PageError::Form(
        "This link is incomplete or has expired. Ask the list for a new one.".to_owned(),
    )
}
