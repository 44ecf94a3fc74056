//! Finds the waiting messages in logs that no node uses: those of dead nodes, or of a lost cluster.
//!
//! The logs may be damaged, and are never changed. All entries count, committed or not: mail whose
//! client never got its `250` may be delivered twice, but none is lost.
//!
//! For each partition, [`Merged`] takes the most advanced log and fills its gaps from the others.
//! The entries are replayed into an ordinary [`Index`], and what is left in it was waiting. Bodies
//! stay in the files until they are asked for.

mod merged;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, iter,
    path::PathBuf,
    sync::Arc,
};

use bytes::Bytes;
use ppsw_base::{MessageId, PartitionId};
use prost::Message as _;

use self::merged::Merged;
use super::{
    entry::{self, Change, EntryError, NewBody, Part, envelope::EncodedEnvelope},
    index::Index,
    message::{Body, QueuedMessage, RecipientEntry},
};
use crate::{
    env::Disk,
    group::{GroupId, Machine, Position, dormant::read_checkpoint, proposal_of},
    limits::{ENTRY_BYTES_MAX, INLINE_BODY_BYTES_MAX},
    log::{
        LogError,
        salvage_reader::{self, SalvageReader},
    },
};

/// Number of the control group.
const CONTROL_GROUP: GroupId = 0;

/// Room for the other fields of the entry with which a message enters another cluster.
const IMPORT_OVERHEAD_BYTES: usize = 1024;

/// The messages that can be saved from the logs of one cluster.
pub struct Salvage {
    logs: Arc<[SalvageReader]>,
    queues: BTreeMap<PartitionId, Queue>,
    damage: Vec<Damage>,
}

/// A partition after the last entry.
struct Queue {
    entries: Merged,
    index: Index,
}

/// A message that was waiting.
#[derive(Clone, Debug)]
pub struct Salvaged {
    pub partition: PartitionId,
    /// The most advanced log of its partition, as a position in the directories that were given to
    /// [`Salvage::read`].
    pub log: usize,
    pub message: Arc<QueuedMessage>,
}

/// Something that cannot be saved. Its text names a message, or a file and offset:
///
/// ```text
/// ID: a part of its content is damaged or missing
/// log/0000000000000003.seg:0: the segment is missing
/// FILE:OFFSET: REASON; it was about message ID
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Damage {
    /// A part of a message is lost.
    Message { id: MessageId, what: String },
    /// A part of a file is lost.
    Place {
        file: PathBuf,
        offset: u64,
        bytes: u64,
        what: String,
        /// The message that the damaged entry was about, as far as it can be read.
        id: Option<MessageId>,
    },
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Message { id, what } => write!(f, "{id}: {what}"),
            Self::Place { file, offset, what, id, .. } => {
                write!(f, "{}:{offset}: {what}", file.display())?;
                id.map_or(Ok(()), |id| write!(f, "; it was about message {id}"))
            }
        }
    }
}

impl Salvage {
    /// Reads the logs in these directories. They belong to different nodes of one cluster.
    ///
    /// # Errors
    /// `Disk` or `NoLog` if a directory cannot be read or has no log; `Version` or `Misuse` if a
    /// newer program wrote a log.
    pub fn read(disk: &dyn Disk, dirs: &[PathBuf]) -> Result<Self, LogError> {
        let logs = dirs.iter().map(|dir| SalvageReader::read(disk, dir));
        let logs: Arc<[SalvageReader]> = logs.collect::<Result<Vec<_>, _>>()?.into();
        let groups: BTreeSet<GroupId> = logs.iter().flat_map(SalvageReader::groups).collect();

        let mut queues = BTreeMap::new();
        let mut losses = Losses::default();
        for group in groups {
            if let Some(queue) = Queue::replay(&logs, group, &mut losses)? {
                queues.insert(group, queue);
            }
        }
        let mut salvage = Self { logs, queues, damage: Vec::new() };
        salvage.damage = salvage.describe_losses(losses);
        Ok(salvage)
    }

    /// Returns the losses.
    #[must_use]
    pub fn damage(&self) -> &[Damage] {
        &self.damage
    }

    /// All waiting messages, oldest first.
    pub fn messages(&self) -> impl Iterator<Item = Salvaged> + '_ {
        let mut ids = Vec::new();
        for (&partition, queue) in &self.queues {
            ids.extend(queue.index.ids().map(|id| (id, partition)));
        }
        ids.sort_unstable();

