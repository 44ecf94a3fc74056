//! The pages answer in time with a week of logs, and searches do not hold up mail.
//!
//! `PPSW_SITE_USERS` sets the size of the site. Each user gets eight messages a day.

use std::{
    fs::File,
    io::{BufWriter, Write as _},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use ppsw_tests::{client::send_message, cluster::Cluster, patient, wait_for};

const DAY_SECONDS: u64 = 24 * 3_600;
const ANSWER: Duration = Duration::from_secs(2);

/// Time for an unoptimised node to index gigabytes.
const INDEXING: Duration = Duration::from_secs(1_800);

/// The words with which a page admits that it is incomplete.
const GAPS: &str = "may be missing";

fn base62(mut number: u64) -> String {
    let digits: Vec<char> = ('0'..='9').chain('A'..='Z').chain('a'..='z').collect();
    let mut text = ['0'; 6];
    for place in text.iter_mut().rev() {
        (*place, number) = (digits[(number % 62) as usize], number / 62);
    }
    text.iter().collect()
}

/// Writes a node's third of the last seven days as a rotated file.
fn write_week(cluster: &Cluster, node: u64, users: u64) {
    let file = File::create(cluster.node_dir(node).join("log/events.jsonl.1")).unwrap();
    let (mut file, count) = (BufWriter::new(file), users * 8 * 7);
    let first = u64::try_from(Timestamp::now().as_second()).unwrap() - 7 * DAY_SECONDS;
    for n in (node..count).step_by(3) {
        let second = first + n * 7 * DAY_SECONDS / count;
        let time = Timestamp::from_second(second.try_into().unwrap()).unwrap();
        let start = format!(r#"{{"time":"{time:.3}","node":{node},"event""#);
        let id = format!(r#""id":"{}-{}-0{node}""#, base62(second), base62(n));
        let (user, writer) = (format!("spqr{}", n * 7_919 % users + 1), n % 100_003);
        let sender = format!(r#""sender":"writer{writer}@site{}.example""#, writer % 5_000);
        let lines = format!(
            r#"{start}:"arrival",{id},{sender},"recipients":["{user}@cam.ac.uk"],"size":20480,"client":"192.0.2.7:4321","helo":"mail.example.org","server":"192.0.2.1:25","personality":"mx","protocol":"esmtps","tls":"TLS1.3:TLS13_AES_256_GCM_SHA384","message_id":"<{n}@mail.example.org>","receive_seconds":0.0126}}
{start}:"delivery",{id},"address":"{user}@hermes.cam.ac.uk","parents":["{user}@cam.ac.uk"],{sender},"router":"hermes_lmtp","transport":"hermes_lmtp","host":"store.example","host_address":"192.0.2.9:24","text":"250 2.0.0 Saved","further":false,"size":20480,"queue_seconds":0.021,"delivery_seconds":0.0124}}
{start}:"completion",{id},"queue_seconds":0.033}}"#
        );
        writeln!(file, "{lines}").unwrap();
    }
    file.flush().unwrap();
}

