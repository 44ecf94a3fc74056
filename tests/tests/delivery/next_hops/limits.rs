//! Next hops with limits, or without common extensions. Mail must still reach them without delay.

use std::{
    net::{SocketAddr, UdpSocket},
    time::{Duration, Instant},
};

use ppsw_tests::{
    client::Client,
    cluster::Cluster,
    hops::{Exim, Postfix, Service, add_to_zone, address, mainlog},
    patient,
    sink::{ID_FIELD, field},
    stores::Cyrus,
    wait_for,
};

use super::{client, message, send};

/// All messages must arrive within this time.
const SOON: Duration = Duration::from_secs(60);
/// Maximum number of messages that Exim accepts over one connection, and the number that it gets.
const MESSAGES: (usize, usize) = (3, 12);
/// Maximum number of recipients that the servers accept in one transaction, and the number in a
/// message.
const RECIPIENTS: (usize, usize) = (10, 25);
/// A domain whose only MX host has an underscore in its name.
const UNDERSCORE: &str = "underscore.example.org";

struct Hops {
    postfix: Postfix,
    exim: Exim,
    cyrus: Cyrus,
}

impl Hops {
    fn mail(&self, server: &str) -> Vec<Vec<u8>> {
        match server {
            "postfix" => self.postfix.mail("a"),
            "exim" => self.exim.mail("a"),
            _ => self.cyrus.mail("spqr1", "INBOX"),
        }
    }
}

fn start() -> (Cluster, Hops) {
    let mut cluster = Cluster::start_with(&["--no-smtputf8"]);
    the_sink_takes_ascii(&cluster);
    let (smtp, lmtp) = (cluster.file.sink.smtp.port(), cluster.file.sink.lmtp.port());
    let (postfix, exim, cyrus) = (address(3, 1, smtp), address(3, 2, smtp), address(3, 3, lmtp));
    // All subdomains have the same MX host, so their recipients share a transaction.
    let zone = format!(
        "*.postfix MX 10 mx.postfix\nmx.postfix A {}\n*.exim MX 10 mx.exim\nmx.exim A {}\n",
        postfix.ip(),
        exim.ip()
    );
    add_to_zone(&cluster, &zone, "r0.exim");
    std::fs::write(cluster.dir().join("config/users/cyrus"), format!("spqr1 {cyrus}\n")).unwrap();
    cluster.apply_config();
    ask_another_name_server(&mut cluster, postfix);

    let limit = format!("smtpd_recipient_limit={}", RECIPIENTS.0);
    let options = [&*limit, "smtpd_discard_ehlo_keywords=smtputf8"];
    let limits = [
        &*format!("recipients_max = {}", RECIPIENTS.0),
        &*format!("smtp_accept_max_per_connection = {}", MESSAGES.0),
        // Debian's default configuration contains this check.
        "acl_smtp_data = short_lines",
    ];
    let hops = Hops {
        postfix: Postfix::start(&[Service { address: postfix, options: &options }]),
        exim: Exim::start_with(exim, "exim.example.org", &limits),
        cyrus: Cyrus::start(cyrus),
    };
    (cluster, hops)
}

/// With `ppswd dev --no-smtputf8`, the sink does not offer SMTPUTF8, like the other servers here.
fn the_sink_takes_ascii(cluster: &Cluster) {
    let mut sink = Client::connect(cluster.file.sink.smtp).unwrap();
    let offered = sink.ehlo().unwrap().text;
    assert!(offered.contains("8BITMIME") && !offered.contains("SMTPUTF8"), "{offered}");
    sink.quit();
    let mut client = client(cluster);
    send_with_smtputf8(&mut client, "you@example.org", &message("smtputf8-sink", 3));
    client.quit();
    let mut maildir = cluster.maildir();
    wait_for("smtputf8-sink", SOON, || maildir.counts().remove("smtputf8-sink"));
}

/// Adds a name server in front of the cluster's own, which does not accept underscores in zone
/// files.
fn ask_another_name_server(cluster: &mut Cluster, exchanger: SocketAddr) {
    let (before, behind) = (address(3, 4, cluster.file.dns.port()), cluster.file.dns);
    let socket = UdpSocket::bind(before).unwrap();
    std::thread::spawn(move || {
        let mut question = [0; 1_500];
        while let Ok((length, client)) = socket.recv_from(&mut question) {
            let question = &question[..length];
            if let Some(answer) = exchanger_with_underscore(question, exchanger) {
                socket.send_to(&answer, client).unwrap();
                continue;
            }
            let (question, socket) = (question.to_vec(), socket.try_clone().unwrap());
            std::thread::spawn(move || {
                let ask = UdpSocket::bind("127.0.0.1:0").unwrap();
                ask.set_read_timeout(Some(patient(Duration::from_secs(5)))).unwrap();
                ask.send_to(&question, behind).unwrap();
                let mut answer = [0; 4_096];
                if let Ok(length) = ask.recv(&mut answer) {
                    socket.send_to(&answer[..length], client).unwrap();
                }
            });
        }
    });
    for node in cluster.file.nodes.clone() {
        let path = cluster.node_dir(node.id).join("ppswd.toml");
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains(&behind.to_string()), "{text}");
        std::fs::write(&path, text.replace(&behind.to_string(), &before.to_string())).unwrap();
    }
    cluster.resume();
}

