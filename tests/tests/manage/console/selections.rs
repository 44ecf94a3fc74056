//! Groups, their links and confirmations select exactly the messages that they count.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    process::{Command, Stdio},
};

use ppsw_tests::{client::send_message, cluster::PATIENCE, process::program, wait_for};
use serde_json::Value;

use super::office::{Office, QUEUE};
use crate::quarantine::hidden;

/// Sends a message from one of our machines, without a login.
fn send(office: &Office, node: u64, sender: &str, recipients: &[&str]) {
    let content = format!("From: {sender}\r\nSubject: Private matter\r\n\r\nx\r\n");
    send_message(office.cluster.node(node).smart, sender, recipients, content.as_bytes()).unwrap();
}

fn wait_until_tried(office: &Office) {
    wait_for("an attempt for each message", PATIENCE, || {
        let new = office.cluster.ctl_json(&["queue", "groups", "--state", "new", "--age=-1d"]);
        (new["messages"] == 0).then_some(())
    });
}

/// The totals take the message with the lowest id as the oldest, but of messages that are sent at
/// the same time, another one may have been received a moment earlier.
fn agree(mut totals: Value, mut reading: Value) -> bool {
    let take_times = |answer: &mut Value| -> Vec<jiff::Timestamp> {
        let groups = answer["groups"].as_array_mut().unwrap().iter_mut();
        groups.map(|group| group["oldest"].take().as_str().unwrap().parse().unwrap()).collect()
    };
    let mut times = take_times(&mut totals).into_iter().zip(take_times(&mut reading));
    totals == reading && times.all(|(one, other)| one.duration_since(other).as_secs() == 0)
}

fn ids(office: &Office, sender: &str) -> Vec<String> {
    let list = office.cluster.ctl_json(&["queue", "list", "--sender", sender]);
    let id = |message: &Value| message["id"].as_str().unwrap().to_owned();
    list.as_array().unwrap().iter().map(id).collect()
}

/// Returns the form with which a page confirms to drop the held messages.
fn confirmation(page: &str) -> String {
    let fields =
        ["counted", "count", "list"].map(|name| format!("{name}={}", hidden(page, name).unwrap()));
    format!("verb=drop&all=yes&state=held&reason=junk&{}", fields.join("&"))
}

/// Queues a letter from Ben and three held messages, whose ids it returns.
fn queue_letter_and_junk(office: &Office) -> Vec<String> {
    office.ctl("suspend example.org --reason test");
    for sender in ["ben", "junk", "junk", "junk"] {
        send(office, 1, &format!("{sender}@example.edu"), &["kim@example.org"]);
    }
    office.ctl("queue hold --sender junk@example.edu");
    ids(office, "junk@example.edu")
}

