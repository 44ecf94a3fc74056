//! A queued message as plain data, shared by the SMTP server, the deliverer and operators.

use std::{any::Any, collections::BTreeSet, fmt, str::FromStr, sync::Arc};

use bytes::Bytes;

use super::provenance::Provenance;
use crate::{
    env::UnixMs,
    limits::{EXPAND_PART_BYTES, NODE_IN_ID_MAX},
};

/// Id of a message: `tttttt-nnnnnn-pp` for second, counter and node, in base 62. Unique in the
/// cluster and never reused.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId {
    /// Seconds since 1970.
    pub second: u64,
    /// Below 62^6.
    pub counter: u64,
    /// The node that accepted it; below 62^2.
    pub node: u16,
}

impl MessageId {
    /// Whether the numbers fit into the digits of the text form. Entries with other ids are
    /// refused.
    pub(super) fn is_writable(&self) -> bool {
        let six_digits = 62_u64.pow(6);
        self.second < six_digits
            && self.counter < six_digits
            && u64::from(self.node) <= NODE_IN_ID_MAX
    }
}

/// The id that an imported message had in its former cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Former {
    pub cluster: String,
    pub id: MessageId,
}

impl fmt::Display for Former {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.cluster, self.id)
    }
}

/// Origin of a message, for `Received`, logs and policy at delivery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// Client address and port; empty for messages created here (bounces).
    pub client: String,
    /// Verified reverse name, empty if none.
    pub client_name: String,
    pub helo: String,
    /// Server address and port that the client connected to.
    pub server: String,
    /// Personality: `mx`, `smart`, `submit`, `local`.
    pub personality: String,
    /// `SMTP`, `ESMTP`, `ESMTPS`, `ESMTPA`, `ESMTPSA`, `UTF8SMTP…` (RFC 3848, RFC 6531).
    pub protocol: String,
    /// Authenticated user, empty if none.
    pub authenticated: String,
    /// `AUTH=` of MAIL (RFC 4954), empty if none.
    pub auth_sender: String,
    /// TLS version and cipher, empty without TLS.
    pub tls: String,
}

/// Data that the SMTP server knows when it accepts a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Envelope {
    /// Reverse-path without brackets; empty for a bounce.
    pub sender: String,
    /// Forward-paths, in the order given, with their DSN parameters.
    pub recipients: Vec<Recipient>,
    pub origin: Origin,
    pub received: UnixMs,
    /// Header fields (whole lines with CRLF) added before the received content: `Received` and
    /// corrections.
    pub prepend: Bytes,
    /// `BODY=8BITMIME` was given, or the content is 8-bit.
    pub eight_bit: bool,
    /// `SMTPUTF8` was given.
    pub smtputf8: bool,
    /// NUL bytes in the content.
    pub nul_count: u64,
    /// `RET=` of MAIL: true for HDRS.
    pub return_headers_only: bool,
    /// `ENVID=` of MAIL, as given (xtext).
    pub envelope_id: String,
    /// `Message-ID` field's value for the log, cut at 256 bytes; empty if none.
    pub message_id_field: String,
    /// Number of `Received` fields in the message.
    pub received_count: u32,
    /// The message is held until an operator releases it, or filters have checked it.
    pub quarantine: Option<Quarantine>,
    pub tls: TlsDemand,
    /// `None` if a node of version 0.2.0 or older has accepted or rewritten the message.
    pub provenance: Option<Provenance>,
}

/// Demand of the sender for TLS on the way to the recipients (RFC 8689).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsDemand {
    /// Follow the recipients' domains.
    #[default]
    Published,
    /// Verified TLS everywhere (`REQUIRETLS` of MAIL).
    Required,
    /// Delivery, even if TLS fails (the field `TLS-Required: No`).
    Optional,
}

/// Why a message is held.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quarantine {
    pub reason: String,
    /// Spam score in hundredths of a point.
    pub score: Option<i32>,
    /// Filters that check the message later. If they find nothing, it is released.
    pub unchecked: Vec<String>,
    /// It is held for nothing but its spam score, so each recipient may release it.
    pub is_spam: bool,
}

