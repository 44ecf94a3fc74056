//! Actions of an operator or a standing rule on the selected members of a message. The caller has the
//! exclusive right to the message.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use ppsw_base::{Expansion, MessageId, Owner, Recipient};
use ppsw_client::commands::is_sendable;
use ppsw_interface::{QueueAction, Verb};
use ppsw_observe::maillog::OperatorEvent;
use ppsw_spool::{
    group::{ProposeError, Reply},
    queue::{
        AddressStatus, AttemptOutcome, Expand, Member, MemberChange, MessageState, QueuedMessage,
        RecipientEntry, Replica, Selected,
    },
};
use ppsw_sys::limits::OPERATE_TIMEOUT;

use super::error::OperationError;
use crate::{
    attempt::{
        dsn_options::sender_for,
        outcome::{completes, outcome_of},
        plan::Address,
        result::AddressResult,
    },
    context::DeliveryContext,
    reports::waiting::{routed_addresses, stored_address},
    traits::Routing,
};

/// Text in the bounce for a recipient that an operator gave up.
const CANCELLED: &str = "delivery cancelled by an administrator";

/// The part of a recipient that an action removes or replaces.
struct Part<'a> {
    number: u32,
    entry: &'a RecipientEntry,
    /// The selected members, or none if the recipient is selected as a whole.
    members: Vec<Member<'a>>,
}

impl<'a> Part<'a> {
    /// Returns the parts of a selection that still wait.
    fn all(
        message: &'a QueuedMessage,
        selected: &'a [Selected],
    ) -> Result<Vec<Self>, OperationError> {
        let mut parts = Vec::new();
        for one in selected {
            let members = Vec::from_iter(message.selected(std::slice::from_ref(one)));
            let Some(&Member { recipient: number, entry, .. }) = members.first() else { continue };
            let mut part = Self { number, entry, members };
            let has_unknown = part.members.iter().any(|member| member.key.is_empty());
            if has_unknown && !part.is_all() {
                return Err(OperationError::MembersUnknown);
            }
            if has_unknown || one.members.is_none() {
                part.members.clear();
            }
            parts.push(part);
        }
        if parts.is_empty() { Err(OperationError::NotQueued) } else { Ok(parts) }
    }

    /// Whether it leaves nothing of its recipient.
    fn is_all(&self) -> bool {
        self.members.is_empty() || self.members.len() >= self.entry.waits.len()
    }
}

/// Holds members. While some node is too old for that, it holds the whole message.
pub(crate) async fn hold(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    selected: &[Selected],
    action: &QueueAction,
) -> Result<(), OperationError> {
    let is_queued = message.state == MessageState::Queued;
    if is_queued && (message.is_all_in(selected) || !replica.knows_members()) {
        into_result(replica.hold(message.id, OPERATE_TIMEOUT).await)?;
        log_operator(context, message, &[], action);
        return Ok(());
    }
    if message.selected(selected).next().is_none() {
        return Err(OperationError::NotQueued);
    }
    if !replica.knows_members()
        || message.selected(selected).all(|it| message.is_held_by_operator(&it))
    {
        return Err(OperationError::AlreadyHeld);
    }
    into_result(
        replica.change_members(message.id, selected, MemberChange::Hold, OPERATE_TIMEOUT).await,
    )?;
    log_operator(
        context,
        message,
        if message.is_all_in(selected) { &[] } else { selected },
        action,
    );
    Ok(())
}

/// Gives members another address. Logs what was done, even if it fails in the middle.
pub(crate) async fn redirect(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    selected: &[Selected],
    to: &str,
    action: &QueueAction,
) -> Result<(), OperationError> {
    if !is_sendable(to) {
        return Err(OperationError::InvalidAddress(to.to_owned()));
    }

    let mut done = HashSet::new();
    let routing = context.deps.router.current();
    let parts = Part::all(message, selected)?;
    let addresses = addresses_of(message, &parts, Some(&*routing)).await;
    let result = redirect_parts(replica, message, &parts, &addresses, to, &mut done).await;
    let redirected = selected.iter().filter(|it| done.contains(&it.recipient));
    let redirected = Vec::from_iter(redirected.cloned());
    if !redirected.is_empty() {
        log_operator(context, message, &redirected, action);
    }
    result
}

