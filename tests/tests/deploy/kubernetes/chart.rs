//! Renders the chart with Helm.

use std::fs;

use super::tool;
use crate::{good, root, run, said, text};

#[test]
fn chart_names_the_image_of_this_release() {
    let chart = text("deploy/helm/Chart.yaml");
    let version = env!("CARGO_PKG_VERSION");
    assert!(
        chart.contains(&format!("\nversion: {version}\nappVersion: {version}\n")),
        "put {version} into deploy/helm/Chart.yaml, and run deploy/helm/generate"
    );
}

/// `kubectl drain` refuses to evict a pod with an `emptyDir`, and each update erases its content.
#[test]
fn pods_have_no_temporary_volumes() {
    assert!(!text("deploy/kubernetes/30-nodes.yaml").contains("emptyDir"));
}

#[test]
#[ignore = "needs Helm"]
fn manifests_are_generated_from_the_chart() {
    good(&tool("helm"), &["lint", "--strict", "deploy/helm"]);
    let dir = tempfile::tempdir().unwrap();
    let fresh = dir.path().to_str().unwrap();
    good(root().join("deploy/helm/generate").to_str().unwrap(), &[fresh]);
    let difference = run("diff", &["-ru", "deploy/kubernetes", fresh]);
    assert!(difference.status.success(), "run deploy/helm/generate:\n{}", said(&difference));
}

#[test]
#[ignore = "needs Helm"]
fn values_are_checked_and_new_settings_replace_the_pods() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let render = |values: &str| {
        fs::write(&file, values).unwrap();
        let chart = ["template", "deploy/helm", "--show-only", "templates/30-nodes.yaml"];
        run(&tool("helm"), &[&chart[..], &["--values", file.path().to_str().unwrap()]].concat())
    };
    for wrong in ["replica: 5", "proxyFrom: [balancer]", "nodeSettings: {mx-1: ''}"] {
        assert!(said(&render(wrong)).contains("schema"), "{wrong}");
    }
    let pods = |values: &str| {
        let output = render(values);
        assert!(output.status.success(), "{values}: {}", said(&output));
        said(&output)
    };
    let default = pods("");
    assert!(!default.contains("name: admin"), "{default}");
    assert_eq!(pods("found: false"), default);
    for values in [
        "settings: threads = 2",
        "nodeSettings: {ppsw-0: threads = 2}",
        "proxyFrom: ['2001:db8::/64']",
        "logMaxBytes: 0",
    ] {
        assert_ne!(pods(values), default, "{values}");
    }
}
