//! The cluster's CA, the certificates that it signs, and what they say about their holders.
//!
//! The subject of a certificate is `O=role, OU=cluster id, CN=name`. Only the certificate of a node
//! has a DNS name (`node-N.CLUSTER.ppswitch.internal`) and can be used by a server. So an operator
//! cannot pose as a node, and TLS refuses a connection to the wrong node.
//!
//! The certificate of an operator also has the time of its creation, in milliseconds, as
//! `serialNumber`. A revocation applies only to older certificates of the same name.
//!
//! The file `ca.pem` begins with the CA that signs. While a CA is being replaced, the old one
//! follows, and then a *link*, which is the new CA signed by the old one. Every node sends this
//! file with its certificate, so that peers that trust only one CA accept certificates of both.
//!
//! [`Authority`] creates and signs certificates, and [`peer`] reads the identity from one. Most
//! other functions extract a single fact from PEM text. The submodules get a request signed by a
//! node that has the CA's key (`issue`), check an operator's files (`own`), and verify servers
//! (`verify`).

pub(crate) mod issue;
mod own;
mod verify;

use std::time::Duration;

use data_encoding::HEXLOWER;
use jiff::{Timestamp, ToSpan, tz::TimeZone};
use ppsw_base::{NodeId, UnixMs, levels::PUSHER_LEVEL};
use ppsw_proto::control as pb;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use sha2::{Digest, Sha256};
use x509_parser::{
    oid_registry::OID_X509_SERIALNUMBER,
    prelude::{FromDer, X509Certificate},
    x509::{AttributeTypeAndValue, X509Name},
};

pub(crate) use own::check as check_own;
pub use verify::AnyNode;
pub(crate) use verify::roots;

use crate::limits;

/// Lifetime of the CA. Its certificate is on every node, so it must outlive the machines.
const CA_YEARS: i16 = 30;

/// Lifetime of the certificates of nodes. They are renewed when a third is left, so a node that was
/// switched off for three years can still come back.
const CERTIFICATE_YEARS: i16 = 10;

/// A certificate is renewed when less than its lifetime divided by this is left.
const RENEWAL_DIVISOR: i64 = 3;

/// Last line of a certificate in a PEM file.
const PEM_END: &str = "-----END CERTIFICATE-----";

/// The object identifier of the attribute `serialNumber` in X.520.
const SERIAL_NUMBER: [u64; 4] = [2, 5, 4, 5];

/// The year 9000. Later times do not fit into a certificate.
const TIME_MAX: UnixMs = UnixMs(221_845_392_000_000);

/// Certificates are backdated by this much, because the clocks of new machines may be behind.
const CERTIFICATE_BACKDATE: Duration = Duration::from_secs(2 * 24 * 3600);

/// The rights of a certificate's holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A member of the cluster.
    Node,
    /// An operator with all rights.
    Admin,
    /// An operator for daily work: the queue, drains, suspended destinations, locked users.
    Operator,
    /// An operator who can only read.
    Viewer,
    /// A program that pushes the policy and its tables, and compares them with a directory.
    Pusher,
}

/// The holder of a certificate, at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub role: Role,
    pub cluster: String,
    /// Such as `node-3` or `admin`.
    pub name: String,
    /// The number of the node, for [`Role::Node`].
    pub node: Option<NodeId>,
    /// Name of the CA that signed the certificate.
    pub issuer: String,
    /// When the certificate of an operator was made. 0 if it does not say so.
    pub created: UnixMs,
    pub expires: UnixMs,
}

/// Why a certificate could not be created or used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PkiError {
    /// The library refused our input.
    #[error("cannot make a certificate: {0}")]
    Make(#[from] rcgen::Error),
    /// The input of a peer or an operator is not a valid certificate.
    #[error("{0}")]
    Unfit(String),
}

/// A certificate and its key, both PEM.
#[derive(Clone)]
pub struct Credential {
    pub certificate: String,
    pub key: String,
}

/// A new CA that replaces another one. All PEM.
pub(crate) struct Successor {
    /// Common name of the certificate.
    pub(crate) name: String,
    pub(crate) certificate: String,
    /// A second certificate for the new CA's key, signed by the old CA.
    pub(crate) link: String,
    pub(crate) key: String,
}

