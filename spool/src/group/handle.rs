//! One replica of one group, as the rest of the node uses it.
//!
//! [`Group`] wraps openraft's handle. It proposes entries, reads them back, takes checkpoints, and
//! answers questions about leadership, which has two degrees:
//!
//! - A replica *leads* once it is elected and has applied an entry of its term. It may have been
//!   replaced without knowing it.
//! - It has the *lease* while a majority has answered so recently that no other leader can have been
//!   elected. Only then may it do what must not happen twice, such as completing a delivery.
//!
//! Changes of the voters and of the leader are in `membership.rs` and `transfer.rs`.

use std::{
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant as StdInstant},
};

use bytes::Bytes;
use futures::FutureExt;
use openraft::{
    Instant, RaftMetrics,
    alias::WatchReceiverOf,
    async_runtime::watch::WatchReceiver,
    errors::{ClientWriteError, Fatal, RaftError},
};
use ppsw_base::{Clock, MutexExt as _, NodeId, units::millis};
use ppsw_proto::raft::Ballot;
use tokio::{sync::watch, task::JoinHandle, time::timeout};

use super::{
    ChangeError, Checkpoint, GroupId, GroupStatus, Position, ProposeError, Reply, Timing,
    batches::{BatchError, Batches},
    commit_time::CommitTime,
    lease::{self, Claim, Probation},
    machine::{Adapter, Raft},
    network::{Peer, PeerFactory},
    space::{self, PeerHeadroom},
    stopping::Stopping,
    store::Store,
    types::{Proposal, TypeConfig, position, proposal_of},
};
use crate::{Opaque, limits, log::LogError};

/// Stands in for the term while a replica does not lead. No leader has term 0.
const NOT_LEADING: u64 = 0;

/// One replica of one group. Clones share it.
#[derive(Clone)]
pub struct Group {
    inner: Opaque<Inner>,
}

/// The parts of a replica.
pub(super) struct GroupDeps {
    pub(super) node: NodeId,
    pub(super) id: GroupId,
    pub(super) raft: Raft,
    pub(super) peer_factory: PeerFactory,
    pub(super) store: Store,
    pub(super) adapter: Adapter,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) timing: Timing,
    pub(super) probation: Probation,
    pub(super) peer_headroom: Arc<PeerHeadroom>,
}

struct Inner {
    deps: GroupDeps,
    metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    /// The term in which the machine was told that it leads, or [`NOT_LEADING`].
    led_term: AtomicU64,
    /// The newest term in which this replica began to hand over, or 0 if it never has. A handover
    /// releases the followers from their promise to elect nobody else, so there is no lease for the
    /// rest of that term.
    handover_term: AtomicU64,
    stopping: Stopping,
    /// The vote of a leader that lacks entries which this replica knows to be committed.
    diverged_from: OnceLock<Ballot>,
    /// When this replica last heard from its leader.
    leader_heard_at: Mutex<Option<StdInstant>>,
    commit_time: CommitTime,
    /// Combines concurrent proposals into batches.
    batches: Batches,
    /// Held while the leadership is being transferred to another node.
    transferring: tokio::sync::Mutex<()>,
    /// Held by the checkpoint under way.
    checkpointing: tokio::sync::Mutex<()>,
    /// The task that reports changes of leadership to the machine.
    watcher: Mutex<Option<JoinHandle<()>>>,
    /// The highest index up to which some node wants the log to be freed.
    trim_wanted: watch::Sender<Option<u64>>,
}

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group").field("id", &self.id()).finish_non_exhaustive()
    }
}