/// One forward-path of an envelope.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recipient {
    pub address: String,
    /// `NOTIFY=` as given (`NEVER`, `SUCCESS,FAILURE`), empty if absent.
    pub notify: String,
    /// `ORCPT=` as given, empty if absent.
    pub original: String,
}

/// State of a message in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MessageState {
    /// Waits for its next attempt.
    Queued,
    /// An operator or the policy holds it, or it is a bounce that failed.
    Held,
}

/// State of one recipient.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RecipientState {
    /// Not yet tried.
    New,
    /// Tried; some or all of its addresses will be tried again.
    Deferred,
    /// Delivered to every address that it led to.
    Delivered,
    /// Failed permanently. The sender was notified.
    Failed,
}

/// One recipient of a queued message with its history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    pub recipient: Recipient,
    pub state: RecipientState,
    /// Number of attempts.
    pub attempts: u32,
    /// Reply of the last failure, at most 1 KiB.
    pub last_error: String,
    /// When the next attempt is due.
    pub next_due: UnixMs,
    /// Finished addresses that this recipient led to (by aliases): delivered, failed and reported,
    /// or expanded. Once the recipient is finished, its own address is left out, and an empty set
    /// means that only this address was used.
    pub done: BTreeSet<String>,
    /// Number of the expansion that created this recipient. `None`: the SMTP server accepted it.
    pub expansion: Option<u32>,
}

impl Attempt {
    /// Whether this recipient still has to be delivered.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.state, RecipientState::New | RecipientState::Deferred)
    }
}

/// One expansion of a recipient into others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Expansion {
    /// Index into `QueuedMessage::recipients`.
    pub recipient: u32,
    /// The address that was expanded. The recipient is this address or led to it.
    pub address: String,
    /// Addresses between the recipient and the expanded address, recipient first. Empty if the
    /// recipient itself was expanded.
    pub parents: Vec<String>,
    /// Sender for the new recipients. `None`: the sender of the message.
    pub errors_to: Option<String>,
}

/// An expansion to record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Expand {
    pub message: MessageId,
    /// The expanded address. If it is empty, the new recipients replace the recipient, which is
    /// then finished (the only form in version 1).
    pub from: Expansion,
    pub into: Vec<Recipient>,
    /// When the new recipients are due.
    pub due: UnixMs,
    /// Number of recipients that the message has before, so that an entry that is proposed twice is
    /// recorded once.
    pub first: u32,
    /// More recipients of this expansion follow in another entry.
    pub partial: bool,
}

/// Place of a message's body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// In the entry at this index: an `Accept`, a `Carry`, or the `Outcome` that created the
    /// message.
    Inline { index: u64 },
    /// In `Chunk` entries at these indexes, in order.
    Chunks { indexes: Vec<u64> },
}

/// Whether an attempt is the first one. First attempts have priority, so that messages for
/// unreachable servers do not delay new mail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// No outcome is recorded yet.
    First,
    Again,
}

/// A message in the queue. Immutable: each change creates a new one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuedMessage {
    pub id: MessageId,
    /// The envelope as accepted, but with an empty `prepend`. Those bytes stay in the log and are
    /// read with the body.
    pub envelope: Envelope,
    pub state: MessageState,
    pub recipients: Vec<Attempt>,
    /// Expansions that created recipients.
    pub expansions: Vec<Expansion>,
    pub body: Body,
    /// Size of added headers and body together.
    pub size: u64,
    /// A delay warning has been sent.
    pub warned: bool,
    /// No attempt before this time, whatever the recipients say (takeover grace).
    pub not_before: UnixMs,
}

/// Result of one attempt for one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The next hop took responsibility.
    Delivered,
    /// Failed permanently.
    Failed,
    /// Try again at `next_due`.
    Deferred { next_due: UnixMs },
}

/// Result for one address to which the recipient number `recipient` led.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivered {
    /// Index into `QueuedMessage::recipients`.
    pub recipient: u32,
    /// The final address; the recipient's own if no alias changed it.
    pub address: String,
    pub verdict: Verdict,
    /// Reply of the next hop, or our own reason; at most 1 KiB.
    pub text: String,
    /// Name of the host that answered; empty if none did.
    pub host: String,
}

