//! Reasons why a filter did not check a message, and what becomes of the message then.

use std::io;

use ppsw_mail::smtp::codes::{Codes, Enhanced};
use ppsw_policy::{Edit, Fallback, Filter, FilterResult, Protocol, Verdict};

use crate::Facts;

/// A failure of this system (RFC 3463 §3.4).
const TEMPORARY_SYSTEM_FAILURE: Enhanced = Enhanced::new("4.3.0");

/// How much of an unexpected answer an error quotes.
const QUOTED_BYTES_MAX: usize = 80;

/// Why a filter did not check a message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FilterError {
    #[error("cannot connect: {0}")]
    Connect(io::Error),
    #[error("the connection broke: {0}")]
    Broken(#[from] io::Error),
    #[error("no answer in time")]
    TimedOut,
    /// The server violated the protocol, or reports an error of its own.
    #[error("invalid response from the filter: {0}")]
    Answer(String),
    #[error("all connections are in use")]
    Busy,
    #[error("it has failed repeatedly and is skipped for a few seconds")]
    CircuitOpen,
    /// The message exceeds a limit, or the scanner cannot look into all of it.
    #[error("{0}")]
    TooLarge(String),
    #[error("the message ended too early")]
    Aborted,
    /// The check was given up for this reason, and no other server is tried.
    #[error("{0}")]
    Skipped(String),
    #[error("a node of `ppswd dev --policy` asks no other servers")]
    SwitchedOff,
}

impl FilterError {
    /// Whether another server may do better.
    pub(crate) fn is_server_fault(&self) -> bool {
        !matches!(self, Self::TooLarge(_) | Self::Aborted | Self::Skipped(_) | Self::SwitchedOff)
    }

    /// Quotes a short piece of an unexpected answer.
    pub(crate) fn answer(answer: &[u8]) -> Self {
        let quoted = &answer[..answer.len().min(QUOTED_BYTES_MAX)];
        Self::Answer(format!("{:?}", String::from_utf8_lossy(quoted)))
    }

    pub(crate) fn larger_than(size_max: u64) -> Self {
        Self::TooLarge(format!("it has more than {size_max} bytes"))
    }

    pub(crate) fn unreadable(why: String) -> Self {
        Self::Skipped(format!("cannot read the message: {why}"))
    }

    /// Logs the failure, unless it is expected or has been logged before.
    pub(crate) fn report(&self, filter: &Filter, facts: &Facts) {
        if !matches!(
            self,
            Self::TooLarge(_) | Self::Aborted | Self::CircuitOpen | Self::SwitchedOff
        ) {
            tracing::warn!(filter = filter.name, id = facts.id, "message not checked: {self}");
        }
    }

    /// Returns the result for a message that was not checked.
    pub(crate) fn filter_result(&self, filter: &Filter) -> FilterResult {
        let fallback = match self {
            Self::TooLarge(_) => filter.too_large,
            Self::SwitchedOff => Fallback::Accept,
            _ => filter.unavailable,
        };
        let why = format!("{}: not checked: {self}", filter.name);
        let unchecked = FilterResult { checked: false, why, ..FilterResult::default() };
        match fallback {
            Fallback::Accept => unchecked,
            Fallback::Defer => FilterResult {
                // The client need not know how our filters work.
                verdict: Verdict::Defer("Message cannot be checked now, try again later".into()),
                codes: Codes::of(TEMPORARY_SYSTEM_FAILURE),
                ..unchecked
            },
            Fallback::Hold => {
                // A milter cannot check the message later, because it needs the whole session.
                let can_recheck = self.is_server_fault() && filter.protocol != Protocol::Milter;
                let recheck = if can_recheck { Some(filter.name.clone()) } else { None };
                let hold = Edit::Hold {
                    reason: unchecked.why.clone(),
                    score: None,
                    recheck,
                    is_spam: false,
                };
                FilterResult { edits: vec![hold], ..unchecked }
            }
        }
    }
}

impl From<tokio::time::error::Elapsed> for FilterError {
    fn from(_: tokio::time::error::Elapsed) -> Self {
        Self::TimedOut
    }
}
