//! A message is accepted once, and waits in the quarantine of those who do not want it.

use std::{
    fs::{self, OpenOptions},
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    thread,
    time::{Duration, Instant},
};

use aws_lc_rs::digest::{SHA256, digest};
use ppsw_tests::{client::Client, cluster::Cluster, wait_for};

use crate::{
    user_scale::{add_users, curl},
    visitor::{PATIENCE, arrived, for_this_build},
};

pub(crate) const PAGE: &str = "/manage/me/quarantine";
const SENDER: &str = "shop@example.org";
pub(crate) const LAST_LINE: &str = "Buy <b>now</b>";

/// Starts a spam filter that gives four points to every message that ends with [`LAST_LINE`].
/// Returns its address.
pub(crate) fn start_spamd() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            thread::spawn(move || {
                if BufReader::new(&stream).lines().map_while(Result::ok).any(|it| it == LAST_LINE) {
                    stream
                        .write_all(b"SPAMD/1.1 0 EX_OK\r\nSpam: False ; 4.0 / 5.0\r\n\r\n")
                        .unwrap();
                }
            });
        }
    });
    address
}

fn start(nodes: &str) -> Cluster {
    Cluster::start_with(&["--nodes", nodes, "--spamd", &start_spamd()])
}

fn append(cluster: &Cluster, table: &str, line: &str) {
    let path = cluster.dir().join("config").join(table);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let mut file = OpenOptions::new().create(true).append(true).open(path).unwrap();
    writeln!(file, "{line}").unwrap();
}

fn connect(cluster: &Cluster, node: u64) -> Client {
    let mut client = Client::connect(cluster.node(node).mx).unwrap();
    client.ehlo().unwrap();
    client
}

fn send(client: &mut Client, to: &[&str], subject: &str) -> u16 {
    let content = format!("From: {SENDER}\r\nSubject: {subject}\r\n\r\n{LAST_LINE}\r\n");
    client.send(SENDER, to, content.as_bytes()).unwrap().code
}

pub(crate) fn hidden(page: &str, name: &str) -> Option<String> {
    let (_, rest) = page.split_once(&format!("name=\"{name}\" value=\""))?;
    Some(rest.split_once('"')?.0.to_owned())
}

pub(crate) struct User<'a> {
    cluster: &'a Cluster,
    name: &'a str,
    key: String,
}

impl<'a> User<'a> {
    fn sign_in(cluster: &'a Cluster, name: &'a str) -> Self {
        Self::with_password(cluster, name, cluster.password(name))
    }

    pub(crate) fn with_password(cluster: &'a Cluster, name: &'a str, password: &str) -> Self {
        let form = format!("user={name}&password={password}");
        let key = wait_for("a session", PATIENCE, || {
            hidden(&curl(cluster, name, "/manage/sign-in", &["-L", "-d", &form]), "key")
        });
        Self { cluster, name, key }
    }

    pub(crate) fn get(&self, path: &str) -> String {
        curl(self.cluster, self.name, path, &[])
    }

    #[track_caller]
    pub(crate) fn post(&self, path: &str, form: &str, expected: &str) {
        let form = format!("key={}&{form}", self.key);
        let page = curl(self.cluster, self.name, path, &["-L", "-d", &form]);
        assert!(page.contains(expected), "{page}");
    }

    pub(crate) fn newest_id(&self) -> String {
        wait_for("held mail", PATIENCE, || hidden(&self.get(PAGE), "id"))
    }
}

