//! The relay guard on a real node, after a table has opened a relay that no check has seen.

use super::*;

const ROUTER: &str = r#"aliases "patterns" tables="patterns/aliases""#;
const HARMLESS: &str = "/=/ ben@example.edu\n";
const OPEN: &str = "/^(.+)=(.+)@example\\.edu$/ $1@$2\n";
const HOSTILE: &str = "victim=sink.example.org@example.edu";
const FINDING: &str = "lets a stranger choose the domain";

/// Starts a site whose first router is [`ROUTER`], with the entry [`HARMLESS`].
fn start() -> Site {
    let mut site = Site::start();
    site.policy = site
        .policy
        .replace("routers {", &format!("routers {{ {ROUTER}"))
        .replace("port=25 ", &format!("port={} ", site.cluster.file.sink.smtp.port()));
    fs::create_dir(site.dir.join("patterns")).unwrap();
    fs::write(site.dir.join("patterns/aliases"), HARMLESS).unwrap();
    assert_eq!(site.push("", &[]).0, 0);
    site
}

/// Changes the table without a push, which would be checked.
fn set_table(site: &Site, entry: &str) {
    let file = site.dir.join("patterns/aliases");
    fs::write(&file, entry).unwrap();
    let set = ["tables", "set", "patterns/aliases", file.to_str().unwrap(), "--reason", "test"];
    let (code, text) = site.cluster.ctl(&set);
    assert_eq!(code, 0, "{text}");
}

/// Sends a message to [`HOSTILE`], and returns the last reply code.
fn offer(site: &Site, source: IpAddr) -> u16 {
    let content = b"From: anna@example.edu\r\nSubject: Hello\r\n\r\nHello.\r\n";
    site.connect(source).send("anna@example.edu", &[HOSTILE], content).unwrap().code
}

fn relayed(site: &Site) -> usize {
    let mut maildir = site.cluster.maildir();
    maildir.messages().filter(|it| it.recipients == ["victim@sink.example.org"]).count()
}

fn wait_for_finding(site: &Site, command: &[&str]) {
    wait_for(command[0], PATIENCE, || site.cluster.ctl(command).1.contains(FINDING).then_some(()));
}

#[test]
fn stranger_is_deferred_until_a_push_allows_the_relay() {
    let mut site = start();
    set_table(&site, OPEN);
    assert_eq!([STRANGER, INSIDE].map(|source| offer(&site, source)), [451, 250]);
    for command in [&["status"][..], &["route", HOSTILE], &["log", "--recipient", HOSTILE]] {
        wait_for_finding(&site, command);
    }

    // The flag counts although the files are those of the active version.
    fs::write(site.dir.join("patterns/aliases"), HARMLESS).unwrap();
    assert_eq!(site.push("", &["--allow-open-relay"]).0, 0);
    assert!(site.cluster.ctl(&["tables", "versions"]).1.contains("the relay guard is off"));
    wait_for("the open relay", PATIENCE, || (offer(&site, STRANGER) == 250).then_some(()));
    site.cluster.terminate(1);
    site.cluster.restart(1);
    site.cluster.wait_ready(1);
    assert_eq!(offer(&site, STRANGER), 250);
    wait_for("the deliveries", PATIENCE, || (relayed(&site) == 3).then_some(()));
    assert!(!site.cluster.ctl(&["status"]).1.contains(FINDING));

    set_table(&site, HARMLESS);
    let [backup, passphrase] =
        ["backup", "passphrase"].map(|name| site.cluster.dir().join(name).display().to_string());
    fs::write(&passphrase, "correct horse battery staple\n").unwrap();
    site.cluster.ctl_json(&["backup", &backup, "--passphrase-file", &passphrase]);

    // `--force` allows nothing in a version that is no open relay.
    assert_eq!(site.push("// Closed again.", &["--force"]).0, 0);
    set_table(&site, OPEN);
    assert_eq!(offer(&site, STRANGER), 451);

    // A restore leaves the guard as it was, whatever the check says of the tables.
    let guarded = format!("{backup}-guarded");
    site.cluster.ctl_json(&["backup", &guarded, "--passphrase-file", &passphrase]);
    for (file, is_off) in [(&backup, true), (&guarded, false)] {
        site.cluster.ctl_json(&["restore", file, "--passphrase-file", &passphrase, "--replace"]);
        let (_, versions) = site.cluster.ctl(&["tables", "versions"]);
        assert_eq!(versions.contains("the relay guard is off"), is_off, "{versions}");
    }
    assert_eq!(offer(&site, STRANGER), 451);
}

#[test]
fn queued_mail_waits_until_its_router_is_marked_as_open() {
    let mut site = start();
    site.cluster.kill_sink();
    assert_eq!(offer(&site, STRANGER), 250);
    set_table(&site, OPEN);
    site.cluster.restart_sink();
    wait_for("the deferral", PATIENCE, || {
        site.cluster.ctl(&["queue", "retry", "--all"]);
        site.cluster.ctl(&["log", "--recipient", HOSTILE]).1.contains(FINDING).then_some(())
    });
    wait_for_finding(&site, &["status"]);
    assert_eq!(relayed(&site), 0);

    site.policy = site.policy.replace(ROUTER, &format!("{ROUTER} open=#true"));
    let (code, text) = site.push("", &[]);
    assert_eq!(code, 0, "{text}");
    site.cluster.ctl(&["queue", "retry", "--all"]);
    wait_for("the delivery", PATIENCE, || (relayed(&site) == 1).then_some(()));
}
