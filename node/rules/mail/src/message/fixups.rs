//! Reads the fields of an incoming message that the server needs, and adds those that a submitted
//! message lacks (RFC 6409 §8).
//!
//! [`scan_header`] collects the [`HeaderFacts`] in one pass. [`fix_up`] works on one [`Block`] of
//! fields: the newest `Resent-` fields if there are any, and otherwise the original ones.

use std::ops::Range;

use ppsw_base::MessageId;

use super::{
    authors::{Authors, FromForm},
    builder::HeaderBuilder,
    reader::{RawField, fields, name_and_value},
};
use crate::{AddrSpec, preferably_ascii};

/// Longest `Message-ID` value that is kept for the log.
const MESSAGE_ID_FIELD_BYTES_MAX: usize = 256;

/// The fields that a submitted message loses, because they are confidential or only the final
/// delivery may write them.
pub const UNSENT_FIELDS: [&str; 4] = ["Bcc", "Content-Length", "Resent-Bcc", "Return-Path"];

/// The facts that the server reads from a header block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderFacts {
    pub received_count: u32,
    /// Value of the first `Message-ID`, cut at 256 bytes.
    pub message_id: String,
    /// The body is signed, so it must not be changed.
    pub signed: bool,
    /// There is a DKIM signature, so the header must not be changed either.
    pub has_dkim: bool,
    pub authors: Authors,
    /// The `Sender` fields, read like `From`.
    pub agents: Authors,
    /// The newest `Resent-From` field, which names whoever has redirected the message.
    pub resenders: Authors,
    /// `TLS-Required: No`: the sender prefers a delivery without TLS to none (RFC 8689 §3).
    pub tls_optional: bool,
    /// There is a [`TICKET_FIELD`].
    pub has_ticket: bool,
    /// There is a [`STAMP_FIELD`].
    pub has_stamp: bool,
}

/// The client that submits a message, and the values for missing fields.
#[derive(Clone, Copy, Debug)]
pub struct Submitter<'a> {
    /// Authenticated user with the submission domain (`spqr1@hermes.cam.ac.uk`).
    pub authenticated: Option<&'a str>,
    /// Further addresses of that user, such as aliases.
    pub own_addresses: &'a [String],
    /// Sender address of the envelope.
    pub envelope_sender: &'a str,
    /// Keep the `Sender` field, because the client relays for others.
    pub sender_retain: bool,
    pub id: MessageId,
    /// Right side of a new `Message-ID`.
    pub host_name: &'a str,
    /// The current date as RFC 5322 requires it.
    pub date: &'a str,
}

/// The fields that say who sent a message and when. Resending a message adds a block of such fields
/// with the prefix `Resent-` and leaves the original ones unchanged (RFC 5322 §3.6.6).
#[derive(Debug, Default)]
struct Block {
    /// `Resent-`, or empty for the original fields.
    prefix: &'static str,
    /// Offset of its first field.
    start: usize,
    /// Ranges of its fields, in the order of [`BLOCK_FIELDS`].
    fields: [Vec<Range<usize>>; BLOCK_FIELDS.len()],
}

/// The field by which a message is recognised when a content filter returns it.
pub const TICKET_FIELD: &str = "Ppswitch-Ticket";

/// The field by which a stranger's message is recognised when one of our clients forwards it.
pub const STAMP_FIELD: &str = "Ppswitch-Stamp";

/// Fields that appear at most once in each block.
const BLOCK_FIELDS: [&str; 7] = ["Date", "Message-ID", "From", "Sender", "To", "Cc", "Bcc"];

// Indices into `BLOCK_FIELDS`.
const DATE: usize = 0;
const MESSAGE_ID: usize = 1;
const FROM: usize = 2;
const SENDER: usize = 3;

const RESENT: &str = "Resent-";

/// Reads the facts from a header block, which must not include the body.
pub fn scan_header(header: &[u8]) -> HeaderFacts {
    let mut facts = HeaderFacts::default();
    let mut has_message_id = false;
    for field in fields(header) {
        let Some((name, value)) = name_and_value(field.bytes) else { continue };
        if is_named(name, "Received") {
            facts.received_count = facts.received_count.saturating_add(1);
        } else if is_named(name, "DKIM-Signature") {
            facts.signed = true;
            facts.has_dkim = true;
        } else if is_named(name, "From") {
            facts.authors.add_field(value);
        } else if is_named(name, "Sender") {
            facts.agents.add_field(value);
        } else if is_named(name, "Resent-From") && facts.resenders.form() == FromForm::Missing {
            facts.resenders.add_field(value);
        } else if is_named(name, STAMP_FIELD) {
            facts.has_stamp = true;
        } else if is_named(name, TICKET_FIELD) {
            facts.has_ticket = true;
        } else if is_named(name, "TLS-Required") {
            facts.tls_optional |= value.trim_ascii().eq_ignore_ascii_case(b"no");
        } else if is_named(name, "Content-Type") {
            facts.signed |= is_multipart_signed(value);
        } else if is_named(name, "Message-ID") && !has_message_id {
            has_message_id = true;
            facts.message_id = loggable_message_id(value);
        }
    }
    facts
}

