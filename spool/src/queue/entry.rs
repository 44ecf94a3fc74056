//! The log entries of a partition: conversion between our types and bytes.
//!
//! [`decode`] turns an entry into a [`Change`]. Each function that is named after a kind of entry,
//! such as [`accept`], encodes one. A typical message has an `Accept`, preceded by chunks if it is
//! large, and then a `Begin` and an `Outcome` for each delivery attempt.
//!
//! Each entry is written with the lowest format version that can express it, so that nodes of older
//! releases can read as much as possible during a rolling upgrade.
//!
//! The *record* of a message is its whole state except for the body, that is, its envelope and
//! delivery state. Log compaction writes it again in a `Carry`. If that would be too long, the
//! recipients and expansions, called the *rest*, precede it in *record chunks*.
//!
//! The file has the format versions and decoded types first, then the decoders, then the encoders,
//! and finally [`required_version`]. The effect of each entry is defined in `index/apply.rs`.

mod accept;
mod convert;
pub(super) mod envelope;
mod error;
pub(super) mod fields;
pub(super) mod reason;

use accept::{read_accept, split_accept};
use bytes::Bytes;
pub(super) use convert::{
    read_attempts, read_envelope, read_expansion, read_id, read_record, write_attempt,
    write_envelope, write_expansion, write_id, write_progress, write_recipient,
};
use convert::{
    read_expand, read_final_address, read_outcome, read_quarantine, write_created, write_delivered,
    write_expand, write_final_address, write_quarantine,
};
use envelope::{EncodedEnvelope, prepend_of};
pub(super) use error::FormatError;
use ppsw_base::{Envelope, Expansion, MessageId, NodeId, Quarantine, RequestKey, UnixMs};
use ppsw_proto::queue::{self as pb, spool_entry::Kind};
use prost::Message as _;

use super::{
    imports::Imports,
    keys::{Keys, split_hash},
    members::{MemberChange, Selected},
    message::{
        AttemptOutcome, Created, CreatedBody, Expand, FormerId, MessageState, QueuedMessage,
        RecipientEntry,
    },
    waits::FinalAddress,
};
use crate::group::Proposal;

/// Highest version of the entry format that this program reads and writes.
pub(super) const VERSION: u32 = 7;

/// Version of entries that change single members, or contain a held one. Older programs would
/// deliver to it.
pub const MEMBERS_VERSION: u32 = 7;

/// Version of entries with an idempotency key or an event. Older programs would accept a repetition.
const APPLICATIONS_VERSION: u32 = 7;

/// Version of `Wake` entries, and of outcomes that schedule each address behind an alias
/// separately. Older programs would compute other due times.
pub const WAITS_VERSION: u32 = 6;

/// Version of outcomes that create a message from chunks or only once, and of rewrites whose record
/// is in chunks. Older programs would lose the content, or decide differently.
pub const DERIVE_VERSION: u32 = 5;

/// Version of messages that require TLS. Older programs would send them without it.
const TLS_VERSION: u32 = 4;

/// Version of messages that the policy holds. Older programs would deliver them.
const HOLD_VERSION: u32 = 3;

/// Version of imports, and of entries that say from which expansion recipients come. Older programs
/// must not continue without that information.
const EXPANSION_VERSION: u32 = 2;

/// Version of all other entries.
const FIRST_VERSION: u32 = 1;

/// Version of a checkpoint's state with imports. Older programs must not continue without them.
const IMPORTS_CHECKPOINT_VERSION: u32 = 2;

/// Version of a checkpoint's state with idempotency keys, which is the highest.
const CHECKPOINT_VERSION: u32 = 3;

