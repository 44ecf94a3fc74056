//! The hosts that could not be reached, when to ask them again, and the mail that waits for them.
//!
//! After a failure, deliveries skip a host for a pause that grows with the length of its outage.
//! Their deferred addresses are registered with the host. While any wait, the host gets *probes*,
//! which are sessions without mail, and hosts of our own domains get them more often. As soon as
//! the host answers, its mail is handed over for a retry, ahead of its schedule.
//!
//! This module only keeps the records, and opens no connections. Deliveries consult
//! [`DownHosts::is_down`], and report with [`DownHosts::mark_down`] and [`DownHosts::mark_up`]. The
//! work that follows is collected with [`DownHosts::begin_probes`] and
//! [`DownHosts::take_mail_to_retry`].

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ppsw_base::{
    Clock, MutexExt as _, UnixMs,
    units::{format_duration, millis},
};
use ppsw_interface::DestinationAction;
use ppsw_policy::retry::Cause;
use ppsw_proto::control as pb;
use ppsw_soft_state::cache::Record;
use ppsw_spool::queue::FinalAddress;
use ppsw_sys::limits::HOSTS_KNOWN_MAX;
use serde::{Deserialize, Serialize};

pub use super::waiters::MessageKey;
use super::{session::ConnectionKey, waiters::Waiters};

/// The first pause after a failure, and the longest during a short outage.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_SHORT_MAX: Duration = Duration::from_secs(60);

/// The longest pause between two probes of a host of our own domains. Probes cost it little, and
/// all its users wait for them.
const OWN_PROBE_PAUSE_MAX: Duration = Duration::from_secs(10);

/// A host that fails again within this time is flapping, and its first pause doubles.
const RELAPSE_TIME: Duration = Duration::from_secs(60);

/// How long the failures of a host are remembered after its retry time. If nobody has mail for it
/// in this time, it begins anew.
const OUTAGE_RETENTION: Duration = Duration::from_secs(2 * 86_400);

/// The maximum number of concurrent probes. It applies separately to the hosts of our own domains
/// and to all others.
const PROBES_MAX: usize = 200;

/// How a host was reached, so that a probe can do the same.
#[derive(Clone, Debug)]
pub struct ProbeTarget {
    pub name: String,
    pub connection: ConnectionKey,
    /// The domain of a recipient, by which operators find the host.
    pub domain: String,
    /// Whether the host serves one of our own domains.
    pub is_own: bool,
}

/// The unreachable hosts, by address. All queue partitions of a node share this state.
pub struct DownHosts {
    clock: Arc<dyn Clock>,
    hosts: Mutex<HashMap<SocketAddr, DownHost>>,
    /// The mail of hosts that are back.
    mail_to_retry: Mutex<Waiters>,
}

#[derive(Debug)]
struct DownHost {
    /// Time of the first failure since the host was last reached.
    since: Instant,
    /// The end of the pause during which the host is skipped. If `is_back` is set, this is instead
    /// the time at which the host answered again.
    until: Instant,
    /// When to probe a host of our own domains, which need not wait for `until`. This is `None` for
    /// other hosts, which are probed when their pause ends.
    early_probe_at: Option<Instant>,
    cause: Cause,
    /// It has answered again. The entry stays, so that a relapse is recognised.
    is_back: bool,
    /// How many times in a row it has failed again within [`RELAPSE_TIME`] of its return.
    relapse_count: u32,
    /// How to probe the host. This is not stored, so it is unknown after a restart.
    probe_target: Option<ProbeTarget>,
    /// A probe is running.
    is_being_probed: bool,
    /// The deferred recipients to retry when the host is back.
    waiting: Waiters,
}

impl DownHost {
    fn new(cause: Cause, now: Instant) -> Self {
        Self {
            since: now,
            until: now,
            early_probe_at: None,
            cause,
            is_back: false,
            relapse_count: 0,
            probe_target: None,
            is_being_probed: false,
            waiting: Waiters::default(),
        }
    }

    /// Whether the outage has neither ended nor been forgotten.
    fn is_outage_ongoing(&self, now: Instant) -> bool {
        !self.is_back && now < self.until + OUTAGE_RETENTION
    }

    fn is_probe_due(&self, now: Instant) -> bool {
        self.until <= now || self.early_probe_at.is_some_and(|at| at <= now)
    }

    /// Whether `name` is that of the host, or of the domain for which it was tried.
    fn has_name(&self, name: &str) -> bool {
        let Some(target) = &self.probe_target else { return false };
        target.name.eq_ignore_ascii_case(name) || target.domain.eq_ignore_ascii_case(name)
    }

