//! Decides which nodes and sites the cluster can do without. `status`, `drain`, `rolling-restart`,
//! `node remove`, the status page and the metric all ask here, so that they agree.
//!
//! A group works if a majority of its voters store its entries, reach each other, and include one
//! that can lead.
//!
//! [`Survival`] is computed from one status of the cluster, in three parts: `members` says what
//! each node can do, `quorums` which voters each Raft group can do without, and `ways` which
//! destinations accept mail from only one node. This module turns them into verdicts and texts.
//!
//! A node *answers* if the status contains its report about itself, and counts as down otherwise. A
//! drained node still votes, but may be stopped at any moment.

mod members;
mod quorums;
mod ways;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use ppsw_base::NodeId;
use ppsw_proto::control as pb;

pub(super) use self::quorums::voter_sets;
use self::{members::Members, quorums::Quorums, ways::OnlyWays};
use super::{CONTROL_GROUP, layout::Layout, unknown::are_down};

/// A line names at most this many partitions in one list.
const PARTITIONS_NAMED_MAX: usize = 8;

/// The losses after which all groups go on working.
///
/// It is displayed as one line. This example, wrapped here, is for four nodes in two sites:
///
/// ```text
/// survives the loss of any one node, but not site a: it has two of three voters of the control
/// group and partitions 1 and 2; not site b: it has two of three voters of partitions 3 and 4
/// ```
#[derive(Clone, Debug)]
pub struct Survival {
    /// The number of node losses that all groups tolerate, whichever nodes are lost.
    pub nodes: usize,
    /// The sites with a node that answers. Empty if no node names a site.
    pub sites: Vec<SiteLoss>,
    /// Groups that cannot work even now.
    stopped: Vec<u32>,
    /// Groups that have no leader, so that it is not known whether they work.
    leaderless: Vec<u32>,
    /// Groups that the loss of one node can stop.
    without_spare: Vec<u32>,
    members: Members,
    groups: Vec<Quorums>,
    only_ways: OnlyWays,
    /// The feature level of the cluster, which every node must support.
    feature_level: u32,
}

/// The result of losing all nodes of a site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteLoss {
    /// Empty for the nodes without a site.
    pub site: String,
    /// The groups that would stop, the control group as 0.
    pub stops: Vec<u32>,
    /// The reasons why those groups would stop, in words for operators.
    why: String,
}

/// Why a node must not be stopped, and what to do.
///
/// Each variant holds the complete text for the operator. The variants exist because callers react
/// differently. For example, a drain waits for a while after `Unsettled`, and a rolling restart
/// forces the drain after `TooFew`, because such a cluster could otherwise never be upgraded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsafeStop {
    /// Other nodes are down, drained or leaving.
    #[error("{0}")]
    Needed(String),
    /// A voter has failed its probe, or an election is under way. This may be over in a moment.
    #[error("{0}")]
    Unsettled(String),
    /// The cluster has too few nodes to do without this one, however healthy they are.
    #[error("{0}")]
    TooFew(String),
    /// No other node could lead a partition, so not even a forced drain can finish.
    #[error("{0}")]
    NoSuccessor(String),
    /// Some destination takes mail only from this node's address. A stranger's server can cause
    /// this, so it is only a warning.
    #[error("{0}")]
    OnlyWay(String),
}

impl Survival {
    /// Judges a cluster as it is.
    #[must_use]
    pub fn of(status: &pb::StatusReply) -> Self {
        let members = Members::of(status);
        let groups = status.control.iter().chain(&status.partitions);
        let groups: Vec<Quorums> = groups.map(|group| Quorums::of(group, &members)).collect();
        let leaderless = ids(groups.iter().filter(|group| !group.has_leader));
        let mut survival = Self {
            nodes: groups.iter().map(Quorums::tolerated_losses).min().unwrap_or(0),
            sites: Vec::new(),
            stopped: ids(groups.iter().filter(|group| !group.works())),
            leaderless,
            without_spare: ids(groups.iter().filter(|group| group.tolerated_losses() == 0)),
            only_ways: OnlyWays::of(status, &members),
            feature_level: status.settings.unwrap_or_default().feature_level,
            members,
            groups,
        };

        let layout = Layout::of_status(status);
        for (site, nodes) in layout.sites() {
            if layout.has_sites() && nodes.iter().any(|node| survival.members.answers(*node)) {
                survival.sites.push(SiteLoss::of(site, nodes, &survival));
            }
        }
        survival
    }

