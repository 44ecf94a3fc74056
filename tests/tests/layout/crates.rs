//! Checks the dependencies of the crates against their table in `docs/internals/architecture.md`.

use std::{collections::BTreeSet, path::Path, process::Command};

use super::CRATES;

const ARCHITECTURE: &str = include_str!("../../../docs/internals/architecture.md");

/// Returns the folders in the first column of the table of crates.
fn documented_order() -> Vec<&'static str> {
    ARCHITECTURE
        .lines()
        .skip_while(|line| *line != "## Crates")
        .skip_while(|line| !line.starts_with('|'))
        .map_while(|line| line.split('|').nth(1))
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .collect()
}

/// Returns the name of the crate in a folder, followed by all that it needs when it is built alone.
fn dependency_tree(folder: &str) -> Vec<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--edges", "normal,build", "--prefix", "none"])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(folder))
        .output()
        .unwrap_or_else(|error| panic!("cannot run cargo in {folder}: {error}"));
    assert!(output.status.success(), "{folder}: {}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8_lossy(&output.stdout);
    tree.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
}

#[test]
fn crates_use_only_earlier_ones_and_pure_ones_use_neither_raft_nor_grpc() {
    let order = documented_order();
    for folder in CRATES {
        assert!(order.contains(&folder), "{folder} is missing from the table of crates");
    }
    let mut earlier = BTreeSet::new();
    for folder in order {
        let tree = dependency_tree(folder);
        earlier.insert(tree[0].clone());
        let is_pure = !earlier.contains("ppsw-spool");
        for name in &tree {
            let is_later = name.starts_with("ppsw-") && !earlier.contains(name);
            assert!(!is_later, "{folder} depends on {name}, which is not above it in the table");
            let is_heavy = name == "openraft" || name == "tonic";
            assert!(!(is_pure && is_heavy), "{folder} is above spool, but depends on {name}");
        }
    }
}

/// Returns each crate that the tests of the selected packages need, with its features.
fn crates_for_tests(selection: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--prefix", "none", "--format", "{p} with {f}"])
        // The tree does not tell a library for macros from the same library for programs.
        .args(["--edges", "normal,dev,no-proc-macro"])
        .args(selection)
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
        .output()
        .unwrap_or_else(|error| panic!("cannot run cargo: {error}"));
    assert!(output.status.success(), "{selection:?}: {}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8_lossy(&output.stdout);
    let lines = tree.lines().filter(|line| !line.is_empty());
    lines.map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn tests_of_one_crate_reuse_the_libraries_of_the_workspace() {
    let shared = crates_for_tests(&[]);
    for folder in CRATES {
        let name = &dependency_tree(folder)[0];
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
