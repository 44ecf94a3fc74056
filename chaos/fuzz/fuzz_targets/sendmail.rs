//! The input of `sendmail`: arguments, aliases, a message, or an SMTP dialogue.
#![no_main]

use std::io;

use ppsw_base::UnixMs;
use ppsw_fuzz::{MESSAGE, generate, with_stack};
use ppsw_mail::message::{HeaderScan, field_values};

// The rest of `ppswd` would double the time of the build.
#[path = "../../../node/programs/sendmail/src/aliases.rs"]
mod aliases;
#[path = "../../../node/programs/sendmail/src/compose.rs"]
mod compose;
#[allow(dead_code, reason = "only the type is needed")]
#[path = "../../../node/mail-path/client/src/diagnostic.rs"]
mod diagnostic;
#[path = "../../../node/programs/sendmail/src/dialogue.rs"]
mod dialogue;
#[path = "../../../node/programs/sendmail/src/options.rs"]
mod options;
#[path = "../../../node/programs/sendmail/src/report.rs"]
mod report;

// This puts `diagnostic` where `report` expects it.
extern crate self as ppsw_client;

const AUTHOR: compose::Author<'static> = compose::Author {
    sender: "root@x.example",
    name: "Root",
    domain: "x.example",
    is_relaying: false,
    now: UnixMs(0),
};

const ENVELOPE: &[u8] = b"EHLO h\r\nMAIL FROM:<a@x.example>\r\nRCPT TO:<b@x.example>\r\nDATA\r\n";

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let text = generate(data, MESSAGE);
    // Without optimization, reading the time zone needs a third of this.
    with_stack(1 << 20, || {
        let arguments: Vec<_> =
            String::from_utf8_lossy(data).split(' ').map(str::to_owned).collect();
        let _ = options::Options::parse("sendmail", arguments);
        let _ = aliases::Aliases::parse(&String::from_utf8_lossy(data), &|path| Ok(path.into()));
        if let Ok(Some(text)) = compose::read_message(&text[..], false, 1 << 20) {
            send(&text);
        }
        let input = [ENVELOPE, &text, b"\r\n.\r\n"].concat();
        let accept = |dialogue::SubmittedMessage { sender, recipients, content }| {
            send(&content);
            format!("250 {sender} {}", recipients.len())
        };
        let _ = dialogue::serve(&input[..], io::sink(), "x.example", 4 << 10, accept);
    });
});

fn send(text: &[u8]) {
    let recipients = compose::named_recipients(compose::header_of(text));
    let content = AUTHOR.compose(text);
    let end = HeaderScan::default().end(&content).expect("the header has an end");
    let header = &content[..end.fields];
    assert!(field_values(header, "Bcc").next().is_none(), "hidden recipients are visible");
    let sender = AUTHOR.sender.to_owned();
    let message = compose::Message { sender, recipients, content, ..Default::default() };
    let refused = [report::Refusal { address: "b@x.example".into(), why: "550 no".into() }];
    let _ = report::compose_bounce(&message, &refused, AUTHOR.domain, UnixMs(0), UnixMs(0));
}