    /// Judges a cluster as it will be when its drained nodes are stopped.
    #[must_use]
    pub fn without_drained(status: &pb::StatusReply) -> Self {
        let mut status = status.clone();
        for node in status.nodes.iter_mut().filter(|node| node.drain.is_some()) {
            // A node without a report counts as down.
            node.report = None;
        }
        Self::of(&status)
    }

    /// Judges a cluster as if no log entry were damaged. This shows whether it stores new entries,
    /// which a replica with a damaged old entry still does.
    pub(crate) fn despite_damage(status: &pb::StatusReply) -> Self {
        let mut status = status.clone();
        for node in &mut status.nodes {
            let Some(report) = &mut node.report else { continue };
            let damaged = std::mem::take(&mut report.damaged);
            // The probe may also list a group with a damaged entry as one in which the node lags
            // behind. That alone would disqualify the voter, so it has to be removed too.
            if let Some(probe) = &mut node.probe {
                probe.behind.retain(|group| damaged.iter().all(|entry| entry.group != *group));
            }
        }
        Self::of(&status)
    }

    /// Whether too few voters of a group work.
    pub(crate) fn is_stopped(&self, group: u32) -> bool {
        self.stopped.contains(&group)
    }

    /// Whether any one site may be lost. `None` if no node names a site.
    #[must_use]
    pub fn any_site(&self) -> Option<bool> {
        if self.sites.is_empty() {
            return None;
        }
        Some(self.sites.iter().all(|loss| loss.stops.is_empty()))
    }

    /// Says what keeps a node that answers from being a full voter. Each text continues "node 3 …".
    #[must_use]
    pub fn defects(&self, node: NodeId) -> Vec<String> {
        self.members.defects(node)
    }

    /// Returns what operators should know about a node as a voter.
    #[must_use]
    pub fn notes(&self, node: &pb::NodeStatus) -> Vec<String> {
        let id = node.member.as_ref().map_or(0, |member| member.id);
        let mut notes = self.defects(id);
        let damaged = node.report.iter().flat_map(|report| &report.damaged);
        notes.extend(damaged.filter(|entry| entry.is_lost).map(|entry| entry.text.clone()));
        // `obstacle` is the reason that a running process gives for not being able to start yet.
        if !node.obstacle.is_empty() {
            notes.push(node.obstacle.clone());
        }
        // A node is marked as `away` once it has been silent for so long that other nodes should
        // replace it as a voter. It stays a voter wherever no replacement is available.
        if node.report.is_none() && node.away.is_some() {
            notes.push(match ids(self.groups_of(id)).as_slice() {
                [] => "unreachable; other nodes have taken over its votes".to_owned(),
                groups => format!("unreachable; it keeps its votes in {}", group_names(groups)),
            });
        }
        if let Some(report) = &node.report
            && report.feature_level < self.feature_level
        {
            notes.push(format!(
                "it runs ppswd {} with feature level {}, but the cluster needs level {}: upgrade it, because it may mishandle mail",
                report.version, report.feature_level, self.feature_level
            ));
        }
        if node.state == "drained" {
            notes.push(match self.may_stop(id) {
                Ok(()) => "safe to stop".to_owned(),
                Err(why) => format!("do not stop it: {why}"),
            });
        }
        notes
    }