/// All results of one attempt for one message. It is one log entry, so it is recorded completely or
/// not at all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub message: MessageId,
    pub results: Vec<Delivered>,
    /// Recipients (by number) whose addresses are all finished now. They leave the queue.
    pub finished: Vec<u32>,
    /// Messages that this outcome creates: bounces, delay warnings and list copies. They are queued
    /// by the same entry, so that no address is finished without the message that replaces it.
    pub creates: Vec<Created>,
    /// A delay warning is among `creates`.
    pub warned: bool,
    /// Partial outcome: the attempt continues, so its mark in the log stays.
    pub partial: bool,
}

/// A message that is made from another one. It enters the queue with the [`Outcome`] that lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Created {
    pub id: MessageId,
    pub envelope: Envelope,
    /// The results that this message reports, each as the number of a recipient and an address. If
    /// an outcome needs several entries, these results share an entry with the message. Not stored.
    pub about: Vec<(u32, String)>,
    pub(super) body: CreatedBody,
    /// Whether the message is left out if the outcome only repeats what is recorded already.
    pub(super) once: bool,
    pub(super) upload: Upload,
}

/// Place of the body of a [`Created`] message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CreatedBody {
    /// In the outcome itself.
    Inline(Bytes),
    /// In the chunks 0 to `count` - 1, with `bytes` bytes in total.
    Chunks { count: u32, bytes: u64 },
    /// The message is in the queue already, because some node is too old for `Chunks`.
    Accepted { bytes: u64 },
}

/// Keeps the chunks of a created message from being aborted as abandoned. It is not part of the
/// message's value.
#[derive(Clone, Debug, Default)]
pub(super) struct Upload {
    pub(super) _writer: Option<Arc<dyn Any + Send + Sync>>,
}

impl PartialEq for Upload {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Upload {}

impl Created {
    /// Creates a short message, such as a report. Use [`super::Replica::derive`] for content that
    /// may be longer than [`crate::limits::INLINE_BODY_BYTES_MAX`].
    #[must_use]
    pub fn new(id: MessageId, envelope: Envelope, content: Bytes) -> Self {
        Self::with_body(id, envelope, CreatedBody::Inline(content))
    }

    pub(super) fn with_body(id: MessageId, envelope: Envelope, body: CreatedBody) -> Self {
        Self { id, envelope, about: Vec::new(), body, once: false, upload: Upload::default() }
    }

    /// Returns the content, unless it is in the log.
    #[must_use]
    pub fn content(&self) -> Option<&Bytes> {
        match &self.body {
            CreatedBody::Inline(content) => Some(content),
            CreatedBody::Chunks { .. } | CreatedBody::Accepted { .. } => None,
        }
    }

    /// Returns the size of the content.
    #[must_use]
    pub fn size(&self) -> u64 {
        match &self.body {
            CreatedBody::Inline(content) => content.len() as u64,
            CreatedBody::Chunks { bytes, .. } | CreatedBody::Accepted { bytes } => *bytes,
        }
    }
}

impl Outcome {
    /// Whether this outcome ends something that is still open in `message`: a recipient, an address,
    /// or the wait for the delay warning. If not, recording it again must create no messages.
    pub(super) fn is_news_for(&self, message: &QueuedMessage) -> bool {
        let open = |number: u32| message.recipients.get(number as usize).filter(|a| a.is_open());
        let settles = |result: &Delivered| {
            result.is_final()
                && open(result.recipient).is_some_and(|a| !a.done.contains(&result.address))
        };
        (self.warned && !message.warned)
            || self.finished.iter().any(|number| open(*number).is_some())
            || self.results.iter().any(settles)
    }
}

impl Delivered {
    /// Whether the address will not be tried again.
    #[must_use]
    pub const fn is_final(&self) -> bool {
        !matches!(self.verdict, Verdict::Deferred { .. })
    }
}

impl QueuedMessage {
    /// Returns the expansion that created the recipient number `recipient`.
    #[must_use]
    pub fn expansion_of(&self, recipient: u32) -> Option<&Expansion> {
        let attempt = self.recipients.get(recipient as usize)?;
        self.expansions.get(attempt.expansion? as usize)
    }

