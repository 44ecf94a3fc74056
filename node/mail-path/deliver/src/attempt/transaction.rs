//! One transaction of an attempt, from the wait for its destination to the answers.
//!
//! [`Transactions::run`] waits for a permit from the queue of the destination, makes the copy of the message for
//! this delivery, and hands it to a program, a mailing list or the SMTP client. It then reports the
//! answers to that queue, which may slow down.
//!
//! The fence breaks when, for example, the node loses the partition or an operator stops the
//! attempt. The addresses then get the answer `Fenced`, for which nothing is recorded, so they stay
//! in the queue as they were.

use std::{pin::pin, sync::Mutex};

use ppsw_base::{Blame, Recipient, SenderKind, TlsDemand, UnixMs};
use ppsw_client::{
    envelope::{DeliveryAnswer, Mail, RecipientResult, RequireTls},
    traits::Fence,
    xforward::Xforward,
};
use ppsw_mail::{AddrSpec, message::Status};
use ppsw_policy::{retry::Cause, route::Protocol};
use ppsw_sign_and_verify::{provenance::kind_of, sign::MissingSecrets};
use ppsw_soft_state::tickets::Original;
use ppsw_spool::queue::QueuedMessage;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use super::{
    Attempt,
    dsn_options::{reported_name, sender_for},
    lease::Lease,
    partial::PartialOutcomes,
    plan::{Address, Delivery},
    round::Round,
    waiting::WaitBudget,
};
use crate::{
    content::{additions::Outgoing, copy::MessageCopy, rewriting::Editor, signing::Signatures},
    context::DeliveryContext,
    operations::standing_rules::is_suspended,
    scheduling::destinations::{Permit, PermitRequest, Position},
    traits::{Routing, retry_soon},
    transports::{built_in::deliver_to_built_in, pipe::deliver_to_program, smtp::Transmission},
};

const NO_SECRETS: &str = "this node has not decrypted the cluster's DKIM keys and SRS secrets yet: \
                          its journal says why";

/// Result of one transaction.
pub(crate) enum TransactionResult {
    /// The transaction has not begun, because its destination has no free slot. A later round or
    /// attempt will send it.
    Waiting,
    /// The transaction has an answer for each address, in the order of the delivery. This includes
    /// answers for which nothing was sent, as when the mail is discarded or the fence has broken.
    Sent {
        answers: Vec<DeliveryAnswer>,
        began: UnixMs,
        /// Who is to blame for its refusals, if the next hop's answers about other mail show that.
        inquiry: Option<Blame>,
    },
}

/// The state that the transactions of a round share.
pub(super) struct Transactions<'a> {
    pub(super) attempt: &'a Attempt<'a>,
    pub(super) message: &'a QueuedMessage,
    pub(super) routing: &'a dyn Routing,
    pub(super) round: &'a Round,
    pub(super) cancellation: &'a CancellationToken,
    pub(super) signatures: Signatures,
    pub(super) wait_budget: WaitBudget<'a>,
    /// Whether the attempt mark is in the log, where it tells a later leader that the message may
    /// have been delivered. A round writes it only once.
    pub(super) is_marked: OnceCell<bool>,
}

