//! Recovers from damaged entries (docs/internals/consensus.md, "Damaged entries").
//!
//! A replica first tries to correct an entry by itself, and then asks the other nodes for a copy or
//! for a checkpoint that covers it. It skips the entry only if no node can help.
//!
//! [`Store::repair`] is one such attempt, and [`Store::recover`] repeats it for as long as there are
//! *holders*: nodes that have the entry or its effect, or that have not ruled it out. A leader that
//! needs the entry only for a follower may *dispense* with it, by sending a checkpoint instead.
//!
//! Term and index identify an entry, so any replica's copy will do, even if the entry is not
//! committed. The log checks that the bytes are those that it wrote.
//!
//! A node has the *effect* of an entry if its state machine has applied it, so that its checkpoint
//! can take the entry's place. To *skip* an entry is to use a blank one instead, which may lose a
//! message or deliver one again. That is why it is the last resort.

use std::{future::Future, sync::atomic::Ordering, time::Duration};

use futures::{FutureExt, StreamExt};
use ppsw_proto::raft as wire;
use tokio::time::{Instant, sleep, timeout};

use super::{
    damage::{CONTROL, Damage, Holders, Stage},
    history,
    sources::{Dispensable, PeerAnswer, covers},
    store::Store,
    types,
};
use crate::{
    limits::{REPAIR_APPLY_MAX, REPAIR_PAUSE},
    log::{Entry, LogError, Position},
};

/// Result of one attempt to repair an entry.
#[derive(Debug)]
pub(super) enum Repair {
    /// The entry can be read again, or has been purged.
    Done,
    /// No node has sent a copy, but one may have sent a checkpoint that covers the entry.
    Failed { holders: Holders, checkpoint: Option<Box<wire::StoredCheckpoint>> },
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
    /// It goes on from this checkpoint of another node. Only for [`Need::Own`].
    Covered(wire::StoredCheckpoint),
    /// It uses this empty entry, because no node has the real one or its effect.
    Skipped(Entry),
}

/// Clears [`Damage::blocks_follower`] when it is dropped. A guard is needed because the task that
/// waits for the entry is cancelled if the leader is deposed.
struct UnblockGuard<'a> {
    store: &'a Store,
    index: u64,
}

impl Drop for UnblockGuard<'_> {
    fn drop(&mut self) {
        self.store.sources().damage_registry.unblock(self.store.group(), self.index);
    }
}

impl Store {
    /// Tries once to repair a damaged entry, and notes the result for operators.
    ///
    /// # Errors
    /// The log has ended.
    pub(super) async fn repair(&self, index: u64) -> Result<Repair, LogError> {
        let repair = self.find_and_restore(index).await?;
        let group = self.group();
        let sources = self.sources();
        let Repair::Failed { holders, .. } = &repair else {
            sources.damage_registry.forget(group, index);
            return Ok(repair);
        };

        let stake = sources.stake(index);
        let is_contained = sources.contains(group, index);
        let mut holders_changed = false;
        let updated_damage = sources.damage_registry.update(group, index, |damage| {
            // A skipped entry keeps its report: its stake (the messages that its loss affects)
            // could be determined only at the moment when it was skipped.
            if damage.stage != Stage::Skipped {
                holders_changed = damage.holders.as_ref() != Some(holders);
                damage.holders = Some(holders.clone());
                damage.stake = stake;
                damage.is_contained = is_contained;
            }
        });
        if holders_changed && let Some(damage) = updated_damage {
            tracing::warn!(group, index, "this node {damage}");
        }
        Ok(repair)
    }

    /// Looks for an intact copy of an entry, first here and then on the other nodes, and restores
    /// the entry from it.
    async fn find_and_restore(&self, index: u64) -> Result<Repair, LogError> {
        // In a long entry, larger damage can pass for one flipped bit, and be "corrected" wrongly.
        // Another node's copy is safer, so this first attempt does not take that risk.
        if self.repair_locally(index, false).await? {
            return Ok(Repair::Done);
        }
        let group = self.group();
        let Some(position) = self.log().position(group, index) else { return Ok(Repair::Done) };

        let mut holders = Holders::default();
        let mut checkpoint = None;
        let mut answers = self.sources().ask_all(group, position);
        while let Some((node, answer)) = answers.next().await {
            match answer {
                // That node has only a blank stand-in, because the real entry was given up.
                PeerAnswer::Found(payload) if payload == types::blank() => {}
                PeerAnswer::Found(payload) => {
                    if self.restore(Entry { position, payload }).await? {
                        tracing::warn!(group, index, node, "got a damaged entry from another node");
                        return Ok(Repair::Done);
                    }
                    // The copy cannot be verified, but while it exists, the entry is not skipped.
                    holders.complete.push(node);
                }
                PeerAnswer::Checkpoint(sent) if self.is_usable_checkpoint(position, &sent) => {
                    checkpoint = Some(sent);
                    holders.complete.push(node);
                    // A replica that waits should not also wait for nodes that are silent.
                    if self.sources().damage_registry.stage(group, index) == Stage::Awaited {
                        break;
                    }
                }
                PeerAnswer::Checkpoint(_) | PeerAnswer::Lacking => {}
                PeerAnswer::MayHaveApplied => holders.complete.push(node),
                PeerAnswer::OlderRelease => holders.old.push(node),
                // Do not wait for a node whose log is gone for good, because its removal cannot
                // finish while this group waits. An entry that cannot be skipped is the exception:
                // giving it up would stop this node's whole log, and the other groups need this
                // node's votes for that removal.
                PeerAnswer::Silent if self.sources().is_lost(node) && self.is_skippable(index) => {}
                PeerAnswer::Silent => holders.silent.push(node),
            }
        }

        // No node has a usable copy, so a less certain correction is now worth trying.
        if self.repair_locally(index, true).await? {
            return Ok(Repair::Done);
        }
        for nodes in [&mut holders.silent, &mut holders.complete, &mut holders.old] {
            nodes.sort_unstable();
        }
        let checkpoint =
            checkpoint.or_else(|| self.sources().leader_checkpoint_covering(index)).map(Box::new);
        Ok(Repair::Failed { holders, checkpoint })
    }

