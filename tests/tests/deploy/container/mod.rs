//! Runs the container image and the Compose file under Podman. Needs root.

mod compose;
mod image;
mod project;

use serde_json::Value;

/// The page whose commands these tests carry out.
const GUIDE: &str = "guides/containers.md";

/// Whether `ppswctl status` shows three nodes that are up, of which any one may fail.
fn is_whole(status: &Value) -> bool {
    let Some(nodes) = status["nodes"].as_array() else { return false };
    let are_up = nodes.iter().all(|node| node["state"] == "up");
    nodes.len() == 3 && are_up && status["survives"]["nodes"] == 1
}