/// A decoded entry. It contains only the length of a body: the bytes stay in the log.
#[derive(Clone, Debug)]
pub(super) enum Change {
    /// A part of the body of a large message.
    Chunk { id: MessageId, number: u32, bytes: u64 },
    /// A part of the recipients of a `Carry` that is too long for one entry.
    RecordChunk { id: MessageId, number: u32, data: Bytes },
    /// Adds a message to the queue, unless it has a key that is known at that time.
    Accept {
        id: MessageId,
        envelope: EncodedEnvelope,
        body: NewBody,
        key: Option<(RequestKey, UnixMs)>,
    },
    /// Refuses all further messages with a key.
    CloseKeys,
    /// Discards the pending chunks of a message and, unless `upload_only`, the untried message.
    Abort { id: MessageId, upload_only: bool },
    /// The results of a delivery attempt.
    Outcome(AttemptOutcome),
    /// Adds the recipients to which an address expands.
    Expand(Expand),
    /// Stops attempts for a message. If `quarantine` is `None`, any stored reason for a hold stays.
    Hold { id: MessageId, quarantine: Option<Quarantine> },
    /// Ends a hold. If `due` is `None`, the recipients keep their due times.
    Release { id: MessageId, due: Option<UnixMs> },
    /// Sets the due time of some addresses, or of all if none is listed.
    Wake { id: MessageId, addresses: Vec<FinalAddress>, due: UnixMs },
    /// Names, holds or releases single members.
    Members { id: MessageId, selected: Vec<Selected>, change: MemberChange },
    /// Redirects a recipient to another address, and `others` too, which keep their due times.
    Edit { id: MessageId, recipient: u32, address: String, due: UnixMs, others: Vec<u32> },
    /// Rewrites a message as it was after the entry `made_at`, so that its old entries can go.
    ///
    /// If `rest` is `None`, `record` is complete. Otherwise its recipients and expansions have to
    /// be filled in from record chunks.
    Carry { id: MessageId, made_at: u64, record: Record, rest: Option<RecordChunks>, body: NewBody },
    /// Announces a planned change of leader.
    Handover { to: NodeId },
    /// Declares that no later entry depends on those up to `upto`.
    Settle { upto: u64 },
    /// Marks messages as having an attempt in progress.
    Begin { ids: Vec<MessageId> },
    /// Adds a message that was salvaged from another cluster.
    Import { id: MessageId, former: FormerId, at: UnixMs, record: Record, body: NewBody },
}

/// Place of a body, according to an `Accept` or `Carry`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewBody {
    /// In the entry itself.
    Inline { bytes: u64 },
    /// In the chunks 0 to `count` - 1, with `bytes` bytes in total.
    Chunks { count: u32, bytes: u64 },
}

impl From<&Created> for NewBody {
    fn from(created: &Created) -> Self {
        match created.body {
            CreatedBody::Chunks { count, bytes } => Self::Chunks { count, bytes },
            _ => Self::Inline { bytes: created.size() },
        }
    }
}

/// The recipients and expansions of a `Carry`, if they are in the record chunks 0 to `count` - 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordChunks {
    pub(super) count: u32,
    /// Tells these chunks from those of an earlier rewrite that was given up.
    pub(super) checksum: u32,
}

/// State of a message in a `Carry` or `Import`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) envelope: Envelope,
    pub(super) state: MessageState,
    pub(super) recipients: Vec<RecipientEntry>,
    pub(super) expansions: Vec<Expansion>,
    pub(super) warned: bool,
    pub(super) tried: AttemptFlags,
}

/// Progress of the attempts for a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct AttemptFlags {
    /// Whether an outcome was recorded.
    pub(super) recorded: bool,
    /// Whether an attempt has begun that has no outcome yet.
    pub(super) begun: bool,
}

/// Body of a message in a new entry.
#[derive(Clone, Debug)]
pub(super) enum BodyBytes {
    Inline(Bytes),
    Chunks { count: u32, bytes: u64 },
}

/// Reason why an entry could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum EntryError {
    /// The entry is invalid: every replica must refuse it.
    #[error("{0}")]
    Bad(String),
    /// A newer program wrote the entry: this one must not continue without it.
    #[error("{0}")]
    Newer(String),
}

impl From<FormatError> for EntryError {
    fn from(error: FormatError) -> Self {
        Self::Bad(error.to_string())
    }
}

