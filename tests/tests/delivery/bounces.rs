//! Reports from a real node whose policy has no rule about SPF, as bounce parsers and the victims of a
//! forger see them.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr},
    process::Command,
};

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    hops, report, wait_for,
};
use serde_json::Value;

const INSIDE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 9);
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(127, 200, 0, 9);

/// Prints the addresses that Mailman would count as delayed, and as failed.
const FLUFL: &str = "
import email, json, sys, flufl.bounce
found = flufl.bounce.all_failures(email.message_from_binary_file(open(sys.argv[1], 'rb')))
print(json.dumps([sorted(address.decode() for address in kind) for kind in found]))";

fn start() -> Cluster {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let config = cluster.dir().join("config");
    let sink = cluster.file.sink.smtp;
    let policy = format!(
        r#"
        qualify_domain "ours.example"
        lists_domain "lists.ours.example"
        lists_hold_expiry "1s"
        delay_warning "1s"
        domains "local" "ours.example"
        own_domains "+local"
        srs_domain "ours.example"
        acl "all" {{
            mail {{
                warn senders="spared@*" control="client-rewriting" rules="none"
                warn senders="copied@* twice@*" control="client-rewriting" rules="copy"
                accept
            }}
            rcpt {{ accept domains="*ours.example"; accept hosts="127.0.0.0/24" }}
        }}
        rewrite {{
            address "old@ours.example" to="fail-hidden2@hidden.example" flags="T"
            address "*@former.example" to="{{1}}@ours.example"
            masquerade "former.example" flags="F"
            address "js@ours.example" to="john@ours.example"
            address "jane@ours.example" to="js@ours.example"
            address "copied@ours.example" to="js@ours.example"
            address "twice@ours.example" to="js@lab.ours.example"
        }}
        rewrite "none" {{}}
        rewrite "copy" {{
            address "copied@ours.example" to="js@ours.example"
            address "twice@ours.example" to="js@lab.ours.example"
            address "*@lab.ours.example" to="{{1}}@ours.example" flags="F"
        }}
        routers {{
            lists "lists" domains="lists.ours.example"
            redirect "team" local-parts="team" to="fail-hidden1@hidden.example, hidden3@hidden.example"
            redirect "owned" local-parts="owned" to="fail@example.org" errors-to="owner@former.example"
            fail "former" domains="former.example" message="5.1.2 This domain has been renamed"
            redirect "away" local-parts="away" to="fine@example.org"
            fail "full" local-parts="full" message="5.2.2 Mailbox is full"
            fail "shut" local-parts="shut" message="5.7.1 Delivery is not authorized"
            dnslookup "nowhere" domains="nowhere.example.org" transport="smtp" no-more=#true
            manualroute "internet" route="{ip}" transport="smtp"
        }}
        transports {{ smtp "smtp" port={port} }}
        retry {{ rule "F,4s,2s" }}"#,
        ip = sink.ip(),
        port = sink.port()
    );
    let addresses = (1..=3).map(|last| format!("127.10.1.{last} name=mx.ours.example acl=all\n"));
    for old in ["domains", "lists"] {
        fs::remove_dir_all(config.join(old)).unwrap();
    }
    fs::create_dir_all(config.join("lists/tea")).unwrap();
    for (path, text) in [
        ("policy.kdl", policy),
        ("tables/addrparams", addresses.collect()),
        ("lists/tea/members", "member@example.org\n".to_owned()),
        ("lists/tea/managers", "manager@ours.example\n".to_owned()),
        ("lists/tea/settings", "posting: moderated\n".to_owned()),
    ] {
        fs::write(config.join(path), text).unwrap();
    }
    let pushed =
        cluster.ctl(&["tables", "push", config.to_str().unwrap(), "--force", "--reason", "test"]);
    assert_eq!(pushed.0, 0, "{}", pushed.1);
    cluster
}

