//! Asks the configured servers, each by UDP, by TCP, and without EDNS. A server that is silent or
//! answers with an error does not keep the others from answering.
//!
//! Each pair of a server and a protocol is a [`Channel`]. A question starts with the first channel,
//! and adds the next whenever one fails or takes too long. The first response wins that has records
//! or says that there are none. The other channels that were asked count as *replaced*, and go to
//! the end of the list for a while.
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
        xfer::{DnsHandle as _, FirstAnswer as _},
    },
    proto::op::{DnsRequest, DnsRequestOptions, DnsResponse, Query, ResponseCode},
};
use ppsw_base::{Clock as _, MutexExt as _, SystemClock};
use ppsw_sys::limits;
use tokio::time::timeout;

use super::referrals::Connections;
use crate::scoped::Sockets;

/// Time without an answer after which the next server is asked as well.
pub(crate) const DNS_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for an answer, as a multiple of [`DNS_ATTEMPT_TIMEOUT`].
const ANSWER_TIMEOUT_FACTOR: usize = 2;

/// How long a server is asked last after another one had to answer in its place. Then one question
/// tries it first again, so that a dead server delays only one question a minute.
const DEMOTION_PERIOD: Duration = Duration::from_secs(60);

/// For this long after an answer with EDNS, questions about DNSSEC are only asked with EDNS.
const EDNS_PROVEN_FOR: Duration = Duration::from_secs(3_600);

/// The servers of a resolver.
pub(super) struct Servers {
    pub(super) addresses: Vec<SocketAddr>,
    /// The number of times that the resolver had changed its servers before it got these.
    ///
    /// It is part of the cache key of DANE results, which are valid only for the servers that gave
    /// them.
    pub(super) generation: u64,
    /// The channels in their order of preference: all servers by UDP, then all by TCP, and finally
    /// all without EDNS.
    channels: Vec<Channel>,
}

/// One way to ask a question: a server together with a protocol.
struct Channel {
    server: SocketAddr,
    protocol: Protocol,
    pool: NameServerPool<Connections>,
    history: Mutex<History>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Udp,
    Tcp,
    /// UDP, for old servers and firewalls that refuse or drop EDNS (RFC 6891 §6.2.2).
    WithoutEdns,
}

impl Protocol {
    const fn name(self) -> &'static str {
        match self {
            Self::Udp => "UDP",
            Self::Tcp => "TCP",
            Self::WithoutEdns => "UDP without EDNS",
        }
    }

    const fn has_edns(self) -> bool {
        !matches!(self, Self::WithoutEdns)
    }
}

/// Recent results of a channel.
#[derive(Debug, Default)]
struct History {
    /// Last time that this channel answered.
    answered: Option<Instant>,
    /// Last time that another channel answered in its place.
    replaced: Option<Instant>,
}

impl Servers {
    pub(super) fn new(addresses: &[SocketAddr], generation: u64) -> Result<Self, NetError> {
        let mut channels = Vec::new();
        for protocol in [Protocol::Udp, Protocol::Tcp, Protocol::WithoutEdns] {
            for server in addresses {
                channels.push(Channel::new(*server, protocol)?);
            }
        }
        Ok(Self { addresses: addresses.to_vec(), generation, channels })
    }

    /// Whether all servers are on this machine. Only then nobody can change what they say about
    /// DNSSEC on the way (RFC 7672 §2.1.1).
    pub(super) fn is_local(&self) -> bool {
        self.addresses.iter().all(|server| server.ip().is_loopback())
    }

