//! Forged and genuine mail at a real cluster. dkimpy signs it, so the signatures are independent of
//! the library that verifies them.

use std::{collections::BTreeMap, fs, net::IpAddr, process::Command};

use ppsw_tests::{
    client::{Client, Reply},
    cluster::{Cluster, PATIENCE},
    corpus,
    dkim::{new_key, pass_through, sign},
    filters::Filter,
    sink::field,
    wait_for,
};
use serde_json::Value;

/// The client that SPF permits.
const OWN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 200, 1, 1));
const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 200, 1, 2));
const TO: &str = "spqr1@hermes.cam.ac.uk";

/// Writes the zone of a domain whose DMARC policy is `policy`.
fn publish(cluster: &Cluster, domain: &str, policy: &str, key: &str) {
    let zone = format!(
        "$TTL 5\n@ SOA ns.{domain}. postmaster.{domain}. 1 60 60 60 5\n@ NS ns.{domain}.\n@ MX 10 mx\n\
         mx A 127.10.0.1\n@ TXT \"v=spf1 ip4:{OWN} -all\"\n_dmarc TXT \"v=DMARC1; p={policy}\"\n\
         {key}"
    );
    fs::write(cluster.dir().join(format!("dns/{domain}.zone")), zone).unwrap();
}

fn message(domain: &str, subject: &str, body: &str) -> String {
    format!("From: a@{domain}\r\nTo: {TO}\r\nSubject: {subject}\r\n\r\n{body}\r\n")
}

fn connect(cluster: &Cluster, client: IpAddr) -> Client {
    let mut client = Client::connect_from(client, cluster.node(1).mx).unwrap();
    client.ehlo().unwrap();
    client
}

fn send(client: &mut Client, domain: &str, message: &str) -> Reply {
    client.send(&format!("a@{domain}"), &[TO], message.as_bytes()).unwrap()
}

/// Returns the delivered message with this subject, with unfolded fields.
fn delivered(cluster: &Cluster, subject: &str) -> String {
    let mut maildir = cluster.maildir();
    wait_for(subject, PATIENCE, || {
        let mut messages = maildir.messages();
        let found = messages.find(|m| field(&m.content, "Subject").as_deref() == Some(subject))?;
        Some(String::from_utf8(found.content.clone()).unwrap().replace("\r\n\t", " "))
    })
}

#[test]
#[ignore = "needs python3-dkim"]
fn domains_decide_about_mail_in_their_name() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let keys = tempfile::tempdir().unwrap();
    let (dir, record) = (keys.path(), new_key(keys.path()));
    publish(&cluster, "bank.example", "reject", &record);
    publish(&cluster, "shop.example", "quarantine", &record);
    let (mut own, mut other) = (connect(&cluster, OWN), connect(&cluster, OTHER));
    wait_for("the new zones", PATIENCE, || {
        let reply = send(&mut own, "bank.example", &message("bank.example", "from home", "x"));
        (reply.code == 250).then_some(())
    });
    let results =
        |subject| field(delivered(&cluster, subject).as_bytes(), "Authentication-Results").unwrap();
    let from_home = results("from home");
    assert!(from_home.starts_with("mx.cam.ac.uk;"), "{from_home}");
    assert!(from_home.contains("spf=pass") && from_home.contains("dmarc=pass"), "{from_home}");

    let plain = message("bank.example", "forged", "x");
    let reply = send(&mut other, "bank.example", &plain);
    assert_eq!(reply.code, 550, "{reply:?}");
    assert!(reply.text.starts_with("5.7.1 ") && reply.text.contains("bank.example"), "{reply:?}");

    // A signature counts wherever the message comes from. A large one arrives in many pieces.
    for (subject, body) in
        [("signed", "x  y \r\n\r\n".into()), ("large", "line \r\n".repeat(90_000))]
    {
        let signed = sign(dir, "bank.example", &message("bank.example", subject, &body));
        assert_eq!(send(&mut other, "bank.example", &signed).code, 250, "{subject}");
        let found = results(subject);
        assert!(found.contains("dkim=pass") && found.contains("spf=fail"), "{found}");
        for wrong in [format!("{signed}more\r\n"), signed.replace(subject, "other")] {
            assert_eq!(send(&mut other, "bank.example", &wrong).code, 550, "{subject}");
        }
    }

    // A long header is checked on another thread. Fields that take parsers minutes change nothing.
    let padding = "X-Padding: x\r\n".repeat(5_000);
    let signed = sign(dir, "bank.example", &message("bank.example", "padded", "x"));
    assert_eq!(send(&mut other, "bank.example", &format!("{padding}{signed}")).code, 250);
    assert!(results("padded").contains("dkim=pass"));
    let names: String = (0..60_000).map(|number| format!("\r\n n{number}:")).collect();
    let open_words = format!("From:{}", " =?aa?q?x\r\n".repeat(80_000));
    let forged = signed.replacen(" h=", &format!(" h={names}"), 1);
    assert_ne!(forged, signed);
    for slow in
        [format!("{padding}{forged}"), plain.replacen("From: ", &format!("{open_words} "), 1)]
    {
        assert_eq!(send(&mut other, "bank.example", &slow).code, 550);
    }

    // Nobody else may write what other programs trust.
    let claims = "X-Spam: No\r\nAuthentication-Results: MX.cam.ac.uk; dmarc=pass\r\n\
                  Authentication-Results: mx.example.org; spf=none\r\n";
    let suspicious = format!("{claims}{}", message("shop.example", "suspicious", "x"));
    assert_eq!(send(&mut other, "shop.example", &suspicious).code, 250);
    let content = delivered(&cluster, "suspicious");
    let (header, body) = content.split_once("\r\n\r\n").unwrap();
    assert_eq!(body, "x\r\n");
    assert_eq!(header.matches("X-Spam: ").count(), 1, "{header}");
    assert!(header.contains("\r\nX-Spam: Yes\r\n"), "{header}");
    assert_eq!(
        header.to_lowercase().matches("authentication-results: mx.cam").count(),
        1,
        "{header}"
    );
    assert!(header.contains("Authentication-Results: mx.example.org; spf=none"), "{header}");
}

