//! Tests the answers of a replica about its queue, and to new messages, while it has no leader.

use std::sync::Arc;

use super::{
    cluster::{Node, PATIENCE, content, wait},
    *,
};
use crate::limits::{CHUNK_BYTES_MAX, OUTAGE_MAX};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_without_a_leader_lists_all_messages_in_its_log() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let dial = Arc::default();
    let log = |number: usize| dirs[number - 1].path().join("log");
    let kept = dirs[1].path().join("sled");
    let nodes = [
        Node::start_with(1, &log(1), None, &dial).await,
        Node::start_with(2, &log(2), Some(&kept), &dial).await,
        Node::start_with(3, &log(3), None, &dial).await,
    ];
    let leader = &nodes[0];
    leader.partition.group().initialise(&[1, 2, 3]).await.unwrap();
    leader.leads().await;
    let held = leader.accept(2, b"held").await;
    let gone = leader.accept(1, b"gone").await;
    wait(|| nodes[1].partition.len() == 2).await;
    nodes[1].spool.save().await;
    // The local checkpoint may lack these changes.
    leader.partition.hold(held, PATIENCE).await.unwrap();
    leader
        .partition
        .record(outcome(gone, 0, AddressStatus::Delivered, true), PATIENCE)
        .await
        .unwrap();
    let large = content(CHUNK_BYTES_MAX + 9);
    let large_id = leader.accept(1, &large).await;
    let queue = leader.queue();
    wait(|| nodes[1].partition.group().last() == leader.partition.group().last()).await;
    assert!(nodes.iter().all(|node| node.partition.group().is_led()));
    assert!(leader.spool.check(0).is_ok());
    for node in nodes {
        node.stop().await;
    }

    for kept in [Some(&*kept), None] {
        let node = Node::start_with(2, &log(2), kept, &dial).await;
        assert!(node.spool.check(0).is_ok(), "a leader may be elected soon");
        assert_eq!(node.partition.machine().has_recalled(), kept.is_some());
        if kept.is_none() {
            assert!(node.queue().is_empty(), "no entry is known to be committed");
        }
        let copy = node.partition.unconfirmed().await.unwrap();
        let found: Vec<_> = copy.messages().map(|message| QueuedMessage::clone(&message)).collect();
        assert_eq!(found, queue);
        let again = node.partition.unconfirmed().await.unwrap();
        assert!(Arc::ptr_eq(&copy, &again), "the log was read twice");
        let mut body = node.partition.unconfirmed_body(&copy, large_id).unwrap();
        let mut read = Vec::new();
        while let Some(bytes) = body.next().await.unwrap() {
            read.extend_from_slice(&bytes);
        }
        assert_eq!(read[16..], large[..]);
        assert!(!node.partition.group().is_led());
        tokio::time::sleep(OUTAGE_MAX).await;
        let refused = node.spool.check(0);
        assert!(matches!(refused, Err(AcceptError::NoPartition)), "{refused:?}");
        node.spool.reset_outage();
        assert!(node.spool.check(0).is_ok());
        node.stop().await;
    }
}
