//! Partial outcomes between the transactions with one destination. A message may need several to
//! reach all its addresses there. Each delivery is recorded before the next transaction begins, so
//! that a crash repeats at most the transaction in progress.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use ppsw_base::MutexExt as _;
use ppsw_client::{
    envelope::{DeliveryAnswer, RecipientResult},
    traits::Fence,
};
use ppsw_spool::queue::{AttemptOutcome, QueuedMessage, Replica};
use tracing::warn;

use super::{
    commit::record,
    lease::Lease,
    outcome::outcome_of,
    plan::Delivery,
    result::{AddressResult, AttemptContext, success_report_kind},
};
use crate::{context::DeliveryContext, traits::Routing};

/// Fence of all transactions of one delivery, which also records what they have delivered.
pub(crate) struct PartialOutcomes<'a> {
    pub(crate) lease: Lease<'a>,
    pub(crate) context: &'a DeliveryContext,
    pub(crate) replica: &'a Arc<Replica>,
    pub(crate) message: &'a QueuedMessage,
    pub(crate) routing: &'a dyn Routing,
    pub(crate) delivery: &'a Delivery,
    /// Indexes of addresses whose delivery is recorded.
    pub(crate) recorded_addresses: Mutex<BTreeSet<usize>>,
}

impl PartialOutcomes<'_> {
    /// Finds the deliveries that are not recorded yet, each with the index of its address. Those
    /// that need a report wait for the end of the attempt. `answers` is in the order of
    /// the addresses.
    fn unrecorded_deliveries(
        &self,
        attempt_context: &AttemptContext<'_>,
        answers: &[DeliveryAnswer],
    ) -> Vec<(usize, AddressResult)> {
        let recorded = self.recorded_addresses.locked();
        let mut unrecorded = Vec::new();
        for (index, (address, sent)) in self.delivery.addresses.iter().zip(answers).enumerate() {
            if recorded.contains(&index) || !matches!(sent.answer, RecipientResult::Delivered(_)) {
                continue;
            }
            let decision = attempt_context.apply_retry_rules(
                address,
                sent.answer.clone(),
                sent.is_mx,
                None,
                None,
            );
            let Some(decision) = decision else { continue };

            let success_report = if sent.sends_dsn {
                None
            } else {
                Some(success_report_kind(self.delivery.destination.protocol))
            };
            let result = AddressResult {
                router: self.delivery.destination.router.clone(),
                transport: self.delivery.destination.transport.clone(),
                host: sent.host.clone(),
                is_at_content_filter: self.delivery.destination.client.is_content_filter,
                duration: sent.duration,
                shares_transaction: !unrecorded.is_empty(),
                success_report,
                encryption: sent.encryption.clone(),
                other_host_replies: sent.other_host_replies.clone(),
                ..AddressResult::from_decision(address.clone(), decision)
            };
            if !attempt_context.needs_report(&result) {
                unrecorded.push((index, result));
            }
        }
        unrecorded
    }

    /// Notes in the replicated log that an attempt has begun, and returns whether that succeeded.
    pub(crate) async fn write_attempt_mark(&self) -> bool {
        self.lease.write_attempt_mark().await
    }
}

#[async_trait]
impl Fence for PartialOutcomes<'_> {
    fn holds(&self) -> bool {
        self.lease.holds()
    }

    async fn begun(&self) -> bool {
        self.lease.begun().await
    }

    fn is_open(&self) -> bool {
        let recorded = self.recorded_addresses.locked();
        self.lease.are_open(|index| !recorded.contains(&index))
    }

    async fn broken(&self) {
        self.lease.broken().await;
    }

    /// Records and logs what has been delivered so far, before the next transaction begins.
    async fn settled(&self, answers: &[DeliveryAnswer]) {
        self.delivery.final_dot.note_answer();
        let attempt_context = self.context.attempt_context(self.message, self.routing);
        let (indexes, results): (Vec<usize>, Vec<AddressResult>) =
            self.unrecorded_deliveries(&attempt_context, answers).into_iter().unzip();
        if results.is_empty() {
            return;
        }

        // This finishes no recipient: the last outcome of the attempt does, and lists these
        // addresses again.
        let outcome = outcome_of(self.message.id, &results);
        let mut outcome = AttemptOutcome { partial: true, ..outcome };
        if self.context.add_events(self.replica, &attempt_context, &results, &mut outcome).is_err()
        {
            return;
        }
        let events = outcome.creates.clone();
        let recorded = tokio::select! {
            recorded = Box::pin(record(self.replica, &*self.context.deps.forward, outcome)) => recorded,
            () = self.broken() => return,
        };
        if let Err(why) = recorded {
            warn!(id = %self.message.id, "cannot record partial results yet: {why}");
            return;
        }

        // Remember these addresses, so that the end of the attempt does not log them again.
        self.context.log(&attempt_context, &results);
        self.context.log_created(self.message.id, &events);
        let logged = results.into_iter().map(|result| (self.message.id, result.address.key));
        self.context.logged_deliveries.lock().extend(logged);
        self.recorded_addresses.locked().extend(indexes);
    }
}
