//! Changes of voters that nobody has finished.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    task::Poll,
};

use ppsw_spool::group::{ChangeError, Group};

use crate::support::{Cluster, patience, until};

/// Drives a change of voters up to its joint configuration, and drops it there, as a time-out does. `None`: the change before it is
/// visible, but not committed yet.
async fn interrupt(
    group: &Group,
    change: impl Future<Output = Result<(), ChangeError>>,
) -> Option<()> {
    let mut change = pin!(change);
    poll_fn(|context| match group.status().joint.is_empty() {
        false => Poll::Ready(Some(())),
        true => change.as_mut().poll(context).map(|done| {
            assert!(matches!(done, Err(ChangeError::NotNow(_))), "not interrupted: {done:?}");
            None
        }),
    })
    .await
}

/// All three voters are the wanted ones, but two of them must agree: with one more dead node nothing could be committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_change_of_voters_is_completed() {
    let cluster = Cluster::start(3).await;
    let group = cluster.nodes[0].plane.spool().get(1).unwrap().group();
    until("a joint configuration", async || {
        interrupt(&group, group.remove_voter(3, patience())).await
    })
    .await;
    until("one set of three voters", async || {
        let status = group.status();
        (status.joint.is_empty() && status.voters == [1, 2, 3]).then_some(())
    })
    .await;
    until("the same in the status", async || {
        let status = cluster.status().await;
        let partition = status.partitions.into_iter().find(|partition| partition.id == 1)?;
        (partition.joint.is_empty() && partition.voters == [1, 2, 3]).then_some(())
    })
    .await;
    cluster.stop().await;
}
