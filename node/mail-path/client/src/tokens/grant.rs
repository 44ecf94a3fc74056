//! The requests to a token endpoint and its responses (RFC 6749 §4.4, §5 and §6).

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use ppsw_sys::files;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use url::form_urlencoded::Serializer;
use zeroize::Zeroizing;

use crate::{reply::printable, traits::FormAnswer};

/// Largest file that describes a grant.
const GRANT_BYTES_MAX: u64 = 64 << 10;

/// Largest file of CAs.
const CA_BYTES_MAX: u64 = 4 << 20;

/// Lifetime of a token in seconds, if the server does not say (RFC 6749 §5.1).
const DEFAULT_LIFETIME_SECONDS: u64 = 3_600;

/// No token is used for longer than this, whatever the server says.
const LIFETIME_SECONDS_MAX: u64 = 86_400;

/// Longest part of a provider's explanation that is shown.
const EXPLANATION_BYTES_MAX: usize = 400;

/// Shorter secrets are not removed from an explanation, because ordinary words would match.
const REDACTED_BYTES_MIN: usize = 8;

/// Reasons why there is no access token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("{}: {why}", file.display())]
    File { file: PathBuf, why: String },
    #[error("no access token: {0}")]
    Unreachable(String),
    #[error("no access token: {url} answered {answer}")]
    Refused { url: String, answer: String },
    #[error("no access token: the cluster's refresh token is not available: {0}")]
    Cluster(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum GrantType {
    RefreshToken,
    ClientCredentials,
}

/// The instructions for getting an access token, as the operator wrote them.
#[derive(Deserialize)]
pub(super) struct Grant {
    pub(super) token_url: String,
    grant_type: Option<GrantType>,
    client_id: String,
    #[serde(default, deserialize_with = "secret")]
    client_secret: Zeroizing<String>,
    #[serde(default, deserialize_with = "secret")]
    refresh_token: Zeroizing<String>,
    scope: Option<String>,
    /// CAs to trust instead of the public ones.
    ca_file: Option<PathBuf>,
}

/// A successful response.
pub(super) struct TokenResponse {
    pub(super) access_token: Zeroizing<String>,
    pub(super) lifetime: Duration,
    /// The next refresh token. It is empty if the one in the request stays valid.
    pub(super) refresh_token: Zeroizing<String>,
}

/// The fields of successful and of error responses. Providers disagree about their JSON types.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ResponseFields {
    #[serde(deserialize_with = "secret")]
    access_token: Zeroizing<String>,
    #[serde(deserialize_with = "secret")]
    refresh_token: Zeroizing<String>,
    expires_in: Value,
    error: Value,
    error_description: Value,
}

/// Deserialises a string that is wiped when dropped. `null` becomes the empty string.
fn secret<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Zeroizing<String>, D::Error> {
    Option::<String>::deserialize(deserializer).map(|text| Zeroizing::new(text.unwrap_or_default()))
}

fn unusable_file(file: &Path, why: impl ToString) -> TokenError {
    TokenError::File { file: file.to_owned(), why: why.to_string() }
}

impl Grant {
    pub(super) fn read(file: &Path) -> Result<Self, TokenError> {
        const EXPECTED: &str =
            "expected JSON with token_url, client_id, and refresh_token or client_secret";
        let text =
            files::read(file, GRANT_BYTES_MAX).map_err(|error| unusable_file(file, error))?;
        let grant: Self = serde_json::from_slice(&Zeroizing::new(text))
            .map_err(|error| unusable_file(file, format!("{EXPECTED}: {error}")))?;

        let (name, required_secret) = match grant.grant_type() {
            GrantType::RefreshToken => ("refresh_token", &grant.refresh_token),
            GrantType::ClientCredentials => ("client_secret", &grant.client_secret),
        };
        if required_secret.is_empty() {
            return Err(unusable_file(file, format!("{EXPECTED}: {name} is missing")));
        }
        Ok(grant)
    }

    fn grant_type(&self) -> GrantType {
        self.grant_type.unwrap_or(if self.refresh_token.is_empty() {
            GrantType::ClientCredentials
        } else {
            GrantType::RefreshToken
        })
    }

