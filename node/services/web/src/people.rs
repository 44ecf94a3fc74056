//! Shows and edits the tables of people: managers, members, moderators, and those who are banned.
//!
//! A form either ticks people to remove, or brings addresses as text or in a file. Its `mode` says
//! whether those are added, are removed, or replace the table. The change is made in a [`Draft`],
//! and saved once the user has confirmed its preview.

use axum::{
    extract::{Path, State},
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_list_rules::{
    List, is_banned,
    membership::{self, BANS, BOUNCES, MEMBERS, Suspended},
    purpose,
};
use ppsw_mail::AddrSpec;
use ppsw_policy::lists::is_routed_for;
use ppsw_policy::tables::Tables;
use ppsw_spreadsheets::{Report, RowStatus};

use crate::{
    document::Document,
    draft::Draft,
    entry::Problem,
    error::PageError,
    form::{Form, Posted},
    history::EntryChange,
    objects::{kind, list_domain, managed},
    pages::{self, Visitor, import::Pasted, paging::Paging, people::People},
    person::{self, Person},
    review::{Findings, review, save, saved},
    rights::{Kind, ManagedObject},
    session::User,
    site::Site,
    typed::bare,
    upload::{self, Content, Upload},
};

/// The most warnings about new members that a preview lists.
const WARNINGS_MAX: usize = 10;

/// The most comparisons of a new member with a ban that a preview makes.
const COMPARISONS_MAX: usize = 2_000_000;

/// Whether `table` is one of the tables of people that this kind of object has.
pub(crate) fn is_table(kind: Kind, table: &str) -> bool {
    table == "managers" || kind == Kind::List && matches!(table, MEMBERS | BANS | "moderators")
}

/// Shows the people of a table.
pub(crate) async fn page(
    site: &Site,
    user: &User,
    object: &ManagedObject,
    table: &str,
    query: &Form,
) -> Result<Response, PageError> {
    show(site, user, object, table, query, None).await
}

/// Renders the page. `pasted` is input that the user still has to correct or submit.
async fn show(
    site: &Site,
    user: &User,
    object: &ManagedObject,
    table: &str,
    query: &Form,
    pasted: Option<Pasted<'_>>,
) -> Result<Response, PageError> {
    let saved = saved(site, object, query.get("saved")).await;
    let mut draft = Draft::open(site, object, &[table]).await?;
    let search_text = bare(query.get("q")).to_lowercase();
    let mut suspended = suspended_members(&mut draft);
    suspended.retain(|member| member.address.contains(&search_text));
    let mut found = person::active(draft.table(table).ok_or(PageError::NotFound)?);
    found.retain(|person| matches_search(person, &search_text));

    let paging = Paging::for_table(query.get("page"), found.len());
    let people = People {
        object,
        table,
        entries: paging.slice(&found),
        suspended: &suspended,
        paging,
        search: query.get("q"),
        saved: saved.as_ref(),
        user_domains: &site.cluster.user_domains(),
        pasted,
    };
    Ok(pages::people::people(&Visitor::new(site, user), &people))
}

fn matches_search(person: &Person<'_>, search_text: &str) -> bool {
    let texts = [person.key, person.address, person.name];
    texts.iter().any(|text| text.to_lowercase().contains(search_text))
}

/// Returns the suspended members, if the draft has the table of members.
fn suspended_members(draft: &mut Draft) -> Vec<Suspended> {
    let text = draft.table(MEMBERS).map(|members| members.to_text()).unwrap_or_default();
    membership::suspended(&*draft, &text)
}

/// Previews or saves a change to a table of people.
pub(crate) async fn change(
    State(site): State<Site>,
    Path((kind_segment, name, table)): Path<(String, String, String)>,
    mut posted: Posted,
) -> Result<Response, PageError> {
    let kind = kind(&kind_segment)?;
    let object = managed(&site, &posted.user, kind, &name)?;
    if !is_table(kind, &table) {
        return Err(PageError::NotFound);
    }
    let page = format!("{}/{table}", object.page());
    if table == MEMBERS && posted.form.has("resume") {
        return resume(&site, &posted, &object, &page).await;
    }

    let mut draft = Draft::open(&site, &object, &[&table]).await?;
    let document = draft.table(&table).ok_or(PageError::NotFound)?;
    if posted.form.is_going_back() {
        // The user has left the preview.
        return show_form_again(&site, &posted, &object, &table, &[]).await;
    }
    let report = match apply(&mut posted.form, &object, &table, document) {
        Ok(report) => report,
        Err(problems) => return show_form_again(&site, &posted, &object, &table, &problems).await,
    };

    let domain = list_domain(&site);
    let list = List { name: &object.name, domain: &domain };
    let notices = member_warnings(site.cluster.configuration().tables(), &list, &draft.changes());
    let findings = Findings { notices, report };
    review(&site, &posted, &object, draft, findings, &page, &page).await
}

/// Renders the page with the user's input still in its form.
async fn show_form_again(
    site: &Site,
    posted: &Posted,
    object: &ManagedObject,
    table: &str,
    problems: &[Problem],
) -> Result<Response, PageError> {
    let text = upload::typed(&posted.form);
    let pasted = Pasted { text: &text, mode: posted.form.get("mode"), problems };
    let pasted = if text.is_empty() && problems.is_empty() { None } else { Some(pasted) };
    show(site, &posted.user, object, table, &Form::default(), pasted).await
}

/// Warns about new members that are banned, or that are addresses of the list itself.
fn member_warnings(tables: &Tables, list: &List<'_>, changes: &[EntryChange]) -> Vec<String> {
    let additions = changes.iter().filter(|it| it.table == MEMBERS && it.before.is_none());
    let added: Vec<&str> = additions.map(|it| it.key.as_str()).collect();
    // Each new member is compared with every ban, so 1,000 bans allow for 2,000 members.
    let checked_max = COMPARISONS_MAX / tables.len(&list.table(BANS)).max(1);

    let mut texts = Vec::new();
    for (index, address) in added.iter().enumerate() {
        if is_list_address(list, address) {
            texts.push(format!(
                "{address} is an address of this list, so the list would send mail to itself."
            ));
        } else if index < checked_max && is_banned(tables, list, address) {
            texts.push(format!(
                "{address} is banned from this list, but would get its mail as a member."
            ));
        }
    }

    let omitted = texts.len().saturating_sub(WARNINGS_MAX);
    texts.truncate(WARNINGS_MAX);
    if omitted > 0 {
        texts.push(format!("Similar warnings apply to {omitted} more."));
    }
    if added.len() > checked_max {
        texts
            .push(format!("Only the first {checked_max} new members were compared with the bans."));
    }
    texts
}

/// Whether an address in lower case is one of the list's own, such as `NAME` or `NAME-request`.
fn is_list_address(list: &List<'_>, address: &str) -> bool {
    let address = AddrSpec::new(address);
    address.domain().eq_ignore_ascii_case(list.domain)
        && (is_routed_for(list.name, address.local())
            || purpose(address.local(), |name| name == list.name).is_some())
}

/// Removes the selected people, and adds, removes or keeps those who were pasted or uploaded.
fn apply(
    form: &mut Form,
    object: &ManagedObject,
    table: &str,
    document: &mut Document,
) -> Result<Report, Vec<Problem>> {
    for key in form.all("remove") {
        document.set(key, None);
    }

    let has_only_ticks =
        form.has("remove") && !form.has_files() && upload::typed(form).trim().is_empty();
    let report = if has_only_ticks {
        Report::default()
    } else {
        apply_upload(form, object, table, document)?
    };

    if table == "managers" && person::active(document).is_empty() {
        return Err(vec![Problem::new(
            "text",
            "the last manager cannot be removed: add another one first",
        )]);
    }
    Ok(report)
}

/// Applies the pasted or uploaded addresses as the form's `mode` says.
fn apply_upload(
    form: &mut Form,
    object: &ManagedObject,
    table: &str,
    document: &mut Document,
) -> Result<Report, Vec<Problem>> {
    let upload = Upload::from_form(form, Content::for_table(&object.name, table), document)?;
    let mut report = upload.report.clone();
    match form.get("mode") {
        "replace" => report = upload.replace(document),
        "remove" => remove_all(&upload.entries, table, document, &mut report),
        _ => upload.add_to(document),
    }
    Ok(report)
}

/// Removes people from a table, and reports those who are not in it.
fn remove_all(people: &Document, table: &str, document: &mut Document, report: &mut Report) {
    for (key, _) in people.entries() {
        if document.get(key).is_none() {
            report.add(None, RowStatus::Skipped, format!("{key} is not among the {table}"));
        }
        document.set(key, None);
    }
}

/// Lets a suspended member receive mail again. It can be undone, so it needs no preview.
async fn resume(
    site: &Site,
    posted: &Posted,
    object: &ManagedObject,
    page: &str,
) -> Result<Response, PageError> {
    let address = posted.form.get("resume");
    let mut draft = Draft::open(site, object, &[MEMBERS, BOUNCES]).await?;
    if !suspended_members(&mut draft).iter().any(|member| member.address == address) {
        return Err(PageError::Form(format!(
            "{address} is no longer suspended. Somebody has resumed or removed it in the meantime."
        )));
    }
    membership::resume(&mut draft, address);
    let number = save(site, &posted.user, draft).await?;
    Ok(Redirect::to(&format!("{page}?saved={number}")).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn banned_and_own_addresses_get_a_warning() {
        let files = [("lists/p/bans".to_owned(), b"spam.example\n".to_vec())];
        let tables = Tables::from_files(&files.into()).unwrap();
        let warnings = |address: &str| {
            let (key, after) = (address.to_owned(), Some(address.to_owned()));
            let added = EntryChange { table: MEMBERS.to_owned(), key, before: None, after };
            member_warnings(&tables, &List { name: "p", domain: "l.example" }, &[added]).concat()
        };
        assert!(warnings("jo@spam.example").contains("is banned"));
        for own in ["p@l.example", "p-request@l.example", "p-outgoing@l.example"] {
            assert!(warnings(own).contains("an address of this list"), "{own}");
        }
        for other in ["p@x.example", "p-team@l.example"] {
            assert_eq!(warnings(other), "");
        }
    }
}
