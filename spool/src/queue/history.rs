//! Facts about recent entries that a replica remembers besides the live messages. With them, a
//! replica that starts in the middle of the log decides about every entry like one that has read
//! the whole log (docs/internals/spool.md, "Checkpoints").
//!
//! The *window* holds the recent entries on which a decision may depend. A *start* is an index
//! after which a replay begins. A `Settle` entry shortens the window, so that the log of an idle
//! partition can be trimmed.
//!
//! For example, an `Accept` is refused if an `Abort` of its message came first. A replay that began
//! between the two would accept the message, so [`History::replay_start`] avoids such an index.
//!
//! An entry *touches* the messages that it is about. This matters for a `Carry`, which rewrites a
//! message as it was at the index `made_at`: any touch after that index may have made the copy
//! stale, so the `Carry` is refused.
//!
//! [`Volume`], at the end of the file, is independent of all this. It estimates how many bytes a
//! range of entries occupies.

use std::collections::{BTreeMap, HashMap, VecDeque};

use foldhash::fast::FixedState;
use ppsw_base::MessageId;
use ppsw_proto::queue as pb;

use super::entry::{FormatError, read_id, write_id};
use crate::limits::{HISTORY_ENTRIES, VOLUME_MARK_ENTRIES, VOLUME_MARKS_KEPT, VOLUME_MARKS_MAX};

/// The last entries by message, and the refusals that affect where a replay may start.
#[derive(Clone, Debug)]
pub(super) struct History {
    /// Length of the window in entries.
    window_len: u64,
    /// The log index and the message of each entry in the window, oldest first. An entry without a
    /// message concerns all messages.
    window: VecDeque<(u64, Option<MessageId>)>,
    /// The entries in the window, summarised by message. Only nodes choose ids, so a quick hash
    /// without a secret is safe.
    touched: HashMap<MessageId, Touched, FixedState>,
    /// Refusals that depended on earlier entries: from the refused index to that of the earlier
    /// entry. A replay that saw the refused entry without the earlier one would apply it.
    refusals: BTreeMap<u64, u64>,
    /// The `Settle` (low-water mark) that reaches furthest.
    settled: Option<Settled>,
}

/// A `Settle`: its own index, and the index up to which it has shortened the window.
#[derive(Clone, Copy, Debug)]
struct Settled {
    at: u64,
    upto: u64,
}

/// Entries about one message in the window.
#[derive(Clone, Copy, Debug)]
struct Touched {
    /// The last entry about the message.
    last: u64,
    /// The last abort of the message.
    aborted_at: Option<u64>,
    /// The entry whose outcome created the message.
    created_at: Option<u64>,
}

impl Default for History {
    fn default() -> Self {
        Self::new(HISTORY_ENTRIES)
    }
}

impl History {
    /// A history of the last `window_len` entries. The number must be the same on every replica.
    pub(super) fn new(window_len: u64) -> Self {
        Self {
            window_len,
            window: VecDeque::new(),
            touched: HashMap::default(),
            refusals: BTreeMap::new(),
            settled: None,
        }
    }

    #[cfg(test)]
    pub(super) fn set_window_len(&mut self, window_len: u64) {
        self.window_len = window_len;
    }

    /// Length of the window in entries.
    pub(super) fn window_len(&self) -> u64 {
        self.window_len
    }

    /// Forgets entries that are too old to matter for the one at `index`.
    pub(super) fn advance(&mut self, index: u64) {
        if let Some(last) = index.checked_sub(self.window_len) {
            self.trim_window(last);
        }
    }

    /// Applies the `Settle` at `at`, which says that no later entry depends on those up to `upto`.
    ///
    /// The `Settle` itself joins the window, because it can cause a later `Carry` to be refused. A
    /// replay that sees that `Carry` must therefore see the `Settle` too.
    pub(super) fn settle(&mut self, at: u64, upto: u64) {
        self.touch_all(at);
        self.trim_window(upto);
        if self.settled.is_none_or(|settled| settled.upto < upto) {
            self.settled = Some(Settled { at, upto });
        }
    }

