//! The partitions of a node, and the choice of a partition for each new message.
//!
//! A node stores new mail only in a partition that it leads, and only while it has the lease and a
//! majority has disk space. It prefers its home partition.
//!
//! The *headroom* of a partition is the number of bytes of new mail for which a majority has space.
//! An *outage* is a time in which this node has no partition that takes mail and hears from its
//! majority.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use metrics::{describe_counter, describe_gauge};
use ppsw_base::{Clock, MessageId, MutexExt as _, NodeId, PartitionId};
use tokio::{sync::watch, task::AbortHandle};

use super::{
    AcceptError, Checkpoints, EntryVersion, MessageWriter, Observer, Partition,
    checkpoint::{Continued, Loaded},
    entry,
    ids::IdGenerator,
    machine::QueueMachine,
    outage::{self, LastUsable},
    replica::Replica,
    retention,
};
use crate::{
    Opaque,
    group::{Group, Groups, Machine},
    limits::{LEASE_POLL, LOG_FLOOR_BYTES, OUTAGE_MAX, TAKEOVER_GRACE},
    log::LogError,
};

/// Settings of a spool.
pub struct SpoolOptions {
    /// How long messages that may have been in flight wait after an unplanned change of leader.
    pub takeover_grace: Duration,
    /// Local checkpoints of the partitions. Without them, each start replays the whole log.
    pub checkpoints: Option<Checkpoints>,
    /// Records what happens to messages.
    pub observer: Option<Arc<dyn Observer>>,
    /// Returns the highest format of entries that all nodes can read. By default, all nodes are
    /// assumed to run this version of the program.
    pub entry_version: EntryVersion,
    /// Whether this node neither accepts nor delivers messages, even while it leads a partition.
    pub witness: bool,
}

impl Default for SpoolOptions {
    fn default() -> Self {
        Self {
            takeover_grace: TAKEOVER_GRACE,
            checkpoints: None,
            observer: None,
            entry_version: Arc::new(|| entry::VERSION),
            witness: false,
        }
    }
}

/// The spool of this node: the partitions that have a replica here.
#[derive(Clone)]
pub struct Spool {
    inner: Opaque<Arc<Inner>>,
}

pub(super) struct Inner {
    node: NodeId,
    groups: Groups,
    clock: Arc<dyn Clock>,
    takeover_grace: Duration,
    ids: Arc<IdGenerator>,
    /// Counts the changes of leadership in all partitions, which wakes [`Spool::begin`].
    elections: watch::Sender<u64>,
    checkpoints: Option<Checkpoints>,
    observer: Option<Arc<dyn Observer>>,
    entry_version: EntryVersion,
    witness: bool,
    partitions: Mutex<BTreeMap<PartitionId, Partition>>,
    /// Locked while a partition is opened or closed.
    open_close_lock: tokio::sync::Mutex<()>,
    /// See [`Spool::set_log_floor`].
    log_floor: AtomicU64,
    last_usable: LastUsable,
    /// Tasks that limit the length of the log and measure outages. They start with the first
    /// partition.
    tasks: OnceLock<[AbortHandle; 2]>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        for task in self.tasks.get().into_iter().flatten() {
            task.abort();
        }
    }
}

impl Spool {
    /// Creates the spool of node `node`, without any open partition.
    pub fn new(node: NodeId, groups: Groups, clock: Arc<dyn Clock>) -> Self {
        Self::with_options(node, groups, clock, SpoolOptions::default())
    }

    /// Creates the spool of node `node` with `options`, without any open partition.
    pub fn with_options(
        node: NodeId,
        groups: Groups,
        clock: Arc<dyn Clock>,
        options: SpoolOptions,
    ) -> Self {
        describe_metrics();
        crate::metrics::describe();
        let SpoolOptions { takeover_grace, checkpoints, observer, entry_version, witness } =
            options;
        Self::from_inner(Arc::new(Inner {
            node,
            groups,
            last_usable: LastUsable::new(clock.instant()),
            clock,
            takeover_grace,
            ids: Arc::new(IdGenerator::new(node)),
            elections: watch::Sender::new(0),
            checkpoints,
            observer,
            entry_version,
            witness,
            partitions: Mutex::default(),
            open_close_lock: tokio::sync::Mutex::new(()),
            log_floor: AtomicU64::new(LOG_FLOOR_BYTES),
            tasks: OnceLock::new(),
        }))
    }

