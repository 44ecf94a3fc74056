//! Background work of a node: after a start it greets the other nodes. Then it repairs the
//! damaged entries that were found, and stores how far the logs of others have got.

use futures::future::join_all;
use ppsw_base::NodeId;
use ppsw_proto::raft::{self as wire, raft_client::RaftClient};
use tokio::time::{sleep, timeout};

use super::{
    PeerChannel,
    groups::{Groups, WeakGroups},
    network::PROTOCOL_VERSION,
    repair::Repair,
};
use crate::limits::{REPAIR_PERIOD, RPC_ANSWER_MAX};

/// Runs until the groups are dropped.
pub(super) async fn run(groups: WeakGroups) {
    if let Some(groups) = groups.upgrade() {
        // A replica that has voted before does not vote in the first second. So by then it has heard
        // from everybody who answers whether its data is an old copy.
        let others = groups.dial().nodes().into_iter().filter(|node| *node != groups.node());
        join_all(others.map(|node| greet(&groups, node))).await;
    }
    while let Some(groups) = groups.upgrade() {
        repair(&groups).await;
        groups.store_ends().await;
        drop(groups);
        sleep(REPAIR_PERIOD).await;
    }
}

/// Asks a node how far it has seen this node's log.
async fn greet(groups: &Groups, node: NodeId) {
    let Some(channel) = groups.dial().channel(node, PeerChannel::Control) else { return };
    let target = Some(wire::Target { version: PROTOCOL_VERSION, node, group: 0 });
    let request = wire::GreetRequest { target, ends: groups.ends().tell(node) };
    let mut client = RaftClient::new(channel);
    // Otherwise the first message of the node tells: it may be down, or too old for this question.
    if let Ok(Ok(reply)) = timeout(RPC_ANSWER_MAX, client.greet(request)).await {
        // An old copy ends the log, and everybody learns of that.
        let _ = groups.ends().heard(reply.into_inner().ends.as_ref());
    }
}

/// Tries to repair each damaged entry that is known.
async fn repair(groups: &Groups) {
    let damaged = groups.log().damaged_entries();
    metrics::gauge!("ppsw_log_damaged_entries").set(damaged.len() as f64);
    for (id, index) in damaged {
        let Some(group) = groups.get(id) else { continue };
        match group.store().repair(index).await {
            Ok(Repair::Done) => {}
            Ok(other) => tracing::warn!(group = id, index, ?other, "cannot repair a damaged entry"),
            // The log has ended.
            Err(_) => return,
        }
    }
}
