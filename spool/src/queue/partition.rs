//! A partition on this node: its replica, with the Raft group and the background tasks.

use std::{ops::Deref, sync::Arc, time::Duration};

use ppsw_base::MessageId;
use tokio::task::AbortHandle;

use super::{
    BodyReader, CarryError, MessageWriter, Unconfirmed, carry,
    index::Pin,
    message::{FormerId, QueuedMessage},
    replica::Replica,
    upkeep,
};
use crate::{
    group::{Group, Reply},
    log::LogError,
};

/// A partition on this node. It also has the methods of its [`Replica`]. Clones share it.
#[derive(Clone)]
pub struct Partition {
    replica: Arc<Replica>,
    group: Group,
    /// The periodic task that trims the log and cleans up abandoned uploads.
    upkeep: AbortHandle,
    /// The task that rewrites old messages, so that their segments can be freed.
    carrier: AbortHandle,
}

impl Deref for Partition {
    type Target = Arc<Replica>;

    fn deref(&self) -> &Arc<Replica> {
        &self.replica
    }
}

impl Partition {
    /// Starts the background tasks of a replica.
    pub(super) fn start(replica: Arc<Replica>, group: Group) -> Self {
        let upkeep = tokio::spawn(upkeep::run(Arc::downgrade(&replica))).abort_handle();
        let carrier = tokio::spawn(carry::run(Arc::downgrade(&replica))).abort_handle();
        Self { replica, group, upkeep, carrier }
    }

    /// Ends the background tasks.
    pub(super) fn retire(&self) {
        self.upkeep.abort();
        self.carrier.abort();
        self.replica.machine.retire();
    }

    /// Raft group of the partition.
    pub fn group(&self) -> Group {
        self.group.clone()
    }

    /// Returns the queue as the log of this replica describes it, committed or not: for operators,
    /// while the partition has no leader. After a start, this may have to read the whole log.
    ///
    /// # Errors
    /// An error of the log.
    pub async fn unconfirmed(&self) -> Result<Arc<Unconfirmed>, LogError> {
        let replica = Arc::clone(&self.replica);
        let group = self.group.clone();
        // This runs as a task, so that the work is not lost if the caller gives up.
        let copy_task = tokio::spawn(async move {
            replica.unconfirmed_cache.get(&replica.machine, &group, replica.clock.instant()).await
        });
        copy_task
            .await
            .unwrap_or_else(|error| Err(LogError::Disk(format!("reading was cancelled: {error}"))))
    }

    /// Reads the bytes of a message in the result of [`Self::unconfirmed`]. `None` if there is no
    /// such message.
    pub fn unconfirmed_body(&self, queue: &Arc<Unconfirmed>, id: MessageId) -> Option<BodyReader> {
        BodyReader::of_unconfirmed(Arc::clone(&self.replica), queue, id)
    }

    /// Rewrites a message at the head of the log, with its state, so that older segments can be
    /// freed.
    ///
    /// # Errors
    /// `Read` if the body cannot be read; otherwise an error of the proposal. Refused if the
    /// message changes meanwhile; then try again.
    pub async fn carry(&self, id: MessageId, deadline: Duration) -> Result<Reply, CarryError> {
        Arc::clone(&self.replica).carry(id, deadline, None).await
    }

    /// Reads the bytes of a message: first the added headers, then the body as received.
    pub fn body(&self, message: &QueuedMessage) -> BodyReader {
        BodyReader::new(Arc::clone(&self.replica), message)
    }

    /// Approximate size of the log entries that the messages need.
    pub(super) fn live_bytes(&self) -> u64 {
        self.replica.machine.lock().index.live()
    }

    /// The last index that a new replica does not need.
    pub(super) fn last_purgeable_index(&self) -> Option<u64> {
        let mut state = self.replica.machine.lock();
        let applied = state.index.applied().max(self.group.status().applied_index)?;
        state.index.checkpoint(applied)
    }

    /// The first index that a new replica needs, and the reason.
    pub(super) fn first_pin(&self) -> (u64, Pin) {
        let mut state = self.replica.machine.lock();
        let applied = state.index.applied().max(self.group.status().applied_index);
        applied.map_or((0, Pin::Nobody), |applied| state.index.first_pin(applied))
    }

    /// Sets whether new messages may begin here while this node leads. A partition is closed when
    /// its home node (the one with the same number) is gone, so that it becomes empty.
    pub fn set_open(&self, open: bool) {
        self.replica.set_closed(!open);
    }

    /// Whether new messages may begin here. True by default.
    pub fn is_open(&self) -> bool {
        !self.replica.is_closed()
    }

    /// Whether this message of another cluster was imported into this partition.
    pub fn has_imported(&self, former: &FormerId) -> bool {
        let now = self.replica.clock.now();
        self.replica.machine.lock().index.imports().contains(former, now)
    }

    /// Whether this replica has applied an entry with this index and checksum, which come from the
    /// log of another node ([`super::Salvage::fingerprint`]). Also returns false if the entry was
    /// purged or cannot be read.
    pub async fn has_applied(&self, index: u64, checksum: u32) -> bool {
        self.group.status().applied_index >= Some(index)
            && self
                .group
                .read(index)
                .await
                .is_ok_and(|payload| crc32c::crc32c(&payload) == checksum)
    }

    /// Whether this node leads with a lease, the queue is empty, and nothing can enter it any more
    /// under this leader: the partition is closed to new messages, and none is being written. Also
    /// false while the partition has to refuse repeated imports or requests.
    pub fn is_idle(&self) -> bool {
        let is_drained = self.replica.is_drained();
        let now = self.replica.clock.now();
        let is_empty = {
            let state = self.replica.machine.lock();
            let may_be_repeated = state.index.imports().may_be_repeated(now)
                || state.index.keys().may_be_repeated(now);
            state.index.len() == 0 && state.index.uploads().is_empty() && !may_be_repeated
        };
        is_drained && is_empty && self.group.has_lease()
    }

    /// Approximate size of the entries after `index`, which a replica that has only applied those
    /// up to `index` still lacks.
    pub fn bytes_behind(&self, index: Option<u64>) -> u64 {
        self.replica.machine.lock().index.bytes_behind(index)
    }

    /// The term in which this node leads.
    pub(super) fn leading(&self) -> Option<u64> {
        self.replica.machine.leading()
    }

    /// Whether this node leads, has not handed over, and accepts new messages.
    pub(super) fn accepts_messages(&self) -> bool {
        self.leading().is_some() && !self.replica.machine.handed_over() && self.is_open()
    }

    #[cfg(test)]
    pub(super) fn machine(&self) -> &super::machine::QueueMachine {
        &self.replica.machine
    }

    /// Begins a message. `None` if the partition accepts no new ones.
    pub(super) fn writer(&self, id: MessageId, term: u64) -> Option<MessageWriter> {
        if !self.replica.try_register_writer(id) {
            return None;
        }
        Some(MessageWriter::new(Arc::clone(&self.replica), id, term))
    }
}
