//! Credentials of operators, certificates of the cluster, and certificates that mail clients see.

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    patient,
    process::{self, Guard, program},
    sink::ID_FIELD,
    wait_for,
};
use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::clocks::Clock;

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&[output.stdout.as_slice(), &output.stderr].concat()).into_owned()
}

/// Prepares `ppswctl` with the credentials in a directory.
fn ctl(cluster: &Cluster, credentials: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(program("ppswctl"));
    command.arg("--cluster").arg(cluster.dir().join("cluster.json"));
    command.arg("--credentials").arg(credentials).args(arguments);
    command
}

fn run(cluster: &Cluster, credentials: &Path, arguments: &[&str]) -> (Option<i32>, String) {
    let output = ctl(cluster, credentials, arguments).output().unwrap();
    (output.status.code(), said(&output))
}

#[test]
fn credentials_are_created_used_and_revoked() {
    let mut cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let admin = cluster.dir().join("admin");
    let create = |name: &str, role: &str, out: &str| {
        let out = path(out).display().to_string();
        let arguments = ["credentials", "create", name, "--role", role, "--out", &out];
        // The cluster enables new features some seconds after its start.
        wait_for("a credential", PATIENCE, || {
            let (code, text) = run(&cluster, &admin, &arguments);
            assert!(code == Some(0) || text.contains("expected a newer ppswd"), "{text}");
            (code == Some(0)).then_some(text)
        })
    };
    assert!(create("anna", "operator", "anna").contains("credential anna (operator) is in"));

    // An operator does daily work, and nothing else.
    let anna = path("anna");
    for arguments in [
        &["status"][..],
        &["drain", "2"],
        &["undrain", "2"],
        &["suspend", "slow.example", "--reason", "x"],
        &["resume", "slow.example"],
        &["queue", "retry", "--all"],
    ] {
        let (code, text) = run(&cluster, &anna, arguments);
        assert_eq!(code, Some(0), "{arguments:?}: {text}");
    }
    for (arguments, command) in [
        (&["queue", "cat", "1vN3kq-000001-02"][..], "queue cat"),
        (&["token", "create"], "token create"),
        (&["credentials", "list"], "credentials list"),
        (&["node", "remove", "3", "--reason", "x"], "node remove"),
    ] {
        let (code, text) = run(&cluster, &anna, arguments);
        let expected = format!("`{command}` needs admin credentials; these are an operator's");
        assert!(code == Some(1) && text.contains(&expected), "{text}");
    }
    let (code, text) = run(&cluster, &anna, &["tables", "refresh", "users", "--force"]);
    assert!(code == Some(1) && text.contains("only the role admin"), "{text}");

    // A revocation also ends what is running, and everything else within a second.
    let mut events = ctl(&cluster, &anna, &["events"]);
    let mut events = events.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    std::thread::sleep(patient(Duration::from_secs(1)));
    assert!(events.try_wait().unwrap().is_none());
    assert_eq!(cluster.ctl(&["credentials", "revoke", "anna"]).0, 0);
    let begun = Instant::now();
    wait_for("the end of `events`", PATIENCE, || events.try_wait().unwrap());
    assert!(begun.elapsed() < patient(Duration::from_secs(3)), "{:?}", begun.elapsed());
    let refused = said(&events.wait_with_output().unwrap());
    assert!(refused.contains("the credential anna was revoked"), "{refused}");
    for node in &cluster.file.nodes {
        let mut command = Command::new(program("ppswctl"));
        let address = node.control.to_string();
        command.args(["--address", &address, "--credentials"]).arg(&anna).arg("status");
        let output = command.output().unwrap();
        assert!(said(&output).contains("was revoked"), "node {}: {}", node.id, said(&output));
    }
    // The same name can be used again.
    create("anna", "viewer", "anna-2");
    assert_eq!(run(&cluster, &path("anna-2"), &["status"]).0, Some(0));
    let rows = |cluster: &Cluster, name: &str| -> Vec<(String, String)> {
        let list = cluster.ctl_json(&["credentials", "list"]);
        let rows = list.as_array().unwrap().iter().filter(|row| row["name"] == name);
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        rows.map(|row| (text(&row["state"]), text(&row["by"]))).collect()
    };
    let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());
    assert_eq!(rows(&cluster, "anna"), [pair("revoked", "admin"), pair("valid", "admin")]);
    assert_eq!(rows(&cluster, "viewer"), [pair("valid", "ppswd")]);
    let (code, text) = cluster.ctl(&["credentials", "revoke", "admin"]);
    assert!(code == 1 && text.contains("the last valid admin credential"), "{text}");

    // Root makes a credential while the cluster has no majority, and even a node that has just
    // started remembers who was revoked.
    cluster.kill(2);
    cluster.kill(3);
    cluster.kill(1);
    cluster.restart(1);
    let config = cluster.node_dir(1).join("ppswd.toml");
    let made = Command::new(program("ppswd"))
        .args(["credentials", "rescue", "--config"])
        .arg(&config)
        .arg("--out")
        .arg(path("rescue"))
        .output()
        .unwrap();
    assert!(made.status.success(), "{}", said(&made));
    wait_for("node 1 to answer", PATIENCE, || {
        run(&cluster, &path("rescue"), &["status"]).1.contains("as seen by node 1").then_some(())
    });
    let (_, text) = run(&cluster, &anna, &["status"]);
    assert!(text.contains("the credential anna was revoked"), "{text}");
    cluster.restart(2);
    wait_for("the new credential in the list", PATIENCE, || {
        run(&cluster, &path("rescue"), &["status"]);
        (rows(&cluster, "rescue") == [pair("valid", "ppswd")]).then_some(())
    });
    let (code, text) = run(&cluster, &path("rescue"), &["credentials", "revoke", "admin"]);
    assert_eq!(code, Some(0), "{text}");
    let (code, text) = run(&cluster, &admin, &["status"]);
    assert!(code == Some(1) && text.contains("was revoked"), "{text}");
    let own = ["credentials", "revoke", "rescue", "--force"];
    let (code, text) = run(&cluster, &path("rescue"), &own);
    assert!(code == Some(0) && text.contains("knows no valid admin credential"), "{text}");
}

