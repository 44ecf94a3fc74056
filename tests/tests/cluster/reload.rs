//! A node reloads its policy and certificates after SIGHUP, and says if the policy is not enough.

use std::{
    net::{SocketAddr, TcpListener, UdpSocket},
    os::unix::fs::symlink,
    path::PathBuf,
    process::Command,
    time::Duration,
};

use ppsw_tests::{
    client::{Client, ClientIdentity},
    cluster::http_get,
    process::{self, Guard, program},
    wait_for,
};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustix::process::Signal;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tempfile::TempDir;

const PATIENCE: Duration = Duration::from_secs(60);

/// Starts a name server for which no name exists. Without one, each session would wait for the
/// lookup of its client to time out.
fn empty_name_server() -> SocketAddr {
    /// The flags of a recursive answer with NXDOMAIN (RFC 1035 §4.1.1).
    const FLAGS: [u8; 2] = [0x81, 0x83];
    let socket = UdpSocket::bind("127.11.7.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut packet = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut packet) {
            packet[2..4].copy_from_slice(&FLAGS);
            socket.send_to(&packet[..length], client).unwrap();
        }
    });
    address
}

/// A cluster with a single node.
struct Node {
    dir: TempDir,
    smtp: SocketAddr,
    control: SocketAddr,
    http: SocketAddr,
    process: Guard,
    /// Number of bytes of the log that were read.
    read: usize,
}

impl Node {
    fn start(policy: &str) -> Self {
        let dir = tempfile::Builder::new().prefix("ppswitch-reload-").tempdir().unwrap();
        // Find free ports.
        let sockets = [(); 3].map(|()| TcpListener::bind("127.11.7.1:0").unwrap());
        let [smtp, control, http] = sockets.map(|socket| socket.local_addr().unwrap());
        let dns = empty_name_server();
        let config = format!(
            "name = \"node.example\"\ndata = \"data\"\nlog = \"log\"\nconfig = \"config\"\ncertificates = \"certs\"\n\
             control = \"{control}\"\nhttp = \"{http}\"\ndns = [\"{dns}\"]\n\
             segment_bytes = 8388608\nlog_floor = 33554432\ncheck_spool_space = 0\n\
             [[listener]]\nservice = \"smtp\"\naddress = \"{smtp}\"\n"
        );
        let path = |name: &str| dir.path().join(name);
        std::fs::write(path("ppswd.toml"), config).unwrap();
        for folder in ["config", "certs"] {
            std::fs::create_dir(path(folder)).unwrap();
        }
        std::fs::write(path("config/policy.kdl"), policy).unwrap();
        let made = Command::new(program("ppswd"))
            .args(["init", "--config"])
            .arg(path("ppswd.toml"))
            .arg("--admin")
            .arg(path("admin"))
            .arg("--viewer")
            .arg(path("viewer"))
            .output()
            .unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let process = Guard::spawn(
            Command::new(program("ppswd")).args(["run", "--config"]).arg(path("ppswd.toml")),
            &path("process.log"),
        );
        let mut node = Self { dir, smtp, control, http, process, read: 0 };
        node.wait_log("ready to serve");
        // Tests may also look for messages from the start.
        node.read = 0;
        node
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }

    /// Waits until new lines of the log contain `text` and returns them. White space is normalised.
    fn wait_log(&mut self, text: &str) -> String {
        let path = self.path("process.log");
        let (read, new) = wait_for(&format!("{text:?} in the log"), PATIENCE, || {
            let log = std::fs::read_to_string(&path).unwrap();
            let new = log[self.read..].split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(self.process.alive(), "the node has ended: {log}");
            new.contains(text).then_some((log.len(), new))
        });
        self.read = read;
        new
    }

    /// Sends SIGHUP.
    fn reload(&self) {
        process::signal(self.process.pid(), Signal::HUP);
    }

    /// Runs `ppswctl`, and returns its output if it succeeds.
    fn ctl(&self, arguments: &[&str]) -> Option<String> {
        let mut command = Command::new(program("ppswctl"));
        command.args(["--address", &self.control.to_string(), "--credentials"]);
        let output = command.arg(self.path("admin")).args(arguments).output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }

