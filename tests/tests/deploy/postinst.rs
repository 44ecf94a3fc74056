//! Tests when the installation script enables the runner. Its paths lead into a temporary directory,
//! and functions stand in for the programs that would change the machine.

use std::{fs, process::Command};

use tempfile::TempDir;

use crate::{said, text};

/// The node has a pipe, its runner is disabled, and the units in `ACTIVE` are running.
const PROGRAMS: &str = r#"
getent() { :; }
runuser() { echo pipe; }
install() { case $1 in -D) command install "$@" ;; esac; }
systemctl() {
    case $1 in
        is-enabled) echo disabled ;;
        --quiet) echo "$ACTIVE" | grep -qF "$3" ;;
        *) echo "systemctl $*" ;;
    esac
}
"#;

const BOTH: &str = "ppswd.service ppswd-runner.socket";

struct Machine(TempDir);

impl Machine {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for folder in ["etc/ppswd", "run/systemd/system", "var/lib/ppswd/identity"] {
            fs::create_dir_all(dir.path().join(folder)).unwrap();
        }
        fs::write(dir.path().join("etc/ppswd/ppswd.toml"), "").unwrap();
        Self(dir)
    }

    /// Runs the script, and returns whether it has enabled the runner.
    fn enables(&self, earlier_version: &str, active: &str) -> bool {
        let mut script = text("deploy/debian/postinst");
        for folder in ["/etc/", "/run/", "/var/"] {
            script = script.replace(folder, &format!(".{folder}"));
        }
        let mut shell = Command::new("sh");
        shell.args([
            "-c",
            &format!("{PROGRAMS}{script}"),
            "postinst",
            "configure",
            earlier_version,
        ]);
        let output = shell.current_dir(&self.0).env("ACTIVE", active).output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
        said(&output).contains("systemctl enable ppswd-runner.socket")
    }
}

#[test]
fn tarball_enables_the_runner_only_once() {
    for active in [BOTH, ""] {
        let machine = Machine::new();
        assert!(machine.enables("", active));
        assert!(!machine.enables("", active));
    }
}

#[test]
fn tarball_leaves_a_node_without_a_runner_as_it_is() {
    assert!(!Machine::new().enables("", "ppswd.service"));
}

#[test]
fn package_enables_the_runner_only_after_a_release_that_always_had_one() {
    let machine = Machine::new();
    assert!(!machine.enables("0.6.0-1", BOTH));
    assert!(machine.enables("0.5.0-1", BOTH));
}
