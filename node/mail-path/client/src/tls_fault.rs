//! The ways in which TLS with another mail server fails.

use std::io;

use rustls::{CertificateError, Error};

use super::dane;

/// Reason why a session has no TLS, or not the TLS that the domain asks for.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TlsFault {
    #[error("required, but not offered by the server")]
    NotOffered,
    /// The server gave this reply instead of 220.
    #[error("after STARTTLS: {0}")]
    Refused(String),
    #[error("the server sent plaintext after its reply to STARTTLS")]
    Injected,
    #[error("the certificate matches none of the TLSA records")]
    NoTlsaMatch,
    #[error("{0}")]
    WrongName(String),
    #[error("{0}")]
    Expired(String),
    #[error("{0}")]
    Untrusted(String),
    /// The handshake failed for another reason.
    #[error("{0}")]
    Handshake(String),
    /// This node cannot verify anybody, for example because it cannot read its CA file.
    #[error("{0}")]
    Local(String),
}

impl From<&Error> for TlsFault {
    fn from(error: &Error) -> Self {
        let text = error.to_string();
        let Error::InvalidCertificate(fault) = error else { return Self::Handshake(text) };
        match fault {
            fault if *fault == dane::NO_MATCH => Self::NoTlsaMatch,
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                Self::WrongName(text)
            }
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                Self::Expired(text)
            }
            CertificateError::UnknownIssuer => Self::Untrusted(text),
            _ => Self::Handshake(text),
        }
    }
}

impl From<io::Error> for TlsFault {
    fn from(error: io::Error) -> Self {
        let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
        match tls {
            Some(tls) => Self::from(tls),
            None => Self::Handshake(error.to_string()),
        }
    }
}
