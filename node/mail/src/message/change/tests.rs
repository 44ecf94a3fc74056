use std::{
    io::Write as _,
    process::{Command, Stdio},
    sync::Arc,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};

use super::{Addition, BodyEditor, Obstacle, Purpose, Survey, html};
use crate::message::{MimeScan, first_text, header_and_body};

const PURPOSES: [Purpose; 3] = [Purpose::Banner, Purpose::Disclaimer, Purpose::Footer];
const TEXT: &str = "Grüße von R&D, siehe example.edu für mehr";

fn in_chunks(message: &[u8], addition: Addition<'_>, size: usize) -> Result<Vec<u8>, Obstacle> {
    let (header, body) = header_and_body(message);
    let mut scan = MimeScan::new(header);
    body.chunks(size).for_each(|chunk| scan.add(chunk));
    let mut survey = Survey::new(&scan.finish(), addition)?;
    body.chunks(size).for_each(|chunk| survey.add(chunk));
    let changed = survey.finish(header, "=_new")?;
    let mut editor = BodyEditor::new(Arc::new(changed.body));
    let mut copy = changed.header;
    copy.extend(b"\r\n");
    body.chunks(size).for_each(|chunk| copy.extend(editor.add(chunk)));
    copy.extend(editor.finish());
    Ok(copy)
}

/// Also checks that the sizes of the chunks make no difference.
fn changed(message: &[u8], purpose: Purpose, plain: &str) -> Result<Vec<u8>, Obstacle> {
    let addition = Addition { purpose, plain, html: None };
    let whole = in_chunks(message, addition, usize::MAX);
    for size in [1, 61] {
        assert_eq!(in_chunks(message, addition, size), whole);
    }
    whole
}

fn shown(message: &[u8]) -> String {
    let (header, body) = header_and_body(message);
    first_text(header, body)
}

fn multipart(kind: &str, parts: &[&str]) -> Vec<u8> {
    let parts: String = parts.iter().flat_map(|part| ["--b\r\n", part, "\r\n"]).collect();
    format!("Content-Type: multipart/{kind}; boundary=b\r\n\r\n{parts}--b--\r\n").into_bytes()
}

fn python(arguments: &[&str], input: &str) -> String {
    let mut command = Command::new("python3");
    command.args(["-c", include_str!("peer.py")]).args(arguments);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "Python disagrees; see above");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn python_finds_the_addition_in_the_visible_body_and_all_attachments_unchanged() {
    let seed = std::env::var("PPSW_MIME_SEED").unwrap_or_else(|_| "0".to_owned());
    let count = std::env::var("PPSW_MIME_MESSAGES").unwrap_or_else(|_| "200".to_owned());
    let messages = python(&["generate", &seed, &count], "");
    for text in [TEXT, "-- \r\nOnly ASCII <here>"] {
        let mut pairs = String::new();
        for (line, purpose) in messages.lines().zip(PURPOSES.into_iter().cycle()) {
            let message = BASE64_STANDARD.decode(line).unwrap();
            let copy = changed(&message, purpose, text).unwrap();
            assert!(copy.ends_with(b"\r\n"));
            assert!(copy.is_ascii() || !message.is_ascii(), "the copy needs 8BITMIME");
            assert_eq!(changed(&copy, Purpose::Disclaimer, text), Err(Obstacle::Present));
            pairs += &format!("{purpose:?} {line} {}\n", BASE64_STANDARD.encode(copy));
        }
        assert_eq!(python(&["check", text], &pairs).trim(), count);
    }
}

#[test]
fn simple_message_keeps_its_form() {
    let copy = changed(b"Subject: x\r\n\r\nhello\r\n", Purpose::Footer, "bye\nlist").unwrap();
    assert_eq!(copy, b"Subject: x\r\n\r\nhello\r\n\r\nbye\r\nlist\r\n");
    let copy = changed(b"Subject: x\r\n\r\n", Purpose::Banner, "mind").unwrap();
    assert_eq!(copy, b"Subject: x\r\n\r\nmind\r\n\r\n");
}

#[test]
fn programs_get_the_bodies_that_they_read() {
    let invitation = "Content-Type: text/calendar; method=REQUEST; name=a.ics\r\n\r\nx";
    for (message, obstacle) in [
        (multipart("signed", &["\r\nx"]), Obstacle::Protected),
        (
            b"Content-Type: Application/PKCS7-Mime; name=a\r\n\r\nx\r\n".to_vec(),
            Obstacle::Protected,
        ),
        (
            b"Content-Type: application/octet-stream; name=a.p7m\r\n\r\n".to_vec(),
            Obstacle::Protected,
        ),
        (b"\r\n-----BEGIN PGP MESSAGE-----\r\n".to_vec(), Obstacle::Protected),
        (multipart("mixed", &["\r\nx", invitation]), Obstacle::Invitation),
        (multipart("report", &["\r\nx"]), Obstacle::Report),
    ] {
        for purpose in PURPOSES {
            assert_eq!(changed(&message, purpose, TEXT), Err(obstacle));
        }
    }
    let document = "Content-Type: application/pkcs7-mime; name=invoice.p7m\r\n\r\nx";
    let copy = changed(&multipart("mixed", &["\r\nx", document]), Purpose::Banner, TEXT).unwrap();
    assert!(shown(&copy).starts_with(TEXT));
}

