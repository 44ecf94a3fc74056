//! The command lines of `ppswd init` and `ppswd join`.

use std::{io, net::IpAddr, path::PathBuf};

use clap::Args;
use ppsw_control::{state::Balancer, token};

/// Arguments of `ppswd init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// Your main mail domain, such as example.edu.
    #[arg(long, requires = "hostname", required_unless_present = "config")]
    pub(super) domain: Option<String>,
    /// The host name that clients and MX records use, such as mx.example.edu.
    #[arg(long, value_name = "NAME", requires = "domain")]
    pub(super) hostname: Option<String>,
    #[command(flatten)]
    pub(super) policy: PolicyArgs,
    #[command(flatten)]
    pub(super) balancer: BalancerArgs,
    #[command(flatten)]
    pub(super) machine: MachineArgs,
    /// Use this ppswd.toml, and only create the node's identity and the credentials.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["domain", "hostname", "MachineArgs", "PolicyArgs", "BalancerArgs"])]
    pub(super) config: Option<PathBuf>,
    /// With --config: directory to write the administrator's credentials to.
    #[arg(long, value_name = "DIR", default_value = "admin", conflicts_with = "domain")]
    pub(super) admin: PathBuf,
    /// With --config: directory to write read-only credentials to.
    #[arg(long, value_name = "DIR", default_value = "viewer", conflicts_with = "domain")]
    pub(super) viewer: PathBuf,
}

/// Arguments of `ppswd join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Join token, from `ppswd init` or `ppswctl token create`.
    #[arg(long, required_unless_present = "token_file")]
    token: Option<String>,
    /// File with the join token, or `-` for standard input. Unlike an argument, it is hidden from other users.
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Control address of any node in the cluster [default: the one in the token].
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) peer: Option<String>,
    /// Take the place of a dead node that has the same name or address, which is removed for good.
    #[arg(long, conflicts_with = "config")]
    pub(super) replace: bool,
    #[command(flatten)]
    pub(super) machine: MachineArgs,
    /// Use this ppswd.toml, and only obtain the node's identity.
    #[arg(long, value_name = "FILE", conflicts_with = "MachineArgs")]
    pub(super) config: Option<PathBuf>,
}

impl JoinArgs {
    /// Returns the text of the token. Call this only once, because it may read standard input.
    pub(super) fn read_token(&self) -> io::Result<String> {
        match &self.token_file {
            Some(path) => token::read_file(path),
            None => Ok(self.token.clone().unwrap_or_default()),
        }
    }
}

/// Values for a new `ppswd.toml`.
#[derive(Debug, Args)]
pub(super) struct MachineArgs {
    /// Fully qualified name of this machine [default: what `hostname --fqdn` prints].
    #[arg(long)]
    pub(super) name: Option<String>,
    /// Address of this machine for mail [default: its only address].
    #[arg(long, value_name = "IP")]
    pub(super) address: Option<IpAddr>,
    /// Address for the other nodes and for ppswctl [default: the one for mail].
    #[arg(long, value_name = "IP")]
    pub(super) cluster_address: Option<IpAddr>,
    /// Address for the status page and the metrics [default: the one for the cluster].
    #[arg(long, value_name = "IP")]
    pub(super) status_address: Option<IpAddr>,
    /// Behind NAT: the address that other mail servers see.
    #[arg(long, value_name = "IP")]
    pub(super) public_address: Option<IpAddr>,
    /// Directory for the queue and the keys [default: /var/lib/ppswd].
    #[arg(long, value_name = "DIR")]
    pub(super) data: Option<PathBuf>,
    /// Data centre or other place whose machines may fail together.
    #[arg(long, value_name = "NAME")]
    pub(super) site: Option<String>,
}

/// Values for a new policy. `ppswctl policy new` checks them.
#[derive(Debug, Args)]
pub(super) struct PolicyArgs {
    /// Receive the domain's mail, and deliver it to your mail stores. This is the default.
    #[arg(long, conflicts_with_all = ["relay_only", "provider"])]
    pub(super) receive: bool,
    /// Only relay for your own machines, because the domain's mailboxes are elsewhere.
    #[arg(long)]
    pub(super) relay_only: bool,
    /// Networks or addresses that may relay without a password, separated by commas.
    #[arg(long, value_name = "CIDR")]
    pub(super) network: Vec<String>,
    /// Send all mail through this server. The default port is 587 with a login, and 25 without.
    #[arg(long, value_name = "HOST[:PORT]", requires = "relay_only")]
    pub(super) provider: Option<String>,
    /// Log in there with this name, and with the password in /etc/ppswd/relay-password.
    #[arg(long, value_name = "NAME", requires = "provider")]
    pub(super) provider_user: Option<String>,
}

/// The service address and its load balancer, as `ppswctl balancer set` takes them.
#[derive(Debug, Args)]
pub(super) struct BalancerArgs {
    /// The addresses at which clients reach the cluster through a load balancer, separated by commas.
    #[arg(long, value_name = "IP", value_delimiter = ',', requires = "balancer")]
    pub(super) service_address: Vec<String>,
    /// The kind of load balancer. A proxy sends PROXY headers, like HAProxy, nginx or a cloud's balancer.
    #[arg(long, value_name = "KIND", value_parser = Balancer::KIND_NAMES, requires = "service_address")]
    pub(super) balancer: Option<String>,
    /// For a proxy: the addresses or networks from which it connects to the nodes.
    #[arg(long, value_name = "CIDR", value_delimiter = ',', requires = "balancer")]
    pub(super) proxy_from: Vec<String>,
    /// Behind NAT: the addresses that the world sees instead of the service addresses.
    #[arg(long, value_name = "IP", value_delimiter = ',', requires = "balancer")]
    pub(super) public_service_address: Vec<String>,
}
