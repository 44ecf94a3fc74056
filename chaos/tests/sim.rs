//! Tests the simulated harness: a short run passes, and a seed always gives the same run.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::panic,
    reason = "helpers of tests, and a test that reads its own program"
)]

use std::process::{Command, Output};

use ppsw_smtp_kit::program;

/// Runs `ppsw-chaos sim`.
fn sim(args: &[&str]) -> Output {
    Command::new(program("ppsw-chaos")).arg("sim").args(args).output().unwrap()
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

#[test]
fn short_run_violates_nothing() {
    // Debug builds are ten times slower, so they run fewer seeds.
    let seeds = if cfg!(debug_assertions) { "2" } else { "20" };
    let output = sim(&["--seeds", seeds]);
    let text = stdout(&output);
    println!("{text}");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(text.lines().last(), Some(format!("{seeds} passed, 0 failed").as_str()));
}

#[test]
fn messages_of_the_last_disk_are_delivered_once() {
    // `--seeds 100` is the long run.
    let seeds = if cfg!(debug_assertions) { "10" } else { "100" };
    let output = sim(&["--salvage", "--seeds", seeds]);
    let text = stdout(&output);
    println!("{text}");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(text.lines().last(), Some(format!("{seeds} passed, 0 failed").as_str()));
}

#[test]
fn one_damaged_disk_changes_nothing() {
    // These have each combination of faults.
    let output = sim(&["--damage", "--seeds", "24"]);
    let text = stdout(&output);
    assert_eq!(text.lines().last(), Some("24 passed, 0 failed"), "{text}");
}

#[test]
fn seed_determines_the_run() {
    let trace = |seed| {
        let text = stdout(&sim(&["--seed", seed]));
        let found = text.lines().find_map(|line| line.strip_prefix("trace ").map(str::to_owned));
        found.unwrap_or_else(|| panic!("no trace in:\n{text}"))
    };
    let first = trace("7");
    assert_eq!(first, trace("7"));
    assert_ne!(first, trace("8"));
}
