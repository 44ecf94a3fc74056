//! The promises of three replicas in normal operation, and when nodes stop.

use ppsw_smtp_kit::patient;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn group_grows_and_moves_its_leader() {
    let cluster = Cluster::new().await;
    let first = cluster.group(1);
    first.initialise(&[1]).await.unwrap();
    until("1 leads", || first.has_lease()).await;
    assert_eq!(cluster.say(1, "alone").await.unwrap(), Reply::Value("1".into()));
    first.add_voter(2, 10 * SECOND).await.unwrap();
    first.add_voter(3, 10 * SECOND).await.unwrap();
    assert_eq!(first.status().voters, [1, 2, 3]);
    cluster.say(1, "three").await.unwrap();

    cluster.lead(2).await;
    assert!(!first.has_lease() && !first.leads());
    assert!(matches!(cluster.say(1, "no").await, Err(ProposeError::NotLeader { leader: Some(2) })));
    cluster.say(2, "moved").await.unwrap();
    cluster.until_all_have("moved").await;
    cluster.assert_equal(&["alone", "three", "moved"]);

    // A leader cannot remove itself. After a handover it is removed, and then its own log forgets
    // the group.
    let second = cluster.group(2);
    assert!(matches!(
        second.remove_voter(2, SECOND).await,
        Err(ChangeError::Unfit { node: 2, .. })
    ));
    second.remove_voter(1, 5 * SECOND).await.unwrap();
    assert_eq!(second.status().voters, [2, 3]);
    assert_eq!(cluster.node(1).log.groups(), [GROUP]);
    cluster.node(1).groups.close(GROUP).await.unwrap();
    assert!(cluster.node(1).log.groups().is_empty());
    assert!(cluster.node(1).groups.get(GROUP).is_none());
    cluster.say(2, "without 1").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_reported_in_order_and_only_with_an_entry_of_the_term() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(2).await;
    cluster.lead(3).await;
    cluster.lead(2).await;
    let tape = cluster.node(2).tape.clone();
    cluster.stop_all().await;
    let changes = tape.changes.lock().unwrap().clone();
    let mut terms = Vec::new();
    for pair in changes.windows(2) {
        assert_ne!(pair[0], pair[1]);
        if let Leadership::Leading { term } = pair[1] {
            assert!(matches!(pair[0], Leadership::Following { .. }), "{changes:?}");
            terms.push(term);
        }
    }
    assert!(terms.len() >= 2 && terms.is_sorted(), "{changes:?}");
    assert!(matches!(changes.last(), Some(Leadership::Following { leader: None })), "{changes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn group_continues_without_its_leader_which_catches_up_later() {
    let mut cluster = Cluster::of_three().await;
    let old = cluster.leader().await;
    cluster.say(old, "one").await.unwrap();
    cluster.stop(old).await;
    let new = cluster.leader().await;
    for text in ["two", "three", "four"] {
        cluster.say(new, text).await.unwrap();
    }
    cluster.start(old).await;
    cluster.until_all_have("four").await;
    cluster.assert_equal(&["one", "two", "three", "four"]);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn proposals_time_out_without_a_majority_and_succeed_with_one() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    cluster.say(1, "one").await.unwrap();
    cluster.stop(2).await;
    cluster.stop(3).await;
    let began = tokio::time::Instant::now();
    let late = cluster.group(1).propose(Bytes::from_static(b"late"), SECOND).await;
    assert!(matches!(late, Err(ProposeError::Timeout(_))), "{late:?}");
    assert!(began.elapsed() < patient(2 * SECOND), "{:?}", began.elapsed());
    until("no lease", || !cluster.group(1).has_lease()).await;

    cluster.start(3).await;
    let leader = cluster.leader().await;
    cluster.say(leader, "two").await.unwrap();
    cluster.start(2).await;
    cluster.until_all_have("two").await;
    // Unknown means: committed once or never, and the same everywhere.
    let all = cluster.node(1).tape.entries();
    assert!(all == ["one", "two"] || all == ["one", "late", "two"], "{all:?}");
    assert_eq!(cluster.node(2).tape.entries(), all);
    assert_eq!(cluster.node(3).tape.entries(), all);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn group_survives_a_restart_of_all_nodes() {
    let mut cluster = Cluster::of_three().await;
    let leader = cluster.leader().await;
    for text in ["one", "two"] {
        cluster.say(leader, text).await.unwrap();
    }
    cluster.stop_all().await;
    for id in 1..=3 {
        cluster.start(id).await;
    }
    let leader = cluster.leader().await;
    cluster.say(leader, "three").await.unwrap();
    cluster.until_all_have("three").await;
    cluster.assert_equal(&["one", "two", "three"]);
    cluster.stop_all().await;
}

/// Says something to the group that leads, or to the first.
async fn say_to_leader(groups: &[Group], text: &str) -> Result<Reply, ProposeError> {
    let leader = groups.iter().find(|group| group.leads()).unwrap_or(&groups[0]);
    say(leader, text).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn checkpoints_taken_under_load_fit_the_rest_of_the_log() {
    let mut cluster = Cluster::of_three().await;
    cluster.leader().await;
    let talkers = (0..8).map(|talker| {
        let groups: Vec<Group> = (1..=3).map(|id| cluster.group(id).clone()).collect();
        tokio::spawn(async move {
            for n in 0..100 {
                // On a busy machine, another node may take over.
                while let Err(error) = say_to_leader(&groups, &format!("{talker}-{n}")).await {
                    assert!(matches!(error, ProposeError::NotLeader { .. }), "{error:?}");
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
        })
    });
    let talkers: Vec<_> = talkers.collect();
    while !talkers.iter().all(|t| t.is_finished()) {
        for id in 1..=3 {
            cluster.group(id).checkpoint().await.unwrap();
        }
    }
    for talker in talkers {
        talker.await.unwrap();
    }
    let leader = cluster.leader().await;
    cluster.say(leader, "end").await.unwrap();
    cluster.until_all_have("end").await;
    for node in cluster.nodes.iter().flatten() {
        assert!(!node.tape.disturbed.load(Ordering::Relaxed));
    }
    let before = cluster.node(leader).tape.entries();
    assert_eq!(before.len(), 801);
    cluster.stop_all().await;
    for id in 1..=3 {
        cluster.start(id).await;
    }
    cluster.until_all_have("end").await;
    for node in cluster.nodes.iter().flatten() {
        assert!(node.tape.restored.load(Ordering::Relaxed) > 0);
        assert_eq!(node.tape.entries(), before);
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn new_replica_begins_at_the_checkpoint() {
    let mut cluster = Cluster::new().await;
    cluster.group(1).initialise(&[1, 2]).await.unwrap();
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    cluster.say(leader, "one").await.unwrap();
    cluster.say(leader, "two").await.unwrap();
    group.checkpoint().await.unwrap();
    // A second request without new entries is answered too.
    group.checkpoint().await.unwrap();
    until("purged", || group.status().purged_index.is_some()).await;
    group.add_voter(3, 10 * SECOND).await.unwrap();
    cluster.say(leader, "three").await.unwrap();
    until("3 has all", || cluster.node(3).tape.entries() == ["one", "two", "three"]).await;
    assert_eq!(cluster.node(3).tape.restored.load(Ordering::Relaxed), 1);

    cluster.stop_all().await;
    for id in 1..=3 {
        cluster.start(id).await;
    }
    cluster.until_all_have("three").await;
    cluster.assert_equal(&["one", "two", "three"]);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_forwards_proposals_to_the_leader() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    let forward = async |id, text: &'static str| {
        cluster.group(id).forward(Bytes::from_static(text.as_bytes()), 5 * SECOND).await
    };
    until("2 knows", || cluster.group(2).leader() == Some(1)).await;
    assert_eq!(forward(2, "through 1").await.unwrap(), Reply::Value("1".into()));
    assert_eq!(forward(1, "itself").await.unwrap(), Reply::Value("2".into()));
    cluster.lead(3).await;
    until("2 knows", || cluster.group(2).leader() == Some(3)).await;
    assert_eq!(forward(2, "through 3").await.unwrap(), Reply::Value("3".into()));
    // A peer that does not lead says so, and proposes nothing.
    let peer = cluster.group(1).peer(2).propose(Bytes::from_static(b"no"), SECOND).await;
    assert!(matches!(peer, Err(ProposeError::NotLeader { leader: Some(3) })), "{peer:?}");
    cluster.until_all_have("through 3").await;
    cluster.assert_equal(&["through 1", "itself", "through 3"]);
    cluster.net.cut_off(2);
    let late = cluster.group(2).forward(Bytes::from_static(b"?"), SECOND / 2).await;
    assert!(matches!(late, Err(ProposeError::Timeout(_))), "{late:?}");
    cluster.stop_all().await;
}
