//! Encodes and decodes a local checkpoint of the queue index. The index keeps changing meanwhile,
//! so it is written in pieces. Each round updates the checkpoint.
//!
//! A round begins with all messages, or with those that have changed since the last round. If a
//! message changes after it was written, it is written again. The last piece is taken together with
//! the rest of the index, so all pieces together contain the index at that moment.
//!
//! The messages in a piece follow one another. Each consists of its key, its length as a
//! little-endian `u32`, and the bytes of its [`Slot`]. On reading, a later copy replaces an earlier
//! one.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use ppsw_base::MessageId;
use ppsw_proto::queue as pb;

use super::{Handover, Index, PendingUpload, key::Key, slot::Slot};
use crate::{
    group::Position,
    limits::{CHANGED_MAX, LOCAL_PIECE_BYTES, LOCAL_PIECE_MESSAGES},
    queue::{
        entry::{FormatError, read_id, write_id},
        history::{History, Volume},
        imports::Imports,
        keys::Keys,
    },
};

/// Version of [`pb::IndexState`] and of the messages around it.
const VERSION: u32 = 1;

/// Marks a removed message. Stands in place of its length.
const REMOVED_MARKER: u32 = u32::MAX;

/// Messages to write in the next round.
#[derive(Clone, Debug, Default)]
pub(super) struct Changed {
    /// Whether changes are tracked, because a local checkpoint is being written.
    is_tracking: bool,
    /// All messages have to be written, because none were, or because too many have changed.
    needs_full_round: bool,
    keys: BTreeSet<Key>,
}

impl Changed {
    /// Notes that a message was added, changed or removed, and so has to be written again.
    pub(super) fn note(&mut self, key: Key) {
        if !self.is_tracking || self.needs_full_round {
            return;
        }
        self.keys.insert(key);
        if self.keys.len() > CHANGED_MAX {
            self.needs_full_round = true;
            self.keys = BTreeSet::new();
        }
    }
}

/// Messages that were read from a checkpoint.
#[derive(Debug, Default)]
pub(in crate::queue) struct LoadedMessages {
    messages: BTreeMap<Key, Slot>,
    /// Size of the encoded messages.
    pub(in crate::queue) bytes: u64,
}

impl LoadedMessages {
    /// Adds the messages of a piece. Returns an error if it is invalid.
    pub(in crate::queue) fn enter(&mut self, mut piece: &[u8]) -> Result<(), FormatError> {
        while !piece.is_empty() {
            let (key, slot) = take_message(&mut piece)?;
            let replaced = match slot {
                Some(slot) => {
                    self.bytes += encoded_len(&slot);
                    self.messages.insert(key, slot)
                }
                None => self.messages.remove(&key),
            };
            self.bytes -= replaced.as_ref().map_or(0, encoded_len);
        }
        Ok(())
    }
}

/// Takes the first message from a piece. A message without a slot was removed.
fn take_message(piece: &mut &[u8]) -> Result<(Key, Option<Slot>), FormatError> {
    use FormatError::Invalid;

    let (key, rest) = piece.split_first_chunk().ok_or(Invalid("a message without a key"))?;
    let (len, rest) = rest.split_first_chunk().ok_or(Invalid("a message without a length"))?;
    let key = Key::read(*key).ok_or(Invalid("a key that is not a message id"))?;
    let len = u32::from_le_bytes(*len);
    *piece = rest;
    if len == REMOVED_MARKER {
        return Ok((key, None));
    }

    let bytes = piece.split_off(..len as usize).ok_or(Invalid("a piece that ends too early"))?;
    let slot = Slot::read(bytes).ok_or_else(|| FormatError::UnreadableMessage(key.id()))?;
    Ok((key, Some(slot)))
}

/// Size of a message in a piece.
fn encoded_len(slot: &Slot) -> u64 {
    (size_of::<Key>() + size_of::<u32>() + slot.bytes().len()) as u64
}

/// Appends a message to a piece, as [`take_message`] reads it.
fn put_message(piece: &mut Vec<u8>, key: Key, slot: Option<&Slot>) {
    piece.extend_from_slice(&key.write());
    // An entry, and so a message, is far shorter than 4 GiB.
    let len = slot
        .map_or(REMOVED_MARKER, |slot| u32::try_from(slot.bytes().len()).unwrap_or(REMOVED_MARKER));
    piece.extend_from_slice(&len.to_le_bytes());
    if let Some(slot) = slot
        && len != REMOVED_MARKER
    {
        piece.extend_from_slice(slot.bytes());
    }
}

fn write_upload(id: MessageId, upload: &PendingUpload) -> pb::Upload {
    let chunks = upload.chunks.iter().map(|(&number, &(index, bytes))| pb::UploadedChunk {
        number,
        index,
        bytes,
        ..Default::default()
    });
    let record_chunks = upload.record_chunks.iter().map(|(&number, (index, data))| {
        pb::UploadedChunk { number, index: *index, bytes: 0, data: data.clone() }
    });
    pb::Upload {
        message: Some(write_id(id)),
        pin: upload.pin,
        term: upload.term,
        chunks: chunks.collect(),
        record_chunks: record_chunks.collect(),
    }
}

fn read_upload(stored: pb::Upload) -> Result<(MessageId, PendingUpload), FormatError> {
    let mut upload = PendingUpload { pin: stored.pin, term: stored.term, ..Default::default() };
    for chunk in stored.chunks {
        upload.chunks.insert(chunk.number, (chunk.index, chunk.bytes));
    }
    for chunk in stored.record_chunks {
        upload.record_chunks.insert(chunk.number, (chunk.index, chunk.data));
    }
    Ok((read_id(stored.message)?, upload))
}

