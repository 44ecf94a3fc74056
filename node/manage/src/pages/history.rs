//! The changes that managers have made.

use axum::response::Response;
use maud::html;

use super::{Visitor, heading, page, preview::differences, time};
use crate::{history::Record, rights::ManagedObject};

/// `records` begin with the newest one.
pub(crate) fn history(visitor: &Visitor, subject: &ManagedObject, records: &[Record]) -> Response {
    let body = html! {
        (heading(subject, &subject.name, "History"))
        @if records.is_empty() { p { "Nobody has changed anything on these pages yet." } }
        @for record in records {
            section {
                h2 { bdi { (record.what) } }
                p.soft {
                    (time(record.at_ms)) ", by " bdi { (record.by) }
                    @if let Some(number) = record.undid { ", undoing change " (number) }
                    ". Change " (record.number) "."
                }
                details {
                    summary { "Details" }
                    (differences(&record.entries))
                }
                form method="post" action={ (subject.page()) "/undo" } {
                    (visitor.key_field())
                    input type="hidden" name="number" value=(record.number);
                    button.quiet aria-label={ "Undo change " (record.number) } { "Undo" }
                }
            }
        }
        p.soft { "Changes by administrators are not listed here." }
    };
    page("History", Some(visitor), body)
}
