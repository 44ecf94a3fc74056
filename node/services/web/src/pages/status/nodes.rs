//! Nodes and Raft groups on the status page.

use maud::{Html, html};
use ppsw_base::units::format_size;
use ppsw_control::{ClusterView, kept, state::Survival};
use ppsw_proto::control::{DrainProgress, GroupStatus, NodeStatus, drain_progress::Phase};

use super::words;

/// Maximum number of nodes, and of groups, on the status page. Clusters are smaller, and a phone
/// shows no more.
pub(crate) const PAGE_NODES_MAX: usize = 50;

/// Maximum number of reasons that are shown for a node, and of partitions that it leads.
const PAGE_REASONS_MAX: usize = 8;

/// The id of the control group. All other groups are partitions.
const CONTROL_GROUP: u32 = 0;

/// The leader of a group that has none.
const NO_LEADER: u64 = 0;

/// Renders the table of nodes, and says which failures the cluster would survive.
pub(crate) fn table(view: &ClusterView) -> Html {
    let nodes = &view.status.nodes;
    let survival = Survival::of(&view.status);
    html! {
        table.cards {
            thead { tr {
                th { "node" } th { "state" } th { "leads" } th { "free disk" } th { "version" } th { "uptime" }
                th { "policy and tables" }
            } }
            tbody { @for node in nodes.iter().take(PAGE_NODES_MAX) { (row(node, view, &survival)) } }
        }
        (words::omitted_rows_note(nodes.len(), PAGE_NODES_MAX))
        p.note { "The cluster " (survival.to_string()) "." }
    }
}

fn row(node: &NodeStatus, view: &ClusterView, survival: &Survival) -> Html {
    let member = node.member.clone().unwrap_or_default();
    let report = node.report.as_ref();
    let notes = notes(node, view, survival);
    let omitted_notes = notes.len().saturating_sub(PAGE_REASONS_MAX);
    let uptime = report.map(|report| time_since(report.started_ms, view));
    html! {
        tr id={ "node-" (member.id) } {
            th scope="row" {
                "node " (member.id) " " span.soft { bdi { (words::sanitized(member.known_as())) } }
                @if !member.site.is_empty() { div.note { "site " (words::sanitized(&member.site)) } }
            }
            td {
                span class={ "chip " (colour(node)) } { (node_label(node)) }
                @for note in notes.iter().take(PAGE_REASONS_MAX) { div.note { (note) } }
                @if omitted_notes > 0 { div.note { "and " (omitted_notes) " more" } }
            }
            td data-label="leads" { div { (led_groups(member.id, view)) } }
            td data-label="free disk" { div { (free_disk(node)) } }
            td data-label="version" { div { (report.map_or("–", |report| report.version.as_str())) } }
            td data-label="uptime" { div { (uptime.unwrap_or_else(|| "–".to_owned())) } }
            td data-label="policy and tables" { div { (policy_version(node, view)) } }
        }
    }
}

/// Free space for the log. Older nodes do not report it.
fn free_disk(node: &NodeStatus) -> Html {
    let disk = node.report.as_ref().and_then(|report| report.disk);
    html! {
        @if let Some(disk) = disk {
            (format_size(disk.free_bytes)) @if disk.low { " " span.chip.warn { "low" } }
        } @else { "–" }
    }
}

fn time_since(unix_ms: u64, view: &ClusterView) -> String {
    words::duration(view.taken.0.saturating_sub(unix_ms))
}

/// Names the groups that a node leads.
fn led_groups(node: u64, view: &ClusterView) -> String {
    let led = view.status.partitions.iter().filter(|group| group.leader == node);
    let partitions: Vec<String> = led.map(|group| group.id.to_string()).collect();

    let mut parts = Vec::new();
    if !partitions.is_empty() {
        let shown = partitions[..partitions.len().min(PAGE_REASONS_MAX)].join(", ");
        let ellipsis = if partitions.len() > PAGE_REASONS_MAX { ", …" } else { "" };
        parts.push(format!("partition {shown}{ellipsis}"));
    }
    if view.status.control.as_ref().is_some_and(|group| group.leader == node) {
        parts.push("control group".to_owned());
    }
    if parts.is_empty() { "nothing".to_owned() } else { parts.join("; ") }
}

/// Says which version of the policy and tables a node uses, and whether that is the active one.
fn policy_version(node: &NodeStatus, view: &ClusterView) -> String {
    let Some(tables) = node.report.as_ref().and_then(|report| report.tables.as_ref()) else {
        return "–".to_owned();
    };
    // The generation counts changes to the cluster's policy and tables. Before the first one, each
    // node reads its own directory.
    if view.generation == 0 {
        return "local directory".to_owned();
    }
    let behind = if tables.generation == view.generation {
        String::new()
    } else {
        format!(", behind: version {}, generation {} is active", view.version, view.generation)
    };
    format!("version {}, generation {}{behind}", tables.version, tables.generation)
}

