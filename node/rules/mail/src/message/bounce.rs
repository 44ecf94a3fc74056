//! Bounces, delay warnings and other delivery status notifications (RFC 3464), with a first part
//! for people.
//!
//! A [`Report`] has up to three parts: an explanation in plain text, the status of each recipient
//! for programs, and the original message or its header. The submodules decide who gets a report
//! (`entitlement`), how much is sent back (`returned`), and which addresses are hidden (`conceal`).
//!
//! Libraries that build MIME messages do not support `multipart/report`, and the size of every part
//! must be bounded here.

mod conceal;
mod entitlement;
mod returned;

use std::{
    fmt::Write,
    hash::{DefaultHasher, Hash, Hasher},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use ppsw_base::{Envelope, MessageId, UnixMs};

use super::{
    HeaderBuilder, OwnMessage, Status, field_values, header_and_body, plain, rfc5322_date, xtext,
};

pub use entitlement::{Event, Extent, ReturnPath, asks, entitlement, passed_notify, passed_ret};
pub use returned::{RETURNED_HEADER_BYTES_MAX, RETURNED_MESSAGE_BYTES_MAX, Returned};

/// Space for the recipients in one report. If they need more, several reports are sent.
const RECIPIENTS_BYTES_MAX: usize = 32 * 1024;

/// An allowance for the field names and fixed sentences that each recipient adds to a report.
const RECIPIENT_OVERHEAD_BYTES: usize = 400;

/// Lines are wrapped at this length, unless a single word is longer.
const LINE_BYTES: usize = 76;
/// The input for one line of Base64, which writes four characters for three bytes.
const BASE64_LINE_INPUT_BYTES: usize = LINE_BYTES / 4 * 3;
/// Longer words are cut, because a line may have at most 998 bytes (RFC 5322 §2.1.1).
const WORD_BYTES_MAX: usize = 900;

/// Maximum number of lines of a program's output that a report quotes.
const OUTPUT_LINES_MAX: usize = 200;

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
    /// Accepted for an alias with several members, and the sender asked for a notification (RFC 3461
    /// §5.2.7.3).
    Expanded,
}

impl Kind {
    #[must_use]
    pub const fn event(self) -> Event {
        match self {
            Self::Failed => Event::Failure,
            Self::Delayed { .. } => Event::Delay,
            Self::Relayed | Self::Delivered | Self::Expanded => Event::Success,
        }
    }
}

/// Whether the reported recipient forwards its mail, so that the delivery result is really that of
/// another address. [`Reported::concealing`] hides that address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarding {
    No,
    ToOne,
    /// The recipient is an alias with several members, and the result is that of one of them.
    ToSeveral,
}

/// One recipient of the report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reported {
    /// The address that the reader of the report knows.
    pub recipient: String,
    /// Value of `ORCPT=`, empty if there was none.
    pub original: String,
    pub forwarding: Forwarding,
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

/// A site's own words for a kind of report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wording {
    pub subject: Option<String>,
    /// Replaces the explanation around the list of addresses.
    pub text: String,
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
    pub wording: Option<&'a Wording>,
    /// Id of the original message.
    pub about: MessageId,
    pub envelope: &'a Envelope,
    pub recipients: &'a [Reported],
    pub returned: &'a Returned,
    pub now: UnixMs,
}

/// Splits the recipients so that the report about each part stays below its size limit.
#[must_use]
pub fn divide(recipients: &[Reported]) -> Vec<&[Reported]> {
    let mut out = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    for (index, recipient) in recipients.iter().enumerate() {
        let size = recipient.estimated_size();
        if index > start && bytes + size > RECIPIENTS_BYTES_MAX {
            out.push(&recipients[start..index]);
            start = index;
            bytes = 0;
        }
        bytes += size;
    }
    out.push(&recipients[start..]);
    out
}

