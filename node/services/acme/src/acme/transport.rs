//! Sends the requests of `instant-acme` with our HTTPS client, and checks the responses.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt as _, Full};
use hyper::{Method, Request, Response, StatusCode, Uri, header};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use jiff::fmt::rfc2822::DateTimeParser;
use ppsw_base::{Clock as _, SystemClock};
use ppsw_client::https::{Call, FetchError};
use ppsw_interface::https::Url;
use serde_json::Value;
use tokio::time::sleep;

use super::registration::Registration;

/// Repetitions of a request while the CA is unavailable.
const RETRIES_MAX: u32 = 5;

/// Longest pause within an attempt. Other certificates wait for that attempt to end.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// With a longer `Retry-After`, one faulty response could let a certificate expire.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(24 * 3600);

/// The CA is overloaded or broken, or limits our rate. This says nothing about the order.
#[derive(Debug, thiserror::Error)]
#[error("the CA answered {status}{detail}")]
pub(super) struct Busy {
    status: StatusCode,
    detail: String,
    pub(super) retry_after: Option<Duration>,
}

/// The HTTP client that `instant-acme` (called "the library" below) is given.
#[derive(Clone)]
pub(super) struct Transport {
    pub(super) web: Arc<dyn Call>,
    pub(super) ca_pem: String,
    /// If set, this rewrites the request for a new account, to add what the library leaves out.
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
    /// Sends a request, and repeats it a few times while the CA asks for a short pause.
    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Error> {
        let (head, body) = request.into_parts();
        let url = checked_url(&head.uri.to_string())?;
        let Ok(body) = body.collect().await;
        let mut body = body.to_bytes();
        if let Some(replacement) =
            self.registration.and_then(|registration| registration.replace(&body))
        {
            body = replacement?.to_string().into();
        }
        let headers: &[_] =
            if body.is_empty() { &[] } else { &[(header::CONTENT_TYPE, "application/jose+json")] };

        let mut retries = 0;
        loop {
            let method = head.method.clone();
            let sent = self.web.call(method, &url, headers, body.clone(), &self.ca_pem);
            let response = sent.await.map_err(|error| Error::Other(error.into()))?;
            let pause = pause_before_retry(&response);
            let Some(pause) = pause.filter(|pause| *pause <= PAUSE_MAX && retries < RETRIES_MAX)
            else {
                return checked_response(&head.method, response).await;
            };
            // If the CA has used up the nonce, it refuses the copy, and the library signs again.
            sleep(pause.max(Duration::from_secs(1 << retries))).await;
            retries += 1;
        }
    }
}

/// Returns how long to wait before repeating a request, or `None` if it is not to be repeated.
fn pause_before_retry(response: &Response<Vec<u8>>) -> Option<Duration> {
    match response.status() {
        StatusCode::SERVICE_UNAVAILABLE => Some(retry_after(response).unwrap_or_default()),
        StatusCode::TOO_MANY_REQUESTS => retry_after(response),
        _ => None,
    }
}

/// Parses a URL. The library panics if that of the directory or of nonces is not a [`Uri`].
pub(super) fn checked_url(text: &str) -> Result<Url, Error> {
    let url = Url::parse(text).ok().filter(|_| text.parse::<Uri>().is_ok());
    url.ok_or(Error::Str("a valid URL that begins with https://"))
}

/// Returns the JSON in a response, or the error that it reports.
pub(super) fn json_or_error(response: &Response<Vec<u8>>) -> Result<Value, Error> {
    let status = response.status();
    let content: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    if status.is_success() {
        Ok(content)
    } else if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
        let detail = content["detail"].as_str().map(|text| format!(": {text}")).unwrap_or_default();
        Err(Error::Other(Busy { status, detail, retry_after: retry_after(response) }.into()))
    } else if content["type"].is_string() {
        Err(Error::Api(serde_json::from_value(content)?))
    } else {
        Err(Error::Other(FetchError::Status(status.to_string()).into()))
    }
}

/// Checks a response, and adapts it where the library would mishandle it.
async fn checked_response(
    method: &Method,
    mut response: Response<Vec<u8>>,
) -> Result<BytesResponse, Error> {
    let mut pause = retry_after(&response).unwrap_or_default().min(PAUSE_MAX);
    match json_or_error(&response) {
        Ok(content) => {
            // The library takes a nonce only with this status, which RFC 8555 merely recommends.
            *response.status_mut() = StatusCode::OK;
            // Only the directory is fetched with GET.
            if method == Method::GET {
                checked_url(content["newNonce"].as_str().ok_or("a directory")?)?;
            }
            // The library would not wait after the request that finalizes an order.
            if content["status"] == "processing" && content["finalize"].is_string() {
                sleep(pause).await;
                pause = Duration::ZERO;
            }
        }
        // The library needs the nonce in this response.
        Err(Error::Api(_)) if method == Method::POST => {}
        Err(error) => return Err(error),
    }

    // Pass on a bounded pause, because the library adds it to the current time without checking
    // for overflow.
    response.headers_mut().insert(header::RETRY_AFTER, pause.as_secs().max(1).into());
    Ok(response.map(Full::<Bytes>::from).into())
}

/// Reads `Retry-After`, which has seconds or a date (RFC 9110 §10.2.3).
pub(super) fn retry_after(response: &Response<Vec<u8>>) -> Option<Duration> {
    let text = response.headers().get(header::RETRY_AFTER)?.to_str().ok()?.trim();
    let pause = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let date = DateTimeParser::new().parse_timestamp(text).ok()?;
            let date_ms = u64::try_from(date.as_millisecond()).ok()?;
            Duration::from_millis(date_ms.saturating_sub(SystemClock.now().0))
        }
    };
    Some(pause.min(RETRY_AFTER_MAX))
}
