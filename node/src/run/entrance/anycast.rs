//! Tracks the anycast addresses that this node announces, and holds back their clients in a drain.
//!
//! The node announces nothing itself. Another program asks it every second whether an address should
//! be announced, and so tells it which addresses these are.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use ppsw_control::parts::Announcement;
use ppsw_sys::{gate::Gate, net};

use super::plan::covers;

/// The most addresses that are tracked. Anybody who may check the node's health can name one.
const ADDRESSES_MAX: usize = 64;

/// If nobody has asked about an address for this long, nobody will withdraw it either.
const QUESTION_LIFETIME: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Anycast {
    /// The gates of the sockets at which mail clients arrive directly.
    gates: BTreeMap<SocketAddr, Gate>,
    /// When the node last agreed to announce each address.
    agreed: BTreeMap<IpAddr, Instant>,
    announcement: Announcement,
}

impl Anycast {
    pub(super) fn add_gate(&mut self, address: SocketAddr, gate: Gate) {
        self.gates.insert(address, gate);
    }

    pub(super) fn remove_gate(&mut self, address: SocketAddr) {
        self.gates.remove(&address);
    }

    /// Whether mail clients can connect to an address once the machine has it.
    pub(super) fn listens_on(&self, ip: IpAddr) -> bool {
        self.gates.keys().any(|address| covers(*address, ip))
    }

    /// Notes that the node has agreed to announce an address.
    pub(super) fn agree(&mut self, ip: IpAddr, now: Instant) {
        self.agreed.retain(|_, at| now.saturating_duration_since(*at) < QUESTION_LIFETIME);
        if self.agreed.len() < ADDRESSES_MAX || self.agreed.contains_key(&ip) {
            self.agreed.insert(ip, now);
        }
    }

    /// Whether a draining node still needs an address for its open sessions.
    pub(super) fn keeps(&self, ip: IpAddr) -> bool {
        self.announcement != Announcement::Withdrawn
            && self.agreed.contains_key(&ip)
            && net::is_of_machine(ip)
    }

    /// Whether the machine has an address that the node has lately agreed to announce.
    pub(super) fn is_announced(&self, now: Instant) -> bool {
        self.agreed.iter().any(|(ip, at)| {
            now.saturating_duration_since(*at) < QUESTION_LIFETIME && net::is_of_machine(*ip)
        })
    }

    pub(super) fn set(&mut self, announcement: Announcement) {
        self.announcement = announcement;
        match announcement {
            Announcement::Open => self.gates.values().for_each(Gate::open),
            Announcement::Held => self.close_gates(),
            // The gates stay as they are. A client must not meet an open one just before the route
            // goes away.
            Announcement::Withdrawn => {}
        }
    }

    /// Opens the gates once the addresses have left the machine. A listener on all addresses has
    /// also held back the clients of the node's own address, who should not wait until the drain ends.
    pub(super) fn open_if_withdrawn(&self, now: Instant) {
        if self.announcement == Announcement::Withdrawn && !self.is_announced(now) {
            self.gates.values().for_each(Gate::open);
        }
    }

    fn close_gates(&self) {
        for (address, gate) in &self.gates {
            let is_announced = self.agreed.keys().any(|ip| covers(*address, *ip));
            if is_announced && let Err(error) = gate.close() {
                tracing::warn!(%address, %error, "cannot hold back new clients, so some will get 421");
            }
        }
    }
}
