//! The kinds of failure that SMTP TLS reports distinguish (RFC 8460 §4.3).

use crate::tls_fault::TlsFault;

/// A result type of a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsResultType {
    NoStartTls,
    WrongName,
    Expired,
    Untrusted,
    Validation,
    Dnssec,
    StsFetch,
    StsInvalid,
    StsCertificate,
}

/// A failure before any session: a policy is not available, or it excludes a host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyFailure {
    pub domain: String,
    /// Empty if the failure concerns all hosts.
    pub host: String,
    pub failure: TlsResultType,
}

impl TlsResultType {
    /// The failures of a domain that announces an MTA-STS policy, but does not provide it.
    pub const WITHOUT_POLICY: [Self; 3] = [Self::StsFetch, Self::StsInvalid, Self::StsCertificate];

    /// Returns the failure of a session, or `None` if the fault is ours.
    pub const fn of_session(fault: &TlsFault) -> Option<Self> {
        Some(match fault {
            TlsFault::NotOffered | TlsFault::Refused(_) => Self::NoStartTls,
            TlsFault::WrongName(_) => Self::WrongName,
            TlsFault::Expired(_) => Self::Expired,
            TlsFault::Untrusted(_) | TlsFault::NoTlsaMatch => Self::Untrusted,
            TlsFault::Injected | TlsFault::Handshake(_) => Self::Validation,
            TlsFault::Local(_) => return None,
        })
    }

    /// Returns the name in reports, which nodes also store and exchange.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoStartTls => "starttls-not-supported",
            Self::WrongName => "certificate-host-mismatch",
            Self::Expired => "certificate-expired",
            Self::Untrusted => "certificate-not-trusted",
            Self::Validation => "validation-failure",
            Self::Dnssec => "dnssec-invalid",
            Self::StsFetch => "sts-policy-fetch-error",
            Self::StsInvalid => "sts-policy-invalid",
            Self::StsCertificate => "sts-webpki-invalid",
        }
    }
}
