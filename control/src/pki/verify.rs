//! The certificate verifier for clients that do not know which node they will reach: operators and
//! joining machines.
//!
//! The name that the client has dialled is ignored. Instead, the verifier derives the expected DNS
//! name from the certificate's subject, and runs the usual WebPKI checks with that name against the
//! cluster's CA.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{
        CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature,
        verify_tls13_signature,
    },
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::{PkiError, Role, fingerprint_der, peer, server_name};

/// Accepts any node of one cluster.
#[derive(Debug)]
pub struct AnyNode {
    trust: Trust,
    provider: Arc<CryptoProvider>,
}

#[derive(Debug)]
enum Trust {
    Roots(Arc<RootCertStore>),
    /// SHA-256 of the CA's certificate, in hexadecimal. The server sends that certificate.
    Fingerprint(String),
}

impl AnyNode {
    /// Creates a verifier from the certificates of the CAs, PEM.
    ///
    /// # Errors
    /// If they are not valid certificates.
    pub fn new(cas: &str) -> Result<Self, PkiError> {
        Ok(Self::with(Trust::Roots(roots(cas)?)))
    }

    /// Creates a verifier from the fingerprint in a join token.
    #[must_use]
    pub fn pinned(fingerprint: &str) -> Self {
        Self::with(Trust::Fingerprint(fingerprint.to_owned()))
    }

    fn with(trust: Trust) -> Self {
        Self { trust, provider: Arc::new(aws_lc_rs::default_provider()) }
    }
}

impl ServerCertVerifier for AnyNode {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let roots = match &self.trust {
            Trust::Roots(roots) => Arc::clone(roots),
            Trust::Fingerprint(fingerprint) => {
                let ca = intermediates.iter().find(|der| fingerprint_der(der) == *fingerprint);
                let ca = ca.ok_or(CertificateError::UnknownIssuer)?;
                root_store([ca.clone().into_owned()]).map_err(|_| CertificateError::BadEncoding)?
            }
        };
        verify_node(&roots, &self.provider, end_entity, intermediates, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, algorithms(&self.provider))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, algorithms(&self.provider))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms(&self.provider).supported_schemes()
    }
}

const fn algorithms(provider: &CryptoProvider) -> &WebPkiSupportedAlgorithms {
    &provider.signature_verification_algorithms
}

/// Reads the certificates of the trusted CAs, PEM.
///
/// # Errors
/// If there is none, or one of them cannot be used.
pub(crate) fn roots(cas: &str) -> Result<Arc<RootCertStore>, PkiError> {
    let cas = CertificateDer::pem_slice_iter(cas.as_bytes()).collect::<Result<Vec<_>, _>>();
    match cas {
        Ok(cas) if !cas.is_empty() => root_store(cas),
        Ok(_) => Err(PkiError::Unfit("expected a certificate in PEM form, found none".to_owned())),
        Err(error) => Err(PkiError::Unfit(format!("expected certificates in PEM form: {error}"))),
    }
}

fn root_store(
    cas: impl IntoIterator<Item = CertificateDer<'static>>,
) -> Result<Arc<RootCertStore>, PkiError> {
    let mut roots = RootCertStore::empty();
    for ca in cas {
        roots.add(ca).map_err(|error| {
            PkiError::Unfit(format!("the CA's certificate can't be used: {error}"))
        })?;
    }
    Ok(Arc::new(roots))
}

/// Verifies the certificate of a server. Its DNS name must be that of the node in its subject.
fn verify_node(
    roots: &Arc<RootCertStore>,
    provider: &Arc<CryptoProvider>,
    end_entity: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    ocsp_response: &[u8],
    now: UnixTime,
) -> Result<ServerCertVerified, Error> {
    let name = node_name(end_entity).ok_or(CertificateError::NotValidForName)?;
    WebPkiServerVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider))
        .build()
        .map_err(|error| Error::General(error.to_string()))?
        .verify_server_cert(end_entity, intermediates, &name, ocsp_response, now)
}

