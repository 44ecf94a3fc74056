//! Sends one message to one destination: tries the hosts until each recipient has an answer.
//!
//! The work has three layers. [`paths`] chooses whether to connect directly or through a peer.
//! On one path, [`Transmitter::try_hosts`] goes through the addresses of the hosts, and offers each
//! the recipients that another host may still take. For one address, [`Transmitter::transact`] runs
//! a transaction over an idle session from the pool, or else over a new one.
//!
//! Recipients are identified by their indexes in the [`Transmission`]. A host that cannot be
//! reached directly is marked as down, so that later mail skips it for a while.

mod borrowed;
mod checks;
mod choice;
mod paths;

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ppsw_base::{Clock, Envelope};
use ppsw_client::{
    connect::{Connector, ExitNode, is_shared},
    connections::ConnectionCounter,
    diagnostic::Diagnostic,
    down::{DownHosts, MessageKey, ProbeTarget},
    envelope::{DeliveryAnswer, Mail, Rcpt, RecipientResult},
    hosts::{AddressPicker, HostAddress, HostPermits, host_addresses},
    open::open,
    pool::SessionPool,
    race::LateHosts,
    session::{ConnectionKey, RemoteServer, Session, SessionError},
    surplus::NextTransaction,
    tls::{Encryption, Trust},
    tls_failure::TlsResultType,
    tokens::Tokens,
    traits::Fence,
    transaction::{self, SessionState},
};
use ppsw_config::Sources;
use ppsw_healing::{
    detours::{Detours, Ends},
    paths::Path,
};
use ppsw_mail::{
    AddrSpec, ascii_address,
    message::{
        Status,
        bounce::{Event, asks},
    },
};
use ppsw_observe::trace::Tracer;
use ppsw_policy::{
    retry::{Cause, DeliveryError, RetryRule},
    route::{Destination, Protocol, Tls},
};
use ppsw_proto::control::Egress;
use ppsw_spool::queue::BodySource;
use ppsw_sys::limits::CONNECT_TIMEOUT;

use crate::{
    attempt::plan::Address,
    reports::tls::{CountSessions as _, TlsSessions},
};

const SMTP_PORT: u16 = 25;

/// The longest pause between two probes of a host.
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(3_600);

/// Answers of one host in one transaction.
struct HostReplies {
    /// One for each recipient.
    answers: Vec<RecipientResult>,
    /// Set if the host wants some recipients in a further transaction, as after too many `RCPT`s.
    next_transaction: Option<NextTransaction>,
    /// Whether the host sends notifications (DSN).
    sends_dsn: bool,
    /// How the connection was encrypted.
    encryption: Encryption,
    /// The host is this cluster.
    is_us: bool,
    /// The connection that was tried in vain, and why it gave no session.
    failure: Option<Box<(ConnectionKey, SessionError)>>,
}

impl HostReplies {
    /// Returns the answers if there is no session.
    fn without_session(error: &SessionError, recipients: usize) -> Self {
        let answer = match error {
            SessionError::Fenced => RecipientResult::Fenced,
            _ => RecipientResult::Deferred {
                why: error.diagnostic(),
                elsewhere: true,
                cause: error.cause(),
            },
        };
        Self::same_for_all(answer, recipients)
    }

    /// Returns the answers for a host that has turned out to be this cluster.
    fn for_own_cluster(host: &HostAddress, recipients: usize) -> Self {
        let text =
            format!("remote host address is the local host: {} greets as this cluster", host.name);
        let why = Diagnostic::local(Status::LOOP, &text);
        // With `NoRoute`, the error of a preferred host is reported instead, if there is one.
        let answer = RecipientResult::Deferred { why, elsewhere: true, cause: Cause::NoRoute };
        Self { is_us: true, ..Self::same_for_all(answer, recipients) }
    }

    /// Adds to each deferral which of the domain's policies has required TLS, because our own
    /// configuration does not show that.
    fn name_tls_policy(&mut self, source: &str) {
        for answer in &mut self.answers {
            if let RecipientResult::Deferred { why, .. } = answer {
                why.text = format!("{}; the domain requires TLS by {source}", why.text);
            }
        }
    }

    fn same_for_all(answer: RecipientResult, recipients: usize) -> Self {
        Self {
            answers: vec![answer; recipients],
            next_transaction: None,
            sends_dsn: false,
            encryption: Encryption::default(),
            is_us: false,
            failure: None,
        }
    }
}

