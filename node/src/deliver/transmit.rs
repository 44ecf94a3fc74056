//! Sends one message to one destination: tries the hosts until each recipient has an answer.

use std::{sync::Arc, time::Duration};

use ppsw_mail::AddrSpec;
use ppsw_policy::{
    retry::{Cause, DeliveryError, RetryRule, Stage},
    route::{Destination, Protocol, Tls},
};
use ppsw_spool::{env::Clock, queue::QueuedMessage};

use super::destinations::{DestinationPermit, HostPermit, Permits};
use crate::{
    client::{
        connect::Connector,
        envelope::{Mail, Rcpt, RecipientResult, Sent},
        hosts::{Candidate, DownHosts, Tries, candidates},
        open::open,
        pool::Pool,
        session::{ConnectionKey, Remote, Session, SessionError},
        surplus::Further,
        tls::{Encryption, Trust},
        tls_failure::Failure,
        tokens::Tokens,
        traits::{BodySource, Fence},
        transaction::{self, After},
    },
    config::Sources,
    deliver::tls_reports::TlsSessions,
    observe::trace::Tracer,
    sys::limits::CONNECT_TIMEOUT,
};

/// Answers of one host in one transaction.
struct Heard {
    /// One for each recipient.
    answers: Vec<RecipientResult>,
    /// See [`transaction::Outcome`].
    further: Option<Further>,
    /// Whether the host sends notifications (DSN).
    notifies: bool,
    /// How the connection was encrypted.
    encryption: Encryption,
}

impl Heard {
    /// Returns the answers if there is no session.
    fn unopened(error: &SessionError, recipients: usize) -> Self {
        let answer = match error {
            SessionError::Fenced => RecipientResult::Fenced,
            _ => RecipientResult::Deferred {
                text: error.to_string(),
                elsewhere: true,
                cause: error.cause(),
            },
        };
        let answers = vec![answer; recipients];
        Self { answers, further: None, notifies: false, encryption: Encryption::default() }
    }
}

pub(crate) struct Transmitter {
    connector: Arc<dyn Connector>,
    clock: Arc<dyn Clock>,
    /// Host name of this node, for EHLO.
    name: String,
    pool: Pool,
    down: DownHosts,
    sources: Sources,
    tokens: Option<Tokens>,
    sessions: TlsSessions,
    tracer: Tracer,
}

/// The hosts to try, in order, with a permit for the first of them that may be asked now, if there
/// is one.
pub(crate) struct Hosts {
    candidates: Vec<Candidate>,
    permit: Option<HostPermit>,
}

/// One message for one destination, and everything that is needed to send it.
pub(crate) struct Transmission<'a> {
    pub(crate) destination: &'a Destination,
    pub(crate) permits: Permits<'a>,
    /// Personality through which the message arrived.
    pub(crate) personality: &'a str,
    /// Returns the rule for when to ask a host again that could not be reached.
    pub(crate) retry: &'a (dyn Fn(DeliveryError) -> RetryRule + Send + Sync),
    pub(crate) mail: &'a Mail,
    pub(crate) recipients: &'a [Rcpt],
    /// Opens the content of the message, again for each host.
    pub(crate) body: &'a (dyn Fn() -> Box<dyn BodySource> + Send + Sync),
    pub(crate) fence: &'a dyn Fence,
}

impl Transmitter {
    pub(crate) fn new(
        connector: Arc<dyn Connector>,
        clock: Arc<dyn Clock>,
        name: String,
        sources: Sources,
    ) -> Self {
        let (pool, down) = (Pool::new(Arc::clone(&clock)), DownHosts::new(Arc::clone(&clock)));
        Self {
            connector,
            clock,
            name,
            pool,
            down,
            sources,
            tokens: None,
            sessions: TlsSessions::default(),
            tracer: Tracer::default(),
        }
    }

    /// Shows its sessions to the watchers of `tracer`.
    pub(crate) fn watched(self, tracer: Tracer) -> Self {
        Self { tracer, ..self }
    }

