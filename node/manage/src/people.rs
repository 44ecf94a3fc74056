//! People in a table: managers, members and moderators.

use axum::{
    extract::{Path, State},
    response::Response,
};

use crate::{
    document::Document,
    draft::Draft,
    entry::{Problem, address},
    error::PageError,
    form::{Form, Posted},
    import::apply,
    pages::{
        self, Visitor,
        people::{People, SHOWN},
    },
    review::{review, saved},
    rights::{Kind, ManagedObject},
    session::User,
    sheet,
    site::Site,
    subjects::{kind, managed},
};

/// Problems that a page lists.
const PROBLEMS_MAX: usize = 20;

/// Whether a domain or list has a table with people of this name.
pub(crate) fn is_table(kind: Kind, table: &str) -> bool {
    table == "managers" || kind == Kind::List && matches!(table, "members" | "moderators")
}

/// Shows the people of a table.
pub(crate) async fn page(
    site: &Site,
    user: &User,
    subject: &ManagedObject,
    table: &str,
    query: &Form,
) -> Result<Response, PageError> {
    let mut draft = Draft::open(site, subject, &[table]).await?;
    let document = draft.table(table).ok_or(PageError::NotFound)?;
    let saved = saved(site, subject, query.get("saved")).await;
    let people = People {
        subject,
        table,
        entries: &[],
        found: 0,
        search: query.get("q"),
        saved: saved.as_ref(),
        text: "",
        problems: &[],
    };
    Ok(show(site, user, document, people))
}

fn show(site: &Site, user: &User, document: &Document, people: People<'_>) -> Response {
    let wanted = people.search.trim().to_lowercase();
    let all = document.entries();
    let fits = all.iter().filter(|(_, line)| line.to_lowercase().contains(&wanted));
    let entries: Vec<(String, String)> = fits
        .clone()
        .take(SHOWN)
        .map(|(key, line)| ((*key).to_owned(), (*line).to_owned()))
        .collect();
    let people = People { entries: &entries, found: fits.count(), ..people };
    pages::people::people(&Visitor::new(site, user), &people)
}

pub(crate) async fn change(
    State(site): State<Site>,
    Path((path, name, table)): Path<(String, String, String)>,
    posted: Posted,
) -> Result<Response, PageError> {
    let kind = kind(&path)?;
    let subject = managed(&site, &posted.user, kind, &name)?;
    if !is_table(kind, &table) {
        return Err(PageError::NotFound);
    }
    let mut draft = Draft::open(&site, &subject, &[&table]).await?;
    let document = draft.table(&table).ok_or(PageError::NotFound)?;
    let form = &posted.form;
    form.all("remove").for_each(|key| document.set(key, None));
    let mut problems = match read(form.get("text")) {
        Ok(new) => {
            apply(document, new, form.get("mode") == "replace" && !form.get("text").is_empty());
            Vec::new()
        }
        Err(problems) => problems,
    };
    if table == "managers" && document.entries().is_empty() {
        problems.push("the last manager cannot be removed: add another one first".to_owned());
    }
    if !problems.is_empty() {
        let problems = problems.into_iter().take(PROBLEMS_MAX);
        let problems: Vec<_> = problems.map(|text| Problem::new("text", text)).collect();
        let text = form.get("text");
        let people = People {
            subject: &subject,
            table: &table,
            entries: &[],
            found: 0,
            search: "",
            saved: None,
            text,
            problems: &problems,
        };
        let mut now = Draft::open(&site, &subject, &[&table]).await?;
        let document = now.table(&table).ok_or(PageError::NotFound)?;
        return Ok(show(&site, &posted.user, document, people));
    }
    let page = format!("{}/{table}", subject.page());
    review(&site, &posted, &subject, draft, (&page, &page)).await
}

/// Reads people from a text or a spreadsheet. The first mail address of a row counts.
///
/// # Errors
/// The mistakes, with row numbers.
pub(crate) fn read(text: &str) -> Result<Document, Vec<String>> {
    let (mut lines, mut errors) = (String::new(), Vec::new());
    for (number, row) in sheet::read(text).map_err(|error| vec![error])?.iter().enumerate() {
        if errors.len() >= sheet::MISTAKES_MAX {
            break;
        }
        if row.iter().all(String::is_empty) || row.first().is_some_and(|cell| cell.starts_with('#'))
        {
            continue;
        }
        let Some(cell) = row.iter().find(|cell| cell.contains('@')) else {
            // The first row of a spreadsheet names its columns.
            if number > 0 || row.len() == 1 {
                errors.push(format!("row {}: expected a mail address", number + 1));
            }
            continue;
        };
        // A comment, as in our own files.
        let cell = cell.split(" #").next().unwrap_or(cell);
        match address(cell) {
            Ok(address) => lines.extend([address.as_str(), "\n"]),
            Err(why) => errors.push(format!("row {}: {why}", number + 1)),
        }
    }
    let document = Document::parse(ppsw_policy::tables::line::Kind::List, &lines);
    if errors.is_empty() { Ok(document) } else { Err(errors) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_come_from_texts_and_spreadsheets() {
        let read = |text: &str| read(text).map(|document| document.to_text());
        let expected = "anna@x.example\nben@x.example\n";
        for text in [
            "anna@x.example\nben@x.example",
            "# Ours\r\n\r\nAnna Smith <anna@x.example>\r\nben@x.example # new\r\n",
            "Name,Mail,Room\nAnna,anna@x.example,5\nBen,ben@x.example,6\n",
            "Nachname;Vorname;Mail\nSmith;Anna;anna@x.example\nJones;Ben;ben@x.example\n",
        ] {
            assert_eq!(read(text).as_deref(), Ok(expected), "{text}");
        }
        assert_eq!(read("").as_deref(), Ok(""));
        let errors = read("anna@x.example\nben\nc@x..example").unwrap_err();
        assert!(errors.len() == 2 && errors[0].starts_with("row 2: "), "{errors:?}");
    }
}
