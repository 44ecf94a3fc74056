//! Starts, serves and stops the groups of a node.
//!
//! A node has at most one *replica* of each Raft group. Its replicas share the log, the connections
//! to other nodes, and what is known about those nodes. [`Groups`] owns all that.
//!
//! To start a replica, it restores the state machine from its checkpoints, and gives openraft a
//! [`Store`], an [`Adapter`] and a [`PeerFactory`]. A replica that has voted before begins on
//! *probation*: it stays out of elections while a leader's lease may still depend on it.
//!
//! If the log or any replica fails, [`Groups::failed`] resolves, and the process must end.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use ppsw_base::{Clock, MutexExt as _, NodeId, units::millis};
use ppsw_proto::raft::raft_server::RaftServer;
use prost::Message as _;
use tokio::{sync::watch, task::JoinHandle};

use super::{
    Dial, Group, GroupId, Machine, Timing, TrimError, background,
    damage::{Damage, DamageRegistry},
    dispense::dispense_with,
    ends::LogEnds,
    handle::GroupDeps,
    leadership,
    lease::{self, Probation},
    links::Links,
    machine::{Adapter, Raft},
    network::PeerFactory,
    peers::Peers,
    service::Service,
    sources::{Dispenser, ReplicaParts, Sources},
    space::PeerHeadroom,
    store::Store,
    types,
};
use crate::{
    limits::{self, CATCH_UP_BYTES_PER_SECOND},
    log::{Log, LogError, Succession},
    rate::RateLimit,
};

/// All groups of this node. Clones share them.
#[derive(Clone)]
pub struct Groups {
    inner: Arc<Inner>,
}

struct Inner {
    node: NodeId,
    log: Log,
    clock: Arc<dyn Clock>,
    dial: Arc<dyn Dial>,
    timing: Timing,
    /// Limits the rate at which all lagging replicas together receive what they lack.
    catch_up: Arc<RateLimit>,
    groups: Mutex<BTreeMap<GroupId, Group>>,
    /// Held while a group is opened or closed, so that this happens to one at a time.
    lifecycle_lock: tokio::sync::Mutex<()>,
    /// Held until the disk has answered a probe, so that probes of a hanging disk do not pile up.
    probing: Arc<tokio::sync::Mutex<()>>,
    /// The reason for the first fatal failure, once there is one.
    failure: watch::Sender<Option<String>>,
    /// The free disk space that other nodes have reported.
    peer_headroom: Arc<PeerHeadroom>,
    /// Tracks which nodes do not answer, so that outages can be logged.
    peers: Arc<Peers>,
    /// The round-trip time and traffic of the link to each node.
    links: Arc<Links>,
    /// See [`Groups::abstain`].
    abstains: Arc<AtomicBool>,
    /// How far each node's log is known to be synced. This reveals a disk that was rolled back.
    ends: Arc<LogEnds>,
    damage_registry: Arc<DamageRegistry>,
    /// The maintenance task of all groups. It starts when the first group is opened.
    background: Mutex<Option<JoinHandle<()>>>,
}

/// A handle to the groups that does not keep them alive.
pub(super) struct WeakGroups(Weak<Inner>);

impl WeakGroups {
    pub(super) fn upgrade(&self) -> Option<Groups> {
        self.0.upgrade().map(|inner| Groups { inner })
    }
}