    /// Counts its sessions there.
    pub(crate) fn counted(self, sessions: TlsSessions) -> Self {
        Self { sessions, ..self }
    }

    /// Authenticates with access tokens where a transport says so.
    pub(crate) fn with_tokens(self, tokens: Tokens) -> Self {
        Self { tokens: Some(tokens), ..self }
    }

    /// Orders the hosts of a destination for one message, and waits for a permit for the first that
    /// is not down.
    pub(crate) async fn hosts(&self, destination: &Destination, permits: Permits<'_>) -> Hosts {
        let candidates = candidates(&destination.hosts, destination.client.ip_family);
        let first = candidates.iter().find(|host| self.down.is_down(host.address).is_none());
        let permit = match first {
            Some(host) => permits.enter(host.address).await,
            None => None,
        };
        Hosts { candidates, permit }
    }

    /// Allows hosts to be asked again that could not be reached recently.
    pub(crate) fn forget_hosts(&self) {
        self.down.forget();
    }

    pub(crate) fn down_hosts(&self) -> &DownHosts {
        &self.down
    }

    /// Takes out sessions that were idle for too long. The caller ends them.
    pub(crate) fn expired(&self) -> Vec<Session> {
        self.pool.expired()
    }

    /// Takes out all idle sessions. The caller ends them.
    pub(crate) fn idle(&self) -> Vec<Session> {
        self.pool.drain()
    }

    /// Tries the hosts. Returns one answer for each recipient, in their order.
    pub(crate) async fn transmit(&self, what: &Transmission<'_>, hosts: Hosts) -> Vec<Sent> {
        let begin = self.clock.instant();
        let nobody = "no host to deliver to".to_owned();
        let untried = Sent::new(RecipientResult::Deferred {
            text: nobody,
            elsewhere: true,
            cause: Cause::Other,
        });
        let mut sent = vec![untried; what.recipients.len()];
        let mut tries = Tries::new(hosts.candidates.clone());
        let mut permit = hosts.permit;
        loop {
            let mut asked: Vec<usize> = (0..sent.len()).filter(|i| sent[*i].is_open()).collect();
            if asked.is_empty() {
                break;
            }
            let Some(candidate) = tries.next(|host| self.down.is_down(host.address).is_none())
            else {
                break;
            };
            if permit.as_ref().is_none_or(|permit| permit.address != candidate.address) {
                // Release the permits for the previous host before waiting for anything.
                drop(permit.take());
                permit = tokio::select! {
                    entered = what.permits.enter(candidate.address) => entered,
                    () = what.fence.broken() => None,
                };
            }
            // A host that accepts fewer recipients at once gets the message again for the others.
            let mut room = asked.len();
            while !asked.is_empty() {
                let later = asked.split_off(asked.len().min(room));
                what.fence.settled(&sent).await;
                let Heard { answers, further, notifies, encryption } =
                    self.transact(what, &candidate, &asked).await;
                if answers.iter().any(is_without_route) {
                    tries.give_back(&candidate);
                }
                let time = self.clock.instant().saturating_duration_since(begin);
                for (index, answer) in asked.iter().zip(answers) {
                    let host = Some(candidate.clone());
                    let encryption = encryption.clone();
                    let mx = Some(candidate.mx);
                    sent[*index] =
                        Sent { host, mx, time, notifies, encryption, ..Sent::new(answer) };
                }
                let Some(further) = further else { break };
                room = further.room.unwrap_or(room);
                let surplus = further.recipients.iter().filter_map(|at| asked.get(*at).copied());
                asked = surplus.chain(later).collect();
            }
        }
        for candidate in &hosts.candidates {
            if let Some((cause, left)) = self.down.is_down(candidate.address) {
                note_down(&mut sent, candidate, cause, left);
            }
        }
        sent.iter_mut().for_each(Sent::decide);
        sent
    }

