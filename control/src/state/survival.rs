//! Finds out which loss a cluster survives, from the voters that its groups have now and the nodes that answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use ppsw_proto::control as pb;
use ppsw_spool::NodeId;

use super::{CONTROL_GROUP, layout::Layout};

/// A line names at most this many partitions in one list.
const PARTITIONS_NAMED_MAX: usize = 8;

/// The losses after which all groups go on working. It is displayed as one line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survival {
    /// How many nodes may be lost, whichever they are.
    pub nodes: usize,
    /// The sites with a node that answers. Empty if no node names a site.
    pub sites: Vec<SiteLoss>,
    /// Groups that do not work even now.
    stopped: Vec<u32>,
    /// Groups that the loss of one node can stop.
    tight: Vec<u32>,
}

/// The result of losing all nodes of a site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteLoss {
    /// Empty for the nodes without a site.
    pub site: String,
    /// The groups that would stop, the control group as 0.
    pub stops: Vec<u32>,
    why: String,
}

/// The voters of a group. During a change of voters, the old and the new ones are each such a set.
type Voters<'a> = (u32, &'a [NodeId]);

impl Survival {
    /// Judges a cluster as it is.
    #[must_use]
    pub fn of(status: &pb::StatusReply) -> Self {
        Self::among(status, |_| true)
    }

    /// Judges a cluster as it will be when its drained nodes are stopped.
    #[must_use]
    pub fn without_drained(status: &pb::StatusReply) -> Self {
        Self::among(status, |node| node.drain.is_none())
    }

    /// Whether any one site may be lost. `None` if no node names a site.
    #[must_use]
    pub fn any_site(&self) -> Option<bool> {
        (!self.sites.is_empty()).then(|| self.sites.iter().all(|loss| loss.stops.is_empty()))
    }

    fn among(status: &pb::StatusReply, stays: impl Fn(&pb::NodeStatus) -> bool) -> Self {
        let layout = Layout::of_status(status);
        let answering = status.nodes.iter().filter(|node| node.report.is_some() && stays(node));
        let up: BTreeSet<NodeId> =
            answering.filter_map(|node| Some(node.member.as_ref()?.id)).collect();
        let groups = status.control.iter().chain(&status.partitions);
        let all: Vec<Voters<'_>> = groups.flat_map(voter_sets).collect();
        let spare = |voters: &[NodeId]| {
            let alive = || voters.iter().filter(|node| up.contains(node));
            let leaders = alive().filter(|node| !layout.is_witness(**node)).count();
            alive().count().saturating_sub(voters.len() / 2 + 1).min(leaders.saturating_sub(1))
        };
        let sites = layout
            .sites()
            .filter(|(_, nodes)| layout.has_sites() && nodes.iter().any(|node| up.contains(node)))
            .map(|(site, _)| SiteLoss::of(site, &layout, &all, &up));
        Self {
            nodes: all.iter().map(|(_, voters)| spare(voters)).min().unwrap_or(0),
            sites: sites.collect(),
            stopped: ids(all.iter().filter(|(_, voters)| !layout.works(voters, &up))),
            tight: ids(all.iter().filter(|(_, voters)| spare(voters) == 0)),
        }
    }
}

