//! The things that strangers and robots cannot make a list do. All cases share one node.

use std::fs;

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    sink::field,
    wait_for,
};

use super::{AUTHOR, MANAGER, add_records, address, arrived, send, write_list};

const MEMBER: &str = "anna@example.org";

/// Its reply addresses would be longer than 64 characters.
const LONG: &str = "department-of-earth-sciences-postgraduates";

#[test]
fn strangers_and_robots_are_kept_in_bounds() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    add_records(&cluster, "_dmarc.strict TXT \"v=DMARC1; p=reject\"\n");
    let settings = "posting: moderated\nsubscription: approved\n";
    write_list(&cluster, LONG, &[MEMBER.to_owned()], settings);
    write_list(&cluster, "open", &["ben@example.org".to_owned(), at(LONG, "-outgoing")], "");

    typo_is_refused(&cluster);
    post_of_another_list_is_not_approved(&cluster);
    replies_are_limited(&cluster);
    only_people_confirm_and_approve(&cluster);
    only_failures_are_bounces(&cluster);
    banned_and_surplus_posts_cause_no_notices(&cluster);
    reports_are_delivered_if_their_sender_may_post(&cluster);
}

fn at(list: &str, ending: &str) -> String {
    format!("{list}{ending}@lists.cam.ac.uk")
}

fn send_with(cluster: &Cluster, sender: &str, to: &str, header: &str) {
    let content = format!("{header}\r\n\r\nHello.\r\n");
    send_message(cluster.node(1).smart, sender, &[to], content.as_bytes()).unwrap();
}

/// Waits until only held messages and summaries are queued.
fn settle(cluster: &Cluster) {
    wait_for("the lists to finish", PATIENCE, || {
        let queue = cluster.ctl_json(&["queue", "list"]);
        let mut queue = queue.as_array()?.iter();
        queue
            .all(|one| one["state"] == "held" || one.to_string().contains("+summary."))
            .then_some(())
    });
}

/// Counts the messages for an address whose subject contains a text.
fn count(cluster: &Cluster, to: &str, subject: &str) -> usize {
    settle(cluster);
    let mut maildir = cluster.maildir();
    let own = maildir.messages().filter(|filed| filed.recipients.iter().any(|one| one == to));
    own.filter_map(|filed| field(&filed.content, "Subject"))
        .filter(|text| text.contains(subject))
        .count()
}

fn has(cluster: &Cluster, table: &str, key: &str) -> bool {
    settle(cluster);
    cluster.ctl(&["tables", "get", &format!("lists/{LONG}/{table}"), key]).0 == 0
}

fn typo_is_refused(cluster: &Cluster) {
    let file = cluster.dir().join("typo");
    fs::write(&file, "posting: moderatd\n").unwrap();
    let (code, said) =
        cluster.ctl(&["lists", "set", LONG, "--settings", file.to_str().unwrap(), "--force"]);
    assert!(code != 0 && said.contains("settings:1: posting: expected one of"), "{said}");
}

fn post_of_another_list_is_not_approved(cluster: &Cluster) {
    send_with(
        cluster,
        AUTHOR,
        &at("open", ""),
        "From: <carl@strict.example.org>\r\nSubject: smuggled",
    );
    // Nothing changes this post, but without a signature it would still fail DMARC.
    let copy = arrived(cluster, "ben@example.org", "smuggled").content;
    assert!(field(&copy, "From").unwrap().ends_with("<open@lists.cam.ac.uk>"));
    assert!(field(&copy, "Reply-To").unwrap().ends_with("<carl@strict.example.org>"));
    assert_eq!(count(cluster, MEMBER, ""), 0);
}

fn replies_are_limited(cluster: &Cluster) {
    let victim = "victim@example.org";
    for _ in 0..3 {
        send(cluster, 1, victim, &at(LONG, "-subscribe"), "", "");
    }
    assert_eq!(count(cluster, victim, "Confirm"), 1);
    // The limit starts again at midnight, so it must hold for one of two addresses.
    let counts = [victim, "other@example.org"].map(|to| {
        for list in [LONG, "open"].repeat(6) {
            send(cluster, 1, to, &at(list, "-request"), "help", "");
        }
        count(cluster, to, "")
    });
    assert!(counts.iter().any(|count| (1..=10).contains(count)), "{counts:?}");
}