#[test]
fn certificates_and_the_ca_are_replaced_while_mail_flows() {
    let clock = Clock::new();
    let environment = clock.environment().map(|(name, path)| (name, path.display().to_string()));
    let mut cluster = Cluster::start_under(&[], &environment);
    let dir = tempfile::tempdir().unwrap();
    let admin = cluster.dir().join("admin");
    let identity = |cluster: &Cluster, id: u64, name: &str| {
        fs::read_to_string(cluster.node_dir(id).join("data/identity").join(name)).unwrap()
    };
    let run = |cluster: &Cluster, credentials: &Path, arguments: &[&str]| {
        let output =
            ctl(cluster, credentials, arguments).envs(clock.environment()).output().unwrap();
        (output.status.code(), said(&output))
    };
    let restart = |cluster: &mut Cluster, id: u64| {
        cluster.restart_with(id, &clock.environment());
        cluster.wait_ready(id);
    };

    let (stop, servers) = (AtomicBool::new(false), [1, 2].map(|id| cluster.node(id).smart));
    let accepted = std::thread::scope(|scope| {
        let flow = scope.spawn(|| flow(&servers, &stop));
        // Stops the flow when the test fails, too.
        let _stop = Stop(&stop);

        // Seven of ten years later, nodes renew their certificates: those that run, and one that
        // was down.
        let before: Vec<String> = (1..=3).map(|id| identity(&cluster, id, "cert.pem")).collect();
        cluster.kill(3);
        clock.set(Duration::from_secs(7 * 366 * 24 * 3600));
        let renewed = |cluster: &Cluster, id: u64| {
            wait_for(&format!("node {id} to renew its certificate"), PATIENCE, || {
                let old = &before[usize::try_from(id - 1).unwrap()];
                (identity(cluster, id, "cert.pem") != *old).then_some(())
            });
        };
        renewed(&cluster, 1);
        renewed(&cluster, 2);
        restart(&mut cluster, 3);
        renewed(&cluster, 3);

        // The CA is replaced while node 3 is down again. It can come back, so the old CA stays.
        cluster.kill(3);
        let (code, text) = run(&cluster, &admin, &["ca", "rotate"]);
        assert!(code == Some(0) && text.contains("new CA: "), "{text}");
        let cas = |cluster: &Cluster, id: u64| {
            identity(cluster, id, "ca.pem").matches("BEGIN CERTIFICATE").count()
        };
        for id in [1, 2] {
            wait_for("the new CA", PATIENCE, || (cas(&cluster, id) == 3).then_some(()));
        }
        let (code, text) = run(&cluster, &admin, &["ca", "retire", "--force"]);
        assert!(code == Some(1) && text.contains("has no certificate of the new CA"), "{text}");
        restart(&mut cluster, 3);
        wait_for("the new CA", PATIENCE, || (cas(&cluster, 3) == 3).then_some(()));

        // A namesake with another role is no substitute for the administrator.
        let out = dir.path().join("namesake").display().to_string();
        let create = ["credentials", "create", "admin", "--role", "viewer", "--out", &out];
        assert_eq!(run(&cluster, &admin, &create).0, Some(0));
        let (code, text) = run(&cluster, &admin, &["ca", "retire"]);
        assert!(code == Some(1) && text.contains("the last valid admin credential"), "{text}");

        // The old administrator makes a new credential, and the rest may end.
        let new = dir.path().join("admin");
        let out = new.display().to_string();
        let create = ["credentials", "create", "admin", "--role", "admin", "--out", &out];
        let (code, text) = run(&cluster, &admin, &create);
        assert_eq!(code, Some(0), "{text}");
        wait_for("all nodes to use the new CA", PATIENCE, || {
            let (code, text) = run(&cluster, &new, &["ca", "retire"]);
            assert_eq!(code, Some(1), "{text}");
            text.contains("would stop working with the old CA: viewer.").then_some(())
        });
        // This ends the credential with which it is run.
        let (code, text) = run(&cluster, &admin, &["ca", "retire", "--force"]);
        assert!(code == Some(0) && text.contains("no longer trusted"), "{text}");
        for id in 1..=3 {
            wait_for("the end of the old CA", PATIENCE, || (cas(&cluster, id) == 1).then_some(()));
        }
        let (code, text) = run(&cluster, &admin, &["status"]);
        assert_ne!(code, Some(0), "{text}");
        // Everything that is needed is on disk.
        cluster.kill(3);
        restart(&mut cluster, 3);
        let (code, text) = run(&cluster, &new, &["--json", "status"]);
        let status: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(code, Some(0), "{text}");
        assert!(status["nodes"].as_array().unwrap().iter().all(|node| node["state"] == "up"));
        assert_eq!(status["certificates"][0]["kind"], "ca", "{status}");

        stop.store(true, Ordering::Relaxed);
        flow.join().unwrap()
    });
    assert!(accepted > 50, "{accepted} messages");
    let mut maildir = cluster.maildir();
    wait_for("all accepted messages", PATIENCE, || {
        let counts = maildir.counts();
        (0..accepted).all(|number| counts.contains_key(&number.to_string())).then_some(())
    });
}

