//! Each cell of the manual's table "Which mail is signed", at a real node that serves strangers,
//! relay hosts and users by one ACL. dkimpy verifies the signatures and seals.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr},
    process::Command,
};

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    dkim::{new_key, sign, txt},
    sink::{Filed, field},
    wait_for,
};
use serde_json::Value;
use tempfile::TempDir;

const OURS: &str = "ours.example";
const HOSTED: &str = "hosted.example";

/// An alias that leads to another organisation, and a mailbox in an internal system.
const AWAY: &str = "away@ours.example";
const INTERNAL: &str = "box@ours.example";
const FAR: &str = "far@example.org";

#[derive(Clone, Copy, Debug)]
enum Who {
    Stranger,
    RelayHost,
    User(&'static str),
}

/// The facts about a delivered message that the table is about.
#[derive(Debug)]
struct Seen {
    /// The domains of valid signatures, sorted.
    signers: Vec<String>,
    /// The domain of a valid seal.
    sealer: Option<String>,
    is_rewritten: bool,
    return_path: String,
    from: String,
}

struct Site {
    cluster: Cluster,
    /// Has the key of `bank.example`.
    keys: TempDir,
}

impl Site {
    fn start() -> Self {
        let cluster = Cluster::start_with(&["--nodes", "1"]);
        let (config, sink) = (cluster.dir().join("config"), cluster.file.sink.smtp);
        let policy = format!(
            r#"
            qualify_domain "{OURS}"
            domains "local" "{OURS}" "{HOSTED}" "lists.{OURS}"
            own_domains "+local"
            srs_domain "{OURS}"
            lists_domain "lists.{OURS}"
            dkim_relay_domains "{OURS}"
            acl "all" {{
                rcpt {{ accept domains="+local"; accept hosts="127.0.0.0/24"; accept authenticated="*" }}
                data {{ accept control="authentication-results" }}
            }}
            rewrite {{ address "*@old.example" to="{{1}}@new.example" flags="h" }}
            routers {{
                lists "lists" domains="lists.{OURS}"
                redirect "away" domains="+local" local-parts="away" to="{FAR}"
                fail "gone" local-parts="gone" message="No such user"
                manualroute "internal" domains="+local" route="{ip}" transport="internal"
                manualroute "internet" route="{ip}" transport="smtp"
            }}
            transports {{
                smtp "internal" port={port} arc-seal="{HOSTED}"
                smtp "smtp" port={port}
            }}"#,
            ip = sink.ip(),
            port = sink.port()
        );
        let addresses =
            (1..=3).map(|last| format!("127.10.1.{last} name=smtp.hermes.cam.ac.uk acl=all\n"));
        for old in ["domains", "lists"] {
            fs::remove_dir_all(config.join(old)).unwrap();
        }
        fs::create_dir_all(config.join("lists/tea")).unwrap();
        for (path, text) in [
            ("policy.kdl", policy),
            ("tables/addrparams", addresses.collect()),
            ("users/send_as", format!("spqr1 director@{HOSTED}\n")),
            ("users/settings", "spqr2 tag-sender=yes\n".to_owned()),
            ("lists/tea/members", format!("{FAR}\n")),
            ("lists/tea/managers", format!("{INTERNAL}\n")),
        ] {
            fs::write(config.join(path), text).unwrap();
        }
        let pushed = cluster.ctl(&[
            "tables",
            "push",
            config.to_str().unwrap(),
            "--force",
            "--reason",
            "test",
        ]);
        assert_eq!(pushed.0, 0, "{}", pushed.1);
        let site = Self { cluster, keys: tempfile::tempdir().unwrap() };
        site.publish("bank.example", &new_key(site.keys.path()));
        for domain in [OURS, HOSTED] {
            let key = &site.cluster.ctl_json(&["dkim", "add", domain])[0];
            let [record, value] = ["record", "value"].map(|name| key[name].as_str().unwrap());
            site.publish(domain, &format!("{record}. TXT {}\n", txt(value)));
        }
        wait_for("both keys sign", PATIENCE, || {
            let keys = site.cluster.ctl_json(&["dkim", "list"]);
            keys.as_array().unwrap().iter().all(|key| key["state"] == "signing").then_some(())
        });
        site
    }

