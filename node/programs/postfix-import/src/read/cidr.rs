//! Networks, and `cidr:` tables.

use std::net::IpAddr;

use ipnet::IpNet;

/// Parses an address or a network, which may be in brackets. Postfix refuses a network whose host
/// bits are not zero.
pub(crate) fn network(text: &str) -> Option<IpNet> {
    let text = text.replace(['[', ']'], "");
    if let Ok(address) = text.parse::<IpAddr>() {
        return Some(address.into());
    }
    let net: IpNet = text.parse().ok()?;
    if net.trunc() == net { Some(net) } else { None }
}

/// Parses a key of an access table, in which an address may lack its last parts: `192.0.2`.
pub(crate) fn abbreviated(key: &str) -> Option<IpNet> {
    if let Ok(address) = key.parse::<IpAddr>() {
        return Some(address.into());
    }
    let is_ipv6 = key.contains(':');
    let separator = if is_ipv6 { ":" } else { "." };
    let all_parts: usize = if is_ipv6 { 8 } else { 4 };
    let bits_per_part = if is_ipv6 { 16 } else { 8 };

    let parts = key.split(separator).count();
    let zeros = format!("{separator}0").repeat(all_parts.checked_sub(parts)?);
    format!("{key}{zeros}/{}", parts * bits_per_part).parse().ok()
}

/// Formats a network. A single address gets no prefix length.
pub(crate) fn to_text(net: IpNet) -> String {
    if net.prefix_len() == net.max_prefix_len() { net.addr().to_string() } else { net.to_string() }
}

/// Returns the networks that a pattern matches. `!NETWORK` matches the other addresses of its family.
pub(crate) fn matched(pattern: &str) -> Option<Vec<IpNet>> {
    let text = pattern.trim_start_matches(['!', ' ']);
    let net = network(text)?;
    if pattern.matches('!').count().is_multiple_of(2) {
        return Some(vec![net]);
    }
    Some(with_supernets(net).filter_map(sibling).collect())
}

/// Returns a network, followed by all networks that contain it.
pub(crate) fn with_supernets(net: IpNet) -> impl Iterator<Item = IpNet> {
    std::iter::successors(Some(net), IpNet::supernet)
}

/// Returns the other half of the next larger network.
fn sibling(net: IpNet) -> Option<IpNet> {
    let mut halves = net.supernet()?.subnets(net.prefix_len()).ok()?;
    halves.find(|half| *half != net)
}

/// Returns the networks that lie within both lists.
pub(crate) fn intersection(left: &[IpNet], right: &[IpNet]) -> Vec<IpNet> {
    let mut common = Vec::new();
    for a in left {
        for b in right {
            if a.contains(b) {
                common.push(*b);
            } else if b.contains(a) {
                common.push(*a);
            }
        }
    }
    common
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_read_in_all_forms() {
        let to_text = |net: Option<IpNet>| net.map(to_text);
        assert_eq!(to_text(network("[2001:db8::]/32")).as_deref(), Some("2001:db8::/32"));
        assert_eq!(network("192.0.2.1/24"), None);
        assert_eq!(to_text(abbreviated("192.0")).as_deref(), Some("192.0.0.0/16"));
        assert_eq!(to_text(abbreviated("2001:db8:1")).as_deref(), Some("2001:db8:1::/48"));
        assert_eq!(abbreviated("a.example"), None);
    }

    #[test]
    fn negation_gives_the_rest_of_the_family() {
        let rest: Vec<_> = matched("!192.0.0.0/2").unwrap().into_iter().map(to_text).collect();
        assert_eq!(rest, ["128.0.0.0/2", "0.0.0.0/1"]);
    }
}
