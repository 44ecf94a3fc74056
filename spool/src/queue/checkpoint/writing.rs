//! Writes the checkpoint of one partition, in rounds.
//!
//! A round appends the changed messages to the file in pieces that are small enough to be copied
//! while the index is locked. It ends with a mark. Pieces after the last mark are ignored when the
//! file is read. When the file has grown too much, a round begins a new one with all messages.

use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use ppsw_base::{Clock as _, SystemClock};
use tracing::{debug, warn};

use super::{
    Directory,
    file::{Owner, Writer},
};
use crate::{
    group::Position,
    limits::{LOCAL_GROWTH_MIN, LOCAL_PIECE_MESSAGES, LOCAL_PIECES_MAX},
    queue::machine::QueueMachine,
};

/// Returns the Raft metadata to store with a checkpoint that ends at this entry (`group::local`).
pub(super) type Note = Box<dyn Fn(Position) -> Option<Bytes> + Send>;

/// Writer of one partition's checkpoint.
pub(super) struct CheckpointWriter {
    pub(super) machine: Arc<QueueMachine>,
    pub(super) note: Note,
    pub(super) directory: Directory,
    pub(super) owner: Owner,
    /// The current file, or `None` if the next round has to begin a new one.
    pub(super) writer: Option<Writer>,
    /// Position of the last mark.
    pub(super) written: Option<Position>,
    /// Whether the program is ending, which stops gentle rounds.
    pub(super) ending: Arc<AtomicBool>,
}

/// Speed of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Speed {
    /// Works at most half of the time, because mail continues meanwhile.
    Gentle,
    /// Works without pauses, because the program is ending.
    Hurried,
}

impl CheckpointWriter {
    /// Writes all changes. A failure only makes the next start slower.
    pub(super) fn round(&mut self, speed: Speed) {
        let partition = self.machine.partition();
        if self.is_ending(speed) {
            return;
        }
        if let Err(error) = self.try_round(speed) {
            warn!(partition, "the local checkpoint was not written: {error}");
            if let Some(writer) = self.writer.take() {
                // A file with a complete round remains usable up to its last mark.
                if !writer.has_complete_round() {
                    self.directory.remove(writer.path());
                }
            }
            // Some changes were not written, so the next round must write all messages.
            self.machine.lock().index.track();
        }
    }

    fn try_round(&mut self, speed: Speed) -> io::Result<()> {
        let (applied, needs_full_round) = {
            let state = self.machine.lock();
            (state.index.position(), state.index.needs_full_round())
        };
        if applied.is_none() || (applied == self.written && !needs_full_round) {
            return Ok(());
        }

        if needs_full_round || self.writer.as_ref().is_none_or(is_bloated) {
            self.write_all(speed)?;
        }
        self.write_changes(speed)?;
        self.finish_round()
    }

    /// Begins a new file with all messages.
    fn write_all(&mut self, speed: Speed) -> io::Result<()> {
        if let Some(unfinished) = self.writer.take().filter(|writer| !writer.has_complete_round()) {
            self.directory.remove(unfinished.path());
        }
        let path = self.directory.next(self.owner.partition)?;
        let mut writer = Writer::create(&*self.directory.disk, path, &self.owner)?;
        self.machine.lock().index.mark_all_saved();

        let mut cursor = None;
        loop {
            if self.is_ending(speed) {
                self.directory.remove(writer.path());
                return Ok(());
            }
            let started_at = SystemClock.instant();
            let piece = self.machine.lock().index.piece(cursor);
            let Some((piece, last_key)) = piece else { break };
            let written = writer.write_piece(&piece);
            cursor = Some(last_key);
            if let Err(error) = written {
                self.directory.remove(writer.path());
                return Err(error);
            }
            throttle(speed, SystemClock.instant().saturating_duration_since(started_at));
        }
        self.writer = Some(writer);
        Ok(())
    }

    /// Writes most of the changes, so that few are left for the mark.
    fn write_changes(&mut self, speed: Speed) -> io::Result<()> {
        let Some(writer) = &mut self.writer else { return Ok(()) };
        for _ in 0..LOCAL_PIECES_MAX {
            let started_at = SystemClock.instant();
            let piece = {
                let mut state = self.machine.lock();
                if state.index.changed() <= LOCAL_PIECE_MESSAGES {
                    return Ok(());
                }
                state.index.changed_piece()
            };
            writer.write_piece(&piece)?;
            throttle(speed, SystemClock.instant().saturating_duration_since(started_at));
        }
        Ok(())
    }

    /// Takes the remaining changes and the rest of the index at the same moment, and ends the
    /// round.
    fn finish_round(&mut self) -> io::Result<()> {
        let Some(writer) = &mut self.writer else { return Ok(()) };
        let mut state = self.machine.lock();
        if state.index.needs_full_round() {
            // The index was restored, or too many messages have changed. The next round begins a
            // new file.
            return Ok(());
        }
        let mut pieces = Vec::new();
        while state.index.changed() > 0 {
            pieces.push(state.index.changed_piece());
        }
        let mut rest = state.index.rest();
        let imports_revision = state.index.imports().changes();
        let keys = state.index.keys();
        let keys_written = rest.as_mut().map(|it| keys.write_into(it, writer.keys_written.clone()));
        drop(state);

        for piece in pieces {
            writer.write_piece(&piece)?;
        }
        let Some(mut rest) = rest else { return Ok(()) };
        let at = Position { term: rest.applied_term, index: rest.applied_index };
        // There is no note if the group's own checkpoint is already beyond this entry. The pieces
        // then count as soon as another mark follows.
        let Some(note) = (self.note)(at) else { return Ok(()) };
        rest.group = note;
        // A start from this mark does not replay the earlier entries, so the observer of the queue
        // must first write out the changes that it was told about.
        self.machine.write_observed();

        // The first mark makes a new file usable. Only then may the older files be removed.
        let is_first_mark = !writer.has_complete_round();
        writer.write_mark(rest, imports_revision)?;
        writer.keys_written = keys_written;
        self.written = Some(at);
        if is_first_mark {
            debug!(partition = self.owner.partition, index = at.index, "a local checkpoint began");
            self.directory.remove_others(self.owner.partition, writer.path());
        }
        Ok(())
    }

    fn is_ending(&self, speed: Speed) -> bool {
        speed == Speed::Gentle && self.ending.load(Ordering::Acquire)
    }

    /// Removes all files of the partition.
    pub(super) fn forget(&mut self) {
        self.writer = None;
        // The empty path matches no file, so none is spared.
        self.directory.remove_others(self.owner.partition, &PathBuf::new());
    }
}

/// Whether a file has so many outdated records that a new one should replace it.
const fn is_bloated(file: &Writer) -> bool {
    file.has_complete_round() && file.wasted_bytes() > file.compact_bytes() + LOCAL_GROWTH_MIN
}

/// In a gentle round, sleeps for as long as the last piece took to write.
fn throttle(speed: Speed, worked: Duration) {
    if speed == Speed::Gentle {
        std::thread::sleep(worked);
    }
}
