//! All events that the mail log can contain. `docs/reference/logs.md` explains each event and
//! field.

use compact_str::CompactString;
use ppsw_base::{Envelope, Owner, UnixMs};
use serde::Serialize;

/// An event with its time, as it is passed to the writer.
#[derive(Clone, Debug)]
pub(super) struct Record {
    pub(super) time: UnixMs,
    pub(super) event: Event,
}

/// A line of `events.jsonl`.
#[derive(Debug, Serialize)]
pub(super) struct JsonLine<'a> {
    /// RFC 3339 with milliseconds.
    pub(super) time: &'a str,
    /// The node that writes.
    pub(super) node: u64,
    #[serde(flatten)]
    pub(super) event: &'a Event,
}

/// An event. Its type becomes the JSON member `event`.
#[derive(Clone, Debug, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(super) enum Event {
    /// A message was accepted or created (`<=` in `mainlog`).
    Arrival(Arrival),
    /// An address in an incoming message was rewritten.
    Rewriting { id: String, old: String, place: String, new: String, rule: usize },
    /// An address has got the message (`=>`, or `->` for further ones in the same transaction).
    Delivery(Delivery),
    /// An address has failed permanently (`**`).
    Failure(AddressAttempt),
    /// An address has failed temporarily (`==`).
    Deferral(AddressAttempt),
    /// The answer of a host that was tried, when another host has decided the result.
    HostAnswer(AddressAttempt),
    /// All recipients are finished (`Completed`).
    Completion { id: CompactString, queue_seconds: f64 },
    /// A bounce could not be delivered, and was dropped.
    BounceDropped { id: String, age_seconds: f64 },
    /// An operator changed a message in the queue.
    Operator(Operator),
    /// The outcome of an attempt could not be recorded, so duplicates are possible.
    OutcomeLost { id: String, text: String },
    /// The author of an outgoing copy was replaced, or a requested change to it was not made.
    Change { id: String, text: String },
    /// A command, message or connection was refused.
    Rejection(Rejection),
    /// A wrong password.
    AuthenticationFailure { peer: Client, mechanism: String, user: String },
    /// The client violated the protocol.
    ProtocolError { peer: Client, text: String },
    /// The connection ended without QUIT.
    ConnectionLost { peer: Client, text: String, in_transaction: bool },
    /// A connection was refused before an SMTP session began.
    ConnectionRefused { client: String, server: String, text: String },
    /// Text from a rule's `log` modifier.
    Note { peer: Client, text: String },
    /// A member of the help desk has searched or changed something on the web pages.
    Helpdesk { by: String, text: String },
    /// An operator has changed something in the console.
    Console { by: String, text: String },
    /// A user has changed something on their own web pages.
    Account { user: String, text: String },
    /// Number of events that were lost because the writer was too slow.
    Lost { count: u64 },
}

impl Event {
    /// Whether the event belongs to the audit trail, which has a file of its own.
    pub(super) const fn is_audited(&self) -> bool {
        matches!(self, Self::Helpdesk { .. } | Self::Console { .. })
    }
}

/// The client of a session. Unknown fields are empty.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Client {
    /// Address and port.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub client: CompactString,
    /// Verified reverse name.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub client_name: CompactString,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub helo: CompactString,
    /// Our address and port.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub server: CompactString,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub personality: CompactString,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub protocol: CompactString,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub tls: CompactString,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub authenticated: CompactString,
}

/// The account ids of the people whom a message or a refusal concerns. An empty id means nobody.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Accounts {
    /// The account of each recipient, followed by those of the recipients that a rule or a filter
    /// has replaced.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    accounts: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sender_account: Option<String>,
    /// The account of the authenticated user.
    #[serde(skip_serializing_if = "Option::is_none")]
    user_account: Option<String>,
}

impl Accounts {
    #[must_use]
    pub fn new(accounts: Vec<String>, sender: &Owner, user: &Owner) -> Self {
        Self { accounts, sender_account: sender.logged(), user_account: user.logged() }
    }
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct Arrival {
    pub(super) id: CompactString,
    pub(super) sender: CompactString,
    pub(super) recipients: Vec<String>,
    /// For each recipient, the address that the client has given, unless all are unchanged.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) given: Vec<String>,
    /// The accepted recipients that a rule or a filter has taken away.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) replaced: Vec<String>,
    #[serde(flatten)]
    pub(super) accounts: Accounts,
    pub(super) size: u64,
    #[serde(flatten)]
    pub(super) peer: Client,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) mechanism: String,
    /// Subject of the client's certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) certificate: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) certificate_verified: Option<bool>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) message_id: String,
    /// For a bounce or warning, the message that it reports on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) about: Option<String>,
    /// For a message of another cluster, `CLUSTER/ID` there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) former_id: Option<String>,
    pub(super) receive_seconds: f64,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) discarded: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) held_as_spam: bool,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct Delivery {
    #[serde(flatten)]
    pub(super) attempt: AddressAttempt,
    /// Whether this is not the first address of its transaction.
    pub(super) further: bool,
    pub(super) size: u64,
    pub(super) queue_seconds: f64,
    pub(super) delivery_seconds: f64,
}

/// The fields that deliveries, failures and deferrals of one address have in common.
#[derive(Clone, Debug, Serialize)]
pub(super) struct AddressAttempt {
    pub(super) id: CompactString,
    pub(super) address: CompactString,
    /// Addresses that led to this one, beginning with the recipient.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) parents: Vec<String>,
    pub(super) sender: CompactString,
    pub(super) return_path: CompactString,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) router: CompactString,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) transport: CompactString,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) host: CompactString,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) host_address: CompactString,
    /// TLS version and cipher suite.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) tls: String,
    /// How the host's certificate was verified: `no`, `yes` or `dane`.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) tls_verified: CompactString,
    /// Reply of the host, or our own reason.
    pub(super) text: String,
    /// For a deferral, the time of the next attempt in the format of RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) next_due: Option<String>,
    /// A router has discarded the message for this address.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) discarded: bool,
    /// The address has failed because the application that sent the message may not write to it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) suppressed: bool,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct Operator {
    pub(super) id: String,
    /// `retried`, `held`, `released`, `bounced`, `dropped` or `redirected`.
    pub(super) verb: &'static str,
    /// Name of the operator's certificate.
    pub(super) by: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) reason: String,
    /// The recipients concerned, unless it is the whole message. Only the first ones if there are
    /// many.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) addresses: Vec<String>,
    /// The new address, if the verb is `redirected`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) to: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Rejection {
    #[serde(flatten)]
    pub(super) peer: Client,
    pub(super) stage: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) sender: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) recipient: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) recipients: Vec<String>,
    #[serde(flatten)]
    pub(super) accounts: Accounts,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) message_id: String,
    /// Our reply.
    pub(super) text: String,
    pub(super) permanent: bool,
    /// Whether a permanent refusal was turned into a temporary one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) soft_bounce: bool,
    /// The line number of the policy rule that refused, if a rule did.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rule_line: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rule_text: Option<String>,
}

impl Client {
    /// Returns the client from which a message came.
    pub(super) fn from_envelope(envelope: &Envelope) -> Self {
        let origin = &envelope.origin;
        Self {
            client: origin.client.as_str().into(),
            client_name: origin.client_name.as_str().into(),
            helo: origin.helo.as_str().into(),
            server: origin.server.as_str().into(),
            personality: origin.personality.as_str().into(),
            protocol: origin.protocol.as_str().into(),
            tls: origin.tls.as_str().into(),
            authenticated: origin.authenticated.as_str().into(),
        }
    }
}
