//! The starter policy on a real node, without `addrparams`, and with logins through a real Dovecot.

mod everyday;
mod guard;
mod mailbox_server;

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::Command,
};

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    dkim::txt,
    hops::Dovecot,
    sink::field,
    wait_for,
};

const STRANGER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 200, 0, 9));
const INSIDE: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 40, 0, 9));
const DOVECOT: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 41, 0, 1));

/// A name for which the development cluster has a certificate.
const NAME: &str = "smtp.hermes.cam.ac.uk";

/// `doveadm pw -s SSHA -p secret`.
const HASH: &str = "{SSHA}VsaKD7+4jp6oIsGglETLAoDQo7twb/lS";

struct Site {
    cluster: Cluster,
    dir: PathBuf,
    policy: String,
}

impl Site {
    fn start() -> Self {
        let cluster = Cluster::start_with(&["--nodes", "1"]);
        let (dir, sink) = (cluster.dir().join("starter"), cluster.file.sink.smtp);
        let starter = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/starter");
        assert!(Command::new("cp").arg("-r").arg(starter).arg(&dir).status().unwrap().success());
        let policy = fs::read_to_string(dir.join("policy.kdl"))
            .unwrap()
            .replace("mx.example.edu", NAME)
            .replace(r#"lmtp "store" port=24"#, &format!(r#"smtp "store" port={}"#, sink.port()));
        for (path, text) in [
            ("README.md", "# Our mail policy\n".to_owned()),
            ("tables/inside", format!("{INSIDE}\n")),
            ("users/stores", format!("anna {0}\nben {0}\n", sink.ip())),
            ("users/passwd", format!("ben {HASH}\n")),
        ] {
            fs::write(dir.join(path), text).unwrap();
        }
        let site = Self { cluster, dir, policy };
        let (code, text) = site.push("", &["--force"]);
        assert!(code == 0 && !text.contains("warning"), "{text}");
        site.cluster.wait_ready(1);
        site
    }

    /// Pushes the starter policy, with more statements before it.
    fn push(&self, more: &str, flags: &[&str]) -> (i32, String) {
        fs::write(self.dir.join("policy.kdl"), format!("{more}\n{}", self.policy)).unwrap();
        let push = ["tables", "push", self.dir.to_str().unwrap(), "--reason", "test"];
        let outcome = self.cluster.ctl(&[&push[..], flags].concat());
        self.cluster.confirm();
        outcome
    }

    fn add_dkim_key(&self) {
        let key = &self.cluster.ctl_json(&["dkim", "add", "example.edu"])[0];
        let [record, value] = ["record", "value"].map(|name| key[name].as_str().unwrap());
        let zone = format!(
            "$TTL 1\n@ SOA ns.example.edu. postmaster.example.edu. 1 60 60 60 1\n\
             @ NS ns.example.edu.\n{record}. TXT {}\n",
            txt(value)
        );
        fs::write(self.cluster.dir().join("dns/example.edu.zone"), zone).unwrap();
        wait_for("the key signs", PATIENCE, || {
            (self.cluster.ctl_json(&["dkim", "list"])[0]["state"] == "signing").then_some(())
        });
    }

    fn connect(&self, source: IpAddr) -> Client {
        let mut client = Client::connect_from(source, self.cluster.node(1).mx).unwrap();
        client.ehlo().unwrap();
        client
    }

    /// Returns the session, or the refusal of the login.
    fn log_in(&self, user: &str, password: &str) -> Result<Client, String> {
        let mut client = Client::connect_from(STRANGER, self.cluster.node(1).submission).unwrap();
        client.ehlo().unwrap();
        client.start_tls().unwrap();
        client.ehlo().unwrap();
        client.auth_plain(user, password).map(|()| client).map_err(|error| error.to_string())
    }

    /// Sends a message from Anna's address, and returns it as it was delivered.
    fn send(&self, mut client: Client, sender: &str, subject: &str) -> Vec<u8> {
        let content = format!("From: anna@example.edu\r\nSubject: {subject}\r\n\r\nHello.\r\n");
        let sent = client.send(sender, &["ben+tag@example.edu"], content.as_bytes());
        sent.unwrap().want(250).unwrap();
        wait_for(subject, PATIENCE, || {
            let mut maildir = self.cluster.maildir();
            let mut all = maildir.messages().map(|filed| filed.content.clone());
            all.find(|content| field(content, "Subject").as_deref() == Some(subject))
        })
    }
}

fn is_signed(message: &[u8]) -> bool {
    field(message, "DKIM-Signature").is_some()
}

#[test]
#[ignore = "needs root and Dovecot"]
fn starter_policy_serves_everybody_on_any_listener() {
    let site = Site::start();
    site.add_dkim_key();
    assert!(!is_signed(&site.send(site.connect(STRANGER), "anna@example.edu", "stranger")));
    assert!(is_signed(&site.send(site.connect(INSIDE), "root", "host")));
    // Postfix opens 20 connections and more, also from a host that the policy does not know.
    drop(Vec::from_iter((0..30).map(|_| site.connect(STRANGER))));
    dovecot_checks_the_users_that_the_table_lacks(&site);
    open_relay_needs_a_flag(&site);
}

fn dovecot_checks_the_users_that_the_table_lacks(site: &Site) {
    let dovecot = Dovecot::start(SocketAddr::new(DOVECOT, 2_424), [127, 41, 0, 2].into());
    dovecot.set_users(&[("anna", 0), ("ben", 0)]);
    for (socket, hides) in dovecot.auth_sockets().into_iter().zip([false, true]) {
        let gone = site.dir.join("gone").display().to_string();
        let more = format!("dovecot_auth \"{gone} {socket}\"\nreceived_hide_users #{hides}");
        assert_eq!(site.push(&more, &[]).0, 0);
        // This Dovecot ignores domains, and its name for the user counts.
        let client = site.log_in("Anna@any.example", "any").unwrap();
        let message = site.send(client, "anna@example.edu", &format!("hidden: {hides}"));
        assert!(is_signed(&message));
        let text = String::from_utf8_lossy(&message);
        for private in ["(PLAIN:anna)", &STRANGER.to_string()] {
            assert_eq!(text.contains(private), !hides, "{text}");
        }
    }
    let refusal = |user, password| site.log_in(user, password).err().unwrap_or_default();
    for (user, password) in [("ben@any.example", "any"), ("anna", "wrong")] {
        assert!(refusal(user, password).contains("535"), "{user}: {}", dovecot.log());
    }
    drop(dovecot);
    wait_for("454", PATIENCE, || refusal("anna", "any").contains("454").then_some(()));
    assert_eq!(refusal("ben", "secret"), "");
}

fn open_relay_needs_a_flag(site: &Site) {
    let open = |port: u16| {
        format!(
            r#"personality "open" name="{NAME}" ports={port}; acl "open" {{ rcpt {{ accept }} }}"#
        )
    };
    let (code, text) = site.push(&open(26), &[]);
    assert!(code == 1 && text.contains("--allow-open-relay"), "{text}");
    // `--force` for a table that is emptied must not open the relay too.
    let inside = site.dir.join("tables/inside");
    let networks = fs::read(&inside).unwrap();
    fs::write(&inside, "").unwrap();
    let (code, text) = site.push(&open(26), &["--force"]);
    assert!(code == 1 && text.contains("add --allow-open-relay"), "{text}");
    fs::write(&inside, networks).unwrap();
    let (code, text) = site.push(&open(26), &["--force"]);
    assert!(code == 0 && text.contains("warning: OPEN RELAY"), "{text}");
    let (code, text) = site.push(&open(27), &["--allow-open-relay"]);
    assert!(code == 0 && !text.contains("warning"), "{text}");
    for (port, reply) in [("27", "250 2.1.5"), ("26", "Relaying is not permitted")] {
        let commands = "EHLO c.example\nMAIL FROM:<>\nRCPT TO:<a@example.com>\n";
        let (_, text) = site.cluster.session(&["--client", "192.0.2.7", "--port", port], commands);
        assert!(text.contains(reply), "{port}: {text}");
    }
    let aliases = site.dir.join("domains/example.edu/aliases");
    fs::write(&aliases, fs::read_to_string(&aliases).unwrap() + "fifth: ben@example.edu\n")
        .unwrap();
    assert_eq!(site.push(&open(27), &["--allow-open-relay"]).0, 0);
    fs::write(&aliases, "").unwrap();
    let (code, text) = site.push(&open(27), &["--allow-open-relay"]);
    assert!(code == 1 && text.contains("shrinks") && !text.contains("OPEN RELAY"), "{text}");
}

#[test]
fn check_and_push_warn_of_a_mistyped_network() {
    let site = Site::start();
    fs::write(site.dir.join("tables/inside"), "172.0.0.0/8\n").unwrap();
    let checked = site.cluster.ctl(&["policy", "check", site.dir.to_str().unwrap()]);
    for (code, text) in [checked, site.push("", &[])] {
        assert!(code == 0 && text.contains("warning: tables/inside:1: 172.0.0.0/8 lets"), "{text}");
    }
}

#[test]
fn status_warns_while_a_table_opens_the_relay() {
    let mut site = Site::start();
    // After the slow check of its first policy, a busy node may pause for minutes.
    site.cluster.terminate(1);
    site.cluster.restart(1);
    site.cluster.wait_ready(1);
    let policy = format!(
        r#"personality "open" name="{NAME}" ports=26
        acl "open" {{ rcpt {{ accept lookup="{{table:partners:{{sender_domain}}}}" }} }}"#
    );
    let warns = |expected: bool| {
        let (code, text) = site.cluster.ctl(&["status"]);
        (code == 0 && text.contains("warning: OPEN RELAY") == expected).then_some(text)
    };
    let partners = site.dir.join("tables/partners");
    fs::write(&partners, "partner.example yes\n").unwrap();
    let (code, text) = site.push(&policy, &[]);
    assert!(code == 1 && text.contains("{table:partners:{sender_domain}}"), "{text}");
    assert!(warns(false).is_some());
    assert_eq!(site.push(&policy, &["--allow-open-relay"]).0, 0);
    let text = wait_for("the warning", PATIENCE, || warns(true));
    assert!(text.contains("@partner.example>"), "{text}");
    assert_eq!(site.cluster.ctl_json(&["status"])["open_relays"].as_array().unwrap().len(), 1);
    fs::write(&partners, "partner.example no\n").unwrap();
    assert_eq!(site.push(&policy, &[]).0, 0);
    wait_for("the end of the warning", PATIENCE, || warns(false));
}

#[test]
fn starter_policy_completes_and_signs_the_mail_of_cron() {
    let site = Site::start();
    site.add_dkim_key();
    assert_eq!(site.push(r#"dkim_sign_headers "X-Cron-Env""#, &[]).0, 0);
    let content = b"From: root (Cron Daemon)\r\nX-Cron-Env: a\r\nFeedback-ID: b\r\n\r\nDone.\r\n";
    site.connect(INSIDE).send("root", &["ben@example.edu"], content).unwrap().want(250).unwrap();
    let mail = wait_for("the message", PATIENCE, || {
        site.cluster.maildir().messages().next().map(|filed| filed.content.clone())
    });
    assert_eq!(field(&mail, "From").as_deref(), Some("root@example.edu (Cron Daemon)"));
    let text = String::from_utf8_lossy(&mail);
    for name in ["X-Cron-Env", "Feedback-ID"] {
        assert_eq!(text.matches(name).count(), 2, "the signature must name {name}: {text}");
    }
}

#[test]
#[ignore = "needs root and Dovecot"]
fn international_mail_reaches_dovecot() {
    let mut site = Site::start();
    let store = SocketAddr::new([127, 41, 1, 1].into(), site.cluster.file.sink.smtp.port());
    let dovecot = Dovecot::start(store, [127, 41, 1, 2].into());
    dovecot.set_users(&[("ben", 0)]);
    fs::write(site.dir.join("users/stores"), format!("anna {0}\nben {0}\n", store.ip())).unwrap();
    // LMTP needs no option for this.
    site.policy = site.policy.replace(r#"smtp "store""#, r#"lmtp "store""#);
    site.policy = site.policy.replace(r#"utf8="downgrade""#, "");
    assert_eq!(site.push("", &["--force"]).0, 0);
    let mut client = site.connect(INSIDE);
    let envelopes = [
        ("anna@example.edu", "ben@example.edu"),
        ("pelé@bücher.example", "ben@example.edu"),
        ("anna@bücher.example", "ben+grüße@example.edu"),
    ];
    for (sender, recipient) in envelopes {
        client.command(&format!("MAIL FROM:<{sender}> SMTPUTF8")).unwrap().want(250).unwrap();
        client.command(&format!("RCPT TO:<{recipient}>")).unwrap().want(250).unwrap();
        client.command("DATA").unwrap().want(354).unwrap();
        let content = format!("From: {sender}\r\nSubject: Grüße\r\n\r\nHello.\r\n.\r\n");
        client.send_raw(content.as_bytes()).unwrap();
        client.reply().unwrap().want(250).unwrap();
    }
    let stored = wait_for("all messages", PATIENCE, || {
        Some(dovecot.mail("ben", "")).filter(|all| all.len() == envelopes.len())
    });
    assert!(stored.iter().all(|mail| field(mail, "Subject").as_deref() == Some("Grüße")));
}
