//! Tables as files, for people and for programs.

use axum::{
    Extension,
    body::Bytes,
    extract::{FromRequest as _, Path, Request, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use ppsw_import::Outcome;

use crate::{
    cluster::WriteError,
    draft::Draft,
    error::PageError,
    form::UrlQuery,
    people, person,
    rights::{Kind, ManagedObject},
    scripts,
    session::{SignedIn, User},
    sheet::{self, Reader},
    sign_in::client_of,
    site::{Client, Site},
    subjects::{kind, managed},
    upload::{Content, Upload},
};

/// Answers with the page of a table, or with its file if the name ends in `.txt` or `.csv`.
pub(crate) async fn get(
    State(site): State<Site>,
    Path((path, name, file)): Path<(String, String, String)>,
    UrlQuery(query): UrlQuery,
    headers: HeaderMap,
    client: Option<Extension<Client>>,
    signed_in: Result<SignedIn, Response>,
) -> Result<Response, PageError> {
    let kind = kind(&path)?;
    let named = ManagedObject { kind, name: name.to_lowercase() };
    let client = client_of(&site, &headers, client);
    let by_token = scripts::owner(&site, &named, &file, &headers, client).is_some();
    let subject = match signed_in {
        _ if by_token => named,
        Ok(SignedIn(user)) => {
            let subject = managed(&site, &user, kind, &name)?;
            if people::is_table(kind, &file) {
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
            let reader = if by_token { Reader::Script } else { Reader::Spreadsheet };
            (
                "text/csv; charset=utf-8",
                sheet::export(table, &person::with_suspended(document), reader),
            )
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
    UrlQuery(query): UrlQuery,
    client: Option<Extension<Client>>,
    request: Request,
) -> Result<Response, PageError> {
    let kind = kind(&path)?;
    let subject = ManagedObject { kind, name: name.to_lowercase() };
    let client = client_of(&site, request.headers(), client);
    let Some(by) = scripts::owner(&site, &subject, &file, request.headers(), client) else {
        return Ok(refused());
    };
    let (table, _) = parts(kind, &file)?;
    let body = match Bytes::from_request(request, &site).await {
        Ok(body) => body,
        Err(rejection) => return Ok(rejection.into_response()),
    };
    let wrong = |lines: Vec<String>| (StatusCode::UNPROCESSABLE_ENTITY, lines.join("\n") + "\n");
    let mut draft = Draft::open(&site, &subject, &[table]).await?;
    let document = draft.table(table).ok_or(PageError::NotFound)?;
    let upload = match Upload::read(&body, Content::of(&subject.name, table), document) {
        Ok(upload) => upload,
        Err(error) => return Ok(wrong(vec![error.to_string()]).into_response()),
    };
    let report = upload.replace(document);
    let remarks = report.remarks().into_iter().map(ToString::to_string);
    // No person sees a preview here, so a row with a mistake refuses the whole file.
    if report.count(Outcome::Invalid) > 0 {
        return Ok(wrong(remarks.collect()).into_response());
    }
    let remarks: String = remarks.map(|remark| remark + "\n").collect();
    let count = draft.changes().len();
    if count == 0 {
        return Ok(format!("nothing changed\n{remarks}").into_response());
    }
    if draft.removes_much() && !query.has("force") {
        let text = "this would remove more than a quarter of the entries: add ?force=1 to the URL if that is intended";
        return Ok(wrong(vec![text.to_owned()]).into_response());
    }
    Ok(match draft.save(&site, &User::program(by), None).await {
        Ok(_) => format!("{count} changed\n{remarks}").into_response(),
        Err(WriteError::Refused(lines)) => wrong(lines).into_response(),
        Err(error @ WriteError::Changed) => {
            (StatusCode::CONFLICT, format!("{error}\n")).into_response()
        }
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    })
}

fn refused() -> Response {
    let text = "expected an Authorization header with a valid API token for this domain or list; a token \
                reaches only the aliases or the members, only from its networks and until it expires, \
                and only while its creator is a manager\n";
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
