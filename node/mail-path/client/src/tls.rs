//! TLS with other mail servers. Like nearly all of them, this client encrypts without verifying the
//! server (RFC 7435): even with a certificate that anybody can make, nobody can simply read along.
//! A transport may require more.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
    time::Duration,
};

use ppsw_policy::{
    dns::Dane,
    route::{CertificateName, Destination, Sts, Tls},
};
use ppsw_sys::{files, tls::description};
use rustls::{
    ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier,
    client::{WantsClientCert, WebPkiServerVerifier, danger::ServerCertVerifier},
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{CertificateDer, ServerName, pem::PemObject as _},
    sign::SingleCertAndKey,
};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::{
    connect::Stream,
    dane::{self, TlsaVerifier},
    hosts::HostAddress,
    key_exchange,
    named::NameListVerifier,
    opportunistic::OpportunisticVerifier,
    tls_fault::TlsFault,
};

/// Time for the TLS handshake with another server, which takes a few round trips.
const REMOTE_TLS_TIMEOUT: Duration = Duration::from_secs(60);

/// Largest file of certificate authorities. All public ones take about 250 KiB.
const AUTHORITIES_BYTES_MAX: u64 = 4 << 20;

/// Shared by all connections without a client certificate, so that TLS sessions are resumed.
static UNVERIFIED_CONFIG: LazyLock<Arc<ClientConfig>> = LazyLock::new(unverified_config);

/// A configuration that lacks only the client certificate.
type Builder = ConfigBuilder<ClientConfig, WantsClientCert>;

/// Which certificates are accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trust {
    /// Any certificate is accepted.
    Anybody,
    /// The domain is testing its MTA-STS policy. Any certificate is accepted, but a fault is
    /// reported if [`Self::Authorities`] with the same host name and CA file would refuse it.
    Tested(String, Option<PathBuf>),
    /// The certificate must be valid for this host name, and signed by a CA in this PEM file.
    /// Without a file, the public CAs are trusted.
    Authorities(String, Option<PathBuf>),
    /// The certificate must be valid for one of these names, and signed by a CA in this PEM file.
    /// Without a file, the public CAs are trusted.
    Named(Arc<Vec<CertificateName>>, Option<PathBuf>),
    /// The certificate must match one of the host's TLSA records (DANE).
    Records(Dane),
}

/// How a connection is encrypted. Without TLS, everything is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Encryption {
    /// Version and cipher.
    pub cipher: String,
    /// How the server's certificate was verified: `no`, `yes`, or `dane`, as in Exim's log.
    pub verified: &'static str,
}

impl Encryption {
    pub fn is_none(&self) -> bool {
        self.cipher.is_empty()
    }
}

impl Trust {
    /// Returns the value for [`Encryption::verified`].
    const fn verification_label(&self) -> &'static str {
        match self {
            Self::Anybody | Self::Tested(..) => "no",
            Self::Authorities(..) | Self::Named(..) => "yes",
            Self::Records(..) => "dane",
        }
    }

    /// Returns what a host must prove. Its TLSA records take precedence over CAs (RFC 8461 §2).
    pub fn of(destination: &Destination, host: &HostAddress) -> Self {
        if host.demands.dane.records.iter().any(dane::is_usable) {
            Self::Records(host.demands.dane.clone())
        } else if destination.tls == Tls::Verify
            && let Some(names) = &host.demands.names
        {
            Self::Named(Arc::clone(names), destination.client.tls_ca_file.clone())
        } else if host.demands.raise(destination.tls) == Tls::Verify {
            Self::Authorities(host.name.clone(), destination.client.tls_ca_file.clone())
        } else if host.demands.sts == Sts::Tested {
            Self::Tested(host.name.clone(), destination.client.tls_ca_file.clone())
        } else {
            Self::Anybody
        }
    }
}

/// Performs the TLS handshake. Returns the encrypted stream, a description of its encryption, and
/// the fault that was tolerated under [`Trust::Tested`], if any.
pub(super) async fn handshake(
    stream: Box<dyn Stream>,
    host: &str,
    address: IpAddr,
    trust: &Trust,
    client_certificate: Option<Arc<SingleCertAndKey>>,
) -> Result<(Box<dyn Stream>, Encryption, Option<TlsFault>), TlsFault> {
    // With DANE, the server is asked for the name that has the records (RFC 7672 §8.1).
    let host = if let Trust::Records(dane) = trust { &dane.base } else { host };
    // If the name is not valid in a handshake, the server is not told which of its names is meant.
    let name = ServerName::try_from(host.trim_end_matches('.').to_owned())
        .unwrap_or_else(|_| ServerName::IpAddress(address.into()));

    // A policy under test must not stop mail. If its verifier cannot be built, the handshake goes
    // ahead unverified, and the error is reported afterwards.
    let test_verifier = match trust {
        Trust::Tested(_, file) => Some(testing_verifier(file.as_deref())),
        _ => None,
    };
    let config = match &test_verifier {
        Some(Ok(test_verifier)) => {
            finish_config(builder_with_verifier(Arc::clone(test_verifier) as _), client_certificate)
        }
        _ => config_for(trust, client_certificate)?,
    };

    let connect = TlsConnector::from(config).connect(name, stream);
    let Ok(connected) = timeout(REMOTE_TLS_TIMEOUT, connect).await else {
        return Err(TlsFault::Handshake(format!("no handshake within {REMOTE_TLS_TIMEOUT:?}")));
    };
    let stream = connected?;

    let encryption = Encryption {
        cipher: description(stream.get_ref().1),
        verified: trust.verification_label(),
    };
    let fault = match test_verifier {
        Some(Ok(test_verifier)) => test_verifier.fault().map(TlsFault::from),
        Some(Err(why)) => Some(TlsFault::Local(why)),
        None => None,
    };
    Ok((Box::new(stream), encryption, fault))
}

