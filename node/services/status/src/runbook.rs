//! Serves the entries of the runbook and the installed manual (the book). Browsers do not follow
//! links from a web page to local files, so these have to come over HTTP.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    path::PathBuf,
};

use axum::{
    extract::Path,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse as _, Redirect, Response},
};
use bytes::Bytes;
use tokio::{sync::Mutex, task::spawn_blocking};

const RUNBOOK: &str = include_str!("../../../../docs/runbook.md");

/// The directory of the book, relative to the prefix under which the program is installed.
const BOOK_DIR: &str = "share/doc/ppswitch/html";

/// The largest file of the book is its search index.
const FILE_BYTES_MAX: u64 = 32 << 20;

/// A cache of the files that have been requested. Anybody may open a thousand connections, which
/// must not each hold a copy.
static FILE_CACHE: Mutex<BTreeMap<PathBuf, Bytes>> = Mutex::const_new(BTreeMap::new());

/// File name extensions, each with its content type.
const CONTENT_TYPES: [(&str, &str); 7] = [
    ("html", "text/html; charset=utf-8"),
    ("css", "text/css"),
    ("js", "text/javascript"),
    ("json", "application/json"),
    ("png", "image/png"),
    ("svg", "image/svg+xml"),
    ("woff2", "font/woff2"),
];

/// Redirects a browser to an entry in the book. Other clients get the entry as Markdown, as do
/// browsers if the book is not installed.
pub async fn serve(Path(anchor): Path<String>, request_headers: HeaderMap) -> Response {
    let headers = [(header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
    let Some(text) = runbook_entry(&anchor) else {
        return (StatusCode::NOT_FOUND, headers, "The runbook has no such entry.\n")
            .into_response();
    };

    let accepted = request_headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    let is_browser = accepted.is_some_and(|types| types.contains("text/html"));
    if is_browser && read_book_file("runbook.html").await.is_ok() {
        let anchor = anchor.to_ascii_lowercase().replace(' ', "-");
        return Redirect::to(&format!("../manual/runbook.html#{anchor}")).into_response();
    }
    (headers, text).into_response()
}

/// Returns the section of the runbook whose heading has this anchor.
fn runbook_entry(anchor: &str) -> Option<&'static str> {
    let mut entries = RUNBOOK.split("\n##").map(|entry| entry.trim_start_matches(['#', ' ']));
    let title = anchor.replace('-', " ");
    entries.find(|entry| entry.lines().next().is_some_and(|line| line.eq_ignore_ascii_case(&title)))
}

/// Answers with a file of the book.
pub async fn serve_book(Path(name): Path<String>) -> Response {
    let (_, extension) = name.rsplit_once('.').unwrap_or_default();
    let kind = CONTENT_TYPES.iter().find(|(known, _)| *known == extension);
    let headers = [
        (header::CONTENT_TYPE, kind.map_or("text/plain; charset=utf-8", |(_, kind)| kind)),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    match read_book_file(&name).await {
        Ok(bytes) => (headers, bytes).into_response(),
        Err(error) if is_missing(&error) => {
            (StatusCode::NOT_FOUND, "The installed manual has no such page.\n").into_response()
        }
        Err(error) => {
            let text = format!("This page of the installed manual cannot be read: {error}\n");
            (StatusCode::INTERNAL_SERVER_ERROR, text).into_response()
        }
    }
}

fn is_missing(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound
            | ErrorKind::IsADirectory
            | ErrorKind::NotADirectory
            | ErrorKind::InvalidFilename
            | ErrorKind::InvalidInput
    )
}

/// Returns a file of the book, from the cache if it has been read before.
async fn read_book_file(name: &str) -> io::Result<Bytes> {
    let path = book_path(name).ok_or(ErrorKind::NotFound)?;
    let mut files = FILE_CACHE.lock().await;
    if let Some(cached) = files.get(&path) {
        return Ok(cached.clone());
    }
    let path_for_task = path.clone();
    let content =
        spawn_blocking(move || ppsw_sys::files::read(&path_for_task, FILE_BYTES_MAX)).await??;
    Ok(files.entry(path).or_insert_with(|| content.into()).clone())
}

/// Locates a file of the book, assuming that the program is one directory below the prefix.
fn book_path(name: &str) -> Option<PathBuf> {
    if !is_plain_path(name) {
        return None;
    }
    let program = std::env::current_exe().ok()?;
    Some(program.parent()?.parent()?.join(BOOK_DIR).join(name))
}

/// Whether a path stays within the book.
fn is_plain_path(name: &str) -> bool {
    name.split('/').all(|part| !part.is_empty() && !part.starts_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_path_leads_out_of_the_book() {
        for name in ["../runbook.md", "/etc/passwd", "a/../../b", "a//b", ".", ""] {
            assert_eq!(book_path(name), None, "{name}");
        }
        assert!(book_path("guides/queue.html").unwrap().ends_with("html/guides/queue.html"));
    }
}
