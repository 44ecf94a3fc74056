//! Checks reports as their recipients parse them.

use mail_parser::MessageParser;
use proptest::prelude::*;

use super::*;

fn report<'a>(
    envelope: &'a Envelope,
    recipients: &'a [Reported],
    returned: &'a Returned,
) -> Report<'a> {
    let id = |counter| MessageId { second: 1_795_464_000, counter, node: 1 };
    Report {
        kind: Kind::Failed,
        id: id(2),
        to: &envelope.sender,
        reporter: "ppsw-1.example",
        domain: "ppsw.example",
        wording: None,
        reply_to: Some("postmaster@ppsw.example"),
        about: id(1),
        envelope,
        recipients,
        returned,
        now: UnixMs(1_795_464_000_000),
    }
}

fn envelope() -> Envelope {
    Envelope {
        sender: "sender@example.org".into(),
        envelope_id: "QQ314159".into(),
        received: UnixMs(1_795_000_000_000),
        ..Envelope::default()
    }
}

fn reported() -> Reported {
    Reported {
        recipient: "list@ours.example".into(),
        original: "rfc822;list@ours.example".into(),
        forwarding: Forwarding::No,
        text: "SMTP error from remote mail server after RCPT: 550 5.1.1 no such user".into(),
        status: Status::UNKNOWN_USER,
        remote: Some("mx.theirs.example".into()),
        reply: Some("550 5.1.1 no such user".into()),
        output: String::new(),
    }
}

#[test]
fn bounce_is_a_valid_delivery_report() {
    let (envelope, recipients) = (envelope(), [reported()]);
    let bytes = b"Subject: hello\r\n\r\nbody\r\n".to_vec();
    let returned = Returned::Message(bytes);
    let (made, bytes) = report(&envelope, &recipients, &returned).to_message();
    assert_eq!(
        (made.sender.as_str(), made.recipients[0].address.as_str()),
        ("", "sender@example.org")
    );
    let message = MessageParser::default().parse(&bytes[..]).unwrap();
    let kind = message.content_type().unwrap();
    assert_eq!((kind.ctype(), kind.subtype()), ("multipart", Some("report")));
    assert_eq!(kind.attribute("report-type"), Some("delivery-status"));
    assert_eq!(
        message.headers().get("Auto-Submitted").unwrap().raw_value().trim_ascii(),
        b"auto-replied"
    );
    assert_eq!(message.root_part().children().count(), 3);
    assert!(message.body_text(0).unwrap().contains("list@ours.example"));
    let status = String::from_utf8_lossy(&message.part(2).unwrap().decoded()).into_owned();
    for field in [
        "Original-Envelope-Id: QQ314159",
        "Reporting-MTA: dns; ppsw-1.example",
        "Original-Recipient: rfc822; list@ours.example",
        "Final-Recipient: rfc822; list@ours.example",
        "Action: failed",
        "Status: 5.1.1",
        "Remote-MTA: dns; mx.theirs.example",
        "Diagnostic-Code: smtp; 550 ",
    ] {
        assert!(status.contains(field), "{field} in {status}");
    }
    assert_eq!(message.attachments().nth(1).unwrap().nested().unwrap().subject(), Some("hello"));
}

#[test]
fn warning_says_how_long_we_retry() {
    let (envelope, recipients) = (envelope(), [reported()]);
    let returned = Returned::Header(b"Subject: a\r\n".to_vec());
    let kind = Kind::Delayed { until: UnixMs(1_796_000_000_000) };
    let report = Report { kind, ..report(&envelope, &recipients, &returned) };
    let text = String::from_utf8(report.to_message().1.to_vec()).unwrap();
    assert!(text.contains("Action: delayed\r\nStatus: 4.1.1"));
    assert!(text.contains("Will-Retry-Until: "));
    assert!(text.contains("Content-Type: text/rfc822-headers"));

    let wording = Wording { subject: None, text: "Verspätet.\nBis {until}.".to_owned() };
    let (envelope, content) = Report { wording: Some(&wording), ..report }.to_message();
    let text = String::from_utf8(content.to_vec()).unwrap();
    assert!(text.contains("\r\nVerspätet.\r\nBis Mon, 30 Nov 2026"), "{text}");
    assert!(
        envelope.eight_bit && text.contains("Action: delayed") && !text.contains("keep trying")
    );
}

#[test]
fn non_ascii_messages_use_global_types() {
    let far = "gr\u{e5}@exempel.example";
    let recipients = [Reported { recipient: far.into(), ..reported() }];
    for (sender, smtputf8) in [("sender@example.org", false), ("s\u{e4}nder@example.org", true)] {
        let envelope = Envelope { sender: sender.into(), smtputf8: true, ..envelope() };
        for (headers_only, part) in [(false, "global"), (true, "global-headers")] {
            let bytes = "Subject: \u{e5}\r\n\r\n".as_bytes().to_vec();
            let returned =
                if headers_only { Returned::Header(bytes) } else { Returned::Message(bytes) };
            let (made, bytes) = report(&envelope, &recipients, &returned).to_message();
            assert_eq!(made.smtputf8, smtputf8);
            let text = String::from_utf8(bytes.to_vec()).unwrap();
            let (header, body) = text.split_once("\r\n\r\n").unwrap();
            assert_eq!(header.is_ascii(), !smtputf8, "{header}");
            assert!(body.contains("Content-Type: message/global-delivery-status\r\n"), "{body}");
            assert!(body.contains(&format!("Content-Type: message/{part}\r\n")), "{body}");
            assert!(body.contains(&format!("Final-Recipient: utf-8; {far}\r\n")), "{body}");
        }
    }
}

