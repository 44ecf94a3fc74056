//! The background task of a node's groups.
//!
//! After a start, it greets the other nodes, to find out whether this node's log is an old copy.
//! Then it periodically repairs damaged entries, and stores the ends of the other nodes' logs.
//!
//! An old copy of a log is recognised by its end: a peer has seen a later one.

use futures::future::join_all;
use ppsw_base::NodeId;
use ppsw_proto::raft::{self as wire, raft_client::RaftClient};
use tokio::time::{sleep, timeout};

use super::{
    Group, PeerChannel,
    damage::{Damage, Stage},
    dispense,
    groups::{Groups, WeakGroups},
    repair::Repair,
    types::PROTOCOL_VERSION,
};
use crate::limits::{REPAIR_PERIOD, RPC_ANSWER_MAX};

/// Runs until the groups are dropped.
pub(super) async fn run(groups: WeakGroups) {
    if let Some(groups) = groups.upgrade() {
        // A replica that has voted before does not vote in the first second. That leaves time for
        // every reachable node to answer, before an old copy could do harm.
        let others = groups.dial().nodes().into_iter().filter(|node| *node != groups.node());
        join_all(others.map(|node| greet(&groups, node))).await;
    }

    while let Some(groups) = groups.upgrade() {
        repair(&groups).await;
        groups.store_ends().await;
        // Do not keep the groups alive during the sleep.
        drop(groups);
        sleep(REPAIR_PERIOD).await;
    }
}

/// Asks a node for the latest end of this node's log that it has seen.
async fn greet(groups: &Groups, node: NodeId) {
    let Some(channel) = groups.dial().channel(node, PeerChannel::Control) else { return };
    let target = Some(wire::Target { version: PROTOCOL_VERSION, node, group: 0 });
    let request = wire::GreetRequest { target, ends: groups.ends().for_request(node) };
    let mut client = RaftClient::new(channel);

    // The node may be down, or too old for this call. Its first message then has the same data.
    if let Ok(Ok(reply)) = timeout(RPC_ANSWER_MAX, client.greet(request)).await {
        // An error has already failed the log, which stops the node.
        let _ = groups.ends().receive(reply.into_inner().ends.as_ref());
    }
}

/// Tries to repair each damaged entry that is known.
async fn repair(groups: &Groups) {
    let damaged = groups.damage();
    metrics::gauge!("ppsw_log_damaged_entries").set(damaged.len() as f64);
    for Damage { group: id, index, stage, .. } in damaged {
        let Some(group) = groups.get(id) else { continue };
        match group.store().repair(index).await {
            Ok(Repair::Done) => {}
            Ok(Repair::Failed { holders, .. }) if stage == Stage::Awaited => {
                // The replica is stuck at this entry. Prefer the nodes that have applied it to
                // those whose version is too old to say so.
                hand_over(&group, &[holders.complete, holders.old].concat()).await;
            }
            Ok(Repair::Failed { .. }) => replace_by_checkpoint(groups, &group, index).await,
            // The log has failed or was closed.
            Err(_) => return,
        }
    }
}

/// If this replica leads, transfers the leadership to one of `candidates`. A replica that waits for
/// a damaged entry cannot serve.
async fn hand_over(group: &Group, candidates: &[NodeId]) {
    let Some(to) = candidates.iter().copied().find(|node| group.transfer_is_possible(*node)) else {
        return;
    };
    if let Err(error) = group.transfer(to, REPAIR_PERIOD).await {
        tracing::warn!(group = group.id(), to, %error, "cannot hand over a damaged replica");
    }
}

/// Replaces an entry by a checkpoint, if the state machine has applied it. If older messages hold
/// the checkpoint back, asks the leader to rewrite them.
async fn replace_by_checkpoint(groups: &Groups, group: &Group, index: u64) {
    let id = group.id();
    let is_fully_applied = group.store().sources().contains(id, index);
    if !is_fully_applied {
        return;
    }

    let coverage = dispense::replace(group, index).await;
    if coverage == dispense::Coverage::NotCovered
        && let Err(why) = groups.ask_trim(id, index).await
    {
        tracing::debug!(group = id, index, "cannot ask the leader to trim the log: {why}");
    }
}
