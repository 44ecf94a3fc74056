//! Limits for callouts: how many there are at once, and how often a host is asked.
//!
//! Each callout holds permits of two semaphores: that of its host, and that of the whole node. A
//! *call-back* is a callout that verifies a sender. Only call-backs also have a rate limit, which
//! is counted for each host in fixed windows.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ppsw_base::{Clock, MutexExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Call-backs to one host within [`CALLBACK_WINDOW`]: mail with forged senders must not make us a
/// burden for others.
pub(crate) const CALLBACKS_PER_HOST_MAX: u32 = 100;

/// Callouts at once on a node: a client's session waits for each.
const CALLOUTS_MAX: usize = 200;

/// Callouts to one host at once: half as many as the connections that a stranger may open here
/// (`smtp_accept_max_per_host`).
const CALLOUTS_PER_HOST_MAX: usize = 5;

/// See [`CALLBACKS_PER_HOST_MAX`].
const CALLBACK_WINDOW: Duration = Duration::from_secs(60);

/// The most hosts that are tracked at once. They take a few megabytes of memory.
const CALLOUT_HOSTS_MAX: usize = 10_000;

pub(super) struct Permits {
    clock: Arc<dyn Clock>,
    overall_limit: Arc<Semaphore>,
    hosts: Mutex<HashMap<IpAddr, Host>>,
}

struct Host {
    semaphore: Arc<Semaphore>,
    /// The start of the current window.
    counting_since: Instant,
    /// The number of call-backs in the current window.
    sender_callouts: u32,
}

impl Host {
    fn is_within_window(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.counting_since) < CALLBACK_WINDOW
    }
}

/// Permit to ask one host. Dropping it releases it.
#[derive(Debug)]
pub(super) struct Permit {
    _host: OwnedSemaphorePermit,
    _all: OwnedSemaphorePermit,
}

impl Permits {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            overall_limit: Arc::new(Semaphore::new(CALLOUTS_MAX)),
            hosts: Mutex::default(),
        }
    }

    /// Waits for a permit. The caller limits the time.
    ///
    /// # Errors
    /// The host has been asked too often.
    pub(super) async fn take(
        &self,
        host: IpAddr,
        calls_back: bool,
    ) -> Result<Permit, &'static str> {
        const CLOSED: &str = "this node stops";
        let semaphore = self.semaphore(host.to_canonical(), calls_back)?;
        // First the host's permit, then the node's, so that a callout that waits for a slow host
        // holds nothing that others need.
        let host = semaphore.acquire_owned().await.map_err(|_| CLOSED)?;
        let all = Arc::clone(&self.overall_limit).acquire_owned().await.map_err(|_| CLOSED)?;
        Ok(Permit { _host: host, _all: all })
    }

    /// Returns the semaphore of a host. With `calls_back`, it also applies the host's rate limit.
    fn semaphore(&self, host: IpAddr, calls_back: bool) -> Result<Arc<Semaphore>, &'static str> {
        let now = self.clock.instant();
        let mut hosts = self.hosts.locked();
        if hosts.len() >= CALLOUT_HOSTS_MAX && !hosts.contains_key(&host) {
            // Forget the hosts whose window has ended and whose semaphore no callout refers to.
            hosts.retain(|_, host| {
                host.is_within_window(now) || Arc::strong_count(&host.semaphore) > 1
            });
            if hosts.len() >= CALLOUT_HOSTS_MAX {
                return Err("too many callouts to different hosts");
            }
        }

        let host = hosts.entry(host).or_insert_with(|| Host {
            semaphore: Arc::new(Semaphore::new(CALLOUTS_PER_HOST_MAX)),
            counting_since: now,
            sender_callouts: 0,
        });
        if !host.is_within_window(now) {
            host.counting_since = now;
            host.sender_callouts = 0;
        }
        if calls_back {
            if host.sender_callouts >= CALLBACKS_PER_HOST_MAX {
                return Err("its limit of callouts per minute has been reached");
            }
            host.sender_callouts += 1;
        }
        Ok(Arc::clone(&host.semaphore))
    }
}
