//! The configuration of BIRD 2 on one node. It announces the service addresses while `ppsw-anycast`
//! keeps them on the interface `ppsw0`.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr},
};

use ipnet::IpNet;
use ppsw_proto::control as pb;

use super::{ConfigArgs, ConfigError, ORIGIN, members, same_version};

/// A node without IPv4 adds its number to this, because BGP identifies speakers by 32 bits.
const ROUTER_ID_BASE: Ipv4Addr = Ipv4Addr::new(10, 25, 0, 0);

pub(super) struct Bird<'a> {
    addresses: &'a [IpAddr],
    node: u64,
    router_id: Ipv4Addr,
    routers: &'a [IpAddr],
    local_as: u32,
    router_as: u32,
}

impl<'a> Bird<'a> {
    pub(super) fn new(
        addresses: &'a [IpAddr],
        status: &pb::StatusReply,
        args: &'a ConfigArgs,
    ) -> Result<Self, ConfigError> {
        let routers = &args.router;
        let (Some(local_as), Some(router_as), false) =
            (args.local_as, args.router_as, routers.is_empty())
        else {
            return Err(ConfigError::MissingFlag("--router, --router-as and --local-as"));
        };
        if let Some(router) = routers.iter().find(|router| !is_usable(**router)) {
            return Err(ConfigError::UnusableRouter(*router));
        }
        for address in addresses {
            if !routers.iter().any(|router| same_version(*router, *address)) {
                return Err(ConfigError::NoRouterOfVersion(*address));
            }
        }
        let member = members::find(status, args.node.unwrap_or(status.asked))?;
        if member.witness {
            return Err(ConfigError::Witness(member.id));
        }
        let router_id = router_id(member)?;
        Ok(Self { addresses, node: member.id, router_id, routers, local_as, router_as })
    }

    /// Writes a session that carries the service addresses of the router's IP version.
    fn write_session(
        &self,
        f: &mut fmt::Formatter<'_>,
        number: usize,
        router: IpAddr,
    ) -> fmt::Result {
        let Self { local_as, router_as, .. } = self;
        let channel = if router.is_ipv4() { "ipv4" } else { "ipv6" };
        let addresses = self.addresses.iter().filter(|address| same_version(**address, router));
        let networks = Vec::from_iter(addresses.map(|address| IpNet::from(*address).to_string()));
        let export = if networks.is_empty() {
            "none".to_owned()
        } else {
            format!("where net ~ [ {} ]", networks.join(", "))
        };
        write!(
            f,
            "
protocol bgp router{number} {{
    local as {local_as};
    neighbor {router} as {router_as};
    direct;
    bfd on;
    hold time 9;
    connect delay time 1;
    connect retry time 5;
    error wait time 1, 30;
    # The router must not keep the route of a node that has gone.
    graceful restart off;
    {channel} {{ import none; export {export}; next hop self; }};
}}
"
        )
    }
}

impl fmt::Display for Bird<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, router_id, .. } = self;
        write!(
            f,
            "# {ORIGIN} for node {node}. With --install, that command replaces this file.

log syslog {{ info, warning, error, fatal }};
router id {router_id};

protocol device {{
}}

# ppsw-anycast keeps the service addresses on this interface while the node should get clients.
protocol direct service {{
    interface \"ppsw0\";
    ipv4;
    ipv6;
}}

# A router with BFD notices a dead machine within a second. Others wait for the hold time.
protocol bfd {{
    interface \"*\" {{ interval 300 ms; multiplier 3; }};
}}
"
        )?;
        for (index, router) in self.routers.iter().enumerate() {
            self.write_session(f, index + 1, *router)?;
        }
        Ok(())
    }
}

/// A link-local address would also need the name of an interface.
fn is_usable(router: IpAddr) -> bool {
    let is_link_local = matches!(router, IpAddr::V6(router) if router.is_unicast_link_local());
    !is_link_local && !router.is_unspecified() && !router.is_multicast()
}

/// BIRD's own choice could be the service address, and fails if the network comes up late.
fn router_id(member: &pb::Member) -> Result<Ipv4Addr, ConfigError> {
    Ok(match members::read_address(member, &member.control)?.ip() {
        IpAddr::V4(address) => address,
        IpAddr::V6(_) => {
            Ipv4Addr::from_bits(ROUTER_ID_BASE.to_bits().wrapping_add(member.id as u32))
        }
    })
}
