//! Edits of single lines among three nodes: conflicts, pushes in between, folding, restarts and deletion.

use futures::future::join_all;
use ppsw_control::{
    Plane, client,
    versions::{LineEdit, NewLines, Stamp, TableEdit, VersionError},
};
use ppsw_interface::Cluster as _;
use ppsw_proto::control as pb;

use super::{
    support::{Cluster, start, until},
    versions::{active, push, runs},
};

const MEMBERS: &str = "lists/punting/members";
const TOKENS: &str = "lists/punting/tokens";

async fn add(plane: &Plane, seen: Stamp, path: &str, line: &str) -> Result<(), VersionError> {
    let table = TableEdit {
        path: path.to_owned(),
        keys: vec![line.chars().take(9).collect()],
        lines: vec![LineEdit { before: None, after: Some(line.to_owned()) }],
        ..TableEdit::default()
    };
    let (by, reason) = ("a part".to_owned(), "a test".to_owned());
    plane.edit(NewLines { tables: vec![table], seen, by, reason }).await
}

async fn all_run(cluster: &Cluster, lines: usize) {
    until("all nodes have the members", async || {
        let has = |node| runs(cluster, node).get(MEMBERS).map(|text| text.lines().count());
        (1..=3).all(|node| has(node) == Some(lines)).then_some(())
    })
    .await;
}

async fn changed_paths(cluster: &Cluster) -> Vec<String> {
    let reply = cluster.operator.admin().list_versions(pb::ListVersionsRequest {}).await.unwrap();
    reply.into_inner().versions.unwrap().changes.into_iter().map(|table| table.path).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edits_survive_pushes_folds_and_restarts() {
    let mut cluster = Cluster::start(3).await;
    active(push(&cluster, &[("policy.kdl", "one"), (MEMBERS, "a\n")]).await);
    let planes: Vec<Plane> = cluster.nodes.iter().map(|node| node.plane.clone()).collect();
    until("level 6", async || planes.iter().all(|plane| plane.supports(6)).then_some(())).await;

    // Only edits of the same entry conflict, and none of them is a new generation.
    let lines: Vec<String> = (0..30).map(|n| format!("member-{}", n % 20)).collect();
    let stamps: Vec<Stamp> = planes.iter().map(Plane::stamp).collect();
    let one = |n: usize| add(&planes[n % 3], stamps[n % 3].clone(), MEMBERS, &lines[n]);
    let results = join_all((0..30).map(one)).await;
    let conflicts = results.iter().filter(|it| matches!(it, Err(VersionError::Changed(_))));
    assert_eq!(conflicts.count(), 10, "{results:?}");
    all_run(&cluster, 21).await;
    assert_eq!(planes[0].versions().generation, 1);
    let invalid = add(&planes[0], planes[0].stamp(), MEMBERS, "error").await;
    assert!(matches!(invalid, Err(VersionError::Refused { .. })), "{invalid:?}");

    // A push does not replace them, and does not conflict with an edit that began before it.
    let seen = planes[0].stamp();
    let done = active(push(&cluster, &[("policy.kdl", "two"), (MEMBERS, "x\ny\n")]).await);
    assert_eq!(done.kept, [MEMBERS]);
    add(&planes[0], seen, MEMBERS, "late").await.unwrap();
    all_run(&cluster, 22).await;

    // Node 3 misses a fold, and an edit that is too large for the journal.
    drop(planes);
    cluster.nodes[2].plane.shutdown().await;
    let plane = cluster.nodes[0].plane.clone();
    for n in 0..3 {
        add(&plane, plane.stamp(), MEMBERS, &n.to_string().repeat(100_000)).await.unwrap();
    }
    until("a fold", async || plane.versions().listing.map(drop)).await;
    let data = cluster.dir.path().join("node-3").join("data");
    cluster.nodes[2] = start(&data, cluster.addresses[2]).await;
    all_run(&cluster, 25).await;
    add(&plane, plane.stamp(), MEMBERS, &"z".repeat(200_000)).await.unwrap();
    add(&plane, plane.stamp(), TOKENS, "secret").await.unwrap();
    add(&plane, plane.stamp(), MEMBERS, "last").await.unwrap();
    all_run(&cluster, 27).await;

    // A reset gives the pushed file back. Deleting the list removes its other tables.
    let reset = vec![(MEMBERS.to_owned(), None)];
    let (mut admin, reason) = (cluster.operator.admin(), "a test".to_owned());
    active(client::change(&mut admin, reset, String::new(), reason, true).await);
    all_run(&cluster, 2).await;
    assert_eq!(changed_paths(&cluster).await, [TOKENS]);
    let files = [("policy.kdl".to_owned(), "three".into())].into();
    let version =
        client::NewVersion { files, reason: "gone".into(), force: true, ..Default::default() };
    active(client::push(&mut admin, version).await.map(|pushed| pushed.done));
    assert_eq!(changed_paths(&cluster).await, [""; 0]);

    // A node that starts alone has the edits too.
    add(&plane, plane.stamp(), MEMBERS, "again").await.unwrap();
    until("node 3 has stored the edit", async || {
        let stored = std::fs::read(data.join("blobs/edits")).ok()?;
        stored.windows(5).any(|bytes| bytes == b"again").then_some(())
    })
    .await;
    drop(plane);
    for node in &cluster.nodes {
        node.plane.shutdown().await;
    }
    cluster.nodes[2] = start(&data, cluster.addresses[2]).await;
    cluster.nodes[2].plane.settled().await;
    assert_eq!(runs(&cluster, 3)[MEMBERS], "again\n");
    cluster.stop().await;
}
