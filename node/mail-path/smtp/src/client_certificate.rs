//! Certificates of clients: requested, but never required (Exim's `tls_try_verify_hosts`).
//!
//! No certificate makes a handshake fail: a client whose certificate is not valid counts as a
//! client without one. Therefore each handshake has its own verifier, which accepts everything and
//! remembers the real result.

use std::sync::{Arc, Mutex};

use data_encoding::HEXLOWER;
use ppsw_base::MutexExt as _;
use ppsw_mail::smtp::address::DOMAIN_BYTES_MAX;
use ppsw_policy::ClientCertificate;
use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
    client::{danger::HandshakeSignatureValid, verify_server_cert_signed_by_trust_anchor},
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, UnixTime},
    server::{
        ParsedCertificate, VerifierBuilderError, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use x509_parser::{
    objects::{oid_registry, oid2abbrev},
    prelude::{FromDer, GeneralName, X509Certificate},
    x509::{AttributeTypeAndValue, X509Name},
};

/// Names that are kept of a client's certificate. Certificates of machines have only a few.
const CERTIFICATE_NAMES_MAX: usize = 32;

/// Longest subject that is kept of a client's certificate, because it goes into logs.
const CERTIFICATE_SUBJECT_BYTES_MAX: usize = 512;

/// Verifies certificates of clients by the CAs that we know.
#[derive(Clone, Debug)]
pub(super) struct Authorities {
    roots: Arc<RootCertStore>,
    verifier: Arc<dyn ClientCertVerifier>,
}

impl Authorities {
    pub(super) fn new(roots: RootCertStore) -> Result<Self, VerifierBuilderError> {
        let roots = Arc::new(roots);
        let provider = Arc::new(aws_lc_rs::default_provider());
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider);
        Ok(Self { roots, verifier: builder.allow_unauthenticated().build()? })
    }

    /// Verifies a certificate as that of a client or, if `usage` allows it, as that of a server.
    fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
        usage: Usage,
    ) -> Result<(), Error> {
        match self.verifier.verify_client_cert(end_entity, chain, now) {
            Ok(_) => Ok(()),
            Err(_) if usage == Usage::ClientOrServer => {
                let algorithms =
                    aws_lc_rs::default_provider().signature_verification_algorithms.all;
                let parsed = ParsedCertificate::try_from(end_entity)?;
                verify_server_cert_signed_by_trust_anchor(
                    &parsed,
                    &self.roots,
                    chain,
                    now,
                    algorithms,
                )
            }
            Err(why) => Err(why),
        }
    }
}

/// The extended key usages (RFC 5280 §4.2.1.12) that are accepted from a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    Client,
    /// Mail servers show their server certificate as clients too, and public CAs have stopped adding
    /// `clientAuth` to it.
    ClientOrServer,
}

impl Usage {
    pub(super) const fn new(accepts_servers: bool) -> Self {
        if accepts_servers { Self::ClientOrServer } else { Self::Client }
    }
}

/// The verifier of one handshake. It records the certificate and its first error, but never fails.
#[derive(Debug)]
pub(super) struct RecordingVerifier {
    authorities: Authorities,
    usage: Usage,
    /// The certificate that the client has presented, if any.
    shown: Mutex<Option<ClientCertificate>>,
}

impl RecordingVerifier {
    pub(super) fn new(authorities: Authorities, usage: Usage) -> Self {
        Self { authorities, usage, shown: Mutex::new(None) }
    }

    /// Returns the client's certificate, after the handshake.
    pub(super) fn shown(&self) -> Option<ClientCertificate> {
        self.shown.locked().clone()
    }

    /// Remembers the first reason against the certificate.
    fn record_error(&self, why: &Error) {
        let mut shown = self.shown.locked();
        let shown = shown.get_or_insert_default();
        shown.verification_error.get_or_insert_with(|| why.to_string());
    }

    /// Records a bad handshake signature, and lets the handshake continue anyway.
    fn tolerate_bad_signature(
        &self,
        result: Result<HandshakeSignatureValid, Error>,
    ) -> HandshakeSignatureValid {
        result.unwrap_or_else(|why| {
            self.record_error(&why);
            HandshakeSignatureValid::assertion()
        })
    }
}

impl ClientCertVerifier for RecordingVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.authorities.verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let certificate = parse_certificate(end_entity);
        *self.shown.locked() = Some(certificate);
        if let Err(why) = self.authorities.verify(end_entity, intermediates, now, self.usage) {
            self.record_error(&why);
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(self.tolerate_bad_signature(
            self.authorities.verifier.verify_tls12_signature(message, cert, dss),
        ))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(self.tolerate_bad_signature(
            self.authorities.verifier.verify_tls13_signature(message, cert, dss),
        ))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.verifier.supported_verify_schemes()
    }
}

/// Reads what a certificate says about its owner, without verifying it.
fn parse_certificate(der: &CertificateDer<'_>) -> ClientCertificate {
    let Ok((_, certificate)) = X509Certificate::from_der(der) else {
        let refused = Some("it cannot be read".to_owned());
        return ClientCertificate { verification_error: refused, ..ClientCertificate::default() };
    };
    let names = host_names(&certificate);
    ClientCertificate {
        subject: format_subject(certificate.subject()),
        names,
        verification_error: None,
    }
}

