//! The verdict with which `ppswctl status` begins.

use std::fmt;

use ppsw_proto::control::{FlowVerdict, flow_verdict::Level};
use serde::Serialize;

/// Where the package installs the runbook.
const RUNBOOK: &str = "/usr/share/doc/ppswitch/runbook.md";

/// Whether mail is flowing, and what to do about the worst problem.
#[derive(Clone, Debug, Serialize)]
pub struct Flow {
    /// `healthy`, `warning` or `critical`.
    pub level: &'static str,
    pub sentence: String,
    pub next_step: Option<String>,
    /// The anchor of an entry in the runbook.
    pub runbook: Option<String>,
    /// The other problems, the most serious first.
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
            next_step: if has_problem { Some(verdict.next_step) } else { None },
            runbook: if has_problem { Some(verdict.runbook.to_lowercase()) } else { None },
            others: verdict.others,
        }
    }
}

impl fmt::Display for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.sentence)?;
        if let Some(next_step) = &self.next_step
            && let Some(entry) = &self.runbook
        {
            writeln!(f, "{next_step} See {RUNBOOK}#{entry}")?;
        }
        self.others.iter().try_for_each(|text| writeln!(f, "  also: {text}"))
    }
}