    /// Describes the outage for operators.
    ///
    /// For example, the subject is `mx.example.org [192.0.2.1]:25`, and the reason says "connection
    /// refused" and how long ago the outage began. After a restart, the host name is missing.
    fn to_hint(&self, ip: &str, port: u16, now: Instant) -> pb::Remembered {
        let host = self.probe_target.as_ref().map_or("", |target| &target.name);
        let outage = Duration::from_secs(now.saturating_duration_since(self.since).as_secs());
        pb::Remembered {
            kind: "down".to_owned(),
            subject: format!("{host} [{ip}]:{port}").trim_start().to_owned(),
            reason: format!("{}, first {} ago", self.cause, format_duration(outage)),
            seconds_left: self.until.saturating_duration_since(now).as_secs(),
            node: 0,
        }
    }

    /// Notes how and when to probe the host after a failure. Returns how long deliveries skip it.
    fn plan_probes(&mut self, target: ProbeTarget, now: Instant, pause_max: Duration) -> Duration {
        let pause_min = self.shortest_pause();
        let outage = now.saturating_duration_since(self.since);
        // One second for each minute of the outage, within the limits.
        let own_pause = (outage / 60).min(OWN_PROBE_PAUSE_MAX).max(pause_min);
        self.early_probe_at = if target.is_own { Some(now + own_pause) } else { None };
        self.probe_target = Some(target);
        if self.is_being_probed && now < self.until {
            // A failed early probe does not extend the pause. Otherwise deliveries, which may
            // take a new route, would never be tried again.
            return self.until.saturating_duration_since(now);
        }
        probe_interval(outage).max(pause_min).min(pause_max)
    }

    /// Returns the shortest pause after a failure. It doubles with each relapse: 2, 4, 8 s and on.
    fn shortest_pause(&self) -> Duration {
        (PAUSE_MIN * (1 << self.relapse_count.min(5))).min(PAUSE_SHORT_MAX)
    }
}

/// How much it matters to remember a host. The fields are compared in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Importance {
    /// The pause has not ended, or mail is waiting for the host.
    is_needed: bool,
    is_own: bool,
    until: Instant,
}

/// The numbers of running probes, for our own domains and for others.
#[derive(Default)]
struct RunningProbes {
    own: usize,
    other: usize,
}

impl RunningProbes {
    fn counter_for(&mut self, target: &ProbeTarget) -> &mut usize {
        if target.is_own { &mut self.own } else { &mut self.other }
    }
}

/// Returns the pause for an outage of this length: about one minute after four minutes, two minutes
/// after an hour, and 25 minutes after a day.
fn probe_interval(outage: Duration) -> Duration {
    (outage / 4).clamp(PAUSE_MIN, PAUSE_SHORT_MAX) + outage / 60
}

/// Returns the entry of a host. If there is none, adds one for an outage that begins `now`.
fn find_or_add(
    hosts: &mut HashMap<SocketAddr, DownHost>,
    address: SocketAddr,
    cause: Cause,
    now: Instant,
) -> &mut DownHost {
    if hosts.len() >= HOSTS_KNOWN_MAX && !hosts.contains_key(&address) {
        evict_less_important_half(hosts, now);
    }
    hosts.entry(address).or_insert_with(|| DownHost::new(cause, now))
}

/// Makes room for new hosts. A general cache would let a stranger's dead domains push out our own
/// hosts, whose mail would then have to wait for its retry time.
fn evict_less_important_half(hosts: &mut HashMap<SocketAddr, DownHost>, now: Instant) {
    let mut by_importance = Vec::with_capacity(hosts.len());
    for (address, down) in hosts.iter() {
        let is_needed = down.until > now || !down.waiting.is_empty();
        let is_own = down.probe_target.as_ref().is_some_and(|target| target.is_own);
        by_importance.push((Importance { is_needed, is_own, until: down.until }, *address));
    }
    by_importance.sort_unstable();
    for (.., address) in &by_importance[..by_importance.len() / 2] {
        hosts.remove(address);
    }
}