/// Returns the configuration that enforces `trust`. Apart from [`UNVERIFIED_CONFIG`], each has a
/// separate cache, so no session is resumed under another identity.
fn config_for(
    trust: &Trust,
    client_certificate: Option<Arc<SingleCertAndKey>>,
) -> Result<Arc<ClientConfig>, TlsFault> {
    let builder = match trust {
        Trust::Anybody | Trust::Tested(..) if client_certificate.is_none() => {
            return Ok(Arc::clone(&UNVERIFIED_CONFIG));
        }
        Trust::Anybody | Trust::Tested(..) => {
            builder_with_verifier(Arc::new(OpportunisticVerifier::default()))
        }
        Trust::Authorities(_, file) => {
            let roots =
                roots(file.as_deref()).map_err(|error| TlsFault::Local(error.to_string()))?;
            new_builder().with_root_certificates(roots)
        }
        Trust::Named(names, file) => {
            let authorities = verifier(file.as_deref()).map_err(TlsFault::Local)?;
            builder_with_verifier(Arc::new(NameListVerifier {
                names: Arc::clone(names),
                authorities,
            }))
        }
        Trust::Records(dane) => builder_with_verifier(Arc::new(TlsaVerifier(dane.clone()))),
    };
    Ok(finish_config(builder, client_certificate))
}

/// Returns a verifier that accepts any certificate, but notes why these authorities would not.
fn testing_verifier(file: Option<&Path>) -> Result<Arc<OpportunisticVerifier>, String> {
    Ok(Arc::new(OpportunisticVerifier::testing(verifier(file)?)))
}

/// Returns a verifier for the CAs in a file, or for the public ones.
pub fn verifier(file: Option<&Path>) -> Result<Arc<WebPkiServerVerifier>, String> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let roots = roots(file).map_err(|error| error.to_string())?;
    let builder = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
    builder.build().map_err(|error| error.to_string())
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider { kx_groups: key_exchange::groups(), ..aws_lc_rs::default_provider() })
}

/// All connections to servers outside the cluster begin here, so that they offer the same key
/// exchange groups.
#[allow(clippy::expect_used, reason = "the provider of this program has both versions of TLS")]
fn new_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(provider());
    builder.with_safe_default_protocol_versions().expect("TLS 1.2 and 1.3")
}

pub(crate) fn https_config(roots: RootCertStore) -> Arc<ClientConfig> {
    let config = finish_config(new_builder().with_root_certificates(roots), None);
    let mut config = Arc::unwrap_or_clone(config);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Arc::new(config)
}

/// Reads the authorities for each connection, because the file may change, and few connections need
/// it.
fn roots(file: Option<&Path>) -> Result<RootCertStore, CaFileError> {
    let mut roots = RootCertStore::empty();
    let Some(file) = file else {
        roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        return Ok(roots);
    };
    let pem =
        files::read(file, AUTHORITIES_BYTES_MAX).map_err(|error| ca_file_error(file, error))?;
    for certificate in CertificateDer::pem_slice_iter(&pem) {
        let certificate = certificate.map_err(|error| ca_file_error(file, error))?;
        roots.add(certificate).map_err(|error| ca_file_error(file, error))?;
    }
    if roots.is_empty() {
        return Err(ca_file_error(file, "expected certificates in PEM"));
    }
    Ok(roots)
}

#[derive(Debug, thiserror::Error)]
#[error("cannot read CA certificates in {}: {reason}", .file.display())]
struct CaFileError {
    file: PathBuf,
    reason: String,
}

fn ca_file_error(file: &Path, reason: impl std::fmt::Display) -> CaFileError {
    CaFileError { file: file.to_owned(), reason: reason.to_string() }
}

pub fn unverified_config() -> Arc<ClientConfig> {
    finish_config(builder_with_verifier(Arc::new(OpportunisticVerifier::default())), None)
}

fn finish_config(
    builder: Builder,
    client_certificate: Option<Arc<SingleCertAndKey>>,
) -> Arc<ClientConfig> {
    let mut config = match client_certificate {
        Some(client_certificate) => builder.with_client_cert_resolver(client_certificate),
        None => builder.with_no_client_auth(),
    };
    config.kx_selector = &key_exchange::OneKeyShare;
    Arc::new(config)
}

fn builder_with_verifier(verifier: Arc<dyn ServerCertVerifier>) -> Builder {
    new_builder().dangerous().with_custom_certificate_verifier(verifier)
}
