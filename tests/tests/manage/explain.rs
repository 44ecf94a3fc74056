//! `ppswctl session`, `route` and `policy check` explain what a node would do, and why.

use std::{fs, path::Path, process::Command};

use ppsw_tests::{cluster::Cluster, process::program};
use serde_json::Value;

#[test]
fn dry_runs_explain_decisions() {
    let cluster = Cluster::start();
    let before = cluster.figure(1, "ppsw_smtp_commands_total", "").unwrap_or(0.0);

    // A stranger tries to relay, and then sends to a local recipient.
    let commands = "EHLO client.example\nMAIL FROM:<x@example.org>\nRCPT TO:<y@example.com>\n\
                    RCPT TO:<spqr1@hermes.cam.ac.uk>\nDATA\nSubject: x\n\nbody\n.\nQUIT\n";
    let ends = ["--client", "127.200.0.1", "--server", "127.10.1.1"];
    let (code, text) = cluster.session(&ends, commands);
    println!("{text}");
    assert_eq!(code, 0, "{text}");
    for expected in [
        "< 220 ",
        "connect of acl \"mx\"",
        "require domains=\"+ours\" message=\"Relaying is not permitted\"",
        "domains=\"+ours\": no (example.com matches no item)",
        "=> deny",
        "< 550 5.7.1 Relaying is not permitted",
        "domains=\"+ours\": yes (hermes.cam.ac.uk: +ours → +local → table domainlist)",
        "=> accept",
        "< 354 ",
        "< 221 ",
        "Nothing was accepted or sent.",
    ] {
        assert!(text.contains(expected), "{expected} is missing in:\n{text}");
    }
    // An authenticated session with JSON output.
    let ends = ["--client", "127.200.0.1", "--server", "127.10.1.3", "--service", "submission"];
    let arguments = [&ends[..], &["--auth", "spqr1", "--json"]].concat();
    let commands = "EHLO x\nMAIL FROM:<spqr1@hermes.cam.ac.uk>\nRCPT TO:<y@example.org>\nQUIT\n";
    let (code, text) = cluster.session(&arguments, commands);
    assert_eq!(code, 0, "{text}");
    let steps: Value = serde_json::from_str(&text).unwrap();
    let rcpt = &steps[3];
    assert_eq!(rcpt["command"], "RCPT TO:<y@example.org>");
    assert!(rcpt["reply"][0].as_str().unwrap().starts_with("250"), "{rcpt:#}");
    let rules = rcpt["stages"][0]["rules"].as_array().unwrap();
    assert_eq!(rules.last().unwrap()["verdict"], "accept", "{rcpt:#}");

    // STARTTLS needs no handshake here, but resets the session. BDAT works as well.
    let commands = "EHLO x\nAUTH PLAIN AGEAYg==\nSTARTTLS\nMAIL FROM:<a@example.org>\nEHLO x\nSTARTTLS\n\
                    MAIL FROM:<spqr1@hermes.cam.ac.uk>\nRCPT TO:<postmaster@cam.ac.uk>\nBDAT 14\nSubject: x\n\nBDAT 2 LAST\nhi\n\
                    BDAT 3\nabc\nQUIT\n";
    let (code, text) = cluster.session(&ends, commands);
    println!("{text}");
    assert_eq!(code, 0, "{text}");
    for expected in [
        "> AUTH PLAIN AGEAYg==\n< 538 ",
        "> STARTTLS\n    starttls of acl \"submit\": no rules\n< 220 ",
        "> MAIL FROM:<a@example.org>\n< 503 ",
        "< 250-AUTH PLAIN LOGIN",
        "> STARTTLS\n< 503 ",
        "> BDAT 14\n> Subject: x\n    predata of acl \"submit\": no rules\n< 250 2.0.0 14 octets",
        "> BDAT 2 LAST\n> hi\n    data of acl \"submit\":\n",
        "accept\n           => accept\n    Sender: ",
        "\n< 250 2.0.0 OK id=",
        "> BDAT 3\n> abc\n< 503 ",
        "< 221 ",
    ] {
        assert!(text.contains(expected), "{expected} is missing in:\n{text}");
    }
    let (code, text) = cluster
        .session(&ends, "EHLO x\nMAIL FROM:<>\nRCPT TO:<postmaster@cam.ac.uk>\nBDAT 3\nabcd\n");
    assert!(code != 0 && text.contains("the chunk ends inside this line"), "{text}");

    // A message from a file takes the place of DATA.
    let file = cluster.dir().join("message.eml");
    fs::write(&file, "From: x@example.org\nSubject: hello\n\n.\nand more\n").unwrap();
    let ends = ["--client", "127.200.0.1", "--server", "127.10.1.1"];
    let arguments = [&ends[..], &["--message", file.to_str().unwrap()]].concat();
    let envelope = "EHLO x\nMAIL FROM:<x@example.org>\nRCPT TO:<spqr1@hermes.cam.ac.uk>\n";
    for end in ["", "data\nQUIT\n"] {
        let (code, text) = cluster.session(&arguments, &format!("{envelope}{end}"));
        assert_eq!(code, 0, "{text}");
        for expected in [
            "< 354 ",
            "> .\n    data of acl \"mx\":\n",
            "control authentication-results\n",
            "dmarc=\"reject permerror\": no (DMARC of example.org: none)\n",
            "< 250 2.0.0 OK id=",
        ] {
            assert_eq!(text.matches(expected).count(), 1, "{expected} in:\n{text}");
        }
    }
    let (code, text) = cluster.session(&arguments, "EHLO x\n");
    assert!(code == 0 && text.contains("< 503 ") && !text.contains("> .\n"), "{text}");

    // A client certificate that exists only in the dry run.
    let ends = ["--client", "127.0.0.1", "--server", "127.10.1.2", "--certificate", "a.example"];
    let (code, text) = cluster.session(&ends, "QUIT\n");
    assert_eq!(code, 0, "{text}");

    // The dry runs have left no message, and no commands in the metrics.
    assert!(cluster.ctl_json(&["queue", "list"]).as_array().unwrap().is_empty());
    let after = cluster.figure(1, "ppsw_smtp_commands_total", "").unwrap_or(0.0);
    assert!((after - before).abs() < 0.5, "{before} {after}");

    // Routes have an exit code for each kind of result.
    for (address, code, expected) in [
        ("fellows@botolph.cam.ac.uk", 0, "=> spqr2@hermes.cam.ac.uk"),
        ("x@broken.example.org", 1, "== x@broken.example.org"),
        ("nobody@cam.ac.uk", 2, "** nobody@cam.ac.uk"),
    ] {
        let (is, text) = cluster.ctl(&["route", address]);
        println!("{text}");
        assert_eq!(is, code, "{text}");
        assert!(text.contains(expected) && text.contains("not asked: "), "{text}");
    }
    let routes = cluster.ctl_json(&["route", "fellows@botolph.cam.ac.uk"]);
    assert_eq!(routes[0]["targets"][0]["result"], "deliver", "{routes:#}");
}