/// Fetches a page of node 1 with a user's cookies. `arguments` may post a form.
pub(crate) fn curl(cluster: &Cluster, user: &str, path: &str, arguments: &[&str]) -> String {
    let mut curl = Command::new("curl");
    let cookies = cluster.dir().join(format!("{user}.cookies"));
    curl.args(["-s", "-b"]).arg(&cookies).arg("-c").arg(&cookies).args(arguments);
    let output = curl.arg(format!("http://{}{path}", cluster.node(1).http)).output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

/// Returns the median time that node 2 takes to accept a message.
fn time_to_accept(cluster: &Cluster) -> Duration {
    let send = |_| {
        let start = Instant::now();
        send_message(cluster.node(2).smart, "a@example.org", &["b@example.org"], b"\r\nx\r\n")
            .unwrap();
        start.elapsed()
    };
    let mut times: Vec<Duration> = (0..100).map(send).collect();
    times.sort();
    times[times.len() / 2]
}

/// Writes the tables for the users from `spqr1` on.
pub(crate) fn add_users(cluster: &Cluster, users: u64) {
    for (table, line) in [
        ("cyrus", "spqrN cyrus-1.csi.private.cam.ac.uk\n"),
        ("cam_aliases", "spqrN spqrN@hermes.cam.ac.uk\n"),
    ] {
        let text: String = (1..=users).map(|n| line.replace('N', &n.to_string())).collect();
        let path = cluster.dir().join("config/users").join(table);
        let old = std::fs::read_to_string(&path).unwrap();
        let others = old.lines().filter(|line| !line.starts_with("spqr"));
        std::fs::write(path, others.fold(text, |text, line| text + line + "\n")).unwrap();
    }
}

#[test]
#[ignore = "needs curl"]
fn pages_answer_in_time_at_a_large_site() {
    let users = std::env::var("PPSW_SITE_USERS").map_or(300, |text| text.parse().unwrap());
    let cluster = Cluster::start();
    add_users(&cluster, users);
    cluster.apply_config();
    (1..=3).for_each(|node| write_week(&cluster, node, users));
    let names: Vec<String> = (1..=9).map(|n| format!("spqr{n}")).collect();
    for user in &names {
        let form = format!("user={user}&password={}", cluster.password(user));
        curl(&cluster, user, "/manage/sign-in", &["-d", &form]);
    }
    let start = Instant::now();
    wait_for("the index", INDEXING, || {
        // Frequent searches would exceed the user's limit.
        thread::sleep(Duration::from_secs(2));
        let page = curl(&cluster, "spqr9", "/manage/helpdesk?recipient=spqr1@cam.ac.uk", &[]);
        (page.contains("Delivered") && !page.contains(GAPS)).then_some(())
    });
    println!("{users} users: indexed after {:?}", start.elapsed());

    for (path, expected) in [
        ("/manage/me", "Forwarding"),
        ("/manage/me/mail", "Older mail"),
        ("/manage/me/lists", "Lists that"),
        ("/manage/me/passwords", "Create a password"),
        ("/manage/helpdesk?sender=", "Older mail"),
        ("/manage/helpdesk?recipient=spqr77@cam.ac.uk", "Older mail"),
        ("/manage/helpdesk?sender=@site77.example", "writer77@"),
        (&format!("/manage/helpdesk?message_id={}@mail.example.org", users * 9), "Delivered"),
        ("/manage/helpdesk?sender=nobody@example.org", "No mail matches"),
        ("/manage/helpdesk/users?user=spqr77", "spqr77@cam.ac.uk"),
    ] {
        // The best of a few, because other tests share the machine.
        let time = |_| {
            let (start, page) = (Instant::now(), curl(&cluster, "spqr9", path, &[]));
            (page.contains(expected) && !page.contains(GAPS)).then(|| start.elapsed())
        };
        let times: Vec<_> = (0..30)
            .map(time)
            .inspect(|time| println!("{path}: {time:.0?}"))
            .flatten()
            .take(3)
            .collect();
        assert!(times.iter().any(|time| *time < patient(ANSWER)), "{path}");
    }

    let (quiet, is_over) = (time_to_accept(&cluster), AtomicBool::new(false));
    let busy = thread::scope(|scope| {
        for user in &names {
            scope.spawn(|| {
                // More than this would exceed the user's limit, and cost nothing.
                for _ in (0..50).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    curl(&cluster, user, "/manage/me/mail", &[]);
                }
            });
        }
        let busy = time_to_accept(&cluster);
        is_over.store(true, Ordering::Relaxed);
        busy
    });
    println!("time to accept a message: {quiet:.1?}, and {busy:.1?} while nine users search");
    assert!(busy < quiet * 5 + patient(Duration::from_millis(250)));
}
