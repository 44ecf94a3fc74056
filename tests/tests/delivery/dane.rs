//! DANE and REQUIRETLS: a signed zone on knot, a validating unbound, and Postfix and another cluster as
//! next hops.

use std::{fs, net::SocketAddr, path::Path, process::Command};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    hops::{self, Postfix, Service, Tap, address, queue, wait_for_listener},
    process::Guard,
    sink::field,
    wait_for,
    web::Authority,
};

/// The records of a zone, in which `PORT` stands for that of the mail servers.
const SIGNED: &str = "\
right MX 10 mx1
_PORT._tcp.mx1 TLSA 3 1 1 MX1_KEY
authority MX 10 mx2
_PORT._tcp.mx2 TLSA 2 0 1 CA
wrong MX 10 mx3
_PORT._tcp.mx3 TLSA 3 1 1 MX1_KEY
missing MX 10 mx4
alias MX 10 mx6
mx6 CNAME mx1
next MX 10 mx5
_PORT._tcp.mx5 TLSA 3 1 1 NEXT_KEY
";

/// The same without signatures: nobody can trust the records.
const UNSIGNED: &str = "\
unsigned MX 10 mx3
_PORT._tcp.mx3 TLSA 3 1 1 MX1_KEY
";

const PREAMBLE: &str = "\
$TTL 60
@ SOA ns admin 1 3600 3600 3600 60
@ NS ns
ns A 127.30.10.54
mx1 A 127.30.10.1
mx2 A 127.30.10.2
mx3 A 127.30.10.3
mx4 A 127.30.10.4
mx5 A 127.30.10.5
";

/// Name server of both zones, and the resolver that validates them.
const AUTHORITATIVE: &str = "127.30.10.54";
const RESOLVER: &str = "127.30.10.53";

/// Returns the SHA-256 hash of a certificate or of its key, in hexadecimal.
fn hash(file: &Path, key: bool) -> String {
    let command = if key {
        "openssl x509 -noout -pubkey | openssl pkey -pubin -outform DER"
    } else {
        "openssl x509 -outform DER"
    };
    let command = format!("{command} | sha256sum | cut -c -64");
    let mut shell = Command::new("sh");
    let shell = shell.args(["-c", &command]).stdin(fs::File::open(file).unwrap());
    String::from_utf8(shell.output().unwrap().stdout).unwrap().trim().to_owned()
}

/// Starts the name server and the resolver. Everything else comes from the cluster's name server.
fn start_dns(dir: &Path, records: &dyn Fn(&str) -> String, rest: SocketAddr) -> [Guard; 2] {
    let at = |name: &str| dir.join(name);
    for (zone, text) in [("signed", SIGNED), ("plain", UNSIGNED)] {
        fs::write(at(&format!("{zone}.example.org.zone")), format!("{PREAMBLE}{}", records(text)))
            .unwrap();
    }
    let here = dir.display();
    let text = format!(
        "server:\n    rundir: {here}\n    listen: {AUTHORITATIVE}@53\ndatabase:\n    storage: {here}\nlog:\n  - target: stderr\n    \
         any: info\ntemplate:\n  - id: default\n    storage: {here}\n    zonefile-sync: -1\n    journal-content: none\nzone:\n  - \
         domain: signed.example.org\n    dnssec-signing: on\n  - domain: plain.example.org\n"
    );
    fs::write(at("knot.conf"), text).unwrap();
    let mut knotd = Command::new("/usr/sbin/knotd");
    let knot = Guard::spawn(knotd.arg("-c").arg(at("knot.conf")), &at("knot.log"));
    wait_for_listener(format!("{AUTHORITATIVE}:53").parse().unwrap(), &at("knot.log"));
    let anchor = wait_for("the key of the zone", PATIENCE, || {
        let mut keymgr = Command::new("/usr/sbin/keymgr");
        let asked = keymgr.arg("-c").arg(at("knot.conf")).args(["signed.example.org", "ds"]);
        let text = String::from_utf8(asked.output().unwrap().stdout).unwrap();
        text.lines().find(|line| line.contains(" DS ")).map(str::to_owned)
    });
    let text = format!(
        "server:\n  interface: {RESOLVER}\n  access-control: 127.0.0.0/8 allow\n  do-daemonize: no\n  username: \"\"\n  \
         chroot: \"\"\n  directory: \"{here}\"\n  pidfile: \"\"\n  use-syslog: no\n  do-not-query-localhost: no\n  \
         local-zone: 127.in-addr.arpa. nodefault\n  trust-anchor: \"{anchor}\"\n\
         stub-zone:\n  name: signed.example.org\n  stub-addr: {AUTHORITATIVE}\n\
         stub-zone:\n  name: plain.example.org\n  stub-addr: {AUTHORITATIVE}\n\
         forward-zone:\n  name: .\n  forward-addr: {}@{}\n",
        rest.ip(),
        rest.port()
    );
    fs::write(at("unbound.conf"), text).unwrap();
    let mut unbound = Command::new("/usr/sbin/unbound");
    let unbound =
        Guard::spawn(unbound.args(["-d", "-c"]).arg(at("unbound.conf")), &at("unbound.log"));
    wait_for_listener(format!("{RESOLVER}:53").parse().unwrap(), &at("unbound.log"));
    [knot, unbound]
}

