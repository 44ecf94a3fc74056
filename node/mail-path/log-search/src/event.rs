//! Parses the events in the mail log and the message history, and the message ids in them.

use std::{fmt, mem};

use ppsw_base::{MessageId, Owner};
use serde::{Deserialize, Serialize};

/// One event of a message: a line of `events.jsonl` or of the message history. It has only those
/// members that tell what happened to the message. Members that are missing in a line are empty.
/// Events sort by time.
///
/// The mail log is written by the node that did the work. The message history has fewer details,
/// but every replica of the message writes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(default)]
pub struct Event {
    /// RFC 3339 in UTC, always with milliseconds.
    pub time: String,
    #[serde(rename = "event")]
    pub kind: Kind,
    /// Id of the message.
    pub id: String,
    /// The node that wrote the line; 0 in the message history.
    #[serde(skip_serializing_if = "is_default")]
    pub node: u64,

    /// The envelope sender, which is empty for a bounce.
    #[serde(skip_serializing_if = "is_default")]
    pub sender: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub recipients: Vec<String>,
    /// For each recipient, the address that the client has given, unless all are unchanged.
    #[serde(skip_serializing_if = "is_default")]
    pub given: Vec<String>,
    /// The accepted recipients that a rule or a filter has taken away.
    #[serde(skip_serializing_if = "is_default")]
    pub replaced: Vec<String>,
    /// Account ids. See [`Self::owners`].
    #[serde(skip_serializing_if = "is_default")]
    pub accounts: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub sender_account: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub user_account: Option<String>,
    /// The IP address and port of the client.
    #[serde(skip_serializing_if = "is_default")]
    pub client: String,
    #[serde(skip_serializing_if = "is_default")]
    pub client_name: String,
    /// The name of the user who has logged in.
    #[serde(skip_serializing_if = "is_default")]
    pub authenticated: String,
    /// Only in the mail log.
    #[serde(skip_serializing_if = "is_default")]
    pub personality: String,
    /// The value of the Message-ID header field.
    #[serde(skip_serializing_if = "is_default")]
    pub message_id: String,
    /// For a report, the message that it is about.
    #[serde(skip_serializing_if = "is_default")]
    pub about: String,
    #[serde(skip_serializing_if = "is_default")]
    pub discarded: bool,
    /// Only in the mail log: the message is held, and its recipients may release it.
    #[serde(skip_serializing_if = "is_default")]
    pub held_as_spam: bool,

    /// The final address of a delivery attempt.
    #[serde(skip_serializing_if = "is_default")]
    pub address: String,
    /// The addresses that led to it, recipient first.
    #[serde(skip_serializing_if = "is_default")]
    pub parents: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub host: String,
    /// Only in the mail log.
    #[serde(skip_serializing_if = "is_default")]
    pub transport: String,
    /// Reply of the host, or the node's own reason.
    #[serde(skip_serializing_if = "is_default")]
    pub text: String,
    #[serde(skip_serializing_if = "is_default")]
    pub next_due: String,
    /// Only in the mail log: the address has failed because an application may not write to it.
    #[serde(skip_serializing_if = "is_default")]
    pub suppressed: bool,

    /// An operator's action, in the past tense.
    #[serde(skip_serializing_if = "is_default")]
    pub verb: String,
    #[serde(skip_serializing_if = "is_default")]
    pub by: String,
    #[serde(skip_serializing_if = "is_default")]
    pub reason: String,
    /// The recipients concerned. In the message history, also the final addresses of attempts with
    /// the same result, in the order of `numbers`.
    #[serde(skip_serializing_if = "is_default")]
    pub addresses: Vec<String>,
    /// The new address, if an operator has redirected the recipients.
    #[serde(skip_serializing_if = "is_default")]
    pub to: String,

    /// For a refusal: the stage of the session, and the recipient if there is only one.
    #[serde(skip_serializing_if = "is_default")]
    pub stage: String,
    #[serde(skip_serializing_if = "is_default")]
    pub recipient: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub permanent: bool,
    /// The refusal is temporary only because of soft bounce.
    #[serde(skip_serializing_if = "is_default")]
    pub soft_bounce: bool,
    /// The rule that has refused, and its line in the policy.
    #[serde(skip_serializing_if = "is_default")]
    pub rule_text: String,
    #[serde(skip_serializing_if = "is_default")]
    pub rule_line: u32,
    /// The client, in the events of a session that do not concern a message.
    #[serde(skip_serializing_if = "is_default")]
    pub peer: Option<Box<Self>>,