/// Whether to warn the sender of this message about a delay. Programs and mailing lists get no
/// warnings.
#[must_use]
pub fn wants_warning(content: &[u8]) -> bool {
    let (header, _) = header_and_body(content);
    !lowercase_values(header, "Precedence")
        .any(|value| matches!(&*value, b"bulk" | b"list" | b"junk"))
        && lowercase_values(header, "Auto-Submitted").all(|value| value.starts_with(b"no"))
        && field_values(header, "List-Id").next().is_none()
}

fn lowercase_values(header: &[u8], name: &str) -> impl Iterator<Item = Vec<u8>> {
    field_values(header, name).map(<[u8]>::to_ascii_lowercase)
}

impl Report<'_> {
    /// Returns the report as envelope and content. The null sender prevents reports about reports.
    #[must_use]
    pub fn to_message(&self) -> (Envelope, Bytes) {
        let subject = &self.subject();
        let Self { id, now, reporter: host_name, to, reply_to, .. } = *self;
        let from = ("Mail Delivery System", &*format!("Mailer-Daemon@{}", self.domain));
        let message = OwnMessage { id, now, host_name, from, to, reply_to, subject };
        let bytes = self.render(message.header());

        // The report quotes the message, so it inherits its demand for TLS (RFC 8689 §5).
        let mut envelope = Envelope { tls: self.envelope.tls, ..message.envelope(&bytes) };
        // If the sender's address has passed to another person by the time that the report is
        // delivered, that person must not get it. This ties the report to the original owner.
        self.envelope.address_to_sender(&mut envelope);
        (envelope, Bytes::from(bytes))
    }

    /// Returns the site's own subject, or else the standard one for this kind of report.
    fn subject(&self) -> String {
        let subject = match self.kind {
            Kind::Failed => "Mail delivery failed: returning message to sender",
            Kind::Delayed { .. } => &format!("Warning: message {} is delayed", self.about),
            Kind::Relayed => "Mail delivered to the next server",
            Kind::Delivered | Kind::Expanded => "Mail delivered",
        };
        let custom_subject = self.wording.and_then(|wording| wording.subject.as_deref());
        self.with_deadline(custom_subject.unwrap_or(subject))
    }

    /// Returns a MIME boundary that does not occur in the returned message.
    fn boundary(&self) -> String {
        let mut boundary = format!("report-{}", self.id);
        let original = self.returned.bytes();
        if memchr::memmem::find(original, boundary.as_bytes()).is_some() {
            // The sender has guessed the id, but a text cannot contain its own hash.
            let mut hasher = DefaultHasher::new();
            original.hash(&mut hasher);
            let _ = write!(boundary, "-{:x}", hasher.finish());
        }
        boundary
    }

    /// Completes the header, and appends the explanation, the status and the original message.
    fn render(&self, mut header: HeaderBuilder) -> Vec<u8> {
        let boundary = self.boundary();
        self.add_fields(&mut header, &boundary);
        let mut out = header.body("This is a message in MIME format: a delivery report.\r\n");
        out += &HeaderBuilder::part(&boundary).text_content().body("");
        self.write_explanation(&mut out);
        out += &self.status_part(&boundary);

        let mut bytes = out.into_bytes();
        self.add_original(&boundary, &mut bytes);
        bytes.extend_from_slice(format!("\r\n--{boundary}--\r\n").as_bytes());
        bytes
    }

    /// Returns the second part, which is for programs, with its header.
    fn status_part(&self, boundary: &str) -> String {
        // Addresses that are not ASCII need their own content type (RFC 6533 §4), which few
        // programs understand. Texts do not need it.
        let mut status_part = HeaderBuilder::part(boundary);
        if self.recipients.iter().all(Reported::is_ascii) {
            status_part.content(&["message/delivery-status"], "7bit");
            status_part.body(&self.status_fields(escaped_ascii))
        } else {
            status_part.content(&["message/global-delivery-status"], "8bit");
            status_part.body(&self.status_fields(plain))
        }
    }

    /// Writes the third part, which is optional (RFC 6522 §3).
    fn add_original(&self, boundary: &str, out: &mut Vec<u8>) {
        let original = self.returned.bytes();
        // Use the `global` types only if the header needs them: some clients request SMTPUTF8 for
        // every message.
        let is_global = self.envelope.smtputf8 && !header_and_body(original).0.is_ascii();
        let kind = match self.returned {
            Returned::Nothing => return,
            Returned::Message(_) if is_global => "message/global",
            Returned::Message(_) => "message/rfc822",
            Returned::Header(_) if is_global => "message/global-headers",
            Returned::Header(_) => "text/rfc822-headers",
        };

        let mut part = HeaderBuilder::part(boundary);
        if !returned::needs_no_encoding(original) {
            out.extend_from_slice(part.content(&[kind], "base64").body("").as_bytes());
            for line in original.chunks(BASE64_LINE_INPUT_BYTES) {
                out.extend_from_slice(STANDARD.encode(line).as_bytes());
                out.extend_from_slice(b"\r\n");
            }
            return;
        }

        let encoding = if original.is_ascii() { "7bit" } else { "8bit" };
        out.extend_from_slice(part.content(&[kind], encoding).body("").as_bytes());
        out.extend_from_slice(original);
        if !original.ends_with(b"\n") {
            out.extend_from_slice(b"\r\n");
        }
    }

    /// Adds the header fields that a report has beyond those of any other notice.
    fn add_fields(&self, header: &mut HeaderBuilder, boundary: &str) {
        if !self.envelope.message_id_field.is_empty() {
            header.field("References", self.envelope.message_id_field.trim());
        }
        header.field("Auto-Submitted", "auto-replied");
        // There is no `X-Failed-Recipients`, because bounce parsers would then expect Exim's text.
        let kind = "multipart/report; report-type=delivery-status;";
        let boundary = format!("boundary=\"{boundary}\"");
        header.field("MIME-Version", "1.0").content(&[kind, &boundary], "8bit");
    }

    /// Writes the part for people.
    ///
    /// A site's own wording replaces both the opening and the closing. Its lines are kept as they
    /// were written, unless one comes close to the length that SMTP allows.
    fn write_explanation(&self, out: &mut String) {
        let Some(wording) = self.wording else {
            self.write_opening(out);
            self.write_recipients(out);
            return self.write_closing(out);
        };
        for line in self.with_deadline(&wording.text).lines() {
            if line.len() > WORD_BYTES_MAX {
                out.push_str(&wrap(line, "", ""));
            } else {
                out.extend([line, "\r\n"]);
            }
        }
        self.write_recipients(out);
    }

    /// Fills in the placeholder `{until}` in the text of a delay warning.
    fn with_deadline(&self, text: &str) -> String {
        match self.kind {
            Kind::Delayed { until } => text.replace("{until}", &rfc5322_date(until)),
            _ => text.to_owned(),
        }
    }

    fn write_opening(&self, out: &mut String) {
        let host_name = plain(self.reporter);
        let _ = write!(
            out,
            "This message was created automatically by mail delivery software on {host_name}.\r\n\r\n"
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
            Kind::Expanded => {
                "A message that you sent has reached the following address(es), which forward\r\n\
                 mail to others:\r\n"
            }
        });
    }

    /// Writes a paragraph for people about each recipient, such as:
    ///
    /// ```text
    ///   anna@example.org
    ///     The server mx.example.org said:
    ///     550 5.1.1 No such user
    /// ```
    fn write_recipients(&self, out: &mut String) {
        for reported in self.recipients {
            let _ = write!(out, "\r\n  {}\r\n", plain(&reported.recipient));
            out.push_str(match reported.forwarding {
                Forwarding::No => "",
                Forwarding::ToOne => "    This address forwards mail to another one, which has the problem.\r\n",
                Forwarding::ToSeveral => {
                    "    This address forwards mail to several others, and at least one of them\r\n    \
                     has a problem. The rest may have received your message.\r\n"
                }
            });
            if let Some(remote) = &reported.remote {
                let _ = write!(out, "    The server {} said:\r\n", plain(remote));
            }
            out.push_str(&wrap(&plain(&reported.text), "    ", "    "));
            if !reported.output.trim().is_empty() {
                write_program_output(&reported.output, out);
            }
        }
    }

    fn write_closing(&self, out: &mut String) {
        if let Kind::Delayed { until } = self.kind {
            let _ = write!(
                out,
                "\r\nWe will keep trying until {}, and tell you if delivery fails.\r\n",
                rfc5322_date(until)
            );
        }
        out.push_str(match self.returned {
            Returned::Nothing => "",
            Returned::Header(_) => "\r\nThe header of your message follows.\r\n",
            Returned::Message(_) => "\r\nYour message follows.\r\n",
        });
    }

    /// Returns the part for programs (RFC 3464 §2.2, §2.3). `sanitise` converts texts to the
    /// character set of this part.
    fn status_fields(&self, sanitise: fn(&str) -> String) -> String {
        let mut out = String::new();
        if !self.envelope.envelope_id.is_empty() {
            let id = xtext::decode(&self.envelope.envelope_id);
            let _ = write!(out, "Original-Envelope-Id: {}\r\n", sanitise(&id));
        }
        let _ = write!(out, "Reporting-MTA: dns; {}\r\n", sanitise(self.reporter));
        if !self.envelope.origin.helo.is_empty() {
            let from = sanitise(&self.envelope.origin.helo);
            let _ = write!(out, "Received-From-MTA: dns; {from}\r\n");
        }
        let _ = write!(out, "Arrival-Date: {}\r\n", rfc5322_date(self.envelope.received));
        for reported in self.recipients {
            self.write_recipient_status(reported, sanitise, &mut out);
        }
        out
    }

    /// Writes the fields about one recipient (RFC 3464 §2.3).
    ///
    /// An empty line separates them from the previous fields. For example:
    ///
    /// ```text
    /// Final-Recipient: rfc822; anna@example.org
    /// Action: failed
    /// Status: 5.1.1
    /// Remote-MTA: dns; mx.example.org
    /// Diagnostic-Code: smtp; 550 5.1.1 No such user
    /// ```
    fn write_recipient_status(
        &self,
        reported: &Reported,
        sanitise: fn(&str) -> String,
        out: &mut String,
    ) {
        out.push_str("\r\n");
        if let Some((kind, address)) = reported.original_recipient() {
            let _ =
                write!(out, "Original-Recipient: {}; {}\r\n", sanitise(kind), sanitise(&address));
        }
        let final_recipient = &reported.recipient;
        // Addresses that are not ASCII have their own type (RFC 6533 §3).
        let kind = if final_recipient.is_ascii() { "rfc822" } else { "utf-8" };
        let _ = write!(out, "Final-Recipient: {kind}; {}\r\n", sanitise(final_recipient));

        // The class is the first digit of a status, and is made to fit the action: 4 for a delay,
        // and 2 for a success. A failure keeps its class, which may be 4 if a temporary problem
        // lasted too long (RFC 3463 §2).
        let (action, status) = match self.kind {
            Kind::Failed => ("failed", reported.status),
            Kind::Delayed { .. } => ("delayed", reported.status.in_class(4)),
            Kind::Relayed => ("relayed", reported.status.in_class(2)),
            Kind::Delivered => ("delivered", reported.status.in_class(2)),
            Kind::Expanded => ("expanded", reported.status.in_class(2)),
        };
        let _ = write!(out, "Action: {action}\r\nStatus: {status}\r\n");
        if let Some(remote) = &reported.remote {
            let _ = write!(out, "Remote-MTA: dns; {}\r\n", sanitise(remote));
        }

        let text = reported.diagnostic_code(sanitise);
        let _ = write!(out, "Diagnostic-Code: {}", wrap(&text, "", "    "));
        if let Kind::Delayed { until } = self.kind {
            let _ = write!(out, "Will-Retry-Until: {}\r\n", rfc5322_date(until));
        }
    }
}

