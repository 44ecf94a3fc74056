//! Tables as files, for people and for programs.

use axum::{
    body::Bytes,
    extract::{FromRequest as _, Path, RawQuery, Request, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse as _, Response},
};

use crate::{
    cluster::WriteError,
    draft::Draft,
    entry::Entry,
    error::PageError,
    form::Form,
    import, people,
    rights::{Kind, ManagedObject},
    scripts,
    session::{SignedIn, User},
    sheet,
    site::Site,
    subjects::{kind, managed},
};

/// Answers with the page of a table, or with its file if the name ends in `.txt` or `.csv`.
pub(crate) async fn get(
    State(site): State<Site>,
    Path((path, name, file)): Path<(String, String, String)>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    signed_in: Result<SignedIn, Response>,
) -> Result<Response, PageError> {
    let kind = kind(&path)?;
    let named = ManagedObject { kind, name: name.to_lowercase() };
    let by_token = scripts::owner(&site, &named, &file, &headers).is_some();
    let subject = match signed_in {
        _ if by_token => named,
        Ok(SignedIn(user)) => {
            let subject = managed(&site, &user, kind, &name)?;
            if people::is_table(kind, &file) {
                let query = Form::parse(query.unwrap_or_default().as_bytes());
                return people::page(&site, &user, &subject, &file, &query).await;
            }
            subject
        }
        Err(_) if headers.contains_key(header::AUTHORIZATION) => return Ok(refused()),
        Err(to_sign_in) => return Ok(to_sign_in),
    };
    let (table, form) = parts(kind, &file)?;
    let mut draft = Draft::open(&site, &subject, &[table]).await?;
    let document = draft.table(table).ok_or(PageError::NotFound)?;
    let (media, text) = match form {
        "txt" => ("text/plain; charset=utf-8", document.to_text()),
        _ => {
            let entries = document.entries();
            let read: Vec<Entry> = entries.iter().map(|(_, line)| Entry::read(line)).collect();
            let dates: Vec<String> =
                read.iter().map(|e| e.until.map(|d| d.to_string()).unwrap_or_default()).collect();
            let rows: Vec<Vec<&str>> = match table {
                "aliases" => {
                    let rows = read.iter().zip(&dates).map(|(entry, until)| {
                        [&entry.alias, &entry.targets, &entry.note, until]
                            .map(String::as_str)
                            .to_vec()
                    });
                    let heading = vec!["alias", "targets", "note", "until"];
                    std::iter::once(heading).chain(rows).collect()
                }
                _ => entries.iter().map(|(key, _)| vec![*key]).collect(),
            };
            ("text/csv; charset=utf-8", sheet::write(rows))
        }
    };
    let disposition = format!("attachment; filename=\"{}-{file}\"", subject.name);
    let headers =
        [(header::CONTENT_TYPE, media.to_owned()), (header::CONTENT_DISPOSITION, disposition)];
    Ok((headers, [(header::X_CONTENT_TYPE_OPTIONS, "nosniff")], text).into_response())
}

/// Replaces a table by a file. Only for programs with a token.
pub(crate) async fn put(
    State(site): State<Site>,
    Path((path, name, file)): Path<(String, String, String)>,
    RawQuery(query): RawQuery,
    request: Request,
) -> Result<Response, PageError> {
    let kind = kind(&path)?;
    let subject = ManagedObject { kind, name: name.to_lowercase() };
    let Some(by) = scripts::owner(&site, &subject, &file, request.headers()) else {
        return Ok(refused());
    };
    let (table, _) = parts(kind, &file)?;
    let body = match Bytes::from_request(request, &site).await {
        Ok(body) => body,
        Err(rejection) => return Ok(rejection.into_response()),
    };
    let wrong = |lines: Vec<String>| (StatusCode::UNPROCESSABLE_ENTITY, lines.join("\n") + "\n");
    let text = match ppsw_policy::files::text(&body) {
        Ok(text) => text.into_owned(),
        Err(error) => return Ok(wrong(vec![error.to_string()]).into_response()),
    };
    let read = match table {
        "aliases" => import::read(&text, &subject.name),
        _ => people::read(&text),
    };
    let new = match read {
        Ok(new) => new,
        Err(lines) => return Ok(wrong(lines).into_response()),
    };
    let mut draft = Draft::open(&site, &subject, &[table]).await?;
    let document = draft.table(table).ok_or(PageError::NotFound)?;
    import::apply(document, new, true);
    let count = draft.changes().len();
    if count == 0 {
        return Ok("nothing changed\n".into_response());
    }
    let query = Form::parse(query.unwrap_or_default().as_bytes());
    if draft.removes_much() && !query.has("force") {
        let text = "this would remove more than a quarter of the entries: add ?force=1 to the URL if that is intended";
        return Ok(wrong(vec![text.to_owned()]).into_response());
    }
    Ok(match draft.save(&site, &User::program(by), None).await {
        Ok(_) => format!("{count} changed\n").into_response(),
        Err(WriteError::Refused(lines)) => wrong(lines).into_response(),
        Err(error @ WriteError::Changed) => {
            (StatusCode::CONFLICT, format!("{error}\n")).into_response()
        }
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    })
}

fn refused() -> Response {
    let text = "expected an Authorization header with a valid API token for this domain or list; a token \
                reaches only the aliases or the members, and only while its creator is a manager\n";
    (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], text).into_response()
}

/// Splits the name of a file into its table and its form.
fn parts(kind: Kind, file: &str) -> Result<(&str, &str), PageError> {
    let parts = file.rsplit_once('.').filter(|(table, form)| {
        let is_aliases = kind == Kind::Domain && *table == "aliases";
        (is_aliases || people::is_table(kind, table)) && matches!(*form, "txt" | "csv")
    });
    parts.ok_or(PageError::NotFound)
}
