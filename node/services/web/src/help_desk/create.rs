//! Creates a list or a managed domain with its first manager.
//!
//! A list or domain exists as soon as it has tables. So once its name and its manager have been
//! checked, all its tables are created in one write, each with a first line.

use axum::{extract::State, response::Response};
use ppsw_control::versions::{LineEdit, NewLines, TableEdit, is_table_path};
use ppsw_list_rules::List;
use ppsw_mail::AddrSpec;
use ppsw_policy::{
    Configuration,
    accounts::ORIGIN,
    lists::{ban, clash},
};

use super::member::Member;
use crate::{
    draft,
    entry::{AddressError, Problem, one_address},
    error::PageError,
    form::{Form, Posted},
    history::{self, Record},
    objects::list_domain,
    pages::{self, create::CreatePage},
    rights::{self, Kind, ManagedObject},
    session::SignedIn,
    site::Site,
};

/// The longest name of a list leaves room for the suffixes of its other addresses.
const LIST_NAME_BYTES_MAX: usize = 48;

/// A list or domain exists if it has any of these tables.
const MAIN_TABLES: [&str; 4] = ["aliases", "members", "moderators", "managers"];

/// Why somebody cannot become the first manager.
#[derive(Debug, thiserror::Error)]
enum ManagerError {
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("mail to {address} would fail: {why}")]
    Undeliverable { address: String, why: String },
    /// A user name has no address, because the site has no user domains.
    #[error("this site has no domain for user names; enter a full address")]
    NoAddress,
}

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
) -> Result<Response, PageError> {
    Ok(show(&Member::admit(&site, &user)?, &Form::default(), &[], None))
}

/// Renders the forms with the input in `typed`. `done` is the sentence that confirms a creation.
fn show(member: &Member<'_>, typed: &Form, problems: &[Problem], done: Option<String>) -> Response {
    let configuration = member.site.cluster.configuration();
    let list_domain = if configuration.has_lists() { Some(list_domain(member.site)) } else { None };
    let page = CreatePage {
        typed,
        problems,
        done,
        list_domain,
        patterns: configuration.creatable_patterns(),
    };
    pages::create::create(&member.visitor(), &page)
}

/// Creates the list or domain that the form names, or shows the form again with its problems.
pub(crate) async fn create(
    State(site): State<Site>,
    Posted { user, form }: Posted,
) -> Result<Response, PageError> {
    let member = Member::admit(&site, &user)?;
    // The state is noted before the checks, so that the write notices a concurrent creation.
    let seen = site.cluster.stamp();
    let (object, manager_field) = if form.has("domain") {
        (check_new_domain(&site, &form).await, "domain_manager")
    } else {
        (check_new_list(&site, form.get("list")).await, "list_manager")
    };
    let (object, manager) = match (object, manager_address(&site, form.get(manager_field)).await) {
        (Ok(object), Ok(manager)) => (object, manager),
        (object, manager) => {
            let mut problems = Vec::from_iter(object.err());
            problems.extend(manager.err().map(|why| Problem::new(manager_field, why)));
            return Ok(show(&member, &form, &problems, None));
        }
    };

    let noun = match object.kind {
        Kind::List => "list",
        Kind::Domain => "domain",
    };
    let record = Record {
        what: format!("created the {noun}"),
        ..draft::record(&site, &member.title(), Vec::new())
    };
    let creation = NewLines {
        tables: initial_tables(&object, &manager, &record),
        seen,
        by: member.title(),
        reason: format!("created a {noun}"),
    };

    let written = site.cluster.write(creation).await.map_err(PageError::from);
    member.logged(&format!("create the {noun} {} for {manager}", object.name), written)?;
    let confirmation = format!(
        "The {noun} has been created. {manager} can now manage it at {}{}.",
        site.settings.url,
        object.page()
    );
    Ok(show(&member, &Form::default(), &[], Some(confirmation)))
}

/// Returns the edits that create all tables of a list or domain. `record` begins its history.
fn initial_tables(object: &ManagedObject, manager: &str, record: &Record) -> Vec<TableEdit> {
    let first_lines = match object.kind {
        Kind::List => {
            [("members", "# One address on each line."), ("settings", "posting: members")]
        }
        Kind::Domain => [("aliases", "# alias: address, address"), (ORIGIN, "created: helpdesk")],
    };
    let record = record.to_line();
    let lines = first_lines.into_iter().chain([("managers", manager), (history::TABLE, &*record)]);
    lines.map(|(table, line)| new_table(object.path(table), line)).collect()
}

