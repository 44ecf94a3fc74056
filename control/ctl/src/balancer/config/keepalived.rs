//! The configuration of keepalived on a director: VRRP for the service addresses, and IPVS with
//! direct routing.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use super::{
    ConfigArgs, ConfigError,
    members::{Backend, Members, Node},
    same_version, write_head,
};

const DEFAULT_VIRTUAL_ROUTER_ID: u8 = 25;

/// The limit of Linux.
const INTERFACE_BYTES_MAX: usize = 15;

/// The name of a network interface, without any character that keepalived would interpret.
#[derive(Clone, Debug)]
pub(super) struct Interface(String);

#[derive(Debug, thiserror::Error)]
#[error("expected the name of a network interface, such as eth0")]
pub(super) struct InvalidInterface;

impl FromStr for Interface {
    type Err = InvalidInterface;

    fn from_str(name: &str) -> Result<Self, InvalidInterface> {
        let is_plain =
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        if !is_plain || name.is_empty() || name.len() > INTERFACE_BYTES_MAX {
            return Err(InvalidInterface);
        }
        Ok(Self(name.to_owned()))
    }
}

pub(super) struct Keepalived<'a> {
    addresses: &'a [IpAddr],
    members: &'a Members,
    interface: &'a str,
    virtual_router_id: u8,
    priority: u8,
}

impl<'a> Keepalived<'a> {
    pub(super) fn new(
        addresses: &'a [IpAddr],
        members: &'a Members,
        args: &'a ConfigArgs,
    ) -> Result<Self, ConfigError> {
        let interface = args.interface.as_ref().ok_or(ConfigError::MissingFlag("--interface"))?;
        members.nodes.iter().try_for_each(check_ports)?;
        for address in addresses {
            let mut backends = members.nodes.iter().flat_map(|node| &node.backends);
            if !backends.any(|backend| backend.is_mail() && can_serve(backend, *address)) {
                return Err(ConfigError::NoNodeOfVersion(*address));
            }
        }
        Ok(Self {
            addresses,
            members,
            interface: &interface.0,
            virtual_router_id: args.virtual_router_id.unwrap_or(DEFAULT_VIRTUAL_ROUTER_ID),
            priority: if args.second_director { 100 } else { 150 },
        })
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.members.left_out.clone();
        for service in self.services() {
            for node in self.members.nodes.iter().filter(|node| backend(node, service).is_none()) {
                warnings.push(format!("node {} does not serve {service}", node.id));
            }
        }
        warnings
    }

    /// Returns each port of each service address.
    fn services(&self) -> impl Iterator<Item = SocketAddr> {
        self.addresses.iter().flat_map(|address| {
            self.members.ports.keys().map(|port| SocketAddr::new(*address, *port))
        })
    }

    fn write_vrrp(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { interface, virtual_router_id, priority, .. } = self;
        write!(
            f,
            "
global_defs {{
    enable_script_security
    # The other director learns the sessions, so that they survive a takeover.
    lvs_sync_daemon {interface} mail
}}

vrrp_instance mail {{
    interface {interface}
    virtual_router_id {virtual_router_id}
    priority {priority}
    advert_int 1
    # Otherwise a client that reuses a port within two minutes gets the same node, even a drained one.
    notify_master \"/bin/sh -c 'echo 1 > /proc/sys/net/ipv4/vs/expire_nodest_conn'\" root
"
        )?;
        // An advertisement has only one IP version. Excluded addresses move with the others.
        let has_ipv4 = self.addresses.iter().any(IpAddr::is_ipv4);
        let (advertised, excluded): (Vec<IpAddr>, Vec<IpAddr>) =
            self.addresses.iter().partition(|address| address.is_ipv4() == has_ipv4);
        write_addresses(f, "virtual_ipaddress", &advertised)?;
        write_addresses(f, "virtual_ipaddress_excluded", &excluded)?;
        writeln!(f, "}}")
    }

    fn write_service(&self, f: &mut fmt::Formatter<'_>, service: SocketAddr) -> fmt::Result {
        let nodes = self.members.nodes.iter();
        let servers =
            Vec::from_iter(nodes.filter_map(|node| Some((node, backend(node, service)?))));
        if servers.is_empty() {
            return Ok(());
        }
        let address = service.ip();
        let port = service.port();
        // These times notice a drain within 1.5 seconds, which is half of the default `drain_notice`.
        write!(
            f,
            "
virtual_server {address} {port} {{
    protocol TCP
    lvs_method DR
    # Counting connections would starve a node that has died, whose old ones are remembered for long.
    lvs_sched wrr
    # A node that fails its check gets no new clients, but keeps its sessions.
    inhibit_on_failure
    # A node gets no clients before its first check.
    alpha
    delay_loop 1
    retry 2
    delay_before_retry 0.25
    connect_timeout 2
"
        )?;
        for (node, backend) in servers {
            let target = backend.target.ip();
            let http = node.http.ip();
            let http_port = node.http.port();
            write!(
                f,
                "
    # Node {id}
    real_server {target} {port} {{
        HTTP_GET {{
            connect_ip {http}
            connect_port {http_port}
            url {{
                path /readyz?address={address}
                status_code 200
            }}
        }}
    }}
",
                id = node.id
            )?;
        }
        writeln!(f, "}}")
    }
}

impl fmt::Display for Keepalived<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_head(f, &self.warnings())?;
        writeln!(f, "# The director and the nodes must be in the same network.")?;
        self.write_vrrp(f)?;
        self.services().try_for_each(|service| self.write_service(f, service))
    }
}

/// Direct routing leaves the packets as they are.
fn check_ports(node: &Node) -> Result<(), ConfigError> {
    match node.backends.iter().find(|backend| backend.target.port() != backend.port) {
        Some(Backend { port, target, .. }) => {
            Err(ConfigError::ChangedPort { node: node.id, port: *port, found: target.port() })
        }
        None => Ok(()),
    }
}

fn can_serve(backend: &Backend, address: IpAddr) -> bool {
    same_version(backend.target.ip(), address)
}

fn backend(node: &Node, service: SocketAddr) -> Option<&Backend> {
    let mut backends = node.backends.iter();
    backends.find(|backend| backend.port == service.port() && can_serve(backend, service.ip()))
}

fn write_addresses(f: &mut fmt::Formatter<'_>, block: &str, addresses: &[IpAddr]) -> fmt::Result {
    if addresses.is_empty() {
        return Ok(());
    }
    writeln!(f, "    {block} {{")?;
    for address in addresses {
        writeln!(f, "        {address}")?;
    }
    writeln!(f, "    }}")
}
