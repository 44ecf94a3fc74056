//! Three nodes deliver to hosts that allow 5 connections and 20 messages a second.
//!
//! `PPSW_PACING_MESSAGES=2000` makes the full measurement, which needs a quiet machine.

use std::{
    collections::{HashSet, VecDeque},
    io::{self, BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE},
    hops, wait_for,
};

const CONNECTIONS: usize = 5;
const RATE: usize = 20;
const FULL: usize = 2_000;
const RARE: &str = r#"destination "rare" hosts="sink.example.org" connections=1 rate="1/1h""#;
const THROTTLED: &str = "421 4.7.28 Unusual rate of mail";

#[derive(Debug, Default)]
struct Seen {
    open: usize,
    /// The beginnings of the transactions of the last second.
    begun: VecDeque<Instant>,
    refused: usize,
    delivered: HashSet<String>,
    period: Option<(Instant, Instant)>,
}

impl Seen {
    fn admit(&mut self, is_allowed: bool) -> bool {
        self.refused += usize::from(!is_allowed);
        is_allowed
    }
}

fn strict_host(address: SocketAddr) -> Arc<Mutex<Seen>> {
    let (listener, seen) = (TcpListener::bind(address).unwrap(), Arc::<Mutex<Seen>>::default());
    let shared = Arc::clone(&seen);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut seen = shared.lock().unwrap();
            let has_room = seen.open < CONNECTIONS;
            if !seen.admit(has_room) {
                write!(stream, "{THROTTLED}\r\n").ok();
                continue;
            }
            seen.open += 1;
            let shared = Arc::clone(&shared);
            std::thread::spawn(move || {
                // A node is killed during the test.
                session(&stream, &shared).ok();
                shared.lock().unwrap().open -= 1;
            });
        }
    });
    seen
}

fn session(mut stream: &TcpStream, seen: &Mutex<Seen>) -> io::Result<()> {
    let (mut lines, mut recipient) = (BufReader::new(stream).lines(), String::new());
    let mut say = |reply: &str| stream.write_all(format!("{reply}\r\n").as_bytes());
    say("220 strict")?;
    while let Some(line) = lines.next().transpose()? {
        match line.get(..4) {
            Some("MAIL") => {
                let mut seen = seen.lock().unwrap();
                seen.begun.retain(|at| at.elapsed() < Duration::from_secs(1));
                let has_room = seen.begun.len() < RATE;
                if !seen.admit(has_room) {
                    return say(THROTTLED);
                }
                seen.begun.push_back(Instant::now());
            }
            Some("RCPT") => recipient = line,
            Some("DATA") => {
                say("354 go on")?;
                while lines.next().ok_or(io::ErrorKind::UnexpectedEof)?? != "." {}
                let (mut seen, now) = (seen.lock().unwrap(), Instant::now());
                seen.delivered.insert(recipient.clone());
                seen.period = Some((seen.period.map_or(now, |(first, _)| first), now));
            }
            Some("QUIT") => return say("221 bye"),
            _ => {}
        }
        say("250 ok")?;
    }
    Ok(())
}

