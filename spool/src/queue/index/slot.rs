//! A message as the index stores it: encoded in one allocation, and decoded into a
//! [`QueuedMessage`] on demand.
//!
//! A local checkpoint contains the same bytes. They begin with the fields that the index itself
//! needs (the [`Head`]), as varints. The Protobuf message `Kept` of `queue.proto` follows, with the
//! envelope and one `Attempt` for each recipient, which holds that recipient's delivery state.
//!
//! ```text
//! flags | next_due + 1 | size | pin | record - pin | Kept
//! ```
//!
//! `pin` and `record` are log indexes. For a message with chunks at 100 and 103 and its `Accept` at
//! 107, `pin` is 100, `record` is stored as 7, and the chunks are stored as 0 and 3.
//!
//! [`Slot::open`] decodes a slot, and has nothing to do with open recipients.

use std::collections::BTreeMap;

use bytes::Bytes;
use ppsw_base::{MessageId, Recipient, UnixMs};
use ppsw_proto::queue as pb;
use prost::{
    Message as _,
    encoding::{
        WireType, decode_varint, encode_key, encode_varint, encoded_len_varint, key_len, message,
    },
};

use super::key::{Due, Key};
use crate::{
    limits::ENTRY_OVERHEAD_BYTES,
    queue::{
        entry::{
            AttemptFlags, envelope::EncodedEnvelope, fields::fields, read_attempts, read_envelope,
            read_expansion, write_envelope, write_expansion, write_progress, write_recipient,
        },
        message::{AttemptOutcome, Body, MessageState, QueuedMessage, RecipientEntry, Turn},
    },
};

/// Flags in the first field.
const HELD: u64 = 1;
const TRIED: u64 = 2;
const WARNED: u64 = 4;
const CHUNKED: u64 = 8;
const BEGUN: u64 = 16;
/// Marks a message with expansions. Older programs refuse a checkpoint with this flag and read the
/// log instead.
const EXPANDED: u64 = 32;
const KNOWN_FLAGS: u64 = HELD | TRIED | WARNED | CHUNKED | BEGUN | EXPANDED;

/// Tags of the fields of a `Kept`.
const KEPT_ENVELOPE: u32 = 1;
const KEPT_RECIPIENTS: u32 = 2;

/// An encoded message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::queue) struct Slot {
    bytes: Box<[u8]>,
}

/// Fields of a message that the index itself needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) held: bool,
    pub(super) tried: AttemptFlags,
    /// Whether a delay warning has been sent.
    warned: bool,
    /// Whether the body is in `Chunk` entries.
    chunked: bool,
    /// Whether the message has expansions.
    expanded: bool,
    /// Due time of the next attempt, unless all recipients are finished or held.
    next_due: Option<UnixMs>,
    pub(super) size: u64,
    /// The oldest entry that a replay needs to restore this message.
    pub(super) pin: u64,
    /// The entry with the envelope, the added headers, and an inline body.
    pub(super) record: u64,
}

impl Head {
    /// Due time of the next attempt; `None` while the message is held.
    fn due(&self) -> Option<UnixMs> {
        if self.held { None } else { self.next_due }
    }

    /// Returns the message's sort key in the delivery schedule, or `None` if it is held or has no
    /// open recipient.
    pub(super) fn due_entry(&self, key: Key) -> Option<Due> {
        self.due().map(|due| Due::new(self.turn(), due, key))
    }

    pub(super) const fn turn(&self) -> Turn {
        if self.tried.recorded { Turn::Again } else { Turn::First }
    }

    /// Creates the head of a message. `pin` is the index of its oldest record, `record` that of its
    /// envelope.
    pub(super) fn new(message: &QueuedMessage, pin: u64, record: u64, tried: AttemptFlags) -> Self {
        Self {
            held: message.state == MessageState::Held,
            tried,
            warned: message.warned,
            chunked: matches!(message.body, Body::Chunks { .. }),
            expanded: !message.expansions.is_empty(),
            next_due: message.recipients.iter().filter_map(RecipientEntry::due).min(),
            size: message.size,
            pin,
            record,
        }
    }

