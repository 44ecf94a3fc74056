//! Background task that compares the wall clock of this node with those of the other members.
//!
//! A clock is *confirmed* when the comparison shows that it agrees with the others. A node whose
//! clock is found to be wrong hands over its partitions.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use ppsw_base::{MutexExt as _, NodeId};
use ppsw_proto::control as pb;
use ppsw_spool::ticks;
use tonic::Code;

use crate::{
    context::{Context, clock::ClockCheck},
    limits,
    state::clocks::{self, ClockVerdict},
};

/// How often a confirmed clock is compared again. The other clocks may drift or jump too.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

/// How often the clock is examined for jumps, and compared while it is not confirmed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs until the control plane stops.
pub(crate) async fn run(context: Arc<Context>) {
    let work = async {
        loop {
            let before = *context.clock_check.locked();
            let age = before.at.map(|(_, at)| context.elapsed(at));
            if context.confirmed_clock().is_none() || age.is_some_and(|age| age >= COMPARE_INTERVAL)
            {
                compare(&context, before).await;
            }
            ticks::pause(POLL_INTERVAL).await;
        }
    };
    context.stop.run_until_cancelled(work).await;
}

/// Asks all members for their time, and replaces the result of the comparison `before`.
async fn compare(context: &Context, before: ClockCheck) {
    let at = Some((context.clock.now(), context.clock.instant()));
    let state = context.last_state();
    let others = state.staying().filter(|node| *node != context.node && state.has_started(*node));
    let answers = join_all(others.map(|node| measure_offset_ms(context, node))).await;
    let offsets_ms: Vec<i64> = answers.iter().flatten().copied().collect();
    let comparison = clocks::compare(&offsets_ms, answers.len() + 1);

    let previous_verdict =
        if before.has_jumped(&*context.clock) { ClockVerdict::InDoubt } else { before.verdict };
    // A node that is cut off keeps its previous verdict.
    let verdict = comparison.verdict.unwrap_or(previous_verdict);
    let skewed_peers =
        offsets_ms.iter().filter(|ms| ms.unsigned_abs() > clocks::SKEW_MAX_MS).count();
    // A new epoch signals that queued mail may have been scheduled by a wrong clock.
    let starts_epoch = verdict == ClockVerdict::Confirmed
        && (previous_verdict != ClockVerdict::Confirmed || skewed_peers != before.far);
    let offset_ms = comparison.offset_ms;
    let epoch = before.epoch + u64::from(starts_epoch);
    *context.clock_check.locked() =
        ClockCheck { at, verdict, offset_ms: Some(offset_ms), far: skewed_peers, epoch };
    metrics::gauge!("ppsw_clock_offset_seconds").set(offset_ms as f64 / 1000.0);

    let was_wrong = before.verdict == ClockVerdict::Wrong;
    let is_wrong = verdict == ClockVerdict::Wrong;
    if is_wrong == was_wrong {
        return;
    }
    if is_wrong {
        tracing::error!(
            offset_seconds = offset_ms / 1000,
            "the clock of this node is far from the others, so it hands over its partitions: \
             correct the clock"
        );
    } else {
        tracing::info!("the clock of this node is no longer known to be wrong");
    }
    context.refresh.notify_one();
}

/// Returns how many milliseconds this node's clock is ahead of another's, if that node answers.
async fn measure_offset_ms(context: &Context, node: NodeId) -> Option<i64> {
    let now = context.clock.now();
    let begun = context.clock.instant();
    let call = context.dialer.call(node, limits::REPORT_TIMEOUT, |mut client| async move {
        client.time(pb::TimeRequest::default()).await
    });
    match call.await {
        Ok(reply) => {
            // The other node is assumed to have read its clock halfway through the call.
            let halfway = now.plus(context.elapsed(begun) / 2);
            halfway.0.checked_signed_diff(reply.now_ms)
        }
        // An older node cannot tell, and must not keep mail from expiring during an upgrade.
        Err(status) if status.code() == Code::Unimplemented => Some(0),
        Err(_) => None,
    }
}
