//! Routes the addresses that are due, records their expansions, and admits them as a round.
//!
//! 1. Route the recipients that are due. This is the *whole* routing. If a slow lookup holds it up,
//!    a *partial* routing runs beside it with a time limit, so that other addresses need not wait.
//! 2. Record any expansions, and go back to 1.
//! 3. *Admit* the plan: remove the addresses that other rounds are working on, and register the
//!    rest with the running attempt as a new round.
//!
//! An attempt to deliver a message can run several rounds at once.

use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture};
use ppsw_base::UnixMs;
use ppsw_policy::{limits::ROUTE_DEPTH_MAX, route::RouteResult};
use ppsw_spool::{
    group::{ProposeError, Reply},
    queue::{Expand, MemberChange, QueuedMessage},
};
use ppsw_sys::limits::RECORD_DEADLINE;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{
    Attempt,
    duplicates::{defer_parked, parked_recipients},
    naming::successors_of_held,
    plan::{Routed, due_recipients, plan},
    round::Round,
};
use crate::{context::AttemptEnd, operations::standing_rules::defer_suspended, traits::Routing};

/// How long the other addresses of a message wait for a slow lookup, in the hope of sharing
/// transactions with its address. This is also the time limit of the partial routing.
const LOOKUP_PATIENCE: Duration = Duration::from_millis(500);

/// A message with more recipients is slow to route anyway, so it is not routed twice.
const PARTIAL_RECIPIENTS_MAX: usize = 5_000;

/// The routing of all addresses, which a slow lookup holds up.
pub(super) type SlowRouting<'a> = BoxFuture<'a, Routed>;

/// A round that may begin, with the state of the message for which it was planned.
pub(super) struct Admitted {
    pub(super) message: Arc<QueuedMessage>,
    pub(super) round: Arc<Round>,
}

/// The routing that has produced targets first.
enum FirstRouted<'a> {
    Whole(Routed),
    /// A slow lookup still holds up `whole`.
    Partial {
        routed: Routed,
        whole: SlowRouting<'a>,
    },
}

