//! The files that strangers fetch from any node: answers to the challenges of CAs, and MTA-STS
//! policies.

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

type Current = watch::Receiver<Arc<Configuration>>;

/// Answers challenges of the type `http-01` (RFC 8555 §8.3).
pub fn challenges(plane: &Plane) -> Router {
    let path = "/.well-known/acme-challenge/{token}";
    Router::new().route(path, get(challenge)).with_state(plane.certificates())
}

/// Serves the policies of the table `mta_sts` (RFC 8461 §3.3).
pub fn mta_sts(configuration: Current) -> Router {
    Router::new().route("/.well-known/mta-sts.txt", get(policy)).with_state(configuration)
}

fn host(headers: &HeaderMap) -> Option<String> {
    let authority: Authority = headers.get(header::HOST)?.to_str().ok()?.parse().ok()?;
    Some(authority.host().trim_end_matches('.').to_ascii_lowercase())
}

/// The answer names our account and is of no use to any other. So a node need not know the tokens
/// of the leader's order.
async fn challenge(
    State(store): State<CertificateStore>,
    Path(token): Path<String>,
    headers: HeaderMap,
) -> Result<String, StatusCode> {
    let is_token = token.len() <= TOKEN_BYTES_MAX
        && token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let host = host(&headers).filter(|_| is_token).ok_or(StatusCode::NOT_FOUND)?;
    let all = store.all();
    let mut renewals = all.values().filter_map(|it| it.acme.as_ref());
    let acme = renewals.find(|it| it.settings.as_ref().is_some_and(|it| it.names.contains(&host)));
    let acme = acme.ok_or(StatusCode::NOT_FOUND)?;
    Ok(format!("{token}.{}", thumbprint(&acme.account_public_key)))
}

/// Returns the thumbprint (RFC 7638) of an uncompressed point of P-256. The library would need the
/// private key for this.
fn thumbprint(public_key: &[u8]) -> String {
    let [x, y] =
        [1..33, 33..65].map(|at| BASE64URL_NOPAD.encode(public_key.get(at).unwrap_or(&[])));
    let text = format!(r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#);
    BASE64URL_NOPAD.encode(digest(&SHA256, text.as_bytes()).as_ref())
}

async fn policy(
    State(current): State<Current>,
    headers: HeaderMap,
) -> Result<String, (StatusCode, &'static str)> {
    let configuration = Arc::clone(&current.borrow());
    let host = host(&headers).unwrap_or_default();
    let entry =
        host.strip_prefix("mta-sts.").and_then(|it| configuration.tables().get(sts::TABLE, it));
    let entry = entry.ok_or((StatusCode::NOT_FOUND, "This domain has no MTA-STS policy.\n"))?;
    // A push refuses such an entry, but a stored version may have one.
    let invalid = "The entry of this domain in the table mta_sts is not valid.\n";
    sts::policy_text(entry).map_err(|_| (StatusCode::INTERNAL_SERVER_ERROR, invalid))
}
