//! A message to send, its recipients, and their answers.
//!
//! A delivery may try several hosts for a recipient, for as long as its [`DeliveryAnswer`] is
//! *open*. [`DeliveryAnswer::merge`] keeps the most informative of their answers, and
//! [`DeliveryAnswer::finalise`] settles the result after the last host.

use std::time::Duration;

use ppsw_base::{Ret, UnixMs};
use ppsw_policy::retry::Cause;

use super::{diagnostic::Diagnostic, hosts::HostAddress, tls::Encryption, xforward::Xforward};

/// Everything about a message except its content.
#[derive(Clone, Debug, Default)]
pub struct Mail {
    /// Reverse-path, empty for `<>`.
    pub sender: String,
    /// The reverse-path before the transport has rewritten it, which chooses the login.
    pub original_sender: Option<String>,
    pub size: u64,
    pub eight_bit: bool,
    /// The client declared `SMTPUTF8`. Each transaction finds out whether it is needed.
    pub smtputf8: bool,
    pub require_tls: RequireTls,
    pub strip_nul: bool,
    pub fold_long_lines: bool,
    /// How much of the message a bounce should return (`RET=`, RFC 3461).
    pub ret: Option<Ret>,
    pub envelope_id: String,
    /// The details of the original client, which a content filter gets with `XFORWARD`.
    pub xforward: Option<Box<Xforward>>,
}

/// Whether the next server must demand TLS in turn (RFC 8689).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RequireTls {
    #[default]
    No,
    /// For bounces, whose loss nobody would hear of (RFC 8689 §5).
    IfOffered,
    Always,
}

/// One recipient of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rcpt {
    pub address: String,
    /// The `NOTIFY=` parameter (RFC 3461), or empty if it was not given.
    pub notify: String,
    /// The `ORCPT=` parameter (RFC 3461), or empty if it was not given.
    pub original: String,
}

/// Answer for one recipient.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecipientResult {
    Delivered(Diagnostic),
    Failed(Diagnostic),
    /// A temporary failure. With `elsewhere`, another host may be asked now, because this one has
    /// not taken the message.
    Deferred {
        why: Diagnostic,
        elsewhere: bool,
        cause: Cause,
    },
    /// This node cannot read the message now. This is our own problem, and never a reason to give
    /// up.
    Unread(String),
    /// A standing rule has suspended the destination, or a list has to wait. This is never a reason
    /// to give up.
    Suspended {
        text: String,
        rule: Option<u64>,
        until: UnixMs,
    },
    /// This node lost the message's queue partition before it sent the final dot, so no result is
    /// recorded.
    Fenced,
}

impl RecipientResult {
    /// A temporary failure that no other host could avoid.
    pub fn deferred(why: impl Into<Diagnostic>) -> Self {
        Self::Deferred { why: why.into(), elsewhere: false, cause: Cause::Other }
    }

    /// Returns the explanation of a result that a server or a program may have given.
    pub const fn diagnostic(&self) -> Option<&Diagnostic> {
        match self {
            Self::Delivered(why) | Self::Failed(why) | Self::Deferred { why, .. } => Some(why),
            Self::Unread(_) | Self::Suspended { .. } | Self::Fenced => None,
        }
    }

    /// Whether the host objects to our rate, so that asking again at once would make it worse.
    pub const fn is_rate_limited(&self) -> bool {
        matches!(self, Self::Deferred { cause: Cause::Throttled { is_of_rate: true, .. }, .. })
    }
}

