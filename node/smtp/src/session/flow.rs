//! Records acceptances and refusals, from which the cluster judges whether mail still flows.
//!
//! Junk is refused all the time, so one refusal proves nothing. Each is therefore recorded with
//! *witnesses*: checksums of the senders and recipients that it affects. Their number shows how
//! widespread a failure is.

use std::net::IpAddr;

use ppsw_base::Status;
use ppsw_mail::AddrSpec;
use ppsw_observe::spread::{Failures, Kind, Witness, checksum, mailbox_checksum};
use ppsw_policy::{Personality, Role, Unverified, transaction::Driver as _};
use ppsw_proto::control::FlowStep;

use super::Session;
use crate::{FrontEnd, events::Rejection};

/// The subjects of enhanced status codes (RFC 3463 §2).
const SUBJECT_MAILBOX: u16 = 2;
const SUBJECT_MAIL_SYSTEM: u16 = 3;

/// Whose fault a refusal is.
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
    let witness = (Kind::Sender, checksum(&client.to_string()));
    let detail = "421 because the node is full or too busy".to_owned();
    let failure = Failures::one(front.clock.now(), detail, &[witness]);
    front.activity.flow.failed(FlowStep::Accept, source, &failure);
}

impl Session {
    pub(super) fn record_acceptance(&self) {
        let Some(source) = source_name(&self.dialogue.personality) else { return };
        let now = self.front.clock.now();
        self.front.activity.flow.succeeded(FlowStep::Accept, source, now);
        self.front.activity.flow.succeeded(FlowStep::PassRules, source, now);
    }

    /// Records a refusal with its witnesses: as a failure of the step `PassRules` if the client is
    /// to blame, and otherwise of the step `Accept`.
    pub(super) fn record_refusal(&self, rejection: &Rejection<'_>) {
        let Some(source) = source_name(&self.dialogue.personality) else { return };
        let blame = self.blame(rejection);
        let witnesses = self.witnesses(rejection, blame);

        let mut detail = rejection.reply.codes();
        if let Some(rule) = rejection.reply.rule().filter(|rule| rule.line > 0) {
            detail += &format!(" by line {} of the policy", rule.line);
        }
        let step = if blame == Blame::Client { FlowStep::PassRules } else { FlowStep::Accept };
        let failure = Failures::one(self.front.clock.now(), detail, &witnesses);
        self.front.activity.flow.failed(step, source, &failure);
    }

    /// Returns the witnesses of a refusal. The more clearly it is our fault, the more kinds it has.
    fn witnesses(&self, rejection: &Rejection<'_>, blame: Blame) -> Vec<Witness> {
        let connection = &self.dialogue.connection;
        let client = connection.client.ip().to_string();
        let login = connection.authenticated.as_deref();
        let sender = checksum(login.or(rejection.sender).unwrap_or(&client));
        let is_own_sender = login.is_some() || connection.is_relay_host;

        let mut witnesses = Vec::new();
        // Strangers also try the ports for our own senders, and may be the only clients there all
        // night. Refusing them there is no sign of an outage.
        if blame != Blame::Client || is_own_sender || self.dialogue.personality.role == Role::Mx {
            witnesses.push((Kind::Sender, sender));
        }
        if is_own_sender {
            witnesses.push((Kind::OwnSender, sender));
        }
        if blame != Blame::Client {
            let victim = rejection.recipient.map_or(sender, mailbox_checksum);
            // There may be no message id yet, so the client's address and port stand in for it.
            witnesses.push((Kind::Message, checksum(&connection.client.to_string())));
            if is_own_sender {
                witnesses.push((Kind::OwnRecipient, victim));
            }
            if blame == Blame::Ours {
                witnesses.push((Kind::Victim, victim));
            }
        }
        witnesses
    }

    /// Decides whose fault a refusal is. Only a temporary one can be ours.
    fn blame(&self, rejection: &Rejection<'_>) -> Blame {
        let reply = rejection.reply;
        // A node that sheds a flood does so without a rule, before it knows a sender.
        let is_shed = rejection.sender.is_none() && reply.rule().is_none();
        // A softened reply is a permanent refusal that was made temporary. If a grace period has
        // done that, it raises the alarm itself.
        if reply.code() >= 500 || reply.is_softened() || is_shed {
            return Blame::Client;
        }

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
        let policy = self.policy();
        if subject == Some(SUBJECT_MAILBOX)
            || !policy.knows_domain(AddrSpec::new(recipient).domain())
        {
            return Blame::Client;
        }
        // Anybody can make up addresses at a computer that is turned off.
        if policy.account(recipient).is_some() { Blame::Ours } else { Blame::Unclear }
    }
}