    /// Only in the message history: the partition, and the index of the log entry that caused the
    /// event. All replicas describe an entry in the same way.
    #[serde(skip_serializing_if = "is_default")]
    pub partition: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub index: u64,
    /// Only in the message history, which has no `parents`: numbers of the recipients concerned.
    #[serde(skip_serializing_if = "is_default")]
    pub numbers: Vec<u32>,
    /// For an expansion, the number of the first new recipient, and how many there are.
    #[serde(skip_serializing_if = "is_default")]
    pub first: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub count: u32,
}

impl Event {
    /// Returns `None` if the line is damaged or incomplete.
    #[must_use]
    pub fn parse(line: &[u8]) -> Option<Self> {
        serde_json::from_slice(line).ok()
    }

    /// Iterates over all recipients that the event names, with the addresses that they led to.
    pub fn all_addresses(&self) -> impl Iterator<Item = &String> {
        let lists = [&self.recipients, &self.replaced, &self.given, &self.parents, &self.addresses];
        let single = [&self.address, &self.to].into_iter().chain(&self.recipient);
        lists.into_iter().flatten().chain(single).filter(|it| !it.is_empty())
    }

    /// Iterates over the accepted or refused recipients whose owners were recorded.
    pub fn owners(&self) -> impl Iterator<Item = (&String, Owner)> {
        let addresses = self.recipients.iter().chain(&self.replaced).chain(&self.recipient);
        addresses.zip(self.accounts.iter().map(|id| Owner::read(Some(id))))
    }

    #[must_use]
    pub fn sender_owner(&self) -> Owner {
        Owner::read(self.sender_account.as_deref())
    }

    #[must_use]
    pub fn user_owner(&self) -> Owner {
        Owner::read(self.user_account.as_deref())
    }

    /// Returns the part of the event that describes the client.
    #[must_use]
    pub fn peer(&self) -> &Self {
        self.peer.as_deref().unwrap_or(self)
    }

    /// Splits a delivery attempt that lists several `addresses`, as the message history writes it,
    /// into one event for each. Any other event is returned unchanged.
    #[must_use]
    pub fn split(mut self) -> Vec<Self> {
        let is_attempt = matches!(self.kind, Kind::Deferral | Kind::Delivery | Kind::Failure);
        if !is_attempt || self.addresses.is_empty() {
            return vec![self];
        }
        let addresses = mem::take(&mut self.addresses);
        let numbers = mem::take(&mut self.numbers);
        let attempts = addresses.into_iter().zip(numbers);
        attempts
            .map(|(address, number)| Self { address, numbers: vec![number], ..self.clone() })
            .collect()
    }
}

/// Kind of an event. Those before `Expansion` are described in docs/reference/logs.md. Within a
/// millisecond, events happen in this order.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize,
)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Arrival,
    Operator,
    Deferral,
    Delivery,
    Failure,
    BounceDropped,
    OutcomeLost,
    Change,
    Completion,
    Rejection,
    ProtocolError,
    ConnectionRefused,
    /// Only in the message history: an address became several recipients.
    Expansion,
    /// Only in the message history: nothing is left to do for these recipients.
    Finish,
    /// Only in the message history: the client got an error instead of `250`.
    Abort,
    /// Says nothing about what became of a message.
    #[default]
    #[serde(other)]
    Other,
}

/// Length of a message id.
const ID_BYTES: usize = 16;

/// Text of a message id, such as `1vN3kq-000001-02`. Ids sort by the time of reception.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Id([u8; ID_BYTES]);

impl Id {
    /// Returns `None` if the text has another length than an id.
    #[must_use]
    pub fn new(text: &str) -> Option<Self> {
        text.as_bytes().try_into().ok().map(Self)
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        // Always valid, because an id is made from a text.
        str::from_utf8(&self.0).unwrap_or_default()
    }

    /// Returns the time of reception in milliseconds since 1970, or `None` if the id is invalid.
    #[must_use]
    pub fn received_ms(self) -> Option<u64> {
        let id: MessageId = self.as_str().parse().ok()?;
        Some(id.second.saturating_mul(1_000))
    }

    /// Finds the id in a line without parsing it. A sender cannot fake one: the id precedes all
    /// untrusted text, and quotation marks in such text are escaped.
    pub(crate) fn find_in_line(line: &[u8]) -> Option<Self> {
        const ID_PREFIX: &[u8] = b"\"id\":\"";
        const SEARCHED_BYTES: usize = 200;

        let line_start = &line[..line.len().min(SEARCHED_BYTES)];
        let id_offset = memchr::memmem::find(line_start, ID_PREFIX)? + ID_PREFIX.len();
        str::from_utf8(line_start.get(id_offset..id_offset + ID_BYTES)?).ok().and_then(Self::new)
    }
}

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
