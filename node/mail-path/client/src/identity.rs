//! The identity under which a session appears to a host, and the files that hold its secrets.
//! A session is reused only for mail that needs the same identity.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use ppsw_policy::route::{Auth, ClientOptions, OwnCertificate, PasswordMechanism};
use ppsw_sys::files;
use rustls::{
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::{CertifiedKey, SingleCertAndKey},
};
use zeroize::Zeroizing;

use super::{
    connect::Connector,
    credentials::{self, CredentialQuery},
    hosts::HostAddress,
};

/// Largest password file.
const PASSWORD_FILE_BYTES_MAX: u64 = 4_096;

/// Largest file of credentials, certificates or a key.
const SECRET_FILE_BYTES_MAX: u64 = 1 << 20;

/// The HELO name, the client certificate and the login of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// `None`: the name of this node.
    pub helo_name: Option<String>,
    pub certificate: Option<Arc<OwnCertificate>>,
    pub login: Option<Login>,
}

/// The credentials for one host: for SASL `EXTERNAL`, for a password mechanism, or for OAuth 2.0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Login {
    External { identity: String },
    Password { user: String, password: Password, mechanism: PasswordMechanism },
    Token { user: String, grant_file: PathBuf },
}

#[derive(Clone, PartialEq, Eq)]
pub struct Password(pub(super) Zeroizing<String>);

impl std::fmt::Debug for Password {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(secret)")
    }
}

/// A file or certificate of this node that a transport needs, and that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    #[error("cannot read the {kind} file {}: {why}", file.display())]
    Unreadable { kind: &'static str, file: PathBuf, why: String },
    #[error("there is no certificate for {0}: add one with `ppswctl certificates order` or `set`")]
    NoCertificate(String),
}

impl FileError {
    fn new(kind: &'static str, file: &Path, why: impl ToString) -> Self {
        Self::Unreadable { kind, file: file.to_owned(), why: why.to_string() }
    }
}

impl Identity {
    /// Returns the identity for mail from `sender` to a host.
    pub fn new(
        client: &ClientOptions,
        host: &HostAddress,
        sender: &str,
    ) -> Result<Self, FileError> {
        let login = match &client.auth {
            Some(auth) => Login::new(auth, host, sender)?,
            None => None,
        };
        let helo_name = client.helo_name.clone();
        let certificate = client.certificate.clone();
        Ok(Self { helo_name, certificate, login })
    }

    /// Returns the file that says how to get an access token, if one is needed.
    pub fn grant_file(&self) -> Option<&Path> {
        match &self.login {
            Some(Login::Token { grant_file, .. }) => Some(grant_file),
            _ => None,
        }
    }

    /// Reads the client certificate. Each connection does so, so a renewal needs no reload.
    pub(super) async fn load_certificate(
        &self,
        connector: &dyn Connector,
    ) -> Result<Option<Arc<SingleCertAndKey>>, FileError> {
        match self.certificate.as_deref() {
            None => Ok(None),
            Some(OwnCertificate::Files { chain, key }) => read_certificate(chain, key).map(Some),
            Some(OwnCertificate::Named(name)) => {
                let Some(certified_key) = connector.certificate(name).await else {
                    return Err(FileError::NoCertificate(name.clone()));
                };
                Ok(Some(certified_key))
            }
        }
    }
}

fn read_certificate(
    chain_file: &Path,
    key_file: &Path,
) -> Result<Arc<SingleCertAndKey>, FileError> {
    let chain = read_chain(chain_file)?;
    let key = read_key(key_file)?;
    match CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider()) {
        Ok(certified_key) => Ok(Arc::new(certified_key.into())),
        Err(error) => {
            let why = format!("expected the key of {}: {error}", chain_file.display());
            Err(FileError::new("key", key_file, why))
        }
    }
}

fn read_chain(file: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let pem = read_secret(file, SECRET_FILE_BYTES_MAX)
        .map_err(|error| FileError::new("certificate", file, error))?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    match chain {
        Ok(chain) if !chain.is_empty() => Ok(chain),
        _ => Err(FileError::new("certificate", file, "expected certificates in PEM")),
    }
}

fn read_key(file: &Path) -> Result<PrivateKeyDer<'static>, FileError> {
    let pem = read_secret(file, SECRET_FILE_BYTES_MAX)
        .map_err(|error| FileError::new("key", file, error))?;
    PrivateKeyDer::from_pem_slice(&pem)
        .map_err(|_| FileError::new("key", file, "expected an unencrypted private key in PEM"))
}

impl Login {
    /// Resolves a transport's `auth` setting. `None` if its credentials file has no matching entry.
    fn new(auth: &Auth, host: &HostAddress, sender: &str) -> Result<Option<Self>, FileError> {
        Ok(match auth.clone() {
            Auth::External { identity } => Some(Self::External { identity }),
            Auth::Token { user, grant_file } => Some(Self::Token { user, grant_file }),
            Auth::Password { user, password_file, mechanism } => {
                Some(Self::Password { user, password: read_password(&password_file)?, mechanism })
            }
            Auth::Listed { file, by_sender, mechanism } => {
                let query = CredentialQuery {
                    sender: if by_sender { sender } else { "" },
                    host: &host.name,
                    gateway: host.demands.gateway.as_deref(),
                    port: host.address.port(),
                };
                let text = read_secret_text("credentials", &file, SECRET_FILE_BYTES_MAX)?;
                let found = credentials::find(&text, query)
                    .map_err(|error| FileError::new("credentials", &file, error))?;
                found.map(|(user, secret)| Self::Password {
                    user,
                    password: Password(secret),
                    mechanism,
                })
            }
        })
    }
}

/// Reads the password from the first line of a file. Each node has its own copy.
fn read_password(file: &Path) -> Result<Password, FileError> {
    let text = read_secret_text("password", file, PASSWORD_FILE_BYTES_MAX)?;
    let line = text.lines().next().unwrap_or_default();
    if line.is_empty() || line.contains('\0') {
        return Err(FileError::new("password", file, "expected the password in the first line"));
    }
    Ok(Password(Zeroizing::new(line.to_owned())))
}

fn read_secret_text(
    kind: &'static str,
    file: &Path,
    bytes_max: u64,
) -> Result<Zeroizing<String>, FileError> {
    let bytes = read_secret(file, bytes_max).map_err(|error| FileError::new(kind, file, error))?;
    let text = str::from_utf8(&bytes).map_err(|error| FileError::new(kind, file, error))?;
    Ok(Zeroizing::new(text.to_owned()))
}

fn read_secret(file: &Path, bytes_max: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    files::read(file, bytes_max).map(Zeroizing::new)
}