#[test]
#[ignore = "needs python3-dkim"]
fn trusted_forwarder_excuses_its_changes() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let keys = tempfile::tempdir().unwrap();
    let (dir, record) = (keys.path(), new_key(keys.path()));
    for domain in ["bank.example", "lists.example", "unknown.example"] {
        publish(&cluster, domain, "reject", &record);
    }
    let forwarded = |forwarder: &str, subject: &str, result: &str| {
        let results =
            format!("Authentication-Results: {forwarder}; dmarc={result} header.from=bank.example");
        let message = format!("{results}\r\n{}", message("bank.example", subject, "[list] x"));
        pass_through(dir, &["arcsign", "s1", forwarder, "s1.key", forwarder], &message)
    };
    let mut other = connect(&cluster, OTHER);
    let own = message("unknown.example", "begin", "x");
    wait_for("the new zones", PATIENCE, || {
        (send(&mut connect(&cluster, OWN), "unknown.example", &own).code == 250).then_some(())
    });
    let sealed = forwarded("lists.example", "sealed", "pass");
    assert_eq!(send(&mut other, "lists.example", &sealed).code, 550, "nobody trusts it yet");

    let file = cluster.dir().join("config/policy.kdl");
    let policy = fs::read_to_string(&file).unwrap();
    fs::write(&file, policy + "\narc_trusted_sealers \"lists.example\"\n").unwrap();
    cluster.apply_config();
    assert_eq!(send(&mut other, "lists.example", &sealed).code, 250);
    let results =
        field(delivered(&cluster, "sealed").as_bytes(), "Authentication-Results").unwrap();
    assert!(results.contains("dmarc=fail") && results.contains("arc=pass"), "{results}");
    for wrong in [
        sealed.replace("[list]", "[other]"),
        forwarded("lists.example", "failed", "fail"),
        forwarded("unknown.example", "unknown", "pass"),
    ] {
        let reply = send(&mut other, "lists.example", &wrong);
        assert_eq!(reply.code, 550, "{reply:?} to {wrong}");
    }
}

