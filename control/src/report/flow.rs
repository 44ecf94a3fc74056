//! The verdict with which `ppswctl status` begins.

use std::fmt;

use ppsw_proto::control::{FlowVerdict, flow_verdict::Level};
use serde::Serialize;

/// Where the package installs the runbook.
const RUNBOOK: &str = "/usr/share/doc/ppswitch/runbook.md";

#[derive(Clone, Debug, Serialize)]
pub struct Flow {
    /// `healthy`, `warning` or `critical`.
    pub level: &'static str,
    pub sentence: String,
    pub next_step: Option<String>,
    /// The anchor of an entry in the runbook.
    pub runbook: Option<String>,
    pub others: Vec<String>,
}

impl From<FlowVerdict> for Flow {
    fn from(verdict: FlowVerdict) -> Self {
        let has_problem = verdict.level() != Level::Flowing;
        Self {
            level: match verdict.level() {
                Level::Flowing => "healthy",
                Level::Warning => "warning",
                Level::Critical => "critical",
            },
            sentence: verdict.sentence,
            next_step: has_problem.then_some(verdict.next_step),
            runbook: has_problem.then(|| verdict.runbook.to_lowercase()),
            others: verdict.others,
        }
    }
}

impl fmt::Display for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.sentence)?;
        if let (Some(next_step), Some(entry)) = (&self.next_step, &self.runbook) {
            writeln!(f, "{next_step} See {RUNBOOK}#{entry}")?;
        }
        self.others.iter().try_for_each(|text| writeln!(f, "  also: {text}"))
    }
}