impl Transactions<'_> {
    /// Runs the transaction of one delivery, if its turn comes while the attempt may still wait.
    pub(super) async fn run(&self, index: usize, position: Position) -> TransactionResult {
        let Self { attempt, message, routing, round, cancellation, .. } = *self;
        let Self { signatures, wait_budget, is_marked, .. } = self;
        let Attempt { context, replica, .. } = *attempt;
        let delivery = &round.plan.deliveries[index];
        let fence = Lease { attempt, is_marked, cancellation, delivery };
        let clock = &context.deps.clock;
        if delivery.destination.protocol == Protocol::Discard {
            return unsent_result(
                delivery,
                &RecipientResult::Delivered("discarded".into()),
                clock.now(),
            );
        }
        // Check this before asking for a permit. A message to a long list has many transactions, and
        // each would otherwise take a turn at its destination only to find that it must not send.
        if fence.cancellation.is_cancelled() || is_suspended(context, delivery) {
            return unsent_result(delivery, &RecipientResult::Fenced, clock.now());
        }

        let destination = &delivery.destination;
        // Mail counts as our own if it goes to an LMTP server, a program or a list, or if all its
        // recipients are in this site's domains. It has separate slots and slowdowns, so that trouble
        // with outgoing mail does not delay it.
        let is_own =
            destination.protocol != Protocol::Smtp || is_for_own_domains(routing, delivery);
        if let Some(missing) = attempt.missing_secrets.get()
            && self.may_need_secrets(*missing, delivery, is_own)
        {
            let now = clock.now();
            return unsent_result(delivery, &retry_soon(message, now, NO_SECRETS.to_owned()), now);
        }
        let limits = &routing.options().destinations;
        let sender = &*delivery.sender_without_verp();
        let request = PermitRequest {
            partition: replica.id(),
            message,
            delivery,
            sender,
            limits,
            is_own,
            position,
        };
        let permit = tokio::select! {
            biased;
            permit = context.destinations.acquire_permit(request, |is_short| wait_budget.may_keep_waiting(is_short)) => permit,
            () = fence.broken() => return unsent_result(delivery, &RecipientResult::Fenced, clock.now()),
        };
        let Some(permit) = permit else { return TransactionResult::Waiting };

        // While this guard lives, the other transactions of the attempt keep waiting for their permits.
        let _running_guard = wait_budget.count_running();
        let began = clock.now();
        let running = context.note_beginning(message, delivery, is_own);
        let outgoing =
            Outgoing { context, replica, message, routing, delivery, was_too_large: false };
        let mut result = send_copy(outgoing, fence, signatures, &permit, is_own).await;
        // A message must not bounce because a banner or a disclaimer has made it too large, so a second
        // copy is made without it. It goes to all addresses, so this is done only if all of them
        // have refused the first.
        if result
            .as_ref()
            .is_ok_and(|sent| sent.has_addition && sent.answers.iter().all(is_too_large))
        {
            delivery.final_dot.note_answer();
            let outgoing = Outgoing { was_too_large: true, ..outgoing };
            result = Box::pin(send_copy(outgoing, fence, signatures, &permit, is_own)).await;
        }

        let mut answers = match result {
            Ok(sent) => sent.answers,
            Err(answer) => return unsent_result(delivery, &answer, began),
        };
        delivery.final_dot.note_answer();
        permit.report_answers(&mut answers);
        drop((running, permit));
        context.note_answers(message, delivery, is_own, &answers);
        let inquiry =
            if is_own { context.inquire(message, routing, delivery, &answers).await } else { None };
        TransactionResult::Sent { answers, began, inquiry }
    }

    /// Whether a delivery may lack a signature or a tagged sender without the cluster's secrets, for
    /// which the next hop could refuse it. Mailboxes and programs check neither.
    fn may_need_secrets(&self, missing: MissingSecrets, delivery: &Delivery, is_own: bool) -> bool {
        let client = &delivery.destination.client;
        let envelope = &self.message.envelope;
        match delivery.destination.protocol {
            // A list chooses the author of its copy by the keys that will sign it.
            Protocol::List => missing.may_have_signing_keys,
            Protocol::Smtp if client.is_content_filter => false,
            Protocol::Smtp if is_own => {
                let may_sign = kind_of(envelope) == SenderKind::ListPost
                    || envelope.provenance.as_ref().is_none_or(|provenance| provenance.signs);
                missing.may_have_signing_keys && (may_sign || client.arc_seal.is_some())
            }
            Protocol::Smtp => {
                missing.may_have_signing_keys
                    || self.routing.options().srs_domain.is_some()
                    || envelope.application.is_some()
            }
            Protocol::Lmtp | Protocol::Pipe | Protocol::Application | Protocol::Discard => false,
        }
    }
}

/// The answers to one copy of a message.
struct SentCopy {
    answers: Vec<DeliveryAnswer>,
    /// It had a banner or a disclaimer.
    has_addition: bool,
}