/// Decodes an entry.
pub(super) fn decode(payload: &Bytes) -> Result<Change, EntryError> {
    if let Some((accept, envelope)) = split_accept(payload) {
        return Ok(read_accept(accept, EncodedEnvelope::read(envelope)?)?);
    }

    let entry = pb::SpoolEntry::decode(payload.clone())
        .map_err(|error| EntryError::Bad(format!("the entry cannot be decoded: {error}")))?;
    if entry.version > VERSION {
        return Err(EntryError::Newer(format!(
            "it has format {}, this program reads up to {VERSION}: use a newer ppswd",
            entry.version
        )));
    }
    if entry.version < FIRST_VERSION {
        return Err(EntryError::Bad(format!("format {} was never written", entry.version)));
    }

    // Protobuf skips fields that it does not know, so a kind that was added later arrives as
    // `None`. Newer replicas apply such an entry, and skipping it as invalid would leave this one
    // with a different queue.
    let Some(kind) = entry.kind else {
        let why = "its kind is not known to this program: use a newer ppswd";
        return Err(EntryError::Newer(why.into()));
    };
    read_kind(kind).map_err(EntryError::from)
}

fn read_kind(kind: Kind) -> Result<Change, FormatError> {
    Ok(match kind {
        Kind::Chunk(e) if e.of_record => {
            Change::RecordChunk { id: read_id(e.message)?, number: e.number, data: e.data }
        }
        Kind::Chunk(e) => {
            Change::Chunk { id: read_id(e.message)?, number: e.number, bytes: e.data.len() as u64 }
        }
        Kind::Accept(mut e) => {
            let envelope = EncodedEnvelope::new(read_envelope(e.envelope.take())?);
            read_accept(e, envelope)?
        }
        Kind::CloseKeys(_) => Change::CloseKeys,
        Kind::Abort(e) => Change::Abort { id: read_id(e.message)?, upload_only: e.upload_only },
        Kind::Outcome(e) => Change::Outcome(read_outcome(e)?),
        Kind::Expand(e) => Change::Expand(read_expand(e)?),
        Kind::Hold(e) => {
            Change::Hold { id: read_id(e.message)?, quarantine: e.quarantine.map(read_quarantine) }
        }
        Kind::Release(e) => Change::Release { id: read_id(e.message)?, due: e.due_ms.map(UnixMs) },
        Kind::Wake(e) => Change::Wake {
            id: read_id(e.message)?,
            addresses: e.addresses.into_iter().map(read_final_address).collect(),
            due: UnixMs(e.due_ms),
        },
        Kind::Members(e) => read_members(e)?,
        Kind::Edit(e) => Change::Edit {
            id: read_id(e.message)?,
            recipient: e.recipient,
            address: e.address,
            due: UnixMs(e.due_ms),
            others: e.others,
        },
        Kind::Carry(e) => read_carry(e)?,
        Kind::Import(e) => read_import(e)?,
        Kind::Handover(e) => Change::Handover { to: e.to },
        Kind::Settle(e) => Change::Settle { upto: e.upto },
        Kind::Begin(e) => {
            let ids = e.messages.into_iter().map(|id| read_id(Some(id)));
            Change::Begin { ids: ids.collect::<Result<_, _>>()? }
        }
    })
}

fn read_members(members: pb::Members) -> Result<Change, FormatError> {
    let change = match members.change() {
        pb::members::Change::Name => MemberChange::Name,
        pb::members::Change::Hold => MemberChange::Hold,
        pb::members::Change::Release => MemberChange::Release {
            due: UnixMs(members.due_ms),
            ends_quarantine: members.ends_quarantine,
        },
        pb::members::Change::Unspecified => {
            return Err(FormatError::Invalid("Members without a change"));
        }
    };
    let selected = members.selected.into_iter().map(|pb::Selected { recipient, addresses }| {
        Selected { recipient, members: Some(addresses).filter(|it| !it.is_empty()) }
    });
    Ok(Change::Members { id: read_id(members.message)?, selected: selected.collect(), change })
}

