//! Tests the Helm chart, and the manifests that are generated from it.

mod api_server;
mod chart;
mod kubelet;
mod pods;

use std::{fs, process::Output};

use serde_json::Value;
use tempfile::NamedTempFile;

use crate::{root, run, said, text, yaml};

/// Returns the path of a program from conda-forge.
fn tool(name: &str) -> String {
    root().join("target/kubernetes/bin").join(name).display().to_string()
}

/// Returns the first YAML example below a heading of the guide.
fn example(heading: &str) -> String {
    let guide = text("docs/guides/kubernetes.md");
    let section = guide.split_once(&format!("# {heading}\n")).unwrap().1;
    section.split_once("```yaml\n").unwrap().1.split_once("```").unwrap().0.to_owned()
}

fn saved(content: impl AsRef<[u8]>) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, content).unwrap();
    file
}

/// Runs `helm template` for a version of Kubernetes.
fn template(values: &str, version: &str) -> Output {
    let file = saved(values);
    let chart = ["template", "deploy/helm", "--namespace", "mail", "--kube-version", version];
    run(&tool("helm"), &[&chart[..], &["--values", file.path().to_str().unwrap()]].concat())
}

/// Returns the objects that the chart makes of valid values.
fn render(values: &str, version: &str) -> Vec<Value> {
    let output = template(values, version);
    assert!(output.status.success(), "{values}: {}", said(&output));
    yaml(&[saved(output.stdout).path().to_str().unwrap()])
}
