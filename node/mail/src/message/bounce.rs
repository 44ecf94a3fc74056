//! Bounces, delay warnings and other delivery status notifications (RFC 3464), with a first part
//! for people.
//!
//! Libraries that build MIME messages do not support `multipart/report`, and the size of every part
//! must be bounded here.

use std::fmt::Write;

use bytes::Bytes;
use ppsw_spool::{
    env::UnixMs,
    queue::{Envelope, MessageId, Origin, Provenance, Recipient},
};

use super::{Status, rfc5322_date, status::reply_in, xtext};

/// Longest bounce or warning. It is part of the log entry of an outcome, which reserves this much
/// space for it.
pub const BOUNCE_BYTES_MAX: usize = 64 * 1024;

/// Part of [`BOUNCE_BYTES_MAX`] for the returned original.
pub const BOUNCE_RETURN_BYTES_MAX: usize = 24 * 1024;

/// Part of [`BOUNCE_BYTES_MAX`] for the failed recipients. If they need more, several bounces are
/// sent.
const BOUNCE_RECIPIENTS_BYTES_MAX: usize = 32 * 1024;

const _: () = assert!(BOUNCE_RETURN_BYTES_MAX + BOUNCE_RECIPIENTS_BYTES_MAX < BOUNCE_BYTES_MAX);

/// Lines are wrapped at this length, unless a single word is longer.
const LINE_BYTES: usize = 76;
/// Longer words are cut, because a line may have at most 998 bytes (RFC 5322 §2.1.1).
const WORD_BYTES: usize = 900;

/// Maximum number of lines of a program's output that a report quotes.
const OUTPUT_LINES: usize = 200;

/// The kind of a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Delivery failed permanently.
    Failed,
    /// Not delivered yet. We keep trying until this time.
    Delayed { until: UnixMs },
    /// Relayed to a server that does not support notifications, although the sender asked for one
    /// (RFC 3461 §5.2.2).
    Relayed,
    /// Delivered to a mailbox or program, and the sender asked for a notification.
    Delivered,
}

/// One recipient of the report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reported {
    /// The address that the sender gave.
    pub recipient: String,
    /// Value of `ORCPT=`, empty if there was none.
    pub original: String,
    /// The address after routing.
    pub address: String,
    /// Reply of the next hop, or our own reason.
    pub text: String,
    pub status: Status,
    /// The host that replied. `None` if `text` is our own reason.
    pub remote: Option<String>,
    /// Output of the program, empty if it is not to be returned.
    pub output: String,
}

/// The part of the original message that the report returns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Excerpt {
    pub bytes: Vec<u8>,
    /// Only the header is returned.
    pub headers_only: bool,
    /// The original is longer than `bytes`.
    pub cut: bool,
}

/// A report about one message.
#[derive(Clone, Copy, Debug)]
pub struct Report<'a> {
    pub kind: Kind,
    /// Id of the report itself.
    pub id: MessageId,
    /// Recipient of the report.
    pub to: &'a str,
    /// Host name of this node.
    pub reporter: &'a str,
    /// Domain of the sender address, `Mailer-Daemon@…`.
    pub domain: &'a str,
    pub reply_to: Option<&'a str>,
    /// Id of the original message.
    pub about: MessageId,
    pub envelope: &'a Envelope,
    pub recipients: &'a [Reported],
    pub excerpt: &'a Excerpt,
    pub now: UnixMs,
}

/// Splits the recipients so that the report about each part stays below its size limit.
#[must_use]
pub fn divide(recipients: &[Reported]) -> Vec<&[Reported]> {
    let mut out = Vec::new();
    let (mut start, mut bytes) = (0, 0);
    for (index, recipient) in recipients.iter().enumerate() {
        // Each recipient appears in the text, in the status part, and (the first ones) in
        // `X-Failed-Recipients`. In the status part, a text that is not ASCII may be three times as
        // long.
        let copies = if recipient.text.is_ascii() { 2 } else { 4 };
        let more = copies * recipient.text.len()
            + 2 * recipient.address.len()
            + 3 * recipient.recipient.len()
            + recipient.original.len()
            + 2 * recipient.output.len()
            + 300;
        if index > start && bytes + more > BOUNCE_RECIPIENTS_BYTES_MAX {
            out.push(&recipients[start..index]);
            (start, bytes) = (index, 0);
        }
        bytes += more;
    }
    out.push(&recipients[start..]);
    out
}

