//! Tests with replicas on real logs. They talk gRPC over loopback, through proxies that can be cut.

mod batches;
mod cluster;
mod damage;
mod disk;
mod divergence;
mod faults;
mod long_links;
mod membership;
mod old_copy;
mod storage;
mod traps_checkpoint;
mod traps_dead_peer;
mod traps_late;
mod traps_transfer;
mod versions;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::SocketAddr,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use ppsw_base::SystemClock;
use ppsw_smtp_kit::patient;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::watch,
};
use tonic::transport::{Channel, Endpoint, Server};

use super::*;
use crate::{
    env::{Disk, SystemDisk},
    limits,
    log::{Log, Options},
};

const SECOND: Duration = Duration::from_secs(1);

/// A machine that remembers the applied entries and their indexes. Its checkpoints contain all of
/// them, or all but the last.
#[derive(Default)]
struct Tape {
    entries: Mutex<Vec<(u64, Bytes)>>,
    /// Number of last indexes that a checkpoint leaves to replay; 0 for a checkpoint of everything.
    leaves: AtomicU64,
    restored: AtomicUsize,
    /// Whether entries were applied while a checkpoint was taken.
    disturbed: AtomicBool,
    changes: Mutex<Vec<Leadership>>,
    /// The note of a local checkpoint.
    note: Option<Bytes>,
}

impl Tape {
    fn entries(&self) -> Vec<Bytes> {
        self.entries.lock().unwrap().iter().map(|(_, entry)| entry.clone()).collect()
    }

    fn has(&self, text: &str) -> bool {
        self.entries.lock().unwrap().iter().any(|(_, e)| e == text)
    }
}

impl Machine for Tape {
    fn apply(&self, at: Position, payload: &Bytes) -> Reply {
        let mut entries = self.entries.lock().unwrap();
        entries.push((at.index, payload.clone()));
        Reply::Value(entries.len().to_string().into())
    }

    fn checkpoint(&self, applied: Position) -> Checkpoint {
        // Long enough for entries to be applied meanwhile, if they did not have to wait.
        let before = self.entries().len();
        std::thread::sleep(Duration::from_millis(2));
        self.disturbed.fetch_or(self.entries().len() != before, Ordering::Relaxed);
        let upto = applied.index.checked_sub(self.leaves.load(Ordering::Relaxed));
        let entries = self.entries.lock().unwrap();
        let held = entries.iter().filter(|(at, _)| Some(*at) <= upto).map(|(_, e)| e.clone());
        Checkpoint { upto, state: held.collect::<Vec<_>>().join(&b',').into() }
    }

    fn restore(&self, checkpoint: &Checkpoint) {
        let entries = checkpoint.state.split(|b| *b == b',').filter(|e| !e.is_empty());
        let upto = checkpoint.upto.unwrap_or(0);
        *self.entries.lock().unwrap() =
            entries.map(|e| (upto, Bytes::copy_from_slice(e))).collect();
        self.restored.fetch_add(1, Ordering::Relaxed);
    }

    fn recall(&self, fits: &mut dyn FnMut(&Bytes) -> bool) -> bool {
        self.note.as_ref().is_some_and(fits)
    }

    fn leadership(&self, change: Leadership) {
        self.changes.lock().unwrap().push(change);
    }
}

fn open_log_on(disk: Arc<dyn Disk>, dir: &Path) -> Log {
    let (dir, segment_bytes) = (dir.to_owned(), limits::LOG_SEGMENT_BYTES);
    Log::open(disk, Options { dir, segment_bytes, cache_bytes: 1 << 20 }).unwrap()
}

fn open_log(dir: &Path) -> Log {
    open_log_on(Arc::new(SystemDisk), dir)
}

/// The largest number of nodes.
const NODES: NodeId = 5;

/// The connections between the nodes. A node that is cut off neither receives nor sends anything,
/// and no connection is closed.
struct Net {
    wires: BTreeMap<(NodeId, NodeId), String>,
    /// How often each connection was requested.
    dialled: Mutex<BTreeMap<(NodeId, NodeId, bool), usize>>,
    state: watch::Sender<NetState>,
}

