//! One transaction of an attempt, from the wait for its destination to the answers.

use std::{
    pin::pin,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use ppsw_policy::{
    retry::Cause,
    route::{Destination, Program, Protocol},
};
use ppsw_spool::queue::{QueuedMessage, Replica, TlsDemand, Turn};

use super::{
    context::DeliveryContext,
    destinations::{DestinationPermit, NodePermit, Permits, TurnedAway},
    lease::Lease,
    list::list,
    partial::PartialOutcomes,
    pipe::pipe,
    plan::Delivery,
    signed::{Signatures, Signed},
    traits::Routing,
    transmit::{Hosts, Transmission, teach},
};
use crate::client::{
    envelope::{Mail, RecipientResult, RequireTls, Sent},
    traits::Fence,
};

/// Result of one transaction.
pub(super) enum DeliveryResult {
    Full,
    Sent(Vec<Sent>),
}

/// How a transaction reaches its destination.
enum Way<'a> {
    Program(&'a Program, NodePermit),
    List(NodePermit),
    Hosts(Hosts),
}

/// Runs one transaction, as soon as its destination has a permit for it. `behind` counts the
/// transactions of the message that will follow it there.
pub(super) async fn run(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    routing: &dyn Routing,
    (delivery, behind): (&Delivery, usize),
    fence: Lease<'_>,
    signatures: &Signatures,
) -> DeliveryResult {
    if delivery.destination.protocol == Protocol::Discard {
        return unsent(delivery, &RecipientResult::Delivered("discarded".to_owned()));
    }
    let fence = Lease { addresses: &delivery.addresses, ..fence };
    let tried = message.recipients.iter().any(|attempt| attempt.attempts > 0);
    let permits = context.destinations.permits(if tried { Turn::Again } else { Turn::First });
    let (destination, limits) = (&delivery.destination, &routing.options().destinations);
    let enter = async {
        let permit = context.destinations.enter(destination, limits, message.id, behind).await?;
        Ok((permit, way(context, destination, permits).await?))
    };
    let entered: Result<(DestinationPermit, Way<'_>), TurnedAway> = tokio::select! {
        entered = enter => entered,
        () = fence.broken() => return fenced(delivery),
    };
    let (permit, way) = match entered {
        Ok(entered) => entered,
        Err(TurnedAway::Full) => return DeliveryResult::Full,
        Err(TurnedAway::Stalled(reply)) => {
            let text =
                format!("not tried, because the destination keeps refusing mail; last: {reply}");
            let answer = RecipientResult::Deferred { text, elsewhere: false, cause: Cause::Other };
            return unsent(delivery, &answer);
        }
    };
    let fields = tokio::select! {
        fields = signatures.of(context, replica, message, routing, delivery) => fields,
        () = fence.broken() => return fenced(delivery),
    };
    if !fence.holds() {
        return fenced(delivery);
    }
    let fields = match fields {
        Ok(fields) => fields,
        Err(error) => return unsent(delivery, &RecipientResult::Unread(error.to_string())),
    };
    let sent = match way {
        Way::Program(program, _permit) => {
            let body = Signed::new(&fields, replica, message);
            pipe(context, body, message, delivery, program, &fence).await
        }
        Way::List(_permit) => list(context, replica, message, routing, delivery, &fence).await,
        Way::Hosts(hosts) => {
            let recorded = Mutex::default();
            let lease = fence;
            let fence =
                PartialOutcomes { lease, context, replica, message, routing, delivery, recorded };
            transmission(context, &fence, (hosts, permits.under(&permit)), &fields).await
        }
    };
    teach(&permit, message, &sent);
    DeliveryResult::Sent(sent)
}

/// Waits for the other permits that are needed to begin.
async fn way<'a>(
    context: &DeliveryContext,
    destination: &'a Destination,
    permits: Permits<'_>,
) -> Result<Way<'a>, TurnedAway> {
    Ok(match &destination.program {
        Some(program) => Way::Program(program, permits.node().await?),
        None if destination.protocol == Protocol::List => Way::List(permits.node().await?),
        None => Way::Hosts(context.transmitter.hosts(destination, permits).await),
    })
}

/// Sends the message to one of the hosts.
async fn transmission(
    context: &DeliveryContext,
    fence: &PartialOutcomes<'_>,
    (hosts, permits): (Hosts, Permits<'_>),
    fields: &Bytes,
) -> Vec<Sent> {
    let PartialOutcomes { replica, message, routing, delivery, .. } = *fence;
    let envelope = &message.envelope;
    // Notification options apply only to the sender who chose them (RFC 3461 §5.2.7.3).
    let keeps = delivery.addresses.iter().all(|address| address.return_path == envelope.sender);
    let mail = Mail {
        sender: delivery.return_path.clone(),
        size: message.size + fields.len() as u64,
        eight_bit: envelope.eight_bit,
        smtputf8: envelope.smtputf8,
        require_tls: match (envelope.tls, delivery.destination.protocol) {
            (TlsDemand::Required, Protocol::Smtp) if envelope.sender.is_empty() => {
                RequireTls::IfOffered
            }
            (TlsDemand::Required, Protocol::Smtp) => RequireTls::Always,
            _ => RequireTls::No,
        },
        strip_nul: delivery.destination.strip_nul && envelope.nul_count > 0,
        return_headers_only: keeps && envelope.return_headers_only,
        envelope_id: if keeps { envelope.envelope_id.clone() } else { String::new() },
    };
    let recipients: Vec<_> = delivery.addresses.iter().map(|a| a.rcpt.clone()).collect();
    let first = recipients.first().map_or("", |to| to.address.as_str());
    let retry = |error| routing.retry(first, &error);
    let transmission = Transmission {
        destination: &delivery.destination,
        permits,
        personality: &envelope.origin.personality,
        retry: &retry,
        mail: &mail,
        recipients: &recipients,
        body: &|| Box::new(Signed::new(fields, replica, message)),
        fence,
    };
    let mut transmit = pin!(context.transmitter.transmit(&transmission, hosts));
    // The attempt mark is written during the dialogue, which waits for it before the final dot.
    tokio::select! {
        sent = &mut transmit => sent,
        _ = fence.begun() => transmit.await,
    }
}

/// Result of a transaction that was fenced before it started.
fn fenced(delivery: &Delivery) -> DeliveryResult {
    unsent(delivery, &RecipientResult::Fenced)
}

/// Result of a transaction that did not start.
fn unsent(delivery: &Delivery, answer: &RecipientResult) -> DeliveryResult {
    DeliveryResult::Sent(vec![Sent::new(answer.clone()); delivery.addresses.len()])
}
