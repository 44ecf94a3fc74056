//! Merges what the nodes report about the steps on which mail depends.
//!
//! A step is, for example, a filter, the resolver or a next hop.

use std::{collections::BTreeMap, time::Duration};

use ppsw_base::{NodeId, UnixMs};
use ppsw_proto::control::{self as pb, FlowStep};

use super::{
    facts::Facts,
    spread::{Failures, time_of},
};

/// Failures count when they have lasted this long, so that a restart of a service raises no alarm.
pub(super) const LASTING: Duration = Duration::from_secs(10);

/// An older failure no longer shows that its step is still broken, unless mail waits because of it.
const CURRENT_AGE_MAX: Duration = Duration::from_secs(15 * 60);

/// One step on all nodes.
#[derive(Default)]
pub(super) struct Step {
    /// The last success on any node.
    pub(super) succeeded: Option<UnixMs>,
    /// The mail that waits for this step, even if it failed before the last success.
    pub(super) waiting: Failures,
    /// Each node's failures since its own last success, without those of waiting mail.
    pub(super) by_node: BTreeMap<NodeId, Failures>,
}

/// All steps by their kind and their name, such as that of a filter or a next hop.
pub(super) type Steps<'a> = BTreeMap<(FlowStep, &'a str), Step>;

impl Step {
    /// Adds up the failures in `by_node` that came after the last success on any node.
    pub(super) fn failures(&self) -> Failures {
        let mut all = Failures::default();
        for failures in self.by_node.values() {
            all.add(&failures.after(self.succeeded));
        }
        all
    }
}

impl Facts<'_> {
    pub(super) fn have_lasted(self, failures: &Failures, time: Duration) -> bool {
        !failures.is_empty() && self.now.since(failures.first) >= time
    }

    pub(super) fn are_current(self, failures: &Failures) -> bool {
        self.now.since(failures.last) < CURRENT_AGE_MAX
    }
}

/// Merges the reports of all nodes, by step and name.
pub(super) fn collect<'a>(facts: &Facts<'a>) -> Steps<'a> {
    let mut steps = Steps::new();
    for report in facts.status.nodes.iter().filter_map(|node| node.report.as_ref()) {
        for step_report in report.flow.iter().flat_map(|flow| &flow.steps) {
            let step = steps.entry((step_report.step(), &step_report.name)).or_default();
            let succeeded = step_report.success_age_ms.map(|age_ms| time_of(age_ms, facts.now));
            step.succeeded = step.succeeded.max(succeeded);
            let Some(streak) = &step_report.failures else { continue };
            let failures = Failures::from_report(streak, facts.now);
            if streak.is_waiting {
                step.waiting.add(&failures);
            } else if still_counts(facts, report, step_report.step(), streak) {
                step.by_node.insert(report.node, failures);
            }
        }
    }
    steps
}

/// Whether a node's failures still say something about the step, given the node's present role.
fn still_counts(
    facts: &Facts<'_>,
    report: &pb::NodeReport,
    step: FlowStep,
    streak: &pb::FailureStreak,
) -> bool {
    match step {
        // A node that is not ready is expected to refuse mail, so its failures count only if the
        // last one came after it became ready.
        FlowStep::Accept => {
            let readiness_age_ms = report.flow.as_ref().map_or(0, |flow| flow.readiness_age_ms);
            report.not_ready.is_empty() && streak.last_age_ms < readiness_age_ms
        }
        // The control group's leader runs table sources, so a former leader's failures are stale.
        FlowStep::TableSource => {
            facts.status.control.as_ref().is_some_and(|group| group.leader == report.node)
        }
        _ => true,
    }
}
