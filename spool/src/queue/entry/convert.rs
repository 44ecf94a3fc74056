//! Converts between the queue's types and the protobuf messages that log entries contain.
//!
//! Each `write_` function builds a protobuf message of `queue.proto`, and the `read_` function of
//! the same name reverses it. They are named after the stored types: an `Attempt` stores a
//! [`RecipientEntry`], and a `Delivered` an [`AddressOutcome`].
//!
//! The stored names are narrower than their meanings. An `Attempt` is the state of a recipient
//! after all attempts so far, and a `Delivered` may also describe a failure or a deferral. An
//! *obstacle* names the next hop at which a deferred address waits. It is stored inside the
//! `Reason`, so the readers take it out before they decode the rest.

use bytes::Bytes;
use ppsw_base::{
    ApplicationMail, Envelope, EventKind, Expansion, MessageId, Origin, Owner, Quarantine, Reason,
    Recipient, Ret, Submission, TlsDemand, UnixMs,
};
use ppsw_proto::queue as pb;

use super::reason::{read_reason, take_obstacle, write_reason_at};
use super::{AttemptFlags, FormatError, Record};
use crate::queue::{
    message::{
        AddressOutcome, AddressStatus, Announcement, AttemptOutcome, Created, CreatedBody, Expand,
        MessageState, RecipientEntry, RecipientState, truncate_text,
    },
    provenance::{read_provenance, write_provenance},
    waits::{FinalAddress, Wait},
};

pub(in crate::queue) fn write_id(id: MessageId) -> pb::MessageId {
    pb::MessageId { second: id.second, counter: id.counter, node: u32::from(id.node) }
}

pub(in crate::queue) fn read_id(id: Option<pb::MessageId>) -> Result<MessageId, FormatError> {
    let Some(id) = id else { return Err(FormatError::Invalid("an entry without a message id")) };
    let node = u16::try_from(id.node).map_err(|_| FormatError::NodeNumber(id.node))?;
    let id = MessageId { second: id.second, counter: id.counter, node };
    // An id is "writable" if its numbers fit into the digits of its text form. The index packs ids
    // into keys of a fixed width, and relies on this check.
    if id.is_writable() { Ok(id) } else { Err(FormatError::IdOutOfBounds(id)) }
}

pub(in crate::queue) fn write_recipient(recipient: Recipient) -> pb::Recipient {
    pb::Recipient {
        address: recipient.address,
        notify: recipient.notify,
        original: recipient.original,
        given: recipient.given,
        owner: recipient.owner.stored(),
    }
}

pub(super) fn read_recipient(recipient: pb::Recipient) -> Recipient {
    let pb::Recipient { address, notify, original, given, owner } = recipient;
    Recipient { address, notify, original, given, owner: Owner::read(owner.as_deref()) }
}

pub(in crate::queue) fn write_envelope(envelope: Envelope) -> pb::Envelope {
    let origin = envelope.origin;
    pb::Envelope {
        sender: envelope.sender,
        recipients: envelope.recipients.into_iter().map(write_recipient).collect(),
        origin: Some(pb::Origin {
            client: origin.client,
            client_name: origin.client_name,
            helo: origin.helo,
            server: origin.server,
            personality: origin.personality,
            protocol: origin.protocol,
            authenticated: origin.authenticated,
            auth_sender: origin.auth_sender,
            tls: origin.tls,
        }),
        received_ms: envelope.received.0,
        prepend: envelope.prepend,
        eight_bit: envelope.eight_bit,
        smtputf8: envelope.smtputf8,
        nul_count: envelope.nul_count,
        // The DSN parameter `RET` has three states. If neither flag is set, the sender gave none.
        return_headers_only: envelope.ret == Some(Ret::Headers),
        return_full: envelope.ret == Some(Ret::Full),
        envelope_id: envelope.envelope_id,
        message_id_field: envelope.message_id_field,
        received_count: envelope.received_count,
        quarantine: envelope.quarantine.map(write_quarantine),
        tls: match envelope.tls {
            TlsDemand::Published => pb::TlsDemand::Published,
            TlsDemand::Required => pb::TlsDemand::Required,
            TlsDemand::Optional => pb::TlsDemand::Optional,
        }
        .into(),
        provenance: envelope.provenance.map(write_provenance),
        sender_owner: envelope.sender_owner.stored(),
        user_owner: envelope.user_owner.stored(),
        replaced: envelope.replaced.into_iter().map(write_recipient).collect(),
        label: envelope.label,
        application: envelope.application.map(|it| Box::new(write_application(*it))),
    }
}

