//! Asks the configured servers, each by UDP and by TCP. A server that is silent or answers with an
//! error does not keep the others from answering.
//!
//! hickory's own pool takes the first answer, even if it is an error, and never tries TCP after
//! lost datagrams. So each server has its own pools here.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use hickory_resolver::{
    NameServerPool, PoolContext, TlsConfig,
    config::{ConnectionConfig, NameServerConfig, ResolverOpts},
    net::{
        DnsError, NetError,
        runtime::TokioRuntimeProvider,
        xfer::{DnsHandle as _, FirstAnswer as _},
    },
    proto::op::{DnsRequestOptions, DnsResponse, Query, ResponseCode},
};
use ppsw_base::{Clock as _, MutexExt as _, SystemClock};
use tokio::time::timeout;

use crate::sys::limits;

/// Time without an answer after which the next server is asked as well.
pub(crate) const DNS_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for an answer, as a multiple of [`DNS_ATTEMPT_TIMEOUT`].
const DNS_ATTEMPTS: usize = 2;

/// How long a server is asked last after another one had to answer in its place. Then one question
/// tries it first again, so that a dead server delays only one question a minute.
const REPLACED_FOR: Duration = Duration::from_secs(60);

/// The servers of a resolver.
pub(super) struct Servers {
    /// Each server by UDP, then each by TCP.
    ways: Vec<Way>,
}

/// A server and a protocol.
struct Way {
    server: SocketAddr,
    protocol: &'static str,
    pool: NameServerPool<TokioRuntimeProvider>,
    standing: Mutex<Standing>,
}

/// Recent results of a way.
#[derive(Debug, Default)]
struct Standing {
    answered: Option<Instant>,
    /// Last time that another way answered in its place.
    replaced: Option<Instant>,
}

impl Servers {
    pub(super) fn new(servers: &[SocketAddr]) -> Result<Self, NetError> {
        let mut options = ResolverOpts::default();
        // The next way is tried after one DNS_ATTEMPT_TIMEOUT, while this one may still answer.
        options.timeout = DNS_ATTEMPT_TIMEOUT * DNS_ATTEMPTS as u32;
        // Sessions, deliveries and other nodes each have their own limit.
        options.max_active_requests = 3 * limits::DNS_QUESTIONS_MAX;
        let context = Arc::new(PoolContext::new(options, TlsConfig::new()?));
        let way = |server: &SocketAddr, protocol, connections: Vec<ConnectionConfig>| {
            let with_port = |mut connection: ConnectionConfig| {
                connection.port = server.port();
                connection
            };
            let connections = connections.into_iter().map(with_port).collect();
            let config = NameServerConfig::new(server.ip(), true, connections);
            let provider = TokioRuntimeProvider::default();
            let pool = NameServerPool::from_config([config], Arc::clone(&context), provider);
            Way { server: *server, protocol, pool, standing: Mutex::default() }
        };
        // Include TCP, for answers that do not fit into a datagram.
        let udp =
            |server| way(server, "UDP", vec![ConnectionConfig::udp(), ConnectionConfig::tcp()]);
        let tcp = |server| way(server, "TCP", vec![ConnectionConfig::tcp()]);
        Ok(Self { ways: servers.iter().map(udp).chain(servers.iter().map(tcp)).collect() })
    }

    /// Asks one server after the other, until one returns records or says that there are none. The
    /// caller limits the time. `checked`: the answer tells whether DNSSEC protects it.
    pub(super) async fn ask(&self, query: &Query, checked: bool) -> Result<DnsResponse, NetError> {
        let begun = SystemClock.instant();
        let mut ways = self.by_standing(begun).into_iter();
        let mut asked = Vec::new();
        let mut under_way = FuturesUnordered::new();
        // Servers that answered with an error. They are not asked by TCP, because the answer would
        // be the same.
        let mut failed = Vec::new();
        let mut error = NetError::NoConnections;
        loop {
            if let Some(way) = ways.find(|way| !failed.contains(&way.server)) {
                asked.push(way);
                under_way.push(async move { (way, way.ask(query.clone(), checked).await) });
            }
            match timeout(DNS_ATTEMPT_TIMEOUT, under_way.next()).await {
                Ok(Some((way, Err(e)))) if is_temporary(&e) => {
                    let is_answer = matches!(e, NetError::Dns(_));
                    if is_answer {
                        failed.push(way.server);
                    }
                    // Prefer a server's answer to a timeout, because it says more.
                    if is_answer || !matches!(error, NetError::Dns(_)) {
                        error = e;
                    }
                }
                Ok(Some((way, answer))) => {
                    note(way, &asked, begun);
                    return answer;
                }
                Ok(None) => return Err(error),
                Err(_) => {}
            }
        }
    }

