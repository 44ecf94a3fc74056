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

/// The maximum number of concurrent callouts on a node. Each keeps a client's session waiting.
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
    node_semaphore: Arc<Semaphore>,
    hosts: Mutex<HashMap<IpAddr, HostUsage>>,
}

struct HostUsage {
    semaphore: Arc<Semaphore>,
    /// The start of the current window.
    window_start: Instant,
    /// The number of call-backs in the current window.
    callback_count: u32,
}

impl HostUsage {
    fn is_within_window(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.window_start) < CALLBACK_WINDOW
    }
}

/// Permit to ask one host. Dropping it releases it.
#[derive(Debug)]
pub(super) struct Permit {
    _host: OwnedSemaphorePermit,
    _node: OwnedSemaphorePermit,
}

impl Permits {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            node_semaphore: Arc::new(Semaphore::new(CALLOUTS_MAX)),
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
        is_callback: bool,
    ) -> Result<Permit, &'static str> {
        const CLOSED: &str = "this node stops";
        let semaphore = self.admit_callout(host.to_canonical(), is_callback)?;
        // First the host's permit, then the node's, so that a callout that waits for a slow host
        // holds nothing that others need.
        let host = semaphore.acquire_owned().await.map_err(|_| CLOSED)?;
        let node = Arc::clone(&self.node_semaphore).acquire_owned().await.map_err(|_| CLOSED)?;
        Ok(Permit { _host: host, _node: node })
    }

    /// Counts a call-back against the host's rate limit, and returns the semaphore on which a
    /// callout of either kind must wait. Fails at that limit, or if too many hosts are tracked.
    fn admit_callout(
        &self,
        host: IpAddr,
        is_callback: bool,
    ) -> Result<Arc<Semaphore>, &'static str> {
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

        let host = hosts.entry(host).or_insert_with(|| HostUsage {
            semaphore: Arc::new(Semaphore::new(CALLOUTS_PER_HOST_MAX)),
            window_start: now,
            callback_count: 0,
        });
        if !host.is_within_window(now) {
            host.window_start = now;
            host.callback_count = 0;
        }
        if is_callback {
            if host.callback_count >= CALLBACKS_PER_HOST_MAX {
                return Err("its limit of callouts per minute has been reached");
            }
            host.callback_count += 1;
        }
        Ok(Arc::clone(&host.semaphore))
    }
}