fn write_application(mail: ApplicationMail) -> pb::ApplicationMail {
    let write_values = |values: Vec<(String, String)>| {
        values.into_iter().map(|(name, value)| pb::NamedValue { name, value }).collect()
    };
    match mail {
        ApplicationMail::Event(application) => {
            pb::ApplicationMail { application, ..<_>::default() }
        }
        ApplicationMail::Sent(sent) => pb::ApplicationMail {
            application: sent.application,
            email_id: Some(write_id(sent.email_id)),
            wants_events: sent.wants_events,
            from: sent.from,
            subject: sent.subject,
            tags: write_values(sent.tags),
            headers: write_values(sent.headers),
            unnamed: sent.unnamed,
        },
    }
}

pub(super) fn read_application(
    stored: pb::ApplicationMail,
) -> Result<Box<ApplicationMail>, FormatError> {
    if stored.email_id.is_none() {
        return Ok(Box::new(ApplicationMail::Event(stored.application)));
    }
    let read_values =
        |values: Vec<pb::NamedValue>| values.into_iter().map(|it| (it.name, it.value)).collect();
    Ok(Box::new(ApplicationMail::Sent(Submission {
        application: stored.application,
        email_id: read_id(stored.email_id)?,
        wants_events: stored.wants_events,
        from: stored.from,
        subject: stored.subject,
        tags: read_values(stored.tags),
        headers: read_values(stored.headers),
        unnamed: stored.unnamed,
    })))
}

pub(in crate::queue) fn read_envelope(
    envelope: Option<pb::Envelope>,
) -> Result<Envelope, FormatError> {
    let Some(envelope) = envelope else {
        return Err(FormatError::Invalid("a message without an envelope"));
    };
    let tls = match envelope.tls() {
        pb::TlsDemand::Published => TlsDemand::Published,
        pb::TlsDemand::Required => TlsDemand::Required,
        pb::TlsDemand::Optional => TlsDemand::Optional,
    };
    let origin = envelope.origin.unwrap_or_default();
    Ok(Envelope {
        sender: envelope.sender,
        recipients: envelope.recipients.into_iter().map(read_recipient).collect(),
        origin: Origin {
            client: origin.client,
            client_name: origin.client_name,
            helo: origin.helo,
            server: origin.server,
            personality: origin.personality,
            protocol: origin.protocol,
            authenticated: origin.authenticated,
            auth_sender: origin.auth_sender,
            tls: origin.tls,
        },
        received: UnixMs(envelope.received_ms),
        // Copy, because a slice would keep the whole entry with its body in memory.
        prepend: Bytes::copy_from_slice(&envelope.prepend),
        eight_bit: envelope.eight_bit,
        smtputf8: envelope.smtputf8,
        nul_count: envelope.nul_count,
        ret: Ret::from_flags(envelope.return_headers_only, envelope.return_full),
        envelope_id: envelope.envelope_id,
        message_id_field: envelope.message_id_field,
        received_count: envelope.received_count,
        quarantine: envelope.quarantine.map(read_quarantine),
        tls,
        provenance: envelope.provenance.map(read_provenance),
        sender_owner: Owner::read(envelope.sender_owner.as_deref()),
        user_owner: Owner::read(envelope.user_owner.as_deref()),
        replaced: envelope.replaced.into_iter().map(read_recipient).collect(),
        label: envelope.label,
        application: envelope.application.map(|it| read_application(*it)).transpose()?,
    })
}

