//! Tests of test cases, and so of the offline evaluation.

use std::{collections::BTreeMap, sync::Arc};

use super::{Simulator, cases::Cases};
use crate::{Configuration, POLICY};

const RULES: &str = r#"qualify_domain "x.example"
acl "blocked" { deny senders="*@spam.example" message="No spam"; accept }
acl "mx" {
    rcpt {
        accept hosts="10.0.0.0/8"
        require acl="blocked"
        discard senders="pest@home.example"
        deny dnslists="bl.example"
        defer greylist="5m"
        require verify="sender"
        accept domains="x.example" verify="recipient"
    }
    data {
        deny header="X-Spam"
        deny dmarc="reject"
        accept senders="odd@home.example" hold="looks odd"
        accept
    }
}
rewrite { address "*@host.x.example" to="{1}@x.example" }
routers {
    redirect "aliases" domains="x.example" to="{table:aliases:{local_part}}"
    fail "unknown" domains="x.example" message="No such user"
    dnslookup "out" transport="smtp"
}
transports { smtp "smtp" }
"#;

/// Returns the failures of all cases in a file.
async fn failures(file: &str) -> Vec<String> {
    failures_with(RULES, file).await
}

async fn failures_with(rules: &str, file: &str) -> Vec<String> {
    let files = BTreeMap::from([
        (POLICY.to_owned(), rules.into()),
        ("tables/addrparams".to_owned(), "192.0.2.1 name=mx.x.example acl=mx\n".into()),
        (
            "tables/aliases".to_owned(),
            "team: a@home.example, b@gone.example\nanna: a@home.example\n".into(),
        ),
    ]);
    let Cases { zone, cases } = Cases::parse("tests.kdl", file).unwrap();
    let configuration = Configuration::from_files(&files).unwrap();
    configuration.assume_push().await;
    let simulator = Simulator::new(configuration, Arc::new(zone));
    let mut all = Vec::new();
    for case in cases {
        all.extend(case.failures(&simulator).await);
    }
    all
}

#[tokio::test]
async fn true_expectations_pass() {
    let file = r#"
        dns {
            mx "home.example" "mx1.home.example" "mx2.home.example"
            missing "gone.example"
            broken "flaky.example"
            address "7.2.0.192.bl.example" "127.0.0.2"
        }
        defaults from="eve@home.example" to="anna@x.example"
        test "alias" { deliver "a@home.example" host="mx2.home.example:25" router="out" }
        test "two" to="team@x.example" { deliver "a@home.example" host="home.example/mx"; bounce "b@gone.example" }
        test "relay" to="a@home.example" { reject 550 stage="rcpt" }
        test "inner rule" from="a@spam.example" { reject "550 5.7.1" text="No spam" }
        test "listed" client="192.0.2.7" { reject }
        test "no domain" from="a@sub.gone.example" { reject "5.1.8" }
        test "no answer" from="a@flaky.example" { defer }
        test "discard" from="pest@home.example" { discard }
        test "hold" from="odd@home.example" { hold }
        test "header" { header "X-Spam: yes"; reject stage="data" }
        test "forged" dmarc="reject" { reject }
        test "size" size="900M" { reject 552 }
        test "bare" to="anna" { reject 501 }
        test "rewritten" client="10.0.0.1" from="c@host.x.example" to="d@far.example" {
            deliver "d@far.example" sender="c@x.example" host="far.example/mx"
        }
    "#;
    assert_eq!(failures(file).await, [] as [&str; 0]);
}