/// Makes the copy, and hands it to the transport. If the fence breaks or the message cannot be read
/// before then, the error is the answer for all addresses.
async fn send_copy(
    outgoing: Outgoing<'_>,
    fence: Lease<'_>,
    signatures: &Signatures,
    permit: &Permit<'_>,
    is_own: bool,
) -> Result<SentCopy, RecipientResult> {
    let Outgoing { context, replica, message, routing, delivery, .. } = outgoing;
    let destination = &delivery.destination;
    if destination.protocol == Protocol::Application {
        // That program reads the message as it is stored.
        let delivered = deliver_to_built_in(context, replica, message, routing, delivery, &fence);
        return Ok(SentCopy { answers: Box::pin(delivered).await, has_addition: false });
    }
    let copy = tokio::select! {
        biased;
        copy = signatures.copy_for(outgoing) => copy,
        () = fence.broken() => return Err(RecipientResult::Fenced),
    };
    if !fence.holds() {
        return Err(RecipientResult::Fenced);
    }

    let mut copy = copy.map_err(|error| RecipientResult::Unread(error.to_string()))?;
    // A content filter sends the message back to us. It is recognised then by its ticket, which is
    // valid only until `ticket` is dropped. The variable is declared out here so that it lives
    // until the transport has finished.
    let ticket;
    if destination.client.is_content_filter {
        let recipients =
            delivery.addresses.iter().map(|it| recipient_after_filter(message, it)).collect();
        ticket =
            context.deps.reinjection_tickets.issue(Original::new(&message.envelope, recipients));
        copy = copy.with_fields_before(ticket.field(&context.deps.own_hostname).into());
    } else {
        copy.fields = context.deps.loops.add_loop_marks(message, delivery, copy.fields);
    }

    // The transports are boxed, so that a transaction that has to wait does not pay for their size.
    let answers = match &destination.program {
        Some(program) => {
            let body = copy.reader(replica, message);
            Box::pin(deliver_to_program(context, body, message, delivery, program, &fence)).await
        }
        None if destination.protocol == Protocol::List => {
            Box::pin(deliver_to_built_in(context, replica, message, routing, delivery, &fence))
                .await
        }
        None => {
            // The client may need several SMTP transactions for these addresses. This wrapper
            // records the deliveries of each before the next begins, so that a crash does not
            // repeat them.
            let fence = PartialOutcomes {
                lease: fence,
                context,
                replica,
                message,
                routing,
                delivery,
                recorded_addresses: Mutex::default(),
            };
            Box::pin(send_to_hosts(context, &fence, permit, is_own, &copy)).await
        }
    };
    Ok(SentCopy { answers, has_addition: copy.changes_body() })
}

/// Whether a message exceeds the limit that a server has announced, or was refused for its size.
fn is_too_large(sent: &DeliveryAnswer) -> bool {
    match &sent.answer {
        RecipientResult::Deferred { cause, .. } => *cause == Cause::Size,
        // 5.2.3 is the limit of one mailbox (RFC 3463 §3.3).
        RecipientResult::Failed(why) => why
            .status
            .is_some_and(|it| it == Status::TOO_LARGE || it.subject_and_detail() == (2, 3)),
        _ => false,
    }
}

/// Returns an address as it should come back from a content filter.
fn recipient_after_filter(message: &QueuedMessage, address: &Address) -> Recipient {
    let number = address.recipients.first().copied().unwrap_or_default();
    // `given` is the name by which later reports call the recipient, normally the address that the
    // sender wrote. If it is empty, they use the final address. That suits the owner of an alias,
    // who has to know which member has failed, and a blind copy, which the sender never named.
    let is_named = !address.is_blind && address.return_path == sender_for(message, number);
    let given = if is_named { reported_name(message, number).address } else { "" };
    Recipient { address: address.rcpt.address.clone(), given: given.to_owned(), ..<_>::default() }
}