    /// Returns the warnings of `ppswd check`, which must succeed.
    fn check(&self) -> String {
        let mut command = Command::new(program("ppswd"));
        command.args(["check", "--config"]).arg(self.path("ppswd.toml"));
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    fn client(&self) -> Client {
        let mut client = Client::connect_from([127, 0, 0, 1].into(), self.smtp).unwrap();
        client.ehlo().unwrap();
        client
    }
}

/// Returns the policy's answer to a recipient.
fn said(client: &mut Client) -> String {
    client.command("RSET").unwrap();
    client.command("MAIL FROM:<>").unwrap();
    client.command("RCPT TO:<a@x.example>").unwrap().text
}

fn policy(text: &str) -> String {
    format!(
        "tls_try_verify_hosts \"127.0.0.1\"\nacl \"local\" {{ rcpt {{\n\
         deny verify=\"certificate\" message=\"{text} to {{tls_peer}}\"\n    deny message=\"{text}\"\n}} }}\n"
    )
}

#[test]
fn node_defers_mail_and_is_not_ready_until_its_listener_has_a_personality() {
    let node = Node::start("// No policy yet.\n");
    let rcpt = || {
        let mut client = node.client();
        client.command("MAIL FROM:<>").unwrap();
        client.command("RCPT TO:<a@x.example>").unwrap()
    };
    let expect_missing = |what: &str, remedy: &str| {
        let reason = wait_for(what, PATIENCE, || {
            let (code, why) = http_get(node.http, "/readyz")?;
            (code == 503 && why.starts_with(what)).then(|| why.trim().to_owned())
        });
        assert!(reason.contains(remedy), "{reason}");
        let reply = rcpt();
        assert!(reply.code == 451 && reply.text.starts_with("4.3.5 "), "{reply:?}");
        let json = node.ctl(&["--json", "status"]).unwrap();
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(json["nodes"][0]["not_ready"], serde_json::json!([reason]));
        for told in [node.ctl(&["status"]).unwrap(), node.check()] {
            assert!(told.contains(&reason), "{told}");
        }
    };
    let push = |address: &str| {
        std::fs::create_dir_all(node.path("pushed/tables")).unwrap();
        node.write("pushed/policy.kdl", "acl \"mx\" { rcpt { accept domains=\"x.example\" } }\n");
        node.write("pushed/tables/addrparams", &format!("{address} name=mx.example acl=mx\n"));
        let dir = node.path("pushed").display().to_string();
        wait_for("a push", PATIENCE, || node.ctl(&["tables", "push", &dir, "--reason", "test"]));
    };
    expect_missing("there is no policy yet", "ppswctl policy push");
    push("192.0.2.10");
    let listener = format!("the listener {} has no personality", node.smtp);
    expect_missing(&listener, "`127.11.7.1 name=HOST acl=ACL` to tables/addrparams");
    push("127.11.7.1");
    wait_for("readiness", PATIENCE, || (http_get(node.http, "/readyz")?.0 == 200).then_some(()));
    assert_eq!(rcpt().code, 250);
    assert_eq!(node.check(), "", "the node's own directory no longer counts");
}

#[test]
fn policy_with_errors_changes_nothing() {
    let mut node = Node::start(&policy("one"));
    let mut early = node.client();
    assert_eq!(said(&mut early), "5.7.1 one");

    let wrong = policy("two").replace("    deny message", "    dney mesage") + "domians \"x\"\n";
    node.write("config/policy.kdl", &wrong);
    node.reload();
    // The node logs this after the result for the policy.
    let log = node.wait_log("certificates reloaded");
    println!("{log}");
    for expected in [
        "cannot reload the configuration",
        "2 errors in",
        "policy.kdl:4:5: unknown verb \"dney\"",
        "did you mean \"deny\"?",
        "policy.kdl:6:1: unknown statement \"domians\"",
        "did you mean \"domains\"?",
    ] {
        assert!(log.contains(expected), "{expected} is missing in:\n{log}");
    }
    assert_eq!(said(&mut early), "5.7.1 one");
    assert_eq!(said(&mut node.client()), "5.7.1 one");

    // An invalid table is an error, too.
    node.write("config/policy.kdl", &policy("two"));
    std::fs::create_dir(node.path("config/tables")).unwrap();
    node.write("config/tables/twice", "a 1\na 2\n");
    node.reload();
    let log = node.wait_log("keeping the old one");
    assert!(log.contains("tables/twice:2"), "{log}");
    assert_eq!(said(&mut early), "5.7.1 one");

    node.write("config/tables/twice", "a 1\n");
    node.reload();
    node.wait_log("configuration reloaded");
    // An existing session uses the new policy for its next command.
    assert_eq!(said(&mut early), "5.7.1 two");
    assert_eq!(said(&mut node.client()), "5.7.1 two");
    early.quit();
    node.process.stop();
}

/// Creates a CA and a client certificate that it has signed.
fn ca_and_client() -> (String, ClientIdentity) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let ca = params.self_signed(&key).unwrap();
    let issuer = Issuer::new(params, key);
    let mut params = CertificateParams::new(["relay.example".to_owned()]).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "relay.example");
    let key = KeyPair::generate().unwrap();
    let own = params.signed_by(&key, &issuer).unwrap();
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    (ca.pem(), (own.der().clone(), key))
}

