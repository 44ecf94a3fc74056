//! Mailing lists with a list program beside the node, as `deploy/list-program.kdl` has them: expansions that survive changes of the list
//! and of the leader, and the cost of a long list.

use std::{collections::BTreeMap, fs, net::SocketAddr, time::Duration};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE},
    golden::with_list_program,
    hops,
    process::program,
    sink::{Filed, field},
    wait_for, watch_for,
};
use serde_json::Value;

const SENDER: &str = "poster@example.org";

/// Sends a message to one recipient. Its body has this number of lines.
fn send(to: SocketAddr, recipient: &str, subject: &str, lines: usize) {
    let line = "A line of some seventy characters, as people write them in their mails.\r\n";
    let content = format!("Subject: {subject}\r\n\r\n{}", line.repeat(lines.max(1)));
    send_message(to, SENDER, &[recipient], content.as_bytes()).unwrap();
}

/// Creates a list with these members and one manager.
fn write_list(cluster: &Cluster, list: &str, members: &[String]) {
    let dir = cluster.dir().join("config/lists").join(list);
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("members"), members.join("\n") + "\n").unwrap();
    fs::write(dir.join("managers"), "spqr5@hermes.cam.ac.uk\n").unwrap();
    cluster.apply_config();
}

/// Starts a cluster that leaves its lists to a program, with the routers of Cambridge.
fn start() -> Cluster {
    let cluster = Cluster::start();
    let file = cluster.dir().join("config/policy.kdl");
    let user = if rustix::process::geteuid().is_root() { "user=\"root\"" } else { "" };
    let options = format!("command=\"{} explode-list\" {user}", program("ppswd").display());
    fs::write(&file, with_list_program(&fs::read_to_string(&file).unwrap(), &options)).unwrap();
    cluster.apply_config();
    cluster
}

fn filed(cluster: &Cluster, subject: &str) -> Vec<Filed> {
    let mut maildir = cluster.maildir();
    let about = |filed: &&Filed| field(&filed.content, "Subject").as_deref() == Some(subject);
    maildir.messages().filter(about).cloned().collect()
}

/// How many copies each recipient has received.
fn counts(cluster: &Cluster, subject: &str) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for recipient in filed(cluster, subject).into_iter().flat_map(|filed| filed.recipients) {
        *counts.entry(recipient).or_default() += 1;
    }
    counts
}

#[test]
fn cambridge_lists_work() {
    let mut cluster = start();

    // The list address runs the list program, which sends the message to the members. Errors go to
    // the list.
    send(cluster.node(1).mx, "punting@lists.cam.ac.uk", "hello", 3);
    let of_spqr = |n: u32| format!("spqr{n}@hermes.cam.ac.uk");
    let both = BTreeMap::from([(of_spqr(3), 1), (of_spqr(4), 1)]);
    wait_for("the members", PATIENCE, || (counts(&cluster, "hello") == both).then_some(()));
    for filed in filed(&cluster, "hello") {
        assert_eq!(filed.sender, "punting-request@lists.cam.ac.uk");
        let loops = field(&filed.content, "X-Loop");
        assert_eq!(loops.as_deref(), Some("punting@lists.cam.ac.uk"));
    }
    let log = || fs::read_to_string(cluster.node_dir(1).join("log/mainlog")).unwrap();
    wait_for("its log", PATIENCE, || (log().matches("Completed").count() == 2).then_some(()));
    let log = log();
    for expected in [
        "=> punting@lists.cam.ac.uk F=<poster@example.org> P=<poster@example.org> R=lists_process T=list_pipe",
        "=> spqr3@hermes.cam.ac.uk <punting-outgoing@lists.cam.ac.uk> F=<poster@example.org> P=<punting-request@lists.cam.ac.uk> R=hermes_lmtp",
    ] {
        assert!(log.contains(expected), "{expected}\n{log}");
    }

    // Clients cannot bypass the list program and write to the members directly.
    for address in [cluster.node(1).mx, cluster.node(1).smart] {
        let mut client = Client::connect(address).unwrap();
        client.ehlo().unwrap();
        let outgoing = ["punting-outgoing@lists.cam.ac.uk"];
        let reply = client.send(SENDER, &outgoing, b"Subject: past\r\n\r\n.\r\n").unwrap();
        // The smarthost accepts the message from its own client, but then delivery fails.
        assert!(reply.code == 550 || address == cluster.node(1).smart, "{reply:?}");
    }
    let bounced = "Mail delivery failed: returning message to sender";
    wait_for("a bounce", PATIENCE, || {
        (counts(&cluster, bounced).contains_key(SENDER)).then_some(())
    });
    assert_eq!(counts(&cluster, "past"), BTreeMap::new());

    // The managers get mail for the owner of the list.
    send(cluster.node(2).mx, "owner-punting@lists.cam.ac.uk", "to the owner", 1);
    let manager = BTreeMap::from([(of_spqr(5), 1)]);
    wait_for("the manager", PATIENCE, || {
        (counts(&cluster, "to the owner") == manager).then_some(())
    });

    // A list that contains itself: the program recognises its own message, and the list's manager
    // gets a bounce.
    write_list(&cluster, "round", &["round@lists.cam.ac.uk".into(), of_spqr(6)]);
    wait_for("the new list", PATIENCE, || {
        let (code, text) = cluster.ctl(&["route", "--verify", "round@lists.cam.ac.uk"]);
        (code == 0 && text.contains("lists_verify")).then_some(())
    });
    send(cluster.node(3).mx, "round@lists.cam.ac.uk", "around", 1);
    wait_for("a bounce of the loop", PATIENCE, || {
        let bounces = filed(&cluster, bounced);
        let text = |filed: &Filed| String::from_utf8_lossy(&filed.content).into_owned();
        bounces.iter().map(text).find(|text| text.contains("has been through the list round"))
    });
    let once = BTreeMap::from([(of_spqr(6), 1)]);
    wait_for("the other member", PATIENCE, || filed(&cluster, "around").pop());
    assert_eq!(counts(&cluster, "around"), once);

    a_change_of_the_list_changes_nothing_that_waits(&mut cluster);
}

