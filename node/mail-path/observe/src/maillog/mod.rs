//! The mail log: `mainlog` in Exim's line format, for `exigrep` and `eximstats`, and the same
//! events as JSON lines in `events.jsonl`. `docs/reference/logs.md` describes all events.
//!
//! Each event has its own function and type, so only documented events can be logged. Logging never
//! blocks: events go through a bounded queue to one writer thread. Events that do not fit are
//! counted, and the count is logged.
//!
//! Callers describe an event with borrowed data, such as an [`ArrivalEvent`]. A method of
//! [`MailLog`] copies it into an owned type from the module `event`, and queues it. On the other
//! side, `writer` appends to the files, `line` formats the text for `mainlog`, and `rotation` keeps
//! the files within their size. `stdout` copies the lines to standard output. The traffic counters
//! are updated before an event is queued, so they stay correct even if its line is lost.
//!
//! The log does not use the appenders of `tracing`, because they rotate files only by time and
//! cannot write an event in two formats.

mod event;
mod line;
mod rotation;
mod stdout;
mod writer;

use std::{
    io,
    path::Path,
    sync::{Arc, atomic::Ordering},
    thread,
    time::Duration,
};

use compact_str::ToCompactString as _;
use metrics::counter;
use ppsw_base::{Clock, Envelope, MessageId, UnixMs};
use ppsw_interface::traffic::TrafficCounters;
use ppsw_mail::message::date::{self, Stamps};
use ppsw_policy::{ClientCertificate, Rewriting};
use ppsw_spool::queue::{EnvelopeView, Import};
use tokio::sync::mpsc;

use event::{AddressAttempt, Arrival, Delivery, Event, Operator, Record, Rejection};
use rotation::Share;
use stdout::StdoutCopy;
use writer::{Entry, LogFile, SharedState, Writer};

pub use event::{Accounts, Client};
pub use writer::Format;

use crate::otlp::{self, Spans};

/// Maximum number of events that wait for the writer, because a slow disk must not stop mail. The
/// 50,000 members of a mailing list cause as many events at once, each of half a kilobyte.
const LOG_QUEUE_MAX: usize = 65_536;

/// Extra slots in the writer's queue for the audit trail (the actions of the help desk and in the
/// console), so that a flood of mail cannot crowd it out.
const LOG_QUEUE_AUDIT_RESERVE: usize = 1_024;

/// Maximum number of recipients that are logged for an operator's action.
const LOG_ADDRESSES_MAX: usize = 50;

/// The mail log of a node. Clones share it.
#[derive(Clone)]
pub struct MailLog {
    node: u64,
    clock: Arc<dyn Clock>,
    events: mpsc::Sender<Entry>,
    shared: Arc<SharedState>,
    spans: Spans,
    traffic: TrafficCounters,
}

/// Handle of the writer thread.
#[derive(Debug)]
pub struct LogThread {
    thread: thread::JoinHandle<()>,
}

/// Result of an attempt for one address: the common part of `=>`, `**` and `==`.
///
/// These are the flags with which `mainlog` marks a delivery, a permanent failure and a deferral.
#[derive(Clone, Copy, Debug)]
pub struct AddressEvent<'a> {
    pub id: MessageId,
    /// The final address.
    pub address: &'a str,
    /// Addresses that led to it, beginning with the recipient. Empty if it is the recipient itself.
    pub parents: &'a [String],
    /// The original envelope sender, which is empty for a bounce.
    pub sender: &'a str,
    /// The sender that the next hop was given. It differs from `sender` after SRS, BATV or VERP.
    pub return_path: &'a str,
    /// Empty if routing failed.
    pub router: &'a str,
    pub transport: &'a str,
    /// Name and `address:port` of the host that answered.
    pub host: Option<(&'a str, &'a str)>,
    /// TLS version and cipher suite; empty without TLS.
    pub cipher: &'a str,
    /// How the host's certificate was verified: `no`, `yes` or `dane`.
    pub verified: &'a str,
    /// Reply of the host, or our own reason.
    pub text: &'a str,
    /// A router has discarded the message for this address.
    pub discarded: bool,
}

