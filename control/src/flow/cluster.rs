//! The problems of nodes and of their groups.
//!
//! [`problems`] covers availability. It is critical if no node accepts mail, or if a partition has
//! lost its majority, so that its queue stands still. Single nodes that are down, drained or not
//! ready cause warnings. [`faults`] adds warnings about nodes that still work. A *relay* is a node
//! that answers and is not a witness, which only votes. [`Survival`] tells which Raft groups still
//! work, and how many more nodes may be lost.

use std::collections::BTreeSet;

use ppsw_base::NodeId;
use ppsw_proto::control as pb;

use super::facts::{Advice, Facts, Problem};
use crate::state::{Survival, has_name, no_leader, placement::has_majority};

/// A message that was accepted this recently proves that mail is stored, whatever the probes say.
const ACCEPTED_RECENTLY_MS: u64 = 10_000;

const MAJORITY_LOST: Advice = Advice {
    next_step: "Start the nodes that are down, or repair the network between them. Delete no data.",
    runbook: "PpswMajorityLost",
};
const DOWN: Advice = Advice {
    next_step: "Start the node or repair its network, and stop no other node until it is back.",
    runbook: "PpswNodeDown",
};
const REPLACED: Advice = Advice {
    next_step: "If the newer node has replaced it, run `ppswctl node remove --force` for the old number. Otherwise, start it.",
    runbook: "PpswNodeDown",
};
const LEADERLESS: Advice = Advice {
    next_step: "An election takes a few seconds. If this lasts longer, check the network between the nodes.",
    runbook: "PpswGroupWithoutLeader",
};
const NOT_READY: Advice = Advice {
    next_step: "Run `ppswctl status`, whose notes say what each node lacks.",
    runbook: "PpswNoMail",
};
const DISK_LOW: Advice = Advice {
    next_step: "Free some space on the disk, but delete nothing in the node's data directory.",
    runbook: "PpswDiskLow",
};
const DRAINED: Advice = Advice {
    next_step: "When the work on the node is done, run `ppswctl undrain`.",
    runbook: "PpswDrainedLong",
};
const REMOVING: Advice = Advice {
    next_step: "Wait until the node has left. `ppswctl node list` shows the progress.",
    runbook: "PpswRemovalStuck",
};
const FAULT: Advice = Advice {
    next_step: "Repair the fault on the machine. The node notices that by itself.",
    runbook: "PpswNodeFault",
};
const DEFECT: Advice = Advice {
    next_step: "Check the disks of the nodes and the network between them, and stop no node.",
    runbook: "PpswNoSpareNode",
};
const DAMAGED: Advice = Advice {
    next_step: "Start the other nodes, and delete no data. This node then repairs itself.",
    runbook: "PpswLogDamaged",
};
const UNREPAIRED: Advice = Advice {
    next_step: "Start the nodes that are down, and check the disks. Stop and remove no node.",
    runbook: "PpswLogUnrepaired",
};
const DIVERGED: Advice = Advice {
    next_step: "Run `ppswctl status`, which says whether the kept copy still has mail.",
    runbook: "PpswLogsDiverged",
};
const OLDER_VERSION: Advice = Advice {
    next_step: "Finish the upgrade. Until then, test that node with a message.",
    runbook: "PpswNoMail",
};
const OUTDATED: Advice = Advice {
    next_step: "Install the version of the other nodes there, and restart it. Delete no data.",
    runbook: "PpswNodeDown",
};

/// Finds the nodes that take no mail, and the groups that cannot work.
pub(super) fn problems(facts: &Facts<'_>) -> Vec<Problem> {
    let survival = Survival::of(facts.status);
    let mut problems = Vec::from_iter(outage(facts));
    let has_no_spare = problems.is_empty() && survival.nodes == 0;
    problems.extend(silent_nodes(facts, has_no_spare));

    problems.extend(
        facts.members().filter_map(|(member, node)| why_out_of_service(facts, member, node)),
    );
    problems.extend(leaderless_groups(facts));
    problems
}

