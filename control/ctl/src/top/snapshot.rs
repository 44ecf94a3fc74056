//! Computes what `top` shows from two successive snapshots of the cluster.

use std::{collections::BTreeMap, fmt, time::Instant};

use ppsw_base::units::counted;
use ppsw_control::{report::Time, unknown_partitions};
use ppsw_proto::control::{BusySender, GroupStatus, NodeStatus, QueueSummary, StatusReply, Totals};
use serde::Serialize;

use crate::{age::span, names, non_empty, non_zero, queue, status::Busy};

/// Senders of each kind to show.
const SENDERS_SHOWN_PER_KIND: usize = 3;

/// The state of the cluster at one moment.
pub(super) struct Snapshot {
    /// The monotonic time, from which rates are computed.
    at: Instant,
    /// The Unix time, from which ages are computed.
    now_ms: u64,
    status: StatusReply,
}

impl Snapshot {
    pub(super) const fn new(at: Instant, now_ms: u64, status: StatusReply) -> Self {
        Self { at, now_ms, status }
    }

    /// Start time and totals of a node's process.
    fn totals(&self, node: u64) -> Option<(u64, Totals)> {
        let report = names::node_status(&self.status, node)?.report.as_ref()?;
        Some((report.started_ms, report.totals?))
    }

    /// Returns the rates of a node, unless it is missing from a snapshot or has restarted.
    fn rates_since(&self, before: &Self, node: u64) -> Option<Rates> {
        let (old_start_ms, old) = before.totals(node)?;
        let (new_start_ms, new) = self.totals(node)?;
        let seconds = self.at.saturating_duration_since(before.at).as_secs_f64();
        if old_start_ms != new_start_ms || seconds <= 0.0 {
            return None;
        }

        Some(Rates {
            accepted: new.accepted.saturating_sub(old.accepted) as f64 / seconds,
            delivered: new.delivered.saturating_sub(old.delivered) as f64 / seconds,
            deferred: new.deferred.saturating_sub(old.deferred) as f64 / seconds,
            failed: new.failed.saturating_sub(old.failed) as f64 / seconds,
        })
    }
}

/// Messages per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Rates {
    pub(super) accepted: f64,
    pub(super) delivered: f64,
    pub(super) deferred: f64,
    pub(super) failed: f64,
}

/// Data to display.
pub(super) struct View {
    pub(super) now_ms: u64,
    pub(super) status: StatusReply,
    pub(super) queue: QueueSummary,
    /// The rates by node id. A node is missing if it missed a poll or restarted between the two.
    pub(super) rates: BTreeMap<u64, Rates>,
}

impl View {
    pub(super) fn new(before: Option<&Snapshot>, current: &Snapshot, queue: QueueSummary) -> Self {
        let members = current.status.nodes.iter().filter_map(|node| node.member.as_ref());
        let rates = members.filter_map(|member| {
            let rates = current.rates_since(before?, member.id)?;
            Some((member.id, rates))
        });
        let rates = rates.collect();
        Self { now_ms: current.now_ms, status: current.status.clone(), queue, rates }
    }

    /// All groups, the control group first.
    pub(super) fn groups(&self) -> impl Iterator<Item = &GroupStatus> {
        self.status.control.iter().chain(&self.status.partitions)
    }

    /// The busiest users, senders and clients, with their kinds.
    pub(super) fn busiest_senders(&self) -> impl Iterator<Item = (&'static str, &BusySender)> {
        let kinds = self.status.busy.iter().flat_map(|busy| {
            [("user", &busy.users), ("sender", &busy.senders), ("client", &busy.clients)]
        });
        kinds.flat_map(|(kind, senders)| {
            senders.iter().take(SENDERS_SHOWN_PER_KIND).map(move |sender| (kind, sender))
        })
    }

    /// Formats the time that has passed since `since_ms`, or `-` if that is 0 (no message).
    pub(super) fn age(&self, since_ms: u64) -> String {
        if since_ms == 0 { "-".to_owned() } else { span(self.now_ms.saturating_sub(since_ms)) }
    }

