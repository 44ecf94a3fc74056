//! Full, slow, broken and read-only disks: no message is lost after its `250`, and the cluster
//! continues.

use std::{
    net::{SocketAddr, TcpStream},
    process::Command,
    time::Duration,
};

use ppsw_tests::{
    client::{Client, Reply},
    cluster::{Cluster, PATIENCE, http_get, http_status},
    load::{Load, Tally},
    process::{self, Guard},
    shim::Shim,
    sink::ID_FIELD,
    tmpfs::Tmpfs,
    wait_for, watch_for,
};
use rustix::process::Signal;

const RECIPIENTS: &[&str] = &["one@example.org", "two@example.org", "spqr1@hermes.cam.ac.uk"];
/// Includes the failover, and 30 s of grace for messages that were in flight.
const ARRIVAL: Duration = Duration::from_secs(180);
const M: u64 = 1 << 20;
/// Exit code of a node after a disk error.
const EXIT_DISK: i32 = 74;

/// Gives a node a small disk: 256M, low below 64M, with small segments.
fn small_disk(cluster: &mut Cluster, node: u64) -> Tmpfs {
    cluster.kill(node);
    let disk = Tmpfs::over(&cluster.dir().join(format!("node-{node}/data")), 256 * M);
    cluster.configure(node, "check_spool_space = \"64M\"\nsegment_bytes = 8388608");
    cluster.restart(node);
    cluster.wait_ready(node);
    disk
}

fn all_arrived(cluster: &Cluster, tally: &Tally) {
    let mut maildir = cluster.maildir();
    wait_for("everything that was taken to arrive", ARRIVAL, || {
        let counts = maildir.counts();
        tally.taken.keys().all(|id| counts.contains_key(id)).then_some(())
    });
    println!("{} taken, all arrived; refused: {:?}", tally.taken.len(), tally.refused);
}

/// Sends a message. Returns `None` if there is no reply.
fn send(address: SocketAddr, id: &str, bytes: usize) -> Option<Reply> {
    let mut client = Client::connect(address).ok()?;
    client.ehlo().ok()?;
    let line = "something to fill a disk with, seventy-eight bytes of it, and no more than\r\n";
    let content = format!("{ID_FIELD}: {id}\r\n\r\n{}", line.repeat(bytes / line.len() + 1));
    client.send("a@example.org", &["b@example.org"], content.as_bytes()).ok()
}

/// Sends a message that the node must accept.
fn send_taken(address: SocketAddr, id: &str, bytes: usize) {
    let reply = send(address, id, bytes);
    assert!(reply.as_ref().is_some_and(|reply| reply.code == 250), "{id}: {reply:?}");
}

/// Returns the reply to MAIL.
fn mail(address: SocketAddr, parameters: &str) -> Reply {
    let mut client = Client::connect(address).unwrap();
    client.ehlo().unwrap();
    client.command(&format!("MAIL FROM:<a@example.org>{parameters}")).unwrap()
}

fn is_full(reply: &Reply) -> bool {
    reply.code == 452 && reply.text.starts_with("4.3.1")
}

fn says_low(cluster: &Cluster, node: u64) -> bool {
    let ready = http_get(cluster.node(node).http, "/readyz");
    ready.is_some_and(|(status, text)| status == 503 && text.contains("disk low"))
}

