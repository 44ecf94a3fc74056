//! Makes a complete message from what a program writes.

use std::{
    io::{self, BufRead},
    sync::atomic::{AtomicU16, Ordering},
};

use ppsw_base::{MessageId, Ret, UnixMs};
use ppsw_mail::message::{
    Header, HeaderBuilder, Recipients, Submitter, UNSENT_FIELDS, field_values, fix_up,
    header_and_body, listed_addresses, qualified_header, rfc5322_date,
};

/// A message with its envelope.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Message {
    /// Return path, empty for a report.
    pub(super) sender: String,
    pub(super) recipients: Vec<String>,
    pub(super) notifications: Notifications,
    /// With CRLF as line ends.
    pub(super) content: Vec<u8>,
}

/// The sender's request for delivery status notifications, as parameters of SMTP (RFC 3461). Texts
/// are empty if they are not given.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Notifications {
    pub(super) notify: String,
    pub(super) ret: Option<Ret>,
    pub(super) envelope_id: String,
}

/// The user who sends.
pub(super) struct Author<'a> {
    /// Return path with its domain, or empty.
    pub(super) sender: &'a str,
    /// Full name, for a message without `From`.
    pub(super) name: &'a str,
    /// Added to addresses without a domain.
    pub(super) domain: &'a str,
    /// The user only passes on the message of somebody else.
    pub(super) is_relaying: bool,
    pub(super) now: UnixMs,
}

impl Author<'_> {
    /// Completes a message whose lines end with CRLF.
    pub(super) fn compose(&self, text: &[u8]) -> Vec<u8> {
        let (header, body) = header_and_body(without_mbox_separator(text));
        let mut header = Header::new(header.to_vec());
        for name in UNSENT_FIELDS {
            header.remove(name, |_| true);
        }
        let header = header.into_bytes();
        let header = if self.is_relaying { header } else { self.complete(header) };
        [&header[..], b"\r\n", body].concat()
    }

    /// Qualifies the addresses in a header, and adds the required fields that it lacks.
    fn complete(&self, mut header: Vec<u8>) -> Vec<u8> {
        // A change would break the signature.
        if field_values(&header, "DKIM-Signature").next().is_none() {
            header = qualified_header(&header, self.domain, Recipients::AreAllWords);
        }

        // Choose the value for a missing `From` field. `fix_up` takes it as the envelope sender.
        let from = match (self.sender, self.name) {
            ("", _) => format!("MAILER-DAEMON@{}", self.domain),
            (sender, "") => sender.to_owned(),
            (sender, name) => {
                let field = HeaderBuilder::default().mailbox("From", name, sender).finish();
                field.trim_start_matches("From:").replace("\r\n", "").trim().to_owned()
            }
        };
        let submitter = Submitter {
            authenticated: None,
            own_addresses: &[],
            envelope_sender: &from,
            sender_retain: true,
            id: new_id(self.now),
            host_name: self.domain,
            date: &rfc5322_date(self.now),
        };
        let added_fields = fix_up(&mut header, &submitter);
        [added_fields.as_bytes(), &header].concat()
    }
}

/// Returns an id that no other message of this machine has. This program has no node number, so
/// the counter part holds the process id, and the node part counts the messages of this process.
pub(super) fn new_id(now: UnixMs) -> MessageId {
    static COUNT: AtomicU16 = AtomicU16::new(0);
    // The node part of an id has two digits in base 62.
    let node = COUNT.fetch_add(1, Ordering::Relaxed) % (62 * 62);
    MessageId { second: now.0 / 1_000, counter: u64::from(std::process::id()), node }
}

/// Reads a message up to the end of the input or a line with a single dot, and ends its lines with
/// CRLF. Returns `None` if it has more than `bytes_max` bytes.
pub(super) fn read_message(
    input: impl BufRead,
    ignores_dots: bool,
    bytes_max: usize,
) -> io::Result<Option<Vec<u8>>> {
    // Allow one extra byte, so that an exhausted limit means that the input is too long.
    let mut input = input.take(bytes_max as u64 + 1);
    let mut text = Vec::new();
    loop {
        let start = text.len();
        if input.read_until(b'\n', &mut text)? == 0 {
            break;
        }
        // Programs that convert line ends once too often write CR CR LF.
        while text.len() > start && matches!(text.last(), Some(b'\n' | b'\r')) {
            text.pop();
        }
        if !ignores_dots && text[start..] == *b"." && input.limit() > 0 {
            text.truncate(start);
            break;
        }
        text.extend_from_slice(b"\r\n");
    }

    if input.limit() == 0 || text.len() > bytes_max {
        return Ok(None);
    }
    Ok(Some(text))
}

