//! Shares soft state between nodes: state that each node has in memory, outside the replicated
//! logs.
//!
//! Each node broadcasts its changes to a [`Topic`] as numbered updates, and a heartbeat while there
//! are none. Both carry a *stamp*: the node, the topic, the number, and the id of the *run* (a
//! process of the node), which is random and changes with each restart. A node that starts, or that
//! finds a gap in the numbers, fetches a snapshot from the sender and merges it.
//!
//! Older versions ignore the numbers and have no snapshots, but send and read the same updates.

mod peers;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use futures::{TryStreamExt as _, future::join_all};
use ppsw_base::{Clock, MutexExt as _, NodeId, UnixMs};
use ppsw_interface::{Cluster, ClusterError, parts::SoftState};
use ppsw_proto::control as pb;
use ppsw_spool::ticks;
use rand::seq::SliceRandom as _;
use tokio::time::{sleep, timeout};

use super::worker::Worker;
use peers::{Peers, SILENCE_MAX};

/// The number of records that a topic should put into one page of a snapshot.
pub const PAGE_RECORDS: usize = 2_000;

/// The most pages that are accepted in one snapshot. The largest topic has 200.
const PAGES_MAX: usize = 1_000;

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Pause between two snapshots of a topic that a node serves. All others ask a node that has
/// restarted, and each snapshot needs memory.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);

const HEARTBEAT_PERIOD: Duration = Duration::from_secs(5);

const _: () = assert!(2 * HEARTBEAT_PERIOD.as_secs() < SILENCE_MAX.as_secs());

/// One kind of soft state. Each topic has its own fields in [`pb::ClientNews`].
pub trait Topic: Send + Sync {
    /// Returns the name on the wire, which never changes.
    fn name(&self) -> &'static str;
    /// Returns the pause between two calls of [`Self::take_update`], at most five seconds.
    fn period(&self) -> Duration;
    /// Returns the changes since the last call, or an empty message.
    fn take_update(&self) -> pb::ClientNews;
    /// Shows the topic its own update, with the stamp under which other nodes get it.
    fn stamped(&self, _update: &pb::ClientNews) {}
    /// Applies an update from another node, and takes this topic's fields out of the message.
    fn learn(&self, update: &mut pb::ClientNews, now: UnixMs);
    /// Returns the whole state, in pages.
    fn snapshot(&self) -> Vec<pb::ClientNews>;
    /// Merges a page of another node's snapshot. Merging it again must change nothing.
    fn merge(&self, page: pb::ClientNews, now: UnixMs);
    /// Returns how many snapshots are enough to catch up. A large topic that can afford to lose
    /// some updates need not ask every node.
    fn snapshots_needed(&self) -> usize {
        usize::MAX
    }
    /// Tells the topic until when, if at all, it may assume that it has missed nothing.
    fn set_current_until(&self, _until: Option<UnixMs>) {}
}

/// Keeps topics in step with the other nodes.
pub struct Broadcast {
    channels: Vec<Channel>,
    node: NodeId,
    /// The random id of this process.
    run: u64,
    clock: Arc<dyn Clock>,
    is_running: AtomicBool,
    /// The thread on which snapshots are built.
    worker: Worker,
}

/// A topic with the state of its exchange.
struct Channel {
    topic: Arc<dyn Topic>,
    /// The number of the last update of this node.
    last_number: AtomicU64,
    peers: Mutex<Peers>,
    /// The last time that this node served a snapshot.
    last_snapshot_at: Mutex<Option<Instant>>,
}

impl Broadcast {
    pub fn new(node: NodeId, clock: Arc<dyn Clock>, topics: Vec<Arc<dyn Topic>>) -> Self {
        let channels = topics.into_iter().map(Channel::new).collect();
        let is_running = AtomicBool::new(false);
        let worker = Worker::new("snapshots");
        Self { channels, node, run: rand::random(), clock, is_running, worker }
    }

    /// Sends updates and catches up. The topics must have loaded what they knew before a restart,
    /// because other nodes rely on snapshots from now on. Never returns.
    pub async fn run(&self, cluster: &dyn Cluster) {
        self.is_running.store(true, Ordering::Release);
        join_all(self.channels.iter().map(|channel| self.share(channel, cluster))).await;
    }

    async fn share(&self, channel: &Channel, cluster: &dyn Cluster) {
        tokio::join!(self.send_updates(channel, cluster), self.catch_up(channel, cluster));
    }

    /// Keeps broadcasting a topic's updates and heartbeats, and notes which nodes answer.
    async fn send_updates(&self, channel: &Channel, cluster: &dyn Cluster) {
        let mut next_heartbeat = self.clock.instant();
        loop {
            let update = channel.topic.take_update();
            let has_update = update != pb::ClientNews::default();
            // An update gets the next number, whereas a heartbeat repeats the last one.
            channel.last_number.fetch_add(has_update.into(), Ordering::AcqRel);
            let update = self.with_stamp(channel, update);
            channel.topic.stamped(&update);

            if (has_update || self.clock.instant() >= next_heartbeat)
                && let Some(members) = cluster.members()
            {
                next_heartbeat = self.clock.instant() + HEARTBEAT_PERIOD;
                let answered = cluster.broadcast(update).await;
                let members = members.iter().filter(|member| member.has_started);
                let others: Vec<NodeId> =
                    members.map(|member| member.id).filter(|id| *id != self.node).collect();
                let now = self.clock.now();
                channel.update_peers(now, |peers| peers.record_broadcast(&others, &answered, now));
            }
            ticks::pause(channel.topic.period()).await;
        }
    }