/// The SMTP and LMTP client of a node, with its idle sessions and what it has learned about hosts.
pub(crate) struct Transmitter {
    connector: Arc<dyn Connector>,
    clock: Arc<dyn Clock>,
    /// Host name of this node, for EHLO.
    own_hostname: String,
    pool: SessionPool,
    down_hosts: DownHosts,
    late_hosts: LateHosts,
    /// The hosts that currently get their mail through a peer.
    detours: Mutex<Detours<Arc<checks::DetourConnections>>>,
    host_permits: HostPermits,
    /// The word by which the greeting of this cluster is recognised.
    own_greeting_tag: Option<String>,
    source_addresses: Sources,
    tokens: Option<Tokens>,
    tls_sessions: TlsSessions,
    tracer: Tracer,
}

/// One message for one destination, and everything that is needed to send it.
pub(crate) struct Transmission<'a> {
    pub(crate) destination: &'a Destination,
    /// The mail is for our own domains.
    pub(crate) is_own: bool,
    /// The message and the address of each recipient, to be retried when a host is back up.
    pub(crate) message: Option<(MessageKey, &'a [Address])>,
    /// Returns what counts a new connection against the limit of its destination.
    pub(crate) connection_counter: &'a (dyn Fn() -> Option<ConnectionCounter> + Send + Sync),
    /// Personality through which the message arrived.
    pub(crate) personality: &'a str,
    /// Returns the retry rule, whose first wait caps the pause between probes of a down host.
    pub(crate) retry_rule: &'a (dyn Fn(DeliveryError) -> RetryRule + Send + Sync),
    pub(crate) mail: &'a Mail,
    pub(crate) recipients: &'a [Rcpt],
    /// Opens the content of the message, again for each host.
    pub(crate) body: &'a (dyn Fn() -> Box<dyn BodySource> + Send + Sync),
    /// Stops the transmission when this node may no longer deliver the message.
    pub(crate) fence: &'a dyn Fence,
}

impl Transmission<'_> {
    /// Returns what another node must know to connect to a host. `None` if only this node may.
    fn egress(&self, host: &HostAddress) -> Option<Egress> {
        let client = &self.destination.client;
        if client.via.is_some() || !is_shared(host.address) {
            return None;
        }
        Some(Egress { source: client.source.clone(), personality: self.personality.to_owned() })
    }
}

impl Transmitter {
    pub(crate) fn new(
        connector: Arc<dyn Connector>,
        clock: Arc<dyn Clock>,
        name: String,
        sources: Sources,
    ) -> Self {
        let pool = SessionPool::new(Arc::clone(&clock));
        let down_hosts = DownHosts::new(Arc::clone(&clock));
        Self {
            connector,
            clock,
            own_hostname: name,
            pool,
            down_hosts,
            late_hosts: LateHosts::default(),
            detours: Mutex::default(),
            host_permits: HostPermits::default(),
            own_greeting_tag: None,
            source_addresses: sources,
            tokens: None,
            tls_sessions: TlsSessions::default(),
            tracer: Tracer::default(),
        }
    }

    /// Shows its sessions to the watchers of `tracer`.
    pub(crate) fn with_tracer(self, tracer: Tracer) -> Self {
        Self { tracer, ..self }
    }

    /// Counts its sessions in `sessions`, for the TLS reports.
    pub(crate) fn with_tls_counters(self, sessions: TlsSessions) -> Self {
        Self { tls_sessions: sessions, ..self }
    }

    /// Authenticates with access tokens where a transport says so.
    pub(crate) fn with_tokens(self, tokens: Tokens) -> Self {
        Self { tokens: Some(tokens), ..self }
    }

    /// Does not deliver to a host whose greeting contains this word.
    pub(crate) fn with_own_greeting_tag(self, own_tag: String) -> Self {
        Self { own_greeting_tag: Some(own_tag), ..self }
    }

    pub(crate) fn down_hosts(&self) -> &DownHosts {
        &self.down_hosts
    }

    /// Takes out sessions that were idle for too long. The caller ends them.
    pub(crate) fn take_expired_sessions(&self) -> Vec<Session> {
        self.pool.take_expired()
    }

    /// Takes out all idle sessions. The caller ends them.
    pub(crate) fn take_idle_sessions(&self) -> Vec<Session> {
        self.pool.drain()
    }