    fn publish(&self, domain: &str, records: &str) {
        let zone = format!(
            "$TTL 1\n@ SOA ns.{domain}. postmaster.{domain}. 1 60 60 60 1\n@ NS ns.{domain}.\n{records}"
        );
        fs::write(self.cluster.dir().join(format!("dns/{domain}.zone")), zone).unwrap();
    }

    fn submit(&self, who: Who, sender: &str, to: &str, content: &str) {
        let node = self.cluster.node(1);
        let (source, server) = match who {
            Who::RelayHost => (Ipv4Addr::new(127, 0, 0, 9), node.mx),
            Who::Stranger => (Ipv4Addr::new(127, 200, 0, 9), node.mx),
            Who::User(_) => (Ipv4Addr::new(127, 200, 0, 9), node.submission),
        };
        let mut client = Client::connect_from(IpAddr::V4(source), server).unwrap();
        client.ehlo().unwrap();
        if let Who::User(user) = who {
            client.start_tls().unwrap();
            client.ehlo().unwrap();
            client.auth_plain(user, self.cluster.password(user)).unwrap();
        }
        client.send(sender, &[to], content.as_bytes()).unwrap().want(250).unwrap();
    }

    /// Sends a message whose header the policy would rewrite, and which ends with a line of spaces.
    fn send(&self, who: Who, sender: &str, from: &str, to: &str) -> Seen {
        let token = format!("{who:?} {sender} {from} {to}");
        let mut content =
            format!("From: {from}\r\nTo: x@old.example\r\nSubject: {token}\r\n\r\ntext\r\n  \r\n");
        if from.ends_with("@bank.example") {
            content = sign(self.keys.path(), "bank.example", &content);
        }
        self.submit(who, sender, to, &content);
        self.seen(&token)
    }

    /// Waits for the message that contains a text.
    fn seen(&self, text: &str) -> Seen {
        let filed: Filed = wait_for(text, PATIENCE, || {
            let mut maildir = self.cluster.maildir();
            maildir.messages().find(|m| String::from_utf8_lossy(&m.content).contains(text)).cloned()
        });
        let file = self.keys.path().join("message");
        fs::write(&file, &filed.content).unwrap();
        let made = Command::new("/usr/bin/python3")
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/smtp/signing/verify.py"))
            .args(["--seals", &self.cluster.file.dns.to_string(), file.to_str().unwrap()])
            .output()
            .unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let lines = String::from_utf8(made.stdout).unwrap();
        let (mut signers, mut sealer) = (Vec::new(), None);
        for result in lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
            assert_eq!(result["valid"], true, "{text}: {result}");
            let domain = result["domain"].as_str().unwrap().to_owned();
            if result["seal"] == true { sealer = Some(domain) } else { signers.push(domain) }
        }
        signers.sort();
        let value = |name| field(&filed.content, name).unwrap_or_default();
        let is_rewritten = value("To") == "x@new.example";
        Seen { signers, sealer, is_rewritten, from: value("From"), return_path: filed.sender }
    }
}

/// Compares a message with a row: signers, sealer, whether it is rewritten, and how its return path begins.
#[track_caller]
fn check(seen: &Seen, signers: &[&str], sealer: Option<&str>, is_rewritten: bool, path: &str) {
    assert_eq!(seen.signers, signers, "{seen:?}");
    assert_eq!((seen.sealer.as_deref(), seen.is_rewritten), (sealer, is_rewritten), "{seen:?}");
    assert!(seen.return_path.starts_with(path), "{seen:?}");
}