/// Encodes the outcome for one address. Fields that do not apply to its verdict are left unset.
pub(super) fn write_delivered(outcome: &AddressOutcome) -> pb::Delivered {
    let (verdict, next_due_ms) = match outcome.verdict {
        AddressStatus::Delivered => (pb::Verdict::Delivered, 0),
        AddressStatus::Failed => (pb::Verdict::Failed, 0),
        AddressStatus::Deferred { next_due } => (pb::Verdict::Deferred, next_due.0),
    };
    let reason = match outcome.verdict {
        AddressStatus::Delivered => None,
        AddressStatus::Failed => Some(write_reason_at(outcome.reason, None)),
        AddressStatus::Deferred { .. } => {
            Some(write_reason_at(outcome.reason, outcome.obstacle.as_deref()))
        }
    };

    pb::Delivered {
        recipient: outcome.recipient,
        address: outcome.address.clone(),
        verdict: verdict.into(),
        next_due_ms,
        text: truncate_text(&outcome.text).to_owned(),
        reason,
        host: outcome.host.clone(),
        // Setting either of these two fields raises the entry to `WAITS_VERSION`. `began_ms` only
        // serves to keep a deferral from undoing a wake-up, so a final result does not need it. For
        // a delivery, `RecipientEntry::record` preserves the state of the recipient's other
        // addresses even without `has_siblings`.
        began_ms: if outcome.is_final() { None } else { outcome.began.map(|began| began.0) },
        has_siblings: outcome.has_siblings && outcome.verdict != AddressStatus::Delivered,
    }
}

pub(super) fn write_final_address(address: &FinalAddress) -> pb::FinalAddress {
    pb::FinalAddress { recipient: address.recipient, address: address.address.clone() }
}

pub(super) fn read_final_address(address: pb::FinalAddress) -> FinalAddress {
    FinalAddress { recipient: address.recipient, address: address.address }
}

fn write_wait((address, wait): (&String, &Wait)) -> pb::Wait {
    pb::Wait {
        address: address.clone(),
        due_ms: wait.due.0,
        attempts: wait.attempts,
        error: wait.error.clone(),
        reason: Some(write_reason_at(wait.reason, wait.obstacle.as_deref())),
        held: wait.is_held,
    }
}

fn read_wait(wait: pb::Wait) -> (String, Wait) {
    let pb::Wait { address, due_ms, attempts, error, mut reason, held } = wait;
    let obstacle = take_obstacle(&mut reason);
    let reason = read_reason(reason, &error);
    (address, Wait { due: UnixMs(due_ms), attempts, error, reason, obstacle, is_held: held })
}

/// Encodes a message that a delivery attempt has created, such as a bounce.
///
/// Returns `None` if the message is in the queue already. While some node is too old for outcomes
/// that refer to chunks, a long message is queued with an `Accept` of its own.
pub(super) fn write_created(created: &Created) -> Option<pb::Created> {
    let mut stored = pb::Created { once: created.once, ..pb::Created::default() };
    match &created.body {
        CreatedBody::Inline(content) => stored.body = content.clone(),
        CreatedBody::Chunks { count, bytes } => {
            stored.chunks = *count;
            stored.chunked_bytes = *bytes;
        }
        CreatedBody::Accepted { .. } => return None,
    }
    stored.message = Some(write_id(created.id));
    stored.announces = created
        .announces
        .map(|it| pb::Announcement { recipient: it.recipient, kind: it.kind as u32 });
    stored.envelope = Some(write_envelope(created.envelope.clone()));
    Some(stored)
}

fn read_created(stored: pb::Created) -> Result<Created, FormatError> {
    let body = match stored.chunks {
        0 => CreatedBody::Inline(stored.body),
        count => CreatedBody::Chunks { count, bytes: stored.chunked_bytes },
    };
    let id = read_id(stored.message)?;
    let envelope = read_envelope(stored.envelope)?;
    let announces = stored.announces.map(read_announcement).transpose()?;
    Ok(Created { once: stored.once, announces, ..Created::with_body(id, envelope, body) })
}

fn read_announcement(stored: pb::Announcement) -> Result<Announcement, FormatError> {
    let kind = EventKind::read(stored.kind).ok_or(FormatError::Invalid("an unknown event"))?;
    Ok(Announcement { recipient: stored.recipient, kind })
}

