//! Damaged entries come from other replicas, and none of them is ever passed on.

#![allow(clippy::disallowed_methods, reason = "a test rots files")]

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
};

use super::*;
use ppsw_proto::raft::read_reply::Kind;

use crate::log::LogError;

/// Damages three bytes where a node's log contains `text`, which must be the only place.
fn rot(cluster: &Cluster, node: NodeId, text: &str) {
    rot_in(&cluster.dir.path().join(node.to_string()), text);
}

/// See [`rot`]. A second call repairs the damage.
pub(super) fn rot_in(dir: &Path, text: &str) {
    let path = dir.join("0000000000000001.seg");
    let mut bytes = fs::read(&path).unwrap();
    // Most of the segment is empty.
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).unwrap());
    let rotten: Vec<u8> =
        text.bytes().enumerate().map(|(at, b)| if at < 3 { b ^ 4 } else { b }).collect();
    let places: Vec<usize> =
        [text.as_bytes(), &rotten].iter().flat_map(|t| find(&bytes, t)).collect();
    assert_eq!(places.len(), 1, "{text} stands at {places:?}");
    let damaged = &mut bytes[places[0]..places[0] + 3];
    damaged.iter_mut().for_each(|byte| *byte ^= 4);
    File::options()
        .write(true)
        .open(&path)
        .unwrap()
        .write_all_at(damaged, places[0] as u64)
        .unwrap();
}

fn find(bytes: &[u8], text: &[u8]) -> Vec<usize> {
    (0..bytes.len() - text.len()).filter(|at| bytes[*at..].starts_with(text)).collect()
}

/// Writes more than a node keeps in memory.
async fn fill(cluster: &Cluster, leader: NodeId) {
    for n in 0..12 {
        let filler = format!("{n}").repeat(200_000 / format!("{n}").len());
        cluster.say(leader, &filler).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn damaged_body_comes_from_another_replica() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    // Otherwise a checkpoint may replace the damaged entry before a copy arrives.
    for node in [1, 2] {
        cluster.node(node).tape.leaves.store(u64::MAX, Ordering::Relaxed);
    }
    cluster.say(1, "the other rotten one").await.unwrap();
    cluster.say(1, "the rotten one").await.unwrap();
    let index = cluster.group(1).status().last_index.unwrap();
    fill(&cluster, 1).await;
    cluster.until_all_have("the rotten one").await;
    rot(&cluster, 1, "the rotten one");
    // The other node is damaged too, in another entry.
    cluster.stop(3).await;
    rot(&cluster, 2, "the other rotten one");
    assert_eq!(cluster.group(1).read(index).await.unwrap(), "the rotten one");
    assert!(cluster.group(1).has_lease());

    // Without another intact copy, the caller has to try again later. Nothing ends.
    rot(&cluster, 1, "the rotten one");
    rot(&cluster, 2, "the rotten one");
    let read = cluster.group(1).read(index).await;
    assert!(matches!(read, Err(LogError::DamagedEntry { .. })), "{read:?}");
    cluster.say(1, "after it").await.unwrap();
    cluster.start(3).await;
    // Nobody reads it: it is repaired in the background.
    for node in [1, 2] {
        let log = &cluster.node(node).log;
        until("it is repaired", || log.damaged_entries().is_empty()).await;
        assert_eq!(
            log.read(GROUP, index..index + 1, 1).unwrap()[0].payload[1..],
            *b"the rotten one"
        );
    }
    cluster.stop_all().await;
}

/// After a power cut, each node has other damage, and one disk is gone. Nobody has applied anything
/// yet, and nobody knows what is committed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn different_damage_everywhere_and_a_lost_disk_lose_nothing() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    let texts: Vec<String> =
        (0..40).map(|n| format!("message {n:02}, {}", "x".repeat(n * 9))).collect();
    for text in &texts {
        cluster.say(1, text).await.unwrap();
    }
    cluster.until_all_have(&texts[39]).await;
    cluster.stop_all().await;
    for (n, text) in texts.iter().enumerate() {
        rot(&cluster, 1 + n as u64 % 2, &text[..12]);
    }
    for id in [1, 2] {
        cluster.start(id).await;
    }
    cluster.until_all_have(&texts[39]).await;
    let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
    cluster.assert_equal(&texts);
    for id in [1, 2] {
        assert_eq!(cluster.node(id).log.damaged_entries(), []);
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_entry_is_repaired_before_it_is_replicated() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    cluster.net.cut_off(3);
    cluster.say(1, "the rotten one").await.unwrap();
    fill(&cluster, 1).await;
    cluster.say(1, "behind it").await.unwrap();
    until("2 has it", || cluster.node(2).tape.has("behind it")).await;
    rot(&cluster, 1, "the rotten one");
    cluster.net.heal();
    cluster.until_all_have("behind it").await;
    assert_eq!(cluster.node(3).tape.entries(), cluster.node(2).tape.entries());
    cluster.stop_all().await;
}

/// The only copy is damaged: the group goes on without this entry, and uses a copy that turns up
/// later.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn entry_that_no_node_has_is_skipped() {
    let mut cluster = Cluster::new().await;
    cluster.group(1).initialise(&[1]).await.unwrap();
    until("1 leads", || cluster.group(1).has_lease()).await;
    for text in ["whole", "the rotten one", "behind it"] {
        cluster.say(1, text).await.unwrap();
    }
    for expected in [&["whole", "behind it"][..], &["whole", "the rotten one", "behind it"]] {
        cluster.stop(1).await;
        rot(&cluster, 1, "the rotten one");
        cluster.start(1).await;
        until("all is applied", || cluster.node(1).tape.has("behind it")).await;
        assert_eq!(cluster.node(1).tape.entries(), expected);
    }
    cluster.stop_all().await;
}

