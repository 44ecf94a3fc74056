//! The errors of the API. Libraries choose their exception by the status and the name.

use axum::http::StatusCode;
use ppsw_base::Status;
use ppsw_interface::parts::HookError;
use ppsw_mail::smtp::reply;
use ppsw_smtp::direct::Declined;
use serde_json::{Value, json};

/// An error may quote its request, but not at any length.
const MESSAGE_BYTES_MAX: usize = 600;

#[derive(Debug)]
pub struct ApiError {
    pub(super) status: StatusCode,
    name: &'static str,
    message: String,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, name: &'static str, message: impl Into<String>) -> Self {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        Self { status, name, message }
    }

    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, "validation_error", message)
    }

    pub(super) fn missing(member: &str) -> Self {
        let message = format!("The member `{member}` is missing.");
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, "missing_required_field", message)
    }

    pub(super) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", message)
    }

    pub(super) fn temporary(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "application_error", message)
    }

    /// Says which message of a batch is meant.
    pub(super) fn at(self, position: usize) -> Self {
        Self { message: format!("emails[{position}]: {}", self.message), ..self }
    }

    pub(super) fn declined(why: Declined, is_batch: bool) -> Self {
        let Declined::Reply { reply, position, recipient, is_over_rate } = why else {
            let message = "This idempotency key was used for another request within 24 hours.";
            return Self::new(StatusCode::CONFLICT, "invalid_idempotent_request", message);
        };
        let recipient =
            recipient.map(|address| format!(" (at the recipient {address})")).unwrap_or_default();
        let message = format!("{}{recipient}", reply.text());
        // An SMTP client would send the other recipients later, but this request can never succeed.
        let is_permanent = reply.code() >= 500
            || reply.status() == Status::parse(reply::TOO_MANY_RECIPIENTS.as_str());
        let error = match (is_over_rate, is_permanent) {
            (true, _) => Self::new(StatusCode::TOO_MANY_REQUESTS, "rate_limit_exceeded", message),
            (false, true) => Self::invalid(message),
            (false, false) => Self::temporary(message),
        };
        match position.filter(|_| is_batch) {
            Some(position) => error.at(position),
            None => error,
        }
    }

    pub(super) fn to_json(&self) -> Value {
        json!({"statusCode": self.status.as_u16(), "name": self.name, "message": self.message})
    }
}

impl From<serde_json::Error> for ApiError {
    fn from(error: serde_json::Error) -> Self {
        Self::invalid(format!("The JSON is not valid here: {error}"))
    }
}

impl From<HookError> for ApiError {
    fn from(error: HookError) -> Self {
        match error {
            HookError::Invalid(text) | HookError::Refused(text) => Self::invalid(text),
            HookError::Starting | HookError::Unavailable(_) => Self::temporary(error.to_string()),
        }
    }
}