/// A message that was accepted, or created by this node.
#[derive(Clone, Copy, Debug)]
pub struct ArrivalEvent<'a> {
    pub id: MessageId,
    pub envelope: &'a Envelope,
    /// Size with the added header fields.
    pub size: u64,
    /// SASL mechanism.
    pub mechanism: Option<&'a str>,
    /// Certificate of the client.
    pub certificate: Option<&'a ClientCertificate>,
    /// The message that this bounce or warning is about.
    pub about: Option<MessageId>,
    /// Duration of the upload.
    pub elapsed: Duration,
    /// The part of `elapsed` that was spent committing the message to the queue.
    pub commit: Duration,
    /// Whether the message was accepted and then discarded.
    pub discarded: bool,
}

/// An operator's action on a message.
#[derive(Clone, Copy, Debug)]
pub struct OperatorEvent<'a> {
    pub id: MessageId,
    /// Name of the action, in the past tense.
    pub verb: &'static str,
    pub by: &'a str,
    /// Empty if not given.
    pub reason: &'a str,
    /// The recipients concerned; empty if it is the whole message.
    pub addresses: &'a [&'a str],
    /// New address of a redirection.
    pub to: Option<&'a str>,
}

/// A refusal during an SMTP session.
#[derive(Clone, Debug)]
pub struct RejectionEvent<'a> {
    pub peer: Client,
    /// `connect`, `helo`, `starttls`, `auth`, `mail`, `rcpt`, `predata` or `data`.
    pub stage: &'static str,
    pub sender: Option<&'a str>,
    pub recipient: Option<&'a str>,
    /// For a message, the recipients that were accepted before.
    pub recipients: Vec<String>,
    pub accounts: Accounts,
    /// Empty if the header has not arrived.
    pub message_id: &'a str,
    pub reply: &'a ppsw_mail::smtp::reply::Reply,
}

impl MailLog {
    /// Opens or creates the files in `dir`, and starts the writer. With `bytes_max`, the writer
    /// rotates the files, and keeps them within that size in total.
    ///
    /// # Errors
    /// The directory or the files cannot be created. It is not an error if the disk is full or
    /// fails.
    pub fn open(
        dir: &Path,
        bytes_max: Option<u64>,
        node: u64,
        clock: Arc<dyn Clock>,
    ) -> io::Result<(Self, LogThread)> {
        Self::open_with_stdout(dir, bytes_max, None, node, clock)
    }

    /// Like [`Self::open`], but also copies the lines of one format to standard output.
    ///
    /// # Errors
    /// Those of [`Self::open`].
    pub fn open_with_stdout(
        dir: &Path,
        bytes_max: Option<u64>,
        stdout: Option<Format>,
        node: u64,
        clock: Arc<dyn Clock>,
    ) -> io::Result<(Self, LogThread)> {
        std::fs::create_dir_all(dir)?;
        let [main_share, json_share, audit_share] =
            bytes_max.map_or([None; 3], |total| Share::divide(total).map(Some));
        let main = LogFile::open(&dir.join("mainlog"), main_share)?;
        let json = LogFile::open(&dir.join("events.jsonl"), json_share)?;

        let (sender, events) = mpsc::channel(LOG_QUEUE_MAX + LOG_QUEUE_AUDIT_RESERVE);
        let shared = Arc::new(SharedState::default());
        let writer = Writer {
            node,
            clock: Arc::clone(&clock),
            events,
            shared: Arc::clone(&shared),
            main,
            json,
            audit: LogFile::unopened(&dir.join("audit.jsonl"), audit_share),
            stdout: stdout.map(|format| StdoutCopy::start(format, node, &clock)).transpose()?,
            stamps: Stamps::default(),
        };
        let thread = thread::Builder::new().name("maillog".into()).spawn(move || writer.run())?;

        let spans = Spans::default();
        let traffic = TrafficCounters::default();
        Ok((Self { node, clock, events: sender, shared, spans, traffic }, LogThread { thread }))
    }

