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
    lease::Lease,
    ledger::outcome_of,
    plan::Delivery,
    record::record,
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
    /// that need a report wait for the end of the attempt. `sent` has the answers in the order of
    /// the addresses.
    fn unrecorded_deliveries(
        &self,
        attempted: &AttemptContext<'_>,
        sent: &[DeliveryAnswer],
    ) -> Vec<(usize, AddressResult)> {
        let recorded = self.recorded_addresses.locked();
        let mut found = Vec::new();
        for (number, (address, sent)) in self.delivery.addresses.iter().zip(sent).enumerate() {
            if recorded.contains(&number) || !matches!(sent.answer, RecipientResult::Delivered(_)) {
                continue;
            }
            let judged =
                attempted.apply_retry_rules(address, sent.answer.clone(), sent.is_mx, None);
            let Some(judged) = judged else { continue };

            let success_report = if sent.sends_dsn {
                None
            } else {
                Some(success_report_kind(self.delivery.destination.protocol))
            };
            let result = AddressResult {
                router: self.delivery.destination.router.clone(),
                transport: self.delivery.destination.transport.clone(),
                host: sent.host.clone(),
                duration: sent.duration,
                shares_transaction: !found.is_empty(),
                success_report,
                encryption: sent.encryption.clone(),
                other_host_replies: sent.other_host_replies.clone(),
                ..AddressResult::from_decision(address.clone(), judged)
            };
            if attempted.reports(std::slice::from_ref(&result)).is_empty() {
                found.push((number, result));
            }
        }
        found
    }

    /// See [`Lease::write_attempt_mark`].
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
        self.lease.are_open(|number| !recorded.contains(&number))
    }

    async fn broken(&self) {
        self.lease.broken().await;
    }

    /// Records and logs what has been delivered so far, before the next transaction begins.
    async fn settled(&self, sent: &[DeliveryAnswer]) {
        self.delivery.final_dot.note_answer();
        let attempted = self.context.attempt_context(self.message, self.routing);
        let (numbers, results): (Vec<usize>, Vec<AddressResult>) =
            self.unrecorded_deliveries(&attempted, sent).into_iter().unzip();
        if results.is_empty() {
            return;
        }

        // This finishes no recipient: the last outcome of the attempt does, and lists these
        // addresses again.
        let outcome = outcome_of(self.message.id, &results);
        let outcome = AttemptOutcome { partial: true, ..outcome };
        let recorded = tokio::select! {
            recorded = Box::pin(record(self.replica, &*self.context.deps.forward, outcome)) => recorded,
            () = self.broken() => return,
        };
        if let Err(why) = recorded {
            warn!(id = %self.message.id, "cannot record partial results yet: {why}");
            return;
        }

        // Remember these addresses, so that the end of the attempt does not log them again.
        self.context.log(&attempted, &results);
        let logged = results.into_iter().map(|result| (self.message.id, result.address.key));
        self.context.logged_deliveries.lock().extend(logged);
        self.recorded_addresses.locked().extend(numbers);
    }
}
