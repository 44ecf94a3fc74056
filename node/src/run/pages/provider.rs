//! Sends the web pages' requests to the OpenID provider with the node's HTTPS client.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use hyper::{Method, Response, header, header::HeaderName};
use ppsw_client::https::{Call as _, Fetch as _, FetchLimits, Fetched, HttpsFetcher, Source};
use ppsw_interface::https::{Password, Url};
use ppsw_web::Web;

/// The limits are tight, because a user is waiting and the responses are small.
const FETCH_LIMITS: FetchLimits = FetchLimits {
    connect_timeout: Duration::from_secs(10),
    total_timeout: Duration::from_secs(20),
    bytes_max: 1 << 20,
};

/// An HTTPS client for the requests to the OpenID provider.
pub(super) struct ProviderWeb {
    fetcher: HttpsFetcher,
    /// The certificates from `oidc_ca_file`, or an empty string if that is not set.
    ca_pem: String,
}

impl ProviderWeb {
    pub(super) fn new(web: &HttpsFetcher, ca_pem: String) -> Self {
        Self { fetcher: web.with_limits(FETCH_LIMITS), ca_pem }
    }

    async fn call(
        &self,
        method: Method,
        url: &str,
        headers: &[(HeaderName, &str)],
        content: Bytes,
    ) -> Result<Response<Vec<u8>>, String> {
        let url = Url::parse(url)?;
        let response = self.fetcher.call(method, &url, headers, content, &self.ca_pem).await;
        response.map_err(|error| format!("{url}: {error}"))
    }
}

#[async_trait]
impl Web for ProviderWeb {
    async fn get(
        &self,
        url: &str,
        authorization: Option<&str>,
    ) -> Result<Response<Vec<u8>>, String> {
        // A request with a token follows no redirects, which could leak it to another host.
        if let Some(authorization) = authorization {
            let headers = [(header::AUTHORIZATION, authorization)];
            return self.call(Method::GET, url, &headers, Bytes::new()).await;
        }

        let source = Source {
            url: Url::parse(url)?,
            user: String::new(),
            password: Password::new(String::new()),
            ca_pem: self.ca_pem.clone(),
        };
        match self.fetcher.fetch(&source, None).await {
            Ok(Fetched::File { content, .. }) => Ok(Response::new(content)),
            Ok(Fetched::NotModified) => Err(format!("{url}: no content")),
            Err(error) => Err(format!("{url}: {error}")),
        }
    }

    async fn send_form(
        &self,
        url: &str,
        form: &str,
        authorization: Option<&str>,
    ) -> Result<Response<Vec<u8>>, String> {
        let mut headers = vec![(header::CONTENT_TYPE, "application/x-www-form-urlencoded")];
        headers.extend(authorization.map(|value| (header::AUTHORIZATION, value)));
        let form = Bytes::copy_from_slice(form.as_bytes());
        self.call(Method::POST, url, &headers, form).await
    }
}