/// The first byte of a proposal in the log. If it is damaged, the entry could be a change of voters.
const KIND: &str = "\u{11}";

/// Makes three voters of which 1 leads, and has the only copy of "the rotten one": 2 has purged it, and
/// 3 is gone.
async fn with_entry_purged_elsewhere() -> Cluster {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    for text in ["whole", "the rotten one", "behind it"] {
        cluster.say(1, text).await.unwrap();
    }
    fill(&cluster, 1).await;
    cluster.until_all_have("behind it").await;
    cluster.group(2).checkpoint().await.unwrap();
    until("2 has purged", || cluster.group(2).status().purged_index.is_some()).await;
    cluster.stop(3).await;
    cluster.group(1).remove_voter(3, patient(10 * SECOND)).await.unwrap();
    cluster
}

/// Adds node 4, and checks that it has got everything from a leader whose log goes on.
async fn assert_new_voter_gets_all(cluster: &mut Cluster) {
    cluster.start(4).await;
    cluster.group(1).add_voter(4, patient(20 * SECOND)).await.unwrap();
    cluster.say(1, "the end").await.unwrap();
    cluster.until_all_have("the end").await;
    assert!(cluster.node(4).tape.has("the rotten one"));
    assert!(cluster.node(4).tape.entries() == cluster.node(1).tape.entries());
    assert_eq!(cluster.node(1).log.damaged_entries(), []);
    cluster.stop_all().await;
}

