//! Words the warnings about networks that let too many public addresses relay.

use std::{cmp::Reverse, collections::BTreeMap};

use ipnet::IpNet;

use crate::{
    acl::relay::{
        address_classes::{Family, Segment},
        networks::{Network, Origin},
    },
    files::POLICY,
    tables::TableError,
};

/// Maximum number of networks that are reported for one personality and family.
const REPORTED_MAX: usize = 10;

/// The networks for private use, whose prefixes are easily mistyped.
const PRIVATE: [&str; 6] = [
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.168.0.0/16",
];

/// Returns the number of addresses that is too large for one site.
pub(super) const fn warning_threshold(family: Family) -> u128 {
    match family {
        // A /12. That is twice as much as Exchange Online sends from.
        Family::V4 => 1 << (32 - 12),
        // A /24. Providers usually get a /32 or a /29.
        Family::V6 => 1 << (128 - 24),
    }
}

/// The public addresses of one family that may relay through a personality.
pub(super) struct Relaying<'a> {
    pub(super) personality: &'a str,
    pub(super) family: Family,
    pub(super) networks: &'a [Network<'a>],
    /// The ranges of addresses that may relay.
    pub(super) segments: Vec<Segment>,
    /// The line of the rule that accepts the largest class of these addresses.
    pub(super) line: usize,
}

/// The relaying addresses that have the same narrowest network around them.
struct Share {
    /// The index in [`Relaying::networks`], or `None` for addresses outside all networks.
    network_index: Option<usize>,
    size: u128,
}

impl Relaying<'_> {
    pub(super) fn size(&self) -> u128 {
        self.segments.iter().map(Segment::size).sum()
    }

    /// Names the networks that are too wide by themselves, or else the widest.
    pub(super) fn warnings(&self) -> Vec<TableError> {
        if self.size() < warning_threshold(self.family) {
            return Vec::new();
        }

        let mut warnings = Vec::new();
        for share in self.shares().into_iter().take(REPORTED_MAX) {
            if share.size < warning_threshold(self.family) && !warnings.is_empty() {
                break;
            }
            warnings.push(match share.network_index {
                Some(index) => self.network_warning(&self.networks[index]),
                None => self.rule_warning(),
            });
        }
        warnings
    }

    /// Divides the addresses among the networks, and returns the largest share first.
    fn shares(&self) -> Vec<Share> {
        let mut sizes: BTreeMap<Option<usize>, u128> = BTreeMap::new();
        for segment in &self.segments {
            *sizes.entry(segment.narrowest).or_default() += segment.size();
        }
        let mut shares: Vec<Share> =
            sizes.into_iter().map(|(network_index, size)| Share { network_index, size }).collect();
        shares.sort_by_key(|share| Reverse(share.size));
        shares
    }

    fn network_warning(&self, network: &Network<'_>) -> TableError {
        let what = self.describe_network(network);
        match network.origin {
            Origin::Table { name, line } => {
                let file =
                    if name.contains('/') { name.to_owned() } else { format!("tables/{name}") };
                TableError { file, line, what }
            }
            Origin::Statement { line, .. } => TableError { file: POLICY.to_owned(), line, what },
        }
    }

    /// Says how many addresses a network lets relay, and suggests a remedy.
    fn describe_network(&self, network: &Network<'_>) -> String {
        let net = network.net;
        let range = self.family.range_of(net).unwrap_or_default();
        let inside = self.segments.iter().filter(|it| range.contains(&it.addresses.start));
        let size: u128 = inside.map(Segment::size).sum();
        let mut what = net.to_string();
        if let Origin::Statement { named_list: Some(list), .. } = network.origin {
            what += &format!(" in the list {list}");
        }
        what += &format!(" {}", self.describe_relaying(size));
        if size < self.size() {
            what += &format!(", of {} in all", self.format_size(self.size()));
        }
        match intended_private_network(net) {
            Some(private) => what += &format!("; did you mean {private}?"),
            None => what += "; list only the site's own networks",
        }
        what
    }

    /// Describes addresses that relay because no network excludes them.
    fn rule_warning(&self) -> TableError {
        let what = format!(
            "this rule {}; list the networks that may relay, instead of those that may not",
            self.describe_relaying(self.size())
        );
        TableError { file: POLICY.to_owned(), line: self.line, what }
    }

    fn describe_relaying(&self, size: u128) -> String {
        let unit = match self.family {
            Family::V4 => "public IPv4 addresses",
            Family::V6 => "public IPv6 networks (/48)",
        };
        format!(
            "lets {} {unit} relay through the personality {:?} without a login or certificate",
            self.format_size(size),
            self.personality
        )
    }

    /// Writes a number of addresses in the unit of the family, with commas between the thousands.
    fn format_size(&self, size: u128) -> String {
        let number = match self.family {
            Family::V4 => size,
            Family::V6 => size.div_ceil(1 << (128 - 48)),
        };
        let mut text = number.to_string();
        let mut ungrouped_digits = text.len();
        while ungrouped_digits > 3 {
            ungrouped_digits -= 3;
            text.insert(ungrouped_digits, ',');
        }
        text
    }
}

/// Returns the private network that begins with the same octet as a network.
fn intended_private_network(net: IpNet) -> Option<&'static str> {
    let IpNet::V4(net) = net else { return None };
    let start = format!("{}.", net.addr().octets()[0]);
    PRIVATE.into_iter().find(|private| private.starts_with(&start))
}
