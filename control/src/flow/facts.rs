//! The input of a verdict, and the problems that are found in it.

use std::collections::BTreeMap;

use jiff::{Timestamp, tz::TimeZone};
use ppsw_base::{NodeId, UnixMs};
use ppsw_proto::control::{self as pb, flow_verdict::Level};

/// A time that is at least this far from the present is shown with its date.
const RECENT_MS: u64 = 20 * 3_600_000;

/// A sentence names at most this many nodes.
const NODES_NAMED_MAX: usize = 4;

/// Everything that a verdict depends on.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    pub status: &'a pb::StatusReply,
    /// The rules that are in force, such as an operator's hold or a suspended destination.
    pub standing: &'a [pb::StandingRule],
    /// When each other node last answered the node that has collected `status`.
    pub last_heard: &'a BTreeMap<NodeId, UnixMs>,
    /// Whether the policy defers recipients because it has no user yet.
    pub awaits_users: bool,
    pub now: UnixMs,
    pub zone: &'a TimeZone,
}

/// Advice to an operator on how to handle a problem.
#[derive(Clone, Copy)]
pub(super) struct Advice {
    pub(super) next_step: &'static str,
    /// An entry of `docs/runbook.md`.
    pub(super) runbook: &'static str,
}

pub(super) struct Problem {
    pub(super) level: Level,
    pub(super) text: String,
    pub(super) advice: Advice,
    /// Whether the verdict may still begin by saying that mail is flowing.
    pub(super) lets_mail_flow: bool,
    /// Whether mail is lost while it lasts, so that its advice must come first.
    pub(super) loses_mail: bool,
}

impl Advice {
    /// Creates a problem that affects mail. `text` is a sentence without its full stop.
    pub(super) const fn critical(self, text: String) -> Problem {
        Problem {
            level: Level::Critical,
            text,
            advice: self,
            lets_mail_flow: false,
            loses_mail: false,
        }
    }

    /// Creates a problem that only needs attention. `text` continues "Mail is flowing, but".
    pub(super) const fn warning(self, text: String) -> Problem {
        Problem {
            level: Level::Warning,
            text,
            advice: self,
            lets_mail_flow: true,
            loses_mail: false,
        }
    }

    /// Creates a problem that needs attention, and that "Mail is flowing" would contradict.
    /// `text` is a sentence without its full stop.
    pub(super) const fn doubt(self, text: String) -> Problem {
        Problem {
            level: Level::Warning,
            text,
            advice: self,
            lets_mail_flow: false,
            loses_mail: false,
        }
    }
}

impl<'a> Facts<'a> {
    pub(super) fn members(self) -> impl Iterator<Item = (&'a pb::Member, &'a pb::NodeStatus)> {
        self.status.nodes.iter().filter_map(|node| Some((node.member.as_ref()?, node)))
    }

    /// Returns the reports of the nodes that are meant to handle mail.
    pub(super) fn relays(self) -> impl Iterator<Item = &'a pb::NodeReport> {
        let relays = self.members().filter(|(member, _)| !member.witness);
        relays.filter_map(|(_, node)| node.report.as_ref())
    }

    /// Returns a name like `ppsw-3.example.org (node 2)`.
    pub(super) fn name(self, node: NodeId) -> String {
        match self.members().find(|(member, _)| member.id == node) {
            Some((member, _)) if !member.host_name.is_empty() => {
                format!("{} (node {node})", member.host_name)
            }
            _ => format!("node {node}"),
        }
    }

    /// Lists nodes for a sentence, as in "node 1, node 2 and node 3". A long list is cut short.
    pub(super) fn names(self, nodes: &[NodeId]) -> String {
        let mut names: Vec<String> =
            nodes.iter().take(NODES_NAMED_MAX).map(|node| self.name(*node)).collect();
        if nodes.len() > names.len() {
            names.push(format!("{} more", nodes.len() - names.len()));
        }
        let last = names.pop().unwrap_or_default();
        if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) }
    }

    /// Formats a time in the local zone, with its date unless it is recent.
    pub(super) fn time(self, unix_ms: u64) -> String {
        let time = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
        let local = time.unwrap_or(Timestamp::MAX).to_zoned_datetime(self.zone.clone());
        let is_recent = self.now.0.abs_diff(unix_ms) < RECENT_MS;
        local.strftime(if is_recent { "%H:%M %Z" } else { "%Y-%m-%d %H:%M %Z" }).to_string()
    }

    /// Returns the time of an event with this age.
    pub(super) fn time_ago(self, age_ms: u64) -> String {
        self.time(self.now.0.saturating_sub(age_ms))
    }
}
