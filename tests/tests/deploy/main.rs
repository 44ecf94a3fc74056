//! Tests the files in `deploy/` and the pages about them. Real balancers, routers and Prometheus
//! read the files, metric names are compared with a scrape, and the files are used with a real
//! cluster.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod anycast;
mod balancers;
mod container;
mod container_life;
mod container_settings;
mod dashboard;
mod kubernetes;
mod mailboxes;
mod microsoft365;
mod monitoring;
mod package;
mod podman;
mod postinst;
mod preset;
mod service;

use std::{
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

fn text(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Runs a program in the root directory of the repository.
fn run(program: &str, arguments: &[&str]) -> Output {
    Command::new(program)
        .args(arguments)
        .current_dir(root())
        .stdin(Stdio::null())
        .output()
        .unwrap_or_else(|error| panic!("{program}: {error}; tests/run installs it"))
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&[output.stdout.as_slice(), &output.stderr].concat()).into_owned()
}

/// Runs a program that must succeed.
fn good(program: &str, arguments: &[&str]) -> String {
    let output = run(program, arguments);
    assert!(output.status.success(), "{program} {arguments:?}: {}", said(&output));
    said(&output)
}

/// Parses all documents in YAML files.
fn yaml(files: &[&str]) -> Vec<serde_json::Value> {
    let parse = "import json, sys, yaml\n\
                 print(json.dumps([o for f in sys.argv[1:] for o in yaml.safe_load_all(open(f))]))";
    serde_json::from_str(&good("/usr/bin/python3", &[&["-c", parse], files].concat())).unwrap()
}