impl DownHosts {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, hosts: Mutex::default(), mail_to_retry: Mutex::default() }
    }

    /// Returns why a host is not asked now, and for how long.
    pub fn is_down(&self, address: SocketAddr) -> Option<(Cause, Duration)> {
        let now = self.clock.instant();
        let hosts = self.hosts.locked();
        let down = hosts.get(&address).filter(|down| down.until > now)?;
        Some((down.cause, down.until.saturating_duration_since(now)))
    }

    /// Records that a delivery or a probe could not reach a host. It is left alone for no longer
    /// than `pause_max`.
    pub fn mark_down(&self, target: ProbeTarget, cause: Cause, pause_max: Duration) {
        self.record_failure(target.connection.to, cause, |down, now| {
            down.plan_probes(target, now, pause_max)
        });
    }

    /// Records that a host could not be reached, and leaves it alone for `wait`.
    pub(crate) fn mark_down_for(&self, address: SocketAddr, cause: Cause, wait: Duration) {
        self.record_failure(address, cause, |_, _| wait);
    }

    /// Begins or continues the outage of a host. `compute_pause` computes the pause from its entry.
    fn record_failure(
        &self,
        address: SocketAddr,
        cause: Cause,
        compute_pause: impl FnOnce(&mut DownHost, Instant) -> Duration,
    ) {
        let now = self.clock.instant();
        let mut hosts = self.hosts.locked();
        let down = find_or_add(&mut hosts, address, cause, now);
        // The entry is left over from an earlier outage, so a new one begins. If the host had come
        // back, `until` is the time of its return, which shows whether this failure is a relapse.
        if !down.is_outage_ongoing(now) {
            let relapse_count =
                if now < down.until + RELAPSE_TIME { down.relapse_count + 1 } else { 0 };
            *down = DownHost { relapse_count, ..DownHost::new(cause, now) };
        }
        down.until = now + compute_pause(down, now);
        down.cause = cause;
    }

    /// Records that a host has answered, and schedules a retry for its mail.
    pub fn mark_up(&self, address: SocketAddr) {
        if let Some(down) = self.hosts.locked().get_mut(&address).filter(|down| !down.is_back) {
            down.is_back = true;
            down.until = self.clock.instant();
            self.mail_to_retry.locked().take_from(&mut down.waiting);
        }
    }

    /// Whether a host was down, and has answered again since a moment.
    pub fn is_back_since(&self, address: SocketAddr, since: Instant) -> bool {
        self.hosts.locked().get(&address).is_some_and(|down| down.is_back && down.until >= since)
    }

    /// Schedules a retry for the mail of a host that is down, because another node can reach it.
    pub fn retry_waiting_mail(&self, address: SocketAddr) {
        if let Some(down) = self.hosts.locked().get_mut(&address) {
            self.mail_to_retry.locked().take_from(&mut down.waiting);
        }
    }

    /// If the host is down, notes that these deferred addresses must be retried when it is back.
    pub fn add_waiting(
        &self,
        address: SocketAddr,
        message: MessageKey,
        deferred: impl Iterator<Item = FinalAddress>,
    ) {
        if let Some(down) = self.hosts.locked().get_mut(&address).filter(|down| !down.is_back) {
            deferred.for_each(|address| down.waiting.insert(message, address));
        }
    }

    /// Notes that addresses no longer wait for a host, because they are being tried.
    pub fn remove_waiting(
        &self,
        address: SocketAddr,
        message: MessageKey,
        tried: impl Iterator<Item = FinalAddress>,
    ) {
        let mut hosts = self.hosts.locked();
        let Some(down) = hosts.get_mut(&address) else { return };
        let mut to_retry = self.mail_to_retry.locked();
        if down.waiting.is_empty() && to_retry.is_empty() {
            return;
        }
        // If the host has just come back, its addresses have moved to `mail_to_retry` already. They
        // are removed there too, so that they do not get a second early retry.
        for address in tried {
            down.waiting.remove(message, address.clone());
            to_retry.remove(message, address);
        }
    }

    /// Schedules probes of a host that the previous leader of the message's partition could not
    /// reach, so that the waiting mail is retried when it answers.
    ///
    /// This node has not seen the host fail itself. A new entry therefore has no pause: deliveries
    /// may try the host, and the first probe is due at once.
    pub fn inherit(&self, target: ProbeTarget, message: MessageKey, deferred: FinalAddress) {
        let now = self.clock.instant();
        let address = target.connection.to;
        let mut hosts = self.hosts.locked();
        let down = find_or_add(&mut hosts, address, Cause::Other, now);
        if !down.is_outage_ongoing(now) {
            *down = DownHost::new(Cause::Other, now);
        }
        if down.probe_target.is_none() {
            down.early_probe_at = if target.is_own { Some(now) } else { None };
            down.probe_target = Some(target);
        }
        down.waiting.insert(message, deferred);
    }

    /// Takes the mail of the hosts that are back.
    pub fn take_mail_to_retry(&self) -> Waiters {
        std::mem::take(&mut *self.mail_to_retry.locked())
    }

    /// Returns the hosts that must be probed now, because mail still waits for them. The caller
    /// ends each probe with [`Self::note_probe_end`].
    pub fn begin_probes(&self, is_queued: impl Fn(MessageKey) -> bool) -> Vec<ProbeTarget> {
        let now = self.clock.instant();
        let mut hosts = self.hosts.locked();
        let mut running = RunningProbes::default();
        let mut due = Vec::new();
        for down in hosts.values_mut() {
            if down.is_being_probed {
                if let Some(target) = &down.probe_target {
                    *running.counter_for(target) += 1;
                }
            } else if down.is_probe_due(now) && !down.waiting.is_empty() {
                due.push(down);
            }
        }

        // A host that has just failed is the likeliest to be back.
        due.sort_by_key(|down| std::cmp::Reverse(down.since));
        let mut probes = Vec::new();
        for down in due {
            let Some(target) = &down.probe_target else {
                // An entry that was loaded after a restart does not say how to connect to the host.
                // One waiting message is retried in place of a probe. If that delivery fails, it
                // supplies the target for later probes.
                self.mail_to_retry.locked().extend(down.waiting.pop_message());
                continue;
            };
            let running = running.counter_for(target);
            if *running >= PROBES_MAX {
                continue;
            }
            // Mail that has left the queue needs no probe.
            while down.waiting.first_message().is_some_and(|first| !is_queued(first)) {
                down.waiting.pop_message();
            }
            if !down.waiting.is_empty() {
                *running += 1;
                down.is_being_probed = true;
                probes.push(target.clone());
            }
        }
        probes
    }

    pub fn note_probe_end(&self, address: SocketAddr) {
        if let Some(down) = self.hosts.locked().get_mut(&address) {
            down.is_being_probed = false;
        }
    }

    /// Lists the down hosts whose host name, domain or IP address is `name`, or all if it is empty.
    /// If `action` is `Forget`, also ends their pauses.
    pub fn list_or_clear_hints(
        &self,
        name: &str,
        action: DestinationAction,
    ) -> Vec<pb::Remembered> {
        let now = self.clock.instant();
        let mut found = Vec::new();
        for (address, down) in self.hosts.locked().iter_mut() {
            if !down.is_outage_ongoing(now) {
                continue;
            }
            let ip = address.ip().to_string();
            let is_selected =
                name.is_empty() || down.has_name(name) || ip.eq_ignore_ascii_case(name);
            if !is_selected {
                continue;
            }
            found.push(down.to_hint(&ip, address.port(), now));
            if action == DestinationAction::Forget {
                // The entry stays, so that its waiting mail is retried if the next probe succeeds.
                down.since = now;
                down.until = now;
                down.relapse_count = 0;
            }
        }
        found
    }

    /// Returns the hosts for a store that outlives this process.
    pub fn dump(&self) -> Vec<Record> {
        let now = self.clock.instant();
        let unix_now = self.clock.now();
        let hosts = self.hosts.locked();
        let mut records = Vec::new();
        for (address, down) in hosts.iter().filter(|(_, down)| down.is_outage_ongoing(now)) {
            let Some((word, _)) = STORED_CAUSES.iter().find(|(_, cause)| *cause == down.cause)
            else {
                continue;
            };
            let stored = StoredDownHost {
                cause: (*word).to_owned(),
                since: unix_now.0.saturating_sub(millis(now.saturating_duration_since(down.since))),
                until: unix_now.plus(down.until.saturating_duration_since(now)).0,
            };
            if let Ok(json) = serde_json::to_vec(&stored) {
                records.push((address.to_string().into_bytes(), json));
            }
        }
        records
    }

    /// Restores the records that [`Self::dump`] returned before a restart.
    pub fn load(&self, records: &[Record]) {
        let now = self.clock.instant();
        let unix_now = self.clock.now();
        let mut hosts = self.hosts.locked();
        for (address, stored) in records.iter().take(HOSTS_KNOWN_MAX) {
            let address = std::str::from_utf8(address).ok().and_then(|text| text.parse().ok());
            let Some(address) = address else { continue };
            let Ok(stored) = serde_json::from_slice::<StoredDownHost>(stored) else { continue };
            let down = stored.restore(now, unix_now);
            hosts.entry(address).or_insert(down);
        }
    }
}

