//! One server of a filter: its connections, and whether it works.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use ppsw_dial::Dialer;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout},
};

use crate::failure::FilterError;

/// Consecutive failures that open the circuit breaker, so that messages do not wait for the server.
const FAILURES_MAX: u32 = 3;

/// Time after which one message probes a failed server.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// How long a connection may be idle. Servers close idle connections, but not that soon.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// A server with its idle connections of the type `C`.
#[derive(Debug)]
pub(crate) struct Server<C> {
    pub(crate) dialer: Arc<dyn Dialer>,
    pub(crate) address: String,
    pub(crate) connections_max: usize,
    /// One permit is held for each connection that is in use.
    permits: Semaphore,
    /// Each connection with the time at which it became idle, oldest first.
    idle: Mutex<Vec<(Instant, C)>>,
    breaker: Mutex<CircuitBreaker>,
}

impl<C> Server<C> {
    pub(crate) fn new(dialer: &Arc<dyn Dialer>, address: &str, connections_max: usize) -> Self {
        Self {
            dialer: Arc::clone(dialer),
            address: address.to_owned(),
            connections_max,
            permits: Semaphore::new(connections_max),
            idle: Mutex::default(),
            breaker: Mutex::default(),
        }
    }

    /// Waits until one more connection is allowed.
    pub(crate) async fn permit(
        &self,
        max_wait: Duration,
    ) -> Result<SemaphorePermit<'_>, FilterError> {
        match timeout(max_wait, self.permits.acquire()).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(FilterError::Busy),
        }
    }

    /// Takes the most recently used idle connection that `fits`. The caller must hold a permit.
    pub(crate) fn idle(&self, fits: impl Fn(&C) -> bool) -> Option<C> {
        let mut idle = lock(&self.idle);
        idle.retain(|(since, _)| since.elapsed() < IDLE_MAX);
        if let Some(at) = idle.iter().rposition(|(_, connection)| fits(connection)) {
            return Some(idle.remove(at).1);
        }
        // The caller will open a new connection, so idle ones are closed to stay within the limit.
        let excess = idle.len().saturating_sub(self.permits.available_permits());
        idle.drain(..excess);
        None
    }

    /// Keeps a connection for the next message.
    pub(crate) fn keep(&self, connection: C) {
        lock(&self.idle).push((Instant::now(), connection));
    }

    /// Whether the circuit breaker lets a message through. If a probe is due, this call claims it.
    pub(crate) fn may_ask(&self) -> bool {
        lock(&self.breaker).may_ask(Instant::now())
    }

    /// Whether the last message has failed.
    pub(crate) fn has_failed(&self) -> bool {
        lock(&self.breaker).failures > 0
    }

    /// Records a success, which resets the circuit breaker.
    pub(crate) fn succeeded(&self) {
        *lock(&self.breaker) = CircuitBreaker::default();
    }

    /// Records a failure, which may open the circuit breaker.
    pub(crate) fn failed(&self) {
        lock(&self.breaker).fail(Instant::now());
    }
}

/// Opens after [`FAILURES_MAX`] consecutive failures. It then lets one message through in each
/// [`PROBE_INTERVAL`], until a success resets it.
#[derive(Debug, Default)]
struct CircuitBreaker {
    failures: u32,
    open_until: Option<Instant>,
}

impl CircuitBreaker {
    fn may_ask(&mut self, now: Instant) -> bool {
        match self.open_until {
            Some(until) if now < until => false,
            Some(_) => {
                // This message probes the server. Others skip it until the result is known.
                self.open_until = Some(now + PROBE_INTERVAL);
                true
            }
            None => true,
        }
    }

    fn fail(&mut self, now: Instant) {
        self.failures = self.failures.saturating_add(1);
        if self.failures >= FAILURES_MAX {
            self.open_until = Some(now + PROBE_INTERVAL);
        }
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_server_gets_a_rest() {
        let (mut breaker, now) = (CircuitBreaker::default(), Instant::now());
        for _ in 0..FAILURES_MAX {
            assert!(breaker.may_ask(now));
            breaker.fail(now);
        }
        assert!(!breaker.may_ask(now + PROBE_INTERVAL / 2));
        assert!(breaker.may_ask(now + PROBE_INTERVAL), "one message tries it again");
        assert!(!breaker.may_ask(now + PROBE_INTERVAL), "the others do not");
    }
}
