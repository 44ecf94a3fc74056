//! Asks a CA when it wants a certificate to be renewed (RFC 9773).
//!
//! `instant-acme` would log in for this question, which needs no account, and it refuses answers
//! without `Retry-After`.

use std::{ops::Range, time::Duration};

use bytes::Bytes;
use hyper::{Method, Response};
use instant_acme::{CertificateIdentifier, Error};
use jiff::Timestamp;
use ppsw_client::https::Call;
use ppsw_proto::control as pb;
use serde_json::Value;
use x509_parser::prelude::{FromDer as _, ParsedExtension, X509Certificate};

use super::{
    AcmeError,
    transport::{checked_url, json_or_error, retry_after},
};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RenewalInfo {
    /// The period in which to renew, in Unix milliseconds. It is never empty.
    pub(crate) window_ms: Range<u64>,
    pub(crate) retry_after: Option<Duration>,
}

/// Identifies a certificate by its issuer's key identifier and its serial number.
pub(super) fn identifier(issued: &pb::IssuedCertificate) -> Option<CertificateIdentifier<'static>> {
    let (_, fields) = X509Certificate::from_der(issued.chain.first()?).ok()?;
    let authority =
        fields.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
            _ => None,
        })?;
    Some(CertificateIdentifier::new(authority.0.into(), fields.raw_serial().into()))
}

/// Fetches the renewal window of `issued`. Returns `None` if the CA offers none, or if the
/// certificate cannot be identified.
pub(crate) async fn renewal_info(
    web: &dyn Call,
    settings: &pb::AcmeSettings,
    issued: &pb::IssuedCertificate,
) -> Result<Option<RenewalInfo>, AcmeError> {
    let Some(id) = identifier(issued) else { return Ok(None) };
    let directory = json_or_error(&get(web, &settings.directory, &settings.ca_pem).await?)?;
    let Some(base) = directory["renewalInfo"].as_str() else { return Ok(None) };

    let url = format!("{}/{id}", base.trim_end_matches('/'));
    let response = get(web, &url, &settings.ca_pem).await?;
    let info = json_or_error(&response)?;
    let window_ms = parse_window(&info["suggestedWindow"])
        .ok_or(Error::Str("a suggested window that starts before it ends"))?;
    Ok(Some(RenewalInfo { window_ms, retry_after: retry_after(&response) }))
}

fn parse_window(window: &Value) -> Option<Range<u64>> {
    let start = parse_time_ms(&window["start"])?;
    let end = parse_time_ms(&window["end"])?;
    if start < end { Some(start..end) } else { None }
}

fn parse_time_ms(value: &Value) -> Option<u64> {
    let time: Timestamp = value.as_str()?.parse().ok()?;
    Some(u64::try_from(time.as_millisecond()).unwrap_or(0))
}

async fn get(web: &dyn Call, url: &str, ca_pem: &str) -> Result<Response<Vec<u8>>, Error> {
    let url = checked_url(url)?;
    let response = web.call(Method::GET, &url, &[], Bytes::new(), ca_pem).await;
    response.map_err(|error| Error::Other(error.into()))
}