/// Finds the groups without a leader: first the partitions, then the control group.
fn leaderless_groups(facts: &Facts<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for group in &facts.status.partitions {
        let Some(why) = no_leader(group, facts.status) else { continue };
        if lacks_majority(facts, group) {
            let text = format!("Queued mail is not being delivered, because {why}");
            problems.push(MAJORITY_LOST.critical(text));
        } else {
            problems.push(LEADERLESS.warning(why));
        }
    }
    let control = facts.status.control.as_ref().and_then(|group| no_leader(group, facts.status));
    problems.extend(control.map(|why| LEADERLESS.warning(why)));
    problems
}

/// Finds the members that should answer but do not. `has_no_spare` says that mail is still
/// accepted, but that the cluster cannot lose another node.
fn silent_nodes(facts: &Facts<'_>, has_no_spare: bool) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (member, node) in facts.members() {
        if node.is_outdated {
            problems.push(OUTDATED.warning(node.obstacle.clone()));
            continue;
        }
        if node.report.is_some() || node.removal.is_some() || !member.started {
            continue;
        }
        // An obstacle is the reason that a running process gives for being unable to start.
        if !node.obstacle.is_empty() {
            problems.push(DAMAGED.warning(node.obstacle.clone()));
            continue;
        }

        let name = facts.name(member.id);
        let last_answer_ms = facts.last_heard.get(&member.id).map(|at| at.0);
        let mut text = match last_answer_ms.or_else(|| node.away.map(|away| away.since_ms)) {
            Some(since_ms) => format!("{name} has been down since {}", facts.time(since_ms)),
            None => format!("{name} is down"),
        };
        let successor = successor(facts, member);
        if let Some(successor) = successor {
            text += &format!(", and the newer node {successor} has its name or address");
        }
        // During an election, nothing is known about the next failure.
        if has_no_spare && facts.status.partitions.iter().all(|group| group.leader != 0) {
            text += ". One more failure would stop it";
        }
        problems.push(if successor.is_some() { REPLACED } else { DOWN }.warning(text));
    }
    problems
}

/// Finds a running node that has joined after a silent one, and has its name or its address. That is
/// how a machine returns when it has lost its data.
fn successor(facts: &Facts<'_>, silent: &pb::Member) -> Option<NodeId> {
    let running = facts.members().filter(|(_, node)| node.report.is_some());
    let mut newer = running.map(|(member, _)| member).filter(|member| member.id > silent.id);
    let has_address = |it: &pb::Member| !it.control.is_empty() && it.control == silent.control;
    newer.find(|it| has_name(it, &silent.host_name) || has_address(it)).map(|it| it.id)
}

/// Explains why no node accepts mail, if none does.
fn outage(facts: &Facts<'_>) -> Option<Problem> {
    if facts.relays().any(|report| report.not_ready.is_empty()) {
        return stalled_commits(facts, &Survival::despite_damage(facts.status));
    }
    Some(no_relay_ready(facts))
}

/// Explains an outage in which no relay is ready. A lost majority is named before other causes.
fn no_relay_ready(facts: &Facts<'_>) -> Problem {
    let since = since_last_ready(facts);
    let headline = format!("No mail is accepted{since}");
    let silent = facts.members().filter(|(member, node)| member.started && node.report.is_none());
    let silent: Vec<NodeId> = silent.map(|(member, _)| member.id).collect();
    let has_lost_majority = facts.status.partitions.iter().any(|it| lacks_majority(facts, it));
    if has_lost_majority && !silent.is_empty() {
        // The others may form a majority on the far side of a broken link.
        let asked = facts.name(facts.status.asked);
        let silent = facts.names(&silent);
        let text = format!("{headline}, as far as {asked} can tell: it cannot reach {silent}");
        return MAJORITY_LOST.critical(text);
    }

    let Some(report) = facts.relays().next() else { return MAJORITY_LOST.critical(headline) };
    let name = facts.name(report.node);
    // A node that is not ready may still accept some mail.
    let text =
        format!("No node is ready for mail{since} ({name}: {})", report.not_ready.join("; "));
    advice_for(report).critical(text)
}

