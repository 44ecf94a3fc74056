//! `status`, `traffic` and `node list`: prints the state of the cluster's nodes and Raft groups.
//!
//! The control group has the number 0. Each other group is a partition of the queue. In a reply,
//! the leader 0 means that a group has none.
//!
//! The structs in this file define the JSON output, and their `Display` defines the text.
//!
//! The commands come first, with [`ask`] and [`find_node`], which other commands use too.
//! [`Status`] and its parts follow, and then the two tables of the text: [`node_table`] and
//! [`group_table`]. The reply does not say which failures the cluster would survive, or whether a
//! node may be stopped. [`Survival`] works that out from it.

use std::{collections::BTreeSet, fmt, time::Duration};

use comfy_table::{Table, presets};
use ppsw_base::{Clock as _, SystemClock, units::format_duration};
use ppsw_control::{
    expiry,
    flow::entrance_notes,
    kept, no_leader,
    report::{Flow, Time, Traffic},
    state::{Survival, has_name},
    unknown_partitions,
};
use ppsw_healing::fitness;
use ppsw_proto::control::{
    self as pb, BusySender, BusySenders, CertificateInfo, GroupStatus, NodeStatus, StandingRule,
    StatusReply, StatusRequest, TrafficRequest, traffic_request::Period,
};
use serde::Serialize;

use crate::{
    Failure, address::Admin, args::TrafficPeriod, grace::Grace, names, non_empty, non_zero,
};

/// A node's clock offset is shown only above this value, because less may be a measuring error.
const CLOCK_OFFSET_SHOWN_MS: u64 = 3_000;

/// Prints the cluster's status, and then fails if the state of any partition is unknown.
pub(crate) async fn status(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let status = ask(admin).await?;
    let unknown = unknown_partitions(&status);
    crate::print(&Status::new(&status), as_json);
    if !as_json {
        warn_if_control_is_leaderless(&status);
    }
    Failure::if_unknown(&unknown)
}

pub(crate) async fn traffic(
    admin: &mut Admin,
    period: TrafficPeriod,
    as_json: bool,
) -> Result<(), Failure> {
    let period = match period {
        TrafficPeriod::Day => Period::Day,
        TrafficPeriod::Week => Period::Week,
        TrafficPeriod::Month => Period::Month,
    };
    let reply = admin.traffic(TrafficRequest { period: period.into() }).await?;
    crate::print(&Traffic::from(reply.into_inner()), as_json);
    Ok(())
}

pub(crate) async fn nodes(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let status = ask(admin).await?;
    crate::print(&NodeList::new(&status), as_json);
    warn_if_control_is_leaderless(&status);
    Ok(())
}

/// Returns the nodes' warnings of one kind, which are usually the same on all nodes.
fn warnings(status: &StatusReply, of: fn(&pb::NodeReport) -> &Vec<String>) -> BTreeSet<&str> {
    let reports = status.nodes.iter().filter_map(|node| node.report.as_ref());
    reports.flat_map(of).map(String::as_str).collect()
}

/// Warns that the output may be out of date if the control group has no leader. Only that group
/// knows for sure which nodes and partitions there are.
fn warn_if_control_is_leaderless(status: &StatusReply) {
    if let Some(why) = status.control.as_ref().and_then(|control| no_leader(control, status)) {
        note!(
            "ppswctl: {why}. Nodes and partitions are shown as node {} last knew them",
            status.asked
        );
    }
}

/// Asks the connected node for the cluster's status.
pub(crate) async fn ask(admin: &mut Admin) -> Result<StatusReply, Failure> {
    Ok(admin.status(StatusRequest {}).await?.into_inner())
}

