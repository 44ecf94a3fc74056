//! Runs every verb of `ppswctl` on a real cluster. Checks its output for people and scripts, and
//! its errors. The tests fail if a verb has no case in `verbs/cases.rs` or no line in
//! `verbs/trials.rs`. Other tests check single verbs in depth.

mod applications;
mod balancer;
mod cases;
mod certificates;
mod credentials;
mod nodes;
mod output;
mod people;
mod queue;
mod rehearsal;
mod released;
mod stage;
mod tables;
mod trials;
mod upgrade;
mod watching;

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use ppsw_tests::{
    cluster::{Cluster, PATIENCE, UNKNOWN},
    patient, wait_for,
};
use stage::{Form, Stage, said, verbs};
use trials::{Alone, May, TRIALS, Trial};

/// Verbs without JSON output, with the reason.
const WITHOUT_JSON: [(&str, &str); 2] = [
    ("completions", "a script for a shell"),
    ("queue-cat", "bytes of a message, in no character set"),
];

/// Maximum time until a verb that cannot succeed fails: the deadline of a command, and the time
/// before it.
const FAILS_WITHIN: Duration = Duration::from_secs(25);

#[test]
fn verbs_have_output_for_people_and_scripts() {
    let mut stage = Stage::new(Cluster::start());
    let cased: BTreeSet<String> = cases::CASES.iter().map(|(verb, _)| (*verb).to_owned()).collect();
    assert_eq!(cased, stage.verbs, "each verb of ppswctl needs its case in verbs/cases.rs");
    for (verb, case) in cases::CASES {
        let begun = Instant::now();
        case(&mut stage);
        println!("{verb}: {:.1} s", begun.elapsed().as_secs_f64());
    }
    for verb in &stage.verbs {
        assert!(stage.was_called(verb, Form::Human), "{verb}: no call with output for people");
        let json = !WITHOUT_JSON.iter().any(|(without, _)| without == verb);
        assert!(!json || stage.was_called(verb, Form::Json), "{verb}: no call with --json");
    }
    released::nothing_has_disappeared(&stage);
}

#[test]
fn verbs_fail_with_a_reason() {
    let mut stage = Stage::new(Cluster::start());
    let tried: BTreeSet<String> = TRIALS.iter().map(Trial::name).collect();
    assert_eq!(tried, stage.verbs, "each verb of ppswctl needs its line in verbs/trials.rs");
    trials::prepare(&mut stage);
    viewers_look_only(&stage);
    // The trial of `import` runs again, and needs an empty directory.
    std::fs::remove_dir_all(stage.path("gateway")).unwrap();
    wrong_nodes_are_told(&stage);
    credentials::bad_ones_are_told(&stage);
    without_a_majority(&mut stage);
}

/// A viewer may use exactly the verbs that docs/security.md lists.
fn viewers_look_only(stage: &Stage) {
    let status = || {
        let mut status = stage.cluster.ctl_json(&["status"]);
        // This is measured, so it changes by itself.
        let nodes = status["nodes"].as_array_mut().unwrap().iter_mut();
        nodes.for_each(|node| drop(node["clock_offset_seconds"].take()));
        status
    };
    let before = status();
    let documented = stage::documented_for("viewer");
    let for_operators = stage::documented_for("operator");
    for trial in TRIALS {
        let (name, arguments) = (trial.name(), trial.arguments(stage));
        let output = stage.run(&[&["--viewer"], &*refs(&arguments)].concat());
        let (code, text) = (output.status.code(), said(&output));
        match trial.may {
            May::Operator | May::Administrator => {
                // A viewer is refused before the node reads which queue verb it is.
                let is_for_operators = trial.may == May::Operator || name == "queue-redirect";
                let role = if is_for_operators { "operator or admin" } else { "admin" };
                let clear =
                    text.contains(&format!("` needs {role} credentials; these are a viewer's"));
                assert!(code == Some(1) && clear, "{name} as a viewer: {code:?} {text}");
            }
            // The domain has no records, which the verb reports with its exit code.
            May::Viewer if name == "dns-check" => {
                assert!(code == Some(1) && text.contains("the DNS has"), "{name}: {text}");
            }
            // A node's own address leads to no other node.
            May::Viewer if name == "balancer-test" => {
                assert!(code == Some(1) && text.contains("did not reach"), "{name}: {text}");
            }
            May::Viewer | May::Anybody => assert_eq!(code, Some(0), "{name} as a viewer: {text}"),
        }
        let told = documented.contains(&name);
        assert_eq!(trial.may == May::Viewer, told, "docs/security.md: {name} for viewers");
        let told = for_operators.contains(&name);
        assert_eq!(trial.may == May::Operator, told, "docs/security.md: {name} for operators");
    }
    let suppress = ["application", "suppressions", "shop", "--add", "a@example.org"];
    let refusal = said(&stage.run(&[&["--viewer"], &suppress[..]].concat()));
    assert!(refusal.contains("needs operator or admin credentials"), "{refusal}");
    let after = status();
    assert_eq!(after["nodes"], before["nodes"], "a viewer has changed something");
    assert_eq!(after["placement"], before["placement"]);
}