impl Reported {
    /// Estimates how many bytes this recipient adds to a report.
    fn estimated_size(&self) -> usize {
        // Each recipient appears in the text and in the status part. There, `escaped_ascii` may
        // make a text about three times as long: the two bytes of `ü` become the six of `\x{FC}`.
        let diagnostic = self.reply.as_ref().unwrap_or(&self.text);
        let expansion = if diagnostic.is_ascii() { 1 } else { 3 };
        self.text.len()
            + expansion * diagnostic.len()
            + 2 * self.recipient.len()
            + self.original.len()
            + 2 * self.output.len()
            + RECIPIENT_OVERHEAD_BYTES
    }

    /// Returns the value of `Diagnostic-Code`.
    fn diagnostic_code(&self, sanitise: fn(&str) -> String) -> String {
        // The type `smtp` is only for the exact reply of a server (RFC 3461 §9.2).
        match &self.reply {
            Some(reply) => format!("smtp; {}", sanitise(reply)),
            None if self.forwarding == Forwarding::ToSeveral => {
                "x-ppswitch; the message has not reached every member".to_owned()
            }
            None => format!("x-ppswitch; {}", sanitise(&self.text)),
        }
    }

    /// Decodes `ORCPT=` into the type of the address and the address.
    fn original_recipient(&self) -> Option<(&str, String)> {
        let (kind, address) = self.original.split_once(';')?;
        let address = if kind.eq_ignore_ascii_case("utf-8") {
            xtext::decode_utf8(address)
        } else {
            xtext::decode(address)
        };
        Some((kind, address))
    }