/// Names the busiest user, sender and client. `None` if there was no mail.
pub(crate) fn busiest(busy: &BusySenders) -> Option<String> {
    let kinds = [("user", &busy.users), ("sender", &busy.senders), ("client", &busy.clients)];
    let descriptions = kinds.into_iter().filter_map(|(kind, senders)| {
        let BusySender { name, recipients } = senders.first()?;
        Some(format!("{kind} {} {recipients}", name.escape_debug()))
    });
    let descriptions: Vec<String> = descriptions.collect();
    if descriptions.is_empty() {
        return None;
    }
    Some(format!("most recipients in the last hour: {}", descriptions.join(", ")))
}

/// The busiest senders, with all their recipients in the last hour.
#[derive(Default, Serialize)]
pub(crate) struct Busy<'a> {
    users: Vec<Sender<'a>>,
    senders: Vec<Sender<'a>>,
    clients: Vec<Sender<'a>>,
}

impl<'a> Busy<'a> {
    pub(crate) fn new(busy: Option<&'a BusySenders>) -> Self {
        let Some(busy) = busy else { return Self::default() };
        Self {
            users: busy.users.iter().map(Sender::new).collect(),
            senders: busy.senders.iter().map(Sender::new).collect(),
            clients: busy.clients.iter().map(Sender::new).collect(),
        }
    }
}

#[derive(Serialize)]
struct Sender<'a> {
    name: &'a str,
    recipients: u64,
}

impl<'a> Sender<'a> {
    fn new(sender: &'a BusySender) -> Self {
        Self { name: &sender.name, recipients: sender.recipients }
    }
}

/// Finds a node by number or name, and returns its number. If several nodes have the name, a note
/// says which one was chosen.
pub(crate) fn find_node(status: &StatusReply, given: &str) -> Result<u64, Failure> {
    let named = match names::find(&status.nodes, given) {
        Ok(named) => named,
        // A node that knows no partitions has not learned the cluster's state, so its list of
        // members may be incomplete too. It would be wrong to say that the given node does not
        // exist.
        Err(_) if status.partitions.is_empty() => {
            return Err(Failure::Unknown(unknown_partitions(status).join("\n")));
        }
        Err(why) => return Err(Failure::Refused(why.to_string())),
    };
    if let Some(note) = named.note {
        note!("ppswctl: {note}");
    }
    Ok(named.node)
}

/// The settings that decide how many voters a partition has, and when they are replaced.
#[derive(Serialize)]
pub(crate) struct Placement {
    voters: u32,
    replace_after_ms: u64,
}

impl Placement {
    pub(crate) fn new(settings: pb::Settings) -> Self {
        Self { voters: settings.voters, replace_after_ms: settings.replace_after_ms }
    }
}

impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = format_duration(Duration::from_millis(self.replace_after_ms));
        writeln!(f, "voters per partition: {}", self.voters)?;
        writeln!(f, "unreachable nodes are replaced after: {time}")
    }
}

#[derive(Serialize)]
struct Status<'a> {
    cluster: &'a str,
    /// The node that has answered the request.
    asked: u64,
    /// The verdict on whether mail is flowing, with which the text begins.
    flow: Option<Flow>,
    nodes: NodeList<'a>,
    partitions: Vec<Group<'a>>,
    control: Option<Group<'a>>,
    placement: Placement,
    survives: Survives,
    removed: Vec<Removed<'a>>,
    certificates: Vec<Certificate<'a>>,
    busy: Busy<'a>,
    soft_bounce: Option<SoftBounceRule<'a>>,
    /// The period after a policy push in which the failures that it causes are only deferred.
    push_grace: Option<Grace>,
    open_relays: BTreeSet<&'a str>,
    /// The statements for which the relay guard has deferred the mail of strangers.
    deferred_relays: BTreeSet<&'a str>,
    #[serde(skip)]
    reply: &'a StatusReply,
}

