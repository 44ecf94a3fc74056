//! Gets damaged entries from other nodes (docs/internals/log-format.md §11).
//!
//! Term and index identify an entry, so any replica's copy will do, even if the entry is not
//! committed. The log checks that the bytes are those that it wrote.

use std::{
    fmt,
    future::{Future, pending},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use ppsw_base::NodeId;
use ppsw_proto::raft::{self as wire, raft_client::RaftClient};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tonic::Code;

use super::{Dial, GroupId, PeerChannel, network::PROTOCOL_VERSION, store::Store, types};
use crate::{
    limits::{self, REPAIR_APPLY_MAX, REPAIR_PAUSE, REPAIR_TOLD_AFTER},
    log::{Entry, LogError, Position},
};

/// The control group, whose entries are never skipped: its state must be the same on all nodes.
const CONTROL: GroupId = 0;

/// The other nodes, as one replica asks them for entries.
pub(crate) struct Sources {
    node: NodeId,
    dial: Option<Arc<dyn Dial>>,
    dispenser: Option<Dispenser>,
    /// The index after the last damaged entry that a checkpoint has replaced; 0 if there is none.
    replaced_end: AtomicU64,
    /// Whether the replica was stopped. Then nobody waits for an entry any longer.
    stopped: watch::Sender<bool>,
}

/// Result of one attempt to repair an entry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Repair {
    /// The entry can be read again, or has been purged.
    Done,
    /// No other node has it, except perhaps those that do not answer, or whose programs are too old
    /// to send it.
    Failed { silent: Vec<NodeId>, old: Vec<NodeId> },
}

/// What a group needs an entry for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// For this replica.
    Own,
    /// For a follower, which could use a checkpoint instead.
    Follower,
}

/// How a group goes on after it has met a damaged entry.
pub(super) enum Recovered {
    /// It reads the entry again.
    Repaired,
    /// It does not send the entry. Only for [`Need::Follower`].
    Withheld,
    /// It uses this empty entry, because no node has the real one.
    Skipped(Entry),
}

/// Whether a leader can serve its followers without an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dispensable {
    /// A checkpoint has replaced the entry.
    Replaced,
    /// The replica does not lead.
    NoFollowers,
    /// That may change in a moment, because the replica has not caught up with its log.
    NotYet,
    /// The checkpoint is still being taken.
    Unknown,
    No,
}

/// Asks the running replica to replace the entry with this index by a checkpoint.
pub(super) type Dispenser = Box<dyn Fn(u64) -> BoxFuture<'static, Dispensable> + Send + Sync>;

/// Answer of one node.
enum Answer {
    Found(Bytes),
    No,
    Old,
    Silent,
}

impl Sources {
    pub(super) fn new(node: NodeId, dial: Arc<dyn Dial>, dispenser: Dispenser) -> Self {
        Self { node, dial: Some(dial), dispenser: Some(dispenser), ..Self::none() }
    }

    /// No other nodes.
    pub(crate) fn none() -> Self {
        let (replaced_end, stopped) = (AtomicU64::new(0), watch::Sender::default());
        Self { node: 0, dial: None, dispenser: None, replaced_end, stopped }
    }

    pub(crate) fn stop(&self) {
        self.stopped.send_replace(true);
    }

    fn is_lost(&self, node: NodeId) -> bool {
        self.dial.as_ref().is_some_and(|dial| dial.is_lost(node))
    }

    async fn stopped(&self) {
        if self.stopped.subscribe().wait_for(|stopped| *stopped).await.is_err() {
            // The sender lives in `self`, so this does not happen.
            pending::<()>().await;
        }
    }

    async fn ask(&self, node: NodeId, group: GroupId, position: Position) -> Answer {
        let channel = self.dial.as_ref().and_then(|dial| dial.channel(node, PeerChannel::Bulk));
        // A node that was removed meanwhile has no address.
        let Some(channel) = channel else { return Answer::No };
        let mut client = RaftClient::new(channel).max_decoding_message_size(limits::RPC_BYTES_MAX);
        let Position { term, index } = position;
        let request = wire::ReadRequest {
            target: Some(wire::Target { version: PROTOCOL_VERSION, node, group }),
            log_id: Some(wire::LogId { term, index }),
        };
        match timeout(limits::RPC_ANSWER_MAX, client.read(request)).await {
            Ok(Ok(reply)) => {
                let reply = reply.into_inner();
                match reply.kind() {
                    wire::read_reply::Kind::Found => Answer::Found(reply.payload),
                    wire::read_reply::Kind::Absent | wire::read_reply::Kind::Damaged => Answer::No,
                    wire::read_reply::Kind::Unknown => Answer::Silent,
                }
            }
            Ok(Err(status)) if status.code() == Code::Unimplemented => Answer::Old,
            Ok(Err(_)) | Err(_) => Answer::Silent,
        }
    }
}

