//! Chooses the sender that the next hop gets: the return path, or its form for VERP, SRS or BATV.
//!
//! These forms are called *tagged*. VERP encodes the member of a list, SRS lets forwarded mail pass
//! SPF, and BATV signs the sender so that forged bounces can be recognised. The mail of an
//! application gets a token that names its recipient.

use ppsw_base::SenderKind;
use ppsw_mail::AddrSpec;
use ppsw_policy::route::{Destination, Protocol};
use ppsw_sign_and_verify::provenance::{is_returned, kind_of};
use ppsw_spool::queue::QueuedMessage;

use super::{named_hop::named_hop, plan::Address};
use crate::{applications::tracking_token, spf_of_sender::Families, traits::Routing};

/// Up to this message size, each member of a list gets a separate copy, so that bounces name the
/// member and one click ends a subscription. Larger messages go to many members at once.
const VERP_MESSAGE_BYTES_MAX: u64 = 256 << 10;

/// Chooses the senders for the addresses of one message, which share their SPF checks.
pub(super) struct NextSender<'a> {
    message: &'a QueuedMessage,
    routing: &'a dyn Routing,
    /// Whether the sender fails SPF, for each kind of next hop so far.
    fails_spf: Vec<(Families, bool)>,
}

impl<'a> NextSender<'a> {
    pub(super) const fn new(message: &'a QueuedMessage, routing: &'a dyn Routing) -> Self {
        Self { message, routing, fails_spf: Vec::new() }
    }

    /// Returns the tagged sender for an address, or `None` if the plain return path is to be used.
    pub(super) async fn tagged(
        &mut self,
        recipient_index: u32,
        address: &Address,
        destination: &Destination,
    ) -> Option<String> {
        let Self { message, routing, .. } = *self;
        if let Some((token, domain)) = tracking_token(routing, message, address, destination) {
            return Some(format!("{token}@{domain}"));
        }
        if message.size <= VERP_MESSAGE_BYTES_MAX
            && let Some(member) = message.recipients.get(recipient_index as usize)
            && let Some(path) =
                routing.verp_sender_for_member(&address.return_path, &member.recipient.address)
        {
            return Some(path);
        }
        let sender = &message.envelope.sender;
        // Neither the null sender nor the `errors-to` of a list, which is our own, needs SRS or
        // BATV.
        if sender.is_empty() || address.return_path != *sender {
            return None;
        }
        let user = &message.envelope.origin.authenticated;
        let is_redirected = !address.parents.is_empty()
            || message.expansion_of(recipient_index).is_some()
            || is_returned(&message.envelope);
        let tagged = routing.tagged_sender(sender, user, &address.rcpt.address, is_redirected);
        if tagged.is_some() || is_redirected || !self.may_forward_to(address, destination) {
            return tagged;
        }
        // We have not redirected the message, but our client may forward one that it has not
        // got from us. If the sender would fail SPF from this node, it is tagged as for forwarded mail.
        let next_hop = Families::of(destination);
        if !self.fails_spf.iter().any(|(families, _)| *families == next_hop) {
            self.fails_spf.push((next_hop, routing.fails_spf(&message.envelope, next_hop).await));
        }
        if !self.fails_spf.contains(&(next_hop, true)) {
            return None;
        }
        let is_forwarded = true;
        routing.tagged_sender(sender, user, &address.rcpt.address, is_forwarded)
    }

    /// Whether one of our own clients may be forwarding the message straight to another site. A
    /// smarthost sends from addresses that we do not know, and may refuse a sender that has been
    /// rewritten.
    fn may_forward_to(&self, address: &Address, destination: &Destination) -> bool {
        self.routing.options().srs_domain.is_some()
            && destination.protocol == Protocol::Smtp
            && named_hop(destination, AddrSpec::new(&address.rcpt.address).domain()).is_none()
            && matches!(kind_of(&self.message.envelope), SenderKind::RelayHost | SenderKind::User)
    }
}
