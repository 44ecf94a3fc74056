//! Divides the public addresses into classes that the networks of a policy do not tell apart. The
//! rules then need to be searched only once for each class.
//!
//! This is a sweep-line algorithm. The boundaries of all networks cut the address space into
//! segments. The sweep keeps a hash of what the lists and tables answer for the current segment,
//! and segments with equal hashes form one class.
//!
//! The *effect* of a network is a hash of its group and of the result that a match gives.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashMap},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::Range,
};

use ipnet::{IpNet, Ipv4Net};

use super::networks::Network;
use crate::public::{GLOBAL_V6, is_public, special_networks};

/// An address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    V4,
    V6,
}

impl Family {
    /// Returns the network that has all public addresses of the family.
    fn space(self) -> IpNet {
        match self {
            Self::V4 => Ipv4Net::default().into(),
            Self::V6 => GLOBAL_V6.into(),
        }
    }

    /// Returns the addresses of a network as numbers, as far as they are in [`Self::space`].
    pub(crate) fn range_of(self, net: IpNet) -> Option<Range<u128>> {
        let space = self.space();
        let common = match (space.contains(&net), net.contains(&space)) {
            (true, _) => net,
            (false, true) => space,
            (false, false) => return None,
        };
        Some(number_of(common.network())..number_of(common.broadcast()) + 1)
    }

    fn address(self, number: u128) -> IpAddr {
        match self {
            Self::V4 => Ipv4Addr::from_bits(number as u32).into(),
            Self::V6 => Ipv6Addr::from_bits(number).into(),
        }
    }
}

fn number_of(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Consecutive public addresses that are in the same networks.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) addresses: Range<u128>,
    /// The index of the smallest of these networks.
    pub(crate) narrowest: Option<usize>,
}

impl Segment {
    pub(crate) const fn size(&self) -> u128 {
        self.addresses.end - self.addresses.start
    }
}

/// Public addresses for which all comparisons with networks have the same results.
#[derive(Debug)]
pub(crate) struct AddressClass {
    pub(crate) first: IpAddr,
    pub(crate) last: IpAddr,
    pub(crate) size: u128,
    pub(crate) segments: Vec<Segment>,
}

/// Returns the classes of a family, the largest first. It sweeps once over the ends of all
/// networks.
pub(crate) fn classes(networks: &[Network<'_>], family: Family) -> Vec<AddressClass> {
    // Collect the boundaries, each with the index of its network. Those without an index only
    // separate public addresses from the others.
    let named = networks.iter().enumerate().map(|(index, network)| (network.net, Some(index)));
    let special = special_networks().chain([family.space()]).map(|net| (net, None));
    let mut boundaries = Vec::new();
    for (net, index) in named.chain(special) {
        if let Some(range) = family.range_of(net) {
            boundaries.extend([(range.start, index), (range.end, index)]);
        }
    }
    boundaries.sort_unstable();

    // Each pair of neighbouring boundaries encloses one segment.
    let mut position = SweepPosition::default();
    let mut classes_by_hash: HashMap<u64, AddressClass> = HashMap::new();
    for (&(start, index), &(end, _)) in boundaries.iter().zip(boundaries.iter().skip(1)) {
        if let Some(index) = index {
            position.cross_boundary(networks, index);
        }
        let first = family.address(start);
        if start == end || !is_public(first) {
            continue;
        }
        let class = classes_by_hash.entry(position.class_hash).or_insert_with(|| AddressClass {
            first,
            last: first,
            size: 0,
            segments: Vec::new(),
        });
        class.last = family.address(end - 1);
        class.size += end - start;
        class.segments.push(Segment { addresses: start..end, narrowest: position.narrowest() });
    }

    let mut classes: Vec<AddressClass> = classes_by_hash.into_values().collect();
    classes.sort_by_key(|class| (Reverse(class.size), class.first));
    classes
}

/// The networks that contain the address which the sweep has reached.
#[derive(Default)]
struct SweepPosition {
    /// The indices of these networks.
    by_index: BTreeSet<usize>,
    /// The same indices with their prefix lengths, the narrowest network first.
    by_prefix_len: BTreeSet<(Reverse<u8>, usize)>,
    /// The XOR of [`Self::effect_of`] over all groups. It identifies the class.
    class_hash: u64,
}

impl SweepPosition {
    /// Enters or leaves a network.
    fn cross_boundary(&mut self, networks: &[Network<'_>], index: usize) {
        let network = &networks[index];
        let key = (Reverse(network.net.prefix_len()), index);

        // The first XOR removes the old effect of the group, and the second adds the new one.
        self.class_hash ^= self.effect_of(networks, network.group);
        if self.by_index.insert(index) {
            self.by_prefix_len.insert(key);
        } else {
            self.by_index.remove(&index);
            self.by_prefix_len.remove(&key);
        }
        self.class_hash ^= self.effect_of(networks, network.group);
    }

    /// Returns the effect of the first network in a group that contains the address, or else 0.
    fn effect_of(&self, networks: &[Network<'_>], group: usize) -> u64 {
        match self.by_index.range(group..).next() {
            Some(&first) if networks[first].group == group => networks[first].effect,
            _ => 0,
        }
    }

    fn narrowest(&self) -> Option<usize> {
        self.by_prefix_len.first().map(|(_, index)| *index)
    }
}
