//! The hosts of a destination: which to try, in which order, which are down, and how many
//! transactions each may have at once.

use std::{
    collections::{HashMap, VecDeque},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ppsw_control::sync::MutexExt as _;
use ppsw_policy::{
    retry::{Cause, RetryRule},
    route::{Demands, Host, IpFamily},
};
use ppsw_spool::env::{Clock, UnixMs};
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{
    shared::cache::Record,
    sys::limits::{HOSTS_KNOWN_MAX, TRANSACTIONS_PER_HOST_MAX},
};

/// Addresses that one attempt tries (Exim's `hosts_max_try`).
const HOSTS_TRIED_MAX: usize = 5;

/// Shortest time for which a host that could not be reached is left alone, whatever the retry rule
/// says, so that not every message of a queue run waits for it.
const HOST_DOWN_TIME_MIN: Duration = Duration::from_secs(1);

/// Longest time for which a host is left alone after a restart: the longest interval of retry rules.
const HOST_DOWN_TIME_MAX: Duration = Duration::from_secs(86_400);

/// How long the failures of a host are remembered after its retry time. If nobody has mail for it
/// in this time, it begins anew.
const HOST_DOWN_FORGOTTEN: Duration = Duration::from_secs(2 * 86_400);

/// One address of a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    /// Whether it comes from an MX record.
    pub(crate) mx: bool,
    pub(crate) demands: Demands,
}

/// Returns all addresses by preference. Hosts of equal preference are in random order (RFC 5321
/// §5.1), and one address of each comes before the second of any, so that a host that is down costs
/// one attempt at first. Among hosts of equal preference, the preferred family comes first.
pub(crate) fn candidates(hosts: &[Host], family: IpFamily) -> Vec<Candidate> {
    let mut hosts: Vec<&Host> = hosts.iter().collect();
    hosts.shuffle(&mut rand::rng());
    hosts.sort_by_key(|host| host.preference);
    let mut out = Vec::new();
    for group in hosts.chunk_by(|a, b| a.preference == b.preference) {
        let first = out.len();
        let most = group.iter().map(|host| host.addresses.len()).max().unwrap_or(0);
        for number in 0..most {
            for host in group {
                out.extend(host.addresses.get(number).map(|address| Candidate {
                    name: host.name.clone(),
                    address: SocketAddr::new(*address, host.port),
                    mx: host.mx,
                    demands: host.demands.clone(),
                }));
            }
        }
        if family != IpFamily::Any {
            out[first..].sort_by_key(|host: &Candidate| !family.prefers(host.address.ip()));
        }
    }
    out
}

/// Chooses the addresses that one attempt tries: the first [`HOSTS_TRIED_MAX`], but some of each
/// family if there are both. This machine, or the way to the host, may have only one family, and
/// the DNS may list all addresses of the other first.
pub(crate) struct Tries {
    rest: VecDeque<Candidate>,
    /// Numbers of IPv4 and IPv6 addresses that were tried.
    tried: [usize; 2],
}

impl Tries {
    pub(crate) fn new(candidates: Vec<Candidate>) -> Self {
        Self { rest: candidates.into(), tried: [0; 2] }
    }

    /// Returns the next address to try. Hosts that are down do not count as tried.
    pub(crate) fn next(&mut self, is_up: impl Fn(&Candidate) -> bool) -> Option<Candidate> {
        loop {
            let left = HOSTS_TRIED_MAX.saturating_sub(self.tried.iter().sum());
            let next = self.rest.pop_front().filter(|_| left > 0)?;
            if !is_up(&next) {
                continue;
            }
            let family = family(&next);
            let owed = (HOSTS_TRIED_MAX / 2).saturating_sub(self.tried[1 - family]);
            let is_owed = |host: &&Candidate| self::family(host) != family && is_up(host);
            if left <= owed && self.rest.iter().filter(is_owed).take(left).count() == left {
                // It has its turn if the other family fails.
                self.rest.push_back(next);
                continue;
            }
            self.tried[family] += 1;
            return Some(next);
        }
    }

    /// Does not count a host as tried, because it was not asked.
    pub(crate) fn give_back(&mut self, host: &Candidate) {
        let tried = &mut self.tried[family(host)];
        *tried = tried.saturating_sub(1);
    }
}

fn family(host: &Candidate) -> usize {
    usize::from(host.address.is_ipv6())
}

/// Hosts that could not be reached, and when they may be asked again (Exim's retry hints). The
/// retry rule decides this, with the time since the first failure in place of a message's age. All
/// partitions of a node share this state.
pub(crate) struct DownHosts {
    clock: Arc<dyn Clock>,
    hosts: Mutex<HashMap<SocketAddr, Down>>,
}

