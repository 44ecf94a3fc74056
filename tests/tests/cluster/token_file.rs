//! `ppswd join` takes its token from a file, or from standard input.

use std::{
    fs::{self, File},
    process::{Command, Stdio},
};

use ppsw_tests::{cluster::Cluster, process::program};

/// Runs `join` for another machine, and returns its exit code and its output.
fn join(cluster: &Cluster, place: u64, arguments: &[&str], input: Stdio) -> (Option<i32>, String) {
    let mut command = Command::new(program("ppswd"));
    command.args(["join", "--config"]).arg(cluster.machine(place)).args(arguments);
    let output = command.current_dir(cluster.dir()).stdin(input).output().unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn machines_join_with_a_token_that_is_no_argument() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let (_, token) = cluster.ctl(&["token", "create"]);
    let file = cluster.dir().join("token");
    fs::write(&file, format!("\u{feff}{}\r\n", token.trim())).unwrap();

    for (arguments, code, expected) in [
        (&[][..], 2, "--token"),
        (&["--token", "x", "--token-file", "token"], 2, "cannot be used with"),
        (&["--token-file", "missing"], 1, "missing: No such file"),
        (&["--token-file", "-"], 1, "standard input: expected a join token, found nothing"),
        (&["--token-file", "token"], 0, "joined the cluster as node 2"),
    ] {
        let (found, text) = join(&cluster, 2, arguments, Stdio::null());
        assert!(found == Some(code) && text.contains(expected), "{arguments:?}: {found:?} {text}");
    }
    let (_, text) = join(&cluster, 3, &["--token-file", "-"], File::open(file).unwrap().into());
    assert!(text.contains("joined the cluster as node 3"), "{text}");
}
