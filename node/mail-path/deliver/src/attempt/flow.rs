//! Finds out what the answers of an attempt say about their next hops, for the verdict on the flow
//! of mail.
//!
//! The cluster warns operators when good mail stops flowing, but junk must not raise that alarm. So
//! each failure becomes an [`Obstacle`] with a [`Blame`], which says whether the message, the
//! mailbox or the whole hop is at fault.

use ppsw_base::{Blame, HopKind, NextHop, Obstacle, Owner, Status, TlsDemand};
use ppsw_client::envelope::{DeliveryAnswer, RecipientResult};
use ppsw_interface::flow::{
    RunningTransaction,
    counts::{Fate, Trouble, Weight, mailbox_checksum},
};
use ppsw_mail::{
    AddrSpec,
    smtp::{
        ServerReply,
        scope::{Scope, Step},
    },
};
use ppsw_policy::{retry::Cause, route::Destination};
use ppsw_proto::control::FlowStep;
use ppsw_spool::queue::{AddressStatus, QueuedMessage};

use super::{
    named_hop::named_hop,
    plan::{Address, Delivery},
    result::{AddressResult, AttemptContext},
};
use crate::{context::DeliveryContext, reports::events::is_suppressed, traits::Routing};

/// The subjects and details of the statuses for a mailbox that a sender can fill, and for a message
/// that is too large (RFC 3463 §3).
pub(super) const CAUSED_BY_SIZE: [(u16, u16); 3] = [(2, 2), (2, 3), (3, 4)];

/// The subject of the statuses that find fault with an address.
const ADDRESS_SUBJECT: u16 = 1;

/// The subject of the statuses with which a server admits a fault of its own.
const SYSTEM_SUBJECT: u16 = 3;

/// The subject of the statuses that give a reason of policy.
const POLICY_SUBJECT: u16 = 7;

/// Returns the name of a next hop that has to work. A fixed route names one even if the host has the
/// name of the domain.
fn our_hop<'a>(destination: &'a Destination, domain: &str) -> Option<&'a str> {
    let host = destination.best_host().filter(|_| destination.has_fixed_route);
    named_hop(destination, domain).or_else(|| host.map(|host| host.name.as_str()))
}

/// Returns the hop that the destination names, or else the domain of the address.
pub(super) fn next_hop_of(
    routing: &dyn Routing,
    destination: Option<&Destination>,
    address: &Address,
) -> NextHop {
    hop_of(destination, address, |domain| routing.is_own_domain(domain))
}

/// Like [`next_hop_of`], for a caller who knows whether the domain is ours.
fn hop_of(
    destination: Option<&Destination>,
    address: &Address,
    is_own_domain: impl FnOnce(&str) -> bool,
) -> NextHop {
    let domain = AddrSpec::new(&address.rcpt.address).canonical_domain();
    if let Some(destination) = destination
        && let Some(name) = our_hop(destination, &domain)
    {
        return NextHop { kind: HopKind::Named, name: name.to_owned() };
    }
    let is_own = is_own_domain(&domain);
    let kind = if is_own { HopKind::OwnDomain } else { HopKind::ForeignDomain };
    NextHop { kind, name: domain.into_owned() }
}

/// Whether an address is in our own domains, and was accepted for a user whom the tables know.
pub(super) fn is_known_mailbox(
    message: &QueuedMessage,
    routing: &dyn Routing,
    address: &Address,
) -> bool {
    let is_account = address.recipients.iter().any(|number| {
        let entry = message.recipients.get(*number as usize);
        let Some(Owner::Account(id)) = entry.map(|it| &it.recipient.owner) else { return false };
        routing.configuration().is_none_or(|policy| policy.knows_mailbox(&id.address))
    });
    is_account && routing.is_own_domain(AddrSpec::new(&address.rcpt.address).domain())
}

/// Whether a reply looks like greylisting, or like a foreign server's limit on our rate. `is_own` says
/// that the mail comes from one of our senders.
pub(super) fn asks_for_patience(reply: &ServerReply, hop: HopKind, is_own: bool) -> bool {
    if reply.code >= 500 || reply.blocks_our_address() {
        return false;
    }
    let codes = reply.status.subject_and_detail();
    let is_by_policy = codes.0 == POLICY_SUBJECT;
    reply.names_greylisting()
        || match (hop, reply.step) {
            // Other people's servers also greylist with statuses that ours use for their faults.
            (HopKind::ForeignDomain, step) => {
                is_by_policy
                    || Status::find(&reply.text).is_none()
                    || (codes == (2, 0) && step == Step::Rcpt)
            }
            // Our own servers have no reason to greylist our own senders.
            (_, Step::Rcpt | Step::Data) => is_by_policy && !is_own,
            (_, Step::Connect | Step::Mail) => false,
        }
}

