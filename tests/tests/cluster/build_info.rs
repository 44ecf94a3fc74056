//! The metrics name a node's program and the feature levels.

use std::fs;

use ppsw_tests::{
    cluster::{Cluster, PATIENCE},
    wait_for,
};
use serde_json::Value;

#[test]
fn metrics_give_the_version_and_the_feature_levels() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let book = cluster.node_dir(1).join("data/identity/members.json");
    let level = wait_for("the cluster's level in the metrics", PATIENCE, || {
        let book: Value = serde_json::from_slice(&fs::read(&book).unwrap()).unwrap();
        let level = book["feature_level"].as_f64().filter(|level| *level >= 10.0)?;
        (cluster.figure(1, "ppsw_cluster_feature_level", "")? == level).then_some(level)
    });
    let version = &cluster.ctl_json(&["status"])["nodes"][0]["version"];
    for label in [format!("version={version}"), format!("feature_level=\"{level}\"")] {
        assert_eq!(cluster.figure(1, "ppsw_build_info", &label), Some(1.0), "{label}");
    }
}
