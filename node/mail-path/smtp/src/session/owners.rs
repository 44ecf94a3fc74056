//! Completes the record of whose mail a message is, after rules and filters have changed its
//! recipients.
//!
//! The *owner* of an address is the account that holds it when the message arrives.

use std::collections::HashSet;

use ppsw_base::{Envelope, Owner, Recipient};
use ppsw_policy::Configuration;

/// Records the owners of added recipients, and lists the removed ones in `envelope.replaced` for
/// the log. `recipients_before_edits` is empty if the message was not edited.
pub(super) fn record(
    envelope: &mut Envelope,
    recipients_before_edits: Vec<Recipient>,
    policy: &Configuration,
) {
    for recipient in &mut envelope.recipients {
        if recipient.owner == Owner::Unrecorded {
            recipient.owner = policy.owner(&recipient.address);
        }
    }
    if recipients_before_edits.is_empty() {
        return;
    }

    let remaining: HashSet<&str> =
        envelope.recipients.iter().map(|recipient| &*recipient.address).collect();
    for recipient in recipients_before_edits {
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
