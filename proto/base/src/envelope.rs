//! The envelope of a message.
//!
//! An address can pass to another person while mail is queued. So the envelope also records the
//! [`Owner`] of each address: the account that it belonged to when the message was accepted.

use bytes::Bytes;

use crate::{ApplicationMail, Owner, Provenance, Submission, UnixMs};

/// Origin of a message, for `Received`, logs and policy at delivery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// Client address and port; empty for messages created here (bounces).
    pub client: String,
    /// Verified reverse name, empty if none.
    pub client_name: String,
    pub helo: String,
    /// Server address and port that the client connected to.
    pub server: String,
    /// The service that accepted the message: `mx`, `smart`, `submit` or `local`.
    pub personality: String,
    /// `SMTP`, `ESMTP`, `ESMTPS`, `ESMTPA`, `ESMTPSA`, `UTF8SMTP…` (RFC 3848, RFC 6531).
    pub protocol: String,
    /// Authenticated user, empty if none.
    pub authenticated: String,
    /// `AUTH=` of MAIL (RFC 4954), empty if none.
    pub auth_sender: String,
    /// TLS version and cipher, empty without TLS.
    pub tls: String,
}

/// Data that the SMTP server knows when it accepts a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Envelope {
    /// Reverse-path without brackets; empty for a bounce.
    pub sender: String,
    /// Forward-paths, in the order given, with their DSN parameters.
    pub recipients: Vec<Recipient>,
    pub origin: Origin,
    pub received: UnixMs,
    /// Header fields (whole lines with CRLF) added before the received content: `Received` and
    /// corrections.
    pub prepend: Bytes,
    /// `BODY=8BITMIME` was given, or the content is 8-bit.
    pub eight_bit: bool,
    /// `SMTPUTF8` was given.
    pub smtputf8: bool,
    /// NUL bytes in the content.
    pub nul_count: u64,
    /// `RET=` of MAIL, if it was given.
    pub ret: Option<Ret>,
    /// `ENVID=` of MAIL, as given (xtext).
    pub envelope_id: String,
    /// `Message-ID` field's value for the log, cut at 256 bytes; empty if none.
    pub message_id_field: String,
    /// Number of `Received` fields in the message.
    pub received_count: u32,
    /// The message is held until an operator releases it, or filters have checked it.
    pub quarantine: Option<Quarantine>,
    pub tls: TlsDemand,
    /// `None` if a node of version 0.2.0 or older has accepted or rewritten the message.
    pub provenance: Option<Provenance>,
    /// The owner of `sender`, for whom reports are meant.
    pub sender_owner: Owner,
    /// The account of the user who has logged in.
    pub user_owner: Owner,
    /// The recipients that were accepted, but which a rule or a filter has then discarded, removed
    /// or replaced. They are kept only for the log.
    pub replaced: Vec<Recipient>,
    /// The label that rules have put on the message for the routers; empty if none.
    pub label: String,
    /// It is boxed, so that other mail does not pay for its size.
    pub application: Option<Box<ApplicationMail>>,
}

impl Envelope {
    /// Returns the facts for events, if an application has sent the message.
    #[must_use]
    pub fn submission(&self) -> Option<&Submission> {
        match self.application.as_deref()? {
            ApplicationMail::Sent(submission) => Some(submission),
            ApplicationMail::Event(_) => None,
        }
    }

    /// Returns the name of the application, if the message is an event for one.
    #[must_use]
    pub fn event_for(&self) -> Option<&str> {
        match self.application.as_deref()? {
            ApplicationMail::Sent(_) => None,
            ApplicationMail::Event(application) => Some(application),
        }
    }

    /// Records in `notice`, the envelope of a report about this message, that it is meant for the
    /// person who has sent it, and not for a later owner of their address.
    pub fn address_to_sender(&self, notice: &mut Self) {
        for recipient in &mut notice.recipients {
            if recipient.address.eq_ignore_ascii_case(&self.sender) {
                recipient.owner = self.sender_owner.clone();
            }
        }
    }
}

/// The part of a message that its sender wants to get back if it fails (RFC 3461 §4.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ret {
    Full,
    Headers,
}

impl Ret {
    /// Reads the two flags by which stored envelopes express this.
    #[must_use]
    pub const fn from_flags(headers_only: bool, full: bool) -> Option<Self> {
        if headers_only {
            Some(Self::Headers)
        } else if full {
            Some(Self::Full)
        } else {
            None
        }
    }

    /// Returns the value of the parameter.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Full => "FULL",
            Self::Headers => "HDRS",
        }
    }
}

/// Demand of the sender for TLS on the way to the recipients (RFC 8689).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsDemand {
    /// Use TLS as the recipients' domains demand it.
    #[default]
    Published,
    /// Verified TLS everywhere (`REQUIRETLS` of MAIL).
    Required,
    /// Deliver even if TLS fails (the field `TLS-Required: No`).
    Optional,
}

/// Why a message is held.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quarantine {
    pub reason: String,
    /// Spam score in hundredths of a point.
    pub score: Option<i32>,
    /// Filters that check the message later. If they find nothing, it is released.
    pub unchecked: Vec<String>,
    /// It is held only for its spam score or by its recipients' choices, so each may release it.
    pub is_spam: bool,
}

impl Quarantine {
    /// The prefix of `reason` for a message that would have been refused if it had no other
    /// recipients.
    pub const UNWANTED: &str = "not wanted: ";
}

/// One forward-path of an envelope.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recipient {
    pub address: String,
    /// `NOTIFY=` as given (`NEVER`, `SUCCESS,FAILURE`), empty if absent.
    pub notify: String,
    /// `ORCPT=` as given, empty if absent.
    pub original: String,
    /// The address in RCPT, if a rule or a filter has replaced it. Otherwise empty.
    pub given: String,
    /// The owner of `address` when it was accepted.
    pub owner: Owner,
}

impl Recipient {
    /// Returns the address that the sender has used.
    #[must_use]
    pub fn as_given(&self) -> &str {
        if self.given.is_empty() { &self.address } else { &self.given }
    }
}

/// The replacement of one address, such as an alias or a mailing list, by further recipients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Expansion {
    /// Index into `QueuedMessage::recipients`.
    pub recipient: u32,
    /// The address that was expanded. The recipient is this address or led to it.
    pub address: String,
    /// Addresses between the recipient and the expanded address, recipient first. Empty if the
    /// recipient itself was expanded.
    pub parents: Vec<String>,
    /// The envelope sender for the new recipients, if it is not that of the message.
    pub errors_to: Option<String>,
}

impl Expansion {
    /// Returns the text by which the spool records that an address has been expanded. It cannot be
    /// mistaken for an address, because those contain no spaces outside quotes.
    #[must_use]
    pub fn key(address: &str) -> String {
        format!("{address} expanded")
    }
}
