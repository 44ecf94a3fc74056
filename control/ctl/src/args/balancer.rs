//! Arguments of `ppswctl balancer`.

use std::net::IpAddr;

use clap::{Args, Subcommand};
use ppsw_control::state::Balancer;

use crate::balancer::ConfigArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum BalancerCommand {
    /// Show the service address, and where each node expects its clients.
    Show,
    /// Tell the cluster its service address and the kind of its load balancer.
    ///
    /// This replaces all earlier values. The nodes open the listeners that they need at once, and keep those of their ppswd.toml.
    Set(SetBalancer),
    /// Forget the service address. The nodes close the listeners that they have opened for it.
    Unset,
    /// Print the configuration of the load balancer for the present members.
    ///
    /// It is for HAProxy, keepalived or BIRD, according to the kind of balancer, and has all ports and the health checks.
    Config(ConfigArgs),
    /// Connect to the service address as a client, and say which nodes answer and which address they see.
    ///
    /// Run it on a machine that is neither a node nor the load balancer. It tests the ports for smtp and submission, and sends no mail.
    /// Exits with 1 if a connection fails, a node sees another address, or a ready node is never reached. With anycast, one node is enough.
    Test(BalancerTest),
}

#[derive(Debug, Args)]
pub(crate) struct SetBalancer {
    /// The addresses at which clients reach the cluster, separated by commas.
    #[arg(long, value_name = "IP", value_delimiter = ',', required = true)]
    pub(crate) service_address: Vec<String>,
    /// The kind of load balancer. A proxy sends PROXY headers, like HAProxy, nginx or a cloud's balancer.
    #[arg(long, value_name = "KIND", value_parser = Balancer::KIND_NAMES)]
    pub(crate) balancer: String,
    /// For a proxy: the addresses or networks from which it connects to the nodes.
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) proxy_from: Vec<String>,
    /// Behind NAT: the addresses that the world sees instead of the service addresses.
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    pub(crate) public_service_address: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct BalancerTest {
    /// The addresses to test [default: the cluster's]. With this option, the command also works without credentials.
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    pub(crate) service_address: Vec<IpAddr>,
    /// The ports to test [default: the cluster's, or else 25 and 587].
    #[arg(long, value_name = "PORT", value_delimiter = ',')]
    pub(crate) port: Vec<u16>,
    /// Behind NAT: the address that the nodes should see for this machine.
    #[arg(long, value_name = "IP")]
    pub(crate) client_address: Option<IpAddr>,
}
