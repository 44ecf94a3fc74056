//! Chooses the voters of groups, so that the loss of one site takes as few of them as possible.

use std::collections::{BTreeMap, BTreeSet};

use ppsw_base::NodeId;
use ppsw_proto::control as pb;

use super::placement::has_majority;
use crate::limits;

/// With fewer voters, the control group would not survive the loss of a node.
const CONTROL_VOTERS_MIN: usize = 3;

/// The members of a cluster, and their sites. Those without a site count as one site.
#[derive(Clone, Debug)]
pub struct Layout<'a> {
    members: BTreeMap<NodeId, &'a pb::Member>,
    /// The members of each site by number, whether they are present or not.
    sites: BTreeMap<&'a str, Vec<NodeId>>,
    /// The members that can have replicas.
    present: BTreeSet<NodeId>,
    /// The members that are silent. They keep the votes that no present member can take.
    away: BTreeSet<NodeId>,
}

impl<'a> Layout<'a> {
    #[must_use]
    pub fn new(members: impl Iterator<Item = &'a pb::Member>, present: BTreeSet<NodeId>) -> Self {
        let members: BTreeMap<_, _> = members.map(|member| (member.id, member)).collect();
        let mut sites: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        for member in members.values().copied() {
            sites.entry(&member.site).or_default().push(member.id);
        }
        Self { members, sites, present, away: BTreeSet::new() }
    }

    /// Adds the members that are silent, but not leaving.
    #[must_use]
    pub fn with_away(self, away: BTreeSet<NodeId>) -> Self {
        Self { away, ..self }
    }

    /// Returns the layout in which all members of a status are present.
    #[must_use]
    pub fn of_status(status: &'a pb::StatusReply) -> Self {
        let members = || status.nodes.iter().filter_map(|node| node.member.as_ref());
        Self::new(members(), members().map(|member| member.id).collect())
    }

    /// Returns the layout after a node has begun to leave.
    #[must_use]
    pub fn without(mut self, node: NodeId) -> Self {
        self.present.remove(&node);
        self.away.remove(&node);
        self
    }

    /// Whether any member names a site.
    #[must_use]
    pub fn has_sites(&self) -> bool {
        self.sites.keys().any(|site| !site.is_empty())
    }

    /// Returns the sites by name, each with its members.
    pub fn sites(&self) -> impl Iterator<Item = (&'a str, &[NodeId])> {
        self.sites.iter().map(|(site, nodes)| (*site, nodes.as_slice()))
    }

    /// Returns the site of a node. Empty if it has none.
    #[must_use]
    pub fn site(&self, node: NodeId) -> &'a str {
        self.members.get(&node).copied().map_or("", |member| member.site.as_str())
    }

    #[must_use]
    pub fn is_witness(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.witness)
    }

    /// Whether a group works while only the nodes in `up` do: it needs a majority, and a voter that can lead.
    #[must_use]
    pub(super) fn works(&self, voters: &[NodeId], up: &BTreeSet<NodeId>) -> bool {
        let can_lead = |node: &NodeId| up.contains(node) && !self.is_witness(*node);
        has_majority(voters, up) && voters.iter().any(can_lead)
    }

    /// Returns the wanted voters of a partition, beginning with its home node if that is present. Without sites, the
    /// others are the next present nodes by number, in a ring.
    ///
    /// The second node of a site uses the second node of each other site, and so on. This spreads the replicas evenly,
    /// and a node that is away moves only its own. If one site must have more voters than the others, it is that of
    /// the home node, which then accepts mail without them.
    #[must_use]
    pub fn partition_voters(&self, home: NodeId, count: usize) -> Vec<NodeId> {
        let own = self.site(home);
        let rank = self.sites.get(own).map_or(0, |nodes| nodes.partition_point(|n| *n < home));
        let mut candidates = Vec::new();
        for (site, nodes) in self.sites() {
            let (before, from) = nodes.split_at(rank % nodes.len());
            let ring = from.iter().chain(before).filter(|node| self.present.contains(node));
            let order = |(turn, node): (usize, &NodeId)| (site != own, turn, *node < home, *node);
            candidates.extend(ring.enumerate().map(order));
        }
        candidates.sort_unstable();
        let others = candidates.into_iter().map(|(.., node)| node).filter(|node| *node != home);
        let first = self.present.get(&home).copied();
        let present = self.spread(first.into_iter().collect(), others.collect(), count);
        self.fill(present, count)
    }

    /// Returns the wanted voters of the control group: the oldest present nodes of each site.
    #[must_use]
    pub fn control_voters(&self) -> Vec<NodeId> {
        let count = self.control_size();
        let present = self.spread(Vec::new(), self.present.iter().copied().collect(), count);
        self.fill(present, count)
    }

    /// Returns the number of voters of the control group, which does not depend on who is away. The group has fewer
    /// than it could if it then survives the loss of more sites.
    fn control_size(&self) -> usize {
        let all = || self.present.union(&self.away).copied();
        let voters = self.spread(Vec::new(), all().collect(), limits::CONTROL_VOTERS_MAX);
        let survived = |count: &usize| {
            let survives = |site: &&&str| {
                let up = all().filter(|node| self.site(*node) != **site);
                self.works(&voters[..*count], &up.collect())
            };
            self.sites.keys().filter(survives).count()
        };
        // Of equal ones, this returns the last.
        let best = (CONTROL_VOTERS_MIN..=voters.len()).max_by_key(survived);
        best.unwrap_or(voters.len())
    }

    /// Leaves the votes that no present node can take with nodes that are away. If one of them returns after another
    /// node has failed, the group has a majority again.
    fn fill(&self, present: Vec<NodeId>, count: usize) -> Vec<NodeId> {
        self.spread(present, self.away.iter().copied().collect(), count)
    }

    /// Adds candidates until there are `count` voters, each from a site that has the fewest so far. Earlier candidates
    /// are preferred, and so are those that can lead. Witnesses get a majority only if there are no other candidates.
    fn spread(
        &self,
        mut voters: Vec<NodeId>,
        mut candidates: Vec<NodeId>,
        count: usize,
    ) -> Vec<NodeId> {
        while voters.len() < count {
            let witnesses = voters.iter().filter(|node| self.is_witness(**node)).count();
            let cost = |node: NodeId| {
                let (site, is_witness) = (self.site(node), self.is_witness(node));
                let beside = voters.iter().filter(|voter| self.site(**voter) == site).count();
                (is_witness && 2 * (witnesses + 1) > count, beside, is_witness)
            };
            let Some(best) = (0..candidates.len()).min_by_key(|at| cost(candidates[*at])) else {
                break;
            };
            voters.push(candidates.remove(best));
        }
        voters
    }
}

#[cfg(test)]
pub(super) mod tests;
