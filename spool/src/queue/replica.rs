//! One replica of a partition: its queue, and the messages that are being written here.
//!
//! Queries read the local index. Changes, such as [`Replica::hold`], are proposed to the Raft
//! group, and take effect when their entry is applied.
//!
//! The deliverer *borrows* due messages with [`Replica::lend`], and gives them back afterwards.
//! Before a planned change of leader, the replica is *quiesced*, so that no new attempt begins.
//!
//! An *abort* withdraws a message whose client got no `250`. It is *pending* until the partition's
//! periodic upkeep task has committed it.

use std::{
    collections::{BTreeSet, HashSet},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use ppsw_base::{Clock, MessageId, MutexExt as _, NodeId, PartitionId, Quarantine, UnixMs};
use tokio::sync::watch;
use tracing::warn;

use super::{
    ClassTotal, EntryVersion, QueueChange, Summary, entry, index,
    machine::QueueMachine,
    marks::Marks,
    message::{Expand, QueuedMessage, Turn},
    permits::ChunkPermits,
    proposals::Proposals,
    unconfirmed::UnconfirmedCache,
};
use crate::{
    faults::{self, Fault},
    group::{ChangeError, Proposal, ProposeError, Reply},
    limits::{ENTRY_BYTES_MAX, LIST_PAGE_MESSAGES, PENDING_ABORTS_MAX},
};

/// The queue of a partition on this node, as the deliverer and operators use it.
pub struct Replica {
    pub(super) machine: Arc<QueueMachine>,
    pub(super) raft: Arc<dyn Proposals>,
    pub(super) clock: Arc<dyn Clock>,
    /// Attempt marks that wait to be written. A mark records in the log that a delivery has begun.
    pub(super) marks: Marks,
    /// Permits for chunks that are not yet committed.
    pub(super) permits: ChunkPermits,
    /// A cached copy of the queue that includes the entries not known to be committed.
    pub(super) unconfirmed_cache: UnconfirmedCache,
    /// Returns the highest format of entries that all nodes can read.
    entry_version: EntryVersion,
    witness: bool,
    local: Mutex<LocalState>,
}

/// The state of a replica that is not replicated.
#[derive(Debug, Default)]
struct LocalState {
    /// Messages that are being written.
    writing: HashSet<MessageId>,
    /// Pending aborts: messages whose writer has given up, until the abort is applied.
    pending_aborts: BTreeSet<MessageId>,
    /// The term in which no new attempts may begin, or `None` if attempts are allowed. Because this
    /// is a term and not a flag, it has no effect if the node is elected again later.
    quiesced_term: Option<u64>,
    /// Whether new messages are refused, whoever leads.
    closed: bool,
}

impl Replica {
    pub(super) fn new(
        machine: Arc<QueueMachine>,
        raft: Arc<dyn Proposals>,
        clock: Arc<dyn Clock>,
        entry_version: EntryVersion,
    ) -> Self {
        Self {
            machine,
            raft,
            marks: Marks::default(),
            permits: ChunkPermits::new(Arc::clone(&clock)),
            clock,
            unconfirmed_cache: UnconfirmedCache::default(),
            entry_version,
            witness: false,
            local: Mutex::default(),
        }
    }

    /// Sets whether this replica is on a witness, which neither accepts nor delivers messages.
    pub(super) fn with_witness(self, witness: bool) -> Self {
        Self { witness, ..self }
    }

    /// Whether every node can read entries of this version.
    pub(super) fn may_write(&self, version: u32) -> bool {
        (self.entry_version)() >= version
    }

    /// Number of the partition.
    pub fn id(&self) -> PartitionId {
        self.machine.partition()
    }

    /// Notifies of changes of leadership, and of the queue while this node leads.
    pub fn watch(&self) -> watch::Receiver<QueueChange> {
        self.machine.watch()
    }

    /// Number of messages in all states.
    pub fn len(&self) -> usize {
        self.machine.lock().index.len()
    }

    /// Whether the queue has no messages.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Totals of the queue.
    pub fn summary(&self) -> Summary {
        self.machine.lock().index.summary()
    }

    /// Returns a message if it is in the queue.
    pub fn get(&self, id: MessageId) -> Option<Arc<QueuedMessage>> {
        self.machine.lock().index.get(id)
    }

    /// Whether the message is not held, and still has to be delivered to all of these addresses.
    /// Each comes with the number of the recipient that led to it. This is cheap even for messages
    /// with very many recipients.
    pub fn are_open(&self, id: MessageId, addresses: &[(u32, &str)]) -> bool {
        self.machine.lock().index.are_open(id, addresses)
    }

    /// Iterates over all messages, oldest first. Messages that arrive or leave meanwhile may be
    /// missing. Reads a page at a time, so that a long queue neither fills the memory nor delays
    /// deliveries.
    pub fn messages(self: &Arc<Self>) -> impl Iterator<Item = Arc<QueuedMessage>> + Send + use<> {
        self.messages_after(None)
    }

    /// Like [`Self::messages`], but leaves out those up to the id `start`.
    pub fn messages_after(
        self: &Arc<Self>,
        start: Option<MessageId>,
    ) -> impl Iterator<Item = Arc<QueuedMessage>> + Send + use<> {
        let replica = Arc::clone(self);
        index::all(move |after| {
            replica.machine.lock().index.page(after.or(start), LIST_PAGE_MESSAGES)
        })
    }

    /// Adds to [`Self::classes`] all messages whose ids are not newer than `until`. From then on,
    /// their changes are tracked.
    pub async fn count(&self, until: UnixMs) {
        // Each call counts one page of messages, and returns true when none is left.
        while !self.machine.lock().index.count(until, LIST_PAGE_MESSAGES) {
            // The lock is not fair, so a mere yield could starve new entries for seconds.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Frees the memory of [`Self::classes`], which only a leader needs.
    pub fn forget_classes(&self) {
        let totals = self.machine.lock().index.take_totals();
        // This may take a moment, so it happens outside the lock.
        drop(totals);
    }

    /// Iterates over the totals of each [class](super::Class) of similar messages, a page at a
    /// time. They include only the messages that [`Self::count`] has added.
    pub fn classes(self: &Arc<Self>) -> impl Iterator<Item = ClassTotal> + Send + use<> {
        let replica = Arc::clone(self);
        let mut after = None;
        let pages = std::iter::from_fn(move || {
            let page = replica.machine.lock().index.classes(after.as_ref(), LIST_PAGE_MESSAGES);
            after = Some(page.last()?.clone());
            Some(page)
        });
        pages.flatten()
    }

    /// Counts the messages of a class that have arrived since `time`.
    pub fn count_since(&self, total: &ClassTotal, time: UnixMs) -> u64 {
        if total.first_received >= time {
            return total.messages;
        }
        if total.latest < time {
            return 0;
        }
        self.machine.lock().index.count_since(total, time)
    }

    /// Returns the first `limit` messages of a class after `after`.
    pub fn members(
        &self,
        total: &ClassTotal,
        after: Option<MessageId>,
        limit: usize,
    ) -> Vec<MessageId> {
        self.machine.lock().index.members(total, after, limit)
    }

    /// Like [`Self::messages`], for messages on hold.
    pub fn held(self: &Arc<Self>) -> impl Iterator<Item = Arc<QueuedMessage>> + Send + use<> {
        let replica = Arc::clone(self);
        index::all(move |after| replica.machine.lock().index.held(after, LIST_PAGE_MESSAGES))
    }

    /// Like [`Self::held`], but omits spam from clients that have not logged in and may not relay.
    pub fn for_review(self: &Arc<Self>) -> impl Iterator<Item = Arc<QueuedMessage>> + Send + use<> {
        let replica = Arc::clone(self);
        index::all(move |after| replica.machine.lock().index.for_review(after, LIST_PAGE_MESSAGES))
    }

    /// Returns up to `limit` addresses with a prefix for which spam is held, in the form of
    /// [`super::quarantine_key`].
    pub fn spam_recipients(&self, prefix: &str, limit: usize) -> Vec<String> {
        self.machine.lock().index.spam_recipients(prefix, limit)
    }

    /// Like [`Self::spam_recipients`], for the addresses that follow `last` in alphabetical order.
    pub fn spam_recipients_after(&self, last: &str, limit: usize) -> Vec<String> {
        self.machine.lock().index.spam_recipients_after(last, limit)
    }

    /// Returns the newest messages that are held as spam for an address.
    pub fn spam_for(&self, address: &str, limit: usize) -> Vec<MessageId> {
        self.machine.lock().index.spam_for(address, limit)
    }

    /// Returns when the oldest message that is not held was received.
    pub fn oldest_queued(&self) -> Option<UnixMs> {
        self.machine.lock().index.oldest_queued()
    }

    /// Collects [`Self::messages`].
    pub fn list(self: &Arc<Self>) -> Vec<Arc<QueuedMessage>> {
        self.messages().collect()
    }

    /// Returns the messages that [`Self::lend`] would lend.
    #[cfg(test)]
    pub(super) fn due(&self, now: UnixMs, turn: Turn, limit: usize) -> Vec<Arc<QueuedMessage>> {
        let aborting = self.local().pending_aborts.clone();
        let due = self.machine.lock().index.lendable(now, turn, limit, &aborting);
        due.into_iter().filter_map(|id| self.get(id)).collect()
    }

    /// Lends up to `limit` messages that are due at `now`, earliest first. `turn` selects first
    /// attempts or retries. A message is not lent again until it is given back or the leader
    /// changes.
    pub fn lend(&self, now: UnixMs, turn: Turn, limit: usize) -> Vec<MessageId> {
        // Messages with a pending abort are skipped, because their clients got `451`. The set is
        // cloned so that the two locks are not held together.
        let aborting = self.local().pending_aborts.clone();
        self.machine.lock().index.lend(now, turn, limit, &aborting)
    }

    /// Ends the loan of a message, if there is one.
    pub fn give_back(&self, id: MessageId) {
        self.machine.lock().index.give_back(id);
    }

    /// Notes that the borrower keeps a message, and knows all its changes so far. Returns its turn,
    /// if it is still in the queue.
    pub fn renew_loan(&self, id: MessageId) -> Option<Turn> {
        self.machine.lock().index.renew_loan(id)
    }

    /// Returns the lent messages that were rescheduled or have left the queue since the last call.
    pub fn take_changed_loans(&self) -> Vec<MessageId> {
        self.machine.lock().index.take_changed_loans()
    }

    /// Number of messages that are due, and that nobody has tried yet.
    pub fn backlog(&self) -> usize {
        self.machine.lock().index.backlog(self.clock.now())
    }

    /// Takes a message out of the backlog, because an attempt begins.
    pub fn note_tried(&self, id: MessageId) {
        self.machine.lock().index.note_tried(id);
    }

    /// When the next message becomes due.
    pub fn next_due(&self) -> Option<UnixMs> {
        self.machine.lock().index.next_due()
    }

    /// Holds a message: no attempts until it is released.
    ///
    /// # Errors
    /// An error of the proposal. `Ok` contains the answer of the queue: `Refused` if there is no
    /// such message.
    pub async fn hold(&self, id: MessageId, deadline: Duration) -> Result<Reply, ProposeError> {
        self.propose(entry::hold(id), deadline).await
    }

    /// Holds a queued message and stores the reason, such as the verdict of a filter that ran after
    /// the message was accepted.
    ///
    /// The caller must make sure that all nodes can read such reasons. The entry has a newer format
    /// than a plain hold, and would stop an older replica.
    ///
    /// # Errors
    /// As for `hold`.
    pub async fn judge(
        &self,
        id: MessageId,
        quarantine: &Quarantine,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        self.propose(entry::judge(id, quarantine), deadline).await
    }

    /// Ends a hold. With `due`, also makes all open recipients due at that time.
    ///
    /// # Errors
    /// As for `hold`.
    pub async fn release(
        &self,
        id: MessageId,
        due: Option<UnixMs>,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        self.propose(entry::release(id, due), deadline).await
    }

    /// Records an expansion, for good. Uses several entries if one is not enough.
    ///
    /// # Errors
    /// As for `hold`. The parts that were recorded before an error or refusal remain, so read the
    /// message again.
    pub async fn expand(&self, expand: Expand, deadline: Duration) -> Result<Reply, ProposeError> {
        let mut reply = Reply::Done;
        for part in expand.split() {
            reply = self.propose(entry::expand(&part), deadline).await?;
            if let Reply::Refused(_) = reply {
                break;
            }
        }
        Ok(reply)
    }

    /// Records the handover in the log, so that the successor need not wait for the takeover grace,
    /// and transfers the leadership. If that fails, attempts are allowed again once the handover is
    /// revoked in the log.
    ///
    /// # Errors
    /// Reason why the leadership was not transferred.
    pub async fn hand_over(&self, to: NodeId, deadline: Duration) -> Result<(), ChangeError> {
        // The guard resumes deliveries after an error, and also if the caller drops this future.
        let guard = ResumeGuard { replica: self, armed: true };
        self.quiesce();
        let started_at = self.clock.instant();
        if let Reply::Refused(why) = self.propose(entry::handover(to), deadline).await? {
            return Err(ChangeError::NotNow(why));
        }
        let waited = self.clock.instant().saturating_duration_since(started_at);
        self.raft.transfer(to, deadline.saturating_sub(waited)).await?;
        // After a transfer to itself, this node still leads and may deliver.
        if to != self.machine.node() {
            guard.disarm();
        }
        Ok(())
    }

    /// Proposes an entry. Refuses it if it is too long for the log.
    pub(super) async fn propose(
        &self,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        self.propose_within(payload, Duration::ZERO, deadline).await
    }

    /// As `propose`, but the proposal may wait up to `max_delay` to be batched.
    pub(super) async fn propose_within(
        &self,
        payload: Bytes,
        max_delay: Duration,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        if payload.len() > ENTRY_BYTES_MAX {
            let bytes = payload.len();
            let why = format!("an entry of {bytes} bytes; at most {ENTRY_BYTES_MAX} are possible");
            return Ok(Reply::Refused(why));
        }
        self.raft.propose_within(Proposal::new(&payload), max_delay, deadline).await
    }

    /// Sets whether new messages are refused here.
    pub(super) fn set_closed(&self, closed: bool) {
        self.local().closed = closed;
    }

    pub(super) fn is_closed(&self) -> bool {
        self.witness || self.local().closed
    }

    /// Whether the partition is closed, no message is being written, and no abort is pending.
    pub(super) fn is_drained(&self) -> bool {
        let local = self.local();
        local.closed && local.writing.is_empty() && local.pending_aborts.is_empty()
    }

    /// Registers the writer of a new message. Returns false if the partition is closed.
    pub(super) fn try_register_writer(&self, id: MessageId) -> bool {
        let mut local = self.local();
        !self.witness && !local.closed && local.writing.insert(id)
    }

    /// Registers a writer even if the partition is closed, so that its chunks do not count as
    /// abandoned. [`Self::leave`] undoes this.
    pub(super) fn enter(&self, id: MessageId) {
        self.local().writing.insert(id);
    }

    /// Removes a writer. With `needs_abort`, also schedules the abort of its message.
    ///
    /// The abort is not proposed here, because this is called from destructors, and often just when
    /// no majority answers. Until it is committed, this node does not deliver the message.
    pub(super) fn leave(&self, id: MessageId, needs_abort: bool) {
        let mut local = self.local();
        local.writing.remove(&id);
        if !needs_abort {
            return;
        }
        if local.pending_aborts.len() < PENDING_ABORTS_MAX {
            local.pending_aborts.insert(id);
            drop(local);
            self.machine.wake_upkeep();
        } else {
            // No mail is lost by dropping the abort. The upkeep task removes chunks without a
            // writer anyway. If the whole message was committed, it is delivered although its
            // client got `451`, so the client's retry causes a duplicate (RFC 5321 §6.1).
            warn!(%id, "too many aborts are waiting; left to the sweep of uploads");
        }
    }

    pub(super) fn is_writing(&self, id: MessageId) -> bool {
        self.local().writing.contains(&id)
    }

    pub(super) fn has_pending_abort(&self, id: MessageId) -> bool {
        self.local().pending_aborts.contains(&id)
    }

    pub(super) fn pending_aborts(&self) -> Vec<MessageId> {
        self.local().pending_aborts.iter().copied().collect()
    }

    /// Notes that the abort of a message is no longer pending.
    pub(super) fn clear_pending_abort(&self, id: MessageId) {
        self.local().pending_aborts.remove(&id);
    }

    /// Stops new attempts: `may_deliver` is false from now on. The deliverer waits for those in
    /// flight, then calls `hand_over`. Both `resume` and the end of this leadership undo it.
    pub fn quiesce(&self) {
        let term = self.machine.leading();
        self.local().quiesced_term = term;
    }

    /// Allows attempts again.
    pub fn resume(&self) {
        self.local().quiesced_term = None;
        // If the log contains a handover, the upkeep revokes it before anything is delivered.
        self.machine.wake_upkeep();
    }

    /// Returns the term in which this node leads.
    pub fn leading_term(&self) -> Option<u64> {
        self.machine.leading()
    }

    /// Whether attempts have been stopped for a handover.
    pub fn is_quiesced(&self) -> bool {
        let quiesced_term = self.local().quiesced_term;
        quiesced_term.is_some() && quiesced_term == self.machine.leading()
    }

    /// Whether this node may deliver from this partition: it has the lease, is not handing over,
    /// and is not a witness.
    pub fn may_deliver(&self) -> bool {
        // The fault is a deliberate bug that only tests enable.
        self.is_deliverer() && (self.raft.has_lease() || faults::active(Fault::DeliverWithoutLease))
    }

    /// Whether an attempt may go on up to its final dot. Unlike [`Self::may_deliver`], this allows
    /// a short gap in the lease.
    ///
    /// The next hop does not accept a message before the dot that ends `DATA`, so the steps before
    /// it cannot cause a duplicate. On a slow link, one lost packet can interrupt the lease, and
    /// that should not end every running attempt.
    pub fn may_prepare(&self) -> bool {
        self.is_deliverer() && self.raft.expects_lease()
    }

    /// Whether this node meets all conditions for delivering, apart from the lease.
    fn is_deliverer(&self) -> bool {
        // The last two conditions differ after a failed transfer. The replica has resumed by then,
        // but the log still promises the successor that nothing is in flight, until the upkeep task
        // revokes that.
        !self.witness
            && self.machine.leading().is_some()
            && !self.is_quiesced()
            && !self.machine.handed_over()
    }

    fn local(&self) -> MutexGuard<'_, LocalState> {
        self.local.locked()
    }
}

/// Resumes deliveries unless the handover succeeded.
struct ResumeGuard<'a> {
    replica: &'a Replica,
    armed: bool,
}

impl ResumeGuard<'_> {
    fn disarm(mut self) {
        self.armed = false;
    }
}

impl Drop for ResumeGuard<'_> {
    fn drop(&mut self) {
        if self.armed {
            self.replica.resume();
        }
    }
}
