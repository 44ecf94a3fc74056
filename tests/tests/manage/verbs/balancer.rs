//! The cases of the verbs for the service address. A cluster with older nodes refuses to have one.

use serde_json::json;

use super::stage::Stage;

/// The address is one for which the development cluster has a personality.
pub(crate) const SET: [&str; 8] = [
    "balancer",
    "set",
    "--balancer",
    "proxy",
    "--service-address",
    "127.10.0.11",
    "--proxy-from",
    "127.0.0.1",
];

/// Returns the exit code of the verbs that need the newest feature level.
fn code(stage: &Stage) -> i32 {
    i32::from(stage.is_mixed())
}

pub(crate) fn set(stage: &mut Stage) {
    stage.human(2, &SET[..6], &["needs --proxy-from"]);
    stage.human(code(stage), &SET, &["PROXY headers from: 127.0.0.1/32"]);
    if !stage.is_mixed() {
        assert_eq!(stage.json(0, &SET, &["service_addresses"])["balancer"], "proxy");
    }
}

pub(crate) fn show(stage: &mut Stage) {
    stage.human(0, &["balancer", "show"], &["balancer: proxy", "/readyz"]);
    let shown = stage.json(0, &["balancer", "show"], &["balancer", "nodes"]);
    assert_eq!(shown["nodes"].as_array().unwrap().len(), 3, "{shown}");
}

pub(crate) fn config(stage: &mut Stage) {
    stage.human(code(stage), &["balancer", "config"], &["send-proxy-v2", "server node-3"]);
    if !stage.is_mixed() {
        assert_eq!(stage.json(0, &["balancer", "config"], &["warnings"])["warnings"], json!([]));
    }
}

/// A node's own address leads to no other node, which the verb must notice.
pub(crate) fn test(stage: &mut Stage) {
    let node = stage.cluster.node(1).mx;
    let [ip, port] = [node.ip().to_string(), node.port().to_string()];
    let arguments = ["balancer", "test", "--service-address", &ip, "--port", &port];
    stage.human(1, &arguments, &["reached node-1", "did not reach node-3"]);
    assert_eq!(stage.json(1, &arguments, &["ports"])["ok"], false);
}

pub(crate) fn unset(stage: &mut Stage) {
    stage.human(code(stage), &["balancer", "unset"], &["has no service address"]);
    if !stage.is_mixed() {
        assert!(stage.json(0, &["balancer", "unset"], &["balancer"])["balancer"].is_null());
    }
}