    /// Sets how long the log may get, in bytes of its files, before old messages in it are
    /// rewritten, even if few messages are live. The default is [`LOG_FLOOR_BYTES`].
    pub fn set_log_floor(&self, bytes: u64) {
        self.inner.log_floor.store(bytes, Ordering::Relaxed);
    }

    /// Starts this node's replica of a partition. Does nothing if it runs already.
    ///
    /// # Errors
    /// An error of the log.
    pub async fn open(&self, id: PartitionId) -> Result<Partition, LogError> {
        // Check before taking the lock, which a change of another partition may hold for long.
        if let Some(partition) = self.get(id) {
            return Ok(partition);
        }
        let inner = &self.inner;
        let _guard = inner.open_close_lock.lock().await;
        // Another caller may have opened the partition while this one waited for the lock.
        if let Some(partition) = self.get(id) {
            return Ok(partition);
        }

        let machine = Arc::new(self.new_machine(id));
        // The saved index has to be offered first. While the group opens, it decides whether that
        // index fits the log and can be used ("recalled"), or whether the log must be replayed.
        let checkpoint_file = self.offer_checkpoint(&machine).await;
        let group = inner.groups.open(id, Arc::clone(&machine) as Arc<dyn Machine>).await?;
        if let Some(checkpoints) = &inner.checkpoints {
            // New checkpoints go into the existing file only if the group has accepted its content.
            let checkpoint_file = checkpoint_file.filter(|_| machine.has_recalled());
            let group = group.clone();
            // Each checkpoint is stored with a note that the group needs to use it after a restart.
            let note_at = Box::new(move |position| group.note(position));
            checkpoints.keep(Arc::clone(&machine), checkpoint_file, note_at);
        }

        let clock = Arc::clone(&inner.clock);
        let version = Arc::clone(&inner.entry_version);
        let replica = Replica::new(machine, Arc::new(group.clone()), clock, version);
        let partition = Partition::start(Arc::new(replica.with_witness(inner.witness)), group);
        self.lock_partitions().insert(id, partition.clone());
        self.start_tasks_once();
        Ok(partition)
    }

    fn start_tasks_once(&self) {
        self.inner.tasks.get_or_init(|| {
            [
                tokio::spawn(retention::run(Arc::downgrade(&self.inner))).abort_handle(),
                tokio::spawn(outage::run(Arc::downgrade(&self.inner))).abort_handle(),
            ]
        });
    }

    fn new_machine(&self, id: PartitionId) -> QueueMachine {
        let inner = &self.inner;
        let clock = Arc::clone(&inner.clock);
        QueueMachine::new(id, inner.node, clock, Arc::clone(&inner.ids), inner.elections.clone())
            .with_takeover_grace(inner.takeover_grace)
            .observed_by(inner.observer.clone())
    }

    /// Stops this node's replica of a partition and removes its data.
    ///
    /// # Errors
    /// An error of the log.
    pub async fn close(&self, id: PartitionId) -> Result<(), LogError> {
        let _guard = self.inner.open_close_lock.lock().await;
        self.stop(id).await;
        self.inner.groups.close(id).await
    }

    /// Stops this node's replica of a partition, and runs `change` on its records before anybody
    /// can open it again.
    pub async fn while_stopped<T>(&self, id: PartitionId, change: impl Future<Output = T>) -> T {
        let _guard = self.inner.open_close_lock.lock().await;
        self.stop(id).await;
        change.await
    }

    /// Empties a replica whose history contradicts the leader's, so that it can be filled again.
    /// Returns the directory with a copy of its former content ([`Groups::start_afresh`]).
    ///
    /// # Errors
    /// An error of the log.
    pub async fn start_afresh(
        &self,
        group: &Group,
        extension: String,
    ) -> Result<PathBuf, LogError> {
        self.while_stopped(group.id(), self.inner.groups.start_afresh(group, extension)).await
    }

    /// Stops a replica, and deletes its local checkpoint.
    async fn stop(&self, id: PartitionId) {
        let stopped = self.lock_partitions().remove(&id);
        if let Some(checkpoints) = &self.inner.checkpoints {
            checkpoints.forget(id);
        }
        self.inner.groups.suspend(id).await;
        if let Some(partition) = stopped {
            partition.retire();
        }
    }

