//! Verifies servers by their TLSA records (DANE, RFC 7672).
//!
//! A record's *usage* says whether it describes the server's certificate (DANE-EE) or an authority
//! (DANE-TA). Its *selector* chooses the whole certificate or only the key, and its *matching type*
//! whether it has those bytes or their digest. A match with DANE-EE is enough. With DANE-TA, the
//! chain must lead to that authority, and the certificate must name the server.
//!
//! For example, `3 1 1 <digest>` is a DANE-EE record with the SHA-256 of the server's public key.
//!
//! Outgoing connections use `TlsaVerifier`. [`accepts`] and [`record_for`] serve the opposite
//! direction: they check and suggest the records that we publish for our own certificates.

mod chain;

use aws_lc_rs::digest::{SHA256, SHA512, digest};
use ppsw_policy::dns::{Dane, Tlsa};
use rustls::{
    CertificateError, DigitallySignedStruct, Error, ProtocolVersion, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use x509_parser::{
    asn1_rs::{FromDer as _, Sequence},
    certificate::X509Certificate,
    extensions::{GeneralName, SubjectAlternativeName},
    oid_registry::{OID_X509_EXT_NAME_CONSTRAINTS, OID_X509_EXT_SUBJECT_ALT_NAME},
    x509::X509Version,
};

use super::signature;

/// Certificate usages (RFC 7218 §2.1) that count for mail.
const DANE_TA: u8 = 2;
const DANE_EE: u8 = 3;

/// Selectors (RFC 7218 §2.2).
const SELECT_CERTIFICATE: u8 = 0;
const SELECT_KEY: u8 = 1;

/// Matching types (RFC 7218 §2.3).
const MATCH_FULL: u8 = 0;
const MATCH_SHA256: u8 = 1;
const MATCH_SHA512: u8 = 2;

/// The error for a server whose certificates match no record.
pub(super) const NO_MATCH: CertificateError = CertificateError::ApplicationVerificationFailure;

/// Whether this program understands a record. A host that has only unusable records still needs
/// TLS, but any certificate will do (RFC 7672 §2.2).
pub fn is_usable(record: &Tlsa) -> bool {
    let is_well_formed = match record.matching {
        // Both a certificate and a public key are one DER sequence.
        MATCH_FULL => Sequence::from_der(&record.data).is_ok_and(|(rest, _)| rest.is_empty()),
        MATCH_SHA256 => record.data.len() == SHA256.output_len(),
        MATCH_SHA512 => record.data.len() == SHA512.output_len(),
        _ => false,
    };
    matches!(record.usage, DANE_TA | DANE_EE)
        && matches!(record.selector, SELECT_CERTIFICATE | SELECT_KEY)
        && is_well_formed
}

/// Whether a record names a CA, so that the names in the server's certificate count.
pub(crate) fn is_trust_anchor_record(record: &Tlsa) -> bool {
    record.usage == DANE_TA && is_usable(record)
}

/// Returns the usable records that no sender ignores. Some senders ignore a SHA-256 record if there
/// is a SHA-512 record with the same usage and selector (RFC 7671 §9).
pub fn decisive_records(records: &[Tlsa]) -> Vec<Tlsa> {
    let mut decisive = Vec::new();
    for record in records {
        if !is_usable(record) {
            continue;
        }
        let has_stronger_digest =
            record.matching == MATCH_SHA256 && has_sha512(records, record.usage, record.selector);
        if !has_stronger_digest {
            decisive.push(record.clone());
        }
    }
    decisive
}

fn has_sha512(records: &[Tlsa], usage: u8, selector: u8) -> bool {
    records.iter().any(|it| {
        (it.usage, it.selector, it.matching) == (usage, selector, MATCH_SHA512) && is_usable(it)
    })
}

/// Whether all senders that use DANE would accept a server with this chain.
///
/// This is stricter than our own deliveries, which accept a match with any usable record. Here,
/// only the [`decisive_records`] count.
pub fn accepts(dane: &Dane, chain: &[CertificateDer<'_>], now: UnixTime) -> bool {
    let Some((end_entity, issuers)) = chain.split_first() else { return false };
    let Ok(name) = ServerName::try_from(&*dane.base) else { return false };
    let dane = Dane { records: decisive_records(&dane.records), ..dane.clone() };
    TlsaVerifier(dane).verify_server_cert(end_entity, issuers, &name, &[], now).is_ok()
}

/// Returns the record for the public key of a certificate, which RFC 7672 §3.1 recommends.
pub fn record_for(certificate: &[u8]) -> Option<Tlsa> {
    record_with_published_digest(certificate, &[])
}

/// Like [`record_for`], but uses SHA-512 if a `published` record of the same usage and selector
/// does, because some senders would then ignore SHA-256.
pub fn record_with_published_digest(certificate: &[u8], published: &[Tlsa]) -> Option<Tlsa> {
    let key = signature::parse(certificate).ok()?.tbs_certificate.subject_pki.raw;
    let (matching, algorithm) = if has_sha512(published, DANE_EE, SELECT_KEY) {
        (MATCH_SHA512, &SHA512)
    } else {
        (MATCH_SHA256, &SHA256)
    };
    let data = digest(algorithm, key).as_ref().to_vec();
    Some(Tlsa { usage: DANE_EE, selector: SELECT_KEY, matching, data })
}

/// Accepts certificates that match one of the records.
///
/// The server must still prove that it has the private key, by signing the handshake. Our own
/// `signature` module checks that, because DANE allows certificates of X.509 version 1 and short
/// RSA keys, which the usual verification of rustls refuses.
#[derive(Debug)]
pub(super) struct TlsaVerifier(pub(super) Dane);

/// Whether a certificate is the one in a record.
fn matches_record(record: &Tlsa, certificate: &[u8]) -> bool {
    let content = if record.selector == SELECT_CERTIFICATE {
        certificate
    } else {
        let Ok(parsed) = signature::parse(certificate) else { return false };
        parsed.tbs_certificate.subject_pki.raw
    };
    match record.matching {
        MATCH_FULL => content == record.data,
        MATCH_SHA256 => digest(&SHA256, content).as_ref() == record.data,
        MATCH_SHA512 => digest(&SHA512, content).as_ref() == record.data,
        _ => false,
    }
}

impl TlsaVerifier {
    fn usable_records(&self, usage: u8) -> impl Iterator<Item = &Tlsa> {
        self.0.records.iter().filter(move |record| record.usage == usage && is_usable(record))
    }

    /// Verifies that the chain leads to the authority of a DANE-TA record, and names the server.
    fn verify_by_authority(
        &self,
        end_entity: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let authorities = self.authorities(chain);
        if authorities.is_empty() {
            return Err(NO_MATCH.into());
        }
        let parsed = signature::parse(end_entity)?;
        if parsed.version() == X509Version::V1 && parsed.extensions().is_empty() {
            verify_version_1(&parsed, &authorities, now)?;
        } else {
            chain::verify(&parsed, chain, &authorities, now)?;
        }
        let sent_issuers = chain.iter().map(|issuer| &**issuer);
        self.verify_name(&parsed, sent_issuers.chain(authorities))?;
        Ok(())
    }

    /// Returns the certificates that a record names as authorities.
    fn authorities<'a>(&'a self, chain: &'a [CertificateDer<'_>]) -> Vec<&'a [u8]> {
        let mut authorities = Vec::new();
        // A server need not send an authority whose whole certificate is in the record.
        for record in self.usable_records(DANE_TA) {
            if record.selector == SELECT_CERTIFICATE && record.matching == MATCH_FULL {
                authorities.push(&*record.data);
            }
        }
        for certificate in chain {
            if self.usable_records(DANE_TA).any(|record| matches_record(record, certificate)) {
                authorities.push(&**certificate);
            }
        }
        authorities
    }

    /// Verifies that a certificate has one of the server's names (RFC 7672 §3.2.2, §3.2.3).
    fn verify_name<'a>(
        &self,
        end_entity: &X509Certificate<'_>,
        mut issuers: impl Iterator<Item = &'a [u8]>,
    ) -> Result<(), CertificateError> {
        let mut presented = alternative_names(end_entity)?;
        // A certificate without alternative DNS names is matched by its common name, unless an
        // issuer has name constraints. The verification of the chain applies those only to
        // alternative names, so a CA that is restricted to one domain could otherwise vouch for any
        // host by putting it into the common name.
        if presented.is_empty() && !issuers.any(may_constrain_names) {
            presented
                .extend(end_entity.subject().iter_common_name().filter_map(|cn| cn.as_str().ok()));
        }
        // `base` is the host name under which the TLSA records were found, such as
        // `mx.example.org`. `domains` are the mail domains that securely lead to it, such as
        // `example.org`.
        for name in std::iter::once(&self.0.base).chain(&self.0.domains) {
            if presented.iter().any(|pattern| name_matches_host(pattern, name)) {
                return Ok(());
            }
        }
        Err(CertificateError::NotValidForName)
    }
}

