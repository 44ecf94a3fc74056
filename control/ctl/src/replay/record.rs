//! The facts that logs give about an envelope, in the same form for all mail servers.
//!
//! A *recipient* is an address as the client gave it. Aliases and forwarding turn it into one or
//! more final addresses, to which the mail is delivered.

use std::{collections::BTreeMap, net::IpAddr};

use ppsw_policy::{
    Stage,
    offline::{Envelope, Unknown, Unknowns},
};

/// The position of a log line: the index of its file, and its line number.
pub(super) type LogPosition = (usize, u64);

/// A refusal, or a message with all its lines.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) place: LogPosition,
    pub(super) body: Body,
}

/// The content of a record, which depends on whether the log says enough for a replay.
#[derive(Debug)]
pub(super) enum Body {
    /// The result was decided by something that cannot be replayed.
    Unreplayable(Unknown),
    Replayable(Box<Logged>),
}

/// An envelope and its result.
#[derive(Debug)]
pub(super) struct Logged {
    pub(super) envelope: Envelope,
    /// The facts that the log does not give.
    pub(super) unknown: Unknowns,
    pub(super) result: Result<Accepted, Refused>,
}

/// A command that the server has refused before it saw the content.
#[derive(Debug)]
pub(super) struct Refused {
    pub(super) stage: Stage,
    pub(super) is_permanent: bool,
    pub(super) text: String,
    /// The facts outside the envelope that may have caused the refusal, judging by its text.
    pub(super) possible_causes: Unknowns,
}

/// The fate of a message that the server has accepted.
#[derive(Debug, Default)]
pub(super) struct Accepted {
    /// The sender after rewriting.
    pub(super) sender: Option<String>,
    pub(super) handling: Handling,
    /// The message may have been held or discarded because of its content.
    pub(super) is_unexplained: bool,
    /// The deliveries, keyed by recipient and final address. The final address is `None` if the log
    /// does not name it, as for a mailbox, file or program.
    pub(super) deliveries: BTreeMap<(String, Option<String>), DeliveryEnd>,
    /// Whether `deliveries` is known to list all final addresses of the message.
    pub(super) is_complete: bool,
}

impl Accepted {
    /// Notes that the message was held or discarded, for a reason that the log does not give.
    pub(super) fn set_unexplained(&mut self, handling: Handling) {
        self.handling = handling;
        self.is_unexplained = true;
    }
}

/// The action that the server took on a message when it accepted it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Handling {
    #[default]
    Queued,
    Held,
    Discarded,
}

/// Where the mail for a final address went.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DeliveryEnd {
    /// To a host, whether that took it or not.
    Host {
        name: String,
        address: Option<IpAddr>,
        port: Option<u16>,
    },
    /// To a mailbox or program on the server itself.
    Local,
    Discarded,
    /// The configuration says that the address does not exist.
    Unroutable,
    /// It failed before a host was asked, perhaps because of the DNS.
    Failed,
    /// It was deferred, and no host is named.
    Waiting,
}

impl std::fmt::Display for DeliveryEnd {
    /// Writes words that can follow the address.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Host { name, port: Some(port), .. } => write!(f, "went to {name}:{port}"),
            Self::Host { name, .. } => write!(f, "went to {name}"),
            Self::Local => f.write_str("was delivered locally"),
            Self::Discarded => f.write_str("was discarded"),
            Self::Unroutable | Self::Failed => f.write_str("bounced"),
            Self::Waiting => f.write_str("was deferred"),
        }
    }
}
