//! The reply of another server, with the command that it answers.

use std::fmt;

use super::scope::{self, Meaning, Step};
use crate::message::Status;

/// A reply that we have received. Every decision about it is made from these fields, never from a
/// sentence that quotes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerReply {
    pub step: Step,
    pub code: u16,
    /// The enhanced status code in the reply, or else one that follows from `code`.
    pub status: Status,
    /// All lines without their three-digit codes, joined by spaces.
    pub text: String,
}

impl ServerReply {
    #[must_use]
    pub fn new(step: Step, code: u16, text: String) -> Self {
        Self { step, code, status: Status::of_reply(code, &text, step == Step::Rcpt), text }
    }

    /// Classifies a refusal by its subject, and by the limit that it announces, if any.
    #[must_use]
    pub fn meaning(&self) -> Meaning {
        scope::classify(self.step, self.code, Status::find(&self.text), &self.text)
    }

    /// Whether the reply refuses only our IP address, so that another of our addresses may try.
    #[must_use]
    pub fn blocks_our_address(&self) -> bool {
        self.code >= 400 && scope::blocks_our_address(self.step, self.code, &self.text)
    }

    /// Whether the reply says that it is due to greylisting.
    #[must_use]
    pub fn names_greylisting(&self) -> bool {
        scope::names_greylisting(&self.text)
    }

    /// Whether the reply mentions the client's IP address, as limits for a single address do.
    #[must_use]
    pub fn names_our_address(&self) -> bool {
        scope::names_an_ip_address(&self.text)
    }
}

impl fmt::Display for ServerReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.code, self.text)
    }
}
