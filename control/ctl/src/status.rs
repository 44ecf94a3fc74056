//! `status`, `traffic` and `node list`.

use std::collections::BTreeSet;

use comfy_table::{Table, presets};
use ppsw_base::{Clock as _, SystemClock};
use ppsw_control::{
    expiry, kept, no_leader,
    report::{Flow, Traffic},
    state::Survival,
    unknown_partitions,
};
use ppsw_healing::fitness;
use ppsw_proto::control::{
    BusySender, BusySenders, CertificateInfo, GroupStatus, NodeStatus, StandingRule, StatusReply,
    StatusRequest, TrafficRequest, traffic_request::Period,
};
use serde_json::{Value, json};

use crate::{Failure, address::Admin, age::rfc3339, args::TrafficPeriod, impact, names};

/// A smaller offset may be an error of the measurement.
const CLOCK_OFFSET_SHOWN_MS: u64 = 3_000;

pub(crate) async fn status(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let status = ask(admin).await?;
    let unknown = unknown_partitions(&status);
    if as_json {
        say!("{}", to_json(&status));
        return Failure::if_unknown(&unknown);
    }
    if let Some(verdict) = status.flow.clone() {
        say!("{}", Flow::from(verdict));
    }
    say!("cluster {}, as seen by node {}", status.cluster, status.asked);
    say!("{}", node_table(&status));
    say!("{}", group_table(&status));
    say!("the cluster {}", Survival::of(&status));
    status.soft_bounce.iter().for_each(|rule| say!("{}", soft_bounce_text(rule)));
    status.push_grace.iter().for_each(|rule| say!("{}", impact::grace_text(rule)));
    warnings(&status.certificates).for_each(|text| say!("{text}"));
    open_relays(&status).iter().for_each(|text| say!("warning: {text}"));
    if let Some(busiest) = status.busy.as_ref().and_then(busiest) {
        say!("{busiest}");
    }
    warn_of_control(&status);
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
    if as_json {
        say!("{}", nodes_json(&status));
    } else {
        say!("{}", node_table(&status));
        for gone in &status.removed {
            let name = match gone.host_name.as_str() {
                "" => String::new(),
                name => format!(" ({name})"),
            };
            say!("node {}{name} was removed by {} ({})", gone.node, gone.by, gone.reason);
        }
    }
    warn_of_control(&status);
    Ok(())
}

/// Returns what the nodes have found out about the policy, which is usually the same on all.
fn open_relays(status: &StatusReply) -> BTreeSet<&str> {
    let reports = status.nodes.iter().filter_map(|node| node.report.as_ref());
    reports.flat_map(|report| &report.open_relays).map(String::as_str).collect()
}