#[test]
fn limits_hold_for_all_nodes_together() {
    let messages: usize = std::env::var("PPSW_PACING_MESSAGES").map_or(120, |n| n.parse().unwrap());
    let mut cluster = Cluster::start();
    let port = cluster.file.sink.smtp.port();
    let hosts =
        [("learned", 1), ("configured", 2)].map(|(name, n)| (name, hops::address(1, n, port)));
    hops::lead(&cluster, &hosts.map(|(name, address)| (name.to_owned(), vec![address.ip()])));
    let [learned, configured] = hosts.map(|(_, address)| strict_host(address));
    let policy = cluster.dir().join("config/policy.kdl");
    let limits =
        r#"destination "partner" hosts="*.configured.example.org" connections=4 rate="16/1s""#;
    let text = std::fs::read_to_string(&policy).unwrap();
    std::fs::write(&policy, format!("{text}\n{limits}\n{RARE}\n")).unwrap();
    cluster.apply_config();
    // The mail starts all at once, however slowly this machine accepts it.
    let domains = hosts.map(|(name, _)| format!("{name}.example.org"));
    for domain in &domains {
        cluster.ctl_json(&["suspend", domain, "--reason", "the queue fills"]);
    }
    std::thread::scope(|scope| {
        for (first, node) in cluster.file.nodes.iter().enumerate() {
            for domain in &domains {
                scope.spawn(move || {
                    let mut client = Client::connect(node.smart).unwrap();
                    client.ehlo().unwrap();
                    for number in (first..messages).step_by(3) {
                        let to = [format!("r{number}@{domain}")];
                        let reply = client.send("spqr1@cam.ac.uk", &to, b"Subject: paced\r\n\r\n");
                        reply.unwrap().want(250).unwrap();
                    }
                });
            }
        }
    });
    for domain in &domains {
        cluster.ctl_json(&["resume", domain]);
    }

    let delivered = |seen: &Mutex<Seen>| seen.lock().unwrap().delivered.len();
    wait_for("a third of the mail", PATIENCE, || {
        (delivered(&configured) >= messages / 3).then_some(())
    });
    cluster.kill(3);
    wait_for("all mail", 4 * PATIENCE, || {
        (delivered(&learned) + delivered(&configured) == 2 * messages).then_some(())
    });

    let [learned, configured] =
        [("learned", learned), ("configured", configured)].map(|(name, seen)| {
            let seen = seen.lock().unwrap();
            let (first, last) = seen.period.unwrap();
            let rate = messages as f64 / (last - first).as_secs_f64();
            println!(
                "{name}: {messages} messages at {rate:.1} a second, {} attempts refused",
                seen.refused
            );
            (rate, seen.refused)
        });
    assert!(configured.0 < 16.0 * 1.25 && configured.1 < messages / 20, "{configured:?}");
    assert!(learned.1 < messages / 3, "{learned:?}");
    if learned.1 > 0 {
        let slowed = &cluster.ctl_json(&["queue", "summary"])["slowed"];
        assert!(slowed.to_string().contains(THROTTLED), "{slowed}");
    }
    for node in [1, 2, 1, 2] {
        send_message(cluster.node(node).smart, "spqr1@cam.ac.uk", &["a@example.org"], b"\r\n")
            .unwrap();
    }
    let summary = wait_for("three messages to wait for their turn", PATIENCE, || {
        Some(cluster.ctl(&["queue", "summary"]).1)
            .filter(|text| text.contains("Its queue of 3 messages"))
    });
    assert!(summary.contains("rare is slowed to 1 connection, 1 message an hour."), "{summary}");
    if messages >= FULL {
        assert!(learned.0 >= 0.7 * RATE as f64 && learned.1 < messages / 10, "{learned:?}");
        assert_eq!(configured.1, 0);
    }
}

#[test]
fn untried_messages_show_why_they_wait() {
    const MESSAGES: usize = 15;
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    // The hosts of the other test keep their addresses until the process ends.
    let address = hops::address(1, 3, cluster.file.sink.smtp.port());
    hops::lead(&cluster, &[("full".to_owned(), vec![address.ip()])]);
    // The host has no room for any connection.
    strict_host(address).lock().unwrap().open = CONNECTIONS;
    for number in 0..MESSAGES {
        let to = format!("r{number}@full.example.org");
        send_message(cluster.node(1).smart, "spqr1@cam.ac.uk", &[&to], b"\r\n").unwrap();
    }
    wait_for("a reason for a message that has not been tried", PATIENCE, || {
        let queue = cluster.ctl_json(&["queue", "list"]);
        let mut reasons = queue.as_array()?.iter().map(|it| &it["recipients"][0]["last_error"]);
        let explains = |why: &str| why.starts_with("not tried yet") && why.contains(THROTTLED);
        reasons.any(|why| why.as_str().is_some_and(explains)).then_some(())
    });
}

#[test]
fn paced_mail_follows_a_resumption_and_a_higher_rate() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let policy = cluster.dir().join("config/policy.kdl");
    let text = std::fs::read_to_string(&policy).unwrap();
    std::fs::write(&policy, format!("{text}\n{RARE}\n")).unwrap();
    cluster.apply_config();
    for _ in 0..3 {
        send_message(cluster.node(1).smart, "spqr1@cam.ac.uk", &["a@example.org"], b"\r\n")
            .unwrap();
    }
    wait_for_queue(&cluster, 2, "its turn");
    cluster.ctl_json(&["suspend", "example.org", "--reason", "maintenance"]);
    wait_for_queue(&cluster, 2, "suspended");
    cluster.ctl_json(&["resume", "example.org"]);
    wait_for_queue(&cluster, 2, "its turn");
    hops::change_policy(&cluster, &[(RARE, &RARE.replace("1/1h", "10/1s"))]);
    wait_for_queue(&cluster, 0, "");
}

/// Waits until the queue has so many messages, and all give this reason.
fn wait_for_queue(cluster: &Cluster, count: usize, reason: &str) {
    wait_for(&format!("{count} messages with the reason {reason:?}"), PATIENCE, || {
        let queue = cluster.ctl_json(&["queue", "list"]);
        let messages = queue.as_array()?;
        for message in messages {
            if !message["recipients"][0]["last_error"].as_str()?.contains(reason) {
                return None;
            }
        }
        (messages.len() == count).then_some(())
    });
}
