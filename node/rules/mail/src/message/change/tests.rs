use std::{
    io::Write as _,
    process::{Command, Stdio},
    sync::Arc,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use mail_parser::MessageParser;

use super::{Addition, AdditionError, BodyEditor, Purpose, Survey, html};
use crate::message::{MimeScan, first_text, header_and_body};

const PURPOSES: [Purpose; 3] = [Purpose::Banner, Purpose::Disclaimer, Purpose::Footer];
const SIGNATURE: &str = "Content-Type: application/pgp-signature\r\n\r\nx";
const INVITATION: &str = "Content-Type: text/calendar; method=REQUEST\r\n\r\nBEGIN:VEVENT";
const TEXT: &str = "Grüße von R&D, siehe example.edu für mehr";

fn in_chunks(
    message: &[u8],
    addition: Addition<'_>,
    size: usize,
) -> Result<Vec<u8>, AdditionError> {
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
fn changed(message: &[u8], purpose: Purpose, plain: &str) -> Result<Vec<u8>, AdditionError> {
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

/// Returns the bytes of the parts that `peer.py` has marked as no part of the body, as `mail-parser` finds them.
fn opaque_parts(message: &[u8]) -> Vec<&[u8]> {
    let parsed = MessageParser::default().parse(message).unwrap();
    let marked = parsed.parts().filter(|part| part.content_description() == Some("opaque"));
    marked
        .map(|part| {
            message[part.offset_body() as usize..part.offset_end() as usize].trim_ascii_end()
        })
        .collect()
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
            // Such a text can take only ASCII.
            if !text.is_ascii() && String::from_utf8_lossy(&message).contains("x-unknown") {
                continue;
            }
            let copy = changed(&message, purpose, text).unwrap();
            assert!(copy.ends_with(b"\r\n"));
            assert!(copy.is_ascii() || !message.is_ascii(), "the copy needs 8BITMIME");
            assert_eq!(changed(&copy, Purpose::Disclaimer, text), Err(AdditionError::Present));
            assert_eq!(opaque_parts(&copy), opaque_parts(&message));
            pairs += &format!("{purpose:?} {line} {}\n", BASE64_STANDARD.encode(copy));
        }
        let checked: usize = python(&["check", text], &pairs).trim().parse().unwrap();
        assert!(checked * 4 >= messages.lines().count() * 3, "only {checked} were changed");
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
    for (message, obstacle) in [
        (multipart("signed", &["\r\nx", SIGNATURE]), AdditionError::Protected),
        (
            b"Content-Type: Application/PKCS7-Mime; name=a\r\n\r\nx\r\n".to_vec(),
            AdditionError::Protected,
        ),
        (
            b"Content-Type: application/octet-stream; name=a.p7m\r\n\r\n".to_vec(),
            AdditionError::Protected,
        ),
        (
            b"\r\n-----BEGIN PGP MESSAGE-----\r\n-----END PGP MESSAGE-----\r\n".to_vec(),
            AdditionError::Protected,
        ),
        (multipart("alternative", &["\r\nx", INVITATION]), AdditionError::Invitation),
        (
            multipart("report", &["\r\nx", "Content-Type: message/delivery-status\r\n\r\n"]),
            AdditionError::Report,
        ),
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
        b"Content-Type: text/plain\r\nContent-Disposition: odd; filename=a\r\n\r\nx\r\n",
        b"Content-Type: text/plain\r\nContent-Transfer-Encoding: x-uuencode\r\n\r\nx\r\n",
    ] {
        for purpose in [Purpose::Banner, Purpose::Disclaimer] {
            assert!(matches!(changed(message, purpose, TEXT), Err(AdditionError::Text(_))));
        }
        let copy = changed(message, Purpose::Footer, TEXT).unwrap();
        assert!(contains(&copy, message));
    }
}

fn contains(copy: &[u8], bytes: &[u8]) -> bool {
    memchr::memmem::find(copy, bytes).is_some()
}

#[test]
fn mere_claims_do_not_spare_the_banner() {
    let calendar = "Content-Type: text/calendar; method=REQUEST\r\n\r\n";
    let attached = "Content-Type: message/rfc822\r\nContent-Transfer-Encoding: base64\r\n\r\n!";
    let unreadable = "Content-Transfer-Encoding: odd\r\n\r\nx";
    for message in [
        multipart("alternative", &["\r\nletter", calendar]),
        multipart("alternative", &[unreadable, "\r\nletter"]),
        multipart("mixed", &["\r\nletter", INVITATION]),
        multipart("mixed", &[INVITATION, "\r\nletter"]),
        multipart("mixed", &["\r\nletter", attached]),
        multipart("signed", &["\r\nletter"]),
        multipart("signed", &["\r\nletter", SIGNATURE.trim_end_matches('x')]),
        multipart("encrypted", &["\r\nletter", "\r\nx"]),
        multipart("report", &["\r\nletter"]),
        multipart("mixed", &["Content-Type: application/pkcs7-mime\r\n\r\n", "\r\nletter"]),
        multipart("alternative", &["\r\nletter", "Content-Disposition: attachment\r\n\r\ndata"]),
        b"\r\n-----BEGIN PGP SIGNED MESSAGE-----\r\nletter\r\n".to_vec(),
    ] {
        let copy = String::from_utf8(changed(&message, Purpose::Banner, "mind").unwrap()).unwrap();
        assert_eq!(copy.replace("mind\r\n\r\n", "").as_bytes(), message, "{copy}");
        assert!(copy.find("mind").unwrap() < copy.find("letter").unwrap());
    }
}

#[test]
fn only_the_leading_text_of_a_mixed_part_changes() {
    let message =
        multipart("mixed", &["\r\none", "\r\ntwo", "Content-Type: text/html\r\n\r\nthree"]);
    for purpose in [Purpose::Disclaimer, Purpose::Footer] {
        let copy = String::from_utf8(changed(&message, purpose, "bye").unwrap()).unwrap();
        assert_eq!(copy.replace("one\r\n\r\nbye\r\n", "one").as_bytes(), message);
    }
    let unknown = multipart("mixed", &["Content-Disposition: file\r\n\r\ndata", "\r\nletter"]);
    assert!(contains(&changed(&unknown, Purpose::Footer, "bye").unwrap(), b"letter\r\n\r\nbye"));
}

#[test]
fn text_with_an_unknown_disposition_is_the_body_unless_there_is_another() {
    let odd = "Content-Disposition: body\r\n\r\nletter";
    let odd_page = format!("Content-Type: text/html\r\n{odd}");
    let file = "Content-Type: application/pdf\r\n\r\ndata";
    for (message, expected) in [
        (format!("{odd}\r\n").into_bytes(), &[true][..]),
        (multipart("mixed", &[odd, file]), &[false, true, false]),
        (multipart("related", &[&odd_page, file]), &[false, true, false]),
        (multipart("alternative", &["\r\nletter", &odd_page]), &[false, true, true]),
        (multipart("mixed", &[odd, "\r\nletter"]), &[false, false, true]),
        (multipart("mixed", &["\r\nletter", odd]), &[false, true, false]),
    ] {
        for purpose in PURPOSES {
            let copy = String::from_utf8(changed(&message, purpose, "bye").unwrap()).unwrap();
            let parts = Vec::from_iter(copy.split("--b\r\n").map(|part| part.contains("bye")));
            assert!(parts == expected && !copy.contains("=_new"), "{copy}");
        }
    }
    let signed = multipart("signed", &[odd, SIGNATURE]);
    assert_eq!(changed(&signed, Purpose::Disclaimer, "bye"), Err(AdditionError::Protected));
}

#[test]
fn letter_after_an_empty_text_gets_the_addition_too() {
    let file = "Content-Type: text/plain\r\n\r\ndata";
    let page = "Content-Type: text/html\r\n\r\n<p>letter</p>";
    let message = multipart("mixed", &["\r\n", file, page, "\r\nrest"]);
    for purpose in PURPOSES {
        let copy = String::from_utf8(changed(&message, purpose, "bye").unwrap()).unwrap();
        let parts = Vec::from_iter(copy.split("--b\r\n").skip(1).map(|part| part.contains("bye")));
        assert_eq!(parts, [true, false, true, false], "{copy}");
    }
}

#[test]
fn name_or_uuencoded_file_does_not_hide_the_body() {
    let named =
        multipart("alternative", &["\r\nx", "Content-Type: text/html; name=a.html\r\n\r\nx"]);
    assert!(contains(&changed(&named, Purpose::Banner, "mind").unwrap(), b"mind\r\n</div>"));
    let old = b"Subject: x\r\n\r\nbegin 644 a.csv\r\n`\r\nend\r\n";
    assert_eq!(changed(old, Purpose::Footer, "bye").unwrap(), [old, &b"\r\nbye\r\n"[..]].concat());
}

#[test]
fn signed_block_is_never_recoded() {
    let block =
        b"-----BEGIN PGP SIGNED MESSAGE-----\r\nGr\xfc\xdfe\r\n-----END PGP SIGNATURE-----\r\n";
    let message =
        [b"Content-Type: text/plain; charset=iso-8859-1\r\n\r\nDear all,\r\n", &block[..]].concat();
    let copy = changed(&message, Purpose::Disclaimer, "Gruß").unwrap();
    assert_eq!(copy, [&message[..], b"\r\nGru\xdf\r\n"].concat());
    for foreign in ["Привет", "5 €"] {
        assert!(matches!(
            changed(&message, Purpose::Disclaimer, foreign),
            Err(AdditionError::Text(_))
        ));
    }
}

#[test]
fn long_addition_is_wrapped_instead_of_recoding_the_text() {
    let copy =
        changed(b"Subject: x\r\n\r\na=b\r\n", Purpose::Footer, &"word ".repeat(500)).unwrap();
    assert!(copy.starts_with(b"Subject: x\r\n\r\na=b\r\n"));
    assert!(copy.split(|byte| *byte == b'\n').all(|line| line.len() < 1_000));
}

#[test]
fn disclaimer_is_recognised_with_wrapped_links_but_not_in_similar_words() {
    let long = "Example University is a charity. Privacy: https://example.edu/privacy";
    for (disclaimer, body, is_present) in [
        (long, "> Example University is a\r\n> charity. Privacy: https://l.example/?u=x&d=5", true),
        (long, "Example University is a charity. Privacy matters.", true),
        (long, "Example University is a charitable body. Privacy: none", false),
        ("-- Confidential --", "Yes\r\n> -- Confidential --", true),
        ("-- Confidential --", "Confidentiality is on the agenda.", false),
        ("-- Confidential --", "Confidential", false),
        ("Confidential", "Confidential talks begin.", false),
        ("https://example.edu/legal", "> https://example.edu/legal", true),
    ] {
        let copy = changed(format!("\r\n{body}\r\n").as_bytes(), Purpose::Disclaimer, disclaimer);
        assert_eq!(copy == Err(AdditionError::Present), is_present, "{body}");
    }
}

#[test]
fn html_brings_its_own_colours_and_direction() {
    let source = "<p>a <b style='margin:0'>b</b><br><font color=red>c</font></p>";
    let addition = Addition { purpose: Purpose::Disclaimer, plain: "שלום", html: Some(source) };
    let markup = html::markup(&addition, true);
    for expected in [
        "dir=rtl",
        "clear:both!important",
        "background:#fff",
        "<p style=\"color:inherit",
        "<b style='color:inherit",
    ] {
        assert!(markup.contains(expected), "{markup}");
    }
    assert!(markup.contains("<br><font color=red>"), "{markup}");
}

#[test]
fn very_long_line_of_quoted_printable_keeps_its_text() {
    let long = "=41bc".repeat(30_000);
    let message = format!("Content-Transfer-Encoding: quoted-printable\r\n\r\n{long}\r\nend=\r\n");
    let copy = changed(message.as_bytes(), Purpose::Footer, "bye").unwrap();
    let text = MessageParser::default().parse(&copy).unwrap().body_text(0).unwrap().into_owned();
    assert_eq!(text, format!("{}\r\nend\r\n\r\nbye\r\n", "Abc".repeat(30_000)));
}

#[test]
fn careless_quoted_printable_loses_nothing() {
    let long = "=41bc".repeat(3_000);
    let message =
        format!("Content-Transfer-Encoding: quoted-printable\r\n\r\nx=y =4\r\n{long}\r\n");
    let copy = changed(message.as_bytes(), Purpose::Footer, "bye").unwrap();
    assert_eq!(copy, format!("{message}\r\nbye\r\n").as_bytes());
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
        assert_eq!(
            changed(message.as_bytes(), Purpose::Disclaimer, TEXT),
            Err(AdditionError::Present)
        );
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

#[test]
fn disclaimer_precedes_the_end_of_a_boundary_with_a_trailing_space() {
    for (boundary, written) in [("b ", "b "), ("b ", "b"), ("b\t", "b\t"), ("b\u{a0}", "b\u{a0}")] {
        let header = format!("Content-Type: multipart/mixed; boundary=\"{boundary}\"\r\n");
        let body = format!("--{written}\r\n\r\nletter\r\n--{written}--\r\n");
        let message = format!("{header}\r\n{body}");
        let copy = changed(message.as_bytes(), Purpose::Disclaimer, "bye").unwrap();
        let expected = message.replace("letter", "letter\r\n\r\nbye\r\n");
        assert_eq!(String::from_utf8(copy).unwrap(), expected);

        // Programs that ignore the space find the parts after that line.
        if written == "b " {
            let mut scan = MimeScan::new(header.as_bytes());
            scan.add(format!("{body}--b\r\nContent-Type: a/b; name=a.exe\r\n\r\n").as_bytes());
            let parts = scan.finish();
            assert_eq!((parts.list[1].names[0].as_str(), parts.fault), ("a.exe", None));
        }
    }
}

#[test]
fn banner_is_in_the_text_that_the_reader_sees() {
    for kind in ["text", "text/html charset=utf-8", "text/plain charset=utf-8"] {
        let message = format!("Content-Type: {kind}\r\n\r\nHello\r\n");
        let copy = changed(message.as_bytes(), Purpose::Banner, "mind").unwrap();
        let copy = String::from_utf8(copy).unwrap();
        assert!(copy.contains("mind") && !copy.contains("multipart"), "{copy}");
    }
    let message = multipart("mixed", &["\r\n.   .", "Content-Type: text/html\r\n\r\n<p>Pay now"]);
    let copy = changed(&message, Purpose::Banner, "mind").unwrap();
    assert_eq!(String::from_utf8(copy).unwrap().matches("mind").count(), 2);
}

#[test]
fn disclaimer_stays_out_of_a_quoted_document() {
    let quoted = "<blockquote><html><body>Question</body></html></blockquote><p>Answer</p>";
    for (page, rest) in [(quoted, ""), ("<body>Answer", "</body> <!-- end --></html>")] {
        let message = format!("Content-Type: text/html\r\n\r\n{page}{rest}\r\n");
        let copy = changed(message.as_bytes(), Purpose::Disclaimer, "legal").unwrap();
        let copy = String::from_utf8(copy).unwrap();
        let (before, after) = copy.split_once("legal").unwrap();
        assert!(before.contains(page) && after.contains(rest), "{copy}");
    }
}
