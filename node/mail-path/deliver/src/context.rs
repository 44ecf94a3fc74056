//! State that all attempts of a node share, and the log lines that they write.
//!
//! The node supplies [`DeliveryDeps`] when it creates the deliverer. [`DeliveryContext`] adds the
//! state that delivery builds up itself, such as idle connections and the queues of destinations.
//! To judge its answers, an attempt takes an [`AttemptContext`] from it, which is about one message
//! at one moment.

use std::{
    collections::{BTreeSet, HashSet},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use metrics::counter;
use ppsw_base::{Clock, MessageId, MutexExt as _, SenderKind, UnixMs};
use ppsw_client::{connect::Connector, tokens::Tokens};
use ppsw_config::Sources;
use ppsw_interface::{ActiveRules, flow::FlowRecords, lock_text};
use ppsw_mail::{
    AddrSpec,
    message::{
        HeaderScan,
        bounce::{RETURNED_HEADER_BYTES_MAX, wants_warning},
    },
};
use ppsw_observe::{
    maillog::{AddressEvent, ArrivalEvent, MailLog, OperatorEvent},
    otlp,
    trace::Tracer,
};
use ppsw_sign_and_verify::provenance::kind_of;
use ppsw_sign_and_verify::sign::Keys;
use ppsw_spool::queue::{
    AddressStatus, AttemptOutcome, BodyReader, Created, QueuedMessage, Replica,
};
use ppsw_sys::load::Load;
use tracing::warn;

use super::{
    attempt::{
        loops::LoopGuard,
        outages::Outages,
        plan::Address,
        result::{AddressResult, AttemptContext},
    },
    reports::{
        dsn::{NoMessageId, RequestedReport, ReturnedMessage, return_limit},
        events::is_suppressed,
        tls::TlsSessions,
        waiting::other_late_results,
    },
    scheduling::destinations::DestinationQueues,
    traits::{self, Routing},
    transports::smtp::Transmitter,
};

/// Returns `Some` if a majority of the nodes has confirmed this node's wall clock. See
/// `Plane::confirmed_clock` for the number.
pub type ConfirmedClock = Arc<dyn Fn() -> Option<u64> + Send + Sync>;

/// Returns the standing rules that apply now. These are lasting orders of operators, such as to
/// hold certain mail or to suspend a destination.
pub type ActiveRulesSource = Arc<dyn Fn() -> Arc<ActiveRules> + Send + Sync>;

/// Everything that a deliverer depends on.
#[derive(Clone)]
pub struct DeliveryDeps {
    /// Host name of this node, for EHLO and for reports.
    pub own_hostname: String,
    pub queues: Arc<dyn traits::Queues>,
    pub router: Arc<dyn traits::Router>,
    pub connector: Arc<dyn Connector>,
    /// Sends delivery results to the new leader of a partition that has moved.
    pub forward: Arc<dyn ppsw_interface::Forward>,
    pub clock: Arc<dyn Clock>,
    pub log: MailLog,
    /// Counts what becomes of the mail at each step, such as a next hop.
    pub flow: FlowRecords,
    /// Asks a next hop whether it would also refuse other mail.
    pub callouts: Arc<dyn ppsw_policy::Callouts>,
    pub programs: Programs,
    /// The local addresses from which transports can connect.
    pub source_addresses: Sources,
    pub load: Arc<Load>,
    pub active_rules: ActiveRulesSource,
    pub confirmed_clock: ConfirmedClock,
    /// Tells whether this node may schedule mail by its wall clock.
    pub may_use_clock: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Tells whether this node has to lead a partition because its home node has a fault.
    pub stands_in_for: Arc<dyn Fn(ppsw_base::PartitionId) -> bool + Send + Sync>,
    pub loops: LoopGuard,
    /// Lets content filters return the messages that they were given.
    pub reinjection_tickets: ppsw_soft_state::tickets::Tickets,
    /// Keys that sign mail.
    pub dkim_keys: Keys,
    /// Counts sessions with other mail servers.
    pub tls_sessions: TlsSessions,
    pub received_reports: ppsw_soft_state::received::ReceivedReports,
    /// Fetches access tokens.
    pub oauth_tokens: Tokens,
    /// Shows sessions to operators.
    pub tracer: Tracer,
    pub list_processor: Arc<dyn traits::ListProgram>,
    pub applications: Arc<dyn traits::ApplicationProgram>,
}

impl std::fmt::Debug for DeliveryDeps {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DeliveryDeps").field("name", &self.own_hostname).finish_non_exhaustive()
    }
}

