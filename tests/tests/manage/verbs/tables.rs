//! Cases of the verbs for policy, tables and managed domains.

use std::{fs, path::Path};

use serde_json::{Value, json};

use super::stage::Stage;

const DOMAIN: &str = "botolph.cam.ac.uk";

pub(crate) fn route(stage: &mut Stage) {
    let words = ["lookuphost", "=> someone@example.org", "transport", "host "];
    stage.human(0, &["route", "someone@example.org"], &words);
    let answer = stage.json(0, &["route", "someone@example.org"], &["address", "stops", "targets"]);
    assert_eq!(answer[0]["targets"][0]["result"], "deliver", "{answer}");
    stage.human(2, &["route", "a@nomx.example.org"], &["** a@nomx.example.org"]);
    stage.human(1, &["route", "a@broken.example.org"], &["== a@broken.example.org"]);
}

pub(crate) fn session(stage: &mut Stage) {
    let mx = stage.cluster.node(1).mx.ip().to_string();
    let open = ["session", "--client", "127.200.0.1", "--server", &mx];
    let input = "EHLO x.example\nMAIL FROM:<a@example.org>\nRCPT TO:<b@elsewhere.example>\n";
    let words = ["> RCPT TO", "rcpt of acl \"mx\"", "Relaying is not permitted", "< 550"];
    stage.human_with(0, &open, input, &words);
    let steps = stage.json_with(0, &open, input, &["command", "reply", "stages", "closed"]);
    let last = steps.as_array().unwrap().last().unwrap();
    assert!(last["stages"][0]["rules"].as_array().is_some_and(|rules| !rules.is_empty()), "{last}");
    stage.human(2, &["session", "--client", "nowhere", "--server", &mx], &["nowhere", "--client"]);
    if !stage.predates_0_6() {
        let from_pipe = [&open[..], &["--message", "/dev/stdin"]].concat();
        stage.human(2, &from_pipe, &["expected a regular file"]);
    }
}

pub(crate) fn policy_push(stage: &mut Stage) {
    let same = stage.config();
    let push = ["policy", "push", &same, "--reason", "x"];
    stage.human(0, &push, &["nothing to do: version 1"]);
    assert_eq!(stage.json(0, &push, &["version", "generation"])["changed"], false);
}

/// The push before this case has begun a grace period.
pub(crate) fn policy_confirm(stage: &mut Stage) {
    if stage.is_mixed() {
        return;
    }
    let confirmed = stage.json(0, &["policy", "confirm"], &["ended", "behind"]);
    assert!(confirmed["ended"][0]["until"].is_string(), "{confirmed}");
    stage.human(0, &["policy", "confirm"], &["nothing to do"]);
}

pub(crate) fn policy_pull(stage: &mut Stage) {
    if stage.predates_0_6() {
        return;
    }
    let [active, third, saved, missing, backup, passphrase] =
        ["pulled", "pulled-3", "pulled-backup", "pulled-99", "backup", "passphrase"]
            .map(|name| stage.path(name).display().to_string());
    stage.json(0, &["policy", "pull", &active], &["version", "files", "set_separately"]);
    stage.human(2, &["policy", "pull", &active], &["is not empty"]);
    let pull = ["policy", "pull", &saved, "--backup", &backup, "--passphrase-file", &passphrase];
    stage.human(0, &pull, &["of the backup"]);
    let policy = fs::read(Path::new(&stage.config()).join("policy.kdl")).unwrap();
    for dir in [&active, &saved] {
        assert_eq!(fs::read(Path::new(dir).join("policy.kdl")).unwrap(), policy);
        stage.human(0, &["policy", "push", dir, "--reason", "x"], &["nothing to do"]);
    }
    stage.human(0, &["policy", "pull", &third, "--version", "3"], &["of version 3"]);
    let table = fs::read_to_string(Path::new(&third).join("tables/nocallout")).unwrap();
    assert!(table.contains("third.example.org"), "{table}");
    stage.human(1, &["policy", "pull", &missing, "--version", "99"], &["99"]);
}

