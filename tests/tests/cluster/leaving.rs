//! A node that is removed finishes its deliveries, and takes no power over the cluster with it.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::Command,
};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE},
    process::program,
    wait_for,
};
use serde_json::json;

/// Exit code of `ppswctl` if it stops waiting.
const TIMED_OUT: i32 = 4;

/// Makes root's credential on a node, as `ppswd join` does.
fn root_credential(cluster: &Cluster, node: u64) -> PathBuf {
    let folder = cluster.node_dir(node).join("root");
    let mut command = Command::new(program("ppswd"));
    command.args(["credentials", &format!("root@node-{node}"), "--config"]);
    command.arg(cluster.node_dir(node).join("ppswd.toml")).arg("--out").arg(&folder);
    assert!(command.output().unwrap().status.success());
    folder
}

fn ctl_as(cluster: &Cluster, credential: &Path, arguments: &[&str]) -> (i32, String) {
    cluster.ctl(&[&["--credentials", credential.to_str().unwrap()], arguments].concat())
}

fn wait_until_revoked(cluster: &Cluster, credential: &Path) {
    wait_for("the revocation", PATIENCE, || {
        ctl_as(cluster, credential, &["status"]).1.contains("was revoked").then_some(())
    });
}

fn ca_key(cluster: &Cluster, node: u64) -> PathBuf {
    cluster.node_dir(node).join("data/identity/ca-key.pem")
}

/// Takes one message, and returns the connection without replying to the final dot.
fn receive_without_reply(listener: &TcpListener) -> TcpStream {
    let (mut stream, _) = wait_for("a delivery", PATIENCE, || listener.accept().ok());
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(b"220 slow\r\n").unwrap();
    let mut lines = BufReader::new(stream.try_clone().unwrap()).lines().map(Result::unwrap);
    while lines.next().unwrap() != "DATA" {
        stream.write_all(b"250 ok\r\n").unwrap();
    }
    stream.write_all(b"354 go on\r\n").unwrap();
    assert!(lines.any(|line| line == "."));
    stream
}

#[test]
fn removal_awaits_a_slow_reply_and_ends_the_powers_of_the_machine() {
    let mut cluster = Cluster::start();
    let root = root_credential(&cluster, 3);
    // The sink has to answer the callouts for the message before the slow server takes its place.
    cluster.ctl_json(&["suspend", "example.org", "--reason", "not yet"]);
    let content = b"Subject: slow\r\n\r\nx\r\n";
    send_message(cluster.node(3).smart, "a@example.org", &["b@example.org"], content).unwrap();
    cluster.kill_sink();
    let listener = TcpListener::bind(cluster.file.sink.smtp).unwrap();
    listener.set_nonblocking(true).unwrap();
    cluster.ctl_json(&["resume", "example.org"]);
    let mut delivery = receive_without_reply(&listener);

    let remove = ["node", "remove", "3", "--reason", "end of life", "--timeout"];
    wait_for("node 3 to have only its delivery left", PATIENCE, || {
        let (code, text) = cluster.ctl(&[&remove[..], &["3s"]].concat());
        assert_ne!(code, 0, "{text}");
        let waits = text
            .contains("node 3 is not removed after 3s (no replicas left; waiting for the replies");
        (code == TIMED_OUT && waits).then_some(())
    });
    wait_until_revoked(&cluster, &root);
    assert_eq!(cluster.ctl(&[&remove[..], &["3s"]].concat()).0, TIMED_OUT);

    delivery.write_all(b"250 taken\r\n").unwrap();
    let removed = wait_for("node 3 to leave", PATIENCE, || {
        cluster.ctl_json(&["status"])["removed"].get(0).cloned()
    });
    assert_eq!(removed["ca_key_erased"], true);
    assert!(!ca_key(&cluster, 3).exists());
    wait_for("an empty queue", PATIENCE, || {
        (cluster.ctl_json(&["queue", "list"]) == json!([])).then_some(())
    });
    assert!(listener.accept().is_err(), "the message was sent again");

    // Node 1 still knows the key, but would have lost it at its next start.
    fs::remove_file(ca_key(&cluster, 1)).unwrap();
    let root = root_credential(&cluster, 2);
    let (code, text) =
        ctl_as(&cluster, &root, &["node", "remove", "2", "--reason", "its own root"]);
    assert!(code == 0 && text.contains("root@node-2 no longer works"), "{text}");
    assert!(text.contains("ppswctl ca rotate") && ca_key(&cluster, 2).exists(), "{text}");
    wait_until_revoked(&cluster, &root);
}

#[test]
fn removal_lets_an_open_transaction_finish() {
    let cluster = Cluster::start();
    let mut client = Client::connect(cluster.node(3).smart).unwrap();
    client.ehlo().unwrap();
    client.envelope("a@example.org", &["b@example.org"]).unwrap().want(354).unwrap();
    let remove = ["node", "remove", "3", "--reason", "end of life"];
    let (code, text) = cluster.ctl(&[&remove[..], &["--timeout", "4s"]].concat());
    assert_eq!(code, TIMED_OUT, "{text}");

    client.command("X-Test-Id: late\r\n\r\nx\r\n.").unwrap().want(250).unwrap();
    let mut maildir = cluster.maildir();
    wait_for("the message", PATIENCE, || maildir.counts().contains_key("late").then_some(()));
    wait_for("node 3 to leave", PATIENCE, || {
        cluster.ctl_json(&["status"])["removed"].get(0).cloned()
    });
}

#[test]
fn machine_that_stays_under_a_new_number_keeps_its_credential() {
    let mut cluster = Cluster::start();
    let root = root_credential(&cluster, 3);
    cluster.kill(3);
    fs::remove_dir_all(cluster.node_dir(3).join("data")).unwrap();
    let new = cluster.join(3);
    cluster.wait_ready(new);
    let (code, text) =
        cluster.ctl(&["node", "remove", "3", "--force", "--reason", "lost its disk"]);
    assert!(code == 0 && text.contains("root@node-3 of this node stays valid"), "{text}");
    assert_eq!(ctl_as(&cluster, &root, &["tables", "versions"]).0, 0);
}

#[test]
fn removal_keeps_the_last_administrator_and_says_so() {
    let cluster = Cluster::start_with(&["--nodes", "2"]);
    let root = root_credential(&cluster, 2);
    wait_for("root to be the only administrator", PATIENCE, || {
        (ctl_as(&cluster, &root, &["credentials", "revoke", "admin"]).0 == 0).then_some(())
    });
    let (code, text) = ctl_as(&cluster, &root, &["node", "remove", "2", "--reason", "too many"]);
    assert!(code == 0 && text.contains("root@node-2 stays valid"), "{text}");
    assert!(text.contains("has erased its copy of the CA's key"), "{text}");

    assert_eq!(ctl_as(&cluster, &root, &["ca", "rotate"]).0, 0);
    let text = wait_for("the old CA to be retired", PATIENCE, || {
        let (code, text) = ctl_as(&cluster, &root, &["ca", "retire", "--force"]);
        (code == 0).then_some(text)
    });
    assert!(text.contains("knows no valid admin credential"), "{text}");
}
