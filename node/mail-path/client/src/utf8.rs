//! Internationalised mail (RFC 6531): which parts of a message a server without `SMTPUTF8` can
//! accept.
//!
//! Many clients declare `SMTPUTF8` for all their mail if it is offered, so their declaration says
//! nothing. Only an envelope without an ASCII form needs it, because servers have always accepted
//! raw UTF-8 in the header.

use std::{borrow::Cow, collections::VecDeque};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_mail::{
    AddrSpec, ascii_address,
    local_part::{quoted, unquoted},
    message::Status,
};
use ppsw_policy::{
    retry::Cause,
    route::{ClientOptions, Protocol},
    transaction::HEADER_BYTES_MAX,
};
use ppsw_spool::{log::LogError, queue::BodySource};

use super::{
    diagnostic::Diagnostic,
    envelope::{Mail, Rcpt, RecipientResult},
};

/// How far to search for the end of the header: the largest header that is accepted, and as much
/// again for added fields.
const SCANNED_BYTES_MAX: usize = 2 * HEADER_BYTES_MAX;

/// Answer for a recipient that needs `SMTPUTF8`, from a server without it. Another host may offer
/// it, so the recipient fails only after all have been asked.
pub(super) fn smtputf8_refusal() -> RecipientResult {
    let text = "the message needs SMTPUTF8, which the remote mail server does not offer";
    RecipientResult::Deferred {
        why: Diagnostic::local(Status::NO_UTF8.in_class(5), text),
        elsewhere: true,
        cause: Cause::Utf8,
    }
}

/// Returns the value of `ORCPT` for a server without `SMTPUTF8`, with `\x{HEX}` escapes (RFC 6533
/// §3). Only the address type `utf-8` has these, so other values that are not ASCII become empty.
fn ascii_orcpt(original: &str) -> String {
    if !original.is_ascii() && !original.to_ascii_lowercase().starts_with("utf-8;") {
        return String::new();
    }
    let mut out = String::with_capacity(original.len());
    for character in original.chars() {
        match character {
            '\0'..='\x7f' => out.push(character),
            // For example, `é` becomes `\x{E9}`.
            other => out.push_str(&format!("\\x{{{:X}}}", u32::from(other))),
        }
    }
    out
}

fn is_ascii_recipient(recipient: &Rcpt) -> bool {
    recipient.address.is_ascii() && recipient.original.is_ascii()
}

/// The extent to which a server can take internationalized mail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Utf8Support {
    /// The server offers `SMTPUTF8`, so it takes any address.
    Offered,
    /// The server lacks the extension, so it takes only addresses that have an ASCII form.
    Missing,
    /// The server lacks the extension, but is a mail store, which makes the final delivery. It can
    /// do without a sender or a subaddress that has no ASCII form.
    Store,
}

impl Utf8Support {
    pub(super) fn new(is_offered: bool, protocol: Protocol, client: &ClientOptions) -> Self {
        // A content filter sends the message back with the envelope that it was given, so a
        // downgrade would lose the original addresses for good.
        let is_store = client.downgrades_utf8.unwrap_or(protocol == Protocol::Lmtp)
            && !client.is_content_filter;
        if is_offered {
            Self::Offered
        } else if is_store {
            Self::Store
        } else {
            Self::Missing
        }
    }

    /// Returns the sender in ASCII. If there is no such form, a store gets the null sender: an
    /// invented address could be somebody else's, and the null sender also keeps the store from
    /// answering. Our own reports still go to the real sender.
    fn ascii_sender(self, sender: &str) -> Option<String> {
        let ascii = ascii_address(sender).map(Cow::into_owned);
        if self == Self::Store {
            return Some(ascii.unwrap_or_default());
        }
        ascii
    }

    /// Returns a recipient in ASCII. A store finds the mailbox without the subaddress (RFC 5233).
    fn ascii_recipient(self, address: &str) -> Option<String> {
        if let Some(ascii) = ascii_address(address) {
            return Some(ascii.into_owned());
        }
        if self != Self::Store {
            return None;
        }
        let (local, domain) = AddrSpec::new(address).parts()?;
        let local = unquoted(local);
        let (user, _) = local.split_once('+')?;
        if user.is_empty() {
            return None;
        }
        ascii_address(&format!("{}@{domain}", quoted(user))).map(Cow::into_owned)
    }
}

/// Sender and recipients in a form that one server can accept.
pub(super) struct FittedEnvelope<'a> {
    pub(super) mail: Cow<'a, Mail>,
    pub(super) recipients: Cow<'a, [Rcpt]>,
    /// The index of each of `recipients` in the original list. `None` if that list is unchanged.
    pub(super) sendable_recipients: Option<Vec<usize>>,
}