impl Groups {
    /// Prepares the groups of node `node` on `log`. None runs yet.
    #[must_use]
    pub fn new(
        node: NodeId,
        log: Log,
        clock: Arc<dyn Clock>,
        dial: Arc<dyn Dial>,
        timing: Timing,
    ) -> Self {
        let (failure, _) = watch::channel(None);
        let failure_sender = failure.clone();
        log.on_failure(Box::new(move |why| fail(&failure_sender, why)));

        let catch_up = RateLimit::new(clock.clone(), CATCH_UP_BYTES_PER_SECOND);
        let ends = Arc::new(LogEnds::new(node, &log));
        let inner = Inner {
            node,
            log,
            clock,
            dial,
            timing,
            catch_up: Arc::new(catch_up),
            groups: Mutex::default(),
            lifecycle_lock: tokio::sync::Mutex::new(()),
            probing: Arc::default(),
            failure,
            peer_headroom: Arc::default(),
            peers: Arc::default(),
            links: Arc::default(),
            abstains: Arc::default(),
            ends,
            damage_registry: Arc::default(),
            background: Mutex::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Starts this node's replica of a group (idempotent).
    ///
    /// # Errors
    /// Those of the log. After `AwaitsEntry`, try again.
    pub fn open(
        &self,
        id: GroupId,
        machine: Arc<dyn Machine>,
    ) -> BoxFuture<'_, Result<Group, LogError>> {
        // A future is compiled in the crate that polls or boxes it, and this one brings all of
        // openraft along. Without the box, each caller would get its own copy, with the caller's
        // optimisation level.
        Box::pin(self.start_replica(id, machine))
    }

    async fn start_replica(
        &self,
        id: GroupId,
        machine: Arc<dyn Machine>,
    ) -> Result<Group, LogError> {
        let _guard = self.inner.lifecycle_lock.lock().await;
        if let Some(group) = self.get(id) {
            return Ok(group);
        }
        self.start_background();

        let inner = &self.inner;
        let store = self.new_store(id, &machine);
        let probation = Probation::new(store.has_vote(), inner.clock.instant(), inner.timing);
        let adapter = Adapter::new(machine.clone(), store.clone())?;
        let store = store.restored_upto(adapter.applied_index());
        if let Some(awaited) = inner.damage_registry.awaited(id) {
            // An earlier start failed on this damaged entry. Try it first, because openraft would
            // read the whole log again before it failed in the same place.
            store.read_at_start(awaited.index).await?;
        }

        let config = Arc::new(config(id, inner.timing)?);
        let factory = self.peer_factory(&store, &*machine);
        let peer_factory = factory.clone();
        let raft = Raft::build(inner.node, config, factory, store.clone(), adapter.clone())
            .await
            .map_err(|error| self.start_error(id, &error))?;
        let group = Group::new(GroupDeps {
            node: inner.node,
            id,
            raft,
            peer_factory,
            store,
            adapter,
            clock: inner.clock.clone(),
            timing: inner.timing,
            probation,
            peer_headroom: inner.peer_headroom.clone(),
        });
        self.run_with_probation(&group, probation);
        self.watch_leadership(&group, machine);
        self.groups().insert(id, group.clone());
        Ok(group)
    }

    fn new_store(&self, id: GroupId, machine: &Arc<dyn Machine>) -> Store {
        let inner = &self.inner;
        let replica = ReplicaParts {
            node: inner.node,
            dial: inner.dial.clone(),
            machine: machine.clone(),
            dispenser: self.dispenser(id),
        };
        let sources = Sources::new(replica, inner.damage_registry.clone());
        Store::new(inner.log.clone(), id).with_sources(sources)
    }

    /// Starts the task that tells the machine who leads, and reports a failure of the replica.
    fn watch_leadership(&self, group: &Group, machine: Arc<dyn Machine>) {
        let id = group.id();
        let failure = self.inner.failure.clone();
        let watcher = leadership::watch(group.clone(), machine, move |why| {
            fail(&failure, format!("group {id}: {why}"));
        });
        group.set_watcher(watcher);
    }

    fn peer_factory(&self, store: &Store, machine: &dyn Machine) -> PeerFactory {
        let inner = &self.inner;
        PeerFactory {
            dial: inner.dial.clone(),
            store: store.clone(),
            clock: inner.clock.clone(),
            peer_headroom: inner.peer_headroom.clone(),
            peers: inner.peers.clone(),
            links: inner.links.clone(),
            abstains: inner.abstains.clone(),
            catch_up: inner.catch_up.clone(),
            ends: inner.ends.clone(),
            promises: Arc::default(),
            lease: lease::length(inner.timing),
            delays_notifications: machine.may_delay_notifications(),
        }
    }

    /// Finds the cause of an error with which openraft has refused to start a replica.
    fn start_error(&self, id: GroupId, error: &dyn std::fmt::Display) -> LogError {
        let awaited = self.awaited(id);
        if let Some(failure) = self.inner.log.failure() {
            return failure;
        }
        match awaited {
            Some(damage) => LogError::AwaitsEntry(damage.to_string()),
            None => LogError::Disk(format!("group {id} cannot start: {error}")),
        }
    }

    /// A group that runs here.
    #[must_use]
    pub fn get(&self, id: GroupId) -> Option<Group> {
        self.groups().get(&id).cloned()
    }

    /// Asks the leader of a group that runs here to make the entries up to `upto` unnecessary.
    ///
    /// A replica cannot purge entries that queued messages still need, and only the leader can
    /// write those messages again further on in the log. Success means only that the leader has
    /// noted the wish (see [`Group::trim_wanted`]).
    ///
    /// # Errors
    /// The reason why the leader could not be asked.
    pub async fn ask_trim(&self, id: GroupId, upto: u64) -> Result<(), TrimError> {
        let group = self.get(id).ok_or(TrimError::NotRunning(id))?;
        if group.leads() {
            group.want_trim(upto);
            return Ok(());
        }
        let leader = group.leader().filter(|leader| *leader != self.inner.node);
        let leader = leader.ok_or(TrimError::NoLeader(id))?;
        super::network::ask_trim(&*self.inner.dial, leader, id, upto).await
    }

    /// Stops this node's replica of a group and deletes its records.
    ///
    /// # Errors
    /// Those of the log.
    pub async fn close(&self, id: GroupId) -> Result<(), LogError> {
        let _guard = self.inner.lifecycle_lock.lock().await;
        self.stop_replica(id).await;
        Store::written(|done| self.inner.log.forget(id, done)).await
    }

    /// Stops this node's replica of a group, and keeps its records.
    pub async fn suspend(&self, id: GroupId) {
        let _guard = self.inner.lifecycle_lock.lock().await;
        self.stop_replica(id).await;
    }

    async fn stop_replica(&self, id: GroupId) {
        // Not inside the `if let`: the lock must not be held while the group stops.
        let group = self.groups().remove(&id);
        if let Some(group) = group {
            group.stop().await;
        }
        self.inner.damage_registry.forget_group(id);
    }

    /// Copies the records of a group that does not run into a directory beside the log
    /// ([`Log::copy_group`]).
    ///
    /// # Errors
    /// Those of the log.
    pub async fn keep_copy(&self, id: GroupId, extension: String) -> Result<PathBuf, LogError> {
        let store = Store::new(self.inner.log.clone(), id);
        store.blocking(move |log| log.copy_group(id, &extension, &types::blank())).await
    }

    /// Stops a replica that has diverged (it has committed entries that the leader lacks), keeps a
    /// copy of it, and empties it. When it is opened again, it gets the history of the leader.
    /// Returns the directory of the copy.
    ///
    /// # Errors
    /// Those of the log. The replica has stopped, and nothing is lost.
    pub async fn start_afresh(
        &self,
        group: &Group,
        extension: String,
    ) -> Result<PathBuf, LogError> {
        let id = group.id();
        let Some(leader) = group.diverged_from() else {
            return Err(LogError::Misuse(format!("group {id} has not diverged")));
        };
        let _guard = self.inner.lifecycle_lock.lock().await;
        self.stop_replica(id).await;
        let copy_dir = self.keep_copy(id, extension).await?;

        // The emptied replica must keep a vote, or it could vote twice in a term, or be initialised
        // as a new group. It takes the leader's vote unless its own has a later term, so its term
        // never goes back. Erasing the records and saving the vote are one atomic step, so that a
        // crash cannot leave the replica without a vote either.
        let newer_vote =
            group.store().ballot().ok().flatten().filter(|vote| vote.term > leader.term);
        let vote = newer_vote.unwrap_or(leader).encode_to_vec().into();
        let empty =
            Succession { group: id, forgets: true, vote, entries: Vec::new(), checkpoint: None };
        Store::written(|done| self.inner.log.apply_atomically(vec![empty], done)).await?;
        Ok(copy_dir)
    }

    /// Tests whether the log can store entries, by writing and syncing a record. This never returns
    /// while the disk hangs, so the caller sets a time limit.
    pub async fn probe_disk(&self) -> bool {
        let log = &self.inner.log;
        if !log.takes_entries() {
            return false;
        }
        // The guard moves into the log's callback. So even if the caller gives up and drops this
        // future, no further probe is queued until the disk has answered this one.
        let probing = Arc::clone(&self.inner.probing).lock_owned().await;
        log.room().await;
        let written = Store::written(|done| {
            log.probe(Box::new(move |result| {
                drop(probing);
                done(result);
            }));
        });
        written.await.is_ok()
    }

    /// Whether large packets with entries have crossed the link to a peer, in either direction,
    /// since the given time.
    #[must_use]
    pub fn has_carried_since(&self, peer: NodeId, since: std::time::Instant) -> bool {
        self.inner.links.has_carried_since(peer, since)
    }

    /// Notes that entries of this total size have arrived from a peer.
    pub(super) fn note_arrival(&self, peer: NodeId, bytes: usize) {
        self.inner.links.note_arrival(peer, bytes, || self.inner.clock.instant());
    }

    /// Stops or resumes all requests of this node's replicas, so that the others elect new leaders.
    ///
    /// The replicas still vote and store entries. Unlike a transfer, this needs no successor that
    /// has all entries, and it can be taken back.
    pub fn abstain(&self, abstains: bool) {
        self.inner.abstains.store(abstains, Ordering::Relaxed);
    }

    /// The gRPC service that serves the other nodes. Mount it behind a check that the peer is a
    /// node of the cluster.
    #[must_use]
    pub fn service(&self) -> tonic::service::Routes {
        let server = RaftServer::new(Service::new(self.clone()))
            .max_decoding_message_size(limits::RPC_BYTES_MAX)
            .max_encoding_message_size(limits::RPC_BYTES_MAX);
        tonic::service::Routes::new(server)
    }

    /// Resolves when a group or the log has failed for good: the process must end.
    pub async fn failed(&self) -> String {
        let mut failure = self.inner.failure.subscribe();
        let reason = failure.wait_for(Option::is_some).await;
        // The sender lives in `self`, so this cannot fail.
        reason.ok().and_then(|why| why.clone()).unwrap_or_default()
    }

    /// Makes [`Self::failed`] resolve.
    pub fn fail(&self, why: String) {
        fail(&self.inner.failure, why);
    }

    /// Whether the log has failed because it is damaged. Then it must not be used again, unlike
    /// after a failure of the disk.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        matches!(self.inner.log.failure(), Some(LogError::Damaged { .. }))
    }

