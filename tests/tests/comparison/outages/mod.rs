//! Compares the colour of the verdict and the alerts before, during and after outages.
//!
//! Each side runs the release's starter policy, and is judged by its own `deploy/prometheus/rules.yml`.
//! All times are those of the node, whose clock leaps from minute to minute.

mod alerts;
mod clock;
mod hosts;
mod run;
mod scenario;
mod site;

use std::{fs, path::PathBuf, thread};

use ppsw_tests::preload;

pub(crate) use self::scenario::{Path, Size};
use self::{
    run::{LEVELS, Verdict},
    scenario::Scenario,
};
use crate::{
    differences::{self, Difference},
    intended::Intended,
    policy::Policy,
    release::Release,
    report,
    sites::{self, Site},
    transcript::{Place, Transcript},
    world::World,
};

/// All that the runs share.
struct Surroundings {
    site: Site,
    old: Release,
    new: Release,
    /// Only its DNS and its keys are used, because its hosts never change their answers.
    world: World,
    clock_library: PathBuf,
    /// The folder for the results.
    folder: PathBuf,
}

/// The observations of one side during a scenario.
struct Outcome {
    transcript: Transcript,
    /// The transcript with the sentences of the verdict, which are not compared.
    text: String,
}

/// Fails if the outages of a path at a site of this size have a difference that is not accounted for.
pub(crate) fn compare(path: Path, size: Size) {
    let surroundings = Surroundings::new(path, size);
    let intended = Intended::since(&surroundings.old);
    let scenarios = Scenario::all(size, path);
    let descriptions = Vec::from_iter(scenarios.iter().map(Scenario::description));
    let mut found = Vec::new();
    let mut count = 0;
    for (step, scenario) in scenarios.iter().enumerate() {
        let mut differences = surroundings.differences(step, scenario);
        count += differences.len();
        // Each side has its own rules, so an alert may be an option, like a line in a new policy.
        let causes = &descriptions[step..=step];
        differences.retain(|one| !intended.covers(one, causes, one.key.place == Place::Alerts));
        if differences.is_empty() {
            continue;
        }
        // A node that gets no processor for many seconds may have trouble of its own to report.
        let again = surroundings.differences(step, scenario);
        for single in differences.extract_if(.., |one| !again.contains(one)) {
            println!("only once, and ignored: {single:?}");
        }
        found.extend(differences);
    }
    println!("{} scenarios, {count} differences, {} not intended", scenarios.len(), found.len());
    println!("The verdicts and the alerts are in {}", surroundings.folder.display());
    report::print(&Vec::from_iter(&found), &descriptions);
    assert!(
        found.is_empty(),
        "expected the verdicts and the alerts of the release, found the differences above. Correct \
         the code, or name the harm of the old result in tests/tests/comparison/intended.toml"
    );
}

impl Surroundings {
    fn new(path: Path, size: Size) -> Self {
        let site = sites::starter().remove(0);
        let old = Release::old();
        let name = format!("outages-{}-{}-{}", path.name(), size.senders, size.mailboxes);
        let all = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("comparison");
        let folder = all.join(&old.name).join(name);
        drop(fs::remove_dir_all(&folder));
        fs::create_dir_all(&folder).unwrap();
        let clock_library = folder.join("fast_time.so");
        preload::compile("fast_time.c", &clock_library);
        let starter = Policy::of(&site, &old).unwrap();
        let world = World::new(&site, &format!("{}\n{}", starter.text(), site::host_names()));
        Self { site, old, new: Release::new(), world, clock_library, folder }
    }

    fn starter(&self) -> Policy {
        Policy::of(&self.site, &self.old).unwrap()
    }

    /// Plays a scenario on both sides, and writes the outcomes into a file. The runs mostly wait, so they
    /// run side by side.
    fn differences(&self, step: usize, scenario: &Scenario) -> Vec<Difference> {
        let description = scenario.description();
        let [old, new] = thread::scope(|scope| {
            let runs = [&self.old, &self.new]
                .map(|release| scope.spawn(move || self.outcome(release, step, scenario)));
            runs.map(|run| {
                run.join().unwrap_or_else(|_| panic!("a run has failed:\n{description}"))
            })
        });
        let text = format!("{description}\n\n=== release\n{}\n=== new\n{}", old.text, new.text);
        fs::write(self.folder.join(format!("step-{step:02}.txt")), text).unwrap();
        differences::between(&old.transcript, &new.transcript)
    }

    fn outcome(&self, release: &Release, step: usize, scenario: &Scenario) -> Outcome {
        let record = run::run(release, self, scenario);
        let mut transcript = Transcript::default();
        let mut text = String::new();
        for Verdict { when, level, sentence } in &record.verdicts {
            let line = format!("{when}: {}", LEVELS[*level]);
            text += &format!("{line} {sentence}\n");
            transcript.lines(step, Place::Verdict, when).push(line);
        }
        let firing = alerts::firing(release, &record.scrapes, &record.periods);
        for (period, alerts) in record.periods.iter().zip(firing) {
            for alert in alerts {
                let line = format!("{}: {alert}", period.when);
                text += &format!("{line}\n");
                transcript.lines(step, Place::Alerts, &alert).push(line);
            }
        }
        // A standing warning would hide the differences between green and yellow.
        let is_ever_green = record.verdicts.iter().any(|verdict| verdict.level == 0);
        assert!(is_ever_green, "expected a green verdict from {}, found:\n{text}", release.name);
        Outcome { transcript, text }
    }
}