impl fmt::Display for Survival {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.stopped.is_empty() {
            let groups = names(&self.stopped);
            return write!(f, "survives no further loss: too few voters of {groups} are up");
        }
        let (survived, fatal): (Vec<_>, Vec<_>) =
            self.sites.iter().partition(|loss| loss.stops.is_empty());
        let mut losses = Vec::new();
        let any_site = self.any_site() == Some(true);
        match self.nodes {
            0 => {}
            1 if any_site => {}
            1 => losses.push("any one node".to_owned()),
            nodes => losses.push(format!("any {} nodes", number(nodes))),
        }
        match any_site {
            true => losses.insert(0, "any one site".to_owned()),
            false => losses.extend(survived.iter().map(|loss| loss.name())),
        }
        let fatal: Vec<String> =
            fatal.iter().map(|loss| format!("{}: {}", loss.name(), loss.why)).collect();
        let losses = losses.join(" or ");
        match (losses.is_empty(), fatal.is_empty()) {
            (false, true) => write!(f, "survives the loss of {losses}"),
            (false, false) => {
                write!(f, "survives the loss of {losses}, but not {}", fatal.join("; not "))
            }
            (true, false) => write!(f, "does not survive the loss of {}", fatal.join("; nor of ")),
            (true, true) => write!(
                f,
                "does not survive the loss of a node: there is no spare voter in {}",
                names(&self.tight)
            ),
        }
    }
}

impl SiteLoss {
    fn of(site: &str, layout: &Layout<'_>, all: &[Voters<'_>], up: &BTreeSet<NodeId>) -> Self {
        let is_there = |node: &NodeId| layout.site(*node) == site;
        let left: BTreeSet<NodeId> = up.iter().copied().filter(|node| !is_there(node)).collect();
        let stops = || all.iter().filter(|(_, voters)| !layout.works(voters, &left));
        // Groups by the site's share of their voters. `None`: it is a minority, so the placement is not the cause.
        let mut causes: BTreeMap<Option<(usize, usize)>, Vec<&Voters<'_>>> = BTreeMap::new();
        for group in stops() {
            let (there, total) = (group.1.iter().filter(|n| is_there(n)).count(), group.1.len());
            causes.entry((2 * there >= total).then_some((there, total))).or_default().push(group);
        }
        let has = if site.is_empty() { "they have" } else { "it has" };
        let why = causes.into_iter().rev().map(|(share, groups)| {
            let groups = names(&ids(groups.into_iter()));
            match share {
                None => format!("too few other voters of {groups} are up"),
                Some((there, total)) if there == total => format!("{has} all voters of {groups}"),
                Some((there, total)) => {
                    format!("{has} {} of {} voters of {groups}", number(there), number(total))
                }
            }
        });
        let why = why.collect::<Vec<_>>().join(", and ");
        Self { site: site.to_owned(), stops: ids(stops()), why }
    }

    fn name(&self) -> String {
        match self.site.as_str() {
            "" => "the nodes without a site".to_owned(),
            site => format!("site {site}"),
        }
    }
}

/// Returns the sets of voters that each need a majority.
pub(super) fn voter_sets(group: &pb::GroupStatus) -> Vec<Voters<'_>> {
    match group.joint.as_slice() {
        // If no node that answers has a replica, only the placement is known.
        [] if group.voters.is_empty() => vec![(group.id, group.wanted.as_slice())],
        [] => vec![(group.id, group.voters.as_slice())],
        sets => sets.iter().map(|set| (group.id, set.nodes.as_slice())).collect(),
    }
}

fn ids<'a, 'b: 'a>(groups: impl Iterator<Item = &'a Voters<'b>>) -> Vec<u32> {
    groups.map(|(id, _)| *id).collect::<BTreeSet<_>>().into_iter().collect()
}

/// `partition 1`, `the control group and partitions 1, 2 and 3`
pub(super) fn names(groups: &[u32]) -> String {
    let mut partitions: Vec<String> =
        groups.iter().filter(|id| **id != CONTROL_GROUP).map(u32::to_string).collect();
    if partitions.len() > PARTITIONS_NAMED_MAX {
        let more = partitions.split_off(PARTITIONS_NAMED_MAX - 1).len();
        partitions.push(format!("{more} more"));
    }
    let partitions = partitions.split_last().map(|(last, others)| match others {
        [] => format!("partition {last}"),
        others => format!("partitions {} and {last}", others.join(", ")),
    });
    let control = groups.contains(&CONTROL_GROUP).then(|| "the control group".to_owned());
    control.into_iter().chain(partitions).collect::<Vec<_>>().join(" and ")
}

