//! A backup is restored into a new cluster, and is compatible with the `age` program.

use std::{
    fs,
    io::Write as _,
    process::{Command, Stdio},
};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE, http_status},
    dkim,
    manual::Procedure,
    sink::{Filed, field},
    wait_for,
};

const PASSPHRASE: &str = "correct horse";
const SENDER: &str = "anna@foreign.example";

/// Sends a message, and returns the first copy that arrives.
fn relay(cluster: &Cluster, sender: &str, recipient: &str, subject: &str) -> Filed {
    let content = format!("From: spqr3@cam.ac.uk\r\nSubject: {subject}\r\n\r\nx\r\n");
    send_message(cluster.node(1).smart, sender, &[recipient], content.as_bytes()).unwrap();
    let mut maildir = cluster.maildir();
    wait_for(subject, PATIENCE, || {
        let is_it =
            |it: &&Filed| field(&it.content, "Subject").is_some_and(|it| it.contains(subject));
        maildir.messages().find(is_it).cloned()
    })
}

/// Runs `age`, which reads a passphrase only from a terminal.
fn age(arguments: &str) {
    let mut script = Command::new("script");
    script.args(["-qec", &format!("age {arguments}"), "/dev/null"]).stdin(Stdio::piped());
    let mut script = script.spawn().unwrap();
    let mut input = script.stdin.take().unwrap();
    write!(input, "{PASSPHRASE}\n{PASSPHRASE}\n").unwrap();
    assert!(script.wait().unwrap().success(), "age {arguments}");
}

#[test]
#[ignore = "needs age, curl, script and python3-dkim"]
fn new_cluster_continues_with_keys_links_and_members() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name).display().to_string();
    let (file, passphrase, key) = (at("backup"), at("passphrase"), at("s1.key"));
    fs::write(&passphrase, format!("{PASSPHRASE}\n")).unwrap();
    let record = format!("\n{}", dkim::new_key(dir.path()));

    let old = Cluster::start_with(&["--nodes", "1"]);
    let zone = old.dir().join("dns/cam.ac.uk.zone");
    fs::write(&zone, fs::read_to_string(&zone).unwrap() + &record).unwrap();
    let zone = "$TTL 5\n@ SOA ns postmaster 1 60 60 60 5\n@ NS ns\n@ MX 10 sink.example.org.\n";
    let zone = format!("{zone}@ TXT \"v=spf1 -all\"\n");
    fs::write(old.dir().join("dns/foreign.example.zone"), &zone).unwrap();
    fs::create_dir(old.dir().join("config/lists/tea")).unwrap();
    fs::write(old.dir().join("config/lists/tea/members"), "a@example.org\nb@example.org\n")
        .unwrap();
    old.apply_config();
    wait_for("a key", PATIENCE, || {
        (old.ctl(&["dkim", "add", "cam.ac.uk", "--selector", "s1", "--key-file", &key]).0 == 0)
            .then_some(())
    });
    wait_for("the key to sign", PATIENCE, || {
        old.ctl(&["dkim", "list"]).1.contains("signing").then_some(())
    });
    let post = relay(&old, "spqr3@cam.ac.uk", "tea@lists.cam.ac.uk", "post");
    let link = field(&post.content, "List-Unsubscribe").unwrap();
    let link = link.split(['<', '>']).nth(1).unwrap();
    assert!(
        Command::new("curl")
            .args(["-fso", "/dev/null", "-d", "x", link])
            .status()
            .unwrap()
            .success()
    );
    let members = old.ctl(&["tables", "export", "lists/tea/members"]).1;
    assert_eq!(members.lines().count(), 1);
    let srs = relay(&old, SENDER, "visiting.fellow@botolph.cam.ac.uk", "forwarded").sender;
    assert!(srs.starts_with("SRS0="), "{srs}");
    old.ctl_json(&["backup", &file, "--passphrase-file", &passphrase]);
    wait_for("the metric", PATIENCE, || {
        old.figure(1, "ppsw_backup_timestamp_seconds", "").filter(|time| *time > 0.0)
    });
    drop(old);

    // Each program reads what the other has written.
    age(&format!("--decrypt --output {} {file}", at("plain")));
    age(&format!("--passphrase --output {} {}", at("again"), at("plain")));

    let mut new = Cluster::start_with(&["--nodes", "1"]);
    fs::write(new.dir().join("dns/foreign.example.zone"), zone).unwrap();
    let (code, text) = new.ctl(&["restore", &file, "--passphrase-file", &key]);
    assert!(code == 2 && text.contains("passphrase is wrong"), "{text}");
    let restore = Procedure::of("guides/backup.md", "Restore");
    let restore = restore.with("PASSPHRASE_FILE", &passphrase).with("FILE", at("again"));
    wait_for("a restore", PATIENCE, || restore.try_run(&mut new, 1).ok());
    assert_eq!(new.ctl(&["tables", "export", "lists/tea/members"]).1, members);
    let path = &link[link.find("/lists/").unwrap()..];
    wait_for("the old link", PATIENCE, || {
        (http_status(new.node(1).http, path) == Some(200)).then_some(())
    });
    assert_eq!(relay(&new, "", &srs, "bounce").recipients, [SENDER]);
    let signed = relay(&new, "spqr3@cam.ac.uk", "c@example.org", "signed");
    assert!(String::from_utf8_lossy(&signed.content).contains("s=s1;"));
}