    /// Also gives arrivals and deliveries to a collector of traces.
    #[must_use]
    pub fn traced(self, spans: Spans) -> Self {
        Self { spans, ..self }
    }

    /// Returns the sink for the spans of deliveries. The log cannot derive them itself, because it
    /// sees single addresses rather than transactions.
    pub fn spans(&self) -> &Spans {
        &self.spans
    }

    /// Reopens the files before the next line (SIGHUP). Otherwise, the writer notices a renamed
    /// file within a second.
    pub fn reopen(&self) {
        self.shared.reopen.store(true, Ordering::Relaxed);
    }

    /// Ends the log. Earlier events are still written, later ones are not.
    pub async fn close(&self) {
        // The writer may have ended already.
        let _ = self.events.send(Entry::End).await;
    }

    /// Logs an arrival (`<=`).
    pub fn arrival(&self, arrival: &ArrivalEvent<'_>) {
        let envelope = arrival.envelope;
        self.spans.arrival(&otlp::Arrival {
            id: arrival.id,
            at: self.clock.now(),
            origin: &envelope.origin,
            recipients: envelope.recipients.len(),
            size: arrival.size,
            elapsed: arrival.elapsed,
            commit: arrival.commit,
            about: arrival.about,
        });
        // Bounces and the copies that a list sends out refer to another message in `about`. This
        // node has created them itself, so they must not count as mail accepted from clients.
        if arrival.about.is_none() {
            self.traffic.accepted(envelope);
        }
        if arrival.discarded {
            self.traffic.discarded(envelope.recipients.len() as u64);
        }
        self.enqueue(Event::Arrival(owned_arrival(arrival)));
    }

    /// Logs the arrival of a message from another cluster.
    pub fn imported(&self, id: MessageId, import: &Import) {
        let envelope = import.envelope();
        let arrival = ArrivalEvent {
            id,
            envelope,
            size: import.body_bytes() + envelope.prepend.len() as u64,
            mechanism: None,
            certificate: None,
            about: None,
            elapsed: Duration::ZERO,
            commit: Duration::ZERO,
            discarded: false,
        };
        let former_id = Some(import.former().to_string());
        self.enqueue(Event::Arrival(Arrival { former_id, ..owned_arrival(&arrival) }));
    }

    /// Logs that an address in an incoming message was rewritten.
    pub fn rewritten(&self, id: MessageId, rewriting: &Rewriting) {
        self.enqueue(Event::Rewriting {
            id: id.to_string(),
            old: rewriting.old.clone(),
            place: rewriting.place.to_string(),
            new: rewriting.new.clone(),
            rule: rewriting.rule,
        });
    }

    /// Logs a delivery: `=>`, or `->` if `further`, for further addresses of the same transaction.
    pub fn delivered(
        &self,
        event: &AddressEvent<'_>,
        further: bool,
        size: u64,
        queue_time: Duration,
        delivery_time: Duration,
    ) {
        self.traffic.delivered(event.address);
        if event.discarded {
            self.traffic.discarded(1);
        }
        self.enqueue(Event::Delivery(Delivery {
            attempt: owned_attempt(event, None),
            further,
            size,
            queue_seconds: queue_time.as_secs_f64(),
            delivery_seconds: delivery_time.as_secs_f64(),
        }));
    }

    /// Logs a permanent failure (`**`).
    pub fn failed(&self, event: &AddressEvent<'_>) {
        self.traffic.failed();
        self.enqueue(Event::Failure(owned_attempt(event, None)));
    }

    /// Like [`Self::failed`], for an address to which an application may not write.
    pub fn suppressed(&self, event: &AddressEvent<'_>) {
        self.traffic.failed();
        self.enqueue(Event::Failure(AddressAttempt {
            suppressed: true,
            ..owned_attempt(event, None)
        }));
    }

    /// Logs a deferral (`==`).
    pub fn deferred(&self, event: &AddressEvent<'_>, next_due: UnixMs) {
        self.traffic.deferred();
        self.enqueue(Event::Deferral(owned_attempt(event, Some(next_due))));
    }

