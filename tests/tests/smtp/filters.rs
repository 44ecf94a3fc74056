//! Debian's content filters at a real cluster: what they refuse, mark and hold, and what happens when
//! they fail.

use std::{
    collections::HashSet,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ppsw_tests::{
    client::{Client, Reply},
    cluster::{Cluster, PATIENCE},
    filters::{CLAMD_BYTES_MAX, EICAR, Filter, GTUBE, GTUBE_MARKED, OWN_SPAM},
    hops::change_policy,
    milter::{Milter, Script},
    patient, process,
    sink::field,
    wait_for,
};
use rustix::process::Signal;

const TO: &str = "spqr1@hermes.cam.ac.uk";

/// Sessions that send mail while a filter fails.
const SESSIONS: usize = 50;

fn message(subject: &str, body: &str) -> String {
    format!("From: a@example.org\r\nTo: {TO}\r\nSubject: {subject}\r\n\r\n{body}\r\n")
}

/// Sends a message from the Internet.
fn send(cluster: &Cluster, subject: &str, body: &str) -> Reply {
    let mut client = Client::connect(cluster.node(1).mx).unwrap();
    client.ehlo().unwrap();
    client.send("a@example.org", &[TO], message(subject, body).as_bytes()).unwrap()
}

/// Sends a message as a user.
fn submit(cluster: &Cluster, subject: &str, body: &str) -> Reply {
    let mut client = Client::connect(cluster.node(1).submission).unwrap();
    client.ehlo().unwrap();
    client.start_tls().unwrap();
    client.ehlo().unwrap();
    client.auth_plain("spqr1", cluster.password("spqr1")).unwrap();
    client.send(TO, &["b@example.org"], message(subject, body).as_bytes()).unwrap()
}

/// Returns the header of the delivered message with this subject.
fn delivered(cluster: &Cluster, subject: &str) -> String {
    let mut maildir = cluster.maildir();
    wait_for(subject, PATIENCE, || {
        let mut messages = maildir.messages();
        let found = messages.find(|m| field(&m.content, "Subject").as_deref() == Some(subject))?;
        let text = String::from_utf8(found.content.clone()).unwrap();
        Some(text.split_once("\r\n\r\n").unwrap().0.to_owned())
    })
}

fn is_marked(header: &str) -> bool {
    assert!(header.to_lowercase().matches("\r\nx-spam: ").count() <= 1, "{header}");
    header.contains("\r\nX-Spam: Yes")
}

#[test]
#[ignore = "needs root, ClamAV, rspamd and SpamAssassin"]
fn viruses_are_refused_and_spam_is_refused_or_marked() {
    let (clamd, rspamd, spamd) = thread::scope(|scope| {
        let start = [Filter::clamd, Filter::rspamd, Filter::spamd].map(|start| scope.spawn(start));
        start.map(|filter| filter.join().unwrap()).into()
    });
    let filters =
        ["--clamd", &clamd.address, "--rspamd", &rspamd.address, "--spamd", &spamd.address];
    let cluster = Cluster::start_with(&[&["--nodes", "1"], &filters[..]].concat());
    // As many uploads stall as there are connections to clamd.
    let stall = |_| {
        let mut client = Client::connect(cluster.node(1).mx).unwrap();
        client.ehlo().unwrap();
        client.envelope("a@example.org", &[TO]).unwrap().want(354).unwrap();
        client
            .send_raw(message("slow", &"0123456789abcdef\r\n".repeat(20_000)).as_bytes())
            .unwrap();
        client
    };
    let mut stalled: Vec<Client> = (0..10).map(stall).collect();
    assert_eq!(send(&cluster, "clean", "hello").code, 250);
    assert!(!is_marked(&delivered(&cluster, "clean")));
    assert_eq!(stalled[0].command(".").unwrap().code, 250);

    // ClamAV does not recognize mail by such a header, and would not decode it.
    let encoded = STANDARD.encode(EICAR);
    let shouted = format!(
        "FROM: a@example.org\r\nMIME-VERSION: 1.0\r\nCONTENT-TYPE: application/octet-stream\r\n\
         CONTENT-TRANSFER-ENCODING: base64\r\n\r\n{encoded}\r\n"
    );
    let reply = stalled[0].send("a@example.org", &[TO], shouted.as_bytes()).unwrap();
    assert!(reply.code == 550 && reply.text.contains("Eicar"), "{reply:?}");
    drop(stalled);

    for reply in [send(&cluster, "virus", EICAR), submit(&cluster, "virus", EICAR)] {
        assert_eq!(reply.code, 550, "{reply:?}");
        assert!(reply.text.starts_with("5.7.1 ") && reply.text.contains("Eicar"), "{reply:?}");
    }
    let reply = send(&cluster, "spam", GTUBE);
    assert!(reply.code == 550 && reply.text.starts_with("5.7.1 "), "{reply:?}");
    for (subject, body) in [("marked by rspamd", GTUBE_MARKED), ("marked by spamd", OWN_SPAM)] {
        assert_eq!(send(&cluster, subject, body).code, 250);
        assert!(is_marked(&delivered(&cluster, subject)), "{subject}");
    }

    // Nobody has looked into all of this one.
    let large = "0123456789abcdef 0123456789abcdef\r\n".repeat(CLAMD_BYTES_MAX / 32);
    assert_eq!(send(&cluster, "large", &large).code, 250);
    let held = cluster.ctl_json(&["queue", "list", "--state", "held"]);
    let [suspect] = held.as_array().unwrap().as_slice() else { panic!("{held}") };
    let reason = suspect["reason"].as_str().unwrap();
    assert!(reason.starts_with("clamd: ") && reason.contains("Limits.Exceeded"), "{held}");
    assert!(suspect["score"].is_null(), "{held}");
    let id = suspect["id"].as_str().unwrap();
    let (_, log) = cluster.ctl(&["log", "--id", id]);
    assert!(log.contains("held"), "{log}");
    assert_eq!(cluster.ctl(&["queue", "release", id, "--yes"]).0, 0);
    delivered(&cluster, "large");

    // The same checks without sending anything.
    let file = cluster.dir().join("suspect");
    std::fs::write(&file, message("made up", EICAR)).unwrap();
    let ends = ["--client", "127.200.0.1", "--server", "127.10.1.1", "--message"];
    let arguments = [&ends[..], &[file.to_str().unwrap()]].concat();
    let envelope = format!("EHLO x\nMAIL FROM:<a@example.org>\nRCPT TO:<{TO}>\n");
    let (_, text) = cluster.session(&arguments, &envelope);
    assert!(text.contains("passes=\"clamd rspamd spamd\": no ("), "{text}");
    assert!(text.contains("< 550 5.7.1 Message contains a virus"), "{text}");
}

/// The observations of a test's clients.
#[derive(Default)]
struct Seen {
    accepted: Mutex<Vec<String>>,
    /// The durations of messages that no filter checks.
    times: Mutex<Vec<Duration>>,
}

/// Ends the sessions of a test.
struct End<'a>(&'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "needs root, ClamAV, rspamd and SpamAssassin"]
fn failing_filters_lose_nothing_and_let_no_virus_pass() {
    let mut filters: Vec<Filter> = thread::scope(|scope| {
        // This one needs no DNS, because nothing is signed.
        let opendkim = || Filter::opendkim(None);
        let starts: [fn() -> Filter; 4] = [Filter::clamd, Filter::rspamd, Filter::spamd, opendkim];
        let started = starts.map(|start| scope.spawn(start));
        started.into_iter().map(|filter| filter.join().unwrap()).collect()
    });
    let flags = ["--clamd", "--rspamd", "--spamd", "--milter"];
    let addresses = filters.iter().map(|filter| filter.address.clone()).collect::<Vec<_>>();
    let arguments = flags.iter().zip(&addresses).flat_map(|(flag, address)| [*flag, address]);
    let cluster = Cluster::start_with(&arguments.collect::<Vec<_>>());
    // Clients of the smarthost show that mail without filters is not held up.
    change_policy(&cluster, &[("scanned.\n        require", "scanned.\n        /- require")]);
    let (seen, done) = (Seen::default(), AtomicBool::new(false));
    thread::scope(|scope| {
        for session in 0..SESSIONS {
            let (cluster, seen, done) = (&cluster, &seen, &done);
            scope.spawn(move || {
                let node = cluster.node(session as u64 % 3 + 1);
                for number in 0.. {
                    if done.load(Ordering::Relaxed) {
                        break;
                    }
                    // Without a pause, the sessions would use all processors.
                    thread::sleep(Duration::from_millis(500 + 20 * session as u64));
                    let subject = format!("{session}-{number}");
                    let has_virus = (session + number) % 4 == 3;
                    let body = if has_virus { EICAR } else { "hello" };
                    let Ok(mut client) = Client::connect(node.mx) else { continue };
                    let Ok(_) = client.ehlo() else { continue };
                    let text = message(&subject, body);
                    let reply = client.send("a@example.org", &[TO], text.as_bytes());
                    match reply.map(|reply| reply.code) {
                        Ok(250) => {
                            assert!(!has_virus, "a virus was accepted");
                            seen.accepted.lock().unwrap().push(subject);
                        }
                        Ok(550) => assert!(has_virus, "clean mail was refused"),
                        Ok(code) => assert!((400..500).contains(&code), "{code}"),
                        Err(_) => {}
                    }
                }
            });
        }
        // Clients that need no filter.
        let (cluster, seen, done) = (&cluster, &seen, &done);
        scope.spawn(move || {
            while !done.load(Ordering::Relaxed) {
                let begun = Instant::now();
                let mut client = Client::connect(cluster.node(1).smart).unwrap();
                client.ehlo().unwrap();
                let text = message("unfiltered", "x");
                let reply = client.send(TO, &["b@example.org"], text.as_bytes()).unwrap();
                assert_eq!(reply.code, 250, "{reply:?}");
                seen.times.lock().unwrap().push(begun.elapsed());
                thread::sleep(Duration::from_millis(250));
            }
        });
        // Also if this thread panics: the others would never end.
        let _end = End(done);
        let accepted = || seen.accepted.lock().unwrap().len();
        for filter in &mut filters {
            let goal = accepted() + SESSIONS / 2;
            wait_for("mail to pass all filters", PATIENCE, || (accepted() > goal).then_some(()));
            // Longer than the ten seconds that a filter has.
            filter.freeze();
            thread::sleep(Duration::from_secs(11));
            filter.thaw();
            filter.slow_down(Duration::from_secs(3));
            filter.kill();
            thread::sleep(Duration::from_secs(2));
            filter.restart();
        }
    });
    let accepted = seen.accepted.into_inner().unwrap();
    assert!(accepted.len() > SESSIONS, "only {} accepted", accepted.len());
    let mut maildir = cluster.maildir();
    wait_for("all accepted mail", PATIENCE, || {
        let all: HashSet<String> =
            maildir.messages().filter_map(|m| field(&m.content, "Subject")).collect();
        accepted.iter().all(|subject| all.contains(subject)).then_some(())
    });
    let mut times = seen.times.into_inner().unwrap();
    times.sort_unstable();
    let (median, slowest) = (times[times.len() / 2], times[times.len() - 1]);
    println!("{} accepted; others took {median:?}, at most {slowest:?}", accepted.len());
    assert!(median < patient(Duration::from_millis(500)), "{median:?}");
    // A message that had waited for a frozen filter would have taken ten seconds.
    assert!(slowest < patient(Duration::from_secs(5)).min(Duration::from_secs(9)), "{slowest:?}");
}

