//! Many addresses at once.

use axum::response::Response;
use maud::html;

use super::{Visitor, field, heading, page};
use crate::{entry::Problem, rights::ManagedObject};

pub(crate) fn import(
    visitor: &Visitor,
    subject: &ManagedObject,
    text: &str,
    problems: &[Problem],
) -> Response {
    let hint = "One address per line, such as \"office: anna@example.org, ben@example.org\".";
    let body = html! {
        (heading(subject, &subject.name, "Import and export"))
        section {
            h2 { "Export" }
            p {
                a href={ (subject.page()) "/aliases.txt" } { "As text" } " or "
                a href={ (subject.page()) "/aliases.csv" } { "for a spreadsheet (CSV)" }
            }
        }
        section {
            h2 { "Import" }
            form method="post" action={ (subject.page()) "/import" } enctype="multipart/form-data" {
                (visitor.key_field())
                (field("text", "Addresses", hint, problems, |ids| html! {
                    textarea #text name="text" rows="10" aria-describedby=(ids) autocapitalize="none" spellcheck="false" {
                        "\n" (text)
                    }
                }))
                div.field {
                    label for="file" { "Or upload a file" }
                    div.hint #file-hint { "Text or CSV, as exported here." }
                    input #file type="file" name="text" accept=".txt,.csv,text/plain,text/csv" aria-describedby="file-hint";
                }
                (mode("addresses"))
                button name="action" value="preview" { "Preview" }
            }
        }
    };
    page("Import and export", Some(visitor), body)
}

/// Whether the old entries stay.
pub(crate) fn mode(what: &str) -> maud::Markup {
    html! {
        fieldset {
            legend { "Existing " (what) " that are not in the import" }
            div { label { input type="radio" name="mode" value="add" checked; "Keep them" } }
            div { label { input type="radio" name="mode" value="replace"; "Remove them" } }
        }
    }
}