    /// Like [`Self::new`], for a message with recipients that has just been accepted.
    pub(super) fn untried(
        envelope: &EncodedEnvelope,
        body: &Body,
        body_bytes: u64,
        pin: u64,
        record: u64,
    ) -> Self {
        Self {
            held: envelope.is_held,
            tried: AttemptFlags::default(),
            warned: false,
            chunked: matches!(body, Body::Chunks { .. }),
            expanded: false,
            next_due: Some(envelope.received),
            size: body_bytes.saturating_add(envelope.prepend_bytes as u64),
            pin,
            record,
        }
    }

    /// Begins the bytes of a slot. The buffer has room for exactly `rest` further bytes, so that
    /// boxing it copies nothing.
    fn begin_slot(&self, rest: usize) -> Vec<u8> {
        let fields = self.fields();
        let head_len: usize = fields.iter().map(|field| encoded_len_varint(*field)).sum();
        let mut bytes = Vec::with_capacity(head_len + rest);
        for field in fields {
            encode_varint(field, &mut bytes);
        }
        bytes
    }

    /// Returns the indexes of the chunks relative to the pin, which keeps their varints short.
    fn stored_chunks(&self, body: &Body) -> Vec<u64> {
        match body {
            Body::Inline { .. } => Vec::new(),
            Body::Chunks { indexes } => {
                indexes.iter().map(|index| index.wrapping_sub(self.pin)).collect()
            }
        }
    }

    /// The numbers that are stored for the head. Zero stands for no due time, and `record` is
    /// relative to `pin`, which keeps its varint short.
    fn fields(&self) -> [u64; 5] {
        let flags = flag(self.held, HELD)
            | flag(self.tried.recorded, TRIED)
            | flag(self.tried.begun, BEGUN)
            | flag(self.warned, WARNED)
            | flag(self.chunked, CHUNKED)
            | flag(self.expanded, EXPANDED);
        let next_due = self.next_due.map_or(0, |due| due.0.saturating_add(1));
        [flags, next_due, self.size, self.pin, self.record.wrapping_sub(self.pin)]
    }

    /// Decodes the numbers of [`Self::fields`], and advances `bytes` past them.
    fn read(bytes: &mut &[u8]) -> Option<Self> {
        let flags = decode_varint(bytes).ok()?;
        let due = decode_varint(bytes).ok()?;
        let size = decode_varint(bytes).ok()?;
        let pin = decode_varint(bytes).ok()?;
        let offset_from_pin = decode_varint(bytes).ok()?;
        if flags & !KNOWN_FLAGS != 0 {
            return None;
        }

        Some(Self {
            held: flags & HELD != 0,
            tried: AttemptFlags { recorded: flags & TRIED != 0, begun: flags & BEGUN != 0 },
            warned: flags & WARNED != 0,
            chunked: flags & CHUNKED != 0,
            expanded: flags & EXPANDED != 0,
            next_due: due.checked_sub(1).map(UnixMs),
            size,
            pin,
            record: pin.checked_add(offset_from_pin)?,
        })
    }
}

const fn flag(is_set: bool, bit: u64) -> u64 {
    if is_set { bit } else { 0 }
}

/// The fields of a `pb::Attempt` that say what is left to do. Decoding only these skips the retry
/// state of the individual addresses, of which there may be thousands.
#[derive(prost::Message)]
struct Progress {
    #[prost(enumeration = "pb::RecipientState", tag = "2")]
    state: i32,
    /// The final addresses of this recipient that need no further attempt.
    #[prost(string, repeated, tag = "6")]
    done: Vec<String>,
}

impl Progress {
    fn is_open(&self) -> bool {
        matches!(self.state(), pb::RecipientState::New | pb::RecipientState::Deferred)
    }
}

