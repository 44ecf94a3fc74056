//! Adapts a [`Machine`] to openraft. The machine is volatile, and a checkpoint says where its
//! replay begins.
//!
//! At a start, the machine is restored from the checkpoint in the log, which is Raft's snapshot. If
//! the node also has a local checkpoint that fits the log, that one is loaded to shorten the
//! replay. openraft then passes on the committed entries that follow.
//!
//! Unlike a usual snapshot, a checkpoint may end long before the last applied entry, because queued
//! messages still need their entries. So the adapter remembers the terms and memberships since the
//! last checkpoint, in order to describe any index in between.
//!
//! openraft mostly passes placeholders, so that a long replay need not fit into memory. The adapter
//! reads the real entries in batches. If one is damaged, it may *adopt* another node's checkpoint,
//! and skip the entries which that covers.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    entry::RaftEntry,
    storage::{EntryResponder, RaftStateMachine},
};
use ppsw_base::MutexExt as _;
use ppsw_proto::raft as wire;
use prost::Message;
use tokio::sync::watch;

use super::{
    Checkpoint, GroupId, Lineage, Machine, Position, Reply, history,
    local::LocalNote,
    store::{Read, Store},
    types::{self, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig},
};
use crate::{limits, log::LogError};

/// The most entries to read ahead of the one being applied. A byte limit may cut the batch short.
const APPLY_ENTRIES_MAX: usize = 4_096;

/// A group as openraft runs it, with our state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, Adapter>;

/// A machine, with the facts about it that openraft asks for. Clones share them.
#[derive(Clone)]
pub(crate) struct Adapter {
    machine: Arc<dyn Machine>,
    store: Store,
    state: Arc<Mutex<State>>,
    /// Held while a checkpoint is saved. Otherwise one that is being built could overwrite a later
    /// one that the leader sends meanwhile, although the entries between them may be purged
    /// already.
    saving: Arc<tokio::sync::Mutex<Saving>>,
    /// Counts requests for a checkpoint that are finished: it was saved, or there was nothing to
    /// save.
    finished_checkpoints: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    applied: Option<LogId>,
    membership: StoredMembership,
    /// Memberships by the index of their entry: a checkpoint must contain the one that is valid at
    /// its end.
    memberships: BTreeMap<u64, StoredMembership>,
    /// Maps the first applied index of each term to that term. A checkpoint must contain the term
    /// of its last entry.
    terms: BTreeMap<u64, u64>,
    /// The last checkpoint that was saved.
    saved: Option<SavedCheckpoint>,
    /// The history of the last checkpoint that has replaced a damaged entry.
    adopted_lineage: Lineage,
}

impl State {
    /// Notes a saved checkpoint. No later one needs the terms and memberships before it.
    ///
    /// The term and the membership in force at the checkpoint may have begun earlier, so they are
    /// entered again under its index. With a checkpoint at 70, for example, the terms `{0: 1, 50:
    /// 2, 90: 3}` become `{70: 2, 90: 3}`.
    fn set_saved(&mut self, new: SavedCheckpoint) {
        if let Some(id) = &new.meta.last_log_id {
            let Position { term, index } = types::position(id);
            self.terms = self.terms.split_off(&index);
            self.terms.insert(index, term);
            self.memberships = self.memberships.split_off(&index);
            self.memberships.insert(index, new.meta.last_membership.clone());
        }
        self.saved = Some(new);
    }
}

/// Whether checkpoints may still be saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Saving {
    /// The group runs.
    Open,
    /// The group has stopped, and its records may be deleted at any moment.
    Closed,
}

#[derive(Clone)]
struct SavedCheckpoint {
    meta: SnapshotMeta,
    state: Bytes,
}

impl SavedCheckpoint {
    fn index(&self) -> Option<u64> {
        self.meta.last_log_id.as_ref().map(|id| id.index)
    }
}

impl From<SavedCheckpoint> for Snapshot {
    fn from(saved: SavedCheckpoint) -> Self {
        Self { meta: saved.meta, snapshot: saved.state }
    }
}

impl Adapter {
    /// Restores the machine from the checkpoint in the log, and from the local checkpoint if this
    /// node has one.
    ///
    /// # Errors
    /// `Version` or `Misuse` if a newer program wrote the checkpoint, `Damaged` if it cannot be
    /// decoded.
    pub(crate) fn new(machine: Arc<dyn Machine>, store: Store) -> Result<Self, LogError> {
        let adapter = Self {
            machine,
            store,
            state: Arc::default(),
            saving: Arc::new(tokio::sync::Mutex::new(Saving::Open)),
            finished_checkpoints: watch::Sender::new(0),
        };
        if let Some(bytes) = adapter.store.log().state(adapter.store.group()).checkpoint {
            adapter.load_checkpoint(bytes)?;
        }
        adapter.load_local_checkpoint();
        Ok(adapter)
    }

