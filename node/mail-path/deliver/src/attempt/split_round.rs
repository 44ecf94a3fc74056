//! Lets the two rounds into which a slow lookup has split a message share their reports.
//!
//! A *round* delivers some of the addresses of a message, and a *report* tells the sender about
//! their results. The round that finishes first offers its results that need a report to the other
//! one, so that one report can cover both. It takes them back if the other round does not collect
//! them within [`REPORT_GATHER`].

use std::sync::{
    Mutex,
    atomic::{AtomicBool, Ordering},
};

use ppsw_base::MutexExt as _;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{
    Attempt,
    progress::{Progress, REPORT_GATHER},
    result::AddressResult,
    round::Round,
};
use crate::traits::Routing;

/// The place where one round hands results over to the other.
#[derive(Default)]
pub(super) struct Meeting {
    has_round_arrived: AtomicBool,
    /// The results of the faster round that need a report.
    offered_results: Mutex<Vec<AddressResult>>,
    /// Cancelled as soon as either round has ended.
    pub(super) ended: CancellationToken,
}

impl Attempt<'_> {
    /// Offers results to the other round, or collects its offer. Each round calls this after its
    /// transactions, and must then record whatever is left in `progress`.
    pub(super) async fn meet(
        &self,
        meeting: &Meeting,
        round: &Round,
        routing: &dyn Routing,
        progress: &mut Progress,
        cancellation: &CancellationToken,
    ) {
        let is_second = meeting.has_round_arrived.swap(true, Ordering::Relaxed);
        if is_second {
            progress.keep(std::mem::take(&mut *meeting.offered_results.locked()));
            return;
        }
        let message = self.latest();
        let attempt_context = self.context.attempt_context(&message, routing);
        // The flag includes results that need a report. Only those are left for the second call.
        let without_report = progress.take(&attempt_context, false);
        let needing_report = progress.take(&attempt_context, true);
        if needing_report.is_empty() {
            progress.keep(without_report);
            return;
        }
        *meeting.offered_results.locked() = needing_report;
        if !self.record_early(round, routing, &without_report).await {
            progress.keep(without_report);
        }
        tokio::select! {
            () = meeting.ended.cancelled() => {}
            () = cancellation.cancelled() => {}
            () = sleep(REPORT_GATHER) => {}
        }
        let uncollected = std::mem::take(&mut *meeting.offered_results.locked());
        if uncollected.is_empty() {
            // The addresses stay in this round until the other one has recorded them.
            meeting.ended.cancelled().await;
        }
        progress.keep(uncollected);
    }
}