/// Whether a type is that of S/MIME and OpenPGP signatures (RFC 1847).
fn is_multipart_signed(content_type: &[u8]) -> bool {
    let signed = b"multipart/signed";
    content_type.get(..signed.len()).is_some_and(|start| start.eq_ignore_ascii_case(signed))
}

fn loggable_message_id(value: &[u8]) -> String {
    let mut id = String::from_utf8_lossy(value).into_owned();
    id.retain(|c| !c.is_control());
    id.truncate(id.floor_char_boundary(MESSAGE_ID_FIELD_BYTES_MAX));
    id
}

#[inline]
fn is_named(name: &[u8], wanted: &str) -> bool {
    name.eq_ignore_ascii_case(wanted.as_bytes())
}

/// Completes a submitted message. Adds `Date`, `Message-ID` and `From` if they are missing. Unless
/// `sender_retain` is set, the message gets a `Sender` field only for an authenticated user whom
/// `From` does not name. If the message was resent, changes only the fields of the last resending.
/// Returns fields to put before `header`.
pub fn fix_up(header: &mut Vec<u8>, submitter: &Submitter<'_>) -> String {
    complete_author(header, submitter);
    let block = Block::newest(header);
    let mut added = block.missing_fields(submitter);

    // A user who sends for somebody else must be named in `Sender`.
    let sends_for_other = block.has(FROM) && !block.names_only_user(FROM, header, submitter);
    let keeps_sender = submitter.sender_retain || block.has_useful_sender(header, submitter);
    if sends_for_other
        && !keeps_sender
        && let Some(user) = submitter.authenticated
    {
        added.field(&block.name(SENDER), &preferably_ascii(user));
    }
    let added = added.finish();

    let removed = if keeps_sender { &[] } else { block.fields[SENDER].as_slice() };
    if block.prefix == RESENT {
        // New fields of a resending must be next to its other fields.
        *header = block.edited_header(header, &added, removed);
        return String::new();
    }
    if !removed.is_empty() {
        *header = block.edited_header(header, "", removed);
    }
    added
}

/// Adds the sender's address to a `From` that has only an encoded name, as some scanners write it.
fn complete_author(header: &mut Vec<u8>, submitter: &Submitter<'_>) {
    let is_name =
        |value: &[u8]| value.starts_with(b"=?") && value.ends_with(b"?=") && !value.contains(&b'@');
    let from = fields(header).find(|field| field.value_of("From").is_some_and(is_name));
    let address = submitter.authenticated.unwrap_or(submitter.envelope_sender);
    if let Some(end) = from.map(|field| field.range.end).filter(|_| !address.is_empty()) {
        header.splice(end..end, format!(" <{}>\r\n", preferably_ascii(address)).into_bytes());
    }
}

impl Block {
    /// Returns the fields of the last resending, which come first in the header. If the message was
    /// not resent, returns its original fields.
    fn newest(header: &[u8]) -> Self {
        let mut original = Self::default();
        let mut resent: Option<Self> = None;
        let mut has_resending_ended = false;
        for RawField { bytes, range } in fields(header) {
            let Some((name, _)) = name_and_value(bytes) else { continue };
            let (prefix, rest) = name.split_at(name.len().min(RESENT.len()));
            let is_resent_field = prefix.eq_ignore_ascii_case(RESENT.as_bytes());
            let name = if is_resent_field { rest } else { name };
            let Some(field) = BLOCK_FIELDS.iter().position(|known| is_named(name, known)) else {
                // Each server adds its `Received` field before the fields of an earlier resending.
                has_resending_ended |= resent.is_some() && name.eq_ignore_ascii_case(b"Received");
                continue;
            };
            if !is_resent_field {
                original.fields[field].push(range);
            } else if !has_resending_ended {
                let block = resent.get_or_insert_with(|| Self {
                    prefix: RESENT,
                    start: range.start,
                    ..Self::default()
                });
                if block.has(field) {
                    // A repeated field belongs to an earlier resending.
                    has_resending_ended = true;
                } else {
                    block.fields[field].push(range);
                }
            }
        }
        resent.unwrap_or(original)
    }