    /// Restores the machine from a checkpoint as the log stores it.
    fn load_checkpoint(&self, bytes: Bytes) -> Result<(), LogError> {
        let group = self.store.group();
        let stored =
            wire::StoredCheckpoint::decode(bytes).map_err(|e| damaged_checkpoint(group, e))?;
        if stored.version > types::CHECKPOINT_VERSION {
            return Err(LogError::Version {
                file: format!("the checkpoint of group {group}"),
                found: stored.version,
                supported: types::CHECKPOINT_VERSION,
            });
        }

        let (meta, state) =
            types::checkpoint_from_wire(stored).map_err(|e| damaged_checkpoint(group, e))?;
        self.install(SavedCheckpoint { meta, state });
        match self.machine.outdated() {
            Some(why) => Err(LogError::Misuse(format!("the checkpoint of group {group}: {why}"))),
            None => Ok(()),
        }
    }

    /// Changes when a request for a checkpoint is finished.
    pub(crate) fn finished_checkpoints(&self) -> watch::Receiver<u64> {
        self.finished_checkpoints.subscribe()
    }

    /// Stops saving checkpoints. When this returns, none is being written.
    pub(crate) async fn close(&self) {
        *self.saving.lock().await = Saving::Closed;
    }

    /// Loads the machine's local checkpoint, if it fits this group's log.
    fn load_local_checkpoint(&self) {
        // The machine owns the local checkpoint, but cannot tell whether it matches the log. So it
        // shows us the note that was stored with it (see `Group::note`), and loads the state only
        // if we accept. The note supplies the terms and memberships that a replay would have found.
        let mut accepted = None;
        let is_loaded = self.machine.recall(&mut |note| {
            accepted = self.check_note(note);
            accepted.is_some()
        });

        if is_loaded && let Some(local) = accepted {
            let mut state = self.state();
            state.applied = Some(types::log_id(local.applied));
            self.store.sources().set_applied(Some(local.applied.index));
            if let Some((_, membership)) = local.memberships.last_key_value() {
                state.membership = membership.clone();
            }
            state.terms = local.terms;
            state.memberships = local.memberships;
        }
    }

    /// Decodes the note of a local checkpoint, or logs why the checkpoint cannot be used.
    fn check_note(&self, note: &Bytes) -> Option<LocalNote> {
        match LocalNote::decode_and_check(note, self.saved_index(), &self.store) {
            Ok(local) => Some(local),
            Err(why) => {
                let group = self.store.group();
                tracing::warn!(group, "cannot use the saved state; replaying the log: {why}");
                None
            }
        }
    }

    /// Fails if the machine was given data that only a newer program understands.
    fn require_up_to_date(&self) -> io::Result<()> {
        match self.machine.outdated() {
            Some(why) => Err(io::Error::other(why)),
            None => Ok(()),
        }
    }

    /// See [`super::Group::note`].
    pub(crate) fn note(&self, at: Position) -> Option<Bytes> {
        let state = self.state();
        LocalNote::encode(self.store.group(), at, &state.terms, &state.memberships)
    }

    /// The last saved checkpoint; empty if there is none.
    pub(crate) fn saved(&self) -> Checkpoint {
        let saved = self.state().saved.clone();
        saved.map_or_else(Checkpoint::default, |saved| Checkpoint {
            upto: saved.index(),
            state: saved.state,
        })
    }

    /// The end of the last saved checkpoint.
    pub(crate) fn saved_index(&self) -> Option<u64> {
        self.state().saved.as_ref().and_then(SavedCheckpoint::index)
    }

    /// The last entry that the machine contains.
    pub(super) fn applied_index(&self) -> Option<u64> {
        self.state().applied.map(|id| id.index)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.locked()
    }

    /// Replaces the whole state by that of a checkpoint.
    fn install(&self, saved: SavedCheckpoint) {
        self.restore_machine(&saved);
        let mut state = self.state();
        state.applied = saved.meta.last_log_id;
        state.saved = Some(saved);
    }

    /// Continues from another node's checkpoint, which covers a damaged entry.
    ///
    /// openraft installs no checkpoint over entries that it knows to be committed, so it still
    /// passes them on, and they are skipped. Nothing is written: after a restart, the replica would
    /// ask again.
    fn adopt(&self, checkpoint: wire::StoredCheckpoint) -> io::Result<()> {
        let lineage = history::of_checkpoint(&checkpoint);
        let (meta, state) = types::checkpoint_from_wire(checkpoint).map_err(io::Error::other)?;
        let adopted = SavedCheckpoint { meta, state };
        tracing::warn!(
            group = self.store.group(),
            upto = adopted.index(),
            "the checkpoint of another node replaces a damaged entry"
        );
        self.restore_machine(&adopted);
        self.state().adopted_lineage = lineage;
        self.require_up_to_date()
    }