/// Only the control group knows for sure which nodes and partitions there are.
fn warn_of_control(status: &StatusReply) {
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

pub(crate) fn soft_bounce_text(rule: &StandingRule) -> String {
    let until = rfc3339(rule.until_ms);
    let (until, by, reason) = (until.as_str().unwrap_or("-"), &rule.by, &rule.reason);
    format!("soft bounce is on until {until} ({by}: {reason}): rejections and bounces are deferred")
}

pub(crate) fn soft_bounce_json(rule: &StandingRule) -> Value {
    let (since, until) = (rfc3339(rule.since_ms), rfc3339(rule.until_ms));
    json!({ "since": since, "until": until, "by": rule.by, "reason": rule.reason })
}

/// Names the busiest user, sender and client. `None` if there was no mail.
pub(crate) fn busiest(busy: &BusySenders) -> Option<String> {
    let kinds = [("user", &busy.users), ("sender", &busy.senders), ("client", &busy.clients)];
    let first = kinds.into_iter().filter_map(|(kind, senders)| {
        let BusySender { name, recipients } = senders.first()?;
        Some(format!("{kind} {} {recipients}", name.escape_debug()))
    });
    let first: Vec<String> = first.collect();
    let text = format!("most recipients in the last hour: {}", first.join(", "));
    (!first.is_empty()).then_some(text)
}

/// The busiest senders, with all their recipients in the last hour.
pub(crate) fn busy_json(busy: Option<&BusySenders>) -> Value {
    let busy = busy.cloned().unwrap_or_default();
    let all = |senders: Vec<BusySender>| {
        let one =
            |sender: BusySender| json!({ "name": sender.name, "recipients": sender.recipients });
        Value::from_iter(senders.into_iter().map(one))
    };
    json!({
        "users": all(busy.users),
        "senders": all(busy.senders),
        "clients": all(busy.clients),
    })
}

/// Finds a node by number or name, and returns its number. If several nodes have the name, says which one it is.
pub(crate) fn find_node(status: &StatusReply, given: &str) -> Result<u64, Failure> {
    let named = names::find(&status.nodes, given).map_err(|why| {
        if status.partitions.is_empty() {
            return Failure::Unknown(unknown_partitions(status).join("\n"));
        }
        Failure::Refused(why)
    })?;
    if let Some(note) = named.note {
        note!("ppswctl: {note}");
    }
    Ok(named.node)
}

fn to_json(status: &StatusReply) -> Value {
    json!({
        "cluster": status.cluster,
        "asked": status.asked,
        "flow": status.flow.clone().map(Flow::from),
        "nodes": nodes_json(status),
        "partitions": status.partitions.iter().map(group_json).collect::<Value>(),
        "control": status.control.as_ref().map(group_json),
        "placement": {
            "voters": status.settings.unwrap_or_default().voters,
            "replace_after_ms": status.settings.unwrap_or_default().replace_after_ms,
        },
        "survives": survival_json(&Survival::of(status)),
        "removed": status.removed.iter().map(|removal| json!({
            "id": removal.node,
            "host_name": (!removal.host_name.is_empty()).then_some(&removal.host_name),
            "since": removal.since_ms,
            "by": removal.by,
            "reason": removal.reason,
        })).collect::<Value>(),
        "certificates": certificates_json(&status.certificates),
        "busy": busy_json(status.busy.as_ref()),
        "soft_bounce": status.soft_bounce.as_ref().map(soft_bounce_json),
        "push_grace": status.push_grace.as_ref().map(impact::grace_json),
        "open_relays": open_relays(status),
    })
}

fn survival_json(survival: &Survival) -> Value {
    json!({
        "text": survival.to_string(),
        "nodes": survival.nodes,
        "any_site": survival.any_site(),
        "sites": survival.sites.iter().map(|loss| json!({
            "site": (!loss.site.is_empty()).then_some(&loss.site),
            "survives": loss.stops.is_empty(),
            "stops": loss.stops,
        })).collect::<Value>(),
    })
}

fn certificates_json(all: &[CertificateInfo]) -> Value {
    let one = |info: &CertificateInfo| {
        json!({
            "kind": info.kind,
            "name": info.name,
            "expires": rfc3339(info.expires_ms),
            "problem": (!info.problem.is_empty()).then_some(&info.problem),
        })
    };
    all.iter().map(one).collect()
}

/// Returns the present and coming problems of certificates.
fn warnings(all: &[CertificateInfo]) -> impl Iterator<Item = String> {
    let now = SystemClock.now();
    all.iter().filter_map(move |info| expiry::warning(info, now))
}

fn nodes_json(status: &StatusReply) -> Value {
    let survival = Survival::of(status);
    status.nodes.iter().map(|node| node_json(node, &survival)).collect()
}

fn node_json(node: &NodeStatus, survival: &Survival) -> Value {
    let member = node.member.clone().unwrap_or_default();
    let report = node.report.as_ref();
    let needed = survival.may_stop(member.id).err().map(|why| why.to_string());
    json!({
        "id": member.id,
        "name": member.name,
        "host_name": (!member.host_name.is_empty()).then_some(&member.host_name),
        "site": (!member.site.is_empty()).then_some(&member.site),
        "witness": member.witness,
        "state": node.state,
        "control": member.control,
        "http": member.http,
        "version": report.map(|r| r.version.clone()),
        "not_ready": report.map(|r| r.not_ready.clone()),
        "shedding": report.and_then(|r| r.shedding.as_ref()).map(|shedding| json!({
            "signal": shedding.signal,
            "percent": shedding.percent,
        })),
        "certificates": report.map(|r| certificates_json(&r.certificates)),
        "clock_offset_seconds": report.and_then(|r| r.clock_offset_ms).map(|ms| ms as f64 / 1000.0),
        "may_stop": needed.is_none(),
        "needed": needed,
        "defects": survival.defects(member.id),
        "faults": report.map(|r| r.faults.iter().map(|fault| json!({
            "cause": fitness::label(fault.kind()),
            "text": fault.text,
        })).collect::<Value>()),
        "stands_aside": report.map(|r| r.stands_aside),
        "returns_at": report.and_then(|r| r.returns_at_ms).map(rfc3339),
        "feature_level": report.map(|r| r.feature_level),
        "kept": report.map(|r| r.kept.iter().map(|it| it.path.clone()).collect::<Value>()),
        "away_since": node.away.as_ref().map(|away| away.since_ms),
        "removing": node.removal.as_ref().map(|removal| json!({
            "since": removal.since_ms,
            "by": removal.by,
            "reason": removal.reason,
            "forced": removal.forced,
            "left": node.groups,
        })),
    })
}

fn group_json(group: &GroupStatus) -> Value {
    json!({
        "id": group.id,
        "leader": (group.leader != 0).then_some(group.leader),
        "unknown": group.leader == 0,
        "voters": group.voters,
        "learners": group.learners,
        "joint": group.joint.iter().map(|set| set.nodes.as_slice()).collect::<Value>(),
        "wanted": group.wanted,
        "term": group.term,
        "messages": group.messages,
        "orphaned": group.orphaned,
    })
}

fn node_table(status: &StatusReply) -> Table {
    let nodes = &status.nodes;
    let survival = Survival::of(status);
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    let has_sites = nodes.iter().flat_map(|node| &node.member).any(|m| !m.site.is_empty());
    let site = has_sites.then_some("site");
    table.set_header(
        ["node", "state"]
            .into_iter()
            .chain(site)
            .chain(["control", "http", "notes"])
            .collect::<Vec<_>>(),
    );
    for node in nodes {
        let member = node.member.clone().unwrap_or_default();
        let mut row = vec![format!("{} {}", member.id, member.known_as()), node.state.clone()];
        row.extend(has_sites.then_some(member.site));
        row.extend([member.control, member.http, notes(node, &survival)]);
        table.add_row(row);
    }
    table
}

/// Notes for operators: the progress of a removal, its work as a voter, and why a node is not ready.
fn notes(node: &NodeStatus, survival: &Survival) -> String {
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
    if let Some(report) = &node.report {
        notes.extend(report.faults.iter().map(|it| format!("node {} {}", report.node, it.text)));
    }
    notes.extend(survival.notes(node));
    notes.extend(node.report.iter().flat_map(|report| &report.kept).map(kept::describe));
    notes.extend(node.report.iter().flat_map(|report| report.not_ready.iter().cloned()));
    let offset = node.report.as_ref().and_then(|report| report.clock_offset_ms);
    if let Some(ms) = offset.filter(|ms| ms.unsigned_abs() > CLOCK_OFFSET_SHOWN_MS) {
        let side = if ms > 0 { "ahead" } else { "behind" };
        notes.push(format!("its clock is {} s {side}", ms.unsigned_abs() / 1000));
    }
    if let Some(shedding) = node.report.as_ref().and_then(|report| report.shedding.as_ref()) {
        let (signal, percent) = (&shedding.signal, shedding.percent);
        notes.push(format!("sheds {percent} % of the sessions of mx ({signal})"));
    }
    notes.extend(node.report.iter().flat_map(|report| warnings(&report.certificates)));
    notes.join("; ")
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
    let groups = status.control.iter().map(|group| ("control".to_owned(), group));
    let partitions = status.partitions.iter().map(|group| {
        let note = if group.orphaned { " (its node was removed)" } else { "" };
        (format!("partition {}{note}", group.id), group)
    });
    for (name, group) in groups.chain(partitions) {
        let leader = if group.leader == 0 { "none".to_owned() } else { group.leader.to_string() };
        let unconfirmed = if group.leader == 0 && group.id != 0 { " unconfirmed" } else { "" };
        table.add_row([
            name,
            leader,
            voters(group),
            numbers(&group.wanted),
            group.term.to_string(),
            format!("{}{unconfirmed}", group.messages),
        ]);
    }
    table
}

/// Voters and learners. During a membership change, the old and the new voters.
fn voters(group: &GroupStatus) -> String {
    let sets: Vec<String> = group.joint.iter().map(|set| numbers(&set.nodes)).collect();
    let voters = match sets.as_slice() {
        [] => numbers(&group.voters),
        sets => format!("changing: {}", sets.join(" → ")),
    };
    match group.learners.as_slice() {
        [] => voters,
        learners => format!("{voters} + {}", numbers(learners)),
    }
}

fn numbers(all: &[u64]) -> String {
    all.iter().map(u64::to_string).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use ppsw_proto::control::VoterSet;

    use super::*;

    #[test]
    fn joint_configuration_is_shown() {
        let set = |nodes: &[u64]| VoterSet { nodes: nodes.to_vec() };
        let settled = GroupStatus { id: 1, voters: vec![1, 2, 3], ..GroupStatus::default() };
        let joint = vec![set(&[1, 2]), set(&[1, 2, 3])];
        let changing = GroupStatus { joint, learners: vec![4], ..settled.clone() };
        assert_eq!(voters(&settled), "1 2 3");
        assert_eq!(voters(&changing), "changing: 1 2 → 1 2 3 + 4");
        assert_eq!(group_json(&settled)["joint"], json!([]));
        assert_eq!(group_json(&changing)["joint"], json!([[1, 2], [1, 2, 3]]));
        assert_eq!(group_json(&changing)["voters"], json!([1, 2, 3]));
    }
}
