//! Tests the Helm chart, and the manifests that are generated from it.

mod api_server;
mod chart;
mod pods;

use crate::root;

/// Returns the path of a program from conda-forge.
fn tool(name: &str) -> String {
    root().join("target/kubernetes/bin").join(name).display().to_string()
}
