//! Partial outcomes between the transactions with one destination. A message may need several to
//! reach all its addresses there. Each delivery is recorded before the next transaction begins, so
//! that a crash repeats at most the transaction in progress.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use ppsw_base::MutexExt as _;
use ppsw_spool::queue::{Outcome, QueuedMessage, Replica};
use tracing::warn;

use super::{
    lease::Lease,
    plan::{Delivery, Plan},
    record::record,
    result::{Attempted, Early, Result, success_of},
};
use crate::{
    client::{
        envelope::{RecipientResult, Sent},
        traits::Fence,
    },
    deliver::{context::DeliveryContext, traits::Routing},
};

/// Fence of all transactions of one delivery, which also records what they have delivered.
pub(crate) struct PartialOutcomes<'a> {
    pub(crate) lease: Lease<'a>,
    pub(crate) context: &'a DeliveryContext,
    pub(crate) replica: &'a Arc<Replica>,
    pub(crate) message: &'a QueuedMessage,
    pub(crate) routing: &'a dyn Routing,
    pub(crate) delivery: &'a Delivery,
    /// Indexes of addresses whose delivery is recorded.
    pub(crate) recorded: Mutex<BTreeSet<usize>>,
}

impl PartialOutcomes<'_> {
    /// Finds the deliveries that are not recorded yet. Those that need a report wait for the end of
    /// the attempt.
    fn delivered(&self, attempted: &Attempted<'_>, sent: &[Sent]) -> Vec<(usize, Result)> {
        let recorded = self.recorded.locked();
        let mut found = Vec::new();
        for (number, (address, sent)) in self.delivery.addresses.iter().zip(sent).enumerate() {
            if recorded.contains(&number) || !matches!(sent.answer, RecipientResult::Delivered(_)) {
                continue;
            }
            let judged = attempted.judge(&address.rcpt.address, sent.answer.clone(), sent.mx, None);
            let Some(judged) = judged else { continue };
            let result = Result {
                router: self.delivery.destination.router.clone(),
                transport: self.delivery.destination.transport.clone(),
                host: sent.host.clone(),
                time: sent.time,
                further: !found.is_empty(),
                success: (!sent.notifies).then(|| success_of(self.delivery.destination.protocol)),
                encryption: sent.encryption.clone(),
                others: sent.others.clone(),
                ..Result::judged(address.clone(), judged)
            };
            if attempted.reports(std::slice::from_ref(&result)).is_empty() {
                found.push((number, result));
            }
        }
        found
    }

    /// See [`Lease::mark`].
    pub(crate) async fn mark(&self) -> bool {
        self.lease.mark().await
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
        let recorded = self.recorded.locked();
        self.lease.are_open(|number| !recorded.contains(&number))
    }

    async fn broken(&self) {
        self.lease.broken().await;
    }

    async fn settled(&self, sent: &[Sent]) {
        let attempted = self.context.attempted(self.message, self.routing);
        let (numbers, results): (Vec<usize>, Vec<Result>) =
            self.delivered(&attempted, sent).into_iter().unzip();
        if results.is_empty() {
            return;
        }
        // This finishes no recipient: the last outcome of the attempt does, and lists these
        // addresses again.
        let outcome = attempted.outcome(&Plan::default(), &results, &Early::default());
        let outcome = Outcome { partial: true, ..outcome };
        let recorded = tokio::select! {
            recorded = record(self.replica, &*self.context.parts.forward, outcome) => recorded,
            () = self.broken() => return,
        };
        if let Err(why) = recorded {
            warn!(id = %self.message.id, "cannot record partial results yet: {why}");
            return;
        }
        self.context.log(&attempted, &results);
        let logged = results.into_iter().map(|result| (self.message.id, result.address.key));
        self.context.logged.lock().extend(logged);
        self.recorded.locked().extend(numbers);
    }
}
