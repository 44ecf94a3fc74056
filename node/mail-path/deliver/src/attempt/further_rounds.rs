//! Runs further rounds of an attempt beside its first one, for addresses that become due meanwhile.
//!
//! For example, one destination may take ten minutes to answer, while another has deferred its
//! address for one minute. A message has only one attempt at a time, so without a further round,
//! that retry would have to wait for the slow destination.

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering},
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio_util::sync::CancellationToken;

use super::{Attempt, OpenRound, progress::transmit, route::Admitted};
use crate::{context::AttemptEnd, traits::Routing};

impl Attempt<'_> {
    /// Runs the first round, and further ones for as long as any is running.
    pub(super) async fn run_rounds(
        &self,
        first_round: Pin<&mut impl Future<Output = AttemptEnd>>,
    ) -> AttemptEnd {
        let mut first_round = Some(first_round);
        // Most attempts have no further round, and so allocate nothing.
        let mut further_rounds: Option<FuturesUnordered<_>> = None;
        let mut ended = AttemptEnd::Done;
        // If the rounds end differently, `Postponed` outranks `Waiting`, which outranks `Done`. A
        // branch whose future yields `None` has no round to wait for, so `select!` disables it.
        while first_round.is_some()
            || further_rounds.as_ref().is_some_and(|rounds| !rounds.is_empty())
        {
            tokio::select! {
                biased;
                Some(round_end) = async { Some(first_round.as_mut()?.await) } => {
                    first_round = None;
                    ended = ended.max(round_end);
                }
                Some(round_end) = async { further_rounds.as_mut()?.next().await } => {
                    ended = ended.max(round_end);
                }
                () = self.review.notified() => {
                    if let Some(cancellation) = self.begin_further_round() {
                        let routing = self.context.deps.router.current();
                        let round = self.run_further_round(self.open_round(), routing, cancellation);
                        further_rounds.get_or_insert_default().push(round);
                    }
                }
            }
            // `Postponed` means a fault that an immediate repetition would not cure, such as an
            // expansion that could not be recorded. The running rounds finish, but no new one
            // begins.
            if ended == AttemptEnd::Postponed {
                self.is_closing.store(true, Ordering::Relaxed);
            }
        }
        self.context.logged_deliveries.forget(self.first.id);
        ended
    }

    async fn run_further_round(
        &self,
        open_round: OpenRound<'_>,
        routing: Arc<dyn Routing>,
        cancellation: CancellationToken,
    ) -> AttemptEnd {
        let routing = &*routing;
        match self.route_unless_cancelled(routing, &cancellation).await {
            Ok((Admitted { message, round }, None)) => {
                let progress = transmit(self, &message, routing, &round, &cancellation).await;
                self.end_round(open_round, &round, routing, progress).await
            }
            Ok((fast, Some(slow))) => {
                Box::pin(self.run_split_round(open_round, fast, slow, routing, &cancellation)).await
            }
            Err(ended) => ended,
        }
    }
}
