//! Removes voters and adds them again, as the control plane of ppswd does. Some changes are left
//! between the two steps that older versions take.

use std::time::Duration;

use ppsw_base::NodeId;
use ppsw_spool::{
    group::{Group, GroupStatus},
    queue::Partition,
};
use rand::{RngExt as _, seq::IndexedRandom as _};
use tokio::time::sleep;

use super::world::{Process, now};

/// Longest time that one change may take.
const CHANGE_MAX: Duration = Duration::from_secs(5);

/// Time between two checks of the voters, as in ppswd.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A voter that has answered within this time is up.
const UP_MS: u64 = 600;

/// Removes a voter from a partition that this node leads, if all others are up.
pub(crate) async fn take_out(process: &Process, partition: &Partition, voter: NodeId) {
    let group = partition.group();
    let GroupStatus { voters, joint, heard_ms, .. } = group.status();
    let others_are_up = voters
        .iter()
        .filter(|node| **node != voter && **node != process.node)
        .all(|node| heard_ms.get(node).copied().flatten().is_some_and(|ms| ms < UP_MS));
    if group.leads() && voter != process.node && joint.is_empty() && others_are_up {
        change(process, &group, "out", voter).await;
    }
}

/// Gives each partition that this node leads its intended voters, and finishes interrupted changes.
pub(crate) async fn tend(process: Process) {
    loop {
        sleep(CHECK_INTERVAL).await;
        for (id, wanted) in &process.world.placement() {
            if !wanted.contains(&process.node) {
                continue;
            }
            // A replica that waits for a damaged entry cannot start yet. Other errors end the
            // process.
            let Ok(partition) = process.spool.open(*id).await else { continue };
            let group = partition.group();
            let GroupStatus { voters, joint, .. } = group.status();
            if !group.leads() {
                continue;
            }

            // An interrupted change has two sets of voters, and it is correct to settle on either.
            let targets: Vec<_> = joint.iter().filter(|set| set.contains(&process.node)).collect();
            let target = targets.choose(&mut rand::rng()).copied();
            if let Some(target) = target {
                let finished = group.finish_change(target, CHANGE_MAX).await.is_ok();
                let event = format!("partition {id}: {joint:?} becomes {target:?}: {finished}");
                process.world.ledger.trace(now(), &event);
            } else if let Some(lost) = voters.iter().find(|node| !wanted.contains(node)) {
                change(&process, &group, "out", *lost).await;
            } else if let Some(missing) = wanted.iter().find(|node| !voters.contains(node)) {
                change(&process, &group, "in", *missing).await;
            }
        }
    }
}

/// Adds or removes a voter. Half of the time, this makes only the first of the two steps that older
/// versions take. `direction` is only used in the trace.
async fn change(process: &Process, group: &Group, direction: &str, voter: NodeId) {
    let mut voters = group.status().voters;
    let is_added = !voters.contains(&voter);
    voters.retain(|node| *node != voter);
    if is_added {
        voters.push(voter);
    }

    let (step, result) = if rand::rng().random_ratio(1, 2) {
        ("interrupted", group.begin_joint_change(&voters, CHANGE_MAX).await)
    } else if is_added {
        ("done", group.add_voter(voter, CHANGE_MAX).await)
    } else {
        ("done", group.remove_voter(voter, CHANGE_MAX).await)
    };

    let state = if result.is_ok() { step } else { "failed" };
    let event = format!("partition {}: voter {voter} {direction}: {state}", group.id());
    process.world.ledger.trace(now(), &event);
}
