//! Nodes in this process, and what every test asks of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use jiff::tz::TimeZone;
use ppsw_base::{
    Envelope, PartitionId, Recipient, SystemClock, UnixMs,
    people::{Cause, Entry, Moment},
};
use ppsw_control::{
    CompileError, Compiled, ConfigurationHooks, DiagnosticHooks, DryRun, GracePeriod, Plane,
    PlaneError, PlaneOptions, Unconfigured,
    client::{Credentials, Operator},
    init, join,
    parts::Parts,
    versions::Files,
};
use ppsw_interface::parts::{Deliveries, Hints, HookError, Sessions};
use ppsw_proto::control as pb;
use ppsw_spool::{
    env::SystemDisk,
    group::Timing,
    queue::{Observer, Partition},
};
use tokio::net::TcpStream;

/// Returns the time limit for each step of a test.
pub(crate) fn patience() -> Duration {
    ppsw_smtp_kit::patient(Duration::from_secs(60))
}

#[derive(Default)]
pub(crate) struct Hooks {
    pub(crate) draining: AtomicBool,
    pub(crate) transactions: AtomicUsize,
    pub(crate) attempts: AtomicUsize,
    pub(crate) tables: Arc<Mutex<Option<Tables>>>,
    /// A file with this text is refused here.
    pub(crate) dislikes: Mutex<Option<String>>,
}

/// Files by path: a configuration as far as the control plane sees it. A line is an entry.
#[derive(Clone)]
pub(crate) struct Tables {
    pub(crate) files: BTreeMap<String, String>,
    runs: Arc<Mutex<Option<Self>>>,
}

#[async_trait]
impl Compiled for Tables {
    fn tables(&self) -> Vec<(String, u64)> {
        self.files.iter().map(|(path, text)| (path.clone(), text.lines().count() as u64)).collect()
    }

    fn entries_of(&self, path: &str) -> u64 {
        self.files.get(path).map_or(0, |text| text.lines().count() as u64)
    }

    fn with_table(
        &self,
        path: &str,
        content: &[u8],
        _: &ppsw_base::Review,
    ) -> Result<Arc<dyn Compiled>, CompileError> {
        let (mut new, text) = (self.clone(), String::from_utf8(content.to_vec()).unwrap());
        if text.contains("error") {
            return Err(CompileError::Wrong(vec![format!("{path}: there is an error in it")]));
        }
        new.files.insert(path.to_owned(), text);
        Ok(Arc::new(new))
    }

    fn bytes(&self) -> u64 {
        self.files.values().map(|text| text.len() as u64).sum()
    }

    async fn objections(&self) -> Vec<String> {
        let open = self.files.values().any(|text| text.contains("relay for all"));
        open.then(|| "it relays for everybody".to_owned()).into_iter().collect()
    }

    fn look_up(&self, table: &str, key: &str, _: &str) -> Option<pb::GetReply> {
        let text = self.files.get(table)?;
        let found = text.lines().filter(|line| *line == key);
        let found = found.map(|line| pb::get_reply::Match {
            how: "line".to_owned(),
            key: line.to_owned(),
            ..Default::default()
        });
        Some(pb::GetReply { found: found.collect(), ..Default::default() })
    }

    fn activate(&self) {
        *self.runs.lock().unwrap() = Some(self.clone());
    }

    fn feature_level(&self) -> u32 {
        0
    }

    fn synonyms(&self, name: &str) -> Vec<String> {
        vec![name.to_owned()]
    }

    fn turnover(&self, _: &dyn Compiled, _: &[String], _: Moment) -> Vec<Entry> {
        Vec::new()
    }

    fn removed_passwords(&self, _: &dyn Compiled, _: Cause) -> Vec<String> {
        Vec::new()
    }

    async fn revived_by(&self, _: &dyn Compiled) -> Vec<String> {
        Vec::new()
    }

    fn doubtful_arrivals(&self) -> BTreeSet<u64> {
        BTreeSet::new()
    }

    fn free_withheld_mail(&self, _: u64, _: Option<[&dyn Compiled; 2]>) -> Vec<Entry> {
        Vec::new()
    }

    fn grace_period(&self) -> Option<Duration> {
        None
    }

    fn awaits(&self, _: &str) -> bool {
        false
    }

