//! Snapshots of the cluster, and the rates between two of them. Pure.

use std::{collections::BTreeMap, fmt::Write as _, time::Instant};

use ppsw_base::units::counted;
use ppsw_control::unknown_partitions;
use ppsw_proto::control::{
    BusySender, BusySenders, GroupStatus, NodeStatus, QueueSummary, StatusReply, Totals,
};
use serde_json::{Value, json};

use crate::{
    age::{rfc3339, span},
    names,
};

/// Senders of each kind to show.
const BUSY_SHOWN: usize = 3;

/// The state of the cluster at one moment.
pub(super) struct Snapshot {
    at: Instant,
    now_ms: u64,
    status: StatusReply,
}

impl Snapshot {
    pub(super) const fn new(at: Instant, now_ms: u64, status: StatusReply) -> Self {
        Self { at, now_ms, status }
    }

    /// Start time and totals of a node's process.
    fn totals(&self, node: u64) -> Option<(u64, Totals)> {
        let of = |status: &&NodeStatus| status.member.as_ref().is_some_and(|m| m.id == node);
        let report = self.status.nodes.iter().find(of)?.report.as_ref()?;
        Some((report.started_ms, report.totals?))
    }
}

/// Messages per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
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
    /// By node. Missing for a node that did not answer both polls, or restarted in between.
    pub(super) rates: BTreeMap<u64, Rates>,
}

impl View {
    pub(super) fn new(before: Option<&Snapshot>, now: &Snapshot, queue: QueueSummary) -> Self {
        let members = now.status.nodes.iter().filter_map(|node| node.member.as_ref());
        let rates = members.filter_map(|member| {
            let before = before?;
            let (began, old) = before.totals(member.id)?;
            let (begins, new) = now.totals(member.id)?;
            let seconds = now.at.saturating_duration_since(before.at).as_secs_f64();
            if began != begins || seconds <= 0.0 {
                return None;
            }
            let rate = |old: u64, new: u64| new.saturating_sub(old) as f64 / seconds;
            let rates = Rates {
                accepted: rate(old.accepted, new.accepted),
                delivered: rate(old.delivered, new.delivered),
                deferred: rate(old.deferred, new.deferred),
                failed: rate(old.failed, new.failed),
            };
            Some((member.id, rates))
        });
        let rates = rates.collect();
        Self { now_ms: now.now_ms, status: now.status.clone(), queue, rates }
    }

    /// All groups, the control group first.
    pub(super) fn groups(&self) -> impl Iterator<Item = &GroupStatus> {
        self.status.control.iter().chain(&self.status.partitions)
    }

    /// The busiest users, senders and clients, with their kinds.
    pub(super) fn busy(&self) -> impl Iterator<Item = (&'static str, &BusySender)> {
        let busy = self.status.busy.as_ref();
        let few = |kind: &'static str, senders: fn(&BusySenders) -> &Vec<BusySender>| {
            busy.into_iter().flat_map(senders).take(BUSY_SHOWN).map(move |sender| (kind, sender))
        };
        few("user", |busy| &busy.users)
            .chain(few("sender", |busy| &busy.senders))
            .chain(few("client", |busy| &busy.clients))
    }

    /// Formats an age; `-` if there is nothing.
    pub(super) fn age(&self, since_ms: u64) -> String {
        if since_ms == 0 { "-".to_owned() } else { span(self.now_ms.saturating_sub(since_ms)) }
    }

    pub(super) fn to_json(&self) -> Value {
        let nodes = self.status.nodes.iter().map(|node| {
            let member = node.member.clone().unwrap_or_default();
            let rates = self.rates.get(&member.id).map(|rates| {
                json!({
                    "accepted": rates.accepted,
                    "delivered": rates.delivered,
                    "deferred": rates.deferred,
                    "failed": rates.failed,
                })
            });
            json!({
                "id": member.id,
                "name": member.name,
                "host_name": (!member.host_name.is_empty()).then_some(&member.host_name),
                "state": node.state,
                "per_second": rates,
            })
        });
        let partitions = self.status.partitions.iter().map(|group| {
            json!({
                "id": group.id,
                "leader": (group.leader != 0).then_some(group.leader),
                "unknown": group.leader == 0,
                "term": group.term,
                "messages": group.messages,
            })
        });
        json!({
            "time": rfc3339(self.now_ms),
            "cluster": self.status.cluster,
            "nodes": Value::from_iter(nodes),
            "partitions": Value::from_iter(partitions),
            "control": self.status.control.as_ref().map(|group| group.leader),
            "queue": crate::queue::summary_json(&self.queue, &self.missing()),
            "busy": crate::status::busy_json(self.status.busy.as_ref()),
        })
    }

    /// Partitions missing from the queue summary: without a leader, or with one that did not answer.
    fn missing(&self) -> Vec<u32> {
        let silent = &self.queue.silent;
        let groups = self.status.partitions.iter();
        let missing = groups.filter(|group| group.leader == 0 || silent.contains(&group.leader));
        missing.map(|group| group.id).collect()
    }

    /// Returns a line for each unknown partition.
    pub(super) fn unknown(&self) -> Vec<String> {
        unknown_partitions(&self.status)
    }

    /// Plain text, for output that is not a terminal.
    pub(super) fn to_text(&self) -> String {
        let mut text = format!("{} in the queue", counted(self.queue.messages, "message"));
        if self.queue.unconfirmed > 0 {
            // Writing to a string cannot fail.
            let _ = write!(text, ", {} of them unconfirmed", self.queue.unconfirmed);
        }
        text.push('\n');
        for node in &self.status.nodes {
            let member = node.member.clone().unwrap_or_default();
            let rates = self.rates.get(&member.id).copied().unwrap_or_default();
            let _ = writeln!(
                text,
                "{} {}: {:.1} accepted, {:.1} delivered, {:.1} deferred, {:.1} failed per second",
                names::label(&member),
                node.state,
                rates.accepted,
                rates.delivered,
                rates.deferred,
                rates.failed
            );
        }
        for group in self.groups().filter(|group| group.id != 0) {
            let leader = if group.leader == 0 {
                "no leader".to_owned()
            } else {
                format!("led by node {}", group.leader)
            };
            let _ = writeln!(
                text,
                "partition {}: {leader}, {}",
                group.id,
                counted(group.messages, "message")
            );
        }
        for (kind, sender) in self.busy() {
            let (name, recipients) =
                (sender.name.escape_debug(), counted(sender.recipients, "recipient"));
            let _ = writeln!(text, "{kind} {name}: {recipients} in the last hour");
        }
        text.truncate(text.trim_end().len());
        text
    }
}
