//! The nodes to which a balancer sends clients, read from the cluster's status.

use std::{collections::BTreeMap, net::SocketAddr};

use ppsw_proto::control::{self as pb, PortRole};

use super::ConfigError;

/// The way from one port of the service address to a node.
#[derive(Clone, Copy)]
pub(super) struct Backend {
    pub(super) role: PortRole,
    pub(super) port: u16,
    pub(super) target: SocketAddr,
}

impl Backend {
    pub(super) const fn is_mail(&self) -> bool {
        matches!(self.role, PortRole::Smtp | PortRole::Submission | PortRole::Submissions)
    }
}

pub(super) struct Node {
    pub(super) id: u64,
    /// The address of `/readyz`.
    pub(super) http: SocketAddr,
    pub(super) agent: Option<SocketAddr>,
    /// A port has several if the node has several addresses.
    pub(super) backends: Vec<Backend>,
}

pub(super) struct Members {
    pub(super) nodes: Vec<Node>,
    /// The ports for clients that at least one node serves.
    pub(super) ports: BTreeMap<u16, PortRole>,
    /// Says which members are missing from `nodes`, apart from witnesses.
    pub(super) left_out: Vec<String>,
}

impl Members {
    pub(super) fn read(status: &pb::StatusReply, without: &[u64]) -> Result<Self, ConfigError> {
        for id in without {
            find(status, *id)?;
        }
        let mut nodes = Vec::new();
        let mut left_out = Vec::new();
        for node in &status.nodes {
            let Some(member) = node.member.as_ref().filter(|member| !member.witness) else {
                continue;
            };
            let id = member.id;
            if without.contains(&id) {
                left_out.push(format!("node {id} is left out because of --without"));
            } else if node.removal.is_some() {
                left_out.push(format!("node {id} is left out because it is being removed"));
            } else {
                let report = node.report.as_ref().ok_or(ConfigError::Silent(id))?;
                nodes.push(Node::read(member, report)?);
            }
        }
        if nodes.is_empty() {
            return Err(ConfigError::NoNodes);
        }
        let ports = ports_of(&nodes)?;
        Ok(Self { nodes, ports, left_out })
    }
}

pub(super) fn find(status: &pb::StatusReply, id: u64) -> Result<&pb::Member, ConfigError> {
    let mut members = status.nodes.iter().filter_map(|node| node.member.as_ref());
    members.find(|member| member.id == id).ok_or(ConfigError::NoSuchNode(id))
}

fn ports_of(nodes: &[Node]) -> Result<BTreeMap<u16, PortRole>, ConfigError> {
    let mut ports = BTreeMap::new();
    for backend in nodes.iter().flat_map(|node| &node.backends) {
        if *ports.entry(backend.port).or_insert(backend.role) != backend.role {
            return Err(ConfigError::PortConflict(backend.port));
        }
    }
    Ok(ports)
}

impl Node {
    fn read(member: &pb::Member, report: &pb::NodeReport) -> Result<Self, ConfigError> {
        let id = member.id;
        let entrance = report.entrance.as_ref().ok_or(ConfigError::NoPorts(id))?;
        let backends = entrance.backends.iter().map(|backend| read_backend(member, backend));
        let backends = backends.collect::<Result<Vec<_>, _>>()?;
        if !backends.iter().any(Backend::is_mail) {
            return Err(ConfigError::NoPorts(id));
        }
        let agent = crate::non_empty(&entrance.agent).map(|agent| read_address(member, agent));
        let node = Self {
            id,
            http: read_address(member, &member.http)?,
            agent: agent.transpose()?,
            backends,
        };
        // The balancer would ask itself, and never send a client.
        let is_remote = node.backends.iter().any(|backend| !backend.target.ip().is_loopback());
        if is_remote && node.http.ip().is_loopback() {
            let expected = "an `http` address that it can reach for its health checks";
            return Err(ConfigError::Unusable { node: id, expected, found: member.http.clone() });
        }
        Ok(node)
    }
}

fn read_backend(member: &pb::Member, backend: &pb::Backend) -> Result<Backend, ConfigError> {
    let port = u16::try_from(backend.port).ok().filter(|port| *port != 0);
    let port = port.ok_or_else(|| ConfigError::Unusable {
        node: member.id,
        expected: "a port",
        found: backend.port.to_string(),
    })?;
    Ok(Backend { role: backend.role(), port, target: read_address(member, &backend.target)? })
}

/// Reads an address of a node. A server on all addresses is reached at that of `control`.
pub(super) fn read_address(member: &pb::Member, text: &str) -> Result<SocketAddr, ConfigError> {
    let address = parse(member, text)?;
    let host =
        if address.ip().is_unspecified() { parse(member, &member.control)? } else { address };
    Ok(SocketAddr::new(host.ip(), address.port()))
}

fn parse(member: &pb::Member, text: &str) -> Result<SocketAddr, ConfigError> {
    text.parse().map_err(|_| ConfigError::Unusable {
        node: member.id,
        expected: "an address with a port",
        found: text.to_owned(),
    })
}