fn read_carry(carry: pb::Carry) -> Result<Change, FormatError> {
    let record = carry.record.ok_or(FormatError::Invalid("Carry without a record"))?;
    let body = match carry.body.ok_or(FormatError::Invalid("Carry without a body"))? {
        pb::carry::Body::Inline(data) => NewBody::Inline { bytes: data.len() as u64 },
        pb::carry::Body::Chunks(count) => NewBody::Chunks { count, bytes: record.body_bytes },
    };
    let id = read_id(carry.message)?;
    let rest = match carry.record_chunks {
        0 => None,
        count => Some(RecordChunks { count, checksum: carry.record_checksum }),
    };
    Ok(Change::Carry { id, made_at: carry.made_at, record: read_record(record)?, rest, body })
}

fn read_import(import: pb::Import) -> Result<Change, FormatError> {
    let record = import.record.ok_or(FormatError::Invalid("Import without a record"))?;
    let body = match import.body.ok_or(FormatError::Invalid("Import without a body"))? {
        pb::import::Body::Inline(data) => NewBody::Inline { bytes: data.len() as u64 },
        pb::import::Body::Chunks(count) => NewBody::Chunks { count, bytes: record.body_bytes },
    };
    let former = FormerId { cluster: import.cluster, id: read_id(import.former)? };
    let id = read_id(import.message)?;
    Ok(Change::Import { id, former, at: UnixMs(import.at_ms), record: read_record(record)?, body })
}

/// Whether a stored id is valid and equal to `id`.
fn matches_id(stored: Option<pb::MessageId>, id: MessageId) -> bool {
    read_id(stored).is_ok_and(|stored| stored == id)
}

/// Returns a part of a message's body from any kind of entry that contains it. Shares the entry's
/// buffer.
pub(super) fn body_of(payload: Bytes, id: MessageId, part: Part) -> Result<Bytes, FormatError> {
    let found = match part {
        Part::Whole => {
            let (_, inline_body) = contents_of(payload, id)?;
            inline_body
        }
        Part::Chunk(number) => match pb::SpoolEntry::decode(payload)?.kind {
            Some(Kind::Chunk(e))
                if e.number == number && !e.of_record && matches_id(e.message, id) =>
            {
                Some(e.data)
            }
            _ => None,
        },
    };
    found.ok_or(FormatError::NoBodyPart { id, part })
}

/// Returns the header fields that were added to a message, and its body if that is inline, from the
/// entry with its envelope. Both share the entry's buffer.
pub(super) fn contents_of(
    payload: Bytes,
    id: MessageId,
) -> Result<(Bytes, Option<Bytes>), FormatError> {
    let inline_body = |body| match body {
        Some(pb::accept::Body::Inline(data)) => Some(data),
        _ => None,
    };
    if let Some((accept, envelope)) = split_accept(&payload)
        && matches_id(accept.message, id)
    {
        return Ok((prepend_of(&envelope)?, inline_body(accept.body)));
    }

    let entry = pb::SpoolEntry::decode(payload)?;
    let (envelope, body) = match entry.kind {
        Some(Kind::Accept(e)) if matches_id(e.message, id) => (e.envelope, inline_body(e.body)),
        Some(Kind::Carry(e)) if matches_id(e.message, id) => {
            let envelope = e.record.and_then(|record| record.envelope);
            match e.body {
                Some(pb::carry::Body::Inline(data)) => (envelope, Some(data)),
                _ => (envelope, None),
            }
        }
        Some(Kind::Import(e)) if matches_id(e.message, id) => {
            let envelope = e.record.and_then(|record| record.envelope);
            match e.body {
                Some(pb::import::Body::Inline(data)) => (envelope, Some(data)),
                _ => (envelope, None),
            }
        }
        // A bounce or list copy has no `Accept`. It is stored in the outcome of the message from
        // which it was made, perhaps along with others.
        Some(Kind::Outcome(e)) => {
            match e.creates.into_iter().find(|created| matches_id(created.message, id)) {
                Some(created) if created.chunks == 0 => (created.envelope, Some(created.body)),
                Some(created) => (created.envelope, None),
                None => (None, None),
            }
        }
        _ => (None, None),
    };

    match envelope {
        Some(envelope) => Ok((envelope.prepend, body)),
        None => Err(FormatError::NoEnvelope(id)),
    }
}

