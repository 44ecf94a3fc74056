//! Connections to other nodes, and the TLS settings of clients and servers. Each node gets separate
//! channels for calls, log entries and DNS lookups, so that bulk traffic never delays heartbeats.
//! TLS checks that the server is the node that is meant.
//!
//! When the certificate of this node is replaced, running requests continue, and new ones use new
//! connections.
//!
//! Channels connect at their first request. So getting a client does not show that its node is up,
//! and `None` only means that the node's address is unknown, or that the address or the TLS
//! settings are invalid.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex},
    time::Duration,
};

use ppsw_base::{MutexExt as _, NodeId};
use ppsw_proto::control::node_client::NodeClient;
use ppsw_spool::group::{Dial, PeerChannel};
use rustls::{
    ServerConfig,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::WebPkiClientVerifier,
};
use tokio::time::Instant;
use tonic::{
    Response, Status,
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity as TlsIdentity},
};
use tower::service_fn;

use crate::{
    identity::Identity,
    levels::{self, Levels},
    limits::{self, KeepAlive},
    pki::{self, PkiError},
    sockets::{self, Packets},
};

/// A client for the service that nodes offer each other.
pub(crate) type Client = NodeClient<Channel>;

/// Opens channels to members by their number.
pub(crate) struct PeerDialer {
    cluster: String,
    /// The members that get no Raft messages because their programs are too old.
    pub(crate) levels: Arc<Levels>,
    book: Mutex<PeerAddresses>,
    /// When each node last answered a call.
    last_answer_at: Mutex<BTreeMap<NodeId, Instant>>,
}

/// The TLS settings and addresses for reaching the members, and the channels opened with them.
struct PeerAddresses {
    tls: ClientTlsConfig,
    /// The addresses that the control group has recorded.
    addresses: BTreeMap<NodeId, String>,
    /// Where nodes were found that are no longer at their recorded address.
    redirects: BTreeMap<NodeId, String>,
    /// Members that have rejoined under a new number, or are being removed by force.
    lost: BTreeSet<NodeId>,
    channels: HashMap<(NodeId, ChannelUse), Channel>,
}

/// The traffic that a shared channel carries.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum ChannelUse {
    /// Raft, and the calls of the control plane.
    Cluster(PeerChannel),
    DnsLookups,
}

impl PeerAddresses {
    fn address(&self, node: NodeId) -> Option<&String> {
        self.redirects.get(&node).or_else(|| self.addresses.get(&node))
    }
}

impl PeerDialer {
    /// Creates a dialer that uses this node's certificate.
    #[must_use]
    pub(crate) fn new(identity: &Identity) -> Self {
        let book = PeerAddresses {
            tls: client_tls(identity),
            addresses: BTreeMap::new(),
            redirects: BTreeMap::new(),
            lost: BTreeSet::new(),
            channels: HashMap::new(),
        };
        Self {
            cluster: identity.cluster.clone(),
            levels: Arc::default(),
            book: Mutex::new(book),
            last_answer_at: Mutex::default(),
        }
    }

    /// Uses other certificates for new requests.
    pub(crate) fn adopt(&self, identity: &Identity) {
        let mut book = self.book.locked();
        book.tls = client_tls(identity);
        book.channels.clear();
    }

    /// Replaces the addresses of the members, and closes channels to old addresses.
    pub(crate) fn update(&self, addresses: BTreeMap<NodeId, String>) {
        let mut book = self.book.locked();
        let PeerAddresses { addresses: old_addresses, redirects, channels, .. } = &mut *book;
        // Suppose a node has moved from A to B, and we have found it there and redirected it. While
        // the control group still records A, the channel to B must stay. It also stays when the
        // record changes to B. Only a third address, or the node's removal, closes it.
        channels.retain(|(node, _), _| {
            let new = addresses.get(node);
            let recorded = old_addresses.get(node);
            let in_use = redirects.get(node).or(recorded);
            new == recorded || new == in_use
        });
        // A redirect ends when the recorded address changes.
        redirects.retain(|node, _| old_addresses.get(node) == addresses.get(node));
        *old_addresses = addresses;
    }

    /// Replaces the list of members whose logs are gone for good.
    pub(crate) fn set_lost(&self, lost: BTreeSet<NodeId>) {
        self.book.locked().lost = lost;
    }