/// The CA and its key.
pub struct Authority {
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
    cluster: String,
}

impl Role {
    /// The role as the subject of a certificate has it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Admin => "admin",
            Self::Operator => "operator",
            Self::Viewer => "viewer",
            Self::Pusher => "pusher",
        }
    }

    /// The feature level from which all nodes accept this role. Older ones refuse its requests.
    pub(crate) const fn level(self) -> u32 {
        match self {
            Self::Pusher => PUSHER_LEVEL,
            Self::Node | Self::Admin | Self::Operator | Self::Viewer => 0,
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let all = [Self::Node, Self::Admin, Self::Operator, Self::Viewer, Self::Pusher];
        all.into_iter().find(|role| role.as_str() == text)
    }

    /// Parses the role of an operator.
    ///
    /// # Errors
    /// If the text is not `admin`, `operator`, `viewer` or `pusher`. The message lists these roles.
    pub fn parse_operator(text: &str) -> Result<Self, String> {
        let role = Self::parse(text).filter(|role| *role != Self::Node);
        role.ok_or_else(|| {
            format!("expected the role admin, operator, viewer or pusher, not {text:?}")
        })
    }
}

impl Authority {
    /// Creates the CA of a new cluster, and returns it with its key in PEM.
    ///
    /// # Errors
    /// If rcgen cannot make the key or the certificate.
    pub fn found(cluster: &str, now: UnixMs) -> Result<(Self, String), PkiError> {
        let key = generate_key()?;
        let params = ca_params(cluster, &format!("ppswitch cluster {cluster}"), now);
        let certificate = params.self_signed(&key)?.pem();
        let key_pem = key.serialize_pem();
        Ok((Self::load(&certificate, &key_pem, cluster)?, key_pem))
    }

    /// Loads the CA whose certificate matches `key`.
    ///
    /// This need not be the first of the `certificates`. After a crash during a replacement of the
    /// CA, `ca.pem` may already begin with the new CA while the stored key is still the old one.
    ///
    /// # Errors
    /// If the PEM is invalid, the key type is unsupported, or no certificate fits the key.
    pub fn load(certificates: &str, key: &str, cluster: &str) -> Result<Self, PkiError> {
        let key = KeyPair::from_pem(key)?;
        for certificate in split(certificates) {
            if inspect_first(&certificate, |ca| has_key(ca, &key))? {
                let issuer = Issuer::from_ca_cert_pem(&certificate, key)?;
                return Ok(Self { certificate, issuer, cluster: cluster.to_owned() });
            }
        }
        Err(PkiError::Unfit("ca-key.pem is not the key of a certificate in ca.pem".to_owned()))
    }

    /// Returns the certificate of the CA, PEM.
    #[must_use]
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Creates the CA that replaces this one.
    ///
    /// # Errors
    /// If rcgen cannot make the key or the certificate.
    pub(crate) fn successor(&self, now: UnixMs) -> Result<Successor, PkiError> {
        let key = generate_key()?;
        // Names of CAs must differ: verifiers look for an issuer by name.
        let id = HEXLOWER.encode(&Sha256::digest(key.public_key_raw())[..4]);
        let name = format!("ppswitch cluster {} CA {id}", self.cluster);
        let params = ca_params(&self.cluster, &name, now);
        Ok(Successor {
            name,
            certificate: params.self_signed(&key)?.pem(),
            link: params.signed_by(&key, &self.issuer)?.pem(),
            key: key.serialize_pem(),
        })
    }

    /// Creates a key and a certificate for an operator, whose name is that of the role.
    ///
    /// # Errors
    /// If rcgen cannot make the key or the certificate.
    pub fn operator(&self, role: Role, now: UnixMs) -> Result<Credential, PkiError> {
        let key = new_key()?;
        let wanted = pb::Credential {
            name: role.as_str().to_owned(),
            role: role.as_str().to_owned(),
            created_ms: now.0,
            ..pb::Credential::default()
        };
        let certificate = self.sign_operator(&request(&key)?, &wanted, now)?;
        Ok(Credential { certificate, key })
    }

