//! The events that sessions report, such as an accepted message or a refused command. The mail log
//! receives them through the trait [`Events`].

use std::{net::SocketAddr, time::Duration};

use ppsw_base::{Envelope, MessageId, Owner, Recipient, SenderKind};
use ppsw_mail::smtp::reply::Reply;
use ppsw_policy::{Connection, Rewriting, Signing};

/// The client of a session, as far as it is known.
#[derive(Clone, Copy, Debug)]
pub struct Peer<'a> {
    pub connection: &'a Connection,
    /// The name of the rule set that serves the client: `mx`, `smart`, `submit` or `local`.
    pub personality: &'a str,
}

/// A message that was accepted: Exim's `<=`.
#[derive(Clone, Copy, Debug)]
pub struct Arrival<'a> {
    pub id: MessageId,
    pub envelope: &'a Envelope,
    /// Size in bytes, with the fields that we added.
    pub size: u64,
    /// SASL mechanism, if authenticated.
    pub mechanism: Option<&'a str>,
    /// The time from the first byte after `354` to the end of the commit.
    pub elapsed: Duration,
    /// The part of `elapsed` that was spent committing the message to the spool.
    pub commit: Duration,
    /// A rule discarded the message, so it is not in the queue.
    pub discarded: bool,
    /// Addresses that were rewritten, in envelope and header.
    pub rewritten: &'a [Rewriting],
}

/// A command or message that was refused.
#[derive(Clone, Copy, Debug)]
pub struct Rejection<'a> {
    /// `connect`, `helo`, `starttls`, `auth`, `mail`, `rcpt`, `predata` or `data`.
    pub stage: &'static str,
    /// Reverse-path, if known.
    pub sender: Option<&'a str>,
    /// Forward-path, if the stage has one.
    pub recipient: Option<&'a str>,
    pub reply: &'a Reply,
}

/// The mail that a refusal concerns.
#[derive(Clone, Debug, Default)]
pub struct RefusedMail<'a> {
    /// For a message, the recipients that were accepted before.
    pub recipients: &'a [Recipient],
    /// Empty if the header has not arrived.
    pub message_id: &'a str,
    /// The account ids of `recipients`, or else of the one recipient of the refusal.
    pub accounts: Vec<String>,
    /// The owners of the sender and of the login.
    pub sender_owner: Owner,
    pub user_owner: Owner,
}

/// The decision whether an accepted message is signed.
#[derive(Clone, Copy, Debug)]
pub struct SigningNote<'a> {
    pub id: MessageId,
    pub kind: SenderKind,
    /// The first domain that `From` claims. Empty if there is none.
    pub domain: &'a str,
    pub has_key: bool,
    pub decision: Signing,
}

impl std::fmt::Display for SigningNote<'_> {
    /// Writes words that can follow "the message is".
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { domain, decision, .. } = self;
        match (decision.signs(), self.has_key) {
            (true, true) => write!(f, "signed for {domain}, because {decision}"),
            (true, false) => write!(f, "not signed, because {domain} has no active DKIM key"),
            (false, true) => write!(f, "not signed for {domain}, because {decision}"),
            (false, false) => write!(f, "not signed, because {decision}"),
        }
    }
}

/// Receives the events. No method may block.
pub trait Events: Send + Sync + 'static {
    fn arrival(&self, peer: &Peer<'_>, arrival: &Arrival<'_>);
    /// A command or message was refused with 4xx or 5xx, by a rule, a limit or an error.
    fn rejected(&self, peer: &Peer<'_>, rejection: &Rejection<'_>);
    /// Like [`Self::rejected`], with the facts by which people find their mail.
    fn rejected_for(&self, peer: &Peer<'_>, rejection: &Rejection<'_>, _mail: RefusedMail<'_>) {
        self.rejected(peer, rejection);
    }
    fn authentication_failed(&self, peer: &Peer<'_>, mechanism: &str, user: &str);
    /// The client violated the protocol and got this reply.
    fn protocol_error(&self, peer: &Peer<'_>, reply: &Reply);
    /// The connection ended without QUIT. If `in_transaction` is set, a message was abandoned.
    fn connection_lost(&self, peer: &Peer<'_>, why: &str, in_transaction: bool);
    /// A connection was refused before it had a session.
    fn connection_refused(&self, client: SocketAddr, server: SocketAddr, why: &str);
    /// A message was accepted, and will be signed or not.
    fn signing(&self, peer: &Peer<'_>, note: &SigningNote<'_>) {
        // Operators look for the reason only if they expect a signature.
        if note.has_key && !note.decision.signs() {
            self.note(peer, &format!("message {} is {note}", note.id));
        }
    }
    /// Reports free text about a session, such as that of a rule's `log` modifier.
    fn note(&self, peer: &Peer<'_>, text: &str);
}