#[tokio::test]
async fn failures_say_what_happens_instead() {
    for (case, expected) in [
        (r#"from="a@spam.example" { accept }"#, r#"(policy.kdl:2: deny senders="*@spam.example""#),
        (r#"to="a@far.example" { accept }"#, "built-in rule: deny what no rule accepts"),
        (
            "{ reject }",
            "expected reject for anna@x.example, but it is accepted (policy.kdl:11: accept",
        ),
        (r#"from="a@spam.example" { reject 554 }"#, "refused in rcpt with \"550 5.7.1 No spam\""),
        (r#"from="a@spam.example" { defer }"#, "expected defer"),
        (r#"from="odd@home.example" { accept }"#, "held: looks odd"),
        (r#"from="pest@home.example" { accept }"#, "discarded (policy.kdl:7"),
        (r#"{ deliver "z@home.example" }"#, "nothing leads to this address"),
        (
            r#"{ deliver "a@home.example" host="h" }"#,
            "it goes to the MX of home.example (router out",
        ),
        (
            r#"to="team@x.example" { deliver "a@home.example" }"#,
            "not expected: b@gone.example bounces",
        ),
        (r#"to="team@x.example" { accept }"#, "not expected: b@gone.example bounces"),
    ] {
        let start = r#"dns { missing "gone.example" }; defaults to="anna@x.example""#;
        let found = failures(&format!("{start}\ntest \"t\" {case}")).await;
        assert!(found.iter().any(|text| text.contains(expected)), "{case}: {found:?}");
    }
}

#[tokio::test]
async fn each_recipient_is_judged_by_its_own_settings() {
    let rules = r#"acl "mx" {
            rcpt {
                warn local-parts="picky" settings="picky=yes"
                warn local-parts="wary" settings="wary=yes"
                drop local-parts="trap"
                accept hosts="10.0.0.0/8" control="submission"
                accept
            }
            data {
                require header="Date"
                deny lookup="{setting:picky}"
                accept lookup="{setting:wary}" hold="wary"
                accept
            }
        }
        routers { dnslookup "out" transport="smtp" }
        transports { smtp "smtp" }"#;
    // A stranger needs a transaction for each recipient. A submission needs one, and gets a date.
    for client in [r#"header="Date: today""#, r#"client="10.0.0.1""#] {
        for (recipients, expected) in [
            (r#""picky@a.example" "b@a.example""#, "picky@a.example, but it is refused in data"),
            (r#""b@a.example" "picky@a.example""#, "picky@a.example, but it is refused in data"),
            (r#""zoë@a.example" "wary@a.example""#, "wary@a.example, but it is held"),
        ] {
            let file = format!("test \"t\" {client} {{ to {recipients}; accept }}");
            let found = failures_with(rules, &file).await;
            assert!(found.len() == 1 && found[0].contains(expected), "{file}: {found:?}");
        }
    }
    let dropped = r#"test "t" client="10.0.0.1" { to "b@a.example" "trap@a.example"; reject }"#;
    assert_eq!(failures_with(rules, dropped).await, [] as [&str; 0]);
}

#[test]
fn mistakes_in_the_file_are_reported() {
    for (file, expected) in [
        (r#"tset "a""#, "unknown statement \"tset\""),
        (r#"test "a" to="a@b""#, "expected a result"),
        (r#"test "a" { accept }"#, "expected a recipient"),
        (r#"test "a" to="a@b" { accept; reject }"#, "two results"),
        (r#"test "a" to="a@b" { reject 450 }"#, "expected codes such as \"550\""),
        (r#"test "a" to="a@b" { reject; deliver "a@b" }"#, "need mail that is accepted"),
        (r#"test "a" to="a@b" client="x" { accept }"#, "expected an IP address"),
        (r#"test "a" to="a@b" spf="good" { accept }"#, "unknown result"),
        (r#"test "a" to="a@b" { deliver "a@b" hots="x" }"#, "unknown option"),
        (r#"dns { mx "a.example" }"#, "expected a name and the values"),
        ("test {", "tests.kdl:1:"),
    ] {
        let errors = Cases::parse("tests.kdl", file).unwrap_err();
        assert!(
            errors.iter().any(|error| error.to_string().contains(expected)),
            "{file}: {errors:?}"
        );
    }
}