#[test]
#[ignore = "needs curl"]
fn each_recipient_decides_about_their_own_copy() {
    let cluster = start("3");
    let users = ["spqr1", "spqr2", "spqr3", "spqr4"].map(|name| User::sign_in(&cluster, name));
    let [keeps, deletes, waits, tolerant] = &users;
    for (user, points) in [(keeps, 1), (deletes, 2), (waits, 3)] {
        user.post("/manage/me/spam", &format!("reject={points}"), "Your spam settings apply");
    }
    let to = ["spqr1@cam.ac.uk", "Spqr2+x@hermes.cam.ac.uk", "spqr3@cam.ac.uk", "spqr4@cam.ac.uk"];
    let mut client = connect(&cluster, 2);
    assert_eq!(send(&mut client, &to[..3], "Unanimous"), 550);
    assert_eq!(send(&mut client, &to, "Offer"), 250);
    assert_eq!(arrived(&cluster, "Offer").recipients, ["spqr4@hermes.cam.ac.uk"]);

    let id = deletes.newest_id();
    let preview = keeps.get(&format!("{PAGE}/{id}"));
    assert!(preview.contains("Buy &lt;b&gt;now") && !preview.contains("spqr3"), "{preview}");
    assert!(!tolerant.get(&format!("{PAGE}/{id}")).contains("Offer"));
    tolerant.post(PAGE, &format!("id={id}&action=delete"), "not held for you");
    deletes.post(PAGE, &format!("id={id}&action=delete"), "No mail is held");
    keeps.post(PAGE, &format!("id={id}&action=accept"), "on its way");
    keeps.post(PAGE, &format!("id={id}&action=release"), "not held for you");
    assert!(keeps.get("/manage/me").contains(SENDER));
    assert_eq!(waits.newest_id(), id);
    assert_eq!(cluster.figure(2, "ppsw_queue_awaiting_review", ""), Some(0.0));

    append(&cluster, "policy.kdl", "\nhold_expiry \"1s\"");
    cluster.apply_config();
    wait_for("an empty queue", PATIENCE, || {
        let queued = |node| cluster.figure(node, "ppsw_queue_messages", "");
        (1..=3).all(|node| queued(node) == Some(0.0)).then_some(())
    });
    let mut maildir = cluster.maildir();
    let mut reached: Vec<&String> = maildir.messages().flat_map(|it| &it.recipients).collect();
    reached.sort();
    assert_eq!(reached, ["spqr1@hermes.cam.ac.uk", "spqr4@hermes.cam.ac.uk"]);
}

#[test]
#[ignore = "needs curl"]
fn released_mail_follows_its_owner_to_a_new_name() {
    let cluster = start("1");
    append(&cluster, "policy.kdl", "\nhold_expiry \"30d\"");
    cluster.apply_config();
    User::sign_in(&cluster, "spqr1").post("/manage/me/spam", "hold=3", "Your spam settings apply");
    assert_eq!(send(&mut connect(&cluster, 1), &["spqr1@hermes.cam.ac.uk"], "Offer"), 250);
    let (code, said) = cluster.ctl(&["user", "rename", "spqr1", "spqr2", "--force"]);
    assert_eq!(code, 0, "{said}");

    let renamed = User::sign_in(&cluster, "spqr2");
    renamed.post(PAGE, &format!("id={}&action=release", renamed.newest_id()), "on its way");
    assert_eq!(arrived(&cluster, "Offer").recipients, ["spqr2@hermes.cam.ac.uk"]);
}

#[test]
#[ignore = "needs curl"]
fn user_searches_selects_and_refuses_without_losing_their_place() {
    let cluster = start("1");
    append(&cluster, "policy.kdl", "\nhold_expiry \"30d\"");
    cluster.apply_config();
    let user = User::sign_in(&cluster, "spqr1");
    user.post("/manage/me/spam", "hold=3", "Your spam settings apply");
    let mut client = connect(&cluster, 1);
    let to = ["spqr1@cam.ac.uk"];
    let bill = format!(
        "From: {SENDER}\r\nSubject: =?utf-8?q?Geb=C3=BChr?=\r\nContent-Type: multipart/mixed; boundary=b\r\n\r\n\
     --b\r\nContent-Disposition: attachment; filename=\"<bill>.pdf\"\r\n\r\n{LAST_LINE}\r\n--b--\r\n"
    );
    client.send(SENDER, &to, bill.as_bytes()).unwrap().want(250).unwrap();
    for number in 10..40 {
        assert_eq!(send(&mut client, &to, &format!("Offer{number}")), 250);
    }
    let find = |subject: &str| hidden(&user.get(&format!("{PAGE}?q={subject}")), "id").unwrap();
    let bill = find("GEB%C3%9CHR");
    assert!(user.get(&format!("{PAGE}/{bill}")).contains("&lt;bill&gt;.pdf"));

    let two =
        format!("id={}&id={}&action=release&q=offer&page=2", find("offer10"), find("offer11"));
    user.post(PAGE, &two, "26 to 28 of 28 messages");
    arrived(&cluster, "Offer10");
    arrived(&cluster, "Offer11");
    user.post(PAGE, &format!("id={bill}&action=refuse"), "you now refuse its sender");
    user.post(
        "/manage/me/spam",
        "seen=hold%3D3&hold=3&refuse=bank.example",
        &format!("{SENDER}\nbank.example"),
    );
}