/// A host that could not be reached.
#[derive(Clone, Copy, Debug)]
struct Down {
    /// Time of the first failure since the host was last reached.
    since: Instant,
    /// The host is not asked before this time.
    until: Instant,
    cause: Cause,
}

impl DownHosts {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, hosts: Mutex::default() }
    }

    /// Returns why a host is not asked now, and for how long.
    pub(crate) fn is_down(&self, address: SocketAddr) -> Option<(Cause, Duration)> {
        let now = self.clock.instant();
        let hosts = self.hosts.locked();
        let down = hosts.get(&address).filter(|down| down.until > now)?;
        Some((down.cause, down.until.saturating_duration_since(now)))
    }

    /// Records that a host could not be reached. `rule` is the retry rule of the recipient. When it
    /// has ended, its first interval is used, because messages are given up by their own age.
    pub(crate) fn mark_down(&self, address: SocketAddr, cause: Cause, rule: &RetryRule) {
        self.mark(address, cause, |down| {
            rule.next(down).or_else(|| rule.next(Duration::ZERO)).unwrap_or_default()
        });
    }

    /// Records that a host could not be reached, and leaves it alone for `wait`.
    pub(crate) fn mark_down_for(&self, address: SocketAddr, cause: Cause, wait: Duration) {
        self.mark(address, cause, |_| wait);
    }

    /// `wait` returns how long to wait, given the time for which the host has been down.
    fn mark(&self, address: SocketAddr, cause: Cause, wait: impl FnOnce(Duration) -> Duration) {
        let now = self.clock.instant();
        let mut hosts = self.hosts.locked();
        if hosts.len() >= HOSTS_KNOWN_MAX {
            hosts.retain(|_, down| down.until > now);
        }
        if hosts.len() >= HOSTS_KNOWN_MAX {
            hosts.clear();
        }
        let known = hosts.get(&address).filter(|down| now < down.until + HOST_DOWN_FORGOTTEN);
        let since = known.map_or(now, |down| down.since);
        let until = now + wait(now.saturating_duration_since(since)).max(HOST_DOWN_TIME_MIN);
        hosts.insert(address, Down { since, until, cause });
    }

    /// Allows all hosts to be asked again.
    pub(crate) fn forget(&self) {
        self.hosts.locked().clear();
    }

    pub(crate) fn mark_up(&self, address: SocketAddr) {
        self.hosts.locked().remove(&address);
    }

    /// Returns the hosts for a store that outlives this process.
    pub(crate) fn dump(&self) -> Vec<Record> {
        let (now, unix_now) = (self.clock.instant(), self.clock.now());
        let hosts = self.hosts.locked();
        let record = |(address, down): (&SocketAddr, &Down)| {
            let (word, _) = KEPT_CAUSES.iter().find(|(_, cause)| *cause == down.cause)?;
            let kept = KeptDown {
                cause: (*word).to_owned(),
                since: unix_now.0.saturating_sub(millis(now.saturating_duration_since(down.since))),
                until: unix_now.plus(down.until.saturating_duration_since(now)).0,
            };
            Some((address.to_string().into_bytes(), serde_json::to_vec(&kept).ok()?))
        };
        let known = hosts.iter().filter(|(_, down)| now < down.until + HOST_DOWN_FORGOTTEN);
        known.filter_map(record).collect()
    }

    /// Takes what [`Self::dump`] returned before a restart.
    pub(crate) fn load(&self, records: &[Record]) {
        let (now, unix_now) = (self.clock.instant(), self.clock.now());
        let mut hosts = self.hosts.locked();
        for (address, kept) in records.iter().take(HOSTS_KNOWN_MAX) {
            let address = std::str::from_utf8(address).ok().and_then(|text| text.parse().ok());
            let Some((address, kept)) = address.zip(serde_json::from_slice::<KeptDown>(kept).ok())
            else {
                continue;
            };
            let cause = KEPT_CAUSES.iter().find(|(word, _)| *word == kept.cause);
            let cause = cause.map_or(Cause::Other, |(_, cause)| *cause);
            let age = unix_now.since(UnixMs(kept.since));
            // A clock that was ahead must not keep a host down for ever.
            let wait = UnixMs(kept.until).since(unix_now).min(HOST_DOWN_TIME_MAX);
            let since = now.checked_sub(age).unwrap_or(now);
            hosts.entry(address).or_insert(Down { since, until: now + wait, cause });
        }
    }
}

/// A host that is down, as the store has it. Times are those of the wall clock.
#[derive(Serialize, Deserialize)]
struct KeptDown {
    cause: String,
    since: u64,
    until: u64,
}