/// Returns the subtype and the text of the part for programs.
fn status(envelope: &Envelope, recipient: Reported) -> (String, String) {
    let recipients = [recipient];
    let bytes = report(envelope, &recipients, &Returned::Nothing).to_message().1;
    let message = MessageParser::default().parse(&bytes[..]).unwrap();
    let kind = message.part(2).unwrap().content_type().unwrap().subtype().unwrap().to_owned();
    (kind, String::from_utf8(message.part(2).unwrap().decoded().into_owned()).unwrap())
}

#[test]
fn xtext_from_the_sender_is_decoded() {
    for (envelope_id, original, expected) in [
        ("a+2Bb", "rfc822;joe+2Btag@example.org", ["Id: a+b", "rfc822; joe+tag@example.org"]),
        // Encoded line breaks cannot inject a field, and invalid xtext is kept.
        (
            "x+0D+0AAction:+20delivered",
            "rfc822;a+0D+0A+0D+0Ab+zz@example.org",
            ["Id: x  Action: delivered", "rfc822; a    b+zz@example.org"],
        ),
        ("+", "x400;+2FC+3DGB+C3+A5", ["Id: +", "x400; /C=GB\u{e5}"]),
        (r"\x{41}", r"rfc822;\x{41}@b", [r"Id: \x{41}", r"rfc822; \x{41}@b"]),
        ("a", r"utf-8;gr\x{E5}+\x{2B}\x{1F600}@b", ["Id: a", "utf-8; gr\u{e5}++\u{1f600}@b"]),
        ("a", r"UTF-8;\x{D}\x{A}A:\x{D800}\x{", ["Id: a", r"UTF-8;   A:\x{D800}\x{"]),
    ] {
        let envelope = Envelope { envelope_id: envelope_id.into(), ..envelope() };
        let (_, text) = status(&envelope, Reported { original: original.into(), ..reported() });
        for field in expected {
            assert!(text.contains(&format!("{field}\r\n")), "{field:?} in {text}");
        }
        assert_eq!(text.matches("\r\nAction: ").count(), 1, "{text}");
    }
}

#[test]
fn only_non_ascii_addresses_need_a_global_report() {
    let text = "550 5.1.1 inconnu \u{e0} cette adresse";
    let envelope = Envelope { smtputf8: true, ..envelope() };
    let (kind, text) = status(&envelope, Reported { reply: Some(text.into()), ..reported() });
    assert_eq!(kind, "delivery-status");
    assert!(text.is_ascii() && text.contains(r"550 5.1.1 inconnu \x{E0} cette"), "{text}");
    let (kind, _) = status(&envelope, Reported { recipient: "gr\u{e5}@b".into(), ..reported() });
    assert_eq!(kind, "global-delivery-status");
    let original = r"utf-8;gr\x{E5}@b".to_owned();
    assert_eq!(status(&envelope, Reported { original, ..reported() }).0, "global-delivery-status");
    // SMTPUTF8 alone is no reason for a global type: some clients request it for every message.
    for (header, part) in [("Subject: a", "message/rfc822"), ("Subject: \u{e5}", "message/global")]
    {
        let bytes = format!("{header}\r\n\r\n\u{e5}\r\n").into_bytes();
        let returned = Returned::Message(bytes);
        let bytes = report(&envelope, &[reported()], &returned).to_message().1;
        let text = String::from_utf8(bytes.to_vec()).unwrap();
        assert!(text.contains(&format!("Content-Type: {part}\r\n")), "{text}");
    }
}

#[test]
fn programs_and_lists_are_not_warned() {
    assert!(wants_warning(b"Subject: x\r\n\r\nList-Id: in the body\r\n"));
    assert!(!wants_warning(b"Precedence: bulk\r\n\r\n"));
    assert!(!wants_warning(b"Auto-Submitted: auto-generated\r\n\r\n"));
    assert!(wants_warning(b"Auto-Submitted: no\r\n\r\n"));
}

