//! The verbs that show and change people. `people.rs` beside this directory tests their effects.

use super::stage::Stage;

const FIELDS: [&str; 3] = ["dry_run", "changed", "remaining"];

pub(crate) fn show(stage: &mut Stage) {
    if stage.predates_0_4() {
        return;
    }
    stage.human(0, &["user", "show", "SPQR7"], &["state: active", "users/cyrus"]);
    stage.json(0, &["user", "show", "spqr7@cam.ac.uk"], &["account", "choices", "missing"]);
    stage.failure(1, &["user", "show", "spqr*"], "one user");
}

pub(crate) fn rename(stage: &mut Stage) {
    let rename = ["user", "rename", "spqr7", "spqr8"];
    if stage.predates_0_4() {
        return stage.failure(1, &rename, "update");
    }
    stage.failure(1, &["user", "rename", "spqr7", "spqr77"], "add the name");
    stage.human(0, &[&rename[..], &["--dry-run"]].concat(), &["would be done"]);
    stage.json(0, &rename, &FIELDS);
}

pub(crate) fn remove(stage: &mut Stage) {
    if stage.predates_0_4() {
        return;
    }
    stage.failure(1, &["user", "remove", "spqr77"], "check the spelling");
    stage.json(0, &["user", "remove", "spqr8", "--dry-run"], &FIELDS);
    stage.human(0, &["user", "remove", "spqr8"], &["users/cyrus still names spqr8"]);
}

pub(crate) fn restore(stage: &mut Stage) {
    if stage.predates_0_4() {
        return;
    }
    stage.human(1, &["user", "restore", "spqr8"], &["no earlier choices"]);
    stage.json(0, &["user", "restore", "--since", "1h", "--dry-run"], &FIELDS);
}