#[test]
#[ignore = "needs python3-dkim"]
fn each_kind_of_sender_is_signed_sealed_and_rewritten_as_documented() {
    let site = Site::start();
    let (vc, foreign, banker) = ("vc@ours.example", "x@example.net", "a@bank.example");

    let who = Who::Stranger;
    check(&site.send(who, vc, vc, AWAY), &[], Some(OURS), true, vc);
    check(&site.send(who, foreign, foreign, AWAY), &[], Some(OURS), true, "SRS0=");
    check(&site.send(who, foreign, foreign, INTERNAL), &[], Some(HOSTED), true, foreign);
    check(&site.send(who, banker, banker, AWAY), &["bank.example"], Some(OURS), false, "SRS0=");

    let who = Who::RelayHost;
    check(&site.send(who, vc, vc, FAR), &[OURS], None, true, vc);
    check(&site.send(who, vc, vc, AWAY), &[OURS], None, true, vc);
    check(&site.send(who, vc, "a@hosted.example", FAR), &[], None, true, vc);
    check(&site.send(who, foreign, foreign, AWAY), &[], Some(OURS), true, "SRS0=");

    let (who, own) = (Who::User("spqr1"), "spqr1@ours.example");
    check(&site.send(who, own, own, FAR), &[OURS], None, true, own);
    check(&site.send(who, own, "director@hosted.example", FAR), &[HOSTED], None, true, own);
    check(&site.send(who, own, "other@hosted.example", FAR), &[], None, true, own);
    check(&site.send(who, own, "other@hosted.example", INTERNAL), &[], Some(HOSTED), true, own);
    let tagged = "spqr2@ours.example";
    check(&site.send(Who::User("spqr2"), tagged, tagged, FAR), &[OURS], None, true, "prvs=");

    // A list signs every post, and adds the author's signature if the poster may use the address.
    let (list, bounces) = ("tea@lists.ours.example", "tea-bounces+");
    let post = site.send(who, own, "director@hosted.example", list);
    check(&post, &[HOSTED, OURS], None, true, bounces);
    let post = site.send(Who::Stranger, foreign, "director@hosted.example", list);
    check(&post, &[OURS], None, true, bounces);
    assert_eq!(post.from, "director@hosted.example");
    // The list's signature would confirm this forgery.
    let post = site.send(Who::Stranger, foreign, vc, list);
    check(&post, &[OURS], None, true, bounces);
    assert!(post.from.ends_with("<tea@lists.ours.example>"), "{post:?}");

    // Bounces and the notices of lists are signed, and have the null sender.
    for (to, text) in
        [("gone@ours.example", "No such user"), ("tea-request@lists.ours.example", "To subscribe")]
    {
        site.submit(Who::Stranger, foreign, to, "From: x@example.net\r\nSubject: help\r\n\r\n");
        let notice = site.seen(text);
        check(&notice, &[OURS], None, false, "");
        assert_eq!(notice.return_path, "");
    }

    // The operator can find out why a message is not signed.
    let log = fs::read_to_string(site.cluster.node_dir(1).join("log/mainlog")).unwrap();
    for reason in [
        "not signed for ours.example, because the client has not logged in",
        "not signed for hosted.example, because the From domain is not in dkim_relay_domains",
        "not signed for hosted.example, because the From address is not the user's",
    ] {
        assert!(log.contains(reason), "{reason}");
    }
    let commands =
        format!("EHLO a.example\nMAIL FROM:<{vc}>\nRCPT TO:<{AWAY}>\nDATA\nFrom: {vc}\n\n.\n");
    for (client, note) in [
        ("127.0.0.9", "relay host. DKIM: the message is signed for ours.example, because"),
        ("192.0.2.9", "untrusted client. DKIM: the message is not signed for ours.example"),
    ] {
        let shown =
            site.cluster.session(&["--client", client, "--server", "127.10.1.1"], &commands);
        assert!(shown.1.contains(note), "{}", shown.1);
    }
    let config = site.cluster.dir().join("config");
    let summary = site.cluster.run_ctl(&["policy", "check", config.to_str().unwrap()]).stderr;
    let summary = String::from_utf8(summary).unwrap();
    assert!(summary.contains("of relay hosts such as 127.0.0.1 is signed"), "{summary}");
}
