//! Reinjection: mail that a content filter hands back by SMTP.
//!
//! A message goes to the filter with a *ticket*, a random value, in its header, by which its
//! original is found when it returns. It then gets the rights of that original. The filter itself
//! has no right to relay.

use std::{sync::Arc, time::Duration};

use ppsw_base::{Envelope, Provenance, Recipient, levels::REINJECTION_LEVEL};
use ppsw_mail::{
    AddrSpec,
    message::{Authors, FromForm},
    smtp::reply::{self, Reply},
};
use ppsw_policy::{route::has_route, transaction::Driver as _};
use ppsw_soft_state::tickets::{Original, OtherNode};
use tokio::time::{Instant, sleep};

use super::{Session, receive::Receiving};
use crate::front_end::Supports;

/// How long a new cluster may need to learn that all its nodes support reinjection.
const LEVEL_WAIT: Duration = Duration::from_secs(3);
const LEVEL_POLL: Duration = Duration::from_millis(50);

const NO_RELAYING: &str = "A content filter may relay only to the recipients of a message that this \
                           node is passing to it, and must keep the field Ppswitch-Ticket";

impl Session {
    /// Refuses a recipient that no ticket could allow. The ticket itself comes with the content.
    pub(super) fn refusal_of_reinjected(&self, to: &str) -> Option<Reply> {
        let may_be_allowed = !self.dialogue.personality.is_reinjection
            || self.is_in_own_domain(to)
            || self
                .front
                .activity
                .tickets
                .any(|original| original.is_for(to) || original.is_from(to));
        if may_be_allowed { None } else { Some(deferral(NO_RELAYING)) }
    }

    /// Returns the original of a message that comes back. `None` for all other mail, including the
    /// filter's own. Fails with a deferral if the message has come back to the wrong place, or has
    /// a recipient to which it may not be relayed.
    pub(super) fn original_of(
        &self,
        receiving: &Receiving,
    ) -> Result<Option<Arc<Original>>, Reply> {
        let tickets = &self.front.activity.tickets;
        let ticket_lookup = match receiving.content.edited.ticket.as_deref() {
            Some(ticket) => tickets.find(ticket, &self.front.host_name),
            None => Ok(None),
        };
        if !self.dialogue.personality.is_reinjection {
            let text = "A content filter must return mail to a personality with reinjection";
            return if matches!(ticket_lookup, Ok(Some(_))) {
                Err(deferral(text))
            } else {
                Ok(None)
            };
        }
        if !(self.front.supports)(REINJECTION_LEVEL) {
            return Err(deferral("Content filters need release 0.4.0 or newer on all nodes"));
        }
        let original = ticket_lookup.map_err(|OtherNode| {
            deferral("A content filter must return mail to the node that has sent it")
        })?;

        // Outside our domains, a message with a ticket may go only to its original recipients. One
        // without a ticket must be a bounce to the sender of a message that is at a filter now.
        let is_bounce = receiving.mail.facts.sender.is_empty();
        for Recipient { address, .. } in &receiving.mail.recipients {
            if self.is_in_own_domain(address) {
                continue;
            }
            let may_relay = match &original {
                Some(original) => original.is_for(address),
                None => is_bounce && tickets.any(|original| original.is_from(address)),
            };
            if !may_relay {
                return Err(deferral(NO_RELAYING));
            }
        }
        Ok(original)
    }

    /// Whether an address is in one of our domains, and does not name a further host to relay to.
    fn is_in_own_domain(&self, address: &str) -> bool {
        !has_route(address)
            && self.policy().knows_domain(&AddrSpec::new(address).canonical_domain())
    }
}

/// Waits briefly until all nodes are known to support reinjection. Otherwise the first messages of
/// a new cluster would be deferred until their next retry.
pub(super) async fn await_level(supports: &Supports) {
    let deadline = Instant::now() + LEVEL_WAIT;
    while !supports(REINJECTION_LEVEL) && Instant::now() < deadline {
        sleep(LEVEL_POLL).await;
    }
}

/// Returns a temporary refusal. The filter passes it on, so the original waits in the queue until
/// the fault is corrected.
fn deferral(text: &'static str) -> Reply {
    Reply::new(451, reply::POLICY_LATER, text)
}

