//! Reads from the server's certificates when they are valid, and for which names.

use ppsw_base::UnixMs;
use ppsw_proto::control::CertificateInfo;
use rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
};
use x509_parser::prelude::{FromDer, X509Certificate};

/// The period and the names for which a certificate is valid.
#[derive(Clone, Debug)]
pub(super) struct Validity {
    not_before: UnixMs,
    not_after: UnixMs,
    subject: String,
    /// Whether the certificate covers the host name that was passed to [`Self::of`].
    matches_host_name: bool,
}

impl Validity {
    /// Reads the certificate for the host `name`. One that cannot be parsed counts as expired.
    pub(super) fn of(der: &CertificateDer<'_>, name: &str) -> Self {
        let matches_host_name = ParsedCertificate::try_from(der).is_ok_and(|certificate| {
            ServerName::try_from(name)
                .is_ok_and(|name| verify_server_name(&certificate, &name).is_ok())
        });
        let Ok((_, certificate)) = X509Certificate::from_der(der) else {
            // The expiry is 1 rather than 0, which stands for a missing certificate.
            return Self {
                not_before: UnixMs(0),
                not_after: UnixMs(1),
                subject: String::new(),
                matches_host_name,
            };
        };

        let period = certificate.validity();
        let common_name = certificate.subject().iter_common_name().find_map(|cn| cn.as_str().ok());
        Self {
            not_before: from_unix_seconds(period.not_before.timestamp()),
            not_after: from_unix_seconds(period.not_after.timestamp()),
            subject: common_name.unwrap_or_default().chars().filter(|c| !c.is_control()).collect(),
            matches_host_name,
        }
    }

    /// Describes the certificate of a personality.
    pub(super) fn describe_server(&self, name: &str, now: UnixMs) -> CertificateInfo {
        let problem = if self.not_after <= now {
            // The reader of the report detects an expired certificate by `expires_ms`.
            String::new()
        } else if now < self.not_before {
            format!(
                "the certificate of {name} is not valid yet: is the clock of this machine right?"
            )
        } else if !self.matches_host_name {
            format!(
                "the certificate of {name} is for other names, so clients refuse it: {name}.pem needs this DNS name"
            )
        } else {
            String::new()
        };
        info("smtp", name, self.not_after, problem)
    }

    /// Describes a CA that signs certificates of clients.
    pub(super) fn describe_client_ca(&self) -> CertificateInfo {
        info("clients", &self.subject, self.not_after, String::new())
    }
}

/// Describes a certificate that should be there.
pub(super) fn describe_missing(name: &str, problem: String) -> CertificateInfo {
    info("smtp", name, UnixMs(0), problem)
}

fn info(kind: &str, name: &str, expires: UnixMs, problem: String) -> CertificateInfo {
    CertificateInfo { kind: kind.to_owned(), name: name.to_owned(), expires_ms: expires.0, problem }
}

fn from_unix_seconds(seconds: i64) -> UnixMs {
    UnixMs(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))
}

#[cfg(test)]
mod tests {
    use ppsw_control::expiry;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn time_and_name_are_checked() {
        let mut params = CertificateParams::new(["*.example.org".to_owned()]).unwrap();
        params.not_before = date_time_ymd(2026, 1, 1);
        params.not_after = date_time_ymd(2026, 12, 31);
        let made = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let day = |day: u64| UnixMs(1_767_225_600_000 + day * 86_400_000);
        let told = |name: &str, now: UnixMs| {
            let info = Validity::of(made.der(), name).describe_server(name, now);
            expiry::warning(&info, now).unwrap_or_default()
        };
        assert_eq!(told("mx.example.org", day(1)), "");
        for (name, now, expected) in [
            ("mx.example.org", day(400), "the certificate of mx.example.org has expired"),
            ("mx.example.com", day(400), "has expired"),
            ("mx.example.org", day(350), "expires in 14 days"),
            ("mx.example.org", UnixMs(0), "is not valid yet"),
            ("mx.example.com", day(1), "is for other names"),
            ("a.b.example.org", day(1), "is for other names"),
        ] {
            assert!(told(name, now).contains(expected), "{name}: {}", told(name, now));
        }
        let garbage =
            Validity::of(&CertificateDer::from(vec![1, 2]), "x").describe_server("x", day(1));
        assert!(expiry::warning(&garbage, day(1)).is_some());
    }
}
