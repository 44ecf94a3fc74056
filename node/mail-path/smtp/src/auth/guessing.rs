//! Counts failed authentications by host. A host that guesses passwords is blocked for a while,
//! however many sessions it opens.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
    net::IpAddr,
    sync::Mutex,
    time::{Duration, Instant},
};

use ppsw_base::{Clock, MutexExt as _, UnixMs};
use ppsw_soft_state::cache::{Persistent, Record};

use crate::admission::host_of;

/// Different wrong passwords of one host within [`FAILURE_WINDOW`] after which it is blocked. A
/// webmail server with some outdated passwords stays below it, however often it repeats them, and a
/// guesser gets at most fifteen thousand tries a day.
const AUTH_FAILURES_PER_HOST_MAX: u32 = 100;

/// How long the failures of a host are counted, from its first one. A block ends with the window.
const FAILURE_WINDOW: Duration = Duration::from_secs(600);

/// Hosts whose failures are counted, in at most 30 MB of memory.
const AUTH_HOSTS_MAX: usize = 50_000;

/// The failed logins on this node by host, which is an IPv4 address or an IPv6 /64 network.
#[derive(Debug, Default)]
pub(crate) struct Guessing {
    hosts: Mutex<HashMap<IpAddr, Failures>>,
    /// Its secret key keeps a guesser from choosing passwords that count as one.
    hasher: RandomState,
}

/// Identifies a user name together with a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Guess(u32);

/// The failures of one host in its current [`FAILURE_WINDOW`].
#[derive(Debug)]
struct Failures {
    window_start: Instant,
    count: u32,
    /// The guesses that were counted. Unlike the count, they do not survive a restart.
    guesses: Vec<Guess>,
}

impl Guessing {
    /// Whether the host has failed too often recently.
    pub(crate) fn is_blocked(&self, client: IpAddr, now: Instant) -> bool {
        let hosts = self.hosts.locked();
        let failures = hosts.get(&host_of(client));
        failures.is_some_and(|failures| {
            failures.is_recent(now) && failures.count >= AUTH_FAILURES_PER_HOST_MAX
        })
    }

    /// Returns the fingerprint of a login attempt, by which a repeat of it is recognised.
    pub(super) fn guess(&self, user: &str, password: &[u8]) -> Guess {
        // The lower bits are enough to tell a hundred guesses apart.
        Guess(self.hasher.hash_one((user, password)) as u32)
    }

    /// Counts a failure, unless it repeats an earlier one. `guess` is `None` if the mechanism does
    /// not reveal the password.
    pub(crate) fn failed(&self, client: IpAddr, guess: Option<Guess>, now: Instant) {
        let mut hosts = self.hosts.locked();
        let host = host_of(client);
        if hosts.len() >= AUTH_HOSTS_MAX && !hosts.contains_key(&host) {
            hosts.retain(|_, failures| failures.is_recent(now));
            if hosts.len() >= AUTH_HOSTS_MAX {
                // With so many guessers, one more or less does not matter. Sessions have their own
                // limit.
                return;
            }
        }

        let failures = hosts.entry(host).or_insert_with(|| Failures::new(now, 0));
        if !failures.is_recent(now) {
            *failures = Failures::new(now, 0);
        }
        let is_repeated = guess.is_some_and(|guess| failures.guesses.contains(&guess));
        if !is_repeated && failures.count < AUTH_FAILURES_PER_HOST_MAX {
            failures.count += 1;
            failures.guesses.extend(guess);
        }
    }
}

impl Failures {
    const fn new(window_start: Instant, count: u32) -> Self {
        Self { window_start, count, guesses: Vec::new() }
    }

    fn is_recent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.window_start) < FAILURE_WINDOW
    }
}