pub(super) fn alternative_names<'a>(
    end_entity: &'a X509Certificate<'_>,
) -> Result<Vec<&'a str>, CertificateError> {
    let extension = end_entity.get_extension_unique(&OID_X509_EXT_SUBJECT_ALT_NAME);
    let Some(extension) = extension.map_err(|_| CertificateError::BadEncoding)? else {
        return Ok(Vec::new());
    };
    let (_, names) = SubjectAlternativeName::from_der(extension.value)
        .map_err(|_| CertificateError::BadEncoding)?;
    let mut dns_names = Vec::new();
    for name in names.general_names {
        if let GeneralName::DNSName(name) = name {
            dns_names.push(name);
        }
    }
    Ok(dns_names)
}

/// Whether an issuer has name constraints. One that cannot be parsed is assumed to have them.
fn may_constrain_names(issuer: &[u8]) -> bool {
    let Ok(issuer) = signature::parse(issuer) else { return true };
    issuer.extensions().iter().any(|extension| extension.oid == OID_X509_EXT_NAME_CONSTRAINTS)
}

/// Whether a name in a certificate stands for a host. A wildcard is the whole first label.
fn name_matches_host(pattern: &str, host: &str) -> bool {
    let Some(parent) = pattern.strip_prefix("*.") else {
        return pattern.eq_ignore_ascii_case(host);
    };
    let Some((_, host_parent)) = host.split_once('.') else { return false };
    host_parent.eq_ignore_ascii_case(parent)
}

