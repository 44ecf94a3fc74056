//! Chooses the voters of groups, so that the loss of one site takes as few of them as possible.
//!
//! The choice has two stages: the present nodes are put in an order of preference, and then they
//! are picked one by one, each time the first with the lowest [`VoterCost`]. Nodes that are away
//! only get the votes that remain. A witness votes, but cannot lead.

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

/// A node's place in the order of candidates for a partition. The fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    is_in_other_site: bool,
    /// The position in the ring of its site.
    position: usize,
    is_before_home: bool,
    node: NodeId,
}

/// The cost of adding a voter to a group. The fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VoterCost {
    gives_witnesses_majority: bool,
    voters_in_same_site: usize,
    is_witness: bool,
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
        let members = status.nodes.iter().filter_map(|node| node.member.as_ref());
        let present = members.clone().map(|member| member.id).collect();
        Self::new(members, present)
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

    /// Whether the nodes in `up` include a majority of the voters, and a voter that can lead.
    #[must_use]
    pub(super) fn works(&self, voters: &[NodeId], up: &BTreeSet<NodeId>) -> bool {
        has_majority(voters, up)
            && voters.iter().any(|node| up.contains(node) && !self.is_witness(*node))
    }

    /// Returns the wanted voters of a partition, beginning with its home node if that is present.
    /// Without sites, the others are the next present nodes by number, in a ring.
    ///
    /// The second node of a site uses the second node of each other site, and so on. This spreads
    /// the replicas evenly, and a node that is away moves only its own. If one site must have more
    /// voters than the others, it is that of the home node, which then accepts mail without them.
    #[must_use]
    pub fn partition_voters(&self, home: NodeId, count: usize) -> Vec<NodeId> {
        let others = self.candidates_besides(home);
        let first = self.present.get(&home).copied();
        let present = self.spread_over_sites(first.into_iter().collect(), others, count);
        self.fill_with_away(present, count)
    }

    /// Returns the other present nodes, in the order in which the partition of `home` prefers them.
    /// With the sites {1, 2, 3} and {4, 5, 6}, the order for node 2 is 3, 1, 5, 6, 4.
    fn candidates_besides(&self, home: NodeId) -> Vec<NodeId> {
        let home_site = self.site(home);
        // The position of the home node within its site. The ring of each site begins there.
        let home_position =
            self.sites.get(home_site).map_or(0, |nodes| nodes.partition_point(|node| *node < home));

        let mut candidates = Vec::new();
        for (site, nodes) in self.sites() {
            let (ring_end, ring_start) = nodes.split_at(home_position % nodes.len());
            let ring = ring_start.iter().chain(ring_end).filter(|node| self.present.contains(node));
            for (position, &node) in ring.enumerate() {
                candidates.push(Candidate {
                    is_in_other_site: site != home_site,
                    position,
                    is_before_home: node < home,
                    node,
                });
            }
        }
        candidates.sort_unstable();

        let others =
            candidates.into_iter().map(|candidate| candidate.node).filter(|node| *node != home);
        others.collect()
    }

    /// Returns the wanted voters of the control group: the oldest present nodes of each site.
    #[must_use]
    pub fn control_voters(&self) -> Vec<NodeId> {
        let count = self.control_size();
        let present =
            self.spread_over_sites(Vec::new(), self.present.iter().copied().collect(), count);
        self.fill_with_away(present, count)
    }

    /// Returns the number of voters of the control group, which does not depend on who is away. A
    /// smaller group is chosen if that survives the loss of more sites.
    fn control_size(&self) -> usize {
        let all: Vec<NodeId> = self.present.union(&self.away).copied().collect();
        let voters = self.spread_over_sites(Vec::new(), all, limits::CONTROL_VOTERS_MAX);

        // Among equally good sizes, `max_by_key` returns the last, which is the largest.
        let sizes = CONTROL_VOTERS_MIN..=voters.len();
        let best = sizes.max_by_key(|size| self.count_dispensable_sites(&voters[..*size]));
        best.unwrap_or(voters.len())
    }

    /// Counts the sites whose loss a group with these voters would survive.
    fn count_dispensable_sites(&self, voters: &[NodeId]) -> usize {
        let mut count = 0;
        for site in self.sites.keys() {
            let all = self.present.union(&self.away).copied();
            let survivors = all.filter(|node| self.site(*node) != *site).collect();
            if self.works(voters, &survivors) {
                count += 1;
            }
        }
        count
    }

    /// Gives the votes that no present node can take to nodes that are away. If one of them returns
    /// after another node has failed, the group has a majority again.
    fn fill_with_away(&self, present: Vec<NodeId>, count: usize) -> Vec<NodeId> {
        self.spread_over_sites(present, self.away.iter().copied().collect(), count)
    }

    /// Adds candidates until there are `count` voters, each from a site that has the fewest so far.
    /// Earlier candidates are preferred, and so are those that can lead. Witnesses get a majority
    /// only if there are no other candidates.
    fn spread_over_sites(
        &self,
        mut voters: Vec<NodeId>,
        mut candidates: Vec<NodeId>,
        count: usize,
    ) -> Vec<NodeId> {
        while voters.len() < count {
            let cheapest = candidates
                .iter()
                .enumerate()
                .min_by_key(|(_, node)| self.cost(**node, &voters, count));
            let Some((best, _)) = cheapest else { break };
            voters.push(candidates.remove(best));
        }
        voters
    }

    /// Rates `node` as the next of the `voters` of a group that will have `count` of them.
    fn cost(&self, node: NodeId, voters: &[NodeId], count: usize) -> VoterCost {
        let site = self.site(node);
        let is_witness = self.is_witness(node);
        let witnesses = voters.iter().filter(|voter| self.is_witness(**voter)).count();
        VoterCost {
            gives_witnesses_majority: is_witness && 2 * (witnesses + 1) > count,
            voters_in_same_site: voters.iter().filter(|voter| self.site(**voter) == site).count(),
            is_witness,
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
