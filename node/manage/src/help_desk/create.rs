//! Creates a list or a managed domain with its first manager.

use axum::{extract::State, response::Response};
use ppsw_control::versions::{LineEdit, NewLines, TableEdit, is_table_path};
use ppsw_lists::List;
use ppsw_mail::AddrSpec;
use ppsw_policy::{
    Configuration,
    accounts::ORIGIN,
    lists::{ban, clash},
};

use super::member::Member;
use crate::{
    draft,
    entry::{Problem, one_address},
    error::PageError,
    form::{Form, Posted},
    history::{self, Record},
    pages::{self, create::CreatePage},
    rights::{self, Kind, ManagedObject},
    session::SignedIn,
    site::Site,
    subjects::list_domain,
};

/// The longest name of a list leaves room for the suffixes of its other addresses.
const LIST_NAME_BYTES_MAX: usize = 48;

/// The tables of which one shows that a list or domain exists.
const MAIN_TABLES: [&str; 4] = ["aliases", "members", "moderators", "managers"];

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
) -> Result<Response, PageError> {
    Ok(show(&Member::of(&site, &user)?, &Form::default(), &[], None))
}

fn show(member: &Member<'_>, typed: &Form, problems: &[Problem], done: Option<String>) -> Response {
    let configuration = member.site.cluster.configuration();
    let list_domain = configuration.has_lists().then(|| list_domain(member.site));
    let page = CreatePage {
        typed,
        problems,
        done,
        list_domain,
        patterns: configuration.creatable_patterns(),
    };
    pages::create::create(&member.visitor(), &page)
}

pub(crate) async fn create(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let member = Member::of(&site, &user)?;
    let seen = site.cluster.stamp();
    let (subject, manager_field) = match form.has("domain") {
        true => (new_domain(&site, &form).await, "domain_manager"),
        false => (new_list(&site, form.get("list")).await, "list_manager"),
    };
    let (subject, manager) = match (subject, manager(&site, form.get(manager_field)).await) {
        (Ok(subject), Ok(manager)) => (subject, manager),
        (subject, manager) => {
            let manager = manager.err().map(|why| Problem::new(manager_field, why));
            return Ok(show(
                &member,
                &form,
                &Vec::from_iter(subject.err().into_iter().chain(manager)),
                None,
            ));
        }
    };
    let (what, own): (_, &[(&str, &str)]) = match subject.kind {
        Kind::List => (
            "list",
            &[("members", "# One address on each line."), ("settings", "posting: members")],
        ),
        Kind::Domain => {
            ("domain", &[("aliases", "# alias: address, address"), (ORIGIN, "created: helpdesk")])
        }
    };
    let record = Record {
        what: format!("created the {what}"),
        ..draft::record(&site, &member.title(), Vec::new())
    };
    let record = record.to_line();
    let lines = own.iter().copied().chain([("managers", &*manager), (history::TABLE, &*record)]);
    let edit = |(table, line): (&str, &str)| TableEdit {
        path: subject.path(table),
        lines: vec![LineEdit { before: None, after: Some(line.to_owned()) }],
        // Two creations under one name conflict.
        keys: vec![String::new()],
        ..TableEdit::default()
    };
    let new = NewLines {
        tables: lines.map(edit).collect(),
        seen,
        by: member.title(),
        reason: format!("created a {what}"),
    };
    let written = site.cluster.write(new).await.map_err(PageError::from);
    member.logged(&format!("create the {what} {} for {manager}", subject.name), written)?;
    let done = format!(
        "The {what} has been created. {manager} can now manage it at {}{}.",
        site.settings.url,
        subject.page()
    );
    Ok(show(&member, &Form::default(), &[], Some(done)))
}

fn exists(configuration: &Configuration, subject: &ManagedObject) -> bool {
    MAIN_TABLES.iter().any(|table| configuration.tables().has(&subject.path(table)))
}

async fn new_list(site: &Site, typed: &str) -> Result<ManagedObject, Problem> {
    let (configuration, domain) = (site.cluster.configuration(), list_domain(site));
    let typed = AddrSpec::new(typed.trim()).key();
    let name = typed.strip_suffix(&format!("@{domain}")).unwrap_or(&typed);
    let subject = |name: &str| ManagedObject { kind: Kind::List, name: name.to_owned() };
    let is_plain = |part: &str| {
        !part.is_empty() && part.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
    };
    let address = List { name, domain: &domain }.address();
    let why = if !configuration.has_lists() {
        "this site has no mailing lists; an administrator must add a `lists` router".to_owned()
    } else if name.len() > LIST_NAME_BYTES_MAX || !name.split('.').all(is_plain) {
        format!(
            "expected up to {LIST_NAME_BYTES_MAX} letters, digits, hyphens and dots, such as chess-club"
        )
    } else if exists(&configuration, &subject(name)) {
        format!("the list {name} already exists; choose another name")
    } else if let Some(why) = clash(name, |other| exists(&configuration, &subject(other))) {
        why
    } else if site.cluster.fault(&address).await.is_none() {
        format!("{address} already receives mail; choose another name")
    } else {
        return Ok(subject(name));
    };
    Err(Problem::new("list", why))
}

async fn new_domain(site: &Site, form: &Form) -> Result<ManagedObject, Problem> {
    let configuration = site.cluster.configuration();
    let name = ban(form.get("domain")).filter(|name| !name.contains('@')).unwrap_or_default();
    let subject = ManagedObject { kind: Kind::Domain, name };
    let name = &subject.name;
    let why = if !is_table_path(&subject.path(ORIGIN)) {
        "expected a domain such as physics.example.edu".to_owned()
    } else if exists(&configuration, &subject) {
        format!("the domain {name} already exists")
    } else if !configuration.is_creatable(name) {
        format!(
            "expected a domain that is not in use yet and matches {}; ask an administrator for others",
            configuration.creatable_patterns().join(" or ")
        )
    } else if form.get("take_over") != name
        && site.cluster.fault(&format!("postmaster@{name}")).await.is_none()
    {
        // The page asks whether that is intended.
        return Err(Problem::new("take_over", name.clone()));
    } else {
        return Ok(subject);
    };
    Err(Problem::new("domain", why))
}

/// Reads an address or the name of a user.
async fn manager(site: &Site, typed: &str) -> Result<String, String> {
    let typed = typed.trim();
    let addresses = match typed.contains('@') || typed.is_empty() {
        true => vec![one_address(typed)?],
        false => rights::addresses(typed, &site.cluster.user_domains()),
    };
    let mut first_fault = None;
    for address in addresses {
        let address = one_address(&address)?;
        match site.cluster.fault(&address).await {
            None => return Ok(address),
            Some(why) => {
                first_fault =
                    first_fault.or_else(|| Some(format!("mail to {address} would fail: {why}")))
            }
        }
    }
    Err(first_fault.unwrap_or_default())
}