/// Records the redirections, and adds the numbers of their recipients to `done`. The due times stay,
/// because a redirection is no reason to hurry.
async fn redirect_parts(
    replica: &Replica,
    message: &QueuedMessage,
    parts: &[Part<'_>],
    mut addresses: &[Address],
    to: &str,
    done: &mut HashSet<u32>,
) -> Result<(), OperationError> {
    let mut replaced = Vec::new();
    let mut expanded = Vec::new();
    for part in parts {
        let own;
        (own, addresses) = addresses.split_at(part.members.len().max(1));
        // The reports about the new address go where those about the old ones would have gone.
        let visible = own.iter().find(|address| !address.is_blind);
        let is_blind = visible.is_none();
        let sender = sender_for(message, part.number);
        let errors_to = visible.map(|it| it.return_path.clone()).filter(|it| *it != sender);
        if part.members.is_empty() || (part.is_all() && !is_blind && errors_to.is_none()) {
            replaced.push(part);
        } else {
            expanded.push((part, is_blind, errors_to));
        }
    }

    // Each entry copies the whole message, so a long list needs as few as possible.
    for batch in replaced.chunks(replica.redirected_at_once()) {
        let numbers = Vec::from_iter(batch.iter().map(|part| part.number));
        let due = batch[0].entry.next_due;
        let reply =
            replica.redirect(message.id, numbers[0], to, due, &numbers[1..], OPERATE_TIMEOUT);
        into_result(reply.await)?;
        done.extend(numbers);
    }
    for (part, is_blind, errors_to) in expanded {
        redirect_members(replica, message.id, part, is_blind, errors_to, to).await?;
        done.insert(part.number);
    }
    Ok(())
}

/// Finishes the selected members of a recipient, and adds a recipient in their place.
async fn redirect_members(
    replica: &Replica,
    id: MessageId,
    Part { number, entry, members }: &Part<'_>,
    is_blind: bool,
    errors_to: Option<String>,
    to: &str,
) -> Result<(), OperationError> {
    let member = members.first().ok_or(OperationError::NotQueued)?;
    if !replica.knows_members() {
        return Err(OperationError::OlderNodes);
    }
    // An earlier part may have added a recipient.
    let recipient_count = replica.get(id).ok_or(OperationError::NotQueued)?.recipients.len();
    let address = member.address().to_owned();
    let mut new =
        Recipient { address: to.to_owned(), owner: Owner::Redirected, ..entry.recipient.clone() };
    if is_blind || errors_to.is_some() {
        new.notify = if is_blind { "NEVER" } else { "" }.to_owned();
        new.original.clear();
    }
    let expand = Expand {
        message: id,
        from: Expansion { recipient: *number, address, parents: Vec::new(), errors_to },
        into: vec![new],
        due: member.schedule.due,
        first: u32::try_from(recipient_count).unwrap_or(u32::MAX),
        partial: false,
        replaces: members.iter().map(|member| member.key.to_owned()).collect(),
    };
    into_result(replica.expand(expand, OPERATE_TIMEOUT).await)
}

/// Fails members for good. The same log entry contains the report for the sender, if any.
pub(crate) async fn give_up(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    selected: &[Selected],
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
    let parts = Part::all(message, selected)?;
    let routing = context.deps.router.current();
    let addresses = addresses_of(message, &parts, notifies_sender.then_some(&*routing)).await;
    let failure =
        |address| AddressResult::without_host(address, AddressStatus::Failed, text.to_owned());
    let results = Vec::from_iter(addresses.into_iter().map(failure));
    let finished = parts.iter().filter(|part| part.is_all()).map(|part| part.number).collect();
    let mut outcome = AttemptOutcome { finished, ..outcome_of(message.id, &results) };
    message.add_no_members(&mut outcome);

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
    log_operator(context, message, selected, action);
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

/// Returns the addresses that an action is about, in the order of the parts. Only a report needs
/// their `routing`.
async fn addresses_of(
    message: &QueuedMessage,
    parts: &[Part<'_>],
    routing: Option<&dyn Routing>,
) -> Vec<Address> {
    let mut routed = HashMap::new();
    if let Some(routing) = routing {
        let numbers =
            Vec::from_iter(parts.iter().filter(|it| !it.members.is_empty()).map(|it| it.number));
        let addresses = routed_addresses(message, routing, &numbers).await.into_iter();
        routed.extend(addresses.map(|it| ((it.recipients[0], it.key.clone()), it)));
    }
    let mut addresses = Vec::new();
    for Part { number, members, .. } in parts {
        if members.is_empty() {
            addresses.push(stored_address(message, *number, ""));
        }
        for Member { key, .. } in members {
            let routed = routed.remove(&(*number, (*key).to_owned()));
            addresses.push(routed.unwrap_or_else(|| stored_address(message, *number, key)));
        }
    }
    addresses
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
    selected: &[Selected],
    action: &QueueAction,
) {
    log_members(context, message, selected, action, action.verb.past());
}

/// Like [`log_operator`], with another verb for the log. Its readers take a release with addresses
/// for that of a copy.
pub(crate) fn log_members(
    context: &DeliveryContext,
    message: &QueuedMessage,
    selected: &[Selected],
    action: &QueueAction,
    verb: &'static str,
) {
    let mut addresses = Vec::new();
    for one in selected {
        let one = std::slice::from_ref(one);
        if one[0].members.is_some() {
            addresses.extend(message.selected(one).map(|member| member.address()));
        } else {
            addresses.extend(open_recipients(message, one).map(|(_, it)| &*it.recipient.address));
        }
    }
    let to = match &action.verb {
        Verb::Redirect { to } => Some(to.as_str()),
        _ => None,
    };
    metrics::counter!("ppsw_operated_messages_total", "verb" => action.verb.past()).increment(1);
    context.deps.log.operated(&OperatorEvent {
        id: message.id,
        verb,
        by: &action.by,
        reason: &action.reason,
        addresses: &addresses,
        to,
    });
}

/// Returns those of the selected recipients that are still open.
pub(crate) fn open_recipients<'a>(
    message: &'a QueuedMessage,
    selected: &'a [Selected],
) -> impl Iterator<Item = (u32, &'a RecipientEntry)> {
    selected.iter().filter_map(|Selected { recipient, .. }| {
        let entry = message.recipients.get(*recipient as usize)?;
        if entry.is_open() { Some((*recipient, entry)) } else { None }
    })
}

/// Turns the queue's answer to a change into a result. A refusal is an error.
pub(crate) fn into_result(answer: Result<Reply, ProposeError>) -> Result<(), OperationError> {
    match answer? {
        Reply::Refused(why) => Err(OperationError::Refused(why)),
        _ => Ok(()),
    }
}