/// A record's key is the host as text. Its value is the start of the window in Unix milliseconds
/// (8 bytes) and the count (4 bytes), both big-endian.
impl Persistent for Guessing {
    fn name(&self) -> &'static str {
        "guessing"
    }

    fn dump(&self, clock: &dyn Clock) -> Vec<Record> {
        let now = clock.instant();
        let unix_now = clock.now().0;
        let hosts = self.hosts.locked();

        let mut records = Vec::new();
        for (host, failures) in hosts.iter().filter(|(_, failures)| failures.is_recent(now)) {
            let age = now.saturating_duration_since(failures.window_start).as_millis();
            let window_start = unix_now.saturating_sub(u64::try_from(age).unwrap_or(u64::MAX));
            let value = [&window_start.to_be_bytes()[..], &failures.count.to_be_bytes()].concat();
            records.push((host.to_string().into_bytes(), value));
        }
        records
    }

    fn load(&self, records: Vec<Record>, clock: &dyn Clock) {
        let mut hosts = self.hosts.locked();
        for (host, value) in records.iter().take(AUTH_HOSTS_MAX) {
            let Ok(host) = str::from_utf8(host) else { continue };
            let Ok(host) = host.parse() else { continue };
            let Some((window_start, count)) = value.split_first_chunk::<8>() else { continue };
            let Ok(count) = <[u8; 4]>::try_from(count) else { continue };

            let age = clock.now().since(UnixMs(u64::from_be_bytes(*window_start)));
            let window_start = clock.instant().checked_sub(age).unwrap_or_else(|| clock.instant());
            let count = u32::from_be_bytes(count);
            hosts.entry(host).or_insert_with(|| Failures::new(window_start, count));
        }
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::SystemClock;

    use super::*;

    #[test]
    fn host_that_guesses_is_blocked_for_a_while() {
        let (guessing, now) = (Guessing::default(), SystemClock.instant());
        let (bad, good) = ("192.0.2.1".parse().unwrap(), "192.0.2.2".parse().unwrap());
        for _ in 0..AUTH_FAILURES_PER_HOST_MAX {
            assert!(!guessing.is_blocked(bad, now));
            guessing.failed(bad, None, now);
        }
        assert!(guessing.is_blocked(bad, now) && !guessing.is_blocked(good, now));
        let again = Guessing::default();
        again.load(guessing.dump(&SystemClock), &SystemClock);
        assert!(again.is_blocked(bad, now), "also after a restart");
        let later = now + FAILURE_WINDOW;
        assert!(!guessing.is_blocked(bad, later));
        guessing.failed(bad, None, later);
        assert!(!guessing.is_blocked(bad, later), "counted anew");
    }

    #[test]
    fn repeated_password_counts_once_for_each_user() {
        let guessing = Guessing::default();
        let now = SystemClock.instant();
        let webmail = "192.0.2.1".parse().unwrap();
        for _ in 0..10 * AUTH_FAILURES_PER_HOST_MAX {
            guessing.failed(webmail, Some(guessing.guess("ben", b"last year")), now);
        }
        assert!(!guessing.is_blocked(webmail, now));
        for number in 0..AUTH_FAILURES_PER_HOST_MAX {
            guessing.failed(webmail, Some(guessing.guess(&format!("u{number}"), b"123456")), now);
        }
        assert!(guessing.is_blocked(webmail, now));
    }

    #[test]
    fn known_host_is_blocked_though_the_table_is_full() {
        let (guessing, now) = (Guessing::default(), SystemClock.instant());
        let host = |n: u32| IpAddr::from(n.to_be_bytes());
        for n in 0..=u32::try_from(AUTH_HOSTS_MAX).unwrap() {
            guessing.failed(host(n), None, now);
        }
        for _ in 0..AUTH_FAILURES_PER_HOST_MAX {
            guessing.failed(host(0), None, now);
        }
        assert!(guessing.is_blocked(host(0), now));
    }

    #[test]
    fn ipv6_network_is_one_host() {
        let (guessing, now) = (Guessing::default(), SystemClock.instant());
        for n in 0..AUTH_FAILURES_PER_HOST_MAX {
            guessing.failed(format!("2001:db8::{n:x}").parse().unwrap(), None, now);
        }
        assert!(guessing.is_blocked("2001:db8::ffff".parse().unwrap(), now));
        assert!(!guessing.is_blocked("2001:db8:0:1::1".parse().unwrap(), now));
    }
}
