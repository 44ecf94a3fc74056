//! Background task that asks for the reports of members whose programs may be too old.
//!
//! [`Context::report_of`] draws the conclusions. In a cluster whose members all state their level,
//! and state a sufficient one, this task sends nothing.

use std::{sync::Arc, time::Duration};

use ppsw_base::levels::ADMISSION_LEVEL;
use ppsw_spool::ticks;

use crate::context::Context;

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the control plane stops.
pub(crate) async fn run(context: Arc<Context>) {
    let levels = &context.dialer.levels;
    let watch = async {
        loop {
            let are_all_in_doubt = levels.needed() < ADMISSION_LEVEL;
            let mut nodes = context.dialer.known();
            nodes.retain(|node| *node != context.node);
            nodes.retain(|node| are_all_in_doubt || levels.is_outdated(*node));
            context.answering(nodes).await;
            ticks::pause(INTERVAL).await;
        }
    };
    context.stop.run_until_cancelled(watch).await;
}