impl Slot {
    /// Encodes a message without its added header fields.
    pub(super) fn new(head: &Head, mut message: QueuedMessage) -> Self {
        let chunks = head.stored_chunks(&message.body);

        // A recipient that is unchanged since the acceptance is stored only in the envelope.
        let accepted = &message.envelope.recipients;
        let recipients = message.recipients.into_iter().enumerate().map(|(number, entry)| {
            let mut stored = write_progress(&entry);
            if accepted.get(number) != Some(&entry.recipient) {
                stored.recipient = Some(write_recipient(entry.recipient));
            }
            stored
        });
        let recipients = recipients.collect();
        // The added header fields stay in the log, and are read with the body.
        message.envelope.prepend = Bytes::new();
        let stored = pb::Kept {
            envelope: Some(write_envelope(message.envelope)),
            recipients,
            chunks,
            expansions: message.expansions.iter().map(write_expansion).collect(),
        };

        let mut bytes = head.begin_slot(stored.encoded_len());
        // `encode` would compute the length again.
        stored.encode_raw(&mut bytes);
        Self { bytes: bytes.into_boxed_slice() }
    }

    /// Like [`Self::new`], for a message that has just been accepted. Its envelope is only copied.
    pub(super) fn untried(head: &Head, envelope: &EncodedEnvelope, body: &Body) -> Self {
        let envelope_len: usize = envelope.without_prepend().map(<[u8]>::len).sum();
        let attempt =
            write_progress(&RecipientEntry::untried(Recipient::default(), envelope.received));
        let rest = pb::Kept { chunks: head.stored_chunks(body), ..pb::Kept::default() };

        let mut bytes = head.begin_slot(
            key_len(KEPT_ENVELOPE)
                + encoded_len_varint(envelope_len as u64)
                + envelope_len
                + envelope.recipient_count * message::encoded_len(KEPT_RECIPIENTS, &attempt)
                + rest.encoded_len(),
        );
        encode_key(KEPT_ENVELOPE, WireType::LengthDelimited, &mut bytes);
        encode_varint(envelope_len as u64, &mut bytes);
        envelope.without_prepend().for_each(|field| bytes.extend_from_slice(field));
        let first_attempt = bytes.len();
        message::encode(KEPT_RECIPIENTS, &attempt, &mut bytes);
        let first_attempt = first_attempt..bytes.len();
        for _ in 1..envelope.recipient_count {
            bytes.extend_from_within(first_attempt.clone());
        }
        rest.encode_raw(&mut bytes);
        Self { bytes: bytes.into_boxed_slice() }
    }

    /// Sets whether an attempt has begun that has no outcome yet.
    pub(super) fn mark_begun(&mut self, begun: bool) {
        // All flags are below 128, so they are in the first byte.
        if let Some(flags) = self.bytes.first_mut() {
            *flags = if begun { *flags | BEGUN as u8 } else { *flags & !(BEGUN as u8) };
        }
    }

    /// Estimates the size of the log entries that the message needs: its content and its state.
    ///
    /// The slot counts twice, because it usually stores each recipient once, whereas a rewrite in
    /// the log stores it both in the envelope and with its delivery state.
    pub(super) fn log_bytes(&self, head: &Head) -> u64 {
        let record = (2 * self.bytes.len()).saturating_add(ENTRY_OVERHEAD_BYTES);
        head.size.saturating_add(record as u64)
    }

