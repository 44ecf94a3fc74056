//! Tests the systemd unit, the drain when the service stops, and the files of the package.

use std::{
    os::unix::fs::PermissionsExt,
    process::Command,
    time::{Duration, Instant},
};

use ppsw_tests::{
    cluster::{Cluster, PATIENCE},
    process::{Guard, program},
    wait_for,
};
use regex::Regex;

use super::{good, root, run, said, text};

/// Maximum exposure level of the service, according to `systemd-analyze security`.
const EXPOSURE_MAX: f64 = 2.0;

#[test]
fn packaged_settings_are_valid_and_current() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("config");
    std::fs::create_dir(&config).unwrap();
    std::fs::copy(root().join("deploy/debian/policy.kdl"), config.join("policy.kdl")).unwrap();
    let settings = text("deploy/debian/ppswd.toml")
        .replace("/etc/ppswd/config", &config.display().to_string());
    let path = dir.path().join("ppswd.toml");
    std::fs::write(&path, settings).unwrap();
    let ppswd = program("ppswd").display().to_string();
    good(&ppswd, &["check", "--config", &path.display().to_string()]);
    let told = good(&ppswd, &["config"]);
    assert_eq!(
        told,
        text("deploy/debian/ppswd.toml"),
        "deploy/debian/ppswd.toml is to be what `ppswd config` prints: write it again"
    );
}