    /// Uses another address for a member, until the recorded one changes. Returns whether that is a
    /// change.
    pub(crate) fn redirect(&self, node: NodeId, address: &str) -> bool {
        let mut book = self.book.locked();
        if book.address(node).is_some_and(|in_use| in_use == address) {
            return false;
        }
        book.redirects.insert(node, address.to_owned());
        book.channels.retain(|(to, _), _| *to != node);
        true
    }

    /// Returns the address that is in use for each member.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let book = self.book.locked();
        book.addresses.keys().filter_map(|node| book.address(*node).cloned()).collect()
    }

    /// Returns a client for the `Node` service of another node.
    #[must_use]
    pub(crate) fn node(&self, node: NodeId) -> Option<NodeClient<Channel>> {
        self.node_by(node, PeerChannel::Control)
    }

    /// Makes one call to a member. It also fails if the address is unknown or `limit` passes.
    pub(crate) async fn call<T, Call>(
        &self,
        node: NodeId,
        limit: Duration,
        call: impl FnOnce(Client) -> Call,
    ) -> Result<T, Status>
    where
        Call: Future<Output = Result<Response<T>, Status>>,
    {
        let Some(client) = self.node(node) else {
            return Err(Status::unavailable("its address is not known"));
        };
        let Ok(reply) = tokio::time::timeout(limit, call(client)).await else {
            return Err(Status::deadline_exceeded(format!("it has not answered within {limit:?}")));
        };
        let reply = reply.inspect_err(|status| self.levels.note_refusal(status))?.into_inner();
        self.last_answer_at.locked().insert(node, Instant::now());
        Ok(reply)
    }

    /// Returns the time since the last answer of each node that has ever given one.
    pub(crate) fn silences(&self) -> BTreeMap<NodeId, Duration> {
        self.last_answer_at.locked().iter().map(|(node, at)| (*node, at.elapsed())).collect()
    }

    /// Returns a client that uses the shared channel of the given kind.
    #[must_use]
    pub(crate) fn node_by(&self, node: NodeId, kind: PeerChannel) -> Option<NodeClient<Channel>> {
        self.shared_channel(node, ChannelUse::Cluster(kind)).map(client_for_large_messages)
    }

    /// Returns a client for DNS lookups. Outside senders determine how many lookups there are, so
    /// they share no connection with Raft.
    #[must_use]
    pub(crate) fn lookups(&self, node: NodeId) -> Option<NodeClient<Channel>> {
        self.shared_channel(node, ChannelUse::DnsLookups).map(NodeClient::new)
    }

    /// Returns a client for large transfers, with a connection of its own.
    #[must_use]
    pub(crate) fn transfer(&self, node: NodeId) -> Option<NodeClient<Channel>> {
        let address = self.book.locked().address(node)?.clone();
        self.node_at(node, &address)
    }

    /// Returns a client with a connection of its own, which fails unless `node` is at the
    /// address.
    #[must_use]
    pub(crate) fn node_at(&self, node: NodeId, address: &str) -> Option<NodeClient<Channel>> {
        let tls = self.book.locked().tls.clone();
        let channel = self.open(node, address, tls, limits::KEEP_ALIVE_FILES, Packets::Full);
        let channel = channel.inspect_err(
            |error| tracing::warn!(node, address, %error, "cannot connect to this address"),
        );
        channel.ok().map(client_for_large_messages)
    }

    /// Returns all nodes with a known address.
    #[must_use]
    pub(crate) fn known(&self) -> Vec<NodeId> {
        let book = self.book.locked();
        book.addresses.keys().copied().collect()
    }

    /// Returns the channel that all callers share, and opens it at the first use.
    fn shared_channel(&self, node: NodeId, purpose: ChannelUse) -> Option<Channel> {
        let mut book = self.book.locked();
        if let Some(channel) = book.channels.get(&(node, purpose)) {
            return Some(channel.clone());
        }
        let address = book.address(node)?;
        // On the bulk channel, a ping can wait behind large frames, so it gets a generous timeout.
        // The other channels carry short messages, and should notice a hanging peer in seconds.
        // They also use small packets, which still cross a path that silently drops large ones, so
        // that a node can report that very fault.
        let (keep_alive, packets) = match purpose {
            ChannelUse::Cluster(PeerChannel::Bulk) => (limits::KEEP_ALIVE_ENTRIES, Packets::Full),
            ChannelUse::Cluster(PeerChannel::Control) | ChannelUse::DnsLookups => {
                (limits::KEEP_ALIVE_CALLS, Packets::Small)
            }
        };
        match self.open(node, address, book.tls.clone(), keep_alive, packets) {
            Ok(channel) => {
                book.channels.insert((node, purpose), channel.clone());
                Some(channel)
            }
            Err(error) => {
                tracing::warn!(node, address, %error, "cannot connect to this address");
                None
            }
        }
    }

    /// Creates a channel that connects lazily, and accepts only the certificate of `node`.
    fn open(
        &self,
        node: NodeId,
        address: &str,
        tls: ClientTlsConfig,
        keep_alive: KeepAlive,
        packets: Packets,
    ) -> Result<Channel, tonic::transport::Error> {
        let name = pki::server_name(node, &self.cluster);
        let endpoint = http2_endpoint(address, keep_alive)?.tls_config(tls.domain_name(name))?;
        let address = address.to_owned();
        let connector = service_fn(move |_| sockets::connect(address.clone(), packets));
        Ok(endpoint.connect_with_connector_lazy(connector))
    }
}