fn read_delivered(mut stored: pb::Delivered) -> Result<AddressOutcome, FormatError> {
    let verdict = match stored.verdict() {
        pb::Verdict::Delivered => AddressStatus::Delivered,
        pb::Verdict::Failed => AddressStatus::Failed,
        pb::Verdict::Deferred => AddressStatus::Deferred { next_due: UnixMs(stored.next_due_ms) },
        pb::Verdict::Unspecified => return Err(FormatError::UnknownVerdict(stored.verdict)),
    };
    let obstacle = take_obstacle(&mut stored.reason);
    // For older entries without a reason, `read_reason` infers one from the error text. The text of
    // a delivery is no error, so it gets `Other`, which stands for no particular reason.
    let reason = match verdict {
        AddressStatus::Delivered => Reason::Other,
        AddressStatus::Failed | AddressStatus::Deferred { .. } => {
            read_reason(stored.reason, &stored.text)
        }
    };

    Ok(AddressOutcome {
        recipient: stored.recipient,
        address: stored.address,
        verdict,
        text: stored.text,
        reason,
        obstacle,
        host: stored.host,
        began: stored.began_ms.map(UnixMs),
        has_siblings: stored.has_siblings,
    })
}

pub(super) fn read_outcome(outcome: pb::Outcome) -> Result<AttemptOutcome, FormatError> {
    let mut results = Vec::with_capacity(outcome.results.len());
    for result in outcome.results {
        results.push(read_delivered(result)?);
    }
    let mut creates = Vec::with_capacity(outcome.creates.len());
    for created in outcome.creates {
        creates.push(read_created(created)?);
    }

    Ok(AttemptOutcome {
        message: read_id(outcome.message)?,
        results,
        finished: outcome.finished,
        creates,
        warned: outcome.warned,
        partial: outcome.partial,
        obsolete: outcome.obsolete.into_iter().map(read_final_address).collect(),
    })
}

/// Encodes a recipient together with its delivery state.
pub(in crate::queue) fn write_attempt(entry: &RecipientEntry) -> pb::Attempt {
    let recipient = Some(write_recipient(entry.recipient.clone()));
    pb::Attempt { recipient, ..write_progress(entry) }
}

/// Encodes only the delivery state of a recipient, and leaves the field `recipient` unset.
pub(in crate::queue) fn write_progress(entry: &RecipientEntry) -> pb::Attempt {
    let state = match entry.state {
        RecipientState::New => pb::RecipientState::New,
        RecipientState::Deferred => pb::RecipientState::Deferred,
        RecipientState::Delivered => pb::RecipientState::Delivered,
        RecipientState::Failed => pb::RecipientState::Failed,
    };
    // The text alone does not tell, because `forget_error` drops it from an oversized record and
    // keeps the reason.
    let has_error = !entry.last_error.is_empty() || entry.reason != Reason::Other;
    let obstacle = entry.obstacle.as_deref();

    pb::Attempt {
        recipient: None,
        state: state.into(),
        attempts: entry.attempts,
        last_error: entry.last_error.clone(),
        reason: if has_error { Some(write_reason_at(entry.reason, obstacle)) } else { None },
        next_due_ms: entry.next_due.0,
        paused_until_ms: entry.paused_until.0,
        done: entry.done.iter().cloned().collect(),
        failed: entry.failed.iter().cloned().collect(),
        waits: entry.waits.iter().map(write_wait).collect(),
        final_address: entry.final_address.clone(),
        held: entry.is_held,
        announced: entry.announced,
        // Stored numbers count from 1, so that 0 can stand for none.
        expansion: entry.expansion.map_or(0, |number| number.saturating_add(1)),
    }
}