/// Sends a message. Each recipient may have parameters behind it.
fn send(cluster: &Cluster, from: Ipv4Addr, sender: &str, recipients: &[&str]) {
    let mut client = Client::connect_from(IpAddr::V4(from), cluster.node(1).mx).unwrap();
    client.ehlo().unwrap();
    client.command(&format!("MAIL FROM:<{sender}> RET=FULL")).unwrap().want(250).unwrap();
    for to in recipients {
        client.command(&format!("RCPT TO:{to}")).unwrap().want(250).unwrap();
    }
    client.command("DATA").unwrap().want(354).unwrap();
    let content = format!("From: {sender}\r\nSubject: chosen subject\r\n\r\nchosen body\r\n.");
    client.command(&content).unwrap().want(250).unwrap();
}

/// Waits until the queue is empty, and returns the mail for an address.
fn mail_for(cluster: &Cluster, address: &str) -> Vec<String> {
    let mut maildir = cluster.maildir();
    let mut found = || -> Vec<String> {
        let filed = maildir.messages().filter(|filed| filed.recipients == [address]);
        filed.map(|filed| String::from_utf8(filed.content.clone()).unwrap()).collect()
    };
    wait_for(address, PATIENCE, || (!found().is_empty()).then_some(()));
    hops::wait_for_queue(cluster, &[]);
    found()
}