    /// Whether the block has the field with this index in [`BLOCK_FIELDS`].
    fn has(&self, field: usize) -> bool {
        !self.fields[field].is_empty()
    }

    /// Returns the name that a field has in this block, such as `Date` or `Resent-Date`.
    fn name(&self, field: usize) -> String {
        [self.prefix, BLOCK_FIELDS[field]].concat()
    }

    /// Writes those of `Date`, `Message-ID` and `From` that the block lacks.
    fn missing_fields(&self, submitter: &Submitter<'_>) -> HeaderBuilder {
        let mut added = HeaderBuilder::default();
        if !self.has(DATE) {
            added.field(&self.name(DATE), submitter.date);
        }
        if !self.has(MESSAGE_ID) {
            added.field(
                &self.name(MESSAGE_ID),
                &format!("<E{}@{}>", submitter.id, submitter.host_name),
            );
        }
        if !self.has(FROM) {
            let sender = Some(submitter.envelope_sender).filter(|sender| !sender.is_empty());
            if let Some(author) = submitter.authenticated.or(sender) {
                added.field(&self.name(FROM), &preferably_ascii(author));
            }
        }
        added
    }

    /// Returns the header with `inserted` before this block, and without the `removed` fields.
    fn edited_header(&self, header: &[u8], inserted: &str, removed: &[Range<usize>]) -> Vec<u8> {
        let mut edited = header[..self.start].to_vec();
        edited.extend_from_slice(inserted.as_bytes());
        let mut copied_up_to = self.start;
        for field in removed {
            edited.extend_from_slice(&header[copied_up_to..field.start]);
            copied_up_to = field.end;
        }
        edited.extend_from_slice(&header[copied_up_to..]);
        edited
    }

    /// Whether `Sender` names the user, and is not made redundant by their login address in `From`.
    fn has_useful_sender(&self, header: &[u8], submitter: &Submitter<'_>) -> bool {
        let without_aliases = Submitter { own_addresses: &[], ..*submitter };
        let is_from_login_address = self.names_only_user(FROM, header, &without_aliases);
        self.has(FROM) && !is_from_login_address && self.names_only_user(SENDER, header, submitter)
    }

