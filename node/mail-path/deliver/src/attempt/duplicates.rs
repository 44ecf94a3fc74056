//! Gives one copy to a mailbox that the recipients of a message name with different quoting.
//!
//! The queue records addresses as they are written, and nodes of older versions compare them in
//! that form. So no address gets a canonical form. It gets the one that the message has used first.

use std::collections::{HashMap, HashSet};

use ppsw_mail::AddrSpec;
use ppsw_policy::route::{RouteResult, Target};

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

fn normalised_address(address: &str) -> String {
    AddrSpec::new(address).meaning().into_owned()
}
