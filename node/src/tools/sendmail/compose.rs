//! Makes a complete message from what a program writes.

use ppsw_mail::message::{
    Header, HeaderBuilder, Mailbox, Submitter, field_values, fix_up, header_and_body, mailboxes,
    rfc5322_date,
};
use ppsw_spool::{env::UnixMs, queue::MessageId};

/// A message with its envelope.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Message {
    /// Return path, empty for a report.
    pub(super) sender: String,
    pub(super) recipients: Vec<String>,
    /// With CRLF as line ends.
    pub(super) content: Vec<u8>,
}

/// The user who sends.
pub(super) struct Author<'a> {
    pub(super) sender: &'a str,
    /// Full name, for a message without `From`.
    pub(super) name: Option<&'a str>,
    /// Added to addresses without a domain.
    pub(super) domain: &'a str,
    pub(super) now: UnixMs,
}

impl Author<'_> {
    pub(super) fn complete(&self, address: &str) -> String {
        let address = address.trim().trim_matches(['<', '>']);
        if address.is_empty() || address.contains('@') {
            address.to_owned()
        } else {
            format!("{address}@{}", self.domain)
        }
    }

    /// Completes a message. `reads_recipients`: its header names recipients, too.
    pub(super) fn compose(
        &self,
        text: &[u8],
        recipients: &[String],
        reads_recipients: bool,
    ) -> Message {
        let text = with_crlf(text);
        let (head, body) = header_and_body(&text);
        let mut all: Vec<String> = recipients.iter().map(|to| self.complete(to)).collect();
        if reads_recipients {
            all.extend(named(head).iter().map(|to| self.complete(to)));
        }
        all.retain(|address| !address.is_empty());
        let mut seen = std::collections::BTreeSet::new();
        all.retain(|address| seen.insert(address.to_lowercase()));

        let mut header = Header::new(head.to_vec());
        header.remove("Bcc", |_| true);
        header.remove("Resent-Bcc", |_| true);
        let mut header = header.into_bytes();
        let sender = self.complete(self.sender);
        let has_from = field_values(&header, "From").next().is_some();
        let mut content = Vec::new();
        if let Some(name) = self.name.filter(|_| !has_from) {
            content = HeaderBuilder::default().mailbox("From", name, &sender).finish().into_bytes();
        }
        let second = self.now.0 / 1_000;
        let id = MessageId { second, counter: u64::from(std::process::id()), node: 0 };
        let date = rfc5322_date(self.now);
        let by = Submitter {
            authenticated: None,
            envelope_sender: if content.is_empty() { &sender } else { "" },
            sender_retain: true,
            id,
            host_name: self.domain,
            date: &date,
        };
        let added = fix_up(&mut header, &by);
        content.extend_from_slice(added.as_bytes());
        content.extend_from_slice(&header);
        content.extend_from_slice(b"\r\n");
        content.extend_from_slice(body);
        Message { sender, recipients: all, content }
    }
}

/// Returns the text before the first line with a single dot.
pub(super) fn before_dot(text: &[u8]) -> &[u8] {
    let lines = text.split_inclusive(|byte| *byte == b'\n');
    let before = lines.take_while(|line| !matches!(*line, b"." | b".\n" | b".\r\n"));
    &text[..before.map(<[u8]>::len).sum()]
}

fn with_crlf(text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len() + text.len() / 32);
    let mut before = 0;
    for byte in text {
        if *byte == b'\n' && before != b'\r' {
            out.push(b'\r');
        }
        out.push(*byte);
        before = *byte;
    }
    if !out.is_empty() && !out.ends_with(b"\n") {
        out.extend_from_slice(b"\r\n");
    }
    out
}

/// Returns the recipients in a header: those in the `Resent-*` headers, if there are any.
fn named(header: &[u8]) -> Vec<String> {
    let of = |names: [&'static str; 3]| -> Vec<String> {
        let values = names.into_iter().filter_map(|name| field_values(header, name).last());
        // A local user without a domain looks like a name.
        let local = |name: &String| !name.contains(char::is_whitespace);
        let address = |Mailbox { name, address }| address.or_else(|| name.filter(local));
        values.flat_map(mailboxes).filter_map(address).collect()
    };
    let resent = of(["Resent-To", "Resent-Cc", "Resent-Bcc"]);
    if resent.is_empty() { of(["To", "Cc", "Bcc"]) } else { resent }
}

/// Returns a bounce for the failed recipients of a message. A bounce is never bounced.
pub(super) fn report(
    message: &Message,
    refused: &[(String, String)],
    by: &Author<'_>,
) -> Option<Message> {
    if message.sender.is_empty() {
        return None;
    }
    let mut text = HeaderBuilder::default()
        .mailbox("From", "Mail system", &format!("postmaster@{}", by.domain))
        .mailbox("To", "", &message.sender)
        .text("Subject", "Mail could not be delivered")
        .field("Auto-Submitted", "auto-replied")
        .body("Your message was not delivered to:\n\n");
    for (address, why) in refused {
        text += &format!("  {address}\n    {why}\n");
    }
    text += "\nIts header:\n\n";
    let (header, _) = header_and_body(&message.content);
    let header = String::from_utf8_lossy(&header[..header.len().min(16_384)]);
    text += &header.replace('\r', "");
    let nobody = Author { sender: "", name: None, ..*by };
    Some(nobody.compose(text.as_bytes(), std::slice::from_ref(&message.sender), false))
}

#[cfg(test)]
mod tests {
    use super::*;

    const AUTHOR: Author<'_> = Author {
        sender: "anna",
        name: Some("Anna \"A\""),
        domain: "host.example",
        now: UnixMs(1_795_464_000_000),
    };

    fn text(message: &Message) -> &str {
        str::from_utf8(&message.content).unwrap()
    }

    #[test]
    fn message_is_completed() {
        let message = AUTHOR.compose(b"hello\nthere", &["root".to_owned()], false);
        assert_eq!(
            (&*message.sender, &*message.recipients),
            ("anna@host.example", &["root@host.example".to_owned()][..])
        );
        let text = text(&message);
        assert!(
            text.starts_with("From: \"Anna \\\"A\\\"\" <anna@host.example>\r\nDate: "),
            "{text}"
        );
        assert!(text.contains("\r\nMessage-ID: <") && text.ends_with("\r\n\r\nhello\r\nthere\r\n"));
    }

    #[test]
    fn recipients_come_from_the_header_and_bcc_disappears() {
        let text_in = b"From: x@y.example\nTo: A <a@b.example>, local\nBCC: c@d.example,\n e@f.example\n\nbody\n";
        let message = AUTHOR.compose(text_in, &["A@b.example".to_owned()], true);
        let expected = ["A@b.example", "local@host.example", "c@d.example", "e@f.example"];
        assert_eq!(message.recipients, expected);
        let text = text(&message);
        assert!(!text.to_lowercase().contains("bcc") && !text.contains("f.example"), "{text}");
        assert_eq!(text.matches("From:").count(), 1);
        let resent = b"Resent-Bcc: x@y.example\nSubject: x\n\nbody\n";
        let resent = AUTHOR.compose(resent, &[], true);
        assert_eq!(resent.recipients, ["x@y.example"]);
        assert!(!self::text(&resent).contains("x@y.example"));
        let report = report(&message, &[("a@b.example".into(), "550 no".into())], &AUTHOR).unwrap();
        assert_eq!((&*report.sender, &*report.recipients[0]), ("", "anna@host.example"));
        assert!(super::report(&report, &[], &AUTHOR).is_none());
    }
}