/// `PPSW_SITE_USERS` and `PPSW_HELD_MESSAGES` set the size of the site.
#[test]
#[ignore = "a measurement that needs curl"]
fn pages_answer_within_a_second_by_hand() {
    const CLIENTS: u64 = 8;
    /// The messages of the user who is measured.
    const OWN: u64 = 100;
    let size = |name, usual: u64| std::env::var(name).map_or(usual, |text| text.parse().unwrap());
    let users = size("PPSW_SITE_USERS", 50_000);
    let messages = size("PPSW_HELD_MESSAGES", 200_000);
    let cluster = start("1");
    add_users(&cluster, users);
    for name in (1..=users).map(|n| format!("spqr{n}")) {
        let table =
            format!("accounts/{:02x}/records", digest(&SHA256, name.as_bytes()).as_ref()[0]);
        append(&cluster, &table, &format!("{name}: hold=3 refuse={name}.example"));
    }
    append(&cluster, "policy.kdl", "\nhold_expiry \"30d\"");
    cluster.apply_config();
    let user = User::sign_in(&cluster, "spqr1");
    for batch in [0..OWN, OWN..messages] {
        let begun = Instant::now();
        let fill = |first: u64| {
            let numbers: Vec<u64> = batch.clone().filter(|n| n % CLIENTS == first).collect();
            for session in numbers.chunks(50) {
                let mut client = connect(&cluster, 1);
                for n in session {
                    let owner = if *n < OWN { 1 } else { 2 + n % (users - 1) };
                    assert_eq!(
                        send(&mut client, &[&format!("spqr{owner}@cam.ac.uk")], "Offer"),
                        250
                    );
                }
            }
        };
        thread::scope(|scope| {
            for first in 0..CLIENTS {
                scope.spawn(move || fill(first));
            }
        });
        let held = cluster.figure(1, "ppsw_queue_messages", "held").unwrap();
        println!("{users} users, {held} held messages after {:.0?}", begun.elapsed());
        assert!(held >= (batch.end - OWN / 2) as f64);
        measure(&user);
    }
}

fn measure(user: &User<'_>) {
    let report = |what: &str, request: &dyn Fn()| {
        let mut times = [(); 5].map(|()| {
            let begun = Instant::now();
            request();
            begun.elapsed()
        });
        times.sort();
        println!("  {what}: median {:.0?}, slowest {:.0?}", times[2], times[4]);
        assert!(times[2] < for_this_build(Duration::from_secs(1)), "{what}");
    };
    for (path, expected) in [
        ("/manage", "Sign out"),
        ("/manage/me", "spqr1.example"),
        ("/manage/me/mail", "Offer"),
        (PAGE, "Offer"),
        (&format!("{PAGE}/{}", user.newest_id()), "Buy"),
    ] {
        report(path, &|| assert!(user.get(path).contains(expected), "{path}"));
    }
    for (action, expected) in [("release", "on its way"), ("delete", "has been deleted")] {
        let decide =
            || user.post(PAGE, &format!("id={}&action={action}", user.newest_id()), expected);
        report(&format!("list, {action} and list again"), &decide);
    }
}