    /// Reads an encoded message from a checkpoint. `None` if it is invalid.
    pub(super) fn read(bytes: &[u8]) -> Option<Self> {
        let slot = Self { bytes: bytes.into() };
        // Decoding validates the bytes. The result is discarded, so any id will do.
        slot.open(MessageId { second: 0, counter: 0, node: 0 })?;
        Some(slot)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Decodes the head. Never `None`, because [`Self::new`] and [`Self::read`] ensure valid bytes.
    pub(super) fn head(&self) -> Option<Head> {
        Head::read(&mut &*self.bytes)
    }

    /// Whether the message still has to be delivered to all of these addresses. Each comes with the
    /// number of the recipient that led to it. Decodes only these recipients, because this is
    /// called before each transaction, and a mailing list has very many.
    pub(super) fn are_open(&self, addresses: &[(u32, &str)]) -> bool {
        let mut addresses_by_recipient: BTreeMap<u32, Vec<&str>> = BTreeMap::new();
        for (number, address) in addresses {
            addresses_by_recipient.entry(*number).or_default().push(address);
        }

        // Both sides are sorted by number, so one pass over the attempts is enough.
        let mut encoded_attempts = self.encoded_attempts().enumerate();
        for (number, addresses) in addresses_by_recipient {
            let Some((_, bytes)) = encoded_attempts.find(|(at, _)| *at == number as usize) else {
                return false;
            };
            let Ok(progress) = Progress::decode(bytes) else { return false };
            if !progress.is_open()
                || progress.done.iter().any(|done| addresses.contains(&done.as_str()))
            {
                return false;
            }
        }
        true
    }

    /// Whether an outcome finishes exactly the open recipients, in order, and names no unknown
    /// one. Most outcomes do, and then the envelope need not be decoded.
    ///
    /// This is only a shortcut. After `false`, the caller decodes the message and applies the
    /// outcome in full, which may still finish it.
    pub(super) fn is_finished_by(&self, outcome: &AttemptOutcome) -> bool {
        let mut finished = outcome.finished.iter();
        // This is the number of the current recipient, and after the loop the total.
        let mut count = 0;
        for bytes in self.encoded_attempts() {
            let Ok(progress) = Progress::decode(bytes) else { return false };
            if progress.is_open() && finished.next() != Some(&count) {
                return false;
            }
            count += 1;
        }
        // Every open recipient is listed by now. Unusual outcomes are left to the full path, which
        // may have to refuse them: those that finish nobody, that list further recipients, or that
        // have a result for a recipient that does not exist.
        !outcome.finished.is_empty()
            && finished.next().is_none()
            && outcome.results.iter().all(|result| result.recipient < count)
    }

    /// Returns the encoded state of each recipient, in order, without decoding the envelope.
    fn encoded_attempts(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &*self.bytes;
        if Head::read(&mut rest).is_none() {
            rest = &[];
        }
        let attempts = fields(rest).flatten().filter(|field| field.tag == KEPT_RECIPIENTS);
        attempts.filter_map(|field| field.content().ok())
    }

    /// Decodes the whole message. This never returns `None`, because a slot holds valid bytes.
    pub(super) fn open(&self, id: MessageId) -> Option<(Head, QueuedMessage)> {
        let mut rest = &*self.bytes;
        let head = Head::read(&mut rest)?;
        let stored = pb::Kept::decode(rest).ok()?;
        let envelope = read_envelope(stored.envelope).ok()?;
        let recipients: Vec<RecipientEntry> =
            read_attempts(stored.recipients, &envelope.recipients).ok()?;
        let body = if head.chunked {
            let indexes =
                stored.chunks.iter().map(|offset_from_pin| head.pin.wrapping_add(*offset_from_pin));
            Body::Chunks { indexes: indexes.collect() }
        } else {
            Body::Inline { index: head.record }
        };

        let state = if head.held { MessageState::Held } else { MessageState::Queued };
        let expansions = stored.expansions.into_iter().map(read_expansion).collect();
        let message = QueuedMessage {
            id,
            envelope,
            state,
            recipients,
            expansions,
            body,
            size: head.size,
            warned: head.warned,
            // Zero means no delay. The delay after a change of leader is known only to the leader's
            // index, which fills it in (`Index::with_grace`).
            not_before: UnixMs(0),
        };
        Some((head, message))
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::Envelope;

    use super::*;
    use crate::queue::{entry::envelope::tests::full_envelope, index::apply::untried_message};

    #[test]
    fn copied_envelope_gives_the_same_slot_as_a_decoded_one() {
        let id = MessageId { second: 1, counter: 2, node: 3 };
        let plain = Envelope { recipients: vec![Recipient::default()], ..Envelope::default() };
        for envelope in [full_envelope(), plain] {
            for (body, pin) in [
                (Body::Inline { index: 107 }, 107),
                (Body::Chunks { indexes: vec![100, 103] }, 100),
            ] {
                let encoded = EncodedEnvelope::new(envelope.clone());
                let head = Head::untried(&encoded, &body, 5_000, pin, 107);
                let copied = Slot::untried(&head, &encoded, &body);

                let message = untried_message(id, envelope.clone(), body, 5_000);
                assert_eq!(head, Head::new(&message, pin, 107, AttemptFlags::default()));
                assert_eq!(copied, Slot::new(&head, message));
            }
        }
    }
}