    /// Whether a field names the authenticated user and nobody else.
    fn names_only_user(&self, field: usize, header: &[u8], submitter: &Submitter<'_>) -> bool {
        let Some(user) = submitter.authenticated else { return false };
        let [range] = &self.fields[field][..] else { return false };
        let Some((_, value)) = name_and_value(&header[range.clone()]) else { return false };
        let mut named = Authors::default();
        named.add_field(value);
        let [only] = named.addresses() else { return false };
        AddrSpec::new(only).is_same(user) || submitter.own_addresses.contains(only)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn submit(header: &str, user: Option<&str>, sender_retain: bool) -> (String, String) {
        let mut header = header.as_bytes().to_vec();
        let submitter = Submitter {
            authenticated: user,
            own_addresses: &["alias@d.org".to_owned()],
            envelope_sender: "env@x.org",
            sender_retain,
            id: MessageId { second: 1, counter: 2, node: 3 },
            host_name: "h.org",
            date: "DATE",
        };
        let added = fix_up(&mut header, &submitter);
        (added, String::from_utf8(header).unwrap())
    }

    #[test]
    fn field_names_are_case_insensitive() {
        let header = "RECEIVED: a\r\n\tb\r\nReceived : c\r\nmessage-id:\r\n <x@y>\r\nX-Received: n\r\nFrom: a@b\r\n";
        let facts = scan_header(header.as_bytes());
        assert_eq!(facts.received_count, 2);
        assert_eq!(facts.message_id, "<x@y>");
        assert!(!facts.signed && scan_header(b"dkim-signature: x\r\n").signed);
    }

    #[test]
    fn missing_fields_are_added() {
        let (added, _) = submit("To: z@z\r\n", Some("u@d.org"), false);
        assert_eq!(
            added,
            "Date: DATE\r\nMessage-ID: <E000001-000002-03@h.org>\r\nFrom: u@d.org\r\n"
        );
        let (added, _) = submit("To: z@z\r\n", Some("u@bücher.example"), false);
        assert!(added.ends_with("From: u@xn--bcher-kva.example\r\n"), "{added}");
        assert!(submit("To: z@z\r\n", None, true).0.ends_with("From: env@x.org\r\n"));
    }

    #[test]
    fn complete_message_is_left_alone() {
        let header =
            "Date: d\r\nMessage-ID: <a@b>\r\nFrom: \"A, B\" <U@D.org>\r\nBcc: secret@x\r\n";
        assert_eq!(submit(header, Some("u@d.org"), false), (String::new(), header.into()));
    }

    #[test]
    fn sender_field_names_the_submitter() {
        let header =
            "Date: d\r\nSender: forged@x,\r\n\ty\r\nMessage-ID: <a@b>\r\nFrom: other@x.org\r\n";
        let (added, left) = submit(header, Some("u@d.org"), false);
        assert_eq!(added, "Sender: u@d.org\r\n");
        assert_eq!(left, "Date: d\r\nMessage-ID: <a@b>\r\nFrom: other@x.org\r\n");
        assert_eq!(submit(header, Some("u@d.org"), true), (String::new(), header.into()));
        assert_eq!(submit(header, None, false), (String::new(), left));
        let two = "Date: d\r\nMessage-ID: <a@b>\r\nFrom: u@d.org, v@d.org\r\n";
        assert_eq!(submit(two, Some("u@d.org"), false).0, "Sender: u@d.org\r\n");
    }

    #[test]
    fn added_sender_has_an_ascii_domain() {
        let (added, _) = submit("From: other@x.org\r\n", Some("u@bücher.example"), false);
        assert!(added.ends_with("Sender: u@xn--bcher-kva.example\r\n"), "{added}");
    }

    #[test]
    fn alias_does_not_reveal_the_login() {
        let start = "Date: d\r\nMessage-ID: <a@b>\r\n";
        for fields in ["From: alias@d.org\r\n", "From: x@x.org\r\nSender: A <alias@d.org>\r\n"] {
            let header = format!("{start}{fields}");
            assert_eq!(submitted(&header), header);
        }
    }

    /// Returns the whole header after `u@d.org` has submitted the message.
    fn submitted(header: &str) -> String {
        let (added, left) = submit(header, Some("u@d.org"), false);
        format!("{added}{left}")
    }

    const ORIGINAL: &str = "Date: d\r\nSender: list@l.org\r\nFrom: author@a.org\r\n";

    #[test]
    fn resent_message_keeps_its_original_fields() {
        let resent = "Resent-From: other@x.org\r\nResent-To: z@z\r\n";
        let id = "<E000001-000002-03@h.org>";
        assert_eq!(
            submitted(&format!("{resent}{ORIGINAL}")),
            format!(
                "Resent-Date: DATE\r\nResent-Message-ID: {id}\r\nResent-Sender: u@d.org\r\n{resent}{ORIGINAL}"
            )
        );
        // No field says who resent the message, so `Resent-From` is added.
        let header = submitted(&format!("Resent-To: z@z\r\n{ORIGINAL}"));
        assert!(header.contains("Resent-From: u@d.org\r\nResent-To: z@z\r\nDate"), "{header}");
        assert!(!header.contains("Resent-Sender"), "{header}");
    }

    #[test]
    fn only_the_last_resending_is_completed() {
        let older = "Received: b\r\nResent-Sender: old@x.org\r\nResent-Date: d\r\nResent-From: old@x.org\r\n";
        let whole = "Resent-Date: d\r\nResent-From: u@d.org\r\nResent-Message-ID: <c@d>\r\n";
        let header = format!("{whole}{older}{ORIGINAL}");
        assert_eq!(submitted(&header), header);
        // The same without a `Received` field between the blocks. New fields are added to the last
        // block.
        let older = older.trim_start_matches("Received: b\r\n");
        let newer = "Resent-Date: d\r\nResent-From: x@x.org\r\nResent-Message-ID: <c@d>\r\nResent-Sender: forged@x\r\n";
        let kept = newer.trim_end_matches("Resent-Sender: forged@x\r\n");
        assert_eq!(
            submitted(&format!("X-Mailer: m\r\n{newer}{older}{ORIGINAL}")),
            format!("X-Mailer: m\r\nResent-Sender: u@d.org\r\n{kept}{older}{ORIGINAL}")
        );
    }

    #[test]
    fn second_from_field_does_not_hide_the_submitter() {
        let two = "Date: d\r\nMessage-ID: <a@b>\r\nFrom: u@d.org\r\nFrom: chief@d.org\r\n";
        assert!(submitted(two).contains("Sender: u@d.org\r\n"));
    }
}
