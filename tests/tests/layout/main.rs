//! Checks the layers of `docs/internals/architecture.md`, and the few rules that the compiler cannot.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod sources;

use std::{collections::BTreeSet, process::Command};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

const CHAIN_MAX: usize = 10;

/// The beginnings of folders, each with the only folders of ours that it may depend on.
const LAYERS: [(&str, &[&str]); 6] = [
    ("/node/rules/", &["/proto/", "/node/rules/"]),
    ("/spool/", &["/proto/", "/node/rules/mail/"]),
    ("/control/ctl/", &["/proto/", "/spool/", "/control/", "/node/"]),
    ("/control/", &["/proto/", "/spool/", "/control/", "/node/rules/mail/"]),
    (
        "/node/mail-path/",
        &[
            "/proto/",
            "/spool/",
            "/control/interface/",
            "/control/healing/",
            "/node/rules/",
            "/node/mail-path/",
        ],
    ),
    (
        "/node/services/",
        &["/proto/", "/spool/", "/control/", "/node/rules/", "/node/mail-path/", "/node/services/"],
    ),
];

/// Runs `cargo tree`, and returns its lines.
fn tree(arguments: &[&str]) -> Vec<String> {
    let mut command = Command::new(env!("CARGO"));
    let output = command.args(["tree", "--frozen"]).args(arguments).current_dir(ROOT).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8_lossy(&output.stdout);
    let lines = text.lines().filter(|line| !line.is_empty());
    lines.map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

/// One of our crates.
struct Crate {
    name: String,
    /// Its folder below the root, with a slash at both ends.
    folder: String,
    /// The names of the crates that it uses outside its tests.
    uses: Vec<String>,
}

fn crates() -> Vec<Crate> {
    let root = std::fs::canonicalize(ROOT).unwrap();
    let mut crates: Vec<Crate> = Vec::new();
    // Each line is such as `1ppsw-base v0.7.0 (/path/proto/base)`.
    for line in tree(&["--edges", "normal", "--depth", "1", "--prefix", "depth", "--no-dedupe"]) {
        let name = line[1..].split(' ').next().unwrap().to_owned();
        if line.starts_with('0') {
            let folder = line.split_once(root.to_str().unwrap()).unwrap().1.replace(')', "/");
            crates.push(Crate { name, folder, uses: Vec::new() });
        } else {
            crates.last_mut().unwrap().uses.push(name);
        }
    }
    crates
}

fn used_by<'a>(user: &'a Crate, all: &'a [Crate]) -> impl Iterator<Item = &'a Crate> {
    all.iter().filter(|it| user.uses.contains(&it.name))
}

#[test]
fn each_layer_uses_only_what_it_may_know() {
    let all = crates();
    for user in &all {
        let layer = LAYERS.iter().find(|(folder, _)| user.folder.starts_with(folder));
        for used in used_by(user, &all) {
            let is_allowed = match layer {
                Some((_, allowed)) => allowed.iter().any(|it| used.folder.starts_with(it)),
                None => is_test(user) || !is_test(used),
            };
            assert!(is_allowed, "{} must not depend on {}", user.folder, used.folder);
        }
    }
}

fn is_test(it: &Crate) -> bool {
    it.folder.starts_with("/tests/") || it.folder.starts_with("/chaos/")
}

#[test]
fn rules_need_neither_raft_nor_grpc() {
    for rules in crates().iter().filter(|it| it.folder.starts_with("/node/rules/")) {
        for line in tree(&["--package", &rules.name, "--edges", "normal", "--prefix", "none"]) {
            let is_heavy = ["tonic ", "openraft "].iter().any(|it| line.starts_with(it));
            assert!(!is_heavy, "{} depends on {line}", rules.folder);
        }
    }
}

#[test]
fn chains_of_crates_are_short() {
    fn longest_chain<'a>(first: &'a Crate, all: &'a [Crate]) -> Vec<&'a str> {
        let rest = used_by(first, all).map(|next| longest_chain(next, all)).max_by_key(Vec::len);
        [vec![first.name.as_str()], rest.unwrap_or_default()].concat()
    }
    let all = crates();
    for first in &all {
        let chain = longest_chain(first, &all);
        assert!(chain.len() <= CHAIN_MAX, "expected at most {CHAIN_MAX} crates, found {chain:?}");
    }
}

/// Returns each crate that the tests of the selected packages need, with its features.
fn crates_for_tests(selection: &[&str]) -> BTreeSet<String> {
    // The tree does not tell a library for macros from the same library for programs.
    let options =
        ["--prefix", "none", "--format", "{p} with {f}", "--edges", "normal,dev,no-proc-macro"];
    tree(&[&options, selection].concat()).into_iter().collect()
}

#[test]
fn tests_of_one_crate_reuse_the_libraries_of_the_workspace() {
    let shared = crates_for_tests(&[]);
    for Crate { name, folder, .. } in &crates() {
        let alone = crates_for_tests(&["--package", name]);
        let itself = format!("{name} ");
        let different =
            Vec::from_iter(alone.difference(&shared).filter(|it| !it.starts_with(&itself)));
        assert!(
            different.is_empty(),
            "`cargo test -p {name}` would compile these again: {different:#?}\nAdd the libraries and features that other crates \
             use to tests/features/Cargo.toml, or those of our own crates to the dev-dependencies of {folder}"
        );
    }
}