impl<'a> Status<'a> {
    fn new(reply: &'a StatusReply) -> Self {
        Self {
            cluster: &reply.cluster,
            asked: reply.asked,
            flow: reply.flow.clone().map(Flow::from),
            nodes: NodeList::new(reply),
            partitions: reply.partitions.iter().map(Group::new).collect(),
            control: reply.control.as_ref().map(Group::new),
            placement: Placement::new(reply.settings.unwrap_or_default()),
            survives: Survives::new(&Survival::of(reply)),
            removed: reply.removed.iter().map(Removed::new).collect(),
            certificates: reply.certificates.iter().map(Certificate::new).collect(),
            busy: Busy::new(reply.busy.as_ref()),
            soft_bounce: reply.soft_bounce.as_ref().map(SoftBounceRule::new),
            push_grace: reply.push_grace.as_ref().map(Grace::new),
            open_relays: warnings(reply, |report| &report.open_relays),
            deferred_relays: warnings(reply, |report| &report.deferred_relays),
            reply,
        }
    }
}

impl fmt::Display for Status<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(flow) = &self.flow {
            writeln!(f, "{flow}")?;
        }
        writeln!(f, "cluster {}, as seen by node {}", self.cluster, self.asked)?;
        writeln!(f, "{}", node_table(self.reply))?;
        writeln!(f, "{}", group_table(self.reply))?;
        writeln!(f, "the cluster {}", self.survives.text)?;
        if let Some(rule) = &self.soft_bounce {
            write!(f, "{rule}")?;
        }
        if let Some(grace) = &self.push_grace {
            write!(f, "{grace}")?;
        }
        for text in certificate_warnings(&self.reply.certificates) {
            writeln!(f, "{text}")?;
        }
        for text in &self.open_relays {
            writeln!(f, "warning: {text}")?;
        }
        for text in &self.deferred_relays {
            writeln!(f, "warning: mail was deferred, because {text}")?;
        }
        if let Some(busiest) = self.reply.busy.as_ref().and_then(busiest) {
            writeln!(f, "{busiest}")?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Removed<'a> {
    id: u64,
    host_name: Option<&'a str>,
    since: u64,
    by: &'a str,
    reason: &'a str,
    ca_key_erased: bool,
}

impl<'a> Removed<'a> {
    fn new(removal: &'a pb::Removal) -> Self {
        Self {
            id: removal.node,
            host_name: non_empty(&removal.host_name),
            since: removal.since_ms,
            by: &removal.by,
            reason: &removal.reason,
            ca_key_erased: removal.ca_key_erased,
        }
    }
}

/// The losses of nodes and sites that the cluster would survive.
#[derive(Serialize)]
struct Survives {
    text: String,
    /// How many nodes can fail, whichever they are, before some group stops.
    nodes: usize,
    /// Whether the cluster survives the loss of any one site. `None` if no node names a site.
    any_site: Option<bool>,
    sites: Vec<Site>,
}

impl Survives {
    fn new(survival: &Survival) -> Self {
        let sites = survival.sites.iter().map(|loss| Site {
            site: non_empty(&loss.site).map(str::to_owned),
            survives: loss.stops.is_empty(),
            stops: loss.stops.clone(),
        });
        Self {
            text: survival.to_string(),
            nodes: survival.nodes,
            any_site: survival.any_site(),
            sites: sites.collect(),
        }
    }
}

#[derive(Serialize)]
struct Site {
    site: Option<String>,
    survives: bool,
    /// The groups that would stop if this site were lost.
    stops: Vec<u32>,
}

#[derive(Serialize)]
struct Certificate<'a> {
    kind: &'a str,
    name: &'a str,
    expires: Time,
    problem: Option<&'a str>,
}

impl<'a> Certificate<'a> {
    fn new(info: &'a CertificateInfo) -> Self {
        Self {
            kind: &info.kind,
            name: &info.name,
            expires: Time(info.expires_ms),
            problem: non_empty(&info.problem),
        }
    }
}

#[derive(Serialize)]
#[serde(transparent)]
struct NodeList<'a> {
    nodes: Vec<Node<'a>>,
    #[serde(skip)]
    reply: &'a StatusReply,
}

