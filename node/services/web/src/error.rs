//! Errors, as users see them.

use axum::{
    http::StatusCode,
    response::{IntoResponse, Response},
};
use maud::html;
use ppsw_interface::parts::HookError;

use crate::{cluster::WriteError, pages, services::Unavailable};

/// Why a request has failed. It is shown to the user as an error page.
#[derive(Debug)]
pub(crate) enum PageError {
    /// There is no such domain or list, or the user does not manage it. The reply does not reveal which.
    NotFound,
    /// There is no page at this path for anybody.
    NoPage,
    /// The settings of a list or of the site do not allow the request.
    Refused(String),
    /// A form cannot be used.
    Form(String),
    /// The cluster cannot do it now.
    Unavailable(String),
    /// The user has done this too often.
    TooOften(&'static str),
}

impl From<Unavailable> for PageError {
    fn from(Unavailable(why): Unavailable) -> Self {
        Self::Unavailable(why)
    }
}

impl From<WriteError> for PageError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Unable(why) => Self::Unavailable(why),
            error => Self::Form(error.to_string()),
        }
    }
}

impl From<HookError> for PageError {
    fn from(error: HookError) -> Self {
        match error {
            HookError::Starting | HookError::Unavailable(_) => Self::Unavailable(error.to_string()),
            HookError::Invalid(why) | HookError::Refused(why) => Self::Form(why),
        }
    }
}

impl From<PageError> for HookError {
    fn from(error: PageError) -> Self {
        match error {
            PageError::Unavailable(why) => Self::Unavailable(why),
            error => Self::Refused(error.to_string()),
        }
    }
}

impl std::fmt::Display for PageError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotFound => f.write_str("there is no such domain or list"),
            Self::NoPage => f.write_str("there is no such page"),
            Self::TooOften(text) => f.write_str(text),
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
            Self::TooOften(text) => {
                (StatusCode::TOO_MANY_REQUESTS, "Too many requests", text.to_owned())
            }
            Self::Unavailable(text) => {
                (StatusCode::SERVICE_UNAVAILABLE, "Temporarily unavailable", text)
            }
        };
        let body = html! {
            h1 { (title) }
            @for line in text.lines() { p { (line) } }
            p { a href="/manage" { "Start page" } }
        };
        (status, pages::page(title, None, body)).into_response()
    }
}