/// Whether all addresses are in our own domains. A run of equal domains is looked up only once.
fn is_for_own_domains(routing: &dyn Routing, delivery: &Delivery) -> bool {
    let mut previous_domain = "";
    for address in &delivery.addresses {
        let domain = AddrSpec::new(&address.rcpt.address).domain();
        if domain != previous_domain && !routing.is_own_domain(domain) {
            return false;
        }
        previous_domain = domain;
    }
    true
}

/// Returns the sender and the options with which a copy is offered to the next hop.
fn mail_for(message: &QueuedMessage, delivery: &Delivery, copy: &MessageCopy) -> Mail {
    let envelope = &message.envelope;
    // Notification options apply only to the sender who chose them (RFC 3461 §5.2.7.3).
    let keeps_dsn_options =
        delivery.addresses.iter().all(|address| address.return_path == envelope.sender);
    let mut xforward = None;
    if delivery.destination.client.is_content_filter {
        let is_trusted = kind_of(envelope) != SenderKind::Stranger;
        xforward =
            Some(Box::new(Xforward::new(&envelope.origin, message.id.to_string(), is_trusted)));
    }
    Mail {
        original_sender: None,
        xforward,
        sender: delivery.return_path.clone(),
        size: copy.size(message),
        eight_bit: envelope.eight_bit,
        smtputf8: envelope.smtputf8,
        require_tls: match (envelope.tls, delivery.destination.obeys_requiretls()) {
            // Nobody would hear of the loss of a bounce, so it is sent even to a host that does not
            // offer `REQUIRETLS` (RFC 8689 §5).
            (TlsDemand::Required, true) if envelope.sender.is_empty() => RequireTls::IfOffered,
            (TlsDemand::Required, true) => RequireTls::Always,
            _ => RequireTls::No,
        },
        strip_nul: delivery.destination.strip_nul && envelope.nul_count > 0,
        fold_long_lines: copy.folds_long_lines,
        ret: if keeps_dsn_options { delivery.ret } else { None },
        envelope_id: if keeps_dsn_options { envelope.envelope_id.clone() } else { String::new() },
    }
}

/// Sends the message to one of the hosts.
async fn send_to_hosts(
    context: &DeliveryContext,
    fence: &PartialOutcomes<'_>,
    permit: &Permit<'_>,
    is_own: bool,
    copy: &MessageCopy,
) -> Vec<DeliveryAnswer> {
    let PartialOutcomes { replica, message, routing, delivery, .. } = *fence;
    let mut mail = mail_for(message, delivery, copy);
    let mut recipients: Vec<_> = delivery.addresses.iter().map(|a| a.rcpt.clone()).collect();
    if let Some(editor) = Editor::for_delivery(routing, delivery) {
        editor.rewrite_envelope(&mut mail, &mut recipients);
    }

    let first_address = delivery.addresses.first().map_or("", |to| to.rcpt.address.as_str());
    let transmission = Transmission {
        destination: &delivery.destination,
        is_own,
        message: Some(((replica.id(), message.id), &delivery.addresses)),
        connection_counter: &|| permit.connection_counter(),
        personality: &message.envelope.origin.personality,
        retry_rule: &|error| routing.retry(first_address, &error),
        mail: &mail,
        recipients: &recipients,
        body: &|| Box::new(copy.reader(replica, message)),
        fence,
    };
    let mut transmit = pin!(context.transmitter.transmit(&transmission));
    // The attempt mark is a log entry that tells a later leader that the message may have been
    // delivered. It is written in parallel with the SMTP dialogue. Its result can be ignored here,
    // because the dialogue waits for the same write before it ends the data, and stops if that has
    // failed.
    tokio::select! {
        sent = &mut transmit => sent,
        _ = fence.write_attempt_mark() => transmit.await,
    }
}

/// Result of a transaction that did not start.
fn unsent_result(
    delivery: &Delivery,
    answer: &RecipientResult,
    began: UnixMs,
) -> TransactionResult {
    let answers = vec![DeliveryAnswer::new(answer.clone()); delivery.addresses.len()];
    TransactionResult::Sent { answers, began, inquiry: None }
}
