//! Checks that the files of an operator's credential fit together. If they do not, a node would
//! only close the connection, without giving a reason.

use std::{sync::Arc, time::Duration};

use ppsw_base::UnixMs;
use rustls::{
    CertificateError, Error,
    crypto::aws_lc_rs,
    pki_types::{
        CertificateDer, PrivateKeyDer, UnixTime,
        pem::{self, PemObject},
    },
    server::{VerifierBuilderError, WebPkiClientVerifier},
    sign::CertifiedKey,
};

use super::{PkiError, verify::roots};

/// Which file of a credential is wrong, and why.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    #[error("ca.pem: {0}")]
    CaInvalid(PkiError),
    #[error("ca.pem cannot be used: {0}")]
    CaUnusable(VerifierBuilderError),
    #[error("cert.pem: expected a certificate in PEM form: {0}")]
    CertificateNotPem(pem::Error),
    #[error("cert.pem: expected a certificate in PEM form, there is none")]
    NoCertificate,
    #[error("cert.pem: expected a certificate: {0}")]
    CertificateMalformed(CertificateError),
    #[error("cert.pem has expired")]
    Expired,
    #[error("cert.pem is not valid yet, by the clock of this machine")]
    NotValidYet,
    #[error("cert.pem was not signed by the CA in ca.pem: they belong to different clusters")]
    OtherCa,
    #[error("cert.pem cannot be used: {0}")]
    CertificateUnusable(String),
    #[error("key.pem: expected a private key in PEM form: {0}")]
    KeyNotPem(pem::Error),
    #[error("key.pem is not the key of cert.pem")]
    OtherKey,
    #[error("key.pem cannot be used: {0}")]
    KeyUnusable(Error),
}

/// Checks the contents of `ca.pem`, `cert.pem` and `key.pem` as a node would.
pub(crate) fn check(ca: &str, certificate: &str, key: &str, now: UnixMs) -> Result<(), FileError> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let roots = roots(ca).map_err(FileError::CaInvalid)?;
    let chain = CertificateDer::pem_slice_iter(certificate.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(FileError::CertificateNotPem)?;
    let (leaf, intermediates) = chain.split_first().ok_or(FileError::NoCertificate)?;

    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(FileError::KeyNotPem)?;
    CertifiedKey::from_der(chain.clone(), key, &provider).map_err(|error| match error {
        Error::InconsistentKeys(_) => FileError::OtherKey,
        Error::InvalidCertificate(error) => FileError::CertificateMalformed(error),
        error => FileError::KeyUnusable(error),
    })?;

    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider)
        .build()
        .map_err(FileError::CaUnusable)?;
    let now = UnixTime::since_unix_epoch(Duration::from_millis(now.0));
    verifier.verify_client_cert(leaf, intermediates, now).map_err(verification_error)?;
    Ok(())
}

fn verification_error(error: Error) -> FileError {
    let Error::InvalidCertificate(error) = error else {
        return FileError::CertificateUnusable(error.to_string());
    };
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => FileError::Expired,
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            FileError::NotValidYet
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => FileError::OtherCa,
        other => FileError::CertificateUnusable(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::{Authority, Role};

    const GARBAGE: &str = "-----BEGIN CERTIFICATE-----\nbm9uc2Vuc2U=\n-----END CERTIFICATE-----\n";
    const NOW: UnixMs = UnixMs(1_790_000_000_000);

    #[test]
    fn errors_name_the_wrong_file() {
        let (ca, _) = Authority::found("c0ffee", NOW).unwrap();
        let (other, _) = Authority::found("dead", NOW).unwrap();
        let own = ca.operator(Role::Viewer, NOW).unwrap();
        let theirs = other.operator(Role::Admin, NOW).unwrap();
        let later = UnixMs(NOW.0 + 11 * 366 * 86_400_000);
        let of = |ca: &Authority, certificate: &str, key: &str, now| {
            check(ca.certificate(), certificate, key, now)
        };
        assert_eq!(
            of(&ca, &own.certificate, &own.key, NOW).map_err(|error| error.to_string()),
            Ok(())
        );
        for (answer, expected) in [
            (of(&other, &own.certificate, &own.key, NOW), "belong to different clusters"),
            (of(&ca, &theirs.certificate, &theirs.key, NOW), "belong to different clusters"),
            (of(&ca, &own.certificate, &theirs.key, NOW), "not the key of cert.pem"),
            (of(&ca, &own.certificate, &own.key, later), "has expired"),
            (of(&ca, &own.certificate, &own.key, UnixMs(0)), "is not valid yet"),
            (of(&ca, "garbage", &own.key, NOW), "cert.pem: expected a certificate"),
            (of(&ca, GARBAGE, &own.key, NOW), "cert.pem: expected a certificate"),
            (of(&ca, &own.certificate, "garbage", NOW), "key.pem: expected a private key"),
            (check("garbage", &own.certificate, &own.key, NOW), "ca.pem: expected"),
        ] {
            let why = answer.unwrap_err().to_string();
            assert!(why.contains(expected), "{expected}: {why}");
        }
    }
}