impl DeliveryContext {
    /// Shows a transaction as running, so that a next hop which hangs can be named.
    pub(super) fn note_beginning(
        &self,
        message: &QueuedMessage,
        delivery: &Delivery,
        is_own: bool,
    ) -> Option<RunningTransaction<'_>> {
        // A webhook that hangs is no sign that mail has stopped.
        let address =
            delivery.addresses.first().filter(|_| message.envelope.event_for().is_none())?;
        let entry = message.recipients.get(*address.recipients.first()? as usize)?;
        let hop = hop_of(Some(&delivery.destination), address, |_| is_own);
        let domain = AddrSpec::new(&entry.recipient.address).domain();
        Some(self.deps.flow.begin(hop, domain, self.deps.clock.now()))
    }

    /// Counts the addresses that have passed their next hop. `is_own` says that the delivery is for
    /// our own domains, or does not use SMTP.
    pub(super) fn note_answers(
        &self,
        message: &QueuedMessage,
        delivery: &Delivery,
        is_own: bool,
        answers: &[DeliveryAnswer],
    ) {
        let destination = &delivery.destination;
        // A hop that refuses all mail may still take its bounces, which would halve its share.
        if destination.protocol.is_built_in() || message.envelope.sender.is_empty() {
            return;
        }
        let flow = &self.deps.flow;
        let now = self.deps.clock.now();
        for (address, sent) in delivery.addresses.iter().zip(answers) {
            match sent.answer {
                RecipientResult::Delivered(_) => {}
                // A content filter is there to refuse mail.
                RecipientResult::Failed(_) if destination.client.is_content_filter => {}
                _ => continue,
            }
            let address = AddrSpec::new(&address.rcpt.address);
            flow.passed(FlowStep::FirstAttempt, "", 1, now);
            let hop_name = our_hop(destination, address.domain());
            if let Some(name) = hop_name {
                flow.passed(FlowStep::Store, name, 1, now);
            }
            // Mail whose store could not be looked up is counted under its domain, so the success
            // is counted for the domain too.
            if is_own {
                flow.passed(FlowStep::OwnDomain, &address.canonical_domain(), 1, now);
            } else if hop_name.is_none() {
                flow.passed(FlowStep::ForeignDomain, &address.canonical_domain(), 1, now);
            }
        }
    }

    /// Counts bounces and discarded mail. A deferral needs no record, because the queue keeps its
    /// obstacle.
    pub(crate) fn note_losses(&self, message: &QueuedMessage, results: &[AddressResult]) {
        let flow = &self.deps.flow;
        let now = self.deps.clock.now();
        let failed = results.iter().filter(|result| result.verdict == AddressStatus::Failed);
        flow.bounced(message, failed.filter_map(|result| result.obstacle.as_deref()), now);

        for result in results.iter().filter(|_| !message.envelope.sender.is_empty()) {
            let has_no_route = result.verdict == AddressStatus::Failed
                && result.transport.is_empty()
                && !is_suppressed(result)
                && result.began.is_some()
                && result.status.is_permanent();
            let detail = if result.is_discarded {
                "a router discards it".to_owned()
            } else if has_no_route {
                format!("it has no route, and bounces with the status {}", result.status)
            } else {
                continue;
            };
            // The policy may mean to do this to a few addresses, however much mail they get.
            let id = mailbox_checksum(&result.address.rcpt.address);
            let trouble = Trouble::new(Fate::Lost, Weight::Unsure, id, now, detail);
            flow.failed(FlowStep::FirstAttempt, "", trouble);
        }
    }
}

