//! A short run of the harness with real processes. The long one is `ppsw-chaos real --rounds 50`.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

use std::process::{Command, Output, Stdio};

use ppsw_smtp_kit::program;

/// Runs the harness with the programs beside it, and checks that it removes its namespaces.
fn chaos(arguments: &[&str]) -> (Output, String) {
    let child = Command::new(program("ppsw-chaos"))
        .arg("real")
        .args(arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // Other runs may have namespaces at the same time.
    let own = format!("ppsw-chaos-{}-", child.id());
    let output = child.wait_with_output().unwrap();
    let text = [output.stdout.as_slice(), &output.stderr].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    println!("{text}");
    let left = Command::new("ip").args(["netns", "list"]).output().unwrap();
    let left = String::from_utf8_lossy(&left.stdout);
    assert!(!left.contains(&own), "namespaces are left: {left}");
    (output, text)
}

#[test]
#[ignore = "needs root and iproute2"]
fn three_rounds_lose_nothing() {
    let (output, text) = chaos(&["--rounds", "3", "--seed", "1"]);
    assert!(output.status.success(), "{text}");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert_eq!(printed.lines().last(), Some("3 passed, 0 failed"), "{text}");
}

#[test]
#[ignore = "needs root and iproute2"]
fn damaged_disk_is_repaired_without_an_operator() {
    let (output, text) = chaos(&["--damage", "--rounds", "2", "--seed", "1"]);
    assert!(output.status.success() && text.contains("2 passed, 0 failed"), "{text}");
}

#[test]
#[ignore = "needs root and iproute2"]
fn error_names_missing_programs() {
    let (output, text) = chaos(&["--rounds", "1", "--program", "/nonexistent"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(text.contains("/nonexistent/ppswd"), "{text}");
}