    /// Whether a checkpoint covers an entry, and belongs to the history that this replica knows to
    /// be committed.
    fn is_usable_checkpoint(&self, entry: Position, checkpoint: &wire::StoredCheckpoint) -> bool {
        let Some(last) = checkpoint.last else { return false };
        if !covers(checkpoint, entry.index) {
            return false;
        }

        // The checkpoint's terms must agree both with the damaged entry and with the last committed
        // entry here that the checkpoint covers.
        let committed =
            self.log().committed(self.group()).map(|commit| commit.index.min(last.index));
        let last_shared = committed.and_then(|index| self.log().position(self.group(), index));
        let lineage = history::of_checkpoint(checkpoint);
        last_shared.into_iter().chain([entry]).all(|position| lineage.admits(position))
    }

    /// Recovers from a damaged entry without which the group is stuck. Waits for the nodes that may
    /// help, however long that takes.
    ///
    /// # Errors
    /// The log has ended. This call ends it if the entry is lost and cannot be skipped.
    pub(super) async fn recover(&self, index: u64, need: Need) -> Result<Recovered, LogError> {
        let began = Instant::now();
        let _unblock = match need {
            Need::Own => {
                self.set_stage(index, Stage::Awaited);
                None
            }
            Need::Follower => Some(UnblockGuard { store: self, index }),
        };

        loop {
            let (holders, checkpoint) = match self.unless_stopped(self.repair(index)).await? {
                Repair::Done => return Ok(Recovered::Repaired),
                Repair::Failed { holders, checkpoint } => (holders, checkpoint),
            };
            if need == Need::Own
                && let Some(checkpoint) = checkpoint
            {
                self.set_stage(index, Stage::Latent);
                return Ok(Recovered::Covered(*checkpoint));
            }

            let dispensable = match need {
                Need::Own => Dispensable::No,
                Need::Follower => self.try_to_unblock_follower(index).await?,
            };

            // The entry is given up only if the group cannot go on without it (`is_needed`), and no
            // other node can ever help (`is_lost`). Otherwise the loop tries again.
            let is_needed = match dispensable {
                Dispensable::Replaced | Dispensable::NoFollowers => return Ok(Recovered::Withheld),
                // A new leader may be able to take a checkpoint once it has applied its log. But to
                // get there, it may need the very follower that waits for this entry, so the wait
                // is limited to avoid a deadlock.
                Dispensable::NotYet => began.elapsed() >= REPAIR_APPLY_MAX,
                Dispensable::Soon => false,
                Dispensable::No => true,
            };
            let is_lost = holders == Holders::default();
            if is_needed && is_lost {
                return self.give_up(index, need);
            }
            self.unless_stopped(sleep(REPAIR_PAUSE).map(Ok)).await?;
        }
    }

    /// Tries to replace an entry by a checkpoint, and notes whether the follower is still stuck.
    async fn try_to_unblock_follower(&self, index: u64) -> Result<Dispensable, LogError> {
        let dispensable = self.unless_stopped(self.dispense_with(index).map(Ok)).await?;
        let blocks = matches!(dispensable, Dispensable::NotYet | Dispensable::No);
        self.set_blocks_follower(index, blocks);
        Ok(dispensable)
    }

