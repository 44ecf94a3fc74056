//! Background task of a witness, which passes on every group that elects it.
//!
//! A witness votes, but handles no mail. It must still be able to win an election, because after
//! the loss of a site it may be the only voter left that has the newest entries. Its spool neither
//! accepts nor delivers mail meanwhile.

use std::{collections::HashMap, sync::Arc, time::Duration};

use ppsw_base::{NodeId, PartitionId};
use ppsw_spool::{group::Group, ticks};
use tokio::{task::JoinHandle, time::sleep};

use super::drain;
use crate::context::Context;

/// How often a witness that leads a group looks for a successor. While it leads none, the pause is
/// rounded to the tick that background tasks share.
const POLL: Duration = Duration::from_millis(50);

/// Runs until the control plane stops. Returns at once on other nodes.
pub(crate) async fn run(context: Arc<Context>) {
    if !context.is_witness() {
        return;
    }
    // Each transfer has its own task, so that one that hangs does not delay the others.
    let mut transfers: HashMap<PartitionId, JoinHandle<()>> = HashMap::new();
    loop {
        let leads = context.control.leads() || !context.led().is_empty();
        let pause = if leads { sleep(POLL) } else { ticks::pause(POLL) };
        if context.stop.run_until_cancelled(pause).await.is_none() {
            break;
        }

        transfers.retain(|_, task| !task.is_finished());
        let partitions = context.led().into_iter().map(|partition| partition.group());
        let control = if context.control.leads() { Some(context.control.clone()) } else { None };
        for group in partitions.chain(control) {
            if let Some(to) = successor(&context, &group) {
                transfers.entry(group.id()).or_insert_with(|| tokio::spawn(pass_on(group, to)));
            }
        }
    }
    transfers.values().for_each(JoinHandle::abort);
}

/// Returns the best voter that can take over now. It must have all committed entries, because a
/// voter that is still catching up would lose the election.
fn successor(context: &Context, group: &Group) -> Option<NodeId> {
    let status = group.status();
    for node in drain::successors(context, group) {
        let matched = status.matched.get(&node).copied().flatten();
        if matched >= status.applied_index && group.transfer_is_possible(node) {
            return Some(node);
        }
    }
    None
}

/// Transfers the leadership without a handover entry. That entry would tell the successor that no
/// delivery is in flight, but the leader before the witness may have been cut off during one.
async fn pass_on(group: Group, to: NodeId) {
    match group.transfer(to, drain::HANDOVER_TIMEOUT).await {
        Ok(()) => tracing::info!(group = group.id(), to, "the witness has passed on a group"),
        Err(error) => {
            tracing::warn!(group = group.id(), to, %error, "the witness cannot pass on a group");
        }
    }
}