pub(crate) fn push(stage: &mut Stage) {
    let same = stage.config();
    stage.human(0, &["tables", "push", &same, "--reason", "x"], &["nothing to do: version 1"]);
    let fields = ["changed", "version", "generation"];
    let unchanged = stage.json(0, &["tables", "push", &same, "--reason", "x"], &fields);
    assert_eq!(unchanged["changed"], false);
    let second = stage.changed_config("second");
    let words = ["sent 1 file,", "version 2 (generation 2) runs on nodes 1, 2, 3"];
    stage.human(0, &["tables", "push", &second, "--reason", "more"], &words);
    let third = stage.changed_config("third");
    let fields = ["changed", "version", "generation", "nodes", "behind", "kept", "entries", "sent"];
    let pushed = stage.json(0, &["tables", "push", &third, "--reason", "even more"], &fields);
    assert_eq!((&pushed["version"], &pushed["nodes"]), (&json!(3), &json!([1, 2, 3])), "{pushed}");
    stage.human(2, &["tables", "push", "/nowhere", "--reason", "x"], &["/nowhere"]);
    stage.human(2, &["tables", "push", &third], &["--reason"]);
}

pub(crate) fn versions(stage: &mut Stage) {
    stage.human(0, &["tables", "versions"], &["3 active", "even more", "admin"]);
    let fields = ["active", "generation", "versions", "changes", "history"];
    let versions = stage.json(0, &["tables", "versions"], &fields);
    assert_eq!(
        (&versions["active"], &versions["versions"][1]["reason"]),
        (&json!(3), &json!("more"))
    );
}

pub(crate) fn policy_diff(stage: &mut Stage) {
    stage.human(0, &["policy", "diff", "2", "3"], &["tables/nocallout"]);
    stage.human(6, &["policy", "diff", "2", "3", "--exit-code"], &["differences in 1 file"]);
    stage.json(6, &["policy", "diff", "2", "3", "--exit-code"], &["files", "omitted"]);
    stage.json(0, &["policy", "diff", "3", "3", "--exit-code"], &["files", "omitted"]);
    stage.human(1, &["policy", "diff", "1", "77", "--exit-code"], &["77"]);
}

pub(crate) fn diff(stage: &mut Stage) {
    let words = ["changed tables/nocallout: 1 added, 1 removed, 0 changed", "+ third.example.org"];
    stage.human(0, &["tables", "diff", "2", "3"], &words);
    let diff = stage.json(0, &["tables", "diff", "2", "active"], &["files", "omitted"]);
    assert_eq!(diff["files"][0]["path"], "tables/nocallout", "{diff}");
    stage.human(1, &["tables", "diff", "1", "77"], &["77"]);
    stage.human(2, &["tables", "diff", "1", "latest"], &["expected a version number"]);
}

pub(crate) fn export(stage: &mut Stage) {
    // The node that is asked may be too old to know the call.
    if stage.predates_0_3() {
        return;
    }
    stage.human(0, &["tables", "export", "nocallout"], &["third.example.org"]);
    let table = stage.json(0, &["tables", "export", "nocallout"], &["path", "text"]);
    assert_eq!(table["path"], "tables/nocallout");
    stage.human(1, &["tables", "export", "nosuch"], &["there is no table"]);
}

pub(crate) fn get(stage: &mut Stage) {
    let key = ["tables", "get", "nocallout", "third.example.org"];
    stage.human(0, &key, &["exact third.example.org"]);
    let found = stage.json(0, &key, &["version", "generation", "entries", "found"]);
    assert_eq!(found["found"][0]["how"], "exact", "{found}");
    stage.human(1, &["tables", "get", "nocallout", "no.example"], &["\"no.example\" not found"]);
    stage.human(1, &["tables", "get", "nosuch", "x"], &["nosuch"]);
    // Released nodes search one table at a time.
    if stage.predates_0_3() {
        return;
    }
    let search =
        ["tables", "get", "--search", "access", "badtlds nocallout", "a@b.third.example.org"];
    stage.human(0, &search, &["tried badtlds: b.third.example.org", "exact third.example.org"]);
}