/// Verifies a certificate of version 1, for which rustls builds no chain. One of the authorities
/// must have signed it directly.
fn verify_version_1(
    end_entity: &X509Certificate<'_>,
    authorities: &[&[u8]],
    now: UnixTime,
) -> Result<(), CertificateError> {
    let is_signed = authorities.iter().any(|authority| is_signed_by(end_entity, authority));
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if !is_signed {
        Err(CertificateError::UnknownIssuer)
    } else if now < end_entity.validity().not_before.timestamp() {
        Err(CertificateError::NotValidYet)
    } else if now > end_entity.validity().not_after.timestamp() {
        Err(CertificateError::Expired)
    } else {
        Ok(())
    }
}

fn is_signed_by(end_entity: &X509Certificate<'_>, authority: &[u8]) -> bool {
    let Ok(issuer) = signature::parse(authority) else { return false };
    issuer.subject().as_raw() == end_entity.issuer().as_raw()
        && signature::verify_certificate(end_entity, &issuer).is_ok()
}

impl ServerCertVerifier for TlsaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // Neither the name nor the dates in the certificate count (RFC 7672 §3.1.1).
        if self.usable_records(DANE_EE).any(|record| matches_record(record, end_entity)) {
            return Ok(ServerCertVerified::assertion());
        }
        self.verify_by_authority(end_entity, chain, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let scheme = signed.scheme;
        let bytes = signed.signature();
        signature::verify_handshake(ProtocolVersion::TLSv1_2, certificate, scheme, message, bytes)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let scheme = signed.scheme;
        let bytes = signed.signature();
        signature::verify_handshake(ProtocolVersion::TLSv1_3, certificate, scheme, message, bytes)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signature::schemes()
    }
}

#[cfg(test)]
mod tests;
