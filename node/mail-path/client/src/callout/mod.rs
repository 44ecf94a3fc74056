//! Callouts: asks the hosts that an address leads to whether they would accept mail for it, without
//! sending any.
//!
//! A call-forward checks a recipient, a call-back a sender (sections 3.6 and 3.7 of Finch's paper,
//! see README.md). `cache` keeps the answers. `permits` limits how many sessions ask a host at
//! once, and how often a stranger's host is asked: otherwise anybody could aim our questions at a
//! third party by sending us forged senders.
//!
//! A callout that the cache cannot answer goes through `ask_hosts`, which tries the destination's
//! IP addresses in turn. For each, `ask_host` finds or opens a session, and `dialogue` sends `MAIL`
//! and `RCPT`. The first acceptance or refusal is the answer, and a deferral leads to the next
//! address.

mod cache;
mod dialogue;
mod permits;
#[cfg(test)]
mod tests;

use std::{io, path::Path, sync::Arc, time::Duration};

use async_trait::async_trait;
use cache::{Cache, Key};
use dialogue::{CalloutError, CalloutReply, Envelope};
use metrics::counter;
use permits::{Permit, Permits};
use ppsw_base::Clock;
use ppsw_filter::PolicyServices;
use ppsw_interface::{DestinationAction, parts::Hints};
use ppsw_observe::trace::Tracer;
use ppsw_policy::{
    Answer, CalloutRequest, Callouts, PolicyService, ServiceAnswer, dns::Dns,
    limits::MESSAGES_PER_CONNECTION_MAX, retry::Cause, route::Destination,
};
use ppsw_proto::control as pb;
use ppsw_soft_state::cache::{Persistent, Record};
use ppsw_sys::{files, limits::IDLE_CONNECTION_TIME};
use tokio::time::{sleep, timeout};

use crate::{
    commands::is_sendable,
    connect::Connector,
    down::DownHosts,
    hosts::{AddressPicker, HostAddress, host_addresses},
    open::open,
    pool::SessionPool,
    race::{RacedConnector, Rival, race},
    secured::TlsPolicySources,
    session::{ConnectionKey, OpenLimits, RemoteServer, Session, SessionError, quit_all},
    sts::StsPolicies,
    tokens::Tokens,
};

/// How long callouts avoid a host that one of them could not reach, because a client waits for each
/// callout.
const CALLOUT_HOST_DOWN_TIME: Duration = Duration::from_secs(10);

/// The address needs `SMTPUTF8`, which no host of its destination offers.
struct NoUtf8Host {
    last_host: String,
}

/// Result of asking one host.
enum HostOutcome {
    Reply(CalloutReply),
    /// It does not accept UTF-8 addresses, so it cannot be asked about this one.
    WithoutUtf8,
    /// This machine has no route to it. The text says why.
    NoRoute(String),
}

impl HostOutcome {
    fn deferral(host: &HostAddress, why: &str) -> Self {
        Self::Reply(CalloutReply::Later(format!("{}: {why}", host.name)))
    }
}

/// The address that a callout asks next.
struct ChosenAddress {
    host: HostAddress,
    /// Has the result of connecting, if the address was chosen by a race.
    raced: Option<RacedConnector>,
    /// The permission to ask it, or why there is none.
    permit: Result<Permit, &'static str>,
}

/// Makes callouts over SMTP.
pub struct CalloutClient {
    connector: Arc<dyn Connector>,
    clock: Arc<dyn Clock>,
    /// Host name of this node, for EHLO.
    own_hostname: String,
    cache: Cache,
    permits: Permits,
    pool: SessionPool,
    down_hosts: DownHosts,
    tracer: Tracer,
    /// The sources of DANE records and MTA-STS policies. Without them, neither is applied.
    sts: Option<(Arc<dyn Dns>, StsPolicies)>,
    tokens: Option<Tokens>,
    services: PolicyServices,
}

