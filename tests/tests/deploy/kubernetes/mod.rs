//! Tests the Helm chart, and the manifests that are generated from it.

mod api_server;
mod chart;
mod pods;

use crate::root;

/// Returns the path of a program from conda-forge.
fn tool(name: &str) -> String {
    root().join("target/kubernetes/bin").join(name).display().to_string()
}

/// Whether Helm and Kubernetes are missing, because this machine has no micromamba.
fn is_skipped() -> bool {
    let is_missing = !root().join("target/kubernetes").exists();
    if is_missing {
        println!("skipped: tests/install needs micromamba to get Helm and Kubernetes");
    }
    is_missing
}