/// Sets the flag when it is dropped.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Sends numbered messages until it is told to stop. Tries each until it is accepted, and returns
/// their number.
fn flow(servers: &[SocketAddr], stop: &AtomicBool) -> usize {
    let mut accepted = 0;
    let mut turns = servers.iter().cycle();
    while !stop.load(Ordering::Relaxed) {
        let content = format!("{ID_FIELD}: {accepted}\r\nSubject: x\r\n\r\nx\r\n");
        let server = *turns.next().unwrap();
        let sent = send_message(server, "a@example.org", &["b@example.org"], content.as_bytes());
        accepted += usize::from(sent.is_ok());
        std::thread::sleep(Duration::from_millis(50));
    }
    accepted
}

/// The name at which users log in.
const LOGIN: &str = "submit.example";

/// A node whose certificates are checked.
struct Checked {
    dir: TempDir,
    control: SocketAddr,
}

impl Checked {
    fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("ppswitch-checked-").tempdir().unwrap();
        // Find free ports.
        let sockets = [(); 3].map(|()| TcpListener::bind("127.11.8.1:0").unwrap());
        let [smtp, control, http] = sockets.map(|socket| socket.local_addr().unwrap());
        let node = Self { dir, control };
        for folder in ["config/tables", "config/users", "certs"] {
            fs::create_dir_all(node.path(folder)).unwrap();
        }
        let config = format!(
            "name = \"node.example\"\ndata = \"data\"\nlog = \"log\"\nconfig = \"config\"\ncertificates = \"certs\"\n\
             control = \"{control}\"\nhttp = \"{http}\"\ndns = [\"127.11.8.1:9\"]\n\
             segment_bytes = 8388608\nlog_floor = 33554432\ncheck_spool_space = 0\n\
             [[listener]]\nservice = \"submission\"\naddress = \"{smtp}\"\n"
        );
        fs::write(node.path("ppswd.toml"), config).unwrap();
        let acls = "acl \"local\" { rcpt { deny message=\"no\" } }\nacl \"submit\" { rcpt { deny message=\"no\" } }\n";
        fs::write(node.path("config/policy.kdl"), acls).unwrap();
        let names = format!("127.11.8.1 acl=submit name={LOGIN}\n");
        fs::write(node.path("config/tables/addrparams"), names).unwrap();
        fs::write(node.path("config/users/passwd"), "anna *\n").unwrap();
        let mut init = node.ppswd("init");
        init.arg("--admin").arg(node.path("admin")).arg("--viewer").arg(node.path("viewer"));
        let made = init.output().unwrap();
        assert!(made.status.success(), "{}", said(&made));
        node
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn ppswd(&self, command: &str) -> Command {
        let mut ppswd = Command::new(program("ppswd"));
        ppswd.arg(command).arg("--config").arg(self.path("ppswd.toml"));
        ppswd
    }

