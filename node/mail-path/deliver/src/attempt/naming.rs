//! Tells the queue where recipients lead, before their addresses have a result.
//!
//! Operators and standing rules can select only the members that the queue knows. A deferral makes
//! its address known. This module does the same for an address that waits for a slot, or that a
//! standing rule is about. Mail that leaves at once never needs it.
//!
//! It also passes a hold on to the addresses that have taken the place of a held one.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use ppsw_policy::route::{RouteResult, Target};
use ppsw_spool::queue::{MemberChange, QueuedMessage, Selected};
use ppsw_sys::limits::RECORD_DEADLINE;
use tracing::warn;

use super::{
    Attempt,
    outcome::Ledger,
    plan::{Address, Routed},
};
use crate::operations::actions::into_result;

impl Attempt<'_> {
    /// Records the members of the recipients that lead to these addresses. Returns false if that has
    /// failed.
    pub(super) async fn name_members(
        &self,
        ledger: &mut Ledger,
        message: &QueuedMessage,
        addresses: &[&Address],
    ) -> bool {
        let selected =
            unknown_members(message, addresses, &ledger.keys_by_recipient, &ledger.delivered_keys);
        if selected.is_empty() || !self.replica.knows_members() {
            return true;
        }
        self.change_members(ledger, &selected, MemberChange::Name).await
    }

    /// Returns false if the change is not known to be recorded.
    pub(super) async fn change_members(
        &self,
        ledger: &mut Ledger,
        selected: &[Selected],
        change: MemberChange,
    ) -> bool {
        let id = self.first.id;
        ledger.is_message_stale = true;
        let changed =
            into_result(self.replica.change_members(id, selected, change, RECORD_DEADLINE).await);
        changed.inspect_err(|why| warn!(%id, "cannot record final addresses: {why}")).is_ok()
    }
}

/// Returns the new addresses of each recipient that no longer leads to one of its held members. Unless
/// they are held too, a user could end the hold by changing their forwarding.
pub(super) fn successors_of_held(message: &QueuedMessage, routed: &Routed) -> Vec<Selected> {
    let mut selected = Vec::new();
    for (&recipient, targets) in routed.recipients.iter().zip(&routed.targets) {
        let entry = message.recipients.get(recipient as usize);
        let Some(entry) = entry.filter(|entry| entry.has_held_member()) else { continue };
        let keys: HashSet<String> = targets.iter().map(Target::key).collect();
        if entry
            .members(recipient)
            .all(|it| !it.schedule.is_held || it.key.is_empty() || keys.contains(it.key))
        {
            continue;
        }
        let leaving = targets
            .iter()
            .filter(|it| matches!(it.result, RouteResult::Deliver(_) | RouteResult::Expand(_)));
        let new = leaving.map(Target::key).filter(|key| {
            !entry.waits.contains_key(key)
                && !entry.done.contains(key)
                && entry.final_address != *key
        });
        let new = Vec::from_iter(new);
        if !new.is_empty() {
            selected.push(Selected { recipient, members: Some(new) });
        }
    }
    selected
}

/// Returns the members to record. If routing has found all those of a recipient, its list ends with
/// an empty key.
fn unknown_members(
    message: &QueuedMessage,
    addresses: &[&Address],
    keys_by_recipient: &BTreeMap<u32, Vec<String>>,
    delivered_keys: &HashSet<String>,
) -> Vec<Selected> {
    let mut unknown: BTreeMap<u32, BTreeSet<&String>> = BTreeMap::new();
    for address in addresses {
        let key = &address.key;
        for &number in &address.recipients {
            let Some(entry) = message.recipients.get(number as usize) else { continue };
            let is_own = !address.is_one_of_several() && *key == entry.recipient.address;
            if !is_own && entry.final_address != *key && !entry.waits.contains_key(key) {
                unknown.entry(number).or_default().insert(key);
            }
        }
    }

    let selected = unknown.into_iter().map(|(recipient, mut keys)| {
        let all = keys_by_recipient.get(&recipient);
        keys.extend(all.into_iter().flatten().filter(|key| !delivered_keys.contains(*key)));
        let members = keys.into_iter().cloned().chain(all.map(|_| String::new()));
        Selected { recipient, members: Some(members.collect()) }
    });
    selected.collect()
}
