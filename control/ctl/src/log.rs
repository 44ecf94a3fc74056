//! `status --log`: the sizes of the nodes' logs, and what keeps old segments from being deleted.
//!
//! The Raft groups of a node share one log, which is stored in segment files. Each group keeps the
//! segments from its oldest entry to the end of the log. Group 0 is the control group, and the
//! others are partitions of the queue.

use std::fmt;

use comfy_table::{Table, presets};
use ppsw_base::units::{counted, format_size};
use ppsw_control::report::Time;
use ppsw_proto::control::{KeptLog, LogReply, LogRequest, NodeLog, kept_log::Reason};
use serde::Serialize;

use crate::{Failure, address::Admin, age};

pub(crate) async fn log(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let reply = admin.log(LogRequest {}).await?.into_inner();
    crate::print(&Logs::new(&reply), as_json);
    if !as_json {
        for node in &reply.silent {
            note!("ppswctl: node {node} did not answer");
        }
    }
    Ok(())
}

fn size_table(nodes: &[Node<'_>]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_header(["node", "segments", "size", "live", "rewrites above", "free"]);
    for node in nodes {
        table.add_row([
            node.id.to_string(),
            node.segments.to_string(),
            format_size(node.bytes),
            format_size(node.live_bytes),
            format_size(node.bound_bytes),
            format_size(node.free_bytes),
        ]);
    }
    table
}

fn retention_table(nodes: &[Node<'_>]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_header(["node", "group", "segments kept", "size", "needed for"]);
    for node in nodes {
        for kept in &node.kept {
            table.add_row([
                node.id.to_string(),
                group_name(kept.group),
                kept.segments.to_string(),
                format_size(kept.bytes),
                kept.needed_for.clone(),
            ]);
        }
    }
    table
}

/// Explains why the oldest entry of a group is still kept.
fn needed_for(kept: &KeptLog) -> String {
    match &kept.reason {
        Some(Reason::Message(message)) => {
            format!("message {}, {} old", message.id, age::span(message.age_ms))
        }
        Some(Reason::Upload(id)) => format!("message {id}, still being received"),
        Some(Reason::History(_)) => "recent entries".to_owned(),
        Some(Reason::Checkpoint(entries)) => {
            format!("nothing; the next checkpoint frees {}", counted(entries, "entry"))
        }
        Some(Reason::Voter(voter)) => match voter.silent_ms {
            Some(ms) => {
                format!("node {}, which lags behind; last answer {} ago", voter.node, age::span(ms))
            }
            None => format!("node {}, which does not answer", voter.node),
        },
        None if kept.group == 0 => "current state".to_owned(),
        None => "a replica that was moved away".to_owned(),
    }
}

fn group_name(number: u32) -> String {
    if number == 0 { "control".to_owned() } else { format!("partition {number}") }
}

#[derive(Serialize)]
struct Logs<'a> {
    nodes: Vec<Node<'a>>,
    /// The nodes that did not answer.
    silent: &'a [u64],
}

impl<'a> Logs<'a> {
    fn new(reply: &'a LogReply) -> Self {
        Self { nodes: reply.nodes.iter().map(Node::new).collect(), silent: &reply.silent }
    }
}

impl fmt::Display for Logs<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", size_table(&self.nodes))?;
        writeln!(f, "{}", retention_table(&self.nodes))
    }
}

#[derive(Serialize)]
struct Node<'a> {
    id: u64,
    segments: u64,
    bytes: u64,
    /// The approximate size of the part that messages still need.
    live_bytes: u64,
    /// The size of the log above which old entries are rewritten to free their segments.
    bound_bytes: u64,
    free_bytes: u64,
    kept: Vec<RetainedSegments<'a>>,
}

impl<'a> Node<'a> {
    fn new(node: &'a NodeLog) -> Self {
        Self {
            id: node.node,
            segments: node.segments,
            bytes: node.bytes,
            live_bytes: node.live_bytes,
            bound_bytes: node.bound_bytes,
            free_bytes: node.free_bytes,
            kept: node.kept.iter().map(RetainedSegments::new).collect(),
        }
    }
}

/// The segments that one Raft group keeps from being deleted.
#[derive(Serialize)]
struct RetainedSegments<'a> {
    group: u32,
    /// The index of the group's oldest entry.
    first_index: u64,
    segments: u64,
    bytes: u64,
    reason: RetentionReason<'a>,
    #[serde(skip)]
    needed_for: String,
}

impl<'a> RetainedSegments<'a> {
    fn new(kept: &'a KeptLog) -> Self {
        let reason = match &kept.reason {
            Some(Reason::Message(message)) => RetentionReason::Message {
                id: &message.id,
                received: Time(message.received_ms),
                age_seconds: message.age_ms / 1000,
            },
            Some(Reason::Upload(id)) => RetentionReason::Upload { id },
            Some(Reason::History(_)) => RetentionReason::History,
            Some(Reason::Checkpoint(entries)) => RetentionReason::Checkpoint { entries: *entries },
            Some(Reason::Voter(voter)) => {
                RetentionReason::Voter { node: voter.node, silent_ms: voter.silent_ms }
            }
            None => RetentionReason::Other,
        };
        Self {
            group: kept.group,
            first_index: kept.first_index,
            segments: kept.segments,
            bytes: kept.bytes,
            reason,
            needed_for: needed_for(kept),
        }
    }
}

/// The JSON form of the reason that [`needed_for`] puts into words.
#[derive(Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum RetentionReason<'a> {
    Message { id: &'a str, received: Time, age_seconds: u64 },
    Upload { id: &'a str },
    History,
    Checkpoint { entries: u64 },
    Voter { node: u64, silent_ms: Option<u64> },
    Other,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_reasons_are_formatted() {
        assert_eq!(
            (format_size(0), format_size(1 << 10), format_size(3 << 29)),
            ("0 B".into(), "1.0 KiB".into(), "1.5 GiB".into())
        );
        let message = ppsw_proto::control::KeptMessage {
            id: "1abcDE-000001-02".into(),
            received_ms: 1_000,
            age_ms: 90_061_000,
        };
        let kept =
            KeptLog { group: 2, reason: Some(Reason::Message(message)), ..KeptLog::default() };
        assert_eq!(needed_for(&kept), "message 1abcDE-000001-02, 1d01h old");
        assert_eq!(
            serde_json::json!(RetainedSegments::new(&kept))["reason"]["age_seconds"],
            90_061
        );
    }
}
