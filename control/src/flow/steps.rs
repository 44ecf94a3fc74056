//! Merges what the nodes report about the steps on which mail depends.

use std::collections::BTreeMap;

use ppsw_base::{NodeId, UnixMs};
use ppsw_interface::flow::counts::{Counts, Fate};
use ppsw_proto::control::{self as pb, FlowStep};

use super::facts::Facts;

/// One step on all nodes.
#[derive(Default)]
pub(super) struct Step {
    pub(super) sum: Counts,
    pub(super) by_node: BTreeMap<NodeId, Counts>,
}

/// All steps by their kind and their name, such as that of a filter or a next hop.
pub(super) type Steps<'a> = BTreeMap<(FlowStep, &'a str), Step>;

/// Merges the reports of all nodes, by step and name.
pub(super) fn collect<'a>(facts: &Facts<'a>) -> Steps<'a> {
    let mut steps = Steps::new();
    for report in facts.status.nodes.iter().filter_map(|node| node.report.as_ref()) {
        for step_report in report.flow.iter().flat_map(|flow| &flow.steps) {
            let mut counts = Counts::from_report(step_report, facts.now);
            remove_stale(&mut counts, facts, report, step_report.step());
            let step = steps.entry((step_report.step(), &step_report.name)).or_default();
            step.sum.add(&counts);
            step.by_node.entry(report.node).or_default().add(&counts);
        }
    }
    steps
}

/// Removes the troubles that say nothing about the step, given the node's present role.
fn remove_stale(counts: &mut Counts, facts: &Facts<'_>, report: &pb::NodeReport, step: FlowStep) {
    match step {
        // A node that is not ready is expected to defer mail.
        FlowStep::Accept => {
            let readiness_age_ms = report.flow.as_ref().map_or(0, |flow| flow.readiness_age_ms);
            let ready_since = UnixMs(facts.now.0.saturating_sub(readiness_age_ms));
            let is_ready = report.not_ready.is_empty();
            let troubles = &mut counts.troubles;
            troubles.retain(|it| it.fate != Fate::Deferred || (is_ready && it.last > ready_since));
        }
        // The control group's leader runs table sources, so a former leader's failures are stale.
        FlowStep::TableSource
            if facts.status.control.as_ref().is_none_or(|group| group.leader != report.node) =>
        {
            counts.troubles.clear();
        }
        _ => {}
    }
}