#[test]
#[ignore = "needs ClamAV"]
fn next_leader_delivers_without_a_second_check() {
    let clamd = Filter::clamd();
    let mut cluster = Cluster::start_with(&["--clamd", &clamd.address]);
    cluster.kill_sink();
    let mut client = Client::connect(cluster.node(2).mx).unwrap();
    client.ehlo().unwrap();
    let text = message("checked once", "hello");
    assert_eq!(client.send("a@example.org", &[TO], text.as_bytes()).unwrap().code, 250);
    clamd.kill();
    cluster.kill(2);
    cluster.restart_sink();
    // Node 2 may have deferred the message before it was killed.
    wait_for("the message to leave the queue", PATIENCE, || {
        cluster.ctl(&["queue", "retry", "--all"]);
        cluster.maildir().messages().next().map(drop)
    });
    delivered(&cluster, "checked once");
    for node in [1, 3] {
        let checked = cluster.figure(node, "ppsw_filter_messages_total", "").unwrap();
        assert!(checked.abs() < 0.5, "node {node} has checked {checked} messages");
    }
}

#[test]
#[ignore = "needs ClamAV"]
fn next_leader_checks_what_could_not_be_checked() {
    let mut clamd = Filter::clamd();
    let cluster = Cluster::start_with(&["--clamd", &clamd.address]);
    change_policy(&cluster, &[("timeout=\"10s\"", "timeout=\"10s\" unavailable=\"hold\"")]);
    clamd.kill();
    for (subject, body) in [("clean", "hello"), ("virus", EICAR)] {
        assert_eq!(send(&cluster, subject, body).code, 250);
    }
    let held = || cluster.ctl_json(&["queue", "list", "--state", "held"]);
    let waiting = held();
    let reasons: Vec<_> = waiting.as_array().unwrap().iter().map(|m| &m["reason"]).collect();
    assert_eq!(reasons.len(), 2, "{waiting}");
    assert!(reasons.iter().all(|r| r.as_str().unwrap().contains("not checked")), "{waiting}");

    process::signal(cluster.node(1).pid, Signal::KILL);
    clamd.restart();
    delivered(&cluster, "clean");
    let virus = wait_for("the verdict about the virus", PATIENCE, || {
        let held = held();
        let [virus] = held.as_array()?.as_slice() else { return None };
        virus["reason"].as_str()?.contains("Eicar").then(|| virus.clone())
    });
    let (_, log) = cluster.ctl(&["log", "--id", virus["id"].as_str().unwrap()]);
    assert!(log.contains("held by ppswd"), "{log}");
}

