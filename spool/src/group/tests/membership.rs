//! Tests changes of voters that an older leader has left between their two steps.

use super::*;

/// Leaves the addition of node 3 at its joint configuration.
async fn interrupt(group: &Group) {
    group.begin_joint_change(&[1, 2, 3], 10 * SECOND).await.unwrap();
}

/// Voters 1 and 2, led by 1.
async fn of_two() -> Cluster {
    let cluster = Cluster::new().await;
    cluster.group(1).initialise(&[1, 2]).await.unwrap();
    cluster.lead(1).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn adding_a_voter_again_finishes_an_interrupted_addition() {
    let mut cluster = of_two().await;
    let group = cluster.group(1).clone();
    interrupt(&group).await;
    let status = group.status();
    assert_eq!((status.voters, status.joint), (vec![1, 2, 3], vec![vec![1, 2], vec![1, 2, 3]]));

    cluster.say(1, "the joint configuration is committed").await.unwrap();
    group.add_voter(3, 10 * SECOND).await.unwrap();
    cluster.stop(2).await;
    cluster.say(1, "two of three are enough").await.unwrap();
    assert_eq!(group.status().joint, Vec::<Vec<NodeId>>::new());
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_change_is_completed_or_undone() {
    let mut cluster = of_two().await;
    let group = cluster.group(1).clone();
    for voters in [vec![1, 2], vec![1, 2, 3]] {
        interrupt(&group).await;
        cluster.say(1, "the joint configuration is committed").await.unwrap();
        let refused = group.finish_change(&[1, 3], SECOND).await;
        assert!(matches!(refused, Err(ChangeError::NotNow(_))), "{refused:?}");
        let refused = group.finish_change(&[2, 3], SECOND).await;
        assert!(matches!(refused, Err(ChangeError::Unfit { node: 1, .. })), "{refused:?}");
        group.finish_change(&voters, 5 * SECOND).await.unwrap();
        let status = group.status();
        assert_eq!((status.voters, status.learners, status.joint), (voters, vec![], vec![]));
    }
    group.finish_change(&[1, 2], SECOND).await.unwrap();
    assert_eq!(group.status().voters, [1, 2, 3], "nothing was left to finish");
    cluster.stop_all().await;
}