impl<'a> NodeList<'a> {
    fn new(reply: &'a StatusReply) -> Self {
        let survival = Survival::of(reply);
        let nodes = reply.nodes.iter().map(|node| Node::new(node, &survival)).collect();
        Self { nodes, reply }
    }
}

impl fmt::Display for NodeList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", node_table(self.reply))?;
        for removal in &self.reply.removed {
            let name = match removal.host_name.as_str() {
                "" => String::new(),
                name => format!(" ({name})"),
            };
            writeln!(
                f,
                "node {}{name} was removed by {} ({})",
                removal.node, removal.by, removal.reason
            )?;
        }
        Ok(())
    }
}

/// The fields that a node reports about itself are `None` if it has not answered.
#[derive(Serialize)]
struct Node<'a> {
    id: u64,
    name: String,
    host_name: Option<String>,
    site: Option<String>,
    /// Whether the node only stores and votes, without taking mail or leading a group.
    witness: bool,
    state: &'a str,
    control: String,
    http: String,
    version: Option<&'a str>,
    not_ready: Option<&'a [String]>,
    /// The reasons why clients or a balancer do not reach the node.
    entrance: Option<Vec<String>>,
    shedding: Option<Shedding<'a>>,
    certificates: Option<Vec<Certificate<'a>>>,
    clock_offset_seconds: Option<f64>,
    may_stop: bool,
    /// Why the node must not be stopped now.
    needed: Option<String>,
    /// The reasons why the node is not a full voter although it answers.
    defects: Vec<String>,
    faults: Option<Vec<NodeFault<'a>>>,
    /// Whether the node leaves its work to the others because of a fault.
    stands_aside: Option<bool>,
    /// The time at which it will take up its work again.
    returns_at: Option<Time>,
    feature_level: Option<u32>,
    /// The paths of replicas that the node has saved because they had committed entries which their
    /// leader lacked.
    kept: Option<Vec<&'a str>>,
    damaged: Option<Vec<Damaged<'a>>>,
    /// The reason why the node cannot finish starting, if its process has reported one.
    obstacle: Option<&'a str>,
    /// This is set if the node has been silent for so long that others may take over its votes.
    away_since: Option<u64>,
    removing: Option<Removing<'a>>,
}

impl<'a> Node<'a> {
    fn new(node: &'a NodeStatus, survival: &Survival) -> Self {
        let member = node.member.clone().unwrap_or_default();
        let report = node.report.as_ref();
        let needed = survival.may_stop(member.id).err().map(|why| why.to_string());
        Self {
            id: member.id,
            name: member.name,
            host_name: non_empty(&member.host_name).map(str::to_owned),
            site: non_empty(&member.site).map(str::to_owned),
            witness: member.witness,
            state: &node.state,
            control: member.control,
            http: member.http,
            version: report.map(|report| report.version.as_str()),
            not_ready: report.map(|report| report.not_ready.as_slice()),
            entrance: report.and_then(|report| report.entrance.as_ref()).map(entrance_notes),
            shedding: report.and_then(|report| report.shedding.as_ref()).map(Shedding::new),
            certificates: report
                .map(|report| report.certificates.iter().map(Certificate::new).collect()),
            clock_offset_seconds: report
                .and_then(|report| report.clock_offset_ms)
                .map(|ms| ms as f64 / 1000.0),
            may_stop: needed.is_none(),
            needed,
            defects: survival.defects(member.id),
            faults: report.map(|report| report.faults.iter().map(NodeFault::new).collect()),
            stands_aside: report.map(|report| report.stands_aside),
            returns_at: report.and_then(|report| report.returns_at_ms).map(Time),
            feature_level: report.map(|report| report.feature_level),
            kept: report.map(|report| report.kept.iter().map(|copy| copy.path.as_str()).collect()),
            damaged: report.map(|report| report.damaged.iter().map(Damaged::new).collect()),
            obstacle: non_empty(&node.obstacle),
            away_since: node.away.as_ref().map(|away| away.since_ms),
            removing: node.removal.as_ref().map(|removal| Removing::new(removal, &node.groups)),
        }
    }
}