    fn as_baseline(&self) -> Option<Arc<dyn Compiled>> {
        None
    }

    fn with_edits_of(
        &self,
        _: &dyn Compiled,
        _: &dyn Compiled,
        _: &[String],
    ) -> Option<Arc<dyn Compiled>> {
        None
    }

    fn extra_bytes_of(&self, _: &[&dyn Compiled]) -> u64 {
        0
    }

    fn entries_unlike(&self, _: [&dyn Compiled; 2]) -> u64 {
        0
    }
}

#[async_trait]
impl ppsw_control::HealingHooks for Hooks {
    async fn check_services(&self, _: &[String], _: bool) -> Vec<pb::SelfCheck> {
        Vec::new()
    }

    fn faults(&self) -> Vec<pb::NodeFault> {
        Vec::new()
    }

    fn learn_crashes(&self, _: &pb::CrashNews) {}

    async fn resolve(&self, _: pb::ResolveRequest) -> Option<Bytes> {
        None
    }

    async fn connect(&self, _: &pb::Egress, _: SocketAddr) -> io::Result<(TcpStream, String)> {
        Err(io::ErrorKind::NetworkUnreachable.into())
    }
}

impl Sessions for Hooks {
    fn drain(&self, is_draining: bool) {
        self.draining.store(is_draining, Ordering::SeqCst);
    }

    fn open_transactions(&self) -> usize {
        self.transactions.load(Ordering::SeqCst)
    }
}

impl Hints for Hooks {}

impl Deliveries for Hooks {
    fn attempts_in_flight(&self, _: PartitionId) -> usize {
        self.attempts.load(Ordering::SeqCst)
    }
}

#[async_trait]
impl ConfigurationHooks for Hooks {
    fn personalities(&self) -> Vec<String> {
        vec!["mx".to_owned()]
    }

    async fn compile(&self, files: Files) -> Result<Arc<dyn Compiled>, CompileError> {
        let mut read = BTreeMap::new();
        for (path, hash) in &files.paths {
            let bytes = files.read(hash).map_err(|e| CompileError::Unread(e.to_string()))?;
            let text = String::from_utf8(bytes).unwrap();
            let dislikes = self.dislikes.lock().unwrap();
            if text.contains("error") || dislikes.as_ref().is_some_and(|it| text.contains(it)) {
                return Err(CompileError::Wrong(vec![format!("{path}: there is an error in it")]));
            }
            read.insert(path.clone(), text);
        }
        Ok(Arc::new(Tables { files: read, runs: Arc::clone(&self.tables) }))
    }

    fn running(&self) -> Option<Arc<dyn Compiled>> {
        let running = self.tables.lock().unwrap().clone();
        running.map(|tables| Arc::new(tables) as Arc<dyn Compiled>)
    }

    fn diff(
        &self,
        path: &str,
        before: Option<&[u8]>,
        after: Option<&[u8]>,
        _: usize,
    ) -> pb::FileDiff {
        let lines =
            |text: Option<&[u8]>| text.map_or(0, |t| t.split(|b| *b == b'\n').count() as u64);
        pb::FileDiff {
            path: path.to_owned(),
            added: lines(after).saturating_sub(lines(before)),
            removed: lines(before).saturating_sub(lines(after)),
            ..Default::default()
        }
    }

    fn time_zone(&self) -> TimeZone {
        TimeZone::UTC
    }

    fn unconfigured(&self) -> Unconfigured {
        Unconfigured::default()
    }

    fn open_relays(&self) -> Vec<String> {
        Vec::new()
    }

    fn deferred_relays(&self) -> Vec<String> {
        Vec::new()
    }

    fn allow_open_relay(&self, _: bool) {}

    fn awaits_users(&self) -> bool {
        false
    }

    fn has_soft_bounce_option(&self) -> bool {
        false
    }

    async fn unclear_records(&self) -> Vec<String> {
        Vec::new()
    }

    async fn show_user(&self, _: String) -> Result<String, HookError> {
        Err(HookError::Starting)
    }

    async fn change_user(
        &self,
        _: String,
        _: pb::ChangeUserRequest,
    ) -> Result<pb::ChangeUserReply, HookError> {
        Err(HookError::Starting)
    }

