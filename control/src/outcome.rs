//! Forwards the outcome of a delivery attempt to the node that leads its partition.
//!
//! An *outcome* says which addresses of a message were delivered, deferred or failed, and includes
//! the messages that the attempt has created, such as bounces. Only the leader can write it to the
//! log. If the leadership moves during an attempt, the former leader must therefore pass the
//! outcome on, or the new one would deliver the message again.
//!
//! [`forward`] tries the leader that it knows, or else each voter, until one has run [`record`]
//! successfully. A node that does not lead answers with a *hint*, which is the node that it takes
//! for the leader, or 0 if it knows none. The rest of the file converts the outcome.
//!
//! Outcomes are encoded differently here than in the log, because release 0.1.0 only understands
//! this encoding between nodes.

use std::time::Duration;

use ppsw_base::{
    ApplicationMail, Envelope, EventKind, MessageId, NodeId, Origin, Owner, PartitionId, Recipient,
    Ret, TlsDemand, UnixMs,
};
use ppsw_proto::control as pb;
use ppsw_spool::queue::{read_reason, take_obstacle, write_reason_at};
use ppsw_spool::{
    group::ProposeError,
    queue::{
        AddressOutcome, AddressStatus, Announcement, AttemptOutcome, Created, FinalAddress,
        RecordError, decode_provenance, encode_provenance,
    },
};
use prost::Message as _;
use tokio::time::sleep;

use crate::context::Context;

/// Time between two tries while the partition has no leader.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Time for one node to record an outcome.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Why an outcome cannot be encoded for another node, or decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WireError {
    #[error("an outcome that creates a long or held message cannot be forwarded")]
    NotForwardable,
    #[error("no outcome")]
    NoOutcome,
    #[error("a message without an envelope")]
    NoEnvelope,
    #[error("expected a message id, not {0:?}")]
    InvalidId(String),
    #[error("a result with a verdict of a newer version")]
    UnknownVerdict,
    #[error("a reason that cannot be read: {0}")]
    InvalidReason(prost::DecodeError),
    #[error("an invalid provenance: {0}")]
    InvalidProvenance(String),
}

/// A node has not confirmed an outcome.
struct NotRecorded {
    /// Another node that it takes for the leader.
    leader: Option<NodeId>,
}

impl NotRecorded {
    const WITHOUT_HINT: Self = Self { leader: None };
}

