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
    from: UnixMs,
    until: UnixMs,
    subject: String,
    /// Whether it is for the name of its personality.
    is_for_name: bool,
}

impl Validity {
    /// Reads the certificate for the host `name`. One that cannot be parsed counts as expired.
    pub(super) fn of(der: &CertificateDer<'_>, name: &str) -> Self {
        let is_for_name = ParsedCertificate::try_from(der).is_ok_and(|certificate| {
            ServerName::try_from(name)
                .is_ok_and(|name| verify_server_name(&certificate, &name).is_ok())
        });
        let Ok((_, certificate)) = X509Certificate::from_der(der) else {
            return Self { from: UnixMs(0), until: UnixMs(1), subject: String::new(), is_for_name };
        };

        let period = certificate.validity();
        let common_name = certificate.subject().iter_common_name().find_map(|cn| cn.as_str().ok());
        Self {
            from: from_unix_seconds(period.not_before.timestamp()),
            until: from_unix_seconds(period.not_after.timestamp()),
            subject: common_name.unwrap_or_default().chars().filter(|c| !c.is_control()).collect(),
            is_for_name,
        }
    }

    /// Describes the certificate of a personality.
    pub(super) fn of_server(&self, name: &str, now: UnixMs) -> CertificateInfo {
        let problem = if self.until <= now {
            // The reader of the report detects an expired certificate by `expires_ms`.
            String::new()
        } else if now < self.from {
            format!(
                "the certificate of {name} is not valid yet: is the clock of this machine right?"
            )
        } else if !self.is_for_name {
            format!(
                "the certificate of {name} is for other names, so clients refuse it: {name}.pem needs this DNS name"
            )
        } else {
            String::new()
        };
        info("smtp", name, self.until, problem)
    }

    /// Describes a CA that signs certificates of clients.
    pub(super) fn of_clients(&self) -> CertificateInfo {
        info("clients", &self.subject, self.until, String::new())
    }
}

/// Describes a certificate that should be there.
pub(super) fn missing(name: &str, problem: String) -> CertificateInfo {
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
            let info = Validity::of(made.der(), name).of_server(name, now);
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
        let garbage = Validity::of(&CertificateDer::from(vec![1, 2]), "x").of_server("x", day(1));
        assert!(expiry::warning(&garbage, day(1)).is_some());
    }
}
