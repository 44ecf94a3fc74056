//! One server of a filter: its connections, and whether it works.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use ppsw_dial::Dialler;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout},
};

use crate::failure::Failure;

/// Consecutive failures that open the circuit breaker, so that messages do not wait for the server.
const FAILURES_MAX: u32 = 3;

/// Time after which one message probes a failed server.
const REST: Duration = Duration::from_secs(5);

/// How long a connection may be idle. Servers close idle connections, but not that soon.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// A server with its idle connections of the type `C`.
#[derive(Debug)]
pub(crate) struct Server<C> {
    pub(crate) dialler: Arc<dyn Dialler>,
    pub(crate) address: String,
    pub(crate) connections_max: usize,
    places: Semaphore,
    idle: Mutex<Vec<(Instant, C)>>,
    health: Mutex<Health>,
}

impl<C> Server<C> {
    pub(crate) fn new(dialler: &Arc<dyn Dialler>, address: &str, connections_max: usize) -> Self {
        Self {
            dialler: Arc::clone(dialler),
            address: address.to_owned(),
            connections_max,
            places: Semaphore::new(connections_max),
            idle: Mutex::default(),
            health: Mutex::default(),
        }
    }

    /// Waits until one more connection is allowed.
    pub(crate) async fn place(&self, max_wait: Duration) -> Result<SemaphorePermit<'_>, Failure> {
        match timeout(max_wait, self.places.acquire()).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(Failure::Busy),
        }
    }

    /// Returns the idle connection that was used last, of those that fit. The caller has a place.
    pub(crate) fn idle(&self, fits: impl Fn(&C) -> bool) -> Option<C> {
        let mut idle = lock(&self.idle);
        idle.retain(|(since, _)| since.elapsed() < IDLE_MAX);
        if let Some(at) = idle.iter().rposition(|(_, connection)| fits(connection)) {
            return Some(idle.remove(at).1);
        }
        // The caller opens a new one, for which there may be no room.
        let excess = idle.len().saturating_sub(self.places.available_permits());
        idle.drain(..excess);
        None
    }

    /// Keeps a connection for the next message.
    pub(crate) fn keep(&self, connection: C) {
        lock(&self.idle).push((Instant::now(), connection));
    }

    /// Whether a message may ask this server now.
    pub(crate) fn may_ask(&self) -> bool {
        lock(&self.health).may_ask(Instant::now())
    }

    /// Whether the last message has failed.
    pub(crate) fn has_failed(&self) -> bool {
        lock(&self.health).failures > 0
    }

    pub(crate) fn succeeded(&self) {
        *lock(&self.health) = Health::default();
    }

    pub(crate) fn failed(&self) {
        lock(&self.health).fail(Instant::now());
    }
}

/// A circuit breaker.
#[derive(Debug, Default)]
struct Health {
    failures: u32,
    rests_until: Option<Instant>,
}

impl Health {
    fn may_ask(&mut self, now: Instant) -> bool {
        match self.rests_until {
            Some(until) if now < until => false,
            Some(_) => {
                // This message tries it. The others wait for the result.
                self.rests_until = Some(now + REST);
                true
            }
            None => true,
        }
    }

    fn fail(&mut self, now: Instant) {
        self.failures = self.failures.saturating_add(1);
        if self.failures >= FAILURES_MAX {
            self.rests_until = Some(now + REST);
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
        let (mut health, now) = (Health::default(), Instant::now());
        for _ in 0..FAILURES_MAX {
            assert!(health.may_ask(now));
            health.fail(now);
        }
        assert!(!health.may_ask(now + REST / 2));
        assert!(health.may_ask(now + REST), "one message tries it again");
        assert!(!health.may_ask(now + REST), "the others do not");
    }
}
