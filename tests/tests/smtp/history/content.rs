//! Two independent parsers decode the same content before and after relaying, although long lines
//! are gone. `PPSW_SEED` varies the messages, and `PPSW_MESSAGES` names a directory with further ones.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    process::Command,
    sync::mpsc,
    thread,
};

use mail_parser::{Message, MessageParser, PartKind};
use ppsw_tests::{client::send_message, corpus::normalise};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::{ANNA, POLICY, STRANGER, Site, USER, arrived};

/// Prints the names of the files `N.before` whose parts differ from those of `N.after`.
const PYTHON: &str = r#"
import email, pathlib, sys
def parts(path):
    leaves = (it for it in email.message_from_bytes(path.read_bytes()).walk() if not it.is_multipart())
    return [(it.get_content_type(), it.get_payload(decode=True)) for it in leaves]
for path in pathlib.Path(sys.argv[1]).glob("*.before"):
    if parts(path) != parts(path.with_suffix(".after")):
        print(path.name)
"#;

fn text(random: &mut StdRng, units: &[&str]) -> String {
    let lines = (0..random.random_range(1..4)).map(|_| {
        let count = *[3, 40, 1_500].choose(random).unwrap();
        String::from_iter((0..count).map(|_| *units.choose(random).unwrap())) + "x"
    });
    Vec::from_iter(lines).join("\r\n")
}

fn part(random: &mut StdRng, depth: u32) -> String {
    let ascii = ["a", "b ", "=", "=3D", ".", "-", "\t", "\"k\":"];
    let encoded =
        |name: &str| format!("Content-Type: text/plain\r\nContent-Transfer-Encoding: {name}");
    let (fields, body) = match random.random_range(0..if depth < 3 { 9 } else { 6 }) {
        0 => ("Content-Type: application/json".to_owned(), text(random, &ascii)),
        1 => {
            let odd = [
                "X-No-Type: 1",
                "Content-Transfer-Encoding: 8-bit",
                "Content-Type: text/x\r\nContent-Type: text/x",
            ];
            ((*odd.choose(random).unwrap()).to_owned(), text(random, &ascii))
        }
        2 => (encoded("8bit"), text(random, &["ü", "a", " ", "語"])),
        3 => (encoded("quoted-printable"), text(random, &["a", "b ", "=3D", "=C3=BC", "-"])),
        4 => (encoded("base64"), "QUJD".repeat(random.random_range(1..900))),
        5 => ("Content-Type: text/html charset=utf-8".to_owned(), text(random, &ascii)),
        6 => (
            "Content-Type: message/rfc822".to_owned(),
            format!("From: a@b\r\n{}", part(random, depth + 1)),
        ),
        _ => {
            let parts = (0..random.random_range(1..4))
                .map(|_| format!("--b{depth}\r\n{}\r\n", part(random, depth + 1)));
            let body = format!("{}--b{depth}--", String::from_iter(parts));
            (format!("Content-Type: multipart/mixed; boundary=b{depth}"), body)
        }
    };
    format!("{fields}\r\n\r\n{body}")
}

fn leaves(message: &Message<'_>) -> Vec<Vec<u8>> {
    let is_leaf = |kind| !matches!(kind, PartKind::Message(_) | PartKind::Multipart);
    message
        .parts()
        .filter(|part| is_leaf(part.kind()))
        .map(|part| part.decoded().into_owned())
        .collect()
}

#[test]
fn readers_decode_the_same_content_after_relaying() {
    let seed = std::env::var("PPSW_SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut random = StdRng::seed_from_u64(seed);
    let generated = (0..120).map(|_| format!("From: {ANNA}\r\n{}\r\n", part(&mut random, 0)));
    let mut messages = Vec::from_iter(generated.map(String::into_bytes));
    let generated_count = messages.len();
    let files = std::env::var("PPSW_MESSAGES").into_iter().flat_map(|it| fs::read_dir(it).unwrap());
    messages.extend(files.map(|file| normalise(&fs::read(file.unwrap().path()).unwrap())));

    let site = Site::new();
    site.cluster.apply_config();
    let dir = tempfile::tempdir().unwrap();
    for (number, message) in messages.iter().enumerate() {
        let subject = format!("message {number}.");
        let sent = [format!("Subject: {subject}\r\n").as_bytes(), message].concat();
        if number % 2 == 0 || number >= generated_count {
            site.send_from_inside(ANNA, "friend@far.example", &sent);
        } else {
            send_message(site.cluster.node(1).mx, STRANGER, &["away@example.edu"], &sent).unwrap();
        }
        let copy = arrived(&site.far, &subject).data;
        let has_short_lines = copy.split(|byte| *byte == b'\n').all(|line| line.len() < 1_000);
        assert!(has_short_lines || number >= generated_count, "seed {seed}, {subject}");
        let [before, after] =
            [&sent, &copy].map(|it| leaves(&MessageParser::new().parse(it).unwrap()));
        assert!(before == after, "seed {seed}, {subject}");
        fs::write(dir.path().join(format!("{number}.before")), sent).unwrap();
        fs::write(dir.path().join(format!("{number}.after")), copy).unwrap();
    }
    let output =
        Command::new("/usr/bin/python3").args(["-c", PYTHON]).arg(dir.path()).output().unwrap();
    assert!(output.status.success() && output.stdout.is_empty(), "seed {seed}: {output:?}");
}

#[test]
fn filter_sees_the_submitted_body_that_is_sent() {
    let scanner = TcpListener::bind("127.0.0.1:0").unwrap();
    let site = Site::new();
    let filters =
        format!("filters {{ spamd \"spam\" server=\"{}\"; }}", scanner.local_addr().unwrap());
    let policy =
        POLICY.replace("data { require author", "data { require passes=\"spam\"; require author");
    site.write("policy.kdl", &(policy + &filters));
    let (seen, scans) = mpsc::channel();
    thread::spawn(move || {
        for mut stream in scanner.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let _ = seen.send(Vec::from_iter(lines.take_while(|line| line != "The end")));
            let _ = stream.write_all(b"SPAMD/1.1 0 EX_OK\r\nSpam: False ; 0.0 / 5.0\r\n\r\n");
        }
    });
    site.cluster.apply_config();

    let body = format!("{}\r\nThe end\r\n", "{\"a\": 1}".repeat(500));
    let content = format!("From: {USER}\r\nSubject: scanned\r\n\r\n{body}");
    assert_eq!(site.submit("friend@far.example", &content), 250);
    let copy = arrived(&site.far, "scanned").data;
    assert_eq!(leaves(&MessageParser::new().parse(&copy).unwrap()), [body.into_bytes()]);
    let copy = String::from_utf8(copy).unwrap();
    let sent_body = copy.split_once("\r\n\r\n").unwrap().1.strip_suffix("\r\nThe end\r\n").unwrap();
    assert!(
        sent_body.contains("=\r\n")
            && scans.try_iter().any(|it| it.join("\r\n").ends_with(sent_body))
    );
}
