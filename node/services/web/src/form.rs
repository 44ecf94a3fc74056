//! Extracts forms and URL queries from requests, and checks the CSRF token of posted forms.

use std::convert::Infallible;

use axum::{
    body::Bytes,
    extract::{
        FromRequest, FromRequestParts, Multipart, RawPathParams, Request, multipart::MultipartError,
    },
    http::{HeaderMap, header, request::Parts},
    response::{IntoResponse as _, Response},
};
use url::form_urlencoded;

use crate::{
    error::PageError,
    objects::{managed, moderated},
    rights::Kind,
    session::{SignedIn, User},
    site::Site,
};

/// The most fields in a form. A page has one for each entry that it shows, and a few more.
const FIELDS_MAX: usize = 10_000;

/// The most files in a form. The limits on unpacking apply to each file separately.
const FILES_MAX: usize = 1;

/// The fields of a form in their order, and its files.
#[derive(Clone, Debug, Default)]
pub(crate) struct Form {
    fields: Vec<(String, String)>,
    files: Vec<Bytes>,
}

impl Form {
    /// Reads the query of a URL, or a form in the same encoding. Keeps at most one field beyond
    /// [`FIELDS_MAX`], so that the excess can be detected.
    pub(crate) fn parse(text: &[u8]) -> Self {
        Self {
            fields: form_urlencoded::parse(text).into_owned().take(FIELDS_MAX + 1).collect(),
            files: Vec::new(),
        }
    }

    /// Returns the last value of a field that is not empty, or an empty string if there is none.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.all(name).filter(|value| !value.is_empty()).last().unwrap_or_default()
    }

    pub(crate) fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.fields.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.all(name).next().is_some()
    }

    /// Replaces the values of a field.
    pub(crate) fn set(&mut self, name: &str, value: String) {
        self.fields.retain(|(key, _)| key != name);
        self.fields.push((name.to_owned(), value));
    }

    pub(crate) fn has_files(&self) -> bool {
        !self.files.is_empty()
    }

    pub(crate) fn take_files(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.files)
    }

    /// Whether the user returns from a preview, in order to change the input.
    pub(crate) fn is_going_back(&self) -> bool {
        self.get("action") == "edit"
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.fields.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// Reads the body of a request, which is either URL-encoded or `multipart/form-data`.
    async fn read(request: Request, site: &Site) -> Result<Self, PageError> {
        if !is_multipart(request.headers()) {
            let body = Bytes::from_request(request, site).await;
            let body = body.map_err(|error| PageError::Form(error.body_text()))?;
            return Self::parse(&body).check_field_count();
        }

        let mut parts = Multipart::from_request(request, site)
            .await
            .map_err(|error| PageError::Form(error.body_text()))?;
        let mut form = Self::default();
        while form.fields.len() <= FIELDS_MAX
            && let Some(part) = parts.next_field().await.map_err(bad_multipart)?
        {
            let name = part.name().unwrap_or_default().to_owned();
            let is_file = part.file_name().is_some();
            let content = part.bytes().await.map_err(bad_multipart)?;
            // Browsers send an empty file if none was chosen, which does not count as an upload.
            if !is_file || content.is_empty() {
                form.fields.push((name, String::from_utf8_lossy(&content).into_owned()));
            } else if form.files.len() < FILES_MAX {
                form.files.push(content);
            } else {
                return Err(PageError::Form(
                    "The form has several files. Upload one at a time.".to_owned(),
                ));
            }
        }
        form.check_field_count()
    }

    fn check_field_count(self) -> Result<Self, PageError> {
        if self.fields.len() > FIELDS_MAX {
            let text = format!(
                "The form has more than {FIELDS_MAX} fields. Make fewer changes at a time."
            );
            return Err(PageError::Form(text));
        }
        Ok(self)
    }
}

/// The fields in the query of a request's URL.
pub(crate) struct UrlQuery(pub(crate) Form);

impl FromRequestParts<Site> for UrlQuery {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &Site) -> Result<Self, Infallible> {
        Ok(Self(Form::parse(parts.uri.query().unwrap_or_default().as_bytes())))
    }
}

fn bad_multipart(error: MultipartError) -> PageError {
    PageError::Form(error.body_text())
}

fn is_multipart(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    kind.is_some_and(|kind| kind.to_ascii_lowercase().starts_with("multipart/form-data"))
}

/// Refuses a user who has no rights at all in the domain or list of a request. Its handler decides
/// which ones are needed.
async fn require_some_right(parts: &mut Parts, site: &Site, user: &User) -> Result<(), PageError> {
    let parameters = RawPathParams::from_request_parts(parts, site).await;
    let parameters = parameters.map_err(|_| PageError::NotFound)?;
    // A route without the parameter `name` is not about a domain or list.
    let Some((_, name)) = parameters.iter().find(|(key, _)| *key == "name") else { return Ok(()) };
    let object = if parts.uri.path().starts_with("/manage/domains/") {
        managed(site, user, Kind::Domain, name)
    } else {
        managed(site, user, Kind::List, name).or_else(|_| moderated(site, user, name))
    };
    object.map(drop)
}

/// A form from a signed-in user, with a valid CSRF token.
pub(crate) struct Posted {
    pub(crate) user: User,
    pub(crate) form: Form,
}

impl FromRequest<Site> for Posted {
    type Rejection = Response;

    async fn from_request(request: Request, site: &Site) -> Result<Self, Response> {
        let (mut parts, body) = request.into_parts();
        let SignedIn(user) = SignedIn::from_request_parts(&mut parts, site).await?;
        require_some_right(&mut parts, site, &user).await.map_err(PageError::into_response)?;
        let form = Form::read(Request::from_parts(parts, body), site).await;
        let form = form.map_err(PageError::into_response)?;
        // The field `key` holds the CSRF token.
        if !user.owns_form(site, form.get("key")) {
            let text = "This page belongs to an earlier session. Reload it and try again.";
            return Err(PageError::Form(text.to_owned()).into_response());
        }
        Ok(Self { user, form })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_fields_do_not_hide_others() {
        let form = Form::parse(b"text=a%40b&text=&remove=x&remove=y");
        assert_eq!((form.get("text"), form.get("none")), ("a@b", ""));
        assert!(form.all("remove").eq(["x", "y"]) && form.has("text") && !form.has("none"));
    }
}
