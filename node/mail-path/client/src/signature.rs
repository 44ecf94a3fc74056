//! Verifies signatures with the key of any certificate that DANE allows. rustls alone refuses
//! certificates of version 1, and AWS-LC refuses RSA keys of less than 2,048 bits.
//!
//! So certificates are parsed with `x509_parser`, and the algorithm is looked up in [`ALGORITHMS`]
//! by the types of key and signature. Short RSA keys go to the `rsa` crate, and others to AWS-LC.

use std::sync::LazyLock;

use rsa::{PublicKey, pkcs1::DecodeRsaPublicKey as _, traits::PublicKeyParts as _};
use rustls::{
    CertificateError, Error, PeerMisbehaved, ProtocolVersion, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id},
};
use sha2::{Sha256, Sha384, Sha512};
use x509_parser::{
    asn1_rs::{Any, FromDer as _},
    certificate::{X509Certificate, X509CertificateParser},
    nom::Parser as _,
};

/// Sizes of RSA keys that AWS-LC refuses, but that servers still have.
const SHORT_RSA_BITS: std::ops::Range<u32> = 1_024..2_048;

/// The schemes of handshakes in the order of our preference, each with its algorithm and the only
/// type of key that TLS 1.3 allows for it, if any (RFC 8446 §4.2.3).
const SCHEMES: [(SignatureScheme, AlgorithmIdentifier, Option<AlgorithmIdentifier>); 10] = [
    (SignatureScheme::ECDSA_NISTP384_SHA384, alg_id::ECDSA_SHA384, Some(alg_id::ECDSA_P384)),
    (SignatureScheme::ECDSA_NISTP256_SHA256, alg_id::ECDSA_SHA256, Some(alg_id::ECDSA_P256)),
    (SignatureScheme::ED25519, alg_id::ED25519, Some(alg_id::ED25519)),
    (SignatureScheme::RSA_PSS_SHA512, alg_id::RSA_PSS_SHA512, Some(alg_id::RSA_ENCRYPTION)),
    (SignatureScheme::RSA_PSS_SHA384, alg_id::RSA_PSS_SHA384, Some(alg_id::RSA_ENCRYPTION)),
    (SignatureScheme::RSA_PSS_SHA256, alg_id::RSA_PSS_SHA256, Some(alg_id::RSA_ENCRYPTION)),
    (SignatureScheme::RSA_PKCS1_SHA512, alg_id::RSA_PKCS1_SHA512, None),
    (SignatureScheme::RSA_PKCS1_SHA384, alg_id::RSA_PKCS1_SHA384, None),
    (SignatureScheme::RSA_PKCS1_SHA256, alg_id::RSA_PKCS1_SHA256, None),
    (SignatureScheme::ECDSA_NISTP521_SHA512, alg_id::ECDSA_SHA512, Some(alg_id::ECDSA_P521)),
];

/// The algorithms for RSA, which also take short keys.
static RSA_ALGORITHMS: [AnyRsa; 6] = [
    AnyRsa(alg_id::RSA_PKCS1_SHA256, PublicKey::pkcs1v15_verify::<Sha256>),
    AnyRsa(alg_id::RSA_PKCS1_SHA384, PublicKey::pkcs1v15_verify::<Sha384>),
    AnyRsa(alg_id::RSA_PKCS1_SHA512, PublicKey::pkcs1v15_verify::<Sha512>),
    AnyRsa(alg_id::RSA_PSS_SHA256, PublicKey::pss_verify::<Sha256>),
    AnyRsa(alg_id::RSA_PSS_SHA384, PublicKey::pss_verify::<Sha384>),
    AnyRsa(alg_id::RSA_PSS_SHA512, PublicKey::pss_verify::<Sha512>),
];

/// The algorithms that rustls provides through AWS-LC.
static AWS_LC_ALGORITHMS: LazyLock<&[&dyn SignatureVerificationAlgorithm]> = LazyLock::new(|| {
    rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.all
});

/// All algorithms. The first one that fits the key and the signature decides.
pub(super) static ALGORITHMS: LazyLock<Vec<&dyn SignatureVerificationAlgorithm>> =
    LazyLock::new(|| {
        let rsa = RSA_ALGORITHMS.iter().map(|rsa| rsa as &dyn SignatureVerificationAlgorithm);
        rsa.chain(AWS_LC_ALGORITHMS.iter().copied()).collect()
    });

