//! Tells the queue where recipients lead, before their addresses have a result.
//!
//! Operators and standing rules can select only the members that the queue knows. A deferral makes
//! its address known. This module does the same for an address that waits for a slot, or that a
//! standing rule is about. Mail that leaves at once never needs it.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use ppsw_spool::queue::{MemberChange, QueuedMessage, Selected};
use ppsw_sys::limits::RECORD_DEADLINE;
use tracing::warn;

use super::{Attempt, ledger::Ledger, plan::Address};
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
        ledger.is_message_stale = true;
        let named =
            self.replica.change_members(message.id, &selected, MemberChange::Name, RECORD_DEADLINE);
        let named = into_result(named.await);
        named
            .inspect_err(|why| warn!(id = %message.id, "cannot record final addresses: {why}"))
            .is_ok()
    }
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