/// A host that is down, as the store has it. Times are those of the wall clock.
#[derive(Serialize, Deserialize)]
struct StoredDownHost {
    cause: String,
    since: u64,
    until: u64,
}

impl StoredDownHost {
    /// Converts the times back to the monotonic clock. `now` and `unix_now` are the same moment.
    fn restore(&self, now: Instant, unix_now: UnixMs) -> DownHost {
        let cause = STORED_CAUSES.iter().find(|(word, _)| *word == self.cause);
        let cause = cause.map_or(Cause::Other, |(_, cause)| *cause);
        let age = unix_now.since(UnixMs(self.since));
        // A clock that was ahead must not keep a host down for ever.
        let wait = UnixMs(self.until).since(unix_now).min(probe_interval(age));
        let since = now.checked_sub(age).unwrap_or(now);
        DownHost { until: now + wait, ..DownHost::new(cause, since) }
    }
}

/// Causes that are kept over a restart, with their names in the store.
const STORED_CAUSES: [(&str, Cause); 7] = [
    ("refused", Cause::Refused),
    ("timeout-connect", Cause::TimeoutConnect),
    ("timeout", Cause::Timeout),
    ("lost-connection", Cause::LostConnection),
    ("tls", Cause::Tls),
    ("no-route", Cause::NoRoute),
    ("other", Cause::Other),
];

