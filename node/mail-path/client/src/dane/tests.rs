use std::{sync::Arc, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, GeneralSubtree, IsCa, KeyPair,
    NameConstraints,
};
use rustls::{
    ServerConfig,
    crypto::aws_lc_rs,
    pki_types::PrivateKeyDer,
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::tls::{Trust, handshake};

/// Certificates that rcgen cannot make, and signatures of their keys.
const SAMPLES: &str = include_str!("samples.txt");

/// A time at which all certificates are valid.
const NOW: u64 = 1_900_000_000;

fn sample(name: &str) -> CertificateDer<'static> {
    let text = SAMPLES.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    BASE64_STANDARD.decode(text.unwrap()).unwrap().into()
}

fn dane(records: Vec<Tlsa>, base: &str) -> Dane {
    Dane { base: base.to_owned(), records, domains: Vec::new() }
}

fn verify(dane: Dane, chain: &[CertificateDer<'_>], now: u64) -> Result<(), Error> {
    let name = ServerName::try_from("unused.example").unwrap();
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
    TlsaVerifier(dane).verify_server_cert(&chain[0], &chain[1..], &name, &[], now).map(|_| ())
}

fn check(records: Vec<Tlsa>, chain: &[CertificateDer<'_>], name: &str) -> bool {
    verify(dane(records, name), chain, NOW).is_ok()
}

/// Returns a certificate with these names, and that of its CA, which may be limited to a domain.
fn issued(alternative: &[&str], common: &str, limit: Option<&str>) -> [CertificateDer<'static>; 2] {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.name_constraints = limit.map(|domain| NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName(domain.to_owned())],
        excluded_subtrees: Vec::new(),
    });
    let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let names: Vec<String> = alternative.iter().map(ToString::to_string).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.distinguished_name.push(DnType::CommonName, common);
    let own = params.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap();
    [own.der().clone(), issuer.der().clone()]
}

fn record(usage: u8, selector: u8, matching: u8, of: &CertificateDer<'_>) -> Tlsa {
    let content = match selector {
        0 => of.to_vec(),
        _ => signature::parse(of).unwrap().public_key().raw.to_vec(),
    };
    let data = match matching {
        0 => content,
        1 => digest(&SHA256, &content).as_ref().to_vec(),
        _ => digest(&SHA512, &content).as_ref().to_vec(),
    };
    Tlsa { usage, selector, matching, data }
}

#[test]
fn certificates_must_fit_a_record() {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(vec!["mx.example.org".to_owned()]).unwrap();
    let own = params.signed_by(&key, &issuer).unwrap();
    let chain = [own.der().clone(), issuer.der().clone()];
    for (selector, matching) in [(0, 0), (0, 1), (0, 2), (1, 0), (1, 1), (1, 2)] {
        let own = record(DANE_EE, selector, matching, &chain[0]);
        // The name does not count if the record has the server's own certificate.
        assert!(check(vec![own.clone()], &chain, "other.example.org"));
        assert!(!check(vec![own], &chain[1..], "mx.example.org"));
        let authority = record(DANE_TA, selector, matching, &chain[1]);
        assert!(check(vec![authority.clone()], &chain, "mx.example.org"));
        assert!(!check(vec![authority.clone()], &chain, "other.example.org"));
        // Only a record with the whole certificate says who the authority is.
        let whole = (selector, matching) == (0, 0);
        assert_eq!(check(vec![authority], &chain[..1], "mx.example.org"), whole);
    }
    // One fitting record is enough.
    let [wrong, right] = [1, 0].map(|of| record(DANE_EE, 1, 1, &chain[of]));
    assert!(!check(vec![wrong.clone()], &chain, "mx.example.org"));
    assert!(check(vec![wrong, right], &chain, "mx.example.org"));
    let unknown = Tlsa { usage: 1, ..record(DANE_EE, 1, 1, &chain[0]) };
    assert!(!is_usable(&unknown) && !check(vec![unknown], &chain, "mx.example.org"));
}