fn wrong_nodes_are_told(stage: &Stage) {
    for arguments in [
        &["drain", "9"][..],
        &["drain", "nosuch"],
        &["undrain", "9"],
        &["node", "remove", "9", "--reason", "x"],
        &["rolling-restart", "--exec", "true", "--nodes", "2,9"],
        &["queue", "list", "--node", "nosuch"],
        &["queue", "summary", "--node", "9"],
        &["queue", "hold", "--node", "9"],
        &["queue", "drop", "--node", "node-9", "--reason", "x"],
    ] {
        let output = stage.run(arguments);
        let (code, text) = (output.status.code(), said(&output));
        let clear =
            text.contains("no node \"") && text.contains("there are node 1, node 2, node 3");
        assert!(code == Some(1) && clear, "{arguments:?}: {code:?} {text}");
        stage.failure(1, arguments, "no node \"");
    }
}

/// Two of three nodes are down. Verbs that only read must show the remaining information. Verbs
/// that change something must fail in time, with the documented exit code.
fn without_a_majority(stage: &mut Stage) {
    for id in [2, 3] {
        stage.cluster.kill(id);
    }
    // The control group and three partitions.
    wait_for("node 1 to have no majority", PATIENCE, || {
        (stage.cluster.figure(1, "ppsw_raft_leaderless", "") == Some(4.0)).then_some(())
    });
    let stage = &*stage;
    std::thread::scope(|scope| {
        // Run them in parallel, because most wait for the same timeout of 10 s.
        let start = |trial| {
            // All at once, they can starve the node for longer than a connection waits for its ping.
            std::thread::sleep(patient(Duration::from_millis(100)));
            scope.spawn(move || alone(stage, trial))
        };
        let running: Vec<_> = TRIALS.iter().map(start).collect();
        let wrong: Vec<String> =
            running.into_iter().filter_map(|one| one.join().unwrap().err()).collect();
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    });
    // Some verbs reported that their change may still be made, so the state of the cluster is not
    // checked here.
}

fn alone(stage: &Stage, trial: &Trial) -> Result<(), String> {
    let (name, arguments) = (trial.name(), trial.arguments(stage));
    let begun = Instant::now();
    let output = stage.run(&refs(&arguments));
    let (took, code, text) = (begun.elapsed(), output.status.code(), said(&output));
    println!("{name}: {:.1} s, {code:?}: {}", took.as_secs_f64(), text.trim());
    let good = match trial.alone {
        Alone::Shows(expected) => code == Some(0) && text.contains(expected),
        Alone::Partly(expected) => {
            let unknown = "partition 3 has no majority: nodes 2, 3 are down";
            code == Some(UNKNOWN) && text.contains(expected) && text.contains(unknown)
        }
        Alone::Fails(wanted, expected) => code == Some(wanted) && text.contains(expected),
    };
    stage::assert_readable(&text);
    if good && took < patient(FAILS_WITHIN) {
        return Ok(());
    }
    Err(format!(
        "{name} without a majority: {code:?} after {took:?}, expected {:?}: {text}",
        trial.alone
    ))
}

fn refs(words: &[String]) -> Vec<&str> {
    words.iter().map(String::as_str).collect()
}

/// Tests how verbs are found, so that a verb without a case cannot go unnoticed.
#[test]
fn verbs_are_found_in_the_program() {
    let verbs = verbs();
    for verb in ["status", "queue-hold", "rolling-restart", "domains-fetch", "node-remove"] {
        assert!(verbs.contains(verb), "{verb}: {verbs:?}");
    }
    for verb in ["queue", "domains", "help"] {
        assert!(!verbs.contains(verb), "{verb} does nothing by itself");
    }
}