/// The part of a body that [`body_of`] should return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// A chunk, by number.
    Chunk(u32),
    /// An inline body.
    Whole,
}

pub(super) fn chunk(id: MessageId, number: u32, data: Bytes) -> Proposal {
    let message = Some(write_id(id));
    encode_with_body(Kind::Chunk(pb::Chunk { message, number, data, of_record: false }))
}

/// Encodes a chunk with a part of the recipients and expansions from [`carried_rest`].
pub(super) fn record_chunk(id: MessageId, number: u32, data: Bytes) -> Bytes {
    let message = Some(write_id(id));
    encode(Kind::Chunk(pb::Chunk { message, number, data, of_record: true }))
}

pub(super) fn accept(id: MessageId, envelope: Envelope, body: BodyBytes) -> Proposal {
    accept_with_key(id, envelope, body, None)
}

/// Encodes an `Accept`. A key comes with the time of the leader.
pub(super) fn accept_with_key(
    id: MessageId,
    envelope: Envelope,
    body: BodyBytes,
    key: Option<(RequestKey, UnixMs)>,
) -> Proposal {
    let key = key.map(|(RequestKey { hash, digest }, at)| {
        let (hash_high, hash_low) = split_hash(hash);
        pb::RequestKey { hash_high, hash_low, digest, at_seconds: at.0 / 1000 }
    });
    let (body_bytes, body) = match body {
        BodyBytes::Inline(data) => (data.len() as u64, pb::accept::Body::Inline(data)),
        BodyBytes::Chunks { count, bytes } => (bytes, pb::accept::Body::Chunks(count)),
    };
    encode_with_body(Kind::Accept(pb::Accept {
        message: Some(write_id(id)),
        envelope: Some(write_envelope(envelope)),
        body: Some(body),
        body_bytes,
        key,
    }))
}

pub(super) fn close_keys() -> Bytes {
    encode(Kind::CloseKeys(pb::CloseKeys {}))
}

/// Encodes an envelope as the log does, for a message that is passed to another node.
pub fn encode_envelope(envelope: Envelope) -> Bytes {
    write_envelope(envelope).encode_to_vec().into()
}

/// Reverses [`encode_envelope`].
///
/// # Errors
/// The reason why the bytes are invalid.
pub fn decode_envelope(bytes: Bytes) -> Result<Envelope, String> {
    let stored = pb::Envelope::decode(bytes).map_err(|error| error.to_string())?;
    read_envelope(Some(stored)).map_err(|error| error.to_string())
}

pub(super) fn abort(id: MessageId, upload_only: bool) -> Bytes {
    encode(Kind::Abort(pb::Abort { message: Some(write_id(id)), upload_only }))
}

pub(super) fn outcome(outcome: &AttemptOutcome) -> Bytes {
    let results = outcome.results.iter().map(write_delivered).collect();
    let creates = outcome.creates.iter().filter_map(write_created);
    encode(Kind::Outcome(pb::Outcome {
        message: Some(write_id(outcome.message)),
        results,
        finished: outcome.finished.clone(),
        creates: creates.collect(),
        warned: outcome.warned,
        partial: outcome.partial,
        obsolete: outcome.obsolete.iter().map(write_final_address).collect(),
    }))
}

pub(super) fn expand(expand: &Expand) -> Bytes {
    encode(Kind::Expand(write_expand(expand)))
}

pub(super) fn hold(id: MessageId) -> Bytes {
    let message = Some(write_id(id));
    encode(Kind::Hold(pb::Hold { message, quarantine: None }))
}