#[test]
fn authority_vouches_for_the_host_or_the_domain() {
    for (alternative, common, limit, expected) in [
        (&["MX.example.org"][..], "x", None, true),
        (&["example.net"], "x", None, true),
        (&["*.example.org"], "x", None, true),
        (&["*.org"], "x", None, false),
        (&["m*.example.org"], "x", None, false),
        (&[], "mx.example.org", None, true),
        (&[], "other.example.org", None, false),
        (&["other.example.org"], "mx.example.org", None, false),
        (&["mx.example.org"], "x", Some("example.org"), true),
        (&["mx.example.org"], "x", Some("example.com"), false),
        (&[], "mx.example.org", Some("example.com"), false),
    ] {
        let chain = issued(alternative, common, limit);
        let dane = dane(vec![record(DANE_TA, 1, 1, &chain[1])], "mx.example.org");
        let dane = Dane { domains: vec!["example.net".to_owned()], ..dane };
        let verified = verify(dane, &chain, NOW);
        assert_eq!(verified.is_ok(), expected, "{alternative:?} {common} {limit:?}");
    }
}

#[test]
fn only_the_strongest_digest_counts_for_our_own_certificates() {
    let name = "mx.example.org";
    let old = issued(&[name], name, None);
    let new = issued(&[name], name, None);
    let now = UnixTime::since_unix_epoch(Duration::ZERO);
    let strong = record(DANE_EE, 1, 2, &old[0]);
    let beside = |other: Tlsa| accepts(&dane(vec![strong.clone(), other], name), &new, now);
    assert!(!beside(record(DANE_EE, 1, 1, &new[0])));
    for (selector, matching) in [(1, 2), (1, 0), (0, 1)] {
        assert!(beside(record(DANE_EE, selector, matching, &new[0])));
    }
    assert!(beside(record_with_published_digest(&new[0], std::slice::from_ref(&strong)).unwrap()));
}

#[test]
fn malformed_records_are_unusable() {
    let [own, _] = issued(&["mx.example.org"], "x", None);
    for (selector, matching) in [(0, 0), (0, 1), (0, 2), (1, 0), (1, 1), (1, 2)] {
        let good = record(DANE_EE, selector, matching, &own);
        assert!(is_usable(&good));
        let short = &good.data[..good.data.len() - 1];
        let long = [&good.data[..], &[0]].concat();
        for data in [Vec::new(), short.to_vec(), long] {
            assert!(!is_usable(&Tlsa { data, ..good.clone() }), "{selector} {matching}");
        }
    }
}

#[test]
fn server_certificate_may_have_the_ca_flag() {
    let params = |name: &str| {
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    };
    let key = || KeyPair::generate().unwrap();
    let mut root = params("root.example.org");
    root.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName("example.org".to_owned())],
        excluded_subtrees: Vec::new(),
    });
    let root = CertifiedIssuer::self_signed(root, key()).unwrap();
    let middle = CertifiedIssuer::signed_by(params("ca.example.org"), key(), &root).unwrap();
    let forger = CertifiedIssuer::self_signed(params("ca.example.org"), key()).unwrap();
    for (name, issuer, host, expected) in [
        ("mx.example.org", &root, "mx.example.org", true),
        ("mx.example.org", &middle, "mx.example.org", true),
        ("mx.example.org", &forger, "mx.example.org", false),
        ("mx.example.org", &middle, "other.example.org", false),
        ("mx.example.com", &middle, "mx.example.com", false),
    ] {
        let own = params(name).signed_by(&key(), issuer).unwrap();
        let chain = [own.der().clone(), middle.der().clone(), root.der().clone()];
        let verified = verify(dane(vec![record(DANE_TA, 1, 1, root.der())], host), &chain, NOW);
        assert_eq!(verified.is_ok(), expected, "{name} {host} {verified:?}");
    }
}

