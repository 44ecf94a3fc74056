//! Checks TLS certificates for mail clients, stores them for all nodes, and decrypts their keys.
//!
//! Operators and the task that renews certificates may change the same entry at once. So [`update`]
//! sends the serial number of the entry that it has read, and starts again if that is outdated.
//! Decrypting needs the CA's key, and a node without it asks another node.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use futures::FutureExt as _;
use ppsw_proto::control::{self as pb, command::Change};
use ppsw_spool::Opaque;
use prost::Message as _;
use rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
    server::ParsedCertificate,
    sign::CertifiedKey,
};
use tonic::Status;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::vault::{Purpose, VaultError};
use crate::{
    context::Context, error::PlaneError, pki::issue, state::certificates::ServerCertificates,
};

/// How often a change is tried while others change the same certificate.
const UPDATE_TRIES_MAX: usize = 5;

/// Why a certificate cannot be shown to clients.
#[derive(Debug, thiserror::Error)]
pub enum UnusableCertificate {
    #[error("expected certificates in PEM form, that of the server first")]
    NoCertificate,
    #[error("expected an unencrypted private key in PEM form")]
    NoKey,
    #[error("the key does not belong to the first certificate, which must be that of the server")]
    OtherKey,
    #[error(
        "expected a key of RSA with 2048 to 4096 bits, ECDSA with P-256 or P-384, or Ed25519: use one of these"
    )]
    UnsupportedKey,
    #[error(
        "the certificate is not for servers: expected serverAuth among its extended key usages"
    )]
    NotForServers,
    #[error("the certificate or its key cannot be used: {0}")]
    Unusable(rustls::Error),
    #[error("the certificate is not valid for {0}: expected this name among its DNS names")]
    OtherName(String),
    #[error("the certificate has expired")]
    Expired,
}

/// Combines a chain with its decrypted key.
///
/// # Errors
/// If they do not belong together, or TLS cannot use them.
pub fn certified(chain: &[Bytes], key: &[u8]) -> Result<CertifiedKey, UnusableCertificate> {
    let chain = chain.iter().map(|der| CertificateDer::from(der.to_vec())).collect();
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| UnusableCertificate::NoKey)?;
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    CertifiedKey::from_der(chain, key, &provider).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => UnusableCertificate::OtherKey,
        rustls::Error::General(_) => UnusableCertificate::UnsupportedKey,
        error => UnusableCertificate::Unusable(error),
    })
}

/// Starts each section of a PEM text on a new line. The parser would otherwise skip one after a
/// byte order mark, or in files that were joined without a line break.
pub(crate) fn separate_pem_sections(pem: &str) -> String {
    pem.replace("-----BEGIN ", "\n-----BEGIN ")
}

/// Reads a chain, and checks it against its key and names. The caller adds the encrypted key.
///
/// # Errors
/// Why clients would refuse it.
pub fn read(
    names: &[String],
    chain: &[u8],
    key: &[u8],
    now_ms: u64,
) -> Result<pb::IssuedCertificate, UnusableCertificate> {
    let pem = separate_pem_sections(&String::from_utf8_lossy(chain));
    let ders: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let ders = ders.map_err(|_| UnusableCertificate::NoCertificate)?;
    let leaf = ders.first().ok_or(UnusableCertificate::NoCertificate)?;
    let (_, fields) =
        X509Certificate::from_der(leaf).map_err(|_| UnusableCertificate::NoCertificate)?;
    let chain: Vec<Bytes> = ders.iter().map(|der| Bytes::copy_from_slice(der)).collect();

    certified(&chain, key)?;
    if !ppsw_interface::portable::is_portable(fields.public_key()) {
        return Err(UnusableCertificate::UnsupportedKey);
    }

    check_names(leaf, names)?;
    if let Ok(Some(usages)) = fields.extended_key_usage()
        && !usages.value.server_auth
        && !usages.value.any
    {
        return Err(UnusableCertificate::NotForServers);
    }

    let valid_from_ms = seconds_to_ms(fields.validity().not_before.timestamp());
    let expires_ms = seconds_to_ms(fields.validity().not_after.timestamp());
    if expires_ms <= now_ms.max(valid_from_ms) {
        return Err(UnusableCertificate::Expired);
    }

    let key_sha256 = Bytes::copy_from_slice(digest(&SHA256, fields.public_key().raw).as_ref());
    let names = names.to_vec();
    Ok(pb::IssuedCertificate {
        names,
        chain,
        valid_from_ms,
        expires_ms,
        key_sha256,
        ..pb::IssuedCertificate::default()
    })
}

