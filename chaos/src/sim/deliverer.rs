//! The deliverer of one node. Like ppswd, it checks the lease before each attempt and before each
//! final dot, and records the outcome through the current leader.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use ppsw_base::{
    ApplicationMail, Clock as _, Envelope, EventKind, MessageId, NodeId, PartitionId, Reason,
    Recipient, UnixMs,
};
use ppsw_spool::{
    group::ProposeError,
    log::LogError,
    queue::{
        AddressOutcome, AddressStatus, Announcement, AttemptOutcome, Created, Partition,
        QueuedMessage, RecipientEntry, RecordError, Turn,
    },
};
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{sleep, timeout},
};
use turmoil::net::TcpStream;

use super::{
    client::{PREPEND, SENDER},
    lists,
    network::{host, listen},
    world::{Process, now, pause},
};
use crate::{
    checker::{Delivery, Item, body_hash},
    traffic,
};

/// The port on which a node receives the outcomes that others forward.
const OUTCOME_PORT: u16 = 2591;

// The following values are similar to those of ppswd.

/// The time between two checks of the queue.
const POLL: Duration = Duration::from_millis(10);
/// The limit on concurrent delivery attempts.
const ATTEMPTS_MAX: usize = 20;
/// How long one try to record an outcome may take.
const RECORD_DEADLINE: Duration = Duration::from_secs(5);
/// The pause before the next try.
const RECORD_PAUSE: Duration = Duration::from_millis(100);
/// How often a node tries to forward an outcome to the leader.
const FORWARD_TRIES_MAX: u32 = 20;

/// The answer of a sink.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Reply {
    /// `250` after the final dot.
    Taken,
    /// `451`. The next attempt is due at this time, in milliseconds.
    Later(u64),
    /// `550`.
    Refused,
    /// The sink accepted the message, but the connection was closed before the answer. The next
    /// attempt is due at this time, in milliseconds.
    Cut(u64),
}

impl Reply {
    /// Whether the recipient needs no further attempt.
    fn is_final(self) -> bool {
        matches!(self, Self::Taken | Self::Refused)
    }

    fn event_kind(self) -> EventKind {
        match self {
            Self::Taken => EventKind::Delivered,
            Self::Refused => EventKind::Bounced,
            Self::Later(_) | Self::Cut(_) => EventKind::Delayed,
        }
    }

    /// Converts the reply to the result that the queue records for a recipient.
    fn result_for(self, recipient: u32) -> AddressOutcome {
        let verdict = match self {
            Self::Taken => AddressStatus::Delivered,
            Self::Refused => AddressStatus::Failed,
            Self::Later(at) | Self::Cut(at) => AddressStatus::Deferred { next_due: UnixMs(at) },
        };
        AddressOutcome {
            recipient,
            address: format!("r{recipient}@sink.example"),
            verdict,
            text: "simulated".to_owned(),
            obstacle: None,
            reason: Reason::Other,
            host: String::new(),
            began: None,
            has_siblings: false,
        }
    }
}

/// The outcome of one attempt, in the form in which nodes forward it.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct AttemptReport {
    partition: PartitionId,
    message: String,
    replies: Vec<(u32, Reply)>,
    /// Id and text of each bounce.
    bounces: Vec<(String, String)>,
    /// Id and text of the event for each reply, if an application has sent the message.
    events: Vec<(String, String)>,
}

impl AttemptReport {
    /// Returns the numbers of the recipients that need no further attempt.
    fn finished(&self) -> Vec<u32> {
        self.replies
            .iter()
            .filter(|(_, reply)| reply.is_final())
            .map(|(number, _)| *number)
            .collect()
    }