    /// Signs a certificate for an operator, with the name, role and times of `wanted`. Only the key
    /// is taken from the request. Without a time of expiry, it lasts as long as that of a node.
    ///
    /// # Errors
    /// If the role is not an operator's, or the request is malformed or not signed by its own key.
    pub(crate) fn sign_operator(
        &self,
        csr: &str,
        wanted: &pb::Credential,
        now: UnixMs,
    ) -> Result<String, PkiError> {
        let role = Role::parse_operator(&wanted.role).map_err(PkiError::Unfit)?;
        let request = parse_request(csr)?;
        let mut params = base_params(role.as_str(), &self.cluster, &wanted.name, now);
        // This is an attribute of the subject, not the certificate's own serial number. A
        // revocation is compared with the exact time of creation, which `not_before` cannot supply,
        // because it is backdated and rounded to a day.
        let serial_number = DnType::CustomDnType(SERIAL_NUMBER.to_vec());
        params.distinguished_name.push(serial_number, wanted.created_ms.to_string());
        if wanted.expires_ms > 0 {
            params.not_after = rcgen::date_time_ymd(1970, 1, 1)
                + Duration::from_millis(wanted.expires_ms.min(TIME_MAX.0));
        }
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        Ok(params.signed_by(&request.public_key, &self.issuer)?.pem())
    }

    /// Signs a certificate for a node. Only the key is taken from the request.
    ///
    /// # Errors
    /// If the request is malformed, or was not signed by its own key.
    pub fn sign_node(&self, csr: &str, node: NodeId, now: UnixMs) -> Result<String, PkiError> {
        let request = parse_request(csr)?;
        let name = format!("node-{node}");
        let mut params = base_params(Role::Node.as_str(), &self.cluster, &name, now);
        params.subject_alt_names =
            CertificateParams::new([server_name(node, &self.cluster)])?.subject_alt_names;
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        Ok(params.signed_by(&request.public_key, &self.issuer)?.pem())
    }
}

/// Creates a key for a node, PEM.
///
/// # Errors
/// If rcgen cannot make the key or the certificate.
pub fn new_key() -> Result<String, PkiError> {
    Ok(generate_key()?.serialize_pem())
}

/// Makes a P-256 key, which ACME accounts need. rcgen's default changes between its releases.
///
/// # Errors
/// If the system has no random bytes.
pub fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Creates a certificate request for a key, both PEM.
///
/// # Errors
/// If the key is not valid PEM.
pub fn request(key: &str) -> Result<String, PkiError> {
    let key = KeyPair::from_pem(key)?;
    Ok(CertificateParams::default().serialize_request(&key)?.pem()?)
}

/// Returns the SHA-256 of the public key in a certificate request.
///
/// The control group stores this hash with each member that it admits. A machine that repeats its
/// request to join is recognised by it, and gets the same node number again.
///
/// # Errors
/// If the request is malformed, or was not signed by its own key.
pub fn request_key_hash(csr: &str) -> Result<Vec<u8>, PkiError> {
    Ok(Sha256::digest(parse_request(csr)?.public_key.der_bytes()).to_vec())
}

/// Returns the SHA-256 of a certificate's public key, as [`request_key_hash`] does for a request.
///
/// # Errors
/// If the certificate is malformed.
pub(crate) fn key_hash(der: &[u8]) -> Result<Vec<u8>, PkiError> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|_| no_certificate())?;
    Ok(Sha256::digest(&certificate.public_key().subject_public_key.data).to_vec())
}

/// Returns the DNS name in the certificate of a node.
#[must_use]
pub fn server_name(node: NodeId, cluster: &str) -> String {
    format!("node-{node}.{cluster}.ppswitch.internal")
}

/// Returns the SHA-256 of the first certificate of a PEM text, in hexadecimal as in a join token.
///
/// # Errors
/// If the text is not a PEM certificate.
pub fn fingerprint(pem: &str) -> Result<String, PkiError> {
    Ok(fingerprint_der(&first_der(pem)?))
}

/// Whether a PEM text contains the certificate with this fingerprint.
pub(crate) fn has_fingerprint(pem: &str, wanted: &str) -> bool {
    split(pem).iter().any(|one| fingerprint(one).is_ok_and(|found| found == wanted))
}

