//! Splits a round in two if some of its lookups are slow, and lets the two share their reports.
//!
//! A *report* tells the sender about the results of a round. The round that finishes first offers
//! its results that need a report to the other one, so that one report can cover both. It takes
//! them back if the other round does not collect them within [`REPORT_GATHER`].

use std::sync::{
    Mutex,
    atomic::{AtomicBool, Ordering},
};

use ppsw_base::MutexExt as _;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{
    Attempt, OpenRound,
    progress::{Progress, REPORT_GATHER, transmit},
    result::AddressResult,
    round::Round,
    route::{Admitted, SlowRouting},
};
use crate::{context::AttemptEnd, traits::Routing};

/// The place where one round hands results over to the other.
#[derive(Default)]
struct Meeting {
    has_round_arrived: AtomicBool,
    /// The results of the faster round that need a report.
    offered_results: Mutex<Vec<AddressResult>>,
    /// Cancelled as soon as either round has ended.
    ended: CancellationToken,
}

impl Attempt<'_> {
    /// Runs the round that is `admitted`, and a second one for the addresses whose lookups are slow,
    /// so that the others need not wait.
    pub(super) async fn run_split_round(
        &self,
        open_round: OpenRound<'_>,
        admitted: Admitted,
        slow_routing: SlowRouting<'_>,
        routing: &dyn Routing,
        cancellation: &CancellationToken,
    ) -> AttemptEnd {
        // Each round signals its end by a drop guard, so the other stops waiting for it even after an
        // early return.
        let meeting = &Meeting::default();
        let slow_open_round = self.open_round();
        let fast_round = async {
            let _signals_end_on_drop = meeting.ended.drop_guard_ref();
            self.transmit_and_meet(open_round, admitted, routing, cancellation, meeting).await
        };
        let slow_round =
            self.run_slow_round(slow_open_round, slow_routing, routing, cancellation, meeting);
        let (fast_end, slow_end) = tokio::join!(fast_round, slow_round);
        fast_end.max(slow_end)
    }

    /// Runs the round for the addresses whose lookups have taken too long for the first one.
    async fn run_slow_round(
        &self,
        open_round: OpenRound<'_>,
        slow_routing: SlowRouting<'_>,
        routing: &dyn Routing,
        cancellation: &CancellationToken,
        meeting: &Meeting,
    ) -> AttemptEnd {
        let _signals_end_on_drop = meeting.ended.drop_guard_ref();
        let admitted = tokio::select! {
            biased;
            () = cancellation.cancelled() => Err(AttemptEnd::Done),
            admitted = async { self.admit(routing, slow_routing.await).await } => admitted,
        };
        match admitted {
            Ok(Some(admitted)) => {
                self.transmit_and_meet(open_round, admitted, routing, cancellation, meeting).await
            }
            Ok(None) => {
                // Members of a list or alias were added as recipients instead, so the message must
                // be routed again.
                self.running.review_by(self.now());
                AttemptEnd::Done
            }
            Err(ended) => ended,
        }
    }

    async fn transmit_and_meet(
        &self,
        open_round: OpenRound<'_>,
        Admitted { message, round }: Admitted,
        routing: &dyn Routing,
        cancellation: &CancellationToken,
        meeting: &Meeting,
    ) -> AttemptEnd {
        let mut progress = transmit(self, &message, routing, &round, cancellation).await;
        self.meet(meeting, &round, routing, &mut progress, cancellation).await;
        self.end_round(open_round, &round, routing, progress).await
    }

    /// Offers results to the other round, or collects its offer. Each round calls this after its
    /// transactions, and must then record whatever is left in `progress`.
    async fn meet(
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
