//! Answers "Is mail flowing?" for `ppswctl status`, the status page, the console and the metric.
//!
//! A *step* is something that mail depends on: a *path*, such as an entrance or a next hop, or a
//! *service*, such as a filter. Each node counts what becomes of the mail on its paths, and tests its
//! services. [`verdict`] judges the reports of all nodes.
//!
//! Anybody may read the status page, so no sentence contains a mail address or an operator's words.

pub(crate) mod census;
mod cluster;
pub(crate) mod entrances;
mod facts;
mod paths;
mod rules;
mod services;
mod steps;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;

pub use jiff::tz::TimeZone;
use ppsw_proto::control::{FlowProblem, FlowVerdict};

pub use self::{entrances::entrance_notes, facts::Facts, rules::certificate_warnings};

/// Judges a cluster.
#[must_use]
pub fn verdict(facts: &Facts<'_>) -> FlowVerdict {
    let mut problems = cluster::problems(facts);
    problems.extend(entrances::problems(facts));
    problems.extend(rules::missing_users(facts));
    let steps = steps::collect(facts);
    problems.extend(services::problems(facts, &steps));
    problems.extend(paths::problems(facts, &steps));
    problems.extend(cluster::faults(facts));
    problems.extend(rules::problems(facts));

    // The sort is stable, so a cause stays ahead of its effects.
    problems.sort_by_key(|problem| {
        (Reverse(problem.level), !problem.loses_mail, problem.lets_mail_flow)
    });
    let Some((first, others)) = problems.split_first() else {
        return FlowVerdict { sentence: "Mail is flowing.".to_owned(), ..Default::default() };
    };

    let sentence = if first.lets_mail_flow {
        format!("Mail is flowing, but {}.", first.text)
    } else {
        format!("{}.", first.text)
    };
    FlowVerdict {
        level: first.level.into(),
        sentence,
        next_step: first.advice.next_step.to_owned(),
        runbook: first.advice.runbook.to_owned(),
        others: others.iter().map(|problem| problem.text.clone()).collect(),
        problems: problems
            .iter()
            .map(|problem| FlowProblem {
                level: problem.level.into(),
                text: problem.text.clone(),
                next_step: problem.advice.next_step.to_owned(),
                runbook: problem.advice.runbook.to_owned(),
            })
            .collect(),
    }
}