#[test]
fn unreadable_text_keeps_its_bytes() {
    for message in [
        &b"Content-Type: text/plain; charset=utf-7\r\n\r\n+AOQ-\r\n"[..],
        b"Content-Type: text/plain\r\nContent-Transfer-Encoding: 8bit\r\n\r\ngr\xfcn\r\n",
        b"Content-Type: text/plain\r\nContent-Transfer-Encoding: base64\r\n\r\naGk=\r\n-- \r\nx\r\n",
        b"Content-Type: text/plain; name=a.csv\r\n\r\nx\r\n",
        b"Content-Type: text/plain\r\nContent-Transfer-Encoding: x-uuencode\r\n\r\nx\r\n",
    ] {
        assert!(matches!(changed(message, Purpose::Disclaimer, TEXT), Err(Obstacle::Text(_))));
        let copy = changed(message, Purpose::Banner, TEXT).unwrap();
        assert!(shown(&copy).starts_with(TEXT));
        assert!(memchr::memmem::find(&copy, message).is_some());
    }
}

#[test]
fn split_text_gets_the_addition_once_in_each_form() {
    let html = "Content-Type: text/html\r\n\r\nthree";
    let message = multipart("mixed", &["\r\none", "\r\ntwo", html]);
    for (purpose, piece) in [(Purpose::Disclaimer, "one"), (Purpose::Footer, "two")] {
        let copy = String::from_utf8(changed(&message, purpose, "bye").unwrap()).unwrap();
        assert!(copy.contains(&format!("{piece}\r\n\r\nbye")), "{copy}");
        assert_eq!(copy.matches("bye").count(), 2, "{copy}");
    }
}

#[test]
fn text_in_another_script_grows_by_little() {
    let text = "Привет\r\n".repeat(1_000);
    let message = format!("Content-Type: text/html; charset=utf-8\r\n\r\n{text}");
    let copy = changed(message.as_bytes(), Purpose::Disclaimer, TEXT).unwrap();
    assert!(copy.len() < message.len() * 3 / 2);
}

#[test]
fn careless_quoted_printable_loses_nothing() {
    let long = "=41bc".repeat(3_000);
    let message =
        format!("Content-Transfer-Encoding: quoted-printable\r\n\r\nx=y =4\r\n{long}\r\n");
    let copy = changed(message.as_bytes(), Purpose::Footer, "bye").unwrap();
    assert_eq!(shown(&copy), format!("x=y =4\r\n{}\r\n\r\nbye\r\n", "Abc".repeat(3_000)));
}

#[test]
fn quoted_disclaimer_is_not_repeated_but_an_imitated_banner_is() {
    for (kind, body) in [
        ("plain", "Yes\r\n>> Grüße von R&D,\r\n>> siehe example.edu<http://example.edu> für mehr"),
        (
            "html",
            "Yes<p>Gr&uuml;&#223;e&nbsp;von R&amp;D, siehe <a\r\nhref=x>example.edu</a> für mehr",
        ),
    ] {
        let message = format!("Content-Type: text/{kind}; charset=utf-8\r\n\r\n{body}\r\n");
        assert_eq!(changed(message.as_bytes(), Purpose::Disclaimer, TEXT), Err(Obstacle::Present));
        let copy = changed(message.as_bytes(), Purpose::Banner, TEXT).unwrap();
        assert!(shown(&copy).trim_start().starts_with("Grüße"));
    }
}

#[test]
fn banner_cannot_be_lured_out_of_sight() {
    for (before, after) in [
        ("<html><head><title><body></title></head><body a='b'>", "x"),
        ("<!-->", "x--><body>"),
        ("", "<!-- --!>x<!-- --><body>"),
        ("<html>", "<body a='>"),
        ("<head>", "<style></styles><body>"),
        ("", "<div hidden><body>"),
    ] {
        assert_eq!(html::top([before, after].concat().as_bytes()), before.len(), "{after}");
    }
}

#[test]
fn addition_creates_no_boundary() {
    let hidden = "--b\r\nContent-Type: application/x-msdownload\r\n\r\nMZ";
    for start in ["Content-Type: text/html\r\n\r\n<body>", "\r\n\u{feff}"] {
        let message = multipart("mixed", &[&format!("{start}{hidden}")]);
        let copy = changed(&message, Purpose::Banner, "--b").unwrap();
        assert_eq!(memchr::memmem::find_iter(&copy, b"\n--b").count(), 2);
    }
}