    /// Runs one transaction with one host, for the recipients at the indexes `asked`.
    async fn transact(
        &self,
        what: &Transmission<'_>,
        candidate: &Candidate,
        asked: &[usize],
    ) -> Heard {
        let recipients: Vec<Rcpt> = asked.iter().map(|i| what.recipients[*i].clone()).collect();
        let name = what.destination.client.source.as_deref();
        let source = match self.sources.choose(name, what.personality, candidate.address.ip()) {
            Ok(source) => source,
            Err(error) => {
                let error =
                    SessionError::Connect { text: error.to_string(), cause: Cause::NoRoute };
                return Heard::unopened(&error, recipients.len());
            }
        };
        let from = source.map(|source| source.address);
        let mut line =
            match ConnectionKey::new(what.destination, candidate, from, &what.mail.sender) {
                Ok(line) => line,
                Err(error) => return Heard::unopened(&error.into(), recipients.len()),
            };
        if line.identity.helo_name.is_none() {
            line.identity.helo_name = source.and_then(|source| source.helo_name.clone());
        }
        // Number of transactions that a connection had carried when the host accepted no more over
        // it.
        let mut limit = None;
        if let Some(mut session) = self.pool.take(&line).await {
            let carried = session.transactions;
            let outcome = self.run(what, &mut session, &recipients).await;
            match outcome.after {
                _ if outcome.answers.iter().any(RecipientResult::is_rate_limited) => {
                    return self.end(what, session, outcome).await;
                }
                After::Stale => {}
                After::Spent => {
                    limit = Some(carried);
                    // The host may accept only one connection at a time.
                    session.quit().await;
                }
                After::Reusable | After::Over => return self.end(what, session, outcome).await,
            }
        }
        let counted = what.permits.connections.cloned();
        while let Some(session) = counted.as_ref().and_then(|counted| self.pool.surplus(counted)) {
            session.quit().await;
        }
        let opened = tokio::select! {
            opened = self.open(what, candidate, &line) => opened,
            () = what.fence.broken() => Err(SessionError::Fenced),
        };
        match opened {
            Ok(mut session) => {
                session.counted = counted;
                let outcome = self.run(what, &mut session, &recipients).await;
                if let Some(limit) = limit
                    && matches!(outcome.after, After::Reusable | After::Over)
                {
                    self.pool.learn_limit(candidate.address, limit);
                }
                self.end(what, session, outcome).await
            }
            Err(error) => Heard::unopened(&error, recipients.len()),
        }
    }

    async fn end(
        &self,
        what: &Transmission<'_>,
        session: Session,
        outcome: transaction::Outcome,
    ) -> Heard {
        let (notifies, encryption) = (session.extensions.dsn, session.encryption.clone());
        let announced = session.extensions.limits.messages.unwrap_or(u32::MAX);
        let most = what.destination.client.connection_max_messages.min(announced);
        let ended = match outcome.after {
            After::Reusable => self.pool.put(session, most),
            After::Spent => Some(session),
            After::Over | After::Stale => None,
        };
        if let Some(session) = ended {
            session.quit().await;
        }
        Heard { answers: outcome.answers, further: outcome.further, notifies, encryption }
    }

    async fn run(
        &self,
        what: &Transmission<'_>,
        session: &mut Session,
        recipients: &[Rcpt],
    ) -> transaction::Outcome {
        let mut body = (what.body)();
        let client = &what.destination.client;
        transaction::send(session, client, what.mail, recipients, body.as_mut(), what.fence).await
    }

    /// Counts a session for the reports to the recipients' domain.
    fn count(
        &self,
        what: &Transmission<'_>,
        candidate: &Candidate,
        line: &ConnectionKey,
        opened: &Result<Session, SessionError>,
    ) {
        let Some(to) = what.recipients.first() else { return };
        let domain = AddrSpec::new(&to.address).domain();
        let domain = candidate.demands.gateway.as_deref().unwrap_or(domain);
        let is_public = candidate.mx || candidate.name.eq_ignore_ascii_case(domain);
        let fault = match opened {
            Ok(session) => session.tls_fault.as_ref(),
            Err(SessionError::Tls(why)) => Some(why),
            // Not about TLS.
            Err(_) => return,
        };
        if is_public && line.protocol == Protocol::Smtp && line.tls != Tls::Never {
            let dane = matches!(line.trust, Trust::Records(..));
            let failure = match fault.map(Failure::of_session) {
                // The domain cannot help a fault of this node.
                Some(None) => return,
                failure => failure.flatten(),
            };
            self.sessions.count(domain, &candidate.name, dane, failure, self.clock.now());
        }
    }

