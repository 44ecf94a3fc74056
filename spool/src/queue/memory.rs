//! A Raft group in memory, for tests of the queue and of code that uses it. The queue above it is
//! the real one, and a test decides which proposals wait or fail.
//!
//! Committing an entry means pushing it onto a vector and applying it at once. Before that, a
//! proposal passes three controls:
//!
//! 1. An attempt mark (a `Begin` entry) uses up a permit of `marks`. Any other entry fails with the
//!    next of `errors`, if there is one.
//! 2. Every proposal uses up a permit of `gate`. A test stalls commits by taking all permits away,
//!    and lets them through one at a time by adding permits.
//! 3. The [`Mode`] decides whether the entry is applied, and whether the proposer hears of it.
//!
//! [`MemoryGroup::append`] and forwarded proposals bypass all three.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_base::{Clock, Envelope, MessageId, MutexExt as _, NodeId};
use tokio::sync::{Semaphore, watch};

use super::{
    entry::{self, BodyBytes, Change},
    ids::IdGenerator,
    machine::QueueMachine,
    message::{AttemptOutcome, Expand},
    proposals::Proposals,
    replica::Replica,
};
use crate::{
    group::{ChangeError, Leadership, Machine, Position, Proposal, ProposeError, Reply},
    log::LogError,
};

/// Number of the group's node.
pub const NODE: NodeId = 1;

/// Permits of a new group: more than a test uses.
const PERMITS: usize = 10_000;

/// Transfers to this node fail, as if it lagged behind.
const LAGGING_NODE: NodeId = 9;

/// The way in which the group treats a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// It is applied and answered. Each proposal first needs a permit of `MemoryGroup::gate`.
    Commits,
    /// It is applied, but the proposer times out. This is the case in which a caller cannot know
    /// whether its entry was committed.
    Mute,
    /// It is refused, because another node leads.
    Elsewhere,
}

/// A Raft group of one node, with its log in memory.
pub struct MemoryGroup {
    machine: Arc<QueueMachine>,
    #[cfg(test)]
    pub(super) ids: Arc<IdGenerator>,
    /// The payloads of the committed entries, by index.
    pub(super) log: Mutex<Vec<Bytes>>,
    pub(super) mode: Mutex<Mode>,
    /// One permit for each proposal that may be committed.
    pub(super) gate: Semaphore,
    pub(super) term: AtomicU64,
    /// Number of proposals that are waiting for a permit of `gate`.
    waiting: AtomicU64,
    /// The highest value that `waiting` has had.
    pub(super) waiting_most: AtomicU64,
    /// The last index that can no longer be read, or 0 if nothing has been trimmed.
    trimmed_upto: AtomicU64,
    /// Lets a test ask for compaction up to an index, as a node with too long a log would.
    pub(super) trim_wanted: watch::Sender<Option<u64>>,
    /// Whether `forward` finds a leader.
    pub(super) leader_known: Mutex<bool>,
    /// The bytes of new mail for which the group claims to have space. With 0, its disks are low.
    pub(super) headroom: AtomicU64,
    /// Whether the leader has its lease.
    pub lease: AtomicBool,
    /// Whether a leader without its lease may be about to get it back.
    pub is_renewing: AtomicBool,
    /// Whether reading the log fails.
    pub unreadable: AtomicBool,
    /// One permit for each entry with attempt marks that may be committed.
    pub marks: Semaphore,
    /// Errors for the next proposals of other entries, which then change nothing.
    pub errors: Mutex<VecDeque<ProposeError>>,
    /// The highest version of entries that the other nodes can read.
    pub entry_version: AtomicU32,
}

#[async_trait]
impl Proposals for MemoryGroup {
    async fn propose_within(
        &self,
        proposal: Proposal,
        _: Duration,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        let payload = proposal.payload();
        if let Ok(Change::Begin { .. }) = entry::decode(&payload) {
            take_permit(&self.marks, deadline).await?;
        } else if let Some(error) = self.errors.locked().pop_front() {
            return Err(error);
        }

        let waiting = self.waiting.fetch_add(1, Ordering::SeqCst) + 1;
        self.waiting_most.fetch_max(waiting, Ordering::SeqCst);
        let permit = take_permit(&self.gate, deadline).await;
        self.waiting.fetch_sub(1, Ordering::SeqCst);
        permit?;

        let mode = *self.mode.locked();
        if mode == Mode::Elsewhere {
            // Node 2 does not exist. It stands for any node other than `NODE`.
            return Err(ProposeError::NotLeader { leader: Some(2) });
        }
        let reply = self.append(payload);
        if mode == Mode::Mute {
            tokio::time::sleep(deadline).await;
            return Err(ProposeError::Timeout(deadline));
        }
        Ok(reply)
    }

    async fn forward(&self, payload: Bytes, _: Duration) -> Result<Reply, ProposeError> {
        if !*self.leader_known.locked() {
            return Err(ProposeError::NotLeader { leader: None });
        }
        Ok(self.append(payload))
    }

    async fn read(&self, index: u64) -> Result<Bytes, LogError> {
        if self.unreadable.load(Ordering::SeqCst) {
            return Err(LogError::Misuse("another entry stands there".to_owned()));
        }
        let log = self.log.locked();
        let trimmed_upto = self.trimmed_upto.load(Ordering::SeqCst);
        match log.get(index as usize) {
            Some(entry) if trimmed_upto == 0 || index > trimmed_upto => Ok(entry.clone()),
            _ => Err(LogError::Missing { group: 1, index }),
        }
    }

