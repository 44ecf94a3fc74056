//! People in a table: managers, members, moderators, and those who are banned.

use axum::{
    extract::{Path, State},
    response::{IntoResponse as _, Redirect, Response},
};
use ppsw_import::{Outcome, Report};
use ppsw_lists::{
    List, is_banned,
    membership::{self, BANS, BOUNCES, MEMBERS, Suspended},
    purpose,
};
use ppsw_mail::AddrSpec;
use ppsw_policy::lists::is_routed_for;
use ppsw_policy::tables::Tables;

use crate::{
    document::Document,
    draft::Draft,
    entry::Problem,
    error::PageError,
    form::{Form, Posted},
    history::Changed,
    pages::{self, Visitor, import::Pasted, paging::Paging, people::People},
    person::{self, Person},
    review::{Findings, review, save, saved},
    rights::{Kind, ManagedObject},
    session::User,
    site::Site,
    subjects::{kind, list_domain, managed},
    typed::bare,
    upload::{self, Content, Upload},
};

/// Warnings about new members that a preview lists.
const WARNINGS_MAX: usize = 10;

/// Pairs of a new member and a ban that a preview compares.
const COMPARISONS_MAX: usize = 2_000_000;

/// Whether a domain or list has a table with people of this name.
pub(crate) fn is_table(kind: Kind, table: &str) -> bool {
    table == "managers" || kind == Kind::List && matches!(table, MEMBERS | BANS | "moderators")
}

/// Shows the people of a table.
pub(crate) async fn page(
    site: &Site,
    user: &User,
    subject: &ManagedObject,
    table: &str,
    query: &Form,
) -> Result<Response, PageError> {
    show(site, user, (subject, table), query, None).await
}

/// `pasted` is the content of the form, if the user has to go on with it.
async fn show(
    site: &Site,
    user: &User,
    (subject, table): (&ManagedObject, &str),
    query: &Form,
    pasted: Option<Pasted<'_>>,
) -> Result<Response, PageError> {
    let saved = saved(site, subject, query.get("saved")).await;
    let mut draft = Draft::open(site, subject, &[table]).await?;
    let wanted = bare(query.get("q")).to_lowercase();
    let mut suspended = suspended(&mut draft);
    suspended.retain(|member| member.address.contains(&wanted));
    let mut found = person::active(draft.table(table).ok_or(PageError::NotFound)?);
    let fits = |person: &Person<'_>| {
        [person.key, person.address, person.name]
            .iter()
            .any(|text| text.to_lowercase().contains(&wanted))
    };
    found.retain(fits);
    let paging = Paging::of_table(query.get("page"), found.len());
    let people = People {
        subject,
        table,
        entries: paging.of(&found),
        suspended: &suspended,
        paging,
        search: query.get("q"),
        saved: saved.as_ref(),
        user_domains: &site.cluster.user_domains(),
        pasted,
    };
    Ok(pages::people::people(&Visitor::new(site, user), &people))
}

/// Returns the suspended members, if the draft has the table of members.
fn suspended(draft: &mut Draft) -> Vec<Suspended> {
    let text = draft.table(MEMBERS).map(|members| members.to_text()).unwrap_or_default();
    membership::suspended(&*draft, &text)
}

pub(crate) async fn change(
    State(site): State<Site>,
    Path((path, name, table)): Path<(String, String, String)>,
    mut posted: Posted,
) -> Result<Response, PageError> {
    let kind = kind(&path)?;
    let subject = managed(&site, &posted.user, kind, &name)?;
    if !is_table(kind, &table) {
        return Err(PageError::NotFound);
    }
    let page = format!("{}/{table}", subject.page());
    if table == MEMBERS && posted.form.has("resume") {
        return resume(&site, &posted, &subject, &page).await;
    }
    let mut draft = Draft::open(&site, &subject, &[&table]).await?;
    let document = draft.table(&table).ok_or(PageError::NotFound)?;
    let applied = match posted.form.is_going_back() {
        true => Err(Vec::new()),
        false => apply(&mut posted.form, (&subject, &table), document),
    };
    match applied {
        Ok(report) => {
            let domain = list_domain(&site);
            let list = List { name: &subject.name, domain: &domain };
            let notices = unwanted(site.cluster.configuration().tables(), &list, &draft.changes());
            let findings = Findings { notices, report };
            review(&site, &posted, &subject, (draft, findings), (&page, &page)).await
        }
        Err(problems) => {
            let text = upload::typed(&posted.form);
            let pasted = Pasted { text: &text, mode: posted.form.get("mode"), problems: &problems };
            let pasted = (!text.is_empty() || !problems.is_empty()).then_some(pasted);
            show(&site, &posted.user, (&subject, &table), &Form::default(), pasted).await
        }
    }
}