    /// Checks that no destination needs a node's address, and that its groups go on working if it
    /// stops together with all nodes that are drained or leaving.
    ///
    /// # Errors
    /// The groups or the mail that would stop, and why.
    pub fn may_stop(&self, node: NodeId) -> Result<(), UnsafeStop> {
        self.check_groups_survive_stop(node)?;
        self.only_ways.describe(node).map_or(Ok(()), |why| Err(UnsafeStop::OnlyWay(why)))
    }

    /// Returns the groups in which a node votes.
    fn groups_of(&self, node: NodeId) -> impl Iterator<Item = &Quorums> {
        self.groups.iter().filter(move |group| group.has_voter(node))
    }

    /// Whether a group has a voter besides `node` that is not a witness.
    fn has_successor(&self, group: &Quorums, node: NodeId) -> bool {
        let mut others = group.voters().filter(|other| *other != node);
        others.any(|other| self.members.satisfies(other, |member| !member.is_witness))
    }

    /// The part of [`Self::may_stop`] that concerns the groups.
    pub(super) fn check_groups_survive_stop(&self, node: NodeId) -> Result<(), UnsafeStop> {
        let mut partitions = self.groups_of(node).filter(|group| group.id != CONTROL_GROUP);
        if let Some(group) = partitions.find(|group| !self.has_successor(group, node)) {
            return Err(UnsafeStop::NoSuccessor(format!(
                "no other node can take partition {}: node {node} is its only voter that can lead. Join another node",
                group.id
            )));
        }

        self.check_groups_work_without(node, self.groups_of(node))?;
        match ids(self.groups_of(node).filter(|group| !group.has_leader)).as_slice() {
            [] => Ok(()),
            groups => Err(UnsafeStop::Unsettled(format!(
                "no leader has been elected in {}. Try again when `ppswctl status` shows one",
                group_names(groups)
            ))),
        }
    }

    /// Checks that groups would work with the voters that they get when a node has left.
    pub(super) fn check_groups_survive_removal(
        &self,
        node: NodeId,
        future_groups: &[pb::GroupStatus],
    ) -> Result<(), UnsafeStop> {
        let future_groups: Vec<Quorums> =
            future_groups.iter().map(|group| Quorums::of(group, &self.members)).collect();
        self.check_groups_work_without(node, future_groups.iter())
    }

    /// Checks that groups work without `node`, and without the nodes that are drained or leaving.
    ///
    /// Those nodes may still be voting, but they can stop at any time. If they were counted, two of
    /// three voters could each be told that it is safe to stop. A refusal reads like this:
    ///
    /// ```text
    /// partition 1 would have no majority without node 2, because node 3 is already drained. Run
    /// `ppswctl undrain 3` first
    /// ```
    fn check_groups_work_without<'a>(
        &self,
        node: NodeId,
        groups: impl Iterator<Item = &'a Quorums>,
    ) -> Result<(), UnsafeStop> {
        let stopped: Vec<&Quorums> = groups
            .filter(|group| {
                !group.works_without(|other| other == node || self.members.may_vanish(other))
            })
            .collect();
        if stopped.is_empty() {
            return Ok(());
        }

        let voters = stopped.iter().flat_map(|group| group.voters());
        let others: BTreeSet<NodeId> = voters.filter(|other| *other != node).collect();
        let groups = group_names(&ids(stopped.into_iter()));
        let effect = format!("{groups} would have no majority without node {node}");
        Err(self.shortage_among(&others).into_refusal(&effect))
    }

    /// Finds the most serious reason why the `others` cannot do without a node.
    fn shortage_among(&self, others: &BTreeSet<NodeId>) -> VoterShortage {
        let down = self.members.filter(others, |member| !member.answers);
        if !down.is_empty() {
            return VoterShortage::Down(down);
        }
        if let Some(&other) = self.members.filter(others, |member| member.is_leaving).first() {
            return VoterShortage::Leaving(other);
        }
        if let Some(&other) = self.members.filter(others, |member| member.is_drained).first() {
            return VoterShortage::Drained(other);
        }
        for &other in others {
            if let Some(defect) = self.defects(other).into_iter().next() {
                return VoterShortage::Defective { other, defect };
            }
        }
        VoterShortage::TooFew
    }

    /// Returns the words that complete "too few voters are …".
    fn voter_requirement(&self) -> &'static str {
        let voters: Vec<NodeId> = self.groups.iter().flat_map(Quorums::voters).collect();
        if voters.iter().any(|node| !self.defects(*node).is_empty()) {
            "in working order"
        } else if voters
            .iter()
            .any(|node| self.members.satisfies(*node, |it| it.answers && it.is_drained))
        {
            "up and not drained"
        } else {
            "up"
        }
    }
}