/// Whether to warn the sender of this message about a delay. Programs and mailing lists get no
/// warnings.
#[must_use]
pub fn wants_warning(header: &[u8]) -> bool {
    let text = String::from_utf8_lossy(header);
    for line in text.lines().take_while(|line| !line.is_empty()) {
        let Some((name, value)) = line.split_once(':') else { continue };
        let value = value.trim().to_ascii_lowercase();
        match name.trim().to_ascii_lowercase().as_str() {
            "precedence" if matches!(value.as_str(), "bulk" | "list" | "junk") => return false,
            "auto-submitted" if !value.starts_with("no") => return false,
            "list-id" => return false,
            _ => {}
        }
    }
    true
}

impl Report<'_> {
    /// Returns the report as envelope and content. The null sender prevents reports about reports.
    #[must_use]
    pub fn to_message(&self) -> (Envelope, Bytes) {
        let bytes = self.render();
        let recipient = Recipient { address: self.to.to_owned(), ..Recipient::default() };
        let origin = Origin {
            personality: "local".into(),
            protocol: "local".into(),
            helo: self.reporter.to_owned(),
            ..Origin::default()
        };
        let envelope = Envelope {
            recipients: vec![recipient],
            origin,
            received: self.now,
            eight_bit: bytes.iter().any(|b| *b >= 0x80),
            smtputf8: !self.to.is_ascii(),
            message_id_field: self.message_id(),
            provenance: Some(Provenance::notice(format!("Mailer-Daemon@{}", self.domain))),
            // It quotes the message (RFC 8689 §5).
            tls: self.envelope.tls,
            ..Envelope::default()
        };
        (envelope, Bytes::from(bytes))
    }

    fn render(&self) -> Vec<u8> {
        let original: Vec<u8> =
            self.excerpt.bytes.iter().copied().filter(|byte| *byte != 0).collect();
        let mut boundary = format!("report-{}", self.id);
        while contains(&original, boundary.as_bytes()) {
            boundary.push('x');
        }
        let mut out = self.header(&boundary);
        let _ = write!(
            out,
            "This is a message in MIME format: a delivery report.\r\n\r\n--{boundary}\r\n\
             Content-Type: text/plain; charset=utf-8\r\nContent-Transfer-Encoding: 8bit\r\n\r\n"
        );
        self.explain(&mut out);
        // Addresses that are not ASCII need their own content type (RFC 6533 §4), which few
        // programs understand. Texts do not need it.
        let (report, encoding, shown): (_, _, fn(&str) -> String) =
            match self.recipients.iter().all(Reported::is_ascii) {
                true => ("message/delivery-status", "7bit", ascii),
                false => ("message/global-delivery-status", "8bit", plain),
            };
        let status = self.status(shown);
        let _ = write!(
            out,
            "\r\n--{boundary}\r\nContent-Type: {report}\r\n\
             Content-Transfer-Encoding: {encoding}\r\n\r\n{status}"
        );
        // Use the `global` types only if the header needs them: some clients request SMTPUTF8 for
        // every message.
        let header = original.windows(4).position(|four| four == b"\r\n\r\n");
        let header = &original[..header.unwrap_or(original.len())];
        let global = self.envelope.smtputf8 && !header.is_ascii();
        let part = match (global, self.excerpt.headers_only) {
            (false, false) => "message/rfc822",
            (false, true) => "text/rfc822-headers",
            (true, false) => "message/global",
            (true, true) => "message/global-headers",
        };
        let encoding = if original.is_ascii() { "7bit" } else { "8bit" };
        let _ = write!(
            out,
            "\r\n--{boundary}\r\nContent-Type: {part}\r\n\
             Content-Transfer-Encoding: {encoding}\r\n\r\n"
        );
        let mut bytes = out.into_bytes();
        bytes.extend_from_slice(&original);
        if !original.ends_with(b"\n") {
            bytes.extend_from_slice(b"\r\n");
        }
        bytes.extend_from_slice(format!("\r\n--{boundary}--\r\n").as_bytes());
        bytes
    }

    fn header(&self, boundary: &str) -> String {
        let subject = match self.kind {
            Kind::Failed => "Mail delivery failed: returning message to sender".to_owned(),
            Kind::Delayed { .. } => format!("Warning: message {} is delayed", self.about),
            Kind::Relayed => "Mail delivered to the next server".to_owned(),
            Kind::Delivered => "Mail delivered".to_owned(),
        };
        let mut out = String::new();
        let domain = plain(self.domain);
        let _ = write!(out, "Date: {}\r\n", rfc5322_date(self.now));
        let _ = write!(out, "From: Mail Delivery System <Mailer-Daemon@{domain}>\r\n");
        let _ = write!(out, "To: <{}>\r\n", plain(self.to));
        if let Some(address) = self.reply_to {
            let _ = write!(out, "Reply-To: {}\r\n", plain(address));
        }
        let _ = write!(out, "Subject: {subject}\r\nMessage-ID: {}\r\n", self.message_id());
        if !self.envelope.message_id_field.is_empty() {
            let id = plain(self.envelope.message_id_field.trim());
            let _ = write!(out, "References: {id}\r\n");
        }
        out.push_str("Auto-Submitted: auto-replied\r\n");
        if self.kind == Kind::Failed {
            // List an address that is not ASCII only if the sender's own address is not ASCII
            // either: other senders may be unable to read such a header.
            let fits = |reported: &&Reported| reported.recipient.is_ascii() || !self.to.is_ascii();
            for reported in self.recipients.iter().filter(fits).take(50) {
                let _ = write!(out, "X-Failed-Recipients: {}\r\n", plain(&reported.recipient));
            }
        }
        let _ = write!(
            out,
            "MIME-Version: 1.0\r\nContent-Type: multipart/report; report-type=delivery-status;\r\n\
             \tboundary=\"{boundary}\"\r\nContent-Transfer-Encoding: 8bit\r\n\r\n"
        );
        out
    }

    /// Writes the part for people.
    fn explain(&self, out: &mut String) {
        let machine = plain(self.reporter);
        let _ = write!(
            out,
            "This message was created automatically by mail delivery software on {machine}.\r\n\r\n"
        );
        out.push_str(match self.kind {
            Kind::Failed => {
                "A message that you sent could not be delivered to one or more of its\r\n\
                 recipients. This is a permanent error: we have given up. The following\r\n\
                 address(es) failed:\r\n"
            }
            Kind::Delayed { .. } => {
                "A message that you sent has not yet been delivered to one or more of its\r\n\
                 recipients. No action is needed: we will keep trying. The message has not\r\n\
                 been delivered to the following address(es):\r\n"
            }
            Kind::Relayed => {
                "A message that you sent has been delivered to a server that does not report\r\n\
                 successful delivery, for the following address(es):\r\n"
            }
            Kind::Delivered => {
                "A message that you sent has been delivered to the following address(es):\r\n"
            }
        });
        for reported in self.recipients {
            let _ = write!(out, "\r\n  {}\r\n", plain(&reported.recipient));
            if reported.address != reported.recipient && !reported.address.is_empty() {
                let _ = write!(out, "    (that is, {})\r\n", plain(&reported.address));
            }
            if let Some(remote) = &reported.remote {
                let _ = write!(out, "    The server {} said:\r\n", plain(remote));
            }
            out.push_str(&wrap(&plain(&reported.text), "    ", "    "));
            if !reported.output.trim().is_empty() {
                out.push_str("    The program wrote:\r\n");
                for line in reported.output.lines().take(OUTPUT_LINES) {
                    let line = plain(line);
                    let _ = write!(out, "      {}\r\n", pieces(&line).first().unwrap_or(&""));
                }
            }
        }
        if let Kind::Delayed { until } = self.kind {
            let _ = write!(
                out,
                "\r\nWe will keep trying until {}, and tell you if delivery fails.\r\n",
                rfc5322_date(until)
            );
        }
        out.push_str(match (self.excerpt.headers_only, self.excerpt.cut) {
            (true, _) => "\r\nThe header of your message follows.\r\n",
            (false, true) => "\r\nThe beginning of your message follows.\r\n",
            (false, false) => "\r\nYour message follows.\r\n",
        });
    }

    /// Returns the part for programs (RFC 3464 §2.2, §2.3). `shown` converts texts to the character
    /// set of this part.
    fn status(&self, shown: fn(&str) -> String) -> String {
        let mut out = String::new();
        if !self.envelope.envelope_id.is_empty() {
            let id = xtext::decode(&self.envelope.envelope_id);
            let _ = write!(out, "Original-Envelope-Id: {}\r\n", shown(&id));
        }
        let _ = write!(out, "Reporting-MTA: dns; {}\r\n", shown(self.reporter));
        if !self.envelope.origin.helo.is_empty() {
            let from = shown(&self.envelope.origin.helo);
            let _ = write!(out, "Received-From-MTA: dns; {from}\r\n");
        }
        let _ = write!(out, "Arrival-Date: {}\r\n", rfc5322_date(self.envelope.received));
        for reported in self.recipients {
            self.recipient_status(reported, shown, &mut out);
        }
        out
    }

    fn recipient_status(&self, reported: &Reported, shown: fn(&str) -> String, out: &mut String) {
        out.push_str("\r\n");
        if let Some((kind, address)) = reported.original() {
            let _ = write!(out, "Original-Recipient: {}; {}\r\n", shown(kind), shown(&address));
        }
        let final_recipient = reported.final_recipient();
        // Addresses that are not ASCII have their own type (RFC 6533 §3).
        let kind = if final_recipient.is_ascii() { "rfc822" } else { "utf-8" };
        let _ = write!(out, "Final-Recipient: {kind}; {}\r\n", shown(final_recipient));
        // A failure may have a code of class 4, if a temporary problem lasted too long (RFC 3463
        // §2).
        let (action, status) = match self.kind {
            Kind::Failed => ("failed", reported.status),
            Kind::Delayed { .. } => ("delayed", reported.status.in_class(4)),
            Kind::Relayed => ("relayed", reported.status.in_class(2)),
            Kind::Delivered => ("delivered", reported.status.in_class(2)),
        };
        let _ = write!(out, "Action: {action}\r\nStatus: {status}\r\n");
        if let Some(remote) = &reported.remote {
            let _ = write!(out, "Remote-MTA: dns; {}\r\n", shown(remote));
        }
        // The type `smtp` is only for the exact reply of a server (RFC 3461 §9.2).
        let text = match reported.remote.as_ref().and_then(|_| reply_in(&reported.text)) {
            Some(reply) => format!("smtp; {}", shown(reply)),
            None => format!("x-ppswitch; {}", shown(&reported.text)),
        };
        let _ = write!(out, "Diagnostic-Code: {}", wrap(&text, "", "    "));
        if let Kind::Delayed { until } = self.kind {
            let _ = write!(out, "Will-Retry-Until: {}\r\n", rfc5322_date(until));
        }
    }

    fn message_id(&self) -> String {
        format!("<E{}@{}>", self.id, plain(self.reporter))
    }
}