impl Dial for PeerDialer {
    fn nodes(&self) -> Vec<NodeId> {
        self.known()
    }

    fn is_lost(&self, node: NodeId) -> bool {
        self.book.locked().lost.contains(&node)
    }

    fn channel(&self, node: NodeId, kind: PeerChannel) -> Option<Channel> {
        if self.levels.is_outdated(node) {
            return None;
        }
        self.shared_channel(node, ChannelUse::Cluster(kind))
    }
}

fn client_for_large_messages(channel: Channel) -> Client {
    NodeClient::new(channel)
        .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
        .max_encoding_message_size(limits::MESSAGE_BYTES_MAX)
}

/// Returns the settings for a connection of an operator, or of a machine that joins.
///
/// # Errors
/// If the address is not `HOST:PORT`.
pub(crate) fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    let endpoint = http2_endpoint(address, limits::KEEP_ALIVE_CALLS)?;
    Ok(endpoint.connect_timeout(limits::CONNECT_TIMEOUT).tcp_nodelay(true))
}

fn http2_endpoint(
    address: &str,
    keep_alive: KeepAlive,
) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(format!("https://{address}"))?
        .user_agent(levels::user_agent())?
        .http2_keep_alive_interval(keep_alive.interval)
        .keep_alive_timeout(keep_alive.timeout)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(limits::WINDOW_BYTES)
        .initial_connection_window_size(limits::WINDOW_BYTES)
        .max_frame_size(limits::FRAME_BYTES))
}

fn client_tls(identity: &Identity) -> ClientTlsConfig {
    ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(&identity.ca))
        .identity(TlsIdentity::from_pem(chain(identity), &identity.key))
        .timeout(limits::CONNECT_TIMEOUT)
}

/// Returns the TLS settings of the server. A client certificate is optional, because joining
/// machines have none: the access control decides for each request.
///
/// # Errors
/// If a certificate or the key cannot be used.
pub(crate) fn server_tls(identity: &Identity) -> Result<Arc<ServerConfig>, PkiError> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let roots = pki::roots(&identity.ca)?;
    let client_verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider))
        .allow_unauthenticated()
        .build()
        .map_err(unusable_identity)?;
    let chain = CertificateDer::pem_slice_iter(chain(identity).as_bytes())
        .collect::<Result<_, _>>()
        .map_err(unusable_identity)?;
    let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes()).map_err(unusable_identity)?;

    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .and_then(|tls| tls.with_client_cert_verifier(client_verifier).with_single_cert(chain, key))
        .map_err(unusable_identity)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

fn unusable_identity(error: impl std::error::Error) -> PkiError {
    PkiError::Unfit(format!("the certificates in data/identity cannot be used: {error}"))
}

/// The TLS server name of a client that accepts any node.
///
/// Joining machines send it, and so did `ppswctl` up to 0.5.0. It is not checked against the
/// certificate, but tells the server what kind of client this is. A node that cannot start yet
/// fails the handshake for this name, because nothing else makes an old `ppswctl` try its next
/// address.
pub(crate) const ANY_NODE: &str = "any-node.ppswitch.internal";

/// Like [`ANY_NODE`], for a client that can also deal with a node that cannot start yet.
pub(crate) const ANY_NODE_EVEN_WAITING: &str = "any-node-even-waiting.ppswitch.internal";

/// Returns the certificate of this node, followed by those of the CAs.
///
/// A joining machine has only the fingerprint in its token, so it needs the CA's certificate from
/// us. And while the CA is being replaced, a peer may trust only the old or only the new one. It
/// then finds the certificate that links the two in this chain.
fn chain(identity: &Identity) -> String {
    format!("{}{}", identity.certificate, identity.ca)
}