/// Pushes a policy with a table of aliases, and returns what `ppswctl` says.
fn push(cluster: &Cluster, dir: &Path, policy: &str, aliases: &str) -> String {
    fs::create_dir_all(dir.join("domains/y.example")).unwrap();
    fs::write(dir.join("domains/y.example/aliases"), aliases).unwrap();
    fs::write(dir.join("policy.kdl"), policy).unwrap();
    let (code, text) =
        cluster.ctl(&["policy", "push", dir.to_str().unwrap(), "--reason", "test", "--force"]);
    assert_eq!(code, 0, "{text}");
    text
}

#[test]
fn dry_run_shows_the_replies_for_each_recipient_beside_the_final_dot() {
    let cluster = Cluster::start();
    let policy = r#"personality "mx" name="mx.y.example"
        acl "mx" {
            rcpt {
                require domains="y.example"
                discard local-parts="nobody"
                accept local-parts="strict" settings="strict=yes"
                accept
            }
            data { deny lookup="{setting:strict}"; accept }
        }"#;
    push(&cluster, &cluster.dir().join("pushed"), policy, "");

    let commands = "EHLO x\nMAIL FROM:<a@example.org> PRDR\nRCPT TO:<strict@y.example>\n\
                    RCPT TO:<a@far.example>\nRCPT TO:<nobody@y.example>\nRCPT TO:<b@y.example>\n\
                    DATA\nSubject: x\n.\nNOOP\nQUIT\n";
    let arguments = ["--client", "127.200.0.1", "--server", "127.10.1.1", "--json"];
    let (code, text) = cluster.session(&arguments, commands);
    assert_eq!(code, 0, "{text}");
    let steps: Vec<Value> = serde_json::from_str(&text).unwrap();
    let codes = |command: &str| {
        let step = steps.iter().find(|step| step["command"] == command).unwrap();
        let lines = step["reply"].as_array().unwrap().iter();
        Vec::from_iter(lines.map(|line| &line.as_str().unwrap()[..3])).join(" ")
    };
    assert_eq!([".", "NOOP", "QUIT"].map(codes), ["353 550 250 250 250", "250", "221"], "{text}");
}