/// Attaches a file.
fn with_file(name: &str) -> String {
    format!(
        "From: a@example.org\r\nSubject: {name}\r\nContent-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n\r\n\
         text\r\n--b\r\nContent-Type: application/octet-stream\r\n\
         Content-Disposition: attachment; filename=\"{name}\"\r\n\r\nx\r\n--b--\r\n"
    )
}

#[test]
fn rules_decide_by_header_and_files() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let rules = r#"
        deny attachments="*.exe application/x-sh" message="No programs: {reason}"
        deny broken-mime=#true message="Cannot be read: {reason}"
        deny message="{reason}" { header "Subject" "(?i)^\\S+ lottery"; }
        warn header="X-Old" remove-header="X-Old" add-header="X-New: {reason}"
        warn { header "Subject" "suspicious"; hold "by rule"; }
        warn { header "Subject" "elsewhere"; redirect "spqr2@hermes.cam.ac.uk"; }
"#;
    let file = cluster.dir().join("config/policy.kdl");
    let policy = std::fs::read_to_string(&file).unwrap();
    let changed =
        policy.replace("        deny    dmarc=", &format!("{rules}        deny    dmarc="));
    assert_ne!(policy, changed);
    std::fs::write(&file, changed).unwrap();
    cluster.apply_config();

    let mut client = Client::connect(cluster.node(1).mx).unwrap();
    client.ehlo().unwrap();
    let mut send = |message: &str| client.send("a@example.org", &[TO], message.as_bytes()).unwrap();
    let with = |fields: &str| format!("From: a@example.org\r\n{fields}\r\n\r\nx\r\n");
    wait_for("the new policy", PATIENCE, || {
        let reply = send(&with_file("Setup.EXE"));
        (reply.code == 550).then(|| assert_eq!(reply.text, "5.7.1 No programs: setup.exe"))
    });
    for (message, expected) in [
        (with("Subject: =?utf-8?Q?Your_LOTTERY_win?="), "Subject: Your LOTTERY win"),
        (
            with("Content-Type: multipart/mixed"),
            "Cannot be read: a multipart without a usable boundary",
        ),
    ] {
        let reply = send(&message);
        assert_eq!((reply.code, reply.text), (550, format!("5.7.1 {expected}")));
    }
    for message in
        [with_file("notes.txt"), with("X-Old: 1\r\nSubject: changed"), with("Subject: elsewhere")]
    {
        assert_eq!(send(&message).code, 250);
    }
    delivered(&cluster, "notes.txt");
    let changed = delivered(&cluster, "changed");
    assert!(changed.contains("X-New: X-Old: 1\r\n") && !changed.contains("\r\nX-Old"), "{changed}");
    // `Received` may come back in a bounce, so it does not name the new recipient.
    let elsewhere = delivered(&cluster, "elsewhere");
    assert!(elsewhere.contains("for <spqr1@hermes.cam.ac.uk>"), "{elsewhere}");
    let mut maildir = cluster.maildir();
    let filed = maildir.messages().find(|filed| filed.content.starts_with(elsewhere.as_bytes()));
    assert_eq!(filed.unwrap().recipients, ["spqr2@hermes.cam.ac.uk"]);
    // The nodes of a new cluster first have to learn that all of them can hold mail.
    wait_for("a message on hold", PATIENCE, || {
        (send(&with("Subject: suspicious")).code == 250).then_some(())
    });
    let held = cluster.ctl_json(&["queue", "list", "--state", "held"]);
    assert_eq!(held[0]["reason"], "by rule", "{held}");
}

