//! Tests of [`MimeScan`].

use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::*;

/// Returns the parts of a message that arrives in pieces of this size.
fn parts(text: &str, chunk: usize) -> Parts {
    let (header, body) = text.split_once("\n\n").unwrap();
    let mut scan = MimeScan::new(format!("{header}\n").as_bytes());
    body.as_bytes().chunks(chunk).for_each(|chunk| scan.add(chunk));
    scan.finish()
}

fn summary(parts: &Parts) -> String {
    let one = |part: &Part| format!("{} {}", part.content_type, part.names.join(","));
    let all = parts.list.iter().map(|part| one(part).trim().to_owned());
    all.collect::<Vec<_>>().join("; ")
}

const NESTED: &str = "Content-Type: multipart/mixed; boundary=\"out er\"\n\n\
    preamble\n--out er\nContent-Type: multipart/alternative;\n boundary=out\n\n\
    --out\n\ntext\n--out \nContent-Type: text/html\n\n<--out>\n--outside\n--out--\nepilogue\n\
    --out er\nContent-Type: message/rfc822\n\nSubject: inner\n\
    Content-Type: application/octet-stream; name=\"a.txt\"\n\
    Content-Disposition: attachment; filename*=utf-8''%C3%9Cbung.EXE\n\ntext\n\
    --out er\nContent-Type: image/png; name=\"=?utf-8?Q?b=C3=A4r.png?=\"\n\n--out er--\n--out er\n\n";

#[test]
fn parts_and_files_are_found_whatever_the_pieces() {
    let expected = "text/plain; text/html; application/octet-stream a.txt,übung.exe; \
                    image/png bär.png";
    for chunk in [1, 2, 7, 1_000] {
        for text in
            [NESTED.to_owned(), NESTED.replace('\n', "\r\n").replacen("\r\n\r\n", "\n\n", 1)]
        {
            let parts = parts(&text, chunk);
            assert_eq!(summary(&parts), expected, "{chunk}");
            assert_eq!(parts.fault, None);
        }
    }
    assert_eq!(summary(&parts("Subject: x\n\n--a\n", 1)), "text/plain");
}

const PROGRAM: &str = "Subject: x\nContent-Type: application/x-sh; name=a.exe\n\nx\n";

/// Attaches a message in Base64, in lines that split the groups of four characters.
fn global(message: &str) -> String {
    let encoded = STANDARD.encode(message);
    let lines: Vec<_> = encoded.as_bytes().chunks(19).map(String::from_utf8_lossy).collect();
    let lines = lines.join("\n");
    format!("Content-Type: message/global\nContent-Transfer-Encoding: base64\n\n{lines}\n")
}

#[test]
fn files_are_found_wherever_mail_programs_show_them() {
    let quoted = "Content-Type: message/global\nContent-Transfer-Encoding: quoted-printable\n\n\
                  Content-Type: application/x-sh; =\nname=3Da.e=\n=78e\n\nx\n";
    let twice = "Content-Disposition: inline; filename=a.exe\nContent-Disposition: inline\n\n";
    for (kind, part) in [
        ("digest", format!("\n{PROGRAM}")),
        ("mixed", "Content-Type: message/rfc822; name=a.exe\n\nSubject: x\n\nx\n".to_owned()),
        ("mixed", global(PROGRAM)),
        ("mixed", global(&global(PROGRAM))),
        ("mixed", quoted.to_owned()),
        ("mixed", twice.to_owned()),
        ("mixed", "\nHello\nbegin 644 a.exe\n`\nend\n".to_owned()),
    ] {
        let text = format!(
            "Content-Type: multipart/{kind}; boundary=b\n\n--b\n{part}--b\nContent-Type: image/png\n\n--b--\n"
        );
        for chunk in [1, 1_000] {
            let parts = parts(&text, chunk);
            let mut all = parts.list.iter().chain(&parts.containers);
            assert!(all.any(|part| part.names == ["a.exe"]), "{part}: {parts:?}");
            assert!(summary(&parts).ends_with("; image/png") && parts.fault.is_none(), "{parts:?}");
        }
    }
    assert_eq!(summary(&parts(&global(PROGRAM), 7)), "application/x-sh a.exe");
    assert_eq!(summary(&parts("Subject: x\n\nbegin 644 a.exe\n", 7)), "text/plain a.exe");
}