    /// Tries the hosts by one path, for the recipients at the indexes `recipient_indexes`. Returns
    /// one answer for each recipient of the transmission, in their order.
    async fn try_hosts(
        &self,
        transmission: &Transmission<'_>,
        hosts: &[HostAddress],
        path: Path,
        recipient_indexes: &[usize],
        started_at: Instant,
    ) -> Vec<DeliveryAnswer> {
        if path == Path::Direct {
            self.stop_waiting(transmission, hosts, recipient_indexes);
        }

        let mut results = vec![untried_answer(); transmission.recipients.len()];
        let mut picker = AddressPicker::new(hosts.to_vec());
        // The MX preference of this cluster, if it turns out to be one of the hosts. Only better
        // hosts may then get the mail.
        let mut own_preference = None;

        loop {
            let mut batch: Vec<usize> = recipient_indexes
                .iter()
                .copied()
                .filter(|index| results[*index].is_open())
                .collect();
            if batch.is_empty() {
                break;
            }
            let next = tokio::select! {
                biased;
                next = self.next_host(transmission, path, &mut picker) => next,
                () = transmission.fence.broken() => {
                    for index in &batch {
                        results[*index].answer = RecipientResult::Fenced;
                    }
                    break;
                }
            };
            let Some(choice::ChosenHost { candidate, raced, permit: _permit }) = next else {
                break;
            };
            let connector =
                raced.as_ref().map_or(&*self.connector, |raced| raced as &dyn Connector);

            // A host that accepts fewer recipients at once gets the message again for the others.
            let mut batch_size = batch.len();
            while !batch.is_empty() {
                let remaining = batch.split_off(batch.len().min(batch_size));
                transmission.fence.settled(&results).await;
                let replies =
                    self.transact(transmission, &candidate, connector, path, &batch).await;

                let is_unreached =
                    replies.failure.as_deref().is_some_and(|(_, error)| error.is_unreached());
                if path == Path::Direct
                    && let Some(failure) = replies.failure
                {
                    self.note_failure(transmission, &candidate, *failure);
                }
                if replies.is_us {
                    picker.end_at(&candidate);
                    own_preference = Some(candidate.preference);
                }
                if replies.answers.iter().any(is_without_route) {
                    // The host was not offered the mail, so it does not use up one of our tries.
                    picker.give_back(&candidate);
                }

                let duration = self.clock.instant().saturating_duration_since(started_at);
                for (index, answer) in batch.iter().zip(replies.answers) {
                    let notify = &transmission.recipients[*index].notify;
                    results[*index].merge(DeliveryAnswer {
                        host: Some(candidate.clone()),
                        is_mx: Some(candidate.is_mx),
                        is_unreached,
                        duration,
                        sends_dsn: replies.sends_dsn && asks(notify, Event::Success),
                        encryption: replies.encryption.clone(),
                        ..DeliveryAnswer::new(answer)
                    });
                }

                let Some(next_transaction) = replies.next_transaction else { break };
                batch_size = next_transaction.recipient_limit.unwrap_or(batch_size);
                let surplus =
                    next_transaction.recipients.iter().filter_map(|at| batch.get(*at).copied());
                batch = surplus.chain(remaining).collect();
            }
        }

        if path == Path::Direct {
            for host in hosts {
                if own_preference.is_none_or(|own| host.preference < own) {
                    self.wait_for_down_host(transmission, host, recipient_indexes, &mut results);
                }
            }
        }
        for answer in &mut results {
            answer.finalise();
        }
        results
    }

    fn may_try(&self, transmission: &Transmission<'_>, path: Path, host: &HostAddress) -> bool {
        match path {
            Path::Direct => self.down_hosts.is_down(host.address).is_none(),
            Path::Through(_) => transmission.egress(host).is_some(),
        }
    }

    /// Returns the addresses of a direct connection. `None` if this node lacks the transport's
    /// source.
    fn connection_addresses(
        &self,
        transmission: &Transmission<'_>,
        host: &HostAddress,
    ) -> Option<Ends> {
        let name = transmission.destination.client.source.as_deref();
        let source =
            self.source_addresses.choose(name, transmission.personality, host.address.ip()).ok()?;
        Some((source.map(|source| source.address), host.address))
    }

    /// Removes these recipients from the mail that waits for the hosts to come back. Otherwise, a
    /// successful connection for this very transaction would have them tried a second time.
    fn stop_waiting(
        &self,
        transmission: &Transmission<'_>,
        hosts: &[HostAddress],
        recipient_indexes: &[usize],
    ) {
        let Some((message, addresses)) = transmission.message else { return };
        for host in hosts {
            let tried = recipient_indexes.iter().flat_map(|index| addresses[*index].in_queue());
            self.down_hosts.remove_waiting(host.address, message, tried);
        }
    }