    /// Logs the answer of a host that was tried, when another host has decided the result.
    ///
    /// For example, the first MX host may answer 451 before the second accepts the message. The
    /// line for the delivery names only the second host, so this event preserves the first one's
    /// reply.
    pub fn host_answer(&self, event: &AddressEvent<'_>) {
        self.enqueue(Event::HostAnswer(owned_attempt(event, None)));
    }

    /// Logs that all recipients of a message are finished (`Completed`).
    pub fn completed(&self, id: MessageId, queue_time: Duration) {
        let id = id.to_compact_string();
        self.enqueue(Event::Completion { id, queue_seconds: queue_time.as_secs_f64() });
    }

    /// Logs that a bounce was dropped.
    pub fn bounce_dropped(&self, id: MessageId, age: Duration) {
        self.enqueue(Event::BounceDropped { id: id.to_string(), age_seconds: age.as_secs_f64() });
    }

    /// Logs an operator's action on a message.
    pub fn operated(&self, event: &OperatorEvent<'_>) {
        let shown = event.addresses.iter().take(LOG_ADDRESSES_MAX);
        self.enqueue(Event::Operator(Operator {
            id: event.id.to_string(),
            verb: event.verb,
            by: event.by.to_owned(),
            reason: event.reason.to_owned(),
            addresses: shown.map(|address| (*address).to_owned()).collect(),
            to: event.to.map(str::to_owned),
        }));
    }

    /// Logs that the author of an outgoing copy was replaced, or why a requested change was not
    /// made.
    pub fn change(&self, id: MessageId, text: String) {
        self.enqueue(Event::Change { id: id.to_string(), text });
    }

    /// Logs that the outcome of an attempt could not be recorded in the queue.
    ///
    /// The queue may then still list recipients who already have the message. This line explains
    /// the duplicates that another attempt would send them.
    pub fn outcome_lost(&self, id: MessageId, why: &str) {
        self.enqueue(Event::OutcomeLost { id: id.to_string(), text: why.to_owned() });
    }

    /// Logs that a command, message or connection was refused.
    pub fn rejected(&self, event: RejectionEvent<'_>) {
        self.shared.rejections.fetch_add(1, Ordering::Relaxed);
        self.traffic.refused(event.stage, event.reply);
        self.enqueue(Event::Rejection(Rejection {
            peer: event.peer,
            stage: event.stage,
            sender: event.sender.map(str::to_owned),
            recipient: event.recipient.map(str::to_owned),
            recipients: event.recipients,
            accounts: event.accounts,
            message_id: event.message_id.to_owned(),
            text: event.reply.summary(),
            permanent: event.reply.code() >= 500,
            soft_bounce: event.reply.is_softened(),
            rule_line: event.reply.rule().map(|rule| rule.line),
            rule_text: event.reply.rule().map(|rule| rule.text.to_string()),
        }));
    }

    /// Logs a wrong password.
    pub fn authentication_failed(&self, peer: Client, mechanism: &str, user: &str) {
        let mechanism = mechanism.to_owned();
        let user = user.to_owned();
        self.enqueue(Event::AuthenticationFailure { peer, mechanism, user });
    }

    /// Logs that the client violated the protocol, and got `reply`.
    pub fn protocol_error(&self, peer: Client, reply: &str) {
        self.enqueue(Event::ProtocolError { peer, text: reply.to_owned() });
    }

    /// Logs that a session ended without QUIT.
    pub fn connection_lost(&self, peer: Client, why: &str, in_transaction: bool) {
        self.enqueue(Event::ConnectionLost { peer, text: why.to_owned(), in_transaction });
    }

    /// Logs that a connection was refused before an SMTP session began.
    pub fn connection_refused(&self, client: &str, server: &str, why: &str) {
        let client = client.to_owned();
        let server = server.to_owned();
        self.enqueue(Event::ConnectionRefused { client, server, text: why.to_owned() });
    }

    /// Logs the text of a rule's `log` modifier.
    pub fn note(&self, peer: Client, text: &str) {
        self.enqueue(Event::Note { peer, text: text.to_owned() });
    }