/// A damaged entry in a node's Raft log.
#[derive(Serialize)]
struct Damaged<'a> {
    group: u32,
    index: u64,
    /// Whether no node has an intact copy of the entry.
    lost: bool,
    /// The unreachable nodes, if the entry cannot be repaired without them.
    depends_on: &'a [u64],
    text: &'a str,
}

impl<'a> Damaged<'a> {
    fn new(entry: &'a pb::DamagedEntry) -> Self {
        let pb::DamagedEntry { group, index, is_lost, depends_on, text, .. } = entry;
        Self { group: *group, index: *index, lost: *is_lost, depends_on, text }
    }
}

/// The share of sessions that an overloaded node refuses, and the load signal that causes this.
#[derive(Serialize)]
struct Shedding<'a> {
    signal: &'a str,
    percent: u32,
}

impl<'a> Shedding<'a> {
    fn new(shedding: &'a pb::Shedding) -> Self {
        Self { signal: &shedding.signal, percent: shedding.percent }
    }
}

#[derive(Serialize)]
struct NodeFault<'a> {
    cause: String,
    text: &'a str,
}

impl<'a> NodeFault<'a> {
    fn new(fault: &'a pb::NodeFault) -> Self {
        Self { cause: fitness::label(fault.kind()), text: &fault.text }
    }
}

#[derive(Serialize)]
struct Removing<'a> {
    since: u64,
    by: &'a str,
    reason: &'a str,
    forced: bool,
    /// The groups that still have a replica on the node.
    left: &'a [u32],
}

impl<'a> Removing<'a> {
    fn new(removal: &'a pb::Removal, left: &'a [u32]) -> Self {
        Self {
            since: removal.since_ms,
            by: &removal.by,
            reason: &removal.reason,
            forced: removal.forced,
            left,
        }
    }
}

#[derive(Serialize)]
struct Group<'a> {
    id: u32,
    leader: Option<u64>,
    /// Whether the group's state is unknown because it has no leader.
    unknown: bool,
    voters: &'a [u64],
    learners: &'a [u64],
    /// The old and the new voters during a membership change.
    joint: Vec<&'a [u64]>,
    /// The nodes that should be the voters.
    wanted: &'a [u64],
    term: u64,
    messages: u64,
    /// Whether the node to which this partition belonged has been removed.
    orphaned: bool,
}

impl<'a> Group<'a> {
    fn new(group: &'a GroupStatus) -> Self {
        Self {
            id: group.id,
            leader: non_zero(group.leader),
            unknown: group.leader == 0,
            voters: &group.voters,
            learners: &group.learners,
            joint: group.joint.iter().map(|set| set.nodes.as_slice()).collect(),
            wanted: &group.wanted,
            term: group.term,
            messages: group.messages,
            orphaned: group.orphaned,
        }
    }
}

/// Returns the present and coming problems of certificates.
fn certificate_warnings(all: &[CertificateInfo]) -> impl Iterator<Item = String> {
    let now = SystemClock.now();
    all.iter().filter_map(move |info| expiry::warning(info, now))
}

fn node_table(status: &StatusReply) -> Table {
    let nodes = &status.nodes;
    let survival = Survival::of(status);
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    let has_sites = nodes.iter().flat_map(|node| &node.member).any(|m| !m.site.is_empty());
    let mut header = vec!["node", "state"];
    if has_sites {
        header.push("site");
    }
    header.extend(["control", "http", "notes"]);
    table.set_header(header);

    for node in nodes {
        let member = node.member.clone().unwrap_or_default();
        let mut row = vec![format!("{} {}", member.id, member.known_as()), node.state.clone()];
        if has_sites {
            row.push(member.site);
        }
        row.extend([member.control, member.http, notes(node, nodes, &survival)]);
        table.add_row(row);
    }
    table
}

