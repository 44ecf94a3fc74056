//! Serves the tables of a domain or list as files, and lets programs with an API token replace
//! them.

use axum::{
    Extension,
    body::Bytes,
    extract::{FromRequest as _, Path, Request, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use ppsw_spreadsheets::RowStatus;

use crate::{
    cluster::WriteError,
    draft::Draft,
    error::PageError,
    form::UrlQuery,
    objects::{kind, managed},
    people, person,
    rights::{Kind, ManagedObject},
    scripts,
    session::{SignedIn, User},
    sheet::{self, Reader},
    sign_in::client_of,
    site::{Client, Site},
    upload::{Content, Upload},
};

/// Answers with the page of a table, or with its file if the name ends in `.txt` or `.csv`.
pub(crate) async fn get(
    State(site): State<Site>,
    Path((kind_segment, name, file)): Path<(String, String, String)>,
    UrlQuery(query): UrlQuery,
    headers: HeaderMap,
    client: Option<Extension<Client>>,
    signed_in: Result<SignedIn, Response>,
) -> Result<Response, PageError> {
    let kind = kind(&kind_segment)?;
    let requested_object = ManagedObject { kind, name: name.to_lowercase() };
    let client = client_of(&site, &headers, client);

    // An API token or a manager's session grants access. Without either, a program gets status
    // 401, and a browser is sent to the sign-in page.
    let has_valid_token =
        scripts::owner(&site, &requested_object, &file, &headers, client).is_some();
    let object = match signed_in {
        _ if has_valid_token => requested_object,
        Ok(SignedIn(user)) => {
            let object = managed(&site, &user, kind, &name)?;
            if people::is_table(kind, &file) {
                return people::page(&site, &user, &object, &file, &query).await;
            }
            object
        }
        Err(_) if headers.contains_key(header::AUTHORIZATION) => return Ok(unauthorized()),
        Err(sign_in_redirect) => return Ok(sign_in_redirect),
    };

    let (table, extension) = split_file_name(kind, &file)?;
    let mut draft = Draft::open(&site, &object, &[table]).await?;
    let document = draft.table(table).ok_or(PageError::NotFound)?;
    let (media_type, text) = match extension {
        "txt" => ("text/plain; charset=utf-8", document.to_text()),
        _ => {
            let reader = if has_valid_token { Reader::Script } else { Reader::Spreadsheet };
            // Suspended members are stored as comments, which CSV cannot express.
            let table_with_suspended = person::with_suspended(document);
            ("text/csv; charset=utf-8", sheet::export(table, &table_with_suspended, reader))
        }
    };

    let disposition = format!("attachment; filename=\"{}-{file}\"", object.name);
    let headers =
        [(header::CONTENT_TYPE, media_type.to_owned()), (header::CONTENT_DISPOSITION, disposition)];
    Ok((headers, [(header::X_CONTENT_TYPE_OPTIONS, "nosniff")], text).into_response())
}

/// Replaces a table by a file. Only for programs with a token.
pub(crate) async fn put(
    State(site): State<Site>,
    Path((kind_segment, name, file)): Path<(String, String, String)>,
    UrlQuery(query): UrlQuery,
    client: Option<Extension<Client>>,
    request: Request,
) -> Result<Response, PageError> {
    let kind = kind(&kind_segment)?;
    let object = ManagedObject { kind, name: name.to_lowercase() };
    let client = client_of(&site, request.headers(), client);
    // A valid token yields the name under which the history records the change.
    let Some(author) = scripts::owner(&site, &object, &file, request.headers(), client) else {
        return Ok(unauthorized());
    };
    let (table, _) = split_file_name(kind, &file)?;
    let body = match Bytes::from_request(request, &site).await {
        Ok(body) => body,
        Err(rejection) => return Ok(rejection.into_response()),
    };

    let mut draft = Draft::open(&site, &object, &[table]).await?;
    let document = draft.table(table).ok_or(PageError::NotFound)?;
    let upload = match Upload::read(&body, Content::for_table(&object.name, table), document) {
        Ok(upload) => upload,
        Err(error) => return Ok(unprocessable(vec![error.to_string()])),
    };
    let report = upload.replace(document);
    let remarks = report.remarks().into_iter().map(ToString::to_string);
    // No person sees a preview here, so a row with a mistake refuses the whole file.
    if report.count(RowStatus::Invalid) > 0 {
        return Ok(unprocessable(remarks.collect()));
    }

    let remarks: String = remarks.map(|remark| remark + "\n").collect();
    let count = draft.changes().len();
    if count == 0 {
        return Ok(format!("nothing changed\n{remarks}").into_response());
    }
    if draft.removes_much() && !query.has("force") {
        let text = "this would remove more than a quarter of the entries: add ?force=1 to the URL if that is intended";
        return Ok(unprocessable(vec![text.to_owned()]));
    }

    Ok(match draft.save(&site, &User::program(author), None).await {
        Ok(_) => format!("{count} changed\n{remarks}").into_response(),
        Err(WriteError::Refused(lines)) => unprocessable(lines),
        Err(error @ WriteError::Changed) => {
            (StatusCode::CONFLICT, format!("{error}\n")).into_response()
        }
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    })
}

fn unprocessable(reasons: Vec<String>) -> Response {
    (StatusCode::UNPROCESSABLE_ENTITY, reasons.join("\n") + "\n").into_response()
}

fn unauthorized() -> Response {
    let text = "expected an Authorization header with a valid API token for this domain or list; a token \
                reaches only the aliases or the members, only from its networks and until it expires, \
                and only while its creator is a manager\n";
    (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], text).into_response()
}

/// Splits a file name into its table and its extension. Fails unless such a file is served.
fn split_file_name(kind: Kind, file: &str) -> Result<(&str, &str), PageError> {
    let (table, extension) = file.rsplit_once('.').ok_or(PageError::NotFound)?;
    let is_aliases = kind == Kind::Domain && table == "aliases";
    let is_served = is_aliases || people::is_table(kind, table);
    if !is_served || !matches!(extension, "txt" | "csv") {
        return Err(PageError::NotFound);
    }
    Ok((table, extension))
}