impl Index {
    /// Starts to track changes. No message counts as written.
    pub(in crate::queue) fn track(&mut self) {
        self.changed = Changed { is_tracking: true, needs_full_round: true, keys: BTreeSet::new() };
    }

    /// Whether the next round must begin with all messages, because none were written or too many
    /// have changed.
    pub(in crate::queue) fn needs_full_round(&self) -> bool {
        self.changed.needs_full_round
    }

    /// Starts to track changes, with all messages written or about to be.
    pub(in crate::queue) fn mark_all_saved(&mut self) {
        self.changed =
            Changed { is_tracking: true, needs_full_round: false, keys: BTreeSet::new() };
    }

    /// Number of messages that have changed.
    pub(in crate::queue) fn changed(&self) -> usize {
        self.changed.keys.len()
    }

    /// Encodes the next messages after `after` as a piece. Returns it with the key of its last
    /// message, or `None` if no message is left.
    pub(in crate::queue) fn piece(&self, after: Option<Key>) -> Option<(Vec<u8>, Key)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut piece = Vec::new();
        let mut last = None;
        for (key, slot) in self.messages.range((from, Bound::Unbounded)).take(LOCAL_PIECE_MESSAGES)
        {
            put_message(&mut piece, *key, Some(slot));
            last = Some(*key);
            if piece.len() >= LOCAL_PIECE_BYTES {
                break;
            }
        }
        Some((piece, last?))
    }

    /// Encodes some of the changed messages as a piece. They count as written from now on.
    pub(in crate::queue) fn changed_piece(&mut self) -> Vec<u8> {
        let mut piece = Vec::new();
        for _ in 0..LOCAL_PIECE_MESSAGES {
            let Some(key) = self.changed.keys.pop_first() else { break };
            put_message(&mut piece, key, self.messages.get(&key));
            if piece.len() >= LOCAL_PIECE_BYTES {
                break;
            }
        }
        piece
    }

    /// Position of the last applied entry.
    pub(in crate::queue) fn position(&self) -> Option<Position> {
        self.applied.map(|index| Position { term: self.term, index })
    }

    /// Returns the index without its messages and without the grace period after a takeover, which
    /// exists only on the leader. `None` before the first entry.
    pub(in crate::queue) fn rest(&self) -> Option<pb::IndexState> {
        let applied = self.position()?;
        let uploads = self.uploads.iter().map(|(id, upload)| write_upload(*id, upload));
        let (marks, volume) = self.volume.write();
        Some(pb::IndexState {
            version: VERSION,
            applied_term: applied.term,
            applied_index: applied.index,
            messages: self.messages.len() as u64,
            bytes: self.bytes,
            uploads: uploads.collect(),
            highest: self.highest.values().map(|id| write_id(*id)).collect(),
            handover: self.handover.map(|last| pb::LastHandover { term: last.term, to: last.to }),
            history: Some(self.history.write()),
            marks,
            volume,
            // The writer of the checkpoint fills in `group`, `same_imports` and the keys.
            group: Default::default(),
            imports: self.imports.write_all(),
            same_imports: false,
            keys: None,
            keys_forgotten: None,
        })
    }

    /// Restores the index from its messages and the rest.
    ///
    /// # Errors
    /// Reason why they are invalid or do not match.
    pub(in crate::queue) fn read(
        loaded: LoadedMessages,
        rest: pb::IndexState,
    ) -> Result<Self, FormatError> {
        if rest.version != VERSION {
            return Err(FormatError::Version { found: rest.version, supported: VERSION });
        }
        let mut index = Self {
            applied: Some(rest.applied_index),
            term: rest.applied_term,
            history: History::read(rest.history.unwrap_or_default())?,
            volume: Volume::read(&rest.marks, rest.volume),
            handover: rest.handover.map(|last| Handover { term: last.term, to: last.to }),
            imports: Imports::read(rest.imports)?,
            keys: Keys::read(rest.keys)?,
            ..Self::default()
        };

        // Adding the messages recomputes the totals, which must match the stored ones.
        for (key, slot) in loaded.messages {
            let head = slot.head().ok_or(FormatError::Invalid("a message that cannot be read"))?;
            index.add(key, &head, slot);
        }
        if index.messages.len() as u64 != rest.messages || index.bytes != rest.bytes {
            return Err(FormatError::WrongTotals {
                messages: index.messages.len(),
                bytes: index.bytes,
                written: rest.messages,
                written_bytes: rest.bytes,
            });
        }

        for stored in rest.uploads {
            let (id, upload) = read_upload(stored)?;
            index.pins.add(upload.pin);
            index.uploads.insert(id, upload);
        }
        for id in rest.highest {
            index.note_id(read_id(Some(id))?);
        }
        Ok(index)
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::MessageId;

    use super::*;

    #[test]
    fn too_many_changes_are_not_tracked_individually() {
        let key = |counter| Key::of(MessageId { second: 1, counter, node: 1 }).unwrap();
        let mut changed = Changed::default();
        changed.note(key(0));
        assert!(changed.keys.is_empty(), "nobody writes");
        changed.is_tracking = true;
        (0..CHANGED_MAX as u64).for_each(|counter| changed.note(key(counter)));
        changed.note(key(0));
        assert_eq!((changed.needs_full_round, changed.keys.len()), (false, CHANGED_MAX));
        changed.note(key(CHANGED_MAX as u64));
        changed.note(key(1));
        assert_eq!((changed.needs_full_round, changed.keys.len()), (true, 0));
    }
}
