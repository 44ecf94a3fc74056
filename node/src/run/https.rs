//! Sets up the client for all outgoing HTTPS from the settings of the node.

use std::{
    io,
    path::{Path, PathBuf},
};

use ppsw_client::https::Proxy;
use ppsw_config::NodeConfig;
use ppsw_sys::files;
use rustls::{
    RootCertStore,
    pki_types::{
        CertificateDer,
        pem::{self, PemObject as _},
    },
};
use zeroize::Zeroizing;

/// The CA store of a system has a few hundred KiB.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Why the HTTPS settings cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum HttpsSettingsError {
    #[error("{0}")]
    Proxy(String),
    #[error("{setting}: cannot read {}: {error}", file.display())]
    Unreadable { setting: &'static str, file: PathBuf, error: io::Error },
    #[error("https_ca_file: expected certificates in PEM in {}: {error}", file.display())]
    InvalidPem { file: PathBuf, error: pem::Error },
    #[error("https_ca_file: expected certificates in PEM in {}", file.display())]
    NoCertificates { file: PathBuf },
}

/// Checks the HTTPS settings, and the files that they name.
///
/// # Errors
/// The reason why the node would not start.
pub fn check_https(config: &NodeConfig) -> Result<(), HttpsSettingsError> {
    proxy(config)?;
    roots(config).map(drop)
}

/// Returns the configured proxy, with its login if it has one.
pub(super) fn proxy(config: &NodeConfig) -> Result<Option<Proxy>, HttpsSettingsError> {
    let Some(url) = &config.https_proxy else { return Ok(None) };
    let proxy = Proxy::new(url, &config.no_proxy).map_err(HttpsSettingsError::Proxy)?;

    let Some(file) = &config.https_proxy_login_file else { return Ok(Some(proxy)) };
    let login = Zeroizing::new(read("https_proxy_login_file", file)?);
    proxy.with_login(&login).map(Some).map_err(HttpsSettingsError::Proxy)
}

/// Returns the CAs of `https_ca_file`.
pub(super) fn roots(config: &NodeConfig) -> Result<RootCertStore, HttpsSettingsError> {
    let mut roots = RootCertStore::empty();
    let Some(file) = &config.https_ca_file else { return Ok(roots) };
    let pem = read("https_ca_file", file)?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    let certificates = certificates
        .map_err(|error| HttpsSettingsError::InvalidPem { file: file.clone(), error })?;

    // One odd certificate in the store of a system must not keep the node from starting.
    let (_, ignored) = roots.add_parsable_certificates(certificates);
    if ignored > 0 {
        tracing::warn!(ignored, "some certificates in https_ca_file cannot be used");
    }
    if roots.is_empty() {
        return Err(HttpsSettingsError::NoCertificates { file: file.clone() });
    }
    Ok(roots)
}

fn read(setting: &'static str, file: &Path) -> Result<Vec<u8>, HttpsSettingsError> {
    files::read(file, FILE_BYTES_MAX).map_err(|error| HttpsSettingsError::Unreadable {
        setting,
        file: file.to_owned(),
        error,
    })
}