    /// Whether all its addresses are ASCII.
    fn is_ascii(&self) -> bool {
        self.recipient.is_ascii()
            && self.original_recipient().is_none_or(|(_, address)| address.is_ascii())
    }
}

/// Quotes the output of a program, with limits on the number and length of its lines.
fn write_program_output(output: &str, out: &mut String) {
    out.push_str("    The program wrote:\r\n");
    for line in output.lines().take(OUTPUT_LINES_MAX) {
        let line = plain(line);
        let truncated = split_long_word(&line).first().copied().unwrap_or("");
        let _ = write!(out, "      {truncated}\r\n");
    }
}

/// Converts a text to a single line of ASCII. Escapes other characters as RFC 6533 §3 does in
/// addresses.
fn escaped_ascii(text: &str) -> String {
    let line = plain(text);
    if line.is_ascii() {
        return line;
    }
    let mut out = String::new();
    for character in line.chars() {
        if character.is_ascii() {
            out.push(character);
        } else {
            let _ = write!(out, "\\x{{{:X}}}", u32::from(character));
        }
    }
    out
}

/// Wraps a text at spaces, and ends each line with CRLF.
pub fn wrap(text: &str, first_indent: &str, continuation_indent: &str) -> String {
    let mut out = String::new();
    let mut line = first_indent.to_owned();
    let words = text.split(' ').filter(|word| !word.is_empty());
    let mut pieces = words.flat_map(split_long_word);
    if let Some(first) = pieces.next() {
        line.push_str(first);
    }
    for piece in pieces {
        if line.len() + 1 + piece.len() > LINE_BYTES {
            out.push_str(&line);
            out.push_str("\r\n");
            continuation_indent.clone_into(&mut line);
        } else {
            line.push(' ');
        }
        line.push_str(piece);
    }
    out.push_str(&line);
    out.push_str("\r\n");
    out
}

/// Cuts a word into pieces of at most [`WORD_BYTES_MAX`].
fn split_long_word(word: &str) -> Vec<&str> {
    let mut out = Vec::new();
    let mut rest = word;
    while rest.len() > WORD_BYTES_MAX {
        let (piece, more) = rest.split_at(rest.floor_char_boundary(WORD_BYTES_MAX));
        out.push(piece);
        rest = more;
    }
    out.push(rest);
    out
}

#[cfg(test)]
mod tests;
