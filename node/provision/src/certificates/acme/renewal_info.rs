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
use x509_parser::prelude::{FromDer as _, ParsedExtension, X509Certificate};

use super::{
    AcmeError,
    transport::{checked_url, content, retry_after},
};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RenewalInfo {
    /// This range is never empty.
    pub(crate) window_ms: Range<u64>,
    pub(crate) retry_after: Option<Duration>,
}

pub(super) fn identifier(issued: &pb::IssuedCertificate) -> Option<CertificateIdentifier<'static>> {
    let (_, fields) = X509Certificate::from_der(issued.chain.first()?).ok()?;
    let authority = fields.iter_extensions().find_map(|it| match it.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
        _ => None,
    })?;
    Some(CertificateIdentifier::new(authority.0.into(), fields.raw_serial().into()))
}

/// Returns `None` if the CA offers no renewal information.
pub(crate) async fn renewal_info(
    web: &dyn Call,
    settings: &pb::AcmeSettings,
    issued: &pb::IssuedCertificate,
) -> Result<Option<RenewalInfo>, AcmeError> {
    let Some(id) = identifier(issued) else { return Ok(None) };
    let directory = content(&get(web, &settings.directory, &settings.ca_pem).await?)?;
    let Some(base) = directory["renewalInfo"].as_str() else { return Ok(None) };
    let url = format!("{}/{id}", base.trim_end_matches('/'));
    let response = get(web, &url, &settings.ca_pem).await?;
    let info = content(&response)?;
    let time_ms = |name: &str| {
        let time: Timestamp = info["suggestedWindow"][name].as_str()?.parse().ok()?;
        Some(u64::try_from(time.as_millisecond()).unwrap_or(0))
    };
    match (time_ms("start"), time_ms("end")) {
        (Some(start), Some(end)) if start < end => {
            Ok(Some(RenewalInfo { window_ms: start..end, retry_after: retry_after(&response) }))
        }
        _ => Err(Error::Str("a suggested window that starts before it ends").into()),
    }
}

async fn get(web: &dyn Call, url: &str, ca_pem: &str) -> Result<Response<Vec<u8>>, Error> {
    let url = checked_url(url)?;
    let response = web.call(Method::GET, &url, &[], Bytes::new(), ca_pem).await;
    response.map_err(|error| Error::Other(error.into()))
}