    /// If a host is down, registers the deferred recipients for a retry when it is back. Those
    /// without a more informative answer are told that the host was skipped.
    fn wait_for_down_host(
        &self,
        transmission: &Transmission<'_>,
        host: &HostAddress,
        recipient_indexes: &[usize],
        results: &mut [DeliveryAnswer],
    ) {
        let deferred = recipient_indexes.iter().filter(|index| {
            matches!(results[**index].answer, RecipientResult::Deferred { elsewhere: true, .. })
        });
        let mut deferred = deferred.peekable();
        if deferred.peek().is_none() {
            return;
        }
        if let Some((message, addresses)) = transmission.message {
            let deferred = deferred.flat_map(|index| addresses[*index].in_queue());
            self.down_hosts.add_waiting(host.address, message, deferred);
        }

        let Some((cause, _)) = self.down_hosts.is_down(host.address) else { return };
        let text = format!(
            "retry time not reached for host {} [{}]: {cause}",
            host.name,
            host.address.ip()
        );
        let answer = RecipientResult::Deferred { why: text.into(), elsewhere: true, cause };
        for index in recipient_indexes {
            if results[*index].is_open() {
                let skipped = DeliveryAnswer::new(answer.clone());
                results[*index].merge(DeliveryAnswer {
                    is_mx: Some(host.is_mx),
                    is_unreached: true,
                    ..skipped
                });
            }
        }
    }

    /// Finds out whether a host that is down is back.
    pub(crate) async fn probe(&self, target: ProbeTarget) {
        let address = target.connection.to;
        match self.open_and_quit(&target.connection, &target.name, CONNECT_TIMEOUT).await {
            Err(error) if !has_answered(&error) => {
                self.down_hosts.mark_down(target, error.cause(), PROBE_PAUSE_MAX);
            }
            _ => self.note_reached((target.connection.from, address)),
        }
        self.down_hosts.note_probe_end(address);
    }

    async fn open_and_quit(
        &self,
        connection: &ConnectionKey,
        name: &str,
        connect_timeout: Duration,
    ) -> Result<(), SessionError> {
        let remote = RemoteServer { connection, name, token: None, tracer: &self.tracer };
        let tokens = self.tokens.as_ref();
        open(&*self.connector, tokens, remote, &self.own_hostname, connect_timeout)
            .await?
            .quit()
            .await;
        Ok(())
    }

    /// Describes the connection to a host by a path.
    fn connection_key(
        &self,
        transmission: &Transmission<'_>,
        candidate: &HostAddress,
        path: Path,
    ) -> Result<ConnectionKey, SessionError> {
        let Transmission { destination, personality, mail, .. } = *transmission;
        let sender = mail.original_sender.as_ref().unwrap_or(&mail.sender);
        let mut exit = None;
        if let Path::Through(node) = path {
            exit = transmission.egress(candidate).map(|egress| Box::new(ExitNode { node, egress }));
        }
        self.connection_for(destination, candidate, personality, sender, exit)
    }

    /// Describes a connection, with the source address and the EHLO name that the transport uses.
    fn connection_for(
        &self,
        destination: &Destination,
        candidate: &HostAddress,
        personality: &str,
        sender: &str,
        exit: Option<Box<ExitNode>>,
    ) -> Result<ConnectionKey, SessionError> {
        let name = destination.client.source.as_deref();
        let source = match self.source_addresses.choose(name, personality, candidate.address.ip()) {
            Ok(source) => source,
            // A demo has none of the site's source addresses.
            Err(_) if self.connector.is_confined() => None,
            Err(error) => {
                return Err(SessionError::Connect {
                    text: error.to_string(),
                    cause: Cause::NoRoute,
                });
            }
        };
        let from = source.map(|source| source.address);
        let mut connection =
            ConnectionKey::new(&*self.connector, destination, candidate, from, sender)?;
        connection.exit = exit;
        if connection.identity.helo_name.is_none() && connection.exit.is_none() {
            connection.identity.helo_name = source.and_then(|source| source.helo_name.clone());
        }
        Ok(connection)
    }

    /// Describes the probes of the hosts to which a message for `domain` would be sent.
    pub(crate) fn probe_targets(
        &self,
        destination: &Destination,
        envelope: &Envelope,
        domain: &str,
        is_own: bool,
    ) -> Vec<ProbeTarget> {
        let personality = &envelope.origin.personality;
        let mut targets = Vec::new();
        for host in host_addresses(&destination.hosts, destination.client.ip_family) {
            // If this node cannot even try, the next attempt will say why.
            if let Ok(connection) =
                self.connection_for(destination, &host, personality, &envelope.sender, None)
            {
                targets.push(ProbeTarget {
                    name: host.name,
                    connection,
                    domain: domain.to_owned(),
                    is_own,
                });
            }
        }
        targets
    }

