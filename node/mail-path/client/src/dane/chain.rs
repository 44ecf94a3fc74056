//! Verifies the chain from a server's certificate to an authority in a TLSA record.
//!
//! rustls refuses a server certificate that has the CA flag. That is a rule of the Web PKI, not of
//! RFC 5280, and certificates from private CAs often break it. So rustls gets a copy without the
//! flag and makes all its other checks, while the signature is verified over the original.

use rustls::{
    Error, RootCertStore,
    client::verify_server_cert_signed_by_trust_anchor,
    pki_types::{
        AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
        UnixTime,
    },
    server::ParsedCertificate,
};
use x509_parser::{certificate::X509Certificate, oid_registry::OID_X509_EXT_BASIC_CONSTRAINTS};

use crate::signature::{self, ALGORITHMS};

/// Verifies that one of the authorities has issued `end_entity`, directly or through the `chain`.
pub(super) fn verify(
    end_entity: &X509Certificate<'_>,
    chain: &[CertificateDer<'_>],
    authorities: &[&[u8]],
    now: UnixTime,
) -> Result<(), Error> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities.iter().copied().map(CertificateDer::from));

    // Make a copy of the certificate with the CA flag cleared.
    let mut der = end_entity.as_raw().to_vec();
    if let Some(flag) = ca_flag_offset(end_entity).and_then(|offset| der.get_mut(offset)) {
        *flag = 0;
    }
    let der = CertificateDer::from(der);
    let parsed = signature::parse(&der)?;

    // Wrap each algorithm, so that it verifies the signed part of the original, not of the copy.
    let copy = parsed.tbs_certificate.as_ref();
    let original = end_entity.tbs_certificate.as_ref();
    let algorithms: Vec<_> = ALGORITHMS
        .iter()
        .map(|&algorithm| OriginalBytesVerifier { algorithm, copy, original })
        .collect();
    let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
        algorithms.iter().map(|algorithm| algorithm as _).collect();
    let leaf = ParsedCertificate::try_from(&der)?;
    verify_server_cert_signed_by_trust_anchor(&leaf, &roots, chain, now, &algorithms)
}

/// Returns the position of the CA flag in a certificate, if it is set (RFC 5280 §4.2.1.9).
fn ca_flag_offset(certificate: &X509Certificate<'_>) -> Option<usize> {
    let constraints = certificate.get_extension_unique(&OID_X509_EXT_BASIC_CONSTRAINTS).ok()??;
    // A sequence that begins with the Boolean value TRUE.
    let [0x30, _, 1, 1, flag @ 0xff, ..] = constraints.value else { return None };
    // `flag` points into the certificate's bytes, so the difference of addresses is its offset.
    std::ptr::from_ref(flag).addr().checked_sub(certificate.as_raw().as_ptr().addr())
}

/// Verifies a signature over `original` when it is asked about `copy`.
#[derive(Debug)]
struct OriginalBytesVerifier<'a> {
    algorithm: &'a dyn SignatureVerificationAlgorithm,
    copy: &'a [u8],
    original: &'a [u8],
}

impl SignatureVerificationAlgorithm for OriginalBytesVerifier<'_> {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = if message == self.copy { self.original } else { message };
        self.algorithm.verify_signature(key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}
