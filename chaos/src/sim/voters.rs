//! Removes voters and adds them again, as the control plane of ppswd does. Some changes are
//! interrupted between their two steps, as by a timeout. Injected faults interrupt others.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    task::Poll,
    time::Duration,
};

use ppsw_base::NodeId;
use ppsw_spool::{
    group::{ChangeError, Group, GroupStatus},
    queue::Partition,
};
use rand::{RngExt as _, seq::IndexedRandom as _};
use tokio::time::sleep;

use super::world::{Process, now};

/// Longest time that one change may take.
const CHANGE_MAX: Duration = Duration::from_secs(5);

/// Time between two checks of the voters, as in ppswd.
const LOOK: Duration = Duration::from_secs(1);

/// A voter that has answered within this time is up.
const UP_MS: u64 = 600;

/// Removes a voter from a partition that this node leads, if all others are up.
pub(crate) async fn take_out(process: &Process, partition: &Partition, voter: NodeId) {
    let group = partition.group();
    let GroupStatus { voters, joint, heard_ms, .. } = group.status();
    let up = |node: &NodeId| {
        *node == process.node || heard_ms.get(node).copied().flatten().is_some_and(|ms| ms < UP_MS)
    };
    let others = voters.iter().filter(|node| **node != voter);
    if group.leads() && voter != process.node && joint.is_empty() && others.clone().all(up) {
        change(process, &group, "out", voter, group.remove_voter(voter, CHANGE_MAX)).await;
    }
}

/// Gives each partition that this node leads its intended voters, and finishes interrupted changes.
pub(crate) async fn tend(process: Process) {
    loop {
        sleep(LOOK).await;
        for (id, wanted) in process.world.placement.iter() {
            let Some(partition) = process.spool.get(*id) else { continue };
            let group = partition.group();
            let GroupStatus { voters, joint, .. } = group.status();
            if !group.leads() {
                continue;
            }
            // Completing and undoing the change are both correct.
            let ways: Vec<_> = joint.iter().filter(|set| set.contains(&process.node)).collect();
            let way = ways.choose(&mut rand::rng()).copied();
            if let Some(way) = way {
                let finished = group.finish_change(way, CHANGE_MAX).await.is_ok();
                let what = format!("partition {id}: {joint:?} becomes {way:?}: {finished}");
                process.world.ledger.trace(now(), &what);
            } else if let Some(missing) = wanted.iter().find(|node| !voters.contains(node)) {
                let added = group.add_voter(*missing, CHANGE_MAX);
                change(&process, &group, "in", *missing, added).await;
            }
        }
    }
}

/// Changes the voters, or sometimes makes only the first step of the change.
async fn change(
    process: &Process,
    group: &Group,
    way: &str,
    voter: NodeId,
    change: impl Future<Output = Result<(), ChangeError>>,
) {
    let interrupts = rand::rng().random_ratio(1, 2);
    let mut change = pin!(change);
    let made = poll_fn(|context| {
        if interrupts && !group.status().joint.is_empty() {
            return Poll::Ready("interrupted");
        }
        change.as_mut().poll(context).map(|done| if done.is_ok() { "done" } else { "failed" })
    });
    let ended = made.await;
    let what = format!("partition {}: voter {voter} {way}: {ended}", group.id());
    process.world.ledger.trace(now(), &what);
}
