//! The verbs for applications. `delivery/applications.rs` tests their effects.

use serde_json::json;

use super::stage::Stage;

pub(crate) const ADD: [&str; 5] = ["application", "add", "shop", "--senders", "shop@cam.ac.uk"];

const CHANGED: [&str; 5] = ["name", "removed", "application", "key", "signing_secret"];

/// No server listens at this address.
const WEBHOOK: &str = "https://127.0.0.1:1/events";

pub(crate) fn add(stage: &mut Stage) {
    // No released version has applications.
    if stage.is_mixed() {
        return stage.failure(1, &ADD, "");
    }
    stage.human(0, &ADD, &["shop@cam.ac.uk", "key (shown only now): ppsw_shop_"]);
    stage.failure(1, &ADD, "use `application set`");
    let add = |name| ["application", "add", name, "--senders", "@cam.ac.uk", "--webhook", WEBHOOK];
    let added = stage.json(0, &add("tickets"), &CHANGED);
    assert!(added["signing_secret"].as_str().unwrap().starts_with("whsec_"), "{added}");
    // This user has a mailbox, but no password.
    stage.failure(1, &add("spqr5"), "spqr5 is a user");
    stage.failure(1, &add("Tickets"), "lower-case letters");
}

pub(crate) fn set(stage: &mut Stage) {
    if stage.is_mixed() {
        return;
    }
    stage.human(0, &["application", "set", "shop", "--recipients-per-hour", "4321"], &["4321"]);
    let set = stage.json(0, &["application", "set", "shop", "--networks", "10.0.0.0/8"], &CHANGED);
    assert_eq!(set["application"]["networks"], json!(["10.0.0.0/8"]));
    assert_eq!(set["application"]["recipients_per_hour"], 4321);
    assert!(set["key"].is_null(), "{set}");
    stage.failure(1, &["application", "set", "shoe", "--no-webhook"], "no application \"shoe\"");
}

pub(crate) fn rotate(stage: &mut Stage) {
    if stage.is_mixed() {
        return;
    }
    stage.human(0, &["application", "rotate", "shop"], &["key (shown only now)"]);
    let rotate = |name| ["application", "rotate", name, "--signing-secret"];
    let rotated = stage.json(0, &rotate("tickets"), &CHANGED);
    assert!(rotated["key"].is_null() && rotated["signing_secret"].is_string(), "{rotated}");
    stage.failure(1, &rotate("shop"), "shop has no webhook");
}

pub(crate) fn suppressions(stage: &mut Stage) {
    if stage.is_mixed() {
        return;
    }
    let list = ["application", "suppressions", "shop"];
    let add = [&list[..], &["--add", "a@example.org", "b@example.org"]].concat();
    stage.human(0, &add, &["a@example.org is suppressed"]);
    let remove = [&list[..], &["--remove", "a@example.org"]].concat();
    assert_eq!(stage.json(0, &remove, &["suppressed"])["allowed"], json!(["a@example.org"]));
    stage.human(1, &remove, &["not suppressed"]);
    stage.human(0, &list, &["b@example.org", "manual"]);
    let all = stage.json(0, &list, &["address", "origin", "message", "since"]);
    assert_eq!(all.as_array().map(Vec::len), Some(1), "{all}");
}

pub(crate) fn list(stage: &mut Stage) {
    if stage.is_mixed() {
        return;
    }
    stage.human(0, &["application", "list"], &["shop", "tickets", WEBHOOK]);
    let fields = ["name", "senders", "recipients_per_hour", "networks", "webhook", "locked"];
    let all = stage.json(0, &["application", "list"], &fields);
    assert_eq!((&all[0]["suppressions"], &all[1]["suppressions"]), (&json!(1), &json!(0)));
}

pub(crate) fn remove(stage: &mut Stage) {
    if stage.is_mixed() {
        return;
    }
    stage.human(0, &["application", "remove", "tickets"], &["tickets is removed", "queue drop"]);
    assert_eq!(stage.json(0, &["application", "remove", "shop"], &CHANGED)["removed"], true);
    assert_eq!(stage.json(0, &["application", "list"], &[]), json!([]));
}