    /// Runs one transaction with one host, for the recipients at the indexes `batch`.
    async fn transact(
        &self,
        transmission: &Transmission<'_>,
        candidate: &HostAddress,
        connector: &dyn Connector,
        path: Path,
        batch: &[usize],
    ) -> HostReplies {
        let recipients: Vec<Rcpt> =
            batch.iter().map(|i| transmission.recipients[*i].clone()).collect();
        let connection = match self.connection_key(transmission, candidate, path) {
            Ok(connection) => connection,
            Err(error) => return HostReplies::without_session(&error, recipients.len()),
        };

        let Transmission { destination, mail, body, fence, .. } = *transmission;
        let client = &destination.client;

        // Set to a reused session's transaction count if the host defers its next `MAIL`.
        let mut suspected_limit = None;
        if let Some(mut session) = self.pool.take(&connection).await {
            let transaction_count = session.transaction_count;
            let outcome =
                transaction::send(&mut session, client, mail, &recipients, &mut *body(), fence)
                    .await;
            if outcome.answers.iter().any(RecipientResult::is_rate_limited) {
                // A new connection would not help against a limit on our rate.
                return self.pool_or_quit_session(transmission, session, outcome).await;
            }
            match outcome.session_state {
                // The idle connection ended before any content was sent, so a new one may work.
                SessionState::Stale => {}
                // The host has deferred `MAIL`, perhaps because of a limit for each connection.
                SessionState::Spent => {
                    suspected_limit = Some(transaction_count);
                    // The host may accept only one connection at a time.
                    session.quit().await;
                }
                SessionState::Reusable | SessionState::Over => {
                    return self.pool_or_quit_session(transmission, session, outcome).await;
                }
            }
        }

        // A new session is needed. Idle ones make room if the destination has too many.
        let connection_counter = (transmission.connection_counter)();
        while let Some(counter) = &connection_counter
            && let Some(session) = self.pool.take_surplus(counter)
        {
            session.quit().await;
        }
        let opened = tokio::select! {
            opened = self.open_session(transmission, candidate, connector, &connection) => opened,
            () = transmission.fence.broken() => Err(SessionError::Fenced),
        };

        match opened {
            Ok(session) if self.is_us(candidate, &session) => {
                session.quit().await;
                HostReplies::for_own_cluster(candidate, recipients.len())
            }
            Ok(mut session) => {
                session.connection_counter = connection_counter;
                let outcome =
                    transaction::send(&mut session, client, mail, &recipients, &mut *body(), fence)
                        .await;
                if let Some(suspected_limit) = suspected_limit
                    && matches!(outcome.session_state, SessionState::Reusable | SessionState::Over)
                {
                    // `MAIL` was not deferred this time, so the old session had reached a limit.
                    self.pool.learn_limit(candidate.address, suspected_limit);
                }
                self.pool_or_quit_session(transmission, session, outcome).await
            }
            Err(error) => {
                let mut replies = HostReplies::without_session(&error, recipients.len());
                if matches!(error, SessionError::Tls(_))
                    && let Some(source) = candidate.demands.source()
                {
                    replies.name_tls_policy(source);
                }
                HostReplies { failure: Some(Box::new((connection, error))), ..replies }
            }
        }
    }

    /// Whether an MX host, or a host on port 25, greets as this cluster. On other ports, a route
    /// may lead back here on purpose, or to a filter that passes our greeting on.
    fn is_us(&self, host: &HostAddress, session: &Session) -> bool {
        if !host.is_mx && host.address.port() != SMTP_PORT {
            return false;
        }
        let Some(tag) = &self.own_greeting_tag else { return false };
        session.greeting.split(' ').any(|word| word == tag)
    }