/// Facts about the node that programs of `pipe` transports need.
#[derive(Clone, Debug)]
pub struct Programs {
    /// Name of this node.
    pub host: String,
    /// Directory for the unnamed files in which programs get their messages.
    pub input_dir: std::path::PathBuf,
    /// Address at which programs can submit mail.
    pub local_smtp: Option<std::net::SocketAddr>,
    /// The node belongs to a demo, whose sandbox a program could leave.
    pub is_confined: bool,
}

/// State that all attempts of a node share.
pub(crate) struct DeliveryContext {
    pub(crate) deps: DeliveryDeps,
    pub(crate) transmitter: Transmitter,
    pub(crate) destinations: Arc<DestinationQueues>,
    /// Numbers of the standing rules that may keep mail waiting here. They are compared with the
    /// active rules to notice that one has ended, so that its mail can be woken.
    pub(crate) suspending_rules: Mutex<BTreeSet<u64>>,
    /// The revisions of the grace periods under which mail was deferred here. That mail is woken
    /// when they are no longer current.
    pub(crate) grace_revisions: Mutex<BTreeSet<u64>>,
    /// The canonical names of the users whose locks keep mail waiting here.
    pub(crate) locked_users: Mutex<BTreeSet<String>>,
    /// This node is stopping. It no longer sends the final dot that ends a message's data in SMTP,
    /// after which a delivery could not be taken back.
    pub(crate) is_stopping: AtomicBool,
    pub(crate) logged_deliveries: LoggedDeliveries,
    pub(crate) outages: Outages,
    pub(crate) hop_memory: crate::attempt::hop_memory::HopMemory,
    pub(crate) lost_bounces: crate::reports::lost_bounces::LostBounces,
    /// Counts the changes of routes and suspensions. An attempt notes the value when it starts. If
    /// the value changes, the mail may be waiting for the wrong destination, and is routed again.
    pub(crate) route_generation: AtomicU64,
}

impl DeliveryContext {
    pub(crate) fn route_generation(&self) -> u64 {
        self.route_generation.load(Ordering::Relaxed)
    }