/// Encodes a `Hold` that records why the message is quarantined.
pub(super) fn judge(id: MessageId, quarantine: &Quarantine) -> Bytes {
    let message = Some(write_id(id));
    let quarantine = Some(write_quarantine(quarantine.clone()));
    encode(Kind::Hold(pb::Hold { message, quarantine }))
}

pub(super) fn release(id: MessageId, due: Option<UnixMs>) -> Bytes {
    let message = Some(write_id(id));
    encode(Kind::Release(pb::Release { message, due_ms: due.map(|due| due.0) }))
}

/// Makes these addresses due, or all if there are none.
pub(super) fn wake(id: MessageId, addresses: &[FinalAddress], due: UnixMs) -> Bytes {
    encode(Kind::Wake(pb::Wake {
        message: Some(write_id(id)),
        due_ms: due.0,
        addresses: addresses.iter().map(write_final_address).collect(),
    }))
}

pub(super) fn members(id: MessageId, selected: Vec<Selected>, change: MemberChange) -> Bytes {
    let selected = selected.into_iter().map(|Selected { recipient, members }| pb::Selected {
        recipient,
        addresses: members.unwrap_or_default(),
    });
    let mut members =
        pb::Members { message: Some(write_id(id)), selected: selected.collect(), ..<_>::default() };
    let change = match change {
        MemberChange::Name => pb::members::Change::Name,
        MemberChange::Hold => pb::members::Change::Hold,
        MemberChange::Release { due, ends_quarantine } => {
            members.due_ms = due.0;
            members.ends_quarantine = ends_quarantine;
            pb::members::Change::Release
        }
    };
    members.set_change(change);
    encode(Kind::Members(members))
}

pub(super) fn edit(
    id: MessageId,
    recipient: u32,
    address: &str,
    due: UnixMs,
    others: &[u32],
) -> Bytes {
    encode(Kind::Edit(pb::Edit {
        message: Some(write_id(id)),
        recipient,
        address: address.to_owned(),
        due_ms: due.0,
        others: others.to_vec(),
    }))
}

/// Rewrites a message with its state after index `made_at`.
pub(super) fn carry(
    message: &QueuedMessage,
    tried: AttemptFlags,
    made_at: u64,
    body: BodyBytes,
) -> Bytes {
    encode(Kind::Carry(write_carry(message, tried, made_at, body)))
}

/// Like [`carry`], but the recipients and expansions are in record chunks.
pub(super) fn carry_with_rest(
    message: &QueuedMessage,
    tried: AttemptFlags,
    made_at: u64,
    body: BodyBytes,
    rest: RecordChunks,
) -> Bytes {
    let mut carry = write_carry(message, tried, made_at, body);
    if let Some(record) = &mut carry.record {
        record.recipients = Vec::new();
        record.expansions = Vec::new();
    }
    carry.record_chunks = rest.count;
    carry.record_checksum = rest.checksum;
    let kind = Kind::Carry(carry);
    // The chunks have the holds, but only this entry applies them.
    let has_holds = message.recipients.iter().any(RecipientEntry::has_held_member);
    let version = if has_holds { MEMBERS_VERSION } else { required_version(&kind) };
    pb::SpoolEntry { version, kind: Some(kind) }.encode_to_vec().into()
}

fn write_carry(
    message: &QueuedMessage,
    tried: AttemptFlags,
    made_at: u64,
    body: BodyBytes,
) -> pb::Carry {
    let (body_bytes, body) = match body {
        BodyBytes::Inline(data) => (data.len() as u64, pb::carry::Body::Inline(data)),
        BodyBytes::Chunks { count, bytes } => (bytes, pb::carry::Body::Chunks(count)),
    };
    pb::Carry {
        message: Some(write_id(message.id)),
        made_at,
        record: Some(record(message, tried, body_bytes)),
        body: Some(body),
        ..pb::Carry::default()
    }
}

/// Encodes the recipients and expansions of a message. They grow after it is accepted, so they may
/// not fit into its `Carry`.
pub(super) fn carried_rest(message: &QueuedMessage) -> Bytes {
    let recipients = message.recipients.iter().map(write_attempt).collect();
    let expansions = message.expansions.iter().map(write_expansion).collect();
    pb::Record { recipients, expansions, ..pb::Record::default() }.encode_to_vec().into()
}