/// Skips the `From ` line with which a message begins in a mailbox file, also if it is quoted.
fn without_mbox_separator(mut text: &[u8]) -> &[u8] {
    while let Some(line) = text.split_inclusive(|byte| *byte == b'\n').next() {
        let quotes = line.iter().take_while(|byte| **byte == b'>').count();
        match line[quotes..].strip_prefix(b"From ") {
            // `From :` is an old form of the field.
            Some(rest) if !rest.trim_ascii_start().starts_with(b":") => text = &text[line.len()..],
            _ => break,
        }
    }
    text
}

/// Returns the header of a text that a program has written.
pub(super) fn header_of(text: &[u8]) -> &[u8] {
    header_and_body(without_mbox_separator(text)).0
}

/// Returns the recipients in a header: those in the `Resent-*` fields, if there are any.
pub(super) fn named_recipients(header: &[u8]) -> Vec<String> {
    let mut values = values_of_fields(header, ["Resent-To", "Resent-Cc", "Resent-Bcc"]);
    if values.is_empty() {
        values = values_of_fields(header, ["To", "Cc", "Bcc"]);
    }
    values.into_iter().flat_map(listed_addresses).collect()
}

fn values_of_fields<'a>(header: &'a [u8], names: [&'static str; 3]) -> Vec<&'a [u8]> {
    names.into_iter().flat_map(|name| field_values(header, name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const AUTHOR: Author<'_> = Author {
        sender: "anna@host.example",
        name: "Anna \"A\"",
        domain: "host.example",
        is_relaying: false,
        now: UnixMs(1_795_464_000_000),
    };

    fn composed(author: &Author<'_>, text: &str) -> String {
        String::from_utf8(author.compose(text.as_bytes())).unwrap()
    }

    #[test]
    fn message_is_completed() {
        let text = composed(&AUTHOR, "hello\r\n");
        assert!(text.starts_with("Date: ") && text.contains("\r\nMessage-ID: <"), "{text}");
        assert!(text.ends_with("From: \"Anna \\\"A\\\"\" <anna@host.example>\r\n\r\nhello\r\n"));
        assert_ne!(text, composed(&AUTHOR, "hello\r\n"), "each has its own Message-ID");
    }

    #[test]
    fn signed_and_relayed_headers_keep_their_addresses() {
        let text = "To: root\r\nBcc: b\r\n\r\nx\r\n";
        assert!(composed(&AUTHOR, text).ends_with("To: root@host.example\r\n\r\nx\r\n"));
        assert_eq!(
            composed(&Author { is_relaying: true, ..AUTHOR }, text),
            "To: root\r\n\r\nx\r\n"
        );
        let signed = composed(&AUTHOR, &format!("DKIM-Signature: v=1\r\n{text}"));
        assert!(signed.ends_with("To: root\r\n\r\nx\r\n"), "{signed}");
    }

    #[test]
    fn recipients_come_from_all_fields() {
        let text =
            b"From a Fri\r\nTo: A <a@x>, local\r\nBCC: c@y,\r\n e@f\r\nTo: g\r\n\r\nCc: h\r\n";
        assert_eq!(named_recipients(header_of(text)), ["a@x", "local", "g", "c@y", "e@f"]);
        assert_eq!(named_recipients(b"To: a\r\nResent-Bcc: b\r\n"), ["b"]);
    }

    #[test]
    fn message_ends_at_a_single_dot_or_at_its_limit() {
        let text = b"A: b\r\r\n\n..\n.\nrest";
        let read = |ignores_dots, most| read_message(&text[..], ignores_dots, most).unwrap();
        assert_eq!(read(false, 100).unwrap(), b"A: b\r\n\r\n..\r\n");
        assert_eq!(read(true, 100).unwrap(), b"A: b\r\n\r\n..\r\n.\r\nrest\r\n");
        assert_eq!(read(true, 12), None);
    }
}
