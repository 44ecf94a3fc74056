//! The addresses of a managed domain.

use axum::{
    extract::{Path, RawQuery, State},
    response::Response,
};

use crate::{
    document::Document,
    draft::Draft,
    entry::{Entry, Problem},
    error::PageError,
    form::{Form, Posted},
    history::Record,
    pages::{
        self, Visitor,
        domain::{Domain, SHOWN, Typed},
    },
    review::{faults, review, saved, split},
    rights::{Kind, ManagedObject},
    session::{SignedIn, User},
    site::Site,
    subjects::managed,
};

const TABLE: &str = "aliases";

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, PageError> {
    let subject = managed(&site, &user, Kind::Domain, &name)?;
    let query = Form::parse(query.unwrap_or_default().as_bytes());
    let mut draft = Draft::open(&site, &subject, &[TABLE]).await?;
    let document = draft.table(TABLE).ok_or(PageError::NotFound)?;
    let edited = document.get(query.get("edit")).map(Entry::read).unwrap_or_default();
    let targets = split(&edited.targets).join("\n");
    let until = edited.until.map(|until| until.to_string()).unwrap_or_default();
    let typed = Typed {
        was: &edited.alias,
        alias: &edited.alias,
        targets: if targets.is_empty() { &edited.targets } else { &targets },
        note: &edited.note,
        until: &until,
        problems: &[],
    };
    let saved = saved(&site, &subject, query.get("saved")).await;
    Ok(show(&site, &user, &subject, document, (query.get("q"), saved.as_ref()), typed))
}

pub(crate) async fn change(
    State(site): State<Site>,
    Path(name): Path<String>,
    posted: Posted,
) -> Result<Response, PageError> {
    let subject = managed(&site, &posted.user, Kind::Domain, &name)?;
    let mut draft = Draft::open(&site, &subject, &[TABLE]).await?;
    let document = draft.table(TABLE).ok_or(PageError::NotFound)?;
    if let Err(problems) = apply(&posted.form, &subject, document) {
        let form = &posted.form;
        let typed = Typed {
            was: form.get("was"),
            alias: form.get("alias"),
            targets: form.get("targets"),
            note: form.get("note"),
            until: form.get("until"),
            problems: &problems,
        };
        return Ok(show(&site, &posted.user, &subject, document, ("", None), typed));
    }
    review(&site, &posted, &subject, draft, (&subject.page(), &subject.page())).await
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
        Err(problems) => {
            problems.into_iter().map(|problem| problem.text).collect::<Vec<_>>().join("\n")
        }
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
    (search, saved): (&str, Option<&Record>),
    form: Typed<'_>,
) -> Response {
    let wanted = search.trim().to_lowercase();
    let all = document.entries();
    let fits = all.iter().filter(|(_, line)| line.to_lowercase().contains(&wanted));
    let entries: Vec<Entry> = fits.clone().take(SHOWN).map(|(_, line)| Entry::read(line)).collect();
    let fetched_from = site.cluster.fetched_from(&subject.name);
    let domain = Domain {
        subject,
        entries: &entries,
        found: fits.count(),
        search,
        fetched_from: fetched_from.as_deref(),
        saved,
        form,
    };
    pages::domain::domain(&Visitor::new(site, user), &domain)
}
