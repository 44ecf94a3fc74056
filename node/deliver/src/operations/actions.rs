//! Actions of an operator or a standing rule on the recipients of a message. The caller has the
//! exclusive right to the message.
//!
//! Recipients are given as indexes into those of the message. A recipient is *open* until it has
//! been delivered or has failed for good.

use std::sync::Arc;

use ppsw_client::{commands::is_sendable, envelope::Rcpt};
use ppsw_control::{QueueAction, Verb};
use ppsw_observe::maillog::OperatorEvent;
use ppsw_spool::{
    group::{ProposeError, Reply},
    queue::{AddressStatus, AttemptOutcome, QueuedMessage, Replica, Schedule},
};
use ppsw_sys::limits::OPERATE_TIMEOUT;

use super::error::OperationError;
use crate::{
    attempt::{
        dsn_options::{has_sibling_addresses, sender_for},
        ledger::{completes, outcome_of},
        plan::Address,
        result::AddressResult,
    },
    context::DeliveryContext,
};

/// Recipients of one message that may be redirected at once: each needs a log entry, whose cost
/// grows with the number of the message's recipients.
pub(crate) const REDIRECTED_RECIPIENTS_MAX: usize = 100;

/// Text in the bounce for a recipient that an operator gave up.
const CANCELLED: &str = "delivery cancelled by an administrator";

/// Gives recipients another address. Logs what was done, even if it fails in the middle.
pub(crate) async fn redirect(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    recipients: &[u32],
    to: &str,
    action: &QueueAction,
) -> Result<(), OperationError> {
    if !is_sendable(to) {
        return Err(OperationError::InvalidAddress(to.to_owned()));
    }
    let count = recipients.len();
    if count > REDIRECTED_RECIPIENTS_MAX {
        return Err(OperationError::TooManyRecipients { count, limit: REDIRECTED_RECIPIENTS_MAX });
    }

    let mut redirected = Vec::new();
    let mut result = Ok(());
    for (number, entry) in open_recipients(message, recipients) {
        // The due time stays: a redirection is no reason to hurry.
        let due = entry.next_due;
        result = into_result(replica.redirect(message.id, number, to, due, OPERATE_TIMEOUT).await);
        if result.is_err() {
            break;
        }
        redirected.push(number);
    }
    if !redirected.is_empty() {
        log_operator(context, message, &redirected, action);
    }
    result
}

/// Fails recipients for good. The same log entry contains the report for the sender, if any.
pub(crate) async fn give_up(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    recipients: &[u32],
    action: &QueueAction,
) -> Result<(), OperationError> {
    let (notifies_sender, text) = match action.verb {
        Verb::Bounce if message.envelope.sender.is_empty() => {
            return Err(OperationError::NullSender);
        }
        Verb::Bounce => (true, CANCELLED),
        Verb::Reject { .. } => (true, "a moderator has rejected the message"),
        Verb::Expire => (true, "the message was held, and nobody released it in time"),
        Verb::ExpireSilently => (false, "expired in the quarantine"),
        _ => (false, "dropped by an administrator"),
    };
    let finished: Vec<u32> =
        open_recipients(message, recipients).map(|(number, _)| number).collect();
    let results: Vec<_> =
        finished.iter().map(|number| operator_result(message, *number, text)).collect();
    let mut outcome = AttemptOutcome { finished, ..outcome_of(message.id, &results) };

    let routing = context.deps.router.current();
    let attempted = context.attempt_context(message, &*routing);
    // A list that holds the message writes its own notice, which replaces the usual bounce.
    let notices = context.deps.list_processor.notice(replica, message, &action.verb).await;
    match notices.map_err(OperationError::NewMessage)? {
        Some(notices) => outcome.creates.extend(notices),
        None if notifies_sender => {
            let added = context.add_reports(replica, &attempted, &results, &mut outcome).await;
            added.map_err(|error| OperationError::NewMessage(error.to_string()))?;
        }
        None => {}
    }

    let is_complete = completes(message, &outcome);
    let created = outcome.creates.clone();
    record(replica, outcome).await?;

    // This is logged before `Completed`, because readers of the log expect nothing after that.
    log_operator(context, message, recipients, action);
    if notifies_sender {
        context.log(&attempted, &results);
    }
    context.log_created(message.id, &created);
    if is_complete {
        let now = context.deps.clock.now();
        context.deps.log.completed(message.id, now.since(message.envelope.received));
    }
    Ok(())
}

/// Records the outcome of an operator's verb.
pub(crate) async fn record(
    replica: &Arc<Replica>,
    outcome: AttemptOutcome,
) -> Result<(), OperationError> {
    replica.record(outcome, OPERATE_TIMEOUT).await?;
    Ok(())
}

/// Writes an action to the mail log, and counts it in the metrics.
pub(crate) fn log_operator(
    context: &DeliveryContext,
    message: &QueuedMessage,
    recipients: &[u32],
    action: &QueueAction,
) {
    let mut addresses = Vec::new();
    if action.verb.is_about_recipients() {
        for (_, entry) in open_recipients(message, recipients) {
            addresses.push(entry.recipient.address.as_str());
        }
    }
    let to = match &action.verb {
        Verb::Redirect { to } => Some(to.as_str()),
        _ => None,
    };
    metrics::counter!("ppsw_operated_messages_total", "verb" => action.verb.past()).increment(1);
    context.deps.log.operated(&OperatorEvent {
        id: message.id,
        verb: action.verb.past(),
        by: &action.by,
        reason: &action.reason,
        addresses: &addresses,
        to,
    });
}

/// Returns those of the given recipients that are still open.
pub(crate) fn open_recipients<'a>(
    message: &'a QueuedMessage,
    recipients: &'a [u32],
) -> impl Iterator<Item = (u32, &'a ppsw_spool::queue::RecipientEntry)> {
    recipients.iter().filter_map(|number| {
        let entry = message.recipients.get(*number as usize)?;
        if entry.is_open() { Some((*number, entry)) } else { None }
    })
}

/// Creates the result of a recipient that an operator gave up, as if it had been tried.
fn operator_result(message: &QueuedMessage, number: u32, text: &str) -> AddressResult {
    let recipient = message.recipients.get(number as usize).map(|entry| &entry.recipient);
    let address = recipient.map(|to| to.address.clone()).unwrap_or_default();
    let rcpt = Rcpt { address: address.clone(), ..Rcpt::default() };
    let address = Address {
        rcpt,
        key: address,
        recipients: vec![number],
        parents: Vec::new(),
        return_path: sender_for(message, number),
        tagged_sender: None,
        is_blind: false,
        success_recipients: Vec::new(),
        has_sibling_addresses: has_sibling_addresses(message, number, &[]),
        alias_size: 1,
        schedule: Schedule::default(),
    };
    AddressResult::without_host(address, AddressStatus::Failed, text.to_owned())
}

/// Turns the queue's answer to a change into a result. A refusal is an error.
pub(crate) fn into_result(answer: Result<Reply, ProposeError>) -> Result<(), OperationError> {
    match answer? {
        Reply::Refused(why) => Err(OperationError::Refused(why)),
        _ => Ok(()),
    }
}
