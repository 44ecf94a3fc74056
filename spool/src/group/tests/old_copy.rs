//! A node with an old copy of its data must stop before it votes or acknowledges anything.

#![allow(clippy::disallowed_methods, reason = "a test copies files")]

use std::fs;

use super::*;
use crate::log::LogError;

pub(super) fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    fs::create_dir_all(to).unwrap();
    for file in fs::read_dir(from).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

/// Starts node 2 with an old copy, which must end it. Returns the error of its log.
async fn refused(cluster: &Cluster) -> LogError {
    let (net, dir) = (cluster.net.clone(), cluster.dir.path().to_owned());
    let log = open_log(&dir.join("2"));
    let dial = Arc::new(Wires { net, from: 2, channels: Mutex::default() });
    let groups = Groups::new(2, log.clone(), Arc::new(SystemClock), dial, Timing::default());
    // Depending on who is faster, the group does not start, or it ends.
    let opened = groups.open(GROUP, Arc::new(Tape::default())).await;
    let why = tokio::time::timeout(20 * SECOND, groups.failed()).await.unwrap();
    assert!(why.contains("old copy"), "{why}");
    assert!(!opened.is_ok_and(|group| group.has_lease()));
    groups.shutdown().await;
    log.failure().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn old_copy_is_detected_and_stays_refused() {
    let mut cluster = Cluster::of_three().await;
    cluster.say(cluster.leader().await, "one").await.unwrap();
    cluster.until_all_have("one").await;
    let (dir, old) = (cluster.dir.path().join("2"), cluster.dir.path().join("old"));
    cluster.stop(2).await;
    copy(&dir, &old);

    // Its own newest data is fine, however often it starts.
    for text in ["two", "three"] {
        cluster.start(2).await;
        cluster.say(cluster.leader().await, text).await.unwrap();
        cluster.until_all_have(text).await;
        cluster.stop(2).await;
    }
    copy(&old, &dir);
    let error = refused(&cluster).await;
    assert!(matches!(error, LogError::OldCopy { node: 1 | 3, .. }), "{error}");
    let options = Options { dir, segment_bytes: limits::LOG_SEGMENT_BYTES, cache_bytes: 0 };
    let again = Log::open(Arc::new(SystemDisk), options).map(drop).unwrap_err();
    assert!(again.to_string().contains("old copy"), "{again}");
    cluster.say(cluster.leader().await, "the others go on").await.unwrap();
    cluster.stop_all().await;
}

/// The power fails everywhere, so what the others know comes from their disks.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn old_copy_is_detected_after_a_restart_of_all_nodes() {
    let mut cluster = Cluster::of_three().await;
    let (dir, old) = (cluster.dir.path().join("2"), cluster.dir.path().join("old"));
    for text in ["one", "two"] {
        // Followers do not talk to each other, and only node 1 will be there to warn.
        cluster.lead(1).await;
        cluster.say(1, text).await.unwrap();
        cluster.until_all_have(text).await;
        cluster.stop_all().await;
        if text == "one" {
            copy(&dir, &old);
        }
        for id in 1..=3 {
            cluster.start(id).await;
        }
        cluster.leader().await;
    }
    cluster.stop_all().await;
    copy(&old, &dir);
    cluster.start(1).await;
    let error = refused(&cluster).await;
    assert!(matches!(error, LogError::OldCopy { node: 1, .. }), "{error}");
    cluster.stop_all().await;
}

/// A snapshot that includes memory brings back a process that has already compared positions with its peers.
#[tokio::test]
async fn process_that_goes_back_in_time_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let log = open_log(dir.path());
    let ends = ends::LogEnds::new(2, &log);
    let write = async || {
        store::Store::written(|done| log.save_vote(GROUP, "vote".into(), done)).await.unwrap();
    };
    let from_node_1 = |yours| ppsw_proto::raft::LogEnds { node: 1, own: None, yours };
    ends.receive(Some(&from_node_1(None))).unwrap();
    write().await;
    let told = ends.for_reply(1).unwrap().own;
    ends.receive(Some(&from_node_1(told))).unwrap();

    // Node 1 has seen one more byte, in a future that this process has forgotten. The log has grown beyond that since.
    let seen = told.map(|told| ppsw_proto::raft::LogEnd { at: told.at + 1, ..told });
    write().await;
    assert_eq!(ends.for_request(1).unwrap().own, told, "node 1 has not been heard since");
    let error = ends.receive(Some(&from_node_1(seen))).unwrap_err();
    assert!(matches!(error, LogError::OldCopy { node: 1, .. }), "{error}");
    assert!(crate::log::is_old_copy(&SystemDisk, dir.path()));
}