impl Group {
    pub(super) fn new(deps: GroupDeps) -> Self {
        let stopping = Stopping::default();
        let inner = Inner {
            metrics: deps.raft.metrics(),
            commit_time: CommitTime::new(deps.clock.instant()),
            batches: Batches::new(deps.raft.clone(), stopping.clone()),
            deps,
            led_term: AtomicU64::new(NOT_LEADING),
            handover_term: AtomicU64::new(0),
            stopping,
            diverged_from: OnceLock::new(),
            leader_heard_at: Mutex::default(),
            transferring: tokio::sync::Mutex::default(),
            checkpointing: tokio::sync::Mutex::default(),
            watcher: Mutex::default(),
            trim_wanted: watch::Sender::default(),
        };
        Self { inner: Opaque::new(inner) }
    }

    #[must_use]
    pub fn id(&self) -> GroupId {
        self.inner.deps.id
    }

    /// Proposes an entry and waits until it is applied here. An entry of more than
    /// [`limits::PROPOSAL_BYTES_MAX`] bytes is refused without being written.
    ///
    /// # Errors
    /// See [`ProposeError`]. Only `NotLeader` guarantees that nothing was written.
    pub async fn propose(&self, payload: Bytes, deadline: Duration) -> Result<Reply, ProposeError> {
        // The box keeps builds short. It hides openraft's many types from callers, where rustc
        // would visit them all to prove that the caller's future is `Send`.
        self.propose_within(payload, Duration::ZERO, deadline).boxed().await
    }

    /// Like `propose`, for an entry that no client waits for. It may wait up to `max_delay` to
    /// share a batch with others.
    ///
    /// # Errors
    /// See `propose`.
    pub async fn propose_within(
        &self,
        payload: Bytes,
        max_delay: Duration,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        self.submit(Proposal::new(&payload), max_delay, deadline).await
    }

    /// Like `propose_within`, for an entry that is in the form of the log already.
    pub(crate) async fn submit(
        &self,
        proposal: Proposal,
        max_delay: Duration,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        if proposal.payload_len() > limits::PROPOSAL_BYTES_MAX {
            return Ok(Reply::Refused(format!(
                "an entry of {} bytes; at most {} are taken",
                proposal.payload_len(),
                limits::PROPOSAL_BYTES_MAX
            )));
        }

        let clock = &self.inner.deps.clock;
        let began = clock.instant();
        match timeout(deadline, self.inner.batches.propose(proposal, max_delay)).await {
            Ok(Ok(reply)) => {
                let took = clock.instant().saturating_duration_since(began);
                // Waiting for a batch says nothing about the speed of the group.
                if max_delay.is_zero() {
                    metrics::histogram!("ppsw_raft_commit_seconds").record(took.as_secs_f64());
                    self.inner.commit_time.record(clock.instant(), took);
                }
                Ok(reply)
            }
            Ok(Err(BatchError::Write(error))) => {
                let after = clock.instant().saturating_duration_since(began);
                Err(propose_error(RaftError::APIError(error), after))
            }
            Ok(Err(BatchError::Stopped(why))) => Err(ProposeError::Stopped(why)),
            Err(_) => {
                self.inner.commit_time.record(clock.instant(), deadline);
                Err(ProposeError::Timeout(deadline))
            }
        }
    }

    /// Number of batches in which proposals were sent.
    #[cfg(test)]
    pub(super) fn batches(&self) -> u64 {
        self.inner.batches.count()
    }

    /// How long recent proposals of this node took to be committed. Zero if there was none for ten
    /// seconds.
    #[must_use]
    pub fn commit_time(&self) -> Duration {
        self.inner.commit_time.average(self.inner.deps.clock.instant())
    }

    /// Proposes an entry through the leader that this replica knows, which may be itself. Only for
    /// entries that may be proposed twice without harm.
    ///
    /// # Errors
    /// See `propose`. `NotLeader` also if no leader is known.
    pub async fn forward(&self, payload: Bytes, deadline: Duration) -> Result<Reply, ProposeError> {
        match self.leader() {
            Some(leader) if leader != self.node() => {
                let peer = self.peer(leader);
                let answer = timeout(deadline, peer.propose(payload, deadline)).await;
                answer.unwrap_or(Err(ProposeError::Timeout(deadline)))
            }
            _ => self.propose(payload, deadline).await,
        }
    }

