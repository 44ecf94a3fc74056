//! Verifies a certificate against the names in the `tls-match` option, instead of the host name.

use std::sync::Arc;

use ppsw_policy::route::CertificateName;
use rustls::{
    CertificateError, DigitallySignedStruct, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
};

use super::{dane::alternative_names, signature};

/// Accepts a certificate that `authorities` finds valid for at least one of `names`.
#[derive(Debug)]
pub(super) struct NameListVerifier {
    pub(super) names: Arc<Vec<CertificateName>>,
    pub(super) authorities: Arc<WebPkiServerVerifier>,
}

/// Returns a host name for which the certificate must be valid in order to match `wanted`.
fn name_to_verify(wanted: &CertificateName, presented: &[&str]) -> Option<ServerName<'static>> {
    let name = match wanted {
        CertificateName::Exact(name) => name.trim_end_matches('.').to_owned(),
        CertificateName::Below(domain) => {
            let suffix = format!(".{domain}");
            let found = presented.iter().find(|name| name.to_ascii_lowercase().ends_with(&suffix));
            // A wildcard is not a valid host name, so an arbitrary label takes its place.
            found?.replacen('*', "any", 1)
        }
    };
    ServerName::try_from(name).ok()
}

impl ServerCertVerifier for NameListVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = signature::parse(end_entity)?;
        let presented = alternative_names(&parsed)?;
        let mut result = Err(CertificateError::NotValidForName.into());
        for wanted in self.names.iter() {
            let Some(name) = name_to_verify(wanted, &presented) else { continue };
            result = self.authorities.verify_server_cert(end_entity, chain, &name, ocsp, now);
            if result.is_ok() {
                break;
            }
        }
        result
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.authorities.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.authorities.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.supported_verify_schemes()
    }
}
