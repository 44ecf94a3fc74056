//! Records what the results of an attempt say about whether mail flows.

use std::sync::Arc;

use ppsw_base::Status;
use ppsw_client::envelope::{DeliveryAnswer, RecipientResult};
use ppsw_mail::AddrSpec;
use ppsw_observe::flow::{Continues, Evidence, Failure};
use ppsw_policy::route::Protocol;
use ppsw_proto::control::FlowStep;
use ppsw_spool::queue::{MessageState, QueuedMessage, Replica};

use super::{
    plan::{Address, Delivery, Plan, UnsentReason},
    result::default_status,
};
use crate::{context::DeliveryContext, traits::Routing};

/// The subjects of the enhanced status codes that concern one address or mailbox (RFC 3463 §3.2, §3.3).
const OF_ONE_RECIPIENT: [u16; 2] = [1, 2];

pub(super) struct FlowRecorder<'a> {
    pub(super) context: &'a DeliveryContext,
    pub(super) replica: &'a Arc<Replica>,
    pub(super) message: &'a QueuedMessage,
}

impl FlowRecorder<'_> {
    pub(super) fn transaction(
        &self,
        delivery: &Delivery,
        is_own: bool,
        answers: &[DeliveryAnswer],
    ) {
        let destination = &delivery.destination;
        let (Some(address), Some(answer)) = (delivery.addresses.first(), answers.first()) else {
            return;
        };
        if destination.protocol == Protocol::List {
            return;
        }
        let host = destination.best_host();
        let (step, name) = match is_own || destination.client.is_content_filter {
            true => (FlowStep::Store, host.map_or(&*destination.transport, |host| &host.name)),
            false => (FlowStep::Outbound, ""),
        };
        // Strangers choose where bounces go, and a blocklist may let them pass.
        if step == FlowStep::Outbound && self.is_bounce() {
            return;
        }
        if answers.iter().any(|it| matches!(it.answer, RecipientResult::Delivered(_))) {
            return self.context.flow.succeeded(step, name, self.context.deps.clock.instant());
        }
        let status = match &answer.answer {
            RecipientResult::Deferred { why, cause, .. } => {
                why.status.unwrap_or_else(|| default_status(*cause))
            }
            // A content filter is there to refuse mail.
            RecipientResult::Failed(why) if !destination.client.is_content_filter => {
                why.status.unwrap_or(Status::UNDEFINED)
            }
            _ => return,
        };
        // Any computer in our domains can be found through the DNS, but a host that the policy names must work.
        let domain = AddrSpec::new(&address.rcpt.address).domain();
        let is_named = host.is_some_and(|host| !host.mx && !host.name.eq_ignore_ascii_case(domain));
        let is_proof = step == FlowStep::Store && is_named && answer.is_unanswered();
        self.failure(step, name, address, Some(status), is_proof);
    }

    /// Records the addresses for which no server could be found.
    pub(super) fn routing(&self, plan: &Plan, routing: &dyn Routing) {
        // A post to a list may have thousands, and the first few say as much.
        for unsent in plan.unsent.iter().take(10) {
            let UnsentReason::Deferred(status) = unsent.decision else { continue };
            let domain = AddrSpec::new(&unsent.address.rcpt.address).canonical_domain();
            match routing.is_own_domain(&domain) {
                true => self.failure(FlowStep::Store, &domain, &unsent.address, status, false),
                false => self.failure(FlowStep::Outbound, "", &unsent.address, status, false),
            }
        }
    }

    fn failure(
        &self,
        step: FlowStep,
        name: &str,
        address: &Address,
        status: Option<Status>,
        is_proof: bool,
    ) {
        let is_personal =
            status.is_some_and(|it| OF_ONE_RECIPIENT.contains(&it.subject_and_detail().0));
        if !is_proof && (self.is_bounce() || is_personal) {
            return;
        }
        let recipient = &address.rcpt.address;
        let evidence = match step {
            _ if is_proof => Evidence::Proof,
            _ if !self.is_news(step, name) => Evidence::Nothing,
            FlowStep::Outbound => Evidence::About(AddrSpec::new(recipient).domain()),
            _ => Evidence::About(recipient),
        };
        let detail = match status {
            Some(Status::NO_ANSWER) => "connections fail".to_owned(),
            Some(Status::DIRECTORY) => "DNS lookups fail".to_owned(),
            Some(status) => format!("attempts fail with the status {status}"),
            None => "attempts fail".to_owned(),
        };
        let waits = is_proof || !status.is_some_and(Status::is_permanent);
        let continues = (step == FlowStep::Store && waits).then(|| self.still_waits(address));
        let failure = Failure { evidence, detail, continues };
        self.context.flow.failed(step, name, failure, self.context.deps.clock.instant());
    }

    fn is_bounce(&self) -> bool {
        self.message.envelope.sender.is_empty()
    }

    /// Whether the message is new, and has arrived since the last success. Old mail for dead domains fails all night.
    fn is_news(&self, step: FlowStep, name: &str) -> bool {
        let clock = &self.context.deps.clock;
        let age = clock.now().since(self.message.envelope.received);
        match self.context.flow.last_success(step, name) {
            Some(success) => age < clock.instant().saturating_duration_since(success),
            None => self.message.recipients.iter().all(|recipient| recipient.attempts == 0),
        }
    }

    fn still_waits(&self, address: &Address) -> Continues {
        let replica = Arc::downgrade(self.replica);
        let id = self.message.id;
        let number = address.recipients.first().copied().unwrap_or_default() as usize;
        Box::new(move || {
            let Some(message) = replica.upgrade().and_then(|replica| replica.get(id)) else {
                return false;
            };
            message.state == MessageState::Queued
                && message.recipients.get(number).is_some_and(|it| it.is_open())
        })
    }
}