    /// Keeps fetching snapshots from the nodes whose updates this one has missed.
    async fn catch_up(&self, channel: &Channel, cluster: &dyn Cluster) {
        loop {
            let mut nodes_ahead = channel.peers.locked().nodes_ahead(self.clock.now());
            // Nodes that all ask in the same order would wait for each other.
            nodes_ahead.shuffle(&mut rand::rng());

            let topic = channel.topic.name();
            let mut snapshots_left = channel.topic.snapshots_needed();
            for node in nodes_ahead {
                if snapshots_left == 0 {
                    channel.update_peers(self.clock.now(), |peers| peers.ignore_missing(node));
                    continue;
                }
                match timeout(SNAPSHOT_TIMEOUT, self.fetch_snapshot(channel, cluster, node)).await {
                    Ok(Ok(())) => snapshots_left -= 1,
                    // This is normal while the other node starts, or runs an older version.
                    Ok(Err(error)) => tracing::debug!(node, topic, %error, "no snapshot yet"),
                    Err(_) => tracing::warn!(node, topic, "a snapshot of shared state timed out"),
                }
            }
            sleep(SNAPSHOT_PAUSE).await;
        }
    }

    /// Fetches the snapshot of another node, and merges it.
    async fn fetch_snapshot(
        &self,
        channel: &Channel,
        cluster: &dyn Cluster,
        node: NodeId,
    ) -> Result<(), ClusterError> {
        let mut pages = cluster.snapshot(node, channel.topic.name()).await?;
        let stamp = pages.try_next().await?.and_then(|stamp_page| stamp_page.stamp);
        let stamp = stamp.ok_or_else(|| ClusterError("the snapshot has no stamp".into()))?;
        let now = self.clock.now();
        channel.update_peers(now, |peers| peers.record_stamp(&stamp, false, now));

        for _ in 0..PAGES_MAX {
            let Some(page) = pages.try_next().await? else {
                channel.update_peers(self.clock.now(), |peers| peers.record_snapshot(&stamp));
                return Ok(());
            };
            channel.topic.merge(page, self.clock.now());
        }
        Err(ClusterError(format!("the snapshot has more than {PAGES_MAX} pages")))
    }

    /// Stamps a message with the number of this node's latest update to the topic.
    fn with_stamp(&self, channel: &Channel, update: pb::ClientNews) -> pb::ClientNews {
        let stamp = pb::NewsStamp {
            node: self.node,
            topic: channel.topic.name().to_owned(),
            run: self.run,
            number: channel.last_number.load(Ordering::Acquire),
        };
        pb::ClientNews { stamp: Some(stamp), ..update }
    }

    fn channel(&self, topic: &str) -> Option<&Channel> {
        self.channels.iter().find(|channel| channel.topic.name() == topic)
    }
}

#[async_trait]
impl SoftState for Broadcast {
    fn receive(&self, mut update: pb::ClientNews) {
        // A heartbeat is empty except for its stamp.
        let stamp = update.stamp.take();
        let has_update = update != pb::ClientNews::default();
        update.stamp.clone_from(&stamp);

        let now = self.clock.now();
        for channel in &self.channels {
            channel.topic.learn(&mut update, now);
        }
        if let Some(stamp) = stamp
            && let Some(channel) = self.channel(&stamp.topic)
        {
            channel.update_peers(now, |peers| peers.record_stamp(&stamp, has_update, now));
        }
    }

    async fn snapshot(&self, topic: &str) -> Option<Vec<pb::ClientNews>> {
        let channel = self.channel(topic)?;
        if !self.is_running.load(Ordering::Acquire) {
            return None;
        }
        let is_claimed = channel.claim_snapshot(&*self.clock);
        if !is_claimed {
            return None;
        }

        // The stamp is taken first, so that the pages contain all updates up to its number.
        let stamp_page = self.with_stamp(channel, pb::ClientNews::default());
        let topic = Arc::clone(&channel.topic);
        let pages = self.worker.run(move || topic.snapshot()).await?;
        Some([stamp_page].into_iter().chain(pages).collect())
    }
}

impl Channel {
    fn new(topic: Arc<dyn Topic>) -> Self {
        Self {
            topic,
            last_number: AtomicU64::default(),
            peers: Mutex::default(),
            last_snapshot_at: Mutex::default(),
        }
    }

    /// Notes that a snapshot is served now. Returns false if the previous one was too recent.
    fn claim_snapshot(&self, clock: &dyn Clock) -> bool {
        let mut last_snapshot_at = self.last_snapshot_at.locked();
        let now = clock.instant();
        if last_snapshot_at.is_some_and(|last| now < last + SNAPSHOT_PAUSE) {
            return false;
        }
        *last_snapshot_at = Some(now);
        true
    }

    /// Changes what is known about the other nodes, and tells the topic whether it is up to date.
    fn update_peers(&self, now: UnixMs, change: impl FnOnce(&mut Peers)) {
        let mut peers = self.peers.locked();
        change(&mut peers);
        self.topic.set_current_until(peers.current_until(now));
    }
}