    async fn assess(
        &self,
        _: Arc<dyn Compiled>,
        _: Vec<Partition>,
    ) -> Result<pb::PushImpact, HookError> {
        Err(HookError::Starting)
    }

    fn set_grace(&self, _: Vec<GracePeriod>, _: u64) {}

    fn trim_history(&self, history: Bytes, _: UnixMs) -> Bytes {
        history
    }
}

#[async_trait]
impl DiagnosticHooks for Hooks {
    async fn route(
        &self,
        _: pb::RouteRequest,
        _: Option<Files>,
    ) -> Result<pb::RouteReply, HookError> {
        Err(HookError::Refused("this node has no policy".to_owned()))
    }

    fn trace(&self, _: &pb::TraceRequest) -> Result<BoxStream<'static, pb::TracePage>, HookError> {
        Err(HookError::Refused("this node has no sessions".to_owned()))
    }

    async fn begin_dry_run(
        &self,
        _: pb::SessionOpen,
        _: Option<Files>,
    ) -> Result<Box<dyn DryRun>, HookError> {
        Err(HookError::Refused("this node has no policy".to_owned()))
    }

    fn observer(&self) -> Option<Arc<dyn Observer>> {
        None
    }

    fn reports(&self, _: &str) -> Vec<pb::ReportedSource> {
        Vec::new()
    }

    fn search_mail_log(
        &self,
        _: &pb::MailLogQuery,
    ) -> Result<BoxStream<'static, pb::MailLogPage>, HookError> {
        Err(HookError::Refused("this node has no mail log".to_owned()))
    }
}

pub(crate) struct Node {
    pub(crate) plane: Plane,
    pub(crate) hooks: Arc<Hooks>,
}

pub(crate) struct Cluster {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) operator: Operator,
}

/// Returns a loopback address of its own for each node. A free port of 127.0.0.1 would not do,
/// because an outgoing connection of another test may take it.
pub(crate) fn free_address() -> SocketAddr {
    static GIVEN: AtomicU16 = AtomicU16::new(1);
    let [high, low] = GIVEN.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    // Several test programs may run at once.
    let process = u8::try_from(std::process::id() % 64).unwrap();
    SocketAddr::from(([127, 64 + process, high, low], 2590))
}

pub(crate) async fn start(data: &Path, listen: SocketAddr) -> Node {
    try_start(data, listen).await.unwrap()
}

pub(crate) async fn try_start(data: &Path, listen: SocketAddr) -> Result<Node, PlaneError> {
    let hooks = Arc::new(Hooks::default());
    let options = PlaneOptions {
        peers: Vec::new(),
        name: "ppsw.example".to_owned(),
        location: pb::Location::default(),
        data: data.to_owned(),
        listen,
        http: Some(SocketAddr::from(([127, 0, 0, 1], 2580))),
        timing: Timing::default(),
        takeover_grace: ppsw_spool::limits::TAKEOVER_GRACE,
        drain_notice: Duration::ZERO,
        self_healing: true,
        lend_address: true,
        segment_bytes: 8 << 20,
        cache_bytes: 4 << 20,
    };
    let (disk, clock) = (Arc::new(SystemDisk), Arc::new(SystemClock));
    let plane = Plane::start(options, disk, clock, Arc::clone(&hooks) as _).await?;
    plane.attach(Parts { sessions: hooks.clone(), deliveries: hooks.clone(), ..Parts::default() });
    Ok(Node { plane, hooks })
}

/// Asks until the answer is as wanted.
pub(crate) async fn until<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(answer) = ask().await {
            return answer;
        }
        assert!(begun.elapsed() < patience(), "{what}: not within {:?}", patience());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

