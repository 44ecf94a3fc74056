//! Answers the control plane's questions about deliveries and queued messages.

use async_trait::async_trait;
use futures::stream::BoxStream;
use ppsw_base::{MessageId, PartitionId, UnixMs};
use ppsw_interface::{
    DestinationAction, QueueAction, Unanswered,
    parts::{Deliveries, Hints},
};
use ppsw_mail::AddrSpec;
use ppsw_policy::route::{MessageContext, QueuedRecipient, RouteResult, route_recipients};
use ppsw_proto::control::{self as pb, SchedulerState};
use ppsw_soft_state::grace::GRACE_CLAUSE;
use ppsw_spool::queue::{Import, MessageState, Partition, QueuedMessage, Selected};

use super::hold_expiry::{hold_grace_until, hold_limit};
use crate::{
    Deliverer,
    attempt::plan::Delivery,
    scheduling::scheduler::{Event, State},
};

#[async_trait]
impl Deliveries for Deliverer {
    fn attempts_in_flight(&self, partition: PartitionId) -> usize {
        self.dispatcher.claims.scheduler().running_in(partition)
    }

    fn attempts_before_handover(&self, partition: PartitionId) -> usize {
        self.dispatcher.claims.unparked_in(partition)
    }

    fn unanswered(&self, only: Option<(PartitionId, MessageId)>) -> Vec<Unanswered> {
        let claims = &self.dispatcher.claims;
        let attempts = match only {
            Some(key) => Vec::from_iter(claims.running(key).map(|running| (key, running))),
            None => claims.all_running(),
        };
        let mut found = Vec::new();
        for (key, running) in attempts {
            for round in running.rounds() {
                let deliveries = round.plan.deliveries.iter();
                let unanswered = deliveries.filter(|delivery| delivery.final_dot.is_unanswered());
                found.extend(unanswered.map(|delivery| describe_unanswered(key, delivery)));
            }
        }
        found
    }

    fn detours(&self) -> Vec<pb::Detour> {
        self.dispatcher.context.transmitter.detours()
    }

    fn scheduler_state(&self, partition: PartitionId, id: MessageId) -> SchedulerState {
        match self.dispatcher.claims.scheduler().state((partition, id)) {
            None => SchedulerState::Unspecified,
            Some(State::Ready) => SchedulerState::Ready,
            Some(State::Running) => SchedulerState::Running,
            Some(State::Waiting(Event::Slot { .. })) => SchedulerState::WaitingForSlot,
            Some(State::Waiting(Event::Backoff { .. })) => SchedulerState::WaitingAfterError,
            Some(State::Waiting(Event::Operator)) => SchedulerState::WaitingForOperator,
            Some(State::Waiting(Event::Trial)) => SchedulerState::WaitingForTrial,
        }
    }

    fn totals(&self) -> pb::Totals {
        crate::totals()
    }

    fn slowed(&self) -> Vec<pb::SlowedDestination> {
        self.destinations().slowed_destinations()
    }

    fn why_waiting(&self, message: MessageId) -> Option<String> {
        self.destinations().why_waiting(message)
    }

    fn expiry(&self, message: &QueuedMessage) -> Option<UnixMs> {
        let context = &self.dispatcher.context;
        let routing = context.deps.router.current();
        // The policy can limit how long held mail is kept, with `hold_expiry` or
        // `lists_hold_expiry`. That time counts from the message's arrival, not from the hold.
        if message.state == MessageState::Held
            && let Some(running) = routing.configuration()
            && let Some((limit, _)) = hold_limit(message, &running)
        {
            return Some(message.envelope.received.plus(limit));
        }
        context.attempt_context(message, &*routing).expiry()
    }

    fn not_before(&self, message: &QueuedMessage) -> Option<(UnixMs, &'static str)> {
        let context = &self.dispatcher.context;
        let routing = context.deps.router.current();
        if message.state == MessageState::Held
            && let Some((running, grace)) = routing.configuration().zip(routing.grace())
            && let Some(until) = hold_grace_until(message, &running, grace)
        {
            return Some((until, GRACE_CLAUSE));
        }
        let not_before = context.attempt_context(message, &*routing).latest_not_before()?;
        Some((not_before.time, not_before.why.clause()))
    }

    async fn next_hop_names(&self, name: &str) -> Vec<String> {
        let routing = self.dispatcher.context.deps.router.current();
        let Some((configuration, dns)) = routing.configuration().zip(routing.dns()) else {
            return Vec::new();
        };
        let is_domain = AddrSpec::new(name).parts().is_none();
        let address = if is_domain { format!("postmaster@{name}") } else { name.to_owned() };
        let context = MessageContext::default();
        let recipients = [QueuedRecipient::new(&address)];
        let routed = route_recipients(configuration.routes(), &**dns, &context, &recipients).await;

        let mut names = Vec::new();
        for target in routed.iter().flatten() {
            let RouteResult::Deliver(destination) = &target.result else { continue };
            // Where an alias for the postmaster leads says nothing about the domain.
            if is_domain && AddrSpec::new(&target.address).canonical_domain() != name {
                continue;
            }
            names.extend(destination.hosts.iter().map(|host| host.name.clone()));
            // A `destination` statement gives the queue of its hosts another name.
            for is_own in [false, true] {
                names.push(routing.options().destinations.of(destination, is_own).0.into_owned());
            }
        }
        names
    }

    async fn apply(
        &self,
        partition: &Partition,
        message: MessageId,
        selected: &[Selected],
        action: &QueueAction,
    ) -> Result<(), String> {
        self.operate_on(partition, message, selected, action).await
    }

    fn log_import(&self, message: MessageId, import: &Import) {
        self.dispatcher.context.deps.log.imported(message, import);
    }

    async fn run_program(
        &self,
        pieces: BoxStream<'static, pb::ProgramPiece>,
    ) -> Result<pb::ProgramEnd, String> {
        self.dispatcher.context.deps.programs.serve(pieces).await
    }
}

impl Hints for Deliverer {
    fn list_or_clear_hints(&self, name: &str, action: DestinationAction) -> Vec<pb::Remembered> {
        let mut hints =
            self.dispatcher.context.transmitter.down_hosts().list_or_clear_hints(name, action);
        hints.extend(self.dispatcher.context.transmitter.list_or_clear_detours(name, action));
        hints.extend(self.destinations().list_or_clear_hints(name, action));
        hints
    }
}

fn describe_unanswered(
    (partition, message): (PartitionId, MessageId),
    delivery: &Delivery,
) -> Unanswered {
    let destination = &delivery.destination;
    let domains = delivery.addresses.iter().map(|it| AddrSpec::new(&it.rcpt.address).domain());
    Unanswered {
        partition,
        message,
        destination: destination
            .best_host()
            .map_or(&destination.transport, |host| &host.name)
            .clone(),
        hosts: destination.hosts.iter().map(|host| host.name.clone()).collect(),
        domains: domains.map(str::to_owned).collect(),
    }
}
