//! Keeps our SRS addresses from lending our reputation to a stranger's sender.
//!
//! Such an address relays mail from anybody to a foreign domain. It cannot be limited to bounces,
//! because some out-of-office replies have a sender. If that sender were passed on, it would pass
//! SPF for every domain that lists our hosts. So the message leaves with the null sender, as
//! RFC 3834 §3.3 suggests for automatic replies.

use ppsw_policy::{AddressPlace, Rewriting};
use ppsw_spool::queue::Envelope;

use super::{Mail, Session};

impl Session {
    /// Whether a recipient needs another return path than the earlier ones of its transaction.
    pub(super) fn needs_other_sender(&self, mail: &Mail, recipient: &str) -> bool {
        let Some(first) = mail.recipients.first() else { return false };
        let is_srs = |address: &str| {
            let rewriting = self.policy().rewrite(address, AddressPlace::EnvelopeRecipient);
            rewriting.is_some_and(|rewriting| rewriting.reverses_srs)
        };
        self.is_unproven(&mail.transaction.sender) && is_srs(&first.address) != is_srs(recipient)
    }

    /// Removes the sender from mail to an SRS address, and notes that for the log.
    pub(super) fn drop_sender_of_srs_reply(
        &self,
        envelope: &mut Envelope,
        rewritten: &mut Vec<Rewriting>,
    ) {
        if self.is_unproven(&envelope.sender) && rewritten.iter().any(|done| done.reverses_srs) {
            rewritten.push(Rewriting {
                place: AddressPlace::EnvelopeSender,
                old: std::mem::take(&mut envelope.sender),
                new: String::new(),
                rule: 0,
                whole: false,
                reverses_srs: false,
            });
        }
    }

    fn is_unproven(&self, sender: &str) -> bool {
        !sender.is_empty() && self.connection.authenticated.is_none()
    }
}
