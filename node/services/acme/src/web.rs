//! The public files that every node serves: answers to ACME challenges, and MTA-STS policies.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use axum::{
    Router,
    extract::{Path, State},
    http::{HeaderMap, StatusCode, header, uri::Authority},
    routing::get,
};
use data_encoding::BASE64URL_NOPAD;
use ppsw_control::{Plane, secrets::certificates::CertificateStore};
use ppsw_policy::{Configuration, sts};
use tokio::sync::watch;

/// Longest token of a challenge. Usual ones have 43 characters.
const TOKEN_BYTES_MAX: usize = 256;

type ConfigurationWatch = watch::Receiver<Arc<Configuration>>;

/// Answers challenges of the type `http-01` (RFC 8555 §8.3).
pub fn challenges(plane: &Plane) -> Router {
    let path = "/.well-known/acme-challenge/{token}";
    Router::new().route(path, get(challenge)).with_state(plane.certificates())
}

/// Serves the policies of the table `mta_sts` (RFC 8461 §3.3).
pub fn mta_sts(configuration: ConfigurationWatch) -> Router {
    Router::new().route("/.well-known/mta-sts.txt", get(policy)).with_state(configuration)
}

fn host(headers: &HeaderMap) -> Option<String> {
    let authority: Authority = headers.get(header::HOST)?.to_str().ok()?.parse().ok()?;
    Some(authority.host().trim_end_matches('.').to_ascii_lowercase())
}

/// Answers any well-formed token for one of our names. The answer is valid only for our own ACME
/// account, so a node does not need to know the tokens of the leader's order.
async fn challenge(
    State(store): State<CertificateStore>,
    Path(token): Path<String>,
    headers: HeaderMap,
) -> Result<String, StatusCode> {
    let is_token = token.len() <= TOKEN_BYTES_MAX
        && token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if !is_token {
        return Err(StatusCode::NOT_FOUND);
    }

    let host = host(&headers).ok_or(StatusCode::NOT_FOUND)?;
    let all = store.all();
    for acme in all.values().filter_map(|certificate| certificate.acme.as_ref()) {
        if acme.settings.as_ref().is_some_and(|settings| settings.names.contains(&host)) {
            return Ok(format!("{token}.{}", thumbprint(&acme.account_public_key)));
        }
    }
    Err(StatusCode::NOT_FOUND)
}

/// Returns the thumbprint (RFC 7638) of an uncompressed point of P-256. `instant-acme` would need
/// the private key for this.
fn thumbprint(public_key: &[u8]) -> String {
    // A tag byte is followed by two coordinates of 32 bytes.
    let x = BASE64URL_NOPAD.encode(public_key.get(1..33).unwrap_or(&[]));
    let y = BASE64URL_NOPAD.encode(public_key.get(33..65).unwrap_or(&[]));
    let text = format!(r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#);
    BASE64URL_NOPAD.encode(digest(&SHA256, text.as_bytes()).as_ref())
}

async fn policy(
    State(current): State<ConfigurationWatch>,
    headers: HeaderMap,
) -> Result<String, (StatusCode, &'static str)> {
    let configuration = Arc::clone(&current.borrow());
    let host = host(&headers).unwrap_or_default();
    let entry = host
        .strip_prefix("mta-sts.")
        .and_then(|domain| configuration.tables().get(sts::TABLE, domain));
    let entry = entry.ok_or((StatusCode::NOT_FOUND, "This domain has no MTA-STS policy.\n"))?;
    // An invalid entry is refused when tables are pushed, but one may be stored already.
    let invalid = "The entry of this domain in the table mta_sts is not valid.\n";
    sts::policy_text(entry).map_err(|_| (StatusCode::INTERNAL_SERVER_ERROR, invalid))
}