#[test]
fn hidden_parts_are_a_fault() {
    let multipart =
        |boundary: &str| format!("Content-Type: multipart/mixed; boundary={boundary}\n");
    let deep: String =
        (0..1_000).map(|n| format!("{}\n--{n}\n", multipart(&n.to_string()))).collect();
    let many = format!("{}\n{}", multipart("a"), "--a\n\nx\n".repeat(5_000));
    let long = format!("{}\n--a\nX: {}\n\n", multipart("a"), "x".repeat(100_000));
    let hollow = format!("{}\n--a\n{}\n", multipart("a"), multipart("b")).repeat(6_000);
    let padded =
        format!("Content-Disposition: inline; x={}; filename=a.exe\n\n", "x".repeat(9_000));
    let wrapped = (0..4).fold(PROGRAM.to_owned(), |message, _| global(&message));
    let names: String = (0..40).map(|number| format!("; name={number}")).collect();
    let names = format!("Content-Type: text/plain{names}\n\n");
    for (text, fault) in [
        (wrapped.as_str(), "an encoded multipart or message"),
        (&names, MANY_NAMES),
        (deep.as_str(), "more than 100 levels of parts"),
        (&many, "more than 1,000 parts"),
        (&hollow, "more than 1,000 parts"),
        (&padded, "a part with a very long header"),
        (&long, "a part with a very long header"),
        ("Content-Type: multipart/mixed\n\n--a\n", "a multipart without a usable boundary"),
        ("Content-Type: text/plain\nContent-Type: text/html\n\n", "a part with two types"),
        (
            "Content-Type: message/rfc822\nContent-Transfer-Encoding: base64\n\n",
            "an encoded multipart or message",
        ),
    ] {
        let parts = parts(text, 1_000);
        assert_eq!(parts.fault, Some(fault), "{parts:?}");
        assert!(parts.list.len() <= PARTS_MAX);
    }
}

proptest::proptest! {
    #[test]
    fn anything_can_arrive(text in "(--a|--|a|\n|\r\n|Content-Type: |multipart/x; boundary=a|message/rfc822|;|=){0,60}") {
        let header = b"Content-Type: multipart/mixed; boundary=a\r\n";
        let mut whole = MimeScan::new(header);
        whole.add(text.as_bytes());
        let mut split = MimeScan::new(header);
        text.as_bytes().chunks(3).for_each(|chunk| split.add(chunk));
        proptest::prop_assert_eq!(whole.finish(), split.finish());
    }
}

#[test]
fn folds_and_comments_hide_no_file() {
    let file = "Content-Type: a/b; name=a.exe\n\n";
    let enclosed = global(PROGRAM).replace("base64", "\n base64 (as usual)");
    for (parameters, body) in [
        (";\n boundary=\n \"b\"", format!("--b\n{file}")),
        ("; boundary\n =b", format!("--b\n{file}")),
        ("\n boundary=b", format!("--b\n{file}")),
        ("; boundary=\"b\n c\"", format!("--b c\n{file}")),
        ("; boundary=b\n c=d", format!("--b\n{file}")),
        ("; boundary=\"\n b\"", format!("-- b\n{file}")),
        ("; boundary=\"\n b\"", format!("--b\n{file}")),
        ("; boundary=b", format!("--b\nContent-Type: message/\n rfc822\n\n{file}")),
        ("; boundary=b", format!("--b\n{enclosed}")),
        ("; boundary=b", "--b\nContent-Type: a/b; name=\n \n a.exe\n\n".to_owned()),
        ("; boundary=b", format!("--b\nX: y\n \n{file}")),
        ("; boundary=b", "--b\nX: y\n \nbegin 644 a.exe\n".to_owned()),
    ] {
        let text = format!("Content-Type: multipart/mixed{parameters}\n\n{body}");
        for chunk in [1, 1_000] {
            let parts = parts(&text, chunk);
            assert!(summary(&parts).ends_with(" a.exe"), "{text}: {parts:?}");
            assert_eq!(parts.fault, None, "{text}");
        }
    }
}