#[test]
fn renewal_is_noticed_after_a_deletion() {
    let mut node = Node::start(&policy("no"));
    node.wait_log("tls_try_verify_hosts has no effect");
    let renew = |node: &Node, name: &str| {
        let made = rcgen::generate_simple_self_signed(["node.example".to_owned()]).unwrap();
        node.write(&format!("certs/{name}.pem"), &made.cert.pem());
        node.write(&format!("certs/{name}.key"), &made.signing_key.serialize_pem());
        made.cert.der().clone()
    };
    renew(&node, "old.example");
    renew(&node, "localhost");
    node.reload();
    node.wait_log("certificates reloaded");

    std::fs::remove_file(node.dir.path().join("certs/old.example.pem")).unwrap();
    let renewed = renew(&node, "localhost");
    wait_for("the new certificate", Duration::from_secs(30), || {
        let mut client = node.client();
        client.start_tls_showing(None).unwrap();
        let shown = client.server_certificate().unwrap();
        client.quit();
        (shown == renewed).then_some(())
    });
    node.process.stop();
}

#[test]
fn unusable_certificates_keep_their_old_content() {
    let mut node = Node::start(&policy("no"));
    node.wait_log("tls_try_verify_hosts has no effect");
    let server = |node: &Node| {
        let made = rcgen::generate_simple_self_signed(["node.example".to_owned()]).unwrap();
        node.write("certs/localhost.pem", &made.cert.pem());
        node.write("certs/localhost.key", &made.signing_key.serialize_pem());
        made.cert.der().clone()
    };
    /// Returns the server's certificate, and its answer to a client with this certificate.
    fn seen(node: &Node, own: &ClientIdentity) -> (CertificateDer<'static>, String) {
        let mut client = node.client();
        client.start_tls_showing(Some((own.0.clone(), own.1.clone_key()))).unwrap();
        let certificate = client.server_certificate().unwrap();
        let said = said(&mut client);
        client.quit();
        (certificate, said)
    }
    let (ca, own) = ca_and_client();
    let first = server(&node);
    node.write("certs/clients.pem", &ca);
    node.reload();
    node.wait_log("certificates reloaded");
    let known = (first, "5.7.1 no to CN=relay.example".to_owned());
    assert_eq!(seen(&node, &own), known);

    // First an invalid key, then a CA file without certificates.
    server(&node);
    node.write("certs/localhost.key", "rubbish");
    node.reload();
    let log = node.wait_log("cannot reload certificates; keeping the old ones");
    assert!(log.contains("localhost.key"), "{log}");
    assert_eq!(seen(&node, &own), known);
    let second = server(&node);
    node.write("certs/clients.pem", "rubbish");
    node.reload();
    let log = node.wait_log("cannot reload certificates; keeping the old ones");
    assert!(log.contains("clients.pem"), "{log}");
    assert_eq!(seen(&node, &own), (second.clone(), known.1));

    // Valid files replace the server's certificate and the CA. Now only clients of the new CA are
    // recognised.
    let (other_ca, other) = ca_and_client();
    node.write("certs/clients.pem", &other_ca);
    node.reload();
    node.wait_log("certificates reloaded");
    assert_eq!(seen(&node, &own), (second.clone(), "5.7.1 no".to_owned()));
    assert_eq!(seen(&node, &other), (second, "5.7.1 no to CN=relay.example".to_owned()));
    node.process.stop();
}

/// Kubernetes renews a Secret by replacing the link `..data`, through which all files lead.
#[test]
fn renewed_certificate_is_used_without_a_signal() {
    let mut node = Node::start(&policy("no"));
    for name in ["localhost.pem", "localhost.key"] {
        symlink(format!("..data/{name}"), node.path("certs").join(name)).unwrap();
    }
    for version in ["..first", "..second"] {
        let made = rcgen::generate_simple_self_signed(["node.example".to_owned()]).unwrap();
        std::fs::create_dir(node.path("certs").join(version)).unwrap();
        node.write(&format!("certs/{version}/localhost.pem"), &made.cert.pem());
        node.write(&format!("certs/{version}/localhost.key"), &made.signing_key.serialize_pem());
        symlink(version, node.path("certs/..new")).unwrap();
        std::fs::rename(node.path("certs/..new"), node.path("certs/..data")).unwrap();
        node.wait_log("certificates reloaded");
        let mut client = node.client();
        client.start_tls_showing(None).unwrap();
        assert_eq!(&client.server_certificate().unwrap(), made.cert.der());
        client.quit();
    }
    node.process.stop();
}
