//! Gets damaged entries from other nodes (docs/internals/log-format.md §11).
//!
//! Term and index identify an entry, so any replica's copy will do, even if the entry is not
//! committed. The log checks that the bytes are those that it wrote.

use std::{
    fmt,
    future::{Future, pending},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};
use ppsw_base::NodeId;
use ppsw_proto::raft::{self as wire, raft_client::RaftClient};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tonic::Code;

use super::{Dial, GroupId, PeerChannel, network::PROTOCOL_VERSION, store::Store, types};
use crate::{
    limits::{self, REPAIR_PAUSE, REPAIR_TOLD_AFTER},
    log::{Entry, LogError, Position},
};

/// The control group, whose entries are never skipped: its state must be the same on all nodes.
const CONTROL: GroupId = 0;

/// The other nodes, as one replica asks them for entries.
pub(crate) struct Sources {
    node: NodeId,
    dial: Option<Arc<dyn Dial>>,
    /// Whether the replica was stopped. Then nobody waits for an entry any longer.
    stopped: watch::Sender<bool>,
}

/// Result of one attempt to repair an entry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Repair {
    /// The entry can be read again, or has been purged.
    Done,
    /// These nodes may have it, and do not answer.
    Silent(Vec<NodeId>),
    /// No other node has it, except perhaps these, whose programs are too old to send it.
    Nobody { old: Vec<NodeId> },
}

/// Answer of one node.
enum Answer {
    Found(Bytes),
    No,
    Old,
    Silent,
}

impl Sources {
    pub(crate) fn new(node: NodeId, dial: Arc<dyn Dial>) -> Self {
        Self { node, dial: Some(dial), stopped: watch::Sender::default() }
    }

    /// No other nodes.
    pub(crate) fn none() -> Self {
        Self { node: 0, dial: None, stopped: watch::Sender::default() }
    }

    pub(crate) fn stop(&self) {
        self.stopped.send_replace(true);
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
        Ok(if silent.is_empty() { Repair::Nobody { old } } else { Repair::Silent(silent) })
    }

    /// Repairs a damaged entry that the group cannot go on without. Waits for the nodes that may
    /// have it, however long that takes. `None`: it can be read now. Otherwise no node has it, and it
    /// is lost: returns an empty entry to use instead.
    ///
    /// Nothing is written then, so a copy that turns up later is still used after the next start.
    ///
    /// # Errors
    /// The log has ended. This ends it if the entry may be more than a part of one message, or if
    /// other nodes cannot be asked because their programs are too old.
    pub(super) async fn recover(&self, index: u64) -> Result<Option<Entry>, LogError> {
        let mut told: Option<Instant> = None;
        let group = self.group();
        loop {
            match self.unless_stopped(self.repair(index)).await? {
                Repair::Done => return Ok(None),
                Repair::Silent(nodes) => {
                    if told.is_none_or(|at| at.elapsed() >= REPAIR_TOLD_AFTER) {
                        told = Some(Instant::now());
                        tracing::error!(
                            group,
                            index,
                            ?nodes,
                            "this group waits for a damaged entry that only these nodes may have: start them, or \
                             remove those that never come back"
                        );
                    }
                    self.unless_stopped(async {
                        sleep(REPAIR_PAUSE).await;
                        Ok(())
                    })
                    .await?;
                }
                Repair::Nobody { old } => {
                    let payload = self.log().damaged_payload(group, index).unwrap_or_default();
                    let Some(position) = self.log().position(group, index) else { return Ok(None) };
                    if group == CONTROL || !old.is_empty() || !types::is_proposal(&payload) {
                        return Err(self.log().give_up(group, index));
                    }
                    metrics::counter!("ppsw_log_lost_entries_total").increment(1);
                    tracing::error!(group, index, "no node has this entry: a message may be lost");
                    return Ok(Some(Entry { position, payload: types::blank() }));
                }
            }
        }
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