    /// The leader known to this replica.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.inner.metrics.borrow_watched().current_leader
    }

    /// Whether this replica leads, has applied an entry of its term, is not handing over, and a
    /// majority has answered it less than one lease ago. This must be cheap: it is checked before
    /// each delivery attempt, and before the final dot that completes an SMTP transaction.
    #[must_use]
    pub fn has_lease(&self) -> bool {
        self.has_lease_extended_by(Duration::ZERO)
    }

    /// Whether this replica has the lease, or has waited for its renewal for less than
    /// [`limits::LEASE_GAP_MAX`]. Work may then go on, up to any step that must not be repeated by
    /// another leader.
    #[must_use]
    pub fn expects_lease(&self) -> bool {
        self.has_lease_extended_by(limits::LEASE_GAP_MAX)
    }

    /// Whether this replica would have the lease if that lasted longer by `gap`.
    fn has_lease_extended_by(&self, gap: Duration) -> bool {
        let inner = &self.inner;
        let promises = &inner.deps.peer_factory.promises;
        let claim = Claim {
            led_term: inner.led_term.load(Ordering::Acquire),
            handover_term: inner.handover_term.load(Ordering::Acquire),
        };
        let length = lease::length(inner.deps.timing) + gap;
        // The first four conditions are facts that openraft's metrics do not show: the machine has
        // been told that it leads, the replica is not shutting down, no other leader contradicts
        // its history, and the log can still record the outcome of a delivery. `lease::holds` then
        // checks that it still leads in that term, has begun no handover, and has recent answers
        // from a majority.
        claim.led_term != NOT_LEADING
            && !self.is_stopping()
            && !self.has_diverged()
            && !inner.deps.store.log().has_ended()
            && lease::holds(&inner.metrics.borrow_watched(), claim, promises, length)
    }

    /// Whether this replica leads, perhaps without a majority at the moment.
    #[must_use]
    pub fn leads(&self) -> bool {
        let led_term = self.inner.led_term.load(Ordering::Acquire);
        led_term != NOT_LEADING
            && !self.is_stopping()
            && self.inner.metrics.borrow_watched().current_term == led_term
    }

    /// The age of the newest request that a majority has answered, if this replica leads.
    #[must_use]
    pub fn majority_age(&self) -> Option<Duration> {
        if !self.leads() {
            return None;
        }
        let metrics = self.inner.metrics.borrow_watched();
        let mut voters = metrics.membership_config.voter_ids();
        let is_only_voter = voters.next() == Some(self.node()) && voters.next().is_none();
        if is_only_voter {
            return Some(Duration::ZERO);
        }
        metrics.last_quorum_acked.map(|at| at.elapsed())
    }

    /// Whether the group has a leader with a majority, as far as this replica knows. Without one,
    /// it is unknown which of the last entries are committed.
    #[must_use]
    pub fn is_led(&self) -> bool {
        let silent_for = if self.leads() {
            self.majority_age()
        } else {
            let heard = *self.inner.leader_heard_at.locked();
            heard.map(|at| self.inner.deps.clock.instant().saturating_duration_since(at))
        };
        silent_for.is_some_and(|silent_for| silent_for < limits::LEADER_SILENT_MAX)
    }

    /// Whether a leader lacks entries that this replica knows to be committed. The replica then
    /// refuses all requests, until it is replaced ([`super::Groups::start_afresh`]).
    #[must_use]
    pub fn has_diverged(&self) -> bool {
        self.diverged_from().is_some()
    }

    pub(super) fn diverged_from(&self) -> Option<Ballot> {
        self.inner.diverged_from.get().copied()
    }

    /// Marks this replica as diverged from a leader, and keeps it from campaigning.
    pub(super) fn diverge(&self, leader: Ballot) {
        if self.inner.diverged_from.set(leader).is_ok() {
            self.raft().runtime_config().elect(false);
            tracing::error!(
                group = self.id(),
                leader = leader.node,
                committed = ?self.committed(),
                "the leader lacks committed entries of this replica, which keeps them"
            );
        }
    }

    /// The last entry that this replica knows to be committed.
    #[must_use]
    pub fn committed(&self) -> Option<Position> {
        self.inner.deps.store.log().committed(self.id())
    }

    /// Notes that this replica has heard from its leader.
    pub(super) fn hear_leader(&self) {
        let now = self.inner.deps.clock.instant();
        *self.inner.leader_heard_at.locked() = Some(now);
    }

    /// On the leader: bytes of new mail that a majority of the voters can take before their disks
    /// are low, as they reported within the last two seconds. 0 if no majority has reported, or if
    /// this node's own log is short of space.
    #[must_use]
    pub fn headroom(&self) -> u64 {
        let deps = &self.inner.deps;
        let own_space = deps.store.log().space();
        if own_space.short {
            return 0;
        }

        let now = deps.clock.instant();
        let metrics = self.inner.metrics.borrow_watched();
        // During a change of voters there are two sets of them, and each needs its own majority.
        let configurations = metrics.membership_config.membership().get_joint_config();
        let headrooms = configurations.iter().map(|voters| {
            space::majority_headroom(voters.iter().map(|&node| {
                if node == deps.node {
                    own_space.headroom()
                } else {
                    deps.peer_headroom.headroom(node, now)
                }
            }))
        });
        headrooms.min().unwrap_or(0)
    }

    /// Whether this node's own disk has too little free space for new mail.
    #[must_use]
    pub fn is_low(&self) -> bool {
        self.inner.deps.store.log().space().headroom() == 0
    }

    /// The state of the group for operators.
    #[must_use]
    pub fn status(&self) -> GroupStatus {
        let metrics = self.inner.metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let replication = metrics.replication.as_ref();
        let configurations = membership.get_joint_config();
        let joint = if configurations.len() > 1 { configurations.as_slice() } else { &[] };
        let age = metrics.last_quorum_acked.map(|at| millis(at.elapsed()));
        let heard = metrics.heartbeat.as_ref().into_iter().flatten();
        GroupStatus {
            id: self.id(),
            term: metrics.current_term,
            leader: metrics.current_leader,
            voters: membership.voter_ids().collect(),
            learners: membership.non_write_voter_ids().collect(),
            joint: joint.iter().map(|voters| voters.iter().copied().collect()).collect(),
            last_index: metrics.last_log_index,
            applied_index: metrics.last_applied.as_ref().map(|id| id.index),
            purged_index: metrics.purged.as_ref().map(|id| id.index),
            checkpoint_index: self.inner.deps.adapter.saved_index(),
            matched: replication
                .into_iter()
                .flatten()
                .map(|(node, id)| (*node, id.as_ref().map(|id| id.index)))
                .collect(),
            heard_ms: heard
                .filter(|(node, _)| **node != self.node())
                .map(|(node, at)| (*node, at.as_ref().map(|at| millis(at.elapsed()))))
                .collect(),
            quorum_age_ms: age,
        }
    }

    /// Takes a checkpoint from the machine and saves it durably, if it is later than the last one.
    /// The log is then purged up to it: at once, or as soon as no follower is being sent these
    /// entries.
    ///
    /// # Errors
    /// `Propose(Stopped)`; `NotNow` if it is not saved within [`limits::CHECKPOINT_TAKE_MAX`].
    pub async fn checkpoint(&self) -> Result<(), ChangeError> {
        let _guard = self.inner.checkpointing.lock().await;
        let mut finished = self.inner.deps.adapter.finished_checkpoints();
        let work = async {
            loop {
                let triggered = self.stopping().unless(self.raft().trigger().snapshot()).await;
                let triggered = triggered.unwrap_or(Err(Fatal::Stopped));
                triggered.map_err(|e| ProposeError::Stopped(e.to_string()))?;
                // Ask again: openraft ignores a request while it has not yet noted the end of the
                // previous checkpoint.
                if timeout(limits::CHECKPOINT_ASK_AGAIN, finished.changed()).await.is_ok() {
                    return Ok(());
                }
            }
        };
        timeout(limits::CHECKPOINT_TAKE_MAX, work).await.unwrap_or_else(|_| {
            Err(ChangeError::NotNow(
                "the checkpoint is not saved yet; is the disk slow?".to_owned(),
            ))
        })
    }

    /// Purges a follower's log up to its checkpoint.
    ///
    /// A leader postpones a purge while it sends these entries to another node. If it steps down
    /// meanwhile, openraft does not purge before the next checkpoint, which an idle group never
    /// takes. It does not read the entries again either, even as the leader of a later term.
    pub(crate) fn finish_purge(&self) -> std::io::Result<()> {
        let checkpoint = {
            let metrics = self.inner.metrics.borrow_watched();
            let is_leader = metrics.replication.is_some();
            // A leader may still be sending these entries, so its purges are left to openraft. A
            // follower keeps them until its machine has reached the checkpoint.
            if is_leader || metrics.snapshot > metrics.last_applied {
                return Ok(());
            }
            metrics.snapshot
        };
        let Some(upto) = checkpoint.as_ref().map(position) else { return Ok(()) };
        let store = &self.inner.deps.store;
        // Entries may go only once the checkpoint that replaces them is durable.
        let is_saved = self.inner.deps.adapter.saved_index() >= Some(upto.index);
        // openraft itself replaces a log that does not reach a checkpoint from the leader.
        let is_in_log = store.log().position(self.id(), upto.index) == Some(upto);
        if is_saved && is_in_log { store.purge_upto(upto) } else { Ok(()) }
    }

    /// The highest index up to which some node wants this group's log to be freed.
    #[must_use]
    pub fn trim_wanted(&self) -> watch::Receiver<Option<u64>> {
        self.inner.trim_wanted.subscribe()
    }

    /// Notes that a node wants the log up to `upto` to be freed. Wakes the watchers even if the
    /// index has not changed.
    pub(super) fn want_trim(&self, upto: u64) {
        self.inner.trim_wanted.send_modify(|wanted| *wanted = (*wanted).max(Some(upto)));
    }

    /// Reads one proposal of this group and verifies its checksum. Used for message bodies.
    ///
    /// # Errors
    /// `DamagedEntry` if it is damaged here, and no other node sends it now.
    pub async fn read(&self, index: u64) -> Result<Bytes, LogError> {
        let store = &self.inner.deps.store;
        // With a byte limit of 0, the log still returns one entry.
        let mut read = store.read(index, index + 1, 0).await;
        if matches!(read, Err(LogError::DamagedEntry { .. })) {
            store.try_repair_within(index, limits::REPAIR_BODY_MAX).await?;
            read = store.read(index, index + 1, 0).await;
        }
        let entries = read?;
        let missing = LogError::Missing { group: self.id(), index };
        entries.first().and_then(|entry| proposal_of(&entry.payload)).ok_or(missing)
    }

    /// Position of the last entry in this replica's log.
    #[must_use]
    pub fn last(&self) -> Option<Position> {
        self.inner.deps.store.log().state(self.id()).last
    }

    /// The last checkpoint that was saved; empty if there is none.
    #[must_use]
    pub fn last_checkpoint(&self) -> Checkpoint {
        self.inner.deps.adapter.saved()
    }

    /// Passes all proposals that follow entry `after` to `apply`, including those that are not
    /// committed. Without a leader, a replica does not know which ones are.
    ///
    /// # Errors
    /// Those of the log; `Missing` if any of these entries were purged.
    pub async fn replay(
        &self,
        after: Option<u64>,
        mut apply: impl FnMut(Position, &Bytes) + Send,
    ) -> Result<(), LogError> {
        let store = &self.inner.deps.store;
        let end = self.last().map_or(0, |last| last.index.saturating_add(1));
        let mut next = after.map_or(0, |after| after.saturating_add(1));
        while next < end {
            let read = store.read(next, end, limits::APPEND_BYTES_MAX).await?;
            let Some(last) = read.last() else {
                return Err(LogError::Missing { group: self.id(), index: next });
            };
            next = last.position.index.saturating_add(1);
            for entry in &read {
                if let Some(payload) = proposal_of(&entry.payload) {
                    apply(entry.position, &payload);
                }
            }
        }
        Ok(())
    }

    /// A note to store with a local checkpoint of the machine, which the group needs to use it at
    /// the next start ([`super::Machine::recall`]). The machine's state must contain exactly the
    /// entries up to `at`, and `at` must have been applied. `None` if `at` lies before the last
    /// checkpoint.
    #[must_use]
    pub fn note(&self, at: Position) -> Option<Bytes> {
        self.inner.deps.adapter.note(at)
    }

    pub(super) fn peer(&self, node: NodeId) -> Peer {
        self.inner.deps.peer_factory.peer(node)
    }

    pub(super) fn round_trip(&self, node: NodeId) -> Duration {
        self.inner.deps.peer_factory.links.round_trip(node)
    }

    pub(super) fn store(&self) -> &Store {
        &self.inner.deps.store
    }

    pub(super) fn raft(&self) -> &Raft {
        &self.inner.deps.raft
    }

    pub(super) fn node(&self) -> NodeId {
        self.inner.deps.node
    }

    pub(super) fn timing(&self) -> Timing {
        self.inner.deps.timing
    }

    pub(super) fn transferring(&self) -> &tokio::sync::Mutex<()> {
        &self.inner.transferring
    }

    /// Whether this replica must not vote yet, because it has just restarted and a leader's lease
    /// may still depend on it.
    pub(super) fn is_on_probation(&self) -> bool {
        let deps = &self.inner.deps;
        deps.probation.left(deps.clock.instant()).is_some()
    }

    /// Sets the term in which this replica leads, or 0 if it does not.
    pub(super) fn set_led_term(&self, term: u64) {
        let before = self.inner.led_term.swap(term, Ordering::AcqRel);
        if term == NOT_LEADING && before != NOT_LEADING {
            // A leader receives no heartbeats, so `leader_heard_at` is out of date when it steps
            // down. Without this, `is_led` would be false until the successor's first heartbeat.
            self.hear_leader();
        }
    }

    /// Ends the lease for the rest of a term, because a handover begins.
    pub(super) fn give_up_lease(&self, term: u64) {
        self.inner.handover_term.fetch_max(term, Ordering::AcqRel);
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.inner.stopping.has_begun()
    }

    pub(super) fn stopping(&self) -> &Stopping {
        &self.inner.stopping
    }

    pub(super) fn set_watcher(&self, watcher: JoinHandle<()>) {
        *self.inner.watcher.locked() = Some(watcher);
    }

    /// Stops the replica and keeps its records. When this returns, the machine knows that it does
    /// not lead.
    pub(super) async fn stop(&self) {
        self.inner.stopping.begin();
        self.store().sources().stop();
        // Fails if the replica has failed. Then there is nothing left to stop.
        let _ = self.raft().shutdown().await;
        self.inner.deps.adapter.close().await;
        let watcher = self.inner.watcher.locked().take();
        if let Some(watcher) = watcher {
            // The watcher ends by itself, because openraft has closed what it watches. An error
            // means that the machine has panicked.
            let _ = watcher.await;
        }
    }
}

/// Converts the error with which openraft has answered a proposal `after` this much time.
pub(super) fn propose_error(
    error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
    after: Duration,
) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            ProposeError::NotLeader { leader: forward.leader_id }
        }
        // Another leader's log has replaced the entry here, but it may have been committed
        // elsewhere. The result is unknown, as after a timeout.
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => ProposeError::Timeout(after),
        other => ProposeError::Stopped(other.to_string()),
    }
}
