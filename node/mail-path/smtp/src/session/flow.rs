//! Counts acceptances and refusals, from which the cluster judges whether mail still flows.
//!
//! Junk is refused all the time, so each refusal gets a [`Weight`], which says how likely it is
//! that the mail should have passed.

use std::net::IpAddr;

use ppsw_base::{Envelope, FilterVerdict, Status};
use ppsw_interface::flow::counts::{Fate, Trouble, Weight, checksum, mailbox_checksum};
use ppsw_mail::AddrSpec;
use ppsw_policy::{
    Personality, Role, Unverified,
    clients::ClientEvent,
    transaction::{Driver as _, MailTransaction},
};
use ppsw_proto::control::FlowStep;

use super::Session;
use crate::{FrontEnd, events::Rejection};

/// The subjects of enhanced status codes (RFC 3463 §2).
const SUBJECT_MAILBOX: u16 = 2;
const SUBJECT_MAIL_SYSTEM: u16 = 3;

/// The statuses that say that an address does not exist.
const NO_SUCH_ADDRESS: [Status; 4] =
    [Status::UNKNOWN_USER, Status::BAD_DOMAIN, Status::BAD_SYNTAX, Status::UNROUTEABLE];

/// The subject and the detail of the status for a sender whose domain is not found.
const NO_SUCH_SENDER: (u16, u16) = (1, 8);

/// Whose fault a temporary refusal is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Blame {
    /// The client's, as far as we can tell. Junk gets such refusals all the time.
    Client,
    /// The reply blames this system, but a rule may have chosen it for this client.
    Unclear,
    /// This system or its configuration has failed.
    Ours,
}

/// Returns the name under which the clients of a personality are recorded. Mail that returns from
/// a content filter is not recorded, because it was already accepted once.
const fn source_name(personality: &Personality) -> Option<&'static str> {
    if personality.is_reinjection {
        return None;
    }
    match personality.role {
        Role::Mx => Some("the Internet"),
        Role::Smarthost => Some("our hosts"),
        Role::Submission => Some("our users"),
        Role::Other => Some(""),
    }
}

/// Records that the node has no room for a client. Strangers can use up all sessions, so this is
/// never proof of an outage.
pub(crate) fn record_lack_of_room(front: &FrontEnd, personality: &Personality, client: IpAddr) {
    let Some(source) = source_name(personality) else { return };
    let id = checksum(&client.to_string());
    let detail = "with 421 because the node is full or too busy".to_owned();
    let trouble = Trouble::new(Fate::Deferred, Weight::Unsure, id, front.clock.now(), detail);
    front.activity.flow.failed(FlowStep::Accept, source, trouble);
}

/// Returns the number by which messages are told apart. A client's retries count as one message, as
/// does all mail of one stranger that the policy has decided about.
fn message_id(weight: Weight, sender: &str, recipient: Option<&str>) -> u32 {
    let recipient = recipient.filter(|_| weight >= Weight::Good);
    checksum(sender).rotate_left(1) ^ recipient.map_or(0, mailbox_checksum)
}

impl Session {
    const fn is_own_client(&self) -> bool {
        let connection = &self.dialogue.connection;
        connection.authenticated.is_some() || connection.is_relay_host || connection.was_relay_host
    }

    /// Counts a message that has got its `250`.
    pub(super) fn record_acceptance(&self, envelope: &Envelope) {
        let Some(source) = source_name(&self.dialogue.personality) else { return };
        let flow = &self.front.activity.flow;
        let now = self.front.clock.now();
        let recipients = &envelope.recipients;
        let Some(hold) = &envelope.quarantine else {
            return flow.passed(FlowStep::Accept, source, recipients.len(), now);
        };

        let weight = match envelope.provenance.as_ref().map(|it| it.filters) {
            Some(FilterVerdict::Malware) => Weight::Unsure,
            Some(FilterVerdict::Spam) => Weight::Junk,
            _ if hold.is_spam => Weight::Junk,
            _ if self.is_own_client() => Weight::Good,
            _ => Weight::Unsure,
        };
        let id = message_id(weight, &envelope.sender, recipients.first().map(|it| &*it.address));
        let trouble = Trouble::new(Fate::Held, weight, id, now, "by a rule or filter".to_owned());
        flow.failed(FlowStep::Accept, source, trouble.for_recipients(recipients.len()));
    }