/// Sends a message that must not travel without TLS.
fn send_protected(server: SocketAddr, from: &str, to: &str) {
    let program = "import smtplib, ssl, sys\n\
                   s = smtplib.SMTP(sys.argv[1], int(sys.argv[2]))\n\
                   s.starttls(context=ssl._create_unverified_context())\n\
                   s.sendmail(sys.argv[3], [sys.argv[4]], f'Subject: secret for {sys.argv[4]}\\r\\n\\r\\nx\\r\\n', \
                   mail_options=['REQUIRETLS'])\n";
    let mut python = Command::new("/usr/bin/python3");
    let (host, port) = (server.ip().to_string(), server.port().to_string());
    let sent = python.args(["-c", program, &host, &port, from, to]).output().unwrap();
    assert!(sent.status.success(), "{}", String::from_utf8_lossy(&sent.stderr));
}

#[test]
#[ignore = "needs root, Postfix, Knot, Unbound and Python"]
fn records_and_senders_decide_about_tls() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let next = cluster.start_beside(&["--nodes", "1"]);
    let authority = Authority::new("the CA of the test");
    authority.store(&dir.path().join("ca.pem"));
    for host in ["mx1", "mx2", "mx3"] {
        let name = format!("{host}.signed.example.org");
        authority.issue(dir.path(), host, &name, 2040);
        let file = dir.path().join(format!("{host}.pem"));
        let chain = [&file, &dir.path().join("ca.pem")].map(|part| fs::read(part).unwrap());
        fs::write(&file, chain.concat()).unwrap();
    }
    let port = cluster.file.sink.smtp.port();
    let tls = |host: &str| {
        let file = |kind: &str, end: &str| {
            format!("smtpd_tls_{kind}_file={}", dir.path().join(format!("{host}.{end}")).display())
        };
        ["smtpd_tls_security_level=may".to_owned(), file("cert", "pem"), file("key", "key")]
    };
    let options = ["mx1", "mx2", "mx3", "mx3"].map(tls);
    let options = options.each_ref().map(|all| all.each_ref().map(String::as_str));
    let services = (1..)
        .zip(&options)
        .map(|(number, options)| Service { address: address(10, number, port), options });
    let postfix = Postfix::start(&services.collect::<Vec<_>>());
    // Next hops listen on the same port everywhere.
    let _way = Tap::start(address(10, 5, port), next.node(1).mx);

    let keys = [
        ("PORT", port.to_string()),
        ("MX1_KEY", hash(&dir.path().join("mx1.pem"), true)),
        ("NEXT_KEY", hash(&next.dir().join("certs/mx.cam.ac.uk.pem"), true)),
        ("CA", hash(&dir.path().join("ca.pem"), false)),
    ];
    let records = |text: &str| {
        keys.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
    };
    let _dns = start_dns(dir.path(), &records, cluster.file.dns);
    let settings = cluster.node_dir(1).join("ppswd.toml");
    let text = fs::read_to_string(&settings).unwrap();
    let old = format!("dns = [\"{}\"]", cluster.file.dns);
    assert!(text.contains(&old), "{text}");
    fs::write(&settings, text.replace(&old, &format!("dns = [\"{RESOLVER}:53\"]"))).unwrap();
    cluster.kill(1);
    cluster.restart(1);
    cluster.wait_ready(1);

    let cases = [
        ("right.signed", true),
        ("authority.signed", true),
        ("alias.signed", true),
        ("wrong.signed", false),
        ("missing.signed", true),
        ("unsigned.plain", true),
    ];
    for (domain, _) in cases {
        let content = format!("Subject: to {domain}\r\n\r\nx\r\n");
        let to = format!("a@{domain}.example.org");
        send_message(cluster.node(1).smart, hops::SENDER, &[&to], content.as_bytes()).unwrap();
    }
    let mail = wait_for("mail for the others", PATIENCE, || {
        let mail = postfix.mail("a");
        let waits = queue(&cluster).iter().filter(|waiting| waiting.attempts > 0).count();
        (mail.len() == 5 && waits == 1).then_some(mail)
    });
    for (domain, delivered) in cases {
        let subject = Some(format!("to {domain}"));
        let arrived = mail.iter().any(|text| field(text, "Subject") == subject);
        assert_eq!(arrived, delivered, "{domain}");
    }
    let waiting = queue(&cluster);
    assert!(waiting[0].last_error.contains("TLS with remote mail server"), "{waiting:?}");

    let log = hops::mainlog(&cluster);
    for (domain, verified) in [
        ("right.signed", "dane"),
        ("authority.signed", "dane"),
        ("alias.signed", "dane"),
        ("missing.signed", "no"),
    ] {
        let line = log.lines().find(|line| line.contains(&format!(" => a@{domain}"))).unwrap();
        assert!(line.contains(&format!(" CV={verified} ")), "{line}");
    }
    let shown = cluster.ctl_json(&["route", "--tls", "a@wrong.signed.example.org"]);
    let tls = &shown[0]["targets"][0]["hosts"][0]["tls"];
    let record = format!("3 1 1 {}", keys[1].1);
    assert_eq!(tls["dane"][0].as_str(), Some(record.as_str()), "{shown}");
    assert_eq!(tls["accepted"], "dane", "{shown}");
    let (_, text) = cluster.ctl(&["route", "--tls", "a@missing.signed.example.org"]);
    assert!(text.contains("DANE: no signed TLSA records"), "{text}");

    // The other cluster delivers mail for `a` to a mailbox, and that for `b` to a server without
    // TLS.
    let domain = next.dir().join("config/domains/next.signed.example.org");
    fs::create_dir_all(&domain).unwrap();
    fs::write(domain.join("aliases"), "a: spqr1@hermes.cam.ac.uk\nb: someone@example.org\n")
        .unwrap();
    let list = next.dir().join("config/tables/domainlist");
    let text = fs::read_to_string(&list).unwrap();
    fs::write(&list, format!("{text}\nnext.signed.example.org\n")).unwrap();
    next.apply_config();
    let to = |user: &str, domain: &str| format!("{user}@{domain}.example.org");
    for (user, domain) in
        [("a", "right.signed"), ("a", "unsigned.plain"), ("a", "next.signed"), ("b", "next.signed")]
    {
        send_protected(cluster.node(1).smart, hops::SENDER, &to(user, domain));
    }
    let mut maildir = next.maildir();
    wait_for("the protected message", PATIENCE, || {
        let subject = Some("secret for a@next.signed.example.org".to_owned());
        maildir.messages().find(|filed| field(&filed.content, "Subject") == subject).map(|_| ())
    });
    let refusal = "does not offer REQUIRETLS";
    for (cluster, address, why) in [
        (&cluster, to("a", "right.signed"), refusal),
        (&cluster, to("a", "unsigned.plain"), "neither DNSSEC nor MTA-STS"),
        (&next, "someone@example.org".to_owned(), "neither DNSSEC nor MTA-STS"),
    ] {
        wait_for(why, PATIENCE, || {
            let log = hops::mainlog(cluster);
            let failed =
                |line: &str| line.contains(" ** ") && line.contains(&address) && line.contains(why);
            log.lines().any(failed).then_some(())
        });
    }
    assert_eq!(postfix.mail("a").len(), 5, "no message that needs TLS");

    // The sender's own server does not offer REQUIRETLS, but it gets the bounce.
    send_protected(cluster.node(1).smart, &to("a", "right.signed"), &to("b", "unsigned.plain"));
    wait_for("the bounce", PATIENCE, || {
        postfix
            .mail("a")
            .iter()
            .find(|text| String::from_utf8_lossy(text).contains("Action: failed"))
            .map(|_| ())
    });
}
