//! Finds the programs under test, and keeps them up to date.
//!
//! For a test, Cargo builds only the programs of the test's own package. Those of other packages
//! would be missing or stale, so the test asks Cargo for them.

#![allow(clippy::expect_used, reason = "a test fails by panicking")]

use std::{
    collections::BTreeSet,
    env,
    path::{Path, PathBuf},
    process::Command,
    sync::Mutex,
};

/// These are always built together, because scripts and tools look for them side by side.
const PRODUCT: [&str; 2] = ["ppswd", "ppswctl"];

/// Returns the path `target/PROFILE/NAME`. The caller is another program in that folder, or a test
/// in `build/PACKAGE/HASH/out` below it. A test builds the program first, unless `PPSW_BUILT` is set.
///
/// # Panics
/// The program does not compile, or is missing.
pub fn program(name: &str) -> PathBuf {
    let mut dir = env::current_exe().expect("the path of this program");
    dir.pop();
    let build = dir.ancestors().nth(3).filter(|it| it.ends_with("build") && dir.ends_with("out"));
    if let Some(profile) = build.and_then(Path::parent) {
        dir = profile.to_owned();
        if env::var_os("PPSW_BUILT").is_none() {
            build_once(&dir, name);
        }
    }
    let path = dir.join(name);
    assert!(
        path.exists(),
        "{} is missing: run `cargo build --features tools` with the same profile",
        path.display()
    );
    path
}

fn build_once(dir: &Path, name: &str) {
    static BUILT: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut built = BUILT.lock().expect("the build has failed in an earlier test");
    if built.contains(name) {
        return;
    }
    let names: BTreeSet<_> = PRODUCT.into_iter().chain([name]).map(str::to_owned).collect();
    let mut cargo = cargo_build(dir);
    cargo.args(names.iter().map(|name| format!("--bin={name}")));
    let status = cargo.status();
    assert!(
        status.as_ref().is_ok_and(|status| status.success()),
        "Cargo cannot build {name} ({status:?}); set PPSW_BUILT=1 to test the last build"
    );
    built.extend(names);
}

/// Prepares a build whose programs end up in `dir`.
fn cargo_build(dir: &Path) -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(workspace(dir));
    cargo.args(["build", "--features=tools", "--target-dir"]).args(dir.parent());
    if dir.ends_with("debug") {
        cargo.arg("--profile=test");
    } else {
        cargo.arg("--profile").args(dir.file_name());
    }
    // These describe the package of the test. The build script of AWS-LC watches them, so they would
    // make each build start again from there.
    for (variable, _) in env::vars_os() {
        let name = variable.to_string_lossy();
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&variable);
        }
    }
    cargo
}

/// Finds the root of the workspace, above the package that Cargo is testing, or else above `dir`.
///
/// The path is not compiled in, because `ppswd` links this crate, and its checksum would then
/// depend on the location of the checkout.
fn workspace(dir: &Path) -> PathBuf {
    let package = env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from);
    let start = package.as_deref().unwrap_or(dir);
    let root = start.ancestors().find(|folder| folder.join("Cargo.lock").exists());
    let root = root.expect("the workspace is unknown: use `cargo test`, or set PPSW_BUILT=1");
    root.to_owned()
}
