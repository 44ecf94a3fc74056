//! Errors, as users see them.

use axum::{
    http::StatusCode,
    response::{IntoResponse, Response},
};
use maud::html;

use crate::pages;

/// Why there is no page.
#[derive(Debug)]
pub(crate) enum PageError {
    /// There is no such domain or list, or the user does not manage it. The reply does not reveal which.
    NotFound,
    /// There is no page at this path for anybody.
    NoPage,
    /// The settings of a list do not allow the request.
    Refused(String),
    /// A form cannot be used.
    Form(String),
    /// The cluster cannot do it now.
    Unavailable(String),
}

impl std::fmt::Display for PageError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotFound => f.write_str("there is no such domain or list"),
            Self::NoPage => f.write_str("there is no such page"),
            Self::Refused(text) | Self::Form(text) | Self::Unavailable(text) => f.write_str(text),
        }
    }
}

impl IntoResponse for PageError {
    fn into_response(self) -> Response {
        let (status, title, text) = match self {
            Self::NotFound => (
                StatusCode::NOT_FOUND,
                "Page not found",
                "This page does not exist, or you are not a manager of this domain or list."
                    .to_owned(),
            ),
            Self::NoPage => (
                StatusCode::NOT_FOUND,
                "Page not found",
                "There is no page at this address. Check that the link is complete.".to_owned(),
            ),
            Self::Refused(text) => (StatusCode::FORBIDDEN, "Not possible", text),
            Self::Form(text) => (StatusCode::BAD_REQUEST, "Request failed", text),
            Self::Unavailable(text) => {
                (StatusCode::SERVICE_UNAVAILABLE, "Temporarily unavailable", text)
            }
        };
        let body = html! {
            h1 { (title) }
            @for line in text.lines() { p { (line) } }
            p { a href="/manage" { "Your domains and lists" } }
        };
        (status, pages::page(title, None, body)).into_response()
    }
}