pub(crate) fn rollback(stage: &mut Stage) {
    let words = ["version 2 (generation 4) runs on nodes 1, 2, 3"];
    stage.human(0, &["tables", "rollback", "2", "--reason", "too much"], &words);
    let back = ["tables", "rollback", "1", "--reason", "still too much"];
    let done = stage.json(0, &back, &["changed", "version", "generation", "nodes"]);
    assert_eq!(done["version"], 1);
    stage.human(1, &["tables", "rollback", "77", "--reason", "x"], &["77"]);
}

pub(crate) fn status(stage: &mut Stage) {
    stage.human(0, &["tables", "status"], &["active: version 1, generation 5"]);
    let fields = ["node", "version", "generation", "since", "entries", "current", "trouble"];
    let rows = stage.json(0, &["tables", "status"], &fields);
    let current = |row: &Value| row["version"] == 1 && row["current"] == true;
    assert!(rows.as_array().unwrap().iter().all(current), "{rows}");
}

pub(crate) fn set(stage: &mut Stage) {
    let hosts = ["fourth", "fifth", "sixth", "seventh", "eighth", "ninth"];
    let file = stage.file("nocallout", &hosts.map(|host| format!("{host}.example.org\n")).concat());
    let set = ["tables", "set", "nocallout", &file, "--force"];
    if stage.lacks_features() {
        return stage.failure(1, &set, "");
    }
    let less = stage.file("less", "fourth.example.org\n");
    stage.human(0, &set, &["runs on nodes 1, 2, 3"]);
    assert_eq!(stage.json(0, &set, &["changed", "version", "generation"])["changed"], false);
    stage.human(0, &["tables", "get", "nocallout", "fifth.example.org"], &["fifth.example.org"]);
    stage.human(1, &["tables", "set", "nocallout", &less], &["shrinks", "--force"]);
    stage.human(
        1,
        &["tables", "set", "../policy.kdl", &file],
        &["cannot be changed without a push"],
    );
}

/// This cluster has no sources. `cluster::table_sources` has the tests with some.
pub(crate) fn refresh(stage: &mut Stage) {
    stage.failure(1, &["tables", "refresh"], "");
    // The cluster may have nodes that are too old for the call.
    if stage.human(1, &["tables", "refresh"], &[]).contains("no table has a source") {
        let refresh = ["tables", "refresh", "nocallout"];
        stage.human(1, &refresh, &["nocallout: expected a table that has a [[table_source]]"]);
        stage.json(1, &refresh, &["tables", "generation", "nodes", "behind"]);
    }
}

pub(crate) fn reset(stage: &mut Stage) {
    if stage.lacks_features() {
        return stage.failure(1, &["tables", "reset", "nocallout"], "");
    }
    stage.human(0, &["tables", "reset", "nocallout"], &["runs on nodes 1, 2, 3"]);
    assert_eq!(stage.json(0, &["tables", "reset", "nocallout"], &["changed"])["changed"], false);
    stage.human(1, &["tables", "get", "nocallout", "fifth.example.org"], &["not found"]);
}

pub(crate) fn lists_set(stage: &mut Stage) {
    let members = stage.file(
        "members",
        "spqr3@hermes.cam.ac.uk\nspqr4@hermes.cam.ac.uk\nspqr6@hermes.cam.ac.uk\n",
    );
    let set = ["lists", "set", "punting", "--members", &members];
    stage.human(0, &set, &["runs on nodes 1, 2, 3"]);
    assert_eq!(stage.json(0, &set, &["changed", "version", "generation"])["changed"], false);
    stage.human(2, &["lists", "set", "punting"], &["expected --members FILE or"]);
    stage.human(2, &["lists", "set", "punting", "--members", "/nowhere"], &["/nowhere"]);
}