#[test]
#[ignore = "needs root, OpenDKIM and OpenDMARC"]
fn milters_of_debian_work_unmodified() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let keys = tempfile::tempdir().unwrap();
    publish(&cluster, "bank.example", "reject", &new_key(keys.path()));
    let dkim = Filter::opendkim(Some(cluster.file.dns));
    let dmarc = Filter::opendmarc(cluster.file.dns, "mx.cam.ac.uk");
    // They decide instead of our own rules.
    let file = cluster.dir().join("config/policy.kdl");
    let policy = fs::read_to_string(&file).unwrap();
    let filters = format!(
        "\nfilters {{\n    milter \"dkim\" server={:?}\n    milter \"dmarc\" server={:?}\n}}\n",
        dkim.address, dmarc.address
    );
    let policy = policy
        .replace("/- require passes=\"virus spam\"", "require passes=\"dkim dmarc\"")
        .replace("deny    dmarc=", "/- deny    dmarc=");
    fs::write(&file, policy + &filters).unwrap();
    cluster.apply_config();

    let signed =
        |subject| sign(keys.path(), "bank.example", &message("bank.example", subject, "text"));
    let (mut own, mut other) = (connect(&cluster, OWN), connect(&cluster, OTHER));
    wait_for("the new zone and policy", PATIENCE, || {
        let reply = send(&mut own, "bank.example", &signed("genuine"));
        let header = (reply.code == 250).then(|| delivered(&cluster, "genuine"))?;
        header.contains("dkim.test; dkim=pass").then_some(())
    });
    let header = delivered(&cluster, "genuine");
    assert!(header.contains("Authentication-Results: dmarc.test; dmarc=pass"), "{header}");
    // A message that the spool keeps in several pieces.
    let large = message("bank.example", "large", &"line \r\n".repeat(90_000));
    let large = sign(keys.path(), "bank.example", &large);
    assert_eq!(send(&mut other, "bank.example", &large).code, 250);
    assert!(delivered(&cluster, "large").contains("dkim.test; dkim=pass"));
    // Messages over the same connections to the filters.
    for _ in 0..3 {
        let reply = send(&mut own, "bank.example", &signed("broken").replace("text", "other text"));
        assert!(reply.code == 550 && reply.text.contains("ignature"), "{reply:?}");
        let reply = send(&mut other, "bank.example", &message("bank.example", "forged", "x"));
        assert!(reply.code == 550 && reply.text.contains("DMARC"), "{reply:?}");
        assert_eq!(send(&mut own, "bank.example", &signed("again")).code, 250);
    }
}

/// Zones for `samples.py`, without their keys. None has `sp`, which authheaders also applies to the
/// domain itself.
const SAMPLE_ZONES: [(&str, &str); 8] = [
    (
        "strictsample.org",
        "@ TXT \"v=spf1 ip4:127.200.1.1 -all\"\nsub TXT \"v=spf1 ip4:127.200.1.0/24 -all\"\nsub MX 10 mx\n\
         _dmarc TXT \"v=DMARC1; p=quarantine; adkim=s; aspf=s\"\n",
    ),
    (
        "softsample.org",
        "@ TXT \"v=spf1 include:strictsample.org ~all\"\n_dmarc TXT \"v=DMARC1; p=none\"\n",
    ),
    (
        "movedsample.org",
        "@ TXT \"v=spf1 redirect=strictsample.org\"\n_dmarc TXT \"v=DMARC1; p=quarantine; pct=100\"\n",
    ),
    (
        "hostssample.org",
        "@ TXT \"v=spf1 a:own.%{d} mx ?all\"\nown A 127.200.1.1\n_dmarc TXT \"v=DMARC1;p=reject\"\n",
    ),
    (
        "macrosample.org",
        "@ TXT \"v=spf1 exists:%{ir}._ok.%{d} -all\"\n1.1.200.127._ok A 127.0.0.2\n",
    ),
    (
        "loopsample.org",
        "@ TXT \"v=spf1 a:mx a:a1.%{d} a:a2.%{d} a:a3.%{d} a:a4.%{d} a:a5.%{d} a:a6.%{d} a:a7.%{d} a:a8.%{d} \
         a:a9.%{d} a:a10.%{d} a:a11.%{d} -all\"\n* A 192.0.2.1\n_dmarc TXT \"v=DMARC1; p=none\"\n",
    ),
    (
        "wrongsample.org",
        "@ TXT \"v=spf1 ipv4:127.200.1.1 -all\"\n_dmarc TXT \"v=DMARC1; p=quarantine\"\n",
    ),
    ("plainsample.org", ""),
];