/// Returns the edit that creates a table with its first line.
fn new_table(path: String, line: &str) -> TableEdit {
    TableEdit {
        path,
        lines: vec![LineEdit { before: None, after: Some(line.to_owned()) }],
        // The shared key makes two creations under the same name conflict.
        keys: vec![String::new()],
        ..TableEdit::default()
    }
}

fn list_named(name: &str) -> ManagedObject {
    ManagedObject { kind: Kind::List, name: name.to_owned() }
}

/// Whether a text may stand between the dots of a list's name.
fn is_valid_name_part(part: &str) -> bool {
    !part.is_empty() && part.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
}

fn exists(configuration: &Configuration, object: &ManagedObject) -> bool {
    MAIN_TABLES.iter().any(|table| configuration.tables().has(&object.path(table)))
}

/// Checks that the name for a new list is valid and unused.
async fn check_new_list(site: &Site, typed: &str) -> Result<ManagedObject, Problem> {
    let configuration = site.cluster.configuration();
    let domain = list_domain(site);
    let typed = AddrSpec::new(typed.trim()).key();
    let name = typed.strip_suffix(&format!("@{domain}")).unwrap_or(&typed);
    let address = List { name, domain: &domain }.address();

    let why = if !configuration.has_lists() {
        "this site has no mailing lists; an administrator must add a `lists` router".to_owned()
    } else if name.len() > LIST_NAME_BYTES_MAX || !name.split('.').all(is_valid_name_part) {
        format!(
            "expected up to {LIST_NAME_BYTES_MAX} letters, digits, hyphens and dots, such as chess-club"
        )
    } else if exists(&configuration, &list_named(name)) {
        format!("the list {name} already exists; choose another name")
    } else if let Some(why) = clash(name, |other| exists(&configuration, &list_named(other))) {
        why
    } else if site.cluster.fault(&address).await.is_none() {
        // Routing has found no reason why mail to the address would fail.
        format!("{address} already receives mail; choose another name")
    } else {
        return Ok(list_named(name));
    };
    Err(Problem::new("list", why))
}

/// Checks that the help desk may create the domain in the form.
async fn check_new_domain(site: &Site, form: &Form) -> Result<ManagedObject, Problem> {
    let configuration = site.cluster.configuration();
    // The parser of bans also brings a domain into canonical form. An empty name is refused below.
    let name = ban(form.get("domain")).filter(|name| !name.contains('@')).unwrap_or_default();
    let object = ManagedObject { kind: Kind::Domain, name };
    let name = &object.name;
    let why = if !is_table_path(&object.path(ORIGIN)) {
        "expected a domain such as physics.example.edu".to_owned()
    } else if exists(&configuration, &object) {
        format!("the domain {name} already exists")
    } else if !configuration.is_creatable(name) {
        format!(
            "expected a domain that is not in use yet and matches {}; ask an administrator for others",
            configuration.creatable_patterns().join(" or ")
        )
    } else if form.get("take_over") != name
        && site.cluster.fault(&format!("postmaster@{name}")).await.is_none()
    {
        // Mail for the domain is already routed elsewhere, so the page asks for a confirmation.
        return Err(Problem::new("take_over", name.clone()));
    } else {
        return Ok(object);
    };
    Err(Problem::new("domain", why))
}

/// Reads an address or a user name, and returns the first of its addresses that receives mail.
async fn manager_address(site: &Site, typed: &str) -> Result<String, ManagerError> {
    let typed = typed.trim();
    let addresses = if typed.contains('@') || typed.is_empty() {
        vec![one_address(typed)?]
    } else {
        rights::addresses(typed, &site.cluster.user_domains())
    };

    let mut first_fault = None;
    for address in addresses {
        let address = one_address(&address)?;
        let Some(why) = site.cluster.fault(&address).await else { return Ok(address) };
        first_fault.get_or_insert(ManagerError::Undeliverable { address, why });
    }
    Err(first_fault.unwrap_or(ManagerError::NoAddress))
}