impl AttemptContext<'_> {
    /// Returns the narrowest explanation of a failure. `None` if the answer says nothing against
    /// its next hop. `inquiry` is what the hop's answers about other mail have shown.
    pub(super) fn blame(
        &self,
        destination: &Destination,
        address: &Address,
        sent: &DeliveryAnswer,
        inquiry: Option<Blame>,
    ) -> Option<Blame> {
        if destination.protocol.is_built_in() {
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
        let Some(reply) = &why.reply else { return Some(self.blame_without_reply(sent)) };
        let hop = next_hop_of(self.routing, Some(destination), address).kind;
        self.blame_for_refusal(reply, hop, address, inquiry)
    }

    /// Explains a failure for which the server has given no reply.
    fn blame_without_reply(&self, sent: &DeliveryAnswer) -> Blame {
        // The hop may work well for senders who do not demand TLS.
        if self.message.envelope.tls == TlsDemand::Required {
            return Blame::Message;
        }
        match sent.answer {
            RecipientResult::Deferred { cause: Cause::Timeout | Cause::LostConnection, .. } => {
                Blame::Mailbox
            }
            _ if sent.is_unanswered() => Blame::Hop,
            RecipientResult::Deferred { .. } if !sent.is_throttled() => Blame::Mailbox,
            RecipientResult::Failed(_) if self.message.is_from_own_sender() => Blame::Mailbox,
            _ => Blame::Message,
        }
    }

    /// Explains a refusal by its status, and by the step of the dialogue at which it came.
    fn blame_for_refusal(
        &self,
        reply: &ServerReply,
        hop: HopKind,
        address: &Address,
        inquiry: Option<Blame>,
    ) -> Option<Blame> {
        let is_foreign = hop == HopKind::ForeignDomain;
        let is_envelope = reply.step != Step::Data;
        let is_temporary = reply.code < 500;
        let codes = reply.status.subject_and_detail();
        let is_about_address = reply.meaning().scope == Scope::Recipient
            && if is_temporary { codes == (1, 1) } else { codes.0 != SYSTEM_SUBJECT };
        // Two users may have left, so a second unknown address does not prove an outage.
        let is_proven = is_envelope && inquiry == Some(Blame::Hop) && !is_about_address;
        if reply.step == Step::Connect || is_proven || (is_foreign && reply.blocks_our_address()) {
            return Some(Blame::Hop);
        }

        let is_own = self.message.is_from_own_sender();
        if CAUSED_BY_SIZE.contains(&codes) {
            // A smarthost may also give this status if the quota of the sender is used up.
            let is_lost = is_own && reply.code >= 500;
            return (!is_foreign).then_some(if is_lost { Blame::Mailbox } else { Blame::Message });
        }
        if asks_for_patience(reply, hop, is_own) {
            return Some(Blame::Message);
        }
        // Anybody can mistype or make up an address, but a broken server also calls all unknown.
        if is_about_address && !is_known_mailbox(self.message, self.routing, address) {
            return match inquiry {
                Some(Blame::Mailbox | Blame::Message) => None,
                None if is_own && is_foreign => {
                    (codes.0 != ADDRESS_SUBJECT).then_some(Blame::Message)
                }
                _ if is_own => Some(Blame::Mailbox),
                Some(Blame::Hop) => Some(Blame::Message),
                None => None,
            };
        }

        // A permanent refusal of the content is the usual fate of spam.
        let concerns_anybody = if is_envelope {
            inquiry >= Some(Blame::Mailbox)
        } else {
            is_temporary || codes.0 == SYSTEM_SUBJECT
        };
        Some(if concerns_anybody || is_own { Blame::Mailbox } else { Blame::Message })
    }

    /// Describes a failure. Without a destination, routing has found no server.
    pub(super) fn obstacle(
        &self,
        destination: Option<&Destination>,
        result: &AddressResult,
        blame: Blame,
    ) -> Box<Obstacle> {
        self.obstacle_at(next_hop_of(self.routing, destination, &result.address), result, blame)
    }

    fn obstacle_at(&self, hop: NextHop, result: &AddressResult, mut blame: Blame) -> Box<Obstacle> {
        let address = &result.address;
        // Any computer in our domains may be turned off, but not one that has our users' mailboxes.
        if (hop.kind, blame) == (HopKind::OwnDomain, Blame::Hop)
            && is_known_mailbox(self.message, self.routing, address)
        {
            blame = Blame::Mailbox;
        }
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

    /// Describes the deferral of an address for which routing has found no server.
    pub(super) fn routing_obstacle(
        &self,
        result: &AddressResult,
        missing_hop: Option<&str>,
    ) -> Option<Box<Obstacle>> {
        // Mail for somebody who has left is meant to wait.
        if result.status == Status::OWNER_CHANGED {
            return None;
        }
        if let Some(name) = missing_hop {
            let hop = NextHop { kind: HopKind::Named, name: name.to_owned() };
            return Some(self.obstacle_at(hop, result, Blame::Hop));
        }
        let blame = if result.status == Status::DIRECTORY { Blame::Hop } else { Blame::Mailbox };
        Some(self.obstacle(None, result, blame))
    }
}