#[test]
fn whole_message_or_whole_header_is_returned() {
    let header = "A: b\r\n c\r\nD: e\r\n";
    let message = format!("{header}\r\nbody\r\n");
    let of = |text: &str, is_whole, limit| {
        Returned::of(text.as_bytes(), is_whole, Extent::Message, limit)
    };
    let only_header = Returned::Header(header.into());
    assert_eq!(of(&message, true, message.len()), Returned::Message(message.clone().into()));
    assert_eq!(of(&message, true, message.len() - 1), only_header);
    assert_eq!(of(&message, true, 0), only_header);
    assert_eq!(of(&message, false, 1_000), only_header);
    assert_eq!(of(&format!("{message}\0"), true, 1_000), only_header);
    assert_eq!(of(header, false, 1_000), Returned::Nothing, "more fields may follow");
    assert_eq!(of(&format!("{}\r\n", header.repeat(20_000)), true, 1_000), Returned::Nothing);
}

#[test]
fn any_header_comes_back_unchanged_in_valid_mime() {
    let envelope = envelope();
    let boundary = format!("report-{}", report(&envelope, &[], &Returned::Nothing).id);
    for header in [
        format!("A: {}\r\n", "x".repeat(2_000)),
        "A: \0\r\n".to_owned(),
        format!("--{boundary}--: a\r\n"),
    ] {
        let returned = Returned::Header(header.clone().into());
        let bytes = report(&envelope, &[reported()], &returned).to_message().1;
        assert!(returned::needs_no_encoding(&bytes));
        let message = MessageParser::default().parse(&bytes[..]).unwrap();
        assert_eq!(message.part(3).unwrap().decoded(), header.as_bytes());
    }
}

#[test]
fn addresses_behind_an_alias_are_concealed() {
    for (private, said, expected) in [
        (
            "Gone@theirs.example",
            "550 <gone@THEIRS.example>: unknown",
            "550 <list@ours.example>: unknown",
        ),
        (
            "gone+x@theirs.example",
            "552 /home/gone/mail is full.",
            "552 /home/[hidden]/mail is full.",
        ),
        (
            "gone@theirs.example",
            "see https://a.example/?u=gone%40b",
            "see https://a.example/?u=[hidden]",
        ),
        ("gone@theirs.example", "550 further@b.example is gone.", "550 [hidden] is [hidden]."),
        (
            "gone@home.example",
            "mx.theirs.example: no MX for home.example.",
            "[hidden]: no MX for [hidden].",
        ),
        (
            "\"j doe\"@ours.example",
            "550 \"j doe\" at ours.example?",
            "550 \"[hidden] [hidden]\" at ours.example?",
        ),
        ("o'neil@x.example", "550 <o'neil@x.example>", "550 <list@ours.example>"),
        ("gone@x.example", "'gone' or gone_x_example", "[hidden] or [hidden]"),
        ("a@x.example", "192.0.2.1:25: no, [2001:db8::1] 5.1.1", "[hidden]: no, [[hidden]] 5.1.1"),
        ("mail@x.example", "No mail account: a.example/mail/", "No mail account: a.example/mail/"),
        ("550@ours.example", "550 5.1.1 no", "550 5.1.1 no"),
    ] {
        let text = said.to_owned();
        let open = Reported { reply: Some(text.clone()), output: text.clone(), text, ..reported() };
        let Reported { text, reply, output, remote, .. } = open.concealing([private]);
        assert_eq!([text, reply.unwrap(), output], [expected; 3]);
        assert_eq!(remote, None);
    }
}

#[test]
fn original_recipient_survives_its_encoding() {
    for (address, encoded) in [
        ("\"a+b= \\c\"@d", "rfc822;\"a+2Bb+3D+20\\c\"@d"),
        ("gr\u{e5}+x@d", r"utf-8;gr\x{E5}\x{2B}x@d"),
    ] {
        let original = xtext::orcpt(address);
        assert_eq!(original, encoded);
        assert_eq!(Reported { original, ..reported() }.original_recipient().unwrap().1, address);
    }
    assert_eq!(xtext::orcpt(&"\u{e5}".repeat(100)), "");
}

proptest! {
    /// Whatever texts servers and senders provide, the report has a bounded size and exactly three
    /// parts.
    #[test]
    #[ignore = "slow"]
    fn reports_are_bounded_and_well_formed(
        text in "\\PC{0,200}|(.|\r|\n){0,100}|x{1024}",
        count in 1_usize..400,
        original in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let envelope = envelope();
        let one = Reported { reply: Some(text.clone()), text, ..reported() };
        let recipients = vec![one; count];
        let body = original.iter().copied().cycle().take(RETURNED_MESSAGE_BYTES_MAX - 20);
        let bytes: Vec<u8> = b"Subject: a\r\n\r\n".iter().copied().chain(body).collect();
        let returned = Returned::of(&bytes, true, Extent::Message, RETURNED_MESSAGE_BYTES_MAX);
        let parts = divide(&recipients);
        prop_assert_eq!(parts.iter().map(|p| p.len()).sum::<usize>(), count);
        for part in parts {
            let bytes = report(&envelope, part, &returned).to_message().1;
            prop_assert!(bytes.len() <= 64 * 1024, "{}", bytes.len());
            let message = MessageParser::default().parse(&bytes[..]).unwrap();
            prop_assert_eq!(message.root_part().children().count(), 3);
            prop_assert!(returned::needs_no_encoding(&bytes));
        }
    }
}