/// The leader must neither skip the entry nor give up its log, without which the group has no majority.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn checkpoint_replaces_a_damaged_entry_that_the_others_have_purged() {
    for place in [&format!("{KIND}the rotten one"), "the rotten one"] {
        let mut cluster = with_entry_purged_elsewhere().await;
        rot(&cluster, 1, place);
        assert_new_voter_gets_all(&mut cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn leader_waits_for_no_silent_node_if_a_checkpoint_replaces_the_entry() {
    let mut cluster = with_entry_purged_elsewhere().await;
    cluster.start(5).await;
    cluster.net.cut_off(5);
    rot(&cluster, 1, "the rotten one");
    let silent = cluster.nodes[5].take().unwrap();
    assert_new_voter_gets_all(&mut cluster).await;
    silent.stop().await;
}

/// The entry still matters, so the leader waits for the node that has it.
#[tokio::test(flavor = "multi_thread")]
async fn checkpoint_that_ends_before_a_damaged_entry_does_not_replace_it() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    for text in ["whole", "the rotten one"] {
        cluster.say(1, text).await.unwrap();
    }
    let index = cluster.group(1).status().last_index.unwrap();
    fill(&cluster, 1).await;
    cluster.until_all_have("the rotten one").await;
    // The learner's entry is the only one that follows.
    let last = cluster.group(1).status().last_index.unwrap() + 1;
    cluster.node(1).tape.leaves.store(last + 1 - index, Ordering::Relaxed);
    cluster.group(2).checkpoint().await.unwrap();
    until("2 has purged", || cluster.group(2).status().purged_index.is_some()).await;
    cluster.net.cut_off(3);
    rot(&cluster, 1, "the rotten one");
    cluster.start(4).await;
    cluster.group(1).raft().add_learner(4, openraft::EmptyNode {}, false).await.unwrap();
    until("1 has tried a checkpoint", || cluster.group(1).status().checkpoint_index.is_some())
        .await;
    assert!(cluster.group(1).status().checkpoint_index < Some(index));
    assert!(cluster.group(4).status().last_index < Some(index));
    cluster.net.heal();
    cluster.until_all_have("the rotten one").await;
    cluster.stop_all().await;
}

/// openraft reads the first entry of the log, and some others, to find out where the terms begin.
#[tokio::test(flavor = "multi_thread")]
async fn start_needs_no_entry_that_the_local_checkpoint_contains() {
    let mut cluster = Cluster::new().await;
    cluster.group(1).initialise(&[1]).await.unwrap();
    until("1 leads", || cluster.group(1).has_lease()).await;
    cluster.say(1, "whole").await.unwrap();
    cluster.group(1).checkpoint().await.unwrap();
    until("1 has purged", || cluster.group(1).status().purged_index.is_some()).await;
    for text in ["the rotten one", "behind it"] {
        cluster.say(1, text).await.unwrap();
    }
    let note = cluster.group(1).note(cluster.group(1).last().unwrap());
    cluster.stop_all().await;
    until("the log is closed", || cluster.disks[&1].strong_count() == 0).await;
    rot(&cluster, 1, &format!("{KIND}the rotten one"));

    let log = open_log(&cluster.dir.path().join("1"));
    let dial = Arc::new(Wires { net: cluster.net.clone(), from: 1, channels: Mutex::default() });
    let groups = Groups::new(1, log, Arc::new(SystemClock), dial, Timing::default());
    let group = groups.open(GROUP, Arc::new(Tape { note, ..Tape::default() })).await.unwrap();
    until("1 leads again", || group.has_lease()).await;
    say(&group, "the end").await.unwrap();
    groups.shutdown().await;
}

/// Only a leader that has applied its log can remove the lost node.
#[tokio::test(flavor = "multi_thread")]
async fn partition_waits_for_a_silent_node_until_it_is_known_to_be_lost() {
    let mut cluster = Cluster::new().await;
    cluster.group(1).initialise(&[1]).await.unwrap();
    until("1 leads", || cluster.group(1).has_lease()).await;
    for text in ["whole", "the rotten one", "behind it"] {
        cluster.say(1, text).await.unwrap();
    }
    cluster.stop(1).await;
    rot(&cluster, 1, "the rotten one");
    cluster.net.cut_off(3);
    cluster.start(1).await;
    until("1 has reached the damage", || cluster.node(1).tape.has("whole")).await;
    tokio::time::sleep(limits::REPAIR_ANSWER_MAX + 2 * limits::REPAIR_PAUSE).await;
    assert_eq!(cluster.node(1).tape.entries(), ["whole"]);

    cluster.net.state.send_modify(|state| state.lost = Some(3));
    until("1 leads again", || cluster.group(1).has_lease()).await;
    assert_eq!(cluster.node(1).tape.entries(), ["whole", "behind it"]);
    cluster.stop_all().await;
}

const TEXTS: [&str; 3] = ["whole", "the rotten one", "behind it"];

/// Makes three voters with [`TEXTS`], of which 1 leads and 3 is stopped.
async fn with_third_stopped() -> Cluster {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    for text in TEXTS {
        cluster.say(1, text).await.unwrap();
    }
    cluster.until_all_have("behind it").await;
    cluster.stop(3).await;
    cluster
}

async fn purge_all(cluster: &Cluster, node: NodeId) {
    let group = cluster.group(node);
    group.checkpoint().await.unwrap();
    until("it has purged", || group.status().purged_index == group.status().checkpoint_index).await;
}

/// The node that could send the entry may be dead, and the entry may look like a change of voters.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn replica_that_needs_a_purged_entry_gets_a_checkpoint() {
    for place in [&format!("{KIND}the rotten one"), "the rotten one"] {
        let mut cluster = with_third_stopped().await;
        purge_all(&cluster, 1).await;
        cluster.net.cut_off(2);
        rot(&cluster, 3, place);
        cluster.start(3).await;
        until("3 has caught up", || cluster.node(3).tape.has("behind it")).await;
        cluster.lead(3).await;
        assert_eq!(cluster.node(3).tape.entries(), TEXTS);
        until("the entry is purged", || cluster.node(3).groups.damage().is_empty()).await;
        cluster.stop_all().await;
    }
}