/// Why the other voters of a group cannot do without a node.
enum VoterShortage {
    Down(Vec<NodeId>),
    Leaving(NodeId),
    Drained(NodeId),
    Defective { other: NodeId, defect: String },
    TooFew,
}

impl VoterShortage {
    /// Puts the reason and its remedy into a message that begins with `effect`.
    fn into_refusal(self, effect: &str) -> UnsafeStop {
        match self {
            Self::Down(down) => UnsafeStop::Needed(format!(
                "{effect}, because {}. Start or replace what is down first",
                are_down(&down)
            )),
            Self::Leaving(other) => UnsafeStop::Needed(format!(
                "{effect}, because node {other} is being removed. Wait until it has left"
            )),
            Self::Drained(other) => UnsafeStop::Needed(format!(
                "{effect}, because node {other} is already drained. Run `ppswctl undrain {other}` first"
            )),
            Self::Defective { other, defect } => UnsafeStop::Unsettled(format!(
                "{effect}, because node {other} {defect}. Wait until `ppswctl status` shows a \
                 spare voter"
            )),
            Self::TooFew => UnsafeStop::TooFew(format!(
                "{effect}, because there are too few other voters. Join another node"
            )),
        }
    }
}

impl fmt::Display for Survival {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.describe_groups(f)?;
        self.only_ways.describe_all().try_for_each(|text| write!(f, "; {text}"))
    }
}

impl Survival {
    /// Writes which losses the groups survive, in words that continue "the cluster …".
    fn describe_groups(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.stopped.is_empty() {
            let groups = group_names(&self.stopped);
            return write!(
                f,
                "survives no further loss: too few voters of {groups} are {}",
                self.voter_requirement()
            );
        }
        if !self.leaderless.is_empty() {
            let groups = group_names(&self.leaderless);
            return write!(f, "survives no further loss: no leader has been elected in {groups}");
        }

        let losses = self.survived_losses().join(" or ");
        let fatal = self.fatal_site_losses();
        if losses.is_empty() && fatal.is_empty() {
            let groups = group_names(&self.without_spare);
            write!(f, "does not survive the loss of a node: there is no spare voter in {groups}")
        } else if losses.is_empty() {
            write!(f, "does not survive the loss of {}", fatal.join("; nor of "))
        } else if fatal.is_empty() {
            write!(f, "survives the loss of {losses}")
        } else {
            write!(f, "survives the loss of {losses}, but not {}", fatal.join("; not "))
        }
    }

    /// Names the losses that all groups survive.
    fn survived_losses(&self) -> Vec<String> {
        let survives_any_site = self.any_site() == Some(true);
        let mut losses = Vec::new();
        if survives_any_site {
            losses.push("any one site".to_owned());
        }
        match self.nodes {
            0 => {}
            // "Any one site" implies "any one node".
            1 if survives_any_site => {}
            1 => losses.push("any one node".to_owned()),
            count => losses.push(format!("any {} nodes", spelled_out(count))),
        }
        if !survives_any_site {
            let survived = self.sites.iter().filter(|loss| loss.stops.is_empty());
            losses.extend(survived.map(SiteLoss::name));
        }
        losses
    }

    /// Names the sites whose loss would stop a group, each with the reason.
    fn fatal_site_losses(&self) -> Vec<String> {
        let fatal = self.sites.iter().filter(|loss| !loss.stops.is_empty());
        fatal.map(|loss| format!("{}: {}", loss.name(), loss.why)).collect()
    }
}

