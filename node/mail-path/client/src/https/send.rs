//! Requests that carry a document or a form.
//!
//! The three kinds differ in what they return. [`HttpsFetcher::post`] returns the body, and
//! requires status 200. [`SendForm`] returns any status with its body, and [`Call`] adds the header
//! fields. None of them follows redirections.

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Method, Request, Response,
    body::Incoming,
    header::{self, HeaderName},
};
use ppsw_interface::https::Url;
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::{Connection, FetchError, Fetched, HttpsFetcher, add_common_headers, request_path};
use crate::traits::{FormAnswer, SendForm};

#[async_trait]
impl SendForm for HttpsFetcher {
    async fn send_form(&self, url: &str, form: &str, ca_pem: &str) -> Result<FormAnswer, String> {
        let url = Url::parse(url)?;
        let deadline = Instant::now() + self.fetch_limits.total_timeout;
        let fields = [
            (header::CONTENT_TYPE, "application/x-www-form-urlencoded"),
            (header::ACCEPT, "application/json"),
        ];
        let form = Bytes::copy_from_slice(form.as_bytes());
        let answer = async {
            let (_connection, response) =
                self.connect_and_send(Method::POST, &url, &fields, form, ca_pem, deadline).await?;
            let status = response.status();
            let content = Zeroizing::new(self.read_body(response, deadline).await?);
            Ok(FormAnswer { status, content })
        };
        answer.await.map_err(|error: FetchError| format!("{url}: {error}"))
    }
}

impl HttpsFetcher {
    /// Sends a document, and returns the answer. Trusts the CAs in `ca_pem`, or the public ones if
    /// it is empty.
    pub async fn post(
        &self,
        url: &str,
        media_type: &str,
        content: Bytes,
        ca_pem: &str,
    ) -> Result<Vec<u8>, String> {
        let fields = [(header::CONTENT_TYPE, media_type)];
        let url = Url::parse(url)?;
        let deadline = Instant::now() + self.fetch_limits.total_timeout;
        let answer = async {
            let (_connection, response) = self
                .connect_and_send(Method::POST, &url, &fields, content, ca_pem, deadline)
                .await?;
            self.read_response(response, None, deadline).await
        };
        match answer.await {
            Ok(Fetched::File { content, .. }) => Ok(content),
            Ok(Fetched::NotModified) => Err(format!("{url}: no content")),
            Err(error) => Err(format!("{url}: {error}")),
        }
    }

    /// Sends a request, and returns the status of the answer without reading its body.
    pub async fn status_of(
        &self,
        method: Method,
        url: &Url,
        fields: &[(HeaderName, &str)],
        content: Bytes,
        ca_pem: &str,
    ) -> Result<hyper::StatusCode, FetchError> {
        let deadline = Instant::now() + self.fetch_limits.total_timeout;
        let (_, response) =
            self.connect_and_send(method, url, fields, content, ca_pem, deadline).await?;
        Ok(response.status())
    }

    /// Sends a request over a new connection. The caller must keep the returned connection until it
    /// has read the body, because dropping it closes the socket.
    async fn connect_and_send(
        &self,
        method: Method,
        url: &Url,
        fields: &[(HeaderName, &str)],
        content: Bytes,
        ca_pem: &str,
        deadline: Instant,
    ) -> Result<(Connection, Response<Incoming>), FetchError> {
        let tls = self.tls_config_for(ca_pem)?;
        let mut connection = self.connect(url.as_url(), &tls, deadline).await?;
        let mut request = Request::builder().method(method).uri(request_path(url.as_url()));
        for (name, value) in fields {
            request = request.header(name, *value);
        }
        let request = add_common_headers(request, url.as_url())
            .body(Full::from(content))
            .map_err(|error| FetchError::Unusable(format!("the URL: {error}")))?;
        let response = self.send_request(&mut connection, request, deadline).await?;
        Ok((connection, response))
    }
}

/// Makes HTTPS requests with any method and header fields.
#[async_trait]
pub trait Call: Send + Sync {
    /// Sends a request, and returns the whole response, whatever its status.
    async fn call(
        &self,
        method: Method,
        url: &Url,
        fields: &[(HeaderName, &str)],
        content: Bytes,
        ca_pem: &str,
    ) -> Result<Response<Vec<u8>>, FetchError>;
}

#[async_trait]
impl Call for HttpsFetcher {
    async fn call(
        &self,
        method: Method,
        url: &Url,
        fields: &[(HeaderName, &str)],
        content: Bytes,
        ca_pem: &str,
    ) -> Result<Response<Vec<u8>>, FetchError> {
        let deadline = Instant::now() + self.fetch_limits.total_timeout;
        let (_connection, response) =
            self.connect_and_send(method, url, fields, content, ca_pem, deadline).await?;
        let status = response.status();
        let headers = response.headers().clone();
        let mut buffered_response = Response::new(self.read_body(response, deadline).await?);
        *buffered_response.status_mut() = status;
        *buffered_response.headers_mut() = headers;
        Ok(buffered_response)
    }
}
