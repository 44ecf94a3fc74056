//! Tests `ppswd dev --policy`: the guides work on the README's demo, and no policy reaches a server.

use std::{
    fs,
    io::ErrorKind,
    net::TcpListener,
    os::unix::net::UnixListener,
    path::{Path, PathBuf},
    process::Command,
};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE},
    manual::Procedure,
    process::program,
    wait_for,
};

const FROM_ANNA: &[u8] = b"From: anna@example.edu\r\n\r\nHello\r\n";

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns what `ppswd dev` has printed, once that includes the first steps.
fn screen(cluster: &Cluster) -> String {
    wait_for("the first steps", PATIENCE, || {
        let text = fs::read_to_string(cluster.dir().with_file_name("dev.log")).unwrap();
        text.contains("\nready: ").then_some(text)
    })
}

/// Runs commands as a reader of the guides would, and returns their output.
pub(crate) fn shell(cluster: &Cluster, script: &str) -> String {
    let ppswctl = program("ppswctl");
    let file = cluster.dir().join("cluster.json");
    let function =
        format!("ppswctl() {{ '{}' --cluster '{}' \"$@\"; }}", ppswctl.display(), file.display());
    let script = format!("exec 2>&1\n{function}\n{}", script.replace("./policy", "./config"));
    let output = Command::new("sh").args(["-c", &script]).current_dir(cluster.dir()).output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

/// Runs the first `sh` block of a guide that contains `marker`.
fn follow(cluster: &Cluster, guide: &str, marker: &str) -> String {
    let text = fs::read_to_string(root().join(format!("docs/guides/{guide}.md"))).unwrap();
    let mut blocks = text.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let block = blocks.find(|block| block.contains(marker));
    shell(cluster, block.unwrap_or_else(|| panic!("{guide} has no example with {marker}")))
}

/// Waits for a message to a recipient, and returns its content.
fn delivered(cluster: &Cluster, recipient: &str) -> String {
    let mut maildir = cluster.maildir();
    wait_for(&format!("mail to {recipient}"), PATIENCE, || {
        let filed = maildir.messages().find(|it| it.recipients.iter().any(|to| to == recipient))?;
        Some(String::from_utf8_lossy(&filed.content).into_owned())
    })
}

/// Returns the last counts of `--traffic`: accepted, delivered and waiting.
fn counts(cluster: &Cluster) -> Option<[usize; 3]> {
    let screen = screen(cluster);
    let line = screen.lines().rfind(|line| line.starts_with("accepted "))?;
    let mut numbers = line.split([' ', ',']).filter_map(|word| word.parse().ok());
    Some([numbers.next()?, numbers.next()?, numbers.next()?])
}

#[test]
fn guides_work_on_the_demo_of_the_readme() {
    let readme = fs::read_to_string(root().join("README.md")).unwrap();
    assert!(readme.contains(" -- dev --policy deploy/starter --traffic\n"));
    let starter = root().join("deploy/starter");
    let cluster =
        Cluster::start_with(&["--nodes", "1", "--policy", starter.to_str().unwrap(), "--traffic"]);
    let node = cluster.node(1);

    let shown = screen(&cluster);
    let step = |start| shown.lines().find(|line| line.trim().starts_with(start)).unwrap();
    assert_eq!(shell(&cluster, step("python3")), "");
    wait_for("the first message", PATIENCE, || {
        shell(&cluster, step("grep")).contains("It works.").then_some(())
    });
    assert!(shell(&cluster, step("curl")).contains(r#"{"id":""#));
    wait_for("the event", PATIENCE, || screen(&cluster).contains("email.delivered").then_some(()));

    for (guide, marker, expected) in [
        ("smarthost", "EHLO printer", "< 250 2.1.5 Recipient OK"),
        ("submission", "EHLO laptop", "< 250 2.1.5 Recipient OK"),
        ("finding-a-message", "EHLO mail", "< 550 5.1.1 No such user"),
        ("testing-a-policy", "route --dir", "< 250 2.1.5 Recipient OK"),
        ("demo", "ppswctl route", "store.example.edu"),
    ] {
        let output = follow(&cluster, guide, marker);
        assert!(output.contains(expected), "{guide}: {output}");
    }

    let outside = b"From: carol@example.net\r\n\r\nHello\r\n";
    send_message(node.mx, "carol@example.net", &["webmaster@example.edu"], outside).unwrap();
    assert!(delivered(&cluster, "ben@example.edu").contains("[203.0.113.5]"));
    let relayed = send_message(node.mx, "carol@example.net", &["dora@example.net"], outside);
    assert!(relayed.unwrap_err().to_string().contains("550 5.7.1 Relaying is not permitted"));

    let publish = Procedure::of("guides/demo.md", "Publish DNS records").with("dev-cluster/", "");
    assert_eq!(shell(&cluster, &publish.text()), "");
    wait_for("the key to sign", PATIENCE, || {
        follow(&cluster, "dkim", "EHLO app").contains("is signed for example.edu").then_some(())
    });
    let mut anna = Client::connect_tls(node.submissions).unwrap();
    anna.ehlo().unwrap();
    anna.auth_plain("anna", cluster.password("anna")).unwrap();
    anna.send("anna@example.edu", &["dora@example.net"], FROM_ANNA).unwrap().want(250).unwrap();
    assert!(delivered(&cluster, "dora@example.net").contains("s=mail2027"));

    cluster.ctl_json(&["suspend", "elsewhere.example", "--for", "1h", "--reason", "test"]);
    let mut maildir = cluster.maildir();
    let [accepted, ..] = wait_for("the counts to match the sink", PATIENCE, || {
        let is_traffic = |content: &[u8]| ppsw_tests::find(content, "X-Demo-Id").is_some();
        let stored = maildir.messages().filter(|it| is_traffic(&it.content)).count();
        counts(&cluster).filter(|[_, delivered, waiting]| *waiting >= 3 && *delivered == stored)
    });
    cluster.ctl_json(&["resume", "elsewhere.example"]);
    wait_for("the waiting mail", PATIENCE, || {
        counts(&cluster).filter(|[_, delivered, _]| *delivered >= accepted)
    });
}

/// Names the test's own server and socket wherever a policy can, and files that do not exist.
const DEMANDING: &str = r#"
qualify_domain "example.edu"
personality "smart" name="relay.example.edu" servers="192.0.2.99" ports=10026 hosts="fd00:7::/64"
filters {
    milter "sign" server="127.0.0.1:PORT"
    clamd "virus" server="DIR/socket"
}
acl "smart" {
    rcpt {
        check policy-service="127.0.0.1:PORT"
        accept
    }
    data {
        require passes="sign virus"
        accept
    }
}
routers {
    manualroute "literal" local-parts="literal" route="127.0.0.1:PORT" transport="implicit"
    manualroute "oauth" local-parts="oauth" route="smtp.provider.example" transport="oauth"
    accept "socket" local-parts="socket" transport="socket"
    accept "pipe" local-parts="pipe" transport="program"
    dnslookup "internet" transport="smtp"
}
transports {
    smtp "implicit" tls="verify" tls-implicit=#true source="bulk"
    smtp "oauth" port=587 tls="verify" auth="xoauth2" auth-user="a" auth-password-file="DIR/none"
    lmtp "socket" socket="DIR/socket"
    pipe "program" command="/usr/bin/touch DIR/ran"
    smtp "smtp"
}
"#;

#[test]
fn sink_stands_in_for_every_destination_also_after_a_resumption() {
    let dir = tempfile::tempdir().unwrap();
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let socket = UnixListener::bind(dir.path().join("socket")).unwrap();
    let port = server.local_addr().unwrap().port().to_string();
    let text = DEMANDING.replace("PORT", &port).replace("DIR", dir.path().to_str().unwrap());
    let policy = tempfile::tempdir().unwrap();
    fs::write(policy.path().join("policy.kdl"), text).unwrap();
    let mut cluster =
        Cluster::start_with(&["--nodes", "1", "--policy", policy.path().to_str().unwrap()]);
    drop(policy);
    cluster.resume();

    let zone = "$TTL 5\n@ SOA ns host 1 2 3 4 5\n@ MX 10 mx\nmx A 127.0.0.1\n\
                mta-sts A 127.0.0.1\n_mta-sts TXT \"v=STSv1; id=1\"\n";
    fs::write(cluster.dir().join("dns/strict.example.zone"), zone).unwrap();
    let send = |to| send_message(cluster.node(1).smart, "anna@example.edu", &[to], FROM_ANNA);
    for to in ["literal@a.example", "oauth@a.example", "socket@a.example", "x@strict.example"] {
        send(to).unwrap();
        delivered(&cluster, to);
    }
    send("pipe@a.example").unwrap();
    wait_for("the deferral", PATIENCE, || {
        cluster.ctl_json(&["queue", "list"]).to_string().contains("runs no programs").then_some(())
    });

    assert!(!dir.path().join("ran").exists());
    server.set_nonblocking(true).unwrap();
    socket.set_nonblocking(true).unwrap();
    assert_eq!(server.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    assert_eq!(socket.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    let shown = screen(&cluster);
    assert!(shown.contains("filters unchecked: sign, virus."), "{shown}");
    assert!(shown.contains("transports waits: program."), "{shown}");
}
