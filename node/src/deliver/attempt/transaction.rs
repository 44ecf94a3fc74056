//! One transaction of an attempt, from the wait for its destination to the answers.

use std::{
    pin::pin,
    sync::{Arc, Mutex},
};

use ppsw_base::{Recipient, SenderKind, TlsDemand};
use ppsw_mail::AddrSpec;
use ppsw_policy::route::Protocol;
use ppsw_spool::queue::{QueuedMessage, Replica};

use super::{
    dsn_options::{named, sender_for},
    lease::Lease,
    partial::PartialOutcomes,
    plan::{Address, Delivery},
    waiting::Patience,
};
use crate::{
    auth::provenance::kind_of,
    client::{
        envelope::{Mail, RecipientResult, RequireTls, Sent},
        traits::Fence,
        xforward::Xforward,
    },
    deliver::{
        content::{
            rewriting::{Editor, Head},
            signing::{Signatures, Signed},
        },
        context::DeliveryContext,
        scheduling::destinations::{Permit, Position, Request},
        traits::Routing,
        transports::{list::list, pipe::pipe, smtp::Transmission},
    },
    shared::tickets::Original,
};

/// Result of one transaction.
pub(crate) enum DeliveryResult {
    /// It has not begun, and waits for its turn without the attempt.
    Waiting,
    Sent(Vec<Sent>),
}

/// Runs one transaction, if its turn comes while the attempt has patience.
pub(crate) async fn run(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    routing: &dyn Routing,
    (delivery, position): (&Delivery, Position),
    fence: Lease<'_>,
    (signatures, patience): (&Signatures, &Patience<'_>),
) -> DeliveryResult {
    if delivery.destination.protocol == Protocol::Discard {
        return unsent(delivery, &RecipientResult::Delivered("discarded".into()));
    }
    let fence = Lease { addresses: &delivery.addresses, ..fence };
    let destination = &delivery.destination;
    let is_own = destination.protocol != Protocol::Smtp || is_for_own_domains(routing, delivery);
    let limits = &routing.options().destinations;
    let sender = &*delivery.origin();
    let request =
        Request { partition: replica.id(), message, delivery, sender, limits, is_own, position };
    let entered = tokio::select! {
        entered = context.destinations.enter(request, |is_short| patience.lasts(is_short)) => entered,
        () = fence.broken() => return fenced(delivery),
    };
    let Some(permit) = entered else { return DeliveryResult::Waiting };
    let _running = patience.running();
    let head = tokio::select! {
        head = signatures.of(context, replica, message, routing, delivery) => head,
        () = fence.broken() => return fenced(delivery),
    };
    if !fence.holds() {
        return fenced(delivery);
    }
    let mut head = match head {
        Ok(Head { fields, replaced }) => {
            Head { fields: context.parts.loops.marked(message, delivery, fields), replaced }
        }
        Err(error) => return unsent(delivery, &RecipientResult::Unread(error.to_string())),
    };
    let _ticket = destination.client.is_content_filter.then(|| {
        let recipients = delivery.addresses.iter().map(|it| filtered(message, it)).collect();
        let ticket = context.parts.tickets.issue(Original::new(&message.envelope, recipients));
        head.fields = ticket.field(&context.parts.name).into();
        ticket
    });
    let mut sent = match &destination.program {
        Some(program) => {
            let body = Signed::new(&head, replica, message);
            pipe(context, body, message, delivery, program, &fence).await
        }
        None if destination.protocol == Protocol::List => {
            list(context, replica, message, routing, delivery, &fence).await
        }
        None => {
            let recorded = Mutex::default();
            let lease = fence;
            let fence =
                PartialOutcomes { lease, context, replica, message, routing, delivery, recorded };
            transmission(context, &fence, (&permit, is_own), &head).await
        }
    };
    permit.teach(&mut sent);
    DeliveryResult::Sent(sent)
}

/// Returns an address as it should come back from a content filter.
fn filtered(message: &QueuedMessage, address: &Address) -> Recipient {
    let number = address.recipients.first().copied().unwrap_or_default();
    // The owner of an alias is told of its members by their own addresses.
    let is_named = !address.is_blind && address.return_path == sender_for(message, number);
    let given = if is_named { named(message, number).address } else { "" };
    Recipient { address: address.rcpt.address.clone(), given: given.to_owned(), ..<_>::default() }
}

fn is_for_own_domains(routing: &dyn Routing, delivery: &Delivery) -> bool {
    let mut known = "";
    delivery.addresses.iter().all(|address| {
        let domain = AddrSpec::new(&address.rcpt.address).domain();
        std::mem::replace(&mut known, domain) == domain || routing.hosts(domain)
    })
}

/// Sends the message to one of the hosts.
async fn transmission(
    context: &DeliveryContext,
    fence: &PartialOutcomes<'_>,
    (permit, is_own): (&Permit<'_>, bool),
    head: &Head,
) -> Vec<Sent> {
    let PartialOutcomes { replica, message, routing, delivery, .. } = *fence;
    let envelope = &message.envelope;
    // Notification options apply only to the sender who chose them (RFC 3461 §5.2.7.3).
    let keeps = delivery.addresses.iter().all(|address| address.return_path == envelope.sender);
    let mut mail = Mail {
        original_sender: None,
        xforward: delivery.destination.client.is_content_filter.then(|| {
            let is_trusted = kind_of(envelope) != SenderKind::Stranger;
            Box::new(Xforward::new(&envelope.origin, message.id.to_string(), is_trusted))
        }),
        sender: delivery.return_path.clone(),
        size: (message.size + head.fields.len() as u64).saturating_sub(head.replaced as u64),
        eight_bit: envelope.eight_bit,
        smtputf8: envelope.smtputf8,
        require_tls: match (envelope.tls, delivery.destination.obeys_requiretls()) {
            (TlsDemand::Required, true) if envelope.sender.is_empty() => RequireTls::IfOffered,
            (TlsDemand::Required, true) => RequireTls::Always,
            _ => RequireTls::No,
        },
        strip_nul: delivery.destination.strip_nul && envelope.nul_count > 0,
        ret: delivery.ret.filter(|_| keeps),
        envelope_id: if keeps { envelope.envelope_id.clone() } else { String::new() },
    };
    let mut recipients: Vec<_> = delivery.addresses.iter().map(|a| a.rcpt.clone()).collect();
    if let Some(editor) = Editor::of(routing, delivery) {
        editor.envelope(&mut mail, &mut recipients);
    }
    let first = delivery.addresses.first().map_or("", |to| to.rcpt.address.as_str());
    let retry = |error| routing.retry(first, &error);
    let transmission = Transmission {
        destination: &delivery.destination,
        is_own,
        message: Some((replica.id(), message.id)),
        connections: &|| permit.connections(),
        personality: &envelope.origin.personality,
        retry: &retry,
        mail: &mail,
        recipients: &recipients,
        body: &|| Box::new(Signed::new(head, replica, message)),
        fence,
    };
    let mut transmit = pin!(context.transmitter.transmit(&transmission));
    // The attempt mark is written during the dialogue, which waits for it before the final dot.
    tokio::select! {
        sent = &mut transmit => sent,
        _ = fence.mark() => transmit.await,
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