#[derive(Default)]
struct NetState {
    /// Addresses of the running nodes.
    nodes: BTreeMap<NodeId, SocketAddr>,
    /// Connections that carry nothing, as (from, to).
    cut: BTreeSet<(NodeId, NodeId)>,
    /// The answers to this node are lost, but its requests arrive.
    deaf: Option<NodeId>,
    /// The requests of this node are lost, but answers to earlier ones arrive.
    mute: Option<NodeId>,
    /// This node is still a member, but its log is gone for good.
    lost: Option<NodeId>,
    /// The time that bytes need in each direction of every connection.
    delay: Duration,
    /// If set, each direction carries this many bytes in every `delay`.
    window: Option<usize>,
}

impl Net {
    #[allow(clippy::disallowed_methods, reason = "a test's own sockets")]
    async fn new() -> Arc<Self> {
        let mut wires = BTreeMap::new();
        let mut listeners = Vec::new();
        for from in 1..=NODES {
            for to in (1..=NODES).filter(|to| *to != from) {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                wires.insert((from, to), format!("http://{}", listener.local_addr().unwrap()));
                listeners.push((from, to, listener));
            }
        }
        let net =
            Arc::new(Self { wires, dialled: Mutex::default(), state: watch::Sender::default() });
        for (from, to, listener) in listeners {
            let net = Arc::downgrade(&net);
            tokio::spawn(async move {
                while let Ok((socket, _)) = listener.accept().await {
                    let Some(net) = net.upgrade() else { return };
                    tokio::spawn(async move { net.carry(from, to, socket).await });
                }
            });
        }
        net
    }

    #[allow(clippy::disallowed_methods, reason = "a test's own sockets")]
    async fn carry(&self, from: NodeId, to: NodeId, mut socket: TcpStream) {
        let mut state = self.state.subscribe();
        let Some(target) = state.borrow().nodes.get(&to).copied() else { return };
        let Ok(mut there) = TcpStream::connect(target).await else { return };
        // As for the real connections: replies are small, and nothing should delay them.
        if there.set_nodelay(true).and_then(|()| socket.set_nodelay(true)).is_err() {
            return;
        }
        let runs = |state: &NetState| state.nodes.get(&to) == Some(&target);
        let is_cut = |state: &NetState| state.cut.contains(&(from, to));
        tokio::select! {
            biased;
            _ = state.wait_for(|state| is_cut(state) || !runs(state)) => {}
            _ = self.pump(from, &mut socket, &mut there) => return,
        }
        // Keep the connection open and silent, so that only timeouts notice.
        let _ = state.wait_for(|state| !is_cut(state) || !runs(state)).await;
    }

    async fn pump(&self, from: NodeId, socket: &mut TcpStream, there: &mut TcpStream) {
        let (mut questions, mut asker) = socket.split();
        let (mut answers, mut answerer) = there.split();
        let asked = self.pass(&mut questions, &mut answerer, |state| state.mute == Some(from));
        let answered = self.pass(&mut answers, &mut asker, |state| state.deaf == Some(from));
        let _ = tokio::try_join!(asked, answered);
    }

    /// Copies one direction of a connection, except while it is `blocked`.
    async fn pass(
        &self,
        from: &mut ReadHalf<'_>,
        to: &mut WriteHalf<'_>,
        blocked: impl Fn(&NetState) -> bool,
    ) -> std::io::Result<()> {
        let (send, mut under_way) = tokio::sync::mpsc::unbounded_channel();
        let read = async move {
            let mut buffer = vec![0; 64 * 1024];
            loop {
                let (delay, window) = self.distance();
                let room = window.unwrap_or(usize::MAX).min(buffer.len());
                let bytes = from.read(&mut buffer[..room]).await?;
                let due = tokio::time::Instant::now() + self.distance().0;
                if bytes == 0 || send.send((due, buffer[..bytes].to_vec())).is_err() {
                    return std::io::Result::Ok(());
                }
                if let Some(window) = window {
                    tokio::time::sleep(delay.mul_f64(bytes as f64 / window as f64)).await;
                }
            }
        };
        let write = async {
            let mut state = self.state.subscribe();
            while let Some((due, bytes)) = under_way.recv().await {
                if due > tokio::time::Instant::now() {
                    tokio::time::sleep_until(due).await;
                }
                let _ = state.wait_for(|state| !blocked(state)).await;
                to.write_all(&bytes).await?;
            }
            Ok(())
        };
        tokio::try_join!(read, write).map(|_| ())
    }

