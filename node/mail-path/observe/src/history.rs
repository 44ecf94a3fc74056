//! Writes the message history: what this node's replicas learn about messages. `ppswctl log` uses
//! it when the node with the mail log is gone.
//!
//! The queue first asks the [`Observer`] to describe a change, which yields one line for each
//! event. Once the change has been applied, the queue hands those lines back to be recorded.
//!
//! In a line, the field `numbers` identifies recipients by their numbers within the message.

use std::sync::{Arc, Mutex};

use compact_str::ToCompactString as _;
use ppsw_base::{Clock, MessageId, MutexExt as _, PartitionId, UnixMs};
use ppsw_log_search::{History, Kind, Line};
use ppsw_mail::{AddrSpec, message::date::Stamps};
use ppsw_spool::queue::{
    AddressOutcome, AddressStatus, AttemptOutcome, EnvelopeView, Expand, MessageChange, Observer,
};

/// The initial size of the buffer for a change, which is enough for most.
const LINE_BYTES: usize = 512;

/// The partition and the index of the Raft log entry that contains a change.
type LogPosition = (PartitionId, u64);

/// Describes changes of messages as events.
pub struct HistoryWriter {
    history: Arc<History>,
    clock: Arc<dyn Clock>,
    /// The formatter for timestamps.
    stamps: Mutex<Stamps>,
}

impl HistoryWriter {
    pub fn new(history: Arc<History>, clock: Arc<dyn Clock>) -> Self {
        Self { history, clock, stamps: Mutex::default() }
    }

    fn timestamp(&self, timestamp: UnixMs) -> String {
        self.stamps.locked().rfc3339(timestamp)
    }

    /// Returns the time of a change. Replicas apply it within milliseconds after it was made.
    fn now(&self) -> String {
        self.timestamp(self.clock.now())
    }

    /// Begins the line of a change that happens now. The line ends when it is dropped.
    fn begin_line<'a>(
        &self,
        lines: &'a mut Vec<u8>,
        position: LogPosition,
        kind: Kind,
        id: MessageId,
    ) -> Line<'a> {
        Line::begin(lines, &self.now(), kind, &id.to_compact_string(), position)
    }

    /// Describes a new message. `about` is the message from which it was made, if any.
    fn describe_arrival(
        &self,
        lines: &mut Vec<u8>,
        position: LogPosition,
        id: MessageId,
        envelope: &EnvelopeView<'_>,
        about: Option<MessageId>,
    ) {
        let timestamp = self.timestamp(envelope.received);
        let mut line =
            Line::begin(lines, &timestamp, Kind::Arrival, &id.to_compact_string(), position);
        line.even_empty("sender", envelope.sender)
            .texts("recipients", envelope.recipients.iter().map(|to| to.address))
            .texts("given", envelope.given_addresses())
            .texts("replaced", envelope.replaced.iter().map(|to| to.address))
            .texts("accounts", envelope.logged_accounts().iter().map(String::as_str))
            .text("client", envelope.client)
            .text("client_name", envelope.client_name)
            .text("authenticated", envelope.authenticated)
            .text("message_id", envelope.message_id_field)
            .text("about", &about.map(|id| id.to_string()).unwrap_or_default());

        let senders =
            [("sender_account", &envelope.sender_owner), ("user_account", &envelope.user_owner)];
        for (name, owner) in senders {
            if let Some(account) = owner.logged() {
                line.even_empty(name, &account);
            }
        }
    }

    /// Describes the results of a delivery attempt, and the messages that it has created.
    fn describe_attempt(
        &self,
        lines: &mut Vec<u8>,
        position: LogPosition,
        now: &str,
        outcome: &AttemptOutcome,
    ) {
        let id = outcome.message.to_compact_string();
        // Next hops mostly give all recipients the same answer, which fits on one line.
        for results in outcome.results.chunk_by(has_same_answer) {
            let [first, others @ ..] = results else { continue };
            let (kind, next_due) = match first.verdict {
                AddressStatus::Delivered => (Kind::Delivery, String::new()),
                AddressStatus::Failed => (Kind::Failure, String::new()),
                AddressStatus::Deferred { next_due } => (Kind::Deferral, self.timestamp(next_due)),
            };
            let mut line = Line::begin(lines, now, kind, &id, position);
            if others.is_empty() {
                line.text("address", AddrSpec::leading(&first.address));
            } else {
                line.texts(
                    "addresses",
                    results.iter().map(|result| AddrSpec::leading(&result.address)),
                );
            }
            line.text("host", &first.host)
                .text("text", &first.text)
                .text("next_due", &next_due)
                .numbers("numbers", results.iter().map(|result| result.recipient));
        }

        // The lines above usually imply which recipients are finished. If not, for example because
        // one recipient shares the delivery of another, an extra line lists them.
        let ended = outcome
            .results
            .iter()
            .filter(|result| !matches!(result.verdict, AddressStatus::Deferred { .. }));
        if !ended.map(|result| result.recipient).eq(outcome.finished.iter().copied()) {
            Line::begin(lines, now, Kind::Finish, &id, position)
                .numbers("numbers", outcome.finished.iter().copied());
        }

        for created in &outcome.creates {
            self.describe_arrival(
                lines,
                position,
                created.id,
                &(&created.envelope).into(),
                Some(outcome.message),
            );
        }
    }
}

fn has_same_answer(a: &AddressOutcome, b: &AddressOutcome) -> bool {
    a.verdict == b.verdict && a.text == b.text && a.host == b.host
}

impl Observer for HistoryWriter {
    fn describe(&self, partition: PartitionId, index: u64, change: MessageChange<'_>) -> Vec<u8> {
        let position = (partition, index);
        let mut lines = Vec::with_capacity(LINE_BYTES);
        match change {
            MessageChange::Accepted { id, envelope } => {
                self.describe_arrival(&mut lines, position, id, &envelope, None);
            }
            MessageChange::Tried(outcome) => {
                self.describe_attempt(&mut lines, position, &self.now(), outcome);
            }
            MessageChange::Aborted { id } => {
                self.begin_line(&mut lines, position, Kind::Abort, id);
            }
            MessageChange::Expanded(Expand { message, from, into, first, .. }) => {
                self.begin_line(&mut lines, position, Kind::Expansion, *message)
                    .numbers("numbers", [from.recipient])
                    .number("first", u64::from(*first))
                    .number("count", into.len() as u64);
            }
            MessageChange::Held { id } => {
                self.begin_line(&mut lines, position, Kind::Operator, id).text("verb", "held");
            }
            MessageChange::Released { id } => {
                self.begin_line(&mut lines, position, Kind::Operator, id).text("verb", "released");
            }
            MessageChange::Redirected { id, recipient, others, address } => {
                self.begin_line(&mut lines, position, Kind::Operator, id)
                    .text("verb", "redirected")
                    .text("to", address)
                    .numbers("numbers", std::iter::once(recipient).chain(others.iter().copied()));
            }
        }
        lines
    }

    fn record(&self, description: Vec<u8>) {
        self.history.add(&description);
    }

    fn write(&self) {
        self.history.write();
    }
}
