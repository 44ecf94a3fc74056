use super::*;

fn parse(line: &[u8]) -> Result<Command<'_>, CommandError> {
    super::parse(line, false)
}

fn code(line: &[u8]) -> u16 {
    parse(line).map_or_else(|e| e.reply().code(), |_| 0)
}

#[test]
fn commands_are_case_insensitive() {
    assert_eq!(parse(b"noop whatever"), Ok(Command::Noop));
    assert_eq!(parse(b"Quit "), Ok(Command::Quit));
    assert_eq!(parse(b"EHLO [127.0.0.1]"), Ok(Command::Ehlo("[127.0.0.1]")));
    assert_eq!(parse(b"helo bad..name_"), Ok(Command::Helo("bad..name_")));
    assert_eq!(parse(b"BDAT 86 last"), Ok(Command::Bdat { size: 86, last: true }));
    assert_eq!(
        parse(b"BDAT 99999999999999999999"),
        Ok(Command::Bdat { size: u64::MAX, last: false })
    );
    assert_eq!(
        parse(b"AUTH plain AGEAYg=="),
        Ok(Command::Auth { mechanism: "plain", initial: Some("AGEAYg==") })
    );
}

#[test]
fn parameters_of_mail_and_rcpt_are_parsed() {
    let line = b"MAIL FROM: <a@b.org> SIZE=100 body=8bitmime SMTPUTF8 REQUIRETLS AUTH=<> RET=HDRS ENVID=x+2by";
    let Ok(Command::Mail { sender, parameters }) = parse(line) else { panic!() };
    assert_eq!(sender, Path::Mailbox("a@b.org".into()));
    assert_eq!(
        parameters,
        MailParameters {
            was_bare: false,
            size: Some(100),
            eight_bit: Some(true),
            smtputf8: true,
            requires_tls: true,
            prdr: false,
            auth: Some("<>".into()),
            return_headers_only: Some(true),
            envelope_id: Some("x+2By".into()),
        }
    );
    let line = b"RCPT TO:<Postmaster> NOTIFY=success,FAILURE ORCPT=rfc822;a+2Bb@c.org";
    let Ok(Command::Rcpt { recipient, parameters }) = parse(line) else { panic!() };
    assert_eq!(recipient, Path::Postmaster);
    assert!(parameters.was_bare);
    assert_eq!(parameters.notify.as_deref(), Some("SUCCESS,FAILURE"));
    assert_eq!(parameters.original.as_deref(), Some("rfc822;a+2Bb@c.org"));
}

#[test]
fn each_error_has_its_reply_code() {
    for (line, expected) in [
        (b"".as_slice(), 500),
        (b"FOO", 500),
        (b"NOOP\0", 500),
        (b"NOOP \xff", 500),
        (b"GET / HTTP/1.1", 500),
        (b"EXPN staff", 502),
        (b"DATA now", 501),
        (b"EHLO", 501),
        (b"EHLO a(b", 501),
        (b"EHLO a b", 501),
        (b"MAIL", 501),
        (b"MAIL FROM", 501),
        (b"MAIL FROM:a@b", 501),
        (b"MAIL FROM:<postmaster>", 501),
        (b"MAIL FROM:<a@b>SIZE=1", 501),
        (b"MAIL FROM:<a@b> SIZE=x", 501),
        (b"MAIL FROM:<a@b> SIZE=1 SIZE=2", 501),
        (b"MAIL FROM:<a@b> BODY=BINARYMIME", 501),
        (b"MAIL FROM:<a@b> XFOO=1", 555),
        (b"RCPT TO:<>", 501),
        (b"RCPT TO:<fred>", 501),
        (b"RCPT TO:<a@b> NOTIFY=NEVER,DELAY", 501),
        (b"RCPT TO:<a@b> SIZE=1", 555),
        (b"VRFY", 501),
        (b"BDAT", 501),
        (b"BDAT -1", 501),
        (b"BDAT 1 MORE", 501),
        (b"AUTH", 501),
    ] {
        assert_eq!(code(line), expected, "{}", String::from_utf8_lossy(line));
    }
    assert!(parse(b"POST / HTTP/1.1").unwrap_err().reply().closes());
}

#[test]
fn final_dots_and_spaces_in_names_need_tolerance() {
    for (sloppy, proper) in [
        ("EHLO my pc", "EHLO my"),
        ("MAIL FROM:<a@x.example.> SIZE=1", "MAIL FROM:<a@x.example> SIZE=1"),
        ("RCPT TO:<a@x.example.>", "RCPT TO:<a@x.example>"),
        ("RCPT TO:a@x.example.", "RCPT TO:<a@x.example>"),
        ("RCPT TO:Anna <a@x.example.>", "RCPT TO:<a@x.example>"),
    ] {
        assert_eq!(super::parse(sloppy.as_bytes(), true), parse(proper.as_bytes()), "{sloppy}");
        assert_eq!(code(sloppy.as_bytes()), 501, "{sloppy}");
    }
    for bad in ["RCPT TO:<a@x.example..>", "RCPT TO:<a@.>", "EHLO a(b c"] {
        assert!(super::parse(bad.as_bytes(), true).is_err(), "{bad}");
    }
}

#[test]
fn metric_labels_are_a_closed_set() {
    assert_eq!(verb(b"mail FROM:<>"), "MAIL");
    assert_eq!(verb(b"XYZZY"), "other");
    assert_eq!(verb(b""), "other");
}

proptest::proptest! {
    #[test]
    fn arbitrary_lines_do_not_panic(line in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..80)) {
        let _ = parse(&line);
    }

    #[test]
    fn arbitrary_paths_do_not_panic(text in "[MRmr](AIL|CPT) (FROM|TO):<?[a-z@\\[\\].,:\"\\\\é]{0,40}>?[ A-Z=0-9]{0,10}") {
        let _ = parse(text.as_bytes());
        let _ = super::parse(text.as_bytes(), true);
    }
}

#[test]
fn parameter_that_only_informs_is_repaired_or_ignored() {
    for (given, kept) in [
        ("ENVID=a+zz=+2b".to_owned(), Some("a+2Bzz+3D+2B")),
        ("ENVID=a ENVID=b".to_owned(), Some("a")),
        ("ENVID".to_owned(), None),
        (format!("ENVID={}", "a".repeat(200)), None),
    ] {
        let parameters = parse_mail_parameters(&given, false).unwrap();
        assert_eq!(parameters.envelope_id.as_deref(), kept, "{given}");
    }
    for (given, kept) in [("ORCPT=rfc822;a=b@c", Some("rfc822;a+3Db@c")), ("ORCPT=a@c", None)] {
        assert_eq!(parse_rcpt_parameters(given, false).unwrap().original.as_deref(), kept);
    }
}
