//! Completes the record of whose mail a message is, after rules and filters have changed its
//! recipients.

use std::collections::HashSet;

use ppsw_base::{Envelope, Owner, Recipient};
use ppsw_policy::Configuration;

/// Records the owners of added recipients, and those of the `accepted` ones that are gone.
pub(super) fn record(envelope: &mut Envelope, accepted: Vec<Recipient>, policy: &Configuration) {
    for recipient in &mut envelope.recipients {
        if recipient.owner == Owner::Unrecorded {
            recipient.owner = policy.owner(&recipient.address);
        }
    }
    if accepted.is_empty() {
        return;
    }

    let remaining: HashSet<&str> =
        envelope.recipients.iter().map(|recipient| &*recipient.address).collect();
    for recipient in accepted {
        if remaining.contains(&*recipient.address) {
            continue;
        }
        let address = recipient.as_given().to_owned();
        envelope.replaced.push(Recipient {
            address,
            owner: recipient.owner,
            ..Recipient::default()
        });
    }
}
