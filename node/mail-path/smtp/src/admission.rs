//! Limits for sessions: in total and per host, with a reserve for our own hosts (`smtp_accept_max`,
//! `smtp_accept_reserve`, `smtp_accept_max_per_host`).

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Mutex},
};

use ppsw_base::MutexExt as _;
use ppsw_policy::Options;

/// Why a connection is turned away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("Too many connections, try again later")]
    Full,
    #[error("Too many connections from your host, try again later")]
    HostFull,
    /// The load average is above `smtp_load_reserve`.
    #[error("This host is too busy, try again later")]
    Busy,
    /// Sessions are being shed, because of `ppswctl shed` or an overload.
    #[error("This service is throttled, try again later")]
    Shed,
}

impl Refusal {
    /// A metric label.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::HostFull => "host_full",
            Self::Busy => "load",
            Self::Shed => "shed",
        }
    }
}

/// Counts the sessions of a node, for all its listeners.
#[derive(Debug, Default)]
pub(super) struct Admission {
    counts: Mutex<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    total: usize,
    sessions_by_host: HashMap<IpAddr, usize>,
}

/// Permit for one session. Dropping it releases it.
#[derive(Debug)]
pub(super) struct Ticket {
    admission: Arc<Admission>,
    host: IpAddr,
}

impl Admission {
    /// Returns a permit for `client`, if there is room. Only a reserve host may use the reserve.
    pub(super) fn admit(
        self: &Arc<Self>,
        client: IpAddr,
        is_reserve_host: bool,
        options: &Options,
    ) -> Result<Ticket, Refusal> {
        let host = host_of(client);
        let mut total_max = options.smtp_accept_max;
        let mut per_host_max = options.smtp_accept_max_per_relay_host;
        if !is_reserve_host {
            total_max = total_max.saturating_sub(options.smtp_accept_reserve);
            per_host_max = options.smtp_accept_max_per_host;
        }

        let mut counts = self.counts.locked();
        if counts.total >= total_max {
            return Err(Refusal::Full);
        }
        let host_sessions = counts.sessions_by_host.entry(host).or_default();
        if *host_sessions >= per_host_max {
            return Err(Refusal::HostFull);
        }

        *host_sessions += 1;
        counts.total += 1;
        metrics::gauge!("ppsw_smtp_sessions").set(counts.total as f64);
        Ok(Ticket { admission: Arc::clone(self), host })
    }

    /// Number of sessions now.
    pub(super) fn sessions(&self) -> usize {
        self.counts.locked().total
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut counts = self.admission.counts.locked();
        counts.total -= 1;
        metrics::gauge!("ppsw_smtp_sessions").set(counts.total as f64);
        if let Some(host_sessions) = counts.sessions_by_host.get_mut(&self.host) {
            *host_sessions -= 1;
            if *host_sessions == 0 {
                counts.sessions_by_host.remove(&self.host);
            }
        }
    }
}

/// Returns the unit that counts as one host: an IPv4 address, or the IPv6 network of one customer
/// (RFC 6177).
pub(super) fn host_of(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V4(v4) => v4.into(),
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & !u128::from(u64::MAX)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::testing::options;

    #[test]
    fn sessions_are_limited_per_host_and_in_total() {
        let options = Options {
            smtp_accept_max: 6,
            smtp_accept_reserve: 2,
            smtp_accept_max_per_host: 3,
            smtp_accept_max_per_relay_host: 5,
            ..options()
        };
        let admission = Arc::new(Admission::default());
        let admit = |ip: &str, relay| admission.admit(ip.parse().unwrap(), relay, &options);
        let mut tickets: Vec<_> = (0..3).map(|_| admit("192.0.2.1", false).unwrap()).collect();
        assert_eq!(admit("::ffff:192.0.2.1", false).unwrap_err(), Refusal::HostFull);
        tickets.push(admit("2001:db8::1", false).unwrap());
        // Four of six sessions are open. The other two are reserved for our own hosts.
        assert_eq!(admit("2001:db8::2", false).unwrap_err(), Refusal::Full);
        tickets.push(admit("10.0.0.1", true).unwrap());
        tickets.push(admit("10.0.0.1", true).unwrap());
        assert_eq!(admit("10.0.0.1", true).unwrap_err(), Refusal::Full);
        tickets.clear();
        assert_eq!(admission.sessions(), 0);
        assert!(admission.counts.lock().unwrap().sessions_by_host.is_empty());
    }
}
