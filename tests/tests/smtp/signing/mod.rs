//! Mail that a cluster signs, as dkimpy and Debian's opendkim see it.

mod additions;
mod changed;

use std::{
    fs,
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE},
    dkim::txt,
    filters::Filter,
    find, poll,
    sink::field,
    wait_for,
};
use serde_json::Value;

const DOMAIN: &str = "bank.example";
const TO: &str = "b@example.org";

/// Writes the zone of the domain with the records that the cluster wants.
fn publish(cluster: &Cluster) {
    let mut zone = format!(
        "$TTL 1\n@ SOA ns.{DOMAIN}. postmaster.{DOMAIN}. 1 60 60 60 1\n@ NS ns.{DOMAIN}.\n@ MX 10 mx\n\
         mx A 127.10.0.1\n"
    );
    for key in cluster.ctl_json(&["dkim", "list"]).as_array().unwrap() {
        let value = key["value"].as_str().unwrap();
        zone += &format!("{}. TXT {}\n", key["record"].as_str().unwrap(), txt(value));
    }
    fs::write(cluster.dir().join(format!("dns/{DOMAIN}.zone")), zone).unwrap();
}

/// Returns selector and state of all keys.
fn states(cluster: &Cluster) -> Vec<(String, String)> {
    let keys = cluster.ctl_json(&["dkim", "list"]);
    let text = |key: &Value, name: &str| key[name].as_str().unwrap().to_owned();
    keys.as_array().unwrap().iter().map(|k| (text(k, "selector"), text(k, "state"))).collect()
}

fn wait_until_signing(cluster: &Cluster, selector: &str) {
    wait_for("the key signs", PATIENCE, || {
        let wanted = (selector.to_owned(), "signing".to_owned());
        states(cluster).contains(&wanted).then_some(())
    });
}

/// Returns selector and validity of the signatures in all delivered messages with such a subject. A
/// message without a signature has an empty selector.
fn verified(cluster: &Cluster, dir: &Path, subject: &str) -> Vec<(String, String, bool)> {
    let mut files = Vec::new();
    for (number, message) in cluster.maildir().messages().enumerate() {
        let found = field(&message.content, "Subject").unwrap_or_default();
        if found.starts_with(subject) {
            let file = dir.join(format!("{subject}-{number}"));
            fs::write(&file, &message.content).unwrap();
            files.push((found, file));
        }
    }
    let made = Command::new("/usr/bin/python3")
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/smtp/signing/verify.py"))
        .arg(cluster.file.dns.to_string())
        .args(files.iter().map(|(_, file)| file))
        .output()
        .unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let lines = String::from_utf8(made.stdout).unwrap();
    let results: Vec<Value> = lines.lines().map(|l| serde_json::from_str(l).unwrap()).collect();
    let of_file = |(subject, file): (String, std::path::PathBuf)| {
        let result = results.iter().find(|result| result["file"] == file.to_str().unwrap());
        let selector = result.map_or("", |result| result["selector"].as_str().unwrap());
        (subject, selector.to_owned(), result.is_some_and(|result| result["valid"] == true))
    };
    files.into_iter().map(of_file).collect()
}

/// Messages that are easy to break on the way. Their leading dots are doubled.
fn messages(node: u64) -> Vec<(String, Vec<u8>)> {
    let from = format!("From: J\u{fc}rgen <a@{DOMAIN}>\r\n");
    let long = "references".repeat(60) + "\r\n ";
    let make = |name: &str, fields: &str, body: &str| {
        let subject = format!("signed {node} {name}");
        let text = format!("{from}{fields}Subject: {subject}\r\n\r\n{body}");
        (subject, text.into_bytes())
    };
    vec![
        make("plain", "", "hello\r\n"),
        make("empty", "", " \r\n\r\n"),
        make(
            "8-bit",
            "Content-Type: text/plain; charset=utf-8\r\n",
            "gr\u{fc}\u{df}e  \r\n..\r\n...\r\n",
        ),
        make("long", &format!("References: {}x\r\nTo: a,\r\n\tb@x\r\n", long.repeat(20)), "x\r\n"),
        make(
            "large",
            "",
            &"A line that is repeated until the message is large.\r\n".repeat(570_000),
        ),
    ]
}

