//! Applies standing rules: orders of operators that stay in force for all matching mail.
//!
//! A rule about messages holds, redirects, bounces or drops their matching members in place of a
//! delivery attempt. A rule that suspends a destination defers the addresses that are routed there. Mail of
//! locked users is deferred in the same way.

use std::{collections::HashSet, sync::Arc};

use ppsw_base::{Owner, Reason, Recipient, UnixMs};
use ppsw_interface::{ActiveRules, Order, Suspension, Verb};
use ppsw_mail::{AddrSpec, canonical_user};
use ppsw_policy::route::Destination;
use ppsw_spool::queue::{AddressStatus, QueuedMessage, RecipientEntry, Replica, Selected};
use tracing::warn;

use super::actions::{give_up, hold, redirect};
use crate::{
    attempt::{
        commit::record,
        plan::{Address, Delivery, Plan, UnsentAddress, UnsentReason},
        result::SUSPENDED_RETRY,
    },
    context::{AttemptEnd, DeliveryContext},
};

/// Recipients of one message that an attempt redirects: each needs a log entry, and a handover has
/// to wait for the attempt.
const REDIRECTED_RECIPIENTS_MAX: usize = 100;

const IN_A_LOOP: &str = "standing rules redirect it in a loop";

/// Whether the rules would go on redirecting a message for ever. Simulates them on a copy.
fn redirects_in_a_loop(rules: &ActiveRules, message: &QueuedMessage, now: UnixMs) -> bool {
    let mut message = message.clone();
    let mut applied = HashSet::new();
    while let Some(Order { rule, wanted: action, selected }) = rules.about(&message, now) {
        let Verb::Redirect { to } = action.verb else { return false };
        for Selected { recipient: number, .. } in selected {
            // A rule always leads to the same address, so meeting it twice proves a cycle.
            if !applied.insert((rule, number)) {
                return true;
            }
            if let Some(entry) = message.recipients.get_mut(number as usize) {
                let address = to.clone();
                let new = Recipient { address, owner: Owner::Redirected, ..Recipient::default() };
                *entry = RecipientEntry::untried(new, now);
            }
        }
    }
    false
}

/// Applies the standing rule for a message, to which the caller has the exclusive right. Returns
/// `None` if there is no rule.
pub(crate) async fn apply_standing_rule(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
) -> Option<AttemptEnd> {
    let rules = (context.deps.active_rules)();
    let now = context.deps.clock.now();
    let Order { rule, wanted: mut action, selected } = rules.about(message, now)?;

    if matches!(action.verb, Verb::Redirect { .. }) && redirects_in_a_loop(&rules, message, now) {
        warn!(id = %message.id, rule, "message held, because {IN_A_LOOP}; cancel one of them, and release it");
        action.verb = Verb::Hold;
        IN_A_LOOP.clone_into(&mut action.reason);
    }
    if action.verb == Verb::Bounce && message.envelope.sender.is_empty() {
        // A bounce has no sender who could be told.
        action.verb = Verb::Drop;
    }

    let result = match &action.verb {
        Verb::Redirect { to } => {
            // The message stays due, so the next attempt takes the next members of a long list.
            let batch = &selected[..selected.len().min(REDIRECTED_RECIPIENTS_MAX)];
            redirect(context, replica, message, batch, to, &action).await
        }
        Verb::Hold => hold(context, replica, message, &selected, &action).await,
        _ => give_up(context, replica, message, &selected, &action).await,
    };
    match result {
        Ok(()) => Some(AttemptEnd::Done),
        Err(why) => {
            warn!(id = %message.id, rule, "cannot apply a standing rule: {why}");
            Some(AttemptEnd::Postponed)
        }
    }
}

/// Defers a message of a locked user, to which the caller has the exclusive right. Nobody is told,
/// because the sender of spam is often forged. Returns `None` if the user is not locked.
pub(crate) async fn defer_if_locked(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
) -> Option<AttemptEnd> {
    let user = &message.envelope.origin.authenticated;
    let (text, until) = context.user_lock(user)?;
    let latest_retry = context.deps.clock.now().plus(SUSPENDED_RETRY);
    let next_due = until.map_or(latest_retry, |until| until.min(latest_retry));

    let members = message.members().filter(|member| !member.schedule.is_held);
    let outcome =
        message.outcome_for(members, &AddressStatus::Deferred { next_due }, &text, Reason::Locked);
    if let Err(why) = record(replica, &*context.deps.forward, outcome).await {
        warn!(id = %message.id, "cannot defer a message of a locked user: {why}");
        return Some(AttemptEnd::Postponed);
    }
    // Note the user, so that this mail is woken after the lock ends. The lock may even have ended
    // meanwhile, in which case the search for the user's mail has missed this message.
    context.locked_users().insert(canonical_user(user));
    Some(AttemptEnd::Done)
}

fn suspension(
    rules: &ActiveRules,
    destination: &Destination,
    address: &Address,
    now: UnixMs,
) -> Option<Suspension> {
    let domain = AddrSpec::new(&address.rcpt.address).domain();
    rules.suspended(domain, destination.hosts.iter().map(|host| host.name.as_str()), now)
}

/// Whether a rule suspends one of the addresses of a delivery.
pub(crate) fn is_suspended(context: &DeliveryContext, delivery: &Delivery) -> bool {
    let rules = (context.deps.active_rules)();
    let now = context.deps.clock.now();
    let mut addresses = delivery.addresses.iter();
    !rules.suspending(now).is_empty()
        && addresses
            .any(|address| suspension(&rules, &delivery.destination, address, now).is_some())
}

/// Takes addresses with a suspended destination out of the transactions of a plan, and defers them.
pub(crate) fn defer_suspended(context: &DeliveryContext, plan: &mut Plan) {
    let rules = (context.deps.active_rules)();
    let now = context.deps.clock.now();
    if rules.suspending(now).is_empty() {
        return;
    }
    let Plan { deliveries, unsent, .. } = plan;
    for delivery in &mut *deliveries {
        for address in std::mem::take(&mut delivery.addresses) {
            match suspension(&rules, &delivery.destination, &address, now) {
                Some(Suspension { rule, text, until }) => {
                    let decision = UnsentReason::Suspended { rule, until };
                    unsent.push(UnsentAddress { address, text, decision, missing_hop: None });
                }
                None => delivery.addresses.push(address),
            }
        }
    }
    deliveries.retain(|delivery| !delivery.addresses.is_empty());
}
