//! Opportunistic TLS (RFC 7435): encrypts with any certificate, and authenticates nobody.

use std::sync::{Arc, OnceLock};

use rustls::{
    DigitallySignedStruct, Error, ProtocolVersion, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
};

use super::signature;

/// Schemes that we cannot verify: those of keys that are only for RSA-PSS.
const UNVERIFIED_SCHEMES: [u16; 3] = [0x0809, 0x080a, 0x080b];

/// Accepts every server. It does not even require a valid signature of the handshake: that proves
/// nothing about a key that anybody can make, and the alternative is plaintext.
#[derive(Debug, Default)]
pub(super) struct OpportunisticVerifier {
    /// The verifier that would decide if the domain enforced its policy.
    strict_verifier: Option<Arc<dyn ServerCertVerifier>>,
    /// The first error that strict verification has found.
    fault: OnceLock<Error>,
}

impl OpportunisticVerifier {
    /// Creates a verifier for one connection, which notes why `strict_verifier` would refuse the
    /// server.
    pub(super) fn testing(strict_verifier: Arc<dyn ServerCertVerifier>) -> Self {
        Self { strict_verifier: Some(strict_verifier), fault: OnceLock::new() }
    }

    pub(super) fn fault(&self) -> Option<&Error> {
        self.fault.get()
    }

    /// Runs `check` only if there is a strict verifier, and keeps its error if it is the first.
    fn note_if_refused<T>(&self, check: impl FnOnce(&dyn ServerCertVerifier) -> Result<T, Error>) {
        if let Some(verifier) = self.strict_verifier.as_deref()
            && let Err(error) = check(verifier)
        {
            self.fault.get_or_init(|| error);
        }
    }

    fn accept_signature_noting_fault(
        &self,
        version: ProtocolVersion,
        message: &[u8],
        certificate: &[u8],
        signed: &DigitallySignedStruct,
    ) -> HandshakeSignatureValid {
        let scheme = signed.scheme;
        let bytes = signed.signature();
        self.note_if_refused(|_| {
            signature::verify_handshake(version, certificate, scheme, message, bytes)
        });
        HandshakeSignatureValid::assertion()
    }
}

impl ServerCertVerifier for OpportunisticVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.note_if_refused(|strict_verifier| {
            strict_verifier.verify_server_cert(end_entity, chain, name, ocsp, now)
        });
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(self.accept_signature_noting_fault(
            ProtocolVersion::TLSv1_2,
            message,
            certificate,
            signed,
        ))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(self.accept_signature_noting_fault(
            ProtocolVersion::TLSv1_3,
            message,
            certificate,
            signed,
        ))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes = signature::schemes();
        schemes.extend(UNVERIFIED_SCHEMES.map(SignatureScheme::from));
        schemes
    }
}
