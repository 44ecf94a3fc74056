//! Addresses on which this node itself receives mail. A host with such an address is no next hop.
//!
//! Personalities may name the addresses of the service. This module finds all others that
//! lead here, such as `::1` if the node listens on `[::]`.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::OnceLock,
};

/// The addresses on which this process listens for mail, and a function that recognises addresses
/// of this machine. They are global, because they depend on the machine and not on a policy.
static LISTENERS: OnceLock<(Vec<SocketAddr>, IsOfMachine)> = OnceLock::new();

/// Returns whether an address belongs to this machine.
pub type IsOfMachine = fn(IpAddr) -> bool;

/// Sets the addresses on which this process receives mail. Must be called once, before anything is
/// routed.
pub fn listens_on(listeners: impl IntoIterator<Item = SocketAddr>, is_of_machine: IsOfMachine) {
    // With a second node in one process, as in tests, the first call counts.
    let _ = LISTENERS.set((listeners.into_iter().collect(), is_of_machine));
}

/// Whether a connection to this address would reach this process.
pub(crate) fn is_own(to: SocketAddr) -> bool {
    LISTENERS
        .get()
        .is_some_and(|(listeners, is_of_machine)| reaches_listener(listeners, to, *is_of_machine))
}

fn reaches_listener(listeners: &[SocketAddr], to: SocketAddr, is_of_machine: IsOfMachine) -> bool {
    let address = match to.ip().to_canonical() {
        // A connection to the unspecified address reaches this machine.
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        address => address,
    };
    listeners.iter().any(|listener| {
        // A listener on `[::]` accepts only IPv6 (see `node/mail-path/sys/src/net.rs`).
        let is_wildcard = listener.ip().is_unspecified() && listener.is_ipv4() == address.is_ipv4();
        listener.port() == to.port()
            && (listener.ip() == address || (is_wildcard && is_of_machine(address)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_listeners_are_own() {
        let parse = |text: &&str| text.parse::<SocketAddr>().unwrap();
        // 192.0.2.1 and 2001:db8::1 belong to this machine.
        let is_of_machine = |address: IpAddr| {
            address.is_loopback() || ["192.0.2.1", "2001:db8::1"].contains(&&*address.to_string())
        };
        for (listeners, own, others) in [
            (
                &["[::]:25", "0.0.0.0:25"][..],
                &["[::1]:25", "127.0.0.1:25", "127.9.9.9:25", "192.0.2.1:25", "[2001:db8::1]:25"][..],
                &["127.0.0.1:2525", "[::1]:24", "192.0.2.2:25", "[2001:db8::2]:25"][..],
            ),
            (&["0.0.0.0:25"], &["0.0.0.0:25", "[::ffff:127.0.0.1]:25"], &["[::1]:25", "[::]:25"]),
            (&["[::]:25"], &["[::]:25"], &["127.0.0.1:25", "[::ffff:127.0.0.1]:25"]),
            (
                &["192.0.2.1:25", "127.0.0.1:26"],
                &["192.0.2.1:25"],
                &["127.0.0.1:25", "127.0.0.2:26"],
            ),
            (&[], &[], &["127.0.0.1:25"]),
        ] {
            let listeners: Vec<SocketAddr> = listeners.iter().map(parse).collect();
            for to in own {
                assert!(
                    reaches_listener(&listeners, parse(to), is_of_machine),
                    "{to} {listeners:?}"
                );
            }
            for to in others {
                assert!(
                    !reaches_listener(&listeners, parse(to), is_of_machine),
                    "{to} {listeners:?}"
                );
            }
        }
    }
}