    /// Notes that the entry at `index` concerns all messages, as a `Handover` or `Settle` does.
    pub(super) fn touch_all(&mut self, index: u64) {
        self.window.push_back((index, None));
    }

    /// The last entry in the window that concerns all messages, if it lies after `made_at`.
    pub(super) fn last_touch_of_all(&self, made_at: u64) -> Option<u64> {
        let since = self.window.iter().rev().take_while(|(index, _)| *index > made_at);
        for (index, id) in since {
            if id.is_none() {
                return Some(*index);
            }
        }
        None
    }

    /// Returns the index of a `Settle` that has removed entries after `made_at` from the window. A
    /// copy of a message that was made at that index can then no longer be checked for changes.
    pub(super) fn settled_after(&self, made_at: u64) -> Option<u64> {
        self.settled.filter(|settled| made_at < settled.upto).map(|settled| settled.at)
    }

    /// Removes the entries up to `last` from the window.
    fn trim_window(&mut self, last: u64) {
        while let Some(&(oldest, id)) = self.window.front() {
            if oldest > last {
                return;
            }
            self.window.pop_front();
            let Some(id) = id else { continue };
            // An abort or creation is forgotten together with its own entry, even if later entries
            // keep the message in the window. A replay may start after that entry from now on, and
            // this replica must not decide by facts that such a replay would lack.
            if let Some(touched) = self.touched.get_mut(&id) {
                touched.aborted_at = touched.aborted_at.filter(|aborted_at| *aborted_at > oldest);
                touched.created_at = touched.created_at.filter(|created_at| *created_at > oldest);
                if touched.last <= oldest {
                    self.touched.remove(&id);
                }
            }
        }
    }

    /// Notes that the entry at `index` concerns `id`, whether it was refused or not.
    pub(super) fn touch(&mut self, index: u64, id: MessageId, is_abort: bool) {
        let touched = self.push_to_window(index, id);
        if is_abort {
            touched.aborted_at = Some(index);
        }
    }

    /// Notes that the entry at `index` created `id`.
    pub(super) fn note_creation(&mut self, index: u64, id: MessageId) {
        self.push_to_window(index, id).created_at = Some(index);
    }

    /// Adds an entry to the window, and returns what is known about its message.
    fn push_to_window(&mut self, index: u64, id: MessageId) -> &mut Touched {
        self.window.push_back((index, Some(id)));
        let new = Touched { last: index, aborted_at: None, created_at: None };
        let touched = self.touched.entry(id).or_insert(new);
        touched.last = index;
        touched
    }

    /// The last entry in the window that concerns `id`.
    pub(super) fn last_touch(&self, id: MessageId) -> Option<u64> {
        self.touched.get(&id).map(|touched| touched.last)
    }

    /// The last abort of `id` in the window.
    pub(super) fn last_abort(&self, id: MessageId) -> Option<u64> {
        self.touched.get(&id).and_then(|touched| touched.aborted_at)
    }

    /// The entry in the window that created `id`.
    pub(super) fn created_at(&self, id: MessageId) -> Option<u64> {
        self.touched.get(&id).and_then(|touched| touched.created_at)
    }

    /// Notes that the entry at `index` was refused because of the one at `because`, or one between
    /// the two.
    pub(super) fn note_refusal(&mut self, index: u64, because: u64) {
        let earliest_cause = self.refusals.entry(index).or_insert(because);
        *earliest_cause = because.min(*earliest_cause);
    }

