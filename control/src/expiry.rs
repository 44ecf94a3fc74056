//! Warnings about certificates that expire or are wrong, for `ppswctl status` and the status page.

use std::time::Duration;

use ppsw_base::UnixMs;
use ppsw_proto::control::{CertificateInfo, StatusReply};

/// How early an expiry is reported. The alert `PpswCertificateExpires` uses the same time.
const NOTICE: Duration = Duration::from_secs(30 * 24 * 3600);

/// Returns what is wrong with a certificate, or will soon be.
#[must_use]
pub fn warning(info: &CertificateInfo, now: UnixMs) -> Option<String> {
    if !info.problem.is_empty() {
        return Some(info.problem.clone());
    }
    let expires = UnixMs(info.expires_ms);
    if !needs_replacing(info) || expires > now.plus(NOTICE) {
        return None;
    }

    let what = subject(info);
    if expires <= now {
        return Some(format!("{what} has expired"));
    }
    let days = expires.since(now).as_secs() / (24 * 3600);
    Some(match days {
        0 => format!("{what} expires today"),
        1 => format!("{what} expires in 1 day"),
        days => format!("{what} expires in {days} days"),
    })
}

/// Whether somebody must act before a certificate expires. Those from ACME may never be valid for
/// much longer than [`NOTICE`], so they count only while their renewal has a problem.
pub(crate) fn needs_replacing(info: &CertificateInfo) -> bool {
    info.expires_ms > 0 && (info.kind != "acme" || !info.problem.is_empty())
}

/// Names a certificate.
#[must_use]
pub fn subject(info: &CertificateInfo) -> String {
    let name = &info.name;
    match info.kind.as_str() {
        "ca" => "the CA of the cluster".to_owned(),
        "clients" => format!("the CA {name} in clients.pem"),
        "credential" => format!("the credential {name}"),
        "domain" => format!("the CA file for the aliases of {name}"),
        _ => format!("the certificate of {name}"),
    }
}

/// Returns all certificates, with the names of operators removed. One that belongs to a single node
/// comes with that node's number, unless its name contains the number already.
pub fn public_certificates(
    status: &StatusReply,
) -> impl Iterator<Item = (Option<u64>, CertificateInfo)> + '_ {
    let reports = status.nodes.iter().filter_map(|node| node.report.as_ref());
    let of_nodes = reports.flat_map(|report| {
        report.certificates.iter().map(|info| {
            let node = if info.kind == "node" { None } else { Some(report.node) };
            (node, info.clone())
        })
    });
    let shared = status.certificates.iter().map(|info| {
        let name = if info.kind == "credential" { "of an operator" } else { info.name.as_str() };
        (None, CertificateInfo { name: name.to_owned(), ..info.clone() })
    });
    of_nodes.chain(shared)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_come_a_month_ahead() {
        const DAY: u64 = 24 * 3600 * 1000;
        let info = |kind: &str, expires_ms| CertificateInfo {
            kind: kind.to_owned(),
            name: "anna".to_owned(),
            expires_ms,
            problem: String::new(),
        };
        let now = UnixMs(100 * DAY);
        for (expires, expected) in [
            (0, None),
            (131 * DAY, None),
            (129 * DAY, Some("the credential anna expires in 29 days")),
            (101 * DAY, Some("the credential anna expires in 1 day")),
            (100 * DAY + 1, Some("the credential anna expires today")),
            (100 * DAY, Some("the credential anna has expired")),
        ] {
            assert_eq!(warning(&info("credential", expires), now).as_deref(), expected);
        }
        assert_eq!(warning(&info("acme", 120 * DAY), now), None);
        let wrong = CertificateInfo { problem: "no key".to_owned(), ..info("smtp", 0) };
        assert_eq!(warning(&wrong, now).as_deref(), Some("no key"));
    }
}
