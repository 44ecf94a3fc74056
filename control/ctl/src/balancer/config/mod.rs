//! `balancer config`: writes the configuration of HAProxy, keepalived or BIRD for the present
//! members.
//!
//! Everything that a node reports is parsed into addresses and numbers first, so that no node can
//! put text of its own into a file that root loads on another machine.

mod bird;
mod haproxy;
mod install;
mod keepalived;
mod members;
#[cfg(test)]
mod tests;

use std::{fmt, net::IpAddr};

use clap::{Args, value_parser};
use ppsw_control::state::{Balancer, BalancerError};
use ppsw_proto::control::{self as pb, BalancerKind};
use serde::Serialize;

use self::{bird::Bird, haproxy::Haproxy, keepalived::Keepalived, members::Members};
use crate::Failure;

/// Every configuration begins with these words, after the sign for a comment.
const ORIGIN: &str = "Written by `ppswctl balancer config`";

/// The facts that the cluster cannot know.
#[derive(Debug, Default, Args)]
pub(crate) struct ConfigArgs {
    /// HAProxy and keepalived: leave out these nodes, for example because they are down.
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    without: Vec<u64>,
    /// keepalived: the director's interface in the network of the nodes.
    #[arg(long, value_name = "NAME")]
    interface: Option<keepalived::Interface>,
    /// keepalived: this is the second director, which takes over if the first one fails.
    #[arg(long)]
    second_director: bool,
    /// keepalived: a number for VRRP that nobody else in that network uses [default: 25].
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u8).range(1..))]
    virtual_router_id: Option<u8>,
    /// BIRD: the addresses of the routers, for each IP version that the service addresses have.
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    router: Vec<IpAddr>,
    /// BIRD: the AS number of the routers.
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u32).range(1..))]
    router_as: Option<u32>,
    /// BIRD: the AS number of the node.
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u32).range(1..))]
    local_as: Option<u32>,
    /// BIRD: the node that the configuration is for [default: the node that answers].
    #[arg(long, value_name = "NODE")]
    node: Option<u64>,
    /// BIRD: write /etc/bird/bird.conf on this machine, and reload BIRD. A file that you have written yourself is never replaced.
    #[arg(long)]
    install: bool,
}

impl ConfigArgs {
    /// Returns a flag that was given, but means nothing for this kind of balancer.
    fn unused_flag(&self, kind: BalancerKind) -> Option<&'static str> {
        let is_ipvs = kind == BalancerKind::Ipvs;
        let is_anycast = kind == BalancerKind::Anycast;
        let flags = [
            ("--without", !self.without.is_empty() && is_anycast),
            ("--interface", self.interface.is_some() && !is_ipvs),
            ("--second-director", self.second_director && !is_ipvs),
            ("--virtual-router-id", self.virtual_router_id.is_some() && !is_ipvs),
            ("--router", !self.router.is_empty() && !is_anycast),
            ("--router-as", self.router_as.is_some() && !is_anycast),
            ("--local-as", self.local_as.is_some() && !is_anycast),
            ("--node", self.node.is_some() && !is_anycast),
            ("--install", self.install && !is_anycast),
        ];
        flags.into_iter().find(|(_, is_unused)| *is_unused).map(|(flag, _)| flag)
    }
}