    /// Counts a refusal. `mail` is the transaction, if a whole message is refused.
    pub(super) fn record_refusal(&self, rejection: &Rejection<'_>, mail: Option<&MailTransaction>) {
        let Some(source) = source_name(&self.dialogue.personality) else { return };
        let Some(weight) = self.weight(rejection, mail) else { return };

        let reply = rejection.reply;
        let mut detail = format!("with {}", reply.codes());
        if let Some(rule) = reply.rule().filter(|rule| rule.line > 0) {
            detail += &format!(" by line {} of the policy", rule.line);
        }
        let recipients = mail.map_or(&[][..], |mail| &mail.recipients);
        let recipient = rejection.recipient.or_else(|| recipients.first().map(|it| &*it.address));
        let client = self.dialogue.connection.client.ip().to_string();
        let id = message_id(weight, rejection.sender.unwrap_or(&client), recipient);
        let fate = if reply.code() >= 500 { Fate::Lost } else { Fate::Deferred };
        let trouble = Trouble::new(fate, weight, id, self.front.clock.now(), detail);
        let trouble = trouble.for_recipients(recipients.len());
        self.front.activity.flow.failed(FlowStep::Accept, source, trouble);
    }

    /// Returns `None` if a refusal says nothing about the entrance.
    fn weight(&self, rejection: &Rejection<'_>, mail: Option<&MailTransaction>) -> Option<Weight> {
        let reply = rejection.reply;
        // A node that sheds a flood does so without a rule, before it knows a sender.
        let is_shed = rejection.sender.is_none() && reply.rule().is_none();
        // A grace period, which softens replies, raises the alarm itself.
        if is_shed || reply.is_softened() || rejection.stage == "auth" {
            return None;
        }
        let is_permanent = reply.code() >= 500;
        let is_unknown_address = rejection.stage == "rcpt"
            && reply.status().is_some_and(|status| NO_SUCH_ADDRESS.contains(&status));
        if is_unknown_address {
            return None;
        }

        let blame = if is_permanent { Blame::Client } else { self.blame(rejection) };
        let is_own = self.is_own_client();
        match (blame, mail.and_then(|mail| mail.bad_mail)) {
            (Blame::Ours, _) => Some(Weight::Good),
            (_, Some(ClientEvent::Infected)) => Some(Weight::Unsure),
            (_, Some(_)) => Some(Weight::Junk),
            (Blame::Unclear, _) => Some(if is_own { Weight::Good } else { Weight::Unsure }),
            // The usual reason for deferring our own clients is a rate limit.
            _ if is_own => Some(if is_permanent { Weight::Good } else { Weight::Unsure }),
            // Strangers try to relay, and may be the only clients of the other ports all night.
            _ if self.dialogue.personality.role != Role::Mx => None,
            _ if reply.status().map(Status::subject_and_detail) == Some(NO_SUCH_SENDER) => None,
            _ if rejection.recipient.is_some_and(|it| !self.is_for_our_domain(it)) => None,
            _ if is_permanent && mail.is_some() => Some(Weight::Unsure),
            _ => Some(Weight::Junk),
        }
    }

    fn is_for_our_domain(&self, recipient: &str) -> bool {
        self.policy().knows_domain(AddrSpec::new(recipient).domain())
    }

    /// Decides whose fault a temporary refusal is.
    fn blame(&self, rejection: &Rejection<'_>) -> Blame {
        let reply = rejection.reply;
        // This is set if the last verification of an address has failed temporarily.
        let unverified = self.dialogue.connection.unverified;
        if matches!(unverified, Some(Unverified::Sender)) {
            // The sender's own server may have chosen the code.
            return Blame::Client;
        }
        let codes = reply.status().map(Status::subject_and_detail);
        let subject = codes.map(|(subject, _)| subject);
        if let Some(Unverified::Recipient) = unverified
            && let Some(recipient) = rejection.recipient
        {
            return self.blame_for_unverified(recipient, subject);
        }

        // Of the remaining replies, only those with a status of 4.3.x point to this system.
        if subject != Some(SUBJECT_MAIL_SYSTEM) {
            return Blame::Client;
        }
        let is_misconfigured = codes == Some(Status::CONFIGURATION.subject_and_detail());
        if reply.rule().is_none() || is_misconfigured { Blame::Ours } else { Blame::Unclear }
    }

    /// Decides whose fault it is that a recipient could not be verified. `subject` is the middle
    /// number of the reply's enhanced status code.
    fn blame_for_unverified(&self, recipient: &str, subject: Option<u16>) -> Blame {
        if subject == Some(SUBJECT_MAILBOX) || !self.is_for_our_domain(recipient) {
            return Blame::Client;
        }
        // Anybody can make up addresses at a computer that is turned off.
        if self.policy().account(recipient).is_some() { Blame::Ours } else { Blame::Unclear }
    }
}
