//! Combines a node's records with its queue into the report from which the cluster is judged.
//!
//! Deliveries have these steps. `Store` is a server or program that the policy names. `OwnDomain`
//! and `ForeignDomain` are single domains whose servers are found in the DNS, and `Outbound` is the
//! sum of the foreign ones. `FirstAttempt` has the mail that has not reached any next hop.

use std::{cmp::Reverse, collections::BTreeMap};

use ppsw_base::{HopKind, NextHop, UnixMs};
use ppsw_proto::control::{self as pb, FlowStep};

use super::{
    counts::{Counts, Example, Fate, Trouble, WINDOW, Weight, checksum},
    evidence::{Waiting, step_of},
    measure::{Kind, LASTING},
};

/// How many names of one step are reported. The numbers are small, because every node reports once
/// a second.
const REPORTED_MAX: usize = 128;
const FOREIGN_REPORTED_MAX: usize = 32;

/// Counts by their step and its name.
pub(super) type ByStep = BTreeMap<(FlowStep, String), Counts>;

/// A transaction that is running.
#[derive(Clone, Debug)]
pub(super) struct Transaction {
    pub(super) hop: NextHop,
    pub(super) domain: String,
    pub(super) began: UnixMs,
}

pub(super) fn of(
    mut all: ByStep,
    waiting: &Waiting,
    running: &[Transaction],
    now: UnixMs,
) -> Vec<pb::StepReport> {
    for (key, counts) in &waiting.deferred {
        all.entry(key.clone()).or_default().add(counts);
    }
    add_untried(&mut all, waiting, running, now);
    for ((step, name), counts) in &mut all {
        if matches!(step, FlowStep::OwnDomain | FlowStep::ForeignDomain) {
            weigh_unreached(name, counts);
        }
    }
    all.extend(outbound(&all).map(|sum| ((FlowStep::Outbound, String::new()), sum)));

    let mut steps = BTreeMap::<FlowStep, Vec<_>>::new();
    for ((step, name), counts) in &all {
        steps.entry(*step).or_default().push((name, counts));
    }
    let mut reports = Vec::new();
    for (step, mut names) in steps {
        // Successes are reported too, because they show that another node's failures are its own.
        names.sort_by_cached_key(|(_, counts)| {
            let good = counts.troubles.iter().filter(|it| it.weight >= Weight::Good);
            Reverse((good.map(|it| it.count).max(), counts.succeeded))
        });
        let is_foreign = step == FlowStep::ForeignDomain;
        names.truncate(if is_foreign { FOREIGN_REPORTED_MAX } else { REPORTED_MAX });
        reports.extend(names.into_iter().map(|(name, counts)| pb::StepReport {
            failures: conclusion_for_older_nodes(step, counts, now),
            ..counts.to_report(step, name, now)
        }));
    }
    reports
}

/// Adds the mail whose first attempt has not ended. Some always waits for its turn, so it counts only
/// behind a next hop that fails, or once a message has waited for the whole window.
fn add_untried(all: &mut ByStep, waiting: &Waiting, running: &[Transaction], now: UnixMs) {
    let key = |hop: &NextHop| (step_of(hop), hop.name.clone());
    let has_waited = |untried: &Trouble| now.since(untried.first) >= WINDOW;
    let has_backlog = waiting.untried.values().any(has_waited);
    let mut found = Vec::new();
    for (domain, untried) in &waiting.untried {
        let hanging = running.iter().filter(|it| has_backlog && it.domain == *domain).find(|it| {
            let has_passed = all.get(&key(&it.hop)).is_some_and(|counts| counts.passed(now) > 0);
            now.since(it.began) >= LASTING || (has_waited(untried) && !has_passed)
        });
        // The node slows down for a hop that defers mail, so most of its mail is never tried.
        let deferring = waiting.deferring.get(domain).and_then(|hop| {
            let counts = all.get(&key(hop))?;
            let finding = counts.judge(now)?;
            (finding.kind <= Kind::Much || has_waited(untried)).then_some((hop, finding.trouble))
        });

        let (hop, detail) = match (hanging, deferring) {
            (Some(it), _) => (Some(&it.hop), "it is slow, or does not answer".to_owned()),
            (_, Some((hop, trouble))) => (Some(hop), trouble.detail.clone()),
            _ if has_waited(untried) => (None, format!("it includes mail for {domain}")),
            _ => continue,
        };
        let weight = match hop.map(|hop| hop.kind) {
            Some(HopKind::Named) if hanging.is_some() => Weight::Own,
            Some(HopKind::Named) | None => Weight::Good,
            Some(HopKind::OwnDomain | HopKind::ForeignDomain) => Weight::NewDomain,
        };
        let key = hop.map_or((FlowStep::FirstAttempt, String::new()), key);
        found.push((key, Trouble { weight, detail, ..untried.clone() }));
    }
    for (key, trouble) in found {
        all.entry(key).or_default().add_trouble(&trouble);
    }
}

/// Decides about the mail for a domain that cannot be reached. It is good if the domain has accepted
/// mail before. Otherwise the domain may be mistyped, and all its mail counts as one message.
fn weigh_unreached(domain: &str, counts: &mut Counts) {
    for mut trouble in std::mem::take(&mut counts.troubles) {
        if trouble.weight == Weight::NewDomain && counts.succeeded.is_some() {
            trouble.weight = Weight::Good;
        } else if trouble.weight == Weight::NewDomain {
            trouble.examples = vec![Example { id: checksum(domain), at: trouble.last }];
        }
        counts.add_trouble(&trouble);
    }
}

/// Adds up the foreign domains. Each trouble names the domain that has most of it.
fn outbound(all: &ByStep) -> Option<Counts> {
    let mut sum = None;
    let mut largest = BTreeMap::<(Fate, Weight), (&str, &Trouble)>::new();
    for ((_, domain), counts) in all.iter().filter(|(key, _)| key.0 == FlowStep::ForeignDomain) {
        sum.get_or_insert_with(Counts::default).add(counts);
        for trouble in &counts.troubles {
            let so_far = largest.entry((trouble.fate, trouble.weight)).or_insert((domain, trouble));
            if (trouble.count, trouble.last) > (so_far.1.count, so_far.1.last) {
                *so_far = (domain, trouble);
            }
        }
    }
    for trouble in sum.iter_mut().flat_map(|sum| &mut sum.troubles) {
        let (domain, Trouble { detail, .. }) = largest[&(trouble.fate, trouble.weight)];
        trouble.detail = format!("{detail}, as at {domain}");
    }
    sum
}

/// Tells a node before 0.7.0 of an outage, in the form that 0.5.0 has used.
fn conclusion_for_older_nodes(
    step: FlowStep,
    counts: &Counts,
    now: UnixMs,
) -> Option<pb::FailureStreak> {
    let (since, trouble) = if step == FlowStep::TableSource {
        // A source may run only once a day, so its failure counts however old it is.
        counts.troubles.first().map(|trouble| (trouble.first, trouble))?
    } else {
        counts.judge(now).filter(|it| it.kind.is_outage()).map(|it| (it.since, it.trouble))?
    };
    Some(pb::FailureStreak {
        first_age_ms: now.since(since).as_millis() as u64,
        last_age_ms: now.since(trouble.last).as_millis() as u64,
        is_conclusive: true,
        detail: trouble.detail.clone(),
        ..Default::default()
    })
}
