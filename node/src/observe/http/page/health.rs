//! The health of the cluster, shown first: a word, a colour, and the problems. Pure.

use maud::{Markup, html};
use ppsw_control::{ClusterView, no_leader, state::Survival, unknown_partitions};
use ppsw_proto::control::NodeStatus;

use super::{certificates, queue, words};

/// Maximum number of problems at the top of the status page.
const PAGE_TROUBLES_MAX: usize = 10;

/// Severity of a problem.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Severity {
    Ok,
    Warning,
    Critical,
}

impl Severity {
    /// CSS class.
    pub(super) const fn class(self) -> &'static str {
        match self {
            Self::Ok => "good",
            Self::Warning => "warn",
            Self::Critical => "bad",
        }
    }
}

/// Current problems, the most severe first.
pub(super) struct Health {
    problems: Vec<(Severity, String)>,
}

impl Health {
    pub(super) fn of(view: &ClusterView) -> Self {
        let mut problems = Vec::new();
        let control = view.status.control.iter().filter_map(|group| no_leader(group, &view.status));
        problems.extend(control.map(|text| (Severity::Critical, text)));
        let unknown = unknown_partitions(&view.status).into_iter();
        problems.extend(
            unknown.map(|text| (Severity::Critical, format!("{text}. Its contents are unknown"))),
        );
        let survival = Survival::of(&view.status);
        for node in &view.status.nodes {
            let id = node.member.as_ref().map_or(0, |member| member.id);
            let severity = severity(node);
            if severity != Severity::Ok {
                problems.push((severity, format!("node {id} is {}", node_label(node))));
            }
            for fault in node.report.iter().flat_map(|report| &report.faults) {
                problems.push((Severity::Warning, format!("node {id} {}", fault.text)));
            }
            for defect in survival.defects(id) {
                problems.push((Severity::Warning, format!("node {id} {defect}")));
            }
            if node.report.as_ref().is_some_and(|report| !report.kept.is_empty()) {
                let text = format!("node {id} has kept committed entries that its leader lacked");
                problems.push((Severity::Warning, text));
            }
        }
        let answered = |node: &&u64| {
            let of = |status: &&NodeStatus| status.member.as_ref().is_some_and(|m| m.id == **node);
            view.status.nodes.iter().find(of).is_some_and(|status| status.report.is_some())
        };
        for node in view.queue.silent.iter().filter(answered) {
            let text =
                format!("node {node} did not report its queue in time; the totals exclude it");
            problems.push((Severity::Warning, text));
        }
        problems.extend(queue::backlog(&view.queue).map(|text| (Severity::Warning, text)));
        for rule in view.standing.iter().filter_map(|rule| rule.shed.as_ref()) {
            let text = format!(
                "an operator rule sheds {} % of the sessions of {}",
                rule.percent,
                words::name(&rule.personality)
            );
            problems.push((Severity::Warning, text));
        }
        if let Some(rule) = &view.status.soft_bounce {
            let left = words::span(rule.until_ms.saturating_sub(view.taken.0));
            let text = format!("soft bounce defers all rejections and bounces for another {left}");
            problems.push((Severity::Warning, text));
        }
        if let Some(rule) = &view.status.push_grace
            && rule.grace.is_some_and(|grace| grace.refuses)
        {
            let left = words::span(rule.until_ms.saturating_sub(view.taken.0));
            let text = format!("a push refuses many recipients, whose mail will bounce in {left}");
            problems.push((Severity::Warning, text));
        }
        let certificates = certificates::warnings(view).into_iter();
        problems.extend(certificates.map(|text| (Severity::Warning, text)));
        // The sort is stable: problems of equal severity keep the order above.
        problems.sort_by_key(|(severity, _)| std::cmp::Reverse(*severity));
        Self { problems }
    }

    fn severity(&self) -> Severity {
        self.problems.first().map_or(Severity::Ok, |(severity, _)| *severity)
    }

    pub(super) fn word(&self) -> &'static str {
        match self.severity() {
            Severity::Ok => "healthy",
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }

    pub(super) fn markup(&self) -> Markup {
        let more = self.problems.len().saturating_sub(PAGE_TROUBLES_MAX);
        html! {
            div #health class={ "health " (self.severity().class()) } {
                strong { (self.word()) }
                @if !self.problems.is_empty() {
                    ul {
                        @for (_, text) in self.problems.iter().take(PAGE_TROUBLES_MAX) { li { (text) } }
                        @if more > 0 { li { "and " (more) " more" } }
                    }
                }
            }
        }
    }
}

/// Label for the state of a node.
pub(super) fn node_label(node: &NodeStatus) -> &'static str {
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

/// Severity of a node's state.
pub(super) fn severity(node: &NodeStatus) -> Severity {
    match node_label(node) {
        "ready" | "witness" => Severity::Ok,
        "down" => Severity::Critical,
        _ => Severity::Warning,
    }
}