impl std::fmt::Debug for CalloutClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Caller").field("name", &self.own_hostname).finish_non_exhaustive()
    }
}

impl Persistent for CalloutClient {
    fn name(&self) -> &'static str {
        "callouts"
    }

    fn dump(&self, clock: &dyn Clock) -> Vec<Record> {
        self.cache.dump(clock.now())
    }

    fn load(&self, records: Vec<Record>, clock: &dyn Clock) {
        self.cache.load(records, clock.now());
    }
}

#[async_trait]
impl Callouts for CalloutClient {
    async fn ask_service(&self, service: &PolicyService, request: &str) -> ServiceAnswer {
        self.services.ask(service, request).await
    }

    async fn ask(&self, request: CalloutRequest<'_>) -> Answer {
        // A destination without hosts, such as a program, has no server that could be asked.
        if request.destination.hosts.is_empty() {
            return Answer::Yes;
        }
        if !is_sendable(request.address) || !is_sendable(request.reverse_path) {
            return Answer::No("the address cannot be written in SMTP".to_owned());
        }

        let key = Key::new(request.address, request.reverse_path);
        if !request.options.no_cache
            && let Some(reply) = self.cache.get(&key, self.clock.now())
        {
            let answer = reply.into_answer(request.address);
            count_callout(&answer, true);
            return answer;
        }

        let command_timeout = request.options.command_timeout;
        let maxwait = request.options.maxwait.unwrap_or(command_timeout * 4);
        // Boxed, so that answers from the cache do not pay for the size of this future.
        let reply = match timeout(maxwait, Box::pin(self.ask_hosts(&request))).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(NoUtf8Host { last_host })) => {
                let answer = answer_without_smtputf8(&last_host, request.calls_back);
                count_callout(&answer, false);
                return answer;
            }
            Err(_) => {
                let text = format!("no host answered a callout within {} s", maxwait.as_secs());
                CalloutReply::Later(text)
            }
        };
        if !request.options.no_cache {
            self.cache.insert(&key, &reply, self.clock.now());
        }
        let answer = reply.into_answer(request.address);
        count_callout(&answer, false);
        answer
    }
}

impl Hints for CalloutClient {
    fn list_or_clear_hints(&self, name: &str, action: DestinationAction) -> Vec<pb::Remembered> {
        self.cache.list_or_clear_hints(name, action, self.clock.now())
    }
}

impl CalloutClient {
    pub fn new(connector: Arc<dyn Connector>, clock: Arc<dyn Clock>, name: String) -> Self {
        Self {
            own_hostname: name,
            cache: Cache::default(),
            permits: Permits::new(Arc::clone(&clock)),
            pool: SessionPool::new(Arc::clone(&clock)),
            down_hosts: DownHosts::new(Arc::clone(&clock)),
            services: PolicyServices::new(Arc::clone(&connector) as _),
            connector,
            clock,
            tracer: Tracer::default(),
            sts: None,
            tokens: None,
        }
    }

    /// Imports the answers from the cache file of an earlier version, and removes the file.
    pub fn take_file(&self, path: &Path) {
        match self.cache.import_legacy_file(path, self.clock.now()) {
            Ok(known) => tracing::debug!(known, "imported the callout cache of an earlier version"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) => tracing::warn!(path = %path.display(), %error,
                "cannot read the callout cache of an earlier version"),
        }
        if let Err(error) = files::remove(path) {
            tracing::warn!(path = %path.display(), %error, "cannot remove an obsolete file");
        }
    }

    /// Shows its sessions to the watchers of `tracer`.
    #[must_use]
    pub fn with_tracer(self, tracer: Tracer) -> Self {
        Self { tracer, ..self }
    }

    /// Obeys what other domains publish about TLS, as deliveries do: DANE and MTA-STS.
    #[must_use]
    pub fn with_sts(self, dns: Arc<dyn Dns>, sts: StsPolicies) -> Self {
        Self { sts: Some((dns, sts)), ..self }
    }

