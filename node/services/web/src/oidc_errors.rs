//! Why a sign-in at the OpenID provider has failed. This module does no I/O.

use axum::http::{Response, header};
use serde_json::Value;
use zeroize::Zeroizing;

use crate::oidc_claims::NoUser;

/// A provider's reason is cut to this length.
const REASON_CHARS_MAX: usize = 500;

/// A failed sign-in. Its message goes to the log, and is not shown to the user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SignInError {
    /// The provider cannot be reached, or it does not work with our settings.
    #[error("{0}")]
    Provider(String),
    /// The authorization code has expired or was used before, as after reloading the page.
    #[error("{0}")]
    StaleCode(String),
    #[error(transparent)]
    NoUser(#[from] NoUser),
}

impl From<String> for SignInError {
    fn from(why: String) -> Self {
        Self::Provider(why)
    }
}

impl SignInError {
    /// Sums up the failures of all ways to authenticate the client.
    pub(crate) fn combine(errors: &[Self]) -> Self {
        let mut texts: Vec<String> = errors.iter().map(Self::to_string).collect();
        texts.dedup();
        let is_stale = errors.iter().any(|error| matches!(error, Self::StaleCode(_)));
        let why = texts.join("; ");
        if is_stale { Self::StaleCode(why) } else { Self::Provider(why) }
    }
}

/// Returns the content of a successful response.
///
/// # Errors
/// Any other response gives an error with its status and the reason from the content (RFC 6749
/// §5.2) or the challenge (RFC 6750 §3).
pub(crate) fn success_body(
    url: &str,
    response: Response<Vec<u8>>,
) -> Result<Zeroizing<Vec<u8>>, SignInError> {
    let (head, content) = response.into_parts();
    let content = Zeroizing::new(content);
    if head.status.is_success() {
        return Ok(content);
    }

    let fields: Value = serde_json::from_slice(&content).unwrap_or_default();
    let error = fields["error"].as_str().unwrap_or_default();
    let description = fields["error_description"].as_str().unwrap_or_default();
    let challenge = head.headers.get(header::WWW_AUTHENTICATE).and_then(|it| it.to_str().ok());
    let status = head.status.to_string();
    let cause = if error.is_empty() { challenge.unwrap_or_default() } else { error };

    let why = reason(&[&status, cause, description]);
    let why = format!("{url}: the provider answered {why}");
    Err(match error {
        "invalid_grant" => SignInError::StaleCode(why),
        _ => SignInError::Provider(why),
    })
}

/// Joins the words of a provider into one line of limited length.
pub(crate) fn reason(parts: &[&str]) -> String {
    let parts: Vec<&str> = parts.iter().copied().filter(|part| !part.is_empty()).collect();
    let line = parts.join(": ").replace(char::is_control, " ");
    line.chars().take(REASON_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(challenge: &str, body: &str) -> SignInError {
        let response = Response::builder().status(400).header("www-authenticate", challenge);
        success_body("URL", response.body(body.into()).unwrap()).unwrap_err()
    }

    #[test]
    fn reason_of_the_provider_is_kept_as_one_short_line() {
        let start = "URL: the provider answered 400 Bad Request";
        for (challenge, body, expected) in [
            ("", r#"{"error": "a", "error_description": "b\nc"}"#, ": a: b c"),
            ("Bearer error=\"a\"", "", ": Bearer error=\"a\""),
            ("", "<html>", ""),
            ("", r#"[{"error": 1}]"#, ""),
        ] {
            assert_eq!(error(challenge, body).to_string(), format!("{start}{expected}"));
        }
        assert_eq!(reason(&[&"ä".repeat(9_999)]).chars().count(), REASON_CHARS_MAX);
    }

    #[test]
    fn stale_code_is_recognized_after_a_refused_way_to_authenticate() {
        let refused = || error("", r#"{"error": "invalid_client"}"#);
        let stale = error("", r#"{"error": "invalid_grant"}"#);
        assert!(matches!(SignInError::combine(&[refused()]), SignInError::Provider(_)));
        assert!(matches!(SignInError::combine(&[refused(), stale]), SignInError::StaleCode(_)));
    }
}