    async fn transfer(&self, to: NodeId, _deadline: Duration) -> Result<(), ChangeError> {
        if to == LAGGING_NODE {
            return Err(ChangeError::Unfit { node: to, why: "far behind".into() });
        }
        if to != NODE {
            self.machine.leadership(Leadership::Following { leader: Some(to) });
        }
        Ok(())
    }

    async fn checkpoint(&self) -> Result<(), ChangeError> {
        Ok(())
    }

    fn has_lease(&self) -> bool {
        self.lease.load(Ordering::SeqCst) && *self.mode.locked() != Mode::Elsewhere
    }

    fn expects_lease(&self) -> bool {
        self.has_lease() || self.is_renewing.load(Ordering::SeqCst)
    }

    fn headroom(&self) -> u64 {
        self.headroom.load(Ordering::SeqCst)
    }

    fn is_low(&self) -> bool {
        self.headroom() == 0
    }

    fn purged(&self) -> Option<u64> {
        None
    }

    fn trim_wanted(&self) -> watch::Receiver<Option<u64>> {
        self.trim_wanted.subscribe()
    }
}

impl MemoryGroup {
    /// Creates a group, and its replica of partition 1. The replica follows until [`Self::elect`].
    pub fn with_replica(clock: Arc<dyn Clock>) -> (Arc<Self>, Arc<Replica>) {
        let ids = Arc::new(IdGenerator::new(NODE));
        let elections = watch::Sender::new(0);
        let machine = QueueMachine::new(1, NODE, Arc::clone(&clock), Arc::clone(&ids), elections);
        let machine = Arc::new(machine);
        let group = Arc::new(Self {
            machine: Arc::clone(&machine),
            #[cfg(test)]
            ids,
            log: Mutex::default(),
            mode: Mutex::new(Mode::Commits),
            gate: Semaphore::new(PERMITS),
            term: AtomicU64::new(0),
            waiting: AtomicU64::new(0),
            waiting_most: AtomicU64::new(0),
            trimmed_upto: AtomicU64::new(0),
            trim_wanted: watch::Sender::new(None),
            leader_known: Mutex::new(true),
            headroom: AtomicU64::new(u64::MAX),
            lease: AtomicBool::new(true),
            is_renewing: AtomicBool::new(false),
            unreadable: AtomicBool::new(false),
            marks: Semaphore::new(PERMITS),
            errors: Mutex::default(),
            entry_version: AtomicU32::new(entry::VERSION),
        });
        let group_for_version = Arc::clone(&group);
        let version = Arc::new(move || group_for_version.entry_version.load(Ordering::SeqCst));
        let replica = Replica::new(machine, Arc::clone(&group) as _, clock, version);
        (group, Arc::new(replica))
    }

    /// Commits a new message.
    pub fn accept(&self, id: MessageId, envelope: Envelope, body: Bytes) -> Reply {
        self.append(entry::accept(id, envelope, BodyBytes::Inline(body)).payload())
    }

    /// Commits an outcome as if another node had recorded it.
    pub fn record(&self, outcome: &AttemptOutcome) -> Reply {
        self.append(entry::outcome(outcome))
    }

    /// Returns the outcomes in the log.
    pub fn outcomes(&self) -> Vec<AttemptOutcome> {
        self.collect_from_log(|change| {
            if let Change::Outcome(outcome) = change { Some(outcome) } else { None }
        })
    }

    /// Returns the expansions in the log.
    pub fn expansions(&self) -> Vec<Expand> {
        self.collect_from_log(
            |change| if let Change::Expand(expand) = change { Some(expand) } else { None },
        )
    }

    /// Returns the message of each attempt mark in the log.
    pub fn marked(&self) -> Vec<MessageId> {
        self.collect_from_log(
            |change| if let Change::Begin { ids } = change { Some(ids) } else { None },
        )
        .concat()
    }

    /// Decodes every entry, and collects the values that `select` returns for them.
    fn collect_from_log<T>(&self, select: impl Fn(Change) -> Option<T>) -> Vec<T> {
        self.log
            .locked()
            .iter()
            .filter_map(|payload| select(entry::decode(payload).ok()?))
            .collect()
    }

    /// Commits an entry as if another node had proposed it.
    pub fn append(&self, payload: Bytes) -> Reply {
        let mut log = self.log.locked();
        let at = Position { term: self.term.load(Ordering::SeqCst), index: log.len() as u64 };
        log.push(payload.clone());
        self.machine.apply(at, &payload)
    }

    /// Chooses what happens to later proposals.
    pub fn set(&self, mode: Mode) {
        *self.mode.locked() = mode;
    }

    /// Calls `work` while the state of the queue is locked.
    pub fn locked(&self, work: impl FnOnce()) {
        let _state = self.machine.lock();
        work();
    }

    /// Makes reads of the entries up to `upto` fail as if they were purged. With 0, all entries are
    /// readable, including the one at index 0.
    pub fn trim(&self, upto: u64) {
        self.trimmed_upto.store(upto, Ordering::SeqCst);
    }

    /// Makes the replica the leader of a new term, and returns that term.
    pub fn elect(&self) -> u64 {
        let term = self.term.fetch_add(1, Ordering::SeqCst) + 1;
        self.machine.leadership(Leadership::Leading { term });
        term
    }
}

/// Uses up a permit. If none arrives in time, fails as if no majority had answered.
async fn take_permit(permits: &Semaphore, deadline: Duration) -> Result<(), ProposeError> {
    let Ok(Ok(permit)) = tokio::time::timeout(deadline, permits.acquire()).await else {
        return Err(ProposeError::Timeout(deadline));
    };
    permit.forget();
    Ok(())
}