    /// Authenticates with access tokens where a transport says so.
    pub fn with_tokens(self, tokens: Tokens) -> Self {
        Self { tokens: Some(tokens), ..self }
    }

    /// Ends idle sessions. Never returns.
    pub async fn close_idle_sessions(&self) {
        loop {
            sleep(IDLE_CONNECTION_TIME).await;
            quit_all(self.pool.take_expired()).await;
        }
    }

    /// Returns the hosts that a delivery would use, or the reason why there are none.
    async fn permitted_hosts(
        &self,
        request: &CalloutRequest<'_>,
    ) -> Result<Box<Destination>, String> {
        let address = request.address.to_owned();
        let to = request.destination.clone();
        let Some((dns, sts)) = self.sts.clone() else { return Ok(Box::new(to)) };
        // The fetch of a policy must outlive a callout that gives up. Otherwise its result would
        // never be known, and a slow web server would make every callout time out.
        let secured = tokio::spawn(async move {
            TlsPolicySources { dns: &*dns, sts: &sts }.apply_tls_policy(address, to).await
        });
        secured.await.map_err(|error| error.to_string())?
    }

    /// Asks host after host, until one gives an answer.
    async fn ask_hosts(&self, request: &CalloutRequest<'_>) -> Result<CalloutReply, NoUtf8Host> {
        let destination = match self.permitted_hosts(request).await {
            Ok(destination) => destination,
            Err(why) => return Ok(CalloutReply::Later(why)),
        };

        let request = &CalloutRequest { destination: &destination, ..*request };
        let hosts = host_addresses(&destination.hosts, destination.client.ip_family);
        let mut picker = AddressPicker::new(hosts.clone());
        let mut last_deferral = None;
        let mut host_without_utf8 = None;
        while let Some(first) = picker.next(|host| self.is_up(host)) {
            let ChosenAddress { host, raced, permit } =
                self.choose_address(request, first, &mut picker).await;
            let connector: &dyn Connector = match &raced {
                Some(raced) => raced,
                None => &*self.connector,
            };
            let outcome = match permit {
                Ok(_permit) => self.ask_host(request, &host, connector).await,
                Err(why) => HostOutcome::deferral(&host, why),
            };
            match outcome {
                HostOutcome::Reply(CalloutReply::Later(why)) => last_deferral = Some(why),
                HostOutcome::Reply(reply) => return Ok(reply),
                HostOutcome::WithoutUtf8 => host_without_utf8 = Some(host.name),
                HostOutcome::NoRoute(why) => {
                    // Only a limited number of addresses are tried. One to which this machine has
                    // no route, for example for lack of IPv6, does not count against that limit.
                    picker.give_back(&host);
                    last_deferral = Some(why);
                }
            }
        }

        // The lack of SMTPUTF8 is final only if no host has deferred and none is down, because such
        // a host might take the address later.
        if let Some(name) = host_without_utf8
            && last_deferral.is_none()
            && hosts.iter().all(|host| self.is_up(host))
        {
            return Err(NoUtf8Host { last_host: name });
        }
        let why = last_deferral.unwrap_or_else(|| "no host could be reached".to_owned());
        Ok(CalloutReply::Later(why))
    }

    fn is_up(&self, host: &HostAddress) -> bool {
        self.down_hosts.is_down(host.address).is_none()
    }