impl Record {
    /// Sets the recipients and expansions from the bytes that [`carried_rest`] has encoded.
    pub(super) fn complete(&mut self, rest: &[u8]) -> Result<(), FormatError> {
        let rest = pb::Record::decode(rest)?;
        // `carried_rest` stores every recipient in full, so none has to be taken from the envelope.
        self.recipients = read_attempts(rest.recipients, &[])?;
        self.expansions = rest.expansions.into_iter().map(read_expansion).collect();
        Ok(())
    }
}

/// The state of a message. Its envelope must have the added header fields, which the index lacks.
pub(super) fn record(message: &QueuedMessage, tried: AttemptFlags, body_bytes: u64) -> pb::Record {
    pb::Record {
        envelope: Some(write_envelope(message.envelope.clone())),
        recipients: message.recipients.iter().map(write_attempt).collect(),
        expansions: message.expansions.iter().map(write_expansion).collect(),
        held: message.state == MessageState::Held,
        warned: message.warned,
        tried: tried.recorded,
        begun: tried.begun,
        body_bytes,
    }
}

/// Adds a message of another cluster.
pub(super) fn import(
    id: MessageId,
    former: &FormerId,
    at: UnixMs,
    record: pb::Record,
    body: BodyBytes,
) -> Proposal {
    let (body_bytes, body) = match body {
        BodyBytes::Inline(data) => (data.len() as u64, pb::import::Body::Inline(data)),
        BodyBytes::Chunks { count, bytes } => (bytes, pb::import::Body::Chunks(count)),
    };
    encode_with_body(Kind::Import(pb::Import {
        message: Some(write_id(id)),
        record: Some(pb::Record { body_bytes, ..record }),
        body: Some(body),
        cluster: former.cluster.clone(),
        former: Some(write_id(former.id)),
        at_ms: at.0,
    }))
}

pub(super) fn handover(to: NodeId) -> Bytes {
    encode(Kind::Handover(pb::Handover { to }))
}

/// Low-water mark: no later entry depends on those up to `upto`.
pub(super) fn settle(upto: u64) -> Bytes {
    encode(Kind::Settle(pb::Settle { upto }))
}

pub(super) fn begin(ids: &[MessageId]) -> Bytes {
    let messages = ids.iter().copied().map(write_id).collect();
    encode(Kind::Begin(pb::Begin { messages }))
}

/// The state of a checkpoint: what a partition remembers of the entries that are gone.
#[derive(Debug, Default)]
pub(super) struct Remembered {
    /// The highest id of each node.
    pub(super) highest: Vec<MessageId>,
    pub(super) imports: Imports,
    pub(super) keys: Keys,
}

/// Encodes the parts of [`Remembered`].
pub(super) fn checkpoint_state(
    highest: impl Iterator<Item = MessageId>,
    imports: Vec<pb::Imported>,
    keys: Option<pb::KnownKeys>,
) -> Bytes {
    let highest = highest.map(write_id).collect();
    let version = match keys {
        Some(_) => CHECKPOINT_VERSION,
        None if imports.is_empty() => FIRST_VERSION,
        None => IMPORTS_CHECKPOINT_VERSION,
    };
    pb::CheckpointState { version, highest, imports, keys }.encode_to_vec().into()
}

/// Reverses [`checkpoint_state`]. A group that has not taken a checkpoint yet has an empty state.
pub(super) fn read_checkpoint_state(state: &Bytes) -> Result<Remembered, EntryError> {
    let state =
        pb::CheckpointState::decode(state.clone()).map_err(|e| EntryError::Bad(e.to_string()))?;
    if state.version > CHECKPOINT_VERSION {
        return Err(EntryError::Newer(format!(
            "it has format {}, this program reads up to {CHECKPOINT_VERSION}: use a newer ppswd",
            state.version
        )));
    }
    let highest = state.highest.into_iter().map(|id| read_id(Some(id)));
    Ok(Remembered {
        highest: highest.collect::<Result<_, _>>()?,
        imports: Imports::read(state.imports)?,
        keys: Keys::read(state.keys)?,
    })
}

