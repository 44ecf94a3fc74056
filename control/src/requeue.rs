//! Adds the waiting messages of logs that no node uses to the queue of a cluster. This serves
//! `ppswd salvage --into`, and nodes that have kept a copy of a diverged replica.
//!
//! The messages go in batches. For each batch, the cluster says which of them it has already, and
//! names a partition for the others. Each of those is then streamed as a head with its queue
//! record, followed by its body. The cluster remembers imports, so a run can be repeated.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    fmt::Display,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use ppsw_base::{Clock as _, MessageId, PartitionId, SystemClock};
use ppsw_proto::control::{self as pb, admin_client::AdminClient};
use ppsw_spool::{
    group::Position,
    queue::{Damage, Salvage, Salvaged},
};
use tokio::{sync::mpsc, task::spawn_blocking, time::sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, transport::Channel};

/// Messages that are sent at a time.
const CONCURRENT_MAX: usize = 16;

/// Messages that the cluster is asked about at once.
const BATCH_MAX: usize = 1_000;

/// How long to wait for a partition without a leader, or a cluster that has just started.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// How long to wait, after the cluster has answered, for the reading task to report damage.
const READER_TIMEOUT: Duration = Duration::from_millis(500);

/// The way into the queue of a cluster.
#[tonic::async_trait]
pub trait Destination: Sync {
    /// Finds the messages that the cluster has already.
    async fn find(&self, request: pb::FindImportedRequest)
    -> Result<pb::FindImportedReply, Status>;

    /// Adds one message to a partition.
    async fn import(
        &self,
        partition: PartitionId,
        pieces: ReceiverStream<pb::ImportPiece>,
    ) -> Result<pb::ImportReply, Status>;
}

#[tonic::async_trait]
impl Destination for AdminClient<Channel> {
    async fn find(
        &self,
        request: pb::FindImportedRequest,
    ) -> Result<pb::FindImportedReply, Status> {
        Ok(self.clone().find_imported(request).await?.into_inner())
    }

    async fn import(
        &self,
        _: PartitionId,
        pieces: ReceiverStream<pb::ImportPiece>,
    ) -> Result<pb::ImportReply, Status> {
        Ok(Self::import(&mut self.clone(), pieces).await?.into_inner())
    }
}

/// The source of an import: logs of one cluster that are read together.
#[derive(Clone)]
pub struct History {
    /// The waiting messages that were found in the logs.
    pub salvage: Arc<Salvage>,
    /// The cluster that wrote the logs.
    pub cluster: String,
    /// Whether that cluster may have gone on with other entries at the same positions.
    pub diverged: bool,
}

/// The outcomes of requeuing the messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Whether each message was added or already known. Several logs may contain the same one.
    was_added: HashMap<MessageId, bool>,
    /// The number of messages that the cluster has refused. Another try may add them.
    pub refused: usize,
    /// The partitions that could not be asked what they have. Their mail may be delivered twice.
    pub silent: BTreeSet<PartitionId>,
}

/// The result of importing a message.
enum ImportResult {
    Added,
    /// It was imported before.
    Known,
    Damaged(Damage),
}

impl Tally {
    #[must_use]
    pub fn added(&self) -> usize {
        self.was_added.values().filter(|was_added| **was_added).count()
    }

    /// The number of messages that the cluster had already.
    #[must_use]
    pub fn known(&self) -> usize {
        self.was_added.len() - self.added()
    }

    /// Counts a message as known, unless this run has added it from another log.
    fn count_known(&mut self, id: MessageId) {
        self.was_added.entry(id).or_insert(false);
    }

    fn count_added(&mut self, id: MessageId) {
        self.was_added.insert(id, true);
    }

