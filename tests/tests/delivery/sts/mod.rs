//! MTA-STS: domains that publish how their servers are recognized, with Postfix as their server.

use std::{fmt::Write as _, fs, net::TcpStream, path::Path, process::Command};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    hops::{self, Postfix, Service, add_to_zone, address, queue},
    process::Guard,
    sink::field,
    wait_for,
    web::Authority,
};

/// Address of the web server with the policies.
const WEB: &str = "127.30.9.80";

/// A domain: the number of its mail server, the hosts in its policy, and the mode. The second server
/// has a certificate that nobody should trust.
struct Case {
    domain: &'static str,
    server: u8,
    policy: Option<(&'static str, &'static str)>,
    delivered: bool,
}

const CASES: [Case; 7] = [
    Case { domain: "good", server: 1, policy: Some(("mx1.sts", "enforce")), delivered: true },
    Case { domain: "wild", server: 1, policy: Some(("*.sts", "enforce")), delivered: true },
    Case { domain: "wrong", server: 1, policy: Some(("mx2.sts", "enforce")), delivered: false },
    Case { domain: "forged", server: 2, policy: Some(("mx2.sts", "enforce")), delivered: false },
    Case { domain: "testing", server: 2, policy: Some(("mx9.sts", "testing")), delivered: true },
    Case { domain: "none", server: 2, policy: Some(("mx9.sts", "none")), delivered: true },
    // The record is there, but not the file. The domain has the same server as `forged`.
    Case { domain: "missing", server: 2, policy: None, delivered: true },
];

#[test]
#[ignore = "needs root, Postfix and Python"]
fn domains_decide_which_servers_get_their_mail() {
    let cluster = Cluster::start();
    let web = tempfile::tempdir().unwrap();
    let authority = Authority::new("the CA of the test");
    authority.store(&cluster.dir().join("certs/ca.pem"));
    authority.issue(web.path(), "mx1", "mx1.sts.example.org", 2040);

    let port = cluster.file.sink.smtp.port();
    let tls = |certificate: &Path, key: &Path| {
        let file =
            |option: &str, path: &Path| format!("smtpd_tls_{option}_file={}", path.display());
        vec!["smtpd_tls_security_level=may".to_owned(), file("cert", certificate), file("key", key)]
    };
    let path = |name: &str| web.path().join(name);
    let own = tls(&path("mx1.pem"), &path("mx1.key"));
    let forged = tls(Path::new("{dir}/certificate"), Path::new("{dir}/key"));
    let [own, forged] =
        [&own, &forged].map(|all| all.iter().map(String::as_str).collect::<Vec<_>>());
    let postfix = Postfix::start(&[
        Service { address: address(9, 1, port), options: &own },
        Service { address: address(9, 2, port), options: &forged },
    ]);

    let mut zone = String::from("mx1.sts A 127.30.9.1\nmx2.sts A 127.30.9.2\n");
    for Case { domain, server, policy, .. } in CASES {
        let host = format!("mta-sts.{domain}.example.org");
        authority.issue(web.path(), &host, &host, 2040);
        if let Some((hosts, mode)) = policy {
            let text = format!(
                "version: STSv1\r\nmode: {mode}\r\nmx: {hosts}.example.org\r\nmax_age: 86400\r\n"
            );
            fs::write(web.path().join(format!("{host}.txt")), text).unwrap();
        }
        write!(
            zone,
            "{domain} MX 10 mx{server}.sts\n_mta-sts.{domain} TXT \"v=STSv1; id=1;\"\n\
             mta-sts.{domain} A {WEB}\n"
        )
        .unwrap();
    }
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/delivery/sts/web.py");
    let mut server = Command::new("/usr/bin/python3");
    let _web = Guard::spawn(server.arg(program).arg(WEB).arg(web.path()), &path("log"));
    wait_for("the web server", PATIENCE, || TcpStream::connect((WEB, 443)).ok());
    add_to_zone(&cluster, &zone, CASES[CASES.len() - 1].domain);

    for Case { domain, .. } in CASES {
        let content = format!("Subject: to {domain}\r\n\r\nx\r\n");
        let to = format!("a@{domain}.example.org");
        send_message(cluster.node(1).smart, hops::SENDER, &[&to], content.as_bytes()).unwrap();
    }
    let expected = CASES.iter().filter(|case| case.delivered).count();
    let mail = wait_for("mail for the others", PATIENCE, || {
        let mail = postfix.mail("a");
        let waits = queue(&cluster).iter().filter(|waiting| waiting.attempts > 0).count();
        (mail.len() == expected && waits == CASES.len() - expected).then_some(mail)
    });
    for Case { domain, delivered, .. } in CASES {
        let subject = Some(format!("to {domain}"));
        let arrived = mail.iter().any(|text| field(text, "Subject") == subject);
        assert_eq!(arrived, delivered, "{domain}");
    }
    let log = hops::mainlog(&cluster);
    for why in
        ["lists none of its mail servers", "TLS with remote mail server: invalid peer certificate"]
    {
        assert!(log.contains(why), "{why}: {log}");
    }
}