    /// Converts this to the form that the queue records. Returns `None` if an id is malformed.
    fn outcome(&self) -> Option<AttemptOutcome> {
        let bounces = self.bounces.iter().map(|(id, text)| bounce(id, text));
        let events =
            self.events.iter().zip(&self.replies).map(|((id, text), (recipient, reply))| {
                let mut event = bounce(id, text)?;
                event.envelope.application = Some(Box::new(ApplicationMail::Event(String::new())));
                event.announces =
                    Some(Announcement { recipient: *recipient, kind: reply.event_kind() });
                Some(event)
            });
        Some(AttemptOutcome {
            message: self.message.parse().ok()?,
            results: self.replies.iter().map(|(number, reply)| reply.result_for(*number)).collect(),
            finished: self.finished(),
            creates: bounces.chain(events).collect::<Option<_>>()?,
            warned: false,
            partial: false,
            obsolete: Vec::new(),
        })
    }
}

fn bounce(id: &str, text: &str) -> Option<Created> {
    let sender = Recipient { address: SENDER.to_owned(), ..Recipient::default() };
    let envelope = Envelope { recipients: vec![sender], ..Envelope::default() };
    Some(Created::new(id.parse().ok()?, envelope, Bytes::from(text.to_owned())))
}

/// Delivers due messages as long as the process lives.
pub(crate) async fn run(process: Process) {
    loop {
        sleep(POLL).await;
        for partition in process.spool.partitions() {
            if !partition.may_deliver() {
                continue;
            }
            let free = ATTEMPTS_MAX.saturating_sub(process.in_flight().len());
            for turn in [Turn::First, Turn::Again] {
                for lent in partition.lend(process.clock.now(), turn, free) {
                    start(&process, &partition, lent);
                }
            }
        }
    }
}

/// Starts an attempt for a message that the spool has lent, and gives the message back afterwards.
fn start(process: &Process, partition: &Partition, id: MessageId) {
    let Some(message) = partition.get(id) else { return };
    let key = (partition.id(), id);
    // After a change of leader, a message is lent again while its attempt may still run.
    if !process.in_flight().insert(key) {
        partition.give_back(id);
        return;
    }
    let process = process.clone();
    let partition = partition.clone();
    tokio::spawn(async move {
        attempt(&process, &partition, &message).await;
        process.in_flight().remove(&key);
        partition.give_back(id);
    });
}

/// Makes one attempt, from the connection to the recorded outcome.
async fn attempt(process: &Process, partition: &Partition, message: &Arc<QueuedMessage>) {
    pause(1..20).await;
    if !partition.may_deliver() {
        return;
    }
    let bytes = match read(partition, message).await {
        Ok(bytes) => bytes,
        Err(error) => {
            let is_deliverable = partition.get(message.id).is_some() && partition.may_deliver();
            let is_excused = match error {
                LogError::DamagedEntry { .. } => process.world.has_damage,
                _ => matches!(error, LogError::Disk(_)),
            };
            if is_deliverable && !is_excused {
                let text = format!("message {} cannot be read: {error}", message.id);
                process.world.ledger.violation(now(), &text);
            }
            return;
        }
    };

    // Like ppswd, mark the attempt first, then hold the SMTP dialogue, and then check the lease.
    if !partition.begin(message.id).await {
        return;
    }
    if lists::process(process, partition, message, &bytes).await.is_none() {
        return;
    }

    // With faults, the lease matters most when a dialogue takes longer than an election.
    let is_short = process.world.sinks_accept || process.world.has_damage;
    let (one_in, slow) = if is_short { (50, 200..1500) } else { (10, 200..5000) };
    pause(if rand::rng().random_ratio(1, one_in) { slow } else { 1..30 }).await;

    // Also give up if a former leader has recorded an outcome meanwhile. In ppswd this ends the
    // transaction too, and the next attempt delivers to the remaining recipients.
    let unchanged = partition
        .get(message.id)
        .is_some_and(|current| open_flags(&current) == open_flags(message));
    if !unchanged || !partition.may_deliver() {
        return;
    }
    let Some(report) = dot(process, partition, message, &bytes) else { return };
    pause(1..15).await;
    record(process, partition, &report).await;
}

/// Returns for each recipient whether it still awaits delivery.
fn open_flags(message: &QueuedMessage) -> Vec<bool> {
    message.recipients.iter().map(RecipientEntry::is_open).collect()
}