impl Cluster {
    /// `init`, then `join` with one token, and all partitions at home with all their voters.
    pub(crate) async fn start(nodes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let addresses: Vec<SocketAddr> = (0..nodes).map(|_| free_address()).collect();
        let data = |node: usize| dir.path().join(format!("node-{node}")).join("data");
        let (admin, viewer) = (dir.path().join("admin"), dir.path().join("viewer"));
        init(&data(1), addresses[0], &admin, &viewer).await.unwrap();
        let mut running = vec![start(&data(1), addresses[0]).await];
        let credentials = Credentials::load(&admin).unwrap();
        let peer = addresses[0].to_string();
        let operator = Operator::connect(&peer, &credentials).await.unwrap();
        let token =
            until("a token", async || operator.create_token(Duration::from_secs(600)).await.ok())
                .await;
        for node in 2..=nodes {
            let address = addresses[node - 1];
            assert_eq!(
                join(&data(node), address, &token, Some(&peer), None).await.unwrap(),
                node as u64
            );
            running.push(start(&data(node), address).await);
        }
        let cluster = Self { dir, addresses, nodes: running, operator };
        cluster.until_home(nodes).await;
        cluster
    }

    pub(crate) async fn status(&self) -> pb::StatusReply {
        self.operator.status().await.unwrap()
    }

    pub(crate) async fn until_home(&self, nodes: usize) {
        let begun = Instant::now();
        until("every partition at home with all its voters", async || {
            let status = self.status().await;
            if begun.elapsed() > patience() - Duration::from_millis(500) {
                eprintln!("{status:#?}");
            }
            let control = status.control.unwrap();
            let home = status
                .partitions
                .iter()
                .all(|p| p.leader == u64::from(p.id) && p.voters.len() == nodes.min(3));
            (status.partitions.len() == nodes && home && control.voters.len() == nodes.min(5))
                .then_some(())
        })
        .await;
    }

    pub(crate) async fn until_state(&self, node: u64, state: &str) {
        until(&format!("node {node} is {state}"), async || {
            let status = self.status().await;
            status
                .nodes
                .iter()
                .any(|n| n.member.as_ref().unwrap().id == node && n.state == state)
                .then_some(())
        })
        .await;
    }

    pub(crate) async fn drain(&self, node: u64, force: bool) -> Result<(), tonic::Status> {
        self.operator.admin().drain(pb::DrainRequest { node, force }).await.map(|_| ())
    }

    pub(crate) async fn undrain(&self, node: u64) {
        self.operator.admin().undrain(pb::UndrainRequest { node }).await.unwrap();
    }

    pub(crate) async fn remove(&self, node: u64, force: bool) -> Result<(), tonic::Status> {
        let reason = "it is old".to_owned();
        let request = pb::RemoveNodeRequest { node, reason, force, give_up_entries: false };
        self.operator.admin().remove_node(request).await.map(|_| ())
    }

    /// Until a node is no member any more, and the others have what they should have.
    pub(crate) async fn until_gone(&self, node: u64) {
        until(&format!("node {node} has left"), async || {
            let status = self.status().await;
            let stays = status.nodes.iter().any(|n| n.member.as_ref().unwrap().id == node);
            let on = |voters: &[u64], learners: &[u64]| {
                voters.contains(&node) || learners.contains(&node)
            };
            let used = status
                .partitions
                .iter()
                .chain(&status.control)
                .any(|g| g.leader == 0 || on(&g.voters, &g.learners));
            (!stays && !used).then_some(())
        })
        .await;
    }

    /// A message that stays in the queue of a node's own partition.
    pub(crate) async fn enqueue(&self, node: u64) -> String {
        let plane = &self.nodes[usize::try_from(node).unwrap() - 1].plane;
        let writer = plane.spool().begin(patience()).await.unwrap();
        let to = Recipient { address: "a@example.org".to_owned(), ..Recipient::default() };
        let envelope = Envelope {
            sender: "spqr1@hermes.cam.ac.uk".to_owned(),
            recipients: vec![to],
            received: UnixMs(1_790_000_000_000),
            ..Envelope::default()
        };
        writer.accept(envelope, patience()).await.unwrap().to_string()
    }

    pub(crate) async fn listed(&self, filter: pb::QueueFilter) -> Vec<pb::QueueItem> {
        let request = pb::QueueRequest { filter: Some(filter), ..<_>::default() };
        let mut pages = self.operator.admin().queue(request).await.unwrap().into_inner();
        let mut items = Vec::new();
        while let Some(page) = pages.message().await.unwrap() {
            assert!(page.silent.is_empty(), "all nodes are up");
            items.extend(page.items);
        }
        items
    }

    pub(crate) async fn stop(self) {
        for node in &self.nodes {
            node.plane.shutdown().await;
        }
    }
}