/// Whether an outcome uses any of the fields that need [`WAITS_VERSION`].
fn needs_waits_version(outcome: &pb::Outcome) -> bool {
    !outcome.obsolete.is_empty()
        || outcome.results.iter().any(|result| result.began_ms.is_some() || result.has_siblings)
}

pub(super) fn has_held_member(record: &pb::Record) -> bool {
    record.recipients.iter().any(|it| it.held || it.waits.iter().any(|wait| wait.held))
}

fn is_held(created: &pb::Created) -> bool {
    created.envelope.as_ref().is_some_and(|envelope| envelope.quarantine.is_some())
}

fn encode(kind: Kind) -> Bytes {
    pb::SpoolEntry { version: required_version(&kind), kind: Some(kind) }.encode_to_vec().into()
}

/// Like [`encode`], straight into the buffer that the log and the network share.
fn encode_with_body(kind: Kind) -> Proposal {
    Proposal::of_message(&pb::SpoolEntry { version: required_version(&kind), kind: Some(kind) })
}

/// The lowest format version whose readers apply this entry correctly.
///
/// An older program silently skips unknown fields, but stops at an unknown version. So a field
/// raises the version only if ignoring it would do harm. For example, ignoring `quarantine` would
/// deliver a message that should be held, whereas ignoring the name of the host that answered
/// changes nothing in the queue.
fn required_version(kind: &Kind) -> u32 {
    let (envelope, record) = match kind {
        Kind::Accept(e) => (e.envelope.as_ref(), None),
        Kind::Carry(e) => (None, e.record.as_ref()),
        Kind::Import(e) => (None, e.record.as_ref()),
        _ => (None, None),
    };
    let envelope = envelope.or_else(|| record.and_then(|record| record.envelope.as_ref()));
    let requires_tls = envelope.is_some_and(|envelope| envelope.tls() == pb::TlsDemand::Required);

    // The arms go from the highest version to the lowest, because the first match wins.
    match kind {
        Kind::CloseKeys(_) | Kind::Accept(pb::Accept { key: Some(_), .. }) => APPLICATIONS_VERSION,
        Kind::Outcome(e) if e.creates.iter().any(|created| created.announces.is_some()) => {
            APPLICATIONS_VERSION
        }
        Kind::Members(_) => MEMBERS_VERSION,
        Kind::Edit(e) if !e.others.is_empty() => MEMBERS_VERSION,
        Kind::Expand(e) if !e.replaces.is_empty() => MEMBERS_VERSION,
        _ if record.is_some_and(has_held_member) => MEMBERS_VERSION,
        Kind::Wake(_) => WAITS_VERSION,
        Kind::Outcome(e) if needs_waits_version(e) => WAITS_VERSION,
        Kind::Outcome(e) if e.creates.iter().any(|created| created.once || created.chunks > 0) => {
            DERIVE_VERSION
        }
        Kind::Chunk(e) if e.of_record => DERIVE_VERSION,
        Kind::Carry(e) if e.record_chunks > 0 => DERIVE_VERSION,
        _ if requires_tls => TLS_VERSION,
        _ if envelope.is_some_and(|envelope| envelope.quarantine.is_some()) => HOLD_VERSION,
        Kind::Hold(e) if e.quarantine.is_some() => HOLD_VERSION,
        Kind::Outcome(e) if e.creates.iter().any(is_held) => HOLD_VERSION,
        Kind::Import(_) => EXPANSION_VERSION,
        // An empty address is the original form, in which the whole recipient is replaced.
        Kind::Expand(e) if !e.address.is_empty() => EXPANSION_VERSION,
        _ if record.is_some_and(|record| !record.expansions.is_empty()) => EXPANSION_VERSION,
        _ => FIRST_VERSION,
    }
}