impl Attempt<'_> {
    /// Admits a round, after recording all expansions that it needs. If a lookup is slow, the round
    /// omits the addresses that depend on it, and the unfinished whole routing is returned too.
    pub(super) async fn plan_round<'r>(
        &self,
        routing: &'r dyn Routing,
    ) -> Result<(Admitted, Option<SlowRouting<'r>>), AttemptEnd> {
        if routing.options().srs_domain.is_some() || self.first.envelope.application.is_some() {
            self.context.deps.dkim_keys.await_path_secret().await;
        }
        // A list may contain lists: each pass expands one level, and routing bounds the number of
        // levels.
        for _ in 0..=ROUTE_DEPTH_MAX {
            let (routed, slow_routing) = match self.route(routing).await {
                FirstRouted::Whole(routed) => (routed, None),
                FirstRouted::Partial { routed, whole } => (routed, Some(whole)),
            };
            if let Some(admitted) = self.admit(routing, routed).await? {
                return Ok((admitted, slow_routing));
            }
        }
        warn!(id = %self.first.id, "address expansions are nested too deeply");
        Err(AttemptEnd::Postponed)
    }

    /// Routes the recipients that are due, in a race between the whole and the partial routing.
    async fn route<'r>(&self, routing: &'r dyn Routing) -> FirstRouted<'r> {
        let message = self.latest();
        let at = self.now();
        let due = self.idle_due_recipients(&message, at);
        let mut whole = route_whole(Arc::clone(&message), routing, due, at).boxed();
        let partial = self.route_partially(&message, routing, at);
        tokio::select! {
            biased;
            routed = &mut whole => FirstRouted::Whole(routed),
            Some(routed) = partial => FirstRouted::Partial { routed, whole },
        }
    }

    /// Gives the whole routing a head start, and then routes the addresses whose lookups are quick.
    /// Returns `None` if there are too many recipients, or nothing to deliver or expand.
    async fn route_partially(
        &self,
        message: &QueuedMessage,
        routing: &dyn Routing,
        at: UnixMs,
    ) -> Option<Routed> {
        sleep(LOOKUP_PATIENCE).await;
        let recipients = self.idle_due_recipients(message, at);
        if recipients.len() > PARTIAL_RECIPIENTS_MAX {
            return None;
        }

        let targets = routing.route_within(message, &recipients, LOOKUP_PATIENCE).await;
        let mut results = targets.iter().flatten().map(|target| &target.result);
        let has_work =
            results.any(|it| matches!(it, RouteResult::Deliver(_) | RouteResult::Expand(_)));
        if has_work { Some(Routed { at, recipients, targets, is_whole: false }) } else { None }
    }

    /// Makes a round of the routed addresses that no other round has. Returns `None` if it has
    /// recorded expansions instead, after which the message must be routed again.
    pub(super) async fn admit(
        &self,
        routing: &dyn Routing,
        routed: Routed,
    ) -> Result<Option<Admitted>, AttemptEnd> {
        let Self { context, replica, running, .. } = *self;
        // The lock keeps two rounds from claiming the same address.
        let mut ledger = self.ledger.lock().await;
        let was_stale = std::mem::take(&mut ledger.is_message_stale);
        let message =
            if was_stale { self.reread().ok_or(AttemptEnd::Done)? } else { self.latest() };

        let successors = successors_of_held(&message, &routed);
        if !successors.is_empty() {
            let holding = self.change_members(&mut ledger, &successors, MemberChange::Hold);
            return Err(self.start_again(Box::pin(holding).await));
        }

        let mut plan = plan(&message, routing, routed).await;
        if !plan.expansions.is_empty() {
            // If this future is dropped while the expansions are being recorded, the flag makes the
            // next round read the message again.
            ledger.is_message_stale = true;
            self.record_expansions(&message, plan.expansions).await?;
            self.reread().ok_or(AttemptEnd::Done)?;
            ledger.is_message_stale = false;
            return Ok(None);
        }

        plan.subtract(&self.busy_keys());
        let parked = parked_recipients(&message, plan.routed_at);
        if !parked.is_empty() {
            // Boxed, so that the future of every attempt does not grow.
            Box::pin(defer_parked(&message, routing, &parked, &mut plan)).await;
        }
        context.deps.loops.fail_looping_addresses(replica, &message, &mut plan).await;
        defer_suspended(context, &mut plan);
        if !self.may_go_on() {
            running.cancel(self.now());
            return Err(AttemptEnd::Done);
        }

        if let Some(next_due) = first_due_after(&message, plan.routed_at) {
            running.review_by(next_due);
        }
        ledger.add_plan(&mut plan);
        let ordered = self.ordered_addresses(&message, plan.addresses());
        if !ordered.is_empty() {
            // The next attempt applies the rule, once the queue knows the addresses that it is about.
            let is_named = Box::pin(self.name_members(&mut ledger, &message, &ordered)).await;
            return Err(self.start_again(is_named));
        }
        let round = Arc::new(Round::new(plan));
        running.add_round(Arc::clone(&round));
        Ok(Some(Admitted { message, round }))
    }

    /// Ends this attempt, so that the next one plans with a change that `is_recorded`.
    fn start_again(&self, is_recorded: bool) -> AttemptEnd {
        self.is_closing.store(true, Ordering::Relaxed);
        self.running.cancel(self.now());
        if is_recorded { AttemptEnd::Done } else { AttemptEnd::Postponed }
    }

    /// Returns the normalised keys of the addresses that rounds are working on.
    pub(super) fn busy_keys(&self) -> HashSet<String> {
        let mut keys = HashSet::new();
        for round in self.running.rounds() {
            keys.extend(round.busy_addresses().into_iter().map(|address| address.normalised_key()));
        }
        keys
    }

    /// Returns the due recipients that need routing. A recipient is left out if it has only one
    /// address and a round is working on that, so that a long list is not routed again.
    fn idle_due_recipients(&self, message: &QueuedMessage, now: UnixMs) -> Vec<u32> {
        let mut busy_recipients = HashSet::<u32>::new();
        for round in self.running.rounds() {
            let sole_addresses =
                round.busy_addresses().into_iter().filter(|address| !address.is_one_of_several());
            busy_recipients.extend(sole_addresses.flat_map(|address| &address.recipients));
        }
        let mut due = due_recipients(message, now);
        due.retain(|number| !busy_recipients.contains(number));
        due
    }

    /// Records expansions in the queue. An error says how the attempt must end.
    async fn record_expansions(
        &self,
        message: &Arc<QueuedMessage>,
        expansions: Vec<Expand>,
    ) -> Result<(), AttemptEnd> {
        let id = message.id;
        for expand in expansions {
            let address = expand.from.address.clone();
            let into = expand.into.len();
            match self.replica.expand(expand, RECORD_DEADLINE).await {
                // An earlier proposal was committed after all, so the plan is out of date.
                Ok(Reply::Refused(_)) if self.replica.get(id).as_ref() != Some(message) => break,
                Ok(Reply::Refused(why)) => {
                    warn!(%id, address, "address expansion refused: {why}");
                    return Err(AttemptEnd::Postponed);
                }
                Ok(_) => info!(%id, address, into, "expanded"),
                // The new leader continues.
                Err(ProposeError::NotLeader { .. }) => return Err(AttemptEnd::Done),
                Err(error) => {
                    warn!(%id, address, "cannot record an address expansion: {error}");
                    return Err(AttemptEnd::Postponed);
                }
            }
        }
        Ok(())
    }
}

async fn route_whole(
    message: Arc<QueuedMessage>,
    routing: &dyn Routing,
    recipients: Vec<u32>,
    at: UnixMs,
) -> Routed {
    let targets = routing.route(&message, &recipients).await;
    Routed { at, recipients, targets, is_whole: true }
}

/// Returns the earliest moment after `time` at which an address becomes due.
fn first_due_after(message: &QueuedMessage, time: UnixMs) -> Option<UnixMs> {
    let open = message.recipients.iter().filter(|recipient| recipient.is_open());
    let schedules = open.flat_map(|recipient| recipient.schedules());
    let unheld = schedules.filter(|(_, schedule)| !schedule.is_held);
    unheld.map(|(_, schedule)| schedule.due).filter(|due| *due > time).min()
}