#[test]
fn push_warns_if_the_live_tables_give_the_postmaster_no_mailbox() {
    const WARNING: &str = "warning: mail for postmaster@y.example fails";
    let cluster = Cluster::start();
    let dir = cluster.dir().join("pushed");
    let policy = r#"qualify_domain "y.example"
        routers {
            redirect "aliases" to="{table:domains/{domain}/aliases:{local_part}}"
            manualroute "store" local-parts="anna" route="127.10.0.1" transport="smtp"
            fail "unknown" message="No such user"
        }
        transports { smtp "smtp" }"#;
    for (aliases, is_warned) in [
        ("postmaster: anna@y.example, gone@y.example\n", false),
        ("postmaster: gone@y.example\n", true),
        ("office: anna@y.example\n", true),
    ] {
        let text = push(&cluster, &dir, policy, aliases);
        assert_eq!(text.contains(WARNING), is_warned, "{aliases}: {text}");
    }

    // The starter, a site that still awaits its users, and a relay have no such fault.
    for (name, options) in [
        ("starter", &[][..]),
        ("empty", &["--no-examples"]),
        ("relay", &["--relay-only", "--provider", "127.10.0.1"]),
    ] {
        let dir = cluster.dir().join(name);
        let dir = dir.to_str().unwrap();
        let new = ["policy", "new", dir, "--domain", "z.example", "--hostname", "mx.z.example"];
        let (code, text) = cluster.ctl(&[&new[..], options].concat());
        assert_eq!(code, 0, "{text}");
        let (code, text) = cluster.ctl(&["policy", "push", dir, "--reason", "test", "--force"]);
        assert!(code == 0 && !text.contains("mail for postmaster"), "{name}: {text}");
    }

    // A table that was set in the cluster overrides the pushed file.
    let file = cluster.dir().join("aliases");
    fs::write(&file, "postmaster: anna@y.example\n").unwrap();
    let (code, text) =
        cluster.ctl(&["domains", "set", "y.example", "--aliases", file.to_str().unwrap()]);
    assert_eq!(code, 0, "{text}");
    let text = push(&cluster, &dir, policy, "");
    assert!(!text.contains(WARNING), "{text}");
}

#[test]
fn policy_check_reports_all_errors() {
    let dir = tempfile::tempdir().unwrap();
    let policy = r#"
domains "ours" { table "domainlst" }
acl "mx" { rcpt {
    requre verify="sender"
    deny helo-matches="(["
    accept
} }
acl "a" { deny acl="b"; accept }
acl "b" { deny acl="a"; accept }
"#;
    fs::create_dir(dir.path().join("tables")).unwrap();
    fs::write(dir.path().join("tables/domainlist"), "cam.ac.uk\n").unwrap();
    fs::write(dir.path().join("policy.kdl"), policy).unwrap();
    let run = |arguments: &[&str]| {
        let output = Command::new(program("ppswctl"))
            .args(["policy", "check"])
            .arg(dir.path())
            .args(arguments)
            .output()
            .unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.code().unwrap(), String::from_utf8_lossy(&text).into_owned())
    };
    let (code, text) = run(&[]);
    println!("{text}");
    assert_eq!(code, 1, "{text}");
    for expected in [
        "policy.kdl:2:24: unknown table \"domainlst\"",
        "did you mean \"domainlist\"?",
        "policy.kdl:4:5: unknown verb \"requre\"",
        "did you mean \"require\"?",
        "policy.kdl:5:10: no regular expression",
        "escape a literal bracket with a backslash",
        "policy.kdl:8:5: this acl calls itself",
        "remove one of these calls: a → b → a",
        "4 errors in",
    ] {
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(words.contains(expected), "{expected} is missing in:\n{text}");
    }
    let (code, text) = run(&["--json"]);
    assert_eq!(code, 1);
    let errors: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(errors[1]["line"], 4, "{errors:#}");
    assert_eq!(errors[1]["help"], "did you mean \"require\"?", "{errors:#}");

    fs::write(dir.path().join("policy.kdl"), "").unwrap();
    let (code, text) = run(&[]);
    assert!(code == 0 && text.contains("good"), "{text}");
}

#[test]
fn route_names_what_the_transport_adds() {
    let dir = tempfile::tempdir().unwrap();
    let policy = r#"
text "outside" plain="This comes from outside."
routers {
    manualroute "store" domains="example.edu" route="192.0.2.1" transport="store"
    manualroute "rest" route="192.0.2.2" transport="smtp"
}
transports {
    lmtp "store" external-banner="outside" external-tag="[EXT]"
    smtp "smtp"
}
"#;
    fs::write(dir.path().join("policy.kdl"), policy).unwrap();
    let route = |arguments: &[&str]| {
        let mut command = Command::new(program("ppswctl"));
        command.args(["route", "--offline", "--dir"]).arg(dir.path()).args(arguments);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let text = route(&["anna@example.edu"]);
    assert!(text.contains("mail from outside gets the banner \"outside\""), "{text}");
    assert!(text.contains("mail from outside gets the tag \"[EXT]\""), "{text}");
    assert!(!route(&["dora@example.org"]).contains("outside"));

    let report: Value = serde_json::from_str(&route(&["--json", "anna@example.edu"])).unwrap();
    let banner = serde_json::json!({ "option": "external-banner", "value": "outside" });
    assert_eq!(report[0]["targets"][0]["changes"][1], banner);
}