/// Changes a list and kills the leader while a message to its members waits.
fn a_change_of_the_list_changes_nothing_that_waits(cluster: &mut Cluster) {
    for id in 1..=3 {
        cluster.kill(id);
        cluster.configure(id, "retry = \"F,5d,3s\"");
        cluster.restart(id);
        cluster.wait_ready(id);
    }
    let member = |name: &str| format!("{name}@example.org");
    write_list(cluster, "waiting", &[member("stays"), member("leaves")]);
    wait_for("the new list", PATIENCE, || {
        let (code, _) = cluster.ctl(&["route", "--verify", "waiting@lists.cam.ac.uk"]);
        (code == 0).then_some(())
    });
    cluster.kill_sink();
    // The list program submits the message to the same node, so node 2 leads its partition.
    send(cluster.node(2).smart, "waiting@lists.cam.ac.uk", "wait", 1);
    wait_for("the members to wait", PATIENCE, || {
        let list = cluster.ctl_json(&["queue", "list"]);
        let members = list.as_array()?.iter().filter_map(|message| {
            let recipients = message["recipients"].as_array()?;
            let tried = |name: &str| {
                let address = member(name);
                recipients.iter().any(|r| r["address"] == address.as_str() && r["attempts"] != 0)
            };
            (tried("stays") && tried("leaves")).then_some(())
        });
        members.into_iter().next()
    });
    write_list(cluster, "waiting", &[member("stays"), member("joins")]);
    cluster.kill(2);
    cluster.restart_sink();
    let expected = BTreeMap::from([(member("leaves"), 1), (member("stays"), 1)]);
    wait_for("the members as they were", PATIENCE, || {
        (counts(cluster, "wait") == expected).then_some(())
    });
    cluster.restart(2);
}

/// Number of members of the two lists.
const SIZES: [usize; 2] = [1_000, 10_000];

