//! Sends the requests of `instant-acme` with our HTTPS client, and checks the responses.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt as _, Full};
use hyper::{Method, Request, Response, StatusCode, Uri, header};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use ppsw_control::https::Url;
use serde_json::Value;
use tokio::time::sleep;

use super::registration::Registration;
use crate::client::https::{Call, FetchError};

/// Repetitions of a request while the CA is unavailable.
const RETRIES_MAX: u32 = 5;

const PAUSE_SECONDS_MAX: u64 = 60;

#[derive(Clone)]
pub(super) struct Transport {
    pub(super) web: Arc<dyn Call>,
    pub(super) ca_pem: String,
    pub(super) registration: Option<Arc<Registration>>,
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        Box::pin(self.clone().send(request))
    }
}

impl Transport {
    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Error> {
        let (head, body) = request.into_parts();
        let url = checked_url(&head.uri.to_string())?;
        let Ok(body) = body.collect().await;
        let mut body = body.to_bytes();
        if let Some(replacement) = self.registration.and_then(|it| it.replace(&body)) {
            body = replacement?.to_string().into();
        }
        let field = (!body.is_empty()).then_some((header::CONTENT_TYPE, "application/jose+json"));
        let mut retries = 0;
        loop {
            let method = head.method.clone();
            let sent = self.web.call(method, &url, field.as_slice(), body.clone(), &self.ca_pem);
            let response = sent.await.map_err(|error| Error::Other(error.into()))?;
            if response.status() != StatusCode::SERVICE_UNAVAILABLE || retries == RETRIES_MAX {
                return checked_response(&head.method, response);
            }
            // If the CA has used up the nonce, it refuses the copy, and the library signs again.
            sleep(Duration::from_secs(pause_seconds(&response).max(1 << retries))).await;
            retries += 1;
        }
    }
}

/// Parses a URL. The library panics if that of the directory or of nonces is not a [`Uri`].
pub(super) fn checked_url(text: &str) -> Result<Url, Error> {
    let url = Url::parse(text).ok().filter(|_| text.parse::<Uri>().is_ok());
    url.ok_or(Error::Str("a valid URL that begins with https://"))
}

fn checked_response(
    method: &Method,
    mut response: Response<Vec<u8>>,
) -> Result<BytesResponse, Error> {
    let status = response.status();
    let content: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    if status.is_success() {
        // The library takes a nonce only with this status, which RFC 8555 merely recommends.
        *response.status_mut() = StatusCode::OK;
    } else if !content["type"].is_string() {
        return Err(Error::Other(FetchError::Status(status.to_string()).into()));
    } else if method != Method::POST {
        return Err(Error::Api(serde_json::from_value(content)?));
    }
    if method == Method::GET {
        checked_url(content["newNonce"].as_str().ok_or("a directory")?)?;
    }
    // The library adds this to the time without checking for overflow.
    let pause = pause_seconds(&response);
    response.headers_mut().insert(header::RETRY_AFTER, pause.into());
    Ok(response.map(Full::<Bytes>::from).into())
}

fn pause_seconds(response: &Response<Vec<u8>>) -> u64 {
    let value = response.headers().get(header::RETRY_AFTER);
    let seconds = value.and_then(|value| value.to_str().ok()?.parse().ok());
    seconds.unwrap_or(1).clamp(1, PAUSE_SECONDS_MAX)
}