/// Answers queries for `UNDERSCORE` and its MX host `mail_gw` (RFC 1035 §4). Returns `None` for
/// other names.
fn exchanger_with_underscore(question: &[u8], exchanger: SocketAddr) -> Option<Vec<u8>> {
    let (header, mut rest) = question.split_at_checked(12)?;
    let mut labels = Vec::new();
    while let Some((length, behind)) = rest.split_first()
        && *length > 0
    {
        let (label, behind) = behind.split_at_checked(usize::from(*length))?;
        labels.push(String::from_utf8_lossy(label).to_lowercase());
        rest = behind;
    }
    let name = labels.join(".");
    let kind = rest.get(1..3)?;
    let SocketAddr::V4(exchanger) = exchanger else { return None };
    let data = match (name.strip_suffix(UNDERSCORE)?, kind) {
        // A pointer to the name in the query, which begins at byte 12.
        ("", [0, 15]) => Some([&b"\0\x0a\x07mail_gw"[..], b"\xc0\x0c"].concat()),
        ("mail_gw.", [0, 1]) => Some(exchanger.ip().octets().to_vec()),
        _ => None,
    };
    // Repeat the query, and fill in flags and number of records. The records refer to the name in
    // the query.
    let name_end = 12 + labels.iter().map(|label| label.len() + 1).sum::<usize>() + 1;
    let mut answer =
        [&header[..2], b"\x85\x80\0\x01\0", &[u8::from(data.is_some())], b"\0\0\0\0"].concat();
    answer.extend_from_slice(&question[12..name_end + 4]);
    if let Some(data) = data {
        answer.extend_from_slice(b"\xc0\x0c");
        answer.extend_from_slice(kind);
        answer.extend_from_slice(b"\0\x01\0\0\0\x05\0");
        answer.push(u8::try_from(data.len()).unwrap());
        answer.extend_from_slice(&data);
    }
    Some(answer)
}

/// Submits a message as some clients do, which use every extension that the server offers.
fn send_with_smtputf8(client: &mut Client, to: &str, content: &[u8]) {
    for (command, code) in [
        ("MAIL FROM:<sender@example.org> BODY=8BITMIME SMTPUTF8".to_owned(), 250),
        (format!("RCPT TO:<{to}>"), 250),
        ("DATA".to_owned(), 354),
    ] {
        assert_eq!(client.command(&command).unwrap().code, code, "{command}");
    }
    client.send_raw(&[content, b".\r\n"].concat()).unwrap();
    assert_eq!(client.reply().unwrap().code, 250);
}

/// Id, server and number of copies of an expected message.
struct Expected(String, &'static str, usize);

#[test]
#[ignore = "needs root, Postfix, Exim and Cyrus"]
fn mail_reaches_hosts_with_limits_within_a_minute() {
    let (cluster, hops) = start();
    let mut client = client(&cluster);
    let start = Instant::now();
    let mut expected = Vec::new();

    // The client requests SMTPUTF8, but the message is ASCII. So it can go to these servers, which
    // do not offer SMTPUTF8.
    for (server, to) in
        [("postfix", "a@r0.postfix.example.org"), ("cyrus", "spqr1@hermes.cam.ac.uk")]
    {
        let id = format!("smtputf8-{server}");
        send_with_smtputf8(&mut client, to, &message(&id, 3));
        expected.push(Expected(id, server, 1));
    }

    // More recipients than a server accepts in one transaction.
    for server in ["postfix", "exim"] {
        let to: Vec<String> =
            (0..RECIPIENTS.1).map(|n| format!("a@r{n}.{server}.example.org")).collect();
        let id = format!("many-{server}");
        let to: Vec<&str> = to.iter().map(String::as_str).collect();
        send(&mut client, &to, &message(&id, 3));
        expected.push(Expected(id, server, RECIPIENTS.1));
    }

    // More messages than the server accepts over one connection.
    for number in 0..MESSAGES.1 {
        let id = format!("one-of-many-{number}");
        send(&mut client, &["a@r0.exim.example.org"], &message(&id, 3));
        expected.push(Expected(id, "exim", 1));
    }

    send(&mut client, &[&format!("a@{UNDERSCORE}")], &message("underscore", 3));
    expected.push(Expected("underscore".to_owned(), "postfix", 1));

    // A web page without line breaks, as some programs send it.
    let mut user = Client::connect(cluster.node(1).submission).unwrap();
    user.ehlo().unwrap();
    user.start_tls().unwrap();
    user.auth_plain("spqr1", cluster.password("spqr1")).unwrap();
    let page = [message("long-line", 0), b"<p>word</p> ".repeat(12_500), b"\r\n".to_vec()].concat();
    let sent = user.send("spqr1@hermes.cam.ac.uk", &["a@r0.exim.example.org"], &page).unwrap();
    assert_eq!(sent.code, 250, "{sent:?}");
    expected.push(Expected("long-line".to_owned(), "exim", 1));

    let mut missing = expected;
    while !missing.is_empty() && start.elapsed() < patient(SOON) {
        std::thread::sleep(Duration::from_millis(500));
        for server in ["postfix", "exim", "cyrus"] {
            let ids: Vec<_> =
                hops.mail(server).iter().filter_map(|mail| field(mail, ID_FIELD)).collect();
            missing.retain(|Expected(id, at, count)| {
                let found = ids.iter().filter(|found| *found == id).count();
                assert!(*at != server || found <= *count, "{id} is at {server} {found} times");
                *at != server || found < *count
            });
        }
    }
    let missing: Vec<&String> = missing.iter().map(|Expected(id, ..)| id).collect();
    assert!(missing.is_empty(), "not there in time: {missing:?}\n{}", mainlog(&cluster));
    client.quit();
    user.quit();
}
