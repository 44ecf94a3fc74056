//! Background task that counts the waiting mail in the partitions that this node leads. The verdict
//! on the flow of mail ([`crate::flow`]) uses this census.

use std::{sync::Arc, time::Duration};

use ppsw_base::MutexExt as _;
use ppsw_spool::ticks;

use crate::{context::Context, flow::census::Census};

const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(20);

/// A census of very varied mail takes a while. The pause after it is this many times as long.
const PAUSE_FACTOR: u32 = 20;

/// Runs until the control plane stops.
pub(crate) async fn run(context: Arc<Context>) {
    context.stop.run_until_cancelled(count_repeatedly(&context)).await;
}

async fn count_repeatedly(context: &Context) {
    loop {
        let mut led_partitions = Vec::new();
        for partition in context.spool.partitions() {
            if partition.group().leads() {
                led_partitions.push(Arc::clone(&partition));
            } else {
                // Only a leader needs the totals of similar messages, so their memory is freed.
                partition.forget_classes();
            }
        }
        // This loop also expires the search results that are kept for later queue actions.
        context.remembered.locked().expire(context.clock.instant());

        let begun = context.clock.instant();
        let census = Census::take(&led_partitions, context.now()).await;
        *context.census.locked() = Arc::new(census);
        let took = context.elapsed(begun);
        ticks::pause((took * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}