pub(crate) fn lists_list(stage: &mut Stage) {
    // The node that is asked may be too old to know the call.
    if stage.predates_0_4() {
        return;
    }
    stage.human(0, &["lists", "list"], &["moderators", "punting"]);
    let lists = stage.json(0, &["lists", "list"], &["list", "members", "moderators", "managers"]);
    assert_eq!(lists[0]["list"], "punting", "{lists}");
    assert_eq!(lists[0]["members"], 3, "{lists}");
}

pub(crate) fn lists_reset(stage: &mut Stage) {
    stage.human(0, &["lists", "reset", "punting"], &["runs on nodes 1, 2, 3"]);
    assert_eq!(stage.json(0, &["lists", "reset", "punting"], &["changed"])["changed"], false);
}

pub(crate) fn domains_list(stage: &mut Stage) {
    stage.human(0, &["domains", "list"], &["aliases", DOMAIN, "lists.cam.ac.uk"]);
    let fields = ["domain", "live", "aliases", "addresses", "managers", "https"];
    stage.json(0, &["domains", "list"], &fields);
}

pub(crate) fn domains_show(stage: &mut Stage) {
    stage.human(0, &["domains", "show", DOMAIN], &[DOMAIN, "aliases:", "not fetched"]);
    let shown = stage.json(0, &["domains", "show", DOMAIN], &["domain", "aliases", "https"]);
    assert_eq!((&shown["domain"], &shown["https"]), (&json!(DOMAIN), &Value::Null));
    stage.human(1, &["domains", "show", "no.example"], &["no.example"]);
}

pub(crate) fn domains_check(stage: &mut Stage) {
    stage.human(0, &["domains", "check", DOMAIN], &[DOMAIN, "aliases", "warnings"]);
    let fields = ["domain", "aliases", "warnings", "incomplete", "problem", "letter"];
    stage.json(0, &["domains", "check", DOMAIN], &fields);
    stage.human(1, &["domains", "check", "no.example"], &["no.example"]);
}

pub(crate) fn domains_set(stage: &mut Stage) {
    let aliases = stage.file("lists-aliases", "fellow: spqr1@hermes.cam.ac.uk\n");
    let set = ["domains", "set", "lists.cam.ac.uk", "--aliases", &aliases, "--force"];
    stage.human(0, &set, &["runs on nodes 1, 2, 3"]);
    assert_eq!(stage.json(0, &set, &["changed"])["changed"], false);
    stage.human(2, &["domains", "set", "lists.cam.ac.uk"], &["expected --aliases FILE or"]);
    // No server listens at this address.
    let password = stage.file("password", "secret\n");
    let url = ["--url", "https://127.0.0.1:1/aliases", "--user", "u", "--password-file", &password];
    let fetched = [&["domains", "set", DOMAIN], &url[..]].concat();
    stage.human(0, &fetched, &["aliases will be fetched from https://127.0.0.1:1/aliases"]);
    assert_eq!(stage.json(0, &fetched, &["domain", "replaced"])["replaced"], true);
}

pub(crate) fn domains_reset(stage: &mut Stage) {
    stage.human(0, &["domains", "reset", "lists.cam.ac.uk"], &["runs on nodes 1, 2, 3"]);
    assert_eq!(
        stage.json(0, &["domains", "reset", "lists.cam.ac.uk"], &["changed"])["changed"],
        false
    );
}

pub(crate) fn domains_fetch(stage: &mut Stage) {
    stage.human(1, &["domains", "fetch", DOMAIN], &["the active aliases stay in use"]);
    let fetched =
        stage.json(1, &["domains", "fetch", DOMAIN], &["domain", "result", "live", "problem"]);
    assert_eq!(fetched["result"], "problem", "{fetched}");
    assert!(fetched["problem"]["kind"].is_string(), "{fetched}");
    stage.human(1, &["domains", "fetch", "lists.cam.ac.uk"], &["lists.cam.ac.uk"]);
}

pub(crate) fn domains_unset(stage: &mut Stage) {
    stage.human(0, &["domains", "unset", DOMAIN], &["aliases will no longer be fetched"]);
    stage.failure(1, &["domains", "unset", DOMAIN], DOMAIN);
}