#[test]
fn certificate_of_version_1_is_verified() {
    let chain = [sample("version-1"), sample("p521")];
    assert_eq!(signature::parse(&chain[0]).unwrap().version(), X509Version::V1);
    assert!(check(vec![record(DANE_EE, 1, 1, &chain[0])], &chain[..1], "x.example"));
    let authority = vec![record(DANE_TA, 1, 1, &chain[1])];
    assert!(check(authority.clone(), &chain, "mx.example.org"));
    assert!(!check(authority.clone(), &chain, "other.example.org"));
    let at = |now| verify(dane(authority.clone(), "mx.example.org"), &chain, now);
    assert_eq!(at(NOW * 5), Err(CertificateError::Expired.into()));
    assert_eq!(at(0), Err(CertificateError::NotValidYet.into()));
    let mut forged = chain[0].to_vec();
    *forged.last_mut().unwrap() ^= 1;
    assert!(!check(authority, &[forged.into(), chain[1].clone()], "mx.example.org"));
}

#[test]
fn signatures_of_unusual_keys_are_verified() {
    use SignatureScheme as Scheme;
    for (key, method, scheme, in_tls13) in [
        ("version-1", "sha256", Scheme::ECDSA_NISTP256_SHA256, true),
        ("version-1", "sha512", Scheme::ECDSA_NISTP521_SHA512, false),
        ("p384", "sha512", Scheme::ECDSA_NISTP521_SHA512, false),
        ("p521", "sha512", Scheme::ECDSA_NISTP521_SHA512, true),
        ("p521", "sha256", Scheme::ECDSA_NISTP256_SHA256, false),
        ("rsa1024", "sha256", Scheme::RSA_PKCS1_SHA256, false),
        ("rsa1024", "sha384", Scheme::RSA_PKCS1_SHA384, false),
        ("rsa1024", "sha512", Scheme::RSA_PKCS1_SHA512, false),
        ("rsa1024", "pss", Scheme::RSA_PSS_SHA256, true),
        ("rsa2048", "sha256", Scheme::RSA_PKCS1_SHA256, false),
        ("rsa2048", "pss", Scheme::RSA_PSS_SHA256, true),
    ] {
        let certificate = sample(key);
        let signed = sample(&format!("{key}/{method}"));
        let is_valid = |version, message: &[u8], signed: &[u8]| {
            signature::verify_handshake(version, &certificate, scheme, message, signed).is_ok()
        };
        let old = ProtocolVersion::TLSv1_2;
        let new = ProtocolVersion::TLSv1_3;
        assert!(is_valid(old, b"hello", &signed), "{key} {method}");
        assert_eq!(is_valid(new, b"hello", &signed), in_tls13, "{key} {method}");
        assert!(!is_valid(old, b"hullo", &signed) && !is_valid(old, b"hello", &[]), "{key}");
    }
    let weak = sample("rsa512");
    let signed = sample("rsa512/sha256");
    let version = ProtocolVersion::TLSv1_2;
    let scheme = Scheme::RSA_PKCS1_SHA256;
    assert!(signature::verify_handshake(version, &weak, scheme, b"hello", &signed).is_err());
}

#[tokio::test]
async fn copy_of_a_certificate_encrypts_but_does_not_pass_dane() {
    let certificate = sample("version-1");
    let recorded = Trust::Records(dane(vec![record(DANE_EE, 1, 1, &certificate)], "mx.example"));
    for version in rustls::ALL_VERSIONS {
        for (trust, expected) in [(&recorded, false), (&Trust::Anybody, true)] {
            let other = PrivateKeyDer::try_from(KeyPair::generate().unwrap().serialize_der());
            let other = aws_lc_rs::sign::any_supported_type(&other.unwrap()).unwrap();
            let shown = SingleCertAndKey::from(CertifiedKey::new(vec![certificate.clone()], other));
            let config =
                ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
                    .with_protocol_versions(&[version])
                    .unwrap()
                    .with_no_client_auth()
                    .with_cert_resolver(Arc::new(shown));
            let (near, far) = tokio::io::duplex(1 << 16);
            let (client, _server) = tokio::join!(
                handshake(Box::new(near), "mx.example", [192, 0, 2, 1].into(), trust, None),
                TlsAcceptor::from(Arc::new(config)).accept(far)
            );
            assert_eq!(client.is_ok(), expected, "{version:?} {trust:?}");
        }
    }
}