    /// Returns the damaged entries that were found and are not repaired, by group and index.
    #[must_use]
    pub fn damage(&self) -> Vec<Damage> {
        self.inner.damage_registry.list(&self.inner.log)
    }

    /// Returns the damaged entry without which a replica cannot start or apply anything further.
    pub(super) fn awaited(&self, id: GroupId) -> Option<Damage> {
        self.inner.damage_registry.awaited(id)
    }

    /// Reads the whole log once per `period`, in the background.
    ///
    /// # Errors
    /// See [`Log::start_scrub`].
    pub fn start_scrub(&self, period: Duration) -> Result<(), LogError> {
        self.inner.log.start_scrub(self.inner.clock.clone(), period)
    }

    /// Stops all groups in an orderly way.
    pub async fn shutdown(&self) {
        let background = self.background().take();
        if let Some(background) = background {
            background.abort();
            // Wait for the task to end. An aborted task is expected to return an error.
            let _ = background.await;
        }
        let groups = std::mem::take(&mut *self.groups());
        for group in groups.into_values() {
            group.stop().await;
        }
        self.ends().close();

        // The commit positions would otherwise be written a second later, when the process may
        // already have ended.
        let flushed = Store::written(|done| self.log().probe(done));
        if !matches!(tokio::time::timeout(limits::LOG_CONFIRM_AFTER, flushed).await, Ok(Ok(()))) {
            tracing::warn!("cannot store the commit positions");
        }
        self.store_ends().await;
    }

