//! Members of the cluster that leave or are silent.
//!
//! A member goes through these stages:
//!
//! * It has *started* once it has announced itself. It is then *present*, and gets replicas, unless
//!   it is away or leaving.
//! * It is *away* while it has been silent for long. Other nodes take its votes until it returns.
//! * It is *leaving* from the start of its removal, and also *lost* if the removal was forced.
//! * It has *left* when no partition is placed on it any more. Its number is never used again.

use std::{collections::BTreeSet, time::Duration};

use ppsw_base::{NodeId, PartitionId, levels::ADMISSION_LEVEL};
use ppsw_proto::control as pb;

use super::{Layout, Refusal, State, check_text};
use crate::limits;

/// The numbers of voters that an operator may choose. An even number survives no more losses than
/// the odd one below it.
const VOTERS_ALLOWED: [u32; 2] = [3, 5];

/// With a shorter time, every restart of a node would move replicas.
const REPLACE_AFTER_MIN: Duration = Duration::from_secs(5);

/// With a longer time, a second node would be likely to fail first.
const REPLACE_AFTER_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

impl State {
    /// Whether a node should have replicas: it has started, answers, and is not leaving.
    #[must_use]
    pub fn is_present(&self, node: NodeId) -> bool {
        self.has_started(node)
            && !self.removals.contains_key(&node)
            && !self.away.contains_key(&node)
    }

