//! Background task that counts the waiting mail in the partitions that this node leads. The verdict
//! on the flow of mail ([`crate::flow`]) uses this census.

use std::{sync::Arc, time::Duration};

use ppsw_base::MutexExt as _;
use ppsw_spool::ticks;

use crate::{context::Context, flow::census::Census};

const INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(20);

/// A census of very varied mail takes a while. The pause after it is this many times as long.
const PAUSE_FACTOR: u32 = 20;

/// Runs until the control plane stops.
pub(crate) async fn run(context: Arc<Context>) {
    context.stop.run_until_cancelled(repeat(&context)).await;
}

async fn repeat(context: &Context) {
    loop {
        let mut led = Vec::new();
        for partition in context.spool.partitions() {
            if partition.group().leads() {
                led.push(Arc::clone(&partition));
            } else {
                partition.forget_classes();
            }
        }
        context.remembered.locked().expire(context.clock.instant());

        let begun = context.clock.instant();
        let census = Census::take(&led, context.now()).await;
        *context.census.locked() = Arc::new(census);
        let took = context.elapsed(begun);
        ticks::pause((took * PAUSE_FACTOR).clamp(INTERVAL, INTERVAL_MAX)).await;
    }
}
