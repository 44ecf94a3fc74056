//! Describes addresses that still wait, for a report that no attempt of theirs has caused.
//!
//! The queue does not know whether an address is a blind copy, or who gets its reports. So its
//! recipient is routed again.

use std::{collections::HashSet, time::Duration};

use ppsw_client::envelope::Rcpt;
use ppsw_mail::{AddrSpec, message::Status};
use ppsw_policy::route::Target;
use ppsw_spool::queue::{AddressStatus, QueuedMessage, Schedule};

use crate::{
    attempt::{
        dsn_options::{has_sibling_addresses, sender_for},
        plan::{Address, delivered_keys, return_path},
        result::AddressResult,
    },
    traits::Routing,
};

/// A report needs no hosts, so it does not wait long for the DNS.
const LOOKUP_TIME: Duration = Duration::from_secs(1);

const UNTRIED: &str = "it is waiting for its first delivery attempt";

/// Returns an address of a recipient as far as the queue knows it. An empty key means its own.
pub(crate) fn stored_address(message: &QueuedMessage, number: u32, key: &str) -> Address {
    let entry = message.recipients.get(number as usize);
    let own = entry.map_or("", |entry| &entry.recipient.address);
    let is_member = !key.is_empty();
    let key = if is_member { key } else { own };
    let has_others = entry.is_some_and(|it| !it.waits.is_empty() || !it.done.is_empty());
    Address {
        rcpt: Rcpt { address: AddrSpec::leading(key).to_owned(), ..Rcpt::default() },
        key: key.to_owned(),
        recipients: vec![number],
        parents: Vec::from_iter((key != own).then(|| own.to_owned())),
        return_path: sender_for(message, number),
        tagged_sender: None,
        is_blind: Target::is_key_of_copy(key),
        success_recipients: Vec::new(),
        has_sibling_addresses: is_member && has_others
            || has_sibling_addresses(message, number, &[]),
        alias_size: entry.filter(|_| is_member).map_or(1, |entry| entry.waits.len().max(1)),
        schedule: Schedule::default(),
    }
}

/// Returns the unfinished addresses to which these recipients lead now.
pub(crate) async fn routed_addresses(
    message: &QueuedMessage,
    routing: &dyn Routing,
    numbers: &[u32],
) -> Vec<Address> {
    if numbers.is_empty() {
        return Vec::new();
    }
    let mut routed = routing.route_within(message, numbers, LOOKUP_TIME).await;
    if routed.is_empty() {
        routed = routing.route(message, numbers).await;
    }

    let delivered = delivered_keys(message);
    let mut addresses = Vec::new();
    for (&number, targets) in numbers.iter().zip(routed) {
        let entry = &message.recipients[number as usize];
        let has_sibling_addresses = has_sibling_addresses(message, number, &targets);
        for target in targets {
            let key = target.key();
            if !entry.done.contains(&key) && !delivered.contains(&key) {
                addresses.push(Address {
                    return_path: return_path(message, number, &target),
                    is_blind: target.is_blind,
                    parents: target.parents,
                    has_sibling_addresses,
                    schedule: entry.schedule_of(&key),
                    ..stored_address(message, number, &key)
                });
            }
        }
    }
    addresses
}

/// Returns a deferral for each late address that has no result in `results`. A message causes only
/// one delay warning, which must name them too.
pub(crate) async fn other_late_results(
    message: &QueuedMessage,
    routing: &dyn Routing,
    results: &[AddressResult],
) -> Vec<AddressResult> {
    let addresses = results.iter().map(|result| &result.address);
    let sole = addresses.clone().filter(|address| !address.is_one_of_several());
    let covered: HashSet<u32> = sole.flat_map(|address| &address.recipients).copied().collect();
    let mut numbers = Vec::from_iter(message.members().map(|member| member.recipient));
    numbers.dedup();
    numbers.retain(|number| !covered.contains(number));

    let keys: HashSet<&String> = addresses.map(|address| &address.key).collect();
    let mut others = routed_addresses(message, routing, &numbers).await;
    others.retain(|address| !keys.contains(&address.key) && !address.schedule.is_held);
    others.into_iter().map(|address| stored_deferral(message, address)).collect()
}

fn stored_deferral(message: &QueuedMessage, address: Address) -> AddressResult {
    let Schedule { due, attempts, reason, .. } = address.schedule;
    let entry = &message.recipients[address.recipients[0] as usize];
    let error = entry.waits.get(&address.key).map_or(&entry.last_error, |wait| &wait.error);
    let text = if attempts == 0 || error.is_empty() { UNTRIED } else { error };
    let verdict = AddressStatus::Deferred { next_due: due };
    AddressResult {
        status: reason.status().map_or(Status::NOT_ACCEPTING, |status| status.in_class(4)),
        reason,
        ..AddressResult::without_host(address, verdict, text.to_owned())
    }
}
