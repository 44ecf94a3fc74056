//! Runs test cases against the parts of imported policies that deliberately differ from Postfix.

use std::{fs, process::Command};

use ppsw_tests::process::program;

const MAIN_CF: &str = "\
compatibility_level = 3.6
myhostname = mx.a.example
mynetworks = 10.0.0.0/8
relay_domains = a.example
alias_maps = inline:{ root=anna@a.example }
";

const MASTER_CF: &str = "\
smtp inet n - y - - smtpd
smtp unix - - y - - smtp
relay unix - - y - - smtp
local unix - n n - - local
spf unix - n n - 0 spawn user=nobody argv=/usr/bin/policyd-spf
";

fn check(settings: &str, cases: &str) {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("main.cf"), format!("{MAIN_CF}{settings}\n")).unwrap();
    fs::write(dir.path().join("master.cf"), MASTER_CF).unwrap();
    fs::write(dir.path().join("tests.kdl"), cases).unwrap();
    for line in [
        "import postfix . --out policy --no-local-mailboxes",
        "policy test policy --file tests.kdl",
    ] {
        let mut command = Command::new(program("ppswctl"));
        let output = command.args(line.split(' ')).current_dir(&dir).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn spf_refuses_only_the_mail_that_reached_its_service() {
    check(
        "smtpd_recipient_restrictions = permit_mynetworks,
           check_client_access inline:{ 192.0.2.7=OK }, check_policy_service unix:private/spf",
        r#"
        defaults from="eve@b.example" to="anna@a.example"
        test "fail" spf="fail" { reject "550 5.7.23" stage="data" }
        test "softfail" spf="softfail" { accept }
        test "own client" client="10.0.0.1" spf="fail" { accept }
        test "exception" client="192.0.2.7" spf="fail" { accept }
        "#,
    );
}

#[test]
fn only_own_clients_may_send_as_unix_accounts() {
    check(
        "smtpd_reject_unlisted_sender = yes\nrelay_recipient_maps = inline:{ anna@a.example=OK }",
        r#"
        defaults to="anna@a.example"
        test "own client" client="10.0.0.1" from="www-data@mx.a.example" { accept }
        test "other domain" client="10.0.0.1" from="www-data@a.example" { reject "550 5.1.0" }
        test "stranger" from="www-data@mx.a.example" { reject "550 5.1.0" }
        test "alias" from="root@mx.a.example" { accept }
        "#,
    );
}