    /// Whether a member has ever run.
    #[must_use]
    pub fn has_started(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.started)
    }

    /// Returns all nodes that should have replicas.
    #[must_use]
    pub fn present(&self) -> BTreeSet<NodeId> {
        self.members.keys().copied().filter(|node| self.is_present(*node)).collect()
    }

    /// Whether a member takes no mail and leads nothing.
    #[must_use]
    pub fn is_witness(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.witness)
    }

    /// Returns the members with their sites, from which voters are chosen.
    #[must_use]
    pub fn layout(&self) -> Layout<'_> {
        let away = self.staying().filter(|node| self.away.contains_key(node));
        Layout::new(self.members.values(), self.present()).with_away(away.collect())
    }

    /// Returns the members that are not leaving.
    pub fn staying(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.keys().copied().filter(|node| !self.removals.contains_key(node))
    }

    /// Whether a node is being removed, or has been.
    #[must_use]
    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.removals.contains_key(&node) || self.has_left(node)
    }

    /// Whether an operator has declared a member lost for good.
    #[must_use]
    pub fn is_lost(&self, node: NodeId) -> bool {
        self.removals.get(&node).is_some_and(|removal| removal.forced)
    }

    /// Whether the home node of a partition is leaving or gone. The partition then accepts no mail,
    /// and is retired when it is empty.
    #[must_use]
    pub fn is_orphan(&self, partition: PartitionId) -> bool {
        let home = NodeId::from(partition);
        self.removals.contains_key(&home) || !self.members.contains_key(&home)
    }

    /// Whether a partition was retired. False if its home node is newer than this state.
    #[must_use]
    pub fn is_retired(&self, partition: PartitionId) -> bool {
        self.has_left(partition.into()) && !self.partitions.contains_key(&partition)
    }

    /// Whether a node is a former member.
    #[must_use]
    pub fn has_left(&self, node: NodeId) -> bool {
        node < self.next_node && !self.members.contains_key(&node)
    }

    /// Returns the wanted number of voters of a partition.
    #[must_use]
    pub fn voters(&self) -> usize {
        match self.settings.voters {
            0 => limits::PARTITION_VOTERS,
            count => usize::try_from(count).unwrap_or(limits::PARTITION_VOTERS),
        }
    }

    /// Returns how long a node can be silent before other nodes take its votes.
    #[must_use]
    pub fn replace_after(&self) -> Duration {
        match self.settings.replace_after_ms {
            0 => limits::REPLACE_AFTER,
            ms => Duration::from_millis(ms),
        }
    }

    /// Stores the addresses and properties that a running node reports about itself.
    pub(super) fn announce(&mut self, announce: pb::Announce) -> Result<(), Refusal> {
        check_text("address", &announce.control)?;
        check_text("address", &announce.http)?;
        check_text("name", &announce.host_name)?;
        if let Some(location) = &announce.location {
            check_text("site", &location.site)?;
        }

        let member =
            self.members.get_mut(&announce.node).ok_or(Refusal::UnknownNode(announce.node))?;
        member.control = announce.control;
        member.http = announce.http;
        member.signs = announce.signs;
        member.started = true;
        if !announce.host_name.is_empty() {
            member.host_name = announce.host_name;
        }
        if let Some(pb::Location { site, witness }) = announce.location {
            member.site = site;
            member.witness = witness;
        }
        Ok(())
    }

    /// Marks a member as leaving. One that has never started leaves at once.
    pub(super) fn start_removal(&mut self, removal: pb::StartRemoval) -> Result<(), Refusal> {
        let node = removal.node;
        let member = self.members.get(&node).ok_or(Refusal::UnknownNode(node))?;
        if self.removals.contains_key(&node) {
            return Ok(());
        }
        check_text("name", &removal.by)?;
        check_text("reason", &removal.reason)?;
        if self.staying().all(|other| other == node) {
            return Err(Refusal::LastNode(node));
        }

        let started = member.started;
        let entry = pb::Removal {
            node,
            since_ms: removal.at_ms,
            by: removal.by,
            reason: removal.reason,
            forced: removal.forced,
            host_name: member.host_name.clone(),
            ca_key_erased: false,
        };
        self.removals.insert(node, entry);
        if !started {
            // It has no replicas and no partition.
            self.leave(node, removal.at_ms);
        }
        Ok(())
    }

    /// Lets a leaving member go, provided that no partition is placed on it.
    pub(super) fn finish_removal(&mut self, finish: &pb::FinishRemoval) -> Result<(), Refusal> {
        if !self.removals.contains_key(&finish.node) {
            return Err(Refusal::UnknownNode(finish.node));
        }
        let placed = self.partitions.iter().find(|(_, voters)| voters.contains(&finish.node));
        if let Some((partition, _)) = placed {
            return Err(Refusal::StillPlaced { partition: *partition, node: finish.node });
        }
        if self.require_level(ADMISSION_LEVEL).is_ok()
            && let Some(removal) = self.removals.get_mut(&finish.node)
        {
            removal.ca_key_erased = finish.ca_key_erased;
        }
        self.leave(finish.node, finish.at_ms);
        Ok(())
    }

    /// Forgets a partition, provided that its home node is leaving or gone.
    pub(super) fn retire_partition(&mut self, retire: &pb::RetirePartition) -> Result<(), Refusal> {
        let partition = retire.partition;
        if !self.is_orphan(partition) {
            return Err(Refusal::PartitionHasHome(partition));
        }
        self.partitions.remove(&partition);
        Ok(())
    }

    /// Marks a member as away or as returned. Marking it as away again keeps the first time.
    pub(super) fn set_away(&mut self, change: &pb::SetAway) -> Result<(), Refusal> {
        if !self.members.contains_key(&change.node) {
            return Err(Refusal::UnknownNode(change.node));
        }
        if change.away {
            let away = pb::Away { node: change.node, since_ms: change.at_ms };
            self.away.entry(change.node).or_insert(away);
        } else {
            self.away.remove(&change.node);
        }
        Ok(())
    }

    /// Changes the cluster's settings. A value of 0 leaves a setting as it is, and the feature
    /// level never goes down.
    pub(super) fn configure(&mut self, change: &pb::Configure) -> Result<(), Refusal> {
        let replace_after = Duration::from_millis(change.replace_after_ms);
        if change.voters != 0 && !VOTERS_ALLOWED.contains(&change.voters) {
            return Err(Refusal::InvalidVoterCount {
                allowed: VOTERS_ALLOWED,
                given: change.voters,
            });
        }
        let range = REPLACE_AFTER_MIN..=REPLACE_AFTER_MAX;
        if change.replace_after_ms != 0 && !range.contains(&replace_after) {
            return Err(Refusal::TimeOutOfRange { allowed: range, given: replace_after });
        }

        if change.voters != 0 {
            self.settings.voters = change.voters;
        }
        if change.replace_after_ms != 0 {
            self.settings.replace_after_ms = change.replace_after_ms;
        }
        self.settings.feature_level = self.settings.feature_level.max(change.feature_level);
        Ok(())
    }

    /// Forgets a member, and keeps only the record of its removal.
    fn leave(&mut self, node: NodeId, at_ms: u64) {
        self.members.remove(&node);
        self.drains.remove(&node);
        self.away.remove(&node);
        if let Some(removal) = self.removals.remove(&node) {
            self.removed.insert(node, pb::Removal { since_ms: at_ms, ..removal });
        }
    }
}
