//! Background task that compares the wall clock of this node with those of the other members.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use ppsw_base::{MutexExt as _, NodeId};
use ppsw_proto::control as pb;
use ppsw_spool::ticks;
use tonic::Code;

use crate::{
    context::{Context, clock::ClockCheck},
    dial::Client,
    limits,
    state::clocks::{self, Verdict},
};

/// How often a confirmed clock is compared again. The other clocks may drift or jump too.
const INTERVAL: Duration = Duration::from_secs(10);

/// How often the clock is examined for jumps, and compared while it is not confirmed.
const POLL: Duration = Duration::from_millis(250);

/// Runs until the control plane stops.
pub(crate) async fn run(context: Arc<Context>) {
    let work = async {
        loop {
            let before = *context.clock_check.locked();
            let age =
                before.at.map(|(_, at)| context.clock.instant().saturating_duration_since(at));
            if context.confirmed_clock().is_none() || age.is_some_and(|age| age >= INTERVAL) {
                compare(&context, before).await;
            }
            ticks::pause(POLL).await;
        }
    };
    context.stop.run_until_cancelled(work).await;
}

async fn compare(context: &Context, before: ClockCheck) {
    let at = Some((context.clock.now(), context.clock.instant()));
    let state = context.last_state();
    let others = state.staying().filter(|node| *node != context.node && state.has_started(*node));
    let answers = join_all(others.map(|node| ahead_of(context, node))).await;
    let ahead: Vec<i64> = answers.iter().flatten().copied().collect();
    let comparison = clocks::compare(&ahead, answers.len() + 1);
    let known = if before.has_jumped(&*context.clock) { Verdict::InDoubt } else { before.verdict };
    // A node that was cut off stays as it was.
    let verdict = comparison.verdict.unwrap_or(known);
    let far = ahead.iter().filter(|ms| ms.unsigned_abs() > clocks::FAR_MS).count();
    let is_news =
        verdict == Verdict::Confirmed && (known != Verdict::Confirmed || far != before.far);
    let offset_ms = comparison.offset_ms;
    let epoch = before.epoch + u64::from(is_news);
    *context.clock_check.locked() =
        ClockCheck { at, verdict, offset_ms: Some(offset_ms), far, epoch };
    metrics::gauge!("ppsw_clock_offset_seconds").set(offset_ms as f64 / 1000.0);
    match (before.verdict == Verdict::Wrong, verdict == Verdict::Wrong) {
        (false, true) => tracing::error!(
            offset_seconds = offset_ms / 1000,
            "the clock of this node is far from the others, so it hands over its partitions: correct the clock"
        ),
        (true, false) => tracing::info!("the clock of this node is no longer known to be wrong"),
        _ => return,
    }
    context.refresh.notify_one();
}

/// Returns how many milliseconds this node's clock is ahead of that of another node. `None` if it does not answer.
async fn ahead_of(context: &Context, node: NodeId) -> Option<i64> {
    let call = |mut client: Client| async move { client.time(pb::TimeRequest::default()).await };
    let (now, begun) = (context.clock.now(), context.clock.instant());
    match context.dialer.call(node, limits::REPORT_TIMEOUT, call).await {
        Ok(reply) => {
            let halfway = now.plus(context.clock.instant().saturating_duration_since(begun) / 2);
            halfway.0.checked_signed_diff(reply.now_ms)
        }
        // An older node cannot tell, and must not keep mail from expiring during an upgrade.
        Err(status) => (status.code() == Code::Unimplemented).then_some(0),
    }
}