    fn distance(&self) -> (Duration, Option<usize>) {
        let state = self.state.borrow();
        (state.delay, state.window)
    }

    fn set_round_trip(&self, round_trip: Duration) {
        self.state.send_modify(|state| state.delay = round_trip / 2);
    }

    fn set_address(&self, node: NodeId, address: Option<SocketAddr>) {
        self.state.send_modify(|state| {
            state.nodes.remove(&node);
            state.nodes.extend(address.map(|address| (node, address)));
        });
    }

    /// Cuts the connection on which `from` asks and `to` answers.
    fn cut(&self, from: NodeId, to: NodeId) {
        self.state.send_modify(|state| {
            state.cut.insert((from, to));
        });
    }

    fn cut_off(&self, node: NodeId) {
        for other in 1..=NODES {
            self.cut(node, other);
            self.cut(other, node);
        }
    }

    /// Cuts off what the node receives: the requests of the others, and the answers to its own.
    fn deafen(&self, node: NodeId) {
        for other in 1..=NODES {
            self.cut(other, node);
        }
        self.state.send_modify(|state| state.deaf = Some(node));
    }

    fn mute(&self, node: NodeId) {
        self.state.send_modify(|state| state.mute = Some(node));
    }

    fn heal(&self) {
        self.state.send_modify(|state| {
            state.cut.clear();
            (state.deaf, state.mute) = (None, None);
        });
    }
}

/// The connections of one node: two to each other node.
struct Wires {
    net: Arc<Net>,
    from: NodeId,
    channels: Mutex<HashMap<(NodeId, PeerChannel), Channel>>,
}

impl Dial for Wires {
    fn channel(&self, node: NodeId, which: PeerChannel) -> Option<Channel> {
        let address = self.net.wires.get(&(self.from, node))?.clone();
        *self
            .net
            .dialled
            .lock()
            .unwrap()
            .entry((self.from, node, which == PeerChannel::Bulk))
            .or_default() += 1;
        let mut channels = self.channels.lock().unwrap();
        let channel = channels
            .entry((node, which))
            .or_insert_with(|| Endpoint::from_shared(address).unwrap().connect_lazy());
        Some(channel.clone())
    }

    /// Only those that run: the others count as removed.
    fn nodes(&self) -> Vec<NodeId> {
        self.net.state.borrow().nodes.keys().copied().collect()
    }

    fn is_lost(&self, node: NodeId) -> bool {
        self.net.state.borrow().lost == Some(node)
    }
}

const GROUP: GroupId = 7;

struct Node {
    log: Log,
    groups: Groups,
    group: Group,
    tape: Arc<Tape>,
    address: SocketAddr,
    server: tokio::task::JoinHandle<()>,
}

impl Node {
    async fn start(id: NodeId, dir: &Path, net: &Arc<Net>) -> Self {
        Self::start_on(Arc::new(SystemDisk), id, dir, net).await
    }

    async fn start_on(disk: Arc<dyn Disk>, id: NodeId, dir: &Path, net: &Arc<Net>) -> Self {
        let log = open_log_on(disk, &dir.join(id.to_string()));
        let dial = Arc::new(Wires { net: net.clone(), from: id, channels: Mutex::default() });
        let clock = Arc::new(SystemClock);
        let groups = Groups::new(id, log.clone(), clock, dial, Timing::default());
        let tape = Arc::new(Tape::default());
        let group = groups.open(GROUP, tape.clone()).await.unwrap();
        #[allow(clippy::disallowed_methods, reason = "a test's own socket")]
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        net.set_address(id, Some(address));
        let incoming =
            tonic::transport::server::TcpIncoming::from(listener).with_nodelay(Some(true));
        let service = groups.service();
        let server = tokio::spawn(async move {
            let _ = Server::builder().add_routes(service).serve_with_incoming(incoming).await;
        });
        Self { log, groups, group, tape, address, server }
    }

