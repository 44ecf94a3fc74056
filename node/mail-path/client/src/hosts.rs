//! The hosts of a destination: which to try, in which order, and how many transactions each may
//! have at once.

use std::{
    collections::{HashMap, VecDeque},
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use ppsw_base::MutexExt as _;
use ppsw_policy::route::{Demands, Host, IpFamily};
use ppsw_sys::limits::{HOSTS_KNOWN_MAX, TRANSACTIONS_PER_HOST_MAX};
use rand::seq::SliceRandom;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Addresses that one attempt tries (Exim's `hosts_max_try`).
const HOSTS_TRIED_MAX: usize = 5;

/// One address of a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostAddress {
    pub name: String,
    pub address: SocketAddr,
    /// Whether it comes from an MX record.
    pub is_mx: bool,
    /// The requirements for a session with the host, such as those of DANE and MTA-STS.
    pub demands: Demands,
    pub preference: u16,
}

/// Returns all addresses by preference. Hosts of equal preference are in random order (RFC 5321
/// §5.1), and one address of each comes before the second of any, so that a host that is down costs
/// one attempt at first. Among hosts of equal preference, the preferred family comes first.
pub fn host_addresses(hosts: &[Host], family: IpFamily) -> Vec<HostAddress> {
    let mut hosts: Vec<&Host> = hosts.iter().collect();
    hosts.shuffle(&mut rand::rng());
    hosts.sort_by_key(|host| host.preference);
    let mut ordered = Vec::new();
    for group in hosts.chunk_by(|a, b| a.preference == b.preference) {
        let group_start = ordered.len();
        let rounds = group.iter().map(|host| host.addresses.len()).max().unwrap_or(0);
        for round in 0..rounds {
            for host in group {
                let Some(address) = host.addresses.get(round) else { continue };
                ordered.push(HostAddress {
                    name: host.name.clone(),
                    address: SocketAddr::new(*address, host.port),
                    is_mx: host.mx,
                    demands: host.demands.clone(),
                    preference: host.preference,
                });
            }
        }
        if family != IpFamily::Any {
            ordered[group_start..]
                .sort_by_key(|host: &HostAddress| !family.prefers(host.address.ip()));
        }
    }
    ordered
}

/// Chooses the addresses that one attempt tries: the first [`HOSTS_TRIED_MAX`], but some of each
/// family if there are both. This machine, or the way to the host, may have only one family, and
/// the DNS may list all addresses of the other first.
pub struct AddressPicker {
    untried: VecDeque<HostAddress>,
    /// Numbers of IPv4 and IPv6 addresses that were tried.
    tried_by_family: [usize; 2],
}

impl AddressPicker {
    pub fn new(candidates: Vec<HostAddress>) -> Self {
        Self { untried: candidates.into(), tried_by_family: [0; 2] }
    }

    /// Returns the next address to try. Hosts that are down do not count as tried.
    pub fn next(&mut self, is_up: impl Fn(&HostAddress) -> bool) -> Option<HostAddress> {
        loop {
            let tries_left = HOSTS_TRIED_MAX.saturating_sub(self.tried_by_family.iter().sum());
            let next = self.untried.pop_front()?;
            if tries_left == 0 {
                return None;
            }
            if !is_up(&next) {
                continue;
            }
            let family = family_index(&next);
            let other_family = 1 - family;
            // The last tries are reserved for the other family, until it has had its share.
            let reserved_tries =
                (HOSTS_TRIED_MAX / 2).saturating_sub(self.tried_by_family[other_family]);
            if tries_left <= reserved_tries
                && self.has_enough_of_family(other_family, tries_left, &is_up)
            {
                // It has its turn if the other family fails.
                self.untried.push_back(next);
                continue;
            }
            self.tried_by_family[family] += 1;
            return Some(next);
        }
    }

    /// Whether at least `count` untried addresses of a family are up. `count` must not be zero.
    fn has_enough_of_family(
        &self,
        wanted_family: usize,
        count: usize,
        is_up: impl Fn(&HostAddress) -> bool,
    ) -> bool {
        let mut found = 0;
        for host in &self.untried {
            if family_index(host) == wanted_family && is_up(host) {
                found += 1;
                if found == count {
                    return true;
                }
            }
        }
        false
    }

    /// Returns the other addresses that are as good as `host`, beginning with the other family.
    pub fn rivals(
        &self,
        host: &HostAddress,
        is_up: impl Fn(&HostAddress) -> bool,
    ) -> Vec<HostAddress> {
        let equal = self.untried.iter().filter(|it| it.preference == host.preference && is_up(it));
        let mut rivals = Vec::from_iter(equal.cloned());
        if let Some(at) = rivals.iter().position(|it| family_index(it) != family_index(host)) {
            rivals[..=at].rotate_right(1);
        }
        rivals.truncate(HOSTS_TRIED_MAX - 1);
        rivals
    }

    /// Tries `rival` instead of `host`, which takes its place among the remaining addresses.
    pub fn swap_with(&mut self, host: HostAddress, rival: &HostAddress) {
        self.give_back(&host);
        self.tried_by_family[family_index(rival)] += 1;
        if let Some(place) = self.untried.iter_mut().find(|it| *it == rival) {
            *place = host;
        }
    }

    /// Leaves out the hosts that are not preferred to `host` (RFC 5321 §5.1).
    pub fn end_at(&mut self, host: &HostAddress) {
        self.untried.retain(|it| it.preference < host.preference);
    }

    /// Stops counting a host against [`HOSTS_TRIED_MAX`], because it was picked but not asked.
    pub fn give_back(&mut self, host: &HostAddress) {
        let tried = &mut self.tried_by_family[family_index(host)];
        *tried = tried.saturating_sub(1);
    }
}

/// Returns the index of a host's IP family. That of the other family is one minus this.
fn family_index(host: &HostAddress) -> usize {
    match host.address {
        SocketAddr::V4(_) => 0,
        SocketAddr::V6(_) => 1,
    }
}

/// Limits the transactions at once with each address, for all destinations that lead there. Mail
/// for our own domains is counted apart.
#[derive(Default)]
pub struct HostPermits {
    /// By address, and by whether the mail is for our own domains.
    hosts: Mutex<HashMap<(SocketAddr, bool), Arc<Semaphore>>>,
}

impl HostPermits {
    /// Waits for a permit. `None` never occurs, because no semaphore is ever closed.
    pub async fn acquire(&self, address: SocketAddr, is_own: bool) -> Option<OwnedSemaphorePermit> {
        let permits = {
            let mut hosts = self.hosts.locked();
            if hosts.len() >= HOSTS_KNOWN_MAX {
                // If nobody else holds a semaphore, it has no user and nobody waits for it.
                hosts.retain(|_, permits| Arc::strong_count(permits) > 1);
            }
            let permits = hosts
                .entry((address, is_own))
                .or_insert_with(|| Arc::new(Semaphore::new(TRANSACTIONS_PER_HOST_MAX)));
            Arc::clone(permits)
        };
        permits.acquire_owned().await.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::FutureExt as _;

    use super::*;

    fn host(name: &str, addresses: &[&str], preference: u16) -> Host {
        let addresses = addresses.iter().map(|a| a.parse().unwrap()).collect();
        Host {
            name: name.into(),
            addresses,
            port: 25,
            preference,
            mx: true,
            demands: Demands::default(),
        }
    }

    #[test]
    fn preferred_family_comes_first_among_equal_hosts() {
        let hosts = [
            host("a", &["192.0.2.1", "2001:db8::1"], 10),
            host("b", &["2001:db8::2", "192.0.2.2"], 10),
            host("back", &["192.0.2.9", "2001:db8::9"], 20),
        ];
        let versions = |family| -> String {
            let version = |host: &HostAddress| if host.address.is_ipv4() { '4' } else { '6' };
            host_addresses(&hosts, family).iter().map(version).collect()
        };
        assert_eq!(versions(IpFamily::PreferV4), "446646");
        assert_eq!(versions(IpFamily::PreferV6), "664464");
    }

    #[test]
    fn hosts_are_ordered_by_preference_and_then_at_random() {
        let hosts = [
            host("back", &["192.0.2.9"], 20),
            host("a", &["192.0.2.1", "192.0.2.2"], 10),
            host("b", &["192.0.2.3"], 10),
        ];
        let mut firsts = BTreeSet::new();
        for _ in 0..200 {
            let order = host_addresses(&hosts, IpFamily::Any);
            let names: Vec<_> = order.iter().map(|c| c.name.as_str()).collect();
            assert_eq!(names[2..], ["a", "back"]);
            firsts.insert(names[0].to_owned());
        }
        assert_eq!(firsts.len(), 2);
    }

    #[test]
    fn tries_are_shared_by_both_families() {
        let four = ["192.0.2.1", "192.0.2.2", "192.0.2.3", "192.0.2.4", "192.0.2.5", "192.0.2.6"];
        let six = ["::1", "::2", "::3", "::4", "::5", "::6"];
        let tried = |addresses: &[&str], down: &[&str]| {
            let mut tries =
                AddressPicker::new(host_addresses(&[host("a", addresses, 0)], IpFamily::Any));
            let name = |host: &HostAddress| host.address.ip().to_string();
            let is_up = |host: &HostAddress| !down.contains(&name(host).as_str());
            let hosts = std::iter::from_fn(|| tries.next(is_up));
            hosts.map(|host| name(&host)).collect::<Vec<_>>()
        };
        assert_eq!(
            tried(&[&six[..], &four[..1]].concat(), &[]),
            ["::1", "::2", "::3", "::4", four[0]]
        );
        assert_eq!(tried(&[six, four].concat(), &[]), ["::1", "::2", "::3", four[0], four[1]]);
        assert_eq!(tried(&[four, six].concat(), &[]), [&four[..3], &six[..2]].concat());
        assert_eq!(tried(&six, &[]), six[..5]);
        // No tries are reserved for hosts that are down.
        assert_eq!(tried(&[&six[..], &four[..2]].concat(), &four), six[..5]);
        assert_eq!(tried(&[&six[..], &four[..2]].concat(), &six), four[..2]);
    }

    #[tokio::test]
    async fn host_of_many_destinations_is_not_flooded() {
        let permits = HostPermits::default();
        let address = "192.0.2.1:25".parse().unwrap();
        let other = "192.0.2.2:25".parse().unwrap();
        let mut taken = Vec::new();
        while let Some(permit) = permits.acquire(address, false).now_or_never() {
            taken.push(permit.unwrap());
        }
        assert_eq!(taken.len(), TRANSACTIONS_PER_HOST_MAX);
        assert!(permits.acquire(other, false).now_or_never().is_some());
        taken.pop();
        assert!(permits.acquire(address, false).now_or_never().is_some());
    }
}