impl Reported {
    /// Decodes `ORCPT=` into the type of the address and the address.
    fn original(&self) -> Option<(&str, String)> {
        let (kind, address) = self.original.split_once(';')?;
        let address = if kind.eq_ignore_ascii_case("utf-8") {
            xtext::decode_utf8(address)
        } else {
            xtext::decode(address)
        };
        Some((kind, address))
    }

    fn final_recipient(&self) -> &str {
        if self.address.is_empty() { &self.recipient } else { &self.address }
    }

    /// Whether all its addresses are ASCII.
    fn is_ascii(&self) -> bool {
        self.final_recipient().is_ascii()
            && self.original().is_none_or(|(_, address)| address.is_ascii())
    }
}

/// Converts a text to a single line of ASCII. Escapes other characters as RFC 6533 §3 does in
/// addresses.
fn ascii(text: &str) -> String {
    let mut out = plain(text);
    if !out.is_ascii() {
        let other = |c: char| format!("\\x{{{:X}}}", u32::from(c));
        out = out.chars().map(|c| if c.is_ascii() { c.into() } else { other(c) }).collect();
    }
    out
}

/// Replaces control characters by spaces, so that the text stays on one line.
pub fn plain(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Wraps a text at spaces. Each line ends with CRLF; `first` and `other` are the indentations.
pub fn wrap(text: &str, first: &str, other: &str) -> String {
    let mut out = String::new();
    let mut line = first.to_owned();
    let mut empty = true;
    for word in text.split(' ').filter(|word| !word.is_empty()) {
        for piece in pieces(word) {
            if !empty && line.len() + 1 + piece.len() > LINE_BYTES {
                out.push_str(&line);
                out.push_str("\r\n");
                other.clone_into(&mut line);
            } else if !empty {
                line.push(' ');
            }
            line.push_str(piece);
            empty = false;
        }
    }
    out.push_str(&line);
    out.push_str("\r\n");
    out
}

/// Cuts a word into pieces of at most [`WORD_BYTES`].
fn pieces(word: &str) -> Vec<&str> {
    let (mut out, mut rest) = (Vec::new(), word);
    while rest.len() > WORD_BYTES {
        let mut end = WORD_BYTES;
        while !rest.is_char_boundary(end) {
            end -= 1;
        }
        let (piece, more) = rest.split_at(end);
        out.push(piece);
        rest = more;
    }
    out.push(rest);
    out
}

fn contains(text: &[u8], what: &[u8]) -> bool {
    text.windows(what.len()).any(|window| window == what)
}

#[cfg(test)]
mod tests;
