//! Renders the chart with Helm.

use std::process::{Command, Output};

use serde_json::{Value, json};

use super::{api_server::VALUES, example, render, saved, template, tool};
use crate::{good, root, run, said, text};

/// The newest version of Kubernetes whose schemas the validator has.
const NEWEST: &str = "1.37.0";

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

/// Returns the template of the pods. If it changes, Kubernetes replaces them.
fn pod(values: &str, version: &str) -> Value {
    let mut objects = render(values, version).into_iter();
    objects.find(|object| object["kind"] == "StatefulSet").unwrap()["spec"]["template"].take()
}

#[test]
#[ignore = "needs Helm"]
fn values_are_checked_and_new_settings_replace_the_pods() {
    for (wrong, error) in [
        ("replica: 5", "schema"),
        ("proxyFrom: [balancer]", "schema"),
        ("nodeSettings: {mx-1: ''}", "schema"),
        ("logStdout: yaml", "schema"),
        ("policy: {tables/inside: ''}", "schema"),
        ("policy: {policy.kdl: '', ../inside: ''}", "schema"),
        ("policyConfigMap: {items: []}", "schema"),
        ("{policy: {policy.kdl: ''}, policyConfigMap: {name: mine}}", "found both"),
    ] {
        assert!(said(&template(wrong, NEWEST)).contains(error), "{wrong}");
    }
    let default = pod("", NEWEST);
    assert!(!default.to_string().contains(r#""name":"admin""#), "{default}");
    for values in ["found: false", "replicas: 5", "image: {tag: null}"] {
        assert_eq!(pod(values, NEWEST), default, "{values}");
    }
    for values in [
        "settings: threads = 2",
        "nodeSettings: {ppsw-0: threads = 2}",
        "proxyFrom: ['2001:db8::/64']",
        "logMaxBytes: 0",
        "logStdout: text",
    ] {
        assert_ne!(pod(values, NEWEST), default, "{values}");
    }
    assert_ne!(pod("policy: {policy.kdl: a}", NEWEST), pod("policy: {policy.kdl: b}", NEWEST));
}

#[test]
#[ignore = "needs Helm"]
fn values_may_name_a_config_map_with_the_policy() {
    let values = example("Use a ConfigMap of your own");
    let spec = &pod(&values, NEWEST)["spec"];
    let mut mounts = spec["containers"][0]["volumeMounts"].as_array().unwrap().iter();
    let mount = mounts.find(|mount| mount["mountPath"] == "/etc/ppswd/config").unwrap();
    let mut volumes = spec["volumes"].as_array().unwrap().iter();
    let source = &volumes.find(|volume| volume["name"] == mount["name"]).unwrap()["configMap"];
    assert_eq!(source["name"], "mail-policy");
    assert_eq!(source["items"][1], json!({"key": "domainlist", "path": "tables/domainlist"}));
}

#[test]
#[ignore = "needs Helm"]
fn values_add_filters_as_sidecars_where_kubernetes_has_them() {
    let spec = &pod(VALUES, "1.29.0-eks-1")["spec"];
    assert_eq!(spec["containers"].as_array().unwrap().len(), 1);
    let filter = &spec["initContainers"][0];
    assert_eq!(filter["restartPolicy"], "Always");
    assert_eq!(filter["startupProbe"]["tcpSocket"]["port"], 11333);

    let spec = &pod(VALUES, "1.28.9")["spec"];
    assert_eq!(spec["initContainers"], Value::Null);
    assert_eq!(spec["containers"][1]["name"], "rspamd");
    assert_eq!(spec["containers"][1]["restartPolicy"], Value::Null);
}

/// Checks objects with kubernetes-validate, which refuses the fields that a version does not know.
fn validate(objects: &[u8], version: &str) -> Output {
    let file = saved(objects);
    let mut python = Command::new("/usr/bin/python3");
    python.env("PYTHONPATH", root().join("target/kubernetes-validate"));
    python.args(["-m", "kubernetes_validate", "--strict", "--kubernetes-version", version]);
    python.arg(file.path()).output().unwrap()
}

#[test]
#[ignore = "needs Helm and kubernetes-validate"]
fn manifests_match_the_schemas_of_kubernetes() {
    let own_map = example("Use a ConfigMap of your own");
    for version in ["1.27.0", "1.28.0", "1.29.0", NEWEST] {
        for values in ["includeNamespace: true", VALUES, &own_map] {
            let objects = template(values, version).stdout;
            let told = said(&validate(&objects, version));
            // It only warns of a kind that it does not know.
            let has_passed = told.lines().all(|line| line.contains(" passed for "));
            assert!(has_passed && told.contains("statefulset/ppsw"), "{version}: {told}");
        }
    }
    let told = said(&validate(&template(VALUES, NEWEST).stdout, "1.27.0"));
    assert!(told.contains("'restartPolicy' was unexpected"), "{told}");
}

#[test]
#[ignore = "needs Helm"]
fn values_extend_the_pod_and_keep_its_own_rules() {
    let digest = format!("sha256:{}", "0".repeat(64));
    let pod = pod(&VALUES.replace("tag: next", &format!("digest: '{digest}'")), NEWEST);

    let metadata = &pod["metadata"];
    assert_eq!(metadata["labels"], json!({"app.kubernetes.io/name": "ppswitch", "team": "mail"}));
    assert_eq!(metadata["annotations"]["prometheus.io/scrape"], "false");
    assert_eq!(metadata["annotations"]["prometheus.io/port"], "2580");

    let spec = &pod["spec"];
    assert_eq!(spec["priorityClassName"], "system-cluster-critical");
    assert_eq!(spec["containers"][0]["image"], format!("registry.example.org/ppswitch@{digest}"));
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    assert_eq!(spec["affinity"]["podAffinity"][required][0]["topologyKey"], "region");
    let apart = &spec["affinity"]["podAntiAffinity"][required];
    assert_eq!(apart[0]["topologyKey"], "kubernetes.io/hostname");
    assert_eq!(apart[1]["topologyKey"], "rack");

    let sources = &spec["volumes"][1]["projected"]["sources"];
    assert_eq!(sources[0]["secret"]["name"], "ppsw-certificates");
    assert_eq!(sources[1]["secret"]["name"], "mx-tls");
    let files = json!([
        {"key": "tls.crt", "path": "mx.example.org.pem"},
        {"key": "tls.key", "path": "mx.example.org.key"},
    ]);
    assert_eq!(sources[1]["secret"]["items"], files);
}