    /// Chooses between `first` and its rival, an address of the other IP family.
    ///
    /// An address with an idle session is preferred. Otherwise, both race to connect ("Happy
    /// Eyeballs"), so that a broken IPv6 or IPv4 path does not use up the callout's time. There is
    /// no race if `first` gets no permit, or if the transport has another node connect (`via`).
    async fn choose_address(
        &self,
        request: &CalloutRequest<'_>,
        first: HostAddress,
        picker: &mut AddressPicker,
    ) -> ChosenAddress {
        let permit = self.permits.take(first.address.ip(), request.calls_back).await;
        let is_direct = request.destination.client.via.is_none();
        let may_race = permit.is_ok() && is_direct && !self.pool.has_idle_session(first.address);
        let hosts = picker.rivals(&first, |host| self.is_up(host));
        if !may_race || hosts.is_empty() {
            return ChosenAddress { host: first, raced: None, permit };
        }

        let limit = request.options.connect_timeout.unwrap_or(request.options.command_timeout);
        // The source addresses are left to the system.
        let rivals = Vec::from_iter(hosts.iter().map(|host| Rival {
            ends: (None, host.address),
            has_idle_session: self.pool.has_idle_session(host.address),
        }));
        let raced = race(&self.connector, (None, first.address), &rivals, limit).await;
        let winner =
            hosts.into_iter().find(|it| it.address == raced.to && it.address != first.address);
        let raced = Some(raced);
        let Some(rival) = winner else { return ChosenAddress { host: first, raced, permit } };

        // The rival has won, so its permit replaces that of `first`.
        drop(permit);
        picker.swap_with(first, &rival);
        let permit = self.permits.take(rival.address.ip(), request.calls_back).await;
        ChosenAddress { host: rival, raced, permit }
    }

    /// Asks one host over an idle session, or over a new one if that gives no answer. A host that
    /// cannot be reached is marked as down.
    async fn ask_host(
        &self,
        request: &CalloutRequest<'_>,
        host: &HostAddress,
        connector: &dyn Connector,
    ) -> HostOutcome {
        let envelope = Envelope {
            reverse_path: request.reverse_path,
            address: request.address,
            tries_random_address: request.options.random,
            command_timeout: request.options.command_timeout,
        };
        let destination = request.destination;
        let sender = request.reverse_path;
        let connection = match ConnectionKey::new(connector, destination, host, None, sender) {
            Ok(connection) => connection,
            Err(error) => return HostOutcome::deferral(host, &error.to_string()),
        };

        // If a reused session defers `MAIL` but a new one answers, the host probably limits the
        // transactions per session. This is how many the reused session had carried.
        let mut transaction_limit = None;
        if let Some(session) = self.pool.take(&connection).await {
            let earlier_transactions = session.transaction_count;
            match self.run_dialogue(session, &envelope).await {
                Ok(reply) => return HostOutcome::Reply(reply),
                Err(CalloutError::Utf8Unsupported) => return HostOutcome::WithoutUtf8,
                Err(CalloutError::MailDeferred(_)) => {
                    transaction_limit = Some(earlier_transactions);
                }
                // The host may have closed it while it was idle, and TLS may work in a new session.
                Err(CalloutError::Session(_) | CalloutError::TlsDemanded(_)) => {}
            }
        }

        let connect = request.options.connect_timeout.unwrap_or(request.options.command_timeout);
        let remote = RemoteServer {
            connection: &connection,
            name: &host.name,
            token: None,
            tracer: &self.tracer,
        };
        let total_timeout = connect + request.options.command_timeout;
        // Opportunistic TLS gets only half of the time. If the handshake hangs, the rest is left
        // for a second connection in plaintext.
        let limits = OpenLimits { connect, optional_tls: total_timeout / 2 };
        let opening = open(connector, self.tokens.as_ref(), remote, &self.own_hostname, limits);
        let session = match timeout(total_timeout, opening).await {
            Ok(Ok(session)) => session,
            Ok(Err(error)) => return self.handle_open_error(host, &error),
            Err(_) => {
                self.down_hosts.mark_down_for(host.address, Cause::Timeout, CALLOUT_HOST_DOWN_TIME);
                return HostOutcome::deferral(host, "no greeting in time");
            }
        };

        self.down_hosts.mark_up(host.address);
        match self.run_dialogue(session, &envelope).await {
            Ok(reply) => {
                if let Some(transaction_limit) = transaction_limit {
                    self.pool.learn_limit(host.address, transaction_limit);
                }
                HostOutcome::Reply(reply)
            }
            Err(CalloutError::Utf8Unsupported) => HostOutcome::WithoutUtf8,
            Err(CalloutError::MailDeferred(why)) => HostOutcome::Reply(CalloutReply::Later(why)),
            Err(CalloutError::TlsDemanded(why)) => HostOutcome::deferral(host, &why),
            Err(CalloutError::Session(error)) => HostOutcome::deferral(host, &error.to_string()),
        }
    }