        ids.into_iter().filter_map(|(id, partition)| {
            let queue = self.queues.get(&partition)?;
            let message = queue.index.get(id)?;
            Some(Salvaged { partition, log: queue.entries.best, message })
        })
    }

    /// Restores `machine` from the checkpoint of the control group, and applies all readable
    /// entries after it.
    pub fn replay_control(&self, machine: &dyn Machine) {
        let Some(best) = merged::best(&self.logs, CONTROL_GROUP) else { return };
        let stored = self.logs.get(best).and_then(|log| log.checkpoint(CONTROL_GROUP));
        let checkpoint = stored.and_then(|stored| read_checkpoint(stored).ok()).unwrap_or_default();
        let logs = Arc::clone(&self.logs);
        let entries = Merged::new(logs, CONTROL_GROUP, best, checkpoint.upto);
        machine.restore(&checkpoint);
        for index in entries.range() {
            if let Some((position, Ok(proposal))) = entries.proposal(index) {
                machine.apply(position, &proposal);
            }
        }
    }

    /// Returns the position of the entry with which a message came into its partition. If
    /// compaction has rewritten the message, this is the entry after which its state was copied,
    /// provided that a log still has it.
    ///
    /// If the message's entry cannot be found, the term and index are both 0.
    #[must_use]
    pub fn origin(&self, salvaged: &Salvaged) -> Position {
        let id = salvaged.message.id;
        let Some(queue) = self.queues.get(&salvaged.partition) else { return Position::default() };
        let envelope_index = queue.index.record_of(id).unwrap_or_default();

        if let Ok(payload) = self.payload(salvaged.partition, id, envelope_index)
            && let Ok(Change::Carry { made_at, .. }) = entry::decode(&payload)
            && let Some((_, position)) = queue.entries.find(made_at)
        {
            return position;
        }
        queue.entries.find(envelope_index).map(|(_, position)| position).unwrap_or_default()
    }

    /// The index and the checksum of the entry that contains a message. Unlike a position, they
    /// identify it even in a log that was rolled back.
    #[must_use]
    pub fn fingerprint(&self, salvaged: &Salvaged) -> Option<(u64, u32)> {
        let id = salvaged.message.id;
        let index = self.queues.get(&salvaged.partition)?.index.record_of(id)?;
        let payload = self.payload(salvaged.partition, id, index).ok()?;
        Some((index, crc32c::crc32c(&payload)))
    }

    /// The header fields that were added to a message.
    ///
    /// # Errors
    /// The entry with the envelope is damaged or missing.
    pub fn prepend(&self, salvaged: &Salvaged) -> Result<Bytes, Damage> {
        let id = salvaged.message.id;
        let queue = self.queues.get(&salvaged.partition);
        let envelope_index = queue.and_then(|queue| queue.index.record_of(id));
        let payload = self.payload(salvaged.partition, id, envelope_index.unwrap_or_default())?;
        match entry::contents_of(payload, id) {
            Ok((prepend, _)) => Ok(prepend),
            Err(error) => Err(Damage::Message { id, what: error.to_string() }),
        }
    }

    /// The content of a message as it was received, in pieces.
    pub fn body(
        self: &Arc<Self>,
        salvaged: &Salvaged,
    ) -> impl Iterator<Item = Result<Bytes, Damage>> + Send + use<> {
        let parts: Vec<(u64, Part)> = match &salvaged.message.body {
            Body::Inline { index } => vec![(*index, Part::Whole)],
            Body::Chunks { indexes } => {
                iter::zip(indexes.iter().copied(), (0..).map(Part::Chunk)).collect()
            }
        };

        let salvage = Arc::clone(self);
        let id = salvaged.message.id;
        let partition = salvaged.partition;
        parts.into_iter().map(move |(index, part)| {
            let payload = salvage.payload(partition, id, index)?;
            entry::body_of(payload, id, part)
                .map_err(|error| Damage::Message { id, what: error.to_string() })
        })
    }

    /// The state of a message, for [`super::Import`].
    ///
    /// # Errors
    /// The entry with the envelope is damaged or missing.
    pub fn record(&self, salvaged: &Salvaged) -> Result<Bytes, Damage> {
        let prepend = self.prepend(salvaged)?;
        let mut message = QueuedMessage::clone(&salvaged.message);
        let body_bytes = message.size.saturating_sub(prepend.len() as u64);
        message.envelope.prepend = prepend;
        let queue = self.queues.get(&salvaged.partition);
        let attempt_flags = queue.map(|queue| queue.index.tried(message.id)).unwrap_or_default();
        let record = entry::record(&message, attempt_flags, body_bytes).encode_to_vec();
        // The `Import` entry has to hold the record, and perhaps an inline body as well.
        if record.len() + INLINE_BODY_BYTES_MAX + IMPORT_OVERHEAD_BYTES <= ENTRY_BYTES_MAX {
            return Ok(record.into());
        }

        // With thousands of recipients, the error texts can make the record too long to import.
        message.recipients.iter_mut().for_each(RecipientEntry::forget_error);
        Ok(entry::record(&message, attempt_flags, body_bytes).encode_to_vec().into())
    }

    /// Reads the entry at `index`. A failure is reported as damage to the message `id`.
    fn payload(&self, partition: PartitionId, id: MessageId, index: u64) -> Result<Bytes, Damage> {
        let queue = self.queues.get(&partition);
        match queue.and_then(|queue| queue.entries.proposal(index)) {
            Some((_, Ok(payload))) => Ok(payload),
            Some((_, Err(damage))) => Err(file_damage(damage, Some(id))),
            None => Err(Damage::Message { id, what: "a part of it is missing".to_owned() }),
        }
    }

    /// Lists the damage that has caused a loss.
    fn describe_losses(&self, losses: Losses) -> Vec<Damage> {
        let mut reported = Vec::new();
        for log in self.logs.iter() {
            for damage in log.damage().iter().filter(|damage| self.is_loss(damage)) {
                // Messages that lack a chunk are reported by their ids, below.
                let id = damaged_subject(log, damage);
                if id.is_none_or(|id| !losses.incomplete_messages.contains(&id)) {
                    reported.push(file_damage(damage.clone(), id));
                }
            }
        }
        reported.extend(losses.unreadable.into_iter().map(|damage| file_damage(damage, None)));

        for id in losses.incomplete_messages {
            // The missing chunk may belong to only one of several copies. If compaction has
            // rewritten the message, the original or a later copy can still be complete.
            let is_saved = self.queues.values().any(|queue| queue.index.get(id).is_some());
            if !is_saved {
                let what = "a part of its content is damaged or missing".to_owned();
                reported.push(Damage::Message { id, what });
            }
        }
        reported
    }

    /// Whether damage to a file may have lost something that is needed.
    ///
    /// It is harmless if the checkpoint covers the damaged entry, or another log has it. Damage
    /// that cannot be attributed to an entry of a known group could have hit anything, so it
    /// counts.
    fn is_loss(&self, damage: &salvage_reader::Damage) -> bool {
        let Some((group, position)) = damage.entry else { return true };
        let Some(queue) = self.queues.get(&group) else { return true };
        position.index >= queue.entries.range().start
            && queue.entries.find(position.index).is_none()
    }
}

