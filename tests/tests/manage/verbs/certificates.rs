//! The verbs of `ppswctl certificates`.

use ppsw_tests::{cluster::PATIENCE, wait_for, web::self_signed};

use super::stage::Stage;

/// Writes a certificate and its key, and returns their paths.
pub(crate) fn files(stage: &Stage, host: &str) -> [String; 2] {
    self_signed(&stage.path(""), host, host);
    ["pem", "key"].map(|kind| stage.path(&format!("{host}.{kind}")).display().to_string())
}

pub(crate) fn set(stage: &mut Stage) {
    if stage.predates_0_3() {
        return;
    }
    let [chain, key] = files(stage, "a.example.org");
    let set = |name| {
        ["certificates", "set", name, "--cert-file", chain.as_str(), "--key-file", key.as_str()]
    };
    stage.human(0, &set("a.example.org"), &["a.example.org: active", "TLSA 3 1 1 "]);
    stage.json(0, &set("a.example.org"), &["name", "names", "state", "expires", "tlsa"]);
    stage.failure(1, &set("b.example.org"), "is not valid for b.example.org");
}

pub(crate) fn order(stage: &mut Stage) {
    if stage.predates_0_3() {
        return;
    }
    let order = |name, url| ["certificates", "order", name, "--directory", url, "--agree-tos"];
    // No server listens at this address.
    let url = "https://127.0.0.1:1/dir";
    stage.human(0, &order("b.example.org", url), &["b.example.org: ordering"]);
    stage.json(0, &order("b.example.org", url), &["name", "state", "directory", "next_order"]);
    stage.failure(1, &order("*.example.org", url), "without wildcards");
    stage.failure(1, &order("b.example.org", "http://127.0.0.1:1/dir"), "https://");
}

pub(crate) fn list(stage: &mut Stage) {
    if stage.predates_0_3() {
        return;
    }
    let list = ["certificates", "list"];
    wait_for("a failed order", PATIENCE, || {
        (stage.json(0, &list, &["name", "state"])[1]["state"] == "failed").then_some(())
    });
    stage.human(0, &list, &["a.example.org: active", "error: cannot connect to 127.0.0.1"]);
}

pub(crate) fn remove(stage: &mut Stage) {
    if stage.predates_0_3() {
        return;
    }
    let remove = |name| ["certificates", "remove", name];
    stage.human(0, &remove("a.example.org"), &["removed the certificate of a.example.org"]);
    stage.json(0, &remove("b.example.org"), &["name"]);
    stage.failure(1, &remove("b.example.org"), "has no certificate");
}