    async fn pool_or_quit_session(
        &self,
        transmission: &Transmission<'_>,
        session: Session,
        outcome: transaction::TransactionOutcome,
    ) -> HostReplies {
        // A store gets the null sender in place of one that it cannot read, and so reports nothing.
        let has_sender =
            session.extensions.smtputf8 || ascii_address(&transmission.mail.sender).is_some();
        let sends_dsn = session.extensions.dsn && has_sender;
        let encryption = session.encryption.clone();
        let announced_max = session.extensions.limits.messages.unwrap_or(u32::MAX);
        let transactions_max =
            transmission.destination.client.connection_max_messages.min(announced_max);
        let session_to_quit = match outcome.session_state {
            SessionState::Reusable => self.pool.put(session, transactions_max),
            SessionState::Spent => Some(session),
            SessionState::Over | SessionState::Stale => None,
        };
        if let Some(session) = session_to_quit {
            session.quit().await;
        }
        HostReplies {
            answers: outcome.answers,
            next_transaction: outcome.next_transaction,
            sends_dsn,
            encryption,
            is_us: false,
            failure: None,
        }
    }

    /// Counts a session for a domain's TLS report, if the host is its MX or the domain itself.
    fn count_tls_session(
        &self,
        transmission: &Transmission<'_>,
        candidate: &HostAddress,
        connection: &ConnectionKey,
        opened: &Result<Session, SessionError>,
    ) {
        let Some(to) = transmission.recipients.first() else { return };
        let domain = AddrSpec::new(&to.address).domain();
        let domain = candidate.demands.gateway.as_deref().unwrap_or(domain);
        let is_public = candidate.is_mx || candidate.name.eq_ignore_ascii_case(domain);
        let fault = match opened {
            Ok(session) => session.tls_fault.as_ref(),
            Err(SessionError::Tls(why)) => Some(why),
            // Other errors say nothing about TLS.
            Err(_) => return,
        };
        if !is_public || connection.protocol != Protocol::Smtp || connection.tls == Tls::Never {
            return;
        }
        let dane = matches!(connection.trust, Trust::Records(..));
        let failure = fault.and_then(TlsResultType::of_session);
        if fault.is_some() && failure.is_none() {
            // The domain cannot help a fault of this node.
            return;
        }
        self.tls_sessions.count(domain, &candidate.name, dane, failure, self.clock.now());
    }

    /// Opens a new session, and records what that shows about the host's TLS and reachability.
    async fn open_session(
        &self,
        transmission: &Transmission<'_>,
        candidate: &HostAddress,
        connector: &dyn Connector,
        connection: &ConnectionKey,
    ) -> Result<Session, SessionError> {
        let remote =
            RemoteServer { connection, name: &candidate.name, token: None, tracer: &self.tracer };
        let tokens = self.tokens.as_ref();
        // Boxed, because most transactions reuse a session, and a TLS handshake needs much memory.
        let opening =
            Box::pin(open(connector, tokens, remote, &self.own_hostname, CONNECT_TIMEOUT));
        let opened = opening.await;
        self.count_tls_session(transmission, candidate, connection, &opened);
        if connection.exit.is_none() && opened.as_ref().err().is_none_or(has_answered) {
            self.note_reached((connection.from, candidate.address));
        }
        opened
    }

    /// Marks a host as down after a direct connection has failed, unless the host has answered or
    /// the fault is ours.
    fn note_failure(
        &self,
        transmission: &Transmission<'_>,
        host: &HostAddress,
        (connection, error): (ConnectionKey, SessionError),
    ) {
        let cause = error.cause();
        let is_our_fault = cause == Cause::NoRoute
            || matches!(error, SessionError::File(_) | SessionError::Fenced);
        if is_our_fault || has_answered(&error) {
            return;
        }
        let rule = (transmission.retry_rule)(DeliveryError { cause, mx: Some(host.is_mx) });
        let domain =
            transmission.recipients.first().map_or("", |to| AddrSpec::new(&to.address).domain());
        let target = ProbeTarget {
            name: host.name.clone(),
            connection,
            domain: domain.to_owned(),
            is_own: transmission.is_own,
        };
        self.down_hosts.mark_down(
            target,
            cause,
            rule.next(Duration::ZERO).unwrap_or(PROBE_PAUSE_MAX),
        );
    }
}

/// Returns the answer that a recipient keeps if no host is tried for it.
fn untried_answer() -> DeliveryAnswer {
    let why = "no host to deliver to".into();
    DeliveryAnswer::new(RecipientResult::Deferred { why, elsewhere: true, cause: Cause::Other })
}

fn is_without_route(answer: &RecipientResult) -> bool {
    matches!(answer, RecipientResult::Deferred { cause: Cause::NoRoute, .. })
}

/// Whether the host is up despite this error. Other mail may not need the TLS or login that failed.
const fn has_answered(error: &SessionError) -> bool {
    matches!(error, SessionError::Refused { .. } | SessionError::Tls(_) | SessionError::Auth { .. })
}
