//! Renders the page on which the addresses of a domain are imported and exported.

use axum::response::Response;
use maud::{Html, html};

use super::{Visitor, fields::Field, heading, page};
use crate::{entry::Problem, rights::ManagedObject};

/// The user's input so far, and its mistakes.
#[derive(Default)]
pub(crate) struct Pasted<'a> {
    pub(crate) text: &'a str,
    /// Either `add` or `replace`, or empty before the user has chosen.
    pub(crate) mode: &'a str,
    pub(crate) problems: &'a [Problem],
}

pub(crate) fn import(visitor: &Visitor, object: &ManagedObject, pasted: &Pasted<'_>) -> Response {
    let hint = "Lines such as \"office: anna@example.org, ben@example.org\", or cells copied from a spreadsheet.";
    let modes = [("add", "Keep them"), ("replace", "Remove them")];
    let body = html! {
        (heading(object, &object.name, "Import and export"))
        section {
            h2 { "Export" }
            p {
                a href={ (object.page()) "/aliases.txt" } { "As text" } " or "
                a href={ (object.page()) "/aliases.csv" } { "for a spreadsheet (CSV)" }
            }
        }
        section {
            h2 { "Import" }
            form method="post" action={ (object.page()) "/import" } enctype="multipart/form-data" {
                (visitor.key_field())
                (Field { name: "text", label: "Addresses", hint, problems: pasted.problems }.addresses(10, pasted.text))
                (file("An Excel workbook, CSV or text. Name the columns alias, targets, note and until."))
                (mode("Existing addresses that are not in the import", &modes, pasted.mode))
                button name="action" value="preview" { "Preview" }
            }
        }
    };
    page("Import and export", Some(visitor), body)
}

/// The field for a file. It offers files of all names, because their content shows the format.
pub(crate) fn file(hint: &str) -> Html {
    html! {
        div.field {
            label for="file" { "Or upload a file" }
            div.hint #file-hint { (hint) }
            input #file type="file" name="text" aria-describedby="file-hint";
        }
    }
}

/// The choice of what an import does. `modes` has values and texts, of which the first is the
/// default.
pub(crate) fn mode(legend: &str, modes: &[(&str, &str)], chosen: &str) -> Html {
    let chosen_index = modes.iter().position(|(value, _)| *value == chosen).unwrap_or_default();
    html! {
        fieldset {
            legend { (legend) }
            @for (index, (value, text)) in modes.iter().enumerate() {
                div { label { input type="radio" name="mode" value=(value) checked[index == chosen_index]; (text) } }
            }
        }
    }
}