fn reports_are_delivered_if_their_sender_may_post(cluster: &Cluster) {
    let root = "root@example.org";
    write_list(cluster, "ops", &[root.to_owned()], "posting: members\n");
    for (sender, mark, subject, copies) in [
        (root, "auto-generated", "Cron: nightly dump", 1),
        ("robot@example.org", "auto-generated", "Cron: foreign job", 0),
        (root, "auto-replied", "Gone fishing", 0),
        (root, "auto-generated", "Automatic reply: lunch", 0),
    ] {
        let header = format!("From: {sender}\r\nAuto-Submitted: {mark}\r\nSubject: {subject}");
        send_with(cluster, sender, &at("ops", ""), &header);
        assert_eq!(count(cluster, root, subject), copies, "{subject}");
    }
}

fn only_people_confirm_and_approve(cluster: &Cluster) {
    let dora = "dora@example.org";
    let reply_to = |to: &str, subject: &str| {
        let reply_to = address(&field(&arrived(cluster, to, subject).content, "Reply-To").unwrap());
        assert!(reply_to.len() <= 64 + at("", "").len(), "{reply_to}");
        reply_to
    };
    send(cluster, 1, dora, &at(LONG, "-subscribe"), "", "");
    let confirm = reply_to(dora, "Confirm");
    for mark in ["Precedence: bulk", "Auto-Submitted: auto-generated"] {
        send_with(cluster, dora, &confirm, &format!("From: {dora}\r\n{mark}"));
    }
    assert_eq!(count(cluster, MANAGER, dora), 0);
    send(cluster, 1, dora, &confirm, "Re: Confirm", "");
    let decide = reply_to(MANAGER, dora);
    send(cluster, 1, MANAGER, &decide, "Re", "> Approve\r\n\r\nWho is this?");
    assert!(!has(cluster, "members", dora));
    send(cluster, 1, MANAGER, &decide, "Re", "Approve");
    arrived(cluster, dora, "request confirmed");

    let apple =
        format!("From: {dora}\r\nAuto-Submitted: auto-replied\r\nX-Apple-Unsubscribe: true");
    send_with(cluster, dora, &at(LONG, "-unsubscribe"), &apple);
    // It comes from a relay host, so the list asks no question.
    wait_for("the end of the subscription", PATIENCE, || {
        (!has(cluster, "members", dora)).then_some(())
    });
}

fn only_failures_are_bounces(cluster: &Cluster) {
    let path = at(LONG, "-bounces+anna=example.org");
    send_with(cluster, "", &path, &format!("From: {MEMBER}\r\nAuto-Submitted: auto-replied"));
    send(cluster, 1, AUTHOR, &path, "Undeliverable", "No such user.");
    arrived(cluster, MANAGER, "Undeliverable");
    assert!(!has(cluster, "bounces", MEMBER));
    send_with(cluster, "", &path, "From: MAILER-DAEMON@example.org\r\nSubject: failure notice");
    wait_for("the score", PATIENCE, || has(cluster, "bounces", MEMBER).then_some(()));
}

fn banned_and_surplus_posts_cause_no_notices(cluster: &Cluster) {
    let file = cluster.dir().join("bans");
    fs::write(&file, "eve@example.org\n").unwrap();
    let (code, said) =
        cluster.ctl(&["tables", "set", &format!("lists/{LONG}/bans"), file.to_str().unwrap()]);
    assert_eq!(code, 0, "{said}");
    for ending in ["", "-subscribe"] {
        send(cluster, 1, "eve@example.org", &at(LONG, ending), "offer", "");
    }
    assert_eq!(count(cluster, MANAGER, "eve@") + count(cluster, "eve@example.org", ""), 0);

    for _ in 0..14 {
        send(cluster, 1, AUTHOR, &at(LONG, ""), "offer", "");
    }
    // The request to subscribe was the first of ten.
    assert_eq!(count(cluster, MANAGER, AUTHOR), 9);
    let is_queued = cluster.ctl_json(&["queue", "list"]).to_string().contains("+summary.");
    assert!(is_queued || count(cluster, MANAGER, "posts need approval") > 0);
    assert_eq!(count(cluster, MEMBER, ""), 0);
}
