//! Verifies signatures with the key of any certificate that DANE allows. rustls alone refuses
//! certificates of version 1, and ring has neither P-521 nor RSA keys of less than 2,048 bits.

use std::sync::LazyLock;

use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::{digest, signature as ring_signature};
use rsa::{
    Pkcs1v15Sign, Pss, RsaPublicKey, pkcs1::DecodeRsaPublicKey as _, traits::PublicKeyParts,
};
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

/// Sizes of RSA keys that ring refuses, but that servers still have.
const SHORT_RSA_BITS: std::ops::Range<usize> = 1_024..2_048;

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

/// Algorithms that add to those of ring. In TLS 1.2 a scheme does not name a curve, so a client that
/// offers that of P-521 must accept SHA-512 with the other curves too.
static ADDED: [Added; 11] = [
    Added(Method::P521, Hash::Sha256),
    Added(Method::P521, Hash::Sha384),
    Added(Method::P521, Hash::Sha512),
    Added(Method::P256, Hash::Sha512),
    Added(Method::P384, Hash::Sha512),
    Added(Method::Pkcs1, Hash::Sha256),
    Added(Method::Pkcs1, Hash::Sha384),
    Added(Method::Pkcs1, Hash::Sha512),
    Added(Method::Pss, Hash::Sha256),
    Added(Method::Pss, Hash::Sha384),
    Added(Method::Pss, Hash::Sha512),
];

/// All algorithms. The first one that fits the key and the signature decides.
pub(super) static ALGORITHMS: LazyLock<Vec<&dyn SignatureVerificationAlgorithm>> =
    LazyLock::new(|| {
        let usual = rustls::crypto::ring::default_provider().signature_verification_algorithms.all;
        let added = ADDED.iter().map(|added| added as &dyn SignatureVerificationAlgorithm);
        added.chain(usual.iter().copied()).collect()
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
    let unoffered = || Error::from(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme);
    let (_, algorithm, modern_key) =
        SCHEMES.iter().find(|(known, ..)| *known == scheme).ok_or_else(unoffered)?;
    let certificate = parse(certificate)?;
    if version != ProtocolVersion::TLSv1_2 && modern_key.as_deref() != Some(key_type(&certificate)?)
    {
        return Err(unoffered());
    }
    verify(&certificate, algorithm, message, signature)?;
    Ok(HandshakeSignatureValid::assertion())
}

/// Verifies that `issuer` has signed a certificate.
pub(super) fn verify_certificate(
    certificate: &X509Certificate<'_>,
    issuer: &X509Certificate<'_>,
) -> Result<(), CertificateError> {
    let algorithm = field(certificate.as_raw(), 1)?;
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
    let known = ALGORITHMS.iter().find(|known| {
        *known.public_key_alg_id() == *key_type && *known.signature_alg_id() == *algorithm
    });
    let key = &signer.public_key().subject_public_key.data;
    let verified = known.map(|known| known.verify_signature(key, message, signature));
    verified.and_then(Result::ok).ok_or(CertificateError::BadSignature)
}

fn key_type<'a>(certificate: &X509Certificate<'a>) -> Result<&'a [u8], CertificateError> {
    field(certificate.tbs_certificate.subject_pki.raw, 0)
}

/// Returns the content of one field of a DER sequence.
fn field(sequence: &[u8], index: usize) -> Result<&[u8], CertificateError> {
    let next = |der| Any::from_der(der).map_err(|_| CertificateError::BadEncoding);
    let mut rest = next(sequence)?.1.data;
    for _ in 0..index {
        rest = next(rest)?.0;
    }
    Ok(next(rest)?.1.data)
}

#[derive(Debug)]
struct Added(Method, Hash);

#[derive(Clone, Copy, Debug)]
enum Method {
    P256,
    P384,
    P521,
    Pkcs1,
    Pss,
}

#[derive(Clone, Copy, Debug)]
enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

