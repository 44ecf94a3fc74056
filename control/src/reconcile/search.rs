//! Looks for the other members at the addresses in `peers`. A node normally announces a new address
//! through the control group, but that cannot work if all addresses have changed at once.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use ppsw_base::NodeId;
use ppsw_spool::ticks;

use crate::{context::Context, reach};

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the control plane stops. Returns at once if there are no `peers`.
pub(crate) async fn run(context: Arc<Context>) {
    if context.options.peers.is_empty() {
        return;
    }
    let search = async {
        loop {
            let is_cut_off = context.has_control_vote() && !context.control.is_led();
            if is_cut_off || !context.state().known() {
                let others = context.dialer.known().into_iter().filter(|it| *it != context.node);
                join_all(others.map(|node| find(&context, node))).await;
            }
            ticks::pause(INTERVAL).await;
        }
    };
    context.stop.run_until_cancelled(search).await;
}

/// Tries each address for a node that does not answer. TLS shows which node is there.
async fn find(context: &Context, node: NodeId) {
    if reach::answers(context.dialer.node(node)).await {
        return;
    }
    for peer in context.options.peers.iter().filter(|peer| **peer != context.options.listen) {
        let address = peer.to_string();
        if reach::answers(context.dialer.node_at(node, &address)).await {
            tracing::info!(node, address, "found a node at a new address");
            return context.dialer.redirect(node, address);
        }
    }
}
