//! Serves the entries of the runbook, because browsers do not follow a link to the installed manual.

use axum::{
    extract::Path,
    http::{StatusCode, header},
    response::IntoResponse,
};

const RUNBOOK: &str = include_str!("../../../../docs/runbook.md");

/// Answers with the Markdown of one entry, which is named by its anchor.
pub async fn serve(Path(anchor): Path<String>) -> impl IntoResponse {
    let headers = [(header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
    match entry(&anchor) {
        Some(text) => (StatusCode::OK, headers, text),
        None => (StatusCode::NOT_FOUND, headers, "The runbook has no such entry.\n"),
    }
}

fn entry(anchor: &str) -> Option<&'static str> {
    let mut entries = RUNBOOK.split("\n##").map(|entry| entry.trim_start_matches(['#', ' ']));
    let title = anchor.replace('-', " ");
    entries.find(|entry| entry.lines().next().is_some_and(|line| line.eq_ignore_ascii_case(&title)))
}