/// Warns about new members that are banned, or that are addresses of the list itself.
fn unwanted(tables: &Tables, list: &List<'_>, changes: &[Changed]) -> Vec<String> {
    let is_new = |changed: &&Changed| changed.table == MEMBERS && changed.before.is_none();
    let added: Vec<&str> = changes.iter().filter(is_new).map(|new| new.key.as_str()).collect();
    let checked = COMPARISONS_MAX / tables.len(&list.table(BANS)).max(1);
    let warning = |(at, address): (usize, &&str)| {
        if is_own(list, address) {
            Some(format!(
                "{address} is an address of this list, so the list would send mail to itself."
            ))
        } else if at < checked && is_banned(tables, list, address) {
            Some(format!("{address} is banned from this list, but would get its mail as a member."))
        } else {
            None
        }
    };
    let mut texts: Vec<String> = added.iter().enumerate().filter_map(warning).collect();
    let more = texts.len().saturating_sub(WARNINGS_MAX);
    texts.truncate(WARNINGS_MAX);
    if more > 0 {
        texts.push(format!("Similar warnings apply to {more} more."));
    }
    if added.len() > checked {
        texts.push(format!("Only the first {checked} new members were compared with the bans."));
    }
    texts
}

/// Whether an address in lower case belongs to a list.
fn is_own(list: &List<'_>, address: &str) -> bool {
    let address = AddrSpec::new(address);
    address.domain().eq_ignore_ascii_case(list.domain)
        && (is_routed_for(list.name, address.local())
            || purpose(address.local(), |name| name == list.name).is_some())
}

/// Removes the selected people, and adds, removes or keeps those who were pasted or uploaded.
fn apply(
    form: &mut Form,
    (subject, table): (&ManagedObject, &str),
    document: &mut Document,
) -> Result<Report, Vec<Problem>> {
    form.all("remove").for_each(|key| document.set(key, None));
    let mut report = Report::default();
    if !form.has("remove") || form.has_files() || !upload::typed(form).trim().is_empty() {
        let upload = Upload::of_form(form, Content::of(&subject.name, table), document)?;
        report = upload.report.clone();
        match form.get("mode") {
            "replace" => report = upload.replace(document),
            "remove" => {
                for (key, _) in upload.entries.entries() {
                    if document.get(key).is_none() {
                        report.add(
                            None,
                            Outcome::Skipped,
                            format!("{key} is not among the {table}"),
                        );
                    }
                    document.set(key, None);
                }
            }
            _ => upload.add_to(document),
        }
    }
    if table == "managers" && person::active(document).is_empty() {
        return Err(vec![Problem::new(
            "text",
            "the last manager cannot be removed: add another one first",
        )]);
    }
    Ok(report)
}

/// Lets a suspended member receive mail again. It can be undone, so it needs no preview.
async fn resume(
    site: &Site,
    posted: &Posted,
    subject: &ManagedObject,
    page: &str,
) -> Result<Response, PageError> {
    let address = posted.form.get("resume");
    let mut draft = Draft::open(site, subject, &[MEMBERS, BOUNCES]).await?;
    if !suspended(&mut draft).iter().any(|member| member.address == address) {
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
            let added = Changed { table: MEMBERS.to_owned(), key, before: None, after };
            unwanted(&tables, &List { name: "p", domain: "l.example" }, &[added]).concat()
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