#[test]
fn malformed_boundary_is_also_read_as_python_reads_it() {
    for (written, used) in
        [("b (c)", "b (c)"), ("b (c)", "b"), ("\"<b>\"", "b"), ("\"<b>\"", "<b>")]
    {
        let text = format!(
            "Content-Type: multipart/mixed; boundary={written}\n\n--{used}\nContent-Type: a/b; name=a.exe\n\n"
        );
        assert_eq!(summary(&parts(&text, 1_000)), "a/b a.exe", "{text}");
    }
}

#[test]
fn boundary_outside_ascii_hides_no_file() {
    let boundaries: [&[u8]; 4] = [b"b\xc2\xa0", b"b\x0b", b"b\xe9", b"\xc3\xa9\xff"];
    for boundary in boundaries {
        let header = [b"Content-Type: multipart/mixed; boundary=\"", boundary, b"\"\n"].concat();
        let mut scan = MimeScan::new(&header);
        scan.add(&[b"--", boundary, b"\nContent-Type: a/b; name=a.exe\n\n"].concat());
        let parts = scan.finish();
        assert_eq!(summary(&parts), "a/b a.exe", "{boundary:?}");
        assert_eq!(parts.fault, None, "{boundary:?}");
    }
}

#[test]
fn repeated_boundary_that_is_no_utf8_hides_no_file() {
    let mut scan = MimeScan::new(b"Content-Type: multipart/mixed; boundary=a; boundary=b\xe9\n");
    scan.add(b"--b\xe9\nContent-Type: a/b; name=a.exe\n\n");
    assert_eq!(summary(&scan.finish()), "a/b a.exe");
}

#[test]
fn second_type_hides_no_file() {
    let file = "Content-Type: a/b; name=a.exe\n\n";
    for (first, body) in [("multipart/mixed; boundary=b", "--b\n"), ("message/rfc822", "")] {
        let others = if body.is_empty() {
            &["text/plain"][..]
        } else {
            &["text/plain", "multipart/mixed; boundary=c"]
        };
        for other in others {
            for [one, two] in [[first, other], [other, first]] {
                let text = format!("Content-Type: {one}\nContent-Type: {two}\n\n{body}{file}");
                assert!(summary(&parts(&text, 1_000)).contains("a/b a.exe"), "{text}");
            }
        }
    }
}

#[test]
fn repeated_boundary_hides_no_file() {
    let read = |parameters: &str, used: &str| {
        let file = "Content-Type: a/b; name=a.exe\n\n";
        parts(&format!("Content-Type: multipart/mixed; {parameters}\n\n--{used}\n{file}"), 1_000)
    };
    for (parameters, used) in [
        ("boundary=a; boundary=b", "a"),
        ("boundary=a; boundary=b", "b"),
        ("boundary*0=a; boundary*1=b; boundary*1=c", "ab"),
        ("boundary*0=a; boundary*1=b; boundary*1=c", "ac"),
    ] {
        let parts = read(parameters, used);
        assert_eq!((&*summary(&parts), parts.fault), ("a/b a.exe", None), "{parameters}: {used}");
    }
    let many = String::from_iter((0..100).map(|number| format!("boundary=b{number}; ")));
    let parts = read(&many, "b0");
    assert_eq!(summary(&parts), "a/b a.exe");
    assert_eq!(parts.fault, Some("a multipart without a usable boundary"));
}

#[test]
fn one_reading_of_a_boundary_does_not_close_the_other() {
    for (closed, open) in [("b c", "b"), ("b", "b c")] {
        let text = format!(
            "Content-Type: multipart/mixed; boundary=b\n c\n\n\
             --{closed}--\n--{open}\nContent-Type: a/b; name=a.exe\n\n"
        );
        let parts = parts(&text, 1_000);
        assert_eq!(summary(&parts), "a/b a.exe");
        assert_eq!(parts.fault, Some("a multipart with two boundaries"));
    }
}
