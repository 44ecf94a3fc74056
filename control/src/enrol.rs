//! Creating a cluster (`ppswd init`), and joining one with a token (`ppswd join`).
//!
//! A join token authenticates both sides. The new machine recognises the cluster by the token's CA
//! fingerprint, and the cluster admits the machine because it knows the token's secret.

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use data_encoding::HEXLOWER;
use ppsw_base::{Clock, NodeId, SystemClock};
use ppsw_proto::control::{EnrolReply, EnrolRequest, NewMachine, join_client::JoinClient};
use tokio::time::{sleep, timeout};
use tonic::{Code, transport::ClientTlsConfig};

use crate::{
    client::{deepest, is_foreign},
    credential, dial,
    error::PlaneError,
    files,
    identity::{self, Address, AddressBook, Identity},
    limits::{self, FIRST_NODE},
    pki::{self, AnyNode, Authority, Role},
    state,
    token::Token,
};

/// Name of the file with the key of an unfinished join.
const PENDING_KEY_FILE: &str = "joining-key.pem";

/// Time between two tries while the cluster elects a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A machine that asks to join.
#[derive(Clone, Debug)]
pub enum Applicant {
    /// It gives only its name, which no running member may have.
    Named(String),
    /// It listens at its control address, so that the cluster can also connect back to it.
    Listening(NewMachine),
}

/// Creates a cluster with one node in `data`, with its CA and the node's certificate. Writes a
/// credential (`ca.pem`, `cert.pem`, `key.pem`) into each of the folders `admin` and `viewer`.
///
/// # Errors
/// If there is an identity already, or a file cannot be written.
pub async fn init(
    data: &Path,
    listen: SocketAddr,
    admin: &Path,
    viewer: &Path,
) -> Result<(), PlaneError> {
    ensure_no_identity(data)?;
    let now = SystemClock.now();
    let cluster = HEXLOWER.encode(&rand::random::<[u8; 8]>());
    let (authority, ca_key) = Authority::found(&cluster, now)?;
    let key = pki::new_key()?;
    let certificate = authority.sign_node(&pki::request(&key)?, FIRST_NODE, now)?;

    let ca = authority.certificate();
    credential::store(admin, ca, &authority.operator(Role::Admin, now)?)?;
    credential::store(viewer, ca, &authority.operator(Role::Viewer, now)?)?;

    let identity = Identity {
        node: FIRST_NODE,
        cluster,
        founder: true,
        ca: authority.certificate().to_owned(),
        certificate,
        key,
        ca_key: Some(ca_key),
    };
    let address = Address { id: FIRST_NODE, control: listen.to_string() };
    // Written last, because the cluster exists as soon as the node has an identity.
    identity.store(data, &AddressBook::new(vec![address]))?;
    Ok(())
}

/// Joins a cluster: checks its CA against the token, then requests a certificate and a node number.
/// After a failure, the next join gets the same number, as long as `data` is kept.
///
/// Without `peer`, it asks the node that the token names. With `applicant`, that node first
/// compares the machine with the members.
///
/// # Errors
/// If there is an identity already, the token is not valid for this cluster, or no node answers.
pub async fn join(
    data: &Path,
    listen: SocketAddr,
    token: &str,
    peer: Option<&str>,
    applicant: Option<Applicant>,
) -> Result<NodeId, PlaneError> {
    ensure_no_identity(data)?;
    let token = Token::parse(token).map_err(|error| PlaneError::Refused(error.to_string()))?;
    let peer_in_token = token.peer.map(|peer| peer.to_string());
    let peer = peer.or(peer_in_token.as_deref()).ok_or_else(|| {
        let why = "the token contains no address; add --peer with the control address of a node";
        PlaneError::Refused(why.to_owned())
    })?;

    files::make_private_dir(data)?;
    let key = identity::pending_key(&data.join(PENDING_KEY_FILE))?;
    let (host_name, machine) = match applicant {
        Some(Applicant::Named(host_name)) => (host_name, None),
        Some(Applicant::Listening(machine)) => (String::new(), Some(machine)),
        None => (String::new(), None),
    };
    let request = EnrolRequest {
        secret: token.secret.clone(),
        csr: pki::request(&key)?,
        control: listen.to_string(),
        machine,
        host_name,
    };

    let mut reason = "it has not replied".to_owned();
    let enrolment = enrol_until_answered(peer, &token.fingerprint, &request, &mut reason);
    let reply = timeout(limits::JOIN_TIMEOUT, enrolment).await.unwrap_or_else(|_| {
        Err(PlaneError::Peer(format!(
            "{peer} has not let this machine join within {:?}: {reason}. Check that address and the firewall, and that \
             `ppswctl status` shows a majority. Then run join again",
            limits::JOIN_TIMEOUT
        )))
    })?;
    if !token.is_of(&reply.ca) {
        return Err(PlaneError::Peer(format!(
            "{peer} answered with a CA that does not match the token"
        )));
    }

    warn_of_namesakes(&request.host_name, &reply);

    let members = reply
        .members
        .into_iter()
        .map(|member| Address { id: member.id, control: member.control })
        .collect();
    let identity = Identity {
        node: reply.node,
        cluster: reply.cluster,
        founder: false,
        ca: reply.ca,
        certificate: reply.certificate,
        key,
        ca_key: Some(reply.ca_key).filter(|key| !key.is_empty()),
    };
    identity.store(data, &AddressBook::new(members).at_level(reply.feature_level))?;
    files::remove(&data.join(PENDING_KEY_FILE))?;
    Ok(reply.node)
}