    /// Returns the addresses whose expansions led to the recipient number `recipient`, oldest
    /// first. Empty for a recipient that the SMTP server accepted.
    #[must_use]
    pub fn ancestors(&self, recipient: u32) -> Vec<&str> {
        let (mut found, mut number) = (Vec::new(), recipient);
        // This ends, because an expansion always belongs to an earlier recipient.
        while let Some(from) = self.expansion_of(number).filter(|from| from.recipient < number) {
            found.push(from.address.as_str());
            found.extend(from.parents.iter().rev().map(String::as_str));
            number = from.recipient;
        }
        found.reverse();
        found
    }
}

impl Expansion {
    /// Text in [`Attempt::done`] for a recorded expansion. It is never an address, because these
    /// contain no spaces outside quotes.
    #[must_use]
    pub fn key(address: &str) -> String {
        format!("{address} expanded")
    }
}

impl Expand {
    /// Splits the expansion into parts that fit into an entry each.
    pub(super) fn split(self) -> Vec<Self> {
        let mut parts: Vec<Self> = Vec::new();
        let mut room = 0;
        let empty = Self { into: Vec::new(), partial: true, ..self.clone() };
        for to in self.into {
            let bytes = to.address.len() + to.notify.len() + to.original.len() + 16;
            if room < bytes {
                let first = parts.iter().map(|part| part.into.len()).sum::<usize>();
                let first = self.first.saturating_add(u32::try_from(first).unwrap_or(u32::MAX));
                parts.push(Self { first, ..empty.clone() });
                room = EXPAND_PART_BYTES;
            }
            room = room.saturating_sub(bytes);
            if let Some(part) = parts.last_mut() {
                part.into.push(to);
            }
        }
        if parts.is_empty() {
            parts.push(empty);
        }
        if let Some(last) = parts.last_mut() {
            last.partial = self.partial;
        }
        parts
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = *b"000000-000000-00";
        base62(self.second, &mut text[..6]);
        base62(self.counter, &mut text[7..13]);
        base62(u64::from(self.node), &mut text[14..]);
        // The text contains only digits, letters and hyphens.
        f.write_str(str::from_utf8(&text).unwrap_or_default())
    }
}

impl fmt::Debug for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The text is not a message id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a message id; expected the form 1abcDE-000001-02")]
pub struct BadMessageId(String);

impl FromStr for MessageId {
    type Err = BadMessageId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bad = || BadMessageId(text.chars().take(40).collect());
        let mut parts = text.split('-');
        let mut part = |digits: usize| {
            parts.next().filter(|p| p.len() == digits).and_then(from_base62).ok_or_else(bad)
        };
        let (second, counter, node) = (part(6)?, part(6)?, part(2)?);
        if parts.next().is_some() {
            return Err(bad());
        }
        Ok(Self { second, counter, node: u16::try_from(node).map_err(|_| bad())? })
    }
}

const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// Fills `out` with the last digits of `value`.
fn base62(mut value: u64, out: &mut [u8]) {
    for slot in out.iter_mut().rev() {
        // Below 62, so the cast is exact.
        *slot = DIGITS[(value % 62) as usize];
        value /= 62;
    }
}

fn from_base62(text: &str) -> Option<u64> {
    text.bytes().try_fold(0_u64, |value, byte| {
        let digit = DIGITS.iter().position(|d| *d == byte)?;
        value.checked_mul(62)?.checked_add(digit as u64)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_survives_its_text_form_and_sorts_by_time() {
        let early = MessageId { second: 1_700_000_000, counter: 61, node: 2 };
        let late = MessageId { second: 1_700_000_000, counter: 62, node: 1 };
        assert_eq!(early.to_string().parse(), Ok(early));
        assert!(early < late && early.to_string() < late.to_string());
        assert!("1abcDE-00000-02".parse::<MessageId>().is_err());
        assert!("1abcDE-000001-02-".parse::<MessageId>().is_err());
    }
}
