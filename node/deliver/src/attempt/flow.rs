//! Finds out what the answers of an attempt say about their next hops, for the verdict on the flow
//! of mail.
//!
//! The cluster warns operators when mail to a next hop stops flowing, but one bad message must not
//! raise that alarm. So each failure becomes an [`Obstacle`] with a [`Blame`], which says whether
//! the message, the mailbox or the whole hop is at fault. Successes show that a hop works.

use ppsw_base::{Blame, HopKind, NextHop, Obstacle, Owner, Status, TlsDemand};
use ppsw_client::envelope::{DeliveryAnswer, RecipientResult};
use ppsw_control::flow::{evidence::of_bounce, spread::mailbox_checksum};
use ppsw_mail::{
    AddrSpec,
    smtp::{ServerReply, scope::Step},
};
use ppsw_policy::{
    retry::Cause,
    route::{Destination, Protocol},
};
use ppsw_proto::control::FlowStep;
use ppsw_spool::queue::{AddressStatus, QueuedMessage};

use super::{
    named_hop::named_hop,
    plan::{Address, Delivery},
    result::{AddressResult, AttemptContext},
};
use crate::context::DeliveryContext;

/// The subjects and details of the statuses that blame the sender's address, or a mailbox that a
/// sender can fill (RFC 3463 §3).
const CAUSED_BY_SENDERS: [(u16, u16); 4] = [(1, 7), (1, 8), (2, 2), (2, 3)];

/// The subject of the statuses that give a reason of policy, such as greylisting.
const POLICY_SUBJECT: u16 = 7;

const fn kind_of_domain(is_own: bool) -> HopKind {
    if is_own { HopKind::OwnDomain } else { HopKind::ForeignDomain }
}

impl DeliveryContext {
    /// Records that the next hop of a transaction works, if its answers show that. `is_own` says
    /// that the delivery is for our own domains, or does not use SMTP.
    pub(super) fn note_answers(
        &self,
        delivery: &Delivery,
        is_own: bool,
        answers: &[DeliveryAnswer],
    ) {
        let destination = &delivery.destination;
        let now = self.deps.clock.now();
        let mut last_noted_domain = None;
        for (address, sent) in delivery.addresses.iter().zip(answers) {
            let has_worked = match sent.answer {
                RecipientResult::Delivered(_) => destination.protocol != Protocol::List,
                // A content filter is there to refuse mail.
                RecipientResult::Failed(_) => destination.client.is_content_filter,
                _ => false,
            };
            let address = AddrSpec::new(&address.rcpt.address);
            if !has_worked || last_noted_domain == Some(address.domain()) {
                continue;
            }
            last_noted_domain = Some(address.domain());

            let flow = &self.deps.flow;
            let hop_name = named_hop(destination, address.domain());
            if let Some(name) = hop_name {
                flow.succeeded(FlowStep::Store, name, now);
            }
            // Mail whose store could not be looked up is counted under its domain, so the success
            // is recorded for the domain too.
            if is_own {
                flow.succeeded(FlowStep::OwnDomain, &address.canonical_domain(), now);
            } else if hop_name.is_none() {
                flow.succeeded(FlowStep::ForeignDomain, &address.canonical_domain(), now);
                flow.succeeded(FlowStep::Outbound, "", now);
            }
        }
    }

    /// Records a bounce. A deferral needs no record, because the queue keeps its obstacle.
    pub(crate) fn note_bounce(&self, message: &QueuedMessage, result: &AddressResult) {
        if !matches!(result.verdict, AddressStatus::Failed) {
            return;
        }
        let Some(obstacle) = &result.obstacle else { return };
        for ((step, name), failures) in of_bounce(message, obstacle) {
            self.deps.flow.failed(step, &name, &failures);
        }
    }
}