    /// Counts an entry as applied that an adopted checkpoint contains.
    ///
    /// # Errors
    /// If the checkpoint turns out to belong to another history.
    fn skip_covered(&self, id: LogId) -> io::Result<()> {
        let mut state = self.state();
        if !state.adopted_lineage.admits(types::position(&id)) {
            let group = self.store.group();
            let text = format!("entry {} of group {group} contradicts a checkpoint", id.index);
            return Err(io::Error::other(text));
        }
        state.applied = Some(id);
        Ok(())
    }

    /// Gives the machine the state of a checkpoint.
    fn restore_machine(&self, saved: &SavedCheckpoint) {
        let upto = saved.index();
        self.machine.restore(&Checkpoint { upto, state: saved.state.clone() });
        self.store.sources().set_applied(upto);
        let mut state = self.state();
        state.membership = saved.meta.last_membership.clone();
        state.memberships.clear();
        state.terms.clear();
        if let Some(id) = &saved.meta.last_log_id {
            let position = types::position(id);
            state.terms.insert(position.index, position.term);
            state.memberships.insert(position.index, saved.meta.last_membership.clone());
        }
    }

    /// Returns the committed entry with this id, or `None` if a checkpoint had to replace it. If
    /// `read_ahead` is empty, refills it with up to `following_count` of the next entries.
    async fn resolve_placeholder(
        &self,
        id: LogId,
        following_count: usize,
        read_ahead: &mut VecDeque<types::Entry>,
    ) -> io::Result<Option<types::Entry>> {
        // Discard the entries that openraft has passed in full, instead of as placeholders.
        while read_ahead.pop_front_if(|entry| entry.log_id.index < id.index).is_some() {}
        if read_ahead.is_empty() {
            let end = id.index + 1 + following_count.min(APPLY_ENTRIES_MAX) as u64;
            match self.store.read_committed_entries(id.index..end).await? {
                Read::Entries(entries) => *read_ahead = entries.into(),
                Read::Covered(checkpoint) => {
                    self.adopt(checkpoint)?;
                    return Ok(None);
                }
            }
        }

        if let Some(entry) = read_ahead.pop_front()
            && entry.log_id == id
        {
            return Ok(Some(entry));
        }
        let group = self.store.group();
        Err(io::Error::other(format!("committed entry {} of group {group} was replaced", id.index)))
    }

    /// Applies an entry.
    ///
    /// # Errors
    /// If a newer program wrote it. Then it does not count as applied, and a newer program applies
    /// it after the next start.
    fn apply_one(&self, entry: &types::Entry) -> io::Result<Reply> {
        let id = entry.log_id();
        let position = types::position(&id);
        let reply = match &entry.payload {
            EntryPayload::Normal(proposal) => self.machine.apply(position, &proposal.payload()),
            EntryPayload::Blank | EntryPayload::Membership(_) => Reply::Done,
        };
        // A machine refuses an entry that it is too old to understand, so only refusals need this
        // check. Going on would make its state differ from that of the newer replicas.
        if matches!(reply, Reply::Refused(_))
            && let Some(why) = self.machine.outdated()
        {
            let group = self.store.group();
            let text = format!("entry {} of group {group} was not applied: {why}", position.index);
            return Err(io::Error::other(text));
        }

        let mut state = self.state();
        if state.terms.values().next_back() != Some(&position.term) {
            state.terms.insert(position.index, position.term);
        }
        if let EntryPayload::Membership(membership) = &entry.payload {
            state.membership = StoredMembership::new(Some(id), membership.clone());
            let membership = state.membership.clone();
            state.memberships.insert(position.index, membership);
        }
        state.applied = Some(id);
        self.store.sources().set_applied(Some(id.index));
        Ok(reply)
    }