    async fn open(
        &self,
        what: &Transmission<'_>,
        candidate: &Candidate,
        line: &ConnectionKey,
    ) -> Result<Session, SessionError> {
        let remote = Remote { line, name: &candidate.name, token: None, tracer: &self.tracer };
        let tokens = self.tokens.as_ref();
        let opened = open(&*self.connector, tokens, remote, &self.name, CONNECT_TIMEOUT).await;
        self.count(what, candidate, line, &opened);
        match &opened {
            Ok(_) => self.down.mark_up(candidate.address),
            // A host that answers is not down, even if it is busy or has no TLS, which others may
            // not need. Neither is a host to which only this machine has no route.
            Err(
                SessionError::Refused { .. }
                | SessionError::Tls(_)
                | SessionError::Auth(_)
                | SessionError::File(_)
                | SessionError::Fenced
                | SessionError::Connect { cause: Cause::NoRoute, .. },
            ) => {}
            Err(error) => {
                let cause = error.cause();
                let rule = (what.retry)(DeliveryError { cause, mx: Some(candidate.mx) });
                self.down.mark_down(candidate.address, cause, &rule);
            }
        }
        opened
    }
}

fn is_without_route(answer: &RecipientResult) -> bool {
    matches!(answer, RecipientResult::Deferred { cause: Cause::NoRoute, .. })
}

/// Tells the queue of the destination how its hosts have answered.
pub(super) fn teach(permit: &DestinationPermit, message: &QueuedMessage, sent: &[Sent]) {
    let throttling = sent.iter().find_map(|sent| match &sent.answer {
        RecipientResult::Deferred { text, cause: Cause::Throttled { to, .. }, .. } => {
            Some((text, to))
        }
        _ => None,
    });
    let is_delivered = |sent: &Sent| matches!(sent.answer, RecipientResult::Delivered(_));
    match throttling {
        // The host objects to this recipient or this message, which is no reason to slow down others again.
        Some((reply, Some(Stage::Rcpt | Stage::Data)))
            if message.recipients.iter().any(|attempt| attempt.last_error == *reply) => {}
        Some((reply, to)) => {
            if sent.iter().any(is_delivered) {
                permit.answered();
            }
            permit.throttled(reply, to.is_none());
        }
        None if is_unanswered(sent) => permit.unanswered(),
        None => permit.answered(),
    }
}

/// Whether nobody answered for the destination, because it is down or wants to be left alone. A
/// `4xx` to a recipient is an answer.
pub(crate) fn is_unanswered(sent: &[Sent]) -> bool {
    let unanswered = |sent: &Sent| match &sent.answer {
        RecipientResult::Deferred { cause, elsewhere: true, .. } => {
            !matches!(cause, Cause::Reply { .. })
        }
        _ => false,
    };
    sent.iter().all(unanswered)
}

/// Explains to recipients without a better answer why a host was left out, and for how long.
fn note_down(sent: &mut [Sent], candidate: &Candidate, cause: Cause, left: Duration) {
    for slot in sent.iter_mut().filter(|slot| slot.is_open() && slot.is_unheard()) {
        let text = format!(
            "retry time not reached for host {} [{}]: {cause}, asked again in {}",
            candidate.name,
            candidate.address.ip(),
            humantime::format_duration(Duration::from_secs(left.as_secs() + 1)),
        );
        slot.answer = RecipientResult::Deferred { text, elsewhere: true, cause };
        slot.mx = Some(candidate.mx);
    }
}
