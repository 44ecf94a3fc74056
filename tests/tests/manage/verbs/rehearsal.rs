//! Cases of the verbs that try a policy.

use super::stage::Stage;

pub(crate) const CASES: &str = "test \"no relaying\" to=\"a@example.com\" { reject }\n";

pub(crate) const LOG: &str = "2026-11-23 20:00:00 H=(a.example.org) [9.9.9.9] I=[127.10.1.1]:25 F=<a@example.org> \
                              rejected RCPT <b@example.com>: relay not permitted\n";

const INVITATIONS: &str = r#"
defaults service="submission" tls=#true to="dora@elsewhere.example"
test "outsider" user="anna" from="anna@example.edu" {
    header "From: chair@example.net"
    header "Sender: anna@example.edu"
    accept
}
test "colleague" user="anna" from="anna@example.edu" {
    header "From: ben@example.edu"
    header "Sender: anna@example.edu"
    reject stage="data"
}
"#;

pub(crate) fn policy_new(stage: &mut Stage) {
    let dir = stage.path("college").display().to_string();
    let new = ["policy", "new", &dir, "--domain", "College.test", "--hostname", "in.college.test"];
    stage.human(0, &new, &["Wrote 8 files", "domains/college.test/aliases"]);
    stage.json(0, &new, &["files"]);
    stage.human(0, &["policy", "check", &dir], &[": good"]);
    stage.human(0, &["policy", "test", &dir], &["6 tests passed, 0 failed"]);
    stage.file("college/tables/inside", "192.0.2.0/24\n");
    stage.failure(2, &new, "is not empty");
    for (name, flags) in [
        ("direct", "--network 10.0.0.0/8,2001:db8::7"),
        ("connector", "--provider 192.0.2.25"),
        ("login", "--provider [smtp.provider.test]:465 --provider-user relay@college.test"),
    ] {
        let dir = stage.path(name).display().to_string();
        let mut relay = vec!["policy", "new", &dir, "--relay-only"];
        relay.extend(&new[3..]);
        relay.extend(flags.split(' '));
        stage.human(0, &relay, &["Wrote 4 files"]);
        stage.human(0, &["policy", "check", &dir], &[": good"]);
        stage.human(0, &["policy", "test", &dir], &["5 tests passed, 0 failed"]);
    }
    users_forward_only_outside_invitations(stage);
}

fn users_forward_only_outside_invitations(stage: &Stage) {
    let gateway = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/microsoft365");
    let cases = stage.file("invitations.kdl", INVITATIONS);
    stage.human(0, &["policy", "test", gateway, "--file", &cases], &["2 tests passed, 0 failed"]);
}

pub(crate) fn policy_test(stage: &mut Stage) {
    let (config, good) = (stage.config(), stage.file("good.kdl", CASES));
    stage.human(0, &["policy", "test", &config, "--file", &good], &["1 test passed, 0 failed"]);
    let wrong = stage.file("wrong.kdl", &CASES.replace("reject", "accept"));
    let test = ["policy", "test", &config, "--file", &wrong];
    stage.human(1, &test, &["wrong.kdl:1: FAILED: no relaying", "policy.kdl:"]);
    assert_eq!(stage.json(1, &test, &["passed", "failed"])["failed"][0]["line"], 1);
    stage.human(2, &["policy", "test", &config], &["cannot read the test cases", "tests.kdl"]);
    let empty = stage.file("empty.kdl", "");
    stage.human(2, &["policy", "test", &config, "--file", &empty], &["at least one test"]);
}

pub(crate) fn policy_replay(stage: &mut Stage) {
    let (config, same) = (stage.config(), stage.file("same.log", LOG));
    stage.human(0, &["policy", "replay", &config, &same], &["No change for 1 recipient", "1 used"]);
    let other = stage.file("other.log", &LOG.replace("b@example.com", "postmaster@cam.ac.uk"));
    let fields = ["recipients", "changed", "changes", "not_compared", "lines"];
    let report = stage.json(1, &["policy", "replay", &config, &other], &fields);
    assert_eq!(report["changes"][0]["kind"], "accepted", "{report}");
    let none = stage.file("none.log", "something else\n");
    stage.human(2, &["policy", "replay", &config, &none], &["no envelope", "1 not understood"]);
}

pub(crate) fn soft_bounce(stage: &mut Stage) {
    if stage.predates_0_3() {
        stage.failure(1, &["soft-bounce", "--for", "1h"], "expected a newer ppswd");
        return;
    }
    let started =
        stage.json(0, &["soft-bounce", "--for", "1h", "--reason", "new"], &["soft_bounce"]);
    assert_eq!(started["soft_bounce"]["reason"], "new");
    stage.human(0, &["queue", "rules"], &["soft-bounce", "all mail"]);
    stage.human(0, &["soft-bounce", "--end"], &["has ended"]);
    stage.human(1, &["soft-bounce", "--end"], &["soft bounce is not on"]);
    stage.human(1, &["soft-bounce", "--for", "32d"], &["up to 31 days"]);
    stage.human(2, &["soft-bounce"], &["--for", "--end"]);
}
