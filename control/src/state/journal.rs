//! The journal of edits, which are changed lines in the tables of domains and lists.
//!
//! Edits apply on top of the tables' files. The state has to stay small, so the leader folds the
//! journal into new files before it grows large.
//!
//! A command that replaces files carries a `Relist`, which swaps the listing of the changed tables
//! for a new one.
//!
//! Concurrency control is optimistic. Edits are numbered consecutively, and each command states in
//! `seen` the newest edit that its author knew. It fails if a later edit conflicts with it.

use std::{collections::HashSet, sync::Arc};

use ppsw_base::levels::JOURNAL_LEVEL;
use ppsw_proto::control as pb;
use ppsw_spool::group::Reply;
use prost::Message;

use super::{
    BlobHash, Refusal, State, VERSION, is_table_path, owner_of, value_reply,
    versions::checked_credit,
};
use crate::limits;

/// The *journal* is the replicated list of edits that are not in the tables' files yet.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Journal {
    /// The number of the newest edit.
    pub(crate) last: u64,
    /// The files contain the edits up to this number.
    pub(crate) folded: u64,
    /// The edits, the oldest first. Copies of the state share them.
    edits: Vec<Arc<pb::Edit>>,
    /// The encoded size of `edits`.
    bytes: usize,
}

impl Journal {
    /// Encodes the journal for a checkpoint. Returns `None` if there has never been an edit.
    pub(super) fn to_proto(&self) -> Option<pb::Journal> {
        if self.last == 0 {
            return None;
        }
        let edits = self.edits.iter().map(|edit| pb::Edit::clone(edit)).collect();
        Some(pb::Journal { last: self.last, folded: self.folded, edits })
    }

    pub(super) fn from_proto(journal: pb::Journal) -> Self {
        let bytes = journal.edits.iter().map(Message::encoded_len).sum();
        let edits = journal.edits.into_iter().map(Arc::new).collect();
        Self { last: journal.last, folded: journal.folded, edits, bytes }
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn has_room(&self, edit: &pb::Edit) -> bool {
        let bytes = edit.encoded_len();
        bytes <= limits::EDIT_BYTES_MAX && self.bytes + bytes <= limits::JOURNAL_BYTES_MAX
    }

    /// Returns the edits after edit `number`, the oldest first.
    pub(crate) fn since(&self, number: u64) -> impl Iterator<Item = &pb::Edit> {
        let first = self.edits.partition_point(|edit| edit.number <= number);
        self.edits[first..].iter().map(|edit| &**edit)
    }

    /// Returns the tables of the edits after edit `number`, the oldest first.
    pub(crate) fn tables_since(&self, number: u64) -> impl Iterator<Item = &pb::TableEdit> {
        self.since(number).flat_map(|edit| &edit.tables)
    }

    /// Returns the edits of one table, the oldest first.
    pub(crate) fn of<'a>(&'a self, path: &'a str) -> impl Iterator<Item = &'a pb::TableEdit> {
        self.tables_since(0).filter(move |table| table.path == path)
    }

    /// Whether an edit after `seen` has changed one of the same entries. It ignores folded edits.
    pub(crate) fn conflicts(&self, seen: u64, table: &pb::TableEdit) -> bool {
        let keys: HashSet<&String> = table.keys.iter().collect();
        let later = self.tables_since(seen).filter(|other| other.path == table.path);
        later.flat_map(|other| &other.keys).any(|key| keys.contains(key))
    }

    /// Drops the edits of tables whose files were replaced.
    pub(super) fn forget(&mut self, paths: &[String]) {
        for edit in &mut self.edits {
            if edit.tables.iter().any(|table| paths.contains(&table.path)) {
                Arc::make_mut(edit).tables.retain(|table| !paths.contains(&table.path));
            }
        }
        self.recount_bytes();
    }

    /// Drops all edits, because all files were replaced.
    pub(super) fn clear(&mut self) {
        *self = Self { last: self.last, folded: self.last, ..Self::default() };
    }

    fn recount_bytes(&mut self) {
        self.bytes = self.edits.iter().map(|edit| edit.encoded_len()).sum();
    }
}

impl State {
    /// Encodes the parts of the state that say what the tables contain.
    pub(crate) fn tables_to_proto(&self) -> pb::ControlState {
        pb::ControlState {
            version: VERSION,
            versions: Some(pb::Versions { history: Vec::new(), ..self.versions.to_proto() }),
            journal: self.journal.to_proto(),
            ..pb::ControlState::default()
        }
    }