/// Returns " since TIME" for the relay that was ready last, or nothing if none reports a time.
fn since_last_ready(facts: &Facts<'_>) -> String {
    let flows = facts.relays().filter_map(|report| report.flow.as_ref());
    let Some(age_ms) = flows.map(|flow| flow.readiness_age_ms).min() else { return String::new() };
    format!(" since {}", facts.time_ago(age_ms))
}

/// Finds nodes that lead their partitions, but cannot store mail because of their disks or links.
fn stalled_commits(facts: &Facts<'_>, survival: &Survival) -> Option<Problem> {
    if has_accepted_recently(facts)
        || !facts.status.partitions.iter().all(|group| survival.is_stopped(group.id))
    {
        return None;
    }

    // One defect serves as an example. `faults` lists the others.
    for (member, _) in facts.members() {
        if let Some(defect) = survival.defects(member.id).pop() {
            let name = facts.name(member.id);
            let text =
                format!("No mail is accepted, because too few nodes can store it: {name} {defect}");
            return Some(DEFECT.critical(text));
        }
    }
    None
}

fn has_accepted_recently(facts: &Facts<'_>) -> bool {
    let flows = facts.relays().filter_map(|report| report.flow.as_ref());
    let steps = flows.flat_map(|flow| &flow.steps).filter(|it| it.step() == pb::FlowStep::Accept);
    let last_accept_age_ms = steps.filter_map(|step| step.success_age_ms).min();
    last_accept_age_ms.is_some_and(|age_ms| age_ms < ACCEPTED_RECENTLY_MS)
}

/// Whether a group has no leader, and too few of its voters answer to elect one.
fn lacks_majority(facts: &Facts<'_>, group: &pb::GroupStatus) -> bool {
    let answering = facts.members().filter(|(_, node)| node.report.is_some());
    let answering_ids: BTreeSet<NodeId> = answering.map(|(member, _)| member.id).collect();
    // If the actual voters are unknown, the planned ones are used.
    let voters = if group.voters.is_empty() { &group.wanted } else { &group.voters };
    group.leader == 0 && !voters.is_empty() && !has_majority(voters, &answering_ids)
}

/// Explains why a node that is not down takes no mail.
fn why_out_of_service(
    facts: &Facts<'_>,
    member: &pb::Member,
    node: &pb::NodeStatus,
) -> Option<Problem> {
    let name = facts.name(member.id);
    if node.removal.is_some() {
        return Some(REMOVING.warning(format!("{name} is being removed")));
    }
    if !member.started {
        return Some(DOWN.warning(format!("{name} has joined and never started")));
    }
    let report = node.report.as_ref()?;
    if let Some(drain) = &node.drain {
        let since = facts.time(drain.since_ms);
        return Some(DRAINED.warning(format!("{name} has been {} since {since}", node.state)));
    }
    if report.not_ready.is_empty() {
        return None;
    }
    let text = format!("{name} is not ready: {}", report.not_ready.join("; "));
    Some(advice_for(report).warning(text))
}

fn advice_for(report: &pb::NodeReport) -> Advice {
    if report.disk.is_some_and(|disk| disk.low) { DISK_LOW } else { NOT_READY }
}

/// Finds the faults of nodes that answer.
pub(super) fn faults(facts: &Facts<'_>) -> Vec<Problem> {
    let survival = Survival::despite_damage(facts.status);
    let mut problems = Vec::new();
    for (member, node) in facts.members() {
        let Some(report) = &node.report else { continue };
        let name = facts.name(member.id);
        // Failing scanners are reported by `services`.
        for fault in report.faults.iter().filter(|fault| fault.kind() != pb::FaultKind::Scanner) {
            problems.push(FAULT.warning(format!("{name} {}", fault.text)));
        }
        for defect in survival.defects(member.id) {
            problems.push(DEFECT.warning(format!("{name} {defect}")));
        }
        for entry in &report.damaged {
            problems.push(UNREPAIRED.warning(format!("{name} {}", entry.text)));
        }
        if !report.kept.is_empty() {
            let text = format!("{name} has kept committed entries that its leader lacked");
            problems.push(DIVERGED.warning(text));
        }
        if report.flow.is_none() && !member.witness {
            let text = format!("{name} runs an older version, which does not report on its mail");
            problems.push(OLDER_VERSION.warning(text));
        }
    }
    problems
}