    /// Returns a partition that has a replica here.
    pub fn get(&self, id: PartitionId) -> Option<Partition> {
        self.lock_partitions().get(&id).cloned()
    }

    /// Returns all partitions that have a replica here, by number.
    pub fn partitions(&self) -> Vec<Partition> {
        self.lock_partitions().values().cloned().collect()
    }

    /// Begins a message in the home partition if this node leads it, otherwise in another one that
    /// it leads. Waits up to `max_wait` for leadership.
    ///
    /// # Errors
    /// `NoPartition` if this node leads none, `NoMajority` if it has no lease, `NoSpace` (without
    /// waiting) if the disks of a majority are low.
    pub async fn begin(&self, max_wait: Duration) -> Result<MessageWriter, AcceptError> {
        let mut elections = self.inner.elections.subscribe();
        let started_at = self.inner.clock.instant();
        loop {
            let error = match self.try_begin() {
                Ok(writer) => return Ok(writer),
                Err(error) => error,
            };
            let waited = self.inner.clock.instant().saturating_duration_since(started_at);
            let remaining = max_wait.saturating_sub(waited);
            if remaining.is_zero() || matches!(error, AcceptError::NoSpace) {
                return Err(error);
            }
            // The renewal of a lease sends no notification, so check regularly.
            let _ = tokio::time::timeout(remaining.min(LEASE_POLL), elections.changed()).await;
        }
    }

    /// Loads the local checkpoint of a partition on a blocking thread, and offers it to `machine`
    /// as its initial state. Returns the checkpoint file, if there is a usable one.
    async fn offer_checkpoint(&self, machine: &QueueMachine) -> Option<Continued> {
        let checkpoints = self.inner.checkpoints.clone()?;
        let partition = machine.partition();
        // If the thread panicked, that was reported. Without a checkpoint, the log is replayed.
        let loaded = tokio::task::spawn_blocking(move || checkpoints.load(partition)).await;
        let Ok(Some(Loaded { index, note, file })) = loaded else {
            machine.offer(None);
            return None;
        };
        machine.offer(Some((index, note)));
        Some(file)
    }

    /// Writes the local checkpoints before an orderly end, so that the next start need not replay
    /// recent entries.
    pub async fn save(&self) {
        if let Some(checkpoints) = self.inner.checkpoints.clone() {
            // If the thread panicked, that was reported.
            let _ = tokio::task::spawn_blocking(move || checkpoints.save()).await;
        }
    }

    /// Begins a message in the best partition that can take it now.
    fn try_begin(&self) -> Result<MessageWriter, AcceptError> {
        let inner = &self.inner;
        let mut candidates: Vec<_> =
            self.partitions().into_iter().filter(Partition::accepts_messages).collect();
        // Prefers partitions that are not about to be handed over, and among these the home
        // partition. In both parts of the key, `false` sorts first.
        candidates.sort_by_key(|partition| {
            (partition.is_quiesced(), u64::from(partition.id()) != inner.node)
        });
        // If no candidate works, report the last specific cause. `NoPartition` only means that a
        // candidate has been closed or has changed its leader since it was selected, and must not
        // hide such a cause. Any other error would be the same for all partitions.
        let mut error = AcceptError::NoPartition;
        for partition in candidates {
            match self.new_writer(&partition, None) {
                Err(AcceptError::NoPartition) => {}
                Err(cause @ (AcceptError::NoMajority | AcceptError::NoSpace)) => error = cause,
                result => return result,
            }
        }
        Err(error)
    }

    /// Begins a message in this partition, which this node must lead. `id` is the one that the
    /// message has got from the node that has received it, if any.
    ///
    /// # Errors
    /// As for `begin`.
    pub fn begin_in(
        &self,
        partition: PartitionId,
        id: Option<MessageId>,
    ) -> Result<MessageWriter, AcceptError> {
        let partition = self.get(partition).filter(Partition::accepts_messages);
        self.new_writer(&partition.ok_or(AcceptError::NoPartition)?, id)
    }

    fn new_writer(
        &self,
        partition: &Partition,
        id: Option<MessageId>,
    ) -> Result<MessageWriter, AcceptError> {
        let inner = &self.inner;
        let term = partition.leading().ok_or(AcceptError::NoPartition)?;
        if !partition.group().has_lease() {
            return Err(AcceptError::NoMajority);
        }
        if partition.group().headroom() == 0 {
            return Err(AcceptError::NoSpace);
        }
        let id = id.or_else(|| self.new_id()).ok_or_else(|| {
            AcceptError::Stopped(format!("node number {} does not fit into ids", inner.node))
        })?;
        partition.writer(id, term).ok_or(AcceptError::NoPartition)
    }

