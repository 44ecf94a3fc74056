//! Mailing lists of the node itself: who may post, moderation, subscriptions and bounces.

mod copies;
mod strangers;

use std::{collections::BTreeMap, fs, io::Write as _, time::Duration};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    sink::{Filed, field},
    wait_for,
};

const AUTHOR: &str = "author@example.org";
const MANAGER: &str = "spqr5@hermes.cam.ac.uk";

fn append(cluster: &Cluster, path: &str, text: &str) {
    let mut file = fs::OpenOptions::new().append(true).open(cluster.dir().join(path)).unwrap();
    file.write_all(text.as_bytes()).unwrap();
}

/// Adds records to `example.org`, and waits until the DNS server has loaded them.
fn add_records(cluster: &Cluster, records: &str) {
    append(cluster, "dns/example.org.zone", &format!("{records}*.loaded A 127.66.7.2\n"));
    // Each question is about a new name, because nodes remember that a name does not exist.
    let mut number = 0;
    wait_for("the new records", PATIENCE, || {
        number += 1;
        (cluster.ctl(&["route", &format!("a@n{number}.loaded.example.org")]).0 == 0).then_some(())
    });
}

/// Writes the tables of a list.
fn write_list(cluster: &Cluster, list: &str, members: &[String], settings: &str) {
    let dir = cluster.dir().join("config/lists").join(list);
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("members"), members.join("\n") + "\n").unwrap();
    fs::write(dir.join("managers"), "spqr5@hermes.cam.ac.uk\n").unwrap();
    fs::write(dir.join("settings"), settings).unwrap();
    cluster.apply_config();
}

fn send(cluster: &Cluster, node: u64, from: &str, to: &str, subject: &str, text: &str) {
    let content = format!("From: Some Body <{from}>\r\nSubject: {subject}\r\n\r\n{text}\r\n");
    send_message(cluster.node(node).smart, from, &[to], content.as_bytes()).unwrap();
}

/// Waits for a message whose subject contains this text.
fn arrived(cluster: &Cluster, to: &str, subject: &str) -> Filed {
    wait_for(&format!("{subject:?} for {to}"), PATIENCE, || {
        let mut maildir = cluster.maildir();
        let is_it = |filed: &&Filed| {
            filed.recipients.iter().any(|recipient| recipient == to)
                && field(&filed.content, "Subject").is_some_and(|text| text.contains(subject))
        };
        maildir.messages().find(is_it).cloned()
    })
}

fn address(text: &str) -> String {
    text.trim().trim_matches(['<', '>']).to_owned()
}