impl SiteLoss {
    /// Finds the groups that would stop without a site's `nodes`, and puts the reasons into words.
    fn of(site: &str, nodes: &[NodeId], survival: &Survival) -> Self {
        let mut stops = Vec::new();
        let mut groups_by_cause: BTreeMap<StopCause, Vec<u32>> = BTreeMap::new();
        for group in &survival.groups {
            if group.has_leader && group.works_without(|node| nodes.contains(&node)) {
                continue;
            }
            stops.push(group.id);
            groups_by_cause.entry(StopCause::of(group, nodes)).or_default().push(group.id);
        }

        let gravest_first = groups_by_cause.iter().rev();
        let reasons: Vec<String> =
            gravest_first.map(|(cause, groups)| cause.describe(site, groups, survival)).collect();
        Self { site: site.to_owned(), stops, why: reasons.join(", and ") }
    }

    fn name(&self) -> String {
        match self.site.as_str() {
            "" => "the nodes without a site".to_owned(),
            site => format!("site {site}"),
        }
    }
}

/// Why a group would stop without a site. The derived order decides the order of the texts: a cause
/// is greater, and graver, the more voters the site has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StopCause {
    /// The site has less than half of the voters, so the placement is not to blame.
    OtherVotersUnfit,
    /// The site has at least half of the voters.
    VotersInSite { in_site: usize, total: usize },
}

impl StopCause {
    fn of(group: &Quorums, site_nodes: &[NodeId]) -> Self {
        // While its voters are being changed, a group has an old and a new set, and needs a
        // majority of each. Losing exactly half of a set is fatal, as the rest is no majority.
        for voters in &group.sets {
            let in_site = voters.iter().filter(|voter| site_nodes.contains(voter)).count();
            if 2 * in_site >= voters.len() {
                return Self::VotersInSite { in_site, total: voters.len() };
            }
        }
        Self::OtherVotersUnfit
    }

    /// Puts the cause into words. An empty `site` stands for the nodes without a site.
    fn describe(self, site: &str, groups: &[u32], survival: &Survival) -> String {
        let has = if site.is_empty() { "they have" } else { "it has" };
        let groups = group_names(groups);
        match self {
            Self::OtherVotersUnfit => {
                format!("too few other voters of {groups} are {}", survival.voter_requirement())
            }
            Self::VotersInSite { in_site, total } if in_site == total => {
                format!("{has} all voters of {groups}")
            }
            Self::VotersInSite { in_site, total } => format!(
                "{has} {} of {} voters of {groups}",
                spelled_out(in_site),
                spelled_out(total)
            ),
        }
    }
}

fn ids<'a>(groups: impl Iterator<Item = &'a Quorums>) -> Vec<u32> {
    groups.map(|group| group.id).collect()
}

/// Names groups, such as `partition 1` or `the control group and partitions 1, 2 and 3`.
pub(super) fn group_names(groups: &[u32]) -> String {
    let mut partitions: Vec<String> =
        groups.iter().filter(|id| **id != CONTROL_GROUP).map(u32::to_string).collect();
    if partitions.len() > PARTITIONS_NAMED_MAX {
        let more = partitions.split_off(PARTITIONS_NAMED_MAX - 1).len();
        partitions.push(format!("{more} more"));
    }

    let mut parts = Vec::new();
    if groups.contains(&CONTROL_GROUP) {
        parts.push("the control group".to_owned());
    }
    match partitions.as_slice() {
        [] => {}
        [only] => parts.push(format!("partition {only}")),
        [others @ .., last] => parts.push(format!("partitions {} and {last}", others.join(", "))),
    }
    parts.join(" and ")
}

/// Spells out a small number.
fn spelled_out(count: usize) -> String {
    let words = ["no", "one", "two", "three", "four", "five", "six"];
    words.get(count).map_or_else(|| count.to_string(), |word| (*word).to_owned())
}

#[cfg(test)]
mod tests;