/// The losses that the replay finds.
#[derive(Default)]
struct Losses {
    /// Messages that lack a chunk.
    incomplete_messages: BTreeSet<MessageId>,
    /// Entries that were intact when the log was scanned, but failed when they were read again.
    unreadable: Vec<salvage_reader::Damage>,
}

impl Queue {
    /// Rebuilds the queue of a group from its checkpoint and all readable entries after it.
    fn replay(
        logs: &Arc<[SalvageReader]>,
        group: GroupId,
        losses: &mut Losses,
    ) -> Result<Option<Self>, LogError> {
        let Some(best) = merged::best(logs, group) else { return Ok(None) };
        let stored = logs.get(best).and_then(|log| log.checkpoint(group));
        let checkpoint = stored.map(read_checkpoint).transpose().map_err(|e| misuse(group, e))?;
        let checkpoint = checkpoint.unwrap_or_default();
        let entries = Merged::new(Arc::clone(logs), group, best, checkpoint.upto);
        // The control group holds the cluster's shared state and no mail, so its index stays empty.
        // Its entries are merged all the same, so that `is_loss` can judge damage to them.
        if group == CONTROL_GROUP {
            return Ok(Some(Self { entries, index: Index::default() }));
        }

        let remembered =
            entry::read_checkpoint_state(&checkpoint.state).map_err(|e| misuse(group, e))?;
        let mut queue = Self { entries, index: Index::restored(remembered) };
        queue.apply_entries(group, losses)?;
        Ok(Some(queue))
    }

