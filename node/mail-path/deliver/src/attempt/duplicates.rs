//! Gives one copy to a mailbox that the recipients of a message name with different quoting, or
//! reach while a former leader is still delivering to it.
//!
//! The queue records addresses as they are written, and nodes of older versions compare them in
//! that form. So no address gets a canonical form. It gets the one that the message has used first.

use std::collections::{HashMap, HashSet};

use ppsw_base::UnixMs;
use ppsw_mail::AddrSpec;
use ppsw_policy::route::{RouteResult, Target};
use ppsw_spool::queue::QueuedMessage;

use super::plan::{Address, Plan, UnsentAddress, UnsentReason};
use crate::{reports::waiting::routed_addresses, traits::Routing};

const PARKED_TEXT: &str =
    "the message was sent to this address for another recipient, and the answer is still to come";

/// Writes the targets of all recipients alike if they mean the same address. `delivered_keys` has
/// the keys of the targets that earlier attempts have delivered to.
pub(crate) fn unify_spellings(
    targets_by_recipient: &mut [Vec<Target>],
    delivered_keys: &HashSet<String>,
) {
    // Only quoted local parts give rise to the different spellings that are unified here.
    let addresses = targets_by_recipient.iter().flatten().map(|target| &target.address);
    if !addresses.chain(delivered_keys).any(|address| address.starts_with('"')) {
        return;
    }
    let mut first_spellings: HashMap<String, String> =
        delivered_keys.iter().map(|key| (normalised_address(key), key.clone())).collect();
    for targets in targets_by_recipient {
        for target in targets.iter_mut() {
            if !matches!(target.result, RouteResult::Deliver(_)) || target.copy.is_some() {
                continue;
            }
            let spelling = first_spellings.entry(normalised_address(&target.address));
            target.address = spelling.or_insert_with(|| target.address.clone()).clone();
        }
        // Some targets of this recipient may be equal now. Keep only the first of them.
        let mut seen_keys = HashSet::new();
        targets.retain(|target| seen_keys.insert(target.key()));
    }
}

/// Returns the recipients with an address that may have the message already.
pub(super) fn parked_recipients(message: &QueuedMessage, now: UnixMs) -> Vec<u32> {
    let parked = message.members().filter(|member| member.schedule.is_parked(now));
    let mut numbers = Vec::from_iter(parked.map(|member| member.recipient));
    numbers.dedup();
    numbers
}

/// Defers the addresses that are parked for one of the recipients `parked`, and due for another one,
/// as after a redirection. At their next attempt, the queue knows whether they have the message.
pub(super) async fn defer_parked(
    message: &QueuedMessage,
    routing: &dyn Routing,
    parked: &[u32],
    plan: &mut Plan,
) {
    // The queue does not record where a parked alias with a single member leads.
    let mut addresses = routed_addresses(message, routing, parked).await;
    addresses.retain(|address| address.schedule.is_parked(plan.routed_at));
    let keys: HashSet<String> = addresses.iter().map(Address::normalised_key).collect();
    for delivery in &mut plan.deliveries {
        let taken = delivery.addresses.extract_if(.., |it| keys.contains(&it.normalised_key()));
        plan.unsent.extend(taken.map(|address| UnsentAddress {
            missing_hop: None,
            address,
            text: PARKED_TEXT.to_owned(),
            decision: UnsentReason::Deferred(None),
        }));
    }
    plan.deliveries.retain(|delivery| !delivery.addresses.is_empty());
}

fn normalised_address(address: &str) -> String {
    AddrSpec::new(address).meaning().into_owned()
}