    pub(crate) fn advance_route_generation(&self) {
        self.route_generation.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether attempts may begin in a partition. This needs a usable clock, because retries would
    /// otherwise be scheduled for the wrong time.
    pub(crate) fn may_deliver(&self, replica: &Replica) -> bool {
        replica.may_deliver() && (self.deps.may_use_clock)()
    }

    pub(crate) fn attempt_context<'a>(
        &'a self,
        message: &'a QueuedMessage,
        routing: &'a dyn Routing,
    ) -> AttemptContext<'a> {
        let now = self.deps.clock.now();
        let knows_age = (self.deps.confirmed_clock)().is_some();
        AttemptContext {
            message,
            routing,
            now,
            knows_age,
            outage_end: self.outages.last_end(),
            active_rules: &*self.deps.active_rules,
            stands_in_for: &*self.deps.stands_in_for,
            own_hostname: &self.deps.own_hostname,
        }
    }

    /// Notes our own reports that have been refused for one of our senders.
    fn note_lost_bounces(&self, attempted: &AttemptContext<'_>, results: &[AddressResult]) {
        let message = attempted.message;
        if !attempted.is_bounce() || kind_of(&message.envelope) != SenderKind::Notice {
            return;
        }
        let Some(sender) = message.envelope.recipients.first() else { return };
        let address = AddrSpec::new(&sender.address);
        // A summary that fails must not cause the next one.
        if address.local().eq_ignore_ascii_case("postmaster")
            || !attempted.routing.is_own_domain(&address.canonical_domain())
        {
            return;
        }
        // A refused bounce stays queued for a while, so it counts as deferred.
        let refused = results.iter().find(|result| match &result.verdict {
            AddressStatus::Deferred { .. } => {
                result.reason.status().is_some_and(|it| it.is_permanent())
            }
            verdict => *verdict == AddressStatus::Failed,
        });
        if let Some(result) = refused {
            self.lost_bounces.note(&sender.address, message.id, &result.text);
        }
    }

    /// Logs one line for each address.
    pub(crate) fn log(&self, attempted: &AttemptContext<'_>, results: &[AddressResult]) {
        let message = attempted.message;
        let log = &self.deps.log;
        // The replies of other hosts that have been logged. Addresses often share them.
        let mut logged_host_replies = HashSet::new();
        self.note_losses(message, results);
        self.note_lost_bounces(attempted, results);
        for result in results {
            let was_logged_early = self.logged_deliveries.take(message.id, &result.address);
            if was_logged_early {
                continue;
            }

            let peer = result.host.as_ref().map(|h| (h.name.as_str(), h.address.to_string()));
            let event = AddressEvent {
                id: message.id,
                address: &result.address.rcpt.address,
                parents: &result.address.parents,
                sender: &message.envelope.sender,
                return_path: result.address.sender(),
                router: &result.router,
                transport: &result.transport,
                host: peer.as_ref().map(|(name, address)| (*name, address.as_str())),
                cipher: &result.encryption.cipher,
                verified: result.encryption.verified,
                text: &result.text,
                discarded: result.is_discarded,
            };

            for (host, text) in &result.other_host_replies {
                if !logged_host_replies.insert((host.address, text)) {
                    continue;
                }
                let address = host.address.to_string();
                log.host_answer(&AddressEvent {
                    host: Some((&host.name, &address)),
                    text,
                    cipher: "",
                    verified: "",
                    ..event
                });
            }

            match result.verdict {
                AddressStatus::Delivered => log.delivered(
                    &event,
                    result.shares_transaction,
                    message.size,
                    attempted.age(),
                    result.duration,
                ),
                AddressStatus::Failed if is_suppressed(result) => log.suppressed(&event),
                AddressStatus::Failed => {
                    log.failed(&event);
                    if attempted.is_kept_bounce() {
                        log.bounce_dropped(message.id, attempted.age());
                    }
                }
                AddressStatus::Deferred { next_due } => log.deferred(&event, next_due),
            }
        }
    }

    /// Gives a delivery to the collector of traces.
    pub(crate) fn trace(&self, message: &QueuedMessage, results: &[AddressResult]) {
        // A delivery that was stopped before the end of its data has no results.
        let Some(first) = results.first() else { return };
        let failed = results.iter().find(|result| result.verdict != AddressStatus::Delivered);
        let host = results.iter().find_map(|result| result.host.as_ref());
        let to = first.address.rcpt.address.as_str();
        self.deps.log.spans().delivery(&otlp::Delivery {
            id: message.id,
            at: self.deps.clock.now(),
            elapsed: results.iter().map(|result| result.duration).max().unwrap_or_default(),
            domain: AddrSpec::new(to).domain(),
            recipients: results.len(),
            router: &first.router,
            transport: &first.transport,
            host: host.map(|host| (host.name.as_str(), host.address)),
            error: failed.map(|result| result.status.to_string()),
        });
    }

    /// Adds the events that the results require to their outcome, if an application has sent the message.
    pub(crate) fn add_events(
        &self,
        replica: &Replica,
        attempted: &AttemptContext<'_>,
        results: &[AddressResult],
        outcome: &mut AttemptOutcome,
    ) -> Result<(), NoMessageId> {
        match attempted
            .message
            .envelope
            .submission()
            .and_then(|_| replica.get(attempted.message.id))
        {
            Some(current) => {
                attempted.attach_events(&current, results, &*self.deps.applications, outcome)
            }
            None => Ok(()),
        }
    }

    /// Adds the reports and events that the results require to their outcome.
    pub(crate) async fn add_reports(
        &self,
        replica: &Arc<Replica>,
        attempted: &AttemptContext<'_>,
        results: &[AddressResult],
        outcome: &mut AttemptOutcome,
    ) -> Result<(), NoMessageId> {
        self.add_events(replica, attempted, results, outcome)?;
        let mut requested = attempted.reports(results);
        if requested.is_empty() {
            return Ok(());
        }
        let original = self.read_for_report(replica, attempted.message, attempted.routing).await;
        if requested.iter().any(RequestedReport::is_warning) && wants_warning(&original.first_bytes)
        {
            // Boxed, so that the future of every attempt does not grow.
            let others =
                Box::pin(other_late_results(attempted.message, attempted.routing, results)).await;
            requested = attempted.reports(&[results, &others].concat());
        }
        attempted.attach_reports(outcome, requested, &original, &|| self.deps.queues.new_id())
    }

    /// Logs the arrival of each message that was made from another one.
    pub(crate) fn log_created(&self, about: MessageId, created: &[Created]) {
        for created in created {
            let id = created.id;
            let envelope = &created.envelope;
            let size = created.size();
            // Count only reports as bounces. Mail from lists has its own protocol, and a copy that
            // is released from quarantine keeps the client of its original.
            if envelope.origin.protocol != ppsw_list_rules::PROTOCOL
                && envelope.origin.client.is_empty()
                && envelope.application.is_none()
            {
                counter!("ppsw_bounces_total").increment(1);
            }
            self.deps.log.arrival(&ArrivalEvent {
                id,
                envelope,
                size,
                mechanism: None,
                certificate: None,
                about: Some(about),
                elapsed: Duration::ZERO,
                commit: Duration::ZERO,
                discarded: false,
            });
            if let Some(quarantine) = &envelope.quarantine {
                self.deps.log.operated(&OperatorEvent {
                    id,
                    verb: "held",
                    by: "list",
                    reason: &quarantine.reason,
                    addresses: &[],
                    to: None,
                });
            }
        }
    }

    /// Reads as much of a message as a report can return. If that fails, the report goes without
    /// it, which is better than no report.
    async fn read_for_report(
        &self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        routing: &dyn Routing,
    ) -> ReturnedMessage {
        let path = routing.return_path(&message.envelope).await;
        let limit = return_limit(routing.options());
        let mut original = ReturnedMessage { first_bytes: Vec::new(), is_whole: false, path };
        let mut body = BodyReader::new(Arc::clone(replica), message);
        let mut header = HeaderScan::default();
        loop {
            let bytes_read = original.first_bytes.len();
            let has_header = header.end(&original.first_bytes).is_some()
                || bytes_read > RETURNED_HEADER_BYTES_MAX;
            // A report returns the whole message if it fits into `limit`, and otherwise at most the
            // header. So reading can stop once the message is known to be too large, but not before
            // the end of the header, which has a higher limit of its own.
            if has_header && bytes_read > limit {
                return original;
            }
            match body.next().await {
                Ok(Some(chunk)) => original.first_bytes.extend_from_slice(&chunk),
                Ok(None) => return ReturnedMessage { is_whole: true, ..original },
                Err(error) => {
                    warn!(id = %message.id, "cannot read the original message, so the DSN omits it: {error}");
                    return original;
                }
            }
        }
    }

    /// Returns why mail of this user waits, and until when, if the user is locked.
    ///
    /// `user` is empty for mail that was sent without logging in. The time is `None` if the lock
    /// lasts until somebody lifts it.
    pub(crate) fn user_lock(&self, user: &str) -> Option<(String, Option<UnixMs>)> {
        if user.is_empty() {
            return None;
        }
        let active_rules = (self.deps.active_rules)();
        let now = self.deps.clock.now();
        let lock = active_rules.locks.of_person(user, || self.synonyms(user), now)?;
        let until = if lock.until_ms > 0 { Some(UnixMs(lock.until_ms)) } else { None };
        Some((lock_text(lock), until))
    }

    /// Returns the names that mean the same person as `user`.
    pub(crate) fn synonyms(&self, user: &str) -> Vec<String> {
        let Some(configuration) = self.deps.router.current().configuration() else {
            return Vec::new();
        };
        configuration.synonyms(user)
    }

    /// Locks the numbers of the standing rules that keep mail waiting here.
    pub(crate) fn suspending_rules(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.suspending_rules.locked()
    }

    /// Locks the names of the users whose locks keep mail waiting here.
    pub(crate) fn locked_users(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.locked_users.locked()
    }
}