    /// Logs a search or an action of the help desk.
    pub fn help_desk(&self, by: &str, text: &str) {
        self.enqueue(Event::Helpdesk { by: by.to_owned(), text: text.to_owned() });
    }

    /// Logs an action in the console.
    pub fn console(&self, by: &str, text: &str) {
        self.enqueue(Event::Console { by: by.to_owned(), text: text.to_owned() });
    }

    /// Logs a change that a user has made on their own pages.
    pub fn account(&self, user: &str, text: &str) {
        self.enqueue(Event::Account { user: user.to_owned(), text: text.to_owned() });
    }

    /// Returns the number of refusals that were logged since the start.
    pub fn rejections(&self) -> u64 {
        self.shared.rejections.load(Ordering::Relaxed)
    }

    /// Returns the counts of the events that concern mail.
    pub const fn traffic(&self) -> &TrafficCounters {
        &self.traffic
    }

    /// Queues an event for the writer, or counts it as lost. Only audit events may use the reserve.
    fn enqueue(&self, event: Event) {
        // `capacity` is the number of slots that are free now, not the size of the channel.
        let has_room = self.events.capacity() > LOG_QUEUE_AUDIT_RESERVE || event.is_audited();
        let record = Record { time: self.clock.now(), event };
        if !has_room || self.events.try_send(Entry::Event(record)).is_err() {
            self.shared.lost.fetch_add(1, Ordering::Relaxed);
            counter!("ppsw_maillog_lost_total").increment(1);
        }
    }
}

impl std::fmt::Debug for MailLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MailLog").field("node", &self.node).finish_non_exhaustive()
    }
}

impl LogThread {
    /// Waits until everything is written. Call [`MailLog::close`] or drop all [`MailLog`]s before.
    /// Blocks.
    pub fn join(self) {
        // Ignore errors: a panic of the writer has ended the process already.
        let _ = self.thread.join();
    }
}

/// Copies an arrival for the writer thread.
fn owned_arrival(arrival: &ArrivalEvent<'_>) -> Arrival {
    let envelope = arrival.envelope;
    let view = EnvelopeView::from(envelope);
    Arrival {
        id: arrival.id.to_compact_string(),
        sender: envelope.sender.as_str().into(),
        recipients: envelope.recipients.iter().map(|r| r.address.clone()).collect(),
        given: view.given_addresses().map(str::to_owned).collect(),
        replaced: envelope.replaced.iter().map(|r| r.address.clone()).collect(),
        accounts: Accounts::new(
            view.logged_accounts(),
            &envelope.sender_owner,
            &envelope.user_owner,
        ),
        size: arrival.size,
        peer: Client::from_envelope(envelope),
        mechanism: arrival.mechanism.unwrap_or_default().to_owned(),
        certificate: arrival.certificate.map(|certificate| certificate.subject.clone()),
        certificate_verified: arrival
            .certificate
            .map(|certificate| certificate.verification_error.is_none()),
        message_id: envelope.message_id_field.clone(),
        about: arrival.about.map(|id| id.to_string()),
        former_id: None,
        receive_seconds: arrival.elapsed.as_secs_f64(),
        discarded: arrival.discarded,
        held_as_spam: envelope.quarantine.as_ref().is_some_and(|quarantine| quarantine.is_spam),
    }
}

