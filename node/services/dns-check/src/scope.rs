//! Recognises addresses and names that mean nothing outside the site.

use std::net::IpAddr;

/// Whether an address needs NAT to reach the Internet. Loopback and documentation addresses do not
/// count, because they stand in for public ones in a demo.
#[must_use]
pub const fn is_private(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(v4) => {
            // These are "this network", carrier-grade NAT, benchmarks, and multicast or reserved.
            let is_special = matches!(
                v4.octets(),
                [0 | 224..=255, ..] | [100, 64..=127, ..] | [198, 18 | 19, ..]
            );
            v4.is_private() || v4.is_link_local() || is_special
        }
        // Global unicast addresses are in 2000::/3.
        IpAddr::V6(v6) => !v6.is_loopback() && v6.segments()[0] >> 13 != 1,
    }
}

/// Whether only the site's own name servers can know a name.
pub(super) fn is_internal(name: &str) -> bool {
    const ENDINGS: [&str; 7] =
        [".corp", ".home", ".home.arpa", ".internal", ".lan", ".local", ".localdomain"];
    let name = name.to_ascii_lowercase();
    !name.contains('.') || ENDINGS.iter().any(|ending| name.ends_with(ending))
}
