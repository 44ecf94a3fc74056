use mail_parser::{Message, MessageParser};
use proptest::prelude::*;

use super::*;

/// Ordinary text, mixed with everything that has a meaning in a header.
const TEXT: &str = "([a-z]{1,12}| |[ -~]|\\PC|\r\n|\r|\n|\t|\0|\r\nBcc: x@y|=\\?utf-8\\?Q\\?a=0A\\?=){0,40}\
                    |[ -~]{0,200}|[a-z ]{0,200}|x{1200}|a {1200}b|\"{600}";

fn parsed(content: &[u8]) -> Message<'_> {
    MessageParser::default().parse(content).unwrap()
}

fn names<'a>(message: &'a Message<'_>) -> Vec<&'a str> {
    message.headers().iter().map(|field| field.raw_name()).collect()
}

fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().collect()
}

fn own<'a>(name: &'a str, subject: &'a str) -> OwnMessage<'a> {
    OwnMessage {
        id: MessageId { second: 1, counter: 2, node: 3 },
        now: UnixMs(1_795_464_000_000),
        host_name: "h.example",
        from: (name, "a@x.example"),
        to: "b@y.example",
        reply_to: None,
        subject,
    }
}

#[test]
fn names_are_quoted_or_encoded_only_if_necessary() {
    for (name, expected) in [
        ("", "From: <a@x>\r\n"),
        ("Anna Smith", "From: Anna Smith <a@x>\r\n"),
        ("Smith, \"A\"", "From: \"Smith, \\\"A\\\"\" <a@x>\r\n"),
        ("A\r\nBcc: b", "From: \"A  Bcc: b\" <a@x>\r\n"),
        ("Jörg", "From: =?utf-8?B?SsO2cmc=?=\r\n <a@x>\r\n"),
    ] {
        assert_eq!(HeaderBuilder::default().mailbox("From", name, "a@x").finish(), expected);
    }
}

#[test]
fn encoded_lines_have_at_most_76_characters() {
    let field = HeaderBuilder::default().text("Subject", &"ü".repeat(60)).finish();
    assert!(field.lines().all(|line| line.len() <= 76), "{field}");
}

#[test]
fn one_space_separates_the_tag_from_the_subject() {
    for tag in ["[Thé]", "[tea]"] {
        for (old, text) in [("=?utf-8?Q?R=C3=A9union?=", "Réunion"), ("Meeting", "Meeting")] {
            let content = [&tagged_subject(tag, old.as_bytes())[..], b"\r\n"].concat();
            assert_eq!(parsed(&content).subject().unwrap(), format!("{tag} {text}"));
        }
    }
}

#[test]
fn copied_values_keep_their_bytes() {
    assert_eq!(
        tagged_subject("[x]", b"\xf0\xd2\r\n\t\xc9"),
        b"Subject: [x] \xf0\xd2\r\n\t\xc9\r\n"
    );
    assert_eq!(copied_field("Reply-To", b"J\xf6rg <j@x>"), b"Reply-To: J\xf6rg <j@x>\r\n");
}

#[test]
fn envelope_describes_the_content() {
    let (envelope, content) = own("A", "x").with_text("é\r\n");
    assert!(envelope.sender.is_empty() && envelope.eight_bit && !envelope.smtputf8);
    assert_eq!(envelope.provenance, Some(Provenance::notice("a@x.example".to_owned())));
    let id = parsed(&content).message_id().map(|id| format!("<{id}>"));
    assert_eq!(id, Some(envelope.message_id_field));
    assert!(OwnMessage { to: "é@y.example", ..own("A", "x") }.envelope(b"").smtputf8);
}

proptest! {
    #[test]
    fn parser_reads_back_the_name_and_the_subject(name in TEXT, subject in TEXT) {
        let (_, content) = own(&name, &subject).with_text("body\r\n");
        let message = parsed(&content);
        prop_assert_eq!(names(&message).len(), 9);
        prop_assert_eq!(message.body_text(0).unwrap(), "body\r\n");
        let (name, subject) = (plain(&name), plain(&subject));
        prop_assert_eq!(words(message.subject().unwrap_or_default()), words(&subject));
        let from: Vec<_> = message.from().unwrap().mailboxes().collect();
        prop_assert_eq!(from.len(), 1);
        prop_assert_eq!(from[0].address(), Some("a@x.example"));
        prop_assert_eq!(words(from[0].name().unwrap_or_default()), words(&name));
        prop_assert!(content.is_ascii());
        for line in str::from_utf8(&content).unwrap().split("\r\n") {
            prop_assert!(line.len() <= 998 && !line.contains(char::is_control), "{line:?}");
            prop_assert!(line.is_empty() || !line.trim().is_empty());
        }
    }

    #[test]
    fn no_value_starts_a_field(one in TEXT, other in TEXT) {
        let mut header = HeaderBuilder::default();
        header.field("X-A", &one).items("X-B", &[&one, &other]).mailbox("X-C", "", &other);
        let content = [
            header.finish().into_bytes(),
            copied_field("X-D", one.as_bytes()),
            tagged_subject(&one, other.as_bytes()),
            b"X-E: end\r\n\r\nbody".to_vec(),
        ]
        .concat();
        let message = parsed(&content);
        prop_assert_eq!(names(&message), ["X-A", "X-B", "X-C", "X-D", "Subject", "X-E"]);
    }
}
