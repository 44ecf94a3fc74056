//! The changes that managers have made.

use axum::response::Response;
use maud::html;

use super::{Visitor, heading, page, preview::differences, time};
use crate::{history::Record, rights::ManagedObject};

/// Renders one page of changes. `records` begin with the newest one. `older_page` is the number of
/// the next page, if there is one.
pub(crate) fn history(
    visitor: &Visitor,
    object: &ManagedObject,
    records: &[Record],
    older_page: Option<usize>,
) -> Response {
    let body = html! {
        (heading(object, &object.name, "History"))
        @if records.is_empty() { p { "Nobody has changed anything on these pages yet." } }
        @for record in records {
            section {
                h2 { bdi { (record.what) } }
                p.soft {
                    (time(record.at_ms)) ", by " bdi { (record.by) }
                    @if record.undid.is_some() { ", undoing an earlier change" }
                    "."
                }
                details {
                    summary { "Details" }
                    (differences(&record.entries))
                }
                @if record.shortened {
                    p.soft { "This large change is too old to be undone. The details show only its first entries." }
                } @else {
                    form method="post" action={ (object.page()) "/undo" } {
                        (visitor.key_field())
                        input type="hidden" name="number" value=(record.number);
                        button.quiet aria-label={ "Undo: " (record.what) } { "Undo" }
                    }
                }
            }
        }
        @if let Some(page) = older_page { p { a href={ "?page=" (page) } { "Older changes" } } }
        p.soft { "Changes by administrators are not listed here." }
    };
    page("History", Some(visitor), body)
}