/// Why there is no complete configuration.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum ConfigError {
    #[error("the cluster has no service address: give it one with `ppswctl balancer set`")]
    NoBalancer,
    #[error("the cluster's description of its balancer cannot be used: {0}")]
    Balancer(#[from] BalancerError),
    #[error("{flag} means nothing for this cluster, whose balancer is of the kind {kind}")]
    UnusedFlag { flag: &'static str, kind: &'static str },
    #[error("the configuration needs {0}, which the cluster cannot know")]
    MissingFlag(&'static str),
    #[error("the cluster has no node {0}: see `ppswctl status`")]
    NoSuchNode(u64),
    #[error(
        "node {0} does not answer, so its ports are unknown: start it, or leave it out with \
         `--without {0}`"
    )]
    Silent(u64),
    #[error(
        "node {0} reports no port for the balancer: see `ppswctl status`, or leave it out with \
         `--without {0}`"
    )]
    NoPorts(u64),
    #[error("node {node} reports {found:?} where the balancer needs {expected}")]
    Unusable { node: u64, expected: &'static str, found: String },
    #[error("no node is left for the balancer")]
    NoNodes,
    #[error("the nodes use port {0} for different services: give them the same listeners")]
    PortConflict(u16),
    #[error(
        "node {node} serves port {port} on port {found}, but IPVS cannot change ports: correct \
         its listener"
    )]
    ChangedPort { node: u64, port: u16, found: u16 },
    #[error(
        "no node has a listener on an address of the same IP version as {0}, which IPVS \
         needs to reach it: add one to each ppswd.toml"
    )]
    NoNodeOfVersion(IpAddr),
    #[error("--router needs an address of the same IP version as the service address {0}")]
    NoRouterOfVersion(IpAddr),
    #[error("--router: expected an address that is unicast and not link-local, found {0}")]
    UnusableRouter(IpAddr),
    #[error("node {0} is a witness, and must not announce the service address")]
    Witness(u64),
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        let text = error.to_string();
        match error {
            ConfigError::UnusedFlag { .. }
            | ConfigError::MissingFlag(_)
            | ConfigError::NoRouterOfVersion(_)
            | ConfigError::UnusableRouter(_) => Self::Usage(text),
            ConfigError::Silent(_) => Self::Unreachable(text),
            _ => Self::Refused(text),
        }
    }
}

/// The content of a balancer's file.
#[derive(Debug, Serialize)]
struct Configuration {
    text: String,
    /// The nodes that get no clients, on all ports or on some.
    warnings: Vec<String>,
}

impl fmt::Display for Configuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Prints or installs the configuration.
pub(super) fn run(
    status: &pb::StatusReply,
    args: &ConfigArgs,
    as_json: bool,
) -> Result<(), Failure> {
    let configuration = render(status, args)?;
    for warning in &configuration.warnings {
        note!("warning: {warning}");
    }
    if args.install {
        install::for_bird(&configuration.text)?;
        note!("BIRD has loaded {}. `birdc show protocols` lists its routers.", install::PATH);
    } else {
        crate::print(&configuration, as_json);
    }
    Ok(())
}

fn render(status: &pb::StatusReply, args: &ConfigArgs) -> Result<Configuration, ConfigError> {
    let balancer = Balancer::from_proto(status.balancer.as_ref().ok_or(ConfigError::NoBalancer)?)?;
    if let Some(flag) = args.unused_flag(balancer.kind) {
        return Err(ConfigError::UnusedFlag { flag, kind: balancer.kind_name() });
    }
    let addresses = &balancer.addresses;
    match balancer.kind {
        BalancerKind::None => Err(ConfigError::NoBalancer),
        BalancerKind::Proxy => {
            let members = Members::read(status, &args.without)?;
            let haproxy = Haproxy::new(&balancer, &members);
            Ok(Configuration { text: haproxy.to_string(), warnings: haproxy.warnings() })
        }
        BalancerKind::Ipvs => {
            let members = Members::read(status, &args.without)?;
            let keepalived = Keepalived::new(addresses, &members, args)?;
            Ok(Configuration { text: keepalived.to_string(), warnings: keepalived.warnings() })
        }
        BalancerKind::Anycast => {
            let bird = Bird::new(addresses, status, args)?;
            Ok(Configuration { text: bird.to_string(), warnings: Vec::new() })
        }
    }
}

/// Writes the first lines of a file that lists the members.
fn write_head(f: &mut fmt::Formatter<'_>, warnings: &[String]) -> fmt::Result {
    writeln!(
        f,
        "# {ORIGIN}. Repeat that command when nodes, their ports or the addresses change."
    )?;
    for warning in warnings {
        writeln!(f, "# Warning: {warning}.")?;
    }
    Ok(())
}

fn same_version(one: IpAddr, other: IpAddr) -> bool {
    one.is_ipv4() == other.is_ipv4()
}
