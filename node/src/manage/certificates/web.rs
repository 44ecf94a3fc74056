//! The files that strangers fetch from any node: answers to the challenges of CAs, and MTA-STS policies.

use std::sync::Arc;

use axum::{
    Router,
    extract::{Path, State},
    http::{HeaderMap, StatusCode, header, uri::Authority},
    routing::get,
};
use ppsw_control::{Plane, secrets::certificates::CertificateStore};
use ppsw_mail::smtp::address::is_domain;
use ppsw_policy::Configuration;
use tokio::sync::watch;

use super::jws::thumbprint;

/// Longest token of a challenge. Usual ones have 43 characters.
const TOKEN_BYTES_MAX: usize = 256;

/// The table with the MTA-STS policy of each domain.
const STS_TABLE: &str = "mta_sts";

/// Seconds for which senders keep a policy, unless its entry has another value: a week.
const MAX_AGE: u32 = 604_800;

/// Highest `max_age` (RFC 8461 §3.2).
const MAX_AGE_MAX: u32 = 31_557_600;

type Current = watch::Receiver<Arc<Configuration>>;

/// Answers challenges of the type `http-01` (RFC 8555 §8.3).
pub(crate) fn challenges(plane: &Plane) -> Router {
    let path = "/.well-known/acme-challenge/{token}";
    Router::new().route(path, get(challenge)).with_state(plane.certificates())
}

/// Serves the policies of the table `mta_sts` (RFC 8461 §3.3).
pub(crate) fn mta_sts(configuration: Current) -> Router {
    Router::new().route("/.well-known/mta-sts.txt", get(policy)).with_state(configuration)
}

fn host(headers: &HeaderMap) -> Option<String> {
    let authority: Authority = headers.get(header::HOST)?.to_str().ok()?.parse().ok()?;
    Some(authority.host().trim_end_matches('.').to_ascii_lowercase())
}

/// The answer names our account and is of no use to any other. So a node need not know the tokens of the leader's order.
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

async fn policy(
    State(current): State<Current>,
    headers: HeaderMap,
) -> Result<String, (StatusCode, &'static str)> {
    let configuration = Arc::clone(&current.borrow());
    let host = host(&headers).unwrap_or_default();
    let entry =
        host.strip_prefix("mta-sts.").and_then(|it| configuration.tables().get(STS_TABLE, it));
    let entry = entry.ok_or((StatusCode::NOT_FOUND, "This domain has no MTA-STS policy.\n"))?;
    policy_text(entry).ok_or((
        StatusCode::INTERNAL_SERVER_ERROR,
        "In the table mta_sts, expected enforce, testing or none, followed by the MX hosts.\n",
    ))
}

/// Turns an entry such as `enforce mx.example.org max_age=86400` into a policy. Returns `None` if it is not valid.
fn policy_text(entry: &str) -> Option<String> {
    let mut words = entry.split([' ', '\t', ',']).filter(|word| !word.is_empty());
    let mode = words.next().filter(|mode| ["enforce", "testing", "none"].contains(mode))?;
    let (mut hosts, mut max_age) = (Vec::new(), MAX_AGE);
    for word in words {
        let host = word.trim_end_matches('.');
        if let Some(seconds) = word.strip_prefix("max_age=") {
            max_age = seconds.parse::<u32>().ok().filter(|seconds| *seconds <= MAX_AGE_MAX)?;
        } else if host.is_ascii() && is_domain(host.strip_prefix("*.").unwrap_or(host)) {
            hosts.push(format!("mx: {host}\r\n"));
        } else {
            return None;
        }
    }
    let text =
        format!("version: STSv1\r\nmode: {mode}\r\n{}max_age: {max_age}\r\n", hosts.concat());
    (mode == "none" || !hosts.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_become_policies() {
        assert_eq!(
            policy_text("enforce a.example., *.b.example max_age=60").unwrap(),
            "version: STSv1\r\nmode: enforce\r\nmx: a.example\r\nmx: *.b.example\r\nmax_age: 60\r\n"
        );
        assert!(policy_text("none").is_some());
        for wrong in ["", "enforce", "a.example", "testing a.example max_age=1w", "testing a/b"] {
            assert_eq!(policy_text(wrong), None, "{wrong}");
        }
    }
}
