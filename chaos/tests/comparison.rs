//! Self-healing never does worse than doing nothing, and the comparison notices if a rule is broken.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::process::Command;

use ppsw_smtp_kit::program;

/// Returns whether the comparison has held, and its violations and summary.
fn compare(words: &[&str], broken_rule: &str) -> (bool, String) {
    let mut command = Command::new(program("ppsw-chaos"));
    let output = command.args(words).env("PPSW_BROKEN_RULE", broken_rule).output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with('│')).collect();
    (output.status.success(), lines.join("\n"))
}

#[test]
fn healing_helps_and_never_harms_in_500_simulated_schedules() {
    let (holds, text) = compare(&["compare"], "");
    assert!(holds && text.ends_with("500 passed, 0 failed"), "{text}");
    let line = text.lines().find(|line| line.contains("arrived with healing")).unwrap();
    let counts: Vec<u64> = line.split(' ').filter_map(|word| word.parse().ok()).collect();
    assert!(counts[0] > counts[1], "{line}");
}

#[test]
#[cfg(debug_assertions)]
fn comparison_fails_without_either_of_the_first_two_rules() {
    for (rule, violation) in [
        ("difference", "was wrongly blamed: connect"),
        ("difference", "Arrived(Wrong) with healing"),
        ("borrowed-path", "Failed with healing, but Arrived(Strict) without"),
    ] {
        let (holds, text) = compare(&["compare", "--schedules", "100"], rule);
        assert!(!holds && text.contains(violation), "{rule}: {text}");
    }
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn healing_never_harms_a_real_cluster() {
    let (holds, text) = compare(&["real", "--compare", "1", "--seed", "8"], "");
    assert!(holds, "{text}");
}
