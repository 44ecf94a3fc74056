//! Network namespaces: one for the harness, which contains a bridge, and one for each node.
//!
//! Neighbour entries are permanent. To cut one direction, the sender gets a wrong hardware address
//! for the receiver. Packets then vanish silently, as on a broken switch, and the kernel needs no
//! packet filter. Only faults that depend on the port or the size of a packet use one.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    process::{Command, Output},
};

use super::HarnessError;

/// Number of node namespaces: the size of the largest cluster.
pub(super) const NODES_MAX: u16 = 5;
/// The directory with the names of the namespaces.
const NAMES: &str = "/run/netns";
const PREFIX: &str = "ppsw-chaos-";
/// A hardware address that no interface has.
const NOWHERE: &str = "02:00:00:00:de:ad";

/// The namespaces of one harness. Their names contain the process id of its supervisor.
#[derive(Clone, Copy, Debug)]
pub(super) struct Network {
    pid: u32,
    /// Packets between these go through the harness, which delays them. Empty without sites.
    sites: &'static [Site],
}

/// Nodes that are near each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Site {
    /// The value of `site` in their `ppswd.toml`. Empty if they have none.
    pub(super) name: &'static str,
    pub(super) nodes: &'static [u16],
    pub(super) is_witness: bool,
}

/// An address of the harness, where clients and sinks are.
pub(super) fn harness(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::new(10, 99, 0, 254), port))
}

/// An address of a node.
pub(super) fn node(node: u16, port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::new(10, 99, 0, u8::try_from(node).unwrap_or(u8::MAX)), port))
}

/// The second address of a node, at which it checks the content of messages.
pub(super) fn checking(number: u16, port: u16) -> SocketAddr {
    node(100 + number, port)
}

/// The node that has this address, if any.
pub(super) fn node_of(address: SocketAddr) -> Option<u16> {
    match address {
        SocketAddr::V4(v4) => {
            Some(u16::from(v4.ip().octets()[3])).filter(|node| *node <= NODES_MAX)
        }
        SocketAddr::V6(_) => None,
    }
}

impl Network {
    /// Derives the names from this process id. Creates nothing.
    pub(super) fn named(pid: u32) -> Self {
        Self { pid, sites: &[] }
    }

    /// Separates the nodes into sites, which then need a `Wan` to reach each other.
    pub(super) fn with_sites(self, sites: &'static [Site]) -> Result<Self, HarnessError> {
        let network = Self { sites, ..self };
        (1..=NODES_MAX).try_for_each(|from| network.heal_all(from, NODES_MAX))?;
        Ok(network)
    }

    pub(super) fn site(self, node: u16) -> Option<Site> {
        self.sites.iter().copied().find(|site| site.nodes.contains(&node))
    }

    pub(super) fn is_witness(self, node: u16) -> bool {
        self.site(node).is_some_and(|site| site.is_witness)
    }

    /// Creates the namespaces, their links and addresses.
    pub(super) fn create(self) -> Result<(), HarnessError> {
        remove_leftovers();
        let hub = self.hub();
        ip(&["netns", "add", &hub])?;
        ip(&["-n", &hub, "link", "set", "lo", "up"])?;
        ip(&["-n", &hub, "link", "add", "br0", "address", &hardware(254), "type", "bridge"])?;
        ip(&["-n", &hub, "address", "add", "10.99.0.254/24", "dev", "br0"])?;
        ip(&["-n", &hub, "link", "set", "br0", "up"])?;
        for node in 1..=NODES_MAX {
            self.create_node(node)?;
        }
        for from in 1..=NODES_MAX {
            self.heal_all(from, NODES_MAX)?;
            self.neighbour(from, 254, &hardware(254))?;
            let address = format!("10.99.0.{from}");
            let lladdr = hardware(from);
            let entry =
                ["neigh", "replace", &address, "lladdr", &lladdr, "dev", "br0", "nud", "permanent"];
            ip(&[&["-n", &hub][..], &entry[..]].concat())?;
        }
        Ok(())
    }

    fn create_node(self, node: u16) -> Result<(), HarnessError> {
        let hub = self.hub();
        let own = self.node(node);
        let port = format!("n{node}");
        ip(&["netns", "add", &own])?;
        ip(&["-n", &own, "link", "set", "lo", "up"])?;
        ip(&[
            "-n",
            &hub,
            "link",
            "add",
            &port,
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "address",
            &hardware(node),
            "netns",
            &own,
        ])?;
        ip(&["-n", &hub, "link", "set", &port, "master", "br0", "up"])?;
        ip(&["-n", &own, "address", "add", &format!("10.99.0.{node}/24"), "dev", "eth0"])?;
        let second = format!("{}/24", checking(node, 0).ip());
        ip(&["-n", &own, "address", "add", &second, "dev", "eth0"])?;
        ip(&["-n", &own, "link", "set", "eth0", "up"])?;
        Ok(())
    }

    /// Drops packets from one node to another from now on.
    pub(super) fn cut(self, from: u16, to: u16) -> Result<(), HarnessError> {
        self.neighbour(from, to, NOWHERE)
    }