/// Records an outcome with the leader of its partition, however often that changes. The caller sets
/// the deadline. Recording an outcome twice is harmless.
///
/// # Errors
/// If the outcome has something that cannot be forwarded.
pub(crate) async fn forward(
    context: &Context,
    partition: PartitionId,
    outcome: &AttemptOutcome,
) -> Result<(), WireError> {
    let encoded = to_proto(outcome)?;
    let mut leader_hint = None;
    loop {
        let leader = leader_hint.take().or_else(|| context.spool.get(partition)?.group().leader());
        let candidates =
            leader.map_or_else(|| wanted_voters(context, partition), |leader| vec![leader]);
        for node in candidates {
            match record_at(context, node, partition, outcome, &encoded).await {
                Ok(()) => return Ok(()),
                Err(NotRecorded { leader }) => leader_hint = leader,
            }
            if leader_hint.is_some() {
                break;
            }
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Records an outcome that another node forwarded, if this node leads the partition.
///
/// # Errors
/// If the request has no valid outcome.
pub(crate) async fn record(
    context: &Context,
    request: pb::RecordRequest,
    deadline: Duration,
) -> Result<pb::RecordReply, WireError> {
    use pb::record_reply::Result as Wire;
    let outcome = from_proto(request.outcome.ok_or(WireError::NoOutcome)?)?;
    let result = match context.spool.get(request.partition) {
        None => Wire::NotLeader(0),
        Some(partition) => match partition.record(outcome, deadline).await {
            Ok(()) => Wire::Done(true),
            Err(RecordError::Propose(ProposeError::NotLeader { leader })) => {
                Wire::NotLeader(leader.unwrap_or(0))
            }
            // After a timeout, the entry may still be committed. The sender just tries again,
            // because recording an outcome twice is harmless.
            Err(error) => Wire::Unknown(error.to_string()),
        },
    };
    Ok(pb::RecordReply { result: Some(result) })
}

/// Returns the nodes that should have a replica of a partition.
fn wanted_voters(context: &Context, partition: PartitionId) -> Vec<NodeId> {
    context.state().partitions.get(&partition).cloned().unwrap_or_default()
}

/// Tries to record an outcome at one node. This node uses `outcome` directly, while any other is
/// sent `encoded`, which is the same outcome in the wire format.
async fn record_at(
    context: &Context,
    node: NodeId,
    partition: PartitionId,
    outcome: &AttemptOutcome,
    encoded: &pb::Outcome,
) -> Result<(), NotRecorded> {
    if node == context.node {
        let replica = context.spool.get(partition).ok_or(NotRecorded::WITHOUT_HINT)?;
        return match replica.record(outcome.clone(), RECORD_TIMEOUT).await {
            Ok(()) => Ok(()),
            Err(RecordError::Propose(ProposeError::NotLeader { leader })) => {
                Err(NotRecorded { leader: leader.filter(|leader| *leader != context.node) })
            }
            Err(_) => Err(NotRecorded::WITHOUT_HINT),
        };
    }

    let request = pb::RecordRequest {
        partition,
        outcome: Some(encoded.clone()),
        deadline_ms: u32::try_from(RECORD_TIMEOUT.as_millis()).unwrap_or(u32::MAX),
    };
    let call = context
        .dialer
        .call(node, RECORD_TIMEOUT, |mut client| async move { client.record(request).await });
    match call.await.map_err(|_| NotRecorded::WITHOUT_HINT)?.result {
        Some(pb::record_reply::Result::Done(_)) => {
            metrics::counter!("ppsw_forwarded_outcomes_total").increment(1);
            Ok(())
        }
        // A hint that names the refusing node itself would only lead back to it, so it is ignored.
        Some(pb::record_reply::Result::NotLeader(leader)) if leader != 0 && leader != node => {
            Err(NotRecorded { leader: Some(leader) })
        }
        _ => Err(NotRecorded::WITHOUT_HINT),
    }
}

/// Decodes an outcome.
fn from_proto(outcome: pb::Outcome) -> Result<AttemptOutcome, WireError> {
    let results = outcome.results.into_iter().map(read_result).collect::<Result<_, _>>()?;
    let creates = outcome.creates.into_iter().map(read_created).collect::<Result<_, _>>()?;
    Ok(AttemptOutcome {
        message: read_id(&outcome.message)?,
        results,
        finished: outcome.finished,
        creates,
        warned: outcome.warned,
        partial: outcome.goes_on,
        obsolete: outcome.obsolete.into_iter().map(read_obsolete).collect(),
    })
}

/// Encodes an outcome. Fails rather than leave out what this format cannot say.
fn to_proto(outcome: &AttemptOutcome) -> Result<pb::Outcome, WireError> {
    Ok(pb::Outcome {
        message: outcome.message.to_string(),
        results: outcome.results.iter().map(write_result).collect(),
        finished: outcome.finished.clone(),
        creates: outcome.creates.iter().map(write_created).collect::<Result<_, _>>()?,
        warned: outcome.warned,
        goes_on: outcome.partial,
        obsolete: outcome.obsolete.iter().cloned().map(write_obsolete).collect(),
    })
}

fn read_obsolete(pb::ObsoleteWait { recipient, address }: pb::ObsoleteWait) -> FinalAddress {
    FinalAddress { recipient, address }
}

fn write_obsolete(FinalAddress { recipient, address }: FinalAddress) -> pb::ObsoleteWait {
    pb::ObsoleteWait { recipient, address }
}

fn read_created(created: pb::CreatedMessage) -> Result<Created, WireError> {
    let mut envelope = read_envelope(created.envelope.ok_or(WireError::NoEnvelope)?)?;
    envelope.application = created.event_for.map(|name| Box::new(ApplicationMail::Event(name)));
    let mut message = Created::new(read_id(&created.id)?, envelope, created.content);
    if let Some(recipient) = created.announced_recipient {
        let kind = EventKind::read(created.announced_kind).ok_or(WireError::UnknownVerdict)?;
        message.announces = Some(Announcement { recipient, kind });
    }
    Ok(message)
}

/// Encodes a message that the attempt has created, such as a bounce.
///
/// Two kinds of message are refused. A long one has its body in the log instead of in the outcome,
/// so there is no content to send. A held one would lose its hold, for which the wire format has no
/// field. A list post that waits for a moderator would then go straight to the members.
fn write_created(created: &Created) -> Result<pb::CreatedMessage, WireError> {
    let content = created.content().filter(|_| created.envelope.quarantine.is_none());
    let content = content.ok_or(WireError::NotForwardable)?;
    Ok(pb::CreatedMessage {
        id: created.id.to_string(),
        envelope: Some(write_envelope(&created.envelope)),
        content: content.clone(),
        event_for: created.envelope.event_for().map(str::to_owned),
        announced_recipient: created.announces.map(|it| it.recipient),
        announced_kind: created.announces.map_or(0, |it| it.kind as u32),
    })
}

fn read_id(text: &str) -> Result<MessageId, WireError> {
    text.parse().map_err(|_| WireError::InvalidId(text.to_owned()))
}

fn write_result(result: &AddressOutcome) -> pb::AddressResult {
    use pb::address_result::Verdict as Wire;
    let (verdict, next_due_ms) = match result.verdict {
        AddressStatus::Delivered => (Wire::Delivered, 0),
        AddressStatus::Failed => (Wire::Failed, 0),
        AddressStatus::Deferred { next_due } => (Wire::Deferred, next_due.0),
    };
    pb::AddressResult {
        recipient: result.recipient,
        address: result.address.clone(),
        verdict: verdict.into(),
        next_due_ms,
        text: result.text.clone(),
        reason: Some(
            write_reason_at(result.reason, result.obstacle.as_deref()).encode_to_vec().into(),
        ),
        host: result.host.clone(),
        began_ms: result.began.map(|began| began.0),
        has_siblings: result.has_siblings,
    }
}

fn read_result(result: pb::AddressResult) -> Result<AddressOutcome, WireError> {
    use pb::address_result::Verdict as Wire;
    let verdict = match result.verdict() {
        Wire::Delivered => AddressStatus::Delivered,
        Wire::Failed => AddressStatus::Failed,
        Wire::Deferred => AddressStatus::Deferred { next_due: UnixMs(result.next_due_ms) },
        Wire::Unspecified => return Err(WireError::UnknownVerdict),
    };
    let reason = result.reason.map(ppsw_proto::queue::Reason::decode).transpose();
    let mut reason = reason.map_err(WireError::InvalidReason)?;
    Ok(AddressOutcome {
        recipient: result.recipient,
        address: result.address,
        verdict,
        // The obstacle (the next hop at which the address waits, and why) travels inside the
        // encoded reason. If an older node has sent no reason, it is derived from the text.
        obstacle: take_obstacle(&mut reason),
        reason: read_reason(reason, &result.text),
        text: result.text,
        host: result.host,
        began: result.began_ms.map(UnixMs),
        has_siblings: result.has_siblings,
    })
}

fn write_envelope(envelope: &Envelope) -> pb::Envelope {
    let Envelope {
        sender,
        recipients,
        origin,
        received,
        prepend,
        eight_bit,
        smtputf8,
        nul_count,
        ret,
        envelope_id,
        message_id_field,
        received_count,
        // `write_created` refuses a held message.
        quarantine: _,
        tls,
        provenance,
        sender_owner,
        // An attempt creates reports and copies for lists, which have no login and no rules.
        user_owner: _,
        replaced: _,
        label: _,
        // `write_created` passes on the name in an event.
        application: _,
    } = envelope.clone();
    let recipients = recipients
        .into_iter()
        .map(|Recipient { address, notify, original, given, owner }| pb::EnvelopeRecipient {
            address,
            notify,
            original,
            given,
            owner: owner.stored(),
        })
        .collect();
    pb::Envelope {
        sender,
        recipients,
        origin: Some(write_origin(origin)),
        received_ms: received.0,
        prepend,
        eight_bit,
        smtputf8,
        nul_count,
        return_headers_only: ret == Some(Ret::Headers),
        return_full: ret == Some(Ret::Full),
        envelope_id,
        message_id_field,
        received_count,
        requires_tls: tls == TlsDemand::Required,
        provenance: provenance.map(|provenance| encode_provenance(provenance).into()),
        sender_owner: sender_owner.stored(),
    }
}

fn read_envelope(envelope: pb::Envelope) -> Result<Envelope, WireError> {
    let provenance = envelope.provenance.as_deref().map(decode_provenance).transpose();
    let provenance = provenance.map_err(|error| WireError::InvalidProvenance(error.to_string()))?;
    let recipients = envelope
        .recipients
        .into_iter()
        .map(|r| Recipient {
            address: r.address,
            notify: r.notify,
            original: r.original,
            given: r.given,
            owner: Owner::read(r.owner.as_deref()),
        })
        .collect();
    Ok(Envelope {
        sender: envelope.sender,
        recipients,
        origin: read_origin(envelope.origin.unwrap_or_default()),
        received: UnixMs(envelope.received_ms),
        prepend: envelope.prepend,
        eight_bit: envelope.eight_bit,
        smtputf8: envelope.smtputf8,
        nul_count: envelope.nul_count,
        ret: Ret::from_flags(envelope.return_headers_only, envelope.return_full),
        envelope_id: envelope.envelope_id,
        message_id_field: envelope.message_id_field,
        received_count: envelope.received_count,
        quarantine: None,
        tls: if envelope.requires_tls { TlsDemand::Required } else { TlsDemand::Published },
        provenance,
        sender_owner: Owner::read(envelope.sender_owner.as_deref()),
        user_owner: Owner::Unrecorded,
        replaced: Vec::new(),
        label: String::new(),
        application: None,
    })
}

/// Encodes where a message came from. Queue listings use this too.
pub(crate) fn write_origin(origin: Origin) -> pb::Origin {
    pb::Origin {
        client: origin.client,
        client_name: origin.client_name,
        helo: origin.helo,
        server: origin.server,
        personality: origin.personality,
        protocol: origin.protocol,
        authenticated: origin.authenticated,
        auth_sender: origin.auth_sender,
        tls: origin.tls,
    }
}

fn read_origin(origin: pb::Origin) -> Origin {
    Origin {
        client: origin.client,
        client_name: origin.client_name,
        helo: origin.helo,
        server: origin.server,
        personality: origin.personality,
        protocol: origin.protocol,
        authenticated: origin.authenticated,
        auth_sender: origin.auth_sender,
        tls: origin.tls,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn outcomes_survive_the_wire_format() {
        let id = MessageId { second: 1_700_000_000, counter: 7, node: 2 };
        let result = |verdict| AddressOutcome {
            obstacle: None,
            reason: ppsw_base::Reason::Other,
            recipient: 1,
            address: "a@example.org".to_owned(),
            verdict,
            text: "250 ok".to_owned(),
            host: "mx.example.org".to_owned(),
            began: None,
            has_siblings: false,
        };
        let envelope = Envelope {
            sender: "x@example.org".to_owned(),
            recipients: vec![Recipient {
                address: "y@example.org".to_owned(),
                owner: Owner::read(Some("y@example.org/7")),
                ..Recipient::default()
            }],
            origin: Origin { personality: "local".to_owned(), ..Origin::default() },
            received: UnixMs(5),
            prepend: Bytes::from_static(b"Received: x\r\n"),
            nul_count: 3,
            provenance: Some(ppsw_base::Provenance::notice("postmaster@example.org".to_owned())),
            ..Envelope::default()
        };
        let outcome = AttemptOutcome {
            message: id,
            results: vec![
                result(AddressStatus::Delivered),
                result(AddressStatus::Failed),
                result(AddressStatus::Deferred { next_due: UnixMs(99) }),
            ],
            finished: vec![0, 2],
            creates: vec![Created::new(id, envelope, Bytes::from_static(b"body"))],
            warned: true,
            partial: true,
            obsolete: Vec::new(),
        };
        assert_eq!(from_proto(to_proto(&outcome).unwrap()), Ok(outcome.clone()));

        // Without its hold, a post that waits for a moderator would go to the members.
        let mut held = outcome;
        held.creates[0].envelope.quarantine = Some(ppsw_base::Quarantine::default());
        assert!(to_proto(&held).is_err());
    }

    #[test]
    fn malformed_outcomes_are_refused() {
        assert!(from_proto(pb::Outcome::default()).is_err());
        let message = MessageId { second: 1, counter: 1, node: 1 }.to_string();
        let results = vec![pb::AddressResult::default()];
        assert!(from_proto(pb::Outcome { message, results, ..pb::Outcome::default() }).is_err());
    }
}
