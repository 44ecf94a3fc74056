//! If the chosen successor cannot take over, the group must soon have a leader again. Also measures
//! what a transfer costs.

use ppsw_smtp_kit::patient;
use tokio::time::Instant;

use super::{
    disk::{Faults, FaultyDisk},
    *,
};

/// Three voters. Node 1 leads, and the disk of node 2 can be made slow.
async fn with_slow_disk() -> (Cluster, Arc<Faults>) {
    let mut cluster = Cluster::of_three().await;
    cluster.stop(2).await;
    let faults = Arc::new(Faults::default());
    let disk = Arc::new(FaultyDisk(faults.clone()));
    cluster.nodes[2] = Some(Node::start_on(disk, 2, cluster.dir.path(), &cluster.net).await);
    cluster.lead(1).await;
    for id in [2, 3] {
        until("it is fit", || cluster.group(1).transfer_is_possible(id)).await;
    }
    (cluster, faults)
}

/// Proposes to the current leader until `ends` is set, and returns the time of each commit.
fn talk(cluster: &Cluster, ends: &Arc<AtomicBool>) -> tokio::task::JoinHandle<Vec<Instant>> {
    let groups: Vec<Group> =
        cluster.nodes.iter().flatten().map(|node| node.group.clone()).collect();
    let ends = ends.clone();
    tokio::spawn(async move {
        let mut commits = Vec::new();
        while !ends.load(Ordering::Relaxed) {
            let Some(leader) = groups.iter().find(|group| group.leads()) else {
                tokio::time::sleep(Duration::from_millis(1)).await;
                continue;
            };
            if say(leader, "x").await.is_ok() {
                commits.push(Instant::now());
            } else {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        commits
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn transfer_to_a_node_with_a_slow_disk_leaves_the_group_with_a_leader() {
    for (load, sync_ms) in [(false, 1_000), (true, 500)] {
        let (mut cluster, faults) = with_slow_disk().await;
        faults.sync_ms.store(sync_ms, Ordering::Relaxed);
        let ends = Arc::new(AtomicBool::new(!load));
        let talkers: Vec<_> = (0..4).map(|_| talk(&cluster, &ends)).collect();
        if load {
            tokio::time::sleep(Duration::from_millis(700)).await;
        }
        let began = Instant::now();
        let moved = cluster.group(1).transfer(2, patient(10 * SECOND)).await;
        let answered = began.elapsed();
        let mut leader = None;
        until("somebody leads", || {
            leader = cluster.holders().first().copied();
            leader.is_some_and(|id| cluster.group(id).leads())
        })
        .await;
        println!("load {load}: node {leader:?} leads {:?} later; {moved:?}", began.elapsed());
        // If the transfer was refused at once, the leader kept its lease. The limits are doubled for a
        // busy machine.
        let refused = matches!(moved, Err(ChangeError::Unfit { .. })) && leader == Some(1);
        assert!(refused || answered < patient(2 * SECOND), "{moved:?} after {answered:?}");
        assert!(began.elapsed() < patient(4 * SECOND), "{:?}", began.elapsed());
        ends.store(true, Ordering::Relaxed);
        for talker in talkers {
            talker.await.unwrap();
        }
        faults.sync_ms.store(0, Ordering::Relaxed);
        let leader = cluster.leader().await;
        cluster.say(leader, "end").await.unwrap();
        cluster.until_all_have("end").await;
        cluster.stop_all().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_whose_disk_hangs_is_no_successor_and_gives_no_lease() {
    let (mut cluster, faults) = with_slow_disk().await;
    cluster.say(1, "one").await.unwrap();
    cluster.until_all_have("one").await;
    faults.is_hanging.store(true, Ordering::Relaxed);
    cluster.say(1, "two").await.unwrap();
    let refused = cluster.group(1).transfer(2, 10 * SECOND).await;
    assert!(matches!(refused, Err(ChangeError::Unfit { .. })), "{refused:?}");
    let term = cluster.group(1).status().term;
    until("the leader still has its lease", || cluster.group(1).has_lease()).await;
    assert_eq!(cluster.group(1).status().term, term);

    cluster.stop(3).await;
    until("the leader has no majority", || !cluster.group(1).is_led()).await;
    faults.is_hanging.store(false, Ordering::Relaxed);
    let leader = cluster.leader().await;
    cluster.say(leader, "three").await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_transfer_ends_with_an_election() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    cluster.say(1, "one").await.unwrap();
    cluster.until_all_have("one").await;
    until("2 is fit", || cluster.group(1).transfer_is_possible(2)).await;
    cluster.stop(3).await;
    // The successor never hears that it should take over, and there is no other.
    cluster.net.cut(1, 2);
    let began = Instant::now();
    let moved = cluster.group(1).transfer(2, patient(10 * SECOND)).await;
    println!("{moved:?} after {:?}", began.elapsed());
    until("somebody leads", || !cluster.holders().is_empty()).await;
    let took = began.elapsed();
    println!("node {:?} leads after {took:?}", cluster.holders());
    // The length of a lease and a random timeout, doubled for a busy machine.
    assert!(took < patient(4 * SECOND), "{took:?}");
    cluster.net.heal();
    let leader = cluster.leader().await;
    cluster.say(leader, "two").await.unwrap();
    cluster.start(3).await;
    cluster.until_all_have("two").await;
    cluster.stop_all().await;
}

/// Measures the longest pause between commits during a transfer. Run with `--nocapture` to see it.
#[tokio::test(flavor = "multi_thread")]
async fn transfers_under_load_pause_commits_briefly() {
    const TRANSFERS: usize = 30;
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    let ends = Arc::new(AtomicBool::new(false));
    let talkers: Vec<_> = (0..8).map(|_| talk(&cluster, &ends)).collect();
    let mut moves = Vec::new();
    for _ in 0..TRANSFERS {
        let from = cluster.leader().await;
        let to = from % 3 + 1;
        until("it is fit", || cluster.group(from).transfer_is_possible(to)).await;
        let began = Instant::now();
        // On a busy machine, the third node may take over instead.
        let moved = cluster.group(from).transfer(to, 10 * SECOND).await;
        moves.extend(moved.is_ok().then_some(began));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    tokio::time::sleep(Duration::from_millis(100)).await;
    ends.store(true, Ordering::Relaxed);
    let mut commits = Vec::new();
    for talker in talkers {
        commits.extend(talker.await.unwrap());
    }
    commits.sort();
    let pause = |began: &Instant| {
        let after = commits.partition_point(|commit| commit <= began);
        // Only up to the next transfer.
        let ends = moves.iter().find(|next| *next > began).copied().unwrap_or(*began + SECOND);
        let until = commits.partition_point(|commit| *commit <= ends);
        let around = &commits[after.saturating_sub(1)..until];
        around.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(SECOND)
    };
    let mut pauses: Vec<Duration> = moves.iter().map(pause).collect();
    pauses.sort();
    let (least, median, most) = (pauses[0], pauses[pauses.len() / 2], pauses[pauses.len() - 1]);
    println!(
        "{} of {TRANSFERS} transfers, {} commits: longest pause {least:?} min, {median:?} median, {most:?} max",
        pauses.len(),
        commits.len()
    );
    // The goal is 50 ms on an otherwise idle machine. An election takes a second and more.
    assert!(pauses.len() > TRANSFERS / 2 && median < SECOND, "{pauses:?}");
    cluster.stop_all().await;
}
