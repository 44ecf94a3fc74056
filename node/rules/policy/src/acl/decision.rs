//! The decisions of rules.

use std::{sync::Arc, time::Duration};

use ppsw_mail::smtp::{
    codes::{Class, Codes},
    reply::{self, Reply},
};

use super::{
    access::pending::MadeRecipient, field_change::FieldChange, observation::Observation,
    settings::Settings,
};
pub(crate) use crate::language::stage::STAGES;
pub use crate::language::stage::Stage;
use crate::{
    clients::ClientEvent,
    language::{
        diagnostic::Place,
        guard::{Statement, Violation},
    },
    rate::Charge,
    rewrite::RuleSet,
};

/// The verdict of the rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Accept,
    /// Accept the message, but do not deliver it.
    Discard,
    /// Refuse permanently (5xx). The text has no code and may have several lines, separated by
    /// `\n`.
    Deny(String),
    /// Refuse temporarily (4xx).
    Defer(String),
    /// Refuse permanently and close the connection.
    Drop(String),
}

impl Verdict {
    /// The verb that gives this verdict in a policy.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Accept => "accept",
            Self::Discard => "discard",
            Self::Deny(_) => "deny",
            Self::Defer(_) => "defer",
            Self::Drop(_) => "drop",
        }
    }
}

/// The verdict and the side effects of one evaluation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    pub verdict: Verdict,
    /// The rule that has decided. To save time, SMTP sessions do not record it for an acceptance.
    pub rule: Option<Place>,
    /// Codes for a refusal.
    pub codes: Codes,
    /// Personal settings of the recipient (`rcpt` only).
    pub recipient_settings: Settings,
    /// Time to wait before the reply.
    pub delay: Duration,
    /// Complete the header as for a submitted message.
    pub submission: Option<Submission>,
    /// The rules that rewrite the sender and the header (`mail` only).
    pub rewriting: RuleSet,
    /// Accept commands that the client sends without waiting for our replies.
    pub enforce_sync_off: bool,
    /// Do not offer PIPELINING on this connection.
    pub pipelining_off: bool,
    /// Text of the rule that accepted the connection. It is added to the banner.
    pub banner: Option<String>,
    /// The events that were counted against rate limits, and that may be refunded if the recipient
    /// or the message is not accepted.
    pub rate_charges: Vec<Charge>,
    /// Lines for the log.
    pub log: Vec<String>,
    /// The reason for which the authenticated user, if there is one, must be locked.
    pub lock_user: Option<String>,
    /// Changes of the message, in order (`data` only).
    pub edits: Vec<Edit>,
    /// The added recipients to which a placeholder or a capture has contributed (`data` only).
    pub made_recipients: Vec<MadeRecipient>,
    /// The rule that has accepted the command.
    pub accepted_by: Statement,
    /// The finding for which the relay guard has deferred the command.
    pub violation: Option<Box<Violation>>,
    /// The kind of bad mail that filters have found (`data` only).
    pub bad_mail: Option<ClientEvent>,
    /// A filter has checked the message (`data` only).
    pub filtered: bool,
    /// The highest spam score, in hundredths of a point (`data` only).
    pub score: Option<i32>,
    /// A filter has found a virus, or may have (`data` only).
    pub suspects_virus: bool,
    /// The answers of counters and other hosts that have gone into the verdict.
    pub observed: Vec<Observation>,
    /// Makes a permanent refusal temporary. The reply ends with this explanation.
    pub reprieve: Option<String>,
    /// The tables with `refresh_on_miss` that lack a key which could have changed the verdict.
    pub missed_tables: Vec<Arc<str>>,
}

/// An address with the parameters of its `MAIL` or `RCPT` command, such as `NOTIFY=NEVER`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnvelopeAddress {
    /// Without angle brackets. Empty for the sender of a bounce.
    pub address: String,
    pub parameters: Vec<String>,
}

impl EnvelopeAddress {
    /// An address without parameters.
    #[must_use]
    pub fn new(address: impl Into<String>) -> Self {
        Self { address: address.into(), parameters: Vec::new() }
    }
}