#[test]
#[ignore = "needs curl"]
fn list_takes_posts_and_members() {
    let cluster = Cluster::start();
    let member = |name: &str| format!("{name}@example.org");
    let settings =
        "posting: members\nsubscription: open\nprefix: [tea]\nfooter: -- \\nThe tea list\n";
    write_list(&cluster, "tea", &[member("anna"), member("ben")], settings);

    // A member posts. Each one gets an own copy, which says how to leave.
    send(&cluster, 1, &member("anna"), "tea@lists.cam.ac.uk", "biscuits", "Who has some?");
    let post = arrived(&cluster, &member("ben"), "[tea] biscuits");
    let text = String::from_utf8_lossy(&post.content).into_owned();
    assert!(text.contains("Who has some?\r\n\r\n-- \r\nThe tea list"), "{text}");
    assert_eq!(post.sender, "tea-bounces+ben=example.org@lists.cam.ac.uk");
    assert!(field(&post.content, "List-Id").unwrap().contains("<tea.lists.cam.ac.uk>"));
    assert_eq!(
        field(&post.content, "List-Unsubscribe-Post").unwrap(),
        "List-Unsubscribe=One-Click"
    );
    let leave = field(&post.content, "List-Unsubscribe").unwrap();
    let url = leave.split(['<', '>']).nth(1).unwrap().to_owned();

    // No structure of a post keeps it from the members, or stops a node.
    let nested = "Content-Type: message/rfc822\r\n\r\n".repeat(30_000);
    let hollow = "Content-Type: multipart/mixed; boundary=c\r\n\r\nx\r\n--b\r\n".repeat(20_000);
    let hollow = format!("Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n{hollow}");
    for (subject, rest) in [("nested", nested), ("hollow", hollow)] {
        let content = format!("From: {}\r\nSubject: {subject}\r\n{rest}", member("anna"));
        let to = ["tea@lists.cam.ac.uk"];
        send_message(cluster.node(1).smart, &member("anna"), &to, content.as_bytes()).unwrap();
        arrived(&cluster, &member("ben"), subject);
    }

    // One click ends a subscription, on every node.
    let url = url.replace(&cluster.node(1).http.to_string(), &cluster.node(2).http.to_string());
    let answer = std::process::Command::new("curl")
        .args(["-s", "-d", "List-Unsubscribe=One-Click", &url])
        .output();
    let answer = String::from_utf8(answer.unwrap().stdout).unwrap();
    assert!(answer.contains("has been unsubscribed"), "{answer}");
    let members = || cluster.ctl(&["tables", "get", "lists/tea/members", "ben@example.org"]).1;
    assert!(members().contains("not found"), "{}", members());

    // Somebody subscribes by mail, and confirms it.
    send(&cluster, 2, &member("carl"), "tea-subscribe@lists.cam.ac.uk", "hello", "");
    let question = arrived(&cluster, &member("carl"), "Confirm: subscribe");
    let answer_to = address(&field(&question.content, "Reply-To").unwrap());
    send(&cluster, 3, &member("dora"), &answer_to, "Re: Confirm", "I am somebody else");
    send(&cluster, 3, &member("carl"), &answer_to, "Re: Confirm", "yes");
    arrived(&cluster, &member("carl"), "request confirmed");
    arrived(&cluster, &member("dora"), "Mail delivery failed");

    // Strangers need a moderator, who can return the message.
    send(&cluster, 2, AUTHOR, "tea@lists.cam.ac.uk", "buy this", "cheap tea");
    let question = arrived(&cluster, "spqr5@hermes.cam.ac.uk", "needs approval");
    let decide = address(&field(&question.content, "Reply-To").unwrap());
    send(
        &cluster,
        1,
        "spqr5@hermes.cam.ac.uk",
        &decide,
        "Re: waits",
        "Reject: no advertisements, please",
    );
    let returned = arrived(&cluster, AUTHOR, "was not approved");
    let text = String::from_utf8_lossy(&returned.content).into_owned();
    let words: Vec<&str> = text.split_whitespace().collect();
    assert!(words.join(" ").contains("Reason: no advertisements, please"), "{text}");
    send(&cluster, 1, "spqr5@hermes.cam.ac.uk", &decide, "Re: waits", "Approve");
    arrived(&cluster, "spqr5@hermes.cam.ac.uk", "no longer held");

    // Mail for people goes to them.
    send(&cluster, 1, AUTHOR, "tea-request@lists.cam.ac.uk", "a question", "Is it hot?");
    arrived(&cluster, "spqr5@hermes.cam.ac.uk", "a question");
    let posts = cluster
        .maildir()
        .messages()
        .filter(|filed| filed.sender.starts_with("tea-bounces+"))
        .count();
    assert_eq!(posts, 2, "anna and ben got one message");
}

#[test]
fn people_hear_of_mail_although_lists_lead_to_lists() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let set = |table: &str, lines: &str| {
        fs::write(cluster.dir().join("config/lists").join(table), lines).unwrap();
        cluster.apply_config();
    };
    for (list, settings) in [("tea", "posting: moderated\n"), ("team", "")] {
        write_list(&cluster, list, &["anna@example.org".to_owned()], settings);
    }

    // A list would discard the notice.
    set("tea/moderators", "team@lists.cam.ac.uk\n");
    send(&cluster, 1, AUTHOR, "tea@lists.cam.ac.uk", "scones", "Who has some?");
    arrived(&cluster, MANAGER, "needs approval");

    // Its address for requests passes the notice on.
    write_list(&cluster, "cake", &["anna@example.org".to_owned()], "posting: moderated\n");
    set("cake/moderators", "team-request@lists.cam.ac.uk\n");
    set("team/managers", "carl@example.org\n");
    send(&cluster, 1, AUTHOR, "cake@lists.cam.ac.uk", "cream", "Who has some?");
    arrived(&cluster, "carl@example.org", "needs approval");

    set("tea/managers", "ben@example.org\nteam-owner@lists.cam.ac.uk\n");
    set("team/managers", "carl@example.org\nowner-tea@lists.cam.ac.uk\n");
    send(&cluster, 1, AUTHOR, "tea-owner@lists.cam.ac.uk", "hello", "Who is there?");
    arrived(&cluster, "ben@example.org", "hello");
    arrived(&cluster, "carl@example.org", "hello");
    wait_for("the held posts alone", PATIENCE, || {
        (cluster.ctl_json(&["queue", "list"]).as_array()?.len() == 2).then_some(())
    });
    assert!(!ppsw_tests::hops::mainlog(&cluster).contains(" ** "));
}