    async fn stop(self) {
        self.server.abort();
        self.groups.shutdown().await;
    }
}

/// Some nodes, indexed by their numbers.
struct Cluster {
    dir: tempfile::TempDir,
    net: Arc<Net>,
    nodes: [Option<Node>; NODES as usize + 1],
    /// The disks of the logs that are open. Connections keep a log open for a moment after a stop.
    disks: BTreeMap<NodeId, std::sync::Weak<SystemDisk>>,
}

impl Cluster {
    /// Three running nodes that have no group yet.
    async fn new() -> Self {
        let net = Net::new().await;
        let nodes = [const { None }; NODES as usize + 1];
        let mut this =
            Self { dir: tempfile::tempdir().unwrap(), net, nodes, disks: BTreeMap::new() };
        for id in 1..=3 {
            this.start(id).await;
        }
        this
    }

    /// Three voters with a leader.
    async fn of_three() -> Self {
        let this = Self::new().await;
        this.group(1).initialise(&[1, 2, 3]).await.unwrap();
        this.leader().await;
        this
    }

    async fn start(&mut self, id: NodeId) {
        let disk = Arc::new(SystemDisk);
        if let Some(old) = self.disks.insert(id, Arc::downgrade(&disk)) {
            until("the log is closed", || old.strong_count() == 0).await;
        }
        self.nodes[id as usize] = Some(Node::start_on(disk, id, self.dir.path(), &self.net).await);
    }

    async fn stop(&mut self, id: NodeId) {
        self.net.set_address(id, None);
        self.nodes[id as usize].take().unwrap().stop().await;
    }

    async fn stop_all(&mut self) {
        for id in 1..=NODES {
            if self.nodes[id as usize].is_some() {
                self.stop(id).await;
            }
        }
    }

    fn node(&self, id: NodeId) -> &Node {
        self.nodes[id as usize].as_ref().unwrap()
    }

    fn group(&self, id: NodeId) -> &Group {
        &self.node(id).group
    }

    /// The nodes that hold the lease now.
    fn holders(&self) -> Vec<NodeId> {
        let holds = |id: &NodeId| {
            self.nodes[*id as usize].as_ref().is_some_and(|node| node.group.has_lease())
        };
        (1..=NODES).filter(holds).collect()
    }

    async fn leader(&self) -> NodeId {
        until("a leader", || !self.holders().is_empty()).await;
        self.holders()[0]
    }

    /// Makes this node the leader.
    async fn lead(&self, id: NodeId) {
        let leader = self.leader().await;
        if leader != id {
            until("it is fit", || self.group(leader).transfer_is_possible(id)).await;
            self.group(leader).transfer(id, 5 * SECOND).await.unwrap();
        }
        until("it leads", || self.group(id).has_lease()).await;
    }

    async fn say(&self, id: NodeId, text: &str) -> Result<Reply, ProposeError> {
        say(self.group(id), text).await
    }

    async fn until_all_have(&self, text: &str) {
        for node in self.nodes.iter().flatten() {
            until("all have it", || node.tape.has(text)).await;
        }
    }

    /// Checks that all replicas have applied the same entries.
    fn assert_equal(&self, expected: &[&str]) {
        for node in self.nodes.iter().flatten() {
            assert_eq!(node.tape.entries(), expected);
        }
    }
}

async fn say(group: &Group, text: &str) -> Result<Reply, ProposeError> {
    group.propose(Bytes::copy_from_slice(text.as_bytes()), 5 * SECOND).await
}

async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let limit = patient(20 * SECOND);
    for _ in 0..limit.as_millis() / 10 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("after {limit:?} still not: {what}");
}