async fn read(partition: &Partition, message: &QueuedMessage) -> Result<Vec<u8>, LogError> {
    let mut reader = partition.body(message);
    let mut bytes = Vec::new();
    while let Some(chunk) = reader.next().await? {
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// Sends the final dot to the sink and returns the answers. This takes no simulated time.
fn dot(
    process: &Process,
    partition: &Partition,
    message: &QueuedMessage,
    bytes: &[u8],
) -> Option<AttemptReport> {
    let ledger = &process.world.ledger;
    let open: Vec<u32> = (0..)
        .zip(&message.recipients)
        .filter(|(_, attempt)| attempt.is_open())
        .map(|(number, _)| number)
        .collect();
    let status = partition.group().status();
    let led_term = if status.leader == Some(process.node) { Some(status.term) } else { None };
    ledger.dot(now(), process.node, partition.id(), message.id, &open, led_term);

    let mut report = AttemptReport {
        partition: partition.id(),
        message: message.id.to_string(),
        replies: Vec::new(),
        bounces: Vec::new(),
        events: Vec::new(),
    };
    let added_header = if message.envelope.sender.is_empty() { "" } else { PREPEND };
    let Some(body) = bytes.strip_prefix(added_header.as_bytes()) else {
        ledger.stranger(format!("{} without its added header", message.id));
        return None;
    };
    let content = Content::parse(body);
    for (number, attempt) in (0..).zip(&message.recipients).filter(|(_, to)| to.is_open()) {
        let recipient = traffic::recipient(&attempt.recipient.address).unwrap_or(u16::MAX);
        let reply = match content {
            // Its copy is queued already.
            _ if lists::is_list(attempt) => Reply::Taken,
            // Bounces are always accepted.
            Some(Content::Bounce(item)) => {
                ledger.bounced(now(), item);
                Reply::Taken
            }
            Some(Content::Event(item, kind)) => {
                ledger.applications(|seen| seen.event(item, kind, message.id));
                if kind == EventKind::Bounced {
                    ledger.bounced(now(), item);
                }
                Reply::Taken
            }
            Some(Content::Message(text)) => {
                let item = Item { message: text, recipient };
                // Nothing copies ordinary mail, and the cost of a message is counted with it.
                if message.envelope.sender != SENDER {
                    ledger.carried(item, message.id);
                }
                sink(process, item, body)
            }
            None => {
                ledger.stranger(format!("{} has content that nobody sent", message.id));
                Reply::Taken
            }
        };
        if message.envelope.submission().is_some()
            && let Some(Content::Message(text)) = content
        {
            // Unlike ppswd, this also proposes the events that were made before. The queue must drop them.
            ledger.applications(|seen| seen.message(text, message.id));
            let event = format!("event {text} {recipient} {}\r\n", reply.event_kind() as u32);
            report.events.push((process.spool.new_id()?.to_string(), event));
        } else if reply == Reply::Refused
            && let Some(Content::Message(text)) = content
        {
            let id = process.spool.new_id()?;
            report.bounces.push((id.to_string(), format!("bounce {text} {recipient}\r\n")));
        }
        report.replies.push((number, reply));
    }
    Some(report)
}

/// Chooses the sink's answer for one recipient.
fn sink(process: &Process, item: Item, body: &[u8]) -> Reply {
    let wait = rand::rng().random_range(500..if process.world.has_damage { 4_000 } else { 15_000 });
    let later = process.clock.now().plus(Duration::from_millis(wait)).0;
    let reply = match rand::rng().random_range(0..100) {
        _ if process.world.sinks_accept || process.world.is_calm() => Reply::Taken,
        0..12 => Reply::Later(later),
        12..14 => Reply::Refused,
        14..16 => Reply::Cut(later),
        _ => Reply::Taken,
    };
    if matches!(reply, Reply::Taken | Reply::Cut(_)) {
        let answered = if reply == Reply::Taken { Some(now()) } else { None };
        let delivery = Delivery { body: body_hash(body), dot: now(), answered };
        process.world.ledger.delivered(now(), item, delivery);
    }
    reply
}

/// The content of a message, as a sink recognises it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Content {
    Message(u64),
    Bounce(Item),
    Event(Item, EventKind),
}

impl Content {
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        let end = body.iter().position(|byte| *byte == b'\r')?;
        let line = std::str::from_utf8(body.get(..end)?).ok()?;
        let mut words = line.split(' ');
        match words.next()? {
            "message" => Some(Self::Message(words.next()?.parse().ok()?)),
            "bounce" => {
                let message = words.next()?.parse().ok()?;
                let recipient = words.next()?.parse().ok()?;
                Some(Self::Bounce(Item { message, recipient }))
            }
            "event" => {
                let item = Item {
                    message: words.next()?.parse().ok()?,
                    recipient: words.next()?.parse().ok()?,
                };
                Some(Self::Event(item, EventKind::read(words.next()?.parse().ok()?)?))
            }
            _ => None,
        }
    }
}