/// Members of the large list. The domain of every hundredth refuses its mail.
const MEMBERS: usize = 20_000;

#[test]
fn moderated_list_reaches_everybody_once() {
    let mut cluster = Cluster::start();
    let members: Vec<String> = (0..MEMBERS).map(|n| format!("member{n}@example.org")).collect();
    write_list(&cluster, "all", &members, "posting: moderated\n");
    send(&cluster, 1, AUTHOR, "all@lists.cam.ac.uk", "to everybody", "Fire drill at noon.");
    let question = arrived(&cluster, "spqr5@hermes.cam.ac.uk", "needs approval");
    let decide = address(&field(&question.content, "Reply-To").unwrap());
    // Anybody can write to other addresses of the list, but only this one approves.
    for other in ["all-moderate", "all-moderate+1.2.3.aaaaaaaaaaaaaaaa", "all-request", "all-owner"]
    {
        send(&cluster, 2, AUTHOR, &format!("{other}@lists.cam.ac.uk"), "approve", "approve");
    }
    wait_for("these messages to leave the queue", PATIENCE, || {
        (cluster.ctl_json(&["queue", "list"]).as_array()?.len() <= 1).then_some(())
    });
    let list = cluster.ctl_json(&["queue", "list", "--state", "held"]);
    assert_eq!(list.as_array().unwrap().len(), 1, "{list}");
    // The node that has the message dies, and another one continues.
    cluster.kill(1);
    let begun = std::time::Instant::now();
    wait_for("the approval", PATIENCE, || {
        send_message(
            cluster.node(2).smart,
            "spqr5@hermes.cam.ac.uk",
            &[&decide],
            b"From: spqr5@hermes.cam.ac.uk\r\nSubject: Re\r\n\r\nApproved, thank you.\r\n",
        )
        .ok()
    });
    let mut maildir = cluster.maildir();
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    wait_for("all members", Duration::from_secs(600), || {
        // Each member gets a copy of its own, and counting files is cheaper than reading them.
        fs::read_dir(cluster.file.sink.maildir.join("new")).unwrap().nth(MEMBERS - 1)?.unwrap();
        let is_it =
            |filed: &&Filed| field(&filed.content, "Subject").as_deref() == Some("to everybody");
        counts.clear();
        for filed in maildir.messages().filter(is_it) {
            for recipient in &filed.recipients {
                *counts.entry(recipient.clone()).or_default() += 1;
            }
        }
        (counts.len() == MEMBERS).then_some(())
    });
    println!("{MEMBERS} members have it after {:?}", begun.elapsed());
    assert!(counts.values().all(|times| *times == 1), "somebody got it twice");

    // Bounces of some members come at once, and count one day.
    for n in 0..50 {
        let to = format!("all-bounces+member{n}=example.org@lists.cam.ac.uk");
        let content = b"From: <>\r\nSubject: Undelivered\r\n\r\nNo such user.\r\n";
        send_message(cluster.node(2 + n % 2).mx, "", &[&to], content).unwrap();
    }
    for member in ["member49@example.org", "member7@example.org"] {
        wait_for(&format!("the score of {member}"), PATIENCE, || {
            let (_, text) = cluster.ctl(&["tables", "get", "lists/all/bounces", member]);
            text.contains("1 ").then_some(())
        });
    }
    cluster.restart(1);
}
