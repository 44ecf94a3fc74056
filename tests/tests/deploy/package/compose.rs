//! Runs `deploy/container/compose.yaml`, and sends mail through its HAProxy to its sink. Needs root.

use std::fs;

use ppsw_tests::{cluster::PATIENCE, wait_for};
use serde_json::Value;

use super::engine::Engine;
use crate::{said, yaml};

/// The published ports.
const MX: u16 = 2525;
const SMARTHOST: u16 = 2526;
const SUBMISSION: u16 = 2587;
const HAPROXY: u16 = 8404;
const PROMETHEUS: u16 = 9090;

/// Sends a message, and returns the dialogue.
fn send(engine: &Engine, port: u16, from: &str, to: &str) -> String {
    let mut swaks = engine.command("swaks");
    swaks.args(["--server", &engine.published(port), "--helo", "client.example.net"]);
    said(
        &swaks
            .args(["--from", from, "--to", to, "--body", &format!("Hello, {to}")])
            .output()
            .unwrap(),
    )
}

fn fetch(engine: &Engine, port: u16, path: &str) -> String {
    let url = format!("http://{}{path}", engine.published(port));
    said(&engine.command("curl").args(["--silent", "--noproxy", "*", &url]).output().unwrap())
}

#[test]
#[ignore = "needs root, buildah, systemd-nspawn, HAProxy and Prometheus"]
fn compose_file_delivers_mail_through_haproxy() {
    let mut engine = Engine::new(yaml(&["deploy/container/compose.yaml"]).remove(0));
    engine.up();
    for node in ["ppsw-1", "ppsw-2", "ppsw-3"] {
        engine.until_healthy(node);
    }
    wait_for("HAProxy to use all nodes on both ports", PATIENCE, || {
        let page = fetch(&engine, HAPROXY, "/;csv");
        let up = page.lines().filter(|line| line.contains(",ppsw-") && line.contains(",UP,"));
        (up.filter(|line| line.contains(",L7OK,")).count() == 6).then_some(())
    });

    for (port, from, to, protocol) in [
        (MX, "you@example.net", "anna@example.edu", "LMTP"),
        (SMARTHOST, "ben@example.edu", "friend@example.com", "SMTP"),
    ] {
        let dialogue = send(&engine, port, from, to);
        assert!(dialogue.contains("OK id="), "{dialogue}");
        let envelope = format!("--- {protocol} from <{from}> to <{to}>\n");
        wait_for(&format!("the message for {to}"), PATIENCE, || {
            let printed = engine.output("sink");
            printed.split_once(&envelope)?.1.contains(&format!("Hello, {to}")).then_some(())
        });
    }
    for (port, refusal) in [(MX, "Relaying is not permitted"), (SUBMISSION, "Log in first")] {
        let dialogue = send(&engine, port, "you@example.net", "friend@example.com");
        assert!(dialogue.contains(refusal), "{dialogue}");
    }
    wait_for("the log in a data volume", PATIENCE, || {
        let logs =
            ["data-1", "data-2", "data-3"].map(|v| engine.volume(v).join("mail-log/mainlog"));
        let has_it = |log| fs::read_to_string(log).unwrap().contains(" <= you@example.net");
        logs.iter().any(has_it).then_some(())
    });

    wait_for("Prometheus to scrape the nodes and HAProxy", PATIENCE, || {
        let answer = fetch(&engine, PROMETHEUS, "/api/v1/query?query=sum(up)");
        let answer: Value = serde_json::from_str(&answer).ok()?;
        (answer["data"]["result"][0]["value"][1] == "4").then_some(())
    });
    assert!(fetch(&engine, PROMETHEUS, "/api/v1/rules").contains("PpswMajorityLost"));

    // The drain must find the complete settings, not the mounted file.
    let mut drain = engine.container("ppsw-2", &["/usr/lib/ppswitch/ppswd-drain", "stop"]);
    wait_for("a drain", PATIENCE, || drain.status().unwrap().success().then_some(()));
}
