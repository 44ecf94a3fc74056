//! Tests with cut connections, nodes that stop at a bad moment, disks that fail, and invalid
//! requests.

use ppsw_proto::raft::{self as wire, raft_client::RaftClient};
use ppsw_smtp_kit::patient;

use super::{
    disk::{Faults, FaultyDisk},
    *,
};
use crate::log::SpaceLimits;

#[tokio::test(flavor = "multi_thread")]
async fn isolated_leader_loses_its_lease_before_another_node_gets_one() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    cluster.say(1, "one").await.unwrap();
    cluster.net.cut_off(1);
    let began = tokio::time::Instant::now();
    let mut lost = None;
    until("another leads", || {
        let holders = cluster.holders();
        assert!(holders.len() <= 1, "{holders:?}");
        if holders.is_empty() {
            lost.get_or_insert_with(|| began.elapsed());
        }
        holders.first().is_some_and(|holder| *holder != 1)
    })
    .await;
    assert!(lost.unwrap() <= Timing::default().election_max, "{lost:?}");
    // It may still believe that it leads, but cannot commit anything.
    let unheard = cluster.group(1).propose(Bytes::from_static(b"unheard"), SECOND).await;
    assert!(unheard.is_err(), "{unheard:?}");
    let leader = cluster.leader().await;
    cluster.say(leader, "two").await.unwrap();
    cluster.net.heal();
    cluster.until_all_have("two").await;
    until("1 follows", || cluster.group(1).leader() == Some(leader)).await;
    cluster.assert_equal(&["one", "two"]);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_knows_when_no_majority_has_space() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    let group = cluster.group(1).clone();
    let low = SpaceLimits { bytes: u64::MAX, inodes: 0 };
    until("space is known", || group.headroom() > 0).await;
    cluster.node(2).log.limit_space(low);
    // One low disk does not matter, whichever node has it. The leader learns of it although nothing
    // is proposed.
    tokio::time::sleep(SECOND).await;
    assert!(group.headroom() > 0);
    cluster.node(1).log.limit_space(low);
    until("two are low", || group.headroom() == 0).await;
    // Entries that free space are still accepted.
    cluster.say(1, "an outcome").await.unwrap();
    cluster.node(2).log.limit_space(SpaceLimits::default());
    until("only one is low", || group.headroom() > 0).await;
    // A node that is silent has no headroom.
    cluster.stop(3).await;
    until("one is low, one is down", || group.headroom() == 0).await;
    cluster.node(1).log.limit_space(SpaceLimits::default());
    until("one is down", || group.headroom() > 0).await;
    drop(group);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_that_receives_no_answers_is_replaced() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    cluster.say(1, "one").await.unwrap();
    // Its heartbeats arrive, but it receives no answers. Without a countermeasure, the others would
    // follow it for ever.
    cluster.net.deafen(1);
    until("another leads", || cluster.holders().iter().any(|holder| *holder != 1)).await;
    let leader = cluster.leader().await;
    cluster.say(leader, "two").await.unwrap();
    cluster.net.heal();
    cluster.until_all_have("two").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn running_replica_installs_a_later_checkpoint() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    cluster.say(1, "one").await.unwrap();
    cluster.until_all_have("one").await;
    cluster.net.cut_off(3);
    for n in 0..50 {
        cluster.say(1, &format!("while away {n}")).await.unwrap();
    }
    // A leader keeps what it is sending until an attempt has failed. A follower purges at once.
    cluster.group(2).checkpoint().await.unwrap();
    until("2 has purged", || cluster.group(2).status().purged_index.is_some()).await;
    cluster.lead(2).await;
    cluster.say(2, "after").await.unwrap();
    assert!(!cluster.node(3).tape.has("while away 0"));
    cluster.net.heal();
    cluster.until_all_have("after").await;
    assert_eq!(cluster.node(3).tape.restored.load(Ordering::Relaxed), 1);
    assert_eq!(cluster.node(3).tape.entries(), cluster.node(2).tape.entries());
    cluster.say(2, "end").await.unwrap();
    cluster.until_all_have("end").await;

    // The replica also starts again from this checkpoint.
    cluster.stop(3).await;
    cluster.start(3).await;
    cluster.until_all_have("end").await;
    assert_eq!(cluster.node(3).tape.entries(), cluster.node(2).tape.entries());
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_to_a_node_that_has_just_died_is_aborted() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    cluster.say(1, "one").await.unwrap();
    cluster.until_all_have("one").await;
    until("2 is fit", || cluster.group(1).transfer_is_possible(2)).await;
    until("3 is fit", || cluster.group(1).transfer_is_possible(3)).await;
    cluster.net.cut_off(2);
    let began = tokio::time::Instant::now();
    let moved = cluster.group(1).transfer(2, 10 * SECOND).await;
    assert!(matches!(moved, Err(ChangeError::Unfit { node: 2, .. })), "{moved:?}");
    // An election timeout, doubled for a busy machine.
    assert!(began.elapsed() < patient(2 * SECOND), "{:?}", began.elapsed());
    let leader = cluster.leader().await;
    cluster.say(leader, "two").await.unwrap();

    // A node that has been silent for a while is not even asked, and the leader keeps its lease.
    let asked = cluster.group(leader).transfer(2, SECOND).await;
    assert!(matches!(asked, Err(ChangeError::Unfit { node: 2, .. })), "{asked:?}");
    assert!(cluster.group(leader).has_lease());
    let other = if leader == 1 { 3 } else { 1 };
    until("the other is fit", || cluster.group(leader).best_successor() == Some(other)).await;
    cluster.net.heal();
    cluster.until_all_have("two").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_transfer_does_not_return_the_lease() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    for id in [2, 3] {
        until("it is fit", || cluster.group(1).transfer_is_possible(id)).await;
    }
    // Cut off both others, so that nobody can take over within the deadline and this leader stays
    // in its term.
    cluster.net.cut_off(1);
    let term = cluster.group(1).status().term;
    let moved = cluster.group(1).transfer(2, Duration::from_millis(100)).await;
    assert!(matches!(moved, Err(ChangeError::NotNow(_))), "{moved:?}");
    assert_eq!(cluster.group(1).status().term, term);
    assert!(cluster.group(1).status().quorum_age_ms.unwrap() < 900);
    assert!(!cluster.group(1).has_lease());
    cluster.net.heal();
    let leader = cluster.leader().await;
    assert!(cluster.group(leader).status().term > term);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_proposals_are_refused_without_harm() {
    let mut cluster = Cluster::of_three().await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    let longest = Bytes::from(vec![b'x'; limits::PROPOSAL_BYTES_MAX]);
    let too_long = Bytes::from(vec![b'x'; limits::PROPOSAL_BYTES_MAX + 1]);
    assert!(matches!(group.propose(too_long, 5 * SECOND).await, Ok(Reply::Refused(_))));
    assert!(matches!(group.propose(longest.clone(), 20 * SECOND).await, Ok(Reply::Value(_))));
    // The status shows an applied entry a moment later.
    let mut found = None;
    for _ in 0..500 {
        let at = group.status().applied_index.unwrap();
        found = group.read(at).await.ok().filter(|entry| *entry == longest);
        if found.is_some() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(found.is_some(), "the longest proposal reads back");
    assert!(matches!(group.propose(longest, 20 * SECOND).await, Ok(Reply::Value(_))));
    // The machine's state is now too long for a checkpoint, so the log is not trimmed.
    cluster.say(leader, "more").await.unwrap();
    group.checkpoint().await.unwrap();
    assert_eq!(group.status().purged_index, None);
    cluster.until_all_have("more").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn misdirected_requests_are_refused_and_a_restarted_replica_does_not_vote() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    cluster.stop(3).await;
    cluster.start(3).await;
    let address = format!("http://{}", cluster.node(3).address);
    let mut client = RaftClient::connect(address).await.unwrap();
    let mut ask = async |target: wire::Target| {
        let vote = wire::Ballot { term: 1_000, node: 2, committed: false };
        let request = wire::VoteRequest {
            target: Some(target),
            vote: Some(vote),
            last: Some(wire::LogId { term: 999, index: 1_000 }),
            leadership_transfer: false,
            pre_vote: true,
            ends: None,
        };
        client.vote(request).await.map(|reply| reply.into_inner().granted)
    };
    let right = wire::Target { version: 1, node: 3, group: GROUP };
    let code = |answer: Result<bool, tonic::Status>| answer.unwrap_err().code();
    assert_eq!(code(ask(right).await), tonic::Code::Unavailable);
    let wrong_node = wire::Target { node: 2, ..right };
    assert_eq!(code(ask(wrong_node).await), tonic::Code::FailedPrecondition);
    let wrong_version = wire::Target { version: 2, ..right };
    assert_eq!(code(ask(wrong_version).await), tonic::Code::FailedPrecondition);
    let no_group = wire::Target { group: GROUP + 1, ..right };
    assert_eq!(code(ask(no_group).await), tonic::Code::Unavailable);

    // After its probation it answers, and refuses the vote because it hears from its leader.
    tokio::time::sleep(Timing::default().election_max).await;
    assert!(!ask(right).await.unwrap());
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_disk_stops_the_node_but_not_the_group() {
    let mut cluster = Cluster::of_three().await;
    cluster.stop(1).await;
    let faults = Arc::new(Faults::default());
    let disk = Arc::new(FaultyDisk(faults.clone()));
    cluster.nodes[1] = Some(Node::start_on(disk, 1, cluster.dir.path(), &cluster.net).await);
    cluster.lead(1).await;
    cluster.say(1, "one").await.unwrap();
    faults.dead.store(true, Ordering::Relaxed);
    // The followers may commit this without the leader's disk, but the leader does not live to
    // learn of it.
    let _ = cluster.say(1, "two").await;
    let why = tokio::time::timeout(5 * SECOND, cluster.node(1).groups.failed()).await.unwrap();
    assert!(why.contains("the medium is gone"), "{why}");
    until("no lease", || !cluster.group(1).has_lease()).await;
    until("another leads", || cluster.holders().iter().any(|id| *id != 1)).await;
    let leader = cluster.leader().await;
    cluster.say(leader, "three").await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn dead_node_does_not_pin_the_leaders_log() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    cluster.say(1, "one").await.unwrap();
    cluster.until_all_have("one").await;
    for quiet in [false, true] {
        // First the node refuses connections. Then the connection swallows everything, and only
        // timeouts notice.
        if quiet {
            cluster.net.cut_off(3);
        } else {
            cluster.stop(3).await;
        }
        let leader = cluster.group(1);
        for round in 0..5 {
            for n in 0..50 {
                cluster.say(1, &format!("{quiet} {round} {n}")).await.unwrap();
            }
            leader.checkpoint().await.unwrap();
            let upto = leader.status().checkpoint_index.unwrap();
            until("the leader has purged", || leader.status().purged_index >= Some(upto)).await;
        }
        until("the leader misses it", || leader.status().heard_ms[&3].is_none_or(|ms| ms > 500))
            .await;
        assert!(leader.status().heard_ms[&2].is_some_and(|ms| ms < 5_000));
        let last = format!("{quiet} 4 49");
        if quiet {
            cluster.net.heal();
        } else {
            cluster.start(3).await;
        }
        cluster.until_all_have(&last).await;
        assert_eq!(cluster.node(3).tape.entries(), cluster.node(1).tape.entries());
    }
    cluster.stop_all().await;
}