/// Records the outcome of an attempt, here or through the node that leads by now.
async fn record(process: &Process, partition: &Partition, report: &AttemptReport) {
    let Some(outcome) = report.outcome() else { return };
    let ledger = &process.world.ledger;
    let mut forwards = 0;
    loop {
        match partition.record(outcome.clone(), RECORD_DEADLINE).await {
            Ok(()) => return ledger.recorded(now(), outcome.message, &report.finished()),
            Err(RecordError::Propose(ProposeError::Timeout(_))) => {}
            Err(RecordError::Propose(ProposeError::NotLeader { leader })) => {
                let leader = leader.filter(|leader| *leader != process.node);
                if let Some(leader) = leader
                    && matches!(
                        timeout(RECORD_DEADLINE, forward(leader, report)).await,
                        Ok(Ok(true))
                    )
                {
                    ledger.forwarded();
                    return ledger.recorded(now(), outcome.message, &report.finished());
                }
                forwards += 1;
                if forwards == FORWARD_TRIES_MAX {
                    return;
                }
            }
            Err(RecordError::Propose(_)) => return,
            Err(error @ RecordError::Refused(_)) => {
                return ledger.violation(now(), &format!("{}: {error}", outcome.message));
            }
        }
        sleep(RECORD_PAUSE).await;
    }
}

/// Asks another node to record an outcome. Returns whether it did.
async fn forward(node: NodeId, report: &AttemptReport) -> io::Result<bool> {
    let mut stream = TcpStream::connect((host(node), OUTCOME_PORT)).await?;
    let bytes = serde_json::to_vec(report)?;
    stream.write_u32(u32::try_from(bytes.len()).unwrap_or(u32::MAX)).await?;
    stream.write_all(&bytes).await?;
    Ok(stream.read_u8().await? == 1)
}

/// Receives outcomes that other nodes forward.
pub(crate) async fn serve(process: Process) {
    let Ok(listener) = listen(OUTCOME_PORT).await else { return };
    while let Ok((stream, _)) = listener.accept().await {
        let process = process.clone();
        tokio::spawn(async move {
            // After an error, the other node tries again or gives up.
            let _ = receive_outcome(&process, stream).await;
        });
    }
}

/// Records one forwarded outcome, and answers whether that has worked.
async fn receive_outcome(process: &Process, mut stream: TcpStream) -> io::Result<()> {
    let length = stream.read_u32().await?;
    let mut bytes = vec![0; usize::try_from(length).unwrap_or_default()];
    stream.read_exact(&mut bytes).await?;
    let report: AttemptReport = serde_json::from_slice(&bytes)?;
    let done = match (process.spool.get(report.partition), report.outcome()) {
        (Some(partition), Some(outcome)) => {
            partition.record(outcome, RECORD_DEADLINE).await.is_ok()
        }
        _ => false,
    };
    stream.write_u8(u8::from(done)).await
}