/// Copies an attempt for the writer thread. Only a deferral has a `next_due`.
fn owned_attempt(event: &AddressEvent<'_>, next_due: Option<UnixMs>) -> AddressAttempt {
    let (host, host_address) = event.host.unwrap_or_default();
    AddressAttempt {
        id: event.id.to_compact_string(),
        address: event.address.into(),
        parents: event.parents.to_vec(),
        sender: event.sender.into(),
        return_path: event.return_path.into(),
        router: event.router.into(),
        transport: event.transport.into(),
        host: host.into(),
        host_address: host_address.into(),
        tls: event.cipher.to_owned(),
        tls_verified: event.verified.into(),
        text: event.text.to_owned(),
        next_due: next_due.map(date::rfc3339),
        discarded: event.discarded,
        suppressed: false,
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests look at the files")]
mod tests {
    use ppsw_base::{Recipient, SystemClock};

    use super::*;

    fn arrival(log: &MailLog, counter: u64) {
        let id = MessageId { second: 1_795_464_000, counter, node: 1 };
        let recipients = vec![Recipient { address: "x@y".into(), ..Recipient::default() }];
        let envelope = Envelope { recipients, ..Envelope::default() };
        log.arrival(&ArrivalEvent {
            id,
            envelope: &envelope,
            size: 10,
            mechanism: None,
            certificate: None,
            about: None,
            elapsed: Duration::ZERO,
            commit: Duration::ZERO,
            discarded: false,
        });
    }

    #[test]
    fn full_disk_loses_only_log_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let lines =
            |name: &str| std::fs::read_to_string(path(name)).unwrap_or_default().lines().count();
        let wait = |what: &str, done: &dyn Fn() -> bool| {
            for _ in 0..1000 {
                if done() {
                    return;
                }
                thread::sleep(Duration::from_millis(10));
            }
            panic!("{what}");
        };
        std::os::unix::fs::symlink("/dev/full", path("mainlog")).unwrap();
        let (log, thread) = MailLog::open(dir.path(), None, 7, Arc::new(SystemClock)).unwrap();
        arrival(&log, 1);
        wait("the other file", &|| lines("events.jsonl") == 1);
        std::fs::remove_file(path("mainlog")).unwrap();
        log.reopen();
        arrival(&log, 2);
        wait("the disk that has space again", &|| lines("mainlog") == 1);
        drop(log);
        thread.join();
        assert_eq!(lines("events.jsonl"), 2);
    }

    #[test]
    fn help_desk_has_a_file_of_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        let (log, thread) = MailLog::open(dir.path(), None, 7, Arc::new(SystemClock)).unwrap();
        arrival(&log, 1);
        log.help_desk("hal", "looked at the user uma");
        drop(log);
        thread.join();
        assert!(read("audit.jsonl").contains("looked at the user uma"));
        assert!(read("audit.jsonl").lines().eq(read("events.jsonl").lines().skip(1)));
    }

    #[test]
    fn full_queue_still_takes_the_audit_trail() {
        let (events, _unread) = mpsc::channel(LOG_QUEUE_AUDIT_RESERVE + 10);
        let clock = Arc::new(SystemClock);
        let shared = Arc::default();
        let spans = Spans::default();
        let log =
            MailLog { traffic: TrafficCounters::default(), node: 7, clock, events, shared, spans };
        (0..2_000).for_each(|counter| arrival(&log, counter));
        log.help_desk("hal", "looked at the user uma");
        assert_eq!(log.shared.lost.load(Ordering::Relaxed), 1_990);
    }

    #[test]
    fn events_reach_both_files_and_follow_a_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap_or_default();
        let wait = |name: &str, lines: usize| {
            for _ in 0..500 {
                if read(name).lines().count() >= lines {
                    return;
                }
                thread::sleep(Duration::from_millis(10));
            }
            panic!("{name} has not {lines} lines: {}", read(name));
        };
        let (log, thread) = MailLog::open(dir.path(), None, 7, Arc::new(SystemClock)).unwrap();
        arrival(&log, 1);
        wait("events.jsonl", 1);
        std::fs::rename(dir.path().join("mainlog"), dir.path().join("mainlog.1")).unwrap();
        log.reopen();
        arrival(&log, 2);
        drop(log);
        thread.join();
        assert_eq!(read("mainlog.1").lines().count(), 1);
        assert_eq!(read("mainlog").lines().count(), 1);
        let events = read("events.jsonl");
        let last: serde_json::Value = serde_json::from_str(events.lines().last().unwrap()).unwrap();
        assert_eq!(last["event"], "arrival");
        assert_eq!(last["node"], 7);
        assert_eq!(last["recipients"][0], "x@y");
        let id = last["id"].as_str().unwrap();
        assert!(read("mainlog").contains(&format!(" {id} <= <> P= S=10 for x@y")));
    }
}