    /// Returns the outcome of a session that did not open. Marks an unreachable host as down.
    fn handle_open_error(&self, host: &HostAddress, error: &SessionError) -> HostOutcome {
        match error {
            // A host that refuses the session has said nothing about the address. One that fails
            // the TLS that this domain demands, or this login, may still serve other domains.
            SessionError::Refused { .. }
            | SessionError::Tls(_)
            | SessionError::Auth { .. }
            | SessionError::File(_) => HostOutcome::deferral(host, &error.to_string()),
            _ if error.cause() == Cause::NoRoute => {
                HostOutcome::NoRoute(format!("{}: {error}", host.name))
            }
            _ => {
                self.down_hosts.mark_down_for(host.address, error.cause(), CALLOUT_HOST_DOWN_TIME);
                HostOutcome::deferral(host, &error.to_string())
            }
        }
    }

    /// Asks about the address, and then returns the session to the pool or ends it.
    async fn run_dialogue(
        &self,
        mut session: Session,
        envelope: &Envelope<'_>,
    ) -> Result<CalloutReply, CalloutError> {
        let reply = dialogue::verify_address(&mut session, envelope).await;
        // `put` returns a session that the pool does not keep, which may be an older one. A broken
        // session is dropped without `QUIT`.
        let session_to_quit = match &reply {
            Ok(_) => {
                let is_reusable = dialogue::reset(&mut session, envelope.command_timeout).await;
                if is_reusable { self.pool.put(session, MESSAGES_PER_CONNECTION_MAX) } else { None }
            }
            Err(CalloutError::Utf8Unsupported) => {
                self.pool.put(session, MESSAGES_PER_CONNECTION_MAX)
            }
            // The caller may open a new session next. End this one properly first, because the host
            // may accept only one connection at a time.
            Err(CalloutError::MailDeferred(_) | CalloutError::TlsDemanded(_)) => Some(session),
            Err(CalloutError::Session(_)) => None,
        };
        if let Some(session) = session_to_quit {
            session.quit().await;
        }
        reply
    }
}

/// Answer about an address that needs SMTPUTF8, if no host offers it. This says nothing against a
/// sender, but mail to such a recipient would bounce.
fn answer_without_smtputf8(host: &str, calls_back: bool) -> Answer {
    if calls_back {
        return Answer::Yes;
    }
    Answer::No(format!("The mail server {host} does not offer SMTPUTF8, which the addresses need"))
}

fn count_callout(answer: &Answer, cached: bool) {
    let result = match answer {
        Answer::Yes => "yes",
        Answer::No(_) => "no",
        Answer::Later(_) => "later",
    };
    let cached = if cached { "yes" } else { "no" };
    counter!("ppsw_callouts_total", "result" => result, "cached" => cached).increment(1);
}

impl CalloutReply {
    fn into_answer(self, address: &str) -> Answer {
        match self {
            // `Anything` means that the host accepts every local part, and `NotFrom` that it
            // refuses all mail from the sender that the callout used.
            Self::Yes | Self::Anything => Answer::Yes,
            Self::No(text) | Self::NotFrom(text) => {
                Answer::No(format!("Callout verification failed:\n{text}"))
            }
            Self::Later(why) => {
                Answer::Later(format!("Could not complete the callout for <{address}>: {why}"))
            }
        }
    }
}