/// Python's implementations check 200 messages of Debian's packages, and must come to the same results.
#[test]
#[ignore = "needs python3-authheaders and python3-spf"]
fn other_implementations_agree() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let keys = tempfile::tempdir().unwrap();
    let key = new_key(keys.path());
    for (domain, records) in SAMPLE_ZONES {
        let zone = format!(
            "$TTL 5\n@ SOA ns.{domain}. postmaster.{domain}. 1 60 60 60 5\n@ NS ns.{domain}.\n\
             @ MX 10 mx\nmx A 127.10.0.1\ns1._domainkey TXT {key}\ns1._domainkey.sub TXT {key}\n{records}"
        );
        fs::write(cluster.dir().join(format!("dns/{domain}.zone")), zone).unwrap();
    }
    let (input, output) = (keys.path().join("input"), keys.path().join("output"));
    for folder in [&input, &output] {
        fs::create_dir(folder).unwrap();
    }
    let shipped = corpus::shipped();
    assert!(shipped.len() > 50, "only {} messages: tests/run installs them", shipped.len());
    for (number, specimen) in shipped.iter().enumerate() {
        fs::write(input.join(format!("{number:03}")), &specimen.content).unwrap();
    }
    wait_for("the new zones", PATIENCE, || {
        let reply = send(&mut connect(&cluster, OWN), "plainsample.org", "Subject: begin\r\n\r\n");
        (reply.code == 250).then_some(())
    });
    let made = Command::new("/usr/bin/python3")
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/smtp/dmarc/samples.py"))
        .arg(cluster.file.dns.to_string())
        .args([&keys.path().join("s1.key"), &input, &output])
        .args([OWN.to_string(), OTHER.to_string()])
        .output()
        .unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let cases = String::from_utf8(made.stdout).unwrap();
    let cases: Vec<Value> = cases.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(cases.len(), 200);

    // The greeting for unknown clients takes five seconds.
    let mut clients = BTreeMap::from([OWN, OTHER].map(|ip| (ip, connect(&cluster, ip))));
    let mut deliver = |case: &Value| {
        let client: IpAddr = case["client"].as_str().unwrap().parse().unwrap();
        let message = fs::read(case["file"].as_str().unwrap()).unwrap();
        let client = clients.get_mut(&client).unwrap();
        client.send(case["sender"].as_str().unwrap(), &[TO], &message).unwrap()
    };
    let replies: Vec<Reply> = cases.iter().map(&mut deliver).collect();
    let accepted = replies.iter().filter(|reply| reply.code == 250).count();
    let mut maildir = cluster.maildir();
    let results = wait_for("all samples", PATIENCE, || {
        let found = maildir.messages().filter_map(|message| {
            let number: usize = field(&message.content, "X-Sample")?.parse().ok()?;
            let unfolded = String::from_utf8_lossy(&message.content).replace("\r\n\t", " ");
            Some((number, field(unfolded.as_bytes(), "Authentication-Results")?))
        });
        let found: BTreeMap<usize, String> = found.collect();
        (found.len() == accepted).then_some(found)
    });
    let mut differ = Vec::new();
    for (number, (case, reply)) in cases.iter().zip(&replies).enumerate() {
        let expected = summary(case);
        let ours = match results.get(&number) {
            Some(found) => words(found),
            None => reply.text.clone(),
        };
        let is_refused = expected.ends_with("dmarc=fail") && case["policy"] == "reject";
        if is_refused != (reply.code == 550) || !is_refused && ours != expected {
            differ.push(format!("{number}: {case}\n  expected {expected}\n  found    {ours}"));
        }
    }
    assert!(differ.is_empty(), "{} differ:\n{}", differ.len(), differ.join("\n"));
}

/// The results of Python's implementations, as we would write them.
fn summary(case: &Value) -> String {
    let dkim = if case["signed"] == true { case["dkim"].as_str().unwrap() } else { "none" };
    format!(
        "spf={} dkim={dkim} dmarc={}",
        case["spf"].as_str().unwrap(),
        case["dmarc"].as_str().unwrap()
    )
}

/// The results in a field. DKIM knows several words for a signature that is not valid.
fn words(results: &str) -> String {
    let parts = results.split(';').skip(1).map(|part| part.split_whitespace().next().unwrap());
    let words = parts.map(|word| match word {
        "dkim=neutral" | "dkim=permerror" => "dkim=fail",
        word => word,
    });
    words.collect::<Vec<_>>().join(" ")
}
