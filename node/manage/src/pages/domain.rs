//! The addresses of a domain.

use axum::response::Response;
use maud::{Markup, html};

use super::{
    Visitor,
    fields::Field,
    heading, page,
    paging::{Paging, search},
    query,
};
use crate::{
    entry::{Entry, Problem},
    history::Record,
    rights::ManagedObject,
};

/// The content of the page.
pub(crate) struct Domain<'a> {
    pub(crate) subject: &'a ManagedObject,
    /// The addresses on this page.
    pub(crate) entries: &'a [Entry],
    pub(crate) paging: Paging,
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
    /// Identifies its line at the time when the form was opened.
    pub(crate) opened: &'a str,
    pub(crate) alias: &'a str,
    pub(crate) targets: &'a str,
    pub(crate) note: &'a str,
    pub(crate) until: &'a str,
    pub(crate) problems: &'a [Problem],
}

pub(crate) fn domain(visitor: &Visitor, what: &Domain<'_>) -> Response {
    let (name, path) = (&what.subject.name, what.subject.page());
    let typed = &what.form;
    let is_busy =
        !typed.alias.is_empty() || !typed.targets.is_empty() || !typed.problems.is_empty();
    let body = html! {
        (heading(what.subject, name, "Addresses"))
        @if let Some(record) = what.saved { (saved(visitor, what.subject, record)) }
        @if let Some(url) = what.fetched_from {
            div.notice.warn {
                p { "These addresses are fetched from " span.code { (url) } ". Change them there." }
            }
        } @else if is_busy {
            (form(visitor, what.subject, &what.form))
        }
        section {
            h2 { "Addresses" }
            @if what.fetched_from.is_none() && !is_busy { p { a href="#add" { "Add an address" } } }
            (search(&path, what.search, "Address, target or note"))
            table {
                caption { (what.paging.caption("address")) }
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
                                    a href={ (path) "?" (query(&[("edit", &entry.alias.to_lowercase())])) } aria-label={ "Change " (entry.alias) } {
                                        "Change"
                                    }
                                }
                            }
                        }
                    }
                }
            }
            (what.paging.links(&path, what.search))
        }
        @if what.fetched_from.is_none() && !is_busy { (form(visitor, what.subject, typed)) }
    };
    page(name, Some(visitor), body)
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
    let field = |name, label, hint| Field { name, label, hint, problems: typed.problems };
    html! {
        section #add {
            h2 { @if is_new { "Add an address" } @else { "Change " bdi { (typed.was) } } }
            form method="post" action=(subject.page()) data-check={ (subject.page()) "/check" } {
                (visitor.key_field())
                input type="hidden" name="was" value=(typed.was);
                input type="hidden" name="opened" value=(typed.opened);
                (field("alias", "Address", "The part before the @.").around(|control| html! {
                    div.with {
                        input #alias name="alias" value=(typed.alias) aria-describedby=(control.described_by)
                            aria-invalid=[control.invalid] autofocus[control.has_focus] autocapitalize="none" spellcheck="false"
                            autocomplete="off" required;
                        span { "@" (subject.name) }
                    }
                }))
                (field("targets", "Forwards to", "Mail addresses, separated by commas or line breaks.").addresses(3, typed.targets))
                (field("note", "Note", "For managers only. Optional.").input("text", typed.note))
                (field("until", "Expiry date", "The address is removed after this day. Optional.").input("date", typed.until))
                p.soft data-told="" role="status" {}
                div.row {
                    button name="action" value="preview" { "Preview" }
                    @if !is_new {
                        button.quiet name="delete" value="yes" formnovalidate { "Delete this address" }
                        a href=(subject.page()) { "Cancel" }
                    }
                }
            }
        }
    }
}