/// Decodes recipients with their delivery states. If the field `recipient` is unset, it is taken
/// from the same position in `envelope_recipients`.
///
/// Only the index omits recipients in this way, to save memory. Log entries store them in full, so
/// their readers pass an empty slice.
pub(in crate::queue) fn read_attempts(
    attempts: Vec<pb::Attempt>,
    envelope_recipients: &[Recipient],
) -> Result<Vec<RecipientEntry>, FormatError> {
    let mut recipients = Vec::with_capacity(attempts.len());
    for (number, mut attempt) in attempts.into_iter().enumerate() {
        let state = match attempt.state() {
            pb::RecipientState::New => RecipientState::New,
            pb::RecipientState::Deferred => RecipientState::Deferred,
            pb::RecipientState::Delivered => RecipientState::Delivered,
            pb::RecipientState::Failed => RecipientState::Failed,
            pb::RecipientState::Unspecified => {
                return Err(FormatError::UnknownState(attempt.state));
            }
        };
        let recipient = attempt.recipient.map(read_recipient);
        recipients.push(RecipientEntry {
            recipient: recipient
                .or_else(|| envelope_recipients.get(number).cloned())
                .unwrap_or_default(),
            state,
            attempts: attempt.attempts,
            obstacle: take_obstacle(&mut attempt.reason),
            reason: read_reason(attempt.reason, &attempt.last_error),
            last_error: attempt.last_error,
            next_due: UnixMs(attempt.next_due_ms),
            paused_until: UnixMs(attempt.paused_until_ms),
            done: attempt.done.into_iter().collect(),
            failed: attempt.failed.into_iter().collect(),
            waits: attempt.waits.into_iter().map(read_wait).collect(),
            final_address: attempt.final_address,
            is_held: attempt.held,
            announced: attempt.announced,
            expansion: attempt.expansion.checked_sub(1),
        });
    }
    Ok(recipients)
}

pub(in crate::queue) fn write_expansion(expansion: &Expansion) -> pb::Expansion {
    pb::Expansion {
        recipient: expansion.recipient,
        address: expansion.address.clone(),
        parents: expansion.parents.clone(),
        errors_to: expansion.errors_to.clone(),
    }
}

pub(in crate::queue) fn read_expansion(expansion: pb::Expansion) -> Expansion {
    let pb::Expansion { recipient, address, parents, errors_to } = expansion;
    Expansion { recipient, address, parents, errors_to }
}

pub(super) fn write_expand(expand: &Expand) -> pb::Expand {
    let expansion = write_expansion(&expand.from);
    pb::Expand {
        message: Some(write_id(expand.message)),
        recipient: expansion.recipient,
        into: expand.into.iter().cloned().map(write_recipient).collect(),
        due_ms: expand.due.0,
        address: expansion.address,
        parents: expansion.parents,
        errors_to: expansion.errors_to,
        first: expand.first,
        partial: expand.partial,
        replaces: expand.replaces.clone(),
    }
}

pub(super) fn read_expand(expand: pb::Expand) -> Result<Expand, FormatError> {
    Ok(Expand {
        message: read_id(expand.message)?,
        from: Expansion {
            recipient: expand.recipient,
            address: expand.address,
            parents: expand.parents,
            errors_to: expand.errors_to,
        },
        into: expand.into.into_iter().map(read_recipient).collect(),
        due: UnixMs(expand.due_ms),
        first: expand.first,
        partial: expand.partial,
        replaces: expand.replaces,
    })
}

/// Decodes the state of a message that was rewritten or imported.
pub(in crate::queue) fn read_record(record: pb::Record) -> Result<Record, FormatError> {
    let recipients = read_attempts(record.recipients, &[])?;
    let state = if record.held { MessageState::Held } else { MessageState::Queued };
    let envelope = read_envelope(record.envelope)?;
    let tried = AttemptFlags { recorded: record.tried, begun: record.begun };
    let expansions = record.expansions.into_iter().map(read_expansion).collect();
    Ok(Record { envelope, state, recipients, expansions, warned: record.warned, tried })
}

pub(super) fn write_quarantine(quarantine: Quarantine) -> pb::Quarantine {
    let Quarantine { reason, score, unchecked, is_spam } = quarantine;
    pb::Quarantine { reason, score, unchecked, is_spam }
}

pub(super) fn read_quarantine(quarantine: pb::Quarantine) -> Quarantine {
    let pb::Quarantine { reason, score, unchecked, is_spam } = quarantine;
    Quarantine { reason, score, unchecked, is_spam }
}