#[test]
fn long_list_stores_one_body() {
    let mut cluster = start();
    let list = |size: usize| format!("of{size}");
    for size in SIZES {
        let members: Vec<String> = (0..size).map(|n| format!("member{n}@example.org")).collect();
        write_list(&cluster, &list(size), &members);
    }
    wait_for("the lists", PATIENCE, || {
        let last = format!("{}@lists.cam.ac.uk", list(SIZES[1]));
        (cluster.ctl(&["route", "--verify", &last]).0 == 0).then_some(())
    });
    // Keep one reader for both lists: reading all messages again would take longer than the
    // delivery.
    let mut maildir = cluster.maildir();
    for size in SIZES {
        let subject = format!("to {size}");
        send(cluster.node(1).smart, &format!("{}@lists.cam.ac.uk", list(size)), &subject, 1_000);
        wait_for("all members", Duration::from_secs(180), || {
            let about =
                |filed: &&Filed| field(&filed.content, "Subject").as_ref() == Some(&subject);
            let filed = maildir.messages().filter(about);
            (filed.map(|filed| filed.recipients.len()).sum::<usize>() == size).then_some(())
        });
        let counts = counts(&cluster, &subject);
        assert!(counts.len() == size && counts.values().all(|times| *times == 1), "{size}");
        wait_for("the end", PATIENCE, || {
            cluster.ctl_json(&["queue", "list"]).as_array()?.is_empty().then_some(())
        });
    }

    // While nobody accepts the message, the log stores one copy of the body, and the recipients.
    cluster.kill_sink();
    let live = || cluster.figure(1, "ppsw_log_live_bytes", "").unwrap();
    // The metric is updated at intervals, so it lags behind the queue.
    let settled = |least: f64| {
        wait_for("a log that no longer changes", PATIENCE, || {
            let before = live();
            std::thread::sleep(Duration::from_secs(5));
            (before >= least && before == live()).then_some(before)
        })
    };
    let size = SIZES[1];
    let mut before = settled(0.0);
    let mut posts = 0;
    let [small, large] = [1, 14_000].map(|lines| {
        send(cluster.node(1).smart, &format!("{}@lists.cam.ac.uk", list(size)), "nobody", lines);
        posts += 1;
        // A deferral takes more of the log than its member does.
        wait_for("the deferrals of all members", PATIENCE, || {
            let deferred = hops::queue(&cluster).into_iter().filter(|it| it.attempts > 0);
            (deferred.count() == posts * size).then_some(())
        });
        let after = settled(before + 1.0);
        after - std::mem::replace(&mut before, after)
    });
    println!("{size} members that wait: {small} bytes of the log, and {large} with 1 MB of text");
    assert!((0.5e6..1.6e6).contains(&(large - small)), "{small} and {large}");
    assert!(small < 500.0 * size as f64, "{small}");
}

/// Number of members and domains of the list whose deliverer is killed.
const MANY: (usize, usize) = (20_000, 500);

#[test]
fn list_delivery_survives_its_deliverer() {
    let mut cluster = start();
    hops::add_to_zone(&cluster, "*.many MX 10 sink.example.org.\n", "d0.many");
    let (size, domains) = MANY;
    let members: Vec<String> =
        (0..size).map(|n| format!("member{n}@d{}.many.example.org", n % domains)).collect();
    write_list(&cluster, "many", &members);
    wait_for("the list", PATIENCE, || {
        (cluster.ctl(&["route", "--verify", "many@lists.cam.ac.uk"]).0 == 0).then_some(())
    });
    let mut maildir = cluster.maildir();
    let mut arrived = || -> usize {
        let about = |filed: &&Filed| field(&filed.content, "Subject").as_deref() == Some("to many");
        maildir.messages().filter(about).map(|filed| filed.recipients.len()).sum()
    };
    // 300 KB. With a copy for each member, it would be 6 GB.
    send(cluster.node(1).smart, "many@lists.cam.ac.uk", "to many", 4_200);
    // Use the metric of the node: reading the delivered messages takes longer than the whole
    // delivery.
    let before = watch_for("the first members", PATIENCE, || {
        let served = cluster.figure(1, "ppsw_delivery_attempts_total", "result=\"delivered\"");
        served.filter(|served| *served > 500.0)
    });
    cluster.kill(1);
    let at_the_kill = arrived();
    assert!(at_the_kill < size, "all were served before the deliverer died");
    // The metric is updated at intervals. Meanwhile the message waits for the end of the grace
    // period.
    let live = wait_for("what the log needs", PATIENCE, || {
        cluster.figure(2, "ppsw_log_live_bytes", "").filter(|live| *live > 300_000.0)
    });
    assert!(live < 20e6, "{live} bytes of the log for one body and its members");
    wait_for("the next leader's deliveries", PATIENCE, || {
        let served = |node| cluster.figure(node, "ppsw_delivery_attempts_total", "delivered");
        (served(2)? + served(3)? > 500.0).then_some(())
    });
    wait_for("an empty queue", Duration::from_secs(300), || {
        // On a busy machine, a lookup can time out. The next attempt would be 15 minutes later.
        cluster.ctl(&["queue", "retry", "--state", "deferred"]);
        let output = cluster.run_ctl(&["--json", "queue", "summary"]);
        let summary: Value = serde_json::from_slice(&output.stdout).ok()?;
        (output.status.success() && summary["messages"] == 0).then_some(())
    });
    let counts = counts(&cluster, "to many");
    let twice = counts.values().filter(|times| **times == 2).count();
    println!(
        "{before} to {at_the_kill} of {size} members had it when its deliverer died; in the end {twice} had it \
         twice, nobody more often; {live} bytes of the log"
    );
    assert_eq!(counts.len(), size, "the queue is empty, but members lack the message");
    assert!(counts.values().all(|times| *times <= 2));
    cluster.restart(1);
}