    /// Writes the certificate for [`LOGIN`] with its key.
    fn certificate(&self, name: &str, until: i32) {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.not_after = date_time_ymd(until, 1, 1);
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        fs::write(self.path(&format!("certs/{LOGIN}.pem")), pem).unwrap();
        fs::write(self.path(&format!("certs/{LOGIN}.key")), key.serialize_pem()).unwrap();
    }

    /// Waits for a text in the log of the process after some bytes. Returns the length of the log.
    fn wait_log(&self, from: usize, text: &str) -> usize {
        let path = self.path("process.log");
        wait_for(&format!("{text:?} in the log"), PATIENCE, || {
            let log = fs::read_to_string(&path).unwrap_or_default();
            log.get(from..)?.contains(text).then_some(log.len())
        })
    }

    /// Returns the problems that the status shows.
    fn status(&self) -> String {
        let mut ctl = Command::new(program("ppswctl"));
        let address = self.control.to_string();
        ctl.args(["--json", "--address", &address, "--credentials"]).arg(self.path("viewer"));
        let output = ctl.arg("status").output().unwrap();
        let status: Value = serde_json::from_slice(&output.stdout).unwrap();
        status["nodes"][0]["certificates"].to_string()
    }
}

#[test]
fn check_start_and_reload_find_the_same_problems() {
    let node = Checked::new();
    let check = || {
        let output = node.ppswd("check").output().unwrap();
        (output.status.code(), said(&output))
    };
    // Starts without a certificate.
    let missing = format!("nobody can log in at {LOGIN}");
    let (code, text) = check();
    assert!(code == Some(0) && text.contains(&format!("warning: {missing}")), "{text}");
    assert!(text.contains("unless `ppswctl certificates list`"), "{text}");
    let log = node.path("process.log");
    let process = Guard::spawn(&mut node.ppswd("run"), &log);
    node.wait_log(0, "ready to serve");
    let mut read = node.wait_log(0, &missing);
    wait_for("the node's own status", PATIENCE, || node.status().contains(&missing).then_some(()));

    // Harmful certificates are used, with a warning.
    for (name, until, problem) in [
        (LOGIN, 2025, format!("the certificate of {LOGIN} has expired")),
        ("other.example", 2999, format!("the certificate of {LOGIN} is for other names")),
    ] {
        node.certificate(name, until);
        let (code, text) = check();
        assert!(code == Some(0) && text.contains(&format!("warning: {problem}")), "{text}");
        process::signal(process.pid(), Signal::HUP);
        read = node.wait_log(read, &problem);
    }
    node.certificate(LOGIN, 2999);
    let (code, text) = check();
    assert!(code == Some(0) && !text.contains("warning"), "{text}");

    // A pair that does not fit would stop a start, so it is an error everywhere.
    let key = KeyPair::generate().unwrap().serialize_pem();
    fs::write(node.path(&format!("certs/{LOGIN}.key")), key).unwrap();
    let problem = format!("{LOGIN}.key is not the key of {LOGIN}.pem");
    let (code, text) = check();
    assert!(code == Some(1) && text.contains(&problem), "{text}");
    process::signal(process.pid(), Signal::HUP);
    node.wait_log(read, &problem);
    assert!(node.status().contains("the next start would fail"), "{}", node.status());
    drop(process);
    let started = node.ppswd("run").output().unwrap();
    assert_eq!(started.status.code(), Some(1), "{}", said(&started));
    assert!(said(&started).contains(&problem), "{}", said(&started));
}
