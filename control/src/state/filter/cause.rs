//! Why a recipient waits, as operators group and select it.

use std::{fmt, str::FromStr};

use ppsw_base::{Reason, Status};
use ppsw_spool::queue::{Attempt, MessageState, QueuedMessage, RecipientState};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// It has not been tried yet.
    New,
    /// An operator, the policy or a list holds it.
    Held,
    Spam,
    Locked,
    Suspended,
    /// Its last attempt has failed with this status.
    Deferred(Status),
    Other,
}

const WORDS: [(Cause, &str); 6] = [
    (Cause::New, "new"),
    (Cause::Held, "held"),
    (Cause::Spam, "spam"),
    (Cause::Locked, "locked"),
    (Cause::Suspended, "suspended"),
    (Cause::Other, "other"),
];

impl Cause {
    pub(super) fn of(message: &QueuedMessage, recipient: &Attempt, is_locked: bool) -> Self {
        if is_locked {
            return Self::Locked;
        }
        if message.state == MessageState::Held {
            let is_spam = message.envelope.quarantine.as_ref().is_some_and(|it| it.is_spam);
            return if is_spam { Self::Spam } else { Self::Held };
        }
        match recipient.reason {
            _ if recipient.state == RecipientState::New => Self::New,
            Reason::Reply { status, .. } | Reason::Local { status } => Self::Deferred(status),
            Reason::Suspended { .. } => Self::Suspended,
            Reason::Locked | Reason::Other => Self::Other,
        }
    }

    /// Explains it, unless the recipient's last error does so better.
    pub(crate) const fn explanation(self) -> Option<&'static str> {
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
        f.write_str(WORDS.iter().find(|(cause, _)| cause == self).map_or("", |(_, word)| word))
    }
}

impl FromStr for Cause {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some((cause, _)) = WORDS.iter().find(|(_, word)| word.eq_ignore_ascii_case(text)) {
            return Ok(*cause);
        }
        let expected =
            "expected new, held, spam, locked, suspended, other, or a status code like 4.4.1";
        Status::parse(text).map(Self::Deferred).ok_or_else(|| expected.to_owned())
    }
}