/// Splits a PEM text into its certificates.
pub(crate) fn split(pem: &str) -> Vec<String> {
    let chunks = pem.split_inclusive(PEM_END).filter(|chunk| chunk.ends_with(PEM_END));
    chunks.map(|chunk| format!("{}\n", chunk.trim_start())).collect()
}

/// Returns the common name of a CA's certificate, PEM.
///
/// # Errors
/// If it is malformed or has none.
pub(crate) fn ca_name(pem: &str) -> Result<String, PkiError> {
    inspect_first(pem, |ca| common_name(ca.subject()))?.ok_or_else(no_certificate)
}

/// Returns when the first certificate of a PEM text expires.
///
/// # Errors
/// If it is malformed.
pub(crate) fn expires(pem: &str) -> Result<UnixMs, PkiError> {
    inspect_first(pem, |certificate| {
        from_unix_seconds(certificate.validity().not_after.timestamp())
    })
}

/// Returns from when the first certificate of a PEM text is valid.
///
/// # Errors
/// If it is malformed.
pub(crate) fn begins(pem: &str) -> Result<UnixMs, PkiError> {
    inspect_first(pem, |certificate| {
        from_unix_seconds(certificate.validity().not_before.timestamp())
    })
}

/// Whether a node has to renew its certificate, because it ends soon, because it was made while the
/// clock was wrong, or because it is not from `ca`, the name of the CA that signs now.
///
/// If `ca` is `None`, the issuer is not checked.
///
/// # Errors
/// If the certificate is malformed.
pub(crate) fn is_due(pem: &str, ca: Option<&str>, now: UnixMs) -> Result<bool, PkiError> {
    inspect_first(pem, |certificate| {
        let validity = certificate.validity();
        let not_before = validity.not_before.timestamp();
        let not_after = validity.not_after.timestamp();
        let now = i64::try_from(now.0 / 1000).unwrap_or(i64::MAX);
        let is_from_other_ca =
            ca.is_some_and(|ca| common_name(certificate.issuer()).as_deref() != Some(ca));
        let lifetime = not_after.saturating_sub(not_before);
        let ends_soon = not_after.saturating_sub(now) < lifetime / RENEWAL_DIVISOR;
        is_from_other_ca || now < not_before || ends_soon
    })
}

/// Reads the certificate of a peer, whose signature TLS has already checked.
///
/// # Errors
/// If the subject does not have the form that our CA writes.
pub fn peer(der: &[u8]) -> Result<Peer, PkiError> {
    let (_, certificate) =
        X509Certificate::from_der(der).map_err(|_| unfit_peer("cannot be parsed"))?;
    let subject = certificate.subject();
    let role = text_of(subject.iter_organization().next())
        .and_then(|text| Role::parse(&text))
        .ok_or_else(|| {
            unfit_peer("has no role (O=node, O=admin, O=operator, O=viewer or O=pusher)")
        })?;
    let cluster = text_of(subject.iter_organizational_unit().next())
        .ok_or_else(|| unfit_peer("names no cluster (OU)"))?;
    let name = common_name(subject).ok_or_else(|| unfit_peer("has no name (CN)"))?;
    let node = match role {
        Role::Node => Some(
            name.strip_prefix("node-")
                .and_then(|number| number.parse().ok())
                .ok_or_else(|| unfit_peer("has role node but no node number"))?,
        ),
        Role::Admin | Role::Operator | Role::Viewer | Role::Pusher => None,
    };
    let created = text_of(subject.iter_by_oid(&OID_X509_SERIALNUMBER).next());
    Ok(Peer {
        role,
        cluster,
        name,
        node,
        issuer: common_name(certificate.issuer()).unwrap_or_default(),
        created: UnixMs(created.and_then(|text| text.parse().ok()).unwrap_or(0)),
        expires: from_unix_seconds(certificate.validity().not_after.timestamp()),
    })
}

fn unfit_peer(what: &str) -> PkiError {
    PkiError::Unfit(format!("the peer's certificate {what}"))
}

fn has_key(certificate: &X509Certificate<'_>, key: &KeyPair) -> bool {
    *certificate.public_key().subject_public_key.data == *key.public_key_raw()
}