/// Causes that are kept over a restart, with their names in the store.
const KEPT_CAUSES: [(&str, Cause); 7] = [
    ("refused", Cause::Refused),
    ("timeout-connect", Cause::TimeoutConnect),
    ("timeout", Cause::Timeout),
    ("lost-connection", Cause::LostConnection),
    ("tls", Cause::Tls),
    ("no-route", Cause::NoRoute),
    ("other", Cause::Other),
];

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Limits the transactions at once with each address, for all destinations that lead there.
#[derive(Default)]
pub(crate) struct HostPermits {
    hosts: Mutex<HashMap<SocketAddr, Arc<Semaphore>>>,
}

impl HostPermits {
    /// Waits for a permit. `None` never occurs, because no semaphore is ever closed.
    pub(crate) async fn enter(&self, address: SocketAddr) -> Option<OwnedSemaphorePermit> {
        let permits = {
            let mut hosts = self.hosts.locked();
            if hosts.len() >= HOSTS_KNOWN_MAX {
                // If nobody else holds a semaphore, it has no user and nobody waits for it.
                hosts.retain(|_, permits| Arc::strong_count(permits) > 1);
            }
            let permits = hosts
                .entry(address)
                .or_insert_with(|| Arc::new(Semaphore::new(TRANSACTIONS_PER_HOST_MAX)));
            Arc::clone(permits)
        };
        permits.acquire_owned().await.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Mutex};

    use futures::FutureExt as _;
    use ppsw_spool::env::UnixMs;

    use super::*;

    /// A monotonic clock that the test advances.
    struct StillClock(Mutex<Instant>);

    impl Default for StillClock {
        fn default() -> Self {
            Self(Mutex::new(ppsw_spool::env::SystemClock.instant()))
        }
    }

    impl StillClock {
        fn advance(&self, by: Duration) {
            *self.0.lock().unwrap() += by;
        }
    }

    impl Clock for StillClock {
        fn now(&self) -> UnixMs {
            UnixMs(0)
        }
        fn instant(&self) -> Instant {
            *self.0.lock().unwrap()
        }
    }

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
            let version = |host: &Candidate| if host.address.is_ipv4() { '4' } else { '6' };
            candidates(&hosts, family).iter().map(version).collect()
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
            let order = candidates(&hosts, IpFamily::Any);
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
            let mut tries = Tries::new(candidates(&[host("a", addresses, 0)], IpFamily::Any));
            let name = |host: &Candidate| host.address.ip().to_string();
            let is_up = |host: &Candidate| !down.contains(&name(host).as_str());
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

    #[test]
    fn host_is_down_until_it_is_reached() {
        let clock = Arc::new(StillClock::default());
        let down = DownHosts::new(Arc::clone(&clock) as _);
        let rule: RetryRule = "F,2h,15m; G,16h,30m,1.5; F,5d,8h".parse().unwrap();
        let (address, minute) = ("192.0.2.1:25".parse().unwrap(), Duration::from_secs(60));
        assert_eq!(down.is_down(address), None);
        // It is asked as soon as possible and fails again: after 15 minutes up to two hours, then
        // after 30, 45, ...
        for wait in [[15; 8].as_slice(), &[30, 45, 68]].concat() {
            down.mark_down(address, Cause::Refused, &rule);
            let (cause, left) = down.is_down(address).unwrap();
            assert_eq!((cause, left.as_secs().div_ceil(60)), (Cause::Refused, wait));
            clock.advance(left - minute / 60);
            assert!(down.is_down(address).is_some());
            clock.advance(minute / 60);
            assert_eq!(down.is_down(address), None);
        }
        down.mark_up(address);
        down.mark_down(address, Cause::TimeoutConnect, &rule);
        assert_eq!(down.is_down(address), Some((Cause::TimeoutConnect, 15 * minute)));
        clock.advance(HOST_DOWN_FORGOTTEN + 16 * minute);
        down.mark_down(address, Cause::Refused, &rule);
        assert_eq!(down.is_down(address), Some((Cause::Refused, 15 * minute)), "it was forgotten");

        let again = DownHosts::new(clock);
        again.load(&down.dump());
        again.load(&[(b"x".to_vec(), b"{".to_vec())]);
        assert_eq!(again.is_down(address), Some((Cause::Refused, 15 * minute)));
    }

    #[tokio::test]
    async fn host_of_many_destinations_is_not_flooded() {
        let permits = HostPermits::default();
        let (address, other) = ("192.0.2.1:25".parse().unwrap(), "192.0.2.2:25".parse().unwrap());
        let mut taken = Vec::new();
        while let Some(permit) = permits.enter(address).now_or_never() {
            taken.push(permit.unwrap());
        }
        assert_eq!(taken.len(), TRANSACTIONS_PER_HOST_MAX);
        assert!(permits.enter(other).now_or_never().is_some());
        taken.pop();
        assert!(permits.enter(address).now_or_never().is_some());
    }
}