fn number(count: usize) -> String {
    let words = ["no", "one", "two", "three", "four", "five", "six"];
    words.get(count).map_or_else(|| count.to_string(), |word| (*word).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::layout::tests::{layout, members};

    /// Returns the status of a cluster whose groups have their wanted voters.
    fn status(sites: &str, voters: usize, down: &[NodeId]) -> pb::StatusReply {
        let members = members(sites);
        let layout = layout(&members);
        let group = |id: NodeId, voters| pb::GroupStatus {
            id: u32::try_from(id).unwrap(),
            voters,
            ..pb::GroupStatus::default()
        };
        let node = |member: &pb::Member| pb::NodeStatus {
            member: Some(member.clone()),
            report: (!down.contains(&member.id)).then(pb::NodeReport::default),
            ..pb::NodeStatus::default()
        };
        let homes = members.iter().filter(|member| !member.witness).map(|member| member.id);
        pb::StatusReply {
            nodes: members.iter().map(node).collect(),
            partitions: homes.map(|id| group(id, layout.partition_voters(id, voters))).collect(),
            control: Some(group(0, layout.control_voters())),
            ..pb::StatusReply::default()
        }
    }

    #[test]
    fn line_says_which_loss_is_survived_and_why_not() {
        let cases: [(&str, usize, &[NodeId], &str); 10] = [
            ("---", 3, &[], "survives the loss of any one node"),
            ("-----", 5, &[], "survives the loss of any two nodes"),
            ("aabbc", 3, &[], "survives the loss of any one site"),
            ("aabbW", 3, &[], "survives the loss of any one site"),
            ("aabbc", 5, &[], "survives the loss of any one site or any two nodes"),
            (
                "aabb",
                3,
                &[],
                "survives the loss of any one node, but not site a: it has two of three voters of the control group and \
                 partitions 1 and 2; not site b: it has two of three voters of partitions 3 and 4",
            ),
            (
                "--W",
                3,
                &[],
                "survives the loss of any one node or site w, but not the nodes without a site: they have two of three \
                 voters of the control group and partitions 1 and 2",
            ),
            (
                "aabbW",
                3,
                &[1],
                "survives the loss of site a, but not site b: too few other voters of the control group and partitions 1 \
                 and 3 are up; not site w: too few other voters of partitions 1 and 3 are up",
            ),
            (
                "-----",
                3,
                &[5],
                "does not survive the loss of a node: there is no spare voter in partitions 3, 4 and 5",
            ),
            (
                "aabbW",
                3,
                &[1, 3],
                "survives no further loss: too few voters of partitions 1 and 3 are up",
            ),
        ];
        for (sites, voters, down, line) in cases {
            assert_eq!(Survival::of(&status(sites, voters, down)).to_string(), line);
        }
    }

    #[test]
    fn drained_nodes_and_changing_voters_count() {
        let mut status = status("abc", 3, &[]);
        status.nodes[0].drain = Some(pb::Drain::default());
        assert_eq!(Survival::of(&status).any_site(), Some(true));
        let text = Survival::without_drained(&status).to_string();
        assert!(text.starts_with("does not survive the loss of site b: too few"), "{text}");
        let set = |nodes: &[NodeId]| pb::VoterSet { nodes: nodes.to_vec() };
        status.partitions[1].joint = vec![set(&[2, 3]), set(&[1, 2, 3])];
        let stops: Vec<_> =
            Survival::of(&status).sites.into_iter().map(|loss| loss.stops).collect();
        assert_eq!(stops, [vec![], vec![2], vec![2]]);
    }

    #[test]
    fn long_lists_of_partitions_are_cut() {
        let all: Vec<u32> = (1..=20).collect();
        assert_eq!(names(&all), "partitions 1, 2, 3, 4, 5, 6, 7 and 13 more");
    }
}
