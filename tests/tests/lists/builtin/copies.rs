//! Messages that lists make of other ones: none is lost or made twice, whatever its size.

use std::{fs, net::TcpListener};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    wait_for,
};

use super::{AUTHOR, MANAGER, add_records, address, append, arrived, field, send, write_list};

/// Returns numbered lines, so that a missing or repeated piece shows.
fn text(bytes: usize) -> String {
    (0..bytes / 72).map(|line| format!("{line:070}\r\n")).collect()
}

fn post(cluster: &Cluster, to: &[&str], subject: &str, text: &str) {
    let content = format!("From: {AUTHOR}\r\nSubject: {subject}\r\n\r\n{text}");
    send_message(cluster.node(1).smart, AUTHOR, to, content.as_bytes()).unwrap();
}

fn wait_empty(cluster: &Cluster) {
    let is_empty = || cluster.ctl_json(&["queue", "summary"])["messages"] == 0;
    wait_for("an empty queue", PATIENCE * 2, || is_empty().then_some(()));
}

#[test]
fn large_posts_reach_every_list_once() {
    let mut cluster = Cluster::start();
    for list in ["one", "two"] {
        write_list(&cluster, list, &[format!("{list}@example.org")], "footer: bye\n");
    }
    let lists = ["one@lists.cam.ac.uk", "two@lists.cam.ac.uk"];
    // Each copy would fit into one log entry, but not both.
    let body = text(1_700_000);
    post(&cluster, &[lists[0], lists[1], "One@lists.cam.ac.uk"], "both", &body);
    for member in ["one@example.org", "two@example.org"] {
        let copy = arrived(&cluster, member, "both").content;
        assert!(copy.ends_with(format!("\r\n\r\n{body}\r\nbye\r\n").as_bytes()), "{member}");
    }
    let body = text(4_000_000);
    post(&cluster, &["one-request@lists.cam.ac.uk"], "for the managers", &body);
    assert!(arrived(&cluster, MANAGER, "for the managers").content.ends_with(body.as_bytes()));

    // The other recipient's server never greets, so the attempt is still running when its node dies.
    let silent = TcpListener::bind(("127.66.7.1", cluster.file.sink.smtp.port())).unwrap();
    add_records(&cluster, "slow MX 10 mx.slow\nmx.slow A 127.66.7.1\n");
    post(&cluster, &[lists[0], lists[1], "a@slow.example.org"], "slow", &text(3_000_000));
    let log = cluster.node_dir(1).join("log/mainlog");
    wait_for("both copies", PATIENCE, || {
        // Three messages and their five copies have left the queue, except for the last post.
        (fs::read_to_string(&log).unwrap().matches("Completed").count() == 7).then_some(())
    });
    cluster.kill(1);
    drop(silent);
    wait_for("the next attempt", PATIENCE * 2, || {
        let (_, said) = cluster.ctl(&["queue", "list", "--domain", "slow.example.org", "--json"]);
        said.contains("refused").then_some(())
    });
    cluster.restart(1);
    wait_for("the drop", PATIENCE, || {
        let drop = ["queue", "drop", "--domain", "slow.example.org", "--reason", "test", "--yes"];
        (cluster.ctl(&drop).0 == 0).then_some(())
    });
    wait_empty(&cluster);
    let mut maildir = cluster.maildir();
    let subjects: Vec<_> =
        maildir.messages().filter_map(|filed| field(&filed.content, "Subject")).collect();
    for subject in ["both", "slow"] {
        assert_eq!(subjects.iter().filter(|found| *found == subject).count(), 2, "{subject}");
    }
}

#[test]
fn held_mail_expires_and_its_author_is_told() {
    let cluster = Cluster::start();
    add_records(&cluster, "_dmarc.strict TXT \"v=DMARC1; p=reject\"\n");
    let settings = "posting: moderated\nprefix: [tea]\n";
    write_list(&cluster, "tea", &["anna@example.org".to_owned()], settings);
    let text_of = |to, subject| {
        let content = arrived(&cluster, to, subject).content;
        String::from_utf8_lossy(&content).split_whitespace().collect::<Vec<_>>().join(" ")
    };

    // The held copy names the list instead of its author, who must hear of the rejection all the same.
    let content = b"From: ben@strict.example.org\r\nSubject: scones\r\n\r\nHello.\r\n";
    send_message(cluster.node(1).smart, AUTHOR, &["tea@lists.cam.ac.uk"], content).unwrap();
    let question = arrived(&cluster, MANAGER, "needs approval");
    let log = cluster.node_dir(1).join("log/mainlog");
    wait_for("the hold in the mail log", PATIENCE, || {
        fs::read_to_string(&log).unwrap().contains("held by list").then_some(())
    });
    let decide = address(&field(&question.content, "Reply-To").unwrap());
    send(&cluster, 2, MANAGER, &decide, "Re: waits", "Reject: too dry");
    assert!(text_of(AUTHOR, "was not approved").contains("Reason: too dry"));

    send(&cluster, 1, AUTHOR, "tea@lists.cam.ac.uk", "biscuits", "Who has some?");
    let rule = ["queue", "hold", "--sender", "carl@example.org", "--standing", "1h", "--yes"];
    assert_eq!(cluster.ctl(&[&rule[..], &["--reason", "test"]].concat()).0, 0);
    // Rules need a moment to reach all nodes, and a message that is too early is simply delivered.
    wait_for("a held post and other held mail", PATIENCE, || {
        send(&cluster, 1, "carl@example.org", "anna@example.org", "private", "Hello.");
        let held = cluster.ctl_json(&["queue", "list", "--state", "held"]).to_string();
        (held.contains("carl@example.org") && held.contains("tea-outgoing")).then_some(())
    });

    append(&cluster, "config/policy.kdl", "\nlists_hold_expiry \"1s\"\n");
    cluster.apply_config();
    let notice = text_of(AUTHOR, "has expired");
    assert!(notice.contains("biscuits") && notice.contains("this list is moderated"), "{notice}");
    let held = cluster.ctl_json(&["queue", "list", "--state", "held"]).to_string();
    assert!(held.contains("carl@example.org") && !held.contains("tea-outgoing"), "{held}");

    append(&cluster, "config/policy.kdl", "hold_expiry \"1s\"\n");
    cluster.apply_config();
    assert!(text_of("carl@example.org", "delivery failed").contains("nobody released it in time"));
    wait_empty(&cluster);
    let mut maildir = cluster.maildir();
    assert!(!maildir.messages().any(|filed| filed.sender.starts_with("tea-bounces")));
}
