//! Runs the sides of a site, and judges their differences.

use std::{env, fs, path::Path, thread};

use crate::{
    differences::{self, Difference},
    intended::Intended,
    policy::Policy,
    release::Release,
    report,
    run::run,
    sites::Site,
    transcript::{Place, Transcript},
    work::{self, Step},
    world::World,
};

/// The seed if `PPSW_SEED` is not set.
pub(crate) const SEED: u64 = 1;

/// The programs and the policy of a run.
struct Side<'a> {
    name: &'static str,
    release: &'a Release,
    policy: &'a Policy,
}

struct Comparison<'a> {
    site: &'a Site,
    /// The first side is the release, with which the others are compared.
    sides: Vec<Side<'a>>,
    work: Vec<Step>,
    descriptions: Vec<String>,
    world: World,
    intended: Intended,
}

/// Returns the seed of this run, and prints it so that the run can be repeated.
pub(crate) fn seed() -> u64 {
    let seed = env::var("PPSW_SEED").map_or(SEED, |text| {
        text.parse().unwrap_or_else(|_| panic!("expected a number in PPSW_SEED, found {text:?}"))
    });
    println!("PPSW_SEED={seed}");
    seed
}

/// Fails if any of these sites has a difference that is not intended.
pub(crate) fn compare(sites: &[Site]) {
    let seed = seed();
    let count: usize = sites.iter().map(|site| compare_site(site, seed)).sum();
    assert!(
        count == 0,
        "expected the behaviour of the release, found the {count} differences above. Correct the \
         code, or name the harm of the old result in tests/tests/comparison/intended.toml"
    );
}

/// Prints the differences that are not intended, and returns their number.
fn compare_site(site: &Site, seed: u64) -> usize {
    let old = Release::old();
    let new = Release::new();
    let Some(old_policy) = Policy::of(site, &old) else {
        println!("{}: not compared, because the release does not have this policy", site.name);
        return 0;
    };
    let new_policy = Policy::of(site, &new).expect("the new side has the policy");
    let mut sides = vec![
        Side { name: "release", release: &old, policy: &old_policy },
        Side { name: "old-policy", release: &new, policy: &old_policy },
    ];
    if new_policy != old_policy {
        sides.push(Side { name: "new-policy", release: &new, policy: &new_policy });
    }
    let work = work::generate(site, &old_policy, seed);
    let comparison = Comparison {
        site,
        sides,
        descriptions: describe(site, &work),
        work,
        world: World::new(site, &(old_policy.text() + &new_policy.text())),
        intended: Intended::since(&old),
    };
    // Whether an entry is too broad must not depend on the seed.
    let usual_steps = describe(site, &work::generate(site, &old_policy, SEED));
    if let Err(error) = comparison.intended.check_breadth(&usual_steps) {
        panic!("{}: {error}", site.name);
    }
    let mut found = comparison.run();
    if found.is_empty() {
        return 0;
    }
    // A node that gets no processor for half a second may split a transaction or a bounce.
    let mut again = comparison.run();
    let mut single: Vec<_> = found.extract_if(.., |(_, one)| !recurs(one, &again)).collect();
    again.retain(|(_, one)| !recurs(one, &found));
    single.extend(again);
    for (heading, findings) in [("only once, and ignored", &single), ("not intended", &found)] {
        for side in &comparison.sides {
            let of_side = findings.iter().filter(|(name, _)| *name == side.name);
            let differences = Vec::from_iter(of_side.map(|(_, difference)| difference));
            if !differences.is_empty() {
                println!("\n=== {}, {}: {heading}", site.name, side.name);
                report::print(&differences, &comparison.descriptions);
            }
        }
    }
    found.len()
}

/// Whether another run differs in the same step and place. Its text may be different, because a
/// fault can show a value that is not masked and changes with each run.
fn recurs(difference: &Difference, other_run: &[(&str, Difference)]) -> bool {
    let key = &difference.key;
    other_run.iter().any(|(_, other)| other.key.step == key.step && other.key.place == key.place)
}

fn describe(site: &Site, work: &[Step]) -> Vec<String> {
    work.iter().map(|step| format!("site: {}\n{}", site.name, step.description())).collect()
}

impl Comparison<'_> {
    /// Returns the differences that are not intended, each with the first side that has it.
    fn run(&self) -> Vec<(&'static str, Difference)> {
        let transcripts = self.run_sides();
        self.keep(&transcripts);
        self.check_activity(&transcripts[0]);
        let mut found = Vec::new();
        for (side, transcript) in self.sides.iter().zip(&transcripts).skip(1) {
            let mut differences = differences::between(&transcripts[0], transcript);
            let all = differences.len();
            let is_own_policy = side.policy != self.sides[0].policy;
            differences
                .retain(|one| !self.intended.covers(one, self.causes(one.key.step), is_own_policy));
            let others = differences.len();
            println!("{}, {}: {all} differences, {others} not intended", self.site.name, side.name);
            differences.retain(|one| !found.iter().any(|(_, known)| known == one));
            found.extend(differences.into_iter().map(|one| (side.name, one)));
        }
        found
    }

    /// The runs mostly wait, so they run side by side.
    fn run_sides(&self) -> Vec<Transcript> {
        thread::scope(|scope| {
            let mut runs = Vec::new();
            for side in &self.sides {
                runs.push(scope.spawn(|| run(side.release, side.policy, &self.world, &self.work)));
            }
            runs.into_iter().map(|run| run.join().expect("a run has failed")).collect()
        })
    }

    /// Returns the descriptions of the steps that may have caused an observation. A look also gets
    /// all that names no message, which any step since the queue was last emptied may have caused.
    fn causes(&self, step: usize) -> &[String] {
        if !matches!(self.work[step], Step::Look(_) | Step::Retry(_)) {
            return &self.descriptions[step..=step];
        }
        let first = self.work[..step].iter().rposition(|step| matches!(step, Step::EmptyQueue));
        &self.descriptions[first.unwrap_or(0)..=step]
    }

    /// Otherwise the sides might agree only because nothing works.
    fn check_activity(&self, transcript: &Transcript) {
        let name = &self.site.name;
        let sent = self.work.iter().filter(|step| matches!(step, Step::Send(_))).count();
        let delivered = transcript.count(Place::Fate, "delivered to");
        let waiting = transcript.count(Place::Fate, "waits for");
        println!("{name}: {sent} messages, {delivered} led to a delivery, {waiting} waited");
        assert!(delivered >= sent / 10, "expected the release to deliver a tenth of the messages");
    }

    /// Writes the work and the transcripts into files.
    fn keep(&self, transcripts: &[Transcript]) {
        let name = &self.site.name;
        let all = Path::new(env!("CARGO_TARGET_TMPDIR")).join("comparison");
        let folder = all.join(&self.sides[0].release.name).join(name);
        drop(fs::remove_dir_all(&folder));
        fs::create_dir_all(&folder).unwrap();
        let steps = self.descriptions.iter().enumerate();
        let steps = steps.map(|(step, text)| format!("=== step {step}\n{text}\n"));
        fs::write(folder.join("work.txt"), String::from_iter(steps)).unwrap();
        for (side, transcript) in self.sides.iter().zip(transcripts) {
            fs::write(folder.join(format!("{}.txt", side.name)), transcript.text()).unwrap();
        }
        println!("\n{name}: the work and the transcripts are in {}", folder.display());
    }
}