    /// Applies all readable entries to the index. Fails if a newer program wrote one of them.
    fn apply_entries(&mut self, group: GroupId, losses: &mut Losses) -> Result<(), LogError> {
        let Self { entries, index } = self;
        // This is never reset, because any later entry may depend on the missing one.
        let mut is_after_gap = false;
        for at in entries.range() {
            let payload = match entries.entry(at) {
                Some(Ok(payload)) => payload,
                Some(Err(damage)) => {
                    losses.unreadable.push(damage);
                    is_after_gap = true;
                    continue;
                }
                None => {
                    is_after_gap = true;
                    continue;
                }
            };
            // Raft's own entries, such as changes of membership, contain nothing for the queue.
            let Some(proposal) = proposal_of(&payload) else { continue };
            let Some((_, position)) = entries.find(at) else { continue };
            match entry::decode(&proposal) {
                Ok(change) if is_after_gap => apply_after_gap(index, position, change, losses),
                // A refusal is no loss here, because every replica has made it too.
                Ok(change) => drop(index.apply(position, proposal.len() as u64, change)),
                Err(EntryError::Newer(why)) => {
                    return Err(misuse(group, format!("entry {at}: {why}")));
                }
                // Every replica has refused it.
                Err(EntryError::Bad(_)) => {}
            }
        }
        Ok(())
    }
}

fn misuse(group: GroupId, why: impl fmt::Display) -> LogError {
    LogError::Misuse(format!("partition {group}: {why}"))
}

/// Applies an entry that may depend on one that is lost.
fn apply_after_gap(
    index: &mut Index,
    entry_position: Position,
    change: Change,
    losses: &mut Losses,
) {
    match &change {
        Change::Accept { id, body: NewBody::Chunks { count, .. }, .. }
        | Change::Carry { id, body: NewBody::Chunks { count, .. }, .. }
        | Change::Import { id, body: NewBody::Chunks { count, .. }, .. }
            if index.chunks(*id, *count).is_none() =>
        {
            losses.incomplete_messages.insert(*id);
        }
        Change::Outcome(outcome) if index.get(outcome.message).is_none() => {
            // The index will refuse this outcome, because its message is lost. But the bounces or
            // list copies that it created may be whole, so each is queued by a made-up `Accept`.
            // That has the outcome's position, which is where their content will be read from.
            for created in &outcome.creates {
                let envelope = EncodedEnvelope::new(created.envelope.clone());
                let accept =
                    Change::Accept { id: created.id, envelope, body: created.into(), key: None };
                apply_after_gap(index, entry_position, accept, losses);
            }
        }
        _ => {}
    }

    // A rewritten message (`Carry`) may have part of its record in earlier chunks, so a refusal of
    // such an entry counts as a loss.
    let id_with_chunked_record = match &change {
        Change::Carry { id, rest: Some(_), .. } => Some(*id),
        _ => None,
    };
    // Other refusals are not reported here: missing body chunks were noted above, and the gap
    // itself is reported as damage to a file. The entry's size is given as 0, because the index
    // needs it only to estimate the length of a running node's log.
    if index.apply(entry_position, 0, change).is_err() {
        losses.incomplete_messages.extend(id_with_chunked_record);
    }
}

/// The message that a damaged entry is about, if the entry can still be decoded.
fn damaged_subject(log: &SalvageReader, damage: &salvage_reader::Damage) -> Option<MessageId> {
    let payload = proposal_of(&log.damaged_payload(damage)?)?;
    subject(&entry::decode(&payload).ok()?)
}

/// The message that an entry is about.
fn subject(change: &Change) -> Option<MessageId> {
    match change {
        Change::Chunk { id, .. }
        | Change::RecordChunk { id, .. }
        | Change::Accept { id, .. }
        | Change::Abort { id, .. }
        | Change::Hold { id, .. }
        | Change::Release { id, .. }
        | Change::Wake { id, .. }
        | Change::Members { id, .. }
        | Change::Edit { id, .. }
        | Change::Carry { id, .. }
        | Change::Import { id, .. } => Some(*id),
        Change::Outcome(outcome) => Some(outcome.message),
        Change::Expand(expand) => Some(expand.message),
        Change::Handover { .. }
        | Change::Settle { .. }
        | Change::Begin { .. }
        | Change::CloseKeys => None,
    }
}

fn file_damage(damage: salvage_reader::Damage, id: Option<MessageId>) -> Damage {
    let salvage_reader::Damage { file, offset, bytes, what, .. } = damage;
    Damage::Place { file, offset, bytes, what, id }
}