/// Checks that a server's certificate is valid for each of these host names.
fn check_names(leaf: &CertificateDer<'_>, names: &[String]) -> Result<(), UnusableCertificate> {
    let parsed = ParsedCertificate::try_from(leaf).map_err(UnusableCertificate::Unusable)?;
    for name in names {
        let server = ServerName::try_from(name.as_str());
        if !server.is_ok_and(|server| verify_server_name(&parsed, &server).is_ok()) {
            return Err(UnusableCertificate::OtherName(name.clone()));
        }
    }
    Ok(())
}

fn seconds_to_ms(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}

/// Returns the fields of a certificate that hold a secret, each with the purpose for which it is
/// encrypted. The caller can decrypt or clear them in place.
pub(crate) fn keys(certificate: &mut pb::ServerCertificate) -> Vec<(Purpose<'_>, &mut Bytes)> {
    let pb::ServerCertificate { name, active, next, acme, .. } = certificate;
    let tls_purpose = Purpose::TlsKey(name.as_str());
    let mut keys = Vec::new();
    for issued in [active, next].into_iter().flatten() {
        keys.push((tls_purpose, &mut issued.key));
    }
    if let Some(pb::AcmeRenewal { settings, account_key, binding_key, key, .. }) = acme {
        let account_purpose =
            Purpose::AcmeAccount(settings.as_ref().map_or("", |it| it.directory.as_str()));
        keys.extend([
            (tls_purpose, key),
            (account_purpose, account_key),
            (account_purpose, binding_key),
        ]);
    }
    keys.retain(|(_, key)| !key.is_empty());
    keys
}

/// Returns the certificates with their keys decrypted.
pub(crate) fn open(context: &Context) -> Result<pb::StoredSecrets, VaultError> {
    let vault = context.vault()?;
    let mut certificates = Vec::from_iter(context.last_state().certificates.values().cloned());
    for certificate in &mut certificates {
        for (purpose, key) in keys(certificate) {
            let plain = vault.decrypt(purpose, key)?;
            *key = Bytes::copy_from_slice(&plain);
        }
    }
    Ok(pb::StoredSecrets { certificates, ..pb::StoredSecrets::default() })
}

/// Replaces a certificate with the result of `change`, and returns that result. `change` is called
/// again if another change comes first.
pub(crate) async fn update(
    context: &Context,
    name: &str,
    change: impl Fn(Option<pb::ServerCertificate>) -> Result<Option<pb::ServerCertificate>, Status>,
) -> Result<Option<pb::ServerCertificate>, Status> {
    for _ in 0..UPDATE_TRIES_MAX {
        let current = context.newest_state().certificates.get(name).cloned();
        let replaces = current.as_ref().map_or(0, |current| current.serial);
        let new = change(current)?;
        let put = pb::PutCertificate { name: name.to_owned(), replaces, certificate: new.clone() };
        let encoded = context.command_and_wait(Change::PutCertificate(put)).await?;
        let result = pb::PutCertificateResult::decode(encoded)
            .map_err(|error| Status::internal(error.to_string()))?;
        if !result.outdated {
            return Ok(new);
        }
    }
    Err(Status::aborted(format!("others keep changing the certificate of {name}: try again")))
}