    pub(super) fn printout(&self) -> Printout<'_> {
        Printout::new(self)
    }

    /// Returns the partitions that the queue summary lacks, because no leader answered for them.
    fn missing_partitions(&self) -> Vec<u32> {
        let silent = &self.queue.silent;
        let groups = self.status.partitions.iter();
        let missing = groups.filter(|group| group.leader == 0 || silent.contains(&group.leader));
        missing.map(|group| group.id).collect()
    }

    /// Returns a line for each partition whose queue is unknown, because it has no leader.
    pub(super) fn unknown_partition_reasons(&self) -> Vec<String> {
        unknown_partitions(&self.status)
    }
}

/// A view for output that is not a terminal.
#[derive(Serialize)]
pub(super) struct Printout<'a> {
    time: Time,
    cluster: &'a str,
    nodes: Vec<Node<'a>>,
    partitions: Vec<Partition>,
    /// The leader of the control group, or 0 if it has none.
    control: Option<u64>,
    queue: queue::Totals<'a>,
    busy: Busy<'a>,
    #[serde(skip)]
    view: &'a View,
}

impl<'a> Printout<'a> {
    fn new(view: &'a View) -> Self {
        Self {
            time: Time(view.now_ms),
            cluster: &view.status.cluster,
            nodes: view.status.nodes.iter().map(|node| Node::new(node, view)).collect(),
            partitions: view.status.partitions.iter().map(Partition::new).collect(),
            control: view.status.control.as_ref().map(|group| group.leader),
            queue: queue::Totals::new(&view.queue, &view.missing_partitions()),
            busy: Busy::new(view.status.busy.as_ref()),
            view,
        }
    }
}

impl fmt::Display for Printout<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let queue = &self.view.queue;
        write!(f, "{} in the queue", counted(queue.messages, "message"))?;
        if queue.unconfirmed > 0 {
            write!(f, ", {} of them unconfirmed", queue.unconfirmed)?;
        }
        writeln!(f)?;
        for node in &self.nodes {
            let rates = node.per_second.unwrap_or_default();
            writeln!(
                f,
                "{} {}: {:.1} accepted, {:.1} delivered, {:.1} deferred, {:.1} failed per second",
                node.label,
                node.state,
                rates.accepted,
                rates.delivered,
                rates.deferred,
                rates.failed
            )?;
        }
        for group in self.view.groups().filter(|group| group.id != 0) {
            let leader = if group.leader == 0 {
                "no leader".to_owned()
            } else {
                format!("led by node {}", group.leader)
            };
            writeln!(
                f,
                "partition {}: {leader}, {}",
                group.id,
                counted(group.messages, "message")
            )?;
        }
        for (kind, sender) in self.view.busiest_senders() {
            let name = sender.name.escape_debug();
            let recipients = counted(sender.recipients, "recipient");
            writeln!(f, "{kind} {name}: {recipients} in the last hour")?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Node<'a> {
    #[serde(skip)]
    label: String,
    id: u64,
    name: String,
    host_name: Option<String>,
    state: &'a str,
    per_second: Option<Rates>,
}

impl<'a> Node<'a> {
    fn new(node: &'a NodeStatus, view: &View) -> Self {
        let member = node.member.clone().unwrap_or_default();
        Self {
            label: names::label(&member),
            id: member.id,
            name: member.name,
            host_name: non_empty(&member.host_name).map(str::to_owned),
            state: &node.state,
            per_second: view.rates.get(&member.id).copied(),
        }
    }
}

#[derive(Serialize)]
struct Partition {
    id: u32,
    leader: Option<u64>,
    unknown: bool,
    term: u64,
    messages: u64,
}

impl Partition {
    fn new(group: &GroupStatus) -> Self {
        Self {
            id: group.id,
            leader: non_zero(group.leader),
            unknown: group.leader == 0,
            term: group.term,
            messages: group.messages,
        }
    }
}