impl fmt::Debug for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sources").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Store {
    /// Tries once to repair a damaged entry.
    ///
    /// # Errors
    /// The log has ended.
    pub(crate) async fn repair(&self, index: u64) -> Result<Repair, LogError> {
        if self.correct(index, false).await? {
            return Ok(Repair::Done);
        }
        let Some(position) = self.log().position(self.group(), index) else {
            return Ok(Repair::Done);
        };
        let sources = self.sources();
        let nodes = sources.dial.as_ref().map(|dial| dial.nodes()).unwrap_or_default();
        let others = nodes.into_iter().filter(|node| *node != sources.node);
        let group = self.group();
        let mut answers: FuturesUnordered<_> = others
            .map(|node| async move { (node, sources.ask(node, group, position).await) })
            .collect();
        let (mut silent, mut old) = (Vec::new(), Vec::new());
        while let Some((node, answer)) = answers.next().await {
            match answer {
                Answer::Found(payload) => {
                    if self.restore(Entry { position, payload }).await? {
                        tracing::warn!(group, index, node, "got a damaged entry from another node");
                        return Ok(Repair::Done);
                    }
                    tracing::error!(group, index, node, "this node has a different entry");
                }
                Answer::No => {}
                Answer::Old => old.push(node),
                Answer::Silent => silent.push(node),
            }
        }
        if self.correct(index, true).await? {
            return Ok(Repair::Done);
        }
        Ok(Repair::Failed { silent, old })
    }

    /// Repairs a damaged entry that the group cannot go on without. Waits for the nodes that may
    /// have it, however long that takes, unless a checkpoint makes the entry unnecessary.
    ///
    /// Nothing is written if it is skipped, so a copy that turns up later is still used after the next
    /// start.
    ///
    /// # Errors
    /// The log has ended. This ends it if the entry may be more than a part of one message, or if
    /// other nodes cannot be asked because their programs are too old.
    pub(super) async fn recover(&self, index: u64, need: Need) -> Result<Recovered, LogError> {
        let (began, mut told) = (Instant::now(), None::<Instant>);
        let group = self.group();
        loop {
            let (silent, old) = match self.unless_stopped(self.repair(index)).await? {
                Repair::Done => return Ok(Recovered::Repaired),
                Repair::Failed { silent, old } => (silent, old),
            };
            let dispensable = match need {
                Need::Own => Dispensable::No,
                Need::Follower => self.unless_stopped(self.dispense_with(index).map(Ok)).await?,
            };
            let is_needed = match dispensable {
                Dispensable::Replaced | Dispensable::NoFollowers => return Ok(Recovered::Withheld),
                // To catch up, the leader may need the very follower that waits for this entry.
                Dispensable::NotYet => began.elapsed() >= REPAIR_APPLY_MAX,
                Dispensable::Unknown => false,
                Dispensable::No => true,
            };
            // The removal of a lost node cannot finish while this group waits for it.
            if is_needed && silent.iter().all(|node| self.sources().is_lost(*node)) {
                let payload = self.log().damaged_payload(group, index).unwrap_or_default();
                let Some(position) = self.log().position(group, index) else {
                    return Ok(Recovered::Repaired);
                };
                if group != CONTROL && old.is_empty() && types::is_proposal(&payload) {
                    metrics::counter!("ppsw_log_lost_entries_total").increment(1);
                    tracing::error!(group, index, "no node has this entry: a message may be lost");
                    return Ok(Recovered::Skipped(Entry { position, payload: types::blank() }));
                }
                // The other groups need this node's votes in order to remove a lost one.
                if silent.is_empty() {
                    return Err(self.log().give_up(group, index));
                }
            }
            if is_needed && told.is_none_or(|at| at.elapsed() >= REPAIR_TOLD_AFTER) {
                told = Some(Instant::now());
                tracing::error!(
                    group,
                    index,
                    nodes = ?silent,
                    "this group waits for a damaged entry that only these nodes may have: start them, or \
                     remove those that never come back"
                );
            }
            self.unless_stopped(sleep(REPAIR_PAUSE).map(Ok)).await?;
        }
    }

    /// Lets the replica replace an entry by a checkpoint, and notes it if that succeeds.
    async fn dispense_with(&self, index: u64) -> Dispensable {
        let sources = self.sources();
        let Some(dispenser) = &sources.dispenser else { return Dispensable::No };
        let dispensable = dispenser(index).await;
        if dispensable == Dispensable::Replaced
            && sources.replaced_end.fetch_max(index + 1, Ordering::AcqRel) <= index
        {
            tracing::warn!(group = self.group(), index, "a checkpoint replaces a damaged entry");
        }
        dispensable
    }

    /// Whether the log from `next` on has a damaged entry that a checkpoint has replaced.
    pub(super) fn is_replaced(&self, next: u64) -> bool {
        next < self.sources().replaced_end.load(Ordering::Acquire)
            && self.log().state(self.group()).first.is_some_and(|first| first <= next)
    }

    /// Repairs a damaged entry for somebody who can try again later.
    pub(super) async fn repair_soon(&self, index: u64, max_wait: Duration) -> Result<(), LogError> {
        // Afterwards, the entry is read again, and that tells whether it is repaired.
        timeout(max_wait, self.unless_stopped(self.repair(index)))
            .await
            .map_or(Ok(()), |done| done.map(drop))
    }

    async fn unless_stopped<T>(
        &self,
        work: impl Future<Output = Result<T, LogError>>,
    ) -> Result<T, LogError> {
        tokio::select! {
            done = work => done,
            () = self.sources().stopped() => Err(LogError::Disk("the group was stopped".to_owned())),
        }
    }

    /// Restores a damaged entry without other nodes, if that is possible.
    async fn correct(&self, index: u64, alone: bool) -> Result<bool, LogError> {
        let group = self.group();
        match self.blocking(move |log| log.correct(group, index, alone)).await {
            Ok(Some(entry)) => self.restore(entry).await,
            Ok(None) => Ok(false),
            Err(LogError::Missing { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Writes an entry again. Returns false if it is not the one that stood there.
    async fn restore(&self, entry: Entry) -> Result<bool, LogError> {
        let group = self.group();
        match Self::written(|done| self.log().restore(group, &entry, done)).await {
            Ok(()) | Err(LogError::Missing { .. }) => Ok(true),
            Err(LogError::Misuse(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