/// Names the silent members whose name this machine has taken.
fn warn_of_namesakes(host_name: &str, reply: &EnrolReply) {
    for member in reply.members.iter().filter(|member| member.id != reply.node) {
        if state::has_name(member, host_name) {
            let node = member.id;
            tracing::warn!(
                "node {node} is named {host_name} too. If it is gone for good, run `ppswctl node \
                 remove {node} --force --reason TEXT`. Otherwise, rename one of the two"
            );
        }
    }
}

/// Fails if the data directory already belongs to a node.
fn ensure_no_identity(data: &Path) -> Result<(), PlaneError> {
    let dir = identity::dir(data);
    if files::exists(&dir) {
        return Err(PlaneError::Refused(format!(
            "{} exists: this machine is already a node. Start it with `ppswd run`, or give it an empty data directory",
            dir.display()
        )));
    }
    Ok(())
}

/// Repeats the request while the cluster is unavailable, and stores the last failure in `reason`.
async fn enrol_until_answered(
    peer: &str,
    fingerprint: &str,
    request: &EnrolRequest,
    reason: &mut String,
) -> Result<EnrolReply, PlaneError> {
    loop {
        match enrol(peer, fingerprint, request).await {
            Err(status) if status.code() == Code::Unavailable => {
                if reason != status.message() {
                    status.message().clone_into(reason);
                    tracing::info!(peer, reason, "join: trying again");
                }
                sleep(RETRY_INTERVAL).await;
            }
            Err(status) => return Err(PlaneError::Refused(status.message().to_owned())),
            Ok(reply) => return Ok(reply),
        }
    }
}

/// Sends one request. The secret is only sent after TLS has checked the CA against the token.
async fn enrol(
    peer: &str,
    fingerprint: &str,
    request: &EnrolRequest,
) -> Result<EnrolReply, tonic::Status> {
    let tls = ClientTlsConfig::new()
        // This name is not checked. The verifier accepts exactly the nodes of the token's cluster.
        .domain_name(dial::ANY_NODE)
        .timeout(limits::CONNECT_TIMEOUT);
    let verifier = Arc::new(AnyNode::pinned(fingerprint));
    let endpoint = dial::endpoint(peer)
        .and_then(|endpoint| endpoint.tls_config_with_verifier(tls, verifier))
        .map_err(|error| {
            tonic::Status::invalid_argument(format!(
                "expected the peer as HOST:PORT, not `{peer}`: {}",
                deepest(&error)
            ))
        })?;

    let channel = endpoint.connect().await.map_err(|error| connect_error_status(peer, &error))?;
    let reply = JoinClient::new(channel).enrol(request.clone()).await?;
    Ok(reply.into_inner())
}

/// Converts a failure to connect into a status. Only `Unavailable` leads to another try.
fn connect_error_status(peer: &str, error: &tonic::transport::Error) -> tonic::Status {
    let why = deepest(error);
    if is_foreign(error) {
        return tonic::Status::permission_denied(format!(
            "{peer} does not belong to the cluster of this token ({why}): the secret was not sent. \
             Check the address, and that the token belongs to this cluster"
        ));
    }
    tonic::Status::unavailable(format!("{peer} does not answer: {why}"))
}