impl<'a> FittedEnvelope<'a> {
    /// Adapts an envelope to a server, and leaves out the recipients that cannot be sent there.
    /// `has_utf8_header` says that the message's header is not all ASCII.
    pub(super) fn new(
        mail: &'a Mail,
        recipients: &'a [Rcpt],
        has_utf8_header: bool,
        support: Utf8Support,
    ) -> Self {
        let needs_smtputf8 = has_utf8_header
            || !mail.sender.is_ascii()
            || !recipients.iter().all(is_ascii_recipient);
        let mail = if needs_smtputf8 == mail.smtputf8 {
            Cow::Borrowed(mail)
        } else {
            Cow::Owned(Mail { smtputf8: needs_smtputf8, ..mail.clone() })
        };
        if !needs_smtputf8 || support == Utf8Support::Offered {
            return Self { mail, recipients: Cow::Borrowed(recipients), sendable_recipients: None };
        }

        // The envelope has to be converted to ASCII. Without a sender, no recipient can be sent.
        let Some(sender) = support.ascii_sender(&mail.sender) else {
            return Self {
                mail,
                recipients: Cow::Borrowed(&[]),
                sendable_recipients: Some(Vec::new()),
            };
        };
        let mail = Cow::Owned(Mail { smtputf8: false, sender, ..mail.into_owned() });

        let mut sendable = Vec::new();
        let mut fitted = Vec::new();
        for (index, recipient) in recipients.iter().enumerate() {
            let Some(address) = support.ascii_recipient(&recipient.address) else { continue };
            let original = ascii_orcpt(&recipient.original);
            sendable.push(index);
            fitted.push(Rcpt { address, original, notify: recipient.notify.clone() });
        }
        Self { mail, recipients: Cow::Owned(fitted), sendable_recipients: Some(sendable) }
    }
}

/// A message whose beginning can be read before it is sent.
pub(super) struct PeekableBody<'a> {
    body: &'a mut dyn BodySource,
    /// Chunks that were read in advance.
    buffered_chunks: VecDeque<Bytes>,
}

impl<'a> PeekableBody<'a> {
    pub(super) fn new(body: &'a mut dyn BodySource) -> Self {
        Self { body, buffered_chunks: VecDeque::new() }
    }

    /// Whether a field of the message's header contains characters that are not ASCII. Headers of
    /// MIME parts do not count, because servers have always accepted them.
    pub(super) async fn has_utf8_header(&mut self) -> Result<bool, LogError> {
        let mut position = HeaderPosition::LineStart;
        let mut scanned_bytes = 0;
        while scanned_bytes < SCANNED_BYTES_MAX {
            let Some(chunk) = self.body.next().await? else { break };
            scanned_bytes += chunk.len();
            position = position.advance(&chunk);
            self.buffered_chunks.push_back(chunk);
            if matches!(position, HeaderPosition::Body | HeaderPosition::Utf8) {
                break;
            }
        }
        Ok(position == HeaderPosition::Utf8)
    }
}

#[async_trait]
impl BodySource for PeekableBody<'_> {
    async fn next(&mut self) -> Result<Option<Bytes>, LogError> {
        match self.buffered_chunks.pop_front() {
            Some(chunk) => Ok(Some(chunk)),
            None => self.body.next().await,
        }
    }
}

/// The state of a scan for bytes that are not ASCII in a header. `Body` and `Utf8` are final.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HeaderPosition {
    LineStart,
    /// In a possible field name.
    Name,
    Value,
    /// After the header.
    Body,
    /// At a character in a value that is not ASCII.
    Utf8,
}

impl HeaderPosition {
    fn advance(mut self, text: &[u8]) -> Self {
        for byte in text {
            self = match (self, byte) {
                (Self::Body | Self::Utf8, _) => return self,
                (_, b'\r') => self,
                (Self::LineStart, b' ' | b'\t') | (Self::LineStart | Self::Name, b':') => {
                    Self::Value
                }
                // An empty line, or one that is not a field, belongs to the body.
                (Self::LineStart | Self::Name, b'\n' | 0x80..) => Self::Body,
                (Self::LineStart | Self::Name, _) => Self::Name,
                (Self::Value, b'\n') => Self::LineStart,
                (Self::Value, 0x80..) => Self::Utf8,
                (Self::Value, _) => Self::Value,
            };
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn original_recipients_are_escaped() {
        assert_eq!(ascii_orcpt("rfc822;a@b"), "rfc822;a@b");
        assert_eq!(ascii_orcpt("UTF-8;pelé@b"), r"UTF-8;pel\x{E9}@b");
        assert_eq!(ascii_orcpt("rfc822;pelé@b"), "");
    }

    #[test]
    fn only_values_of_the_header_count() {
        for (text, expected) in [
            ("A: b\r\nSubject: é\r\n", HeaderPosition::Utf8),
            ("A: b\r\n é\r\n", HeaderPosition::Utf8),
            ("A: b\r\n\r\né: é", HeaderPosition::Body),
            ("A: b\n\né: é", HeaderPosition::Body),
            ("A: b\r\nno field é\r\n", HeaderPosition::Body),
            ("A: b\r\nno field\r\nB: é\r\n", HeaderPosition::Body),
            ("\r\nA: é", HeaderPosition::Body),
            ("A: b\r\nB", HeaderPosition::Name),
        ] {
            // As one piece, and byte by byte.
            assert_eq!(HeaderPosition::LineStart.advance(text.as_bytes()), expected, "{text:?}");
            let bytes = text.as_bytes().chunks(1);
            assert_eq!(
                bytes.fold(HeaderPosition::LineStart, HeaderPosition::advance),
                expected,
                "{text:?}"
            );
        }
    }
}
