//! Tells the next hops that the policy names from those that the DNS chooses.

use ppsw_policy::route::{Destination, Protocol};

/// Returns the name that the policy has given to the next hop for a domain. `None` if the DNS has
/// chosen it.
pub(super) fn named_hop<'a>(destination: &'a Destination, domain: &str) -> Option<&'a str> {
    // A destination without hosts, such as a program, is known by the name of its transport.
    let Some(host) = destination.best_host() else { return Some(&destination.transport) };
    let name = match host.demands.gateway.as_deref() {
        Some(gateway) => gateway,
        None if host.mx => return None,
        None => host.name.as_str(),
    };

    // A domain without MX records is its own host, so the sender has chosen such a name.
    if destination.protocol != Protocol::Lmtp && name.eq_ignore_ascii_case(domain) {
        return None;
    }
    Some(name)
}