    /// Skips an entry of which no other node has a copy or the effect.
    ///
    /// If the entry must not be skipped, this marks the node's whole log as damaged, which stops
    /// all its groups. An entry that has left the log in the meantime counts as repaired.
    fn give_up(&self, index: u64, need: Need) -> Result<Recovered, LogError> {
        let group = self.group();
        let Some(position) = self.log().position(group, index) else {
            return Ok(Recovered::Repaired);
        };
        if !self.is_skippable(index) {
            return Err(self.log().give_up(group, index));
        }

        let reported = self.sources().damage_registry.update(group, index, |damage| match need {
            Need::Own => damage.stage = Stage::Skipped,
            Need::Follower => damage.blocks_follower = false,
        });
        // A leader that has not applied the entry yet logs the loss when it gets there, because it
        // then knows which messages are affected.
        let is_final = need == Need::Own || self.sources().has_applied(index);
        if is_final && let Some(damage) = reported {
            metrics::counter!("ppsw_log_lost_entries_total").increment(1);
            tracing::error!(
                group,
                index,
                "no node has this entry, so it is skipped: {}",
                damage.at_stake()
            );
        }
        Ok(Recovered::Skipped(Entry { position, payload: types::blank() }))
    }

    /// Tries once to recover a damaged entry that may be a change of voters, without which the
    /// replica cannot start. Returns a stand-in that tells openraft the right voters, or `None` if
    /// the entry was repaired.
    ///
    /// # Errors
    /// `AwaitsEntry` if another node may help later. Otherwise the log has ended.
    pub(super) async fn recover_voters(&self, index: u64) -> Result<Option<Entry>, LogError> {
        let group = self.group();
        self.set_stage(index, Stage::Awaited);
        let Repair::Failed { holders, checkpoint } = self.repair(index).await? else {
            return Ok(None);
        };
        if let Some(checkpoint) = checkpoint {
            self.set_stage(index, Stage::Latent);
            let payload = types::voters_since(&checkpoint, index);
            let position = self.log().position(group, index);
            return Ok(position.map(|position| Entry { position, payload }));
        }

        // Nodes of older releases cannot help: they send their checkpoint only to a replica that
        // runs. This node then has to rejoin.
        if holders.silent.is_empty() && holders.complete.is_empty() {
            return Err(self.log().give_up(group, index));
        }
        let holders = Some(holders);
        let damage = Damage { group, index, holders, ..Damage::default() };
        Err(LogError::AwaitsEntry(damage.to_string()))
    }

    /// Whether a damaged entry can concern only messages.
    ///
    /// The control group's state must be the same on all nodes, and so must the voters of any
    /// group. That leaves the proposals of partitions. The kind is read from the damaged bytes, so
    /// an entry that cannot be read at all is not skipped.
    fn is_skippable(&self, index: u64) -> bool {
        let payload = self.log().damaged_payload(self.group(), index).unwrap_or_default();
        self.group() != CONTROL && types::is_proposal(&payload)
    }

    fn set_blocks_follower(&self, index: u64, blocks: bool) {
        self.sources()
            .damage_registry
            .update(self.group(), index, |damage| damage.blocks_follower = blocks);
    }

    /// Records whether the replica is stuck on the entry (`Awaited`) or works without it
    /// (`Latent`).
    fn set_stage(&self, index: u64, stage: Stage) {
        self.sources().damage_registry.update(self.group(), index, |damage| damage.stage = stage);
    }

    /// Lets the replica replace an entry by a checkpoint, and notes it if that succeeds.
    async fn dispense_with(&self, index: u64) -> Dispensable {
        let dispensable = self.sources().dispense_with(index).await;
        if dispensable == Dispensable::Replaced {
            self.sources().replaced_end.fetch_max(index + 1, Ordering::AcqRel);
        }
        dispensable
    }

    /// Whether the log from `next` on has a damaged entry that a checkpoint has replaced.
    ///
    /// A follower that needs `next` must then be sent the checkpoint. This is false once `next` has
    /// been purged, because openraft then sends the checkpoint by itself.
    pub(super) fn is_replaced(&self, next: u64) -> bool {
        next < self.sources().replaced_end.load(Ordering::Acquire)
            && self.log().state(self.group()).first.is_some_and(|first| first <= next)
    }

    /// Tries for at most `max_wait` to repair a damaged entry. The caller learns whether it has
    /// worked by reading the entry again.
    pub(super) async fn try_repair_within(
        &self,
        index: u64,
        max_wait: Duration,
    ) -> Result<(), LogError> {
        match timeout(max_wait, self.unless_stopped(self.repair(index))).await {
            Ok(Err(error)) => Err(error),
            Ok(Ok(_)) | Err(_) => Ok(()),
        }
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

    /// Tries to restore a damaged entry without other nodes. Returns true if it was restored, or is
    /// no longer in the log. `is_last_copy` permits a less certain correction.
    async fn repair_locally(&self, index: u64, is_last_copy: bool) -> Result<bool, LogError> {
        let group = self.group();
        match self.blocking(move |log| log.correct(group, index, is_last_copy)).await {
            Ok(Some(entry)) => self.restore(entry).await,
            Ok(None) => self.restore_blank(index).await,
            Err(LogError::Missing { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Tries a blank entry in place of the damaged one. This succeeds if the original was blank,
    /// because no other kind of entry has that length.
    async fn restore_blank(&self, index: u64) -> Result<bool, LogError> {
        let Some(position) = self.log().position(self.group(), index) else { return Ok(true) };
        self.restore(Entry { position, payload: types::blank() }).await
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
