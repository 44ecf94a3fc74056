//! Knows which balancers may send PROXY headers, and remembers the senders that were turned away.
//!
//! A node cannot tell a balancer with a mistyped address from a stranger who sends a header. It does
//! not have to: it answers each health check with the truth for the address that asks. So the
//! balancer stops using the node, and a stranger takes it out of service only for itself.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ipnet::IpNet;
use ppsw_base::MutexExt as _;
use ppsw_proto::control::{self as pb, refused_proxy::Refusal};

/// The most senders that are remembered.
const REFUSED_MAX: usize = 64;

/// The most senders in a report, which every status request carries.
const REPORTED_MAX: usize = 3;

/// A sender is forgotten this long after its last refusal. Its health checks do not extend that, because
/// it may be a monitor from whose machine somebody has tried a header.
const REFUSED_LIFETIME: Duration = Duration::from_secs(300);

/// The balancers of one node. Clones share their content.
#[derive(Clone, Debug, Default)]
pub struct Proxies(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
struct Known {
    /// The networks in `proxy_from` of the listeners for `smtp` in `ppswd.toml`.
    of_settings: Vec<IpNet>,
    /// The networks of the cluster's balancer.
    of_cluster: Vec<IpNet>,
    /// Whether the listener for `smtp` takes its networks from the cluster, and not from `ppswd.toml`.
    follows_cluster: bool,
    /// When a trusted balancer last connected, or checked the node's health.
    last_trusted: Option<Instant>,
    refused: BTreeMap<IpAddr, Refused>,
}

#[derive(Debug)]
struct Refused {
    listener: SocketAddr,
    refusal: Refusal,
    connections: u64,
    checks_health: bool,
    first: Instant,
    last: Instant,
}

impl Proxies {
    /// Sets the networks that the listeners for `smtp` in `ppswd.toml` trust.
    pub fn set_networks_of_settings(&self, networks: Vec<IpNet>) {
        self.0.locked().of_settings = networks;
    }

    /// Sets the networks of the cluster's balancer. `are_used` says whether a listener for `smtp` follows
    /// them. Earlier refusals say nothing about the new networks, so they are forgotten.
    pub fn set_networks_of_cluster(&self, networks: Vec<IpNet>, are_used: bool) {
        let mut known = self.0.locked();
        known.of_cluster = networks;
        known.follows_cluster = are_used;
        known.refused.clear();
    }

    /// Whether the cluster names this address as one of its balancer.
    #[must_use]
    pub fn is_of_cluster(&self, address: IpAddr) -> bool {
        contains(&self.0.locked().of_cluster, address)
    }

    /// Whether the cluster or a listener for `smtp` names this address as that of a balancer.
    #[must_use]
    pub fn is_named(&self, address: IpAddr) -> bool {
        let known = self.0.locked();
        contains(&known.of_cluster, address) || contains(&known.of_settings, address)
    }

    /// Notes that a listener has taken a connection from a balancer.
    pub fn note_trusted(&self, now: Instant) {
        self.0.locked().last_trusted = Some(now);
    }

    /// Notes that a listener has turned away a connection that began with a PROXY header.
    pub fn note_refusal(
        &self,
        sender: IpAddr,
        listener: SocketAddr,
        refusal: Refusal,
        now: Instant,
    ) {
        let sender = sender.to_canonical();
        let mut known = self.0.locked();
        known.forget_silent(now);
        if !known.refused.contains_key(&sender) && known.refused.len() == REFUSED_MAX {
            // Strangers must not push out a sender that checks the node's health.
            let oldest = known.refused.iter().min_by_key(|(_, it)| (it.checks_health, it.last));
            if let Some(oldest) = oldest.map(|(address, _)| *address) {
                known.refused.remove(&oldest);
            }
        }

        let new = Refused {
            listener,
            refusal,
            connections: 0,
            checks_health: false,
            first: now,
            last: now,
        };
        let entry = known.refused.entry(sender).or_insert(new);
        // Anybody behind a balancer can send a header to a plain listener, which must not hide the
        // refusal of the balancer itself.
        if refusal != Refusal::NoHeaderExpected || entry.refusal == refusal {
            entry.listener = listener;
            entry.refusal = refusal;
        }
        entry.connections += 1;
        entry.last = now;
    }

    /// Notes a health check. Returns the reason if the node takes no client from the one who asks.
    pub fn check_health(&self, asker: IpAddr, now: Instant) -> Option<String> {
        let asker = asker.to_canonical();
        let mut known = self.0.locked();
        known.forget_silent(now);
        let is_trusted = known.is_trusted(asker);
        if is_trusted {
            known.last_trusted = Some(now);
        }

        let entry = known.refused.get_mut(&asker)?;
        entry.checks_health = true;
        // A mistake at a port for submission must not stop all mail. And the header on a plain listener may
        // have come from any client of a balancer that sends none.
        if is_trusted || entry.refusal == Refusal::NoHeaderExpected {
            return None;
        }
        Some(format!("this node takes no PROXY header from {asker}; see `ppswctl status`"))
    }

    /// Lists the first senders that were turned away, beginning with the balancers.
    #[must_use]
    pub fn report(&self, now: Instant) -> Vec<pb::RefusedProxy> {
        let mut known = self.0.locked();
        known.forget_silent(now);
        let mut all = Vec::new();
        for (address, entry) in &known.refused {
            all.push(pb::RefusedProxy {
                address: address.to_string(),
                listener: entry.listener.to_string(),
                connections: entry.connections,
                is_balancer: entry.checks_health || contains(&known.of_cluster, *address),
                refusal: entry.refusal.into(),
                is_beside_trusted: known.last_trusted.is_some_and(|last| last >= entry.first),
            });
        }
        all.sort_by_key(|it| (!it.is_balancer, u64::MAX - it.connections));
        all.truncate(REPORTED_MAX);
        all
    }
}

impl Known {
    fn is_trusted(&self, address: IpAddr) -> bool {
        contains(&self.of_settings, address)
            || self.follows_cluster && contains(&self.of_cluster, address)
    }

    fn forget_silent(&mut self, now: Instant) {
        self.refused.retain(|_, it| now.saturating_duration_since(it.last) < REFUSED_LIFETIME);
    }
}

/// Whether an address is in one of the networks.
#[must_use]
pub fn contains(networks: &[IpNet], address: IpAddr) -> bool {
    let address = address.to_canonical();
    networks.iter().any(|network| network.contains(&address))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    const TRUSTED: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 102));
    const MISTYPED: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 101));
    const LISTENER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 3525);

    fn proxies() -> (Proxies, Instant) {
        let proxies = Proxies::default();
        proxies.set_networks_of_settings(vec![TRUSTED.into()]);
        (proxies, SystemClock.instant())
    }

    #[test]
    fn refused_sender_is_told_for_a_limited_time() {
        let (proxies, mut now) = proxies();
        assert_eq!(proxies.check_health(MISTYPED, now), None, "it may be a monitor");
        proxies.note_refusal(MISTYPED, LISTENER, Refusal::NotInSettings, now);
        now += REFUSED_LIFETIME / 2;
        assert!(proxies.check_health(MISTYPED, now).unwrap().contains("192.0.2.101"));
        let report = proxies.report(now);
        assert!(report[0].is_balancer && !report[0].is_beside_trusted);
        assert_eq!(proxies.check_health(MISTYPED, now + REFUSED_LIFETIME / 2), None);
    }

    #[test]
    fn strangers_change_nothing_for_others() {
        let (proxies, now) = proxies();
        proxies.note_refusal(MISTYPED, LISTENER, Refusal::NotInSettings, now);
        assert!(proxies.check_health(MISTYPED, now).is_some());
        for number in 0..1_000_u32 {
            let stranger = Ipv4Addr::from(0xcb00_0000 + number).into();
            proxies.note_refusal(stranger, LISTENER, Refusal::NotInSettings, now);
        }
        assert_eq!(proxies.0.locked().refused.len(), REFUSED_MAX);
        assert_eq!(proxies.check_health(TRUSTED, now), None);
        let report = proxies.report(now);
        assert_eq!(report[0].address, "192.0.2.101");
        assert!(!report[1].is_balancer && report[1].is_beside_trusted);
    }

    #[test]
    fn client_of_a_working_balancer_cannot_take_the_node_out() {
        let (proxies, now) = proxies();
        // One listener has the wrong networks, and the client connects to that port.
        proxies.note_refusal(TRUSTED, LISTENER, Refusal::NotInSettings, now);
        assert_eq!(proxies.check_health(TRUSTED, now), None);
        // The balancer sends no header, and the client sends one itself.
        proxies.note_refusal(MISTYPED, LISTENER, Refusal::NoHeaderExpected, now);
        assert_eq!(proxies.check_health(MISTYPED, now), None);
        assert_eq!(proxies.report(now).len(), 2);
    }

    #[test]
    fn corrected_networks_end_the_refusal() {
        let (proxies, now) = proxies();
        proxies.note_refusal(MISTYPED, LISTENER, Refusal::NotInCluster, now);
        proxies.set_networks_of_cluster(vec![MISTYPED.into()], true);
        assert_eq!(proxies.check_health(MISTYPED, now), None);
        assert_eq!(proxies.report(now), []);
    }
}