/// The TLS certificates of the cluster.
#[derive(Clone)]
pub struct CertificateStore(pub(crate) Opaque<Arc<Context>>);

impl std::fmt::Debug for CertificateStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertificateStore").finish_non_exhaustive()
    }
}

impl CertificateStore {
    /// Returns the certificates. Until the control group answers, these are the ones that the node
    /// had when it stopped.
    #[must_use]
    pub fn all(&self) -> Arc<ServerCertificates> {
        Arc::clone(&self.0.last_state().certificates)
    }

    /// Returns the certificates with their keys decrypted.
    ///
    /// # Errors
    /// If no node that has the CA's key answers.
    pub async fn open(&self) -> Result<Vec<pb::ServerCertificate>, PlaneError> {
        let context: &Context = &self.0;
        if self.all().is_empty() {
            return Ok(Vec::new());
        }
        let decrypted = if context.identity().ca_key.is_some() {
            open(context)?
        } else {
            let call = issue::ask(context, |mut client| {
                async move { client.open_certificates(pb::OpenSecretsRequest {}).await }.boxed()
            });
            call.await.map_err(peer_error)?
        };
        Ok(decrypted.certificates)
    }

    /// Changes a certificate. `change` gets its newest state, and returns false if that is no
    /// longer the expected one.
    ///
    /// # Errors
    /// If `change` returns false, the certificate has been removed, or there is no majority.
    pub async fn change(
        &self,
        name: &str,
        change: impl Fn(&mut pb::ServerCertificate) -> bool,
    ) -> Result<(), PlaneError> {
        let changed = update(&self.0, name, move |mut current| {
            if current.as_mut().is_some_and(&change) {
                return Ok(current);
            }
            Err(Status::aborted("the certificate has been changed in the meantime"))
        });
        changed.await.map(drop).map_err(peer_error)
    }
}

fn peer_error(status: Status) -> PlaneError {
    PlaneError::Peer(status.message().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_certificates_that_clients_accept_are_read() {
        let make = || rcgen::generate_simple_self_signed(["*.example.org".to_owned()]).unwrap();
        let (made, other) = (make(), make().signing_key.serialize_pem());
        let (chain, key) = (made.cert.pem(), made.signing_key.serialize_pem());
        let check = |name: &str, chain: &str, key: &str, now_ms| {
            read(&[name.to_owned()], chain.as_bytes(), key.as_bytes(), now_ms)
        };
        let name = "mx.example.org";
        // A key in the same file must not be stored with the chain.
        let both = format!("{key}{chain}");
        assert_eq!(check(name, &both, &both, 0).unwrap().chain, [made.cert.der().to_vec()]);
        assert!(matches!(check(name, &key, &key, 0), Err(UnusableCertificate::NoCertificate)));
        assert!(matches!(check(name, &chain, &chain, 0), Err(UnusableCertificate::NoKey)));
        assert!(matches!(check(name, &chain, &other, 0), Err(UnusableCertificate::OtherKey)));
        assert!(matches!(
            check("example.org", &chain, &key, 0),
            Err(UnusableCertificate::OtherName(_))
        ));
        assert!(matches!(check(name, &chain, &key, u64::MAX), Err(UnusableCertificate::Expired)));
        let joined = format!("\u{feff}{}{chain}", chain.trim_end());
        assert_eq!(check(name, &joined, &key, 0).unwrap().chain.len(), 2);
        let unknown = "-----BEGIN PRIVATE KEY-----\nMAAA\n-----END PRIVATE KEY-----\n";
        assert!(matches!(
            check(name, &chain, unknown, 0),
            Err(UnusableCertificate::UnsupportedKey)
        ));
        let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
        let client = params.self_signed(&made.signing_key).unwrap().pem();
        assert!(matches!(check(name, &client, &key, 0), Err(UnusableCertificate::NotForServers)));
    }
}
