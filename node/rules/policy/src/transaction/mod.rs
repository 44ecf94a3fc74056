//! The SMTP transaction, without I/O. The server, the offline simulator and the open-relay check
//! all drive it, so that they cannot disagree.
//!
//! A [`MailTransaction`] runs the stages of the rules in their order, groups the recipients by
//! their settings, completes the header, enforces the limits and chooses the replies. A
//! [`Dialogue`] has the state that outlasts it. A [`Driver`] moves the bytes, and adds the checks
//! that only a node can make.

mod content;
mod decide;
mod dialogue;
mod edits;
mod envelope;
mod groups;
mod stamp;
mod tolerance;
mod trace;
mod user;

use std::{future::ready, ops::Deref};

use ppsw_base::{Recipient, SenderKind};
use ppsw_mail::smtp::{
    command::MailParameters,
    reply::{self, Reply},
};

pub use self::{
    content::{
        ApplicationFields, EditedHeader, ExceededLimit, FixUp, HEADER_BYTES_MAX, HeaderEditor,
        IDEMPOTENCY_FIELD, RECEIVED_FIELDS_MAX,
    },
    decide::{Accepted, FinalReplies, Part, RecipientFilters},
    dialogue::{Dialogue, SESSION_MESSAGES_MAX},
    edits::Disposition,
    envelope::RECIPIENTS_MAX,
    groups::Groups,
    stamp::{Stamp, StampKey},
};
use crate::{
    Configuration, Decision, EvaluationContext, Rewriting, RuleSet, Stage, Submission, Transaction,
    clients::ClientEvent,
};

/// A session that drives transactions. The defaults suit one without spool, milters and log.
pub trait Driver: Send {
    type Policy: Deref<Target = Configuration> + Send;

    /// Returns the current configuration, which may change between two commands.
    fn policy(&self) -> Self::Policy;

    fn dialogue(&mut self) -> &mut Dialogue;

    fn dialogue_and_context(&mut self) -> (&mut Dialogue, &EvaluationContext);

    /// Runs the rules of a stage.
    fn check(&mut self, stage: Stage, facts: &Transaction)
    -> impl Future<Output = Decision> + Send;

    /// Whether all nodes would honour `REQUIRETLS`.
    fn supports_requiretls(&self) -> bool {
        true
    }

    /// Prepares for a message before any rule runs, or refuses it.
    fn admit(&self, _facts: &Transaction) -> Result<(), Reply> {
        Ok(())
    }

    /// Returns the reply to send if a message of this size exceeds the limit.
    fn oversized(&self, reply: Reply, _sender: &str, _size: u64) -> Reply {
        reply
    }

    /// Makes the final decision about a recipient, or about the sender if `recipient` is `None`.
    /// `refusal` is set if the rules have refused. Returns a refusal, or `None` to accept.
    fn review(
        &mut self,
        _mail: &MailTransaction,
        _recipient: Option<&Recipient>,
        refusal: Option<Reply>,
    ) -> impl Future<Output = Option<Reply>> + Send {
        ready(refusal)
    }

    /// Reports the refusal of a connection, or of a command before `DATA`.
    fn rejected(&self, _: Stage, _sender: Option<&str>, _recipient: Option<&str>, _: &Reply) {}
}

/// The refusal of a command.
#[derive(Debug)]
pub enum Refusal {
    /// The client has violated the protocol. See [`Dialogue::count_error`].
    Protocol(Reply),
    /// A rule or a limit refuses.
    Policy(Reply),
}

impl Refusal {
    /// Refuses a command at the wrong time (RFC 5321 §4.1.4).
    fn out_of_sequence(text: &'static str) -> Self {
        Self::Protocol(Reply::new(503, reply::BAD_COMMAND, text))
    }
}

/// One message, from `MAIL` to the reply to its content.
#[derive(Debug)]
pub struct MailTransaction {
    /// The part that the rules see.
    pub facts: Transaction,
    pub parameters: MailParameters,
    /// The accepted recipients, except those that are discarded.
    pub recipients: Vec<Recipient>,
    /// The accepted recipients that a rule has discarded at RCPT.
    pub discarded: Vec<Recipient>,
    /// The addresses that rules and filters have added or redirected to.
    added: Vec<String>,
    pub groups: Groups,
    /// The kind of sender. It is `Stranger` until it is determined at the start of the content.
    pub kind: SenderKind,
    /// The addresses of the envelope that were rewritten when the content began.
    pub rewritten: Vec<Rewriting>,
    /// The kind of bad mail, such as a virus, that filters have found.
    pub bad_mail: Option<ClientEvent>,
    /// A filter has checked the message.
    pub filtered: bool,
    /// Whether recipients were refused. If none was accepted, the reply to DATA depends on it.
    has_refused_recipient: bool,
    /// Accept the message, but discard it.
    discard: bool,
    /// Set if a rule wants the header to be completed.
    submission: Option<Submission>,
    /// The rules that rewrite the sender and the header.
    rewriting: RuleSet,
}