    /// Returns the ways in the order of the configuration, but those that were recently replaced
    /// last.
    fn by_standing(&self, now: Instant) -> Vec<&Way> {
        let (mut ways, replaced): (Vec<_>, Vec<_>) =
            self.ways.iter().partition(|way| way.with_standing(|standing| standing.is_good(now)));
        ways.extend(replaced);
        ways
    }
}

impl Way {
    async fn ask(&self, query: Query, checked: bool) -> Result<DnsResponse, NetError> {
        let mut options = DnsRequestOptions::default();
        options.edns_set_dnssec_ok = checked;
        let answer = self.pool.lookup(query, options).first_answer().await?;
        match answer.response_code {
            ResponseCode::NoError | ResponseCode::NXDomain => Ok(answer),
            code => Err(DnsError::ResponseCode(code).into()),
        }
    }

    fn with_standing<T>(&self, work: impl FnOnce(&mut Standing) -> T) -> T {
        work(&mut self.standing.locked())
    }
}

impl Standing {
    /// Whether to ask this way before those that were replaced.
    fn is_good(&mut self, now: Instant) -> bool {
        match self.replaced {
            None => true,
            Some(since) if now.saturating_duration_since(since) < REPLACED_FOR => false,
            Some(_) => {
                // Try this way again with this question. The others avoid it until there is a
                // result.
                self.replaced = Some(now);
                true
            }
        }
    }

    const fn note_answer(&mut self, now: Instant) {
        *self = Self { answered: Some(now), replaced: None };
    }

    /// Records that another way answered a question in place of this one. If this way has answered
    /// other questions since `begun`, it works, and only that question was difficult. Returns
    /// whether the way was good until now.
    fn note_replaced(&mut self, begun: Instant, now: Instant) -> bool {
        if self.answered.is_some_and(|answered| answered >= begun) {
            return false;
        }
        self.replaced.replace(now).is_none()
    }
}

/// Records which way answered a question, and which ways did not.
fn note(answered: &Way, asked: &[&Way], begun: Instant) {
    let now = SystemClock.instant();
    for way in asked {
        if std::ptr::eq(*way, answered) {
            way.with_standing(|standing| standing.note_answer(now));
        } else if way.with_standing(|standing| standing.note_replaced(begun, now)) {
            let (server, protocol, by) = (way.server, way.protocol, answered.server);
            tracing::info!(%server, protocol, %by, "DNS server did not answer, but the next one did");
        }
    }
}

/// Whether another server may give a better answer.
const fn is_temporary(error: &NetError) -> bool {
    !matches!(error, NetError::Dns(DnsError::NoRecordsFound(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_server_is_retried_by_one_question_a_minute() {
        let start = SystemClock.instant();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut standing = Standing::default();
        assert!(standing.is_good(start));
        assert!(standing.note_replaced(start, at(3)));
        assert!(!standing.note_replaced(start, at(3)), "no news");
        assert!(!standing.is_good(at(62)));
        assert!(standing.is_good(at(63)));
        assert!(!standing.is_good(at(63)), "the second question does not wait for it");
        standing.note_answer(at(64));
        assert!(standing.is_good(at(64)));
        // The server works, but did not answer a question that began earlier.
        assert!(!standing.note_replaced(at(61), at(65)));
        assert!(standing.is_good(at(65)));
    }
}
