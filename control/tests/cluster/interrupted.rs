//! Changes of voters that nobody has finished.

use crate::support::{Cluster, patience, until};

/// All three voters are the wanted ones, but two of them must agree: with one more dead node nothing could be committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_change_of_voters_is_completed() {
    let cluster = Cluster::start(3).await;
    let group = cluster.nodes[0].plane.spool().get(1).unwrap().group();
    until("a joint configuration", async || {
        group.begin_joint_change(&[1, 2], patience()).await.ok()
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