/// Returns the DNS names among the subject's alternative names, or else its common name.
fn host_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let alternatives = certificate.subject_alternative_name().ok().flatten();
    let mut names: Vec<String> = alternatives
        .iter()
        .flat_map(|found| &found.value.general_names)
        .filter_map(|name| match name {
            GeneralName::DNSName(name) => normalised_host_name(name),
            _ => None,
        })
        .take(CERTIFICATE_NAMES_MAX)
        .collect();
    if names.is_empty() {
        let common = certificate.subject().iter_common_name().filter_map(|cn| cn.as_str().ok());
        names.extend(common.filter_map(normalised_host_name).take(1));
    }
    names
}

/// Returns `name` in lower case, unless its length or characters rule it out as a host name.
fn normalised_host_name(name: &str) -> Option<String> {
    let is_printable = name.bytes().all(|b| b.is_ascii_graphic());
    if name.is_empty() || name.len() > DOMAIN_BYTES_MAX || !is_printable {
        return None;
    }
    Some(name.to_ascii_lowercase())
}

/// Formats a distinguished name by RFC 4514 §2: the last part comes first.
fn format_subject(name: &X509Name<'_>) -> String {
    let parts: Vec<String> = name
        .iter_rdn()
        .map(|part| part.iter().map(format_attribute).collect::<Vec<_>>().join("+"))
        .collect();
    let mut text = parts.into_iter().rev().collect::<Vec<_>>().join(",");
    text.truncate(text.floor_char_boundary(CERTIFICATE_SUBJECT_BYTES_MAX));
    text
}

/// Formats one `type=value` pair of a distinguished name, with the escapes of RFC 4514.
fn format_attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let kind = attribute.attr_type();
    let kind = oid2abbrev(kind, oid_registry()).map_or_else(|_| kind.to_id_string(), str::to_owned);
    let Ok(value) = attribute.as_str() else {
        return format!("{kind}=#{}", HEXLOWER.encode(attribute.as_slice()));
    };
    let mut text = format!("{kind}=");
    let last = value.chars().count().saturating_sub(1);
    for (at, c) in value.chars().enumerate() {
        let needs_escape = matches!(c, ',' | '+' | '"' | '\\' | '<' | '>' | ';')
            || (c == ' ' && (at == 0 || at == last))
            || (c == '#' && at == 0);
        if needs_escape {
            text.push('\\');
        }
        text.push(if c.is_control() { '?' } else { c });
    }
    text
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose as Purpose, KeyPair};

    use super::*;

    fn made(parts: &[(DnType, &str)], hosts: &[&str]) -> ClientCertificate {
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        for (kind, value) in parts {
            params.distinguished_name.push(kind.clone(), *value);
        }
        let made = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        parse_certificate(made.der())
    }

    #[test]
    fn certificate_is_read() {
        let parts = [
            (DnType::CountryName, "GB"),
            (DnType::OrganizationName, " A, B+C\n"),
            (DnType::CommonName, "relay.example"),
        ];
        let own = made(&parts, &["A.example", "b.example"]);
        assert_eq!(own.subject, "CN=relay.example,O=\\ A\\, B\\+C?,C=GB");
        assert_eq!(own.names, ["a.example", "b.example"]);
        assert_eq!(made(&parts, &[]).names, ["relay.example"]);
        let odd = made(&[(DnType::CommonName, "Relay of X")], &[]);
        assert_eq!((odd.subject.as_str(), odd.names.len()), ("CN=Relay of X", 0));
        let long = made(&[(DnType::CommonName, &"é".repeat(1_000))], &[]);
        assert!(long.subject.len() <= CERTIFICATE_SUBJECT_BYTES_MAX);
    }

    #[test]
    fn server_certificate_counts_only_where_it_is_allowed() {
        let authority = || {
            let mut params = CertificateParams::default();
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            rcgen::CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
        };
        let (ours, other) = (authority(), authority());
        let mut roots = RootCertStore::empty();
        roots.add(ours.der().clone()).unwrap();
        let authorities = Authorities::new(roots).unwrap();
        let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_800_000_000));
        for (issuer, purpose, expected) in [
            (&ours, Purpose::ClientAuth, [true, true]),
            (&ours, Purpose::ServerAuth, [false, true]),
            (&ours, Purpose::EmailProtection, [false, false]),
            (&other, Purpose::ServerAuth, [false, false]),
        ] {
            let mut params = CertificateParams::new(["a.example".to_owned()]).unwrap();
            params.extended_key_usages = vec![purpose.clone()];
            let own = params.signed_by(&KeyPair::generate().unwrap(), issuer).unwrap();
            let is_valid = |usage| authorities.verify(own.der(), &[], now, usage).is_ok();
            assert_eq!(
                [Usage::Client, Usage::ClientOrServer].map(is_valid),
                expected,
                "{purpose:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn garbage_is_not_a_certificate(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let der = CertificateDer::from(bytes);
            prop_assert!(parse_certificate(&der).verification_error.is_some());
        }

        #[test]
        fn damaged_certificate_does_no_harm(at in 0_usize..300, byte in any::<u8>()) {
            let made = rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
            let mut der = made.cert.der().to_vec();
            let at = at % der.len();
            der[at] = byte;
            let own = parse_certificate(&CertificateDer::from(der));
            prop_assert!(!own.subject.chars().any(char::is_control));
        }
    }
}