/// A milter that replaces the body and the sender, and adds a field and a recipient. It wants to know
/// nothing but the end of a message.
fn changing_milter() -> Milter {
    let changes: [&[u8]; 6] = [
        b"bnew \n",
        b"bbody",
        b"hX-Milter\0seen\0",
        b"+<spqr2@hermes.cam.ac.uk>\0",
        b"e<new@example.org>\0",
        b"c",
    ];
    let (milter, answers) = (Milter::start(), vec![(b'E', "", changes.to_vec())]);
    milter.follow(&Script { options: 0x37f, answers, ..Script::default() });
    milter
}

#[test]
fn milter_changes_body_header_and_envelope() {
    let milter = changing_milter().address.to_string();
    let cluster = Cluster::start_with(&["--nodes", "1", "--milter", &milter]);
    for (subject, body) in [("short", "old".to_owned()), ("long", "old\r\n".repeat(100_000))] {
        let reply = send(&cluster, subject, &body);
        assert_eq!(reply.code, 250, "{reply:?}");
        let mut maildir = cluster.maildir();
        let arrived = wait_for(subject, PATIENCE / 4, || {
            let mut all = maildir.messages();
            all.find(|m| field(&m.content, "Subject").as_deref() == Some(subject)).cloned()
        });
        let content = String::from_utf8(arrived.content).unwrap();
        let (header, body) = content.split_once("\r\n\r\n").unwrap();
        assert_eq!(body, "new \r\nbody\r\n");
        assert!(header.contains("X-Milter: seen"), "{header}");
        assert_eq!(arrived.sender, "new@example.org");
        assert_eq!(arrived.recipients, [TO, "spqr2@hermes.cam.ac.uk"]);
    }
}
