//! The input and the results of routing.

use std::fmt;

use ppsw_base::{Expansion, MessageId, Owner, SenderKind};
use ppsw_mail::{AddrSpec, message::Status};

use super::destination::{Destination, Protocol};
use crate::language::diagnostic::Place;

/// The route result of one final address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteResult {
    Deliver(Box<Destination>),
    /// Cannot be delivered. The reason appears in the bounce and the SMTP reply.
    Fail(String),
    /// Cannot be routed at the moment, with the reason.
    Defer(String),
    /// Must be replaced by these addresses, and the expansion must be recorded. Only
    /// [`route_recipients`] returns this.
    Expand(Vec<String>),
}

impl fmt::Display for RouteResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Deliver(to) if to.transport.is_empty() => f.write_str("takes it"),
            Self::Deliver(to) => write!(f, "takes it for transport {}", to.transport),
            Self::Fail(why) => write!(f, "fails it: {why}"),
            Self::Defer(why) => write!(f, "defers it: {why}"),
            Self::Expand(into) => write!(f, "expands it to {} addresses", into.len()),
        }
    }
}

/// A final address of a recipient.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The address for RCPT.
    pub address: String,
    /// If this is a copy that a router with `unseen` made, the name of that router.
    pub copy: Option<String>,
    /// The sender must get no report about this copy.
    pub is_blind: bool,
    /// The addresses between the recipient and this one, recipient first. Empty if no router
    /// changed the address.
    pub parents: Vec<String>,
    /// Envelope sender from `errors-to`, which replaces that of the message.
    pub errors_to: Option<String>,
    pub result: RouteResult,
    /// The status code of a failure or a deferral, if routers have given one.
    pub status: Option<Status>,
    /// The next hop that the policy names, if the address is deferred because it was not found.
    pub missing_hop: Option<String>,
}

impl Target {
    /// Whether the cause of a deferral is in the tables or the policy, so that waiting does not help.
    #[must_use]
    pub fn is_misconfigured(&self) -> bool {
        matches!(self.status, Some(Status::CONFIGURATION | Status::LOOP | Status::LIST))
    }

    /// Whether [`Self::key`] has made this key for a copy.
    #[must_use]
    pub fn is_key_of_copy(key: &str) -> bool {
        key[AddrSpec::leading(key).len()..].starts_with(" via ")
    }

    /// Returns a key that is unique among the targets of a recipient. It also distinguishes a copy
    /// from the delivery to the same address.
    #[must_use]
    pub fn key(&self) -> String {
        if let Some(router) = &self.copy {
            return format!("{} via {router}", self.address);
        }
        match &self.result {
            RouteResult::Expand(_) => Expansion::key(&self.address),
            // List names ignore case. Two spellings must not give the members two copies.
            RouteResult::Deliver(to) if to.protocol == Protocol::List => {
                self.address.to_lowercase()
            }
            _ => self.address.clone(),
        }
    }
}

/// The message context: facts that routers may ask for.
#[derive(Clone, Copy, Debug, Default)]
pub struct MessageContext<'a> {
    /// `None` in a verification, when the message has no id yet.
    pub id: Option<MessageId>,
    /// Sender of the message, empty for a bounce.
    pub sender: &'a str,
    /// The personality that received the message, empty if unknown.
    pub personality: &'a str,
    /// `None` until the message has been accepted.
    pub kind: Option<SenderKind>,
    /// A content filter or a rule found spam or malware when the message arrived.
    pub is_spam: bool,
    /// The label that rules have put on the message. Empty if it has none, and in a verification.
    pub label: &'a str,
    /// Routers with `content-filter` apply. Without this, routing finds the final destination.
    pub awaits_filter: bool,
    /// The relay guard applies: a stranger has sent the message, and no session has vouched for it.
    pub is_guarded: bool,
    /// The session's notes on how some of its recipients were made.
    pub judged: &'a [ppsw_base::JudgedRecipient],
}

/// A recipient of a queued message.
#[derive(Clone, Debug)]
pub struct QueuedRecipient<'a> {
    pub address: &'a str,
    /// The addresses from which recorded expansions made this one, oldest first.
    pub ancestors: Vec<&'a str>,
    /// `None` if the address is routed as for new mail.
    pub accepted: Option<Acceptance<'a>>,
}

impl<'a> QueuedRecipient<'a> {
    /// Creates a recipient that is routed as for new mail, and comes from no expansion.
    #[must_use]
    pub const fn new(address: &'a str) -> Self {
        Self { address, ancestors: Vec::new(), accepted: None }
    }
}

/// The owner that a recipient address had when the message was accepted, and the time of that.
#[derive(Clone, Copy, Debug)]
pub struct Acceptance<'a> {
    pub owner: &'a Owner,
    pub received_ms: u64,
}

/// The result of verifying an address during an SMTP session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verified {
    /// The final address and its destination. `None` if there are several addresses.
    Yes(Option<Reached>),
    /// A permanent failure, with its reason.
    No(String),
    /// A temporary failure, with its reason.
    Later(String),
    /// A temporary failure to look up the hosts, with its reason.
    Unresolved(String),
}

/// The only final address that a verified address leads to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reached {
    pub address: String,
    pub destination: Box<Destination>,
    /// A router has changed the address.
    pub redirected: bool,
    /// Envelope sender from `errors-to`, which replaces that of the message.
    pub errors_to: Option<String>,
}

/// The result of one router in a route trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TriedRouter {
    pub name: String,
    pub place: Place,
    pub outcome: String,
    /// Lookups in tables and in the DNS, with their results.
    pub lookups: Vec<String>,
    /// Whether no further router is asked about this address.
    pub decides: bool,
}

/// A trace step: an address and the routers that were asked about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceStep {
    pub address: String,
    /// Index of the trace step whose address led to this one.
    pub parent: Option<usize>,
    pub routers: Vec<TriedRouter>,
}
