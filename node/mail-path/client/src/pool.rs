//! Idle sessions, kept a few seconds for the next message to the same address.
//!
//! The pool is one short queue for all destinations. The newest matching session is reused, and the
//! oldest is evicted. Evicted sessions are returned to the caller, who ends them. The pool also
//! remembers which hosts limit the transactions per connection, and retires their sessions in time.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ppsw_base::{Cache, Clock, MutexExt as _, lru_cache};
use ppsw_sys::limits::{HOSTS_KNOWN_MAX, IDLE_CONNECTION_TIME};

use super::{
    connections::ConnectionCounter,
    session::{ConnectionKey, Session},
};

/// Idle connections kept on a node for the next message to the same address.
const IDLE_CONNECTIONS_MAX: usize = 100;

/// How long a host's limit is remembered. It may have been raised, or the refusal may have had
/// another reason. To find out costs one connection.
const TRANSACTION_LIMIT_LIFETIME: Duration = Duration::from_secs(3600);

/// Whether the session's destination has more connections than its limit now allows.
fn is_surplus(session: &Session) -> bool {
    session.connection_counter.as_ref().is_some_and(ConnectionCounter::is_over_limit)
}

fn is_counted_by(session: &Session, counter: &ConnectionCounter) -> bool {
    session.connection_counter.as_ref().is_some_and(|own| own.is_same(counter))
}

struct IdleSession {
    session: Session,
    idle_since: Instant,
}

/// How many transactions a host has accepted over one connection before it refused more.
#[derive(Clone, Copy)]
struct LearnedLimit {
    transactions: u32,
    noticed_at: Instant,
}

pub struct SessionPool {
    clock: Arc<dyn Clock>,
    /// The session that has been idle for the longest time comes first.
    idle: Mutex<VecDeque<IdleSession>>,
    transaction_limits: Cache<SocketAddr, LearnedLimit>,
}

impl SessionPool {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            idle: Mutex::default(),
            transaction_limits: lru_cache(HOSTS_KNOWN_MAX as u64),
        }
    }

    /// Takes the youngest idle session of this kind that still works.
    pub async fn take(&self, connection: &ConnectionKey) -> Option<Session> {
        loop {
            let mut session = self.take_newest_match(connection)?;
            if session.is_quiet().await {
                return Some(session);
            }
        }
    }

    /// Whether there is an idle session with an address.
    pub fn has_idle_session(&self, address: SocketAddr) -> bool {
        self.idle.locked().iter().any(|entry| entry.session.connection.to == address)
    }

    /// If the destination of `counter` is over its connection limit, takes its oldest idle session.
    /// The caller ends it.
    pub fn take_surplus(&self, counter: &ConnectionCounter) -> Option<Session> {
        if !counter.is_over_limit() {
            return None;
        }
        let mut idle = self.idle.locked();
        let index = idle.iter().position(|entry| is_counted_by(&entry.session, counter))?;
        idle.remove(index).map(|entry| entry.session)
    }

    /// Keeps a session that may carry up to `messages_max` messages. Returns a session that the
    /// caller must end: this one if it has reached its limit, or the oldest if there are too many.
    pub fn put(&self, session: Session, messages_max: u32) -> Option<Session> {
        let limit = messages_max.min(self.transaction_limit(session.connection.to));
        if session.transaction_count >= limit || is_surplus(&session) {
            return Some(session);
        }
        let mut idle = self.idle.locked();
        idle.push_back(IdleSession { session, idle_since: self.clock.instant() });
        if idle.len() > IDLE_CONNECTIONS_MAX {
            return idle.pop_front().map(|entry| entry.session);
        }
        None
    }

    /// Records that a host accepted only `limit` transactions over one connection, so that later
    /// ones end in time.
    pub fn learn_limit(&self, host: SocketAddr, limit: u32) {
        let now = self.clock.instant();
        self.transaction_limits.insert(host, LearnedLimit { transactions: limit, noticed_at: now });
    }

    /// Returns how many transactions a host allows per connection, or `u32::MAX` if unknown.
    fn transaction_limit(&self, host: SocketAddr) -> u32 {
        // Few hosts have a limit, and `get` updates the cache's statistics even for a miss.
        if !self.transaction_limits.contains_key(&host) {
            return u32::MAX;
        }
        let now = self.clock.instant();
        let Some(limit) = self.transaction_limits.get(&host) else { return u32::MAX };
        let age = now.saturating_duration_since(limit.noticed_at);
        if age < TRANSACTION_LIMIT_LIFETIME { limit.transactions } else { u32::MAX }
    }

    /// Removes sessions that were idle for too long, or whose destination has too many connections,
    /// as when another node needs some. The caller ends them.
    pub fn take_expired(&self) -> Vec<Session> {
        let now = self.clock.instant();
        let mut idle = self.idle.locked();
        let mut to_close = Vec::new();
        while let Some(oldest) = idle.front()
            && now.saturating_duration_since(oldest.idle_since) > IDLE_CONNECTION_TIME
        {
            to_close.extend(idle.pop_front().map(|entry| entry.session));
        }
        while let Some(index) = idle.iter().position(|entry| is_surplus(&entry.session)) {
            to_close.extend(idle.remove(index).map(|entry| entry.session));
        }
        to_close
    }

    /// Removes all sessions. The caller ends them.
    pub fn drain(&self) -> Vec<Session> {
        let mut idle = self.idle.locked();
        idle.drain(..).map(|entry| entry.session).collect()
    }

    /// Removes the newest matching session that may carry another transaction.
    fn take_newest_match(&self, connection: &ConnectionKey) -> Option<Session> {
        let limit = self.transaction_limit(connection.to);
        let mut idle = self.idle.locked();
        let index = idle.iter().rposition(|IdleSession { session, .. }| {
            session.connection == *connection && session.transaction_count < limit
        })?;
        idle.remove(index).map(|entry| entry.session)
    }
}