#[test]
#[ignore = "needs script"]
fn question_of_ppswctl_covers_only_the_messages_that_it_has_counted() {
    let mut office = Office::start(1);
    let junk = queue_letter_and_junk(&office);
    let mut terminal = Command::new("script")
        .args(["-qec", r#""$CTL" --cluster "$FILE" queue drop --state held --reason junk"#])
        .arg("/dev/null")
        .env("CTL", program("ppswctl"))
        .env("FILE", office.cluster.dir().join("cluster.json"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut keyboard = terminal.stdin.take().unwrap();
    let mut screen = BufReader::new(terminal.stdout.take().unwrap());
    let mut question = Vec::new();
    screen.read_until(b'?', &mut question).unwrap();
    let question = String::from_utf8_lossy(&question);
    assert!(question.contains("3 messages from 1 sender"), "{question}");

    office.ctl(&format!("queue release {}", junk[0]));
    office.ctl("queue hold --sender ben@example.edu");
    office.0.cluster.terminate(1);
    office.0.cluster.restart(1);
    office.cluster.wait_ready(1);
    keyboard.write_all(b"y\n").unwrap();
    let mut result = String::new();
    screen.read_to_string(&mut result).unwrap();
    assert!(
        terminal.wait().unwrap().success() && result.contains("2 messages dropped"),
        "{result}"
    );
    assert_eq!(ids(&office, "ben@example.edu").len(), 1);
}

#[test]
#[ignore = "needs curl"]
fn confirmation_reaches_only_the_messages_that_it_has_counted() {
    let mut office = Office::start(1);
    let junk = queue_letter_and_junk(&office);
    let question = format!("{QUEUE}/confirm?verb=drop&all=yes&state=held");
    let olga = office.sign_in("olga");
    let page = olga.get(&question);
    assert!(page.contains("covers the mail that is <strong><bdi>held"), "{page}");
    assert!(page.contains("<button class=\"danger\">Drop 3 messages"), "{page}");
    office.ctl(&format!("queue release {}", junk[0]));
    office.ctl("queue hold --sender ben@example.edu");
    olga.post(QUEUE, &(confirmation(&page) + "x"), "has not been confirmed");
    olga.post(QUEUE, &confirmation(&page), "2 messages were dropped");
    assert_eq!(ids(&office, "ben@example.edu").len(), 1);

    let found = olga.get(&format!("/manage/helpdesk/messages/{}", junk[1]));
    assert!(found.contains("olga (console)") && !found.contains("Private matter"), "{found}");

    let page = olga.get(&question);
    office.0.cluster.terminate(1);
    office.0.cluster.restart(1);
    office.cluster.wait_ready(1);
    office.sign_in("olga").post(QUEUE, &confirmation(&page), "were counted again");
    assert_eq!(office.queued(), 2);
}

#[test]
#[ignore = "needs curl"]
fn group_of_a_forged_sender_does_not_lead_to_the_mail_of_the_user() {
    let office = Office::start(1);
    office.ctl("suspend example.org --reason test");
    office.submit(1, "ben", "example.org", 1);
    (0..4).for_each(|_| send(&office, 1, "ben@example.edu", &["kim@example.org"]));
    let olga = office.sign_in("olga");
    let page = olga.get(&format!("{QUEUE}?by=sender"));
    let link = page.split('"').find(|part| part.contains("sender=ben")).unwrap();
    let page = olga.get(&link.replace("&amp;", "&"));
    assert!(page.contains("4 messages for 4 recipients"), "{page}");
}

#[test]
#[ignore = "needs curl"]
fn group_of_our_own_domain_does_not_lead_to_the_mail_that_it_forwards() {
    let office = Office::start(1);
    office.write("domains/example.edu/aliases", "away: kim@example.org\n");
    office.cluster.apply_config();
    office.ctl("suspend * --reason test");
    for recipient in ["mia@example.edu", "away@example.edu", "away@example.edu"] {
        send(&office, 1, "root@example.edu", &[recipient]);
    }
    wait_until_tried(&office);
    let olga = office.sign_in("olga");
    let page = olga.get(QUEUE);
    let link = page.split('"').find(|part| part.contains("domain=example.edu")).expect(&page);
    let page = olga.get(&link.replace("&amp;", "&"));
    assert!(page.contains("1 message for 1 recipient"), "{page}");
    let page = olga.get("/manage/console/destinations?q=example.edu");
    assert!(page.contains("1 message for 1 recipient"), "{page}");

    let count = |option| office.cluster.ctl_json(&["queue", "summary", option])["messages"].take();
    assert_eq!([count("--final-domain=example.edu"), count("--domain=example.edu")], [1, 3]);
}

#[test]
fn totals_equal_a_reading_of_the_whole_queue_after_each_command() {
    let office = Office::start(3);
    office.ctl("suspend * --reason test");
    for node in 1..=3 {
        office.submit(node, "anna", "example.org", 4);
        office.submit(node, "ben", "Example.ORG", 2);
        send(
            &office,
            node,
            "root@example.edu",
            &["a@example.org", "b@example.org", "mia@example.edu"],
        );
    }
    let conditions = [
        "--all",
        "--state=held",
        "--state=queued",
        "--domain=example.org",
        "--user=<>",
        "--cause=suspended",
    ];
    for command in [
        "queue retry --all",
        "queue hold --recipient reader1@example.org",
        "queue drop --recipient reader0@example.org --reason test",
        "queue drop --recipient a@example.org --reason test",
        "user lock ben --reason test",
        "queue release --user anna --state held",
    ] {
        office.ctl(command);
        wait_until_tried(&office);
        for by in ["destination", "sender", "reason"] {
            for condition in conditions {
                let mut words = vec!["queue", "groups", "--by", by];
                words.extend((condition != "--all").then_some(condition));
                // The totals know nothing of ages. Attempts may still be changing the queue.
                let scanning = [&words[..], &["--age=-1d"]].concat();
                wait_for(&format!("equal answers to {words:?} after {command}"), PATIENCE, || {
                    agree(office.cluster.ctl_json(&words), office.cluster.ctl_json(&scanning))
                        .then_some(())
                });
            }
        }
    }
    assert_eq!(office.cluster.ctl_json(&["queue", "groups"])["messages"], 15);
}