    /// The node's log.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.inner.log
    }

    pub(super) fn node(&self) -> NodeId {
        self.inner.node
    }

    pub(super) fn dial(&self) -> &dyn Dial {
        &*self.inner.dial
    }

    pub(super) fn ends(&self) -> &LogEnds {
        &self.inner.ends
    }

    /// Stores how far the logs of other nodes have got.
    pub(super) async fn store_ends(&self) {
        let ends = Arc::clone(&self.inner.ends);
        // A log that is run by an external driver must be used on the caller's thread.
        if self.inner.log.is_driven() {
            return ends.store();
        }
        // This fails only when the runtime stops.
        let _ = tokio::task::spawn_blocking(move || ends.store()).await;
    }

    fn downgrade(&self) -> WeakGroups {
        WeakGroups(Arc::downgrade(&self.inner))
    }

    /// Returns the callback with which a store has a damaged entry replaced by a checkpoint.
    fn dispenser(&self, id: GroupId) -> Dispenser {
        let groups = self.downgrade();
        Box::new(move |index| {
            let replica = groups.upgrade().and_then(|groups| groups.get(id));
            Box::pin(dispense_with(replica, index))
        })
    }

    fn start_background(&self) {
        let groups = self.downgrade();
        self.background().get_or_insert_with(|| tokio::spawn(background::run(groups)));
    }

    fn background(&self) -> MutexGuard<'_, Option<JoinHandle<()>>> {
        self.inner.background.locked()
    }

    /// Starts a replica. Unless it is the only voter, it does not campaign before its probation is
    /// over, and then at a random moment, so that replicas that started together do not compete.
    ///
    /// A follower that answers its leader promises to elect nobody else for a while, and the
    /// leader's lease relies on that. After a restart, the replica does not know when it last
    /// answered, so it waits for the whole period. A sole voter has no other leader to protect.
    fn run_with_probation(&self, group: &Group, probation: Probation) {
        let raft = group.raft().clone();
        let left = probation.left(self.inner.clock.instant());
        raft.runtime_config().elect(left.is_none());
        raft.run();
        let Some(left) = left else { return };

        let node = self.inner.node;
        let max_jitter = self.inner.timing.election_min;
        let group = group.clone();
        tokio::spawn(async move {
            let is_only_voter = raft.with_raft_state(move |state| {
                let mut voters = state.membership_state.effective().voter_ids();
                voters.next() == Some(node) && voters.next().is_none()
            });
            if !is_only_voter.await.unwrap_or(false) {
                tokio::time::sleep(left + max_jitter.mul_f64(rand::random())).await;
            }
            // If the replica has diverged in the meantime, its elections must stay disabled.
            raft.runtime_config().elect(!group.has_diverged());
        });
    }

    fn groups(&self) -> MutexGuard<'_, BTreeMap<GroupId, Group>> {
        self.inner.groups.locked()
    }
}