/// Answer for one recipient, and the host that gave it.
#[derive(Clone, Debug)]
pub struct DeliveryAnswer {
    pub answer: RecipientResult,
    /// The host that gave the answer; `None` if there was none to ask.
    pub host: Option<HostAddress>,
    /// Whether the host comes from an MX record. Also set for a host that was not asked because it
    /// is down.
    pub is_mx: Option<bool>,
    /// No server has spoken at the address of the host, now or when it was last tried.
    pub is_unreached: bool,
    /// Time from the first connection to the answer.
    pub duration: Duration,
    /// Whether the attempt can omit its own report of a success. Normally this is because the host
    /// got the recipient's `NOTIFY`, and so has taken over the reporting.
    pub sends_dsn: bool,
    /// How the connection was encrypted.
    pub encryption: Encryption,
    /// Output of a program that goes into the bounce.
    pub program_output: String,
    /// The answers of the other hosts that were asked.
    pub other_host_replies: Vec<(HostAddress, String)>,
}

/// How much an answer tells the sender, from least to most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// There was no host to ask.
    NoHost,
    /// There is no route to the host.
    NoRoute,
    /// The host does not support the message.
    Unsupported,
    /// Any other failure, such as a refused connection.
    OtherFailure,
    /// The host was too busy to open a session, or TLS failed.
    BusyOrTlsFailure,
    /// The host deferred a command of the transaction.
    CommandDeferred,
    /// The host objects to our rate.
    RateLimited,
    /// The result is not a deferral that lets another host be asked.
    Conclusive,
}

impl DeliveryAnswer {
    /// An answer that came from no host.
    pub fn new(answer: RecipientResult) -> Self {
        Self {
            answer,
            host: None,
            is_mx: None,
            is_unreached: false,
            duration: Duration::ZERO,
            sends_dsn: false,
            encryption: Encryption::default(),
            program_output: String::new(),
            other_host_replies: Vec::new(),
        }
    }

    /// Whether another host may be asked.
    pub fn is_open(&self) -> bool {
        matches!(self.answer, RecipientResult::Deferred { elsewhere: true, .. })
            && !self.answer.is_rate_limited()
    }

    /// Whether no host has opened a session, or none could be asked.
    pub fn is_unanswered(&self) -> bool {
        matches!(self.answer, RecipientResult::Deferred { elsewhere: true, .. })
            && matches!(
                self.rank(),
                Rank::NoHost | Rank::NoRoute | Rank::OtherFailure | Rank::BusyOrTlsFailure
            )
    }

    pub const fn is_throttled(&self) -> bool {
        matches!(self.answer, RecipientResult::Deferred { cause: Cause::Throttled { .. }, .. })
    }

    fn rank(&self) -> Rank {
        let RecipientResult::Deferred { cause, elsewhere: true, .. } = self.answer else {
            return Rank::Conclusive;
        };
        match cause {
            _ if self.is_mx.is_none() => Rank::NoHost,
            Cause::NoRoute => Rank::NoRoute,
            // This is a reason to give up, so a host that may answer later counts for more.
            _ if cause.is_lasting() => Rank::Unsupported,
            Cause::Throttled { is_of_rate: true, .. } => Rank::RateLimited,
            Cause::Reply { .. } | Cause::Throttled { to: Some(_), .. } => Rank::CommandDeferred,
            Cause::Throttled { .. } | Cause::Tls => Rank::BusyOrTlsFailure,
            _ => Rank::OtherFailure,
        }
    }

    /// Adds the answer of a further host or transaction, and keeps the one that tells more.
    pub fn merge(&mut self, mut new: Self) {
        let is_same_host = new.host.is_some() && new.host == self.host;
        if is_same_host || new.rank() > self.rank() {
            new.other_host_replies = std::mem::take(&mut self.other_host_replies);
            std::mem::swap(self, &mut new);
        }

        // From here on, `new` is the answer that was not chosen.
        if !is_same_host
            && let Some(host) = new.host
            && let RecipientResult::Deferred { why, .. } = new.answer
        {
            self.other_host_replies.push((host, why.text));
        }
    }

    /// Draws the conclusion after all hosts were asked: if none supports the message, waiting does
    /// not help, and it fails.
    pub fn finalise(&mut self) {
        if let RecipientResult::Deferred { why, cause, .. } = &mut self.answer
            && cause.is_lasting()
        {
            self.answer = RecipientResult::Failed(std::mem::take(why));
        }
    }
}