#[cfg(test)]
mod tests {
    use ppsw_policy::route::Tls;

    use super::*;

    /// A monotonic clock that the test advances.
    struct StillClock(Mutex<Instant>);

    impl Default for StillClock {
        fn default() -> Self {
            Self(Mutex::new(ppsw_base::SystemClock.instant()))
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

    #[test]
    fn dead_hosts_of_strangers_do_not_push_out_our_own() {
        let down = DownHosts::new(Arc::new(StillClock::default()));
        let own = "192.0.2.1:25".parse().unwrap();
        let minute = Duration::from_secs(60);
        let connection = ConnectionKey::anonymous(own, Tls::May);
        let target =
            ProbeTarget { name: "mx".into(), connection, domain: "d".into(), is_own: true };
        down.mark_down(target, Cause::Refused, minute);
        for number in 0..2 * HOSTS_KNOWN_MAX as u32 {
            let address = SocketAddr::from((number.to_be_bytes(), 25));
            down.mark_down_for(address, Cause::Refused, minute);
        }
        assert!(down.is_down(own).is_some());
        assert!((HOSTS_KNOWN_MAX / 2..=HOSTS_KNOWN_MAX).contains(&down.hosts.locked().len()));
    }

    #[test]
    fn host_is_probed_less_and_less_often_until_its_mail_follows() {
        let clock = Arc::new(StillClock::default());
        let down = DownHosts::new(Arc::clone(&clock) as _);
        let address = "192.0.2.1:25".parse().unwrap();
        let second = Duration::from_secs(1);
        let connection = ConnectionKey::anonymous(address, Tls::May);
        let target =
            ProbeTarget { name: "mx".into(), connection, domain: "d".into(), is_own: false };
        let fail = || {
            down.mark_down(target.clone(), Cause::Refused, 900 * second);
            down.is_down(address).unwrap().1
        };
        let message = (1, ppsw_base::MessageId { second: 1, counter: 1, node: 1 });
        assert_eq!(fail(), 2 * second);
        down.add_waiting(address, message, [FinalAddress::others(0)].into_iter());
        assert!(down.begin_probes(|_| true).is_empty());
        let mut pauses = vec![2 * second];
        for _ in 0..400 {
            clock.advance(pauses[pauses.len() - 1]);
            assert_eq!(down.begin_probes(|_| true).len(), 1);
            assert!(down.begin_probes(|_| true).is_empty(), "the probe is running");
            pauses.push(fail());
            down.note_probe_end(address);
        }
        assert!(
            pauses.is_sorted() && pauses[4] < 3 * second && pauses[400] == 900 * second,
            "{pauses:?}"
        );

        let again = DownHosts::new(Arc::clone(&clock) as _);
        again.load(&down.dump());
        again.load(&[(b"x".to_vec(), b"{".to_vec())]);
        assert_eq!(again.is_down(address).unwrap().0, Cause::Refused);

        down.mark_up(address);
        assert_eq!(down.is_down(address), None);
        assert_eq!(down.take_mail_to_retry().first_message(), Some(message));
        assert_eq!(fail(), 4 * second, "it is flapping");
        down.add_waiting(address, message, [FinalAddress::others(0)].into_iter());
        clock.advance(4 * second);
        assert!(down.begin_probes(|_| false).is_empty(), "its mail has left the queue");
    }
}