    /// The highest index up to `upto` after which a replay may begin and still decide like this
    /// replica, or `None` if it must begin with the first entry.
    pub(super) fn replay_start(&self, upto: u64) -> Option<u64> {
        // The replay has to see the whole window, because entries that are yet to come will be
        // judged by it.
        let mut start = match self.window.front() {
            Some(&(oldest, _)) => upto.min(oldest.checked_sub(1)?),
            None => upto,
        };
        // A replay must not start between a refused entry and its cause. One pass from the top is
        // enough, because moving the start down never puts it inside a range that was passed.
        //
        // For example, let entry 10 be refused because of 5, and 7 because of 3. A start of 9 moves
        // to 4, which separates 3 from 7, and so it moves on to 2.
        for (&refused, &because) in self.refusals.iter().rev() {
            if because <= start && start < refused {
                start = because.checked_sub(1)?;
            }
        }
        Some(start)
    }

    /// The lowest start from `upto` on that no refusal forbids.
    ///
    /// This is the counterpart of [`Self::replay_start`] for compaction, which needs to know how
    /// far it must clear the log so that everything up to `upto` can really be purged.
    pub(super) fn next_allowed_start(&self, upto: u64) -> u64 {
        let mut start = upto;
        // As in `replay_start`, one pass is enough, here from the bottom up.
        for (&refused, &because) in &self.refusals {
            if because <= start && start < refused {
                start = refused;
            }
        }
        start
    }

    /// The oldest entry in the window.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.window.front().map(|(oldest, _)| *oldest)
    }

    /// Forgets refusals that cannot affect a later start.
    pub(super) fn forget_refusals_upto(&mut self, start: u64) {
        self.refusals = self.refusals.split_off(&start.saturating_add(1));
    }

    /// Converts the history for a local checkpoint.
    pub(super) fn write(&self) -> pb::HistoryState {
        let window =
            self.window.iter().map(|&(index, id)| pb::Touch { index, message: id.map(write_id) });
        let touched = self.touched.iter().map(|(id, touched)| pb::Touched {
            message: Some(write_id(*id)),
            last: touched.last,
            ended: touched.aborted_at,
            made: touched.created_at,
        });
        let refusals =
            self.refusals.iter().map(|(&index, &because)| pb::RefusedEntry { index, because });
        pb::HistoryState {
            settled: self.settled.map(|s| pb::SettledUpto { at: s.at, upto: s.upto }),
            window: window.collect(),
            touched: touched.collect(),
            refusals: refusals.collect(),
        }
    }

    /// Reads the history of a local checkpoint.
    pub(super) fn read(state: pb::HistoryState) -> Result<Self, FormatError> {
        let mut history = Self::default();
        for touch in state.window {
            let message = touch.message.map(|id| read_id(Some(id))).transpose()?;
            history.window.push_back((touch.index, message));
        }
        for pb::Touched { message, last, ended: aborted_at, made: created_at } in state.touched {
            history.touched.insert(read_id(message)?, Touched { last, aborted_at, created_at });
        }
        history.settled = state.settled.map(|s| Settled { at: s.at, upto: s.upto });
        history.refusals = state.refusals.iter().map(|r| (r.index, r.because)).collect();
        Ok(history)
    }
}

/// Approximate size of the log up to each index, from one mark every few hundred entries.
#[derive(Clone, Debug, Default)]
pub(super) struct Volume {
    /// In ascending order of index.
    marks: VecDeque<VolumeMark>,
    /// The size in bytes of all entries that were added.
    total: u64,
}

#[derive(Clone, Copy, Debug)]
struct VolumeMark {
    index: u64,
    /// Total size of the entries before `index`.
    bytes: u64,
}

impl Volume {
    /// Adds the entry at `index`.
    pub(super) fn add(&mut self, index: u64, bytes: u64) {
        let needs_mark = self
            .marks
            .back()
            .is_none_or(|mark| index.saturating_sub(mark.index) >= VOLUME_MARK_ENTRIES);
        if needs_mark {
            if self.marks.len() >= VOLUME_MARKS_MAX {
                // The first mark stays, because sizes are measured from it.
                self.marks.remove(1);
            }
            self.marks.push_back(VolumeMark { index, bytes: self.total });
        }
        self.total = self.total.saturating_add(bytes);
    }