/// Gives a returned message the provenance of its original: who sent it, and whether it may be
/// signed. `authors` come from its `From` field, which the filter may have changed.
pub(super) fn restore(envelope: &mut Envelope, original: &Original, authors: &Authors) {
    let after_filter = envelope.provenance.take().unwrap_or_default();
    let before_filter = &original.provenance;
    envelope.provenance = Some(Provenance {
        kind: before_filter.kind,
        is_guarded: before_filter.is_guarded,
        judged: before_filter.judged.clone(),
        is_returned: before_filter.is_returned,
        is_on_behalf: before_filter.is_on_behalf,
        is_outside_post: before_filter.is_outside_post,
        signs: before_filter.signs
            && after_filter.author == before_filter.author
            && authors.form() == FromForm::Valid,
        // The results of DMARC say nothing about another author.
        authentication: before_filter
            .authentication
            .clone()
            .filter(|_| after_filter.author == before_filter.author),
        filters: before_filter.filters.max(after_filter.filters),
        bounce_needs_all_rules: before_filter.bounce_needs_all_rules
            && after_filter.bounce_needs_all_rules,
        ..after_filter
    });

    envelope.origin.clone_from(&original.origin);
    envelope.user_owner = original.user_owner.clone();
    if original.is_from(&envelope.sender) {
        envelope.sender_owner = original.sender_owner.clone();
    }
    envelope.tls = original.tls;
    envelope.application.clone_from(&original.application);
    if envelope.label.is_empty() {
        envelope.label.clone_from(&original.label);
    }

    // Restore the addresses by which the sender has named the recipients, for use in reports.
    for recipient in &mut envelope.recipients {
        let given_address = original.recipient(&recipient.address).map_or("", Recipient::as_given);
        if !given_address.is_empty() && !AddrSpec::new(given_address).is_same(&recipient.address) {
            recipient.given = given_address.to_owned();
        }
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::{FilterVerdict, SenderKind, TlsDemand};
    use ppsw_sign_and_verify::provenance::first_author;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn level_is_awaited_only_for_a_moment() {
        for (known_after, waited) in [(0, 0), (1, 1), (60, 3)] {
            let begun = Instant::now();
            let supports: Supports = Arc::new(move |_| begun.elapsed().as_secs() >= known_after);
            await_level(&supports).await;
            assert_eq!(begun.elapsed().as_secs(), waited);
        }
    }

    #[test]
    fn recipient_keeps_the_address_that_the_sender_has_used() {
        let member = Recipient { address: "b@x.example".to_owned(), ..Recipient::default() };
        let sent = Recipient { given: "team@a.example".to_owned(), ..member.clone() };
        let original = Original::new(&Envelope::default(), vec![sent.clone()]);
        let mut returned = Envelope { recipients: vec![member], ..Envelope::default() };
        restore(&mut returned, &original, &Authors::of(b""));
        assert_eq!(returned.recipients, [sent]);
    }

    #[test]
    fn label_returns_unless_a_later_one_replaces_it() {
        let sent = Envelope { label: "large".to_owned(), ..Envelope::default() };
        let original = Original::new(&sent, Vec::new());
        for (later, expected) in [("", "large"), ("spam", "spam")] {
            let mut returned = Envelope { label: later.to_owned(), ..Envelope::default() };
            restore(&mut returned, &original, &Authors::of(b""));
            assert_eq!(returned.label, expected);
        }
    }

    #[test]
    fn only_the_original_author_is_signed_for() {
        let provenance = Some(Provenance {
            kind: SenderKind::User,
            author: "anna@a.example".to_owned(),
            signs: true,
            filters: FilterVerdict::Spam,
            ..Provenance::default()
        });
        let sent = Envelope { provenance, tls: TlsDemand::Required, ..Envelope::default() };
        let original = Original::new(&sent, Vec::new());
        for (header, signs) in [
            ("From: Anna <anna@a.example>\r\n", true),
            ("From: ben@a.example\r\n", false),
            ("From: anna@a.example\r\nFrom: ben@a.example\r\n", false),
        ] {
            let authors = Authors::of(header.as_bytes());
            let provenance = Some(Provenance { author: first_author(&authors), ..<_>::default() });
            let mut returned = Envelope { provenance, ..Envelope::default() };
            restore(&mut returned, &original, &authors);
            assert_eq!(returned.tls, TlsDemand::Required);
            let found = returned.provenance.unwrap();
            assert_eq!(found.signs, signs, "{header}");
            assert_eq!(found.kind, SenderKind::User);
            assert_eq!(found.filters, FilterVerdict::Spam);
        }
    }
}
