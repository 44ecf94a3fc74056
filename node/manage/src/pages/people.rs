//! People: managers of a domain, and members, managers and moderators of a list.

use axum::response::Response;
use maud::html;

use super::{Visitor, counted, domain::saved, field, heading, import::mode, page};
use crate::{entry::Problem, history::Record, rights::ManagedObject};

/// People that the page lists. Users search for the others.
pub(crate) const SHOWN: usize = 200;

/// The content of the page.
pub(crate) struct People<'a> {
    pub(crate) subject: &'a ManagedObject,
    /// Name of the table, such as `members`.
    pub(crate) table: &'a str,
    /// Keys and lines that fit the search, up to [`SHOWN`].
    pub(crate) entries: &'a [(String, String)],
    /// How many fit.
    pub(crate) found: usize,
    pub(crate) search: &'a str,
    pub(crate) saved: Option<&'a Record>,
    /// The user's input, and its mistakes.
    pub(crate) text: &'a str,
    pub(crate) problems: &'a [Problem],
}

pub(crate) fn people(visitor: &Visitor, what: &People<'_>) -> Response {
    let (table, path) = (what.table, format!("{}/{}", what.subject.page(), what.table));
    let title = match table {
        "members" => "Members",
        "moderators" => "Moderators",
        _ => "Managers",
    };
    let about = match table {
        "members" => "Mail to the list goes to these addresses.",
        "moderators" => {
            "Moderators approve or reject held messages. If there are none, the managers do."
        }
        _ => "They can use these pages.",
    };
    let body = html! {
        (heading(what.subject, &what.subject.name, title))
        @if let Some(record) = what.saved { (saved(visitor, what.subject, record)) }
        section {
            h2 { "Add " (table) }
            form method="post" action=(path) enctype="multipart/form-data" {
                (visitor.key_field())
                (field("text", "Mail addresses", "One per line.", what.problems, |ids| html! {
                    textarea #text name="text" rows="4" aria-describedby=(ids) autocapitalize="none" spellcheck="false" {
                        "\n" (what.text)
                    }
                }))
                @if table == "members" {
                    div.field {
                        label for="file" { "Or upload a file" }
                        div.hint #file-hint { "Text or CSV. The first mail address in each row is used." }
                        input #file type="file" name="text" accept=".txt,.csv,text/plain,text/csv" aria-describedby="file-hint";
                    }
                    (mode(table))
                }
                button name="action" value="preview" { "Preview" }
            }
        }
        section {
            h2 { (title) }
            p.soft { (about) }
            form.row method="get" action=(path) role="search" {
                input type="search" name="q" value=(what.search) aria-label="Search for an address";
                button.quiet { "Search" }
            }
            form method="post" action=(path) {
                (visitor.key_field())
                table {
                    caption {
                        (counted(what.found, "address", "addresses"))
                        @if what.found > what.entries.len() { ", the first " (what.entries.len()) " are shown" }
                        ". " a href={ (path) ".txt" } { "Export as text" } " or " a href={ (path) ".csv" } { "CSV" }
                    }
                    tbody {
                        @for (key, line) in what.entries {
                            tr {
                                td { label { input type="checkbox" name="remove" value=(key); bdi { (line) } } }
                            }
                        }
                    }
                }
                @if !what.entries.is_empty() {
                    p {}
                    button.quiet name="action" value="preview" { "Remove the selected " (table) }
                }
            }
        }
    };
    page(title, Some(visitor), body)
}