/// Reads the certificate of a peer in PEM form.
///
/// # Errors
/// As [`peer`].
pub(crate) fn peer_pem(pem: &str) -> Result<Peer, PkiError> {
    peer(&first_der(pem)?)
}

/// Describes the certificate of an operator for the control group.
pub(crate) fn credential(peer: &Peer) -> pb::Credential {
    pb::Credential {
        name: peer.name.clone(),
        role: peer.role.as_str().to_owned(),
        created_ms: peer.created.0,
        expires_ms: peer.expires.0,
        authority: peer.issuer.clone(),
        ..pb::Credential::default()
    }
}

/// Reads something from the first certificate of a PEM text.
fn inspect_first<T>(pem: &str, get: impl FnOnce(&X509Certificate<'_>) -> T) -> Result<T, PkiError> {
    let der = first_der(pem)?;
    let (_, certificate) = X509Certificate::from_der(&der).map_err(|_| no_certificate())?;
    Ok(get(&certificate))
}

/// Decodes the first block of a PEM text.
fn first_der(pem: &str) -> Result<Vec<u8>, PkiError> {
    let (_, block) =
        x509_parser::pem::parse_x509_pem(pem.as_bytes()).map_err(|_| no_certificate())?;
    Ok(block.contents)
}

fn no_certificate() -> PkiError {
    PkiError::Unfit("expected a PEM certificate".to_owned())
}

fn common_name(name: &X509Name<'_>) -> Option<String> {
    text_of(name.iter_common_name().next())
}

fn text_of(attribute: Option<&AttributeTypeAndValue<'_>>) -> Option<String> {
    attribute.and_then(|attribute| attribute.as_str().ok()).map(str::to_owned)
}

fn from_unix_seconds(seconds: i64) -> UnixMs {
    UnixMs(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))
}

fn fingerprint_der(der: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(der))
}

fn parse_request(csr: &str) -> Result<CertificateSigningRequestParams, PkiError> {
    if csr.len() > limits::CSR_BYTES_MAX {
        return Err(PkiError::Unfit(format!(
            "the certificate request has {} bytes, at most {} are read",
            csr.len(),
            limits::CSR_BYTES_MAX
        )));
    }
    CertificateSigningRequestParams::from_pem(csr).map_err(|error| {
        PkiError::Unfit(format!("expected a certificate request signed by its own key: {error}"))
    })
}

fn ca_params(cluster: &str, name: &str, now: UnixMs) -> CertificateParams {
    let mut params = base_params("ca", cluster, name, now);
    let (year, month, day) = date_after_years(now, CA_YEARS);
    params.not_after = rcgen::date_time_ymd(year, month, day);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Returns the parameters from which all certificates start: subject, key usage and validity.
fn base_params(role: &str, cluster: &str, name: &str, now: UnixMs) -> CertificateParams {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, role);
    subject.push(DnType::OrganizationalUnitName, cluster);
    subject.push(DnType::CommonName, name);

    let mut params = CertificateParams::default();
    params.distinguished_name = subject;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];

    let backdate = u64::try_from(CERTIFICATE_BACKDATE.as_millis()).unwrap_or(0);
    let (year, month, day) = date_after_years(UnixMs(now.0.saturating_sub(backdate)), 0);
    params.not_before = rcgen::date_time_ymd(year, month, day);
    let (year, month, day) = date_after_years(now, CERTIFICATE_YEARS);
    params.not_after = rcgen::date_time_ymd(year, month, day);
    params
}