#[test]
fn packaged_files_exist() {
    let manifest = text("node/Cargo.toml");
    let Some((_, package)) = manifest.split_once("[package.metadata.deb]") else {
        panic!("node/Cargo.toml has no [package.metadata.deb]")
    };
    let source = Regex::new(r#"(?m)^    \["\.\./([^"]+)"#).unwrap();
    let sources: Vec<_> = source.captures_iter(package).map(|found| found[1].to_owned()).collect();
    assert!(sources.len() > 5, "{sources:?}");
    for path in &sources {
        // The shell expands patterns. A link may lead to a place in the package.
        let there = run("sh", &["-c", &format!("ls -d {path}")]).status.success();
        assert!(there, "node/Cargo.toml: {path} does not exist");
    }
    // The package installs scripts where the units expect them.
    for (file, wanted) in [
        ("deploy/systemd/ppswd.service", "/usr/lib/ppswitch/ppswd-drain"),
        ("deploy/anycast/ppsw-anycast.service", "/usr/lib/ppswitch/ppsw-anycast"),
    ] {
        assert!(text(file).contains(wanted), "{file}: {wanted}");
        let name = wanted.rsplit('/').next().unwrap();
        assert!(package.contains(&format!("/{name}\", \"usr/lib/ppswitch/\"")), "{name}");
    }
}

#[test]
#[ignore = "needs systemd"]
fn service_is_hardened_and_knows_the_exit_codes() {
    let answer = good(
        "systemd-analyze",
        &["security", "--offline=yes", "--no-pager", "deploy/systemd/ppswd.service"],
    );
    let level = Regex::new(r"exposure level for ppswd.service: ([0-9.]+)").unwrap();
    let level: f64 = level.captures(&answer).expect(&answer)[1].parse().unwrap();
    println!("exposure level {level}");
    assert!(level < EXPOSURE_MAX, "{answer}");

    let unit = text("deploy/systemd/ppswd.service");
    let never = unit.lines().find_map(|line| line.strip_prefix("RestartPreventExitStatus="));
    let help = said(&run(&program("ppswd").display().to_string(), &["--help"]));
    let codes = help.split_once("Exit codes:").unwrap().1;
    for code in never.unwrap().split(' ') {
        assert!(codes.contains(&format!(" {code} ")), "{code} is no exit code: {codes}");
    }
    for line in ["ExecStartPre=/usr/bin/ppswd check ", "ExecStart=/usr/bin/ppswd run "] {
        assert!(unit.contains(line), "{line}");
    }
}

/// Adds the programs under test to the `PATH` of a script.
pub(crate) fn with_programs(command: &mut Command) -> &mut Command {
    let dir = program("ppswctl").parent().unwrap().display().to_string();
    let path = std::env::var("PATH").unwrap_or_default();
    command.env("PATH", format!("{dir}:{path}"))
}

#[test]
fn service_drains_on_stop_and_undrains_on_start() {
    let mut cluster = Cluster::start();
    let credentials = cluster.dir().join("not-installed");
    let drain = |cluster: &Cluster, verb: &str| {
        let output =
            with_programs(Command::new("sh").arg(root().join("deploy/systemd/ppswd-drain")))
                .arg(verb)
                .env("PPSWD_CONFIG", cluster.node_dir(3).join("ppswd.toml"))
                .env("CREDENTIALS", &credentials)
                .output()
                .unwrap();
        (output.status.code().unwrap(), said(&output))
    };
    let state = |cluster: &Cluster| {
        let status = cluster.ctl_json(&["status"]);
        let nodes = status["nodes"].as_array().unwrap();
        nodes.iter().find(|node| node["id"] == 3).unwrap()["state"].as_str().unwrap().to_owned()
    };
    let mark = cluster.node_dir(3).join("data/drained-by-stop");

    let (code, text) = drain(&cluster, "stop");
    assert_eq!(code, 0, "{text}");
    assert_eq!(state(&cluster), "drained");
    assert!(mark.exists());
    cluster.kill(3);
    cluster.restart(3);
    let (code, text) = drain(&cluster, "start");
    assert_eq!(code, 0, "{text}");
    assert_eq!(state(&cluster), "up");
    assert!(!mark.exists());
    cluster.wait_ready(3);

    // A credential that does not work is no obstacle either way.
    std::fs::create_dir(&credentials).unwrap();
    std::fs::write(credentials.join("key.pem"), "").unwrap();
    for (verb, expected) in [("stop", "drained"), ("start", "up")] {
        let (code, text) = drain(&cluster, verb);
        assert_eq!((code, state(&cluster).as_str()), (0, expected), "{text}");
    }
    std::fs::remove_dir_all(&credentials).unwrap();

    // The service neither starts nor ends a drain by an operator.
    assert_eq!(cluster.ctl(&["drain", "3"]).0, 0);
    for verb in ["stop", "start"] {
        let (code, text) = drain(&cluster, verb);
        assert_eq!(code, 0, "{text}");
        assert_eq!(state(&cluster), "drained");
    }
    // That holds even if the operator's drain has replaced the node's own.
    std::fs::write(&mark, "").unwrap();
    let (code, text) = drain(&cluster, "start");
    assert!(code == 0 && text.contains("only an operator can undrain it"), "{text}");
    assert!(!mark.exists());

    let identity = cluster.node_dir(2).join("data/identity").display().to_string();
    for (command, refusal) in [
        ("drain 1", "only itself"),
        ("undrain 3", "only itself"),
        ("drain 2 --force", "--force needs operator"),
        ("queue list", "these are a node's"),
    ] {
        let mut arguments = vec!["--credentials", identity.as_str()];
        arguments.extend(command.split(' '));
        let text = said(&cluster.run_ctl(&arguments));
        assert!(text.contains(refusal), "{command}: {text}");
    }
    assert_eq!(state(&cluster), "drained");
}

/// Returns the number after a text in a file.
fn number(file: &str, before: &str) -> u64 {
    let text = text(file);
    let after = text.split_once(before).unwrap_or_else(|| panic!("{file}: no {before}")).1;
    let digits = after.find(|c: char| !c.is_ascii_digit()).unwrap();
    after[..digits].parse().unwrap()
}

#[test]
fn scripts_end_before_their_caller_times_out() {
    const DRAIN: &str = "deploy/systemd/ppswd-drain";
    const UNIT: &str = "deploy/systemd/ppswd.service";
    const PODS: &str = "deploy/kubernetes/30-nodes.yaml";
    let start = number(DRAIN, "START_LIMIT:-");
    // The unit gives the time in minutes.
    let systemd = number(UNIT, "TimeoutStartSec=") * 60;
    assert!(start * 2 < systemd, "ExecStartPost takes {start} s, systemd waits for {systemd} s");
    // The drain itself, four `ppswctl` commands with up to 10 s each, and the time after SIGTERM.
    let stop = number(DRAIN, "DRAIN_TIMEOUT:-") + 4 * 10 + 3;
    assert_eq!(number("deploy/kubernetes/20-settings.yaml", "DRAIN_TIMEOUT: ") + 43, stop);
    assert!(stop < number(UNIT, "TimeoutStopSec="));
    assert!(stop < number(PODS, "terminationGracePeriodSeconds: "));
    let probe = text(PODS);
    let probe = probe.split_once("startupProbe:").unwrap().1;
    assert!(probe.contains("periodSeconds: 5\n            failureThreshold: 120\n"), "{probe}");
    // The last attempt may take 30 s longer.
    assert!(
        number("node/programs/setup/src/container/membership.rs", "JOIN_LIMIT_SECONDS: u32 = ")
            + 30
            < 5 * 120
    );
}

#[test]
fn start_without_a_majority_ends_soon_and_undrains_later() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    for name in ["data/identity", "admin", "bin"] {
        std::fs::create_dir_all(at(name)).unwrap();
    }
    for (name, text) in [
        ("ppswd.toml", "data = \"data\"\ncontrol = \"127.0.0.1:1\"\n"),
        ("data/identity/identity.json", "{\n  \"node\": 3\n}\n"),
        ("data/drained-by-stop", ""),
        ("admin/key.pem", ""),
        // Simulates a cluster that has no majority until a file exists.
        ("bin/ppswctl", "#!/bin/sh\n[ -e \"$0.majority\" ] || exit 3\n"),
    ] {
        std::fs::write(at(name), text).unwrap();
    }
    std::fs::set_permissions(at("bin/ppswctl"), PermissionsExt::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", at("bin").display(), std::env::var("PATH").unwrap());
    let begun = Instant::now();
    let mut start = Guard::spawn(
        Command::new("sh")
            .arg(root().join("deploy/systemd/ppswd-drain"))
            .arg("start")
            .env("PATH", path)
            .env("PPSWD_CONFIG", at("ppswd.toml"))
            .env("CREDENTIALS", at("admin"))
            .env("START_LIMIT", "3"),
        &at("said"),
    );
    wait_for("the end of the script", Duration::from_secs(30), || (!start.alive()).then_some(()));
    assert!(begun.elapsed() >= Duration::from_secs(3));
    let said = std::fs::read_to_string(at("said")).unwrap();
    assert!(said.contains("node 3 runs, and is still drained after 3 s"), "{said}");
    assert!(at("data/drained-by-stop").exists());
    std::fs::write(at("bin/ppswctl.majority"), "").unwrap();
    wait_for("the node to be taken back", PATIENCE, || {
        (!at("data/drained-by-stop").exists()).then_some(())
    });
}