    /// Checks whether a message of `bytes` (0 if unknown) could be stored. Also `Ok` at the
    /// beginning of an outage, because [`Self::begin`] waits for the end of an election.
    ///
    /// # Errors
    /// `NoSpace`; `NoMajority` or `NoPartition` after [`OUTAGE_MAX`].
    pub fn check(&self, bytes: u64) -> Result<(), AcceptError> {
        let accepting = self.accepting_groups();
        let headrooms = accepting.iter().filter(|group| group.has_lease()).map(Group::headroom);
        // A message needs only one partition, so the one with the most space decides. `None` means
        // that none has a lease. A headroom of 0 is tested separately, so that it also refuses a
        // message of unknown size.
        match headrooms.max() {
            Some(headroom) if headroom == 0 || headroom < bytes => Err(AcceptError::NoSpace),
            Some(_) => Ok(()),
            None if self.outage() < OUTAGE_MAX => Ok(()),
            None if accepting.is_empty() => Err(AcceptError::NoPartition),
            None => Err(AcceptError::NoMajority),
        }
    }

    /// Returns the time since a majority last answered in any partition that takes mail here. On a
    /// healthy node this is small, but not zero.
    pub(super) fn outage(&self) -> Duration {
        let majority_ages =
            self.accepting_groups().into_iter().filter_map(|group| group.majority_age());
        self.inner.last_usable.outage(self.inner.clock.instant(), majority_ages.min())
    }

    /// Begins to measure outages anew. This is called when the node goes into service: it is about
    /// to lead its home partition again, and clients may wait for that.
    pub fn reset_outage(&self) {
        self.inner.last_usable.reset(self.inner.clock.instant());
    }

    /// Groups of the partitions that take messages here, perhaps without a majority.
    fn accepting_groups(&self) -> Vec<Group> {
        self.partitions()
            .iter()
            .filter(|partition| partition.accepts_messages())
            .map(Partition::group)
            .collect()
    }

    /// Returns a new id, for a message that an [`super::AttemptOutcome`] creates. `None` if the
    /// node's number is too large for ids.
    pub fn new_id(&self) -> Option<MessageId> {
        self.inner.ids.next(self.inner.clock.now())
    }

    pub(super) fn from_inner(inner: Arc<Inner>) -> Self {
        Self { inner: Opaque::new(inner) }
    }

    pub(super) fn groups(&self) -> &Groups {
        &self.inner.groups
    }

    pub(super) fn log_floor(&self) -> u64 {
        self.inner.log_floor.load(Ordering::Relaxed)
    }

    fn lock_partitions(&self) -> MutexGuard<'_, BTreeMap<PartitionId, Partition>> {
        self.inner.partitions.locked()
    }
}

fn describe_metrics() {
    describe_gauge!(
        "ppsw_queue_messages",
        "Messages in the queue, reported by the partition's leader."
    );
    describe_gauge!(
        "ppsw_queue_bytes",
        "Size of the messages in the queue, reported by the partition's leader."
    );
    describe_counter!(
        "ppsw_messages_accepted_total",
        "Messages that entered the queue, including generated reports."
    );
    describe_counter!(
        "ppsw_messages_completed_total",
        "Messages that left the queue with no recipient left to try."
    );
    describe_counter!(
        "ppsw_messages_aborted_total",
        "Messages discarded before their client got a 250 reply."
    );
    describe_gauge!("ppsw_log_bytes", "Size of the log.");
    describe_gauge!(
        "ppsw_log_live_bytes",
        "Approximate size of the log entries that queued messages still need."
    );
    describe_gauge!(
        "ppsw_log_oldest_entry_segments",
        "Segments from the oldest entry of the Raft group to the end of the log."
    );
    describe_counter!(
        "ppsw_messages_carried_total",
        "Messages that this node rewrote at the head of the log so that old segments can be deleted."
    );
    describe_counter!(
        "ppsw_possible_duplicates_total",
        "Messages that the former leader may have had in flight when this node took over their partition."
    );
    // An alert on its increase would miss the first event of a counter that is new.
    metrics::counter!("ppsw_possible_duplicates_total").increment(0);
}