    /// Size of the entries after `purged` up to `upto`, rounded outwards to the marks. Also drops
    /// the marks that the purge has made unnecessary. `purged` is `None` if nothing was purged yet.
    pub(super) fn bytes_between(&mut self, purged: Option<u64>, upto: u64) -> u64 {
        while self.marks.get(1).is_some_and(|mark| Some(mark.index) <= purged) {
            self.marks.pop_front();
        }
        let start_bytes = self.marks.front().map_or(self.total, |mark| mark.bytes);
        let next_mark = self.marks.partition_point(|mark| mark.index <= upto);
        let end_bytes = self.marks.get(next_mark).map_or(self.total, |mark| mark.bytes);
        end_bytes.saturating_sub(start_bytes)
    }

    /// Returns some of the marks, and the total, for a local checkpoint.
    pub(super) fn write(&self) -> (Vec<pb::VolumeMark>, u64) {
        let step = self.marks.len().div_ceil(VOLUME_MARKS_KEPT).max(1);
        let sampled = self.marks.iter().step_by(step);
        let marks = sampled.map(|mark| pb::VolumeMark { index: mark.index, bytes: mark.bytes });
        (marks.collect(), self.total)
    }

    /// Reads the marks of a local checkpoint.
    pub(super) fn read(marks: &[pb::VolumeMark], total: u64) -> Self {
        let marks = marks.iter().map(|mark| VolumeMark { index: mark.index, bytes: mark.bytes });
        Self { marks: marks.collect(), total }
    }

    /// Estimates the size of the entries after `index`, or of all entries if it is `None`. The
    /// count begins at the preceding mark, so it is too high rather than too low.
    pub(super) fn bytes_after(&self, index: Option<u64>) -> u64 {
        let next_mark = self.marks.partition_point(|mark| Some(mark.index) <= index);
        let before = self.marks.get(next_mark.saturating_sub(1)).map_or(0, |mark| mark.bytes);
        self.total.saturating_sub(before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: MessageId = MessageId { second: 1, counter: 0, node: 1 };

    #[test]
    fn window_forgets_old_entries_of_a_message_but_keeps_new_ones() {
        let mut history = History::default();
        history.touch(10, ID, true);
        history.touch(20, ID, false);
        history.advance(10 + HISTORY_ENTRIES);
        assert_eq!((history.last_abort(ID), history.last_touch(ID)), (None, Some(20)));
        assert_eq!(history.replay_start(5000), Some(19));
        history.advance(20 + HISTORY_ENTRIES);
        assert_eq!((history.last_touch(ID), history.replay_start(5000)), (None, Some(5000)));
    }

    #[test]
    fn start_is_never_between_a_refusal_and_its_cause() {
        let mut history = History::default();
        history.note_refusal(10, 5);
        history.note_refusal(7, 3);
        assert_eq!(history.replay_start(10), Some(10));
        assert_eq!(history.replay_start(9), Some(2), "9 lies in 5..10, 4 then in 3..7");
        assert_eq!(history.replay_start(2), Some(2));
        assert_eq!(
            (
                history.next_allowed_start(2),
                history.next_allowed_start(4),
                history.next_allowed_start(11)
            ),
            (2, 10, 11)
        );
        history.note_refusal(8, 6);
        assert_eq!(history.next_allowed_start(4), 10, "4 lies in 3..7, 7 in 6..8, 8 in 5..10");
        history.note_refusal(4, 0);
        assert_eq!(history.replay_start(9), None);
    }

    #[test]
    fn volume_counts_from_the_purge() {
        let mut volume = Volume::default();
        for index in 0..10_000 {
            volume.add(index, 100);
        }
        let bytes = volume.bytes_between(None, 9_999);
        assert_eq!(bytes, 1_000_000);
        assert_eq!(volume.bytes_after(None), 1_000_000);
        assert!((100_000..=130_000).contains(&volume.bytes_after(Some(9_000))));
        let bytes = volume.bytes_between(Some(5_000), 8_000);
        assert!((250_000..=350_000).contains(&bytes), "{bytes}");
    }
}
