//! Assesses each member's abilities as a voter, according to its report and its probe.
//!
//! A *report* is a node's description of itself.

use std::collections::{BTreeMap, BTreeSet};

use ppsw_base::NodeId;
use ppsw_proto::control as pb;
use ppsw_spool::limits::ROUND_TRIP_MAX;

use super::group_names;
use crate::state::unknown::node_names;

#[derive(Clone, Debug)]
pub(super) struct Members(BTreeMap<NodeId, Member>);

#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) answers: bool,
    pub(super) is_witness: bool,
    /// A drained node may be stopped at any moment.
    pub(super) is_drained: bool,
    pub(super) is_leaving: bool,
    is_disk_low: bool,
    /// This is `None` for an older version, which cannot be probed and is assumed to work.
    probe: Option<pb::ProbeReply>,
    /// The damaged entries that may still be repaired.
    damaged: Vec<pb::DamagedEntry>,
}

impl Member {
    fn has_damage_in(&self, group: u32) -> bool {
        self.damaged.iter().any(|entry| entry.group == group)
    }

    /// Names the most basic reason why the node does not store entries, apart from damaged ones.
    fn storage_defect(&self) -> Option<String> {
        if self.is_disk_low {
            return Some("is low on disk space".to_owned());
        }
        let probe = self.probe.as_ref()?;
        if probe.is_missing {
            return Some("has not answered its probe in time".to_owned());
        }
        if !probe.stores {
            return Some("does not get entries onto its disk".to_owned());
        }

        let behind: Vec<u32> =
            probe.behind.iter().copied().filter(|group| !self.has_damage_in(*group)).collect();
        if behind.is_empty() {
            return None;
        }
        Some(format!("lacks entries of {}", group_names(&behind)))
    }

    /// Adds a text for each peer that is too far away, and one for all peers that are silent.
    fn add_network_defects(&self, defects: &mut Vec<String>) {
        let Some(probe) = &self.probe else { return };
        let mut silent = Vec::new();
        for peer in &probe.unreached {
            match probe.too_far.get(peer) {
                Some(ms) => defects.push(format!(
                    "has a round trip of {ms} ms to node {peer}, which is too slow (at most {} ms)",
                    ROUND_TRIP_MAX.as_millis()
                )),
                None => silent.push(*peer),
            }
        }
        if !silent.is_empty() {
            defects.push(format!("cannot reach {}", node_names(&silent)));
        }
    }
}

impl Members {
    pub(super) fn of(status: &pb::StatusReply) -> Self {
        let mut members = BTreeMap::new();
        for node in &status.nodes {
            let Some(record) = &node.member else { continue };
            let disk = node.report.as_ref().and_then(|report| report.disk);
            let damaged = node.report.iter().flat_map(|report| &report.damaged);
            let member = Member {
                answers: node.report.is_some(),
                is_witness: record.witness,
                is_drained: node.drain.is_some(),
                is_leaving: node.removal.is_some(),
                is_disk_low: disk.is_some_and(|disk| disk.low),
                probe: node.probe.clone(),
                damaged: damaged.filter(|entry| !entry.is_lost).cloned().collect(),
            };
            members.insert(record.id, member);
        }
        Self(members)
    }

    /// Whether a node is a member that fulfils a condition.
    pub(super) fn satisfies(&self, node: NodeId, condition: impl FnOnce(&Member) -> bool) -> bool {
        self.0.get(&node).is_some_and(condition)
    }

    /// Returns those of the `nodes` that are members and fulfil a condition.
    pub(super) fn filter(
        &self,
        nodes: &BTreeSet<NodeId>,
        condition: fn(&Member) -> bool,
    ) -> Vec<NodeId> {
        nodes.iter().copied().filter(|node| self.satisfies(*node, condition)).collect()
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    pub(super) fn answers(&self, node: NodeId) -> bool {
        self.satisfies(node, |member| member.answers)
    }

    /// Whether a node has all committed entries of a group, and stores new ones.
    pub(super) fn stores(&self, node: NodeId, group: u32) -> bool {
        let Some(member) = self.0.get(&node) else { return false };
        let passes_probe = member
            .probe
            .as_ref()
            .is_none_or(|probe| probe.stores && !probe.behind.contains(&group));
        member.answers && !member.is_disk_low && passes_probe && !member.has_damage_in(group)
    }

    /// Whether a node is about to stop, or may be stopped.
    pub(super) fn may_vanish(&self, node: NodeId) -> bool {
        self.satisfies(node, |it| it.is_drained || it.is_leaving)
    }

    /// Whether a node accepts and delivers mail when it is elected.
    pub(super) fn can_lead(&self, node: NodeId) -> bool {
        self.satisfies(node, |it| !it.is_witness) && !self.may_vanish(node)
    }

    /// Whether member `from` reaches node `to`. This is assumed unless its probe says otherwise.
    pub(super) fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        self.satisfies(from, |it| {
            it.probe.as_ref().is_none_or(|probe| !probe.unreached.contains(&to))
        })
    }

    /// Says what keeps a node that answers from being a full voter. Each text continues "node 3 …".
    pub(super) fn defects(&self, node: NodeId) -> Vec<String> {
        let Some(member) = self.0.get(&node) else { return Vec::new() };
        let mut defects: Vec<String> = member.damaged.iter().map(|it| it.text.clone()).collect();
        defects.extend(member.storage_defect());
        member.add_network_defects(&mut defects);
        defects
    }
}