/// Fills the column `notes`: the progress of a removal, the node's role, and any problems.
fn notes(node: &NodeStatus, all: &[NodeStatus], survival: &Survival) -> String {
    let mut notes = Vec::new();
    if node.member.as_ref().is_some_and(|member| member.witness) {
        notes.push("witness".to_owned());
    }
    if let Some(removal) = &node.removal {
        notes.push(format!(
            "being removed ({}): {}",
            removal.reason,
            remaining_replicas(&node.groups)
        ));
    }
    if node.drain.is_some() && node.report.is_none() && node.removal.is_none() {
        notes.push("drained: after its start, it needs `ppswctl undrain`".to_owned());
    }
    if let Some(other) = running_namesake(node, all) {
        notes.push(format!("node {other} has the same name: change `name` in one ppswd.toml"));
    }
    if let Some(report) = &node.report {
        notes.extend(
            report.faults.iter().map(|fault| format!("node {} {}", report.node, fault.text)),
        );
    }
    notes.extend(survival.notes(node));
    if let Some(report) = &node.report {
        notes.extend(reported_problems(report));
    }
    notes.join("; ")
}

/// Finds another running node with the name of a running one. Only a join can refuse such a name.
fn running_namesake(node: &NodeStatus, all: &[NodeStatus]) -> Option<u64> {
    let member = node.member.as_ref().filter(|_| node.report.is_some())?;
    let running = all.iter().filter(|other| other.report.is_some());
    let mut others = running.flat_map(|other| &other.member).filter(|it| it.id != member.id);
    others.find(|other| has_name(other, &member.host_name)).map(|other| other.id)
}

/// Describes a node's kept logs, readiness, clock, load shedding and certificates.
fn reported_problems(report: &pb::NodeReport) -> Vec<String> {
    let mut notes: Vec<String> = report.kept.iter().map(kept::describe).collect();
    notes.extend(report.not_ready.iter().cloned());
    notes.extend(report.entrance.iter().flat_map(entrance_notes));
    if let Some(ms) = report.clock_offset_ms
        && ms.unsigned_abs() > CLOCK_OFFSET_SHOWN_MS
    {
        let side = if ms > 0 { "ahead" } else { "behind" };
        notes.push(format!("its clock is {} s {side}", ms.unsigned_abs() / 1000));
    }
    if let Some(pb::Shedding { signal, percent, .. }) = &report.shedding {
        notes.push(format!("sheds {percent} % of the sessions of mx ({signal})"));
    }
    notes.extend(certificate_warnings(&report.certificates));
    notes
}

/// Lists the replicas that are still on a node.
pub(crate) fn remaining_replicas(groups: &[u32]) -> String {
    if groups.is_empty() {
        return "no replicas left".to_owned();
    }
    let names = groups.iter().map(|group| match group {
        0 => "the control group".to_owned(),
        id => format!("partition {id}"),
    });
    format!("still has replicas of {}", names.collect::<Vec<_>>().join(", "))
}

fn group_table(status: &StatusReply) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_header(["group", "leader", "voters", "wanted", "term", "messages"]);
    if let Some(control) = &status.control {
        table.add_row(group_row("control".to_owned(), control));
    }
    for partition in &status.partitions {
        let note = if partition.orphaned { " (its node was removed)" } else { "" };
        table.add_row(group_row(format!("partition {}{note}", partition.id), partition));
    }
    table
}