/// Returns the DNS name of the node in a certificate's subject, if the certificate has that name.
fn node_name(certificate: &CertificateDer<'_>) -> Option<ServerName<'static>> {
    let subject = peer(certificate).ok()?;
    if subject.role != Role::Node {
        return None;
    }
    let name = server_name(subject.node?, &subject.cluster);
    if !has_dns_name(certificate, &name) {
        return None;
    }
    ServerName::try_from(name).ok()
}

fn has_dns_name(der: &[u8], wanted: &str) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(der) else { return false };
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return false };
    names
        .value
        .general_names
        .iter()
        .any(|name| matches!(name, GeneralName::DNSName(n) if *n == wanted))
}

#[cfg(test)]
mod tests {
    use ppsw_base::UnixMs;

    use super::{
        super::{Authority, fingerprint, new_key, request},
        *,
    };

    const NOW: UnixMs = UnixMs(1_790_000_000_000);

    fn der(pem: &str) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
    }

    fn check(
        verifier: &dyn ServerCertVerifier,
        leaf: &str,
        ca: &str,
    ) -> Result<ServerCertVerified, Error> {
        let now = UnixTime::since_unix_epoch(std::time::Duration::from_millis(NOW.0));
        let name = ServerName::try_from("anything.invalid").unwrap();
        verifier.verify_server_cert(&der(leaf), &[der(ca)], &name, &[], now)
    }

    #[test]
    fn only_a_node_of_the_pinned_ca_is_accepted() {
        let (ours, _) = Authority::found("c0ffee", NOW).unwrap();
        let (other, _) = Authority::found("c0ffee", NOW).unwrap();
        let csr = request(&new_key().unwrap()).unwrap();
        let node = ours.sign_node(&csr, 2, NOW).unwrap();
        let stranger = other.sign_node(&csr, 2, NOW).unwrap();
        let pinned = AnyNode::pinned(&fingerprint(ours.certificate()).unwrap());
        assert!(check(&pinned, &node, ours.certificate()).is_ok());
        assert!(check(&pinned, &stranger, other.certificate()).is_err(), "wrong CA");
        assert!(check(&pinned, &stranger, ours.certificate()).is_err(), "borrowed CA");
        let any = AnyNode::new(ours.certificate()).unwrap();
        assert!(check(&any, &node, ours.certificate()).is_ok());
        assert!(check(&any, &stranger, other.certificate()).is_err());
    }

    /// While a CA is replaced, nodes, operators and join tokens may know only one of the two CAs.
    #[test]
    fn node_of_the_new_ca_is_accepted_by_whoever_trusts_the_old_one() {
        let (old, _) = Authority::found("c0ffee", NOW).unwrap();
        let new = old.successor(NOW).unwrap();
        let ca = Authority::load(&new.certificate, &new.key, "c0ffee").unwrap();
        let csr = request(&new_key().unwrap()).unwrap();
        let node = der(&ca.sign_node(&csr, 2, NOW).unwrap());
        let sent = [&new.certificate, old.certificate(), &new.link].map(der);
        let now = UnixTime::since_unix_epoch(std::time::Duration::from_millis(NOW.0));
        let name = ServerName::try_from("anything.invalid").unwrap();
        let pinned = |ca: &str| AnyNode::pinned(&fingerprint(ca).unwrap());
        let verifiers: [Box<dyn ServerCertVerifier>; 4] = [
            Box::new(AnyNode::new(old.certificate()).unwrap()),
            Box::new(AnyNode::new(&new.certificate).unwrap()),
            Box::new(pinned(old.certificate())),
            Box::new(pinned(&new.certificate)),
        ];
        for verifier in verifiers {
            verifier.verify_server_cert(&node, &sent, &name, &[], now).unwrap();
        }
        let any = AnyNode::new(old.certificate()).unwrap();
        assert!(any.verify_server_cert(&node, &sent[..2], &name, &[], now).is_err(), "no link");
    }

    #[test]
    fn an_operator_cannot_pose_as_a_node() {
        let (ours, _) = Authority::found("c0ffee", NOW).unwrap();
        let admin = ours.operator(Role::Admin, NOW).unwrap().certificate;
        let any = AnyNode::new(ours.certificate()).unwrap();
        assert!(check(&any, &admin, ours.certificate()).is_err());
    }
}