impl AttemptContext<'_> {
    /// Returns the narrowest explanation of a failure. `None` if the answer says nothing against
    /// its next hop.
    pub(super) fn blame(
        &self,
        destination: &Destination,
        address: &Address,
        sent: &DeliveryAnswer,
    ) -> Option<Blame> {
        if destination.protocol == Protocol::List {
            return None;
        }
        let why = match &sent.answer {
            RecipientResult::Deferred { why, .. } => why,
            RecipientResult::Failed(why) if !destination.client.is_content_filter => why,
            _ => return None,
        };
        if sent.is_unreached {
            return Some(Blame::Hop);
        }
        Some(match &why.reply {
            Some(reply) => self.blame_for_refusal(reply, address),
            None => self.blame_without_reply(sent),
        })
    }

    /// Explains a failure for which the server has given no reply.
    fn blame_without_reply(&self, sent: &DeliveryAnswer) -> Blame {
        if let RecipientResult::Deferred { cause, .. } = &sent.answer
            && matches!(cause, Cause::Timeout | Cause::LostConnection)
        {
            return Blame::Mailbox;
        }
        // The hop may work well for senders who do not demand TLS.
        if self.message.envelope.tls == TlsDemand::Required {
            return Blame::Message;
        }
        if sent.is_unanswered() { Blame::Hop } else { Blame::Message }
    }

    /// Explains a refusal by its status, and by the step of the dialogue at which it came.
    fn blame_for_refusal(&self, reply: &ServerReply, address: &Address) -> Blame {
        let (subject, detail) = reply.status.subject_and_detail();
        let is_temporary = reply.code < 500;
        let is_caused_by_sender = CAUSED_BY_SENDERS.contains(&(subject, detail));
        let is_deferred_by_policy = is_temporary && subject == POLICY_SUBJECT;
        match reply.step {
            Step::Connect => Blame::Hop,
            _ if is_caused_by_sender || is_deferred_by_policy => Blame::Message,
            // Anybody can make up an address that does not exist.
            Step::Rcpt if self.is_known_mailbox(address) => Blame::Mailbox,
            // A permanent refusal of the content is the usual fate of spam.
            Step::Data if is_temporary => Blame::Mailbox,
            Step::Mail | Step::Rcpt | Step::Data => Blame::Message,
        }
    }

    /// Whether an address is in our own domains, and was accepted for the account of a user.
    fn is_known_mailbox(&self, address: &Address) -> bool {
        let mut recipients = address.recipients.iter();
        let is_account = recipients.any(|number| {
            let entry = self.message.recipients.get(*number as usize);
            entry.is_some_and(|it| matches!(it.recipient.owner, Owner::Account(_)))
        });
        is_account && self.routing.is_own_domain(AddrSpec::new(&address.rcpt.address).domain())
    }

    /// Describes a failure. Without a destination, routing has found no server.
    pub(super) fn obstacle(
        &self,
        destination: Option<&Destination>,
        result: &AddressResult,
        blame: Blame,
    ) -> Box<Obstacle> {
        let address = &result.address;
        let hop = self.next_hop_of(destination, address);
        let blame = if hop.kind == HopKind::OwnDomain {
            self.blame_in_own_domain(blame, address)
        } else {
            blame
        };
        // Retries for dead domains and broken mailboxes keep failing, which says nothing new about
        // the hop. Such failures are dated back to the arrival of the message.
        let is_fresh_evidence =
            address.schedule.attempts == 0 || hop.kind == HopKind::Named && blame == Blame::Hop;
        Box::new(Obstacle {
            hop,
            blame,
            status: result.status,
            mailbox: if blame == Blame::Hop { 0 } else { mailbox_checksum(&address.rcpt.address) },
            at: if is_fresh_evidence { self.now } else { self.message.envelope.received },
        })
    }

    /// Returns the hop that the destination names, or else the domain of the address.
    fn next_hop_of(&self, destination: Option<&Destination>, address: &Address) -> NextHop {
        let domain = AddrSpec::new(&address.rcpt.address).canonical_domain();
        if let Some(destination) = destination
            && let Some(name) = named_hop(destination, &domain)
        {
            return NextHop { kind: HopKind::Named, name: name.to_owned() };
        }
        let kind = kind_of_domain(self.routing.is_own_domain(&domain));
        NextHop { kind, name: domain.into_owned() }
    }

    /// Narrows the blame for a failure in our own domains. Any computer there may be turned off, so
    /// only the mailboxes of our users count.
    fn blame_in_own_domain(&self, blame: Blame, address: &Address) -> Blame {
        if blame != Blame::Message && self.is_known_mailbox(address) {
            Blame::Mailbox
        } else {
            Blame::Message
        }
    }

    /// Describes the deferral of an address for which routing has found no server.
    pub(super) fn routing_obstacle(&self, result: &AddressResult) -> Option<Box<Obstacle>> {
        // Mail for somebody who has left is meant to wait.
        if result.status == Status::OWNER_CHANGED {
            return None;
        }
        let blame = if result.status == Status::DIRECTORY { Blame::Hop } else { Blame::Message };
        Some(self.obstacle(None, result, blame))
    }
}