fn parse(program: &str, arguments: &[&str], report: &str) -> Value {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, report).unwrap();
    let output = Command::new(program).args(arguments).arg(file.path()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
#[ignore = "needs Sisimai and flufl.bounce"]
fn bounce_parsers_understand_every_report() {
    let cluster = start();
    let recipients = [
        "<fail@example.org>",
        "<full@ours.example>",
        "<shut@ours.example>",
        "<a@nowhere.example.org>",
        "<team@ours.example> NOTIFY=SUCCESS,FAILURE",
        "<old@ours.example>",
        "<quota@example.org>",
        "<fine@example.org> NOTIFY=SUCCESS",
    ];
    send(&cluster, INSIDE, "anna@ours.example", &recipients);
    let mut sisimai = Vec::new();
    let mut mailman = Vec::new();
    for text in mail_for(&cluster, "anna@ours.example") {
        assert!(!text.contains("hidden.example") && !text.contains("fail-hidden"), "{text}");
        report::read(text.as_bytes());
        let script = "print Sisimai->dump($ARGV[0]) // '[]'";
        for found in parse("/usr/bin/perl", &["-MSisimai", "-e", script], &text).as_array().unwrap()
        {
            let names = ["recipient", "action", "deliverystatus", "reason"];
            sisimai.push(names.map(|name| found[name].as_str().unwrap()).join(" "));
        }
        let found = parse("/usr/bin/python3", &["-c", FLUFL], &text);
        for (kind, addresses) in ["delayed", "failed"].into_iter().zip(found.as_array().unwrap()) {
            let addresses = addresses.as_array().unwrap().iter();
            mailman.extend(addresses.map(|it| format!("{} {kind}", it.as_str().unwrap())));
        }
    }
    sisimai.sort();
    mailman.sort();
    let expected = [
        "a@nowhere.example.org failed 5.1.2 hostunknown",
        "fail@example.org failed 5.1.1 userunknown",
        "full@ours.example failed 5.2.2 mailboxfull",
        "old@ours.example failed 5.1.1 userunknown",
        "quota@example.org delayed 4.2.2 mailboxfull",
        "quota@example.org failed 4.2.2 mailboxfull",
        "shut@ours.example failed 5.7.1 securityerror",
        "team@ours.example failed 5.2.4 filtered",
    ];
    assert_eq!(sisimai, expected);
    assert_eq!(mailman, expected.map(|line| line.rsplitn(3, ' ').last().unwrap()));
}

#[test]
#[ignore = "needs Python"]
fn forged_sender_gets_only_the_header_of_a_failure() {
    let cluster = start();
    let zone = "victim MX 10 mx.example.org.\nvictim TXT \"v=spf1 ~all\"\n";
    hops::add_to_zone(&cluster, zone, "victim");
    let recipients = [
        "<fine@ours.example> NOTIFY=SUCCESS",
        "<full@ours.example>",
        "<quota@ours.example> NOTIFY=DELAY",
    ];
    for (from, sender, reports) in
        [(OUTSIDE, "a@victim.example.org", 1), (INSIDE, "b@victim.example.org", 3)]
    {
        send(&cluster, from, sender, &recipients);
        let mail = mail_for(&cluster, sender);
        assert_eq!(mail.len(), reports, "{mail:#?}");
        let bounce = mail.iter().find(|text| text.contains("Action: failed")).unwrap();
        let kind = if from == OUTSIDE { "text/rfc822-headers" } else { "message/rfc822" };
        assert_eq!(report::read(bounce.as_bytes()).original, kind);
        assert_eq!(bounce.contains("chosen body"), from == INSIDE);
    }
}

#[test]
fn notice_of_a_list_quotes_only_an_author_who_is_not_forged() {
    let cluster = start();
    for (from, sender) in [(OUTSIDE, "a@example.org"), (INSIDE, "b@example.org")] {
        send(&cluster, from, sender, &["<tea@lists.ours.example>"]);
        let [notice] = &mail_for(&cluster, sender)[..] else { panic!("expected one notice") };
        assert!(notice.contains("has expired"), "{notice}");
        assert_eq!(notice.contains("chosen"), from == INSIDE, "{notice}");
    }
}

#[test]
fn bounce_for_our_own_srs_address_reaches_the_sender() {
    let cluster = start();
    // A node forwards without SRS until it has the secret.
    let tagged = wait_for("an SRS address", PATIENCE, || {
        send(&cluster, OUTSIDE, "a@example.org", &["<away@ours.example>"]);
        let mut maildir = cluster.maildir();
        maildir.messages().map(|filed| filed.sender.clone()).find(|it| it.starts_with("SRS0"))
    });
    send(&cluster, INSIDE, &tagged, &["<full@ours.example>"]);
    assert!(mail_for(&cluster, "a@example.org")[0].contains("Action: failed"));
}

#[test]
fn bounce_is_rewritten_if_its_recipient_was_spared_as_a_sender() {
    let cluster = start();
    send(&cluster, INSIDE, "spared@former.example", &["<fail@example.org>"]);
    assert_eq!(mail_for(&cluster, "spared@ours.example").len(), 1);
}

#[test]
fn bounce_is_rewritten_if_only_a_rule_for_senders_has_changed_its_recipient() {
    let cluster = start();
    send(&cluster, INSIDE, "anna@pc.former.example", &["<fail@example.org>"]);
    assert_eq!(mail_for(&cluster, "anna@ours.example").len(), 1);
}

#[test]
fn bounce_to_a_rewritten_sender_is_not_rewritten_again() {
    let cluster = start();
    send(&cluster, INSIDE, "jane@ours.example", &["<fail@example.org>"]);
    assert_eq!(mail_for(&cluster, "js@ours.example").len(), 1);
}

#[test]
fn bounce_is_not_rewritten_again_after_a_copy_of_a_general_rule() {
    let cluster = start();
    send(&cluster, INSIDE, "copied@ours.example", &["<fail@example.org>"]);
    assert_eq!(mail_for(&cluster, "js@ours.example").len(), 1);
}

#[test]
fn bounce_is_not_rewritten_again_after_a_copy_and_a_rule_for_senders() {
    let cluster = start();
    send(&cluster, INSIDE, "twice@ours.example", &["<fail@example.org>"]);
    assert_eq!(mail_for(&cluster, "js@ours.example").len(), 1);
}

#[test]
fn errors_to_may_name_an_address_that_needs_rewriting() {
    let cluster = start();
    send(&cluster, INSIDE, "anna@ours.example", &["<owned@ours.example>"]);
    assert_eq!(mail_for(&cluster, "owner@ours.example").len(), 1);
}