    /// The checkpoint that the machine offers now, or `None` if it is not later than the last one.
    /// Must not run while entries are applied: the machine's state would be newer than the end of
    /// the checkpoint.
    fn next_checkpoint(&self) -> Option<SavedCheckpoint> {
        let applied = self.state().applied?;
        // `applied` is the last entry that openraft has passed on, whereas `sources` knows how far
        // the machine really is. The machine is ahead after it has adopted a checkpoint, and until
        // openraft catches up, its state does not correspond to `applied`.
        if self.store.sources().has_applied(applied.index + 1) {
            return None;
        }
        let checkpoint = self.machine.checkpoint(types::position(&applied));
        let upto = checkpoint.upto?.min(applied.index);
        if checkpoint.state.len() > limits::CHECKPOINT_BYTES_MAX {
            // Without this checkpoint the log needs more disk space. Trying to write it would stop
            // the group.
            tracing::error!(
                group = self.store.group(),
                bytes = checkpoint.state.len(),
                limit = limits::CHECKPOINT_BYTES_MAX,
                "the checkpoint is too long; the log is not trimmed"
            );
            return None;
        }

        let state = self.state();
        if state.saved.as_ref().and_then(SavedCheckpoint::index).is_some_and(|index| index >= upto)
        {
            return None;
        }
        let (_, term) = state.terms.range(..=upto).next_back()?;
        let in_force = state.memberships.range(..=upto).next_back();
        let meta = SnapshotMeta {
            last_log_id: Some(types::log_id(Position { term: *term, index: upto })),
            last_membership: in_force.map(|(_, membership)| membership.clone()).unwrap_or_default(),
        };
        Some(SavedCheckpoint { meta, state: checkpoint.state })
    }

    /// Saves a checkpoint durably, unless it is no newer than the saved one.
    async fn save(&self, new: SavedCheckpoint) -> io::Result<()> {
        let saving = self.saving.lock().await;
        if *saving == Saving::Closed {
            return Err(io::Error::other("the group has stopped"));
        }
        if self.state().saved.as_ref().is_some_and(|old| old.index() >= new.index()) {
            return Ok(());
        }

        let mut stored = types::checkpoint_to_wire(&new.meta, new.state.clone());
        let log = self.store.log();
        let group = self.store.group();
        // The checkpoint records where each term began, so that replicas can still compare their
        // histories after the entries are purged. Our log can supply that only if it contains the
        // checkpoint's last entry, which may not be so for a checkpoint from the leader.
        if let Some(last) = new.meta.last_log_id.as_ref().map(types::position)
            && log.position(group, last.index) == Some(last)
        {
            let lineage = history::lineage(log, group);
            stored.terms = history::to_wire(&lineage.up_to(last.index, usize::MAX));
        }
        self.store.save_checkpoint(&stored).await?;
        self.state().set_saved(new);
        Ok(())
    }
}

/// Saves the checkpoint that the machine offered when this was made. Meanwhile, more entries may be
/// applied.
pub(crate) struct SnapshotBuilder {
    adapter: Adapter,
    offered: Option<SavedCheckpoint>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        if let Some(offered) = self.offered.take() {
            self.adapter.save(offered).await?;
        }
        self.adapter.finished_checkpoints.send_modify(|count| *count += 1);
        // Without any checkpoint, return a starting point before the first entry, which openraft
        // ignores.
        let saved = self.adapter.state().saved.clone();
        Ok(saved.map_or_else(empty_snapshot, Snapshot::from))
    }
}

fn damaged_checkpoint(group: GroupId, error: impl std::fmt::Display) -> LogError {
    LogError::Damaged {
        file: "log".to_owned(),
        offset: 0,
        what: format!("checkpoint of group {group}: {error}"),
    }
}

fn empty_snapshot() -> Snapshot {
    let meta = SnapshotMeta { last_log_id: None, last_membership: StoredMembership::default() };
    Snapshot { meta, snapshot: Bytes::new() }
}

impl RaftStateMachine<TypeConfig> for Adapter {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let state = self.state();
        Ok((state.applied, state.membership.clone()))
    }

    /// Replaces the placeholders of `entries_stream` (`store.rs`) by the entries in the log.
    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut read_ahead = VecDeque::new();
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let id = entry.log_id;
            // The entry becomes `None` if an adopted checkpoint already contains its effect.
            let entry = if self.store.sources().has_applied(id.index) {
                None
            } else if types::is_placeholder(&entry) {
                self.resolve_placeholder(id, entries.size_hint().0, &mut read_ahead).await?
            } else {
                Some(entry)
            };
            // A skipped entry gets no reply, which tells its proposer that the result is unknown.
            let Some(entry) = entry else {
                self.skip_covered(id)?;
                continue;
            };
            let reply = self.apply_one(&entry)?;
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    // openraft calls this in the task that applies entries, so the offer matches exactly what has
    // been applied.
    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { adapter: self.clone(), offered: self.next_checkpoint() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Bytes,
    ) -> Result<(), io::Error> {
        let new = SavedCheckpoint { meta: meta.clone(), state: snapshot };
        if self.state().saved.as_ref().is_some_and(|old| old.index() > new.index()) {
            return Ok(());
        }
        self.save(new.clone()).await?;
        self.install(new);
        self.require_up_to_date()
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.state().saved.clone().map(Snapshot::from))
    }
}
