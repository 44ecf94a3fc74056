//! Many addresses of a domain at once.

use axum::{
    extract::{Path, State},
    response::Response,
};
use ppsw_policy::{
    aliases::Aliases,
    tables::line::{self, Kind as LineKind},
};

use crate::{
    document::{Document, key},
    draft::Draft,
    entry::{Entry, Problem},
    error::PageError,
    form::Posted,
    pages::{self, Visitor},
    review::review,
    rights::Kind,
    session::SignedIn,
    sheet,
    site::Site,
    subjects::managed,
};

/// Problems that a page lists.
const PROBLEMS_MAX: usize = 20;

pub(crate) async fn page(
    State(site): State<Site>,
    SignedIn(user): SignedIn,
    Path(name): Path<String>,
) -> Result<Response, PageError> {
    let subject = managed(&site, &user, Kind::Domain, &name)?;
    Ok(pages::import::import(&Visitor::new(&site, &user), &subject, "", &[]))
}

pub(crate) async fn change(
    State(site): State<Site>,
    Path(name): Path<String>,
    posted: Posted,
) -> Result<Response, PageError> {
    let subject = managed(&site, &posted.user, Kind::Domain, &name)?;
    let mut draft = Draft::open(&site, &subject, &["aliases"]).await?;
    let document = draft.table("aliases").ok_or(PageError::NotFound)?;
    let (text, replaces) = (posted.form.get("text"), posted.form.get("mode") == "replace");
    let read = match text.trim().is_empty() {
        true => Err(vec!["choose a file, or type some addresses".to_owned()]),
        false => read(text, &subject.name),
    };
    match read {
        Ok(new) => apply(document, new, replaces),
        Err(problems) => {
            let problems = problems.into_iter().take(PROBLEMS_MAX);
            let problems: Vec<_> = problems.map(|text| Problem::new("text", text)).collect();
            let visitor = Visitor::new(&site, &posted.user);
            return Ok(pages::import::import(&visitor, &subject, text, &problems));
        }
    }
    let action = format!("{}/import", subject.page());
    review(&site, &posted, &subject, draft, (&action, &subject.page())).await
}

/// Puts new entries into a table. `replaces`: the others go.
pub(crate) fn apply(document: &mut Document, new: Document, replaces: bool) {
    if replaces {
        *document = new;
        return;
    }
    for (key, line) in new.entries() {
        document.set(key, Some(line));
    }
}

/// Reads addresses from a text or a spreadsheet.
///
/// # Errors
/// The mistakes, with line numbers.
pub(crate) fn read(text: &str, domain: &str) -> Result<Document, Vec<String>> {
    if !is_sheet(text) {
        sheet::check_size(text).map_err(|error| vec![error])?;
        let errors = Aliases::parse(text.as_bytes()).err().unwrap_or_default();
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        let document = Document::parse(LineKind::Aliases, text);
        return if errors.is_empty() { Ok(document) } else { Err(errors) };
    }
    let (mut lines, mut errors) = (String::new(), Vec::new());
    for (number, row) in sheet::read(text).map_err(|error| vec![error])?.iter().enumerate() {
        if errors.len() >= sheet::MISTAKES_MAX {
            break;
        }
        let cell = |at: usize| row.get(at).map(String::as_str).unwrap_or_default();
        let is_heading = number == 0 && !cell(1).contains('@');
        if is_heading || row.iter().all(String::is_empty) {
            continue;
        }
        // Some people separate addresses by blanks.
        let targets = match cell(1).contains([',', ';', '\n', '<']) {
            true => cell(1).to_owned(),
            false => cell(1).split_whitespace().collect::<Vec<_>>().join(","),
        };
        match Entry::check(domain, cell(0), &targets, cell(2), cell(3)) {
            Ok(entry) => lines.extend([entry.to_line().as_str(), "\n"]),
            Err(problems) => errors.extend(
                problems.into_iter().map(|problem| format!("row {}: {}", number + 1, problem.text)),
            ),
        }
    }
    if errors.is_empty() { Ok(Document::parse(LineKind::Aliases, &lines)) } else { Err(errors) }
}

/// Whether a text is a spreadsheet. In an aliases file, a colon comes before anything that could separate cells.
fn is_sheet(text: &str) -> bool {
    let first = text.lines().find(|text| key(LineKind::Aliases, text).is_some());
    let first =
        first.and_then(|text| line::content(text, LineKind::Aliases).ok()).unwrap_or_default();
    first.find([',', ';', '\t', ':']).is_some_and(|at| !first[at..].starts_with(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_come_from_texts_and_spreadsheets() {
        let read = |text: &str| read(text, "d.example").map(|document| document.to_text());
        let text = "# Ours\noffice: a@x.example, b@x.example # two\n";
        assert_eq!(read(text).as_deref(), Ok(text));
        let expected = "office: a@x.example, b@x.example  # two\nporters: c@x.example\n";
        for sheet in [
            "alias,targets,note\r\noffice,\"a@x.example, b@x.example\",two\r\nporters,c@x.example,\r\n",
            "office;a@x.example b@x.example;two\nporters;c@x.example\n",
            "Adresse\tZiel\tNotiz\noffice\ta@x.example b@x.example\ttwo\nporters@d.example\tc@x.example",
        ] {
            assert_eq!(read(sheet).as_deref(), Ok(expected), "{sheet}");
        }
        let errors = read("office,a@x.example\nporters,c@x..example\n").unwrap_err();
        assert!(errors.len() == 1 && errors[0].starts_with("row 2: "), "{errors:?}");
        assert!(read("office: a@x.example\nnonsense\n").unwrap_err()[0].starts_with("line 2: "));
    }
}