    /// Adds all messages that the cluster does not have yet, and counts them. `report` is called
    /// for each one that is damaged or refused.
    ///
    /// # Errors
    /// The cluster cannot be asked what it has.
    pub async fn add(
        &mut self,
        history: &History,
        destination: &dyn Destination,
        report: fn(&dyn Display),
    ) -> Result<(), Status> {
        let mut messages = history.salvage.messages();
        loop {
            let batch: Vec<Salvaged> = messages.by_ref().take(BATCH_MAX).collect();
            if batch.is_empty() {
                return Ok(());
            }

            // Ask which messages the cluster has. The blocking task needs copies that it owns.
            let task_history = history.clone();
            let task_batch = batch.clone();
            let request = spawn_blocking(move || task_history.find_request(&task_batch))
                .await
                .map_err(cancelled)?;
            let found = retry_while_unavailable(|| destination.find(request.clone())).await?;
            self.silent.extend(found.silent);
            let known_ids: HashSet<String> = found.ids.into_iter().collect();
            let (known, new): (Vec<Salvaged>, Vec<Salvaged>) =
                batch.into_iter().partition(|it| known_ids.contains(&it.message.id.to_string()));
            for salvaged in &known {
                self.count_known(salvaged.message.id);
            }

            // Import the other messages into the partition that the cluster has named.
            let imports = stream::iter(new).map(|salvaged| async move {
                let result = retry_while_unavailable(|| {
                    history.send(destination, found.into, salvaged.clone())
                })
                .await;
                (salvaged.message.id, result)
            });
            let mut imports = imports.buffer_unordered(CONCURRENT_MAX);
            while let Some((id, result)) = imports.next().await {
                match result {
                    Ok(ImportResult::Added) => self.count_added(id),
                    Ok(ImportResult::Known) => self.count_known(id),
                    Ok(ImportResult::Damaged(damage)) => report(&damage),
                    Err(status) => {
                        self.refused += 1;
                        report(&format!("{id}: not added: {}", status.message()));
                    }
                }
            }
        }
    }
}

impl History {
    /// Describes messages so that the cluster can recognise them. Blocks on the disk.
    fn find_request(&self, batch: &[Salvaged]) -> pb::FindImportedRequest {
        pb::FindImportedRequest {
            cluster: self.cluster.clone(),
            messages: batch.iter().map(|salvaged| self.describe(salvaged)).collect(),
            diverged: self.diverged,
        }
    }

    fn describe(&self, salvaged: &Salvaged) -> pb::FormerMessage {
        let Position { term, index } = self.salvage.origin(salvaged);
        let mut message = pb::FormerMessage {
            id: salvaged.message.id.to_string(),
            partition: salvaged.partition,
            term,
            index,
            checksum: None,
            received_ms: None,
        };

        // After a divergence, the same id or position may belong to another message.
        if self.diverged {
            message.received_ms = Some(salvaged.message.envelope.received.0);
            if let Some((index, checksum)) = self.salvage.fingerprint(salvaged) {
                message.index = index;
                message.checksum = Some(checksum);
            }
        }
        message
    }

    /// Imports one message. A blocking task reads it from the log while it is being sent.
    async fn send(
        &self,
        destination: &dyn Destination,
        partition: PartitionId,
        salvaged: Salvaged,
    ) -> Result<ImportResult, Status> {
        let (sender, receiver) = mpsc::channel(1);
        let history = self.clone();
        let reader = spawn_blocking(move || history.read(partition, &salvaged, &sender));
        let answer = destination.import(partition, ReceiverStream::new(receiver)).await;
        // If the reader finds damage, the stream ends too early and the cluster refuses the
        // message. The damage is then reported instead. The two `Ok`s are from the timeout and the
        // task.
        if let Ok(Ok(Err(damage))) = tokio::time::timeout(READER_TIMEOUT, reader).await {
            return Ok(ImportResult::Damaged(damage));
        }
        // The reply has the message's new id, or none if it was imported before.
        Ok(if answer?.id.is_empty() { ImportResult::Known } else { ImportResult::Added })
    }

    /// Reads a message into a channel, and stops early if that is closed. Blocks on the disk.
    fn read(
        &self,
        partition: PartitionId,
        salvaged: &Salvaged,
        pieces: &mpsc::Sender<pb::ImportPiece>,
    ) -> Result<(), Damage> {
        let head = pb::ImportHead {
            partition,
            cluster: self.cluster.clone(),
            id: salvaged.message.id.to_string(),
            record: self.salvage.record(salvaged)?,
        };
        let first = Ok(pb::ImportPiece { head: Some(head), content: Bytes::new() });
        let body = self.salvage.body(salvaged);
        let rest = body.map(|chunk| chunk.map(|content| pb::ImportPiece { head: None, content }));
        for piece in std::iter::once(first).chain(rest) {
            if pieces.blocking_send(piece?).is_err() {
                break;
            }
        }
        Ok(())
    }
}

/// Repeats a request while the cluster cannot answer it. A repeated import adds nothing twice.
async fn retry_while_unavailable<T, F>(mut ask: impl FnMut() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    let begun = SystemClock.instant();
    loop {
        let status = match ask().await {
            Ok(reply) => return Ok(reply),
            Err(status) => status,
        };
        let waited = SystemClock.instant().saturating_duration_since(begun);
        if status.code() != Code::Unavailable || waited > RETRY_TIMEOUT {
            return Err(status);
        }
        sleep(RETRY_PAUSE).await;
    }
}

fn cancelled(error: tokio::task::JoinError) -> Status {
    Status::cancelled(format!("reading was cancelled: {error}"))
}
