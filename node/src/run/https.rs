//! Sets up the client for all outgoing HTTPS from the settings of the node.

use std::path::Path;

use ppsw_client::https::Proxy;
use ppsw_config::NodeConfig;
use ppsw_sys::files;
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use zeroize::Zeroizing;

/// The CA store of a system has a few hundred KiB.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Checks these settings, and the files that they name.
///
/// # Errors
/// The reason why the node would not start.
pub fn check_https(config: &NodeConfig) -> Result<(), String> {
    proxy(config)?;
    roots(config).map(drop)
}

pub(super) fn proxy(config: &NodeConfig) -> Result<Option<Proxy>, String> {
    let Some(url) = &config.https_proxy else { return Ok(None) };
    let proxy = Proxy::new(url, &config.no_proxy)?;
    let Some(file) = &config.https_proxy_login_file else { return Ok(Some(proxy)) };
    let login = Zeroizing::new(read("https_proxy_login_file", file)?);
    proxy.with_login(&login).map(Some)
}

/// Returns the CAs of `https_ca_file`.
pub(super) fn roots(config: &NodeConfig) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    let Some(file) = &config.https_ca_file else { return Ok(roots) };
    let expected = format!("https_ca_file: expected certificates in PEM in {}", file.display());
    let pem = read("https_ca_file", file)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    let all = all.map_err(|error| format!("{expected}: {error}"))?;
    // One odd certificate in the store of a system must not keep the node from starting.
    let (_, ignored) = roots.add_parsable_certificates(all);
    if ignored > 0 {
        tracing::warn!(ignored, "some certificates in https_ca_file cannot be used");
    }
    if roots.is_empty() { Err(expected) } else { Ok(roots) }
}

fn read(setting: &str, file: &Path) -> Result<Vec<u8>, String> {
    files::read(file, FILE_BYTES_MAX)
        .map_err(|error| format!("{setting}: cannot read {}: {error}", file.display()))
}