    /// Returns the name under which the cluster stores the successors of the refresh token, or
    /// `None` if the grant uses no such token. The name is a hash that covers the token in the
    /// file, so a new token from the operator overrides the stored ones.
    pub(super) fn id(&self) -> Option<String> {
        if self.grant_type() != GrantType::RefreshToken {
            return None;
        }
        let mut hash = Sha256::new();
        for part in [&self.token_url, &self.client_id, &*self.refresh_token] {
            hash.update(part);
            hash.update([0_u8]);
        }
        Some(BASE64_URL_SAFE_NO_PAD.encode(hash.finalize()))
    }

    /// Returns the CAs of the token endpoint in PEM. An empty string stands for the public CAs.
    pub(super) fn authorities(&self) -> Result<String, TokenError> {
        let Some(file) = &self.ca_file else { return Ok(String::new()) };
        let pem = files::read(file, CA_BYTES_MAX).map_err(|error| unusable_file(file, error))?;
        String::from_utf8(pem).map_err(|error| unusable_file(file, error))
    }

    /// Returns the request as a form. `newest_token` replaces the refresh token of the file, unless
    /// it is empty.
    pub(super) fn request_form(&self, newest_token: &str) -> Zeroizing<String> {
        let mut form = Serializer::new(String::new());
        match self.grant_type() {
            GrantType::RefreshToken => {
                let refresh_token = if newest_token.is_empty() {
                    self.refresh_token.as_str()
                } else {
                    newest_token
                };
                form.append_pair("grant_type", "refresh_token");
                form.append_pair("client_id", &self.client_id);
                form.append_pair("refresh_token", refresh_token);
            }
            GrantType::ClientCredentials => {
                form.append_pair("grant_type", "client_credentials");
                form.append_pair("client_id", &self.client_id);
            }
        }
        if !self.client_secret.is_empty() {
            form.append_pair("client_secret", &self.client_secret);
        }
        if let Some(scope) = &self.scope {
            form.append_pair("scope", scope);
        }
        Zeroizing::new(form.finish())
    }

    /// Interprets the response to [`Self::request_form`]. `newest_token` is the same token as
    /// there, and is only needed to redact it from errors.
    pub(super) fn parse_response(
        &self,
        newest_token: &str,
        answer: &FormAnswer,
    ) -> Result<TokenResponse, TokenError> {
        let fields: ResponseFields = serde_json::from_slice(&answer.content).unwrap_or_default();
        if answer.status.is_success() && !fields.access_token.is_empty() {
            let ResponseFields { access_token, refresh_token, expires_in, .. } = fields;
            let seconds = match &expires_in {
                Value::String(text) => text.parse::<u64>().ok(),
                other => other.as_u64(),
            };
            let lifetime = Duration::from_secs(
                seconds.unwrap_or(DEFAULT_LIFETIME_SECONDS).min(LIFETIME_SECONDS_MAX),
            );
            return Ok(TokenResponse { access_token, lifetime, refresh_token });
        }

        let why = self.explain_failure(&fields, newest_token);
        let answer = format!("{}: {}", answer.status, printable(&why));
        Err(TokenError::Refused { url: self.token_url.clone(), answer })
    }

    /// Returns the provider's explanation of a failed request, shortened and without secrets.
    fn explain_failure(&self, fields: &ResponseFields, newest_token: &str) -> String {
        let mut parts = Vec::new();
        for field in [&fields.error, &fields.error_description] {
            match field {
                Value::Null => {}
                Value::String(text) => parts.push(text.clone()),
                other => parts.push(other.to_string()),
            }
        }
        let mut why = parts.join(": ");
        if why.is_empty() {
            why.push_str("expected JSON with access_token or error");
        }

        // The text goes into the log and into bounces, so it must not repeat any secret.
        for secret in [self.client_secret.as_str(), self.refresh_token.as_str(), newest_token] {
            if secret.len() >= REDACTED_BYTES_MIN {
                why = why.replace(secret, "(secret)");
            }
        }
        why.truncate(why.floor_char_boundary(EXPLANATION_BYTES_MAX));
        why
    }
}