/// Returns the year, month and day (UTC) some years after `now`.
fn date_after_years(now: UnixMs, years: i16) -> (i32, u8, u8) {
    let at = i64::try_from(now.0)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok())
        .unwrap_or(Timestamp::UNIX_EPOCH)
        .to_zoned_datetime(TimeZone::UTC);
    let later = at.checked_add(i64::from(years).years()).unwrap_or(at);
    // Months and days are positive and small.
    (i32::from(later.year()), later.month().unsigned_abs(), later.day().unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: UnixMs = UnixMs(1_790_000_000_000);

    fn der(pem: &str) -> Vec<u8> {
        x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap().1.contents
    }

    #[test]
    fn certificates_contain_role_cluster_and_node() {
        let (ca, key) = Authority::found("c0ffee", NOW).unwrap();
        let again = Authority::load(ca.certificate(), &key, "c0ffee").unwrap();
        let request = request(&new_key().unwrap()).unwrap();
        let node = peer(&der(&again.sign_node(&request, 3, NOW).unwrap())).unwrap();
        assert_eq!((node.role, node.node, node.name.as_str()), (Role::Node, Some(3), "node-3"));
        assert_eq!((node.cluster.as_str(), node.created), ("c0ffee", UnixMs(0)));
        assert_eq!(node.issuer, ca_name(ca.certificate()).unwrap());
        let viewer = peer(&der(&ca.operator(Role::Viewer, NOW).unwrap().certificate)).unwrap();
        assert_eq!((viewer.role, viewer.node, viewer.created), (Role::Viewer, None, NOW));
        let (csr, soon) = (&request, UnixMs(NOW.0 + 3_600_000));
        let wanted = pb::Credential {
            name: "anna".to_owned(),
            role: "operator".to_owned(),
            created_ms: NOW.0,
            expires_ms: soon.0,
            ..pb::Credential::default()
        };
        let anna = ca.sign_operator(csr, &wanted, NOW).unwrap();
        let anna = peer_pem(&anna).unwrap();
        assert_eq!((anna.role, anna.name.as_str(), anna.expires), (Role::Operator, "anna", soon));
        assert!(peer(&der(ca.certificate())).is_err(), "a CA is no peer");
        assert!(Role::parse_operator("node").is_err() && Role::parse_operator("admin").is_ok());
    }

    #[test]
    fn certificates_are_renewed_when_a_third_is_left_or_the_ca_changes() {
        let (ca, _) = Authority::found("c0ffee", NOW).unwrap();
        let node = ca.sign_node(&request(&new_key().unwrap()).unwrap(), 3, NOW).unwrap();
        let name = ca_name(ca.certificate()).unwrap();
        let after = |years: u64| UnixMs(NOW.0 + years * 365 * 86_400_000);
        for (ca, now, due) in [
            (None, NOW, false),
            (Some(name.as_str()), after(6), false),
            (Some(name.as_str()), after(7), true),
            (None, after(11), true),
            (None, UnixMs(NOW.0 - 4 * 86_400_000), true),
            (Some("another"), NOW, true),
        ] {
            assert_eq!(is_due(&node, ca, now).unwrap(), due, "{ca:?} {now:?}");
        }
        assert!(expires(&node).unwrap().0 > after(9).0);
    }

    #[test]
    fn file_with_several_cas_is_read() {
        let (old, old_key) = Authority::found("c0ffee", NOW).unwrap();
        let new = old.successor(NOW).unwrap();
        let file = format!("# CAs\n{}{}{}", new.certificate, old.certificate(), new.link);
        assert_eq!(split(&file).len(), 3);
        assert_eq!(fingerprint(&file).unwrap(), fingerprint(&new.certificate).unwrap());
        assert!(has_fingerprint(&file, &fingerprint(old.certificate()).unwrap()));
        assert!(!has_fingerprint(&new.link, &fingerprint(old.certificate()).unwrap()));
        // After a crash, the key may still be that of the old CA.
        for (key, name) in [(&new.key, &new.name), (&old_key, &ca_name(old.certificate()).unwrap())]
        {
            let ca = Authority::load(&file, key, "c0ffee").unwrap();
            assert_eq!(ca_name(ca.certificate()).unwrap(), *name);
        }
        assert!(Authority::load(old.certificate(), &new.key, "c0ffee").is_err());
    }

    #[test]
    fn requests_need_their_own_signature() {
        let csr = request(&new_key().unwrap()).unwrap();
        assert_eq!(request_key_hash(&csr).unwrap().len(), 32);
        assert!(request_key_hash("-----BEGIN NONSENSE-----").is_err());
        assert!(request_key_hash(&"x".repeat(limits::CSR_BYTES_MAX + 1)).is_err());
    }

    #[test]
    fn dates_are_moved_by_years() {
        assert_eq!(date_after_years(UnixMs(0), 10), (1980, 1, 1));
    }
}