    /// Asks one server after the other, until one returns records or says that there are none. The
    /// caller limits the time. If `wants_dnssec` is set, the answer tells whether DNSSEC protects
    /// it.
    pub(super) async fn ask(
        &self,
        query: &Query,
        wants_dnssec: bool,
    ) -> Result<DnsResponse, NetError> {
        let begun = SystemClock.instant();
        // The AD bit says that DNSSEC protects an answer. A server may leave it out if it is asked
        // without EDNS, and a signed domain would then lose the protection of DANE. So while EDNS
        // is known to work, such a question does not fall back to asking without it merely because
        // it is slow or fails, which a stranger can arrange.
        let knows_edns = self.has_answered_with_edns(begun);
        let needs_edns = wants_dnssec && knows_edns;
        let mut channels = self.choose_order(begun);
        channels.retain(|channel| channel.protocol.has_edns() || !needs_edns);

        let mut asked = Vec::new();
        let mut in_flight = FuturesUnordered::new();
        let mut error = NetError::NoConnections;
        loop {
            if !channels.is_empty() {
                let channel = channels.remove(0);
                asked.push(channel);
                in_flight
                    .push(async move { (channel, channel.ask(query.clone(), wants_dnssec).await) });
            }
            match timeout(DNS_ATTEMPT_TIMEOUT, in_flight.next()).await {
                Ok(Some((channel, Err(e)))) if is_temporary(&e) => {
                    let is_answer = matches!(e, NetError::Dns(_));
                    if is_answer {
                        // The server has replied with an error such as SERVFAIL, and would do so by
                        // TCP too, so its other channels are dropped. Only the one without EDNS
                        // stays, if EDNS may have caused the error.
                        let blames_edns = may_refuse_edns(&e, knows_edns);
                        channels.retain(|other| {
                            other.server != channel.server
                                || (blames_edns && !other.protocol.has_edns())
                        });
                    }
                    // Prefer a server's answer to a timeout, because it says more.
                    if is_answer || !matches!(error, NetError::Dns(_)) {
                        error = e;
                    }
                }
                Ok(Some((channel, answer))) => {
                    update_histories(channel, &asked, begun);
                    return answer;
                }
                // Every channel has failed.
                Ok(None) => return Err(error),
                // The channels so far are slow. They go on while the next one is started.
                Err(_) => {}
            }
        }
    }

    /// Whether any server has recently answered a question with EDNS.
    fn has_answered_with_edns(&self, now: Instant) -> bool {
        let channels = self.channels.iter().filter(|channel| channel.protocol.has_edns());
        let mut times = channels.filter_map(|channel| channel.history.locked().answered);
        times.any(|answered| now < answered + EDNS_PROVEN_FOR)
    }

    /// Returns the channels in the configured order, but with the recently replaced ones last. If a
    /// replaced channel is due for another try, this call claims that try for its question.
    fn choose_order(&self, now: Instant) -> Vec<&Channel> {
        let (mut channels, replaced): (Vec<_>, Vec<_>) =
            self.channels.iter().partition(|channel| channel.history.locked().claim_priority(now));
        channels.extend(replaced);
        channels
    }
}

impl Channel {
    fn new(server: SocketAddr, protocol: Protocol) -> Result<Self, NetError> {
        let mut options = ResolverOpts::default();
        // The next channel is tried after one DNS_ATTEMPT_TIMEOUT, while this one may still answer.
        // The channels without EDNS start last, so they get less time. Otherwise they would prolong
        // the wait for a name that gets no answer on any channel.
        let timeout_factor = if protocol.has_edns() { ANSWER_TIMEOUT_FACTOR } else { 1 };
        options.timeout = DNS_ATTEMPT_TIMEOUT * timeout_factor as u32;
        // Sessions, deliveries and other nodes may each have `DNS_QUESTIONS_MAX` open questions,
        // and the pool needs room for all three groups.
        options.max_active_requests = 3 * limits::DNS_QUESTIONS_MAX;
        let context = Arc::new(PoolContext::new(options, TlsConfig::new()?));

        let mut connections = match protocol {
            Protocol::Tcp => vec![ConnectionConfig::tcp()],
            // Include TCP, for answers that do not fit into a datagram.
            _ => vec![ConnectionConfig::udp(), ConnectionConfig::tcp()],
        };
        for connection in &mut connections {
            connection.port = server.port();
        }
        let trust_negative_responses = true;
        let config = NameServerConfig::new(server.ip(), trust_negative_responses, connections);
        let pool = NameServerPool::from_config([config], context, Connections(Sockets::to(server)));
        Ok(Self { server, protocol, pool, history: Mutex::default() })
    }

