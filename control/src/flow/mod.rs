//! Answers "Is mail flowing?" for `ppswctl status`, the status page, the console and the metric.
//!
//! A *step* is something that mail depends on, such as a filter, the resolver or a next hop. Each
//! node records how its steps have fared, and [`verdict`] judges the reports of all nodes.
//!
//! Anybody may read the status page, so no sentence contains a mail address or an operator's words.

pub(crate) mod census;
mod cluster;
mod deliveries;
pub(crate) mod entrances;
pub mod evidence;
mod facts;
mod records;
mod rules;
mod services;
pub mod spread;
mod steps;
#[cfg(test)]
mod tests;
pub mod usual;

use std::cmp::Reverse;

pub use jiff::tz::TimeZone;
use ppsw_proto::control::FlowVerdict;

pub use self::{
    entrances::entrance_notes, facts::Facts, records::FlowRecords, rules::certificate_warnings,
};

/// Judges a cluster.
#[must_use]
pub fn verdict(facts: &Facts<'_>) -> FlowVerdict {
    let mut problems = cluster::problems(facts);
    problems.extend(entrances::problems(facts));
    problems.extend(rules::missing_users(facts));
    let steps = steps::collect(facts);
    problems.extend(services::problems(facts, &steps));
    problems.extend(deliveries::problems(facts, &steps));
    problems.extend(cluster::faults(facts));
    problems.extend(rules::problems(facts));

    // The sort is stable, so a cause stays ahead of its effects.
    problems.sort_by_key(|problem| (Reverse(problem.level), problem.lets_mail_flow));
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
    }
}
