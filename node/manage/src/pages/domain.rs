//! The addresses of a domain.

use axum::response::Response;
use maud::{Markup, html};

use super::{Visitor, counted, field, heading, page};
use crate::{
    entry::{Entry, Problem},
    history::Record,
    rights::ManagedObject,
};

/// Addresses that the page lists. People search for the others.
pub(crate) const SHOWN: usize = 200;

/// The content of the page.
pub(crate) struct Domain<'a> {
    pub(crate) subject: &'a ManagedObject,
    /// The addresses that fit the search, up to [`SHOWN`].
    pub(crate) entries: &'a [Entry],
    /// How many fit.
    pub(crate) found: usize,
    pub(crate) search: &'a str,
    /// URL from which the addresses are fetched, so that they cannot be changed here.
    pub(crate) fetched_from: Option<&'a str>,
    /// The change that was just saved.
    pub(crate) saved: Option<&'a Record>,
    pub(crate) form: Typed<'a>,
}

/// The user's input so far, and its mistakes.
#[derive(Default)]
pub(crate) struct Typed<'a> {
    /// The address that is changed. Empty: a new one.
    pub(crate) was: &'a str,
    pub(crate) alias: &'a str,
    pub(crate) targets: &'a str,
    pub(crate) note: &'a str,
    pub(crate) until: &'a str,
    pub(crate) problems: &'a [Problem],
}

pub(crate) fn domain(visitor: &Visitor, what: &Domain<'_>) -> Response {
    let name = &what.subject.name;
    let body = html! {
        (heading(what.subject, name, "Addresses"))
        @if let Some(record) = what.saved { (saved(visitor, what.subject, record)) }
        @if let Some(url) = what.fetched_from {
            div.notice.warn {
                p { "These addresses are fetched from " span.code { (url) } ". Change them there." }
            }
        } @else {
            (form(visitor, what.subject, &what.form))
        }
        section {
            h2 { "Addresses" }
            form.row method="get" action=(what.subject.page()) role="search" {
                input type="search" name="q" value=(what.search) aria-label="Search for an address, a target or a note";
                button.quiet { "Search" }
            }
            table {
                caption {
                    (counted(what.found, "address", "addresses"))
                    @if what.found > what.entries.len() { ", the first " (what.entries.len()) " are shown" }
                }
                thead {
                    tr {
                        th scope="col" { "Address" } th scope="col" { "Forwards to" } th scope="col" { "Note" }
                        td {}
                    }
                }
                tbody {
                    @for entry in what.entries {
                        tr {
                            th scope="row" { bdi { (entry.alias) } }
                            td data-label="Forwards to" { bdi { (entry.targets) } }
                            td data-label=[(!entry.note.is_empty() || entry.until.is_some()).then_some("Note")] {
                                bdi { (entry.note) }
                                @if let Some(until) = entry.until { span.soft { " until " (until) } }
                            }
                            td {
                                @if what.fetched_from.is_none() {
                                    a href={ (what.subject.page()) "?" (edit(&entry.alias)) } aria-label={ "Change " (entry.alias) } {
                                        "Change"
                                    }
                                }
                            }
                        }
                    }
                }
            }
        }
    };
    page(name, Some(visitor), body)
}

/// The query that opens the form for an address.
fn edit(alias: &str) -> String {
    url::form_urlencoded::Serializer::new(String::new()).append_pair("edit", alias).finish()
}

/// Says what was saved, and offers to undo it.
pub(crate) fn saved(visitor: &Visitor, subject: &ManagedObject, record: &Record) -> Markup {
    html! {
        div.notice.good role="status" {
            p { "Saved: " bdi { (record.what) } ". All nodes use it now." }
            form method="post" action={ (subject.page()) "/undo" } {
                (visitor.key_field())
                input type="hidden" name="number" value=(record.number);
                button.quiet { "Undo" }
            }
        }
    }
}

fn form(visitor: &Visitor, subject: &ManagedObject, typed: &Typed<'_>) -> Markup {
    let is_new = typed.was.is_empty();
    html! {
        section {
            h2 { @if is_new { "Add an address" } @else { "Change " bdi { (typed.was) } } }
            form method="post" action=(subject.page()) data-check={ (subject.page()) "/check" } {
                (visitor.key_field())
                input type="hidden" name="was" value=(typed.was);
                (field("alias", "Address", "The part before the @.", typed.problems, |ids| html! {
                    div.with {
                        input #alias name="alias" value=(typed.alias) aria-describedby=(ids) autocapitalize="none" spellcheck="false"
                            autocomplete="off" required;
                        span { "@" (subject.name) }
                    }
                }))
                (field("targets", "Forwards to", "Mail addresses, separated by commas or line breaks.", typed.problems, |ids| html! {
                    textarea #targets name="targets" rows="3" aria-describedby=(ids) autocapitalize="none" spellcheck="false" required {
                        "\n" (typed.targets)
                    }
                }))
                (field("note", "Note", "For managers only. Optional.", typed.problems, |ids| html! {
                    input #note name="note" value=(typed.note) aria-describedby=(ids) maxlength="200";
                }))
                (field("until", "Expiry date", "The address is removed after this day. Optional.", typed.problems, |ids| html! {
                    input #until name="until" type="date" value=(typed.until) aria-describedby=(ids);
                }))
                p.soft data-told="" role="status" {}
                div.row {
                    button name="action" value="preview" { "Preview" }
                    @if !is_new {
                        button.quiet name="delete" value="yes" formnovalidate { "Delete this address" }
                        a href=(subject.page()) { "Add another address instead" }
                    }
                }
            }
        }
    }
}
