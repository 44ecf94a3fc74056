//! Client for operators: used by `ppswctl`, and to set up a cluster.

use std::{error::Error, io, path::Path, sync::Arc, time::Duration};

use ppsw_base::{Clock as _, SystemClock, units::millis};
use ppsw_proto::control::{
    MakeTokenRequest, PingRequest, StatusReply, StatusRequest, admin_client::AdminClient,
    join_client::JoinClient,
};
use tonic::{
    Code,
    transport::{Channel, ClientTlsConfig, Identity as TlsIdentity},
};

use crate::{
    credential, dial, files,
    identity::{self, Identity},
    limits,
    pki::{self, AnyNode},
};

mod push;

pub use push::{NewVersion, Pushed, Staged, change, push, restore, stage};

/// Why a connection failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The operator's files cannot be used.
    #[error("cannot use the credentials in {folder}: {why}")]
    Credentials { folder: String, why: String },
    /// The server does not belong to the cluster of these credentials.
    #[error("{address} does not belong to the cluster of these credentials: {why}")]
    Foreign { address: String, why: String },
    /// The address is wrong, or the node is down.
    #[error("{address}: {why}")]
    Unreachable { address: String, why: String },
}

impl ConnectError {
    fn credentials(folder: &Path, error: &dyn Error) -> Self {
        Self::Credentials { folder: folder.display().to_string(), why: error.to_string() }
    }

    fn unreachable(address: &str, error: &dyn Error) -> Self {
        Self::Unreachable { address: address.to_owned(), why: deepest(error) }
    }
}

/// The files of a credential folder.
#[derive(Clone)]
pub struct Credentials {
    ca: String,
    certificate: String,
    key: String,
}

/// A connection to one node.
#[derive(Clone)]
pub struct Operator {
    client: AdminClient<Channel>,
    channel: Channel,
}

impl Credentials {
    /// Reads and checks `ca.pem`, `cert.pem` and `key.pem`.
    ///
    /// # Errors
    /// If a file is missing or cannot be used.
    pub fn load(folder: &Path) -> Result<Self, ConnectError> {
        let credentials =
            Self::read(folder).map_err(|error| ConnectError::credentials(folder, &error))?;
        let Self { ca, certificate, key } = &credentials;
        pki::check_own(ca, certificate, key, SystemClock.now())
            .map_err(|error| ConnectError::credentials(folder, &error))?;
        Ok(credentials)
    }

    /// Returns the strongest credential that the files of the node in `data` give: an
    /// administrator's if it has the CA's key, and otherwise the node's own certificate.
    ///
    /// # Errors
    /// If the node's identity cannot be read.
    pub fn of_node(data: &Path) -> Result<Self, ConnectError> {
        let folder = identity::dir(data);
        let identity =
            Identity::load(data).map_err(|error| ConnectError::credentials(&folder, &error))?;
        match credential::for_one_command(data, &identity) {
            Ok(Some(pki::Credential { certificate, key })) => {
                Ok(Self { ca: identity.ca, certificate, key })
            }
            Ok(None) => Self::load(&folder),
            Err(error) => Err(ConnectError::credentials(&folder, &error)),
        }
    }

    fn read(folder: &Path) -> io::Result<Self> {
        Ok(Self {
            ca: files::read(&folder.join("ca.pem"))?,
            certificate: files::read(&folder.join("cert.pem"))?,
            key: files::read(&folder.join("key.pem"))?,
        })
    }
}

impl Operator {
    /// Connects to any node of the cluster, at its control address `HOST:PORT`.
    ///
    /// # Errors
    /// If no node of this cluster answers there.
    pub async fn connect(address: &str, credentials: &Credentials) -> Result<Self, ConnectError> {
        let verifier = AnyNode::new(&credentials.ca)
            .map_err(|error| ConnectError::unreachable(address, &error))?;
        let tls = ClientTlsConfig::new()
            // This name is not checked. The verifier accepts exactly the nodes of the cluster.
            .domain_name(dial::ANY_NODE_EVEN_WAITING)
            .identity(TlsIdentity::from_pem(
                // `ca` links a new CA to the old one, for nodes that do not know the new one yet.
                format!("{}{}", credentials.certificate, credentials.ca),
                &credentials.key,
            ))
            .timeout(limits::CONNECT_TIMEOUT);
        let endpoint = dial::endpoint(address)
            .and_then(|endpoint| endpoint.tls_config_with_verifier(tls, Arc::new(verifier)))
            .map_err(|error| ConnectError::unreachable(address, &error))?;

        let channel = match endpoint.connect().await {
            Ok(channel) => channel,
            Err(error) if is_foreign(&error) => {
                let why = deepest(&error);
                return Err(ConnectError::Foreign { address: address.to_owned(), why });
            }
            Err(error) => return Err(ConnectError::unreachable(address, &error)),
        };
        let client = AdminClient::new(channel.clone())
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(limits::MESSAGE_BYTES_MAX);
        Ok(Self { client, channel })
    }

    /// Whether the node cannot start yet, and so answers nothing but `status`.
    pub async fn is_waiting(&self) -> bool {
        let mut client = JoinClient::new(self.channel.clone());
        client.ping(PingRequest {}).await.is_err_and(|status| status.code() == Code::Unavailable)
    }

    /// Returns the generated client, which has all calls.
    #[must_use]
    pub fn admin(&self) -> AdminClient<Channel> {
        self.client.clone()
    }

    /// Creates a join token that is valid for `lifetime`.
    ///
    /// # Errors
    /// The answer of the cluster.
    pub async fn create_token(&self, lifetime: Duration) -> Result<String, tonic::Status> {
        let lifetime_ms = millis(lifetime);
        let reply = self.admin().make_token(MakeTokenRequest { lifetime_ms }).await?;
        Ok(reply.into_inner().token)
    }

    /// Returns the status of all nodes and partitions.
    ///
    /// # Errors
    /// The answer of the cluster.
    pub async fn status(&self) -> Result<StatusReply, tonic::Status> {
        Ok(self.admin().status(StatusRequest {}).await?.into_inner())
    }
}

/// Whether TLS refused the certificate of the server.
pub(crate) fn is_foreign(error: &(dyn Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if matches!(as_tls_error(error), Some(rustls::Error::InvalidCertificate(_))) {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Returns the TLS error that an error is, or that it wraps as an I/O error.
fn as_tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    match error.downcast_ref::<io::Error>() {
        Some(wrapper) => wrapper.get_ref()?.downcast_ref(),
        None => error.downcast_ref(),
    }
}

/// Returns the innermost cause of an error. The transport wraps it in "transport error".
#[must_use]
pub fn deepest(error: &dyn Error) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    cause.to_string()
}
