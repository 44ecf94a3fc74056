//! Tests requests and answers that arrive late.

use ppsw_proto::raft::{self as wire, raft_client::RaftClient};
use tokio::time::Instant;

use super::{
    super::types::{self, PROTOCOL_VERSION},
    disk::{Faults, FaultyDisk},
    *,
};

/// The test plays the leader, node 1, for the replica on node 2.
struct Leader(RaftClient<Channel>);

const TARGET: Option<wire::Target> =
    Some(wire::Target { version: PROTOCOL_VERSION, node: 2, group: GROUP });

fn ballot(term: u64) -> wire::Ballot {
    wire::Ballot { term, node: 1, committed: true }
}

fn id(term: u64, index: u64) -> wire::LogId {
    wire::LogId { term, index }
}

/// Node 2 is a learner, so it never campaigns.
fn membership() -> types::Membership {
    types::Membership::new_with_defaults(vec![BTreeSet::from([1])], [2])
}

impl Leader {
    /// Sends the first entry.
    async fn of(cluster: &Cluster) -> Self {
        let wires = Wires { net: cluster.net.clone(), from: 1, channels: Mutex::default() };
        let mut this = Self(RaftClient::new(wires.channel(2, PeerChannel::Control).unwrap()));
        let payload = types::encode_payload(&openraft::EntryPayload::Membership(membership()));
        this.send(wire::AppendRequest {
            vote: Some(ballot(1)),
            entries: vec![wire::Entry { log_id: Some(id(0, 0)), payload }],
            ..Default::default()
        })
        .await;
        this
    }

    async fn append(
        &mut self,
        term: u64,
        previous: wire::LogId,
        texts: &[&str],
        commit: wire::LogId,
    ) {
        let entries = texts.iter().zip(previous.index + 1..).map(|(text, index)| {
            let proposal = openraft::EntryPayload::Normal(Proposal::new(text.as_bytes()));
            wire::Entry { log_id: Some(id(term, index)), payload: types::encode_payload(&proposal) }
        });
        self.send(wire::AppendRequest {
            vote: Some(ballot(term)),
            previous: Some(previous),
            entries: entries.collect(),
            leader_commit: Some(commit),
            ..Default::default()
        })
        .await;
    }

    async fn send(&mut self, request: wire::AppendRequest) {
        let reply = self.0.heartbeat(wire::AppendRequest { target: TARGET, ..request }).await;
        assert_eq!(reply.unwrap().into_inner().kind(), wire::append_reply::Kind::Matched);
    }

    /// Returns the replica's vote.
    async fn checkpoint(
        &mut self,
        term: u64,
        last: wire::LogId,
        state: &'static str,
    ) -> wire::Ballot {
        let membership = wire::StoredMembership {
            log_id: Some(id(0, 0)),
            membership: Some(types::membership_to_wire(&membership())),
        };
        let checkpoint = Some(wire::StoredCheckpoint {
            version: types::CHECKPOINT_VERSION,
            last: Some(last),
            membership: Some(membership),
            state: state.into(),
            terms: Vec::new(),
        });
        let request =
            wire::CheckpointRequest { target: TARGET, vote: Some(ballot(term)), checkpoint };
        self.0.checkpoint(request).await.unwrap().into_inner().vote.unwrap()
    }
}

/// Leaders of ppswitch 0.4.0 and older send such a request if a replication task stalls while its node
/// is deposed and elected again.
#[tokio::test(flavor = "multi_thread")]
async fn commit_of_a_later_term_does_not_commit_the_entries_of_an_old_request() {
    let mut cluster = Cluster::new().await;
    let mut leader = Leader::of(&cluster).await;
    leader.append(1, id(0, 0), &["kept", "replaced"], id(3, 2)).await;
    // Time enough to apply both entries, if they counted as committed.
    tokio::time::sleep(Duration::from_millis(500)).await;
    leader.append(3, id(1, 1), &["new"], id(3, 2)).await;
    let tape = &cluster.node(2).tape;
    until("two are applied", || tape.entries().len() >= 2).await;
    assert_eq!(tape.entries(), ["kept", "new"]);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoint_that_ends_inside_the_log_keeps_the_later_entries() {
    let mut cluster = Cluster::new().await;
    let mut leader = Leader::of(&cluster).await;
    // The leader missed the answer to this request, and has purged its log since.
    leader.append(2, id(0, 0), &["a", "b", "c", "d"], id(0, 0)).await;
    assert_eq!(leader.checkpoint(2, id(2, 2), "a,b").await, ballot(2));
    let tape = &cluster.node(2).tape;
    until("the checkpoint's entries are applied", || tape.has("b")).await;
    leader.append(2, id(2, 4), &[], id(2, 4)).await;
    until("the entries after it are applied", || tape.has("d")).await;
    leader.append(3, id(2, 4), &["e"], id(3, 5)).await;
    assert_eq!(leader.checkpoint(2, id(2, 2), "a,b").await, ballot(3), "it learns of the new term");
    until("all are applied", || tape.has("e")).await;
    assert_eq!(tape.entries(), ["a", "b", "c", "d", "e"]);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_overrides_the_promise_only_in_the_next_term() {
    let mut cluster = Cluster::new().await;
    let mut leader = Leader::of(&cluster).await;
    for (term, is_granted) in [(4, false), (3, true)] {
        leader.append(2, id(0, 0), &["a"], id(0, 0)).await;
        let request = wire::VoteRequest {
            target: TARGET,
            vote: Some(wire::Ballot { term, node: 3, committed: false }),
            last: Some(id(2, 1)),
            leadership_transfer: true,
            ..Default::default()
        };
        let reply = leader.0.vote(request).await.unwrap().into_inner();
        assert_eq!(reply.granted, is_granted, "term {term}");
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_answer_does_not_renew_the_lease() {
    let mut cluster = Cluster::new().await;
    let mut disks = Vec::new();
    for id in [2, 3] {
        cluster.stop(id).await;
        let faults = Arc::new(Faults::default());
        let disk = Arc::new(FaultyDisk(faults.clone()));
        cluster.nodes[id as usize] =
            Some(Node::start_on(disk, id, cluster.dir.path(), &cluster.net).await);
        disks.push(faults);
    }
    cluster.group(1).initialise(&[1, 2, 3]).await.unwrap();
    cluster.lead(1).await;
    cluster.say(1, "one").await.unwrap();
    cluster.until_all_have("one").await;

    // The first answer commits the entry, and the leader makes a commit notification. The second
    // answer comes after that, although the notification never reaches the follower.
    disks[0].sync_ms.store(800, Ordering::Relaxed);
    disks[1].sync_ms.store(1_000, Ordering::Relaxed);
    let leader = cluster.group(1).clone();
    let before = leader.last();
    let proposal = tokio::spawn(async move { say(&leader, "two").await });
    until("both have it", || [2, 3].iter().all(|id| cluster.group(*id).last() > before)).await;
    cluster.net.mute(1);
    let muted = Instant::now();
    while muted.elapsed() < 3 * SECOND / 2 {
        let silence = muted.elapsed();
        let holds = cluster.group(1).has_lease();
        assert!(!holds || silence < Duration::from_millis(600), "it holds after {silence:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    proposal.abort();
    disks.iter().for_each(|faults| faults.sync_ms.store(0, Ordering::Relaxed));
    cluster.net.heal();
    cluster.stop_all().await;
}