/// A change of a message that a rule or a filter wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Adds a field at the top of the header.
    AddField {
        name: String,
        value: String,
    },
    /// Inserts a field before the one with this number, from 0. With a higher number, it comes last.
    InsertField {
        at: usize,
        name: String,
        /// Everything after the colon, including the space.
        value: Vec<u8>,
    },
    /// Replaces the field with this name and number, from 1, or removes it.
    ChangeField {
        name: String,
        number: usize,
        /// Everything after the colon, including the space.
        value: Option<Vec<u8>>,
    },
    /// Removes one field that the message came with. Its value identifies it, because earlier changes
    /// may have moved it.
    RemoveField {
        name: String,
        value: Vec<u8>,
    },
    /// Removes all fields of this name that the message came with.
    RemoveFields {
        name: String,
    },
    /// Changes fields that the message came with, depending on their content.
    ChangeFields(FieldChange),
    /// Replaces our `Received` field by any number of complete fields.
    ReplaceTrace(Vec<u8>),
    /// Adds `Authentication-Results` (RFC 8601), and removes such fields that claim to be ours.
    AuthenticationResults,
    /// Replaces the body by the one that the filter with this name has sent.
    ReplaceBody(String),
    /// Changes the reverse-path.
    Sender(EnvelopeAddress),
    AddRecipient(EnvelopeAddress),
    RemoveRecipient(String),
    /// Sends the message to this address instead of its recipients.
    Redirect(String),
    /// Puts this label on the message, in the place of any earlier one.
    Label(String),
    /// Holds the message in the queue.
    Hold {
        reason: String,
        /// Spam score in hundredths of a point.
        score: Option<i32>,
        /// The filter that checks the message later. If it finds nothing, the message is released.
        recheck: Option<String>,
        /// The score is the only reason, so recipients may release the message.
        is_spam: bool,
    },
    /// Accepts the message, but does not deliver it.
    Discard,
}

impl Edit {
    /// Whether the edit gives the message this recipient.
    pub(crate) fn adds(&self, recipient: &str) -> bool {
        matches!(self, Self::Redirect(address) | Self::AddRecipient(EnvelopeAddress { address, .. })
            if address == recipient)
    }

    /// Whether none of the recipients gets the message.
    pub(crate) const fn diverts(&self) -> bool {
        matches!(self, Self::Discard | Self::Redirect(_))
    }
}

impl Decision {
    /// Whether the mail is refused for good, or thrown away.
    #[must_use]
    pub const fn is_irrevocable(&self) -> bool {
        matches!(self.verdict, Verdict::Deny(_) | Verdict::Drop(_) | Verdict::Discard)
    }

    /// Whether an exceeded rate has gone into the verdict.
    #[must_use]
    pub fn is_over_rate(&self) -> bool {
        self.observed.iter().any(|it| matches!(it, Observation::RateOver { .. }))
    }

    /// Returns the reply, if the decision refuses. The given reply codes are defaults, for a
    /// decision that has no code of its own.
    #[must_use]
    pub fn refusal(&self, permanent_code: u16, temporary_code: u16) -> Option<Reply> {
        let (text, class) = match &self.verdict {
            Verdict::Accept | Verdict::Discard => return None,
            Verdict::Deny(text) | Verdict::Drop(text) => (text, Class::Never),
            Verdict::Defer(text) => (text, Class::Later),
        };
        let (code, enhanced, default) = match class {
            Class::Never => (permanent_code, reply::REFUSED, "Administrative prohibition"),
            Class::Later => {
                (temporary_code, reply::REFUSED_LATER, "Refused for now, try again later")
            }
        };

        let text = if text.is_empty() { default } else { text.as_str() };
        let code = self.codes.reply.unwrap_or(code);
        let enhanced = self.codes.enhanced.unwrap_or(enhanced);
        let rule = self.rule.clone().map(|Place { line, text }| reply::Rule { line, text });
        let reply = Reply::new(code, enhanced, text.to_owned()).caused_by(rule);
        // 421 says that the connection is closed (RFC 5321 §3.8).
        let closes = code == 421 || matches!(self.verdict, Verdict::Drop(_));
        let reply = if closes { reply.closing() } else { reply };
        Some(match &self.reprieve {
            Some(why) => reply.softened_because(why),
            None => reply,
        })
    }
}

impl Default for Decision {
    fn default() -> Self {
        Self {
            verdict: Verdict::Accept,
            rule: None,
            codes: Codes::default(),
            recipient_settings: Settings::default(),
            delay: Duration::ZERO,
            submission: None,
            rewriting: RuleSet::default(),
            enforce_sync_off: false,
            pipelining_off: false,
            banner: None,
            rate_charges: Vec::new(),
            log: Vec::new(),
            edits: Vec::new(),
            made_recipients: Vec::new(),
            accepted_by: Statement::default(),
            violation: None,
            bad_mail: None,
            lock_user: None,
            filtered: false,
            score: None,
            suspects_virus: false,
            observed: Vec::new(),
            reprieve: None,
            missed_tables: Vec::new(),
        }
    }
}

/// Options of `control submission`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Submission {
    /// Keep the `Sender` field.
    pub sender_retain: bool,
    /// Domain of authenticated users whose names have none.
    pub domain: Option<String>,
}