/// Returns the schemes that [`verify_handshake`] supports.
pub(super) fn schemes() -> Vec<SignatureScheme> {
    SCHEMES.iter().map(|(scheme, ..)| *scheme).collect()
}

/// Parses a certificate of any version, but not the content of its extensions.
pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    let parsed = X509CertificateParser::new().with_deep_parse_extensions(false).parse(der);
    parsed.map(|(_, certificate)| certificate).map_err(|_| CertificateError::BadEncoding)
}

/// Verifies that the server has the key of its certificate.
pub(super) fn verify_handshake(
    version: ProtocolVersion,
    certificate: &[u8],
    scheme: SignatureScheme,
    message: &[u8],
    signature: &[u8],
) -> Result<HandshakeSignatureValid, Error> {
    let Some((_, algorithm, tls13_key_type)) = SCHEMES.iter().find(|(known, ..)| *known == scheme)
    else {
        return Err(unadvertised_scheme());
    };
    let certificate = parse(certificate)?;
    // Unlike TLS 1.2, TLS 1.3 ties each scheme to one type of key, and forbids PKCS #1 v1.5.
    if version != ProtocolVersion::TLSv1_2
        && tls13_key_type.as_deref() != Some(key_type(&certificate)?)
    {
        return Err(unadvertised_scheme());
    }
    verify(&certificate, algorithm, message, signature)?;
    Ok(HandshakeSignatureValid::assertion())
}

fn unadvertised_scheme() -> Error {
    Error::from(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)
}

/// Verifies that `issuer` has signed a certificate.
pub(super) fn verify_certificate(
    certificate: &X509Certificate<'_>,
    issuer: &X509Certificate<'_>,
) -> Result<(), CertificateError> {
    // Field 1 of a certificate is `signatureAlgorithm` (RFC 5280 §4.1).
    let algorithm = der_sequence_field(certificate.as_raw(), 1)?;
    let signed = certificate.tbs_certificate.as_ref();
    verify(issuer, algorithm, signed, &certificate.signature_value.data)
}

fn verify(
    signer: &X509Certificate<'_>,
    algorithm: &[u8],
    message: &[u8],
    signature: &[u8],
) -> Result<(), CertificateError> {
    let key_type = key_type(signer)?;
    let verifier = ALGORITHMS.iter().find(|verifier| {
        *verifier.public_key_alg_id() == *key_type && *verifier.signature_alg_id() == *algorithm
    });
    let Some(verifier) = verifier else { return Err(CertificateError::BadSignature) };
    let key = &signer.public_key().subject_public_key.data;
    verifier.verify_signature(key, message, signature).map_err(|_| CertificateError::BadSignature)
}

/// Returns the algorithm identifier of a certificate's key: field 0 of `SubjectPublicKeyInfo`.
fn key_type<'a>(certificate: &X509Certificate<'a>) -> Result<&'a [u8], CertificateError> {
    der_sequence_field(certificate.tbs_certificate.subject_pki.raw, 0)
}

/// Returns the content of one field of a DER sequence.
fn der_sequence_field(sequence: &[u8], index: usize) -> Result<&[u8], CertificateError> {
    let (mut fields, _) = split_element(sequence)?;
    for _ in 0..index {
        let (_, rest) = split_element(fields)?;
        fields = rest;
    }
    let (content, _) = split_element(fields)?;
    Ok(content)
}

/// Returns the content of the first DER element, and the bytes that follow it.
fn split_element(der: &[u8]) -> Result<(&[u8], &[u8]), CertificateError> {
    let (rest, element) = Any::from_der(der).map_err(|_| CertificateError::BadEncoding)?;
    Ok((element.data, rest))
}

/// An algorithm for RSA, with the function that verifies a signature of a short key.
#[derive(Debug)]
struct AnyRsa(AlgorithmIdentifier, fn(&PublicKey, &[u8], &[u8]) -> rsa::Result<()>);

impl SignatureVerificationAlgorithm for AnyRsa {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let Self(algorithm, verify_short) = self;
        if let Ok(key) = PublicKey::from_pkcs1_der(key)
            && SHORT_RSA_BITS.contains(&key.n().bit_width())
        {
            return verify_short(&key, message, signature).map_err(|_| InvalidSignature);
        }
        let verifier =
            AWS_LC_ALGORITHMS.iter().find(|verifier| verifier.signature_alg_id() == *algorithm);
        verifier.ok_or(InvalidSignature)?.verify_signature(key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::RSA_ENCRYPTION
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.0
    }
}
