//! Finds the name and the address of this machine, or asks for them.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    process::Command,
};

use if_addrs::IfAddr;
use ipnet::IpNet;
use ppsw_dns_check::is_private;
use ppsw_sys::{Failure, net};

use super::shell::{self, output};

/// Installers append these when they know no domain.
const PLACEHOLDER_DOMAINS: [&str; 3] = [".localdomain", ".local", ".localhost"];

/// Returns the fully qualified name, because other mail servers refuse greetings with a short one.
pub(super) fn name() -> Result<String, Failure> {
    let own = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let resolved = output(Command::new("hostname").arg("--fqdn")).ok();
    if let Some(name) = resolved.into_iter().chain([own.clone()]).find(|name| is_qualified(name)) {
        return Ok(name);
    }
    let question = format!("This machine's name {own:?} has no domain. What is its full name?");
    ask(
        &question,
        "--name",
        |answer| if is_qualified(answer) { Some(answer.to_owned()) } else { None },
    )
}

pub(super) fn is_qualified(name: &str) -> bool {
    let name = name.trim_end_matches('.');
    name.contains('.') && !PLACEHOLDER_DOMAINS.iter().any(|suffix| name.ends_with(suffix))
}

/// Returns this machine's address for mail, and asks if there are several. `peer` is a node that
/// has to reach it.
pub(super) fn address(peer: Option<IpAddr>) -> Result<IpAddr, Failure> {
    let found = reachable_addresses(peer)?;
    match found[..] {
        [] => {
            Err("this machine has no address that other nodes could reach; set up its network, or use --address".into())
        }
        [only] => Ok(only),
        _ => {
            let list = Vec::from_iter(found.iter().map(IpAddr::to_string)).join(", ");
            let question = format!("This machine has the addresses {list}. Which one is for mail?");
            ask(&question, "--address", |answer| {
                answer.parse().ok().filter(|address| found.contains(address))
            })
        }
    }
}

/// Returns the [`candidates`] among the addresses of this machine.
pub(crate) fn reachable_addresses(peer: Option<IpAddr>) -> io::Result<Vec<IpAddr>> {
    let interfaces = if_addrs::get_if_addrs()?;
    Ok(candidates(interfaces.iter().map(if_addrs::Interface::ip).collect(), peer))
}

/// Returns the addresses that other machines can reach. With a peer, only those of its family are
/// kept. Otherwise IPv4 is preferred, because many senders have only that.
fn candidates(mut addresses: Vec<IpAddr>, peer: Option<IpAddr>) -> Vec<IpAddr> {
    addresses.retain(|address| match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    });
    let wants_ipv4 = peer.is_none_or(|peer| peer.is_ipv4());
    if peer.is_some() || addresses.iter().any(IpAddr::is_ipv4) {
        addresses.retain(|address| address.is_ipv4() == wants_ipv4);
    }
    addresses.sort();
    addresses.dedup();
    addresses
}

/// Asks until the answer is acceptable. Without a terminal, fails and names the flag to use.
fn ask<T>(question: &str, flag: &str, accept: impl Fn(&str) -> Option<T>) -> Result<T, Failure> {
    let answer = shell::ask(question, accept)?;
    answer.ok_or_else(|| format!("{question} Repeat the command with {flag}").into())
}

/// Whether the settings need a `[[source]]` to make mail leave from `address`. If not, the choice
/// is best left to the system, which also knows the right address for a store in another network.
pub(super) fn needs_source(address: IpAddr) -> io::Result<bool> {
    // These documentation addresses stand for the Internet. Nothing is sent to them.
    let internet = match address {
        IpAddr::V4(_) => Ipv4Addr::new(203, 0, 113, 1).into(),
        IpAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1).into(),
    };
    let Some(default_source) = net::source_towards(internet) else { return Ok(false) };
    if default_source == address || address.is_loopback() {
        return Ok(false);
    }
    // A private address reaches the Internet only in the network that has the gateway.
    Ok(!is_private(address)
        || network(address)?.is_some_and(|network| network.contains(&default_source)))
}

/// Returns the subnet of the interface that has `address`.
fn network(address: IpAddr) -> io::Result<Option<IpNet>> {
    let own = if_addrs::get_if_addrs()?.into_iter().find(|interface| interface.ip() == address);
    let prefix_length = own.map(|interface| match interface.addr {
        IfAddr::V4(v4) => v4.prefixlen,
        IfAddr::V6(v6) => v6.prefixlen,
    });
    Ok(prefix_length.and_then(|prefix_length| IpNet::new(address, prefix_length).ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reachable_addresses_are_candidates() {
        let of = |addresses: &str| {
            let found =
                candidates(addresses.split(' ').map(|it| it.parse().unwrap()).collect(), None);
            Vec::from_iter(found.iter().map(IpAddr::to_string)).join(" ")
        };
        assert_eq!(of("127.0.0.1 ::1 fe80::1 169.254.0.7 2001:db8::1 192.0.2.1"), "192.0.2.1");
        assert_eq!(of("127.0.0.1 fe80::1 2001:db8::1"), "2001:db8::1");
        assert_eq!(of("192.0.2.1 10.0.0.1"), "10.0.0.1 192.0.2.1");
        let [four, six] = ["192.0.2.1", "2001:db8::1"].map(|it| it.parse().unwrap());
        assert_eq!(candidates(vec![four, six], "2001:db8::4".parse().ok()), [six]);
    }

    #[test]
    fn placeholders_are_no_domains() {
        assert!(is_qualified("ppsw-1.example.edu"));
        assert!(!["ppsw-1", "ppsw-1.", "localhost.localdomain"].into_iter().any(is_qualified));
    }
}