fn group_row(name: String, group: &GroupStatus) -> [String; 6] {
    let has_leader = group.leader != 0;
    let is_partition = group.id != 0;
    let leader = if has_leader { group.leader.to_string() } else { "none".to_owned() };
    // Without a leader, the count comes from a replica that cannot know which of its last entries
    // are committed. Some of these messages may have been delivered already.
    let unconfirmed = if is_partition && !has_leader { " unconfirmed" } else { "" };
    [
        name,
        leader,
        format_voters(group),
        join_numbers(&group.wanted),
        group.term.to_string(),
        format!("{}{unconfirmed}", group.messages),
    ]
}

/// Lists the voters and learners. During a membership change, it shows the old and new voters.
///
/// Learners receive the log without voting, and follow a plus sign. For example,
/// `changing: 1 2 → 1 2 3 + 4` means that node 3 is becoming a voter, and node 4 is a learner.
fn format_voters(group: &GroupStatus) -> String {
    let sets: Vec<String> = group.joint.iter().map(|set| join_numbers(&set.nodes)).collect();
    let voters = match sets.as_slice() {
        [] => join_numbers(&group.voters),
        sets => format!("changing: {}", sets.join(" → ")),
    };
    match group.learners.as_slice() {
        [] => voters,
        learners => format!("{voters} + {}", join_numbers(learners)),
    }
}

fn join_numbers(all: &[u64]) -> String {
    all.iter().map(u64::to_string).collect::<Vec<_>>().join(" ")
}

#[derive(Serialize)]
pub(crate) struct SoftBounceRule<'a> {
    since: Time,
    until: Time,
    by: &'a str,
    reason: &'a str,
}

impl<'a> SoftBounceRule<'a> {
    pub(crate) fn new(rule: &'a StandingRule) -> Self {
        Self {
            since: Time(rule.since_ms),
            until: Time(rule.until_ms),
            by: &rule.by,
            reason: &rule.reason,
        }
    }
}

impl fmt::Display for SoftBounceRule<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { until, by, reason, .. } = self;
        writeln!(
            f,
            "soft bounce is on until {until} ({by}: {reason}): rejections and bounces are deferred"
        )
    }
}

#[cfg(test)]
mod tests {
    use ppsw_proto::control::VoterSet;
    use serde_json::json;

    use super::*;

    #[test]
    fn notes_name_equal_names_and_the_drain_of_a_stopped_node() {
        let node = |id, host_name: &str, is_running: bool| NodeStatus {
            member: Some(pb::Member { id, host_name: host_name.to_owned(), ..<_>::default() }),
            report: is_running.then(pb::NodeReport::default),
            ..<_>::default()
        };
        let drained = NodeStatus { drain: Some(<_>::default()), ..node(4, "b", false) };
        let nodes = vec![node(1, "a", true), node(2, "A", true), node(3, "b", true), drained];
        let status = StatusReply { nodes, ..<_>::default() };
        let survival = Survival::of(&status);
        let [first, _, third, fourth] =
            [0, 1, 2, 3].map(|index| notes(&status.nodes[index], &status.nodes, &survival));
        assert!(first.starts_with("node 2 has the same name"), "{first}");
        assert_eq!(third, "");
        assert_eq!(fourth, "drained: after its start, it needs `ppswctl undrain`");
    }

    #[test]
    fn joint_configuration_is_shown() {
        let set = |nodes: &[u64]| VoterSet { nodes: nodes.to_vec() };
        let settled = GroupStatus { id: 1, voters: vec![1, 2, 3], ..GroupStatus::default() };
        let joint = vec![set(&[1, 2]), set(&[1, 2, 3])];
        let changing = GroupStatus { joint, learners: vec![4], ..settled.clone() };
        assert_eq!(format_voters(&settled), "1 2 3");
        assert_eq!(format_voters(&changing), "changing: 1 2 → 1 2 3 + 4");
        assert_eq!(json!(Group::new(&settled))["joint"], json!([]));
        assert_eq!(json!(Group::new(&changing))["joint"], json!([[1, 2], [1, 2, 3]]));
        assert_eq!(json!(Group::new(&changing))["voters"], json!([1, 2, 3]));
    }
}
