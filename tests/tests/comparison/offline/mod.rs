//! Compares `policy check`, `route --offline` and `session --offline` of the two sides, over generated
//! policies and addresses. This needs no node and no network, so it can try many thousands of cases.

mod addresses;
mod cases;
mod findings;
mod grammar;
mod outcome;
mod policy;
mod program;

use std::env;

use self::{cases::Trial, findings::Finding, outcome::Outcome, program::Program};
use crate::{
    compare::{self, SEED},
    differences::Difference,
    intended::Intended,
    release::Release,
    transcript::{Key, Place},
};

/// The number of policies in the run that every change must pass.
pub(crate) const POLICIES: usize = 126;

/// The breadth of the entries is judged by one in this many cases, because matching is slow.
const BREADTH_SAMPLE: usize = 29;

/// Counts of the results of the release. Without them, the sides might agree because nothing works.
#[derive(Debug, Default)]
struct Activity {
    policies: usize,
    compiled: usize,
    objected_to: usize,
    routes: Shares,
    sessions: Shares,
}

#[derive(Debug, Default)]
struct Shares {
    delivered: usize,
    stopped: usize,
}

/// Fails if the sides differ in a way that is not intended. `PPSW_COMPARED_POLICIES` overrides the count.
pub(crate) fn compare(policies: usize) {
    let count = env::var("PPSW_COMPARED_POLICIES").map_or(policies, |text| {
        text.parse().expect("expected a number in PPSW_COMPARED_POLICIES")
    });
    let old = Release::old();
    let new = Release::new();
    let intended = Intended::since(&old);
    check_breadth(&intended);
    let trials = cases::generate(compare::seed(), count);
    let mut activity = Activity::default();
    let mut found = Vec::new();
    for trial in &trials {
        found.extend(compare_trial(trial, &old, &new, &mut activity));
    }
    let all = found.len();
    found.retain(|one| one.is_silent_refusal || !is_covered(one, &intended));
    let intended = intended.for_silent_refusals();
    found.retain(|one| !one.is_silent_refusal || !is_covered(one, &intended));
    findings::print(&found);
    println!("\n{activity:?}\n{all} differences, {} not intended", found.len());
    activity.check();
    assert!(
        found.is_empty(),
        "expected the behaviour of the release, found the differences above. Correct the code, or \
         name the harm of the old result in tests/tests/comparison/intended.toml. Mail may be \
         stopped without a warning from `policy check` only if it was let in or misrouted"
    );
}

/// Whether an entry is too broad must not depend on the seed.
fn check_breadth(intended: &Intended) {
    let usual = cases::generate(SEED, POLICIES);
    let sample = usual.iter().flat_map(Trial::descriptions).step_by(BREADTH_SAMPLE);
    if let Err(error) = intended.check_breadth(&Vec::from_iter(sample)) {
        panic!("offline: {error}");
    }
}

fn is_covered(finding: &Finding<'_>, intended: &Intended) -> bool {
    intended.covers(&finding.difference, std::slice::from_ref(&finding.description), false)
}

fn compare_trial<'a>(
    trial: &'a Trial,
    old: &Release,
    new: &Release,
    activity: &mut Activity,
) -> Vec<Finding<'a>> {
    let policy = &trial.policy;
    let folder = tempfile::tempdir().unwrap();
    policy.write(folder.path());
    let old = Program { release: old, folder: folder.path() };
    let new = Program { release: new, folder: folder.path() };
    let old_check = old.check(policy);
    let new_check = new.check(policy);
    let is_announced = new_check.says_more_than(&old_check);
    let mut old_outcomes = vec![old_check.objections];
    let mut new_outcomes = vec![new_check.objections];
    activity.policies += 1;
    activity.objected_to += usize::from(!old_outcomes[0].facts.is_empty());
    if let Some(outcomes) = old.outcomes(trial) {
        activity.compiled += 1;
        // If the policy no longer compiles, each envelope loses its outcome.
        let nothing = outcomes.iter().map(|_| Outcome::default());
        new_outcomes.extend(new.outcomes(trial).unwrap_or_else(|| nothing.collect()));
        old_outcomes.extend(outcomes);
    }

    let routes: usize = trial.routes.iter().map(|batch| batch.envelopes.len()).sum();
    let mut findings = Vec::new();
    for (step, description) in trial.descriptions().into_iter().enumerate().take(old_outcomes.len())
    {
        let place = match step {
            0 => Place::Check,
            _ if step <= routes => Place::Route,
            _ => Place::Session,
        };
        let old = &old_outcomes[step];
        let new = &new_outcomes[step];
        activity.count(place, old);
        let difference = Difference {
            key: Key { step, place, receiver: String::new() },
            context: String::new(),
            old: old.lines_beyond(new),
            new: new.lines_beyond(old),
        };
        if difference.old != difference.new {
            let is_silent_refusal = new.stops_more_than(old) && !is_announced;
            findings.push(Finding { policy, description, difference, is_silent_refusal });
        }
    }
    findings
}

impl Activity {
    fn count(&mut self, place: Place, outcome: &Outcome) {
        let shares = match place {
            Place::Route => &mut self.routes,
            Place::Session => &mut self.sessions,
            _ => return,
        };
        if outcome.is_delivered() {
            shares.delivered += 1;
        } else {
            shares.stopped += 1;
        }
    }

    fn check(&self) {
        assert!(
            self.compiled * 10 >= self.policies * 9,
            "expected nine in ten policies to compile"
        );
        assert!(self.objected_to > 0, "expected `policy check` to object to some policies");
        for Shares { delivered, stopped } in [&self.routes, &self.sessions] {
            let all = delivered + stopped;
            assert!(delivered * 3 > all, "expected a third of the mail to be delivered");
            assert!(stopped * 7 > all, "expected a seventh of the mail to be stopped");
        }
    }
}