    async fn ask(&self, query: Query, wants_dnssec: bool) -> Result<DnsResponse, NetError> {
        let mut options = DnsRequestOptions::default();
        options.use_edns = self.protocol.has_edns();
        options.edns_set_dnssec_ok = wants_dnssec;
        let mut request = DnsRequest::from_query(query, options);
        // Without EDNS, only this bit asks for the DNSSEC state (RFC 6840 §5.7). It is set even if
        // `wants_dnssec` is not, because the pool lets questions that differ only in it share an
        // answer.
        request.metadata.authentic_data = !self.protocol.has_edns();
        let answer = self.pool.send(request).first_answer().await?;
        match answer.response_code {
            ResponseCode::NoError | ResponseCode::NXDomain => Ok(answer),
            code => Err(DnsError::ResponseCode(code).into()),
        }
    }
}

impl History {
    /// Returns whether the caller may ask this channel before those that were replaced. A replaced
    /// channel grants that to one caller in each [`DEMOTION_PERIOD`].
    fn claim_priority(&mut self, now: Instant) -> bool {
        match self.replaced {
            None => true,
            Some(since) if now.saturating_duration_since(since) < DEMOTION_PERIOD => false,
            Some(_) => {
                // Try this channel again with this question. The others avoid it until there is a
                // result.
                self.replaced = Some(now);
                true
            }
        }
    }

    const fn note_answer(&mut self, now: Instant) {
        *self = Self { answered: Some(now), replaced: None };
    }

    /// Records that another channel answered in place of this one. Nothing changes if this channel
    /// has answered other questions since `begun`, because then only that question was difficult.
    /// Returns whether the channel has newly become replaced.
    fn note_replaced(&mut self, begun: Instant, now: Instant) -> bool {
        if self.answered.is_some_and(|answered| answered >= begun) {
            return false;
        }
        self.replaced.replace(now).is_none()
    }
}

/// Records which channel answered a question, and which channels did not.
fn update_histories(answered: &Channel, asked: &[&Channel], begun: Instant) {
    let now = SystemClock.instant();
    for channel in asked {
        if std::ptr::eq(*channel, answered) {
            channel.history.locked().note_answer(now);
        } else if channel.history.locked().note_replaced(begun, now) {
            let server = channel.server;
            let protocol = channel.protocol.name();
            let by = answered.server;
            tracing::info!(%server, protocol, %by, "DNS server did not answer, but the next one did");
        }
    }
}

/// Whether this is how a server without EDNS answers (RFC 6891 §7, RFC 2671 §5.3). SERVFAIL and
/// REFUSED are far more often about the name or the client, so they count only until a server has
/// shown that it `knows_edns`.
const fn may_refuse_edns(error: &NetError, knows_edns: bool) -> bool {
    let NetError::Dns(DnsError::ResponseCode(code)) = error else { return false };
    match code {
        ResponseCode::FormErr | ResponseCode::NotImp => true,
        // These two have the same number.
        ResponseCode::BADVERS | ResponseCode::BADSIG => true,
        ResponseCode::ServFail | ResponseCode::Refused => !knows_edns,
        _ => false,
    }
}

/// Whether another server may give a better answer.
///
/// hickory also reports the answer that a name or record does not exist as an error. That is the
/// only error which ends the search.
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
        let mut history = History::default();
        assert!(history.claim_priority(start));
        assert!(history.note_replaced(start, at(3)));
        assert!(!history.note_replaced(start, at(3)), "no news");
        assert!(!history.claim_priority(at(62)));
        assert!(history.claim_priority(at(63)));
        assert!(!history.claim_priority(at(63)), "the second question does not wait for it");
        history.note_answer(at(64));
        assert!(history.claim_priority(at(64)));
        // The server works, but did not answer a question that began earlier.
        assert!(!history.note_replaced(at(61), at(65)));
        assert!(history.claim_priority(at(65)));
    }
}