impl Hash {
    /// Returns the one of three values that belongs to this function.
    fn choose<T>(self, [sha256, sha384, sha512]: [T; 3]) -> T {
        match self {
            Self::Sha256 => sha256,
            Self::Sha384 => sha384,
            Self::Sha512 => sha512,
        }
    }

    /// Returns the padding of PKCS #1, with the `DigestInfo` of RFC 8017 §9.2.
    fn pkcs1(self) -> Pkcs1v15Sign {
        const SHA2: [u8; 12] = [0x30, 0x0d, 6, 9, 0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2];
        let (number, length) = self.choose([(1, 32), (2, 48), (3, 64)]);
        let prefix = [&[0x30, length + 17][..], &SHA2, &[number, 5, 0, 4, length]].concat();
        Pkcs1v15Sign { hash_len: Some(length.into()), prefix: prefix.into() }
    }
}

impl SignatureVerificationAlgorithm for Added {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let Self(method, hash) = *self;
        let function = hash.choose([&digest::SHA256, &digest::SHA384, &digest::SHA512]);
        let digest = digest::digest(function, message);
        let digest = digest.as_ref();
        macro_rules! ecdsa {
            ($curve:ident) => {{
                let key = $curve::ecdsa::VerifyingKey::from_sec1_bytes(key);
                let signature = $curve::ecdsa::Signature::from_der(signature);
                key.and_then(|key| key.verify_prehash(digest, &signature?)).is_ok()
            }};
        }
        let by_ring = |all: [&'static dyn ring_signature::VerificationAlgorithm; 3]| {
            let key = ring_signature::UnparsedPublicKey::new(hash.choose(all), key);
            key.verify(message, signature).is_ok()
        };
        let short_rsa = || {
            let key = RsaPublicKey::from_pkcs1_der(key).ok();
            key.filter(|key| SHORT_RSA_BITS.contains(&PublicKeyParts::n(key).bits()))
        };
        let is_valid = match method {
            Method::P256 => ecdsa!(p256),
            Method::P384 => ecdsa!(p384),
            Method::P521 => ecdsa!(p521),
            Method::Pkcs1 => match short_rsa() {
                Some(key) => key.verify(hash.pkcs1(), digest, signature).is_ok(),
                None => by_ring([
                    &ring_signature::RSA_PKCS1_2048_8192_SHA256,
                    &ring_signature::RSA_PKCS1_2048_8192_SHA384,
                    &ring_signature::RSA_PKCS1_2048_8192_SHA512,
                ]),
            },
            Method::Pss => match short_rsa() {
                Some(key) => {
                    let all = [Pss::new::<Sha256>, Pss::new::<Sha384>, Pss::new::<Sha512>];
                    key.verify(hash.choose(all)(), digest, signature).is_ok()
                }
                None => by_ring([
                    &ring_signature::RSA_PSS_2048_8192_SHA256,
                    &ring_signature::RSA_PSS_2048_8192_SHA384,
                    &ring_signature::RSA_PSS_2048_8192_SHA512,
                ]),
            },
        };
        if is_valid { Ok(()) } else { Err(InvalidSignature) }
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.0 {
            Method::P256 => alg_id::ECDSA_P256,
            Method::P384 => alg_id::ECDSA_P384,
            Method::P521 => alg_id::ECDSA_P521,
            Method::Pkcs1 | Method::Pss => alg_id::RSA_ENCRYPTION,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.1.choose(match self.0 {
            Method::P256 | Method::P384 | Method::P521 => {
                [alg_id::ECDSA_SHA256, alg_id::ECDSA_SHA384, alg_id::ECDSA_SHA512]
            }
            Method::Pkcs1 => {
                [alg_id::RSA_PKCS1_SHA256, alg_id::RSA_PKCS1_SHA384, alg_id::RSA_PKCS1_SHA512]
            }
            Method::Pss => [alg_id::RSA_PSS_SHA256, alg_id::RSA_PSS_SHA384, alg_id::RSA_PSS_SHA512],
        })
    }
}