    /// Checks that an edit is well-formed, and that its tables may be edited.
    pub(crate) fn check_edit(&self, edit: &pb::Edit) -> Result<(), Refusal> {
        checked_credit(&edit.id, edit.credit.clone())?;
        for pb::TableEdit { path, .. } in &edit.tables {
            if !is_table_path(path) || owner_of(path).is_none() {
                return Err(Refusal::NotEditable(path.clone()));
            }
            self.check_fetched(path, pb::Source::Edit)?;
        }
        Ok(())
    }

    /// Appends an edit, and replies with its number. The number is 0 if the edit was not stored,
    /// because the tables have changed since it was prepared or because it does not fit.
    pub(super) fn edit_tables(&mut self, command: pb::EditTables) -> Reply {
        let mut edit = command.edit.unwrap_or_default();
        if let Some(stored) = self.journal.since(command.seen).find(|stored| stored.id == edit.id) {
            // The command was repeated after a lost answer.
            return value_reply(&pb::Edited { number: stored.number });
        }
        if let Err(refusal) = self.require_level(JOURNAL_LEVEL) {
            return refusal.into();
        }
        if let Err(refusal) = self.check_edit(&edit) {
            return refusal.into();
        }

        // Folded edits can no longer be compared, so any that the author has not seen count as a
        // conflict.
        let has_conflict = command.generation != self.versions.generation
            || command.seen < self.journal.folded
            || edit.tables.iter().any(|table| self.journal.conflicts(command.seen, table));
        edit.number = self.journal.last + 1;
        if has_conflict || !self.journal.has_room(&edit) {
            return value_reply(&pb::Edited { number: 0 });
        }

        let journal = Arc::make_mut(&mut self.journal);
        journal.last = edit.number;
        journal.bytes += edit.encoded_len();
        journal.edits.push(Arc::new(edit));
        value_reply(&pb::Edited { number: journal.last })
    }

    /// Switches to files that contain the older edits, and drops those from the journal.
    pub(super) fn fold_edits(&mut self, fold: pb::FoldEdits) -> Result<(), Refusal> {
        let relist = fold.relist.unwrap_or_default();
        self.versions.check_generation(fold.generation)?;
        self.check_relist(Some(&relist), &[])?;
        Arc::make_mut(&mut self.versions).relist(&relist);
        let journal = Arc::make_mut(&mut self.journal);
        journal.folded = relist.seen;
        journal.edits.retain(|edit| edit.number > relist.seen);
        journal.recount_bytes();
        Ok(())
    }

    /// Returns the part of a command that replaces the listing of this state.
    pub(crate) fn relist(&self, after: BlobHash) -> pb::Relist {
        pb::Relist {
            before: self.versions.listing.map(BlobHash::to_bytes).unwrap_or_default(),
            after: after.to_bytes(),
            seen: self.journal.last,
        }
    }

    /// Checks that a new listing was made from the current one, and that no edit of the `replaced`
    /// tables has come in between.
    pub(super) fn check_relist(
        &self,
        relist: Option<&pb::Relist>,
        replaced: &[String],
    ) -> Result<(), Refusal> {
        let listing = self.versions.listing;
        let journal = &self.journal;
        let is_current = match relist {
            // A command without a listing is valid only until listings or edits have been used.
            None => listing.is_none() && journal.last == 0,
            Some(relist) => {
                self.require_level(JOURNAL_LEVEL)?;
                if BlobHash::from_bytes(&relist.after).is_none() {
                    return Err(Refusal::Malformed("a listing without its hash"));
                }
                BlobHash::from_bytes(&relist.before) == listing
                    && (journal.folded..=journal.last).contains(&relist.seen)
                    && !journal.tables_since(relist.seen).any(|it| replaced.contains(&it.path))
            }
        };
        if is_current { Ok(()) } else { Err(Refusal::ConcurrentEdit) }
    }
}

#[cfg(test)]
mod tests;