    /// Lets packets from one node to another arrive again.
    pub(super) fn heal(self, from: u16, to: u16) -> Result<(), HarnessError> {
        let next_hop = if self.site(from) == self.site(to) { to } else { 254 };
        self.neighbour(from, to, &hardware(next_hop))
    }

    /// Lets packets of a node arrive everywhere again.
    pub(super) fn heal_all(self, from: u16, nodes: u16) -> Result<(), HarnessError> {
        (1..=nodes).filter(|to| *to != from).try_for_each(|to| self.heal(from, to))
    }

    /// Replaces all rules of a node's packet filter. `hook` is `input` or `output`.
    pub(super) fn filter(
        self,
        node: u16,
        hook: &str,
        rules: &[String],
    ) -> Result<(), HarnessError> {
        let chain = format!("type filter hook {hook} priority 0\n{}", rules.join("\n"));
        let script = format!("flush ruleset\ntable ip chaos {{\nchain faults {{\n{chain}\n}}\n}}");
        super::process::run(self.in_node(node).arg("nft").arg(script)).map(drop)
    }

    /// Makes a node send each packet by itself. A virtual link otherwise passes several on as one, which a filter takes
    /// for a large packet.
    pub(super) fn send_single_packets(self, node: u16) -> Result<(), HarnessError> {
        ip(&["-n", &self.node(node), "link", "set", "dev", "eth0", "gso_max_segs", "1"])
    }

    /// Limits what a node sends to 10 Mbit/s, or lifts the limit.
    pub(super) fn throttle(self, node: u16, is_limited: bool) -> Result<(), HarnessError> {
        let queue = if is_limited { "tbf rate 10mbit burst 64k latency 50ms" } else { "pfifo" };
        let words = ["tc", "qdisc", "replace", "dev", "eth0", "root"];
        super::process::run(self.in_node(node).args(words).args(queue.split(' '))).map(drop)
    }

    /// Gives the harness a further address.
    pub(super) fn add_to_harness(self, address: std::net::IpAddr) -> Result<(), HarnessError> {
        ip(&["-n", &self.hub(), "address", "add", &format!("{address}/24"), "dev", "br0"])
    }

    fn neighbour(self, from: u16, to: u16, lladdr: &str) -> Result<(), HarnessError> {
        let own = self.node(from);
        let address = format!("10.99.0.{to}");
        ip(&[
            "-n",
            &own,
            "neigh",
            "replace",
            &address,
            "lladdr",
            lladdr,
            "dev",
            "eth0",
            "nud",
            "permanent",
        ])
    }

    /// Prepares a command that runs in the namespace of the harness.
    pub(super) fn in_hub(self) -> Command {
        exec(&self.hub())
    }

    /// Prepares a command that runs in the namespace of a node, and keeps its process id there.
    pub(super) fn in_node(self, node: u16) -> Command {
        exec(&self.node(node))
    }

    /// Kills the processes that still run in the namespaces, and deletes the namespaces. Ignores
    /// failures, because the network may be half created.
    pub(super) fn remove(self) {
        for name in (1..=NODES_MAX).map(|node| self.node(node)).chain([self.hub()]) {
            remove(&name);
        }
    }

    fn hub(self) -> String {
        format!("{PREFIX}{}-hub", self.pid)
    }

    fn node(self, node: u16) -> String {
        format!("{PREFIX}{}-{node}", self.pid)
    }
}

fn exec(name: &str) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", name]);
    command
}

fn hardware(last: u16) -> String {
    format!("02:00:00:00:00:{last:02x}")
}

/// Removes the namespaces of harnesses that were killed before they could clean up.
fn remove_leftovers() {
    let Ok(names) = std::fs::read_dir(NAMES) else { return };
    for name in names.flatten().filter_map(|entry| entry.file_name().into_string().ok()) {
        let pid = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next());
        if pid.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
            remove(&name);
        }
    }
}

fn remove(name: &str) {
    if !Path::new(NAMES).join(name).exists() {
        return;
    }
    if let Ok(output) = Command::new("ip").args(["netns", "pids", name]).output() {
        let pids = String::from_utf8_lossy(&output.stdout).into_owned();
        for pid in pids.lines().filter_map(|pid| pid.trim().parse().ok()) {
            super::process::signal(pid, rustix::process::Signal::KILL);
        }
    }
    let _ = ip(&["netns", "del", name]);
}

pub(super) fn ip(arguments: &[&str]) -> Result<(), HarnessError> {
    let Output { status, stderr, .. } = Command::new("ip")
        .args(arguments)
        .output()
        .map_err(|error| ip_error(arguments, format!("{error}; is iproute2 installed?")))?;
    if status.success() {
        return Ok(());
    }
    Err(ip_error(arguments, format!("{status}: {}", String::from_utf8_lossy(&stderr).trim())))
}

fn ip_error(arguments: &[&str], reason: String) -> HarnessError {
    HarnessError::Network { command: arguments.join(" "), reason }
}
