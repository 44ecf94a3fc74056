//! The verdict with which `ppswctl status` begins.

use std::fmt;

use ppsw_proto::control::{FlowVerdict, flow_verdict::Level};
use serde::Serialize;

/// Where the package installs the runbook.
const RUNBOOK: &str = "/usr/share/doc/ppswitch/runbook.md";

/// Whether mail is flowing, and what to do about each problem.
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
    /// All problems with their advice, in the same order. A node before 0.7.0 lists none.
    pub problems: Vec<Problem>,
}

/// One problem of a verdict.
#[derive(Clone, Debug, Serialize)]
pub struct Problem {
    /// `warning` or `critical`.
    pub level: &'static str,
    pub text: String,
    pub next_step: String,
    /// The anchor of an entry in the runbook.
    pub runbook: String,
}

impl Flow {
    /// Returns the texts of the other problems, each with its advice unless that was given above.
    pub fn further(&self) -> impl Iterator<Item = (&str, Option<&Problem>)> {
        (1..).zip(&self.others).map(|(index, text)| {
            let is_new = |it: &&Problem| {
                self.problems[..index].iter().all(|earlier| earlier.next_step != it.next_step)
            };
            (text.as_str(), self.problems.get(index).filter(is_new))
        })
    }
}

const fn level_name(level: Level) -> &'static str {
    match level {
        Level::Flowing => "healthy",
        Level::Warning => "warning",
        Level::Critical => "critical",
    }
}

impl From<FlowVerdict> for Flow {
    fn from(verdict: FlowVerdict) -> Self {
        let has_problem = verdict.level() != Level::Flowing;
        let problems = verdict.problems.iter().map(|problem| Problem {
            level: level_name(problem.level()),
            text: problem.text.clone(),
            next_step: problem.next_step.clone(),
            runbook: problem.runbook.to_lowercase(),
        });
        Self {
            level: level_name(verdict.level()),
            problems: problems.collect(),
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
        for (text, advice) in self.further() {
            writeln!(f, "  also: {text}")?;
            if let Some(Problem { next_step, runbook, .. }) = advice {
                writeln!(f, "    {next_step} See {RUNBOOK}#{runbook}")?;
            }
        }
        Ok(())
    }
}
