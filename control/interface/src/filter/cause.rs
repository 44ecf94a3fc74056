//! Why a recipient waits, as operators group and select it.

use std::{fmt, str::FromStr};

use ppsw_base::{Reason, Status};
use ppsw_spool::queue::{Class, Member, MessageState, QueuedMessage, RecipientState, Recipients};

/// Why a recipient is still in the queue. A hold takes precedence over the last attempt's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// It has not been tried yet.
    New,
    /// An operator, the policy or a list holds it.
    Held,
    /// It is held as spam.
    Spam,
    /// The user who sent the message is locked.
    Locked,
    /// A standing rule has suspended deliveries to its destination.
    Suspended,
    /// Its last attempt has failed with this status.
    Deferred(Status),
    Other,
}

/// The names of the causes on the command line and in listings.
const NAMES: [(Cause, &str); 6] = [
    (Cause::New, "new"),
    (Cause::Held, "held"),
    (Cause::Spam, "spam"),
    (Cause::Locked, "locked"),
    (Cause::Suspended, "suspended"),
    (Cause::Other, "other"),
];

impl Cause {
    /// Returns the cause for one member. `is_locked` says whether the sending user is locked.
    pub(super) fn of(message: &QueuedMessage, member: &Member<'_>, is_locked: bool) -> Self {
        let is_held = member.schedule.is_held || message.state == MessageState::Held;
        let hold = Self::of_hold(is_locked, is_held, message.is_held_as_spam());
        hold.unwrap_or_else(|| Self::of_last_attempt(member.state, member.schedule.reason))
    }

    /// Like [`Self::of`], for members that the queue counts together in a class of messages.
    pub(super) fn in_class(class: &Class, recipients: &Recipients, is_locked: bool) -> Self {
        let is_held = recipients.is_held || class.is_held;
        let hold = Self::of_hold(is_locked, is_held, class.is_held_as_spam);
        hold.unwrap_or_else(|| Self::of_last_attempt(recipients.state, recipients.reason))
    }

    /// Returns the cause that keeps a member from being tried, if there is one.
    fn of_hold(is_locked: bool, is_held: bool, is_spam: bool) -> Option<Self> {
        if is_locked {
            return Some(Self::Locked);
        }
        if !is_held {
            return None;
        }
        Some(if is_spam { Self::Spam } else { Self::Held })
    }

    /// Returns the cause that follows from a recipient's last attempt.
    fn of_last_attempt(state: RecipientState, reason: Reason) -> Self {
        if state == RecipientState::New {
            return Self::New;
        }
        match reason {
            Reason::Reply { status, .. }
            | Reason::Local { status }
            | Reason::Unreached { status } => Self::Deferred(status),
            Reason::Suspended { .. } | Reason::Grace { .. } => Self::Suspended,
            Reason::Locked | Reason::Unanswered | Reason::Other => Self::Other,
        }
    }

    /// Explains the cause. Returns `None` if the recipient's last error is the better explanation.
    pub const fn explanation(self) -> Option<&'static str> {
        match self {
            Self::New => Some("waiting for the first attempt"),
            Self::Held => Some("held by an operator, the policy or a list"),
            Self::Spam => Some("held as spam"),
            Self::Locked => Some("the user who sent it is locked"),
            Self::Suspended | Self::Deferred(_) | Self::Other => None,
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::Deferred(status) = self {
            return status.fmt(f);
        }
        f.write_str(NAMES.iter().find(|(cause, _)| cause == self).map_or("", |(_, word)| word))
    }
}

impl FromStr for Cause {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some((cause, _)) = NAMES.iter().find(|(_, word)| word.eq_ignore_ascii_case(text)) {
            return Ok(*cause);
        }
        let expected =
            "expected new, held, spam, locked, suspended, other, or a status code like 4.4.1";
        Status::parse(text).map(Self::Deferred).ok_or_else(|| expected.to_owned())
    }
}