fn runs(cluster: &Cluster, node: u64) -> bool {
    process::exists(cluster.node(node).pid)
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn full_disk_of_one_node_does_not_stop_the_others() {
    let mut cluster = Cluster::start();
    let disk = small_disk(&mut cluster, 2);
    let others = [cluster.node(1).smart, cluster.node(3).smart];
    let load = Load::start(&others, 3, Duration::from_millis(20), RECIPIENTS);
    load.wait_for_more(100);
    disk.fill(0);
    wait_for("node 2 to say so", PATIENCE, || says_low(&cluster, 2).then_some(()));
    let (_, status) = cluster.ctl(&["status"]);
    assert!(status.contains("disk low"), "{status}");

    // The node's log can use only its reserve: the rest of the 64M, and one segment of 8M. Mail of
    // other partitions consumes it. As a leader, the node could end up waiting for its own disk, so
    // it refuses mail before that. The other nodes accept mail.
    let own = cluster.node(2).smart;
    let mut large = Vec::new();
    while !is_full(&mail(own, "")) {
        let id = format!("large-{}", large.len());
        send_taken(others[0], &id, M as usize);
        large.push(id);
        assert!(large.len() < 150, "node 2 has taken more than there was");
    }
    println!("node 2 refused mail after {} MiB from others", large.len());
    for n in 0..20 {
        let id = format!("more-{n}");
        send_taken(others[1], &id, M as usize);
        large.push(id);
    }
    load.wait_for_more(200);
    assert!(runs(&cluster, 2), "node 2 ended");

    disk.empty();
    cluster.wait_ready(2);
    wait_for("node 2 to take mail", PATIENCE, || {
        send(own, "again", 10).filter(|reply| reply.code == 250)
    });
    let mut tally = load.stop();
    let now = std::time::SystemTime::now();
    tally.taken.extend(large.into_iter().chain(["again".to_owned()]).map(|id| (id, now)));
    all_arrived(&cluster, &tally);
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn full_disks_refuse_mail_but_deliver_the_queue() {
    let mut cluster = Cluster::start();
    let disks = [small_disk(&mut cluster, 2), small_disk(&mut cluster, 3)];
    cluster.wait_ready(1);
    let first = cluster.node(1).smart;

    // A message is refused if its size would make the disks low. Smaller ones are accepted.
    disks.iter().for_each(|disk| disk.fill(74 * M));
    wait_for("the size to matter", PATIENCE, || {
        is_full(&mail(first, " SIZE=20000000")).then_some(())
    });
    assert_eq!(mail(first, " SIZE=1000").code, 250);

    let mut tally = Tally::default();
    // Each node makes a callout to the sender once, so do it before the sink stops.
    for node in 1..=3 {
        let id = format!("first-{node}");
        send_taken(cluster.node(node).smart, &id, 10);
        tally.taken.insert(id, std::time::SystemTime::now());
    }
    process::signal(cluster.file.sink.pid, Signal::STOP);
    for n in 0..60 {
        let id = format!("waits-{n}");
        let address = cluster.node(n % 3 + 1).smart;
        send_taken(address, &id, 2000);
        tally.taken.insert(id, std::time::SystemTime::now());
    }
    disks.iter().for_each(|disk| disk.fill(0));
    for node in 1..=3 {
        let address = cluster.node(node).smart;
        wait_for("452", PATIENCE, || is_full(&mail(address, "")).then_some(()));
        assert!(says_low(&cluster, node), "node {node}");
    }
    // A node with a full disk can start, vote and replicate.
    cluster.kill(3);
    cluster.restart(3);
    wait_for("node 3 to live", PATIENCE, || {
        (http_status(cluster.node(3).http, "/livez") == Some(200)).then_some(())
    });
    cluster.kill(1);
    wait_for("nodes 2 and 3 to lead everything", PATIENCE, || {
        let leaders = cluster.leaders();
        leaders.iter().all(|(_, leader)| [2, 3].contains(leader)).then_some(())
    });
    cluster.restart(1);

    process::signal(cluster.file.sink.pid, Signal::CONT);
    all_arrived(&cluster, &tally);
    wait_for("an empty queue", ARRIVAL, || {
        cluster.ctl_json(&["queue", "list"]).as_array().unwrap().is_empty().then_some(())
    });
    assert!(is_full(&mail(cluster.node(2).smart, "")), "the disks are full still");

    let pids: Vec<u32> = (1..=3).map(|node| cluster.node(node).pid).collect();
    disks.iter().for_each(Tmpfs::empty);
    for node in 1..=3 {
        cluster.wait_ready(node);
        let address = cluster.node(node).smart;
        wait_for("250", PATIENCE, || send(address, "after", 10).filter(|reply| reply.code == 250));
    }
    assert!((1..=3).all(|node| runs(&cluster, node)), "a node ended: {pids:?}");
}

/// Restarts a node with a shim that injects disk errors.
fn shimmed(cluster: &mut Cluster, node: u64) -> Shim {
    cluster.kill(node);
    let dir = cluster.dir();
    let shim = Shim::new(&dir.join(format!("node-{node}/data")), &dir.join("shim"));
    cluster.restart_with(node, &shim.environment());
    cluster.wait_ready(node);
    shim
}

/// The last line in the node's process log.
fn last_line(cluster: &Cluster, node: u64) -> String {
    let text = std::fs::read_to_string(cluster.process_log(node)).unwrap();
    text.lines().last().unwrap_or_default().to_owned()
}

#[test]
fn broken_disk_ends_the_node_with_a_reason() {
    let mut cluster = Cluster::start();
    let shim = shimmed(&mut cluster, 3);
    let others = [cluster.node(1).smart, cluster.node(2).smart];
    let load = Load::start(&others, 3, Duration::from_millis(20), RECIPIENTS);
    let cases = [
        ("fdatasync errno=EIO path=.seg", "syncing", "Input/output error"),
        ("pwritev errno=EIO part=100 path=.seg", "writing", "Input/output error"),
        ("all errno=EROFS", "writing", "Read-only file system"),
    ];
    for (rule, doing, says) in cases {
        load.wait_for_more(50);
        shim.set(&[rule]);
        assert_eq!(cluster.wait_end(3), Some(EXIT_DISK), "{rule}");
        let line = last_line(&cluster, 3);
        println!("{rule}: {line}");
        for part in [doing, says, ".seg", "Check the disk"] {
            assert!(line.contains(part), "{rule}: no {part:?} in {line:?}");
        }
        wait_for("another leader", PATIENCE, || {
            let leaders = cluster.leaders();
            leaders.iter().all(|(_, leader)| [1, 2].contains(leader)).then_some(())
        });
        load.wait_for_more(50);
        // On the broken disk, the node fails again at once, with the same reason.
        cluster.restart_with(3, &shim.environment());
        assert_eq!(cluster.wait_end(3), Some(EXIT_DISK), "{rule}, at the start");
        let line = last_line(&cluster, 3);
        println!("{rule}, at the start: {line}");
        assert!(line.contains(says) && line.contains("Check the disk"), "{rule}: {line:?}");
        shim.clear();
        cluster.restart_with(3, &shim.environment());
        cluster.wait_ready(3);
    }
    let tally = load.stop();
    all_arrived(&cluster, &tally);
}

/// The current term of each partition's group.
fn terms(cluster: &Cluster) -> Vec<u64> {
    let status = cluster.ctl_json(&["status"]);
    let partitions = status["partitions"].as_array().unwrap();
    partitions.iter().map(|partition| partition["term"].as_u64().unwrap()).collect()
}

#[test]
fn slow_disk_does_not_delay_others_or_cause_elections() {
    let mut cluster = Cluster::start();
    let shim = shimmed(&mut cluster, 2);
    let others = [cluster.node(1).smart, cluster.node(3).smart];
    let load = Load::start(&others, 3, Duration::from_millis(20), RECIPIENTS);
    let slow = Load::start_named(
        "slow",
        &[cluster.node(2).smart],
        2,
        Duration::from_millis(20),
        RECIPIENTS,
    );
    load.wait_for_more(100);
    let before = terms(&cluster);
    load.hurry_for(Duration::from_secs(15));
    shim.set(&["fdatasync delay_ms=1000 path=.seg"]);
    std::thread::sleep(Duration::from_secs(3));
    let taken = load.taken();
    std::thread::sleep(Duration::from_secs(12));
    let rate = (load.taken() - taken) / 12;
    let after = terms(&cluster);
    println!("{rate} messages a second by the others; terms {before:?}, then {after:?}");
    assert!(rate >= 10, "only {rate} messages a second");
    for (before, after) in before.iter().zip(&after) {
        assert!(after - before <= 2, "terms {before:?}, then {after:?}");
    }
    assert!(runs(&cluster, 2), "node 2 ended");
    slow.wait_for_more(5);
    // The other two nodes have synced every answered message, so nothing is missing without the
    // slow one.
    cluster.kill(2);
    load.wait_for_more(50);
    shim.clear();
    cluster.restart_with(2, &shim.environment());
    cluster.wait_ready(2);
    let (tally, slow) = (load.stop(), slow.stop());
    all_arrived(&cluster, &tally);
    all_arrived(&cluster, &slow);
}

/// The number of the newest segment in a node's log.
fn newest_segment(cluster: &Cluster, node: u64) -> u64 {
    let dir = std::fs::read_dir(cluster.node_dir(node).join("data/log")).unwrap();
    let names = dir.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let generation = |name: String| u64::from_str_radix(name.strip_suffix(".seg")?, 16).ok();
    names.filter_map(generation).max().unwrap()
}

#[test]
fn connections_leave_file_descriptors_for_the_log() {
    let mut cluster = Cluster::start();
    cluster.kill(2);
    cluster.configure(2, "segment_bytes = 8388608");
    // The first segment has 64M, and so has the spare one for the next. Delete the spare one, so
    // that small segments follow soon.
    std::fs::remove_file(cluster.node_dir(2).join("data/log/0000000000000000.spare")).unwrap();
    let limited = Guard::spawn(
        Command::new("sh")
            .args(["-c", "ulimit -n 160 && exec \"$0\" run --config \"$1\""])
            .arg(process::program("ppswd"))
            .arg(cluster.node_dir(2).join("ppswd.toml")),
        &cluster.process_log(2),
    );
    cluster.wait_ready(2);

    // More connections than the limit allows. The last ones get no answer.
    let own = cluster.node(2).smart;
    let idle: Vec<TcpStream> = (0..180).map(|_| TcpStream::connect(own).unwrap()).collect();
    wait_for("the node to accept no more connections", PATIENCE, || {
        http_status(cluster.node(2).http, "/livez").is_none().then_some(())
    });
    let files = || std::fs::read_dir(format!("/proc/{}/fd", limited.pid())).unwrap().count();
    println!("{} descriptors of 160 are open", files());

    let before = newest_segment(&cluster, 2);
    let others = [cluster.node(1).smart, cluster.node(3).smart];
    let mut tally = Tally::default();
    watch_for("node 2 to have several new segments", 2 * PATIENCE, || {
        let n = tally.taken.len();
        let id = format!("much-{n}");
        send_taken(others[n % 2], &id, 4 * M as usize);
        tally.taken.insert(id, std::time::SystemTime::now());
        (newest_segment(&cluster, 2) >= before + 4).then_some(())
    });
    println!(
        "{} descriptors are open, {} new segments",
        files(),
        newest_segment(&cluster, 2) - before
    );

    drop(idle);
    cluster.wait_ready(2);
    // The node may still be closing the idle connections.
    wait_for("node 2 to take mail", PATIENCE, || {
        send(own, "after", 10).filter(|reply| reply.code == 250)
    });
    all_arrived(&cluster, &tally);
}
