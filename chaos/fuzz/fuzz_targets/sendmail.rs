//! The input of `sendmail`: arguments, a message, or an SMTP dialogue.
#![no_main]

use std::io;

use ppsw_fuzz::{MESSAGE, generate, with_stack};
use ppsw_mail::message::{HeaderScan, field_values};
use ppsw_spool::env::UnixMs;

// The rest of `ppswd` would double the time of the build.
#[path = "../../../node/src/tools/sendmail/compose.rs"]
mod compose;
#[path = "../../../node/src/tools/sendmail/dialogue.rs"]
mod dialogue;
#[path = "../../../node/src/tools/sendmail/options.rs"]
mod options;

const AUTHOR: compose::Author<'static> =
    compose::Author { sender: "root", name: Some("Root"), domain: "x.example", now: UnixMs(0) };

const ENVELOPE: &[u8] = b"EHLO h\r\nMAIL FROM:<a@x.example>\r\nRCPT TO:<b@x.example>\r\nDATA\r\n";

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let text = generate(data, MESSAGE);
    // Without optimization, reading the time zone needs a third of this.
    with_stack(1 << 20, || {
        let arguments: Vec<_> =
            String::from_utf8_lossy(data).split(' ').map(str::to_owned).collect();
        let _ = options::Options::parse("sendmail", arguments);
        send(compose::before_dot(&text), &[]);
        let input = [ENVELOPE, &text, b"\r\n.\r\n"].concat();
        let accept = |dialogue::Dictated { sender, recipients, content }| {
            send(&content, &recipients);
            format!("250 {sender}")
        };
        let _ = dialogue::speak(&input[..], io::sink(), "x.example", 4 << 10, accept);
    });
});

fn send(text: &[u8], recipients: &[String]) {
    let message = AUTHOR.compose(text, recipients, true);
    let end = HeaderScan::default().end(&message.content).expect("the header has an end");
    let header = &message.content[..end.fields];
    assert!(field_values(header, "Bcc").next().is_none(), "hidden recipients are visible");
    let _ = compose::report(&message, &[("b@x.example".to_owned(), "550 no".to_owned())], &AUTHOR);
}
