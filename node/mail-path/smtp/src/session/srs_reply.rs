//! Keeps our SRS addresses from lending our reputation to a stranger's sender.
//!
//! Such an address relays mail from anybody to a foreign domain. It cannot be limited to bounces,
//! because some out-of-office replies have a sender. If that sender were passed on, it would pass
//! SPF for every domain that lists our hosts. So the message leaves with the null sender, as
//! RFC 3834 §3.3 suggests for automatic replies.

use ppsw_base::Envelope;
use ppsw_policy::{AddressPlace, Rewriting};

/// Removes an unproven sender from mail to an SRS address, and notes that for the log.
pub(super) fn drop_sender(envelope: &mut Envelope, rewritten: &mut Vec<Rewriting>) {
    if rewritten.iter().any(|rewriting| rewriting.reverses_srs) {
        rewritten.push(Rewriting {
            place: AddressPlace::EnvelopeSender,
            old: std::mem::take(&mut envelope.sender),
            new: String::new(),
            // Rewriting rules are numbered from 1, and none of them has made this change.
            rule: 0,
            whole: false,
            reverses_srs: false,
            is_by_recipient_rule: false,
        });
    }
}