/// Notes about a node: drains, removals, and why it is not ready.
fn notes(node: &NodeStatus, view: &ClusterView, survival: &Survival) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some(drain) = &node.drain {
        notes.push(format!("drain requested {} ago", time_since(drain.since_ms, view)));
    }
    notes.extend(survival.notes(node));

    let Some(report) = &node.report else { return notes };
    notes.extend(report.kept.iter().map(kept::describe));
    if let Some(progress) = &report.drain
        && node.drain.is_some()
    {
        push_drain_notes(&mut notes, progress);
    }

    if let Some(removal) = &node.removal {
        notes.push(format!(
            "removal requested {} ago, {} replicas left",
            time_since(removal.since_ms, view),
            node.groups.len()
        ));
    }
    notes.extend(report.not_ready.iter().map(|reason| words::sanitized(reason)));
    if let Some(shedding) = &report.shedding {
        notes.push(format!(
            "sheds {} % of the sessions of mx ({})",
            shedding.percent,
            words::sanitized(&shedding.signal)
        ));
    }
    notes
}

/// Notes what a drain is still waiting for, and any trouble that it has.
fn push_drain_notes(notes: &mut Vec<String>, progress: &DrainProgress) {
    match progress.phase() {
        Phase::None | Phase::Safe => {}
        Phase::Sessions => {
            notes.push(format!("waiting for {} SMTP transactions", progress.open_transactions));
        }
        Phase::Partitions => {
            notes.push(format!("{} groups to hand over", progress.partitions.len()));
        }
    }
    if !progress.trouble.is_empty() {
        notes.push(words::sanitized(&progress.trouble));
    }
}

/// Renders the table of Raft groups.
pub(super) fn groups(view: &ClusterView) -> Html {
    let groups: Vec<&GroupStatus> =
        view.status.control.iter().chain(&view.status.partitions).collect();
    html! {
        div.box tabindex="0" role="region" aria-label="Table of groups" {
            table {
                thead { tr {
                    th { "group" } th { "leader" } th.n { "term" } th { "voters" } th.n { "messages" }
                } }
                tbody {
                    @for group in groups.iter().take(PAGE_NODES_MAX) { (group_row(group)) }
                }
            }
        }
        (words::omitted_rows_note(groups.len(), PAGE_NODES_MAX))
    }
}

fn group_row(group: &GroupStatus) -> Html {
    html! {
        tr id={ "group-" (group.id) } {
            th scope="row" {
                @if group.id == CONTROL_GROUP { "control" } @else { (group_name(group.id)) }
                @if group.orphaned { span.note { " its node was removed" } }
            }
            td {
                @if group.leader == NO_LEADER { span.chip.bad { "none" } }
                @else { "node " (group.leader) }
            }
            td.n { (words::count(group.term)) }
            td { (node_list(&group.voters)) @if !group.learners.is_empty() {
                span.note { " learners: " (node_list(&group.learners)) }
            } }
            td.n { @if group.id != CONTROL_GROUP { (message_count(group)) } }
        }
    }
}

/// Renders the number of messages in a partition, which only a leader can confirm.
fn message_count(partition: &GroupStatus) -> Html {
    html! {
        (words::count(partition.messages))
        @if partition.leader == NO_LEADER { span.note { " unconfirmed" } }
    }
}

pub(super) fn group_name(id: u32) -> String {
    if id == CONTROL_GROUP { "control group".to_owned() } else { format!("partition {id}") }
}

fn node_list(nodes: &[u64]) -> String {
    nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
}

/// Label for the state of a node.
fn node_label(node: &NodeStatus) -> &'static str {
    match node.state.as_str() {
        "down" => "down",
        "up" if node.report.as_ref().is_some_and(|report| !report.not_ready.is_empty()) => {
            "not ready"
        }
        "up" if node.member.as_ref().is_some_and(|member| member.witness) => "witness",
        "up" => "ready",
        "draining" => "draining",
        "drained" => "drained",
        "removing" => "being removed",
        "joined" => "never started",
        _ => "unknown",
    }
}

/// Returns the colour of a node's state, as a CSS class.
fn colour(node: &NodeStatus) -> &'static str {
    match node_label(node) {
        "ready" | "witness" => "good",
        "down" => "bad",
        _ => "warn",
    }
}
