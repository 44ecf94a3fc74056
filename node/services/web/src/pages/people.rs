//! People: managers of a domain, and members, managers, moderators and bans of a list.

use axum::response::Response;
use maud::{Html, html};
use ppsw_base::units::counted;
use ppsw_list_rules::membership::{BANS, MEMBERS, Suspended};

use super::{
    Visitor,
    domain::saved,
    fields::Field,
    heading,
    import::{Pasted, file, mode},
    page,
    paging::{Paging, search},
};
use crate::{history::Record, person::Person, rights::ManagedObject};

/// Suspended members that the page lists. Users search for the others.
const SUSPENDED_SHOWN: usize = 100;

/// The content of the page.
pub(crate) struct People<'a> {
    pub(crate) object: &'a ManagedObject,
    /// Name of the table, such as `members`.
    pub(crate) table: &'a str,
    /// The people on this page.
    pub(crate) entries: &'a [Person<'a>],
    /// All suspended members who match the search.
    pub(crate) suspended: &'a [Suspended],
    pub(crate) paging: Paging,
    pub(crate) search: &'a str,
    /// The change that was just saved, which the page confirms.
    pub(crate) saved: Option<&'a Record>,
    /// The domains in which users have the addresses by which they are recognized.
    pub(crate) user_domains: &'a [String],
    /// Input that the user still has to correct or submit. If there is any, the form comes first.
    pub(crate) pasted: Option<Pasted<'a>>,
}

/// Renders one page of a table of people, with the forms to search, add and remove them.
pub(crate) fn people(visitor: &Visitor, view: &People<'_>) -> Response {
    let table = view.table;
    let path = format!("{}/{table}", view.object.page());
    let (title, description) = match table {
        MEMBERS => ("Members", "Mail to the list goes to these addresses."),
        BANS => ("Bans", "These addresses and domains can neither post nor subscribe."),
        "moderators" => (
            "Moderators",
            "Moderators approve or reject held messages. If there are none, the managers do.",
        ),
        _ => ("Managers", "They can use these pages."),
    };
    let body = html! {
        (heading(view.object, &view.object.name, title))
        @if let Some(record) = view.saved { (saved(visitor, view.object, record)) }
        @if let Some(pasted) = &view.pasted { (add_form(visitor, view, &path, pasted)) }
        section {
            h2 { (title) }
            p.soft { (description) " " a href="#add" { "Add " (table) } }
            (search(&path, view.search, "Address or name"))
            @if !view.suspended.is_empty() { (suspended_table(visitor, view.suspended, &path)) }
            form method="post" action=(path) {
                (visitor.key_field())
                table {
                    caption {
                        (view.paging.caption("address"))
                        ". " a href={ (path) ".txt" } { "Export as text" } " or " a href={ (path) ".csv" } { "CSV" }
                    }
                    tbody {
                        @for person in view.entries {
                            tr {
                                td {
                                    label {
                                        input type="checkbox" name="remove" value=(person.key);
                                        bdi { (person.address) }
                                    }
                                }
                                td { bdi { (person.name) } }
                            }
                        }
                    }
                }
                (view.paging.links(&path, view.search))
                @if !view.entries.is_empty() {
                    p {}
                    button.quiet name="action" value="preview" { "Remove the selected " (table) }
                }
            }
        }
        @if view.pasted.is_none() { (add_form(visitor, view, &path, &Pasted::default())) }
    };
    page(title, Some(visitor), body)
}

/// Lists the suspended members, each with buttons to resume or remove them.
fn suspended_table(visitor: &Visitor, members: &[Suspended], path: &str) -> Html {
    html! {
        form.suspended method="post" action=(path) {
            (visitor.key_field())
            table {
                caption {
                    (counted(members.len(), "suspended member"))
                    @if members.len() == 1 { " gets" } @else { " get" }
                    " no mail, because messages to "
                    @if members.len() == 1 { "that address" } @else { "their addresses" } " have bounced."
                    @if members.len() > SUSPENDED_SHOWN { " The first " (SUSPENDED_SHOWN) " are shown; search for the others." }
                }
                tbody {
                    @for member in members.iter().take(SUSPENDED_SHOWN) {
                        tr {
                            th scope="row" { bdi { (member.address) } }
                            td { "since " (member.since) }
                            td {
                                button.quiet name="resume" value=(member.address)
                                    aria-label={ "Resume " (member.address) } { "Resume" }
                                " "
                                button.quiet name="remove" value=(member.address)
                                    aria-label={ "Remove " (member.address) } { "Remove" }
                            }
                        }
                    }
                }
            }
        }
    }
}

/// Renders the form that adds people. For members, it also takes a file, and can remove them.
fn add_form(visitor: &Visitor, view: &People<'_>, path: &str, pasted: &Pasted<'_>) -> Html {
    let (label, hint) = match view.table {
        MEMBERS => (
            "Mail addresses",
            "One on each line, a pasted To line, or cells copied from a spreadsheet.".to_owned(),
        ),
        BANS => (
            "Addresses or domains",
            "One on each line. A domain includes its subdomains.".to_owned(),
        ),
        _ => (
            "Mail addresses",
            format!(
                "One on each line. Users are recognized by their address at {}.",
                view.user_domains.join(" or ")
            ),
        ),
    };
    let modes = [
        ("add", "Add them"),
        ("remove", "Remove them"),
        ("replace", "Add them, and remove all other members"),
    ];
    html! {
        section #add {
            h2 { "Add " @if view.table == MEMBERS { "or remove " } (view.table) }
            form method="post" action=(path) enctype="multipart/form-data" {
                (visitor.key_field())
                (Field { name: "text", label, hint: &hint, problems: pasted.problems }.addresses(4, pasted.text))
                @if view.table == MEMBERS {
                    (file("An Excel workbook, CSV or text, or an export of Outlook, Google Contacts, Mailman or Sympa."))
                    (mode("What should happen to these addresses?", &modes, pasted.mode))
                }
                button name="action" value="preview" { "Preview" }
            }
        }
    }
}