#[test]
#[ignore = "needs root, OpenDKIM and python3-dkim"]
fn others_verify_what_each_node_signs() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let added = cluster.ctl_json(&["dkim", "add", DOMAIN, "--selector", "one", "--ed25519"]);
    assert_eq!(added[0]["record"], format!("one._domainkey.{DOMAIN}"));
    assert_eq!((&added[0]["state"], added.as_array().unwrap().len()), (&"waiting".into(), 2));
    publish(&cluster);
    wait_until_signing(&cluster, "one");
    wait_until_signing(&cluster, "one-ed25519");

    // Members of a list get the signature of the author.
    let list = cluster.dir().join("config/lists/signed");
    fs::create_dir_all(&list).unwrap();
    fs::write(list.join("members"), format!("{TO}\n")).unwrap();
    fs::write(list.join("managers"), "spqr5@hermes.cam.ac.uk\n").unwrap();
    cluster.apply_config();
    wait_for("the list", PATIENCE, || {
        (cluster.ctl(&["route", "--verify", "signed@lists.cam.ac.uk"]).0 == 0).then_some(())
    });

    let mut expected = 0;
    for node in 1..=3 {
        for (subject, message) in messages(node) {
            let sender = format!("a@{DOMAIN}");
            send_message(cluster.node(node).smart, &sender, &[TO], &message).unwrap();
            expected += 1;
            if !subject.ends_with("large") {
                let to = ["signed@lists.cam.ac.uk"];
                send_message(cluster.node(node).smart, &sender, &to, &message).unwrap();
                expected += 1;
            }
        }
    }
    let mut maildir = cluster.maildir();
    wait_for("all messages", PATIENCE, || {
        let is_signed = |content: &[u8]| {
            field(content, "Subject").is_some_and(|subject| subject.starts_with("signed "))
        };
        let found = maildir.messages().filter(|m| is_signed(&m.content)).count();
        (found == expected).then_some(())
    });
    let results = verified(&cluster, dir.path(), "signed");
    assert_eq!(results.len(), expected);
    for (subject, selector, valid) in &results {
        assert!(*valid && selector == "one", "{subject}: {selector:?} {valid}");
    }

    // opendkim gets what has been delivered.
    let opendkim = Filter::opendkim(Some(cluster.file.dns));
    let file = cluster.dir().join("config/policy.kdl");
    let policy = fs::read_to_string(&file).unwrap();
    let filters = format!("\nfilters {{\n    milter \"dkim\" server={:?}\n}}\n", opendkim.address);
    let policy = policy.replace("/- require passes=\"virus spam\"", "require passes=\"dkim\"");
    fs::write(&file, policy + &filters).unwrap();
    cluster.apply_config();
    let delivered: Vec<Vec<u8>> = maildir
        .messages()
        .filter(|m| field(&m.content, "Subject").is_some_and(|s| s.starts_with("signed 2")))
        .map(|message| message.content.clone())
        .collect();
    let mut client = Client::connect(cluster.node(1).mx).unwrap();
    client.ehlo().unwrap();
    let to = ["spqr1@hermes.cam.ac.uk"];
    for message in &delivered {
        let again = [b"X-Again: yes\r\n".as_slice(), message].concat();
        client.send("x@example.org", &to, &again).unwrap().want(250).unwrap();
    }
    let checked = wait_for("the results of opendkim", PATIENCE, || {
        let again = maildir.messages().filter(|m| field(&m.content, "X-Again").is_some());
        let results = again.map(|message| {
            let header = &message.content[..find(&message.content, "\r\n\r\n").unwrap() + 2];
            let unfolded = String::from_utf8_lossy(header).replace("\r\n\t", " ");
            field(unfolded.as_bytes(), "Authentication-Results").unwrap_or_default()
        });
        let results: Vec<String> = results.collect();
        (results.len() == delivered.len()).then_some(results)
    });
    for result in checked {
        assert!(result.contains("dkim.test; dkim=pass"), "{result}");
    }
}

#[test]
#[ignore = "needs python3-dkim"]
fn rotation_leaves_no_message_without_a_valid_signature() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    cluster.ctl_json(&["dkim", "add", DOMAIN, "--selector", "old"]);
    publish(&cluster);
    wait_until_signing(&cluster, "old");
    let ends = AtomicBool::new(false);
    let mut maildir = cluster.maildir();
    // A failure is reported below, after the senders have stopped.
    let mut wait_for_signature = |selector: &str| {
        let tag = format!("s={selector};");
        (1..=3).all(|node| {
            let subject = format!("Subject: rotated {node} ");
            let is_wanted = |content: &[u8]| find(content, &tag).zip(find(content, &subject));
            poll(PATIENCE, || maildir.messages().find_map(|m| is_wanted(&m.content))).is_some()
        })
    };
    let sent = thread::scope(|threads| {
        let senders: Vec<_> = (1..=3)
            .map(|node| {
                let (to, ends) = (cluster.node(node).smart, &ends);
                threads.spawn(move || {
                    let mut sent = 0;
                    while !ends.load(Ordering::Relaxed) {
                        let text = format!(
                            "From: a@{DOMAIN}\r\nSubject: rotated {node} {sent}\r\n\r\nx\r\n"
                        );
                        send_message(to, &format!("a@{DOMAIN}"), &[TO], text.as_bytes()).unwrap();
                        sent += 1;
                        thread::sleep(Duration::from_millis(20));
                    }
                    sent
                })
            })
            .collect();
        let has_old = wait_for_signature("old");
        let new = cluster.ctl_json(&["dkim", "rotate", DOMAIN, "--selector", "new"]);
        assert_eq!(new[0]["state"], "waiting");
        assert!(states(&cluster).contains(&("old".into(), "signing".into())));
        publish(&cluster);
        wait_until_signing(&cluster, "new");
        let has_new = wait_for_signature("new");
        ends.store(true, Ordering::Relaxed);
        assert!(has_old && has_new, "a node has not signed with both keys");
        senders.into_iter().map(|sender| sender.join().unwrap()).sum::<usize>()
    });
    assert!(states(&cluster).contains(&("old".into(), "retired".into())));
    let results = wait_for("all messages", PATIENCE, || {
        let results = verified(&cluster, dir.path(), "rotated");
        (results.len() >= sent).then_some(results)
    });
    let of = |wanted: &str| results.iter().filter(|(_, selector, _)| selector == wanted).count();
    println!(
        "{sent} messages: {} signed with the old key, {} with the new one",
        of("old"),
        of("new")
    );
    assert!(of("old") > 0 && of("new") > 0);
    assert!(results.iter().all(|(.., valid)| *valid), "{results:?}");
    cluster.ctl_json(&["dkim", "remove", DOMAIN]);
    assert!(states(&cluster).is_empty());
}
