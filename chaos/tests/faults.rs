//! Tests the harness itself: it must report a violation for each deliberate bug. `sim.rs` shows that it reports none
//! without one.

#![cfg(debug_assertions)]
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use std::process::Command;

use ppsw_smtp_kit::program;

/// Number of seeds in which a bug must be found.
const SEEDS: &str = "40";

/// Runs seeds with a bug until one fails. Returns the violations.
///
/// `likely` is the seed that found the bug when the test was last changed, and saves minutes of searching. Changes to the spool
/// change what a seed does, so the search remains.
fn found(fault: &str, likely: u64) -> String {
    found_with(&[], fault, likely)
}

/// Like [`found`], with flags that choose the kind of simulation.
fn found_with(flags: &[&str], fault: &str, likely: u64) -> String {
    let run = |seeds: &[&str]| {
        Command::new(program("ppsw-chaos"))
            .args(["sim", "--until-failure", "--fault", fault])
            .args(flags)
            .args(seeds)
            .output()
            .unwrap()
    };
    let mut output = run(&["--seed", &likely.to_string()]);
    if output.status.success() {
        println!("Seed {likely} no longer finds {fault}. Give the test the seed that fails below.");
        output = run(&["--seeds", SEEDS]);
    }
    let text = String::from_utf8(output.stdout).unwrap();
    println!("{text}");
    assert_eq!(output.status.code(), Some(1), "{fault} was not found");
    let violations: Vec<&str> = text.lines().filter(|line| line.contains("VIOLATION")).collect();
    assert!(!violations.is_empty(), "{fault}: exit code 1, and no violation");
    violations.join("\n")
}

#[test]
fn acknowledgement_before_the_commit_is_found() {
    assert!(found("ack-before-commit", 2).contains("lost"));
}

#[test]
fn skipped_sync_is_found() {
    found("skip-sync", 2);
}

#[test]
fn majority_of_one_voter_is_found() {
    found("one-voter-majority", 2);
}

#[test]
fn delivery_without_the_lease_is_found() {
    // Either a final dot while another node leads, or a second one after that leader has recorded
    // the outcome.
    let violations = found("deliver-without-lease", 9);
    let known = ["fencing: ", "whose outcome was recorded"];
    assert!(known.iter().any(|kind| violations.contains(kind)), "{violations}");
}

#[test]
fn dropped_outcome_is_found() {
    assert!(found("drop-outcome", 2).contains("whose outcome was recorded"));
}

#[test]
fn log_trimmed_one_entry_too_far_is_found() {
    found("truncate-early", 2);
}

#[test]
fn post_that_is_lost_with_its_refused_copy_is_found() {
    let violations = found("ignore-refusal", 34);
    // Recipients from 100 on are behind a list.
    let behind_a_list = |line: &str| {
        let item = line.split_once("lost: ")?.1.split(' ').next()?;
        item.split_once('.')?.1.parse::<u16>().ok().filter(|recipient| *recipient >= 100)
    };
    assert!(violations.lines().any(|line| behind_a_list(line).is_some()), "{violations}");
}

#[test]
fn skipping_an_entry_that_others_have_purged_is_found() {
    // The node believes that the entry is lost, and either skips it or gives up its whole log.
    let violations = found_with(&["--damage"], "skip-purged", 2);
    let known = ["has skipped entry", "no node has entry"];
    assert!(known.iter().any(|kind| violations.contains(kind)), "{violations}");
}