/// How an attempt ended, as far as the scheduler must know. If its rounds end differently, the
/// variant that comes last here wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AttemptEnd {
    /// Recorded, or nothing to record.
    Done,
    /// The message waits for a slot at one of its destinations.
    Waiting,
    /// Something went wrong that an immediate repetition would not cure, so the scheduler leaves
    /// the message alone for a minute.
    Postponed,
}

/// Addresses (by message and key) whose delivery was logged before their attempt ended.
///
/// A delivery is recorded and logged early if it went to a mailing list, or if another SMTP
/// transaction with the same destination follows. The attempt's later results contain that address
/// again, and this set keeps it from getting a second line in the mail log.
#[derive(Default)]
pub(crate) struct LoggedDeliveries(Mutex<HashSet<(MessageId, String)>>);

impl LoggedDeliveries {
    pub(crate) fn lock(&self) -> MutexGuard<'_, HashSet<(MessageId, String)>> {
        self.0.locked()
    }

    /// Removes an address, and returns whether its delivery was already logged.
    pub(crate) fn take(&self, message: MessageId, address: &Address) -> bool {
        let mut logged = self.lock();
        !logged.is_empty() && logged.remove(&(message, address.key.clone()))
    }

    /// Removes all addresses of a message, because its attempt has ended.
    pub(crate) fn forget(&self, message: MessageId) {
        self.lock().retain(|(id, _)| *id != message);
    }
}
