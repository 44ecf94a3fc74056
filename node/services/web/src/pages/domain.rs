//! The addresses of a domain.

use axum::response::Response;
use maud::{Html, html};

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
    pub(crate) object: &'a ManagedObject,
    /// The addresses on this page.
    pub(crate) entries: &'a [Entry],
    pub(crate) paging: Paging,
    pub(crate) search: &'a str,
    /// URL from which the addresses are fetched, so that they cannot be changed here.
    pub(crate) fetched_from: Option<&'a str>,
    /// The change that was just saved.
    pub(crate) saved: Option<&'a Record>,
    pub(crate) form: AliasForm<'a>,
}

/// The user's input so far, and its mistakes.
#[derive(Default)]
pub(crate) struct AliasForm<'a> {
    /// The alias that is being changed, which is empty for a new one.
    pub(crate) was: &'a str,
    /// A hash of the alias's line when the form was opened, which reveals concurrent changes.
    pub(crate) opened: &'a str,
    pub(crate) alias: &'a str,
    pub(crate) targets: &'a str,
    pub(crate) note: &'a str,
    pub(crate) until: &'a str,
    pub(crate) problems: &'a [Problem],
}

impl AliasForm<'_> {
    fn field<'a>(&'a self, name: &'a str, label: &'a str, hint: &'a str) -> Field<'a> {
        Field { name, label, hint, problems: self.problems }
    }
}

/// Renders the addresses. The form comes first while the user is filling it in, and last otherwise.
pub(crate) fn domain(visitor: &Visitor, view: &Domain<'_>) -> Response {
    let name = &view.object.name;
    let path = view.object.page();
    let typed = &view.form;
    let is_editing =
        !typed.alias.is_empty() || !typed.targets.is_empty() || !typed.problems.is_empty();
    let body = html! {
        (heading(view.object, name, "Addresses"))
        @if let Some(record) = view.saved { (saved(visitor, view.object, record)) }
        @if let Some(url) = view.fetched_from {
            div.notice.warn {
                p { "These addresses are fetched from " span.code { (url) } ". Change them there." }
            }
        } @else if is_editing {
            (alias_form(visitor, view.object, &view.form))
        }
        section {
            h2 { "Addresses" }
            @if view.fetched_from.is_none() && !is_editing { p { a href="#add" { "Add an address" } } }
            (search(&path, view.search, "Address, target or note"))
            table {
                caption { (view.paging.caption("address")) }
                thead {
                    tr {
                        th scope="col" { "Address" } th scope="col" { "Forwards to" } th scope="col" { "Note" }
                        td {}
                    }
                }
                tbody {
                    @for entry in view.entries {
                        tr {
                            th scope="row" { bdi { (entry.alias) } }
                            td data-label="Forwards to" { bdi { (entry.targets) } }
                            @let has_note = !entry.note.is_empty() || entry.until.is_some();
                            td data-label=[has_note.then_some("Note")] {
                                bdi { (entry.note) }
                                @if let Some(until) = entry.until { span.soft { " until " (until) } }
                            }
                            td {
                                @if view.fetched_from.is_none() {
                                    @let edit = query(&[("edit", &entry.alias.to_lowercase())]);
                                    a href={ (path) "?" (edit) } aria-label={ "Change " (entry.alias) } {
                                        "Change"
                                    }
                                }
                            }
                        }
                    }
                }
            }
            (view.paging.links(&path, view.search))
        }
        @if view.fetched_from.is_none() && !is_editing { (alias_form(visitor, view.object, typed)) }
    };
    page(name, Some(visitor), body)
}

/// Says what was saved, and offers to undo it.
pub(crate) fn saved(visitor: &Visitor, object: &ManagedObject, record: &Record) -> Html {
    html! {
        div.notice.good role="status" {
            p { "Saved: " bdi { (record.what) } ". All nodes use it now." }
            form method="post" action={ (object.page()) "/undo" } {
                (visitor.key_field())
                input type="hidden" name="number" value=(record.number);
                button.quiet { "Undo" }
            }
        }
    }
}

/// Renders the form that adds an address, or changes an existing one.
fn alias_form(visitor: &Visitor, object: &ManagedObject, typed: &AliasForm<'_>) -> Html {
    let is_new = typed.was.is_empty();
    html! {
        section #add {
            h2 { @if is_new { "Add an address" } @else { "Change " bdi { (typed.was) } } }
            form method="post" action=(object.page()) data-check={ (object.page()) "/check" } {
                (visitor.key_field())
                input type="hidden" name="was" value=(typed.was);
                input type="hidden" name="opened" value=(typed.opened);
                (typed.field("alias", "Address", "The part before the @.").around(|control| html! {
                    div.with {
                        input #alias name="alias" value=(typed.alias)
                            aria-describedby=(control.described_by) aria-invalid=[control.invalid]
                            autofocus[control.has_focus] autocapitalize="none" spellcheck="false"
                            autocomplete="off" required;
                        span { "@" (object.name) }
                    }
                }))
                (typed.field("targets", "Forwards to", "Mail addresses, separated by commas or line breaks.").addresses(3, typed.targets))
                (typed.field("note", "Note", "For managers only. Optional.").input("text", typed.note))
                (typed.field("until", "Expiry date", "The address is removed after this day. Optional.").input("date", typed.until))
                // The script `check.js` shows the result of its check here.
                p.soft data-told="" role="status" {}
                div.row {
                    button name="action" value="preview" { "Preview" }
                    @if !is_new {
                        button.quiet name="delete" value="yes" formnovalidate { "Delete this address" }
                        a href=(object.page()) { "Cancel" }
                    }
                }
            }
        }
    }
}