/// Reports a failure. Only the first reason is kept.
fn fail(failure: &watch::Sender<Option<String>>, why: String) {
    failure.send_if_modified(|first_reason| {
        let is_first = first_reason.is_none();
        if is_first {
            *first_reason = Some(why);
        }
        is_first
    });
}

fn config(id: GroupId, timing: Timing) -> Result<openraft::Config, LogError> {
    openraft::Config {
        cluster_name: format!("group-{id}"),
        heartbeat_interval: millis(timing.heartbeat),
        // Heartbeats are always sent, because the lease depends on them (`lease.rs`).
        heartbeat_min_interval: Some(0),
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        enable_pre_vote: Some(true),
        // openraft's documentation forbids this with a volatile state machine.
        enable_leader_restore: Some(false),
        // A leader whose heartbeats arrive, but who receives no answers, would keep its followers
        // from electing another. So without a majority it sends no heartbeats for longer than a
        // lease and the longest election timeout together.
        quorum_loss_probe_interval: Some(3 * millis(timing.election_max)),
        // Checkpoints are taken when the machine can release entries, not after a number of them.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        // Everything that a checkpoint covers may be purged at once.
        max_in_snapshot_log_to_keep: 0,
        replication_lag_threshold: u64::MAX,
        install_snapshot_timeout: 5_000,
        max_payload_entries: 300,
        state_machine_channel_size: Some(limits::UNAPPLIED_COMMITS_MAX),
        // The leader must tolerate a follower that loses entries which it has acknowledged, because
        // `start_afresh` empties a replica that has diverged.
        allow_log_reversion: Some(true),
        ..openraft::Config::default()
    }
    .validate()
    .map_err(|e| LogError::Misuse(format!("timing of group {id}: {e}")))
}
