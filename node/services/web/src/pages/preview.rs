//! Shows the effect of a change before it is saved.

use axum::response::Response;
use maud::{Html, html};
use ppsw_base::units::counted;
use ppsw_spreadsheets::{Report, RowStatus};

use super::{Visitor, heading, page};
use crate::{form::Form, history::EntryChange, rights::ManagedObject};

/// Changed entries that the page lists.
const CHANGES_SHOWN: usize = 500;

/// The most remarks about input rows that the page lists.
const REMARKS_SHOWN: usize = 200;

/// The preview sets these fields itself, so it does not copy them from the submitted form.
const CONTROL_FIELDS: [&str; 4] = ["key", "action", "seen", "confirm"];

/// A change to preview.
pub(crate) struct Preview<'a> {
    pub(crate) object: &'a ManagedObject,
    pub(crate) changes: &'a [EntryChange],
    /// A hash of `changes`. It is sent back in the field `seen`, so that only the changes that the
    /// user has seen are saved.
    pub(crate) fingerprint: &'a str,
    /// Path to which the form is sent again.
    pub(crate) action: &'a str,
    pub(crate) form: &'a Form,
    /// The reasons why the change was not saved, or warnings to read before saving it.
    pub(crate) notices: &'a [String],
    /// The outcome of each row that was pasted or uploaded.
    pub(crate) report: &'a Report,
    /// The number of new addresses for which it was not checked whether mail would reach them.
    pub(crate) unchecked_addresses: usize,
    /// The change removes so many entries that the user has to tick a box to confirm it.
    pub(crate) removes_much: bool,
}

/// Renders the changes and their warnings. The submitted form is repeated in hidden fields, so that
/// the server keeps no state between the preview and the save.
pub(crate) fn preview(visitor: &Visitor, view: &Preview<'_>) -> Response {
    let removed = view.changes.iter().filter(|change| change.after.is_none()).count();
    let added = view.changes.iter().filter(|change| change.before.is_none()).count();
    let skipped = view.report.count(RowStatus::Invalid) + view.report.count(RowStatus::Skipped);
    let body = html! {
        (heading(view.object, &view.object.name, ""))
        h2 { "Preview" }
        p {
            @if view.changes.is_empty() { "Nothing would change. " }
            (added) " added, " (view.changes.len().saturating_sub(added + removed)) " changed, " (removed) " removed, "
            (skipped) " skipped."
        }
        @if !view.notices.is_empty() {
            div.notice.warn role="status" { ul { @for notice in view.notices { li { (notice) } } } }
        }
        (remarks(view.report))
        @if view.unchecked_addresses > 0 {
            p.soft { "For " (counted(view.unchecked_addresses, "address")) ", it was not checked whether mail would arrive." }
        }
        // Multipart, because percent-encoding could make a large import exceed the limit that its
        // upload has met.
        form method="post" action=(view.action) enctype="multipart/form-data" {
            (visitor.key_field())
            @for (name, value) in view.form.fields().filter(|(name, _)| !CONTROL_FIELDS.contains(name)) {
                @if value.contains(['\n', '\r']) {
                    // A hidden input would lose the line ends.
                    textarea name=(name) hidden { "\n" (value) }
                } @else {
                    input type="hidden" name=(name) value=(value);
                }
            }
            @if view.removes_much {
                div.field {
                    label {
                        input type="checkbox" name="confirm" value="yes" required;
                        "Yes, remove " (counted(removed, "entry"))
                    }
                }
            }
            div.row {
                @if !view.changes.is_empty() {
                    input type="hidden" name="seen" value=(view.fingerprint);
                    button name="action" value="save" { "Save" }
                }
                button.quiet name="action" value="edit" formnovalidate { "Back without saving" }
            }
        }
        @if !view.changes.is_empty() { (differences(view.changes)) }
    };
    page("Preview", Some(visitor), body)
}

/// Lists the rows that are left out, and those that the user should check.
fn remarks(report: &Report) -> Html {
    let remarks = report.remarks();
    let omitted = report.total().saturating_sub(REMARKS_SHOWN);
    html! {
        @if !remarks.is_empty() {
            div.notice.warn role="status" {
                ul.long tabindex="0" aria-label="Remarks about the input" {
                    @for remark in remarks.iter().take(REMARKS_SHOWN) {
                        @let label = if remark.outcome == RowStatus::Used { "Check" } else { "Skipped" };
                        li { strong { (label) } " – " (remark.to_string()) }
                    }
                    @if omitted > 0 { li { "and " (omitted) " more" } }
                }
            }
        }
    }
}

/// A table of changed entries.
pub(crate) fn differences(changes: &[EntryChange]) -> Html {
    html! {
        table {
            caption { (counted(changes.len(), "change")) }
            thead { tr { th scope="col" { "Entry" } th scope="col" { "Before" } th scope="col" { "After" } } }
            tbody {
                @for change in changes.iter().take(CHANGES_SHOWN) {
                    tr {
                        th scope="row" { bdi { (change.key) } }
                        td data-label="Before" {
                            @if let Some(text) = &change.before {
                                del { bdi { (without_key(change, text)) } }
                            } @else {
                                span.soft { "none" }
                            }
                        }
                        td data-label="After" {
                            @if let Some(text) = &change.after {
                                ins { bdi { (without_key(change, text)) } }
                            } @else {
                                span.soft { "removed" }
                            }
                        }
                    }
                }
            }
        }
        @if changes.len() > CHANGES_SHOWN { p.soft { "and " (changes.len() - CHANGES_SHOWN) " more" } }
    }
}

/// The line of an entry without its key, if that comes first.
fn without_key<'a>(change: &EntryChange, line: &'a str) -> &'a str {
    let prefix =
        line.get(..change.key.len()).filter(|prefix| prefix.eq_ignore_ascii_case(&change.key));
    let rest = prefix.and_then(|prefix| line.get(prefix.len()..)?.trim_start().strip_prefix(':'));
    rest.map_or(line, str::trim)
}
