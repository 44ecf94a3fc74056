//! Lets the managers of a domain list and edit its addresses, and check its DNS records.
//!
//! One form both adds and changes an address. For a change, its hidden field `was` has the original
//! alias, which allows a rename. The field `opened` has a hash of the original line, which reveals
//! if somebody else has edited it meanwhile. Each change is previewed before it is saved.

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
    objects::managed,
    pages::{
        self, Visitor,
        domain::{AliasForm, Domain},
        paging::Paging,
    },
    review::{Findings, review, saved, stamp},
    rights::{Kind, ManagedObject},
    session::{SignedIn, User},
    site::Site,
    typed::bare,
    warnings::faults,
};

const TABLE: &str = "aliases";

/// Lists the addresses of a domain. The query may name one to open in the form.
pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(name): Path<String>,
    UrlQuery(query): UrlQuery,
) -> Result<Response, PageError> {
    let object = managed(&site, &user, Kind::Domain, &name)?;
    let mut draft = Draft::open(&site, &object, &[TABLE]).await?;
    let document = draft.table(TABLE).ok_or(PageError::NotFound)?;

    let line = document.get(query.get("edit"));
    let edited = line.map(Entry::read).unwrap_or_default();
    let opened = line.map(stamp).unwrap_or_default();
    let targets = target_addresses(&edited.targets).join("\n");
    let until = edited.until.map(|until| until.to_string()).unwrap_or_default();
    let alias_form = AliasForm {
        was: &edited.alias,
        opened: &opened,
        alias: &edited.alias,
        targets: if targets.is_empty() { &edited.targets } else { &targets },
        note: &edited.note,
        until: &until,
        problems: &[],
    };
    let saved_change = saved(&site, &object, query.get("saved")).await;
    Ok(show(&site, &user, &object, document, &query, saved_change.as_ref(), alias_form))
}

/// Previews or saves the change of one address.
pub(crate) async fn change(
    State(site): State<Site>,
    Path(name): Path<String>,
    posted: Posted,
) -> Result<Response, PageError> {
    let object = managed(&site, &posted.user, Kind::Domain, &name)?;
    let mut draft = Draft::open(&site, &object, &[TABLE]).await?;
    let document = draft.table(TABLE).ok_or(PageError::NotFound)?;

    let form = &posted.form;
    let notices = Vec::from_iter(conflict_warning(form, document));
    // A user who leaves the preview gets the form back, without any problems.
    let applied =
        if form.is_going_back() { Err(Vec::new()) } else { apply(form, &object, document) };
    if let Err(problems) = applied {
        let alias_form = AliasForm {
            was: form.get("was"),
            opened: form.get("opened"),
            alias: form.get("alias"),
            targets: form.get("targets"),
            note: form.get("note"),
            until: form.get("until"),
            problems: &problems,
        };
        return Ok(show(
            &site,
            &posted.user,
            &object,
            document,
            &Form::default(),
            None,
            alias_form,
        ));
    }

    let findings = Findings { notices, ..Findings::default() };
    // The domain's page both receives the confirmed preview and opens after saving.
    review(&site, &posted, &object, draft, findings, &object.page(), &object.page()).await
}

/// Shows whether the DNS records of the domain are right.
pub(crate) async fn dns(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(name): Path<String>,
) -> Result<Response, PageError> {
    let object = managed(&site, &user, Kind::Domain, &name)?;
    let findings = site.cluster.check_dns(&object.name).await;
    Ok(pages::dns::dns(
        &Visitor::new(&site, &user),
        &object,
        findings.as_deref(),
        &site.cluster.reports(&object.name),
    ))
}

/// Returns a warning if the address has changed since its form was opened.
fn conflict_warning(form: &Form, document: &Document) -> Option<String> {
    let alias = form.get("was").to_lowercase();
    let opened = form.get("opened");
    if opened.is_empty() {
        return None;
    }
    match document.get(&alias) {
        None => Some(format!("Somebody else has removed {alias} since you opened it.")),
        Some(line) if stamp(line) == opened => None,
        Some(_) => Some(format!(
            "Somebody else has changed {alias} since you opened it. Saving replaces their change."
        )),
    }
}

fn target_addresses(targets: &str) -> Vec<String> {
    addresses_of(targets).map(str::to_owned).collect()
}

/// Says what is wrong with an address while it is typed.
pub(crate) async fn check(
    State(site): State<Site>,
    Path(name): Path<String>,
    posted: Posted,
) -> Result<String, PageError> {
    let object = managed(&site, &posted.user, Kind::Domain, &name)?;
    let form = &posted.form;
    // The user is still typing.
    if form.get("alias").is_empty() || form.get("targets").is_empty() {
        return Ok(String::new());
    }
    Ok(match read_entry(form, &object) {
        Ok(entry) => faults(&site, &target_addresses(&entry.targets)).await.join("\n"),
        Err(problems) => problems.iter().map(Problem::sentence).collect::<Vec<_>>().join("\n"),
    })
}

fn read_entry(form: &Form, object: &ManagedObject) -> Result<Entry, Vec<Problem>> {
    Entry::check(
        &object.name,
        form.get("alias"),
        form.get("targets"),
        form.get("note"),
        form.get("until"),
    )
}

/// Adds, changes or removes one address.
fn apply(form: &Form, object: &ManagedObject, document: &mut Document) -> Result<(), Vec<Problem>> {
    let original_alias = form.get("was").to_lowercase();
    if form.has("delete") {
        document.set(&original_alias, None);
        return Ok(());
    }
    let entry = read_entry(form, object)?;
    if !original_alias.is_empty() && original_alias != entry.alias {
        if document.get(&entry.alias).is_some() {
            let text = format!("the address {} already exists", entry.alias);
            return Err(vec![Problem::new("alias", text)]);
        }
        document.set(&original_alias, None);
    }
    document.set(&entry.alias, Some(&entry.to_line()));
    Ok(())
}

/// Returns the lines that contain a text, or whose alias the text names as a whole address.
fn search_lines<'a>(document: &'a Document, domain: &str, search: &str) -> Vec<&'a str> {
    let wanted = bare(search).to_lowercase();
    // The lines do not have the domain of the alias, but people search for the whole address.
    let wanted_alias = match AddrSpec::new(&wanted).parts() {
        Some((alias, typed_domain)) if domain.starts_with(&*canonical(typed_domain)) => Some(alias),
        _ => None,
    };
    let mut lines = Vec::new();
    for (key, line) in document.entries() {
        let matches_alias = wanted_alias.is_some_and(|alias| key.ends_with(alias));
        if matches_alias || line.to_lowercase().contains(&wanted) {
            lines.push(line);
        }
    }
    lines
}

/// Renders the form, and one page of the addresses that match the search.
fn show(
    site: &Site,
    user: &User,
    object: &ManagedObject,
    document: &Document,
    query: &Form,
    saved: Option<&Record>,
    form: AliasForm<'_>,
) -> Response {
    let search = query.get("q");
    let found = search_lines(document, &object.name, search);

    let paging = Paging::for_table(query.get("page"), found.len());
    let entries: Vec<Entry> = paging.slice(&found).iter().map(|line| Entry::read(line)).collect();
    let fetched_from = site.cluster.fetched_from(&object.name);
    let domain = Domain {
        object,
        entries: &entries,
        paging,
        search,
        fetched_from: fetched_from.as_deref(),
        saved,
        form,
    };
    pages::domain::domain(&Visitor::new(site, user), &domain)
}
