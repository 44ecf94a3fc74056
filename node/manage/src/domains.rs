//! The addresses of a managed domain.

use axum::{
    extract::{Path, State},
    response::Response,
};
use ppsw_mail::{AddrSpec, canonical};
use ppsw_policy::aliases::addresses_of;

use crate::{
    document::Document,
    draft::Draft,
    entry::{Entry, Problem},
    error::PageError,
    form::{Form, Posted, UrlQuery},
    history::Record,
    pages::{
        self, Visitor,
        domain::{Domain, Typed},
        paging::Paging,
    },
    review::{Findings, review, saved, stamp},
    rights::{Kind, ManagedObject},
    session::{SignedIn, User},
    site::Site,
    subjects::managed,
    typed::bare,
    warnings::faults,
};

const TABLE: &str = "aliases";

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(name): Path<String>,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let subject = managed(&site, &user, Kind::Domain, &name)?;
    let mut draft = Draft::open(&site, &subject, &[TABLE]).await?;
    let document = draft.table(TABLE).ok_or(PageError::NotFound)?;
    let line = document.get(query.get("edit"));
    let (edited, opened) =
        (line.map(Entry::read).unwrap_or_default(), line.map(stamp).unwrap_or_default());
    let targets = split(&edited.targets).join("\n");
    let until = edited.until.map(|until| until.to_string()).unwrap_or_default();
    let typed = Typed {
        was: &edited.alias,
        opened: &opened,
        alias: &edited.alias,
        targets: if targets.is_empty() { &edited.targets } else { &targets },
        note: &edited.note,
        until: &until,
        problems: &[],
    };
    let saved = saved(&site, &subject, query.get("saved")).await;
    Ok(show(&site, &user, &subject, document, (&query, saved.as_ref()), typed))
}

pub(crate) async fn change(
    State(site): State<Site>,
    Path(name): Path<String>,
    posted: Posted,
) -> Result<Response, PageError> {
    let subject = managed(&site, &posted.user, Kind::Domain, &name)?;
    let mut draft = Draft::open(&site, &subject, &[TABLE]).await?;
    let document = draft.table(TABLE).ok_or(PageError::NotFound)?;
    let form = &posted.form;
    let notices = Vec::from_iter(conflict(form, document));
    let applied =
        if form.is_going_back() { Err(Vec::new()) } else { apply(form, &subject, document) };
    if let Err(problems) = applied {
        let typed = Typed {
            was: form.get("was"),
            opened: form.get("opened"),
            alias: form.get("alias"),
            targets: form.get("targets"),
            note: form.get("note"),
            until: form.get("until"),
            problems: &problems,
        };
        return Ok(show(&site, &posted.user, &subject, document, (&Form::default(), None), typed));
    }
    let findings = Findings { notices, ..Findings::default() };
    review(&site, &posted, &subject, (draft, findings), (&subject.page(), &subject.page())).await
}

/// Shows whether the DNS records of the domain are right.
pub(crate) async fn dns(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(name): Path<String>,
) -> Result<Response, PageError> {
    let subject = managed(&site, &user, Kind::Domain, &name)?;
    let findings = site.cluster.check_dns(&subject.name).await;
    Ok(pages::dns::dns(
        &Visitor::new(&site, &user),
        &subject,
        findings.as_deref(),
        &site.cluster.reports(&subject.name),
    ))
}

/// Says if the address has changed since its form was opened.
fn conflict(form: &Form, document: &Document) -> Option<String> {
    let (was, opened) = (form.get("was").to_lowercase(), form.get("opened"));
    match document.get(&was) {
        _ if opened.is_empty() => None,
        None => Some(format!("Somebody else has removed {was} since you opened it.")),
        Some(line) => (stamp(line) != opened).then(|| {
            format!(
                "Somebody else has changed {was} since you opened it. Saving replaces their change."
            )
        }),
    }
}

fn split(targets: &str) -> Vec<String> {
    addresses_of(targets).map(str::to_owned).collect()
}

/// Says what is wrong with an address while it is typed.
pub(crate) async fn check(
    State(site): State<Site>,
    Path(name): Path<String>,
    posted: Posted,
) -> Result<String, PageError> {
    let subject = managed(&site, &posted.user, Kind::Domain, &name)?;
    let form = &posted.form;
    // The user is still typing.
    if form.get("alias").is_empty() || form.get("targets").is_empty() {
        return Ok(String::new());
    }
    let entry = typed(form, &subject);
    Ok(match entry {
        Ok(entry) => faults(&site, &split(&entry.targets)).await.join("\n"),
        Err(problems) => problems.iter().map(Problem::sentence).collect::<Vec<_>>().join("\n"),
    })
}

fn typed(form: &Form, subject: &ManagedObject) -> Result<Entry, Vec<Problem>> {
    let (targets, note, until) = (form.get("targets"), form.get("note"), form.get("until"));
    Entry::check(&subject.name, form.get("alias"), targets, note, until)
}

/// Adds, changes or removes one address.
fn apply(
    form: &Form,
    subject: &ManagedObject,
    document: &mut Document,
) -> Result<(), Vec<Problem>> {
    let was = form.get("was").to_lowercase();
    if form.has("delete") {
        document.set(&was, None);
        return Ok(());
    }
    let entry = typed(form, subject)?;
    if !was.is_empty() && was != entry.alias {
        if document.get(&entry.alias).is_some() {
            let text = format!("the address {} already exists", entry.alias);
            return Err(vec![Problem::new("alias", text)]);
        }
        document.set(&was, None);
    }
    document.set(&entry.alias, Some(&entry.to_line()));
    Ok(())
}

fn show(
    site: &Site,
    user: &User,
    subject: &ManagedObject,
    document: &Document,
    (query, saved): (&Form, Option<&Record>),
    form: Typed<'_>,
) -> Response {
    let search = query.get("q");
    let wanted = bare(search).to_lowercase();
    // The lines do not have the domain of the alias, but people search for the whole address.
    let whole = AddrSpec::new(&wanted)
        .parts()
        .filter(|(_, domain)| subject.name.starts_with(&*canonical(domain)));
    let mut found = document.entries();
    found.retain(|(key, line)| {
        whole.is_some_and(|(alias, _)| key.ends_with(alias))
            || line.to_lowercase().contains(&wanted)
    });
    let paging = Paging::of_table(query.get("page"), found.len());
    let entries: Vec<Entry> = paging.of(&found).iter().map(|(_, line)| Entry::read(line)).collect();
    let fetched_from = site.cluster.fetched_from(&subject.name);
    let domain = Domain {
        subject,
        entries: &entries,
        paging,
        search,
        fetched_from: fetched_from.as_deref(),
        saved,
        form,
    };
    pages::domain::domain(&Visitor::new(site, user), &domain)
}
