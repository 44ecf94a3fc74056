//! Shows the effect of a change before it is saved.

use axum::response::Response;
use maud::{Markup, html};

use super::{Visitor, counted, heading, page};
use crate::{form::Form, history::Changed, rights::ManagedObject};

/// Changed entries that the page lists.
const SHOWN: usize = 500;

/// Fields of a form that a preview does not repeat.
const OWN_FIELDS: [&str; 4] = ["key", "action", "seen", "confirm"];

/// A change to preview.
pub(crate) struct Preview<'a> {
    pub(crate) subject: &'a ManagedObject,
    pub(crate) changes: &'a [Changed],
    /// Identifies the changes.
    pub(crate) seen: &'a str,
    /// Path to which the form is sent again.
    pub(crate) action: &'a str,
    pub(crate) form: &'a Form,
    /// Why it was not saved, or what to know before.
    pub(crate) notices: &'a [String],
    /// Whether the user has to confirm that much is removed.
    pub(crate) removes_much: bool,
}

pub(crate) fn preview(visitor: &Visitor, what: &Preview<'_>) -> Response {
    let removed = what.changes.iter().filter(|changed| changed.after.is_none()).count();
    let body = html! {
        (heading(what.subject, &what.subject.name, ""))
        h2 { "Preview" }
        @if !what.notices.is_empty() {
            div.notice.warn role="status" { ul { @for notice in what.notices { li { (notice) } } } }
        }
        @if what.changes.is_empty() {
            p { "Nothing would change." }
        } @else {
            (differences(what.changes))
            form method="post" action=(what.action) {
                (visitor.key_field())
                input type="hidden" name="seen" value=(what.seen);
                @for (name, value) in what.form.fields().filter(|(name, _)| !OWN_FIELDS.contains(name)) {
                    @if value.contains(['\n', '\r']) {
                        // A hidden input would lose the line ends.
                        textarea name=(name) hidden { "\n" (value) }
                    } @else {
                        input type="hidden" name=(name) value=(value);
                    }
                }
                @if what.removes_much {
                    div.field {
                        label {
                            input type="checkbox" name="confirm" value="yes" required;
                            "Yes, remove " (counted(removed, "entry", "entries"))
                        }
                    }
                }
                button name="action" value="save" { "Save" }
            }
        }
        p { a href=(what.subject.page()) { "Back without saving" } }
    };
    page("Preview", Some(visitor), body)
}

/// A table of changed entries.
pub(crate) fn differences(changes: &[Changed]) -> Markup {
    html! {
        table {
            caption { (counted(changes.len(), "change", "changes")) }
            thead { tr { th scope="col" { "Entry" } th scope="col" { "Before" } th scope="col" { "After" } } }
            tbody {
                @for changed in changes.iter().take(SHOWN) {
                    tr {
                        th scope="row" { bdi { (changed.key) } }
                        td data-label="Before" {
                            @if let Some(text) = &changed.before { del { bdi { (content(changed, text)) } } } @else { span.soft { "none" } }
                        }
                        td data-label="After" {
                            @if let Some(text) = &changed.after { ins { bdi { (content(changed, text)) } } } @else { span.soft { "removed" } }
                        }
                    }
                }
            }
        }
        @if changes.len() > SHOWN { p.soft { "and " (changes.len() - SHOWN) " more" } }
    }
}

/// The line of an entry without its key, if that comes first.
fn content<'a>(changed: &Changed, line: &'a str) -> &'a str {
    let begin =
        line.get(..changed.key.len()).filter(|begin| begin.eq_ignore_ascii_case(&changed.key));
    let rest = begin.and_then(|begin| line.get(begin.len()..)?.trim_start().strip_prefix(':'));
    rest.map_or(line, str::trim)
}
