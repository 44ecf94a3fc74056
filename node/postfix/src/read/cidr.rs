//! Networks, and `cidr:` tables.

use std::net::IpAddr;

use ipnet::IpNet;

/// Parses an address or a network, which may be in brackets. Postfix refuses a network whose host
/// bits are not zero.
pub(crate) fn network(text: &str) -> Option<IpNet> {
    let text = text.replace(['[', ']'], "");
    let net = text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse::<IpNet>()).ok()?;
    (net.trunc() == net).then_some(net)
}

/// Parses a key of an access table, in which an address may lack its last parts: `192.0.2`.
pub(crate) fn abbreviated(key: &str) -> Option<IpNet> {
    if let Ok(address) = key.parse::<IpAddr>() {
        return Some(address.into());
    }
    let (separator, total, bits) = if key.contains(':') { (":", 8, 16) } else { (".", 4, 8) };
    let parts = key.split(separator).count();
    let zeros = format!("{separator}0").repeat(usize::checked_sub(total, parts)?);
    format!("{key}{zeros}/{}", parts * bits).parse().ok()
}

/// Writes a single address without its prefix length.
pub(crate) fn shown(net: IpNet) -> String {
    if net.prefix_len() == net.max_prefix_len() { net.addr().to_string() } else { net.to_string() }
}

/// Returns the networks that a pattern matches. `!NETWORK` matches the other addresses of its family.
pub(crate) fn matched(pattern: &str) -> Option<Vec<IpNet>> {
    let text = pattern.trim_start_matches(['!', ' ']);
    let net = network(text)?;
    if pattern.matches('!').count().is_multiple_of(2) {
        return Some(vec![net]);
    }
    let chain = std::iter::successors(Some(net), IpNet::supernet);
    let sibling = |net: IpNet| net.supernet()?.subnets(net.prefix_len()).ok()?.find(|n| *n != net);
    Some(chain.filter_map(sibling).collect())
}

pub(crate) fn intersection(one: &[IpNet], other: &[IpNet]) -> Vec<IpNet> {
    let common = |a: &IpNet, b: &IpNet| {
        if a.contains(b) { Some(*b) } else { b.contains(a).then_some(*a) }
    };
    one.iter().flat_map(|a| other.iter().filter_map(move |b| common(a, b))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_read_in_all_forms() {
        let shown = |net: Option<IpNet>| net.map(shown);
        assert_eq!(shown(network("[2001:db8::]/32")).as_deref(), Some("2001:db8::/32"));
        assert_eq!(network("192.0.2.1/24"), None);
        assert_eq!(shown(abbreviated("192.0")).as_deref(), Some("192.0.0.0/16"));
        assert_eq!(shown(abbreviated("2001:db8:1")).as_deref(), Some("2001:db8:1::/48"));
        assert_eq!(abbreviated("a.example"), None);
    }

    #[test]
    fn negation_gives_the_rest_of_the_family() {
        let rest: Vec<_> = matched("!192.0.0.0/2").unwrap().into_iter().map(shown).collect();
        assert_eq!(rest, ["128.0.0.0/2", "0.0.0.0/1"]);
    }
}