/// Every copy is damaged, but the leader has applied the entry before.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn replica_waits_for_a_complete_state_and_still_stores_entries() {
    let mut cluster = with_third_stopped().await;
    fill(&cluster, 1).await;
    cluster.stop(2).await;
    cluster.node(1).tape.leaves.store(u64::MAX, Ordering::Relaxed);
    rot(&cluster, 1, "the rotten one");
    rot(&cluster, 3, "the rotten one");
    cluster.start(3).await;
    let damage = || cluster.node(3).groups.damage().pop().unwrap_or_default();
    until("3 waits", || damage().to_string().ends_with("waits for a checkpoint from node 1")).await;
    until("1 leads", || cluster.group(1).has_lease()).await;
    // openraft's own limit would stop the replica after 1,024 commits.
    for _ in 0..1_500 {
        cluster.say(1, "more").await.unwrap();
    }
    // If it is elected, it serves nothing and hands over.
    while cluster.group(1).transfer(3, 5 * SECOND).await.is_err() {
        until("1 leads", || cluster.group(1).has_lease()).await;
    }
    until("1 leads again", || cluster.group(1).has_lease()).await;
    let changes = cluster.node(3).tape.changes.lock().unwrap().clone();
    assert!(!changes.iter().any(|change| matches!(change, Leadership::Leading { .. })));
    assert_eq!(cluster.node(3).tape.entries(), ["whole"]);

    cluster.node(1).tape.leaves.store(0, Ordering::Relaxed);
    until("3 has caught up", || cluster.node(3).tape.has("more")).await;
    assert!(cluster.node(3).tape.has("the rotten one"));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_with_a_damaged_checksum_is_repaired() {
    const HEADER: u64 = 40;
    let mut cluster = with_third_stopped().await;
    let index = cluster.group(1).status().last_index.unwrap();
    fill(&cluster, 1).await;
    let path = cluster.dir.path().join("1/0000000000000001.seg");
    let payload =
        find(&fs::read(&path).unwrap()[..1 << 20], format!("{KIND}behind it").as_bytes())[0];
    let file = File::options().write(true).open(&path).unwrap();
    file.write_all_at(b"junk", payload as u64 - HEADER).unwrap();
    assert_eq!(cluster.group(1).read(index).await.unwrap(), "behind it");
    assert_eq!(cluster.node(1).groups.damage(), []);
    cluster.stop_all().await;
}

/// The leader has applied the entry, but cannot commit anything without the follower that lacks it.
#[tokio::test(flavor = "multi_thread")]
async fn entry_that_a_follower_needs_depends_on_the_node_with_the_copy() {
    let mut cluster = with_third_stopped().await;
    cluster.say(1, "news for 3").await.unwrap();
    fill(&cluster, 1).await;
    cluster.node(1).tape.leaves.store(u64::MAX, Ordering::Relaxed);
    cluster.net.cut_off(2);
    rot(&cluster, 1, "news for 3");
    // The leader keeps trying to reach 3, and may hold a copy that it read before the damage.
    until("1 has found the damage", || !cluster.node(1).groups.damage().is_empty()).await;
    cluster.start(3).await;
    let damage = || cluster.node(1).groups.damage().pop().unwrap_or_default();
    until("1 depends on 2", || damage().last_hope() == Some(&[2])).await;
    assert!(damage().is_contained && damage().to_string().contains("waits for node 2"));
    cluster.net.heal();
    cluster.until_all_have("news for 3").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn older_nodes_get_only_the_answers_that_they_know() {
    let mut cluster = with_third_stopped().await;
    let position = cluster.group(1).last().unwrap();
    purge_all(&cluster, 1).await;
    for (level, expected) in [(0, Kind::Absent), (8, Kind::Absent), (9, Kind::Checkpoint)] {
        let reply =
            supply::entry(&cluster.node(1).log, GROUP, position, level, || false).await.unwrap();
        assert_eq!(reply.kind(), expected);
    }
    cluster.stop_all().await;
}
