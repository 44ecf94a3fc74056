//! Runs `ppswctl` with output that cannot be written.

use std::{fs, io, process::Command};

use ppsw_tests::process::program;

use super::stage::said;

fn ppswctl(arguments: &[&str]) -> Command {
    let mut command = Command::new(program("ppswctl"));
    command.args(arguments);
    command
}

/// Returns a pipe whose reader has gone, as `head` does.
fn closed_pipe() -> io::PipeWriter {
    io::pipe().unwrap().1
}

#[test]
fn closed_pipes_cause_no_panic() {
    let dir = tempfile::tempdir().unwrap();
    for (policy, code) in [("// Empty.\n", 0), ("nonsense\n", 1)] {
        fs::write(dir.path().join("policy.kdl"), policy).unwrap();
        let mut check = ppswctl(&["policy", "check", dir.path().to_str().unwrap()]);
        assert_eq!(check.stderr(closed_pipe()).output().unwrap().status.code(), Some(code));
        assert_eq!(check.stdout(closed_pipe()).output().unwrap().status.code(), Some(code));
    }
}

#[test]
fn full_disk_is_a_failure() {
    let full = fs::File::options().write(true).open("/dev/full").unwrap();
    let output = ppswctl(&["completions", "bash"]).stdout(full).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(said(&output).contains("cannot write the output"), "{output:?}");
}
