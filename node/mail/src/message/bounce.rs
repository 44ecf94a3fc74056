//! Bounces, delay warnings and other delivery status notifications (RFC 3464), with a first part
//! for people.
//!
//! Libraries that build MIME messages do not support `multipart/report`, and the size of every part
//! must be bounded here.

use std::fmt::Write;

use bytes::Bytes;
use ppsw_base::{Envelope, MessageId, UnixMs};

use super::{
    HeaderBuilder, OwnMessage, Status, field_values, header_and_body, plain, rfc5322_date, xtext,
};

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
    /// The exact reply of that server, if it has given one.
    pub reply: Option<String>,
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
        let diagnostic = recipient.reply.as_ref().unwrap_or(&recipient.text);
        let copies = if diagnostic.is_ascii() { 1 } else { 3 };
        let more = recipient.text.len()
            + copies * diagnostic.len()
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
pub fn wants_warning(content: &[u8]) -> bool {
    let values =
        |name| field_values(header_and_body(content).0, name).map(<[u8]>::to_ascii_lowercase);
    !values("Precedence").any(|value| matches!(&*value, b"bulk" | b"list" | b"junk"))
        && values("Auto-Submitted").all(|value| value.starts_with(b"no"))
        && values("List-Id").next().is_none()
}

impl Report<'_> {
    /// Returns the report as envelope and content. The null sender prevents reports about reports.
    #[must_use]
    pub fn to_message(&self) -> (Envelope, Bytes) {
        let subject = match self.kind {
            Kind::Failed => "Mail delivery failed: returning message to sender",
            Kind::Delayed { .. } => &format!("Warning: message {} is delayed", self.about),
            Kind::Relayed => "Mail delivered to the next server",
            Kind::Delivered => "Mail delivered",
        };
        let Self { id, now, reporter: host_name, to, reply_to, .. } = *self;
        let from = ("Mail Delivery System", &*format!("Mailer-Daemon@{}", self.domain));
        let message = OwnMessage { id, now, host_name, from, to, reply_to, subject };
        let bytes = self.render(message.header());
        // It quotes the message (RFC 8689 §5).
        (Envelope { tls: self.envelope.tls, ..message.envelope(&bytes) }, Bytes::from(bytes))
    }

    fn render(&self, mut header: HeaderBuilder) -> Vec<u8> {
        let original: Vec<u8> =
            self.excerpt.bytes.iter().copied().filter(|byte| *byte != 0).collect();
        let mut boundary = format!("report-{}", self.id);
        while contains(&original, boundary.as_bytes()) {
            boundary.push('x');
        }
        self.add_fields(&mut header, &boundary);
        let mut out = header.body("This is a message in MIME format: a delivery report.\r\n");
        out += &HeaderBuilder::part(&boundary).text_content().body("");
        self.explain(&mut out);
        // Addresses that are not ASCII need their own content type (RFC 6533 §4), which few
        // programs understand. Texts do not need it.
        let (report, encoding, shown): (_, _, fn(&str) -> String) =
            match self.recipients.iter().all(Reported::is_ascii) {
                true => ("message/delivery-status", "7bit", ascii),
                false => ("message/global-delivery-status", "8bit", plain),
            };
        out +=
            &HeaderBuilder::part(&boundary).content(&[report], encoding).body(&self.status(shown));
        // Use the `global` types only if the header needs them: some clients request SMTPUTF8 for
        // every message.
        let global = self.envelope.smtputf8 && !header_and_body(&original).0.is_ascii();
        let part = match (global, self.excerpt.headers_only) {
            (false, false) => "message/rfc822",
            (false, true) => "text/rfc822-headers",
            (true, false) => "message/global",
            (true, true) => "message/global-headers",
        };
        let encoding = if original.is_ascii() { "7bit" } else { "8bit" };
        out += &HeaderBuilder::part(&boundary).content(&[part], encoding).body("");
        let mut bytes = out.into_bytes();
        bytes.extend_from_slice(&original);
        if !original.ends_with(b"\n") {
            bytes.extend_from_slice(b"\r\n");
        }
        bytes.extend_from_slice(format!("\r\n--{boundary}--\r\n").as_bytes());
        bytes
    }

    fn add_fields(&self, header: &mut HeaderBuilder, boundary: &str) {
        if !self.envelope.message_id_field.is_empty() {
            header.field("References", self.envelope.message_id_field.trim());
        }
        header.field("Auto-Submitted", "auto-replied");
        if self.kind == Kind::Failed {
            // List an address that is not ASCII only if the sender's own address is not ASCII
            // either: other senders may be unable to read such a header.
            let fits = |reported: &&Reported| reported.recipient.is_ascii() || !self.to.is_ascii();
            for reported in self.recipients.iter().filter(fits).take(50) {
                header.field("X-Failed-Recipients", &reported.recipient);
            }
        }
        let kind = "multipart/report; report-type=delivery-status;";
        let boundary = format!("boundary=\"{boundary}\"");
        header.field("MIME-Version", "1.0").content(&[kind, &boundary], "8bit");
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
        let text = match &reported.reply {
            Some(reply) => format!("smtp; {}", shown(reply)),
            None => format!("x-ppswitch; {}", shown(&reported.text)),
        };
        let _ = write!(out, "Diagnostic-Code: {}", wrap(&text, "", "    "));
        if let Kind::Delayed { until } = self.kind {
            let _ = write!(out, "Will-Retry-Until: {}\r\n", rfc5322_date(until));
        }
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
